"""`Lock`, `ReadWriteLock`, `Semaphore` and `Election` for threads. The order of turns is decided in `queue`."""

import copy
from collections.abc import Iterator
from types import TracebackType
from typing import Any, Literal, overload

from zcluster.client.requests import text
from zcluster.client.shield import shielded, shielded_with_undo
from zcluster.client.steps import next_state, run
from zcluster.coordination.any_thread import ObjectOwner
from zcluster.coordination.arguments import HasKV
from zcluster.coordination.claims import Holder, check_kind, holder_name
from zcluster.coordination.holdings import Holding
from zcluster.coordination.owners import Owner
from zcluster.coordination.queue import Queue, ReadWriteQueue, SemaphoreQueue, leader
from zcluster.errors import Conflict, LeaseExpired, Timeout


class BaseLock(Holder):
    """The calls of `Lock`, `Semaphore` and both sides of a `ReadWriteLock`."""

    _advice_on_threads = (
        ". If one thread acquires the lock and another releases it, as in a FastAPI dependency, "
        "create it with thread_local=False"
    )
    _owner: ObjectOwner | None = None

    def __init__(
        self, client: HasKV, queue: Queue, ttl: float, who: str | None, timeout: float | None, thread_local: bool
    ) -> None:
        super().__init__(client, queue, ttl, who, timeout)
        if not thread_local:
            self._owner = ObjectOwner()

    def __getstate__(self) -> dict[str, Any]:
        return super().__getstate__() | {"_owner": copy.copy(self._owner)}

    def _caller(self) -> Owner:
        return self._owner or super()._caller()

    def _holding(self, owner: Owner) -> Holding:
        if self._owner is not None and self._find(owner) is None:
            raise Conflict(f"{self._queue.name} is not held through this object; acquire it first")
        return super()._holding(owner)

    def _take(self, value: str, timeout: float | None, blocking: bool) -> int | None:
        """Wait for a turn. With `thread_local=False`, first wait until no other call holds this object."""
        if self._owner is None:
            return super()._take(value, timeout, blocking)
        deadline = self._deadline(timeout, blocking)
        if not self._owner.enter(deadline):
            if not blocking:
                return None
            raise Timeout(f"{self._queue.name} was not free within {self._seconds(timeout):g} s; this object has it")
        token = None
        try:
            token = self._take_until(deadline, value, timeout, blocking)
        finally:
            if token is None:
                self._owner.leave()
        return token

    def _give_back(self) -> None:
        if self._owner is None:
            super()._give_back()
            return
        self._holding(self._owner)
        try:
            super()._give_back()
        finally:
            self._owner.leave()

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: Literal[True] = True) -> int: ...
    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool) -> int | None: ...
    @shielded_with_undo(Holder._undo_take)
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> int | None:
        """Wait for a turn, at most `timeout` seconds (default: the object's own).

        Without any timeout, the wait also outlasts outages of the cluster.

        Returns:
            The fencing token, a number above 0. With `blocking=False`, None if the lock is taken, or now and then if
            an earlier caller is just giving up.

        Raises:
            Timeout: The turn has not come within `timeout` seconds. With `blocking=False`, the cluster is unreachable.
            Conflict: If this thread is already a holder.
        """
        return self._take(holder_name(self._who), timeout, blocking)

    @shielded
    def release(self) -> None:
        """End this thread's turn.

        Raises:
            Conflict: If it is not a holder.
            LeaseExpired: If the turn was lost.
        """
        self._give_back()

    def holders(self) -> list[str]:
        """Return the names of the holders; see `who`."""
        return [entry.value for entry in self._holders()]

    def __enter__(self) -> int:
        return self.acquire()

    @shielded
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Release.

        Raises:
            LeaseExpired: If the turn was lost and the block did not raise itself.
        """
        try:
            self.release()
        except LeaseExpired:
            if kind is None:
                raise


class Lock(BaseLock):
    """A lock with one holder at a time among all threads of all programs, granted in order of arrival.

    >>> with Lock(client, "report") as token:                  # doctest: +SKIP
    ...     write_report()

    A holder that dies or is paused loses the lock after `ttl` seconds, and a paused one may notice that too late. To
    prevent its late writes, make them through `transaction`. For other systems, pass along the token, which increases
    with every holder, and have them reject tokens below the highest they have seen.

    The lock belongs to the thread that acquired it, until that thread releases it or ends, or the client is closed. It
    is not reentrant: acquiring it again raises Conflict instead of deadlocking. Threads may share a Lock object, and
    still exclude each other.

    A lock stays held if no variable refers to it, but ends with the task that acquired it. A dead process's lock is
    free within `ttl` plus one second, or later after an election.

    One client has at most 1,000 waiters in a lock's queue (16 on etcd), and further ones join as those leave. A waiter
    whose key is deleted queues again.
    """

    def __init__(
        self,
        client: HasKV,
        name: str,
        ttl: float = 10,
        *,
        who: str | None = None,
        timeout: float | None = None,
        thread_local: bool = True,
    ) -> None:
        """Refer to the lock with this name.

        Args:
            who: The holder's name in `holders` and in errors. By default, the program and its process id.
            timeout: The longest wait of `with` and `acquire`, in seconds. By default there is no limit.
            thread_local: If False, a turn belongs to this object, as with `threading.Lock`: any thread may use and
                release it, it outlasts its thread, and a second `acquire` of the object waits for the release.
        """
        super().__init__(client, Queue("lock", name), ttl, who, timeout, thread_local)


class ReadWriteLock:
    """A lock for many readers or one writer, granted in order of arrival: a waiting writer blocks later readers.

    >>> catalog = ReadWriteLock(client, "catalog")             # doctest: +SKIP
    >>> with catalog.read:                                     # doctest: +SKIP
    ...     look_up()

    Attributes:
        read, write: Each is used like a Lock. A thread that holds one of them gets Conflict if it asks for either.
    """

    def __init__(
        self,
        client: HasKV,
        name: str,
        ttl: float = 10,
        *,
        who: str | None = None,
        timeout: float | None = None,
        thread_local: bool = True,
    ) -> None:
        """See Lock for the arguments."""
        check_kind(client, "ReadWriteLock", in_loop=False)
        self.read = BaseLock(client, ReadWriteQueue(name, writes=False), ttl, who, timeout, thread_local)
        self.write = BaseLock(client, ReadWriteQueue(name, writes=True), ttl, who, timeout, thread_local)


class Semaphore(BaseLock):
    """A Lock with up to `limit` holders at a time. All users of one name should pass the same limit.

    A holder's `transaction` fails once that holder has lost its own place.
    """

    def __init__(
        self,
        client: HasKV,
        name: str,
        limit: int,
        ttl: float = 10,
        *,
        who: str | None = None,
        timeout: float | None = None,
        thread_local: bool = True,
    ) -> None:
        """See Lock for the other arguments."""
        super().__init__(client, SemaphoreQueue(name, limit), ttl, who, timeout, thread_local)


class Election(Holder):
    """A leader election. When the leader dies or resigns, the next candidate in order of arrival takes over.

    >>> election = Election(client, "scheduler")               # doctest: +SKIP
    >>> election.campaign("127.0.0.1:8000")                    # doctest: +SKIP
    >>> election.leader()                                      # doctest: +SKIP
    '127.0.0.1:8000'
    """

    def __init__(self, client: HasKV, name: str, ttl: float = 10) -> None:
        super().__init__(client, Queue("election", name), ttl)

    @shielded_with_undo(Holder._undo_take)
    def campaign(self, value: str, timeout: float | None = None) -> int:
        """Become a candidate, and wait at most `timeout` seconds until this thread is the leader.

        Args:
            value: The result of `leader` while this thread leads, such as a name or an address.

        Returns:
            The fencing token; see Lock.

        Raises:
            Timeout: This thread has not become the leader within `timeout` seconds.
            Conflict: If this thread is already the leader.
        """
        token = self._take(text(value, "a candidate's value"), timeout, blocking=True)
        assert token is not None
        return token

    @shielded
    def resign(self) -> None:
        """Step down.

        Raises:
            Conflict: If this thread is not the leader.
            LeaseExpired: If it lost the role.
        """
        self._give_back()

    def leader(self) -> str | None:
        """Return the leader's value, or None if there is no leader."""
        return run(self._client.kv, leader(self._queue))

    def observe(self) -> Iterator[str | None]:
        """Yield the leader's value now and after every change, without end. Brief leaders may be skipped."""
        last: object = self
        while True:
            last = value = run(self._client.kv, next_state(self._queue.prefix, lambda: leader(self._queue), last))
            yield value
