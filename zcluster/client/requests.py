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
from typing import Any, Final, Literal, NamedTuple

from zcluster import wire
from zcluster.errors import Busy, Error, InvalidInput, WrongType
from zcluster.machines.kv.operations import Versioned as Versioned
from zcluster.operations import TABLE
from zcluster.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.wire import BOUND_MS_MAX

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


# -- operations -------------------------------------------------------------------------------------------------------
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
    """Return whether a pipeline can bypass the log."""
    return all(op[0] in TABLE and TABLE[op[0]].read_only for op in ops)


def first_version(code: int) -> int:
    """Return the first cluster version that has an operation."""
    return TABLE[code].version if code in TABLE else 1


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

    def wait_for_target(self, now: Nanoseconds) -> None:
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


def versioned(answer: list[Any]) -> Versioned:
    return Versioned(answer[1], answer[0])


def take_page(listed: dict[str, bytes], page: list[Any]) -> str | None:
    pairs, more = page
    listed.update(zip(pairs[::2], pairs[1::2], strict=True))
    return pairs[-2] if more and pairs else None
