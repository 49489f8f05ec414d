"""Background threads on which a client depends, and which no exception may end.

If a connection's thread meets an unexpected exception, it reports that to `threading.excepthook` and goes on.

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
