"""A module that sets up its logger on import logs each record once, at the level that the script has set later."""

import logging
import pathlib

from pools import Pool, write_module

write_module(
    "chatty.py",
    """
import logging

def mark(record):
    record.msg = "marked " + record.msg
    return True

log = logging.getLogger("chatty")
log.setLevel(logging.WARNING)
log.addHandler(logging.FileHandler("chatty.log"))
log.addFilter(mark)

def work():
    log.debug("debug")
    log.info("info")
    log.warning("warning")
""",
)
import chatty  # noqa: E402

chatty.log.setLevel(logging.INFO)

if __name__ == "__main__":
    with Pool(1) as pool:
        pool.submit(chatty.work).result()
    print(pathlib.Path("chatty.log").read_text())
