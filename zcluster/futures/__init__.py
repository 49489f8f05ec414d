"""The standard `concurrent.futures`, with a `ProcessPoolExecutor` that runs its calls through zcluster.

    from zcluster.futures import ProcessPoolExecutor

Every other name and submodule is the standard object itself.

The standard library starts the workers, with the start method in force. They are the program's children, and calls
travel by the standard's pickle rules. Nothing of the program is analysed or sent, so lambdas need `zcluster.Executor`.
A `numpy.memmap` argument arrives as a copy, workers print to the program's own streams, no call runs twice, and a dead
worker breaks the pool. Only the following differences remain.

Calls:

* `submit` pickles the call at once. It waits while the router's queue is full, or while much data is in flight. The
  first `submit` also waits for the start of a private cluster.
* A result is unpickled when the program first asks for it. So a result that cannot be unpickled breaks the pool only
  then.
* Calls use pickle's protocol 5. An array arrives writable and in its own byte order.
* A worker may get several calls in advance. If one is slow, those behind it are taken back. Until then, another worker
  may begin later calls first.
* The futures are `zcluster.TaskFuture` objects. The oldest `max_workers + 1` unfinished calls count as running, and so
  do those that have started. The standard pool may count up to `max_workers` more.

Processes:

* The first `submit` starts all workers, with every start method. The standard pool does that only with "fork".
* Each worker is the leader of its own Unix session. So Ctrl-Z reaches only the program, and a worker can neither open
  `/dev/tty` nor call `os.setsid` or `os.setpgrp`. Ctrl-C and the other signals that end a process group reach the
  workers through a further child, a shell. If KeyboardInterrupt ends the program outside a `with` block, unfinished
  calls are stopped.
* When a worker ends or the program dies, the worker's process group is killed.
* If a worker cannot import the script, its traceback is not printed, but is the cause of `BrokenProcessPool`.
* A worker flushes its standard streams after each call, and imports a part of zcluster. With "forkserver", the fork
  server imports that part once for all workers. Under gevent, a forked worker has an event loop of its own, so it
  cannot use the sockets that it has inherited.
* More than 64 workers are divided among at most nine nodes of equal size, so the pool may have fewer workers than
  requested, and then prints a notice.
* The private cluster and two threads stay for three seconds after the shutdown, so that the next pool can reuse them.
  A fork in that time gives the DeprecationWarning about threads.
* Of the standard pool's private attributes, `_processes`, `_broken`, `_shutdown_thread` and those that hold its
  arguments work.

Without a script, as in a notebook or with `python -c`, the calls see what they see on a `zcluster.Executor` with
`track_changes=False`. The workers are then not the program's children, so `_processes` raises NotSupported; use
`kill_workers()`. Only a lost call breaks that pool, and other calls may start before the program has heard of the loss.

Each worker imports this package along with the script, so only the first submit loads the rest of zcluster.

    process                       the class, with the standard's interface
    ported                        the `Executor` behind it, and its private cluster
    backend                       its futures, and how the pool breaks
    thread, interpreter, _base    the standard modules
"""

from __future__ import annotations

import concurrent.futures as _standard

TYPE_CHECKING = False  # type checkers treat it as true; importing `typing` takes longer than this module
if TYPE_CHECKING:
    from concurrent.futures import ALL_COMPLETED as ALL_COMPLETED
    from concurrent.futures import FIRST_COMPLETED as FIRST_COMPLETED
    from concurrent.futures import FIRST_EXCEPTION as FIRST_EXCEPTION
    from concurrent.futures import BrokenExecutor as BrokenExecutor
    from concurrent.futures import CancelledError as CancelledError
    from concurrent.futures import Executor as Executor
    from concurrent.futures import Future as Future
    from concurrent.futures import InterpreterPoolExecutor as InterpreterPoolExecutor
    from concurrent.futures import InvalidStateError as InvalidStateError
    from concurrent.futures import ThreadPoolExecutor as ThreadPoolExecutor
    from concurrent.futures import TimeoutError as TimeoutError
    from concurrent.futures import as_completed as as_completed
    from concurrent.futures import wait as wait

    from zcluster.futures import process as process
    from zcluster.futures import thread as thread
    from zcluster.futures.process import ProcessPoolExecutor as ProcessPoolExecutor
else:  # a type checker that saw `__getattr__` would accept any name
    __all__ = list(_standard.__all__)

    def __getattr__(name: str) -> object:
        if name not in ("process", "ProcessPoolExecutor"):
            return getattr(_standard, name)
        from importlib import import_module

        process = import_module(f"{__name__}.process")
        globals()["ProcessPoolExecutor"] = process.ProcessPoolExecutor
        return process if name == "process" else process.ProcessPoolExecutor

    def __dir__() -> list[str]:
        return dir(_standard)
