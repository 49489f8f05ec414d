"""The calls of a key-value store in etcd's requests: generators that yield a `Request` and get its answer, so that
threads and event loops share them.

    put get delete cas list count revision one request each (a long list: one a page, all of one revision)
    append increment                       read, then compare-and-set what was read; after a conflict, back off and
                                           try again
    put(ttl=) ttl renew                    a key with a ttl has a lease of its own; see `key_leases`
    a pipeline                             as few transactions without comparisons as etcd allows
    a transaction                          one transaction; with `append` or `increment` in it, or a key that is written
                                           twice, which etcd does not take: read, computed here, and written if nothing
                                           that was read has changed

Operations are those of `zcluster.base.wire`, as `OperationBuilder`, pipelines and transactions make them.
"""

from collections.abc import Callable, Generator, Iterable
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple, TypeVar

from zcluster.adapters.etcd import key_leases
from zcluster.adapters.etcd import messages as m
from zcluster.adapters.etcd.attempts import LOCAL, NOT_PERMITTED, READ, REPEATABLE, WRITE, LeaseExists, LeaseGone
from zcluster.base import wire
from zcluster.base.operations import TABLE
from zcluster.base.raising import copy_error
from zcluster.client.requests import OP_BYTES, Op, Ops
from zcluster.errors import (
    Busy,
    Compacted,
    Error,
    InvalidInput,
    LeaseExpired,
    LimitReached,
    NoQuorum,
    NotSupported,
    Timeout,
    TooLarge,
    Unknown,
)
from zcluster.machines.kv.operations import is_counter

T = TypeVar("T")
Pairs = tuple[int, dict[str, Any]]
"""The revision of a listing, and etcd's KeyValue for each of its keys."""

OPS_MAX: Final = 128
"""etcd's default limit on the operations of a transaction (--max-txn-ops, embed.DefaultMaxTxnOps)."""
RUN_BYTES: Final = 1 << 20
"""The size limit for each transaction of a pipeline. etcd accepts 1.5 MiB (--max-request-bytes)."""
PAGE_KEYS: Final = 100
PAGE_KEYS_MAX: Final = 10_000
PAGE_BYTES: Final = 1 << 20
LEASE_PAGE_KEYS: Final = 1_000
LEASE_PAGES_MAX: Final = 10
"""`delete_prefix` looks for leases in this many pages of keys. Those of further keys end by themselves."""
_READS: Final = (wire.OP_GET, wire.OP_GET_META, wire.OP_LIST, wire.OP_COUNT)
_RANGES: Final = (wire.OP_LIST, wire.OP_COUNT, wire.OP_DELETE_PREFIX)
_PLAIN: Final = frozenset((wire.OP_PUT, wire.OP_PUT_LEASE, wire.OP_DELETE, *_READS))


class Request(NamedTuple):
    method: m.Method
    message: Any
    kind: int
    """See `attempts`."""


class Backoff(NamedTuple):
    """Yielded in place of a request to ask for a wait, after losing this many races against other clients."""

    conflicts: int


class LongerTtl(NamedTuple):
    """Yielded in place of a request to ask whether a ttl may be rounded up. The answer is a bool."""


class Unused(NamedTuple):
    """Yielded in place of a request to have leases revoked after the call. They must never have a key again."""

    leases: list[int]


Calls = Generator[Request | Backoff | LongerTtl | Unused, Any, T]


def encoded(key: str) -> bytes:
    """Return a key as etcd stores it.

    Raises:
        NotSupported: The key is empty.
    """
    if not key:
        raise NotSupported("etcd has no key that is empty: give it a name")
    return key.encode()


def prefix_range(prefix: str) -> tuple[bytes, bytes]:
    """Return the keys with this prefix as etcd's range: the first key and the end."""
    first = prefix.encode()
    if not first:
        return b"\0", b"\0"  # all
    return first, first[:-1] + bytes((first[-1] + 1,))  # UTF-8 has no byte 255


def key_text(key: bytes) -> str:
    """Decode a key. Keys of other programs need not be UTF-8; they are escaped as Python escapes file names."""
    return key.decode(errors="surrogateescape")


# -- single operations ------------------------------------------------------------------------------------------------
def execute(op: Op) -> Calls[Any]:
    """Run one operation, and return the result that a zcluster cluster would give."""
    if op[0] not in _SINGLE:
        raise NotSupported(f"etcd has no operation {TABLE[op[0]].name!r}; it needs a zcluster cluster")
    return _SINGLE[op[0]](*op[1:])


def _change(method: m.Method, message: Any) -> Calls[Any]:
    """Send a write and return its answer. Report the leases that it has left without their keys."""
    key_leases.ask_for_previous(method, message, True)
    if method is m.TXN:
        if_succeeded = yield from _leases_in(key_leases.take_bulk_deletions(message.success))
        if_failed = yield from _leases_in(key_leases.take_bulk_deletions(message.failure))
    else:
        if_succeeded = if_failed = yield from _leases_in([message] if method is m.DELETE and message.range_end else [])
    try:
        answer = yield Request(method, message, WRITE)
    except InvalidInput as error:
        if str(error) != NOT_PERMITTED:
            raise
        # A user may have the right to write keys, but not to read them.
        key_leases.ask_for_previous(method, message, False)
        answer = yield Request(method, message, WRITE)
    leases = if_succeeded if method is m.TXN and answer.succeeded else if_failed
    if leases := leases + key_leases.vacated_leases(method, answer):
        yield Unused(leases)
    return answer


def _leases_in(deletions: list[Any]) -> Calls[list[int]]:
    """Return the leases that these deletions will leave unused. Unlike `prev_kv`, this fetches no values."""
    ranges = [(deletion.key, deletion.range_end) for deletion in deletions]
    leases: list[int] = []
    for _ in range(LEASE_PAGES_MAX):
        if not ranges:
            break
        page = partial(m.RangeRequest, limit=LEASE_PAGE_KEYS, serializable=True, keys_only=True)
        reads = [m.RequestOp(request_range=page(key=first, range_end=end)) for first, end in ranges]
        try:
            answer = yield Request(m.TXN, m.TxnRequest(success=reads), LOCAL)
        except InvalidInput:  # this user may not read the keys
            break
        except Timeout as error:  # the caller has asked for a write
            raise NoQuorum(f"{error}; nothing was changed") from None
        pages = [response.response_range for response in answer.responses]
        leases += [pair.lease for each in pages for pair in each.kvs if key_leases.has_own_lease(pair)]
        ranges = [(each.kvs[-1].key + b"\0", end) for each, (_, end) in zip(pages, ranges, strict=True) if each.more]
    return leases


def _with_new_leases[T](leases: list[int], write: Calls[T]) -> Calls[T]:
    """Run a write that is to use these leases. Report them if it has certainly not been applied."""
    try:
        return (yield from write)
    except Unknown:
        raise
    except Error:
        yield Unused(leases)
        raise


def _put(key: str, value: bytes, lease: int = 0) -> Calls[int]:
    answer = yield from _change(m.PUT, m.PutRequest(key=encoded(key), value=value, lease=lease))
    return int(answer.header.revision)


def _put_ttl(key: str, value: bytes, ttl_ms: int) -> Calls[int]:
    lease = yield from _grant_key_lease(key, ttl_ms)
    return (yield from _with_new_leases([lease], _put(key, value, lease)))


def _range(message: Any) -> Request:
    return Request(m.RANGE, message, LOCAL if message.serializable else READ)


def get(key: str, serializable: bool = False) -> Calls[bytes | None]:
    answer = yield _range(m.RangeRequest(key=encoded(key), serializable=serializable))
    return _value_in(answer.kvs)


def get_meta(key: str, serializable: bool = False) -> Calls[list[Any]]:
    """Return [revision, value] of a key, or [0, None] if it is missing."""
    answer = yield _range(m.RangeRequest(key=encoded(key), serializable=serializable))
    return _revision_and_value_in(answer.kvs)


def _value_in(pairs: Any) -> bytes | None:
    """Return the value in the answer to a read of one key, or None if the key is missing."""
    if not pairs:
        return None
    value: bytes = pairs[0].value
    return value


def _revision_and_value_in(pairs: Any) -> list[Any]:
    if not pairs:
        return [0, None]
    return [pairs[0].mod_revision, pairs[0].value]


def revision(serializable: bool = False) -> Calls[int]:
    message = m.RangeRequest(key=b"\0", count_only=True, serializable=serializable)
    try:
        answer = yield _range(message)
    except InvalidInput:
        # This user may not read that key. A node catches up before it looks at rights (etcdserver/v3_server.go, Range),
        # and an empty transaction, which it answers by itself, needs none.
        answer = yield Request(m.TXN, m.TxnRequest(), LOCAL)
    return int(answer.header.revision)


def _delete(key: str) -> Calls[bool]:
    answer = yield from _change(m.DELETE, m.DeleteRangeRequest(key=encoded(key)))
    return bool(answer.deleted)


def _cas(key: str, expected: bytes | None, new: bytes | None) -> Calls[bool]:
    change = _request_op((wire.OP_DELETE, key) if new is None else (wire.OP_PUT, key, new))
    answer = yield from _change(m.TXN, m.TxnRequest(compare=[compare(key, expected)], success=[change]))
    return bool(answer.succeeded)


def _delete_prefix(prefix: str) -> Calls[int]:
    answer = yield from _change(m.DELETE, _request_op((wire.OP_DELETE_PREFIX, prefix)).request_delete_range)
    return int(answer.deleted)


def count(prefix: str, serializable: bool = False) -> Calls[int]:
    first, end = prefix_range(prefix)
    answer = yield _range(m.RangeRequest(key=first, range_end=end, count_only=True, serializable=serializable))
    return int(answer.count)


def _update_one(*op: Any) -> Calls[Any]:
    """Run one append or increment, and raise its error if it has one."""
    ttl_ms = op[3] if op[0] == wire.OP_INCREMENT_TTL else None
    (result,) = yield from update(op[1], [op], ttl_ms)
    if isinstance(result, Error):
        raise copy_error(result)
    return result


def _added(value: bytes | None, by: int) -> bytes:
    """Return the value of a counter after an increment. A missing value counts as 0.

    Raises:
        InvalidInput: The value is no counter, or the sum is out of range.
    """
    if value is not None and not is_counter(value):
        raise InvalidInput("the value is not a whole number; put one, or delete the key")
    new = int(value or b"0") + by
    if abs(new) > wire.COUNTER_MAX:
        raise InvalidInput(f"the number would be {new}; it must lie within {wire.COUNTER_MAX} of 0")
    return b"%d" % new


def update(key: str, ops: Ops, ttl_ms: int | None) -> Calls[list[Any]]:
    """Apply increments and appends to one key, with one write.

    The key keeps its lease; without one it gets `ttl_ms`, if that is given.

    Returns:
        The result or the error of each.
    """
    if ttl_ms is not None:
        yield from _whole_seconds(ttl_ms)
    conflicts = 0
    while True:
        pair = yield from _read_pair(key)
        value, results = _apply_updates(pair.value if pair.mod_revision else None, ops)
        if all(isinstance(result, Error) for result in results):
            return results
        try:
            if ttl_ms is None or pair.lease:
                done = yield from _put_if_unchanged(key, pair.mod_revision, value=value, ignore_lease=bool(pair.lease))
            else:
                done = yield from _put_with_new_ttl(key, pair.mod_revision, ttl_ms, value=value)
        except TooLarge as error:
            if len(ops) == 1:
                return [error]
            return (yield from _update_in_turn(key, ops, ttl_ms))
        if done:
            return results
        conflicts += 1
        yield Backoff(conflicts)


def _update_in_turn(key: str, ops: Ops, ttl_ms: int | None) -> Calls[list[Any]]:
    """For appends that are too large together: those that fit still succeed."""
    results: list[Any] = []
    for op in ops:
        try:
            results += yield from update(key, [op], ttl_ms)
        except Error as error:
            results.append(error)
    return results


def _apply_updates(value: bytes | None, ops: Ops) -> tuple[bytes | None, list[Any]]:
    """Compute appends and increments. Return the final value, and the result or the error of each."""
    results: list[Any] = []
    for op in ops:
        try:
            if op[0] == wire.OP_APPEND:
                value = (value or b"") + op[2]
                results.append(value)
            else:
                value = _added(value, op[2])
                results.append(int(value))
        except InvalidInput as error:
            results.append(error)
    return value, results


def _list_page(prefix: str, after: str | None, limit: int) -> Calls[list[Any]]:
    op = (wire.OP_LIST, prefix, after, limit)
    answer = yield Request(m.TXN, m.TxnRequest(success=[_request_op(op)]), READ)
    page: list[Any] = _result(op, answer.responses[0], 0)
    return page


def list_keys(prefix: str, after: str | None, limit: int | None, serializable: bool) -> Calls[dict[str, bytes]]:
    _, pairs = yield from list_pairs(prefix, after, limit, serializable)
    return {key: pair.value for key, pair in pairs.items()}


def list_pairs(prefix: str, after: str | None, limit: int | None, serializable: bool) -> Calls[Pairs]:
    """List the keys at one revision, in pages of about PAGE_BYTES."""
    while True:
        try:
            return (yield from _list_once(prefix, after, limit, serializable))
        except Compacted:  # that revision is gone, or this node does not have it yet: begin again with the present one
            pass


def _range_after(prefix: str, after: str | None) -> tuple[bytes, bytes]:
    """Return etcd's range of the keys that have a prefix and sort after `after`."""
    first, end = prefix_range(prefix)
    if after is not None:
        first = max(first, after.encode() + b"\0")
    return first, end


def _list_once(prefix: str, after: str | None, limit: int | None, serializable: bool) -> Calls[Pairs]:
    first, end = _range_after(prefix, after)
    pairs: dict[str, Any] = {}
    page_keys = PAGE_KEYS
    at = 0  # the revision of the first page, at which the others are read
    while len(pairs) != limit:
        wanted = page_keys if limit is None else min(page_keys, limit - len(pairs))
        message = m.RangeRequest(key=first, range_end=end, limit=wanted, revision=at, serializable=serializable)
        answer = yield _range(message)
        pairs.update((key_text(pair.key), pair) for pair in answer.kvs)
        at = at or answer.header.revision
        if not answer.more:
            break
        first = answer.kvs[-1].key + b"\0"
        size = sum(len(pair.key) + len(pair.value) for pair in answer.kvs) // len(answer.kvs) + 1
        page_keys = max(1, min(PAGE_KEYS_MAX, PAGE_BYTES // size))
    return at, pairs


# -- leases -----------------------------------------------------------------------------------------------------------
def _whole_seconds(ttl_ms: int) -> Calls[int]:
    """Convert a ttl to seconds.

    Raises:
        NotSupported: The ttl is no whole number of seconds, and may not be rounded up.
    """
    seconds, rest = divmod(ttl_ms, 1000)
    if not rest:
        return seconds
    if not (yield LongerTtl()):
        raise NotSupported(f"etcd counts whole seconds: ask for a ttl of {seconds + 1} instead of {ttl_ms / 1000:g}")
    return seconds + 1


def _grant_key_lease(key: str, ttl_ms: int) -> Calls[int]:
    return grant(key_leases.new_key_lease(encoded(key)), ttl_ms)


def grant_at_least(key: str, seconds: int) -> Calls[int]:
    """Grant a lease for the ttl of one key, and accept that etcd lengthens a short one."""
    lease = key_leases.new_key_lease(encoded(key))
    with suppress(LeaseExists):
        yield Request(m.GRANT, m.LeaseGrantRequest(ID=lease, TTL=seconds), REPEATABLE)
    return lease


def grant(lease: int, ttl_ms: int) -> Calls[int]:
    """Grant a lease and return its id.

    Raises:
        NotSupported: If etcd would keep it longer than requested, and the ttl may not be rounded up.
    """
    seconds = yield from _whole_seconds(ttl_ms)
    try:
        answer = yield Request(m.GRANT, m.LeaseGrantRequest(ID=lease, TTL=seconds), REPEATABLE)
        granted = answer.TTL
    except LeaseExists:
        answer = yield Request(m.TIME_TO_LIVE, m.LeaseTimeToLiveRequest(ID=lease), READ)
        granted = answer.grantedTTL
    # etcd's shortest lease is one and a half election timeouts, rounded up (MinLeaseTTL).
    if granted > seconds and not (yield LongerTtl()):
        yield from revoke(lease)
        raise NotSupported(
            f"this etcd keeps leases for at least {granted} s: ask for a ttl from {granted} on instead of {seconds}"
        )
    return lease


def revoke(lease: int) -> Calls[bool]:
    """Revoke a lease, and return whether it still existed."""
    try:
        yield Request(m.REVOKE, m.LeaseRevokeRequest(ID=lease), REPEATABLE)
    except LeaseExpired:
        return False
    except LeaseGone:
        pass
    return True


def _read_pair(key: str) -> Calls[Any]:
    """Return etcd's record of a key; a missing key has an empty one, with `mod_revision` 0."""
    answer = yield _range(m.RangeRequest(key=encoded(key)))
    if not answer.kvs:
        return m.KeyValue()
    return answer.kvs[0]


def _put_if_unchanged(key: str, revision: int, **put: Any) -> Calls[bool]:
    change = m.RequestOp(request_put=m.PutRequest(key=encoded(key), **put))
    answer = yield from _change(m.TXN, m.TxnRequest(compare=[compare(key, revision)], success=[change]))
    return bool(answer.succeeded)


def _put_with_new_ttl(key: str, revision: int, ttl_ms: int, **put: Any) -> Calls[bool]:
    """Put a key with a new lease, if it still has `revision`. Otherwise revoke the lease and return False.

    The lease is granted for this one attempt, so that no wait before the write shortens the ttl.
    """
    lease = yield from _grant_key_lease(key, ttl_ms)
    if (yield from _with_new_leases([lease], _put_if_unchanged(key, revision, lease=lease, **put))):
        return True
    yield Unused([lease])
    return False


def ttl(key: str) -> Calls[float | None]:
    """Return the seconds that a key has left, which etcd rounds down."""
    lease = (yield from _read_pair(key)).lease
    while lease:
        answer = yield Request(m.TIME_TO_LIVE, m.LeaseTimeToLiveRequest(ID=lease), READ)
        asked = lease
        lease = (yield from _read_pair(key)).lease  # the key may have got another lease meanwhile
        if lease == asked:
            return float(max(0, answer.TTL))
    return None


def _renew(key: str, ttl_ms: int | None) -> Calls[bool]:
    """Restart a ttl with a keep-alive. A different ttl needs a put, because a lease's ttl is fixed."""
    seconds = None if ttl_ms is None else (yield from _whole_seconds(ttl_ms))
    conflicts = 0
    while True:
        pair = yield from _read_pair(key)
        if not pair.mod_revision:
            return False
        if pair.lease and not key_leases.is_key_lease(pair.lease):
            raise InvalidInput(f"{key!r} belongs to a lease, and ends with it; to give it a ttl, put it with one")
        if not pair.lease and ttl_ms is None:
            raise InvalidInput(f"{key!r} has no ttl to start again; give it one: renew(key, ttl)")
        is_same = ttl_ms is None
        if pair.lease and not is_same:
            answer = yield Request(m.TIME_TO_LIVE, m.LeaseTimeToLiveRequest(ID=pair.lease), READ)
            is_same = answer.grantedTTL == seconds
        if ttl_ms is None or is_same:
            answer = yield Request(m.KEEP_ALIVE, m.LeaseKeepAliveRequest(ID=pair.lease), REPEATABLE)
            if answer.TTL > 0:
                return True
        elif (yield from _put_with_new_ttl(key, pair.mod_revision, ttl_ms, ignore_value=True)):
            return True
        conflicts += 1
        yield Backoff(conflicts)


# -- several operations -----------------------------------------------------------------------------------------------
def compare(key: str, operand: bytes | int | None) -> Any:
    """Build a comparison with a value (bytes), a revision (int), or a missing key (None or 0)."""
    if isinstance(operand, bytes):
        return m.Compare(key=encoded(key), target=m.COMPARE_VALUE, result=m.COMPARE_EQUAL, value=operand)
    return m.Compare(key=encoded(key), target=m.COMPARE_MOD, result=m.COMPARE_EQUAL, mod_revision=operand or 0)


def _request_op(op: Op) -> Any:
    """Translate a plain operation into a part of a transaction."""
    if op[0] == wire.OP_LIST:
        first, end = _range_after(op[1], op[2])
        return m.RequestOp(request_range=m.RangeRequest(key=first, range_end=end, limit=op[3]))
    if op[0] in _RANGES:
        first, end = prefix_range(op[1])
        if op[0] == wire.OP_COUNT:
            return m.RequestOp(request_range=m.RangeRequest(key=first, range_end=end, count_only=True))
        return m.RequestOp(request_delete_range=m.DeleteRangeRequest(key=first, range_end=end))
    key = encoded(op[1])
    if op[0] in _READS:
        return m.RequestOp(request_range=m.RangeRequest(key=key))
    if op[0] == wire.OP_DELETE:
        return m.RequestOp(request_delete_range=m.DeleteRangeRequest(key=key))
    lease = op[3] if op[0] == wire.OP_PUT_LEASE else 0
    return m.RequestOp(request_put=m.PutRequest(key=key, value=op[2], lease=lease))


def _result(op: Op, answer: Any, at: int) -> Any:
    """Translate the result of a plain operation. `at` is the revision of its transaction."""
    if op[0] == wire.OP_DELETE:
        return bool(answer.response_delete_range.deleted)
    if op[0] == wire.OP_DELETE_PREFIX:
        return answer.response_delete_range.deleted
    if op[0] == wire.OP_COUNT:
        return answer.response_range.count
    if op[0] not in _READS:
        return at
    pairs = answer.response_range.kvs
    if op[0] == wire.OP_LIST:
        keys_and_values = []
        for pair in pairs:
            keys_and_values += [key_text(pair.key), pair.value]
        return [keys_and_values, answer.response_range.more]
    if op[0] == wire.OP_GET:
        return _value_in(pairs)
    return _revision_and_value_in(pairs)


def _are_plain(ops: Ops) -> bool:
    """Return whether etcd accepts the operations in one transaction: no updates, and no key written twice."""
    prefixes = tuple(op[1] for op in ops if op[0] == wire.OP_DELETE_PREFIX)
    others = [op for op in ops if op[0] != wire.OP_DELETE_PREFIX]
    written = [op[1] for op in others if op[0] not in _READS]
    is_repeated = len(set(written)) < len(written) or any(key.startswith(prefixes) for key in written)
    return all(op[0] in _PLAIN for op in others) and not is_repeated


def pipeline(ops: Ops) -> Calls[list[Any]]:
    """Run operations in order, and return their results. An operation's error takes its result's place."""
    results: list[Any] = []
    changed = False
    for run in _runs(ops):
        try:
            results += yield from _run(run)
        except (NoQuorum, Busy, Timeout, LimitReached, TooLarge) as error:
            if changed:
                raise Unknown(f"the first {len(results)} operations were applied, the others not: {error}") from error
            raise
        changed = changed or any(op[0] not in _READS for op in run)
    return results


def _runs(ops: Iterable[Op]) -> Generator[Ops]:
    """Split operations into runs that each fit into one etcd transaction."""
    run: Ops = []
    written: set[str] = set()
    size_bytes = 0
    for op in ops:
        size = OP_BYTES
        if op[0] in (wire.OP_PUT, wire.OP_PUT_LEASE):
            size += len(op[1]) + len(op[2])
        again = op[0] not in _READS and op[1] in written
        full = again or len(run) == OPS_MAX or size_bytes + size > RUN_BYTES
        if run and (full or op[0] not in _PLAIN or run[0][0] not in _PLAIN):
            yield run
            run = []
            written = set()
            size_bytes = 0
        run.append(op)
        size_bytes += size
        if op[0] not in _READS:
            written.add(op[1])
    if run:
        yield run


def _run(ops: Ops) -> Calls[list[Any]]:
    """Send one run of a pipeline. If etcd refuses it, send its halves, until the refused operation is alone."""
    try:
        if len(ops) == 1:
            return [(yield from execute(ops[0]))]
        reads = all(op[0] in _READS for op in ops)
        message = m.TxnRequest(success=[_request_op(op) for op in ops])
        answer = (yield Request(m.TXN, message, READ)) if reads else (yield from _change(m.TXN, message))
    except (LeaseExpired, InvalidInput, NotSupported) as error:  # refused as a whole: find out which one it was
        if len(ops) == 1:
            return [error]
        half = len(ops) // 2
        return (yield from _run(ops[:half])) + (yield from _run(ops[half:]))
    return [_result(op, each, answer.header.revision) for op, each in zip(ops, answer.responses, strict=True)]


def transaction(blob: bytes) -> Calls[list[Any]]:
    """Run a `wire.OP_TRANSACT`, and return [whether all comparisons held, results]."""
    comparisons, ops, otherwise = wire.decode(blob)
    if any(op[0] in (wire.OP_RENEW, wire.OP_INCREMENT_TTL) for op in [*ops, *otherwise]):
        raise NotSupported("etcd has no `renew` and no `increment(ttl=…)` in a transaction: use `put(ttl=…)` there")
    leases: list[int] = []

    def grant_and_transact() -> Calls[list[Any]]:
        for branch in (ops, otherwise):
            for place, op in enumerate(branch):
                if op[0] == wire.OP_PUT_TTL:
                    leases.append((yield from _grant_key_lease(op[1], op[3])))
                    branch[place] = [wire.OP_PUT_LEASE, op[1], op[2], leases[-1]]
        if _are_plain(ops) and _are_plain(otherwise):
            return (yield from _transact(comparisons, ops, otherwise))
        return (yield from _transact_computed(comparisons, ops, otherwise))

    succeeded, results = yield from _with_new_leases(leases, grant_and_transact())
    if leases:
        attached = _attached_leases(ops if succeeded else otherwise)
        yield Unused([lease for lease in leases if lease not in attached])
    return [succeeded, results]


def _attached_leases(ops: Ops) -> set[int]:
    """Return the leases that the puts among these operations have attached, and no later operation has detached."""
    last_writes = {op[1]: op for op in ops if op[0] in (wire.OP_PUT, wire.OP_PUT_LEASE, wire.OP_DELETE)}
    return {op[3] for op in last_writes.values() if op[0] == wire.OP_PUT_LEASE}


def _transact(comparisons: list[Any], ops: Ops, otherwise: Ops) -> Calls[list[Any]]:
    message = m.TxnRequest(
        compare=[compare(key, operand) for key, operand in comparisons],
        success=[_request_op(op) for op in ops],
        failure=[_request_op(op) for op in otherwise],
    )
    reads = all(op[0] in _READS for op in [*ops, *otherwise])
    answer = (yield Request(m.TXN, message, READ)) if reads else (yield from _change(m.TXN, message))
    applied = ops if answer.succeeded else otherwise
    at = answer.header.revision
    return [answer.succeeded, [_result(op, each, at) for op, each in zip(applied, answer.responses, strict=True)]]


class _Entry(NamedTuple):
    """A key while a transaction is computed. `revision` None: that of this transaction."""

    value: bytes | None
    revision: int | None
    lease: int | None = None
    """None: as it was."""


def _transact_computed(comparisons: list[Any], ops: Ops, otherwise: Ops) -> Calls[list[Any]]:
    """Read the keys, compute the transaction, and write if none of them has changed. Otherwise retry."""
    if any(op[0] in _RANGES for op in [*ops, *otherwise]):
        raise NotSupported(
            "etcd cannot have `list`, `count` or `delete_prefix` in a transaction that appends, increments or writes a "
            "key twice: read the keys first, compare their revisions, and write each key once"
        )
    keys = list(dict.fromkeys([key for key, _ in comparisons] + [op[1] for op in [*ops, *otherwise]]))
    if len(keys) > OPS_MAX:
        raise TooLarge(f"etcd: a transaction with `append` or `increment` in it has at most {OPS_MAX} keys")
    conflicts = 0
    while True:
        message = m.TxnRequest(success=[_request_op((wire.OP_GET_META, key)) for key in keys])
        answer = yield Request(m.TXN, message, READ)
        seen: dict[str, _Entry] = {}
        for key, each in zip(keys, answer.responses, strict=True):
            mod_revision, value = _result((wire.OP_GET_META, key), each, 0)
            seen[key] = _Entry(value, mod_revision)
        succeeded = all(_holds(seen[key], operand) for key, operand in comparisons)
        entries = dict(seen)
        results = [_compute(entries, op) for op in (ops if succeeded else otherwise)]
        changes = [_write(key, entry, seen[key]) for key, entry in entries.items() if entry.revision is None]
        at = answer.header.revision
        if changes:
            guards = [compare(key, seen[key].revision) for key in keys]
            answer = yield from _change(m.TXN, m.TxnRequest(compare=guards, success=changes))
            if not answer.succeeded:
                conflicts += 1
                yield Backoff(conflicts)
                continue
            at = answer.header.revision
        return [succeeded, [_stamped(result, at) for result in results]]


def _holds(entry: _Entry, operand: bytes | int | None) -> bool:
    return entry.revision == operand if isinstance(operand, int) else entry.value == operand


_THIS: Final = object()
"""Stands for the revision of a transaction that is still computed."""


def _compute(entries: dict[str, _Entry], op: Op) -> Any:
    """Apply an operation to what was read.

    Returns:
        Its result.

    Raises:
        InvalidInput: An increment meets a value that is no counter, or its sum is out of range.
    """
    code, key = op[0], op[1]
    entry = entries[key]
    if code == wire.OP_GET:
        return entry.value
    if code == wire.OP_GET_META:
        if entry.revision is None and entry.value is not None:
            return [_THIS, entry.value]
        return [entry.revision or 0, entry.value]
    if code == wire.OP_DELETE:
        if entry.value is not None:
            entries[key] = _Entry(None, None, 0)
        return entry.value is not None
    if code in (wire.OP_PUT, wire.OP_PUT_LEASE):
        entries[key] = _Entry(op[2], None, op[3] if code == wire.OP_PUT_LEASE else 0)
        return _THIS
    if code == wire.OP_APPEND:
        new = (entry.value or b"") + op[2]
        entries[key] = _Entry(new, None, entry.lease)
        return new
    if code != wire.OP_INCREMENT:
        raise NotSupported(f"etcd has no operation {TABLE[code].name!r} in a transaction; call it outside of one")
    new = _added(entry.value, op[2])
    entries[key] = _Entry(new, None, entry.lease)
    return int(new)


def _write(key: str, entry: _Entry, before: _Entry) -> Any:
    """Return the part of a transaction that stores a computed entry."""
    if entry.value is None:
        return _request_op((wire.OP_DELETE, key))
    keeps = entry.lease is None and before.value is not None
    put = m.PutRequest(key=encoded(key), value=entry.value, lease=entry.lease or 0, ignore_lease=keeps)
    return m.RequestOp(request_put=put)


def _stamped(result: Any, at: int) -> Any:
    """Replace _THIS in a computed result by the revision that the transaction got."""
    if result is _THIS:
        return at
    if type(result) is list and result[0] is _THIS:
        return [at, result[1]]
    return result


_SINGLE: Final[dict[int, Callable[..., Calls[Any]]]] = {
    wire.OP_PUT: _put,
    wire.OP_PUT_LEASE: _put,
    wire.OP_PUT_TTL: _put_ttl,
    wire.OP_GET: get,
    wire.OP_GET_META: get_meta,
    wire.OP_DELETE: _delete,
    wire.OP_CAS: _cas,
    wire.OP_APPEND: partial(_update_one, wire.OP_APPEND),
    wire.OP_INCREMENT: partial(_update_one, wire.OP_INCREMENT),
    wire.OP_INCREMENT_TTL: partial(_update_one, wire.OP_INCREMENT_TTL),
    wire.OP_RENEW: _renew,
    wire.OP_COUNT: count,
    wire.OP_DELETE_PREFIX: _delete_prefix,
    wire.OP_LIST: _list_page,
    wire.OP_GRANT: grant,
    wire.OP_REVOKE: revoke,
    wire.OP_TRANSACT: transaction,
}
