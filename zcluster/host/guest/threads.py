"""Threads in a user's process: keeping a background thread running, and waiting without missing a signal.

If a connection's thread meets an unexpected exception, it reports that to `threading.excepthook` and goes on.
A port imports this module, so it must stay quick to import.

Single features start these daemon threads in a program:

    zcluster-messages        during `with cluster.messages()`
    zcluster-probe           for an instant, to check that ZeroMQ can start its own
    zcluster-guardian        while a `LocalCluster` or a private cluster is open
    zcluster-locks           while a lock is held
    zcluster-lock-lost       for the callbacks of a lost lock
    zcluster-lease-lost      for the callbacks of a lost lease
    zcluster-register        while a registration has a chosen name, or has lost its lease
    zcluster-find-actor      while an actor starts
    zcluster-end-actor       while an actor ends
    zcluster-close           to close a client that was dropped
    zcluster-executor        to close an executor that was dropped, or to end the calls of a broken one
    zcluster-spawner         while a pool with `import_script=True` has processes
    zcluster-pool            while a port is open. Any `Pool` adds zcluster-pool-input and -results when it needs them
    zcluster-services        until no service has been called for a while
    zcluster-waiting-calls   likewise
    zcluster-error-log       in a replica, for ten seconds after an error
    zcluster-flush           at the end of a cluster's process that uses OpenTelemetry
    zcluster-group           while a consumer group is open
    zcluster-progress        while a progress bar is shown
    zcluster-live            while a notebook's live view is shown
    zcluster-sharing         from the first time that a task gets a lock or another object of `multiprocessing`

Job runners, applications and adapters have further threads until they stop, whose names also begin with `zcluster-`.
Portable mode has one that watches for the exits of processes. The threads `zcluster-logging` outlast the last client,
because a named actor may log after its client has closed.
"""

import sys
import threading
import time
from collections.abc import Callable
from functools import partial

PAUSE_S = 0.1
SIGNAL_CHECK_S = 1.0
"""The longest uninterrupted sleep in `wait_checking_signals`."""
now = partial(time.clock_gettime, time.CLOCK_MONOTONIC)
"""For code that cannot afford to import `platform.clock`. freezegun replaces `time.monotonic`, but not this."""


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
