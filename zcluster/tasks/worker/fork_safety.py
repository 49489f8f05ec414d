"""Detect whether an import has started threads that a forked child of this process would lack.

A forked child has only the thread that called `fork`. If a library has started other threads, as OpenMP does at its
first parallel loop, the child waits for those threads forever. `threading` does not know the threads of C libraries, so
this module asks the kernel. A thread is harmless only in these cases:

  * Its library stops the thread before each fork, as OpenBLAS does. A trial fork detects this case.
  * Its library is known not to need the thread in a forked child; see FORK_AWARE_THREADS.

If the kernel cannot list the threads, or the trial fork fails, forking counts as unsafe.
"""

import os
import signal
import sys
import threading
import time
from collections.abc import Collection
from contextlib import suppress
from typing import Final

from zcluster.host import platform
from zcluster.host.platform.clock import monotonic

FORK_AWARE_THREADS: Final = (
    "zcluster",
    "owner-watch",
    f"{platform.ZEROMQ_THREAD_PREFIX}/ZMQbg",  # a zcluster client creates a new ZeroMQ context in a forked child
    "sentry",
    "Otel",
    "jemalloc_bg_thd",  # the allocator of Arrow and Polars, whose fork handler turns these threads off in the child
)
"""Name prefixes of the threads that a forked child does not need, or that the child restarts by itself."""
SETTLE_S: Final = 1.0
"""The longest wait for a running thread to settle. Such a thread may be about to exit, or to set its name."""
_POLL_S: Final = 0.002


def thread_ids() -> set[int]:
    """Return the kernel's ids of this process's threads, or an empty set if they cannot be listed."""
    try:
        return {thread.id for thread in platform.list_threads()}
    except OSError:
        return set()


def missing_threads(earlier: Collection[int] = ()) -> list[str]:
    """Describe the threads that a forked child would lack and may need.

    This function may fork, in order to run the libraries' fork handlers.

    Args:
        earlier: the `thread_ids` from before the import. These threads are left out.

    Returns:
        Phrases such as "the thread uploader". The list is empty only if a fork is safe.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        return ["gevent's patches"]
    python_threads = _python_threads(earlier)
    if python_threads:
        return python_threads
    try:
        if not _native_threads(earlier):
            return []
        _run_fork_handlers()
        remaining = _settled_native_threads(earlier)
    except OSError as error:
        return [f"threads that cannot be checked ({error.strerror})"]
    if remaining:
        return ["the threads of a native library, such as OpenMP, PyTorch, ONNX Runtime or gRPC"]
    return []


def _python_threads(earlier: Collection[int]) -> list[str]:
    found = []
    for thread in threading.enumerate():
        if thread is threading.current_thread() or thread.native_id in earlier:
            continue
        if not thread.name.startswith(FORK_AWARE_THREADS):
            found.append(f"the thread {thread.name}")
    return found


def _native_threads(earlier: Collection[int]) -> list[platform.Thread]:
    """Return the threads that are neither known to `threading` nor fork-aware.

    Raises:
        OSError: The threads of this process cannot be listed.
    """
    listed = platform.list_threads()
    known = {threading.get_native_id(), *earlier, *(thread.native_id for thread in threading.enumerate())}
    return [thread for thread in listed if thread.id not in known and not thread.name.startswith(FORK_AWARE_THREADS)]


def _settled_native_threads(earlier: Collection[int]) -> list[platform.Thread]:
    """Like `_native_threads`, but poll until the threads are gone, one of them sleeps, or SETTLE_S has passed.

    The wait is needed because the kernel still lists a thread just after it has been joined.
    """
    give_up_at = monotonic() + SETTLE_S
    while True:
        threads = _native_threads(earlier)
        if not threads or any(thread.is_sleeping for thread in threads) or monotonic() >= give_up_at:
            return threads
        time.sleep(_POLL_S)


def _run_fork_handlers() -> None:
    """Fork a child that does nothing.

    Raises:
        OSError: The system refuses the fork.
    """
    pid = platform.fork()
    if not pid:
        os._exit(0)
    with suppress(ProcessLookupError, ChildProcessError):  # the program may reap all of its children itself
        os.kill(pid, signal.SIGKILL)  # a fork handler may hang in the child
        os.waitpid(pid, 0)
