"""Report the exceptions of calls whose futures were dropped without a look at them."""

import logging
from collections import deque
from typing import Final

from zcluster.actors.connection import process_channel
from zcluster.tasks.shipping.payload import exception_texts
from zcluster.transport import liveness

LOGGER: Final = logging.getLogger("zcluster.actors")

_pending: Final[deque[tuple[str, bytes]]] = deque()
liveness.after_fork(_pending.clear)


def report(forks: int, call: str, failure: bytes) -> None:
    """Log a failure from `dump_exception`. A finalizer calls this, perhaps under the channel's lock."""
    if forks != liveness.forks:
        return  # the parent process reports it
    _pending.append((call, failure))
    channel = process_channel()
    if channel.lock._is_owned():  # type: ignore[attr-defined]  # a handler may block, or call an actor
        channel.after(log_pending)
    else:
        log_pending()


def log_pending() -> None:
    """Log to the program's handlers, or to standard error if it has none."""
    while _pending:
        try:
            call, failure = _pending.popleft()
        except IndexError:  # another thread was quicker
            return
        text = f"{call} raised an exception, and its future was dropped:\n{exception_texts(failure)[1].rstrip()}"
        handlers = (*LOGGER.handlers, *logging.getLogger("zcluster").handlers, *logging.root.handlers)
        if any(type(handler) is not logging.NullHandler for handler in handlers):
            LOGGER.error("%s", text)
        elif logging.lastResort is not None and LOGGER.isEnabledFor(logging.ERROR):
            logging.lastResort.handle(logging.makeLogRecord({"msg": f"zcluster: {text}", "levelno": logging.ERROR}))
