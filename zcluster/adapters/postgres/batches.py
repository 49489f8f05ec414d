"""Run a batch of operations on the rows that it needs, with the handlers of a cluster's store. Pure.

    operations --> Needs --> (the function `load`) --> Batch.run --> Reads, KeyWrites, StreamWrites --> (`write_batch`)

A batch does not know at which revision and offsets it will be written. Its revisions count from PROVISIONAL, and its
offsets from 0, until `Batch.final` has the outcome.
"""

import sys
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.client.requests import Op, only_reads
from zcluster.client.session import is_error
from zcluster.config import Settings
from zcluster.machines.kv.expiry import ExpiryOperations
from zcluster.machines.kv.history import REVISION_BYTES
from zcluster.machines.kv.leases import OWN
from zcluster.machines.kv.listings import RangeOperations
from zcluster.machines.kv.state import QUOTA_SINCE, StateLimits, StoreState, revision_bytes
from zcluster.machines.kv.transactions import Transactions
from zcluster.machines.kv.values import ValueOperations
from zcluster.machines.service import Handlers, Journal, run_operation
from zcluster.machines.streams import operations as streams
from zcluster.machines.streams.blocks import stored_size
from zcluster.machines.streams.records import NO_STREAM
from zcluster.machines.streams.service import append_conflict

SETTINGS: Final = Settings(
    key_bytes_max=65_536, value_bytes_max=16 << 20, record_bytes_max=16 << 20, transaction_ops_max=wire.OPS_MAX
)
PROVISIONAL: Final = 1 << 62
_LIMITS: Final = StateLimits(sys.maxsize, sys.maxsize, SETTINGS.transaction_ops_max)
_LOADED: Final = -1
"""The serial of a ttl that has not been restarted in this batch."""

_PUTS: Final = (wire.OP_PUT, wire.OP_PUT_TTL, wire.OP_PUT_LEASE)
_APPENDS: Final = (streams.APPEND.code, streams.APPEND_ALL.code)
_READ_NOTHING: Final = (wire.OP_PUT, wire.OP_PUT_TTL, streams.HOLD.code, streams.RELEASE.code)
_READ_A_KEY: Final = frozenset(
    {wire.OP_GET, wire.OP_GET_META, wire.OP_TTL, wire.OP_DELETE, wire.OP_CAS, wire.OP_APPEND, wire.OP_RENEW}
    | {wire.OP_INCREMENT, wire.OP_INCREMENT_TTL}
)


def bounds(prefix: str, after: str | None = None) -> tuple[bytes, bytes]:
    """Return the lowest key of a listing, and a bound above its keys. No text has the byte 255.

    >>> bounds("a/", "a/b")
    (b'a/b\\x00', b'a/\\xff')
    """
    low = prefix.encode()
    return max(low, b"" if after is None else after.encode() + b"\0"), low + b"\xff"


def may_write(op: Op) -> bool:
    """Return whether an operation changes anything in some state of the store."""
    if op[0] != wire.OP_TRANSACT:
        return not only_reads([op])
    _, first, second = wire.decode(op[1])
    return not only_reads(first + second)


class Needs:
    """The rows that operations depend on. A put or an append without a condition needs none.

    Attributes:
        ranges: The bounds of a range -> the number of keys that decide the result.
        streams: A stream's name -> whether its end matters, besides its id.
        unknown: The codes whose rows this class cannot name. A batch refuses them, even if they have a handler.
    """

    def __init__(self, ops: Iterable[Op]) -> None:
        self.keys: set[str] = set()
        self.ranges: dict[tuple[bytes, bytes], int] = {}
        self.leases: set[int] = set()
        self.revoked: set[int] = set()
        self.streams: dict[str, bool] = {}
        self.unknown: set[int] = set()
        self._has_index = False
        self._bulk_deletions = 0
        for op in ops:
            self._add(op)

    def __bool__(self) -> bool:
        return bool(self.keys or self.ranges or self.leases or self.streams or self._has_index)

    def limits(self) -> list[int | None]:
        """Return how many keys to load of each range, so that enough are left after the batch's deletions."""
        if self.revoked:
            return [None] * len(self.ranges)
        spare = len(self.keys) + self._bulk_deletions * wire.PREFIX_KEYS_MAX
        return [count + 1 + spare for count in self.ranges.values()]

    def _add(self, op: Op) -> None:
        code = op[0]
        if code in _READ_A_KEY:
            self.keys.add(op[1])
        elif code == wire.OP_TRANSACT:
            comparisons, first, second = wire.decode(op[1])
            self.keys.update(key for key, _ in comparisons)
            for step in first + second:
                self._add(step)
        elif code == wire.OP_PUT_LEASE:
            self.leases.add(op[3])
        elif code in (wire.OP_GRANT, wire.OP_REVOKE):
            self.leases.add(op[1])
            if code == wire.OP_REVOKE:
                self.revoked.add(op[1])
        elif code == wire.OP_LIST:
            self._add_range(bounds(op[1], op[2]), min(op[3], wire.LIST_COUNT_MAX))
        elif code in (wire.OP_COUNT, wire.OP_DELETE_PREFIX):
            self._add_range(bounds(op[1]), wire.PREFIX_KEYS_MAX)
            self._bulk_deletions += code == wire.OP_DELETE_PREFIX
        elif code in _APPENDS:
            append = streams.Append(*op[1:])
            needs_end = append.expect is not None or not append.count
            if needs_end or append.stream_id != NO_STREAM:
                self.streams[append.name] = needs_end or self.streams.get(append.name, False)
        elif code == wire.OP_INDEX:
            self._has_index = True
        elif code not in _READ_NOTHING:
            self.unknown.add(code)

    def _add_range(self, key_range: tuple[bytes, bytes], count: int) -> None:
        self.ranges[key_range] = max(count, self.ranges.get(key_range, 0))


class Loaded(NamedTuple):
    """A row of the function `load`: a key, else a lease, else a stream."""

    key: bytes | None
    value: bytes
    revision: int
    touched: int
    lease: int | None
    ttl_ms: int | None
    expires_ms: int | None
    stream: bytes
    stream_id: int
    next: int


class Reads(NamedTuple):
    """The rows that must be unchanged when a batch is written. None stands for a missing key, or for any end."""

    keys: list[bytes]
    key_commits: list[int | None]
    leases: list[int]
    streams: list[bytes]
    stream_ids: list[int]
    stream_ends: list[int | None]


class Change(NamedTuple):
    """One change of a key.

    Attributes:
        earlier: The value that it replaces. If it is the key's first change in the batch, the server supplies that.
        birth: Set in the put that leaves the key's row: the number of the change that creates the key, if it is new.
        expires_ms: Set if the key's ttl goes on. Otherwise `ttl_ms` starts with the write.
    """

    key: bytes
    value: bytes | None
    earlier: bytes | None
    is_first: bool
    birth: int | None = None
    lease: int | None = None
    ttl_ms: int | None = None
    expires_ms: int | None = None


class KeyWrites(NamedTuple):
    """The effects of a batch on keys and leases. `renewed` has the keys whose ttl restarts without a change."""

    changes: list[Change]
    deleted: list[bytes]
    renewed: dict[bytes, int]
    granted: dict[int, int]
    ended: list[int]


class Block(NamedTuple):
    """One append. `stream` counts from 1, and `next` and `start_bytes` from the stream's end before the batch."""

    stream: int
    next: int
    record_count: int
    start_bytes: int
    payload: bytes


class Hold(NamedTuple):
    """A group's progress, or with a name and a group alone, the end of its holds."""

    name: bytes
    stream_id: int | None
    group: bytes
    partition: int | None = None
    offset: int | None = None


@dataclass
class StreamWrites:
    """The effects of a batch on streams. The dictionaries are by the streams' names, in the order of `Block.stream`."""

    added_records: dict[str, int] = field(default_factory=dict)
    added_bytes: dict[str, int] = field(default_factory=dict)
    blocks: list[Block] = field(default_factory=list)
    holds: list[Hold] = field(default_factory=list)


class _State(StoreState):
    def how_to_raise(self, setting: str) -> str:
        return ""


class Batch:
    """The rows of `needs`, as they were at `revision` and at the server's time `now_ms`."""

    def __init__(self, needs: Needs, rows: Iterable[Loaded], revision: int, now_ms: int) -> None:
        self._needs = needs
        self._revision = revision
        self._now_ms = now_ms
        self._state = _State(SETTINGS.key_bytes_max, SETTINGS.value_bytes_max, _LIMITS)
        self._state.set_version(QUOTA_SINCE)
        self._state.revision = PROVISIONAL
        self._journal = Journal()
        self._keys: dict[str, Loaded] = {}
        self._streams: dict[str, Loaded] = {}
        self._appends: list[streams.Append] = []
        self._added: defaultdict[str, int] = defaultdict(int)
        self._holds: list[Hold] = []
        self._load(rows)
        self._leases = set(self._state.leases.lease_ids())
        self._handlers = self._make_handlers()

    def _load(self, rows: Iterable[Loaded]) -> None:
        leases = self._state.leases
        for row in rows:
            if row.key is not None:
                self._keys[row.key.decode()] = row
            elif row.lease is not None:
                leases.grant(row.lease, row.ttl_ms or 0)
            else:
                self._streams[row.stream.decode()] = row
        for key, row in self._keys.items():
            self._state.map.store(key, revision_bytes(row.revision) + row.value)
            if row.lease is not None:
                leases.grant(row.lease, 0)
                leases.bind(key, row.lease)
            elif row.ttl_ms is not None:
                leases.limit(key, row.ttl_ms, _LOADED)

    def _make_handlers(self) -> Handlers:
        values = ValueOperations(self._state)
        expiry = ExpiryOperations(self._state, values)
        ranges = RangeOperations(self._state)
        transactions = Transactions(self._state, self._journal)
        transactions.steps = {
            wire.OP_GET: values.get,
            wire.OP_GET_META: values.get_meta,
            wire.OP_PUT: values.put,
            wire.OP_DELETE: values.delete,
            wire.OP_APPEND: values.append,
            wire.OP_INCREMENT: values.increment,
            wire.OP_PUT_LEASE: expiry.put_lease,
            wire.OP_PUT_TTL: expiry.put_ttl,
            wire.OP_RENEW: expiry.renew,
            wire.OP_INCREMENT_TTL: expiry.increment_ttl,
            wire.OP_LIST: ranges.list_at_once,
            wire.OP_COUNT: ranges.count_at_once,
            wire.OP_DELETE_PREFIX: ranges.delete_prefix,
            streams.APPEND.code: self._append,
            streams.APPEND_ALL.code: self._append,
            streams.HOLD.code: self._hold,
            streams.RELEASE.code: self._hold,
        }
        handlers = transactions.steps | {
            wire.OP_CAS: values.cas,
            wire.OP_GRANT: expiry.grant,
            wire.OP_REVOKE: expiry.revoke,
            wire.OP_TRANSACT: transactions.transact,
            wire.OP_TTL: self._ttl,
            wire.OP_INDEX: lambda op: [None, self._revision],
        }
        for code in self._needs.unknown:
            handlers.pop(code, None)
            transactions.steps.pop(code, None)
        return handlers

    # -- operations ---------------------------------------------------------------------------------------------------
    def run(self, ops: Iterable[Op]) -> list[Any]:
        """Run one caller's operations, and return their provisional results. An error is `[code, text]`."""
        self._state.reply_bytes = 0
        counts: defaultdict[int, int] = defaultdict(int)
        return [run_operation(list(op), self._handlers, counts) for op in ops]

    def _ttl(self, op: list[Any]) -> int | None:
        row = self._keys.get(op[1])
        return None if row is None or row.expires_ms is None else max(0, row.expires_ms - 1 - self._now_ms)

    def _append(self, op: list[Any]) -> Any:
        append = streams.Append(*op[1:])
        offset = self._added[append.name]
        row = self._streams.get(append.name)
        refusal = append_conflict(append, row.stream_id if row else NO_STREAM, offset + (row.next if row else 0))
        if refusal:
            return refusal
        if append.count:
            self._appends.append(append)
            self._added[append.name] += append.count
            self._journal.on_rollback(self._undo_append)
        return offset if op[0] == streams.APPEND.code else [offset, offset + append.count]

    def _undo_append(self) -> None:
        append = self._appends.pop()
        self._added[append.name] -= append.count

    def _hold(self, op: list[Any]) -> None:
        if op[0] == streams.HOLD.code:
            hold = Hold(op[1].encode(), op[2], op[3].encode(), op[4], op[5])
        else:
            hold = Hold(op[1].encode(), None, op[2].encode())
        self._journal.on_commit(partial(self._holds.append, hold))

    # -- what to write ------------------------------------------------------------------------------------------------
    def reads(self) -> Reads:
        keys = self._needs.keys | {key for key, row in self._keys.items() if row.lease in self._needs.revoked}
        rows = [self._streams.get(name) for name in self._needs.streams]
        ends = zip([row.next if row else 0 for row in rows], self._needs.streams.values(), strict=True)
        return Reads(
            keys=[key.encode() for key in keys],
            key_commits=[self._keys[key].touched if key in self._keys else None for key in keys],
            leases=list(self._leases & self._needs.leases),
            streams=[name.encode() for name in self._needs.streams],
            stream_ids=[row.stream_id if row else NO_STREAM for row in rows],
            stream_ends=[end if matters else None for end, matters in ends],
        )

    def key_writes(self) -> KeyWrites:
        log = self._state.changes.latest
        changes: list[Change] = []
        last: dict[str, int] = {}
        births: dict[str, int] = {}
        deleted = set()
        for key, stored in zip(log[::2], log[1::2], strict=True):
            earlier = changes[last[key]].value if key in last else None
            changes.append(Change(key.encode(), stored[REVISION_BYTES:] if stored else None, earlier, key not in last))
            last[key] = len(changes) - 1
            if stored:
                births.setdefault(key, len(changes))
            else:
                births.pop(key, None)
                deleted.add(key.encode())
        for key, birth in births.items():
            changes[last[key]] = Change(*changes[last[key]][:4], birth, *self._expiry_of(key))
        ttls = self._state.leases.ttls
        leases = set(self._state.leases.lease_ids())
        renewed = [key for key in self._keys if key in ttls and key not in last and ttls[key][1] != _LOADED]
        return KeyWrites(
            changes=changes,
            deleted=list(deleted),
            renewed={key.encode(): ttls[key][0] for key in renewed},
            granted={lease: ttls[lease][0] for lease in leases - self._leases},
            ended=list(self._leases - leases),
        )

    def _expiry_of(self, key: str) -> tuple[int | None, int | None, int | None]:
        """Return the last three fields of a `Change`."""
        owner = self._state.leases.owner.get(key)
        if owner != OWN:
            return owner, None, None
        ttl_ms, serial = self._state.leases.ttls[key]
        return None, ttl_ms, self._keys[key].expires_ms if serial == _LOADED else None

    def stream_writes(self) -> StreamWrites:
        writes = StreamWrites(holds=self._holds)
        numbers: dict[str, int] = {}
        for append in self._appends:
            number = numbers.setdefault(append.name, len(numbers) + 1)
            start_bytes = writes.added_bytes.get(append.name, 0)
            writes.added_bytes[append.name] = start_bytes + stored_size(append.payload)
            end = writes.added_records[append.name] = writes.added_records.get(append.name, 0) + append.count
            writes.blocks.append(Block(number, end, append.count, start_bytes, append.payload))
        return writes

    # -- results ------------------------------------------------------------------------------------------------------
    def final(self, op: Op, result: Any, revision: int, offsets: dict[str, int]) -> Any:
        """Correct a result for a batch that was written after this revision, and at these offsets of its streams."""
        code = op[0]
        if is_error(result):
            return result
        if code in _PUTS:
            return result - PROVISIONAL + revision
        if code == wire.OP_GET_META and result[0] > PROVISIONAL:
            return [result[0] - PROVISIONAL + revision, result[1]]
        if code in _APPENDS:
            start = offsets.get(op[1], self._streams[op[1]].next if op[1] in self._streams else 0)
            return start + result if code == streams.APPEND.code else [start + offset for offset in result]
        if code == wire.OP_TRANSACT:
            succeeded, results = result
            steps = wire.decode(op[1])[1 if succeeded else 2]
            return [succeeded, [self.final(*pair, revision, offsets) for pair in zip(steps, results, strict=True)]]
        return result
