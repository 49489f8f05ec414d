"""Locks, elections and shared dictionaries, built on leases, transactions and watches. See docs/store.md.

    Lock, ReadWriteLock,
    Semaphore, Election          for threads; granted in order of arrival
    AsyncLock and so on          the same classes for the tasks of event loops
    Dict                         a dictionary that all clients share
    services, services_aio       `client.register` and `client.services`, built on `instances` and `registry`

Everything here uses only a client's `kv`. The parts of a lock, from the store upward: `queue` (the keys and their
order), `line` (one client's waiters), `acquiring` (timeouts and outages), `holdings` (the held locks, and the thread or
task that monitors them), `claims` (one caller's hold on a lock), `any_thread` (a hold that belongs to the lock object
instead of one thread), and `locks` and `aio` (the public classes).

The remaining modules are `owners` (who holds a lock), `merging` (combining concurrent pipelines into one request),
`values` (pickling stored values), `arguments` (checks) and `trend` (whether a backlog shrinks).
"""

from typing import TYPE_CHECKING

from zcluster import _import_on_use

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

_MODULES = {name: ".aio" if name.startswith("Async") else ".locks" for name in __all__} | {"Dict": ".dictionary"}
"""The module of each public name. Jobs and streams import `steps`, and need none of these."""

if not TYPE_CHECKING:  # a type checker that saw `__getattr__` would accept any name
    __getattr__ = _import_on_use(__name__, _MODULES)
