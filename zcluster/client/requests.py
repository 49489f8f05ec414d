"""A client's requests, from what a caller writes to the attempts without an answer. PURE: no clock, no sockets.

    put("k", b"v") --OperationBuilder--> operation --add--> RequestQueue --take--> Batch: what one frame carries
                                                               ^                     |
                                                               +------ put_back -----+  it was certainly not applied
                                                                                     | start
                                                                                     v
                             attempts, by request number <--Attempts.begin-- InFlightRequest

Everything that can be refused without asking the cluster is refused here, with the cluster's own limits. A `Batch` is
either single operations of many callers, each with a result of its own, or the operations of one caller (a
*pipeline*), which has one result: the list.

Does not live here: when something is sent, to whom, and what an answer means (`session`).
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection
from typing import TYPE_CHECKING, Any, Final, Literal, NamedTuple

from zcluster import wire
from zcluster.config import Settings
from zcluster.errors import Busy, Error, InvalidInput, LeaseExpired, TooLarge, WrongType
from zcluster.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.wire import BOUND_MS_MAX, COUNTER_MAX, LIST_COUNT_MAX, TTL_MS_MAX, TTL_MS_MIN

if TYPE_CHECKING:
    from zcluster.client.kv.lease import HeldLease

Op = list[Any] | tuple[Any, ...]
Ops = list[Op]

OP_BYTES: Final = 16
"""What an operation takes in a frame besides its key and values, about."""
TIMEOUT_S_MAX: Final = 1e9

QUEUE_OPS_MAX: Final = 500_000
QUEUE_BYTES_MAX: Final = 512 << 20
GONE: Final = object()
"""Takes the place of a token whose caller was already told."""

ATTEMPTS_MAX: Final = 16
"""Unanswered attempts remembered of one request; the oldest is forgotten, and counts as unanswered for ever."""
SILENCE_NS: Final = 250 * MS
SILENCE_NS_MAX: Final = 2_000 * MS
PAUSE_NS: Final = 10 * MS
PAUSE_NS_MAX: Final = 320 * MS
PINNED_TRIES: Final = 4
"""A read for one particular replica goes to any other after so many attempts."""


# -- consistency and time ---------------------------------------------------------------------------------------------
class Bounded:
    """A consistency: what is read was true at most `ms` milliseconds ago. Made by `bounded`."""

    __slots__ = ("ms",)

    def __init__(self, ms: int) -> None:
        self.ms = ms

    def __repr__(self) -> str:
        return f"bounded(ms={self.ms})"


class AtReplica(NamedTuple):
    """In place of a consistency: whatever this replica has. For the later pages of a listing."""

    replica: ReplicaId


class ScanLost(Error):
    """The replica does not have a listing's revision. Callers never see this: the listing starts again."""


Strong = Literal["linearizable", "lease"]
"""Consistencies whose reads see all that was acknowledged before they began."""
Consistency = Strong | Literal["eventual"] | Bounded
_CODES: Final = {"linearizable": wire.LINEARIZABLE, "lease": wire.LEASE, "eventual": wire.EVENTUAL}


def bounded(ms: int = 50) -> Bounded:
    """Consistency for reads that may be old, but at most `ms` milliseconds (1 to a day). Any node may answer.

    >>> bounded(ms=20)
    bounded(ms=20)
    """
    if type(ms) is not int or not 1 <= ms <= BOUND_MS_MAX:
        raise InvalidInput(f"bounded(ms): a whole number from 1 to {BOUND_MS_MAX}, not {ms!r}")
    return Bounded(ms)


def consistency_code(consistency: Consistency | AtReplica) -> tuple[int, int]:
    """(code, bound in ms) for the wire. An eventual read has no bound, and may name a replica in its place.

    Raises: InvalidInput.
    """
    if type(consistency) is Bounded:
        return wire.BOUNDED, consistency.ms
    code = _CODES.get(consistency) if isinstance(consistency, str) else None
    if code is None:
        if type(consistency) is AtReplica:
            return wire.EVENTUAL, consistency.replica
        raise InvalidInput(
            f'consistency {consistency!r}: use "linearizable", "lease", "eventual" or zcluster.bounded(ms=...)'
        )
    return code, 0


def timeout_ns(timeout: float) -> Nanoseconds:
    """Seconds to nanoseconds. Raises: InvalidInput."""
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout > 0:
        raise InvalidInput(f"timeout: seconds, a number above 0, not {timeout!r}")
    return math.ceil(min(timeout, TIMEOUT_S_MAX) * 1e9)


def ttl_ms(ttl: float) -> int:
    """Seconds to milliseconds, rounded up. Raises: InvalidInput."""
    if isinstance(ttl, bool) or not isinstance(ttl, int | float) or not TTL_MS_MIN <= ttl * 1000 <= TTL_MS_MAX:
        raise InvalidInput(f"ttl: seconds, from {TTL_MS_MIN / 1000:g} to {TTL_MS_MAX // 1000} (30 days), not {ttl!r}")
    return math.ceil(ttl * 1000)


def checked_revision(revision: Any) -> int:
    """Raises: InvalidInput."""
    if type(revision) is not int or not 0 <= revision < 1 << 63:
        raise InvalidInput(f"a revision is a whole number from 0 on, not {revision!r}")
    return revision


def checked_range(prefix: Any, after: Any, limit: Any) -> tuple[str, str | None, int | None]:
    """The arguments of a listing. Raises: WrongType, InvalidInput."""
    if limit is not None:
        if isinstance(limit, bool) or not isinstance(limit, int):
            raise WrongType(f"limit must be a whole number or None, not {type(limit).__name__}")
        if limit < 0:
            raise InvalidInput(f"limit: a number of keys from 0 on, or None for all, not {limit}")
        limit = min(int(limit), COUNTER_MAX)
    return text(prefix, "a prefix"), None if after is None else text(after, "after"), limit


# -- operations -------------------------------------------------------------------------------------------------------
class Versioned(NamedTuple):
    """What a key holds, and which revision of the store made it: None and 0, if there is no such key."""

    value: bytes | None
    revision: int


def versioned(answer: list[Any]) -> Versioned:
    """Of OP_GET_META."""
    revision, value = answer
    return Versioned(value, revision)


class OperationBuilder:
    """Checks keys and values against a cluster's settings, and makes operations of them."""

    def __init__(self, settings: Settings) -> None:
        self._key_bytes_max = settings.key_bytes_max
        self._short_key = settings.key_bytes_max // 4  # a character has at most four bytes
        self._value_bytes_max = settings.value_bytes_max
        self.transaction_ops_max = settings.transaction_ops_max

    def key(self, key: Any) -> str:
        """`key` as plain str. Raises: WrongType, InvalidInput, TooLarge."""
        if type(key) is str and len(key) <= self._short_key and key.isascii():
            return key
        plain = text(key, "a key")
        size_bytes = len(plain.encode())
        if size_bytes > self._key_bytes_max:
            raise TooLarge(f"the key has {size_bytes} bytes; key_bytes_max is {self._key_bytes_max}")
        return plain

    def value(self, value: Any, what: str = "a value") -> bytes:
        """`value` as plain bytes. Raises: WrongType, TooLarge."""
        if type(value) is not bytes:
            if not isinstance(value, bytes):
                raise WrongType(f"{what} must be bytes, not {type(value).__name__}")
            value = bytes(value)
        if len(value) > self._value_bytes_max:
            raise TooLarge(f"{what} has {len(value)} bytes; value_bytes_max is {self._value_bytes_max}")
        plain: bytes = value
        return plain

    # Each returns (operation, its size on the wire in bytes, about). The most frequent ones spare themselves calls.
    def put(self, key: str, value: bytes) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        if type(value) is not bytes or len(value) > self._value_bytes_max:
            value = self.value(value)
        return (wire.OP_PUT, key, value), len(key) + len(value) + OP_BYTES

    def put_expiring(
        self, key: str, value: bytes, ttl: float | None, lease: HeldLease | None, asked: Collection[HeldLease] = ()
    ) -> tuple[Op, int]:
        """A `put` whose key goes by itself: after `ttl` seconds, or with the lease. Raises also: LeaseExpired.

        asked: leases that the cluster will have granted by then.
        """
        key, value = self.key(key), self.value(value)
        size_bytes = len(key) + len(value) + 2 * OP_BYTES
        if lease is None:
            assert ttl is not None
            return (wire.OP_PUT_TTL, key, value, ttl_ms(ttl)), size_bytes
        if ttl is not None:
            raise InvalidInput("put: a ttl or a lease, not both: a lease has a ttl of its own")
        return (wire.OP_PUT_LEASE, key, value, lease.id if lease in asked else held_id(lease)), size_bytes

    def get(self, key: str) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        return (wire.OP_GET, key), len(key) + OP_BYTES

    def get_meta(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_GET_META, key), len(key) + OP_BYTES

    def delete(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_DELETE, key), len(key) + OP_BYTES

    def cas(self, key: str, expected: bytes | None, new: bytes | None) -> tuple[Op, int]:
        key = self.key(key)
        expected = None if expected is None else self.value(expected, "the expected value")
        new = None if new is None else self.value(new, "the new value")
        return (wire.OP_CAS, key, expected, new), len(key) + len(expected or b"") + len(new or b"") + OP_BYTES

    def append(self, key: str, data: bytes) -> tuple[Op, int]:
        key, data = self.key(key), self.value(data, "what is appended")
        return (wire.OP_APPEND, key, data), len(key) + len(data) + OP_BYTES

    def increment(self, key: str, by: int, ttl: float | None = None) -> tuple[Op, int]:
        if type(key) is not str or len(key) > self._short_key or not key.isascii():
            key = self.key(key)
        if type(by) is not int:
            if isinstance(by, bool) or not isinstance(by, int):
                raise WrongType(f"by must be a whole number, not {type(by).__name__}")
            by = int(by)
        if abs(by) > COUNTER_MAX:
            raise InvalidInput(f"by: {by} is too far from 0; at most {COUNTER_MAX}")
        if ttl is not None:
            return (wire.OP_INCREMENT_TTL, key, by, ttl_ms(ttl)), len(key) + 2 * OP_BYTES
        return (wire.OP_INCREMENT, key, by), len(key) + OP_BYTES

    def ttl(self, key: str) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_TTL, key), len(key) + OP_BYTES

    def renew(self, key: str, ttl: float | None) -> tuple[Op, int]:
        key = self.key(key)
        return (wire.OP_RENEW, key, None if ttl is None else ttl_ms(ttl)), len(key) + OP_BYTES

    def count(self, prefix: str) -> tuple[Op, int]:
        prefix = text(prefix, "a prefix")
        return (wire.OP_COUNT, prefix), len(prefix) + OP_BYTES

    def delete_prefix(self, prefix: str) -> tuple[Op, int]:
        prefix = text(prefix, "a prefix")
        return (wire.OP_DELETE_PREFIX, prefix), len(prefix) + OP_BYTES


def held_id(lease: Any) -> int:
    """Raises: WrongType, LeaseExpired."""
    from zcluster.client.kv.lease import HeldLease

    if not isinstance(lease, HeldLease):
        raise WrongType(f"lease must be what client.lease() has given, not {type(lease).__name__}")
    if not lease.valid_until:
        raise InvalidInput("this lease was not granted yet: `await` it, or use it with `async with`")
    if not lease.alive:
        raise LeaseExpired(f"this lease of {lease.ttl:g} s is over; take a new one with client.lease()")
    return lease.id


def text(value: Any, what: str) -> str:
    """`value` as plain str that UTF-8 can hold. Raises: WrongType, InvalidInput."""
    if not isinstance(value, str):
        raise WrongType(f"{what} must be str, not {type(value).__name__}")
    plain = str.__str__(value)
    try:
        plain.encode()
    except UnicodeEncodeError:
        raise InvalidInput(f"{what} holds lone surrogates, which no UTF-8 text can: {plain!r}") from None
    return plain


def only_reads(ops: Ops) -> bool:
    """Whether a pipeline needs no place in the log."""
    return all(op[0] in (wire.OP_GET, wire.OP_GET_META, wire.OP_LIST, wire.OP_COUNT) for op in ops)


def version_needed(op: Op) -> int:
    """The cluster version that an operation needs; for a transaction, with all of its parts."""
    if op[0] != wire.OP_TRANSACT:
        return wire.SINCE.get(op[0], 1)
    _, first, second = wire.decode(op[1])
    codes = [wire.OP_SCAN if code == wire.OP_LIST else code for code, *_ in first + second]  # which came together
    return max(wire.SINCE.get(code, 1) for code in (wire.OP_TRANSACT, *codes))


def only_result(values: list[Any]) -> Any:
    """The result of a pipeline of one operation. Raises: its error."""
    if isinstance(values[0], Exception):
        raise values[0]
    return values[0]


def lists_and_writes(ops: Ops) -> bool:
    """Whether a pipeline puts a listing into the log. Nodes of the first two cluster versions may end at one."""
    return any(op[0] == wire.OP_LIST for op in ops) and not only_reads(ops)


def must_ask(ops: Ops, learned: bool | None) -> bool:
    """Whether a pipeline, which cannot be tried again, waits for the word that the cluster knows later operations.

    learned: what it said to that before; None: nobody has asked.
    """
    if learned:
        return False
    return lists_and_writes(ops) or (learned is None and any(op[0] in wire.SINCE for op in ops))


def list_page(prefix: str, after: str | None, limit: int | None = None) -> Op:
    """One page of a listing; the cluster cuts it at about 1 MiB."""
    return (wire.OP_LIST, prefix, after, LIST_COUNT_MAX if limit is None else max(1, min(limit, LIST_COUNT_MAX)))


def take_page(found: dict[str, bytes], page: list[Any]) -> str | None:
    """Add a page [[key, value, ...], more] to `found`. Returns: the key to go on after, None at the end."""
    pairs, more = page
    found.update(zip(pairs[::2], pairs[1::2], strict=True))
    return pairs[-2] if more and pairs else None


# -- what goes into a frame, and is on its way ------------------------------------------------------------------------
class Batch:
    """What one frame carries. The lists are parallel, except that a pipeline has many ops and one token."""

    __slots__ = ("deadlines", "first_deadline", "ops", "pipeline", "sizes", "tokens")

    def __init__(
        self, ops: Ops, tokens: list[Any], deadlines: list[Nanoseconds], sizes: list[int], pipeline: bool
    ) -> None:
        self.ops = ops
        self.tokens = tokens
        self.deadlines = deadlines
        self.sizes = sizes
        self.pipeline = pipeline
        self.first_deadline = min(deadlines)

    def expire(self, now: Nanoseconds) -> list[Any]:
        """Tokens whose deadline has passed; they are GONE afterwards."""
        expired: list[Any] = []
        rest = NEVER
        for i, deadline in enumerate(self.deadlines):
            if self.tokens[i] is GONE:
                continue
            if deadline <= now:
                expired.append(self.tokens[i])
                self.tokens[i] = GONE
            elif deadline < rest:
                rest = deadline
        self.first_deadline = rest
        return expired

    def only(self, places: list[int]) -> Batch:
        """A batch of some of its single operations."""
        assert not self.pipeline
        return Batch(
            [self.ops[i] for i in places],
            [self.tokens[i] for i in places],
            [self.deadlines[i] for i in places],
            [self.sizes[i] for i in places],
            pipeline=False,
        )

    def waiting(self) -> list[Any]:
        """Tokens that still want a result."""
        return [token for token in self.tokens if token is not GONE]


class InFlightRequest:
    """A request under way. `body` never changes: every attempt sends the same bytes.

    Attributes:
        batch: what it carries; None: it registers a session.
        queue: where its batch was taken from; None: from nowhere.
        attempts: request number -> replica it went to, for attempts without an answer.
        forgotten: an attempt was dropped from `attempts`; it may have been applied.
        pinned: the only replica that can answer it, as long as that seems to be there; else NO_REPLICA.
        retry_at: when the next attempt is due.
        tried: (leader, term) it was last sent under.
    """

    __slots__ = (
        "_refusals",
        "_tries",
        "attempts",
        "batch",
        "body",
        "forgotten",
        "frame_id",
        "kind",
        "pinned",
        "queue",
        "retry_at",
        "session",
        "to_leader",
        "tried",
    )

    def __init__(
        self, kind: int, body: bytes, batch: Batch | None, queue: RequestQueue | None, to_leader: bool
    ) -> None:
        self.kind = kind
        self.body = body
        self.batch = batch
        self.queue = queue
        self.to_leader = to_leader
        self.pinned: ReplicaId = NO_REPLICA
        self.session = 0
        self.frame_id = 0
        self.attempts: dict[int, ReplicaId] = {}
        self.forgotten = False
        self.retry_at: Nanoseconds = 0
        self.tried: tuple[ReplicaId, int] = (0, 0)
        self._tries = 0  # sent so often without an answer; makes the pauses longer
        self._refusals = 0  # answered "not now" so often; likewise

    @property
    def maybe_applied(self) -> bool:
        """Whether an attempt may have been applied, or still may be. Not so if each was answered with a refusal."""
        return bool(self.attempts) or self.forgotten

    # -- when the next attempt is due, later each time ----------------------------------------------------------------
    def sent(self, now: Nanoseconds) -> None:
        self.retry_at = now + min(SILENCE_NS << min(self._tries, 8), SILENCE_NS_MAX)
        self._tries += 1
        if self._tries >= PINNED_TRIES:
            self.pinned = NO_REPLICA

    def refused(self, now: Nanoseconds) -> None:
        """Not now, said a node: what the silence was before does not count any more."""
        self.retry_at = now + min(PAUSE_NS << min(self._refusals, 8), PAUSE_NS_MAX)
        self._refusals += 1
        if self._refusals >= PINNED_TRIES:
            self.pinned = NO_REPLICA
        self._tries = 0

    def nobody_to_ask(self, now: Nanoseconds) -> None:
        self.retry_at = now + PAUSE_NS_MAX

    def reset_backoff(self) -> None:
        """Somebody else is asked now, who has kept nobody waiting."""
        self._tries = self._refusals = 0


class Attempts:
    """All attempts without an answer, by their request numbers, which rise and are never used again.

    An answer names its request number. A request that was dropped is found by none of its numbers any more.
    """

    __slots__ = ("_number", "_requests")

    def __init__(self) -> None:
        self._requests: dict[int, InFlightRequest] = {}
        self._number = 0

    def __len__(self) -> int:
        return len(self._requests)

    def begin(self, request: InFlightRequest, replica: ReplicaId) -> int:
        """Another attempt of `request` goes to `replica`. Returns: its number."""
        self._number += 1
        if len(request.attempts) >= ATTEMPTS_MAX:
            oldest = next(iter(request.attempts))
            del request.attempts[oldest], self._requests[oldest]
            request.forgotten = True
        request.attempts[self._number] = replica
        self._requests[self._number] = request
        return self._number

    def find(self, number: int, replica: ReplicaId) -> InFlightRequest | None:
        """What `replica` was asked for under this number, if it has not answered."""
        request = self._requests.get(number)
        return request if request is not None and request.attempts.get(number) == replica else None

    def end(self, number: int) -> None:
        """It was answered, or did not leave."""
        del self._requests.pop(number).attempts[number]

    def drop(self, request: InFlightRequest) -> None:
        for number in request.attempts:
            del self._requests[number]

    def clear(self) -> None:
        self._requests.clear()


# -- what waits -------------------------------------------------------------------------------------------------------
class FrameLimits(NamedTuple):
    """Fewer frames in flight make bigger frames. A single operation or pipeline above the bounds of a frame still goes,
    alone."""

    frames_in_flight: int
    frame_ops: int
    frame_bytes: int


class RequestQueue:
    """What goes the same way: all writes, or reads of one consistency. Operations that wait, in order of arrival, and
    at most a few requests in flight. Pipelines wait in a line of their own and take turns with single operations.

    `add` and `add_pipeline` raise Busy when QUEUE_OPS_MAX or QUEUE_BYTES_MAX wait; what is put back always fits.

    Attributes:
        kind: WRITE or READ.
        group: of reads: (consistency, bound in ms); of writes: None.
        to_leader: whether only a leader can answer.
        count, size_bytes: of what waits.
        first_deadline: of what waits, or earlier.
    """

    __slots__ = (
        "_deadlines",
        "_limits",
        "_ops",
        "_pipeline_next",
        "_pipelines",
        "_sizes",
        "_tokens",
        "count",
        "first_deadline",
        "group",
        "in_flight",
        "kind",
        "size_bytes",
        "to_leader",
    )

    def __init__(self, group: tuple[int, int] | None, limits: FrameLimits) -> None:
        self._limits = limits
        self.group = group
        self.kind = wire.WRITE if group is None else wire.READ
        self.to_leader = group is None or group[0] in (wire.LINEARIZABLE, wire.LEASE)
        self.in_flight: list[InFlightRequest] = []
        self.count = 0
        self.size_bytes = 0
        self.first_deadline: Nanoseconds = NEVER
        self._ops: Ops = []
        self._tokens: list[Any] = []
        self._deadlines: list[Nanoseconds] = []
        self._sizes: list[int] = []
        self._pipelines: deque[Batch] = deque()
        self._pipeline_next = False

    def add(self, op: Op, token: Any, deadline: Nanoseconds, size_bytes: int) -> None:
        if self.count >= QUEUE_OPS_MAX or self.size_bytes > QUEUE_BYTES_MAX:
            raise self._no_room()
        self._ops.append(op)
        self._tokens.append(token)
        self._deadlines.append(deadline)
        self._sizes.append(size_bytes)
        self.count += 1
        self.size_bytes += size_bytes
        if deadline < self.first_deadline:
            self.first_deadline = deadline

    def add_pipeline(self, ops: Ops, token: Any, deadline: Nanoseconds, size_bytes: int) -> None:
        if self.count >= QUEUE_OPS_MAX or self.size_bytes > QUEUE_BYTES_MAX:
            raise self._no_room()
        self._pipelines.append(Batch(ops, [token], [deadline], [size_bytes], pipeline=True))
        self.count += 1
        self.size_bytes += size_bytes
        self.first_deadline = min(self.first_deadline, deadline)

    def _no_room(self) -> Busy:
        return Busy(f"{self.count} operations wait to be sent; the cluster does not keep up. Wait for some of them")

    # -- into flight --------------------------------------------------------------------------------------------------
    @property
    def may_start(self) -> bool:
        """Whether something waits that may be on its way now."""
        return self.count > 0 and len(self.in_flight) < self._limits.frames_in_flight

    def take(self) -> Batch:
        """What the next frame carries: a pipeline, or as many single operations as the limits allow, at least one."""
        assert self.count
        ops_max, bytes_max = self._limits.frame_ops, self._limits.frame_bytes
        if not self._pipelines and self.count <= ops_max and self.size_bytes <= bytes_max:
            batch = Batch(self._ops, self._tokens, self._deadlines, self._sizes, pipeline=False)
            self._ops, self._tokens, self._deadlines, self._sizes = [], [], [], []
            self.count = self.size_bytes = 0
            self.first_deadline = NEVER
            return batch
        if self._pipelines and (self._pipeline_next or not self._tokens):
            self._pipeline_next = False
            batch = self._pipelines.popleft()
        else:
            self._pipeline_next = True
            batch = self._take_singles(ops_max, bytes_max)
        self.count -= len(batch.tokens)
        self.size_bytes -= sum(batch.sizes)
        return batch  # `first_deadline` stays: early is harmless, and `expire` sets it right

    def _take_singles(self, ops_max: int, bytes_max: int) -> Batch:
        count = len(self._tokens)
        if count > ops_max or self.size_bytes > bytes_max:
            count, size_bytes = 1, self._sizes[0]
            while count < min(ops_max, len(self._sizes)):
                size_bytes += self._sizes[count]
                if size_bytes > bytes_max:
                    break
                count += 1
        cut = slice(0, count)
        batch = Batch(self._ops[cut], self._tokens[cut], self._deadlines[cut], self._sizes[cut], pipeline=False)
        del self._ops[cut], self._tokens[cut], self._deadlines[cut], self._sizes[cut]
        return batch

    def start(self, body: bytes, batch: Batch) -> InFlightRequest:
        """`body`, which carries `batch`, is in flight from now on, although not sent yet."""
        request = InFlightRequest(self.kind, body, batch, self, self.to_leader)
        if not self.to_leader and self.group is not None and self.group[0] == wire.EVENTUAL:
            request.pinned = self.group[1]
        self.in_flight.append(request)
        return request

    def put_back(self, batch: Batch) -> None:
        """Take a batch that was certainly not applied; it goes first. Those who gave up are left out."""
        kept = [i for i, token in enumerate(batch.tokens) if token is not GONE]
        if not kept:
            return
        if batch.pipeline:
            self._pipelines.appendleft(batch)
        else:
            self._ops[:0] = [batch.ops[i] for i in kept]
            self._tokens[:0] = [batch.tokens[i] for i in kept]
            self._deadlines[:0] = [batch.deadlines[i] for i in kept]
            self._sizes[:0] = [batch.sizes[i] for i in kept]
        self._recount()

    # -- out of time --------------------------------------------------------------------------------------------------
    def expire(self, now: Nanoseconds) -> list[Any]:
        """Take out what waits past its deadline; the tokens, singles first."""
        if self.first_deadline > now:
            return []
        expired = [token for token, deadline in zip(self._tokens, self._deadlines, strict=True) if deadline <= now]
        if expired:
            kept = [i for i, deadline in enumerate(self._deadlines) if deadline > now]
            self._ops = [self._ops[i] for i in kept]
            self._tokens = [self._tokens[i] for i in kept]
            self._deadlines = [self._deadlines[i] for i in kept]
            self._sizes = [self._sizes[i] for i in kept]
        expired += [batch.tokens[0] for batch in self._pipelines if batch.first_deadline <= now]
        self._pipelines = deque(batch for batch in self._pipelines if batch.first_deadline > now)
        self._recount()
        return expired

    def clear(self) -> list[Any]:
        """Take out everything that waits; the tokens."""
        return self.expire(NEVER + 1)

    def _recount(self) -> None:
        self.count = len(self._tokens) + len(self._pipelines)
        self.size_bytes = sum(self._sizes) + sum(batch.sizes[0] for batch in self._pipelines)
        first = min(self._deadlines, default=NEVER)
        self.first_deadline = min((batch.first_deadline for batch in self._pipelines), default=first)
        self.first_deadline = min(self.first_deadline, first)


class RequestQueues:
    """Of one client.

    Attributes:
        writes: the queue of all writes.
        reads: (consistency, bound in ms) -> queue; with a bound only while somebody reads with it.
        registration: the request for a session, if one is in flight.
    """

    __slots__ = ("_limits", "reads", "registration", "writes")

    def __init__(self, limits: FrameLimits) -> None:
        self._limits = limits
        self.writes = RequestQueue(None, limits)
        self.reads: dict[tuple[int, int], RequestQueue] = {}
        self.registration: InFlightRequest | None = None

    def for_reads(self, group: tuple[int, int]) -> RequestQueue:
        """The queue of that consistency and bound, which there is from now on."""
        return self.reads.setdefault(group, RequestQueue(group, self._limits))

    def in_flight(self) -> list[InFlightRequest]:
        """All requests in flight: writes first."""
        requests = list(self.writes.in_flight)
        if self.registration is not None:
            requests.append(self.registration)
        for queue in self.reads.values():
            requests += queue.in_flight
        return requests

    def need_leader(self) -> bool:
        """Whether something is in flight that only a leader can answer."""
        return any(request.to_leader for request in self.in_flight())

    def next_deadline(self) -> Nanoseconds:
        """When somebody gives up, or something is to be sent again; NEVER: nothing waits."""
        first = self.writes.first_deadline
        for queue in self.reads.values():
            first = min(first, queue.first_deadline)
        for request in self.in_flight():
            first = min(first, request.retry_at)
            if request.batch is not None and request.batch.first_deadline < first:
                first = request.batch.first_deadline
        return first

    def remove(self, request: InFlightRequest) -> None:
        """It is not in flight any more."""
        if request.queue is None:
            self.registration = None
        else:
            request.queue.in_flight.remove(request)
            self.tidy(request.queue)

    def tidy(self, queue: RequestQueue) -> None:
        """Forget a bound that nobody reads with any more: there is no end of different ones."""
        if queue.group is not None and queue.group[1] and not queue.count and not queue.in_flight:
            self.reads.pop(queue.group, None)

    def clear(self) -> list[Any]:
        """Forget everything. Returns: the tokens of what was not in flight yet."""
        tokens = [token for queue in (self.writes, *self.reads.values()) for token in queue.clear()]
        self.writes.in_flight.clear()
        self.reads.clear()
        self.registration = None
        return tokens
