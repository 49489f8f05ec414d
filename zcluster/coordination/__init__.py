"""Locks, elections and shared dictionaries, built on leases, transactions and watches. See docs/coordination.md.

    Lock, ReadWriteLock,
    Semaphore, Election          for threads; granted in order of arrival
    AsyncLock and so on          the same for the tasks of event loops
    Dict                         a dictionary that all clients share
    services                     implements `client.register` and `client.services`

Everything here uses only a client's `kv`. The parts of a lock, from the store upward: `queue` (the keys and their
order), `line` (one client's waiters), `acquiring` (timeouts and outages), `holdings` (held locks and their guard),
`claims` (the caller's own turn), and `locks` and `aio` (the public classes).
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from zcluster.coordination.aio import AsyncElection, AsyncLock, AsyncReadWriteLock, AsyncSemaphore
    from zcluster.coordination.dictionary import Dict
    from zcluster.coordination.locks import Election, Lock, ReadWriteLock, Semaphore

__all__ = [
    "AsyncElection",
    "AsyncLock",
    "AsyncReadWriteLock",
    "AsyncSemaphore",
    "Dict",
    "Election",
    "Lock",
    "ReadWriteLock",
    "Semaphore",
]

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name

    def __getattr__(name: str) -> object:
        """Import a class at its first use. Jobs and streams import `steps`, and need none of these."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        module = "dictionary" if name == "Dict" else "aio" if name.startswith("Async") else "locks"
        return getattr(import_module(f"{__name__}.{module}"), name)
