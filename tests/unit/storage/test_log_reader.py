"""Entries are read back from a log that is in use, and recovery can leave their data on disk."""

from __future__ import annotations

import msgspec
import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import IDENTITY, ROOT, SEGMENT, Node, entry, meta, new_node, segments
from zcluster.base.checksum import crc32
from zcluster.base.types import KIND_CONFIG, NEVER, PAXOS, RAFT, Entry, Identity, StoredEntry, WriteBatch
from zcluster.errors import Corrupt, StorageError
from zcluster.storage import wal
from zcluster.storage.recover import Store, open_store
from zcluster.storage.replay import Replay
from zcluster.storage.writer import InlineWriter


@pytest.fixture(autouse=True)
def small_spans(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wal, "SPAN_BYTES", 500)


def reopen(disk: FaultyDisk, memory_bytes_max: int, identity: Identity = IDENTITY, *, create: bool = False) -> Store:
    disk.kill()
    return open_store(
        disk,
        ROOT,
        identity=identity,
        boot_id="boot-1",
        create=create,
        segment_bytes=SEGMENT,
        memory_bytes_max=memory_bytes_max,
    )


def long_log(disk: FaultyDisk) -> Node:
    node = new_node(disk)
    node.put(*range(1, 101))
    assert len(segments(disk)) >= 3
    return node


@pytest.mark.parametrize("restart", [False, True])
def test_any_range_is_read_with_the_last_record_of_each_index(restart: bool) -> None:
    disk = FaultyDisk()
    node = long_log(disk)
    node.write(truncate_after=29)
    node.put(*range(30, 61), epoch=2)
    expected = [entry(index, 1 if index < 30 else 2) for index in range(1, 61)]
    reader = (reopen(disk, 0) if restart else node.store).log_reader
    for first, stop in [(1, 2), (1, 61), (25, 35), (60, 61)]:
        assert reader.read(first, stop) == expected[first - 1 : stop - 1]


def test_a_range_is_cut_by_its_size() -> None:
    reader = long_log(FaultyDisk()).store.log_reader
    assert 10 < reader.stop_after(10, 1) < reader.stop_after(10, 2000) < 40
    assert reader.stop_after(95, 2000) == NEVER


@pytest.mark.parametrize(
    ("engine", "epochs", "chosen", "installed", "expected"),
    [
        pytest.param(RAFT, [1, 1, 2, 2], 0, None, 1, id="log matching"),
        pytest.param(RAFT, [1, 1, 1, 1], 0, None, 5, id="another last entry"),
        pytest.param(RAFT, [1, 1, 2], 0, None, 5, id="short log"),
        pytest.param(PAXOS, [1, 1, 2, 2], 2, None, 1, id="seen chosen"),
        pytest.param(PAXOS, [1, 1, 2, 2], 1, None, 3, id="only accepted"),
        pytest.param(PAXOS, [1, 1, 2, 2], 4, (4, 2), 3, id="received checkpoint"),
    ],
)
def test_entries_behind_a_checkpoint_are_final_only_with_proof(engine, epochs, chosen, installed, expected) -> None:
    replay = Replay()
    replay.entries = {index: entry(index, epoch) for index, epoch in enumerate(epochs, 1)}
    if installed:
        replay.install(*installed)
    replay.choose(chosen)
    assert replay.final_from(meta(4, 2), engine) == expected


def test_damaged_frame_is_an_error() -> None:
    disk = FaultyDisk()
    reader = long_log(disk).store.log_reader
    path = segments(disk)[0]
    disk.flip(str(path), disk.read(path).index(b"7.1:"), 0)
    with pytest.raises(Corrupt):
        reader.read(7, 8)
    assert reader.read(90, 91) == [entry(90)]


def test_trimmed_entries_are_an_error() -> None:
    node = long_log(FaultyDisk())
    node.trim(90)
    with pytest.raises(StorageError):
        node.store.log_reader.read(1, 95)


def test_recovery_loads_only_the_end_of_a_long_log_and_configurations() -> None:
    disk = FaultyDisk()
    node, change = new_node(disk), Entry(1, 1, KIND_CONFIG, b"members")
    node.write(entries=(change,))
    node.put(*range(2, 101))
    entries = reopen(disk, 250).recovered.entries
    assert entries[0] == change
    assert entries[1:97] == [StoredEntry(index, 1, 0, b"", 40, crc32(entry(index).data)) for index in range(2, 98)]
    assert entries[97:] == [entry(98), entry(99), entry(100)]


@pytest.mark.parametrize(("chosen", "loaded"), [(2, [3, 5, 6]), (6, [5, 6])])
def test_paxos_recovery_loads_values_that_are_unchosen_or_behind_a_hole(chosen: int, loaded: list[int]) -> None:
    disk, identity = FaultyDisk(), msgspec.structs.replace(IDENTITY, engine=PAXOS)
    writer = InlineWriter(reopen(disk, 0, identity, create=True).wal, "fsync", lambda: None)
    writer.submit(WriteBatch(seq=1, entries=tuple(map(entry, (1, 2, 3, 5, 6))), chosen=chosen))
    entries = reopen(disk, 0, identity).recovered.entries
    assert [each for each in entries if not isinstance(each, StoredEntry)] == list(map(entry, loaded))
