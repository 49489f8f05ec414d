"""zcluster: a whole distributed system on one machine, for real.

>>> import zcluster
>>> with zcluster.LocalCluster(nodes=3) as cluster:            # doctest: +SKIP
...     client = cluster.connect()
...     client.kv.put("k", b"v")
...     list(client.map(str, range(3)))

Names are loaded when first used, so that `import zcluster` costs nothing.
"""

from __future__ import annotations

TYPE_CHECKING = False  # checkers take it for true; `typing` takes longer to import than all the rest of this
if TYPE_CHECKING:  # what `__getattr__` finds, for editors and type checkers
    from zcluster.admin.local import LocalCluster
    from zcluster.api import Client, connect
    from zcluster.client.kv.blocking import bounded
    from zcluster.client.kv.lease import Lease
    from zcluster.client.kv.watch import Change
    from zcluster.client.requests import Versioned
    from zcluster.errors import (
        Busy,
        Closed,
        Compacted,
        Conflict,
        Corrupt,
        DamagedBackup,
        Degraded,
        Error,
        FormatTooNew,
        InitializerFailed,
        InvalidInput,
        LeaseExpired,
        LimitReached,
        NoQuorum,
        NotLeader,
        NotRunning,
        NotSupported,
        OverMemory,
        PathTooLong,
        QuorumChanged,
        StorageError,
        TaskTimeout,
        Timeout,
        TooLarge,
        Unknown,
        Unpicklable,
        WorkerDied,
        WrongCluster,
        WrongType,
    )
    from zcluster.executor import Executor
    from zcluster.tasks.client.futures import TaskFuture
    from zcluster.tasks.client.progress import progress
    from zcluster.tasks.worker.startup import worker_number

__all__ = [
    "Busy",
    "Change",
    "Client",
    "Closed",
    "Compacted",
    "Conflict",
    "Corrupt",
    "DamagedBackup",
    "Degraded",
    "Error",
    "Executor",
    "FormatTooNew",
    "InitializerFailed",
    "InvalidInput",
    "Lease",
    "LeaseExpired",
    "LimitReached",
    "LocalCluster",
    "NoQuorum",
    "NotLeader",
    "NotRunning",
    "NotSupported",
    "OverMemory",
    "PathTooLong",
    "QuorumChanged",
    "StorageError",
    "TaskFuture",
    "TaskTimeout",
    "Timeout",
    "TooLarge",
    "Unknown",
    "Unpicklable",
    "Versioned",
    "WorkerDied",
    "WrongCluster",
    "WrongType",
    "__version__",
    "bounded",
    "connect",
    "progress",
    "worker_number",
]

__version__ = "0.1.0"

_MODULES = {
    "Change": "zcluster.client.kv.watch",
    "Client": "zcluster.api",
    "Executor": "zcluster.executor",
    "Lease": "zcluster.client.kv.lease",
    "LocalCluster": "zcluster.admin.local",
    "TaskFuture": "zcluster.tasks.client.futures",
    "Versioned": "zcluster.client.requests",
    "bounded": "zcluster.client.kv.blocking",
    "connect": "zcluster.api",
    "progress": "zcluster.tasks.client.progress",
    "worker_number": "zcluster.tasks.worker.startup",
}
"""Where a public name is found; those that are not here are errors."""

if not TYPE_CHECKING:  # a checker that saw this would take any name for right

    def __getattr__(name: str) -> object:
        if name not in __all__:
            raise AttributeError(f"module 'zcluster' has no attribute {name!r}")
        import importlib

        value = getattr(importlib.import_module(_MODULES.get(name, "zcluster.errors")), name)
        globals()[name] = value
        return value


def __dir__() -> list[str]:
    return __all__
