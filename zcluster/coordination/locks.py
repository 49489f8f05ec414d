"""`Lock`, `ReadWriteLock`, `Semaphore` and `Election` for threads. The order of turns is decided in `queue`."""

from __future__ import annotations

from collections.abc import Iterator
from types import TracebackType
from typing import Literal, overload

from zcluster.client.requests import text
from zcluster.coordination.arguments import HasKV
from zcluster.coordination.claims import Holder, check_kind, holder_name
from zcluster.coordination.queue import Queue, ReadWriteQueue, SemaphoreQueue, leader
from zcluster.coordination.steps import next_state, run
from zcluster.errors import LeaseExpired


class BaseLock(Holder):
    """The calls of `Lock`, `Semaphore` and both sides of a `ReadWriteLock`."""

    @overload
    def acquire(self, timeout: float | None = None, *, blocking: Literal[True] = True) -> int: ...
    @overload
    def acquire(self, timeout: float | None = None, *, blocking: bool) -> int | None: ...
    def acquire(self, timeout: float | None = None, *, blocking: bool = True) -> int | None:
        """Wait for it, at most `timeout` seconds (default: the object's own). With none, it outlasts outages.

        Returns: the token, a number above 0. With `blocking=False`: None if it is taken.
        Raises: Timeout; Conflict, if this thread holds it already.
        """
        return self._take(holder_name(self._who), timeout, blocking)

    def release(self) -> None:
        """Raises: Conflict, if this thread does not hold it; LeaseExpired, if it was lost before."""
        self._give_back()

    def holders(self) -> list[str]:
        """The names of the holders; see `who`."""
        return [entry.value for entry in self._holders()]

    def __enter__(self) -> int:
        return self.acquire()

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Raises: LeaseExpired, unless the block has failed anyway."""
        try:
            self.release()
        except LeaseExpired:
            if kind is None:
                raise


class Lock(BaseLock):
    """One holder at a time, among all threads of all programs, in order of arrival.

    >>> with Lock(client, "report") as token:                  # doctest: +SKIP
    ...     write_report()

    A holder that dies loses it after `ttl` seconds. So does one that does not run for so long, and it may notice too
    late: what must not be written then goes through `transaction`, or carries the token, which rises with every holder,
    to a place that refuses lower ones than it has seen.

    A turn belongs to the thread that acquired it, and lasts until that thread releases it or ends, or the client is
    closed. Not reentrant: a thread that has it gets Conflict, not a deadlock. Threads may share a Lock; they exclude
    each other.
    """

    def __init__(
        self, client: HasKV, name: str, ttl: float = 10, *, who: str | None = None, timeout: float | None = None
    ) -> None:
        """
        Args:
            who: the holder's name in `holders` and in errors; None: the program and its process id.
            timeout: the longest wait of `with` and `acquire`, in seconds; None: no limit.
        """
        super().__init__(client, Queue("lock", name), ttl, who, timeout)


class ReadWriteLock:
    """Many readers or one writer, in order of arrival: a waiting writer holds up later readers.

    >>> catalog = ReadWriteLock(client, "catalog")             # doctest: +SKIP
    >>> with catalog.read:                                     # doctest: +SKIP
    ...     look_up()

    Attributes:
        read, write: each is used as a Lock. A thread that holds one of them gets Conflict if it asks for either.
    """

    def __init__(
        self, client: HasKV, name: str, ttl: float = 10, *, who: str | None = None, timeout: float | None = None
    ) -> None:
        """`who`, `timeout`: see Lock."""
        check_kind(client, "ReadWriteLock", in_loop=False)
        self.read = BaseLock(client, ReadWriteQueue(name, writes=False), ttl, who, timeout)
        self.write = BaseLock(client, ReadWriteQueue(name, writes=True), ttl, who, timeout)


class Semaphore(BaseLock):
    """`limit` holders at a time; otherwise as Lock. All who use the same name should give the same limit.

    A `transaction` is refused once the holder's own place is gone.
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
    ) -> None:
        """`who`, `timeout`: see Lock."""
        super().__init__(client, SemaphoreQueue(name, limit), ttl, who, timeout)


class Election(Holder):
    """One candidate leads at a time; if it dies or resigns, the next one does, in order of arrival.

    >>> election = Election(client, "scheduler")               # doctest: +SKIP
    >>> election.campaign("127.0.0.1:8000")                    # doctest: +SKIP
    >>> election.leader()                                      # doctest: +SKIP
    '127.0.0.1:8000'
    """

    def __init__(self, client: HasKV, name: str, ttl: float = 10) -> None:
        super().__init__(client, Queue("election", name), ttl)

    def campaign(self, value: str, timeout: float | None = None) -> int:
        """Stand, and wait until this thread leads, `timeout` seconds at most.

        Args:
            value: what others are told about the leader: a name, an address.
        Returns: the token; see Lock. Raises: Timeout; Conflict, if this thread leads already.
        """
        token = self._take(text(value, "a candidate's value"), timeout, blocking=True)
        assert token is not None
        return token

    def resign(self) -> None:
        """Let the next one lead. Raises: Conflict (this thread does not lead), LeaseExpired (it lost that before)."""
        self._give_back()

    def leader(self) -> str | None:
        """The leader's value; None if there is no leader."""
        return run(self._client.kv, leader(self._queue))

    def observe(self) -> Iterator[str | None]:
        """The leader's value, and again whenever it has changed, without end. Leaders of a moment may be left out."""
        last: object = self
        while True:
            last = value = run(self._client.kv, next_state(self._queue.prefix, lambda: leader(self._queue), last))
            yield value
