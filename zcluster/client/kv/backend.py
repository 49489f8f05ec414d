"""The interface between the store's facades (`KV`, `AsyncKV`) and the system that holds the data.

A facade checks arguments, builds operations and decodes results. A backend executes the operations. It receives them
as `zcluster.base.wire` defines them, `(code, *arguments)`, and returns results in the wire's form too.

    kv.cluster, kv.cluster_aio      a zcluster cluster
    adapters.postgres               a PostgreSQL database
    adapters.etcd                   an etcd cluster
    testing.clients                 records the calls, and passes them on to another backend
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Generator
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from zcluster.client.kv.lease import AsyncLease, HeldLease, Lease
from zcluster.client.requests import AtReplica, Consistency, Op, Ops
from zcluster.config import Settings
from zcluster.errors import NotSupported

if TYPE_CHECKING:
    from asyncio import Future

    from zcluster.base.types import Nanoseconds
    from zcluster.client.kv.watch import AsyncWatch, Feed, Watch
    from zcluster.client.session import ClientSession
    from zcluster.transport.cached_reads.copies import Copy, ReadOp

T = TypeVar("T")

_NO_LEADER = "only a zcluster cluster answers this request"


async def _true() -> bool:
    return True


class Outbox(Protocol):
    """A transactional outbox, which stores jobs inside an application's own SQL transaction.

    The methods that return generators yield steps for a driver to run (`client.steps`). `execute` runs a
    statement over the application's `connection`.
    """

    def is_used(self) -> bool:
        """Return whether this client has enqueued a job over an application's connection."""

    def add(self, connection: object, execute: Callable[..., Any], values: list[bytes]) -> Generator[Any, Any]:
        """Insert a row for each value."""

    def read(
        self, connection: object, execute: Callable[..., Any], steps: Generator[Any, Any, T]
    ) -> Generator[Any, Any, T]:
        """Run `steps`, which may only get and list keys, over the application's connection."""

    def collect(self) -> Generator[Any, Any, tuple[bool, bool]]:
        """Move some outbox rows into the store as keys. Return whether any were found, and whether more may be left."""


class BaseBackend(ABC):
    """The part of the backend interface that the blocking and the async backends share.

    Attributes:
        settings: The limits on keys, values and transactions, which the facade checks before it sends anything.
        place: Identifies the cluster. It is equal for all clients of one cluster, and different for another cluster.
            Empty if it is not known.
        queued_waiters_max: The number of waiters of one lock that may hold a lease at a time, if renewals are
            expensive. None leaves the choice to `zcluster.coordination`.
        shares_revisions: Whether all changes of a transaction get one revision, rather than one each.
        outbox: Stores jobs inside an application's own transaction, if the store is an SQL database.
    """

    settings: Settings
    place: str = ""
    queued_waiters_max: int | None = None
    shares_revisions: bool = False
    outbox: Outbox | None = None

    def commit_seconds(self) -> float:
        """Return the recent minimum duration of a commit, or 0 if the backend does not measure it."""
        return 0.0

    def confirm_read(self, key: str, value: bytes | None, timeout: float) -> Any:
        """Return whether a key that was read still has this value, and would keep it through a failover.

        A `value` of None matches any value. Call this before treating the result of a read as proof that a write has
        succeeded. Only a backend whose reads can be ahead of its standby server sends another query; the others return
        True. An async backend returns an awaitable.
        """
        return _true() if isinstance(self, AsyncBackend) else True

    def operations_max(self) -> int:
        """Return how many comparisons and operations are sure to fit into a transaction.

        The result is less than `settings.transaction_ops_max` if the server has a limit that the client cannot query.
        """
        return self.settings.transaction_ops_max

    def current_settings(self) -> Settings:
        """Return `settings`, after checking whether the system's limits have been raised."""
        return self.settings

    def command(self) -> str:
        """Return the `zcluster` command to quote in error messages. For a cluster, the command selects that cluster."""
        return "zcluster"

    def how_to_raise(self, setting: str) -> str:
        """Return the advice on raising this limit, for the end of an error message, or "" if the limit is fixed."""
        return ""

    def cluster_id(self) -> str:
        """Return a value that changes when the client has switched to a new cluster in the old one's place."""
        return ""

    @abstractmethod
    def keep_alive(self, lease: HeldLease) -> None:
        """Renew a granted lease in the background, holding it weakly. Call `lease.receive(None)` if it is lost."""

    @abstractmethod
    def new_feed(self) -> Feed:
        """Return the source of changes for one new watch."""

    def with_session(self, action: Callable[[ClientSession, Nanoseconds], None]) -> None:
        """Call `action` with the session and the time, to start a long poll or a keep-alive.

        Raises:
            Closed: The client has been closed.
            NotSupported: The backend is not that of a zcluster cluster.
        """
        raise NotSupported(_NO_LEADER)

    def read_node(self, op: Op, node: str, timeout: float) -> Any:
        """Run one read-only operation on the named node only. This blocks, so event loops call it in a thread."""
        raise NotSupported("only a cluster that keeps the data in its own nodes can read from one; leave out the node")

    @abstractmethod
    def close(self) -> None:
        """Disconnect. Pending calls raise Closed, or Unknown if they may have been applied. Idempotent."""


class Backend(BaseBackend):
    """A backend whose calls block. Implementations must be thread-safe.

    `size_bytes` is an estimate of the encoded operations, for batching. `timeout` is in seconds.
    """

    def copy_finder(self) -> Callable[[ReadOp], Copy | None]:
        """Return a function that looks up a read in the client's cache. This is faster than a cache hit in `read`."""
        return lambda op: None

    @abstractmethod
    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        """Apply one operation at most once. Return its result, or raise its error."""

    @abstractmethod
    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        """Run one read-only operation. Return its result, or raise its error."""

    @abstractmethod
    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        """Run operations in order, and return their results. The error of an operation takes its result's place."""

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Any:
        """Send a long poll that only the leader serves, and return the answer.

        The leader may hold the request for `wait` seconds.

        Raises:
            Timeout: No answer has arrived within `wait + timeout` seconds.
            NotSupported: The backend or the cluster does not know this kind of request.
        """
        raise NotSupported(_NO_LEADER)

    def new_lease(self, ttl: float) -> Lease:
        """Return a lease that has not been granted yet."""
        return Lease(self, ttl)

    def watch(self, prefix: str, since: int, previous: bool) -> Watch:
        """Start watching the keys with this prefix after the revision `since`."""
        from zcluster.client.kv.watch import Watch  # imports asyncio, which blocking programs rarely need

        return Watch(self.new_feed(), prefix, since, previous)


class AsyncBackend(BaseBackend):
    """A backend for event loops. The methods are those of `Backend`, and use the running loop."""

    @abstractmethod
    def write(self, op: Op, size_bytes: int, timeout: float) -> Awaitable[Any]: ...

    @abstractmethod
    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Awaitable[Any]: ...

    @abstractmethod
    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Awaitable[list[Any]]: ...

    def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Awaitable[Any]:
        raise NotSupported(_NO_LEADER)

    def new_lease(self, ttl: float, timeout: float = 10) -> AsyncLease:
        return AsyncLease(self, ttl, timeout)

    def watch(self, prefix: str, since: int | Future[Any], previous: bool) -> AsyncWatch:
        """Start watching. `since` may be a pending read of OP_INDEX, which supplies the revision."""
        from zcluster.client.kv.watch import AsyncWatch

        return AsyncWatch(self.new_feed(), prefix, since, previous)
