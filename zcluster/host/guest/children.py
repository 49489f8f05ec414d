"""What the program and the workers of a pool need if `multiprocessing` starts those workers."""

import os
import select
import signal
import sys
from _thread import start_new_thread
from contextlib import suppress

KILLED_STARTS_MAX = 3
"""A pool fails once all its workers, and this many more, were killed one after the other before they were ready."""
GUARD = "If the script creates the pool at its top level, move that code under `if __name__ == '__main__':`"
FORK_SERVER_FAILED = (
    "the fork server has exited while it imported the script or a preload. Its own error is above, unless that code "
    f"has called exit. {GUARD}"
)
_BY_NAME_ONLY = (
    "This pool pickles functions and classes by name, as the standard pools do. To send lambdas and local functions, "
    "use zcluster.Pool or zcluster.Executor, without import_script"
)
_F_SETSIG = 10


def name_the_remedy(error: BaseException | None) -> None:
    """Add a note to pickle's error for a lambda or a local definition. Its type and text stay the standard ones."""
    if error is not None and ("<lambda>" in str(error) or "<locals>" in str(error)):
        error.add_note(_BY_NAME_ONLY)


def stop_other_greenlets() -> None:
    """Under gevent, give this fork an event loop of its own. Unlike threads, the program's greenlets would go on."""
    hubs = sys.modules.get("gevent.hub")
    if hubs is None or "gevent.monkey" not in sys.modules:
        return
    hub, current = hubs.get_hub(), hubs.getcurrent()
    if current is not hub.parent:  # a hub that ends switches to its parent, which would be the main greenlet
        current.parent, hub.parent = hub.parent, current
    hub.destroy(destroy_loop=True)
    hubs.get_hub()


def die_at_hang_up(pipe: int) -> None:
    """Have this process killed when a pipe, to which nobody writes, loses its last writer."""

    def watch(timeout_ms: int | None) -> None:
        poll = select.poll()
        poll.register(pipe, select.POLLIN)
        if any(events != select.POLLNVAL for _, events in poll.poll(timeout_ms)):
            os.kill(os.getpid(), signal.SIGKILL)

    if sys.platform == "linux":  # the kernel sends the signal, so a call that holds the GIL cannot delay it
        import fcntl

        with suppress(OSError):  # an open file has only one owner, so this process needs its own
            own = os.open(f"/proc/self/fd/{pipe}", os.O_RDONLY | os.O_NONBLOCK)
            fcntl.fcntl(own, _F_SETSIG, signal.SIGKILL)
            fcntl.fcntl(own, fcntl.F_SETOWN, os.getpid())
            fcntl.fcntl(own, fcntl.F_SETFL, os.O_ASYNC)
            watch(0)
            return
    start_new_thread(watch, (None,))
