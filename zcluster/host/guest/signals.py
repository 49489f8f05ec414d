"""Waiting in the main thread without missing a signal."""

import threading
from collections.abc import Callable
from functools import partial
from time import CLOCK_MONOTONIC, clock_gettime

SIGNAL_CHECK_S = 1.0
"""The longest uninterrupted sleep in `wait_checking_signals`."""
now = partial(clock_gettime, CLOCK_MONOTONIC)
"""For code that cannot afford to import `platform.clock`. freezegun replaces `time.monotonic`, but not this."""


def wait_checking_signals(wait: Callable[[float | None], bool], seconds: float | None) -> bool:
    """Return `wait(seconds)`, for a function like `Event.wait`. The main thread waits in several short calls.

    A signal does not wake the main thread if it arrives just before the thread blocks, or if another thread receives
    it. Python then runs the handler only after the wait, which may never end.
    """
    if threading.get_ident() != threading.main_thread().ident:
        return wait(seconds)
    give_up = None if seconds is None else now() + seconds
    while seconds is None or seconds > SIGNAL_CHECK_S:
        if wait(SIGNAL_CHECK_S):
            return True
        if give_up is not None:
            seconds = max(0.0, give_up - now())
    return wait(seconds)


def join_checking_signals(thread: threading.Thread, seconds: float | None = None) -> None:
    """Wait for a thread, unless it has not started or is this one."""

    def has_ended(limit: float | None) -> bool:
        thread.join(limit)
        return not thread.is_alive()

    if thread.ident is not None and thread is not threading.current_thread():
        wait_checking_signals(has_ended, seconds)
