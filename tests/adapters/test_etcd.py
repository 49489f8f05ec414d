"""The etcd client handles failing nodes, and explains the requests that etcd refuses."""

from __future__ import annotations

import importlib.util
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.adapters.etcd_nodes import ETCD, EtcdNodes

if importlib.util.find_spec("grpc") is None or ETCD is None:
    pytest.skip("etcd is not installed: bin/test --adapters", allow_module_level=True)

from zcluster.coordination import Lock


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[EtcdNodes]:
    with EtcdNodes(tmp_path) as nodes:
        yield nodes


@pytest.fixture
def node(tmp_path: Path) -> Iterator[EtcdNodes]:
    with EtcdNodes(tmp_path, 1) as single:
        yield single


def write_until_done(client: zcluster.Client, key: str, value: bytes) -> None:
    """Write the key. After an unknown outcome, read it before trying again."""
    while True:
        try:
            client.kv.put(key, value, timeout=20)
            return
        except zcluster.Unknown:
            if client.kv.get(key, timeout=20) == value:
                return


def test_nodes_that_die_one_after_the_other_lose_nothing(nodes: EtcdNodes) -> None:
    with zcluster.connect(nodes.address) as client, client.kv.watch("k/") as changes, client.lease(ttl=20) as lease:
        client.kv.put("mine", b"", lease=lease)
        for number in range(3):
            nodes.kill(number)
            write_until_done(client, f"k/{number}", b"v")
            assert client.kv.get("mine", timeout=20) == b""
            nodes.restart(number)
        assert [next(changes).key for _ in range(3)] == ["k/0", "k/1", "k/2"]
        assert lease.alive


def test_write_without_a_majority_is_known_not_to_be_applied(nodes: EtcdNodes) -> None:
    with zcluster.connect(nodes.address) as client:
        client.kv.put("k", b"1")
        nodes.wait_caught_up(2)
        nodes.kill(0)
        nodes.kill(1)
        error: zcluster.Error | None = None
        while not isinstance(error, zcluster.NoQuorum):  # the last one may still believe that somebody leads
            with pytest.raises((zcluster.NoQuorum, zcluster.Unknown)) as caught:
                client.kv.put("other", b"2", timeout=1)
            error = caught.value
        assert "nothing was changed" in str(error)
        with pytest.raises(zcluster.Timeout):
            client.kv.get("k", timeout=1)
        assert client.kv.get("k", consistency="eventual") == b"1"


def test_unanswered_write_is_unknown_and_not_repeated(node: EtcdNodes) -> None:
    with zcluster.connect(node.address) as client:
        assert client.kv.increment("n") == 1
        node.pause(0)
        with pytest.raises(zcluster.Unknown):
            client.kv.put("n", b"5", timeout=0.5)
        node.resume(0)
        assert client.kv.get("n", timeout=20) in (b"1", b"5")


def test_lock_is_free_soon_after_its_holder_stopped(node: EtcdNodes) -> None:
    with zcluster.connect(node.address) as first, zcluster.connect(node.address) as second:
        token = Lock(first, "report", ttl=2).acquire()
        first.close()  # its lease is not kept alive any more
        assert Lock(second, "report", ttl=2).acquire(timeout=20) > token


def test_watch_behind_the_history_is_told_so(node: EtcdNodes) -> None:
    with zcluster.connect(node.address) as client:
        last = [client.kv.put("k", b"%d" % number) for number in range(5)][-1]
        node.compact(last)
        with pytest.raises(zcluster.Compacted) as caught:
            next(client.kv.watch("", since=1))
        assert caught.value.revision == last


def test_limits_of_etcd_are_told_by_name(node: EtcdNodes) -> None:
    with zcluster.connect(node.address) as client:
        for size in (2 << 20, 3 << 20):  # refused by etcd, and by its gRPC
            with pytest.raises(zcluster.TooLarge, match="max-request-bytes"):
                client.kv.put("large", bytes(size))
        change = client.kv.transaction()
        for number in range(200):
            change.put(str(number), b"")
        with pytest.raises(zcluster.TooLarge, match="max-txn-ops"):
            change.commit()
        with pytest.raises(zcluster.NotSupported, match="empty"):
            client.kv.put("", b"")
        assert client.kv.list() == {"ready": b""}


def test_write_at_the_quota_is_unknown(tmp_path: Path) -> None:
    """etcd may have applied it. A lease that it may have granted changes no key, so that is a plain refusal."""
    with EtcdNodes(tmp_path, 1, "--quota-backend-bytes", "500000") as node, zcluster.connect(node.address) as client:
        with pytest.raises(zcluster.Unknown, match="quota-backend-bytes"):
            client.kv.put("large", bytes(1_000_000))
        with pytest.raises(zcluster.LimitReached, match="quota-backend-bytes"):
            client.kv.put("expiring", b"", ttl=60)
        assert client.kv.delete_prefix("") == 1
