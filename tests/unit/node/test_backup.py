"""A backup from one replica's files contains all entries that can be applied in order, and reports the rest."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from zcluster.admin.restoring.recover import Finding, explain
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, PAXOS, RAFT, Entry, Identity, WriteBatch
from zcluster.config import FORMAT, ClusterSpec, NodeSpec, Settings
from zcluster.node.backup import Rebuilt, rebuild
from zcluster.storage.recover import open_store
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
