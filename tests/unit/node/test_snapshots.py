"""Replicas compute digests at agreed indices, and pass checkpoints in slices to a slower writer thread."""

from __future__ import annotations

import time
from collections.abc import Iterator
from itertools import count
from pathlib import Path
from typing import cast

from zcluster.base.types import NEVER, Configuration, SnapshotMeta
from zcluster.machines.api import Snapshot
from zcluster.node.snapshots import (
    BUSY_FACTOR,
    DIGESTS_MAX,
    LOG_PER_CHECKPOINT,
    SPACING_PER_BYTE,
    SPREAD_LEAD,
    SPREAD_PER_BYTE,
    WAITERS_MAX,
    CheckpointPolicy,
    Checkpoints,
    Digests,
    SnapshotPump,
)
from zcluster.storage.checkpoint import BackgroundCheckpoint

# -- digests -----------------------------------------------------------------------------------------------------------
A = (b"a", 1)


def test_known_digests_are_bounded() -> None:
    digests = Digests(0, 0)
    for index in range(1, DIGESTS_MAX + 3):
        assert digests.marked(index, free=True)
        digests.done(index, str(index))
    assert list(digests.known) == list(range(3, DIGESTS_MAX + 3))


def test_second_mark_during_digest_is_skipped() -> None:
    digests = Digests(0, 0)
    assert digests.marked(5, free=True)
    assert not digests.marked(6, free=True)
    assert digests.running == 5
    assert digests.known == {6: None}


def test_digest_waiters_are_answered_once_decided() -> None:
    digests = Digests(0, 0)
    assert digests.ask(A, 5)
    assert digests.answers(applied=4) == []
    digests.marked(5, free=True)
    assert digests.answers(applied=9) == [], "it is being worked out"
    digests.done(5, None)
    assert digests.answers(applied=9) == [(A, 5, None)]
    assert digests.answers(applied=9) == []
    assert all(digests.ask(A, 100) for _ in range(WAITERS_MAX))
    assert not digests.ask(A, 100)


def test_marks_once_an_interval_if_written() -> None:
    digests = Digests(100, 0)
    assert digests.next_deadline(0) == NEVER
    assert not digests.wants_mark(0, 1_000)
    assert not digests.wants_mark(3, 99)
    assert digests.wants_mark(3, 100)
    assert not digests.wants_mark(4, 1_000), "its own mark is the only news"
    assert not digests.wants_mark(5, 150)
    assert digests.wants_mark(5, 200)
    assert Digests(0, 0).next_deadline(7) == NEVER


# -- the pump ----------------------------------------------------------------------------------------------------------
META = SnapshotMeta(7, 1, Configuration((1,)), 0)


class Thread:
    """Takes chunks when it is told to; `BackgroundCheckpoint` from the loop's side."""

    def __init__(self, room: int) -> None:
        self.free = room
        self.chunks: list[bytes] = []
        self.finished = False

    def room(self) -> int:
        return self.free

    def put(self, chunk: bytes) -> None:
        self.free -= 1
        self.chunks.append(chunk)

    def finish(self) -> None:
        self.finished = True

    def result(self) -> Path | None:
        return Path("7.ckpt") if self.finished else None


class Frozen:
    files = ()

    def chunks(self) -> Iterator[bytes]:
        yield from (b"%d" % number for number in range(5))


def test_checkpoint_resumes_when_its_thread_has_room() -> None:
    thread = Thread(room=2)
    done: list[SnapshotMeta] = []
    pump = SnapshotPump(
        lambda meta, files: cast(BackgroundCheckpoint, thread),
        lambda meta, error, size: done.append(meta),
        lambda *_: None,
        time.monotonic_ns,
        lambda: 0,
    )
    pump.checkpoint(META, cast(Snapshot, Frozen()))
    pump_until_idle(pump)
    assert (len(thread.chunks), pump.due) == (2, NEVER), "the queue is full: its thread will wake the loop"
    for _ in range(4):
        thread.free += 1
        pump_until_idle(pump)
    assert thread.chunks == [b"0", b"1", b"2", b"3", b"4"]
    assert done == [META]


def pump_until_idle(pump: SnapshotPump) -> None:
    """Call the pump whenever it is due, as an otherwise idle event loop would."""
    while pump.pump() or pump.due < NEVER:
        pass


def test_checkpoint_keeps_pace_with_the_log() -> None:
    thread, logged = Thread(room=100), [1000]
    clock = count()
    pump = SnapshotPump(
        lambda meta, files: cast(BackgroundCheckpoint, thread),
        lambda *_: None,
        lambda *_: None,
        clock.__next__,
        lambda: logged[0],
    )
    pump.checkpoint(META, cast(Snapshot, Frozen()))
    pump.pump()
    assert len(thread.chunks) == 1
    logged[0] += 4 * LOG_PER_CHECKPOINT
    pump.pump()  # it would rest
    assert len(thread.chunks) == 4


def test_routine_checkpoint_is_spread_until_it_is_awaited_or_the_log_gains() -> None:
    thread, logged, now = Thread(room=100), [0], [0]
    pump = SnapshotPump(
        lambda meta, files: cast(BackgroundCheckpoint, thread),
        lambda *_: None,
        lambda *_: None,
        lambda: now[0],
        lambda: logged[0],
    )
    pump.checkpoint(META, cast(Snapshot, Frozen()))

    def written() -> int:
        for _ in range(10):
            pump.pump(spread=True)
        return len(thread.chunks)

    assert (written(), pump.due) == (1, SPREAD_PER_BYTE)
    now[0] = pump.due
    assert written() == 2
    logged[0] = 1
    assert written() == SPREAD_LEAD
    pump.pump()
    assert written() == SPREAD_LEAD + 1


def test_checkpoint_soon_after_the_last_needs_more_log() -> None:
    checkpoints = Checkpoints(CheckpointPolicy(checkpoint_bytes=100, checkpoint_interval=0), 0, 0)
    checkpoints.end(0, 7, size_bytes=50)
    checkpoints.bytes_since = BUSY_FACTOR * 100 - 1
    assert not checkpoints.wanted(50 * SPACING_PER_BYTE - 1, 8)
    assert checkpoints.wanted(50 * SPACING_PER_BYTE, 8)
    checkpoints.bytes_since += 1
    assert checkpoints.wanted(1, 8)


def test_large_state_waits_for_as_large_a_log_after_a_restart() -> None:
    checkpoints = Checkpoints(CheckpointPolicy(checkpoint_bytes=10, checkpoint_interval=0, recovered_bytes=100), 7, 0)
    checkpoints.bytes_since = 99
    assert not checkpoints.wanted(1, 8)
    checkpoints.bytes_since = 100
    assert checkpoints.wanted(1, 8)


def test_checkpoint_is_repeated_twice_at_most_to_release_files() -> None:
    checkpoints = Checkpoints(CheckpointPolicy(checkpoint_bytes=1000, checkpoint_interval=0), META.index, 0)
    repeated = []
    for now in range(3):
        checkpoints.release(100, now)
        repeated.append(checkpoints.repeat)
        checkpoints.begin(META)
        checkpoints.complete(META)
        checkpoints.end(now, META.index, size_bytes=50)
    assert repeated == [True, True, False]


def test_large_checkpoint_is_not_repeated_at_once_for_small_files() -> None:
    checkpoints = Checkpoints(CheckpointPolicy(checkpoint_bytes=1000, checkpoint_interval=0), 0, 0)
    checkpoints.end(0, META.index, size_bytes=100_000_000)
    for seconds, wanted in ((99, False), (100, True)):
        checkpoints.release(4 << 20, seconds * 10**9)
        assert checkpoints.wanted(seconds * 10**9, META.index) == wanted
