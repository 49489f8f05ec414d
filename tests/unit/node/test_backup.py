"""A backup from one replica's files contains all entries that can be applied in order, and reports the rest."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from zcluster.admin.restoring.recover import Finding, explain
from zcluster.base import wire
from zcluster.base.types import (
    KIND_FRAMES,
    KIND_NOOP,
    PAXOS,
    RAFT,
    Configuration,
    Entry,
    Identity,
    SnapshotMeta,
    WriteBatch,
)
from zcluster.config import FORMAT, ClusterSpec, NodeSpec, Settings
from zcluster.errors import Corrupt, StorageError
from zcluster.node import backup
from zcluster.node.backup import Rebuilt, manifest_of, open_covering, rebuild
from zcluster.node.features import machine_for
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.recover import CHECKPOINTS, WAL, open_store
from zcluster.storage.writer import InlineWriter

ROOT = Path("/data/n1")


def spec_of(engine: str) -> ClusterSpec:
    return ClusterSpec(
        format=FORMAT,
        name="c",
        cluster_id="cluster-a",
        settings=Settings(engine=engine),
        nodes=tuple(NodeSpec(f"n{i}", i) for i in (1, 2, 3)),
        socket_directory="/nowhere",
    )


def frames(index: int, *frames: bytes) -> Entry:
    return Entry(index, 1 << 16 | 1, KIND_FRAMES, wire.encode(wire.Payload(0, 1000 + index, list(frames))))


def put(key: str) -> bytes:
    return wire.encode((1 << 32 | 5, int(key[1:]), 0, ((wire.OP_PUT, key, b"v"),)))


def rebuilt(engine: str, *entries: Entry) -> Rebuilt:
    disk = FaultyDisk()
    disk.make_directory(ROOT.parent)
    identity = Identity(FORMAT, "cluster-a", 1, engine, (1, 2, 3))
    store = open_store(disk, ROOT, identity=identity, boot_id="b", create=True)
    writer = InlineWriter(store.wal, "fsync", lambda: None, lambda: 1)
    writer.submit(WriteBatch(seq=1, entries=entries))
    writer.close(clean=False)
    store.close()
    disk.kill()
    store = open_store(disk, ROOT, identity=identity, boot_id="b", create=False)
    return rebuild(disk, store, spec_of(engine))


REGISTER = frames(1, wire.encode((5, 0, 0, ((wire.OP_REGISTER,),))))


@pytest.mark.parametrize("engine", [RAFT, PAXOS])
def test_everything_is_applied_committed_or_not(engine: str) -> None:
    found = rebuilt(engine, REGISTER, frames(2, put("k1")), Entry(3, 1 << 16 | 1, KIND_NOOP, b""), frames(4, put("k2")))
    assert [key for key, _ in found.machine.kv.items()] == ["k1", "k2"]
    assert (found.index, found.left_out, found.log_time_ms) == (4, 0, 1004)


def test_entries_behind_a_hole_are_left_out() -> None:
    """A proposer may choose slot 5 before slot 4 has reached this acceptor."""
    found = rebuilt(PAXOS, REGISTER, frames(2, put("k1")), frames(3, put("k2")), frames(5, put("k3")))
    assert [key for key, _ in found.machine.kv.items()] == ["k1", "k2"]
    assert (found.index, found.left_out) == (3, 1)
    finding = Finding(node="n1", state="sound", index=3, epoch=1, left_out=1)
    assert any(
        "1 later entries" in line and "entry 4" in line
        for line in explain({"n1": finding}, "n1", spec_of(PAXOS).settings)
    )
    whole = Finding(node="n1", state="sound", index=3, epoch=1)
    assert not any("later entries" in line for line in explain({"n1": whole}, "n1", spec_of(PAXOS).settings))


# -- checkpoints that cannot be used -----------------------------------------------------------------------------------
IDENTITY = Identity(FORMAT, "cluster-a", 1, RAFT, (1, 2, 3))


@pytest.fixture
def disk() -> FaultyDisk:
    """With the data directory of a node that has never written anything."""
    made = FaultyDisk()
    made.make_directory(ROOT.parent)
    open_store(made, ROOT, identity=IDENTITY, boot_id="b", create=True).close()
    made.kill()
    return made


def write_checkpoint(disk: FaultyDisk, index: int, chunks: list[bytes] | None = None) -> Path:
    writer = CheckpointWriter(disk, ROOT / CHECKPOINTS, SnapshotMeta(index, 1, Configuration((1, 2, 3))), "cluster-a")
    for chunk in chunks or machine_for(Settings()).capture().chunks():
        writer.write(chunk)
    return writer.finish()


def rebuilt_without_log(disk: FaultyDisk) -> Rebuilt:
    for name in disk.listdir(ROOT / WAL):
        disk.unlink(ROOT / WAL / name)
    return rebuild(disk, open_store(disk, ROOT, identity=IDENTITY, boot_id="b", create=False), spec_of(RAFT))


def test_older_checkpoint_is_no_backup_of_a_later_write(disk: FaultyDisk) -> None:
    write_checkpoint(disk, 4)
    with pytest.raises(StorageError, match="no checkpoint at index 5 or later"):
        open_covering(disk, ROOT / CHECKPOINTS, "n1", 5)


def test_missing_data_directory_is_a_storage_error(disk: FaultyDisk) -> None:
    with pytest.raises(StorageError, match="elsewhere"):
        open_covering(disk, ROOT / "elsewhere", "n1", 5)


def test_checkpoint_that_is_pruned_before_it_is_opened_gives_way_to_a_newer_one(disk, monkeypatch) -> None:
    pruned, list_checkpoints = write_checkpoint(disk, 5), backup.list_checkpoints

    def list_and_replace(*arguments):
        found = list_checkpoints(*arguments)
        if disk.exists(pruned):
            write_checkpoint(disk, 9)
            disk.unlink(pruned)
        return found

    monkeypatch.setattr(backup, "list_checkpoints", list_and_replace)
    with open_covering(disk, ROOT / CHECKPOINTS, "n1", 5) as checkpoint:
        assert checkpoint.meta.index == 9


def test_damaged_checkpoint_is_reported_as_damaged(disk: FaultyDisk) -> None:
    disk.flip(write_checkpoint(disk, 5), 30)
    with pytest.raises(Corrupt):
        open_covering(disk, ROOT / CHECKPOINTS, "n1", 5)


def test_malformed_state_is_neither_backed_up_nor_recovered(disk: FaultyDisk) -> None:
    path = write_checkpoint(disk, 5, [b"not a state"])
    with (
        open_covering(disk, ROOT / CHECKPOINTS, "n1", 5) as checkpoint,
        pytest.raises(StorageError, match="back up another node"),
    ):
        manifest_of(spec_of(RAFT), "n1", checkpoint, zcluster="", created_ms=0)
    with pytest.raises(StorageError, match=path.name):
        rebuilt_without_log(disk)


def test_node_without_a_log_is_recovered_from_its_newest_intact_checkpoint(disk: FaultyDisk) -> None:
    write_checkpoint(disk, 5)
    disk.flip(write_checkpoint(disk, 9), 30)
    found = rebuilt_without_log(disk)
    assert (found.index, found.checkpoint_index) == (5, 5)
    assert found.lost


def test_node_without_a_log_and_a_checkpoint_is_not_taken_for_empty(disk: FaultyDisk) -> None:
    disk.flip(write_checkpoint(disk, 9), 30)
    with pytest.raises(StorageError, match="neither the log nor a checkpoint"):
        rebuilt_without_log(disk)
