"""A value that was accepted but never chosen stays in a Paxos log. Recovery must never present it as chosen.

One acceptor runs the real core on the real store. Its slots 1 to 4 begin with values of ballot OLD, of which only the
first is chosen. The proposer of ballot NEW has other values chosen in the rest, and has a checkpoint at slot 4.
"""

from __future__ import annotations

from collections.abc import Callable
from itertools import permutations
from random import Random

import msgspec
import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from tests.unit.storage.stores import CHECKPOINTS, IDENTITY, ROOT, SEGMENT, meta
from zcluster.base.types import KIND_FRAMES, PAXOS, Entry, Index, SnapshotMeta, StoredEntry, Term
from zcluster.consensus.api import Accept, AnyMessage, CoreSettings, InstallSnapshot
from zcluster.consensus.paxos import Paxos
from zcluster.consensus.quorum import ballot_proposer, make_ballot
from zcluster.node import start
from zcluster.storage.checkpoint import CheckpointWriter, list_checkpoints
from zcluster.storage.recover import open_store
from zcluster.storage.writer import InlineWriter

OLD, NEW, NEWER = make_ballot(1, 2), make_ballot(2, 3), make_ballot(3, 2)
CHECKPOINT = meta(4, NEW)


def value(slot: Index, ballot: Term) -> Entry:
    return Entry(slot, ballot, KIND_FRAMES, b"lost" if ballot == OLD and slot > 1 else b"chosen")


class Acceptor:
    """Replica 1. `applied` has the entries that its current process has handed to the state machine."""

    def __init__(self, memory_bytes_max: int | None = None) -> None:
        self.disk = FaultyDisk()
        self._memory_bytes_max = memory_bytes_max
        self.restart(create=True)
        self.accept(OLD, 1, 4, chosen=1)

    def restart(self, *, create: bool = False) -> None:
        self.disk.kill()
        identity = msgspec.structs.replace(IDENTITY, engine=PAXOS)
        self.store = open_store(
            self.disk,
            ROOT,
            identity=identity,
            boot_id="boot-1",
            create=create,
            segment_bytes=SEGMENT,
            memory_bytes_max=self._memory_bytes_max,
        )
        self.found = self.store.recovered
        self.writer = InlineWriter(self.store.wal, "fsync", lambda: None)
        incarnation = start.take_incarnation(self.writer, lambda: None, self.found)
        recovered = start.recovered_core(self.found, identity.configuration)
        self.core = Paxos(1, incarnation, CoreSettings(), recovered, Random(0), 0)
        self.applied: list[Entry] = []
        self._drain()

    def accept(self, ballot: Term, first: Index, last: Index, *, chosen: Index = 0) -> None:
        self.step(Accept(ballot, first, chosen, tuple(value(slot, ballot) for slot in range(first, last + 1))))

    def step(self, message: AnyMessage) -> None:
        self.core.step(ballot_proposer(message.term), 1, message, 0)
        self._drain()

    def write_checkpoint(self, checkpoint: SnapshotMeta = CHECKPOINT) -> None:
        writer = CheckpointWriter(self.disk, CHECKPOINTS, checkpoint, IDENTITY.cluster_id)
        writer.write(b"state")
        writer.finish()

    def damage_checkpoint(self) -> None:
        for newest in list_checkpoints(self.disk, CHECKPOINTS)[:1]:
            self.disk.flip(newest.path, 60)

    def exported(self) -> list[Entry]:
        """Return the entries up to the checkpoint that `node.log_export` would read for an archive."""
        covered = self.found.checkpoint.index if self.found.checkpoint else 0
        return self.store.log_reader.read(self.found.final_from, covered + 1)

    def _drain(self) -> None:
        while (ready := self.core.ready()) is not None:
            self.applied += ready.committed
            if ready.write is not None:
                self.writer.submit(ready.write)
                self.core.persisted(ready.seq, 0)


def lost(entries: list[Entry]) -> list[Index]:
    return [entry.index for entry in entries if entry.data == b"lost"]


def crash_before_the_mark(acceptor: Acceptor) -> None:
    acceptor.write_checkpoint()
    acceptor.restart()


def install(acceptor: Acceptor) -> None:
    acceptor.write_checkpoint()
    acceptor.step(InstallSnapshot(NEW, CHECKPOINT))


def crash_while_own_log_lags(acceptor: Acceptor) -> None:
    """The acceptor applies the chosen values and writes a checkpoint, but their write never reaches its log."""
    acceptor.core.step(3, 1, Accept(NEW, 2, 4, (value(2, NEW), value(3, NEW))), 0)
    assert acceptor.core.commit_index == 4
    crash_before_the_mark(acceptor)


Skip = Callable[[Acceptor], None]
each_skip = pytest.mark.parametrize("skip", [crash_before_the_mark, install, crash_while_own_log_lags])


def skipped(skip: Skip, memory_bytes_max: int | None = None) -> Acceptor:
    """Return an acceptor that got past slots 2 and 3 by a checkpoint, and has then marked slot 5 as chosen."""
    acceptor = Acceptor(memory_bytes_max)
    acceptor.accept(NEW, 4, 4)
    skip(acceptor)
    acceptor.accept(NEW, 5, 5, chosen=5)
    return acceptor


@each_skip
def test_lost_value_is_not_exported(skip: Skip) -> None:
    acceptor = skipped(skip)
    acceptor.restart()
    assert acceptor.exported() == [value(4, NEW)]
    assert acceptor.applied == [value(5, NEW)]


@each_skip
def test_lost_value_is_not_exported_behind_a_later_checkpoint(skip: Skip) -> None:
    acceptor = skipped(skip)
    acceptor.accept(NEWER, 6, 6, chosen=6)
    acceptor.write_checkpoint(meta(6, NEWER))
    acceptor.disk.unlink(list_checkpoints(acceptor.disk, CHECKPOINTS)[1].path)
    acceptor.restart()
    assert acceptor.exported() == [value(4, NEW), value(5, NEW), value(6, NEWER)]


@each_skip
def test_lost_value_is_learned_again_when_its_checkpoint_is_damaged(skip: Skip) -> None:
    acceptor = skipped(skip)
    acceptor.damage_checkpoint()
    acceptor.restart()
    assert acceptor.applied == [value(1, OLD)]
    assert not acceptor.found.repair and len(acceptor.found.entries) == 5, "it keeps all that it has accepted"
    acceptor.accept(NEW, 2, 3, chosen=5)
    acceptor.restart()
    assert acceptor.applied == [value(1, OLD), *(value(slot, NEW) for slot in range(2, 6))]


def test_values_that_are_no_longer_known_as_chosen_are_loaded() -> None:
    acceptor = skipped(install, memory_bytes_max=0)
    acceptor.damage_checkpoint()
    acceptor.restart()
    assert [entry.index for entry in acceptor.found.entries if isinstance(entry, StoredEntry)] == [1]


def test_values_learned_under_several_ballots_stay_chosen() -> None:
    acceptor = Acceptor()
    acceptor.accept(NEW, 2, 4, chosen=4)
    acceptor.restart()
    acceptor.accept(NEWER, 5, 5, chosen=5)
    acceptor.write_checkpoint(meta(5, NEWER))
    acceptor.restart()
    assert [entry.index for entry in acceptor.exported()] == [1, 2, 3, 4, 5]
    acceptor.damage_checkpoint()
    acceptor.restart()
    assert [entry.index for entry in acceptor.applied] == [1, 2, 3, 4, 5]


STEPS: dict[str, Callable[[Acceptor], None]] = {
    "accept 2": lambda acceptor: acceptor.accept(NEW, 2, 2, chosen=4),
    "accept 4": lambda acceptor: acceptor.accept(NEW, 4, 4, chosen=4),
    "accept 5": lambda acceptor: acceptor.accept(NEWER, 5, 5, chosen=5),
    "receive": Acceptor.write_checkpoint,
    "install": install,
    "restart": Acceptor.restart,
}


def walk(steps: tuple[str, ...]) -> None:
    """Take the steps, and check two further starts: one with the checkpoint, and one that finds it damaged."""
    acceptor = Acceptor()
    for step in steps:
        STEPS[step](acceptor)
    for _ in range(2):
        acceptor.restart()
        assert not lost(acceptor.exported()) and not lost(acceptor.applied), steps
        acceptor.damage_checkpoint()


def test_no_order_of_steps_presents_a_lost_value() -> None:
    for steps in permutations(STEPS, 4):
        walk(steps)
