"""Clients of streams, and the promises made to their readers.

`StreamWork` draws the writes. They are judged like those of the store (`promises`), against `stream_model`.
A `StreamReader` follows a stream, and now and then jumps to another stream, offset or time. Each answer must show the
stream as it was at one moment of the log:

    records      exactly those that the log gave these offsets, without a gap, and at least one if any is there
    refusal      only for a start that was trimmed, lies beyond the end, or belongs to a deleted stream
    moment       for a read that does not wait, no earlier than anything that had returned before it was sent

Once the faults have healed, each reader reads all streams from beginning to end.
"""

from collections.abc import Sequence
from functools import partial
from random import Random
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.base import wire
from zcluster.base.types import MS, Index
from zcluster.client.question import SingleReplyRequest
from zcluster.errors import NotSupported
from zcluster.machines.streams.blocks import decode_records
from zcluster.machines.streams.jumps import Jumps, origin_of
from zcluster.machines.streams.operations import Fetch, Fetched, FetchedWithJumps
from zcluster.machines.streams.records import milliseconds_of
from zcluster.sim.checkers import stream_model as ops
from zcluster.sim.checkers.promises import PASSING, Call, Op, Promises
from zcluster.sim.checkers.stream_model import ModelRecord, ModelStream
from zcluster.sim.workloads.clients import Ask, SimulatedClient, Work
from zcluster.sim.world import Violation, World

NAMES: Final = ("s0", "s0", "s0", "s1", "s1", "s2")
PAUSES_MS: Final = (0, 10, 50, 200, 1000)


class StreamWork:
    """Mixes writes to streams into the `other` work of a client. `number` makes its values unique."""

    def __init__(self, other: Work, promises: Promises, number: int, draw: Random) -> None:
        self._other = other
        self._promises = promises
        self._number = number
        self._random = draw
        self._share = draw.choice((0.3, 0.6, 0.9))
        self._removal_share = draw.choice((0.0, 0.05, 0.2))
        self._serial = 0

    def choose(self) -> Ask:
        draw = self._random
        if draw.random() >= self._share:
            return self._other.choose()
        if draw.random() < self._removal_share:
            return Ask((self._removal(),))
        if draw.random() < 0.25:
            return Ask((self._transaction(),))
        return Ask((self._append(),))

    def following(self, call: Call, result: Any) -> Ask | None:
        return self._other.following(call, result)

    def last(self) -> Sequence[Ask]:
        return (*self._other.last(), Ask((self._append(),)))

    def _pick(self) -> tuple[str, ModelStream]:
        """Draw a stream, and return its name and its current state in the model."""
        name = self._random.choice(NAMES)
        return name, self._promises.model.streams.stream(name)

    def _value(self) -> bytes:
        self._serial += 1
        return b"r%d.%d;" % (self._number, self._serial)

    def _append(self) -> Op:
        """Draw an append of one or more records. Some have keys, and some expect a certain end of the stream."""
        draw = self._random
        name, stream = self._pick()
        count = draw.choice((1, 1, 2, 5))
        keys = None
        if draw.random() < 0.3:
            keys = [draw.choice((None, "a", "b")) for _ in range(count)]
        values = [self._value() + b"." * draw.choice((0, 0, 10, 60)) for _ in range(count)]
        expect = None
        if draw.random() < 0.2:
            expect = stream.end + draw.choice((0, 0, 1))
        code = ops.APPEND if count == 1 else ops.APPEND_ALL
        return code, name, wire.encode([keys, values]), count, expect, draw.choice((0, 0, stream.id))

    def _hold(self) -> Op:
        """Draw an operation that sets or releases a consumer group's hold on records."""
        draw = self._random
        name, stream = self._pick()
        if draw.random() < 0.2:
            return ops.RELEASE, name, draw.choice("gh")
        return ops.HOLD, name, stream.id, draw.choice("gh"), draw.randrange(2), draw.randint(stream.first, stream.end)

    def _removal(self) -> Op:
        """Draw an operation that removes records, at once or later."""
        draw = self._random
        name, stream = self._pick()
        dice = draw.random()
        if dice < 0.45:
            return ops.TRIM, name, draw.randint(stream.first, stream.end + 1), draw.choice((0, stream.id))
        if dice < 0.55:
            return ops.DELETE, name
        if dice < 0.75:
            return self._hold()
        max_age_ms = draw.choice((None, 0, 0, 300, 2000))
        max_bytes = draw.choice((None, 0, 0, 500, 2000))
        return ops.CONFIGURE, name, max_age_ms, max_bytes, draw.choice((None, False, True))

    def _transaction(self) -> Op:
        """Draw appends together with a put. Often the comparison fails, or a later step undoes the appends."""
        draw = self._random
        key = f"{PASSING}0"
        comparisons = []
        if draw.random() < 0.4:
            comparisons.append((key, self._promises.revision(key)))
        steps = []
        for _ in range(draw.randint(1, 3)):
            if draw.random() < 0.8:
                steps.append(self._append())
            else:
                steps.append(self._hold())
        steps.append((wire.OP_PUT, key, self._value()))
        if draw.random() < 0.2:
            steps.append((wire.OP_INCREMENT, key, 1))
        otherwise = []
        if draw.random() < 0.3:
            otherwise.append(self._append())
        return wire.OP_TRANSACT, wire.encode((comparisons, steps, otherwise))


class Read(NamedTuple):
    """A fetch under way. `floor` and `era` are those of `promises.Floors` when it was sent."""

    fetch: Fetch
    floor: Index
    era: int


class StreamReader:
    """Reads streams through one client's session, and checks each answer against the model.

    Attributes:
        records_read: How many records it has been given and has checked.
    """

    def __init__(self, world: World, client: SimulatedClient, promises: Promises) -> None:
        self.records_read = 0
        self._world = world
        self._client = client
        self._promises = promises
        self._life = promises.life
        self._random = world.random(f"reader {client.identity.decode()}")
        self._read: Read | None = None
        self._question: SingleReplyRequest | None = None
        self._unread: list[str] | None = None  # in the final pass
        self._is_stopped = False

    @property
    def has_read_all(self) -> bool:
        return self._unread == []

    def begin(self) -> None:
        self._world.after(self._random.choice(PAUSES_MS) * MS, self._jump)

    def stop(self) -> None:
        self._is_stopped = True
        if self._question is not None:
            self._question.withdraw()
        self._read = self._question = None

    def read_all(self) -> None:
        """Read every stream whole, after `stop`."""
        self._unread = list(self._life.model.streams.state.streams)
        self._read_next_stream()

    def _read_next_stream(self) -> None:
        if self._unread:
            self._ask(Fetch(self._unread[-1], 0, None, None, 0))

    def _jump(self) -> None:
        """Start reading at a random stream, and at a random offset or time."""
        draw = self._random
        name = draw.choice(NAMES)
        stream = self._life.model.streams.stream(name)
        offset = draw.choice((None, None, stream.end, draw.randint(0, stream.end + 1)))
        time_ms = None
        if offset is None and stream.records and draw.random() < 0.5:
            time_ms = draw.choice(stream.records).time_ms + draw.choice((0, 1))
        self._read_on(Fetch(name, 0, offset, time_ms, draw.choice((0, 0, 300))))

    def _read_on(self, fetch: Fetch) -> None:
        if not self._is_stopped:
            self._ask(fetch)

    def _ask(self, fetch: Fetch) -> None:
        floors = self._life.floors
        self._read = read = Read(fetch, floors.now, floors.era)
        self._question = SingleReplyRequest(
            wire.FETCH_JUMPS, wire.encode(fetch), fetch.wait_ms * MS, partial(self._take, read)
        )
        self._client.tell_session(self._question.ask)

    def _take(self, read: Read, answer: Any) -> None:
        """Handle the answer to a fetch. A cluster that does not support streams yet is asked again later."""
        if isinstance(answer, NotSupported) and self._unread is None:
            self._world.after(300 * MS, self._jump)
        elif isinstance(answer, Exception):
            raise Violation("stream read", f"{read.fetch} ended with {answer!r}")
        else:
            self._judge(read, msgspec.convert(answer, FetchedWithJumps), self._life.applied.highest)

    def _judge(self, read: Read, fetched: FetchedWithJumps, applied_on_arrival: Index) -> None:
        """Check a page against the model, and continue reading.

        Args:
            read: The fetch that was answered.
            fetched: Its answer.
            applied_on_arrival: The highest index that the model had applied when the answer arrived.

        Raises:
            Violation: No permitted state of the stream explains the page.
        """
        life = self._life
        page = fetched.page
        records = _records_of(page, fetched.jumps)
        if read.era != life.floors.era or life is not self._promises.life:
            self._jump()  # the log that could explain the answer is gone
            return
        index = self._place(read, page, records)
        if index is not None:
            if not read.fetch.wait_ms:
                life.floors.rise(index)
            self.records_read += len(records)
            if read is self._read:
                self._continue(read.fetch, page, len(records))
        elif life.applied.highest == applied_on_arrival and self._unread is None:
            # Readers see the first part of a long entry, while the model learns of it when it is complete.
            self._world.after(10 * MS, self._judge, read, fetched, applied_on_arrival)
        else:
            shown = f"stream {page.stream_id} with [{page.first}, {page.end}), from {page.start} on: {records}"
            raise Violation("stream read", f"{read.fetch} gave {shown}; the log has no such state from {read.floor} on")

    def _place(self, read: Read, page: Fetched, records: list[ModelRecord]) -> Index | None:
        """Return the first index at which the stream could give this answer, or None if there is none.

        A follower of a known stream may be shown an earlier state. But it is refused only for a reason that still held
        when it asked.
        """
        fetch = read.fetch
        between = self._life.model.streams.between
        setbacks = self._life.model.streams.setbacks
        may_lag = fetch.wait_ms and fetch.stream_id
        if page.start is None and may_lag:
            may_lag = any(
                None in _starts(stream, fetch, stream.first_max, setbacks)
                for _, stream in between(fetch.name, read.floor)
            )
        oldest_index = 0 if may_lag else read.floor
        for index, stream in between(fetch.name, oldest_index):
            if _explains(stream, fetch, page, records, setbacks):
                return index
        return None

    def _continue(self, fetch: Fetch, page: Fetched, count: int) -> None:
        """Read on after a page of `count` records. Before the final pass, sometimes jump elsewhere instead."""
        draw = self._random
        offset = None if page.start is None else page.start + count
        if self._unread is None:
            following = Fetch(fetch.name, page.stream_id, offset, None, draw.choice((0, 300, 2000)))
            goes_on = offset is not None and draw.random() < 0.85
            pause = draw.choice(PAUSES_MS) * MS
            if goes_on:
                self._world.after(pause, self._read_on, following)
            else:
                self._world.after(pause, self._jump)
        elif offset != page.end:
            self._ask(Fetch(fetch.name, 0, offset, None, 0))
        else:
            self._unread.pop()
            self._read_next_stream()


def _records_of(page: Fetched, jumps: Jumps) -> list[ModelRecord]:
    """Decode an answer as a client does.

    Raises:
        Violation: The offsets of the records are not consecutive.
    """
    if page.start is None:
        return []
    records = decode_records(page.index, page.payloads, page.start)
    offsets = [record.offset for record in records]
    if offsets != list(range(page.start, page.start + len(records))):
        raise Violation("stream read", f"a read from {page.start} on gave the offsets {offsets}")
    return [
        ModelRecord(record.key, record.value, milliseconds_of(record.time), origin_of(jumps, record.offset))
        for record in records
    ]


def _explains(
    stream: ModelStream, fetch: Fetch, page: Fetched, records: list[ModelRecord], setbacks: tuple[range, ...]
) -> bool:
    """Return whether this answer is right for this state of the stream."""
    if (page.stream_id, page.end) != (stream.id, stream.end) or not stream.first <= page.first <= stream.first_max:
        return False
    start = page.start
    if start not in _starts(stream, fetch, page.first, setbacks):
        return False
    if start is None:
        return not records
    expected = stream.records[start : start + max(len(records), 1)]  # at least one record, if there is one
    return tuple(records) == expected


def _starts(stream: ModelStream, fetch: Fetch, first: int, setbacks: tuple[range, ...]) -> set[int | None]:
    """Return the offsets at which a fetch may start in a stream that begins at `first`. None stands for a refusal."""
    if fetch.stream_id not in (0, stream.id):
        return {None}
    if fetch.offset is not None:
        starts = [fetch.offset]
    elif fetch.time_ms is not None:
        starts = _starts_since(stream, fetch.time_ms, setbacks)
        if first and any(stream.records[first - 1].time_ms + 1 in passed for passed in setbacks):
            starts.append(first - 1)  # this removed record may be younger than its time says
    else:
        starts = [first]
    return {start if first <= start <= stream.end else None for start in starts}


def _starts_since(stream: ModelStream, time_ms: int, setbacks: tuple[range, ...]) -> list[int]:
    """Return the first offset of this time or later, and the next ones while a setback puts their times in doubt."""
    starts = []
    for offset, record in enumerate(stream.records):
        if record.time_ms >= time_ms:
            starts.append(offset)
            if not any(time_ms in passed and record.time_ms in passed for passed in setbacks):
                return starts
    return [*starts, stream.end]
