"""Keys and values: the map, its revision, the overlay that makes a snapshot O(1), and the index for listings.

    plain       reads and writes go to `base`
    frozen      a view of `base` is being read out: writes go to `overlay`, deletions to `tombstones`; reads ask both
                first
    draining    the view is closed: `maintain` takes the deleted keys out of `base`, then moves the overlay into it, a
                slice at a time; as soon as no tombstones are left, writes go to `base` again

Which of these a replica is in never shows in results: views are taken at other moments on other replicas.

The revision counts changes of keys: each put, append and increment; a delete or cas only if it did something. What is
stored of a value is the revision that made it, REVISION_BYTES long, then the value. Values older than cluster version 3
count as made by the last revision before it (`_floor`), since a checkpoint of that time does not say more.

Bad input is a result, [code, text], never an exception. Keys are ordered by code point, which is also the order of
their UTF-8 bytes. A dict of str to bytes holds nothing the garbage collector needs to look at, whatever its size.

Listings read `KeyIndex`, which learns of new keys without any cost to writers: a dict keeps the order of insertion, so
the keys that are new since the last look stand at its end (`_index_new_keys`).
"""

from __future__ import annotations

import sys
from bisect import bisect_left
from collections import defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from itertools import accumulate, chain, compress, islice, repeat
from operator import add, itemgetter
from struct import Struct
from types import NoneType
from typing import Any, Final, Literal, NamedTuple, Self

import msgspec

from zcluster.config import Settings
from zcluster.machines.api import Figures
from zcluster.machines.kv.history import BYTES_MAX, BYTES_MIN, CHANGES_MAX, REVISION_BYTES, History
from zcluster.machines.kv.key_index import KeyIndex
from zcluster.machines.kv.leases import LEASE_KEYS_MAX, LEASES_MAX, OWN, Leases, Tie
from zcluster.machines.kv.operations import OPERATIONS
from zcluster.machines.kv.quota import KEY_BYTES, UNLIMITED, Quota, size_of, total_size
from zcluster.machines.kv.scans import Scan, Scans
from zcluster.machines.kv.sections import REVISIONS_SINCE, new_map, read_sections, write_sections
from zcluster.machines.service import (
    CHUNK_BYTES,
    Capture,
    CheckedFrame,
    Handlers,
    NotNow,
    Section,
    Unfinished,
    run_operation,
)
from zcluster.machines.snapshot import FirstService
from zcluster.wire import (
    COUNTER_MAX,
    E_BAD_ARGUMENTS,
    E_BAD_REQUEST,
    E_FULL,
    E_LIMIT,
    E_NO_LEASE,
    E_NO_SCAN,
    E_NOT_A_NUMBER,
    E_TOO_LARGE,
    LIST_COUNT_MAX,
    OP_APPEND,
    OP_CAS,
    OP_COUNT,
    OP_DELETE,
    OP_DELETE_PREFIX,
    OP_EXPIRE,
    OP_GET,
    OP_GET_META,
    OP_GRANT,
    OP_IDLE,
    OP_INCREMENT,
    OP_INCREMENT_TTL,
    OP_LIST,
    OP_PUT,
    OP_PUT_LEASE,
    OP_PUT_TTL,
    OP_QUOTA,
    OP_RENEW,
    OP_RESUME,
    OP_REVOKE,
    OP_SCAN,
    OP_TICK,
    OP_TRANSACT,
    OP_TTL,
    PREFIX_KEYS_MAX,
    TTL_MS_MAX,
    TTL_MS_MIN,
    decode,
    encode,
)

LIST_BYTES_MAX: Final = 1 << 20
REPLY_BYTES_MAX: Final = 8 << 20
"""Keys and values in the answer to one frame; operations that would answer with more find E_FULL (at least one of
them is always answered)."""
PAGE_KEYS: Final = 2_500
"""Keys in one answer to a query that lists: it takes a few milliseconds if they lie scattered in memory."""
TURN_KEYS: Final = 2_500
"""Listings are put off when so many keys were listed since the last `maintain`."""
RANGE_KEYS: Final = 500
MERGE_SLICE: Final = 2_000
MERGE_SLICE_MIN: Final = 200
"""A third of a millisecond in a map of a million keys. A slice grows with what was applied since the last one."""
MERGE_AT_ONCE_MAX: Final = 10_000
INDEX_SLICE: Final = 1_000
INDEX_LAG_MAX: Final = 1_000
"""Up to this backlog, the index is brought up to date when somebody lists: half a millisecond."""
GONE_MAX: Final = 5_000
"""A query that lists skips at most so many keys that are gone but still in the index."""
PAGE_FACTOR: Final = 4
"""A scan that only counts, or that competes with busy writers, has pages of up to so many times PAGE_KEYS."""
SKIP_KEYS_MAX: Final = 100_000
"""A page of a scan passes over keys that are newer than the scan: twice as many as there were changes since its last
page, so that writers cannot outrun it, but at most so many."""
QUERY_KEYS: Final = 20_000
"""When a query has passed so many keys, its further scans find E_FULL."""
PASSED_KEY_BYTES: Final = 84
"""A key that is counted or deleted by its prefix takes so much of REPLY_BYTES_MAX: a frame passes about 100,000."""
DELETE_SLICE: Final = 2_000
"""Keys that one turn deletes of a large prefix."""
CACHED_KEYS: Final = 250
"""So many keys and their values stay in the processor's cache from one pass over them to the next."""

COUNTER_DIGITS_MAX: Final = 20

TRANSACTION_OPS_MAX: Final = 1_000

BAD_ARGUMENTS: Final = "wrong number or type of arguments"
QUOTA_SINCE: Final = 4
"""The cluster version that begins the quota and the ttl clock."""

_NOT_IN_TRANSACTIONS: Final = frozenset(
    {OP_CAS, OP_TRANSACT, OP_GRANT, OP_REVOKE, OP_EXPIRE, OP_TICK, OP_IDLE, OP_RESUME, OP_QUOTA}
)
_decode_puts = msgspec.msgpack.Decoder(CheckedFrame[tuple[Literal[10], str, bytes]]).decode  # 10 is OP_PUT
_SCAN_TYPES: Final = ((str,), (str, NoneType), (int, NoneType), (int,), (int, NoneType), (bool,))

value_of: Final = itemgetter(slice(REVISION_BYTES, None))
"""The value in what is stored of it."""
_revision_bytes: Final = Struct(">Q").pack
"""REVISION_BYTES, which sort as the revisions do."""


class StateLimits(NamedTuple):
    """Bounds of what a store remembers besides keys and values. All replicas must have the same."""

    leases_max: int = LEASES_MAX
    lease_keys_max: int = LEASE_KEYS_MAX
    transaction_ops_max: int = TRANSACTION_OPS_MAX
    history_changes: int = CHANGES_MAX
    history_bytes: int = BYTES_MAX
    prefix_keys_max: int = PREFIX_KEYS_MAX
    page_keys: int = PAGE_KEYS  # this and the next change how work is sliced, never a result
    delete_slice: int = DELETE_SLICE


DEFAULT_LIMITS: Final = StateLimits()


def limits_of(settings: Settings) -> StateLimits:
    return StateLimits(
        settings.leases_max,
        settings.lease_keys_max,
        settings.transaction_ops_max,
        settings.history_changes,
        max(BYTES_MIN, min(BYTES_MAX, settings.checkpoint_bytes)),
    )


class View:
    """The pairs at the moment of a capture, as checkpoints hold them. The overlay grows until the view is closed.

    Args:
        form: makes that of what is stored; None: it is the same.
    """

    def __init__(self, base: dict[str, bytes], form: Callable[[bytes], bytes] | None) -> None:
        self._base = base
        self._form = form
        self.closed = False

    def close(self) -> None:
        self.closed = True

    def pairs(self) -> Iterator[list[str | bytes]]:
        """Lists [key, value, key, value, ...] of about CHUNK_BYTES each."""
        chunk: list[str | bytes] = []
        size_bytes = 0
        form = self._form
        for key, value in self._base.items():
            chunk += (key, value if form is None else form(value))
            size_bytes += len(key) + len(value) + 8
            if size_bytes >= CHUNK_BYTES:
                yield chunk
                chunk, size_bytes = [], 0
        if chunk:
            yield chunk


class Puts(list[tuple[int, str, bytes]]):
    """Operations that are all known to be well-formed puts."""


class FewKeys(NamedTuple):
    """The keys that an operation is about, or its error."""

    keys: list[str]
    error: list[Any] | None


class Deletion(NamedTuple):
    """Progress of an OP_DELETE_PREFIX that takes several calls: keys deleted, and the last one that was looked at."""

    deleted: int = 0
    after: str | None = None


class KvStore(FirstService):
    """The map. `apply` runs writes and reads in order; `query` only reads."""

    operations = OPERATIONS

    _base: dict[str, bytes]
    _overlay: dict[str, bytes]
    _tombstones: dict[str, None]  # keys in `base` that were deleted; one that is in `overlay` as well exists again
    _target: dict[str, bytes]  # what is written to: `base` or `overlay`
    _indexed: int  # so many keys of `target` the index knows of
    _view: View | None
    _undo: list[tuple[str, bytes | None, Tie]] | None  # what was, while a transaction is applied

    def __init__(self, key_bytes_max: int, value_bytes_max: int, limits: StateLimits = DEFAULT_LIMITS) -> None:
        super().__init__()
        self.revision = 0
        self._limits = limits
        self._undo = None
        self._key_bytes_max = key_bytes_max
        self._short_key = key_bytes_max // 4  # a character has at most four bytes
        self._value_bytes_max = value_bytes_max
        self._short_number = min(COUNTER_MAX, 10 ** min(value_bytes_max - 1, COUNTER_DIGITS_MAX) - 1)  # with its sign
        self._reply_bytes = 0
        self._alone = False  # whether the present operation has its frame to itself
        self.deletion: Deletion | None = None
        self._version = 1
        self._listed = 0  # keys, since `maintain` was called last
        self._listed_before = 0  # of these, before the present query
        self._may_list = False  # whether the present query may list
        self._awaited = False  # somebody got NotNow
        self._backlog = 0  # of the index, at the end of the last `maintain`
        self._count = 0  # operations applied
        self._count_merged = 0  # at the last slice of `_drain`
        self.replace(new_map(), 0, [], Leases(), self.new_history(0), Quota())
        self.set_version(1)

    def set_version(self, version: int) -> None:
        """See Service.set_version."""
        super().set_version(version)
        excluded = _NOT_IN_TRANSACTIONS if version >= QUOTA_SINCE else _NOT_IN_TRANSACTIONS | {OP_LIST}
        self._in_transactions = {code: handler for code, handler in self._logged.items() if code not in excluded}
        if self._version < QUOTA_SINCE <= version:
            self.leases.starts = self.revision  # above the serials that were revisions
        self.leases.has_clock = version >= QUOTA_SINCE
        if self._version < REVISIONS_SINCE <= version and self.revision:
            self._floor = _revision_bytes(self.revision)
        self._version = version

    def handlers(self) -> Handlers:
        """See Service.handlers."""
        return {
            OP_GET: self._get,
            OP_LIST: self._list_at_once,
            OP_PUT: self._put,
            OP_DELETE: self._delete,
            OP_CAS: self._cas,
            OP_APPEND: self._append,
            OP_INCREMENT: self._increment,
            OP_GET_META: self._get_meta,
            OP_TRANSACT: self._transact,
            OP_GRANT: self._grant,
            OP_REVOKE: self._revoke,
            OP_PUT_LEASE: self._put_lease,
            OP_PUT_TTL: self._put_ttl,
            OP_EXPIRE: self._expire,
            OP_COUNT: self._count_at_once,
            OP_DELETE_PREFIX: self._delete_prefix,
            OP_RENEW: self._renew,
            OP_INCREMENT_TTL: self._increment_ttl,
            OP_TICK: self._tick,
            OP_IDLE: self._mark_lease,
            OP_RESUME: self._mark_lease,
            OP_QUOTA: self._set_quota,
        }

    def query_handlers(self) -> Handlers:
        """See Service.query_handlers. Outside the log a listing may wait for the index, and may span several pages."""
        reads: Handlers = {OP_LIST: self._list_soon, OP_COUNT: self._count_soon, OP_SCAN: self._scan, OP_TTL: self._ttl}
        return super().query_handlers() | reads

    def begin_entry(self, log_time_ms: int) -> None:
        """See Service.begin_entry."""
        if self.scans:
            self.scans.close_idle(log_time_ms)

    def decode_bulk(self, data: bytes) -> CheckedFrame[Any] | None:
        """Decode a frame that holds only puts."""
        try:
            frame = _decode_puts(data)
        except (ValueError, RecursionError):  # raised at the first operation that is not a put
            return None
        return CheckedFrame(frame.session, frame.id, frame.floor, Puts(frame.ops))

    # -- operations ---------------------------------------------------------------------------------------------------
    def apply(self, ops: list[Any]) -> list[Any]:
        """One result per op, in order. The loop serves the common cases without a call: a well-formed put, and an
        increment of the key that the operation before has incremented. Raises: Unfinished."""
        if type(ops) is Puts and ops:
            return self._put_all(ops)
        results: list[Any] = []
        target = self._target
        stale = (self._overlay or None) if target is self._base else None
        short_key, value_bytes_max, short_number = self._short_key, self._value_bytes_max, self._short_number
        owner, changes, replaced = self.leases.owner, self.changes.latest, self.changes.replaced
        revision = self.revision
        look_up = target.get if target is self._base and stale is None else self._stored
        usage, scans = self.usage, self.scans
        size, quota = usage.size_bytes, usage.quota_bytes or UNLIMITED
        counter, number, counted = None, 0, 0
        self._reply_bytes, self._alone = 0, len(ops) == 1
        self._count += len(ops)
        for op in ops:
            if len(op) == 3:
                code, key, value = op
                if code == OP_PUT and type(key) is str and type(value) is bytes:
                    if len(key) <= short_key and len(value) <= value_bytes_max and key not in owner:
                        old = look_up(key)
                        grown = size + len(value) + (REVISION_BYTES - len(old) if old else len(key) + KEY_BYTES)
                        if grown <= quota:
                            if scans and old:
                                scans.preserve(key, old)
                            size = grown
                            revision += 1
                            target[key] = stored = _revision_bytes(revision) + value
                            changes += (key, stored)
                            replaced.append(old or b"")
                            if stale is not None:
                                stale.pop(key, None)
                            results.append(revision)
                            counter = None
                            continue
                elif code == OP_INCREMENT and counter is not None and key == counter and type(value) is int:
                    number += value
                    if abs(number) <= short_number and size + COUNTER_DIGITS_MAX <= quota:
                        revision += 1
                        old = target[counter]  # newer than any scan
                        target[counter] = stored = _revision_bytes(revision) + b"%d" % number
                        size += len(stored) - len(old)
                        changes += (counter, stored)
                        replaced.append(old)
                        results.append(number)
                        counted += 1
                        continue
            self.revision, usage.size_bytes = revision, size
            result = run_operation(op, self._logged, self.applied)
            results.append(result)
            counter, number = (op[1], result) if type(result) is int and op[0] == OP_INCREMENT else (None, 0)
            revision, size, quota = self.revision, usage.size_bytes, usage.quota_bytes or UNLIMITED
        if counted:
            self.applied[OP_INCREMENT] += counted
        self.revision, usage.size_bytes = revision, size
        self.changes.settle()
        return results

    def _put_all(self, puts: Puts) -> list[Any]:
        """What `apply` does, column by column: no step of Python for each put, and half the time."""
        _, keys, values = zip(*puts, strict=True)
        fit = max(map(len, keys)) <= self._short_key and max(map(len, values)) <= self._value_bytes_max
        usage = self.usage
        added_bytes = sum(map(len, keys)) + sum(map(len, values)) + KEY_BYTES * len(keys)
        fit = fit and usage.size_bytes + added_bytes <= (usage.quota_bytes or UNLIMITED)
        if not fit or self.scans or (self.leases.owner and not self.leases.owner.keys().isdisjoint(keys)):
            return self.apply(list(map(list, puts)))
        revisions = list(range(self.revision + 1, self.revision + 1 + len(keys)))
        stored = list(map(add, map(_revision_bytes, revisions), values))
        old = self._stored_all(keys) if len(set(keys)) == len(keys) else _replaced(keys, stored, self._stored)
        usage.size_bytes += added_bytes - total_size(*_present(keys, old))
        self._target.update(zip(keys, stored, strict=True))
        if self._overlay and self._target is self._base:
            for key in keys:
                self._overlay.pop(key, None)
        changes = stored * 2
        changes[::2], changes[1::2] = keys, stored
        self.changes.latest += changes
        self.changes.replaced += [value or b"" for value in old]
        self.changes.settle()
        self.revision = revisions[-1]
        self._count += len(keys)
        return revisions

    def query(self, ops: list[Any]) -> list[Any]:
        """One result per op; operations that write are refused one by one. The loop serves a well-formed get without a
        call. Raises: NotNow."""
        self._reply_bytes = 0
        self._may_list, self._listed_before = False, self._listed
        results: list[Any] = []
        look_up = self._stored if self._overlay or self._tombstones else self._base.get
        gets = 0
        for op in ops:
            if type(op) is list and len(op) == 2 and self._reply_bytes < REPLY_BYTES_MAX:
                code, key = op
                if type(code) is int and code == OP_GET and type(key) is str:
                    stored = look_up(key)
                    if stored is not None:
                        self._reply_bytes += len(stored)
                        stored = stored[REVISION_BYTES:]
                    results.append(stored)
                    gets += 1
                    continue
            results.append(run_operation(op, self._queries, self.queried))
        if gets:
            self.queried[OP_GET] += gets
        return results

    def figures(self) -> Figures:
        """See Machine.figures."""
        puts = self._count - sum(self.applied.values())
        applied = {**self.applied, OP_PUT: self.applied.get(OP_PUT, 0) + puts}
        return Figures(applied, dict(self.queried), len(self._base), 0)

    def _put(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not bytes:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        return self._too_large(op[1], op[2]) or self._no_room(op[1], op[2]) or self._change(op[1], op[2])

    def _get(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if self._reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; ask for fewer keys at a time"]
        stored = self._stored(op[1])
        if stored is None:
            return None
        self._reply_bytes += len(stored)
        return stored[REVISION_BYTES:]

    def _get_meta(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        value = self._get(op)
        return value if type(value) is list else [self._revision_of(op[1]), value]

    def _revision_of(self, key: str) -> int:
        """0: there is no such key."""
        stored = self._stored(key)
        return 0 if stored is None else int.from_bytes(max(stored[:REVISION_BYTES], self._floor))

    def _delete(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if not self._exists(op[1]):
            return False
        self._change(op[1], None)
        return True

    def _cas(self, op: list[Any]) -> Any:
        if len(op) != 4 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        _, key, expected, new = op
        if not (expected is None or type(expected) is bytes) or not (new is None or type(new) is bytes):
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if refused := self._too_large(key, new or b""):
            return refused
        if self._value(key) != expected:
            return False
        if new is not None and (refused := self._no_room(key, new)):
            return refused
        if new is not None or expected is not None:
            self._change(key, new)
        return True

    def _append(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not bytes:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if self._reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; append to fewer keys at a time"]
        old = self._value(op[1]) or b""
        if len(old) + len(op[2]) > self._value_bytes_max:
            return [E_TOO_LARGE, self._large_value(len(old) + len(op[2]))]
        if refused := self._too_large(op[1], b""):
            return refused
        new = old + op[2]
        if refused := self._no_room(op[1], new):
            return refused
        self._change(op[1], new, stays_tied=True)
        self._reply_bytes += len(new)
        return new

    def _increment(self, op: list[Any]) -> Any:
        """The number is kept as text, so that everybody can read it; a missing key counts as 0."""
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not int:
            return [E_NOT_A_NUMBER, BAD_ARGUMENTS]
        _, key, by = op
        old = self._value(key)
        if old is None:
            if refused := self._too_large(key, b""):
                return refused
            old = b"0"
        elif not is_counter(old):
            return [E_NOT_A_NUMBER, "the value is not a whole number; put one, or delete the key"]
        new = int(old) + by
        if abs(new) > COUNTER_MAX:
            return [E_NOT_A_NUMBER, f"the number would be {new}; it must lie within {COUNTER_MAX} of 0"]
        data = b"%d" % new
        if len(data) > self._value_bytes_max:
            return [E_TOO_LARGE, self._large_value(len(data))]
        if refused := self._no_room(key, data):
            return refused
        self._change(key, data, stays_tied=True)
        return new

    def _no_room(self, key: str, value: bytes) -> list[Any] | None:
        """The error for a value that the quota has no room for. A transaction is judged at its end instead."""
        if self._undo is not None:
            return None
        return self.usage.refusal(len(key) + len(value) + KEY_BYTES - size_of(key, self._stored(key)))

    def _set_quota(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 2 or op[1] < 0:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        self.usage.quota_bytes = op[1]
        return None

    def _change(self, key: str, value: bytes | None, *, stays_tied: bool = False) -> int:
        """Give a key another value, or delete one that exists (None). Returns: the revision.

        Args:
            stays_tied: to its lease or ttl.
        """
        old = self._stored(key)
        if self._undo is not None:
            self._undo.append((key, old, self.leases.tie_of(key)))
        if self.scans and old:
            self.scans.preserve(key, old, deleted=value is None)
        self.revision += 1
        stored = b"" if value is None else _revision_bytes(self.revision) + value
        self.usage.size_bytes += size_of(key, stored) - size_of(key, old)
        if value is None:
            self._remove(key)
        else:
            self._store(key, stored)
        if not stays_tied:
            self.leases.release(key)
        self.changes.latest += (key, stored)
        self.changes.replaced.append(old or b"")
        return self.revision

    # -- leases and transactions --------------------------------------------------------------------------------------
    def _grant(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 3 or not (0 < op[1] < 1 << 63 and _is_ttl(op[2])):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        if op[1] not in self.leases.ttls and (refused := self._no_more_leases()):
            return refused
        return self.leases.grant(op[1], op[2])

    def _no_more_leases(self) -> list[Any] | None:
        return self._no_more(self.leases.lease_count, "leases")

    def _no_more_ttls(self) -> list[Any] | None:
        return self._no_more(self.leases.ttl_key_count, "keys with a ttl")

    def _no_more(self, count: int, what: str) -> list[Any] | None:
        most = self._limits.leases_max
        if self._version < QUOTA_SINCE:  # both kinds share the limit
            count, what = len(self.leases.ttls), "leases and keys with a ttl"
        return None if count < most else [E_LIMIT, f"there are {most} {what}; leases_max, a setting, allows no more"]

    def _put_lease(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, bytes, int]:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, value, lease = op
        if refused := self._too_large(key, value):
            return refused
        if lease not in self.leases.ttls:
            return [E_NO_LEASE, "there is no such lease, or no longer; nothing was changed"]
        most = self._limits.lease_keys_max
        if len(self.leases.keys_of(lease)) >= most and self.leases.owner.get(key) != lease:
            return [E_LIMIT, f"the lease has {most} keys; lease_keys_max, a setting, allows no more"]
        if refused := self._no_room(key, value):
            return refused
        revision = self._change(key, value)
        self.leases.bind(key, lease)
        return revision

    def _put_ttl(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, bytes, int] or not _is_ttl(op[3]):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, value, ttl_ms = op
        if refused := self._too_large(key, value):
            return refused
        if key not in self.leases.ttls and (refused := self._no_more_ttls()):
            return refused
        if refused := self._no_room(key, value):
            return refused
        revision = self._change(key, value)
        self._start_ttl(key, ttl_ms)
        return revision

    def _start_ttl(self, key: str, ttl_ms: int) -> None:
        """Give a ttl to a key that has neither a ttl nor a lease."""
        if self._version < QUOTA_SINCE:
            self.leases.limit(key, ttl_ms, self.revision)
        else:
            self.leases.starts += 1
            self.leases.limit(key, ttl_ms, self.leases.starts)

    def _increment_ttl(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, int, int] or not _is_ttl(op[3]):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        untied = op[1] not in self.leases.owner
        if untied and (refused := self._no_more_ttls()):
            return refused
        number = self._increment(op[:3])
        if untied and type(number) is int:
            self._start_ttl(op[1], op[3])
        return number

    def _renew(self, op: list[Any]) -> Any:
        """Start a key's ttl again. The key does not change: there is no revision, and watchers hear nothing."""
        if list(map(type, op)) not in ([int, str, int], [int, str, NoneType]) or not (op[2] is None or _is_ttl(op[2])):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, ttl_ms = op
        stored, owner = self._stored(key), self.leases.owner.get(key)
        if stored is None:
            return False
        if owner is None and ttl_ms is None:
            return [E_BAD_ARGUMENTS, "the key has no ttl to start again; give it one: renew(key, ttl=SECONDS)"]
        if owner not in (None, OWN):
            return [E_BAD_ARGUMENTS, "the key lives as long as its lease; to give it a ttl instead, put it with one"]
        if owner is None and (refused := self._no_more_ttls()):
            return refused
        if self._undo is not None:
            self._undo.append((key, stored, self.leases.tie_of(key)))
        ttl_ms = ttl_ms or self.leases.ttls[key][0]
        self.leases.release(key)
        self._start_ttl(key, ttl_ms)
        return True

    def _ttl(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str]:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self.leases.left_ms(op[1])

    def _tick(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 4 or not op[1] < op[2] < 1 << 62:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        self.leases.tick(*op[1:])
        return None

    def _mark_lease(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 2:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        if op[0] == OP_IDLE:
            self.leases.mark_idle(op[1])
        else:
            self.leases.resume(op[1])
        return None

    def _revoke(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 2:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self._end(op[1], 0)

    def _expire(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) not in (int, str) or type(op[2]) is not int:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self._end(op[1], op[2])

    def _end(self, lease: int | str, serial: int) -> bool:
        """Delete the keys of a lease, or the key whose ttl started with that serial."""
        _, current = self.leases.ttls.get(lease, (0, None))
        if current != serial:
            return False
        for key in self.leases.end(lease) if type(lease) is int else [lease]:
            self._change(str(key), None)
        return True

    def _transact(self, op: list[Any]) -> Any:
        """One branch as a whole: where an operation fails, what those before it have changed is taken back."""
        found = _read_transaction(op)
        if found is None:
            return [E_BAD_ARGUMENTS, "not a transaction: [comparisons, operations, operations]"]
        comparisons, *branches = found
        most = self._limits.transaction_ops_max
        if sum(map(len, found)) > most:
            return [E_LIMIT, f"it has {sum(map(len, found))} parts; transaction_ops_max, a setting, allows {most}"]
        succeeded = all(self._compare(*comparison) for comparison in comparisons)
        before, changes = self.revision, self.changes.latest
        length, size_bytes, starts = len(changes), self.usage.size_bytes, self.leases.starts
        undo = self._undo = []
        results: list[Any] = []
        uncounted: defaultdict[int, int] = defaultdict(int)  # a transaction is one operation
        for step in branches[0 if succeeded else 1]:
            results.append(run_operation(step, self._in_transactions, uncounted))
            if _is_error(results[-1]):
                break
        self._undo = None
        growth_bytes, self.usage.size_bytes = self.usage.size_bytes - size_bytes, size_bytes
        error = results[-1] if results and _is_error(results[-1]) else self.usage.refusal(growth_bytes)
        if error is None:
            self.usage.size_bytes += growth_bytes
            return [succeeded, results]
        for key, stored, tie in reversed(undo):
            if stored is not None:
                self._store(key, stored)
            elif self._exists(key):
                self._remove(key)
            self.leases.tie_again(key, tie)
        self.revision, self.leases.starts = before, starts
        del changes[length:], self.changes.replaced[length // 2 :]
        return error

    def _compare(self, key: str, operand: bytes | int | None) -> bool:
        return (self._revision_of(key) if type(operand) is int else self._value(key)) == operand

    # -- ranges of keys -----------------------------------------------------------------------------------------------
    def _list_at_once(self, op: list[Any]) -> Any:
        """In a frame that writes: all replicas must give the same answer, at this point of the log."""
        self._index_new_keys()
        self._complete_index()
        return self._list(op, LIST_COUNT_MAX, sys.maxsize)

    def _list_soon(self, op: list[Any]) -> Any:
        self._begin_listing()
        return self._list(op, PAGE_KEYS, GONE_MAX)

    def _begin_listing(self) -> None:
        """Bring the index up to date for a query. Raises: NotNow."""
        if not self._may_list:
            self._index_new_keys()
            if self._listed >= TURN_KEYS or self._index.missing > INDEX_LAG_MAX:
                self._awaited = True
                raise NotNow
            self._complete_index()
            self._may_list = True

    def _complete_index(self) -> None:
        """Let it lack nothing, and hold few keys that are gone: where they come and go, every listing would pass all of
        the last ones."""
        self._index.complete()
        if self._index.backlog <= INDEX_LAG_MAX:
            self._index.work(self._index.backlog)

    def _list(self, op: list[Any], count_max: int, gone_max: int) -> Any:
        """Raises: NotNow, if it would pass more than `gone_max` keys that are gone."""
        if len(op) != 4 or type(op[1]) is not str or not (op[2] is None or type(op[2]) is str):
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if type(op[3]) is not int or op[3] < 1:
            return [E_BAD_REQUEST, "count must be a whole number above 0"]
        if self._reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; list fewer prefixes at a time"]
        count = min(op[3], count_max)
        pairs: list[str | bytes] = []
        size_bytes = gone = 0
        for keys in self._index.ranges(op[1], op[2], min(RANGE_KEYS, count + 1)):
            found, stored = self._existing(keys)
            values = list(map(value_of, stored))
            self._listed += len(keys)
            gone += len(keys) - len(found)
            if gone > gone_max:
                self._awaited = True
                raise NotNow
            text = "".join(found)
            values_bytes = sum(map(len, values))
            if len(pairs) + 2 * len(found) <= 2 * count and size_bytes + len(text) * 4 + values_bytes <= LIST_BYTES_MAX:
                size_bytes += len(text.encode()) + values_bytes
                self._reply_bytes += len(text) + values_bytes
                pairs += chain.from_iterable(zip(found, values, strict=True))
                continue
            for key, value in zip(found, values, strict=True):
                size_bytes += len(key.encode()) + len(value)
                if len(pairs) == 2 * count or (pairs and size_bytes > LIST_BYTES_MAX):
                    return [pairs, True]
                pairs += (key, value)
                self._reply_bytes += len(key) + len(value)
        return [pairs, False]

    def _scan(self, op: list[Any]) -> Any:
        """One page of a listing or count at one revision. Raises: NotNow."""
        if len(op) != 7 or not all(type(part) in kinds for part, kinds in zip(op[1:], _SCAN_TYPES, strict=True)):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, prefix, after, limit, scan_id, revision, with_values = op
        if limit is not None and limit < 1:
            return [E_BAD_ARGUMENTS, "limit must be a whole number above 0"]
        self._begin_listing()
        if self._reply_bytes >= REPLY_BYTES_MAX or self._listed - self._listed_before >= QUERY_KEYS:
            return [E_FULL, "the answer would be too large; list fewer prefixes at a time"]
        name = scan_id, self.revision if revision is None else revision
        scan = self.scans.get(name)
        if scan is not None and scan.prefix == prefix and scan.can_page(after):
            del self.scans[name]
            repeated = scan.position == after  # the client may go on from either answer, so the scan must stay
        elif revision is None:
            scan, repeated = Scan(prefix, after, self.revision), False
        else:
            return [E_NO_SCAN, "this node does not have the listing's revision; start again"]
        keys, stored, cursor = self._page(scan, name[1], after, limit, with_values=with_values)
        if cursor is not None or repeated:
            self.scans.keep(name, scan)
        if not with_values:
            return [len(keys), cursor, name[1]]
        pairs: list[Any] = keys * 2
        pairs[::2], pairs[1::2] = keys, map(value_of, stored)
        return [pairs, cursor, name[1]]

    def _page(
        self, scan: Scan, revision: int, after: str | None, limit: int | None, *, with_values: bool
    ) -> tuple[list[str], list[bytes], str | None]:
        """Returns: keys, their stored values, and the key to go on after; None: the scan is complete."""
        written = self.revision - scan.paged_at  # a page costs a turn: it may do as much as the writers of a turn did
        page_keys = self._limits.page_keys
        page_keys = min(page_keys + written, PAGE_FACTOR * page_keys) if with_values else PAGE_FACTOR * page_keys
        count = page_keys if limit is None else min(limit, page_keys)
        may_pass = page_keys + GONE_MAX + min(2 * written, SKIP_KEYS_MAX)
        scan.paged_at = self.revision
        page: list[str] = []
        page_stored: list[bytes] = []
        size_bytes = 0
        for candidates in scan.candidates(after, self._index.ranges(scan.prefix, after, min(CACHED_KEYS, count))):
            values = self._stored_all(candidates)
            keys, stored = _present(
                candidates, values if revision == self.revision else scan.rewind(candidates, values)
            )
            self._listed += len(candidates)
            may_pass -= len(candidates)
            take = min(len(keys), count - len(page))
            if with_values and take:
                ends = list(accumulate(map(add, map(len, keys), map(len, stored)), initial=size_bytes))
                take = min(take, bisect_left(ends, LIST_BYTES_MAX))  # with the pair that fills the page
                self._reply_bytes += ends[take] - size_bytes
                size_bytes = ends[take]
            page += keys[:take]
            page_stored += stored[:take]
            if len(page) == count or size_bytes >= LIST_BYTES_MAX:
                return page, page_stored, None if len(page) == limit else page[-1]
            if may_pass <= 0:
                return page, page_stored, candidates[-1]
        return page, page_stored, None

    def _count_at_once(self, op: list[Any]) -> Any:
        keys, error = self._few_keys(op, "count")
        return error or len(keys)

    def _count_soon(self, op: list[Any]) -> Any:
        self._begin_listing()
        return self._count_at_once(op)

    def _few_keys(self, op: list[Any], call: str) -> FewKeys:
        """The keys with the prefix of an operation that has to be done in one go."""
        if list(map(type, op)) != [int, str]:
            return FewKeys([], [E_BAD_ARGUMENTS, BAD_ARGUMENTS])
        if self._reply_bytes >= REPLY_BYTES_MAX:
            return FewKeys([], [E_FULL, "too much in one go; read, count or delete fewer keys at a time"])
        self._index_new_keys()
        self._complete_index()
        keys: list[str] = []
        most = self._limits.prefix_keys_max
        for candidates in self._index.ranges(op[1], None, RANGE_KEYS):
            keys += self._existing(candidates)[0]
            self._listed += len(candidates)
            if len(keys) > most:
                break
        self._reply_bytes += PASSED_KEY_BYTES * min(len(keys), most)
        if len(keys) <= most:
            return FewKeys(keys, None)
        text = f"more than {most} keys have this prefix: too many for a pipeline or transaction; use kv.{call}()"
        return FewKeys([], [E_TOO_LARGE, text])

    def _delete_prefix(self, op: list[Any]) -> Any:
        """Raises: Unfinished, only if the operation is alone in its frame: that can be applied again."""
        if self._alone and self._undo is None and list(map(type, op)) == [int, str]:
            return self._delete_slice(op[1])
        keys, error = self._few_keys(op, "delete_prefix")
        for key in keys:
            self._change(key, None)
        return error or len(keys)

    def _delete_slice(self, prefix: str) -> int:
        deleted, after = self.deletion or Deletion()
        slice_keys = self._limits.delete_slice
        self._index_new_keys()
        if self._index.missing > DELETE_SLICE:
            self._index.work(2 * DELETE_SLICE)
        else:
            self._index.complete()
            ranges = self._index.ranges(prefix, after, min(RANGE_KEYS, slice_keys))
            candidates = list(islice(chain.from_iterable(ranges), slice_keys))
            for start in range(0, len(candidates), CACHED_KEYS):
                keys, stored = self._existing(candidates[start : start + CACHED_KEYS])
                self._delete_all(keys, stored)
                self.changes.settle()
                deleted += len(keys)
            if candidates:
                self._index.cut(candidates[0], candidates[-1])
            if len(candidates) < slice_keys:
                self.deletion = None
                return deleted
            after = candidates[-1]
        self.deletion = Deletion(deleted, after)
        self._count -= 1  # the operation is counted by the call that completes it
        self.applied[OP_DELETE_PREFIX] -= 1
        raise Unfinished

    def _delete_all(self, keys: list[str], stored: list[bytes]) -> None:
        """Delete keys that exist, as `_change` would, column by column, but leave the index to the caller."""
        if self.scans:
            for key, old in zip(keys, stored, strict=True):
                self.scans.preserve(key, old, deleted=True)
        for key in list(filter(self.leases.owner.__contains__, keys)) if self.leases.owner else ():
            self.leases.release(key)
        if self._overlay:
            deque(map(self._overlay.pop, keys, repeat(None)), maxlen=0)
        if self._view is None:
            deque(map(self._base.pop, keys, repeat(None)), maxlen=0)
        else:
            self._tombstones.update(dict.fromkeys(filter(self._base.__contains__, keys)))
        self._indexed = len(self._target)
        self.usage.size_bytes -= total_size(keys, stored)
        self.revision += len(keys)
        self.changes.latest += chain.from_iterable(zip(keys, repeat(b"")))
        self.changes.replaced += stored

    def _too_large(self, key: str, value: bytes) -> list[Any] | None:
        if len(key) > self._short_key:
            size_bytes = len(key.encode())
            if size_bytes > self._key_bytes_max:
                return [E_TOO_LARGE, f"the key has {size_bytes} bytes; key_bytes_max is {self._key_bytes_max}"]
        if len(value) > self._value_bytes_max:
            return [E_TOO_LARGE, self._large_value(len(value))]
        return None

    def _large_value(self, size_bytes: int) -> str:
        return f"the value would have {size_bytes} bytes; value_bytes_max is {self._value_bytes_max}"

    # -- base and overlay ---------------------------------------------------------------------------------------------
    def _value(self, key: str) -> bytes | None:
        stored = self._stored(key)
        return None if stored is None else stored[REVISION_BYTES:]

    def _stored(self, key: str) -> bytes | None:
        if self._overlay or self._tombstones:
            value = self._overlay.get(key)
            if value is not None or key in self._tombstones:
                return value
        return self._base.get(key)

    def _exists(self, key: str) -> bool:
        return self._stored(key) is not None

    def _existing(self, keys: list[str]) -> tuple[list[str], list[bytes]]:
        """Those of `keys` that exist, and what is stored of their values."""
        return _present(keys, self._stored_all(keys))

    def _stored_all(self, keys: Iterable[str]) -> list[bytes | None]:
        return list(map(self._stored if self._overlay or self._tombstones else self._base.get, keys))

    def _store(self, key: str, stored: bytes) -> None:
        self._target[key] = stored
        if self._target is self._base:
            self._overlay.pop(key, None)

    def _remove(self, key: str) -> None:
        """Take out a key that exists."""
        if len(self._target) != self._indexed:
            self._index_new_keys()
        self._overlay.pop(key, None)
        if self._view is None:
            self._base.pop(key, None)
        elif key in self._base:
            self._tombstones[key] = None
        self._indexed = len(self._target)
        self._index.remove(key)

    def _index_new_keys(self) -> None:
        """Tell the index which keys are new. They stand at the end of `target`: keys leave it only in `_remove`, which
        calls this first."""
        target, base = self._target, self._base
        fresh = len(target) - self._indexed
        if fresh:
            self._indexed += fresh
            keys = list(islice(reversed(target), fresh))
            if target is not base:
                tombstones = self._tombstones
                keys = [key for key in keys if key not in base or key in tombstones]
            self._index.add(keys)

    def __len__(self) -> int:
        base, overlay = self._base, self._overlay
        tombstones = sum(key not in overlay for key in self._tombstones if key in base)
        return len(base) + sum(key not in base for key in overlay) - tombstones

    def items(self, *, as_in_checkpoints: bool = False) -> Iterator[tuple[str, bytes]]:
        """All pairs in key order; O(n log n), for checks."""
        form = self._checkpoint_form() if as_in_checkpoints else value_of
        for key in sorted({**self._base, **self._overlay}):
            stored = self._stored(key)
            if stored is not None:
                yield key, stored if form is None else form(stored)

    # -- snapshots ----------------------------------------------------------------------------------------------------
    @property
    def is_merging(self) -> bool:
        """See Machine.is_merging."""
        return len(self._overlay) + len(self._tombstones) > MERGE_AT_ONCE_MAX

    def _counters(self) -> list[int]:
        if self._version < QUOTA_SINCE:
            return []
        return [self.usage.quota_bytes, self.leases.clock_ms, self.leases.starts]

    def hash_into(self, digest: blake2b) -> None:
        """See Service.hash_into. The history is left out, because it follows from the rest of the log."""
        if counters := self._counters():
            digest.update(encode(counters))
        for pair in self.items(as_in_checkpoints=True):
            digest.update(encode(pair))
        for rows in self.leases.capture():
            digest.update(encode(rows))

    def capture(self) -> Capture:
        """See Service.capture."""
        leases: Iterable[list[Any]] = ()
        changes: Iterable[list[Any]] = ()
        if self._version >= REVISIONS_SINCE:
            leases, changes = self.leases.capture(), self.changes.capture(self._version)
        view = self.freeze()
        return Capture(write_sections([self.revision, *self._counters()], leases, view.pairs(), changes), view.close)

    def restored(self, version: int, sections: Iterator[Section]) -> Self:
        """See Service.restored."""
        store = type(self)(self._key_bytes_max, self._value_bytes_max, self._limits)
        store.set_version(version)
        store.replace(*read_sections(version, sections, store.new_history))
        return store

    def freeze(self) -> View:
        """Freeze the pairs. O(1), unless an earlier overlay is still draining: then that is finished first."""
        assert self._view is None or self._view.closed, "at most one capture at a time"
        while self._drain() and self._tombstones:
            pass
        self._index_new_keys()
        self._base.update(self._overlay)
        self._overlay = {}
        self._view = View(self._base, self._checkpoint_form())
        self._target, self._indexed = self._overlay, 0
        return self._view

    def _checkpoint_form(self) -> Callable[[bytes], bytes] | None:
        """What makes the form of checkpoints of what is stored, the same on all replicas."""
        if self._version < REVISIONS_SINCE:
            return value_of
        floor = self._floor
        if not floor:
            return None
        return lambda stored: stored if stored >= floor else floor + stored[REVISION_BYTES:]

    def maintain(self) -> bool:
        """Drain a slice of the overlay once its view is closed, and work a slice of keys into the index. True: there is
        more."""
        draining = (self._view is None or self._view.closed) and self._drain()
        self._index_new_keys()
        self._listed = 0
        index = self._index
        if index.backlog <= INDEX_LAG_MAX:
            self._awaited = False
            self._backlog = index.backlog
            return draining
        grown = max(0, index.backlog - self._backlog)
        index.work(INDEX_SLICE + 2 * grown if self._awaited else INDEX_SLICE)  # however fast keys come and go
        self._backlog = index.backlog
        return True

    def _drain(self) -> bool:
        """A slice of what was written while a view was open; it is closed."""
        self._view = None
        overlay, base, tombstones = self._overlay, self._base, self._tombstones
        if not overlay and not tombstones and self._target is base:
            return False
        size = min(MERGE_SLICE, MERGE_SLICE_MIN + 2 * (self._count - self._count_merged))
        self._count_merged = self._count
        for _ in range(min(size, len(tombstones))):
            base.pop(tombstones.popitem()[0], None)
        if tombstones:
            return True
        self._index_new_keys()
        self._target = base
        for _ in range(min(size, len(overlay))):
            key, value = overlay.popitem()
            base[key] = value
        self._indexed = len(base)
        if not overlay:
            self._overlay, self._tombstones = {}, {}  # an emptied dict keeps its memory
        return bool(overlay)

    def new_history(self, revision: int) -> History:
        """One that begins there."""
        return History(revision, self._limits.history_changes, self._limits.history_bytes, self._stored)

    def start_new_cluster(self) -> None:
        """See Service.start_new_cluster. The history starts empty."""
        self.changes = self.new_history(self.revision)

    def replace(
        self,
        pairs: dict[str, bytes],
        revision: int,
        keys: list[list[str]],
        leases: Leases,
        changes: History,
        usage: Quota,
    ) -> None:
        """Become another map, the one of a snapshot. `keys`: those of `pairs`, in lists of at most some thousands."""
        self.revision = revision
        self.leases, self.changes, self.usage = leases, changes, usage
        leases.has_clock = self._version >= QUOTA_SINCE
        self.scans = Scans()
        self.deletion = None
        self._floor = b""
        self._base = pairs
        self._overlay, self._tombstones, self._view = {}, {}, None
        self._target, self._indexed = pairs, len(pairs)
        self._index = KeyIndex(self._exists, keys)


def _present(keys: Sequence[str], stored: list[bytes | None]) -> tuple[list[str], list[bytes]]:
    """The keys that have a stored value, and these values."""
    return list(compress(keys, stored)), list(filter(None, stored))


def _replaced(keys: Sequence[str], stored: list[bytes], look_up: Callable[[str], bytes | None]) -> list[bytes | None]:
    """The stored value that each of a run of puts replaces, where a key may come more than once."""
    written: dict[str, bytes] = {}
    replaced: list[bytes | None] = []
    for key, new in zip(keys, stored, strict=True):
        replaced.append(written.get(key) or look_up(key))
        written[key] = new
    return replaced


def _is_error(result: Any) -> bool:
    """Whether it is [code, text]."""
    return type(result) is list and len(result) == 2 and type(result[1]) is str


def _is_ttl(ttl_ms: int) -> bool:
    return TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX


def _read_transaction(op: list[Any]) -> list[list[Any]] | None:
    """[comparisons [key, value | None | revision], operations if all hold, operations if not]; None: it is none."""
    try:
        found = decode(op[1])
        comparisons, first, second = found
        for key, operand in comparisons:
            if type(key) is not str or type(operand) not in (bytes, int, type(None)):
                return None
    except (ValueError, TypeError, IndexError, RecursionError):
        return None
    return found if len(op) == 2 and type(first) is type(second) is list else None


def is_counter(value: bytes) -> bool:
    """Whether it is a whole number as people write it, which `increment` can go on from.

    >>> is_counter(b"-12"), is_counter(b"1_000"), is_counter(b"")
    (True, False, False)
    """
    return len(value) <= COUNTER_DIGITS_MAX and value.removeprefix(b"-").isdigit()
