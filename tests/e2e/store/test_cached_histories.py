"""Cached reads in the histories of a real cluster: they are recorded, and judged as linearizable reads."""

from __future__ import annotations

import asyncio

import pytest

from tests.polling import until
from zcluster.client.kv.cluster import ClusterBackend
from zcluster.client.kv.cluster_aio import AsyncClusterBackend
from zcluster.testing import ClusterUnderTest
from zcluster.transport.cached_reads.copies import Copies

KEY = "zcluster/service/web/first"


@pytest.fixture(scope="module")
def shared(tmp_path_factory):
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(tmp_path_factory.mktemp("home")))
        started = ClusterUnderTest(nodes=1, workers=0)
    with started:
        until(lambda: list(started.directory.glob("run/*.changes")))
        yield started


@pytest.fixture
def cluster(shared):
    shared.begin_test()
    return shared


def get(client):
    return client.kv.get(KEY, consistency="cached")


def get_with_revision(client):
    return client.kv.get(KEY, meta=True, consistency="cached").value


def get_in_a_loop(client):
    async def main():
        return await client.aio.kv.get(KEY, consistency="cached")

    return asyncio.run(main())


def list_service(client):
    return client.services("web")["first"].encode()


@pytest.mark.parametrize("read", [get, get_with_revision, get_in_a_loop, list_service])
def test_the_plugin_records_the_answers_of_copies_and_finds_a_stale_one(cluster, read, monkeypatch):
    with cluster.connect() as client:
        for value in (b"1", b"2"):
            client.kv.put(KEY, value)
            assert [read(client), read(client)] == [value, value]
        assert [operation.output for operation in cluster.history() if operation.kind == "get"] == ["1", "1", "2", "2"]
        cluster.assert_linearizable()

        monkeypatch.setattr(Copies, "find", lambda self, op: self._newer[op])
        client.kv.put(KEY, b"3")
        assert read(client) == b"2"
    for stale_reads in (False, True):
        with pytest.raises(AssertionError, match="no order explains"):
            cluster.assert_linearizable(stale_reads=stale_reads)


@pytest.mark.parametrize("read", [get, get_in_a_loop])
@pytest.mark.medium
def test_a_write_just_after_the_clusters_answer_ends_the_copy(cluster, read, monkeypatch):
    blocking_read = ClusterBackend.read
    async_read = AsyncClusterBackend.read

    def read_then_write(self, op, consistency, timeout):
        result = blocking_read(self, op, consistency, timeout)
        if consistency == "linearizable":
            writer.kv.put(KEY, b"new")
        return result

    async def await_read_then_write(self, op, consistency, timeout):
        result = await async_read(self, op, consistency, timeout)
        if consistency == "linearizable":
            await writer.aio.kv.put(KEY, b"new")
        return result

    with cluster.connect() as client, cluster.connect() as writer:
        writer.kv.put(KEY, b"old")
        monkeypatch.setattr(ClusterBackend, "read", read_then_write)
        monkeypatch.setattr(AsyncClusterBackend, "read", await_read_then_write)
        assert [read(client), read(client)] == [b"old", b"new"]
