"""The key-value store as a `Service`: its table of handlers, the fast paths of put and get, and its checkpoints.

The handlers are in `values`, `expiry`, `listings` and `transactions`. All of them work on one `StoreState`.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from hashlib import blake2b
from itertools import compress
from operator import add, not_
from typing import Any, Final, Literal, Self

import msgspec

from zcluster.base.wire import (
    E_FULL,
    JUMPS_SINCE,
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
    OP_LIMITS,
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
    encode,
)
from zcluster.machines.api import Figures
from zcluster.machines.kv.expiry import ExpiryOperations
from zcluster.machines.kv.history import REVISION_BYTES, ChangeHistory
from zcluster.machines.kv.keymap import View
from zcluster.machines.kv.leases import Leases
from zcluster.machines.kv.limits import LIMITS_SINCE, LoggedLimits
from zcluster.machines.kv.listings import RangeOperations
from zcluster.machines.kv.operations import COUNTER_DIGITS_MAX, OPERATIONS
from zcluster.machines.kv.quota import KEY_BYTES, UNLIMITED, Quota, total_size
from zcluster.machines.kv.scans import Scans
from zcluster.machines.kv.sections import REVISIONS_SINCE, write_sections
from zcluster.machines.kv.state import (
    DEFAULT_LIMITS,
    QUOTA_SINCE,
    REPLY_BYTES_MAX,
    StateLimits,
    StoreState,
    revision_bytes,
)
from zcluster.machines.kv.transactions import Transactions
from zcluster.machines.kv.values import ValueOperations
from zcluster.machines.service import (
    Capture,
    CheckedFrame,
    Handler,
    Handlers,
    Routes,
    Section,
    run_operation,
)
from zcluster.machines.snapshot import FirstService

_NOT_IN_TRANSACTIONS: Final = frozenset(
    {OP_CAS, OP_TRANSACT, OP_GRANT, OP_REVOKE, OP_EXPIRE, OP_TICK, OP_IDLE, OP_RESUME, OP_QUOTA, OP_LIMITS}
)
decode_puts = msgspec.msgpack.Decoder(CheckedFrame[tuple[Literal[10], str, bytes]]).decode  # 10 is OP_PUT


class Puts(list[tuple[int, str, bytes]]):
    """Operations that are all known to be well-formed puts."""


class KvStore(FirstService):
    """The key-value store."""

    operations = OPERATIONS

    def __init__(self, key_bytes_max: int, value_bytes_max: int, limits: StateLimits = DEFAULT_LIMITS) -> None:
        super().__init__()
        self._count = 0  # operations applied; those that `applied` lacks were puts on a fast path
        self._use(StoreState(key_bytes_max, value_bytes_max, limits))

    def _use(self, state: StoreState) -> None:
        self._state = state
        self._map = state.map
        self._values = ValueOperations(state)
        self._expiry = ExpiryOperations(state, self._values)
        self._listings = RangeOperations(state)
        self._transactions = Transactions(state, self.journal)
        self.set_version(state.version)

    @property
    def leases(self) -> Leases:
        return self._state.leases

    @property
    def changes(self) -> ChangeHistory:
        return self._state.changes

    @property
    def usage(self) -> Quota:
        return self._state.usage

    @property
    def logged_limits(self) -> LoggedLimits:
        return self._state.logged_limits

    @property
    def scans(self) -> Scans:
        return self._state.scans

    @property
    def revision(self) -> int:
        return self._state.revision

    @revision.setter
    def revision(self, revision: int) -> None:
        self._state.revision = revision

    @property
    def jump_term(self) -> int:
        return self._state.jump_term

    def jump(self, term: int, revision: int) -> None:
        """See FirstService.jump."""
        state = self._state
        state.jump_term = term
        state.revision = max(revision, state.revision + 1)
        state.changes.jump(state.revision)

    def items(self, *, as_in_checkpoints: bool = False) -> Iterator[tuple[str, bytes]]:
        """Yield all keys and values in key order. This takes O(n log n) and is meant for checks."""
        return self._state.items(as_in_checkpoints=as_in_checkpoints)

    def __len__(self) -> int:
        return len(self._map)

    # -- operations ---------------------------------------------------------------------------------------------------
    def set_version(self, version: int) -> None:
        """See Service.set_version."""
        super().set_version(version)
        excluded = set(_NOT_IN_TRANSACTIONS)
        if version < QUOTA_SINCE:
            excluded.add(OP_LIST)
        self._transactions.steps = {code: handler for code, handler in self._logged.items() if code not in excluded}
        self._state.set_version(version)

    def add_routes(self, routes: Routes) -> None:
        """See FirstService.add_routes."""
        self._logged |= routes.logged
        self._queries |= {code: partial(self._routed_query, handler) for code, handler in routes.queries.items()}
        self._transactions.steps |= routes.steps

    def _routed_query(self, handler: Handler, op: list[Any]) -> Any:
        """Pass a read on to another service. A result that is already encoded counts towards the answer's size."""
        if self._state.reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; ask for less at a time"]
        result = handler(op)
        if type(result) is msgspec.Raw:
            self._state.reply_bytes += len(result)
        return result

    def handlers(self) -> Handlers:
        """See Service.handlers."""
        return {
            OP_GET: self._values.get,
            OP_LIST: self._listings.list_at_once,
            OP_PUT: self._values.put,
            OP_DELETE: self._values.delete,
            OP_CAS: self._values.cas,
            OP_APPEND: self._values.append,
            OP_INCREMENT: self._values.increment,
            OP_GET_META: self._values.get_meta,
            OP_TRANSACT: self._transactions.transact,
            OP_GRANT: self._expiry.grant,
            OP_REVOKE: self._expiry.revoke,
            OP_PUT_LEASE: self._expiry.put_lease,
            OP_PUT_TTL: self._expiry.put_ttl,
            OP_EXPIRE: self._expiry.expire,
            OP_COUNT: self._listings.count_at_once,
            OP_DELETE_PREFIX: self._listings.delete_prefix,
            OP_RENEW: self._expiry.renew,
            OP_INCREMENT_TTL: self._expiry.increment_ttl,
            OP_TICK: self._expiry.tick,
            OP_IDLE: self._expiry.mark_lease,
            OP_RESUME: self._expiry.mark_lease,
            OP_QUOTA: self._values.set_quota,
            OP_LIMITS: self._values.set_limits,
        }

    def query_handlers(self) -> Handlers:
        """See Service.query_handlers. Outside the log a listing may wait for the index, and may span several pages."""
        reads: Handlers = {
            OP_LIST: self._listings.list_soon,
            OP_COUNT: self._listings.count_soon,
            OP_SCAN: self._listings.scan,
            OP_TTL: self._expiry.ttl,
        }
        return super().query_handlers() | reads

    def begin_entry(self, log_time_ms: int) -> None:
        """See Service.begin_entry."""
        if self._state.scans:
            self._state.scans.close_idle(log_time_ms)

    def decode_bulk(self, data: bytes) -> CheckedFrame[Any] | None:
        """Decode a frame that holds only puts."""
        try:
            frame = decode_puts(data)
        except ValueError, RecursionError:  # raised at the first operation that is not a put
            return None
        return CheckedFrame(frame.session, frame.id, frame.floor, Puts(frame.ops))

    def apply(self, ops: list[Any], *, singly: bool = False) -> list[Any]:
        """See Service.apply. With `singly`, the operations are puts, and count as if each had a call of its own.

        The loop handles the common cases without a function call: a well-formed put, and an increment of the key that
        the previous operation incremented.
        """
        if type(ops) is Puts and ops:
            return self._put_all(ops)
        results: list[Any] = []
        state, target = self._state, self._map.target
        stale = (self._map.overlay or None) if target is self._map.base else None
        short_key, value_bytes_max, short_number = state.short_key, state.value_bytes_max, state.short_number
        owner, changes, replaced = state.leases.owner, state.changes.latest, state.changes.replaced
        revision = state.revision
        look_up = target.get if target is self._map.base and stale is None else self._map.stored
        usage, scans = state.usage, state.scans
        size, quota = usage.size_bytes, usage.quota_bytes or UNLIMITED
        counter, number, counted = None, 0, 0
        state.reply_bytes, state.alone = 0, len(ops) == 1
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
                            target[key] = stored = revision_bytes(revision) + value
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
                        target[counter] = stored = revision_bytes(revision) + b"%d" % number
                        size += len(stored) - len(old)
                        changes += (counter, stored)
                        replaced.append(old)
                        results.append(number)
                        counted += 1
                        continue
            state.revision, usage.size_bytes = revision, size
            result = run_operation(op, self._logged, self.applied)
            results.append(result)
            counter, number = (op[1], result) if type(result) is int and op[0] == OP_INCREMENT else (None, 0)
            revision, size, quota = state.revision, usage.size_bytes, usage.quota_bytes or UNLIMITED
        self._count += len(ops)
        if counted:
            self.applied[OP_INCREMENT] += counted
        state.revision, usage.size_bytes = revision, size
        (state.changes.settle_singly if singly else state.changes.settle)()
        return results

    def _put_all(self, puts: Puts) -> list[Any]:
        """Apply puts column by column. This runs no Python code for each put and takes half the time."""
        _, keys, values = zip(*puts, strict=True)
        state = self._state
        usage = state.usage
        key_length = max(map(len, keys))
        value_length = max(map(len, values))
        growth_max = (key_length + value_length + KEY_BYTES) * len(keys)
        if (
            key_length > state.short_key
            or value_length > state.value_bytes_max
            or usage.size_bytes + growth_max > (usage.quota_bytes or UNLIMITED)
            or state.scans
            or (state.leases.owner and not state.leases.owner.keys().isdisjoint(keys))
        ):
            return self.apply(list(map(list, puts)))
        revisions = list(range(state.revision + 1, state.revision + 1 + len(keys)))
        stored = list(map(add, map(revision_bytes, revisions), values))
        replaced = self._map.store_all(keys, stored)
        usage.size_bytes += sum(map(len, stored)) - sum(map(len, replaced))
        if not all(replaced):
            usage.size_bytes += total_size(list(compress(keys, map(not_, replaced))), ())
        changes = stored * 2
        changes[::2], changes[1::2] = keys, stored
        state.changes.latest += changes
        state.changes.replaced += replaced
        state.changes.settle()
        state.revision = revisions[-1]
        self._count += len(keys)
        return revisions

    def query(self, ops: list[Any]) -> list[Any]:
        """See Service.query. The loop handles a well-formed get without a function call."""
        self._state.reply_bytes = 0
        self._listings.begin_query()
        results: list[Any] = []
        look_up = self._map.stored if self._map.overlay or self._map.tombstones else self._map.base.get
        gets = 0
        for op in ops:
            if type(op) is list and len(op) == 2 and self._state.reply_bytes < REPLY_BYTES_MAX:
                code, key = op
                if type(code) is int and code == OP_GET and type(key) is str:
                    stored = look_up(key)
                    if stored is not None:
                        self._state.reply_bytes += len(stored)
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
        return Figures(applied, dict(self.queried), len(self._map.base), 0)

    def maintain(self) -> bool:
        """See Service.maintain."""
        draining = self._map.drain(self._count)
        return self._listings.maintain() or draining

    # -- checkpoints --------------------------------------------------------------------------------------------------
    def _counters(self) -> list[Any]:
        if self._state.version < QUOTA_SINCE:
            return []
        counters: list[Any] = [self._state.usage.quota_bytes, self._state.leases.clock_ms, self._state.leases.starts]
        if self._state.version >= LIMITS_SINCE:
            counters.append(list(self.logged_limits))
        if self._state.version >= JUMPS_SINCE:
            counters += self.jump_term, list(self.changes.gaps)
        return counters

    def hash_into(self, digest: blake2b) -> None:
        """See Service.hash_into. The history is left out, because it follows from the rest of the log."""
        counters = self._counters()
        if counters:
            digest.update(encode(counters))
        for pair in self._state.items(as_in_checkpoints=True):
            digest.update(encode(pair))
        for rows in self._state.leases.capture():
            digest.update(encode(rows))

    def capture(self) -> Capture:
        """See Service.capture."""
        leases: Iterable[list[Any]] = ()
        changes: Iterable[list[Any]] = ()
        if self._state.version >= REVISIONS_SINCE:
            leases = self._state.leases.capture()
            changes = self._state.changes.capture(self._state.version)
        view = self.freeze()
        return Capture(
            write_sections([self._state.revision, *self._counters()], leases, view.pairs(), changes), view.close
        )

    def freeze(self) -> View:
        """Freeze the pairs alone."""
        return self._map.freeze(self._state.checkpoint_form(), self._count)

    @property
    def is_merging(self) -> bool:
        """See Service.is_merging."""
        return self._map.is_merging

    def restored(self, version: int, sections: Iterator[Section]) -> Self:
        """See Service.restored."""
        store = type(self)(self._state.key_bytes_max, self._state.value_bytes_max, self._state.limits)
        store._state.load(version, sections)
        store._use(store._state)
        return store

    def start_new_cluster(self) -> None:
        """See Service.start_new_cluster. The history starts empty, and the new cluster counts its own terms."""
        self._state.jump_term = 0
        self._state.changes = self._state.new_history(self.revision)
