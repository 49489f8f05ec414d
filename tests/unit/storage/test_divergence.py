"""The files of a replica whose history differs."""

from __future__ import annotations

from pathlib import Path
from random import Random

import msgspec
import pytest

from zcluster.base.types import CHECKSUM, Configuration, Divergence, History, Identity, SnapshotMeta
from zcluster.errors import Corrupt
from zcluster.sim.world.disk import SimulatedDisk
from zcluster.storage.checkpoint import CheckpointReceiver, CheckpointWriter, replace_file
from zcluster.storage.divergence import store_divergence
from zcluster.storage.recover import open_store, seed_store

DIRECTORY = Path("/n3")
IDENTITY = Identity(1, "c", 3, "raft", (1, 2, 3))
OWN = SnapshotMeta(5, 1, Configuration((1, 2, 3)), history=History(1, 5))
FOREIGN = SnapshotMeta(9, 1, OWN.configuration, history=History(1, 9, CHECKSUM.pack(4, 1, 0)))


@pytest.fixture
def disk():
    disk = SimulatedDisk(Random(1))
    seed_store(disk, DIRECTORY, IDENTITY, OWN, [b"own"], segment_bytes=4096)
    return disk


def start(disk):
    disk.lose_cache("nothing")
    return open_store(disk, DIRECTORY, identity=IDENTITY, boot_id="", create=False, segment_bytes=4096).recovered


def test_checkpoint_that_arrived_during_the_stop_is_not_adopted(disk):
    store_divergence(disk, DIRECTORY, Divergence(4, OWN.history))
    CheckpointWriter(disk, DIRECTORY / "checkpoints", FOREIGN, "c").finish()
    found = start(disk)
    assert (found.checkpoint, found.divergence, found.damage) == (OWN, Divergence(4, OWN.history), None)


def test_unreadable_divergence_refuses_the_start(disk):
    replace_file(disk, DIRECTORY / "diverged.json", [b"{"])
    with pytest.raises(Corrupt, match="copy its directory"):
        start(disk)


def test_older_node_may_forward_a_checkpoint_without_announcing_its_history(disk):
    data = disk.read(CheckpointWriter(disk, DIRECTORY, FOREIGN, "c").finish())
    announced = msgspec.structs.replace(FOREIGN, history=None)
    receiver = CheckpointReceiver(disk, DIRECTORY / "checkpoints", announced, len(data), "c")
    receiver.write(0, data)
    assert disk.read(receiver.finish()) == data
