"""Check stream segments after damage, and after crashes while they are sealed, trimmed or transferred.

A workload runs on whole nodes (`stream_cluster`), one of which records what it does to its disk. The cluster is then
started again with each disk that a crash could have left of that one.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterator
from pathlib import Path
from random import Random
from typing import NamedTuple
from unittest.mock import patch

from tests.crash.crash_points import Bounds, count_crash_states, crash_states
from tests.crash.faults import all_faults
from tests.crash.recording_disk import Image, RecordingDisk
from tests.crash.stream_cluster import StreamCluster
from tests.crash.walk import Progress, Tally, silent
from zcluster.base.owned_files import FileSet, OwnedFile
from zcluster.errors import Corrupt, StorageError
from zcluster.storage import files
from zcluster.storage.checkpoint import CheckpointReader, list_checkpoints
from zcluster.storage.files import FileDirectory, read_whole, reader_of
from zcluster.storage.recover import CHECKPOINTS


class Promise(NamedTuple):
    """From `operations` on the disk, the stream has at least the records from `trimmed` up to `end`."""

    operations: int
    trimmed: int
    end: int


class Recording:
    """A workload's cluster. Its node `replica` is the one that crashes, at any step after `begin`."""

    def __init__(self, engine: str, nodes: int, durability: str) -> None:
        self.replica, self.durability = nodes, durability
        self.disks = {replica: RecordingDisk() for replica in range(1, nodes + 1)}
        self.disk = self.disks[self.replica]
        self.cluster = StreamCluster(engine, nodes, self.disks, durability=durability).start()
        self.promises: list[Promise] = []
        self.first_step = self._trimmed = 0

    def begin(self) -> None:
        self.first_step = len(self.disk.trace)
        self._promise()

    def append(self, count: int) -> None:
        for _ in range(count):
            self.cluster.append(1)
            self._promise()

    def trim(self, before: int) -> None:
        self._trimmed = before
        self._promise()
        self.cluster.trim(before)

    def _promise(self) -> None:
        self.promises.append(Promise(len(self.disk.trace), self._trimmed, self.cluster.end))


def sealing(engine: str, durability: str) -> Recording:
    """Appends that seal stream segments, with checkpoints between them."""
    recording = Recording(engine, 1, durability)
    recording.begin()
    recording.append(26)
    recording.cluster.settle()
    return recording


def trimming(engine: str, durability: str) -> Recording:
    """Trims, and the checkpoints and deletions that follow on an idle node."""
    recording = Recording(engine, 1, durability)
    recording.append(22)
    recording.begin()
    for before in (9, 22):
        recording.trim(before)
        recording.cluster.settle()
    return recording


def transfer(engine: str, durability: str) -> Recording:
    """A follower that has some stream segments gets a checkpoint that names others."""
    recording = Recording(engine, 3, durability)
    cluster = recording.cluster
    recording.append(10)
    cluster.settle()
    cluster.cluster.crash(recording.replica)
    cluster.until(cluster.cluster.leader)
    cluster.sleep(100)
    recording.append(30)
    recording.trim(5)
    recording.begin()
    cluster.cluster.start(recording.replica)
    cluster.settle()
    assert cluster.life(recording.replica).replica.applied_total < 20, "it has caught up from the log"
    return recording


STREAM_WORKLOADS: dict[str, Callable[[str, str], Recording]] = {
    "sealing": sealing,
    "trimming": trimming,
    "transfer": transfer,
}


def check_checkpoints(image: Image, data_directory: Path) -> None:
    """Assert that every checkpoint on the disk has all its files, intact."""
    disk = RecordingDisk(image)
    for info in list_checkpoints(disk, data_directory / CHECKPOINTS):
        with CheckpointReader(disk, info.path) as checkpoint:
            for file in checkpoint.files:
                with FileDirectory(disk, data_directory).open(file) as read_at:
                    read_whole(file, read_at)


def check_restart(recording: Recording, image: Image, promise: Promise) -> None:
    """Assert that the cluster serves what was promised, needs no repair, goes on, and leaves no file behind."""
    others = {replica: RecordingDisk(disk.now()) for replica, disk in recording.disks.items()}
    disks = others | {recording.replica: RecordingDisk(image)}
    engine = recording.cluster.spec.settings.engine
    cluster = StreamCluster(engine, len(disks), disks, boot=2, durability=recording.durability).start()
    offsets = cluster.read()
    assert offsets.start <= promise.trimmed, f"records below {offsets.start} are gone"
    assert offsets.stop >= promise.end or recording.durability != "fsync", f"it ends at {offsets.stop}"
    cluster.end = offsets.stop
    cluster.settle()
    cluster.append(4)
    assert cluster.read() == range(offsets.start, cluster.end)
    assert not any(cluster.events(replica) for replica in disks)


def distinct_states(recording: Recording, bounds: Bounds, limit: int | None) -> Iterator[tuple[int, Image, Promise]]:
    """Yield each disk once for each promise. With a `limit`, yield an even sample of some tens of times as many."""
    disk, seen = recording.disk, set()
    every = max(1, count_crash_states(disk.trace, disk.image, bounds) // (50 * limit)) if limit else 1
    starts = [promise.operations for promise in recording.promises]
    for operations, image in crash_states(disk.trace, disk.image, bounds, every):
        promise = recording.promises[bisect_right(starts, operations) - 1]
        if operations >= recording.first_step and (key := (image.fingerprint(), promise)) not in seen:
            seen.add(key)
            yield operations, image, promise


def walk_streams(
    name: str,
    engine: str,
    durability: str,
    bounds: Bounds,
    *,
    limit: int | None = None,
    progress: Progress = silent,
) -> Tally:
    """Check the checkpoints of the crash states, and restart the cluster from all, or from `limit` evenly spread."""
    recording = STREAM_WORKLOADS[name](engine, durability)
    states = list(distinct_states(recording, bounds, limit))
    every = -(-len(states) // limit) if limit else 1
    tally = Tally(f"crash, {name}, {engine}, {durability}", len(states))
    for number, (operations, image, promise) in enumerate(states):
        try:
            check_checkpoints(image, recording.cluster.spec.data_directory(f"n{recording.replica}"))
            if number % every == 0:
                check_restart(recording, image, promise)
                tally.continued += 1
        except (AssertionError, StorageError) as error:
            tally.complain(f"{tally.name}, state {number}, after {operations} operations", error)
        tally.states += 1
        progress(tally)
    return tally


# -- corruption -------------------------------------------------------------------------------------------------------
DATA = Path("/data")
PAGE_BYTES = 512
"""Small pages give a small file every region: first, middle and short last page, and their checksums."""


def inject_segment(*, bits: int = 1, progress: Progress = silent) -> Tally:
    """Give a file each single fault. Every read must be right or fail, and reading the whole file must fail."""
    with patch.object(files, "PAGE_BYTES", PAGE_BYTES), patch.object(files, "STEP_BYTES", PAGE_BYTES):
        disk, owned = RecordingDisk(), FileSet()
        directory = FileDirectory(disk, DATA)
        disk.make_directory(DATA)
        for seed in range(2):
            content = Random(seed).randbytes(2 * PAGE_BYTES + 300)
            file = owned.create("segment", [content])
            directory.write(file, reader_of([content]))
        faults = list(all_faults(disk, directory.path_of(file), bits=bits, truncation_step=1))
        tally = Tally("corruption, stream segment", len(faults))
        for kind, _, offset, image in faults:
            try:
                _check_reads(FileDirectory(RecordingDisk(image), DATA), file, content)
                tally.verdicts[kind, "reported"] += 1
            except AssertionError as error:
                tally.complain(f"{kind} at {offset}", error)
            tally.states += 1
            progress(tally)
    return tally


def _check_reads(directory: FileDirectory, file: OwnedFile, content: bytes) -> None:
    try:
        with directory.open(file) as read_at:
            for offset, size in ((0, 1), (500, 30), (PAGE_BYTES, PAGE_BYTES), (len(content) - 9, 9), (0, len(content))):
                try:
                    data = read_at(offset, size)
                except Corrupt:
                    continue
                assert data == content[offset : offset + size], f"wrong bytes from {offset}"
            read_whole(file, read_at)
    except Corrupt:
        return
    raise AssertionError("the damage is not noticed")
