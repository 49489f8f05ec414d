"""The blocking etcd backend. Callers send their own requests; threads renew the leases and read the watches."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, NoReturn, TypeVar

import grpc

from zcluster.adapters.etcd import calls, messages
from zcluster.adapters.etcd.address import EtcdAddress
from zcluster.adapters.etcd.connection import LEADER, PROBE, Channel, Connection, Metadata
from zcluster.adapters.etcd.leases import EtcdLease, LeaseKeeper, RemoteLease
from zcluster.adapters.etcd.progress import PROGRESS_REQUEST, ask_interval
from zcluster.adapters.etcd.store import OPERATIONS_MAX, QUEUED_WAITERS_MAX, SETTINGS, read_steps
from zcluster.adapters.etcd.updates import Target
from zcluster.adapters.etcd.watches import LazyFeed
from zcluster.client.kv.backend import Backend
from zcluster.client.kv.lease import HeldLease, Lease
from zcluster.client.requests import AtReplica, Consistency, Op, Ops
from zcluster.client.steps import Steps, run
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.adapters.etcd.usage import Usage

T = TypeVar("T")


class ThreadConnection(Connection):
    """The connection that all threads share."""

    grpc_api = grpc

    def run(self, requests: calls.Calls[T], timeout: float) -> T:
        return run(None, self.exchange(requests, timeout))

    def new_event(self) -> threading.Event:
        return threading.Event()

    def spawn(self, steps: Steps[None], name: str, on_cancel: Callable[[], object] | None = None) -> None:
        threading.Thread(target=run, args=(None, steps), name=name, daemon=True).start()

    def call_soon(self, callback: Callable[[], object]) -> None:
        """Call `callback` at once, in this thread. Do nothing in a forked child."""
        if self._forks == liveness.forks:
            callback()

    def start_call(self, stub: Any, message: Any, seconds: float, metadata: Metadata) -> Any:
        return stub.future(message, timeout=seconds, metadata=metadata)

    def start_watch(self, stub: Any, first: Any, metadata: Metadata) -> ThreadStream:
        return ThreadStream(self, stub, first, metadata)

    def close_channel(self, channel: Channel) -> None:
        channel.grpc.close()

    def start_writer(self, target: Target) -> None:
        """The caller writes the first batch itself, so that a thread starts only if updates compete."""
        if batch := self._updates.take(target):
            try:
                run(None, self.write_batch(batch))
            finally:
                if not self._updates.release(target):
                    self.spawn(self.write_batches(target), "zcluster-etcd-updates")

    def close(self) -> None:
        self.closed = True
        if self._forks == liveness.forks:
            for channel in self.all_channels():
                self.close_channel(channel)


class ThreadStream:
    """The blocking `WatchStream`."""

    def __init__(self, connection: Connection, stub: Any, first: Any, metadata: Metadata) -> None:
        self._ended = threading.Event()
        self._call = stub(self._requests(connection, first), metadata=metadata)

    def _requests(self, connection: Connection, first: Any) -> Iterator[Any]:
        """Yield the first request, then progress requests until `cancel`. gRPC reads this in a thread of its own."""
        yield first
        while not self._ended.wait(ask_interval(len(connection.feeds))):
            yield PROGRESS_REQUEST

    def read(self) -> Any:
        return next(self._call, None)

    def cancel(self) -> None:
        self._ended.set()
        self._call.cancel()


class EtcdBackend(Backend):
    """The blocking backend of an etcd cluster. docs/several-hosts.md lists how it differs from zcluster."""

    settings = SETTINGS
    queued_waiters_max = QUEUED_WAITERS_MAX
    shares_revisions = True

    def __init__(self, address: EtcdAddress) -> None:
        self.targets = address.targets
        self._connection = ThreadConnection(address)
        self._keeper = LeaseKeeper(self._connection)

    def cluster_id(self) -> str:
        return self._connection.history.cluster_id()

    def check_running(self) -> None:
        """Check that etcd can be reached.

        Raises:
            NotRunning: No node takes a connection.
        """
        run(None, self._connection.find_node())

    def usage(self, timeout: float = 5) -> Usage | None:
        """Return how full the node in use is, or None if it does not tell."""
        from zcluster.adapters.etcd.usage import read_usage  # few clients need its HTTP library

        return read_usage(self._connection.address, self._connection.current, timeout)

    def server_error(self, target: str, timeout: float) -> str | None:
        """Return why one of the address's nodes does not serve, or None if it answers and knows a leader."""
        node = self.targets.index(target)
        try:
            self._connection.stub(node, messages.RANGE)(PROBE, timeout=timeout, metadata=(LEADER,))
        except grpc.RpcError as error:
            if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                return f"no answer within {timeout:g} s"
            if error.code() == grpc.StatusCode.UNAVAILABLE:  # any other refusal, as for the missing login, is an answer
                if self._connection.maybe_renew_channel(node):
                    return self.server_error(target, timeout)
                details = error.details() or ""
                return details if details.startswith("etcdserver") else "it takes no connections"
        return None

    def write(self, op: Op, size_bytes: int, timeout: float) -> Any:
        return run(None, self._connection.write(op, timeout))

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Any:
        return self._connection.run(read_steps(op, consistency), timeout)

    def list_with_revisions(self, prefix: str, timeout: float) -> calls.Pairs:
        return self._connection.run(calls.list_pairs(prefix, None, None, serializable=False), timeout)

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> list[Any]:
        return self._connection.run(calls.pipeline(ops), timeout)

    def new_lease(self, ttl: float) -> Lease:
        return EtcdLease(self, ttl)

    def keep_alive(self, lease: HeldLease) -> None:
        assert isinstance(lease, RemoteLease)
        self._keeper.keep(lease)

    def operations_max(self) -> int:
        return OPERATIONS_MAX

    def new_feed(self) -> LazyFeed:
        return LazyFeed(self._connection)

    def close(self) -> None:
        """Disconnect. Calls under way raise Closed, or Unknown if they may have been applied. Idempotent."""
        self._connection.close()
        self._connection.call_soon(self._keeper.changed.set)

    def __reduce__(self) -> NoReturn:
        raise TypeError("a client's kv cannot be pickled; the client can")
