"""Listings, counts, prefix deletions and ttls through the blocking and the async client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from zcluster.base import wire
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.blocking import KV, Consistency, bounded
from zcluster.errors import InvalidInput, NotSupported, TooLarge, WrongType
from zcluster.machines.host import ClusterMachine

KEYS = 6_000


@pytest.fixture
def kv(cluster: FakeCluster) -> Iterator[KV]:
    with closing(KV(cluster.spec, outdated=lambda spec, version: f"needs {version}")) as kv:
        yield kv


def fill(cluster: FakeCluster, count: int = KEYS) -> dict[str, bytes]:
    pairs = {f"k/{number:05}": b"0" for number in range(count)}
    with cluster.lock:
        cluster.machine.kv.apply([[wire.OP_PUT, *pair] for pair in pairs.items()])
        while cluster.machine.maintain():
            pass
    return pairs


def before_each_read(cluster: FakeCluster, action: Callable[[int], object]) -> None:
    def act(kind: int, replica: int) -> bool:
        if kind == wire.READ:
            action(replica)
        return True

    cluster.filter = act


def downgrade(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.client.kv.cluster.VERSION_WAIT_NS", 0)
    cluster.machine = ClusterMachine(4096, 1 << 20, 100)
    cluster.machine.upgrade(3)


@pytest.mark.usefixtures("patient")
@pytest.mark.parametrize("consistency", ["linearizable", "lease", "eventual", bounded(ms=50)])
@pytest.mark.medium
def test_all_pages_come_from_one_replica_and_one_moment(three: FakeCluster, consistency: Consistency) -> None:
    fill(three)
    asked = []

    def transfer(replica: int) -> None:
        asked.append(replica)
        three.machine.kv.apply([[wire.OP_INCREMENT, "k/00000", -1], [wire.OP_INCREMENT, f"k/{KEYS - 1:05}", 1]])

    before_each_read(three, transfer)
    with closing(KV(three.spec)) as kv:
        pairs = kv.list("k/", consistency=consistency)
    assert (len(pairs), sum(map(int, pairs.values()))) == (KEYS, 0)
    assert len(asked) >= 3 and len(set(asked[-3:])) == 1


@pytest.mark.medium
def test_listing_starts_again_when_its_revision_is_lost(cluster: FakeCluster, kv: KV) -> None:
    pairs = fill(cluster)

    def restart(replica: int) -> None:
        if cluster.machine.kv.scans and "k/00000" in pairs:
            cluster.machine.kv.scans.clear()
            cluster.machine.kv.apply([[wire.OP_DELETE, "k/00000"]])
            del pairs["k/00000"]

    before_each_read(cluster, restart)
    assert kv.list("k/") == pairs
    assert len(pairs) == KEYS - 1


@pytest.mark.medium
def test_after_limit_count_and_delete_prefix(cluster: FakeCluster, kv: KV) -> None:
    keys = list(fill(cluster, 12_000))
    assert list(kv.list("k/", after=keys[9], limit=3)) == keys[10:13]
    assert list(kv.list("k/", after="a", limit=3_000)) == keys[:3_000]
    assert kv.list("k/", limit=0) == kv.list("k/", after="l") == {}
    assert (kv.count("k/"), kv.count("k/000"), kv.count("l")) == (12_000, 100, 0)
    assert (kv.delete_prefix("k/000"), kv.delete_prefix("k/000"), kv.count()) == (100, 0, 11_900)


@pytest.mark.medium
def test_a_small_limit_of_large_values_takes_several_pages(kv: KV) -> None:
    for key in "abcd":
        kv.put(key, bytes(700_000))
    assert list(kv.list(limit=3)) == ["a", "b", "c"]


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        ({"limit": -1}, InvalidInput),
        ({"limit": True}, WrongType),
        ({"limit": 2.0}, WrongType),
        ({"after": b"a"}, WrongType),
    ],
)
def test_bad_arguments_of_a_listing(kv: KV, arguments: dict[str, Any], error: type[Exception]) -> None:
    with pytest.raises(error):
        kv.list("", **arguments)


def test_ttl_renew_and_increment(kv: KV) -> None:
    assert (kv.increment("n", ttl=60), kv.increment("n", 2, ttl=5), kv.ttl("n")) == (1, 3, 60)
    assert (kv.renew("n"), kv.renew("n", 0.5), kv.ttl("n")) == (True, True, 0.5)
    assert (kv.renew("absent"), kv.ttl("absent")) == (False, None)
    kv.put("n", b"plain")
    with pytest.raises(InvalidInput, match="no ttl"):
        kv.renew("n")


def test_in_pipelines_and_transactions(cluster: FakeCluster, kv: KV) -> None:
    fill(cluster, 20)
    lease, pipeline, transaction = kv.lease(), kv.pipeline(), kv.transaction()
    for batch, prefix in ((pipeline, "k/0000"), (transaction, "k/0001")):
        batch.list(prefix, after=f"{prefix}3", limit=1)
        batch.count(prefix)
        batch.delete_prefix(prefix)
        batch.increment(prefix, ttl=5)
        batch.renew(prefix)
    pipeline.revoke(lease)
    assert pipeline.execute() == [{"k/00004": b"0"}, 10, 10, 1, True, True]
    assert transaction.commit().results == [{"k/00014": b"0"}, 10, 10, 1, True]
    assert not lease.alive


def test_transaction_with_too_large_an_answer_is_refused(kv: KV) -> None:
    kv.put("large", bytes(1 << 20))
    transaction = kv.transaction()
    transaction.put("other", b"")
    for _ in range(9):
        transaction.get("large")
    with pytest.raises(TooLarge, match="nothing was changed"):
        transaction.commit(timeout=60)
    assert kv.get("other") is None


@pytest.mark.medium
def test_async_calls(cluster: FakeCluster) -> None:
    pairs = fill(cluster)

    async def main(kv: AsyncKV) -> None:
        assert await kv.list("k/") == pairs
        assert list(await kv.list("k/", after="k/00001", limit=1)) == ["k/00002"]
        assert await asyncio.gather(*(kv.count("k/") for _ in range(9))) == [KEYS] * 9
        assert await kv.delete_prefix("k/000") == 100
        assert (await kv.increment("n", ttl=60), await kv.renew("n", 30), await kv.ttl("n")) == (1, True, 30)

    with closing(AsyncKV(cluster.spec)) as kv:
        asyncio.run(main(kv))


@pytest.mark.medium
def test_version_3_still_lists(cluster: FakeCluster, kv: KV, monkeypatch: pytest.MonkeyPatch) -> None:
    downgrade(cluster, monkeypatch)
    pairs = fill(cluster)
    assert kv.list("k/") == pairs
    assert list(kv.list("k/", after="k/00000", limit=3_000)) == list(pairs)[1:3_001]


def test_version_3_refuses_with_the_version_needed(
    cluster: FakeCluster, kv: KV, monkeypatch: pytest.MonkeyPatch
) -> None:
    downgrade(cluster, monkeypatch)
    counting, listing = kv.transaction(), kv.transaction()
    counting.count("k")
    listing.list("k")
    calls: list[Callable[[], object]] = [
        kv.count,
        lambda: kv.delete_prefix("k"),
        lambda: kv.ttl("k"),
        lambda: kv.renew("k"),
        lambda: kv.increment("k", ttl=1),
        counting.commit,
        listing.commit,
    ]
    for call in calls:
        with pytest.raises(NotSupported, match="needs 4"):
            call()
