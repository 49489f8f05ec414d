"""Records of tasks pass the program's filters and formatters, which see the task's context, and reach its files."""

import contextvars
import logging
import logging.handlers
import os
import pathlib
import sys
import threading

from pools import Pool

request = contextvars.ContextVar("request", default="none")


class AddRequest(logging.Filter):
    def filter(self, record):
        record.request = request.get()
        return "secret" not in record.getMessage()


class WhereFormatter(logging.Formatter):
    def format(self, record):
        return f"{super().format(record)} [same process: {record.process == os.getpid()}]"

    def formatException(self, exc_info):  # noqa: N802
        return f"raised in {exc_info[2].tb_frame.f_code.co_name}"


class Connection:
    def __init__(self):
        self.lock = threading.Lock()

    def __str__(self):
        return "a connection"


def make_record(*args, **kwargs):
    record = logging.LogRecord(*args, **kwargs)
    record.made_in = request.get()
    return record


logging.addLevelName(25, "NOTICE")
logging.setLogRecordFactory(make_record)
rotating = logging.handlers.RotatingFileHandler("rotating.log", maxBytes=1 << 20, backupCount=1, encoding="utf-16-le")
rotating.addFilter(AddRequest())
rotating.setFormatter(WhereFormatter("%(levelname)s %(request)s %(made_in)s %(message)s"))
console = logging.StreamHandler(sys.stdout)
console.setLevel(logging.ERROR)
console.setFormatter(logging.Formatter("console: {message}", style="{"))
logging.basicConfig(level=logging.INFO, handlers=[rotating, console])
logging.getLogger("noisy").addFilter(lambda record: record.args != (2,))
logging.getLogger("quiet").addHandler(logging.NullHandler())
logging.getLogger("quiet").propagate = False


def work(name):
    request.set(name)
    logging.log(25, "é %s", Connection(), extra={"connection": Connection()})
    logging.info("a secret")
    for number in range(3):
        logging.getLogger("noisy").info("number %d", number)
    logging.getLogger("quiet").error("unheard")
    print("before")
    try:
        raise KeyError(name)
    except KeyError:
        logging.exception("failed")
    print("after", flush=True)


if __name__ == "__main__":
    with Pool(1) as pool:
        for name in ("first", "second"):
            pool.submit(work, name).result()
            print(pathlib.Path("rotating.log").read_text("utf-16-le"), flush=True)
