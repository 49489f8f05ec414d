"""The standard `concurrent.futures`, with a `ProcessPoolExecutor` that is faster for quick calls and large arrays.

    from zcluster.futures import ProcessPoolExecutor

Every other name and submodule is the standard object itself.

The standard library starts the workers, with the start method in force, and no cluster is started. Calls travel by the
standard's pickle rules, and begin in the standard's order. Nothing of the program is analysed or sent, so lambdas need
`zcluster.Executor`. No call runs twice, and a dead worker breaks the pool. Only the following differences remain.

Calls:

* `submit` pickles the call at once. So it waits while the unfinished calls have more than 128 MB.
* While calls are quick, up to 1,024 of them count as running, and cannot be cancelled one by one. If they turn slow,
  those that have not begun are pending again within about 0.1 s. `cancel_futures=True` reaches them in any case.
* While a worker has further calls, its results may arrive up to 4 ms late.
* Of the standard pool's private attributes, `_processes`, `_broken`, `_shutdown_thread` and those that hold its
  arguments work.

Processes:

* When the program dies, its workers are killed. One that is still importing the script ends after that import.
* A worker flushes its standard streams after each call, and imports a small part of zcluster. Under gevent, a forked
  worker has an event loop of its own, so it cannot use the sockets that it has inherited.

Without a script, as in a notebook or with `python -c`, the calls see what they see on a `zcluster.Executor` with
`track_changes=False`, and that class's limits on processes apply. The workers are then not the program's children, so
`_processes` raises NotSupported; use `kill_workers()`. Only a lost call breaks that pool, and other calls may start
before the program has heard of the loss. A result is unpickled when the program first asks for it.

Each worker imports this package along with the script, so only the first submit loads the engine.

    process                       the class, with the standard's interface
    on_engine                     its calls on the direct engine
    ported, backend               without a script: the `Executor` behind it, its futures, and how it breaks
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
