"""Tell the user, once, why submits are slow and what helps, and let Ctrl-C stop a long reading of modules.

A notice names a global once its checks of over a millisecond add up to a second, or to 0.15 s in a loop of 50 submits.
The same limits hold for the time that goes into pickling a global again, if it has changed at least ten times.
"""

import gc
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Final

from zcluster.base.text.notices import notify
from zcluster.client.shield import SignalArrived, is_asked_to_stop
from zcluster.host.platform.clock import monotonic
from zcluster.tasks.shipping.script import named_libraries

STANDSTILL_S: Final = 2.0
PACKAGE_S: Final = 0.5  # a package that has taken less processor time is not the reason for a standstill
SLOW_S: Final = 0.001  # a faster comparison is no loss
SLOW_CHANGE_S: Final = 0.0003  # lower, because the runners must also load and merge each new pickle
CHANGES_MIN: Final = 10
LOST_S: Final = 1.0
LOOP_SUBMITS, LOOP_S = 50, 0.15  # a loop of this many submits gets the advice after less time
_losses: Final[dict[str, list[float]]] = defaultdict(list)
_advised: Final[set[str]] = set()


class Reading:
    """The processor time that one submit spends on each of the program's packages. Used under the lock of `program`.

    Attributes:
        stoppable: the thread whose submit is ready for the exception of `allow_stop`, or 0.
    """

    def __init__(self) -> None:
        self.stoppable = 0
        self._has_told = False
        self.begin()

    def begin(self) -> None:
        self._due = monotonic() + STANDSTILL_S
        self._spent_s: dict[str, float] = defaultdict(float)
        self._package = ""
        self._since = 0.0

    def allow_stop(self) -> None:
        """Raise SignalArrived after Ctrl-C. Call this only where the next submit can take up the reading again."""
        if self.stoppable and is_asked_to_stop() and self.stoppable == threading.get_ident():
            raise SignalArrived

    def turn_to(self, module: str) -> None:
        """Count the time from here on for this module; for none if the name is empty."""
        package = self._package
        if self._has_told or (package == module.partition(".")[0] and monotonic() <= self._due):
            return
        now = time.thread_time()
        self._spent_s[package] += now - self._since
        self._package = module.partition(".")[0]
        self._since = now
        if package and self._spent_s[package] > PACKAGE_S and monotonic() > self._due:
            self._has_told = True
            notify(
                f"this submit is slow because it reads {package} as your own code, so that tasks see your changes to "
                f"it. Set ZCLUSTER_LIBRARIES={','.join([*named_libraries(), package])} to treat it as installed"
            )


reading: Final = Reading()


@contextmanager
def without_full_collections() -> Iterator[None]:
    """Put off the collections of old garbage while many lasting objects are made. They would take a third of the time.

    The thresholds are a setting that runners get, so hold the lock of `program`, and read no settings meanwhile.
    """
    before = gc.get_threshold()
    gc.set_threshold(*before[:2], 1 << 30)
    ours = gc.get_threshold()
    try:
        yield
    finally:
        if gc.get_threshold() == ours:  # otherwise another thread has set them
            gc.set_threshold(*before)


def count_comparison(subject: str, seconds: float) -> None:
    """Count time that was lost on data which had not changed."""
    remedy = "Use one map() for many items, or scatter() it and pass the handle to the tasks"
    _count(f"each submit checks {subject} for changes", remedy, seconds, 1)


def count_change(name: str, seconds: float) -> None:
    """Count the processor time of pickling a global that had changed."""
    if seconds > SLOW_CHANGE_S:
        remedy = "Keep such data in a local variable"
        _count(f"submits send the global {name} again after each change", remedy, seconds, CHANGES_MIN)


def _count(cause: str, remedy: str, seconds: float, count_min: int) -> None:
    if cause in _advised:
        return
    losses = _losses[cause]
    losses.append(seconds)
    if len(losses) >= count_min and sum(losses) >= (LOST_S if len(losses) < LOOP_SUBMITS else LOOP_S):
        _advised.add(cause)
        notify(
            f"{cause}, which has taken {sum(losses):.1f} s so far. {remedy}. If tasks need not see its changes, use "
            "an Executor(track_changes=False) that is created after it"
        )
