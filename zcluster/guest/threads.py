"""Background threads on which a client depends, and which no exception may end."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable
from typing import Final

PAUSE_S: Final = 0.1


def keep_running(body: Callable[[], None]) -> None:
    """Call `body` until it returns. Its exceptions go to `threading.excepthook`, except for repetitions."""
    last_report = ""
    while True:
        try:
            return body()
        except (Exception, SystemExit, KeyboardInterrupt) as error:  # gevent's GreenletExit must end the thread
            if repr(error) != last_report:
                last_report = repr(error)
                error.add_note("This thread of zcluster goes on.")
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
        time.sleep(PAUSE_S)
