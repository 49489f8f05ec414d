"""Buffered writes go on while the disk syncs. The tests control the clock and the disk, and never sleep."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import IDENTITY, SEGMENT, WAL, entry, indices, open_at, recover, segments
from zcluster.base.types import MS, NEVER, HardState, WriteBatch
from zcluster.errors import InvalidInput
from zcluster.storage.policy import LAG_MAX, Durability
from zcluster.storage.record import cluster_digest
from zcluster.storage.wal import read_segments, read_watermark, spare_name
from zcluster.storage.writer import InlineWriter, Writer

TIMEOUT = 10.0
DIGEST = cluster_digest(IDENTITY.cluster_id)
MODES = ["fsync", "buffered:60s", "interval:60s", "none"]
MOST_OF_A_SEGMENT = SEGMENT * 3 // 4


class Log:
    """A writer whose background work happens only when the test says so."""

    def __init__(self, durability: str = "buffered", *, size: int = SEGMENT, disk: FaultyDisk | None = None) -> None:
        self.disk, self.now, self.seq = disk or FaultyDisk(), 1, 0
        self.wal = open_at(self.disk, create=disk is None, size=size).wal
        self.writer = InlineWriter(self.wal, durability, lambda: None, lambda: self.now, immediate=False)
        self.writer.submit(WriteBatch(0, incarnation=1))
        self.settle()
        self.disk.log.clear()

    def put(self, size: int = 40, **fields: object) -> bool:
        """Write an entry, and return whether it is acknowledged."""
        self.seq += 1
        self.writer.submit(WriteBatch(self.seq, entries=(entry(self.seq, 1, size),), **fields))
        self.writer.pump()
        return self.writer.completed().seq == self.seq

    def begin_sync(self) -> None:
        self.now = self.writer.next_deadline()
        self.writer.pump()
        assert self.writer.has_background_work

    def finish_job(self) -> None:
        self.writer.background_step()
        self.writer.background_step()

    def settle(self) -> None:
        self.writer.pump()
        while self.writer.has_background_work:
            self.writer.background_step()

    def syncs(self) -> list[str]:
        return [line.split()[1] for line in self.disk.log if "sync" in line]

    def last_frame(self):
        return read_segments(self.disk, WAL, DIGEST)[-1].scan.last

    def watermark(self):
        return read_watermark(self.disk, WAL, DIGEST)


def test_buffered_means_ten_milliseconds() -> None:
    assert Durability.parse("buffered") == Durability.parse("buffered:10ms") == Durability("buffered", 10 * MS)


@pytest.mark.parametrize("text", ["buffer", "buffered:", "buffered:0", "buffered:61s"])
def test_bad_interval_is_refused(text: str) -> None:
    with pytest.raises(InvalidInput, match="buffered:10ms"):
        Durability.parse(text)


def test_sync_vouches_only_for_what_was_written_before_it_began() -> None:
    log = Log()
    assert log.put() and log.writer.next_deadline() == 1 + 10 * MS
    first, first_bytes = log.last_frame(), log.writer.completed().unsynced_bytes
    log.begin_sync()
    assert log.put() and not log.syncs()
    log.writer.background_step()
    assert log.put() and log.last_frame().synced == first.synced
    during = log.writer.completed()
    log.writer.background_step()
    after = log.writer.completed()
    assert (during.unsynced_since, after.unsynced_since) == (1, log.now)
    assert after.unsynced_bytes == during.unsynced_bytes - first_bytes
    assert log.writer.next_deadline() == log.now + 10 * MS
    assert log.put() and log.last_frame().synced == log.watermark().end == first.end


@pytest.mark.parametrize("durability", ["buffered", "buffered:1s", "buffered:60s"])
def test_writes_are_held_back_only_while_sync_is_a_second_late(durability: str) -> None:
    log = Log(durability)
    log.put()
    log.begin_sync()
    log.now += LAG_MAX - 1
    assert log.put()
    log.now += 1
    assert not log.put() and log.writer.next_deadline() == NEVER
    log.finish_job()
    assert log.writer.completed().seq == 3


def test_vote_waits_for_a_sync_that_began_after_it() -> None:
    log = Log()
    log.put()
    log.begin_sync()
    assert not log.put(hard_state=HardState(2, 1)) and not log.put()
    log.finish_job()
    assert log.writer.completed().seq == 1 and log.watermark().state.term == 0
    log.finish_job()
    assert log.writer.completed().seq == 3
    log.disk.power_cut()
    assert recover(log.disk).hard_state == HardState(2, 1)


def test_new_segment_vouches_for_nothing_until_predecessor_and_name_are_synced() -> None:
    log = Log("buffered:60s")
    log.put(MOST_OF_A_SEGMENT)
    log.begin_sync()
    assert all(log.put(MOST_OF_A_SEGMENT) for _ in range(4)) and not log.syncs()
    old, new = segments(log.disk)
    log.finish_job()
    assert log.put() and (log.last_frame().synced, log.watermark().segment_id) == (0, 1)
    log.disk.log.clear()
    handles = len(log.disk.handles)
    log.finish_job()
    assert log.syncs() == [old.name, WAL.name, new.name]
    assert log.watermark().segment_id == 2 and len(log.disk.handles) == handles - 1
    assert log.put() and len(segments(log.disk)) == 3


def test_spare_is_not_written_under_a_name_that_may_be_lost() -> None:
    disk = Log().disk
    disk.close(disk.open(WAL / spare_name(0), create=True))
    disk.kill()
    log = Log(disk=disk)
    assert log.put(MOST_OF_A_SEGMENT) and log.put(MOST_OF_A_SEGMENT)
    assert len(segments(disk)) == 2 and disk.read(WAL / spare_name(0)) == b""


def test_trim_keeps_the_predecessor_of_an_unsynced_segment() -> None:
    log = Log()
    assert log.put(MOST_OF_A_SEGMENT) and log.put(MOST_OF_A_SEGMENT)
    log.settle()
    log.writer.trim(100)
    log.writer.pump()
    assert log.put(MOST_OF_A_SEGMENT)
    log.finish_job()
    assert [segment.id for segment in log.wal.segments] == [2, 3]


@pytest.mark.parametrize("durability", MODES)
def test_checkpoints_are_deleted_only_after_earlier_batches_are_synced(durability: str) -> None:
    log, found = Log(durability), []

    def clear() -> int:
        twin = log.disk.copy()
        twin.power_cut()
        found.append(indices(recover(twin)))
        return 0

    log.put()
    log.writer.submit(WriteBatch(2, entries=(entry(2),)))
    log.writer.trim(clear)
    log.settle()
    assert found == [[1, 2]] and log.writer.completed().unsynced_bytes == 0


def test_trim_syncs_what_was_written_while_checkpoints_were_deleted() -> None:
    log = Log("none")
    log.put(MOST_OF_A_SEGMENT)
    log.wal.append([WriteBatch(2, entries=(entry(2, 1, MOST_OF_A_SEGMENT),))])
    assert log.wal.trim(2) == 1 and log.wal.unsynced_bytes == 0


@pytest.mark.parametrize("durability", ["interval:60s", "none"])
@pytest.mark.parametrize("size", [SEGMENT, 1 << 20], ids=["roll", "fill"])
def test_unsynced_figures_follow_the_syncs_of_the_log_itself(durability: str, size: int) -> None:
    log = Log(durability, size=size)
    while not log.syncs():
        log.now += 1
        log.put(size // 20)
    completion = log.writer.completed()
    assert completion.unsynced_bytes == log.wal.unsynced_bytes
    assert completion.unsynced_since == (log.now if completion.unsynced_bytes else 0)


@pytest.mark.parametrize("durability", ["buffered", "interval:10ms"])
def test_failed_sync_is_final_and_leaves_no_deadline(durability: str) -> None:
    log = Log(durability)
    log.put()
    log.disk.fail("fdatasync")
    log.now += 10 * MS
    log.settle()
    assert log.writer.completed().error is not None and log.writer.next_deadline() == NEVER
    log.disk.log.clear()
    log.writer.close(clean=True)
    assert not log.disk.log


def test_end_of_a_sync_does_not_hide_a_failed_write() -> None:
    log = Log()
    log.put()
    log.begin_sync()
    log.writer.background_step()
    log.disk.fail("pwritev")
    assert not log.put()
    log.writer.background_step()
    assert log.writer.completed().error is not None


def test_clean_stop_syncs_what_was_held_back() -> None:
    log = Log()
    assert log.put(MOST_OF_A_SEGMENT) and log.put(MOST_OF_A_SEGMENT)
    log.now += LAG_MAX
    assert not log.put(2 * SEGMENT)
    log.writer.close(clean=True)
    log.disk.power_cut()
    found = recover(log.disk)
    assert found.clean_stop and indices(found) == [1, 2, 3]


class GatedDisk(FaultyDisk):
    """The syncs of the kind `gated` wait until `opened` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.gated = ""
        self.reached, self.opened = threading.Event(), threading.Event()

    def fdatasync(self, handle: int) -> None:
        self._pass("file")
        super().fdatasync(handle)

    def fsync_directory(self, directory: Path) -> None:
        self._pass("directory")
        super().fsync_directory(directory)

    def _pass(self, kind: str) -> None:
        assert not self.gated or threading.current_thread().name == "zcluster-log-helper"
        if kind == self.gated:
            self.reached.set()
            assert self.opened.wait(TIMEOUT)


@pytest.mark.parametrize("gated", ["file", "directory"])
def test_loop_writes_while_helper_is_stuck_in_a_sync(gated: str) -> None:
    disk, now, notified = GatedDisk(), [1], threading.Event()
    size = 1 << 20  # large enough to be filled ahead in the other modes
    writer = Writer(open_at(disk, create=True, size=size).wal, "buffered", notified.set, lambda: now[0])
    disk.gated = gated

    def put(seq: int) -> int:
        writer.submit(WriteBatch(seq, entries=(entry(seq, 1, size // 6),)))
        writer.pump()
        return writer.completed().seq

    assert all(put(seq) == seq for seq in range(1, 7))
    assert disk.reached.wait(TIMEOUT)
    assert all(put(seq) == seq for seq in range(7, 14))
    now[0] += LAG_MAX
    assert put(14) == 13 and writer.next_deadline() == NEVER
    disk.opened.set()
    while writer.next_deadline() != 0:
        assert notified.wait(TIMEOUT)
        notified.clear()
    writer.close(clean=False)
    assert (writer.completed().seq, writer.completed().error) == (14, None)
    disk.gated = ""
    assert indices(recover(disk, size=size)) == list(range(1, 15))
