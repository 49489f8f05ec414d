"""Damage that a checkpoint covers costs no entry, and any other damage is admitted."""

from __future__ import annotations

from random import Random

import pytest

from tests.unit.storage.stores import CHECKPOINTS, entry, indices, open_at
from zcluster.base.types import Configuration, HardState, Identity, SnapshotMeta, WriteBatch
from zcluster.sim.world.disk import SimulatedDisk
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.writer import InlineWriter

ALONE, THREE = (1,), (1, 2, 3)
both_engines = pytest.mark.parametrize("engine", ["raft", "paxos"])


class Log:
    """A killed replica with a frame for each index, and a checkpoint at 10. Without `marks`, no mark gives a bound."""

    def __init__(self, engine, voters, written=range(1, 21), *, marks=False, clean=False, size=40, epoch=1):
        self.disk, self.identity = SimulatedDisk(Random(0)), Identity(1, "c", 1, engine, voters)
        writer = InlineWriter(open_at(self.disk, create=True, identity=self.identity).wal, "fsync", lambda: None)
        writer.submit(WriteBatch(0, HardState(2, 1), incarnation=1))
        for seq, index in enumerate(written, 1):
            writer.submit(WriteBatch(seq, entries=(entry(index, size=size),), chosen=int(marks)))
        writer.close(clean)
        CheckpointWriter(self.disk, CHECKPOINTS, SnapshotMeta(10, epoch, Configuration(voters)), "c").finish()

    def place_of(self, index):
        for path in self.disk.paths(".wal"):
            if (offset := self.disk.current[path].current.find(b"\0%d.1:" % index)) >= 0:
                return path, offset
        raise KeyError(index)

    def start(self, *flipped):
        """Return the indices behind the checkpoint, and whether a repair is needed."""
        for index in flipped:
            self.disk.flip(*self.place_of(index), 0)
        self.disk.lose_cache("all")
        self.found = open_at(self.disk, identity=self.identity).recovered
        return [index for index in indices(self.found) if index > 10], self.found.repair


@both_engines
def test_any_covered_byte_costs_a_single_node_nothing(engine):
    log = Log(engine, ALONE)
    intact, (path, end) = log.disk, log.place_of(10)
    for offset in range(0, end + 40, 11):
        log.disk = intact.copy(Random(0))
        log.disk.flip(path, offset, 3)
        assert log.start() == ([*range(11, 21)], False), offset
        assert log.found.damage is not None and log.disk.paths(".damaged")
        assert log.start() == ([*range(11, 21)], False) and log.found.damage is None


@both_engines
@pytest.mark.parametrize("size", [40, 500])
def test_covered_damage_needs_no_peer(engine, size):
    assert Log(engine, THREE, marks=engine == "paxos", size=size).start(3, 9) == ([*range(11, 21)], False)


def test_paxos_log_without_a_bound_is_kept_and_repaired():
    log = Log("paxos", THREE)
    assert log.start(3) == log.start() == ([*range(11, 21)], True)


def test_lost_slot_behind_a_hole_is_admitted():
    assert Log("paxos", THREE, [1, 2, 15, *range(3, 13)], marks=True).start(15) == ([11, 12], True)


@both_engines
@pytest.mark.parametrize(("flipped", "kept"), [((11,), []), ((3, 14), [11, 12, 13]), ((3, 20), [*range(11, 20)])])
def test_damage_behind_the_checkpoint_ends_the_log_there(engine, flipped, kept):
    assert Log(engine, ALONE).start(*flipped) == (kept, True)


@pytest.mark.parametrize(("last", "repair"), [(10, False), (11, True)])
def test_clean_stop_tells_whether_the_last_entry_was_covered(last, repair):
    assert Log("raft", ALONE, range(1, last + 1), clean=True).start(last) == ([], repair)


@pytest.mark.parametrize("size", [40, 3000])
def test_damage_does_not_hide_that_a_checkpoint_contradicts_the_log(size):
    assert Log("raft", THREE, size=size, epoch=2).start(10) == ([], True)


def test_contradicting_checkpoint_is_removed():
    log = Log("raft", THREE, epoch=2)
    assert log.start() == ([*range(11, 21)], False)
    assert not [path for path in log.disk.durable if path.endswith(".ckpt")]


def test_repair_after_a_bad_first_frame_lasts():
    log = Log("raft", THREE, size=1500)
    assert log.start(13) == ([11, 12], True)
    log.disk.kill()
    writer = InlineWriter(open_at(log.disk, identity=log.identity).wal, "fsync", lambda: None)
    writer.submit(WriteBatch(1, entries=(entry(13),), repair=False))
    assert log.start() == ([11, 12, 13], False)
