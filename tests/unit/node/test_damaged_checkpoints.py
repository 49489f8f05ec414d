"""A running replica replaces its newest checkpoint if that is damaged when a peer or a client needs it."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.crash.stream_cluster import StreamCluster
from zcluster.base import wire
from zcluster.storage.checkpoint import list_checkpoints, verify

DAMAGES: dict[str, Callable[[bytes], bytes | None]] = {
    "header": lambda data: b"Z" + data[1:],
    "block": lambda data: data[:-20] + bytes([data[-20] ^ 1]) + data[-19:],
    "truncated": lambda data: data[:-30],
    "deleted": lambda data: None,
}


def kept(cluster: StreamCluster, replica: int) -> list[Path]:
    return [info.path for info in list_checkpoints(cluster.disk(replica), cluster.life(replica).store.checkpoints)]


def intact(cluster: StreamCluster, replica: int) -> list[int]:
    return [verify(cluster.disk(replica), path).index for path in kept(cluster, replica)]


def write_checkpoint(cluster: StreamCluster, replica: int) -> int:
    cluster.run(wire.OP_PUT, "k", bytes(1200))
    covering = cluster.life(cluster.leader).replica.applied.index
    return int(cluster.ask(wire.CHECKPOINT, wire.encode([covering]), replica).content[0])


def damage(cluster: StreamCluster, replica: int, kind: str) -> None:
    disk, path = cluster.disk(replica), kept(cluster, replica)[0]
    handle = disk.open(path)
    data = DAMAGES[kind](disk.pread(handle, disk.size(handle), 0))
    if data is None:
        disk.unlink(path)
    else:
        disk.truncate(handle, 0)
        disk.pwritev(handle, [data], 0)
    disk.close(handle)


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.parametrize("kind", DAMAGES)
def test_follower_catches_up_from_a_leader_with_a_damaged_checkpoint(engine: str, kind: str) -> None:
    cluster = StreamCluster(engine).start()
    leader, away = cluster.leader, cluster.followers[0]
    cluster.cluster.crash(away)
    older, newest = write_checkpoint(cluster, leader), write_checkpoint(cluster, leader)
    damage(cluster, leader, kind)
    cluster.cluster.start(away)
    cluster.until(lambda: cluster.life(away).replica.applied.index >= newest, seconds=10)
    assert cluster.events(leader) == ["checkpoint_damaged"]
    assert intact(cluster, leader) == [newest, older]


def test_checkpoint_that_is_cut_during_its_transfer_is_replaced() -> None:
    cluster = StreamCluster().start()
    leader, away = cluster.leader, cluster.followers[0]
    cluster.cluster.crash(away)
    newest = write_checkpoint(cluster, leader)
    cluster.cluster.start(away)
    cluster.until(lambda: cluster.life(leader).sending)
    damage(cluster, leader, "truncated")
    cluster.until(lambda: cluster.life(away).replica.applied.index >= newest, seconds=10)
    assert cluster.events(leader) == ["checkpoint_damaged"]


def test_acceptor_replaces_a_checkpoint_that_it_could_not_send() -> None:
    cluster = StreamCluster("paxos").start()
    sender, receiver = cluster.followers
    newest = write_checkpoint(cluster, sender)
    damage(cluster, sender, "block")
    cluster.life(sender).replica.snapshot_status(receiver, False, cluster.world.now)
    cluster.until(lambda: cluster.events(sender) and kept(cluster, sender), seconds=10)
    assert intact(cluster, sender) == [newest]


@pytest.mark.parametrize("kind", DAMAGES)
def test_idle_node_answers_only_with_an_intact_checkpoint(kind: str) -> None:
    cluster = StreamCluster(nodes=1).start()
    older, newest = write_checkpoint(cluster, 1), write_checkpoint(cluster, 1)
    assert cluster.ask(wire.CHECKPOINT, b"").content == [newest]
    assert cluster.events(1) == []
    damage(cluster, 1, kind)
    assert cluster.ask(wire.CHECKPOINT, b"").content == [newest]
    assert intact(cluster, 1) == [newest, older]
