"""`cut_log` leaves what a real power cut could have left. The simulated disk knows what was really synced."""

from __future__ import annotations

from random import Random

import pytest

from tests.depth import deep
from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import IDENTITY, WAL, Node, entry, indices, new_node, open_at, recover, segments
from zcluster.base.types import WriteBatch
from zcluster.storage.power_cut import EARLIER_BOOT, cut_log
from zcluster.storage.record import (
    FRAME_HEADER_BYTES,
    RECORD_HEADER_BYTES,
    WATERMARK,
    StartMark,
    SyncWatermark,
    cluster_digest,
    start_record,
)
from zcluster.storage.wal import read_watermark

DIGEST = cluster_digest(IDENTITY.cluster_id)
pytestmark = pytest.mark.medium


def cut(disk: FaultyDisk, *, boot: str = "boot-1", witnessed: SyncWatermark | None = None) -> int:
    disk.kill()
    return cut_log(disk, WAL, DIGEST, boot, witnessed)


def files(disk: FaultyDisk) -> dict[str, bytes]:
    return {name: disk.read(WAL / name) for name in disk.listdir(WAL)}


def with_unsynced_tail(durability: str = "none") -> FaultyDisk:
    """Return a log of the entries 1 to 3, of which only the first is synced."""
    node = new_node(durability=durability)
    node.put(1)
    node.vote(2)
    node.put(2, 3)
    return node.disk


def check_every_interruption(disk: FaultyDisk, synced: list[int], written: list[int]) -> None:
    """Cut the log. At each step, it must be complete, or have what was synced and know that it may lack the rest."""
    states: list[FaultyDisk] = []
    disk.observer = states.append
    cut(disk)
    disk.observer = None
    for state in [*states, disk.copy()]:
        found = recover(state)
        assert (found.damage, found.repair) == (None, False)
        assert indices(found) == written or (indices(found) == synced and found.suspect_after is not None)


@pytest.mark.parametrize("durability", ["fsync", "buffered", "buffered:60s", "interval:60s", "none"])
def test_cut_keeps_exactly_what_was_synced_wherever_it_is_interrupted(durability: str) -> None:
    for seed in range(deep(12)):
        random = Random(seed)
        node = new_node(FaultyDisk(seed), durability=durability)
        batches = {}
        for index in range(1, random.randint(2, 40)):
            node.put(index, size=random.choice([40, 40, 900]))
            batches[index] = node.seq
            if random.random() < 0.1:
                node.vote(1 + index)
        real = node.disk.copy()
        real.power_cut()
        expected = recover(real, boot="boot-2")
        synced = indices(expected)
        if node.is_buffered:  # a sync may also catch writes that came after its start, of which no one knows
            job = node.writer._executor.job
            if job is not None and job.is_performed:
                node.writer._executor.end_job(job)
            synced = [index for index in synced if batches[index] <= node.durable_seq]

        check_every_interruption(node.disk, synced, list(batches))

        found = recover(node.disk)
        assert (indices(found), found.hard_state) == (synced, expected.hard_state)
        assert (found.suspect_after, found.same_boot) == (expected.suspect_after, False)


def test_interrupted_cut_leaves_no_hole_before_a_newer_segment() -> None:
    """The mark would end just where the dropped frame did, to which the next segment is linked."""
    node = new_node(durability="buffered:60s")
    node.put(1, size=3000)
    node.vote(2)
    node.put(2, size=len(start_record(StartMark(EARLIER_BOOT, "buffered:60000"))) - RECORD_HEADER_BYTES)
    node.store.wal.append([WriteBatch(99, entries=(entry(3, size=2000),))])
    assert len(segments(node.disk)) == 2

    check_every_interruption(node.disk, [1], [1, 2, 3])

    assert indices(recover(node.disk)) == [1]


def test_cut_reports_the_lost_bytes_and_a_second_one_changes_nothing() -> None:
    disk = with_unsynced_tail()
    assert cut(disk) == 2 * (FRAME_HEADER_BYTES + RECORD_HEADER_BYTES + 40)
    before = files(disk)
    assert (cut(disk), files(disk)) == (0, before)


def test_log_under_fsync_is_never_shortened() -> None:
    node = new_node()
    node.store.wal.append([WriteBatch(9, entries=(entry(1),))])
    assert cut(node.disk) == 0
    found = recover(node.disk)
    assert (indices(found), found.same_boot, found.suspect_after) == ([1], False, None)


@pytest.mark.parametrize(("first", "second", "kept"), [("none", "fsync", [1, 2, 3, 4]), ("fsync", "none", [1, 2, 3])])
def test_durability_of_the_last_start_decides(first: str, second: str, kept: list[int]) -> None:
    disk = with_unsynced_tail(first)
    disk.kill()
    Node(disk, durability=second).put(4)
    cut(disk)
    found = recover(disk)
    assert (indices(found), found.suspect_after is None) == (kept, second == "fsync")


def test_suspicion_from_an_earlier_cut_stays() -> None:
    disk = with_unsynced_tail()
    cut(disk)
    Node(disk, durability="fsync")
    cut(disk)
    assert recover(disk).suspect_after == 2


@pytest.mark.parametrize(
    "doubt", ["stopped", "starting", "rebooted", "damaged", "older copy", "old proof", "no proof", "short", "no log"]
)
def test_log_stays_as_it_is_in_case_of_doubt(doubt: str) -> None:
    node = new_node(durability="none")
    old_proof = files(node.disk)[WATERMARK]
    node.put(1)
    node.vote(2)
    node.put(2, 3)
    disk, boot, witnessed = node.disk, "boot-1", read_watermark(node.disk, WAL, DIGEST)
    if doubt == "stopped":
        node.stop(clean=True)
    elif doubt == "starting":
        disk.kill()
        open_at(disk).wal.append([WriteBatch(1, incarnation=2)])
    elif doubt == "rebooted":
        boot = "boot-2"
    elif doubt == "damaged":
        disk.flip(segments(disk)[0], witnessed.end - 1)
    elif doubt == "short":
        disk.cut(segments(disk)[0], witnessed.end - 1)
    elif doubt == "no log":
        disk.unlink(segments(disk)[0])
    elif doubt == "older copy":
        witnessed = SyncWatermark(witnessed.segment_id + 1, 100, witnessed.state)
    elif doubt == "old proof":
        disk.overwrite(WAL / WATERMARK, 0, old_proof)
        witnessed = None
    else:
        disk.unlink(WAL / WATERMARK)
    before = files(disk)
    assert (cut(disk, boot=boot, witnessed=witnessed), files(disk)) == (0, before)
