"""The leader-only work that answers readers: from a stream's tail, from a segment, or after the next append. Pure.

    FETCH --(read barrier)--> records in the tail     -> reply
                              records in a segment    -> the replica reads the file in a thread, and replies
                              no record yet           -> parked until an append, or until its wait is over

Only applied, and hence committed, records are sent. A request skips the read barrier if it may wait and names the
stream's id, unless the request would be refused. This is safe because committed records are the same on every leader,
so a stale leader can only delay them.
"""

from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.owned_files import ReadAt
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.config import Settings
from zcluster.errors import Busy, InvalidInput
from zcluster.machines.kv.limits import LIMITS_SINCE, how_to_raise
from zcluster.machines.streams.blocks import Blocks, SegmentFile
from zcluster.machines.streams.jumps import Jumps
from zcluster.machines.streams.operations import VERSION, Fetch, Fetched, FetchedWithJumps
from zcluster.machines.streams.records import NO_STREAM
from zcluster.machines.streams.service import Streams
from zcluster.machines.streams.setbacks import corrected, without_pauses
from zcluster.machines.streams.state import Head, Segment, StreamState
from zcluster.node.duty import DutyResult, LeaderDuty, ReplicaView, Stage
from zcluster.node.requests import Parked, Reply, Waiter

PAGE_BYTES: Final = 1 << 20
TURN_BYTES_MAX: Final = 16 << 20
"""After sending this many bytes from streams' tails in one iteration, the leader tells further readers to retry.

Otherwise a large number of readers would delay the leader's heartbeats, and their answers would pile up in its memory.
"""
_CROWDED: Final = wire.encode(["many readers are being served"])
EXPIRY_STEP: Final[Nanoseconds] = 20 * MS
"""Timeouts are rounded up to a multiple of this, so that one pass over the parked requests expires many of them."""

_decode_fetch = msgspec.msgpack.Decoder(Fetch).decode


class Waiting(msgspec.Struct, frozen=True):
    """A parked request."""

    waiter: Waiter
    fetch: Fetch
    until: Nanoseconds
    wants_jumps: bool


class Readers(msgspec.Struct, frozen=True):
    """The parked requests of one stream, and the stream's id and end when the first of them arrived."""

    position: tuple[int, int]
    requests: list[Waiting]


class Fetches(LeaderDuty[Streams]):
    """Answers FETCH requests. While `parked_max` are parked, further requests that may wait are refused."""

    stage = Stage.LAST
    request_kinds = (wire.FETCH, wire.FETCH_JUMPS)

    def __init__(self, service: Streams, parked_max: int) -> None:
        super().__init__(service)
        self._parked_max = parked_max
        self._parked: dict[str, Readers] = {}
        self._parked_count = 0
        self._change_count = 0
        self._expire_at: Nanoseconds = NEVER
        self._sent_bytes = 0  # the bytes sent in this iteration

    def configure(self, settings: Settings) -> None:
        self._parked_max = settings.watchers_max

    def status(self) -> dict[str, int]:
        return {"stream_readers": self._parked_count}

    def take(self, replica: ReplicaView, waiter: Waiter, kind: int, body: bytes, now: Nanoseconds) -> Reply | None:
        """Accept a FETCH request. Return its reply, or None if the reply comes later. See `LeaderDuty.take`."""
        replica.check_leader()
        if replica.version < VERSION:
            raise InvalidInput(f"streams need cluster version {VERSION}")
        try:
            fetch = _decode_fetch(body)
        except wire.DecodeError:
            return Reply(waiter, wire.FAILED, wire.encode([wire.E_BAD_ARGUMENTS, "not a request for records"]))
        if fetch.wait_ms and self._parked_count >= self._parked_max:
            text = f"{self._parked_count} readers are waiting for records, as many as the setting watchers_max"
            raise Busy(text + how_to_raise("watchers_max", LIMITS_SINCE))
        until = 0
        if fetch.wait_ms:
            until = -(-(now + fetch.wait_ms * MS) // EXPIRY_STEP) * EXPIRY_STEP  # rounded up
        request = Waiting(waiter, fetch, until, kind == wire.FETCH_JUMPS)
        if fetch.wait_ms and fetch.stream_id and not is_gone(self._stream(fetch.name).head, fetch):
            return self._answer(replica, request)
        replica.after_barrier(waiter, Parked(partial(self._answer, replica, request)))
        return None

    def next_deadline(self) -> Nanoseconds:
        return self._expire_at

    def turn(self, replica: ReplicaView) -> DutyResult | None:
        """Answer the readers of the streams that have changed, and the readers whose wait has timed out."""
        self._sent_bytes = 0
        if not self._parked:
            return None
        if replica.now >= self._expire_at:
            names = list(self._parked)
            self._expire_at = NEVER
        elif self._change_count != self.service.change_count:
            names = [name for name, readers in self._parked.items() if readers.position != self._position(name)]
        else:
            return None
        self._change_count = self.service.change_count
        replies = []
        for name in names:
            readers = self._parked.pop(name)
            self._parked_count -= len(readers.requests)
            replies += self._answer_all(replica, readers.requests, unchanged=readers.position == self._position(name))
        if not self._parked:
            self._expire_at = NEVER
        return DutyResult(replies=replies)

    def awaits_entries(self) -> bool:
        return bool(self._parked) and self._change_count != self.service.change_count

    def step_down(self) -> Sequence[Waiter]:
        """Forget the parked requests, because this node no longer leads, and return their waiters."""
        waiters: list[Waiter] = []
        for readers in self._parked.values():
            waiters.extend(request.waiter for request in readers.requests)
        self._parked = {}
        self._parked_count = 0
        self._expire_at = NEVER
        return waiters

    def _stream(self, name: str) -> StreamState:
        """Return the state of a stream. A stream that does not exist counts as empty."""
        return self.service.streams.get(name) or StreamState(Head(name, NO_STREAM))

    def _position(self, name: str) -> tuple[int, int]:
        """Return a stream's id and end. Its parked readers need an answer before their timeout only if these change."""
        stream = self.service.streams.get(name)
        if stream is None:
            return NO_STREAM, 0
        return stream.head.id, stream.head.end

    def _answer_all(self, replica: ReplicaView, requests: list[Waiting], *, unchanged: bool) -> list[Reply]:
        """Answer one stream's parked requests, or park them again. Equal requests share one encoded answer."""
        replies: list[Reply] = []
        bodies: dict[tuple[Fetch, bool], bytes] = {}
        for request in requests:
            asked = request.fetch, request.wants_jumps
            if unchanged and replica.now < request.until:
                self._park(request)
            elif asked in bodies:
                replies.append(self._refusal(request.waiter) or self._result(request.waiter, bodies[asked]))
            else:
                reply = self._answer(replica, request)
                if reply is None:
                    continue
                if reply.kind == wire.RESULT:
                    bodies[asked] = reply.body
                replies.append(reply)
        return replies

    def _answer(self, replica: ReplicaView, request: Waiting) -> Reply | None:
        """Return the reply, or None if the request is parked or a file is being read for it."""
        waiter = request.waiter
        fetch = request.fetch
        stream = self._stream(fetch.name)
        head = stream.head
        encode: Callable[[Fetched], bytes] = wire.encode
        if request.wants_jumps:
            encode = partial(_encode_with_jumps, stream.jumps, self.service.latest_jump)
        setbacks = self.service.setbacks
        now_ms = max(replica.wall_ms, self.service.now_ms)
        if setbacks and fetch.time_ms is not None:
            setbacks = without_pauses(setbacks)
            head = msgspec.structs.replace(head, trimmed_ms=corrected(setbacks, head.trimmed_ms, now_ms))
        if is_gone(head, fetch):
            return Reply(waiter, wire.RESULT, encode(Fetched(head.id, head.first, head.end, None)))
        if fetch.offset is None and fetch.time_ms is not None:
            segment = stream.segment_since(fetch.time_ms, now_ms, setbacks)
        else:
            segment = stream.segment_holding(head.first if fetch.offset is None else fetch.offset)
        if segment is not None:
            frozen = msgspec.structs.replace(head)
            remedy = f"give up its records by trimming stream {head.name!r} before offset {segment.end}"
            replica.read_file(waiter, segment.file, partial(_read_segment, encode, frozen, fetch, segment), remedy)
            return None
        if fetch.offset != head.end:
            refusal = self._refusal(waiter)
            if refusal is not None:
                return refusal
        page = page_of(head, fetch, stream.tail)
        if (
            page.start == head.end
            and fetch.wait_ms
            and replica.now < request.until
            and replica.leading_term is not None
        ):
            self._park(request)
            return None
        return self._result(waiter, encode(page))

    def _refusal(self, waiter: Waiter) -> Reply | None:
        """Return a reply that tells the reader to retry, if this iteration has already sent TURN_BYTES_MAX."""
        if self._sent_bytes >= TURN_BYTES_MAX:
            return Reply(waiter, wire.BUSY, _CROWDED)
        return None

    def _result(self, waiter: Waiter, body: bytes) -> Reply:
        """Return a reply with this encoded page, and count its size against TURN_BYTES_MAX."""
        self._sent_bytes += len(body)
        return Reply(waiter, wire.RESULT, body)

    def _park(self, request: Waiting) -> None:
        """Keep a request until its stream changes or its wait is over. `turn` then answers it."""
        name = request.fetch.name
        self._parked.setdefault(name, Readers(self._position(name), [])).requests.append(request)
        self._parked_count += 1
        self._expire_at = min(self._expire_at, request.until)


def is_gone(head: Head, fetch: Fetch) -> bool:
    """Return whether the stream certainly does not hold the position at which the fetch starts."""
    if fetch.stream_id not in (NO_STREAM, head.id):
        return True
    if fetch.offset is not None:
        return not head.first <= fetch.offset <= head.end
    return fetch.time_ms is not None and fetch.time_ms <= head.trimmed_ms


def page_of(head: Head, fetch: Fetch, blocks: Blocks | SegmentFile) -> Fetched:
    """Build the answer to a fetch from `blocks`, the tail or segment in which the fetch starts."""
    if fetch.offset is None and fetch.time_ms is not None:
        number = blocks.index.since(fetch.time_ms)
        start = head.end
        if number < len(blocks.index):
            start = blocks.index[number].offset
        if start < head.first:  # the stream was trimmed up to a point within this block or its span
            return Fetched(head.id, head.first, head.end, None)
    else:
        start = head.first if fetch.offset is None else fetch.offset
        number = len(blocks.index)
        if start != head.end:
            number = blocks.index.holding(start)
    return Fetched(head.id, head.first, head.end, start, *blocks.slice(number, PAGE_BYTES))


def _encode_with_jumps(jumps: Jumps, latest_jump: int, page: Fetched) -> bytes:
    return wire.encode(FetchedWithJumps(page, jumps, latest_jump))


def _read_segment(
    encode: Callable[[Fetched], bytes], head: Head, fetch: Fetch, segment: Segment, read_at: ReadAt
) -> bytes:
    """Return the encoded answer from a file. This runs in a thread, so its arguments must not change."""
    return encode(page_of(head, fetch, SegmentFile(read_at, segment.file.size_bytes, segment.block_count)))
