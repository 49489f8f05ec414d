"""What programs build on leases, transactions and watches, so that they need not: docs/coordination.md.

    Lock, ReadWriteLock,
    Semaphore, Election          taken in turns, by threads
    AsyncLock and so on          the same for the tasks of event loops
    Dict                         a dictionary that all share
    services                     behind `client.register` and `client.services`

Everything works through a client's `kv` alone. A lock, from the store upward: `queue` (the keys, and whose turn it is),
`line` (one client's waiters), `acquiring` (timeouts and outages), `holdings` (held locks and their guard), `claims`
(the caller's own turn), `locks` and `aio` (the public classes).
"""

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
