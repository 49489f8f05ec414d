"""Leases, watches and transactions work through the blocking client. The cluster is a fake."""

from __future__ import annotations

import signal
import threading

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from zcluster.base import wire
from zcluster.client.kv.blocking import KV
from zcluster.client.kv.lease import Lease
from zcluster.client.kv.operations import Versioned
from zcluster.client.kv.standing import LeaseKeeper
from zcluster.client.kv.watch import Change
from zcluster.errors import Closed, Compacted, InvalidInput, LeaseExpired, LimitReached, NotSupported


def test_revisions_of_values(kv: KV) -> None:
    assert kv.get("k", meta=True) == Versioned(None, 0)
    kv.put("other", b"")
    revision = kv.put("k", b"v")
    kv.put("other", b"")
    assert kv.get("k", meta=True) == Versioned(b"v", revision)
    with kv.pipeline() as pipeline:
        found = pipeline.get("k", meta=True)
    assert found.result() == Versioned(b"v", revision)


def test_a_lease_and_its_keys_in_one_step(kv: KV) -> None:
    kv.put("a/0", b"")
    pipeline = kv.pipeline()
    lease = pipeline.lease(ttl=10)
    pipeline.put("a/1", b"1", lease=lease)
    present = pipeline.list("a/")
    with pytest.raises(InvalidInput):
        kv.put("a/2", b"", lease=lease)
    assert not lease.alive
    assert pipeline.execute() == [lease, 2, {"a/0": b"", "a/1": b"1"}]
    assert lease.alive and present.result() == {"a/0": b"", "a/1": b"1"}
    kv.put("a/2", b"2", lease=lease)
    assert lease.revoke()
    assert [*kv.list("a/")] == ["a/0"]
    with kv.pipeline() as pipeline:
        present = pipeline.list()
    assert present.result() == {"a/0": b""}


def test_a_transaction(kv: KV) -> None:
    revision = kv.put("stock", b"5")
    for succeeded in (True, False):
        transaction = kv.transaction()
        transaction.compare_revision("stock", revision)
        transaction.compare("order", None)
        transaction.increment("stock", -1)
        transaction.put("order", b"1", ttl=10)
        found = transaction.otherwise.get("stock")
        assert transaction.commit().succeeded is succeeded
    assert found.result() == b"4"


def test_a_failed_operation_undoes_the_others(kv: KV) -> None:
    transaction = kv.transaction()
    transaction.put("a", b"text")
    transaction.increment("a")
    with pytest.raises(InvalidInput):
        transaction.commit()
    assert kv.get("a") is None


# -- leases -----------------------------------------------------------------------------------------------------------
def test_the_end_of_a_block_revokes_its_lease(kv: KV) -> None:
    with kv.lease(ttl=60) as lease:
        assert lease.alive
        kv.put("k", b"v", lease=lease)
    assert not lease.alive
    assert kv.get("k") is None
    with pytest.raises(LeaseExpired):
        kv.put("k", b"v", lease=lease)
    assert lease.revoke() is False


@pytest.mark.medium
def test_a_lost_lease_is_told_once(kv: KV, cluster: FakeCluster) -> None:
    lost = threading.Event()
    calls: list[int] = []
    lease = kv.lease(ttl=3)
    lease.on_lost(lambda: (calls.append(1), lost.set()))
    cluster.wait_for(lambda: cluster.counts[wire.KEEP_ALIVE] >= 2)  # nobody calls the client meanwhile
    assert not calls
    KV(cluster.spec).backend.write((wire.OP_REVOKE, lease.id), 0, 10)
    assert lost.wait(60)
    assert not lease.alive
    lease.on_lost(lambda: calls.append(2))
    assert calls == [1, 2]


@pytest.mark.medium
def test_a_revoked_lease_is_not_lost(kv: KV, cluster: FakeCluster) -> None:
    calls: list[int] = []
    lease, other = kv.lease(ttl=3), kv.lease(ttl=3)
    lease.on_lost(lambda: calls.append(1))
    assert lease.revoke() is True
    lease.on_lost(lambda: calls.append(2))
    asked = cluster.counts[wire.KEEP_ALIVE]
    cluster.wait_for(lambda: cluster.counts[wire.KEEP_ALIVE] >= asked + 3)
    assert other.alive
    assert calls == []


# -- watches ----------------------------------------------------------------------------------------------------------
def test_changes_from_the_call_on(kv: KV) -> None:
    kv.put("a/1", b"before")
    watch = kv.watch("a/")
    revisions = [kv.put("a/1", b"x"), kv.put("b", b""), kv.put("a/2", b"y")]
    kv.delete("a/1")
    assert [next(watch) for _ in range(3)] == [
        Change("a/1", b"x", revisions[0]),
        Change("a/2", b"y", revisions[2]),
        Change("a/1", None, revisions[2] + 1),
    ]


def test_since_a_revision(kv: KV) -> None:
    for i in range(5):
        kv.put("k", b"%d" % i)
    with kv.watch(since=3) as watch:
        assert [next(watch).value for _ in range(2)] == [b"3", b"4"]
    assert list(watch) == []
    with pytest.raises(InvalidInput):
        kv.watch(since=-1)


def test_an_answer_ahead_and_no_more(kv: KV, cluster: FakeCluster) -> None:
    watch = kv.watch()
    for _ in range(5):
        kv.put("k", b"")
    assert cluster.counts[wire.WATCH] == 1
    next(watch)
    for _ in range(5):
        kv.put("k", b"")
    cluster.wait_for(lambda: cluster.counts[wire.WATCH] == 2)
    assert [next(watch).revision for _ in range(9)] == list(range(2, 11))


def test_close_ends_a_reader_that_waits(kv: KV, cluster: FakeCluster) -> None:
    watch = kv.watch()
    changes: list[Change] = []
    reader = threading.Thread(target=lambda: changes.extend(watch))
    reader.start()
    cluster.wait_for(lambda: cluster.counts[wire.WATCH] == 1)
    watch.close()
    reader.join(60)
    assert not reader.is_alive()
    assert changes == []


def test_closing_the_client_raises_closed(kv: KV) -> None:
    waiting, behind = kv.watch("nothing"), kv.watch()
    kv.put("k", b"")
    kv.put("k", b"")
    assert next(behind).revision == 1
    kv.close()
    with pytest.raises(Closed):
        next(waiting)
    with pytest.raises(Closed):
        list(behind)
    assert list(behind) == []


def test_ctrl_c_ends_a_watch(kv: KV) -> None:
    watch = kv.watch()
    main = threading.main_thread().ident
    assert main is not None
    timer = threading.Timer(0.2, signal.pthread_kill, (main, signal.SIGINT))
    with pytest.raises(KeyboardInterrupt):
        timer.start()  # on a busy machine, the signal may come before this call returns
        next(watch)
    timer.join()
    kv.put("k", b"v")
    assert next(watch).value == b"v"


@pytest.mark.medium
def test_a_new_leader_goes_on(three: FakeCluster) -> None:
    kv = KV(three.spec)
    watch = kv.watch()
    seen: list[int] = []
    reader = threading.Thread(target=lambda: seen.extend(next(watch).revision for _ in range(60)))
    reader.start()
    for i in range(60):
        kv.put("k", b"")
        if i % 20 == 10:
            three.lead(i // 20 + 1)
    reader.join(60)
    assert seen == list(range(1, 61))
    kv.close()


def test_a_refused_watch_raises_the_matching_error(kv: KV, cluster: FakeCluster) -> None:
    def refuse(code: int) -> None:
        cluster.filter = lambda kind, _: (wire.FAILED, wire.encode([code, "no"])) if kind == wire.WATCH else True

    refuse(wire.E_LIMIT)
    with pytest.raises(LimitReached):
        next(kv.watch())
    refuse(wire.E_BAD_REQUEST)
    with pytest.raises(NotSupported, match="restart"):
        next(kv.watch())


def test_another_cluster_in_its_place(cluster: FakeCluster) -> None:
    kv = KV(cluster.spec)
    watch = kv.watch()
    kv.backend._connected().with_session(lambda session, _: session.switch_cluster("fake"))
    with pytest.raises(Compacted):
        next(watch)
    kv.close()


def test_dropped_leases_and_watches_are_forgotten(kv: KV) -> None:
    lease: Lease | None = kv.lease(ttl=3)
    watch = kv.watch()
    standing = kv.backend._connected().session.standing
    keeper = standing.source(LeaseKeeper)
    assert (len(standing.in_flight()), len(keeper._leases)) == (1, 1)
    del lease, watch
    forgotten = threading.Event()
    while standing.in_flight() or keeper._leases:
        forgotten.wait(0.05)
