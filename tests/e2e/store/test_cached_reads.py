"""Cached reads send no message, and never return stale data whatever happens to the change table's file."""

from __future__ import annotations

import asyncio
import os
import shutil

import psutil
import pytest

import zcluster
from tests.e2e.node_programs import OLDER
from tests.polling import until
from zcluster.admin import lifecycle
from zcluster.admin.restoring import recover, restore
from zcluster.client.lanes import Lanes
from zcluster.client.session import ClientSession
from zcluster.system import control
from zcluster.transport.cached_reads import reader, table_file
from zcluster.transport.cached_reads.table import SINCE_VERSION, TABLE_BYTES


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(tmp_path_factory.mktemp("home")))
        started = zcluster.LocalCluster(nodes=3, workers=0)
    with started:
        assert started.verify()["equal"]  # every node has made its start, which replaces the table
        yield started


@pytest.fixture
def client(cluster):
    with cluster.connect() as connected:
        yield connected


@pytest.fixture
def sent(monkeypatch):
    """The reads that this process has sent to any cluster."""
    reads = []
    send, call_on_lane = ClientSession.read, Lanes.call

    def record(session, op, *arguments):
        reads.append(op)
        send(session, op, *arguments)

    def record_lane(lanes, ops, group, timeout):
        outcome = call_on_lane(lanes, ops, group, timeout)
        if outcome is not None and group is not None:
            reads.extend(ops)
        return outcome

    monkeypatch.setattr(ClientSession, "read", record)
    monkeypatch.setattr(Lanes, "call", record_lane)
    return reads


def cached(client, key, **options):
    return client.kv.get(key, consistency="cached", **options)


def is_served_from_a_copy(client, key, sent):
    cached(client, key)
    sent.clear()
    cached(client, key)
    return not sent


def table_of(cluster):
    return cluster.directory / table_file.relative_path(cluster.spec.cluster_id)


@pytest.mark.medium(guide="store.md")
def test_every_kind_of_change_is_seen_at_once(cluster, client, sent):
    key = "kinds/größe"
    with cluster.connect() as writer:
        kv = writer.kv
        lease = kv.lease()

        def in_transaction():
            transaction = kv.transaction()
            transaction.put(key, b"transaction")
            transaction.commit()

        def in_pipeline():
            with kv.pipeline() as pipeline:
                for number in range(3000):
                    pipeline.put(f"kinds/{number}", b"")
                pipeline.put(key, b"pipeline")

        def expire():
            kv.renew(key, 0.1)
            until(lambda: kv.get(key) is None)

        changes = [
            (lambda: None, None),
            (lambda: kv.put(key, b""), b""),
            (lambda: kv.append(key, b"4"), b"4"),
            (lambda: kv.increment(key), b"5"),
            (lambda: kv.cas(key, b"5", b"6"), b"6"),
            (lambda: kv.put(key, b"6"), b"6"),
            (lambda: kv.delete(key), None),
            (in_transaction, b"transaction"),
            (expire, None),
            (lambda: kv.put(key, b"leased", lease=lease), b"leased"),
            (lease.revoke, None),
            (in_pipeline, b"pipeline"),
            (lambda: kv.delete_prefix("kinds/"), None),
        ]
        for change, expected in changes:
            change()
            assert cached(client, key) == expected
            assert cached(client, key, meta=True) == kv.get(key, meta=True)
            until(lambda: is_served_from_a_copy(client, key, sent))


def test_a_small_new_value_needs_no_message_either(sent):
    """One node, because a client rightly asks the cluster if a follower writes the row between its two looks."""

    async def get():
        return await client.aio.kv.get("small", consistency="cached")

    with zcluster.LocalCluster(nodes=1, workers=0) as single, single.connect() as client:
        for number in range(20):
            if number == 10:
                sent.clear()
            client.kv.put("small", b"%d" % number)
            assert cached(client, "small") == asyncio.run(get()) == b"%d" % number
        assert not sent


def test_async_gets_have_copies_and_let_other_tasks_run(client, sent):
    async def main():
        kv = client.aio.kv
        for _ in range(500):
            assert await kv.get("async", consistency="cached") is None
        assert len(sent) == 1
        writing = asyncio.create_task(kv.put("async", b"set"))
        while await kv.get("async", consistency="cached") is None:
            pass
        assert await kv.get("async", meta=True, consistency="cached") == (b"set", await writing)

    asyncio.run(asyncio.wait_for(main(), 60))


def test_service_discovery_has_copies_that_no_caller_can_change(client, sent):
    def is_listed_from_a_copy():
        client.services("web")
        sent.clear()
        return client.services("web") == {"first": "127.0.0.1:1"} and not sent

    assert client.services("web") == {}
    with client.register("web", "127.0.0.1:1", name="first"):
        client.services("web").clear()
        assert client.services("web") == {"first": "127.0.0.1:1"}
        until(is_listed_from_a_copy)
    assert client.services("web") == {}


def test_a_closed_client_has_no_copies_and_no_descriptor(cluster):
    def count_open_tables():
        return sum(file.path.endswith(".changes") for file in psutil.Process().open_files())

    with cluster.connect() as client:
        cached(client, "closed")
        while_open = count_open_tables()
    assert count_open_tables() < while_open
    with pytest.raises(zcluster.Closed):
        cached(client, "closed")


def delete(path):
    path.unlink()


def cut_short(path):
    os.truncate(path, 0)


def replace_with_a_copy(path):
    shutil.copy(path, path.with_name("copy"))
    path.with_name("copy").replace(path)


def replace_with_a_pipe(path):
    path.unlink()
    os.mkfifo(path)


def move_away(path):
    path.replace(path.with_name("moved"))


@pytest.mark.parametrize("fate", [delete, cut_short, replace_with_a_copy, replace_with_a_pipe, move_away])
def test_a_lost_table_costs_only_round_trips(cluster, client, sent, fate):
    key = fate.__name__
    until(lambda: is_served_from_a_copy(client, key, sent))
    assert cluster.verify()["equal"]  # no follower is about to write the file
    fate(table_of(cluster))
    for number in range(20):
        client.kv.put(key, b"%d" % number)
        assert cached(client, key) == b"%d" % number
    until(lambda: is_served_from_a_copy(client, key, sent))


def test_a_table_that_is_moved_back_is_not_trusted(cluster, client, sent):
    table = table_of(cluster)
    until(lambda: is_served_from_a_copy(client, "back", sent))
    move_away(table)
    client.kv.put("back", b"new")
    table.with_name("moved").replace(table)
    assert cached(client, "back") == b"new"
    client.kv.put("back", b"newer")
    assert cached(client, "back") == b"newer"
    assert cluster.verify()["equal"]
    client.kv.put("back", b"newest")
    until(lambda: is_served_from_a_copy(client, "back", sent))


def test_a_table_of_another_kernel_is_not_trusted(cluster, client, sent):
    table = table_of(cluster)
    with table.open("r+b") as file:
        file.seek(TABLE_BYTES)
        file.write(b"another boot")
        file.flush()
        try:
            assert not is_served_from_a_copy(client, "kernel", sent)
        finally:
            file.seek(TABLE_BYTES)
            file.write(table_file.trailer())
    until(lambda: is_served_from_a_copy(client, "kernel", sent))


def test_without_a_majority_an_unchanged_key_is_served(cluster, client, sent):
    client.kv.put("majority", b"kept")
    until(lambda: is_served_from_a_copy(client, "majority", sent))
    for node in cluster.nodes.values():
        node.pause()
    try:
        assert cached(client, "majority", timeout=0.1) == b"kept"
        with pytest.raises(zcluster.Timeout):
            cached(client, "never read", timeout=0.1)
    finally:
        for node in cluster.nodes.values():
            node.resume()
    cluster.wait_healthy()


@pytest.mark.parametrize("frozen_clock", [False, True])
def test_a_table_that_vanished_with_the_only_node_is_left(frozen_clock, sent, monkeypatch):
    """No process is left that could retire the file, so the client must notice by itself."""
    if frozen_clock:
        monkeypatch.setattr(reader, "monotonic_ns", lambda: 1 << 60)
    with zcluster.LocalCluster(nodes=1, workers=0) as alone, alone.connect() as client:
        until(lambda: is_served_from_a_copy(client, "key", sent))
        table_of(alone).unlink()
        alone.nodes["n1"].kill()
        alone.nodes["n1"].start()
        client.kv.put("key", b"new", timeout=60)
        assert cached(client, "key") == b"new"


def test_copies_end_with_down_a_recovery_and_a_restore(tmp_path, sent):
    named, _ = lifecycle.up("default", {"nodes": 1, "workers": 0})
    try:
        with named.connect() as client:
            client.kv.put("key", b"in the backup")
            named.backup(tmp_path / "backup.zb")
            until(lambda: is_served_from_a_copy(client, "key", sent))
            named.down()
            assert not table_of(named).exists()
            with pytest.raises(zcluster.Timeout, match="stopped"):
                until(lambda: cached(client, "key", timeout=0.1) is None)

            recovered, _, _ = recover.force_new(named, "n1")
            assert cached(client, "key") == b"in the backup"
            client.kv.put("key", b"later")
            assert cached(client, "key") == b"later"
            until(lambda: is_served_from_a_copy(client, "key", sent))

            recovered.down(purge=True)
            restore.restore(tmp_path / "backup.zb", "default", {"nodes": 1, "workers": 0})
            assert cached(client, "key") == b"in the backup"
            until(lambda: is_served_from_a_copy(client, "key", sent))
    finally:
        lifecycle.down("default", purge=True)


def test_nothing_is_kept_until_the_last_older_node_has_restarted(sent, monkeypatch):
    monkeypatch.setenv("OLDER_VERSION", str(SINCE_VERSION - 1))
    monkeypatch.setattr(control, "COMMANDS", {**control.DEFAULT_COMMANDS, "replica": (OLDER,)})
    with zcluster.LocalCluster(nodes=2, workers=0) as mixed, mixed.connect() as client:
        for node in list(mixed.nodes):
            client.kv.put("key", node.encode())
            assert cached(client, "key") == node.encode()
            assert not is_served_from_a_copy(client, "key", sent)
            (mixed.directory / f"{node}.new").touch()
            mixed.restart(node)
        until(lambda: is_served_from_a_copy(client, "key", sent))
