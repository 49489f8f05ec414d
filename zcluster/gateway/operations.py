"""The conditions and operations of a write: their JSON, how they join a transaction, and their predicted results.

A receipt commits together with its write, so it must hold the results before the store has computed them. `Forecast`
computes them from a snapshot, and the transaction then requires that the snapshot still holds. Only revisions cannot
be foreseen. A forecast has -N for the revision of its Nth change, which is counted from the receipt's own revision.
"""

from collections.abc import Callable
from typing import Annotated, Any, Final, NamedTuple

from msgspec import UNSET, Meta, UnsetType

from zcluster.api import AsyncClient
from zcluster.client.kv.operations import Versioned
from zcluster.client.kv.pipeline import Operations
from zcluster.gateway.admission import Caller
from zcluster.gateway.problems import invalid
from zcluster.gateway.values import Input, WithValue, value_fields

NUMBER_MAX: Final = 2**63 - 1
Natural = Annotated[int, Meta(ge=0, le=NUMBER_MAX)]
Ttl = Annotated[float, Meta(ge=0.1, le=30 * 86_400)]
Result = dict[str, Any]
Pending = Callable[[], Result]
"""Returns an operation's result after the commit."""


class Condition(NamedTuple):
    """The key has this value, or if that is None, one of these revisions. An absent key has the revision 0."""

    key: str
    value: bytes | None = None
    revisions: tuple[int, ...] = ()
    is_negated: bool = False

    @property
    def is_native(self) -> bool:
        """Whether the store can compare this itself."""
        return not self.is_negated and (self.value is not None or len(self.revisions) == 1)

    def holds(self, stored: Versioned) -> bool:
        """Return whether the condition is true of the key's state."""
        if self.value is not None:
            return (stored.value == self.value) != self.is_negated
        return (stored.revision in self.revisions) != self.is_negated


class Comparison(WithValue, kw_only=True):
    """A condition on a key: give its value, its revision, or whether it exists."""

    key: str
    revision: Natural | UnsetType = UNSET
    exists: bool | UnsetType = UNSET

    def condition(self) -> Condition:
        """Convert this comparison to a `Condition`.

        Raises:
            Problem: It does not have exactly one of `value`, `value_base64`, `revision` and `exists`.
        """
        if [self.value, self.value_base64, self.revision, self.exists].count(UNSET) != 3:
            raise invalid("a comparison has exactly one of `value`, `value_base64`, `revision` and `exists`")
        if self.revision is not UNSET:
            return Condition(self.key, revisions=(self.revision,))
        if self.exists is not UNSET:
            return Condition(self.key, revisions=(0,), is_negated=self.exists)
        return Condition(self.key, self.data())


class Forecast:
    """The keys and the ends of the streams, as they will be while a transaction is applied."""

    def __init__(self, keys: dict[str, Versioned], ends: dict[str, int]) -> None:
        self.keys = dict(keys)
        self.ends = dict(ends)
        self._changes = 0

    def change(self, key: str, value: bytes | None) -> int:
        """Set or delete a key, and return the placeholder of that change's revision."""
        self._changes += 1
        revision = -self._changes
        if value is None:
            self.keys[key] = Versioned(value=None, revision=0)
        else:
            self.keys[key] = Versioned(value=value, revision=revision)
        return revision


class Get(Input, tag_field="op", tag="get"):
    """Read a key. The result has its `value` and `revision`."""

    key: str

    def queue(self, branch: Operations) -> Pending:
        stored = branch.get(self.key, meta=True)
        return lambda: _versioned(stored.result())

    def predict(self, forecast: Forecast) -> Result:
        return _versioned(forecast.keys[self.key])


class Put(WithValue, kw_only=True, tag_field="op", tag="put"):
    """Write a key. The result has its `revision`."""

    key: str
    ttl: Ttl | None = None

    def queue(self, branch: Operations) -> Pending:
        revision = branch.put(self.key, self.data(), ttl=self.ttl)
        return lambda: {"revision": revision.result()}

    def predict(self, forecast: Forecast) -> Result:
        return {"revision": forecast.change(self.key, self.data())}


class Delete(Input, tag_field="op", tag="delete"):
    """Delete a key. The result says whether it `existed`."""

    key: str

    def queue(self, branch: Operations) -> Pending:
        existed = branch.delete(self.key)
        return lambda: {"existed": bool(existed.result())}

    def predict(self, forecast: Forecast) -> Result:
        existed = forecast.keys[self.key].value is not None
        if existed:
            forecast.change(self.key, None)
        return {"existed": existed}


class Increment(Input, tag_field="op", tag="increment"):
    """Add to a number. The result has the new `number`. `ttl` applies if the key has none."""

    key: str
    by: Annotated[int, Meta(ge=-NUMBER_MAX, le=NUMBER_MAX)] = 1
    ttl: Ttl | None = None

    def queue(self, branch: Operations) -> Pending:
        number = branch.increment(self.key, self.by, ttl=self.ttl)
        return lambda: {"number": number.result()}

    def predict(self, forecast: Forecast) -> Result:
        try:
            number = int(forecast.keys[self.key].value or b"0") + self.by
        except ValueError:
            number = 0  # the store will refuse the whole transaction
        forecast.change(self.key, b"%d" % number)
        return {"number": number}


class Append(WithValue, kw_only=True, tag_field="op", tag="append"):
    """Add bytes to the end of a key's value. The result has the new `length`."""

    key: str

    def queue(self, branch: Operations) -> Pending:
        value = branch.append(self.key, self.data())
        return lambda: {"length": len(value.result())}

    def predict(self, forecast: Forecast) -> Result:
        value = (forecast.keys[self.key].value or b"") + self.data()
        forecast.change(self.key, value)
        return {"length": len(value)}


class NewRecord(WithValue, kw_only=True):
    """A record to append to a stream."""

    key: str | None = None


class AppendRecords(Input, tag_field="op", tag="append_records"):
    """Append to a stream. The result has the first record's `offset`, which must be `expect` if that is given."""

    stream: str
    records: Annotated[list[NewRecord], Meta(min_length=1)]
    expect: Natural | None = None

    def items(self) -> list[tuple[str | None, bytes]]:
        """Return the records as `append_all` takes them."""
        return [(record.key, record.data()) for record in self.records]

    def queue(self, branch: Operations, client: AsyncClient, predicted: Result | None) -> Pending:
        expect = self.expect
        if predicted is not None:
            expect = predicted["offset"]
        offsets = client.stream(self.stream).append_all(self.items(), expect=expect, transaction=branch)
        return lambda: {"offset": offsets.result().start}

    def predict(self, forecast: Forecast) -> Result:
        offset = self.expect
        if offset is None:
            offset = forecast.ends[self.stream]
        forecast.ends[self.stream] = offset + len(self.records)
        return {"offset": offset}


Operation = Get | Put | Delete | Increment | Append | AppendRecords


def _versioned(stored: Versioned) -> Result:
    return {**value_fields(stored.value), "revision": stored.revision}


def require_right(caller: Caller, operation: Operation) -> None:
    """Raise a Problem unless the caller may do this operation."""
    if isinstance(operation, AppendRecords):
        caller.require_write(f"streams/{operation.stream}")
    elif isinstance(operation, Get):
        caller.require_read(f"kv/{operation.key}")
    else:
        caller.require_write(f"kv/{operation.key}")


def keys_read(operations: list[Operation]) -> set[str]:
    """Return the keys on whose state the results depend."""
    return {operation.key for operation in operations if not isinstance(operation, Put | AppendRecords)}


def streams_read(operations: list[Operation]) -> set[str]:
    """Return the streams on whose ends the results depend."""
    appends = (operation for operation in operations if isinstance(operation, AppendRecords))
    return {append.stream for append in appends if append.expect is None}


def queue_all(
    client: AsyncClient, branch: Operations, operations: list[Operation], predicted: list[Result] | None = None
) -> list[Pending]:
    """Add operations to a branch. With `predicted`, an append to a stream fails unless it gets that offset."""
    pending = []
    for index, operation in enumerate(operations):
        if not isinstance(operation, AppendRecords):
            pending.append(operation.queue(branch))
        elif predicted is None:
            pending.append(operation.queue(branch, client, None))
        else:
            pending.append(operation.queue(branch, client, predicted[index]))
    return pending
