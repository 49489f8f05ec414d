"""A client from before a power cut raises if its position was lost, and otherwise goes on or starts again.

The client is stalled until the new writes have passed its position.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import zcluster
from tests.e2e.power.losing import BUFFERED, loss, sync
from tests.polling import until
from zcluster.client.kv.standing import OpenWatches
from zcluster.coordination import Election, Lock
from zcluster.objects import Replicated, delete, reads
from zcluster.testing import ClusterUnderTest

WAIT_S = 60


@pytest.fixture
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(**BUFFERED) as made:
        yield made


@pytest.fixture
def client(cluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as made:
        yield made


def cut_before_next_request(cluster, client, monkeypatch, write=lambda other: None) -> None:
    """Let a `loss` precede the client's next request to the store. `write` gets the new client."""
    ask = client.kv.backend.ask

    def cut_and_ask(*arguments):
        monkeypatch.setattr(client.kv.backend, "ask", ask)
        with loss(cluster) as other:
            write(other)
        return ask(*arguments)

    monkeypatch.setattr(client.kv.backend, "ask", cut_and_ask)


def wait_watching(client: zcluster.Client, count: int) -> None:
    watches = client.kv.backend._connected().session.standing.source(OpenWatches)
    until(lambda: len(watches._watches) >= count)


def in_thread(function: Callable[[], object]):
    pool = ThreadPoolExecutor(1)
    try:
        return pool.submit(function)
    finally:
        pool.shutdown(wait=False)


class Tally:
    def __init__(self):
        self.names = []

    def add(self, name):
        self.names.append(name)

    @reads
    def all(self):
        return list(self.names)


# -- readers that raise -----------------------------------------------------------------------------------------------
@pytest.mark.medium(guide="cluster.md")
def test_watches_and_stream_readers_raise_and_new_ones_miss_nothing(cluster, client):
    stream = client.stream("orders")
    stream.append(b"kept")
    sync(cluster)
    waiting, busy = client.kv.watch("quiet/"), client.kv.watch("busy/", previous=True)
    client.kv.put("busy/old", b"")
    until(lambda: busy._answers)
    reader = stream.read(follow=True)
    stream.append(b"lost")
    assert [reader.next(WAIT_S).value for _ in range(2)] == [b"kept", b"lost"]
    assert client.kv.get("busy/old", consistency="cached") == b""

    with loss(cluster, client) as other:
        other.kv.put("quiet/new", b"")
        other.kv.put("busy/new", b"")
        other.stream("orders").append_all([b"new 1", b"new 2"])

    assert busy.next(WAIT_S).key == "busy/old"  # it had arrived
    for watch in (waiting, busy):
        with pytest.raises(zcluster.Compacted, match="rollback") as caught:
            watch.next(WAIT_S)
        assert caught.value.revision == client.kv.revision()
    with pytest.raises(zcluster.Compacted, match="records were lost"):
        reader.next(WAIT_S)
    assert client.kv.get("busy/old", consistency="cached") is None
    assert [record.value for record in stream.read()] == [b"kept", b"new 1", b"new 2"]
    with client.kv.watch("quiet/", since=caught.value.revision) as again:
        client.kv.put("quiet/later", b"")
        assert again.next(WAIT_S).key == "quiet/later"


@pytest.mark.medium
def test_readers_of_a_blocked_event_loop_raise(cluster, client):
    async def main():
        aio, stream = client.aio, client.stream("orders")
        stream.append(b"kept")
        sync(cluster)
        watch = await aio.kv.watch("key/")
        following = aio.stream("orders").read(follow=True)
        stream.append(b"lost")
        assert [(await following.next(WAIT_S)).value for _ in range(2)] == [b"kept", b"lost"]

        with loss(cluster) as other:
            other.kv.put("key/new", b"")
            other.stream("orders").append_all([b"new 1", b"new 2"])

        with pytest.raises(zcluster.Compacted, match="rollback"):
            await watch.next(WAIT_S)
        with pytest.raises(zcluster.Compacted, match="records were lost"):
            await following.next(WAIT_S)

    asyncio.run(main())


def test_reader_that_has_not_read_yet_raises_only_if_its_offset_was_lost(cluster, client):
    stream = client.stream("orders")
    stream.append(b"kept")
    sync(cluster)
    stream.append(b"lost")
    from_start, from_kept, from_end = stream.read(), stream.read(1), stream.read(stream.info().end, follow=True)
    with loss(cluster) as other:
        other.stream("orders").append_all([b"new 1", b"new 2"])
    assert [record.value for record in from_start] == [b"kept", b"new 1", b"new 2"]
    assert [record.value for record in from_kept] == [b"new 1", b"new 2"]
    with pytest.raises(zcluster.Compacted, match="records were lost"):
        from_end.next(WAIT_S)
    assert [record.value for record in stream.read(2)] == [b"new 2"]


def test_readers_from_before_the_lost_writes_go_on(cluster, client):
    stream = client.stream("orders")
    stream.append(b"kept")
    watch, reader = client.kv.watch("key/"), stream.read(follow=True)
    assert reader.next(WAIT_S).value == b"kept"
    position = reader.position
    sync(cluster)
    stream.append(b"lost")
    with loss(cluster, client) as other:
        other.kv.put("key/new", b"")
        other.stream("orders").append(b"new")
    assert watch.next(WAIT_S).key == "key/new"
    assert reader.next(WAIT_S).value == next(stream.read(position)).value == b"new"


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_recorded_client_of_three_nodes_raises_too(engine):
    with ClusterUnderTest(**BUFFERED | {"nodes": 3, "engine": engine}) as cluster, cluster.connect() as client:
        client.stream("orders").append(b"kept")
        sync(cluster)
        watch, reader = client.kv.watch("key/"), client.stream("orders").read(follow=True)
        client.stream("orders").append(b"lost")
        client.kv.put("key/lost", b"")
        assert [reader.next(WAIT_S).value for _ in range(2)] == [b"kept", b"lost"]
        until(lambda: watch._answers)

        with loss(cluster) as other:
            other.stream("orders").append_all([b"new 1", b"new 2"])

        assert watch.next(WAIT_S).key == "key/lost"
        for opened in (watch, reader):
            with pytest.raises(zcluster.Compacted):
                opened.next(WAIT_S)


def test_old_handle_of_an_object_loads_a_new_copy_and_harms_no_other(cluster, client):
    tally, busy = (Replicated(client, "tally", Tally) for _ in range(2))
    tally.add("kept")
    sync(cluster)
    busy.add("lost 1")
    tally.add("lost 2")
    assert busy.all() == ["kept", "lost 1", "lost 2"]
    append = busy._caller.storage._backend.append_after

    def cut_and_append(*arguments):
        with loss(cluster) as other:
            new = Replicated(other, "tally", Tally)
            for number in range(3):
                new.add(number)
        return append(*arguments)

    with pytest.MonkeyPatch.context() as patched:
        patched.setattr(client.stream_backend, "append_after", cut_and_append)
        busy.add("under way")  # it carries the checksum of a lost state
    tally.add("later")
    for handle in (tally, busy, Replicated(client, "tally", Tally)):
        assert handle.all() == ["kept", 0, 1, 2, "under way", "later"]


def test_write_of_an_object_goes_on_through_a_loss_before_its_append(cluster, client, monkeypatch):
    Replicated(client, "tally", Tally).add("kept")
    tally = Replicated(client, "tally", Tally)
    tally.all()
    sync(cluster)
    cut_before_next_request(cluster, client, monkeypatch)
    tally.add("under way")  # the first call of a method catches up
    assert tally.all() == ["kept", "under way"]


def test_object_forgets_a_call_that_was_lost_after_its_answer(cluster, client):
    tally = Replicated(client, "tally", Tally)
    tally.add("kept")
    sync(cluster)
    tally.add("lost")
    with loss(cluster) as other:
        Replicated(other, "tally", Tally).add("new")
    assert tally.all() == ["kept", "new"]


def test_read_of_an_object_goes_on_through_a_loss_but_revives_no_deleted_object(cluster, client, monkeypatch):
    tally, gone = Replicated(client, "tally", Tally), Replicated(client, "gone", Tally)
    tally.add("kept")
    delete(client, "gone")
    sync(cluster)
    tally.add("lost")
    cut_before_next_request(cluster, client, monkeypatch, lambda other: Replicated(other, "tally", Tally).add("new"))
    assert tally.all() == ["kept", "new"]
    with pytest.raises(zcluster.Conflict, match="deleted"):
        gone.add("again")


def test_snapshot_of_an_object_goes_on_through_a_loss(cluster, client, monkeypatch):
    tally = Replicated(client, "tally", Tally)
    tally.add("kept")
    sync(cluster)
    cut_before_next_request(cluster, client, monkeypatch)
    zcluster.objects.snapshot(tally)
    assert tally._caller.storage.head().progress.offset > 0
    assert tally.all() == ["kept"]


# -- waits and loops that start again ---------------------------------------------------------------------------------
def test_observers_see_the_state_after_the_loss(cluster, client):
    sync(cluster)
    with cluster.connect() as early:
        early.register("web", "lost:80", name="a")
        Election(early, "boss").campaign("lost")
        services, leaders = client.services("web").watch(), Election(client, "boss").observe()
        assert (next(services), next(leaders)) == ({"a": "lost:80"}, "lost")
        waits = in_thread(lambda: next(services)), in_thread(lambda: next(leaders))
        wait_watching(client, 2)
        with early.kv.backend._connected().channel.lock:
            with loss(cluster, client) as other:
                other.kv.put("zcluster/service/web/b", b"new:80")
            assert [wait.result(WAIT_S) for wait in waits] == [{"b": "new:80"}, None]


def test_async_observer_sees_the_state_after_the_loss(cluster, client):
    async def main():
        sync(cluster)
        client.kv.put("zcluster/service/web/a", b"lost:80")
        services = (await client.aio.services("web")).watch()
        assert await anext(services) == {"a": "lost:80"}
        wait = asyncio.ensure_future(anext(services))
        watches = client.aio.kv.backend._connected().session.standing.source(OpenWatches)
        while not watches._watches:
            await asyncio.sleep(0.01)
        with loss(cluster) as other:
            other.kv.put("zcluster/service/web/b", b"new:80")
        assert await asyncio.wait_for(wait, WAIT_S) == {"b": "new:80"}

    asyncio.run(main())


def test_holder_learns_that_its_lock_is_lost_long_before_its_next_renewal(cluster, client):
    sync(cluster)
    lock, lost = Lock(client, "report", ttl=3600), threading.Event()
    lock.acquire()
    lock.on_lost(lost.set)
    wait_watching(client, 1)
    with loss(cluster, client):
        pass
    assert lost.wait(WAIT_S) and not lock.held


def test_waiter_gets_a_lock_that_was_released_after_the_loss(cluster, client):
    with cluster.connect() as holder:
        Lock(holder, "report", ttl=3600).acquire()
        (key,) = holder.kv.list("zcluster/")
        sync(cluster)
        wait = in_thread(lambda: Lock(client, "report", ttl=3600).acquire())
        wait_watching(client, 1)
        with loss(cluster, client) as other:
            other.kv.delete(key)
        assert wait.result(WAIT_S)


def test_lost_lease_is_reported_and_a_registration_returns(cluster, client):
    sync(cluster)
    lease, lost = client.lease(ttl=3), threading.Event()
    lease.on_lost(lost.set)
    client.register("web", "a:80", name="a", ttl=3)
    client.register("web", "b:80", ttl=3)
    with loss(cluster, client) as other:
        assert other.services("web") == {}
    assert lost.wait(WAIT_S)
    until(lambda: sorted(client.services("web").values()) == ["a:80", "b:80"])


@zcluster.job
def double(number: int) -> int:
    return 2 * number


def test_job_runner_and_waiter_go_on_with_the_jobs_that_the_store_has():
    with zcluster.LocalCluster(**BUFFERED | {"workers": 1}) as cluster, cluster.connect() as client:
        client.jobs.run(double)
        assert client.jobs.enqueue(double, 1).result(WAIT_S) == 2
        later = client.jobs.options(delay=3600).enqueue(double, 2)
        sync(cluster)
        assert client.jobs.enqueue(double, 3).result(WAIT_S) == 6
        with cluster.connect() as waiter:
            wait = in_thread(lambda: waiter.jobs.get(later.id).wait(WAIT_S))
            wait_watching(waiter, 1)
            with waiter.kv.backend._connected().channel.lock, loss(cluster, client) as other:
                new = other.jobs.enqueue(double, 4).id
                other.jobs.get(later.id).cancel()
            assert wait.result(WAIT_S).state == "cancelled"
        assert client.jobs.get(new).result(WAIT_S) == 8


@pytest.mark.parametrize("moment", ["lingering", "open batch", "committed", "idle"])
def test_group_bills_exactly_the_records_that_the_stream_has(cluster, client, moment):
    orders = client.stream("orders")

    def bill(batch):
        with batch.transaction() as step:
            for record in batch:
                step.increment(f"billed/{record.value.decode()}")

    with orders.group("billing", attempts=1, dead_letters="dead", batch_size=3, linger=3600) as group:
        orders.append_all([b"kept 1", b"kept 2", b"kept 3"])
        bill(group.next(WAIT_S))
        sync(cluster)
        if moment != "idle":
            orders.append_all([b"lost 1", b"lost 2", b"lost 3"][: 1 if moment == "lingering" else 3])
        if moment in ("lingering", "idle"):
            wait = in_thread(lambda: group.next(WAIT_S))
            wait_watching(client, 1)
        else:
            batch = group.next(WAIT_S)
        if moment == "committed":
            bill(batch)

        with loss(cluster, client) as other:
            other.stream("orders").append_all([b"new %d" % number for number in range(6)])

        if moment == "open batch":
            with pytest.raises(zcluster.LeaseExpired):
                bill(batch)
        elif moment != "committed":
            bill(wait.result(WAIT_S))
        while group.lag():
            with suppress(zcluster.LeaseExpired):
                bill(group.next(WAIT_S))
    assert client.kv.list("billed/") == {f"billed/{record.value.decode()}": b"1" for record in orders.read()}
    assert (orders.info().end, client.stream("dead").info().end) == (9, 0)


def test_open_batch_that_has_survived_a_loss_is_committed_and_no_lost_record_follows(cluster, client):
    orders = client.stream("orders")
    orders.append_all([b"kept 1", b"kept 2", b"kept 3"])
    with orders.group("billing", batch_size=2, ttl=600) as group:
        batch = group.next(WAIT_S)
        sync(cluster)
        orders.append(b"lost")
        with loss(cluster) as other:
            other.stream("orders").append(b"new")
        with batch.transaction() as step:
            step.increment("billed", len(batch))
        values = []
        while group.lag():
            batch = group.next(WAIT_S)
            values += [record.value for record in batch]
            batch.commit()
        assert values == [b"kept 3", b"new"]
    assert client.kv.get("billed") == b"2"


@pytest.mark.parametrize("lost", ["group", "stream"])
def test_member_goes_on_if_the_creation_of_its_group_was_lost(cluster, client, lost):
    orders = client.stream("orders")
    expected = [b"new"]
    if lost == "group":
        orders.append(b"kept")
        expected.insert(0, b"kept")
    sync(cluster)
    orders.append(b"lost")
    with orders.group("billing", ttl=2) as group:
        group.next(WAIT_S).commit()
        with loss(cluster) as other:
            other.stream("orders").append(b"new")
        batch = group.next(WAIT_S)
        assert [record.value for record in batch] == expected
        batch.commit()
        orders.delete()
        with pytest.raises(zcluster.Compacted, match="deleted"):
            group.next(WAIT_S)


def test_readers_go_on_through_a_cut_that_drops_nothing():
    with zcluster.LocalCluster(workers=0) as cluster, cluster.connect() as client:
        client.stream("orders").append(b"before")
        watch, reader = client.kv.watch("key"), client.stream("orders").read(follow=True)
        assert reader.next(WAIT_S).value == b"before"
        cluster.power_cut()
        cluster.up()
        client.kv.put("key", b"after")
        client.stream("orders").append(b"after")
        assert watch.next(WAIT_S).value == reader.next(WAIT_S).value == b"after"
        assert client.kv.revision() == 1
