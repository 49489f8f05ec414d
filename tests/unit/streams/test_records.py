"""Appending and reading: offsets, transactions, limits, and that nothing is skipped silently."""

from __future__ import annotations

import pickle
from datetime import UTC, datetime, timedelta

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.depth import deep
from tests.unit.streams.leader import START_MS, Leader
from zcluster.base import wire
from zcluster.client.steps import run
from zcluster.errors import (
    Compacted,
    Conflict,
    InvalidInput,
    LimitReached,
    NotSupported,
    StorageError,
    Timeout,
    TooLarge,
    WrongType,
)
from zcluster.machines.host import ClusterMachine
from zcluster.machines.service import Section
from zcluster.machines.streams import operations, sections
from zcluster.machines.streams.blocks import Blocks, decode_lone_values, decode_records, encode_payload
from zcluster.machines.streams.records import NewRecords, time_of
from zcluster.machines.streams.state import Head
from zcluster.node.streams import fetches
from zcluster.streams import Record, StreamInfo

pytestmark = pytest.mark.medium

START = time_of(START_MS)


def values(stream, start=None) -> list[bytes]:
    return [record.value for record in stream.read(start)]


def test_offsets_count_from_zero_without_gaps() -> None:
    leader = Leader()
    stream = leader.stream()
    assert stream.append(b"a", key="ada") == 0
    leader.sleep(1.5)
    assert stream.append_all([b"", ("é", b"c"), (None, b"d")]) == range(1, 4)
    later = START + timedelta(seconds=1.5)
    assert list(stream.read()) == [
        Record(0, "ada", b"a", START),
        Record(1, None, b"", later),
        Record(2, "é", b"c", later),
        Record(3, None, b"d", later),
    ]
    assert values(stream, 2) == [b"c", b"d"]
    assert values(stream, 4) == []


def test_stream_reads_as_empty_until_a_record_or_configure_creates_it() -> None:
    leader = Leader()
    stream = leader.stream()
    assert stream.append_all([]) == range(0)
    assert (values(stream), values(stream, 0), values(stream, START)) == ([], [], [])
    assert (stream.info(), stream.trim(0), stream.delete()) == (StreamInfo("s"), 0, False)
    assert stream.configure().exists
    leader.stream("a").append(b"")
    assert [info.name for info in run(None, leader.stream_backend.streams(1))] == ["a", "s"]


def test_append_with_a_wrong_expectation_changes_nothing() -> None:
    stream = Leader().stream()
    with pytest.raises(Conflict, match="is 0, not 1"):
        stream.append(b"a", expect=1)
    assert not stream.info().exists
    assert stream.append_all([b"a", b"b"], expect=0) == range(2)
    with pytest.raises(Conflict, match="is 2, not 0"):
        stream.append(b"c", expect=0)
    assert values(stream) == [b"a", b"b"]


def test_read_ends_where_the_stream_ended_when_it_began(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetches, "PAGE_BYTES", 12)
    stream = Leader().stream()
    for number in range(5):
        stream.append(b"%d" % number)
    assert [stream.append(record.value) for record in stream.read()] == [5, 6, 7, 8, 9]


def test_follower_goes_on_after_a_timeout_and_stops_when_closed() -> None:
    stream = Leader().stream()
    with stream.read(follow=True) as reader:
        with pytest.raises(Timeout, match="no further record"):
            reader.next(timeout=0)
        stream.append_all([b"a", b"b"])
        assert (next(reader).value, reader.offset) == (b"a", 1)
    assert list(reader) == []


def test_follower_of_a_time_ahead_passes_over_older_records() -> None:
    leader = Leader()
    stream = leader.stream()
    reader = stream.read(START + timedelta(seconds=10), follow=True)
    with pytest.raises(Timeout):
        reader.next(timeout=0)
    stream.append(b"early")
    leader.sleep(10)
    stream.append(b"in time")
    assert next(reader).value == b"in time"


def test_record_larger_than_a_page_does_not_stall_its_readers(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fetches, "PAGE_BYTES", 10)
    stream = Leader(stream_segment_bytes=128).stream()
    for size in (200, 50, 1):
        stream.append(bytes(size))
    assert [len(stream.fetch(offset).records) for offset in range(4)] == [1, 1, 1, 0]


# -- nothing is skipped silently ---------------------------------------------------------------------------------------
@pytest.mark.parametrize("start", [0, 2, 6, START])
def test_offset_that_is_gone_or_beyond_the_end_names_those_that_exist(start: int | datetime) -> None:
    stream = Leader().stream()
    stream.append_all([b"x"] * 5)
    assert stream.trim(3) == stream.trim(1) == 3
    with pytest.raises(Compacted, match="offsets 3 to 4") as caught:
        values(stream, start)
    copy = pickle.loads(pickle.dumps(caught.value))
    assert (copy.first, copy.end, str(copy)) == (3, 5, str(caught.value))
    assert [record.offset for record in stream.read()] == [3, 4]


@pytest.mark.parametrize("segment_bytes", [128, 1 << 20])
def test_time_of_a_removed_append_is_not_taken_for_the_oldest_record(segment_bytes: int) -> None:
    leader = Leader(stream_segment_bytes=segment_bytes)
    stream = leader.stream()
    for _ in range(2):
        stream.append(bytes(200))
        leader.sleep(1)
    stream.trim(1)
    with pytest.raises(Compacted, match="all records since"):
        values(stream, START)
    assert values(stream, START + timedelta(milliseconds=1)) == [bytes(200)]


def test_trim_beyond_the_end_removes_nothing() -> None:
    stream = Leader().stream()
    stream.append(b"a")
    with pytest.raises(InvalidInput, match="nothing was trimmed"):
        stream.trim(2)
    assert values(stream) == [b"a"]


def test_new_stream_of_the_same_name_is_not_taken_for_the_old_one() -> None:
    leader = Leader()
    stream, backend = leader.stream(), leader.stream_backend
    stream.append(b"old")
    old_id, reader = stream.info().id, stream.read(follow=True)
    next(reader)
    assert stream.delete()
    leader.take_over()
    stream.append_all([b"new 0", b"new 1"])
    with pytest.raises(Compacted, match="was deleted"):
        next(reader)
    with pytest.raises(Conflict, match="deleted"):
        run(None, backend.trim("s", 1, old_id, 1))
    with pytest.raises(Conflict, match="deleted"):
        run(None, backend.append("s", NewRecords(None, [b""]), None, 1, old_id))
    assert values(stream) == [b"new 0", b"new 1"]


def test_block_of_a_faulty_client_is_reported_and_can_be_passed() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.append(b"before")
    leader.kv.call(operations.APPEND, "s", wire.encode([None, [b"one"]]), 2, None)
    stream.append(b"after")
    reader = stream.read()
    assert next(reader).value == b"before"
    with pytest.raises(StorageError, match="read from offset 3"):
        next(reader)
    assert values(stream, 3) == [b"after"]


# -- transactions ------------------------------------------------------------------------------------------------------
def test_append_in_a_transaction_happens_with_its_keys() -> None:
    leader = Leader()
    stream, transaction = leader.stream(), leader.kv.transaction()
    transaction.compare("k", None)
    one = stream.append(b"a", transaction=transaction)
    transaction.put("k", b"v")
    many = stream.append_all([b"b", b"c"], expect=1, transaction=transaction)
    stream.append(b"never", transaction=transaction.otherwise)
    assert values(stream) == []
    assert transaction.commit().results == [0, 1, range(1, 3)]
    assert (one.result(), many.result(), values(stream)) == (0, range(1, 3), [b"a", b"b", b"c"])


@pytest.mark.parametrize("failure", ["store", "stream", "quota"])
def test_failed_transaction_leaves_no_trace(failure: str) -> None:
    """Its appends would have created a stream, sealed a tail and let the retention remove a record."""
    leader = Leader(stream_segment_bytes=128)
    kept = leader.stream("kept")
    kept.configure(max_bytes=100)
    kept.append(b"a")
    leader.kv.put("text", b"not a number")
    leader.apply(wire.leader_frame([[wire.OP_QUOTA, 1000]]))
    before = list(map(wire.encode, leader.service.capture().sections)), leader.service.stored_bytes

    transaction = leader.kv.transaction()
    transaction.put("k", bytes(2000 if failure == "quota" else 1))
    kept.append(bytes(200), transaction=transaction)
    leader.stream("new").append_all([b"b", b"c"], transaction=transaction)
    leader.stream_backend.hold(transaction, "kept", kept.info().id, "group", 0, 1)
    kept.append(b"d", expect=0 if failure == "stream" else 2, transaction=transaction)
    transaction.increment("text" if failure == "store" else "number")
    with pytest.raises({"store": InvalidInput, "stream": Conflict, "quota": LimitReached}[failure]):
        transaction.commit()

    assert (list(map(wire.encode, leader.service.capture().sections)), leader.service.stored_bytes) == before
    assert (leader.kv.get("k"), leader.contents, values(kept)) == (None, {}, [b"a"])


def test_transaction_of_another_cluster_is_refused() -> None:
    with pytest.raises(InvalidInput, match="another cluster"):
        Leader().stream().append(b"", transaction=Leader().kv.transaction())


def test_operations_of_one_frame_keep_their_order_across_transactions() -> None:
    append = [operations.APPEND.code, "s", wire.encode([None, [b""]]), 1, None]
    transaction = [wire.OP_TRANSACT, wire.encode([[], [append], []])]
    assert Leader().run_all([append, transaction, append, transaction]) == [0, [True, [1]], 2, [True, [3]]]


# -- limits and bad input ----------------------------------------------------------------------------------------------
def test_limits_refuse_at_once_and_name_their_setting() -> None:
    leader = Leader(streams_max=2, streams_bytes_max=1024, record_bytes_max=600)
    a, b, c = map(leader.stream, "abc")
    a.append(bytes(600))
    b.configure()
    for create in (lambda: c.append(b""), c.configure):
        with pytest.raises(LimitReached, match="streams_max"):
            create()
    with pytest.raises(LimitReached, match="streams_bytes_max"):
        b.append(bytes(600))
    for records in ([b"", bytes(601)], [("k", bytes(600))], [("é", bytes(599))]):
        with pytest.raises(TooLarge, match="record_bytes_max"):
            b.append_all(records)
    a.trim(1)
    assert b.append(bytes(600)) == 0
    a.delete()
    assert c.append(b"") == 0


def test_low_disk_refuses_appends_but_not_trims_and_deletes_nothing() -> None:
    leader = Leader()
    stream = leader.stream()
    stream.append_all([b"a", b"b"])
    leader.disk_is_low = True
    leader.turn()
    with pytest.raises(LimitReached, match="disk"):
        stream.append(b"c")
    assert (values(stream), stream.trim(1)) == ([b"a", b"b"], 1)
    leader.disk_is_low = False
    leader.turn()
    assert stream.append(b"c") == 2


def test_batch_above_the_size_of_a_frame_is_refused_whole() -> None:
    stream = Leader().stream()
    with pytest.raises(TooLarge, match="Split"):
        stream.append_all([bytes(1 << 20)] * 16)
    assert stream.info().end == 0


@pytest.mark.parametrize("record", [bytes(1_000_000), ("ada", bytes(1_000_000)), ("ä" * 500_000, b"")], ids="vku")
def test_batch_that_is_far_too_large_is_neither_read_nor_encoded(record, monkeypatch) -> None:
    stream = Leader().stream()
    monkeypatch.setattr("zcluster.streams.cluster.encode_payload", None)
    with pytest.raises(TooLarge, match="Split"):
        stream.append_all([record] * 3000)
    remaining = iter([record] * 3000)
    with pytest.raises(TooLarge, match="Split"):
        stream.append_all(remaining)
    assert len(list(remaining)) > 2960


@pytest.mark.parametrize(
    ("call", "error"),
    [
        (lambda stream: stream.client.stream(""), InvalidInput),
        (lambda stream: stream.client.stream("a\nb"), InvalidInput),
        (lambda stream: stream.client.stream("é" * 128), InvalidInput),
        (lambda stream: stream.client.stream(b"s"), WrongType),
        (lambda stream: stream.append("text"), WrongType),
        (lambda stream: stream.append(b"", key=b"k"), WrongType),
        (lambda stream: stream.append(b"", expect=-1), InvalidInput),
        (lambda stream: stream.append(b"", transaction=True), WrongType),
        (lambda stream: stream.append_all(b"bytes"), WrongType),
        (lambda stream: stream.append_all({"k": b"v"}), WrongType),
        (lambda stream: stream.append_all([("k", b"v", b"w")]), WrongType),
        (lambda stream: stream.append_all([("\ud800", b"v")]), InvalidInput),
        (lambda stream: stream.read(-1), InvalidInput),
        (lambda stream: stream.read(1.5), WrongType),
        (lambda stream: stream.read(1 << 70), InvalidInput),
        (lambda stream: stream.trim(True), WrongType),
        (lambda stream: stream.configure(max_age=0), InvalidInput),
        (lambda stream: stream.configure(max_age=float("nan")), InvalidInput),
        (lambda stream: stream.configure(max_bytes=0), InvalidInput),
        (lambda stream: stream.configure(until_consumed=1), WrongType),
    ],
)
def test_bad_argument_is_refused_before_anything_is_sent(call, error: type[Exception]) -> None:
    leader = Leader()
    index = leader.applied_index
    with pytest.raises(error):
        call(leader.stream())
    assert leader.applied_index == index


SCALARS = st.none() | st.booleans() | st.integers(-1, 3) | st.just(2**64 - 1) | st.sampled_from(["", "s", b"", b"x"])


@given(st.lists(st.tuples(st.integers(120, 132), st.lists(SCALARS, max_size=6)), max_size=20))
@settings(max_examples=deep(40))
def test_no_operation_stops_a_replica(operations: list[tuple[int, list]]) -> None:
    leader = Leader()
    leader.stream().append(b"a")
    leader.run_all([[code, *arguments] for code, arguments in operations])
    leader.take_over()


def test_older_cluster_version_answers_and_stores_as_code_without_streams() -> None:
    leader, old = Leader(version=4, streams_max=5), ClusterMachine(4096, 1 << 20, 10_000)
    old.restore(leader.machine.capture().chunks())
    with pytest.raises(NotSupported):
        leader.stream().append(b"a")
    append = [operations.APPEND.code, "s", b"", 1, None]
    frame = wire.encode([1 << 32 | 7, 9, 9, [append, [wire.OP_TRANSACT, wire.encode([[], [append], []])]]])
    assert leader.machine.apply(9, START_MS, [frame]) == old.apply(9, START_MS, [frame])
    assert list(leader.machine.capture().chunks()) == list(old.capture().chunks())


# -- against a model ---------------------------------------------------------------------------------------------------
ACTIONS = st.one_of(
    st.tuples(st.just("append"), st.sampled_from("abcdef"), st.lists(st.binary(max_size=90), min_size=1, max_size=3)),
    st.tuples(st.just("append"), st.just("a"), st.lists(st.binary(max_size=9), min_size=1, max_size=3)),
    st.tuples(st.just("trim"), st.sampled_from("ab"), st.integers(0, 4)),
    st.tuples(st.sampled_from(["sleep", "take_over"]), st.just("a"), st.none()),
)


@given(st.lists(ACTIONS, min_size=25, max_size=60))
@settings(max_examples=deep(25))
def test_every_start_reads_the_same_from_tails_segments_and_checkpoints(actions) -> None:
    leader = Leader(stream_segment_bytes=200)
    model: dict[str, list[Record]] = {name: [] for name in "abcdef"}
    first = dict.fromkeys(model, 0)
    for action, name, argument in actions:
        records = model[name]
        if action == "append":
            offsets, now = leader.stream(name).append_all(argument), time_of(START_MS + leader.now // 10**6)
            records += [Record(offset, None, value, now) for offset, value in zip(offsets, argument, strict=True)]
        elif action == "trim":
            first[name] = leader.stream(name).trim(min(first[name] + argument, len(records)))
        else:
            leader.sleep(1) if action == "sleep" else leader.take_over()
        tails = [stream.tail.size_bytes for stream in leader.service.streams.values()]
        assert max(tails, default=0) < 200 and sum(tails) < 800
        assert leader.service.stored_bytes == sum(tails) + sum(map(len, leader.contents.values()))
    for name, records in model.items():
        assert [record.offset for record in records] == list(range(len(records)))
        starts = {offset: offset for offset in range(len(records) + 1)}
        starts |= {record.time: record.offset for record in reversed(records)}
        for start, offset in (starts | {datetime.max.replace(tzinfo=UTC): len(records)}).items():
            if offset >= first[name]:
                assert list(leader.stream(name).read(start)) == records[offset:]
            else:
                with pytest.raises(Compacted):
                    values(leader.stream(name), start)


def test_checkpoint_shows_no_change_that_follows_its_capture() -> None:
    leader = Leader(stream_segment_bytes=128)
    stream = leader.stream()
    for size in (200, 10):
        stream.append(bytes(size))
    expected = list(leader.machine.capture().chunks())
    capture = leader.machine.capture()
    stream.append(b"x")
    stream.trim(2)
    stream.append(bytes(200))
    assert list(capture.chunks()) == expected


@pytest.mark.parametrize("faulty", [b"\xc1", encode_payload(NewRecords(None, [])), wire.encode([[], [b"b"]])])
def test_no_missed_value_is_used_if_one_block_is_faulty(faulty: bytes) -> None:
    good = encode_payload(NewRecords(["key"], [b"a"]))
    assert (decode_lone_values([good, good]), decode_lone_values([good, faulty])) == ([b"a", b"a"], [])


def test_append_after_returns_the_missed_records_only_if_they_are_few_and_in_the_tail() -> None:
    stream = Leader().stream()
    stream_id = stream.configure().id

    def append(known: int, value: bytes = b"") -> tuple[int, list[int]]:
        offset, missed = run(None, stream.backend.append_after(stream.name, value, stream_id, known, 10))
        assert missed == [record.value for record in stream.read(offset - len(missed))][:-1]
        return offset, list(range(offset - len(missed), offset))

    assert [append(0), append(0), append(1), append(3), append(9)] == [(0, []), (1, [0]), (2, [1]), (3, []), (4, [])]
    stream.trim(before=2)
    assert [append(1), append(2, bytes(3_000)), append(6)] == [(5, []), (6, [2, 3, 4, 5]), (7, [])]
    stream.append_all([b"", b""])
    assert append(9) == (10, [])
    assert [append(11)[1] for _ in range(40)][-8:] == [list(range(11, 43))] + [[]] * 7
    stream.delete()
    with pytest.raises(Conflict):
        append(0)


def test_block_that_is_no_messagepack_ends_a_page_and_then_fails_the_read() -> None:
    blocks = Blocks()
    blocks.append(0, START_MS, 1, encode_payload(NewRecords(None, [b"a"])))
    blocks.append(1, START_MS, 2, b"\xc1")
    assert decode_records(*blocks.slice(0, 1000), 0) == [Record(0, None, b"a", START)]
    with pytest.raises(StorageError, match="read from offset 3"):
        decode_records(*blocks.slice(1, 1000), 1)


def test_block_that_cannot_be_decoded_gives_no_lone_values() -> None:
    assert decode_lone_values([encode_payload(NewRecords(None, [b"a"])), b"\xc1"]) == []


@pytest.mark.parametrize(
    ("contents", "reason"),
    [
        ([(sections.TAIL, [b"", []])], "unexpected section"),
        ([(sections.HEAD, Head("s", 1, end=1))], "lacks some of its records"),
        ([(sections.HEAD, Head("s", 1, end=1)), (sections.TAIL, [b"", [b"payload"]])], "index does not match"),
    ],
    ids=["no head", "no tail", "no index"],
)
def test_incomplete_stream_in_a_checkpoint_is_damage(contents, reason: str) -> None:
    with pytest.raises(ValueError, match=reason):
        sections.read_sections(Section(*section) for section in wire.decode(wire.encode(contents)))


def test_last_id_outlasts_its_stream_and_a_checkpoint() -> None:
    leader = Leader()
    stream_id = leader.stream().configure().id
    leader.stream().delete()
    leader.take_over()
    assert leader.service.last_id == stream_id == 1
