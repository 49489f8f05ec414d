"""Pipelines: several operations in one frame, applied in order but not atomically.

Each operation succeeds or fails on its own, and an error does not stop the later ones. (A `cas` that does not match is
not an error.) The frame is applied at most once, with no other client's operation in between. A pipeline that only
reads bypasses the log.
"""

import builtins
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any, Final, Literal, NamedTuple, overload

from zcluster.base import wire
from zcluster.base.internals import HidesInternals
from zcluster.base.operations import TABLE, Operation
from zcluster.base.raising import copy_error
from zcluster.base.types import Nanoseconds
from zcluster.client.kv.lease import GRANT_BYTES, AsyncLease, HeldLease, Lease
from zcluster.client.kv.operations import OperationBuilder, Versioned, build_call, checked_range, list_page, take_page
from zcluster.client.requests import OP_BYTES, Op, Ops
from zcluster.errors import InvalidInput, TooLarge
from zcluster.host.platform.clock import monotonic_ns

PIPELINE_BYTES_MAX: Final = wire.FRAME_BYTES_MAX // 2
_PENDING: Final = object()


class PipelineResult[T]:
    """A placeholder for one operation's result, filled when its pipeline or transaction has run."""

    __slots__ = ("_limit", "_value")
    _limit: int | None  # set only for a listing: its `limit` argument

    def __init__(self) -> None:
        self._value: Any = _PENDING

    @property
    def done(self) -> bool:
        return self._value is not _PENDING

    def result(self) -> T:
        """Return the operation's result.

        Raises:
            InvalidInput: The operation has not run yet.
            Error: The operation has failed with this error.
        """
        if self._value is _PENDING:
            raise InvalidInput(
                "not executed yet: call execute() or leave the `with` block; for a transaction, commit()"
            )
        if isinstance(self._value, Exception):
            raise copy_error(self._value)
        value: T = self._value
        return value

    def __repr__(self) -> str:
        return f"<PipelineResult {'pending' if self._value is _PENDING else repr(self._value)}>"


class Operations(ABC, metaclass=HidesInternals):
    """The queued operations of a pipeline, or of a branch of a transaction. Not thread-safe."""

    _INTERNAL = ("check_place",)

    def __init__(self, builder: OperationBuilder) -> None:
        self._builder = builder
        self._ops: Ops = []
        self._results: builtins.list[PipelineResult[Any]] = []
        self._size_bytes = 0
        self._asked: dict[HeldLease, int] = {}  # the leases that this pipeline grants, with their positions

    def __len__(self) -> int:
        return len(self._ops)

    def put(
        self, key: str, value: bytes, *, ttl: float | None = None, lease: HeldLease | None = None
    ) -> PipelineResult[int]:
        """Queue a `KV.put`. Its result is the revision."""
        if ttl is None and lease is None:
            return self._add(self._builder.put(key, value))
        return self._add(self._builder.put_expiring(key, value, ttl, lease, self._asked))

    @overload
    def get(self, key: str, *, meta: Literal[False] = ...) -> PipelineResult[bytes | None]: ...
    @overload
    def get(self, key: str, *, meta: Literal[True]) -> PipelineResult[Versioned]: ...
    def get(self, key: str, *, meta: bool = False) -> PipelineResult[Any]:
        """Queue a `KV.get`, which sees the earlier operations. Its result is the value, None, or a Versioned."""
        return self._add(self._builder.get_meta(key) if meta else self._builder.get(key))

    def delete(self, key: str) -> PipelineResult[bool]:
        """Queue a `KV.delete`. Its result is whether the key existed."""
        return self._add(self._builder.delete(key))

    def append(self, key: str, data: bytes) -> PipelineResult[bytes]:
        """Queue a `KV.append`. Its result is the new value."""
        return self._add(self._builder.append(key, data))

    def increment(self, key: str, by: int = 1, *, ttl: float | None = None) -> PipelineResult[int]:
        """Queue a `KV.increment`. Its result is the new number."""
        return self._add(self._builder.increment(key, by, ttl))

    def renew(self, key: str, ttl: float | None = None) -> PipelineResult[bool]:
        """Queue a `KV.renew`. Its result is whether the key exists."""
        return self._add(self._builder.renew(key, ttl))

    def count(self, prefix: str = "") -> PipelineResult[int]:
        """Queue a `KV.count`. Its result is the number of keys, or TooLarge if there are more than 10,000."""
        return self._add(self._builder.count(prefix))

    def delete_prefix(self, prefix: str) -> PipelineResult[int]:
        """Queue a `KV.delete_prefix`. Its result is the number of keys deleted.

        Above 10,000 keys the result is TooLarge, and no key is deleted.
        """
        return self._add(self._builder.delete_prefix(prefix))

    def list(
        self, prefix: str = "", *, after: str | None = None, limit: int | None = None
    ) -> PipelineResult[dict[str, bytes]]:
        """Queue a `KV.list`. Its result is the dictionary of keys and values.

        If the listing exceeds about 1 MiB or 10,000 keys (2,500 in a pipeline that only reads), its result is TooLarge.
        The other operations are not affected.
        """
        prefix, after, limit = checked_range(prefix, after, limit)
        result = self._add((list_page(prefix, after, limit), len(prefix) + len(after or "") + OP_BYTES))
        result._limit = limit
        return result

    def call(self, operation: Operation, *arguments: object) -> PipelineResult[Any]:
        """Queue a `KV.call`. A transaction takes only the operations that their service allows in one."""
        return self._add(build_call(operation, arguments))

    def check_place(self, place: str) -> None:
        """Check that these operations go to the cluster of a backend with this `place`."""
        if place and self._builder.place and place != self._builder.place:
            raise InvalidInput("this transaction belongs to another cluster; begin one with the same client's kv")

    def _add(self, sized: tuple[Op, int]) -> PipelineResult[Any]:
        op, size_bytes = sized
        self._check_room(size_bytes)
        self._ops.append(op)
        self._size_bytes += size_bytes
        result: PipelineResult[Any] = PipelineResult()
        self._results.append(result)
        return result

    @abstractmethod
    def _check_room(self, size_bytes: int) -> None:
        """Check that one more operation of this size fits.

        Raises:
            TooLarge: The operation does not fit.
        """


def settle(ops: Ops, results: list[PipelineResult[Any]], values: list[Any]) -> list[Any]:
    """Decode the backend's `values`, fill the placeholders with them, and return them."""
    for i, (op, result, value) in enumerate(zip(ops, results, values, strict=True)):
        if (decoder := TABLE[op[0]].decode) is not None and not isinstance(value, Exception):
            value = decoder(value)
        elif op[0] == wire.OP_LIST and type(value) is list:
            value = _whole_page(value, result._limit)
        values[i] = result._value = value
    return values


def settle_all(results: list[PipelineResult[Any]], error: Exception) -> None:
    """Fill all placeholders with the error.

    One of zcluster's own errors is stored as a copy without its traceback, whose frames would form a reference cycle
    with the placeholders.
    """
    stored = copy_error(error)
    for result in results:
        result._value = stored


def _whole_page(page: list[Any], limit: int | None) -> dict[str, bytes] | TooLarge:
    """Return the pairs of a listing's only page, or a TooLarge error if not all requested keys fit on it."""
    pairs: dict[str, bytes] = {}
    if limit == 0 or take_page(pairs, page) is None or len(pairs) == limit:
        return pairs
    return TooLarge("there is too much below this prefix for a pipeline or transaction; give a limit, or use kv.list()")


class _Frame(NamedTuple):
    """The operations that one call of `execute` sends."""

    ops: Ops
    results: list[PipelineResult[Any]]
    size_bytes: int
    asked: dict[HeldLease, int]
    asked_at: Nanoseconds

    def settle(self, values: list[Any]) -> list[Any]:
        """Fill the placeholders with the results, and start keeping the granted leases alive."""
        settle(self.ops, self.results, values)
        for lease, place in self.asked.items():
            if not isinstance(values[place], Exception):
                try:
                    values[place] = lease.granted(self.asked_at)
                except Exception as error:
                    values[place] = error
                self.results[place]._value = values[place]
        return values


class _PipelineOperations[Held: HeldLease](Operations):
    def __init__(self, builder: OperationBuilder, timeout: float, new_lease: Callable[[float], Held]) -> None:
        """`new_lease` returns a lease with the given ttl that has not been granted yet."""
        super().__init__(builder)
        self._new_lease = new_lease
        self._timeout = timeout

    def lease(self, ttl: float = 30) -> Held:
        """Queue a `KV.lease`, and return the lease, which later operations of this pipeline may use.

        For example: `pipeline.put(key, value, lease=pipeline.lease(10))`. The lease is alive once the pipeline has run,
        unless the grant has failed. The result of this operation is the lease itself, or the error of the grant.
        """
        lease = self._new_lease(ttl)
        self._add((lease.request(), GRANT_BYTES))
        self._asked[lease] = len(self) - 1
        return lease

    def revoke(self, lease: Held) -> PipelineResult[bool]:
        """Queue a `Lease.revoke`, and stop keeping the lease alive at once. The result is whether the lease existed."""
        result = self._add(((wire.OP_REVOKE, lease.id), GRANT_BYTES))
        lease._end()
        return result

    def cas(self, key: str, expected: bytes | None, new: bytes | None) -> PipelineResult[bool]:
        """Queue a `KV.cas`. Its result is whether the value was `expected` and has been replaced."""
        return self._add(self._builder.cas(key, expected, new))

    def _check_room(self, size_bytes: int) -> None:
        if len(self._ops) >= wire.OPS_MAX:
            raise TooLarge(f"a pipeline holds at most {wire.OPS_MAX} operations; execute it and go on with the next")
        if self._ops and self._size_bytes + size_bytes > PIPELINE_BYTES_MAX:
            raise TooLarge(f"a pipeline holds at most {PIPELINE_BYTES_MAX} bytes; execute it and go on with the next")

    def _take(self) -> _Frame:
        taken = _Frame(self._ops, self._results, self._size_bytes, self._asked, monotonic_ns())
        self._ops, self._results, self._size_bytes, self._asked = [], [], 0, {}
        return taken


def _raise_first(values: list[Any]) -> None:
    for value in values:
        if isinstance(value, Exception):
            raise copy_error(value)


class Pipeline(_PipelineOperations[Lease]):
    """Operations that are sent together and applied in order, but not atomically. Create one with `KV.pipeline()`.

    >>> with kv.pipeline() as pipeline:                        # doctest: +SKIP
    ...     pipeline.put("a", b"1")
    ...     value = pipeline.get("a")
    >>> value.result()                                         # doctest: +SKIP
    b'1'
    """

    def __init__(
        self,
        builder: OperationBuilder,
        send: Callable[[Ops, int, float], list[Any]],
        timeout: float,
        new_lease: Callable[[float], Lease],
    ) -> None:
        super().__init__(builder, timeout, new_lease)
        self._send = send

    def execute(self, timeout: float | None = None) -> list[Any]:
        """Send the queued operations as one frame, and wait for their results. This empties the pipeline.

        Returns:
            One result for each operation, in order. An operation's error (TooLarge, Busy, ...) takes its result's
                place.

        Raises:
            Unknown, NoQuorum, Timeout: The frame as a whole has failed.
        """
        frame = self._take()
        if not frame.ops:
            return []
        try:
            seconds = self._timeout if timeout is None else timeout
            return frame.settle(self._send(frame.ops, frame.size_bytes, seconds))
        except Exception as error:
            settle_all(frame.results, error)
            raise

    def __enter__(self) -> Pipeline:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Execute the pipeline unless the block raised. After all operations have run, raise the first error."""
        if kind is None:
            _raise_first(self.execute())


class AsyncPipeline(_PipelineOperations[AsyncLease]):
    """The Pipeline of `AsyncKV.pipeline()`. Use `async with`, or `await pipeline.execute()`."""

    def __init__(
        self,
        builder: OperationBuilder,
        send: Callable[[Ops, int, float], Awaitable[list[Any]]],
        timeout: float,
        new_lease: Callable[[float], AsyncLease],
    ) -> None:
        super().__init__(builder, timeout, new_lease)
        self._send = send

    async def execute(self, timeout: float | None = None) -> list[Any]:
        """See Pipeline.execute."""
        frame = self._take()
        if not frame.ops:
            return []
        try:
            seconds = self._timeout if timeout is None else timeout
            return frame.settle(await self._send(frame.ops, frame.size_bytes, seconds))
        except Exception as error:
            settle_all(frame.results, error)
            raise

    async def __aenter__(self) -> AsyncPipeline:
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """See Pipeline.__exit__."""
        if kind is None:
            _raise_first(await self.execute())
