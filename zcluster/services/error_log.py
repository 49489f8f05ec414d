"""Log the exceptions of a replica's methods, at a bounded rate.

Each kind of error has its own allowance, so a frequent one cannot hide a rare one. A kind is a method, a class of
exception and the lines of its traceback. The message is no part of it, because that often has the call's arguments.

In ten seconds, a replica logs three errors of each kind to the logger `zcluster.services`, for up to 100 kinds, and
counts the rest. The cluster's log indents a message's further lines, while other handlers get the record unchanged. The
status has a short traceback for the ten methods that failed last.
"""

import logging
import threading
from collections import Counter
from contextlib import suppress
from traceback import walk_tb
from typing import Final, NamedTuple

from zcluster.base.text.formatting import plural
from zcluster.services.responses import is_refusal

PERIOD_S: Final = 10.0
PER_KIND_MAX: Final = 3
KINDS_MAX: Final = 100
"""In one period. The errors of further kinds are only counted."""
CAUSES_MAX: Final = 5

LOGGER: Final = logging.getLogger("zcluster.services")


class _Kind(NamedTuple):
    method: str
    error_class: str
    lines: frozenset[tuple[str, int]]  # a set, so that the depth of a recursion makes no difference


class ErrorLog:
    """The log of one replica. An error starts a period, unless one is running. Safe for many threads."""

    def __init__(self, service: str) -> None:
        self._service = service
        self._lock = threading.Lock()
        self._logged: Counter[_Kind] = Counter()
        self._left_out: Counter[tuple[str, str]] = Counter()  # by method and class
        self._timer: threading.Timer | None = None

    def report(self, method: str, error: BaseException) -> None:
        """Log an error with its traceback, or count it as left out. A refusal is no error."""
        if is_refusal(error):
            return
        kind = _Kind(method, type(error).__name__, _lines_of(error))
        with self._lock:
            if self._timer is None:
                self._start_period()
            has_room = kind in self._logged or len(self._logged) < KINDS_MAX
            if not has_room or self._logged[kind] >= PER_KIND_MAX:
                self._left_out[method, kind.error_class] += 1
                return
            self._logged[kind] += 1
        _log(f"{self._service}.{method}() raised {kind.error_class}", error)

    def _start_period(self) -> None:
        timer = threading.Timer(PERIOD_S, self.end_period)
        timer.name = "zcluster-error-log"
        timer.daemon = True
        with suppress(RuntimeError):  # no thread can start; the next error tries again
            timer.start()
            self._timer = timer

    def end_period(self) -> None:
        """Log how many errors were left out, and renew the allowances. Also call this when the replica ends."""
        with self._lock:
            if self._timer is not None:
                self._timer.cancel()
            self._timer = None
            self._logged.clear()
            left_out, self._left_out = self._left_out, Counter()
        for (method, error_class), count in left_out.items():
            times = plural(count, "more time")
            _log(f"{self._service}.{method}() raised {error_class} {times}; those tracebacks were left out")


def _lines_of(error: BaseException) -> frozenset[tuple[str, int]]:
    """Return the lines of an exception's traceback and of its causes. One handler may wrap many different errors."""
    lines: set[tuple[str, int]] = set()
    for _ in range(CAUSES_MAX):
        lines.update((frame.f_code.co_filename, line) for frame, line in walk_tb(error.__traceback__))
        cause = error.__context__ if error.__cause__ is None else error.__cause__
        if cause is None:
            break
        error = cause
    return frozenset(lines)


def _log(text: str, error: BaseException | None = None) -> None:
    LOGGER.disabled = False  # by default, `dictConfig` disables every logger that it does not name
    with suppress(Exception):  # a broken handler or filter must not end the replica
        LOGGER.error(text, exc_info=None if error is None else (type(error), error, error.__traceback__))
