"""No revision, fencing token or offset is handed out twice after a copy is put back, and nothing else makes a jump."""

from __future__ import annotations

import shutil

import pytest

import zcluster
from zcluster.admin.lifecycle import down, up
from zcluster.coordination import Lock

WAIT_S = 60
JUMPED = 1 << 40


@pytest.fixture(autouse=True)
def stop_cluster(private_home):
    yield
    down("default")


def take_token_and_append(client, value):
    """Return a fencing token, and the revision and position after it."""
    client.stream("orders").append(value, timeout=WAIT_S)
    reader = client.stream("orders").read()
    list(reader)
    with Lock(client, "report") as token:
        pass
    return token, client.kv.revision(), reader.position


@pytest.mark.medium(only=["raft-cluster"], guide="operations.md")
@pytest.mark.parametrize(("engine", "part"), [("raft", "cluster"), ("paxos", "cluster"), ("raft", "data")])
def test_copy_that_is_put_back_twice_repeats_no_position(private_home, tmp_path, engine, part):
    place = private_home / "default" if part == "cluster" else private_home / "default" / "data"
    cluster, _ = up("default", {"engine": engine, "workers": 0}, WAIT_S)
    with cluster.connect() as client:
        _, kept_revision, kept_position = take_token_and_append(client, b"kept")
    down("default")
    shutil.copytree(place, tmp_path / "copy", symlinks=True)
    cluster, _ = up("default", {}, WAIT_S)
    with cluster.connect() as client:
        token, revision, position = take_token_and_append(client, b"lost")
    assert token < JUMPED

    for number in range(2):
        down("default")
        place.rename(tmp_path / f"old-{number}")
        shutil.copytree(tmp_path / "copy", place, symlinks=True)
        cluster, _ = up("default", {}, WAIT_S)
        with cluster.connect() as client:
            new_token, new_revision, new_position = take_token_and_append(client, b"new")
            assert new_token > revision
            with client.kv.watch("", since=kept_revision) as changes:
                assert changes.next(WAIT_S).revision == new_token
            assert [record.value for record in client.stream("orders").read(kept_position)] == [b"new"]
            with pytest.raises(zcluster.Compacted), client.kv.watch("", since=revision) as changes:
                changes.next(WAIT_S)
            with pytest.raises(zcluster.Compacted):
                next(client.stream("orders").read(position))
        revision, position = new_revision, new_position


def test_only_a_power_cut_makes_buffered_writes_jump_and_only_once():
    cluster, _ = up("default", {"durability": "buffered", "workers": 0}, WAIT_S)

    def revisions_used_by_restarts():
        with cluster.connect() as client:
            before = client.kv.put("key", b"", timeout=WAIT_S)
        cluster.kill("all")
        cluster.start("all")
        down("default")
        up("default", {}, WAIT_S)
        with cluster.connect() as client:
            return before, client.kv.put("key", b"", timeout=WAIT_S) - before

    assert revisions_used_by_restarts() == (1, 1)
    cluster.power_cut()
    up("default", {}, WAIT_S)
    first, used = revisions_used_by_restarts()
    assert first > JUMPED and used == 1
