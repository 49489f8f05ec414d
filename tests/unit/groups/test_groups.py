"""The promises of `Group` and `Batch`, on streams and keys in memory."""

from __future__ import annotations

import asyncio
import pickle
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta

import pytest

from tests.unit.groups import memory
from tests.unit.groups.consuming import WATCHDOG_S, drain, offsets
from zcluster.client.steps import run
from zcluster.errors import (
    Closed,
    Compacted,
    Conflict,
    InvalidInput,
    LeaseExpired,
    LimitReached,
    Timeout,
    Unknown,
    WrongType,
)
from zcluster.streams.groups import balance, member, membership, partition
from zcluster.streams.groups.admin import all_groups
from zcluster.streams.groups.info import Blocked

pytestmark = pytest.mark.medium


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0)
    monkeypatch.setattr(member, "REFRESH_S", 0.01)


@pytest.fixture
def store():
    return memory.Store()


@pytest.fixture
def client(store):
    return memory.Client(store)


@pytest.fixture
def orders(client):
    """A stream with the records 0 to 9."""
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(10)])
    return orders


def fail_on(group, *bad: int) -> list[list[int]]:
    """Consume one batch after another until only blocked records are left. Return the batches."""
    batches = []
    while group.lag() and not group.info().blocked:
        with suppress(Timeout, ValueError), (batch := group.next(0)).transaction():
            batches.append(offsets(batch))
            if set(bad) & set(batches[-1]):
                raise ValueError("no such customer")
    return batches


def test_nothing_is_committed_by_itself(orders):
    with orders.group("billing", batch_size=4) as group:
        group.next().commit()
        assert offsets(group.next()) == [4, 5, 6, 7]
    with orders.group("billing") as group:
        batch = group.next()
    assert (offsets(batch), batch.attempt, batch.partition) == ([4, 5, 6, 7, 8, 9], 1, 0)
    assert orders.group("audit").lag() == 10


def test_lag_counts_records_and_not_the_distance_to_the_slowest_partition(orders):
    with orders.group("billing", partitions=4) as group:
        group.next().commit()
        assert (group.lag(), group.info().offset) == (7, 0)


def test_the_partition_of_a_key_is_part_of_the_stored_format(client):
    client.stream("keyed").append(b"", key="äda")
    with client.stream("keyed").group("billing", partitions=251) as group:
        assert group.next().partition == 247


def test_one_busy_key_needs_no_records_in_the_other_partitions(client, store):
    stream = client.stream("skewed")
    with stream.group("billing", partitions=4) as group:
        stream.append_all([("ada", b"")] * 5)
        assert drain(group) == [0, 1, 2, 3, 4]
    assert set(store.logs["skewed"].holds.values()) == {5}


def test_an_exception_in_the_block_writes_nothing_and_the_batch_can_still_be_committed(client, orders):
    with orders.group("billing") as group:
        batch = group.next()
        with pytest.raises(ValueError), batch.transaction() as step:
            step.put("billed", b"yes")
            raise ValueError
        assert group.lag() == 10
        batch.commit()
        batch.commit()
        assert (group.lag(), client.kv.get("billed")) == (0, None)
        with pytest.raises(InvalidInput, match="already committed"), batch.transaction():
            pass


def test_a_failed_comparison_commits_nothing(client, orders):
    with orders.group("billing") as group:
        batch = group.next()
        with pytest.raises(Conflict), batch.transaction() as step:
            step.compare("open", b"yes")
        with pytest.raises(InvalidInput, match="otherwise"), batch.transaction() as step:
            step.otherwise.put("fallback", b"")
        assert group.lag() == 10
        with batch.transaction() as step:
            total = step.increment("billed", len(batch))
            assert step.commit()  # allowed, and not repeated at the end of the block
        assert (group.lag(), total.result(), client.kv.get("billed")) == (0, 10, b"10")


def test_a_member_whose_lease_has_ended_cannot_commit_once_it_is_replaced(client, store, orders):
    with orders.group("billing") as paused, memory.Client(store).stream("orders").group("billing") as successor:
        late = paused.next()
        store.end(client.kv.backend.held[0].id)
        successor.next(WATCHDOG_S)
        with pytest.raises(LeaseExpired, match="longer ttl"), late.transaction() as step:
            step.increment("billed")
        assert client.kv.get("billed") is None


def test_a_commit_with_an_unknown_outcome_can_be_repeated(client, orders, monkeypatch):
    write = client.kv.backend.write

    def lose_answer(*request):
        write(*request)
        monkeypatch.undo()
        raise Unknown

    with orders.group("billing") as group:
        batch = group.next()
        monkeypatch.setattr(client.kv.backend, "write", lose_answer)
        with pytest.raises(Unknown), batch.transaction() as step:
            step.increment("billed")
        with batch.transaction() as step:
            step.increment("billed")
    assert client.kv.get("billed") == b"1"


def test_a_batch_that_was_passed_over_comes_again_and_cannot_be_committed(orders):
    with orders.group("billing") as group:
        first, second = group.next(), group.next()
        assert (offsets(second), second.attempt) == ([0], 2)
        with pytest.raises(InvalidInput, match="given up"):
            first.commit()


@pytest.mark.parametrize("streams", [memory.Streams, memory.SeparateStreams])
def test_a_record_that_raises_goes_to_the_dead_letters_alone(store, streams):
    client = memory.Client(store, streams)
    client.stream("orders").append_all([("ada", b"0"), ("ada", b"bad"), ("ada", b"2")])
    with client.stream("orders").group("billing", attempts=3, dead_letters="dead") as group:
        with pytest.raises(ValueError), group.next().transaction():
            raise ValueError
        batches = []
        while group.lag():
            batches.append(offsets(batch := group.next(WATCHDOG_S)))
            if batches[-1] != [1]:
                batch.commit()
    assert batches == [[0], [1], [1], [2]]
    assert [(record.key, record.value) for record in client.stream("dead").read()] == [("ada", b"bad")]


def test_without_dead_letters_the_record_is_named_and_other_partitions_go_on(client, orders):
    with orders.group("billing", partitions=2, attempts=2) as group:
        fail_on(group, 4)
        while group.lag() > 3:
            if 4 not in offsets(batch := group.next(WATCHDOG_S)):
                batch.commit()
        (blocked,) = group.info().blocked
        assert blocked[:2] == (0, 4)
    assert [info.blocked[0].offset for info in orders.groups()] == [4]
    with orders.group("billing", attempts=2, dead_letters="dead") as group:
        assert drain(group) == [6, 8]


@pytest.mark.parametrize("error", [ValueError, SystemExit, TimeoutError])
def test_attempts_count_across_programs_that_end_with_the_exception(orders, error):
    for _ in range(3):
        with pytest.raises(error), orders.group("billing", batch_size=1) as group:
            group.next()
            raise error("no such customer")
    assert group.info().blocked == [Blocked(0, 0, 3, f"{error.__name__}: no such customer")]


@pytest.mark.parametrize("error", [KeyboardInterrupt, LimitReached, Unknown])
def test_interrupts_and_outages_are_not_held_against_a_record(orders, error):
    for _ in range(3):
        with pytest.raises(error), orders.group("billing", attempts=1, dead_letters="dead") as group:
            batch = group.next(WATCHDOG_S)
            assert (len(batch), batch.attempt) == (10, 1)
            raise error


def test_an_outage_that_outlasts_the_lease_is_not_held_against_a_record(client, orders):
    with orders.group("billing") as group:
        with pytest.raises(Unknown), group.next().transaction():
            raise Unknown
        client.kv.backend.held[0].ended = True  # the cluster has been down, and so has kept it
        batch = group.next(WATCHDOG_S)
        assert (len(batch), batch.attempt) == (10, 1)


def test_a_slow_batch_holds_up_no_other_partition_of_its_member(store, orders, monkeypatch):
    monkeypatch.setattr(member, "SLOW_S", 0.02)
    with orders.group("billing", partitions=4) as slow, memory.Client(store).stream("orders").group("billing") as other:
        batch = slow.next()
        while other.lag() > len(batch):
            (relieved := other.next(WATCHDOG_S)).commit()
            assert relieved.attempt == 1
        batch.commit()
        assert other.lag() == 0


def test_a_slow_batch_of_an_async_member_holds_up_no_other_partition(store, orders, monkeypatch):
    monkeypatch.setattr(member, "SLOW_S", 0.02)

    async def main():
        slow, other = (memory.AsyncClient(store).stream("orders").group("billing", partitions=2) for _ in range(2))
        async with slow, other:
            batch = await slow.next()
            await (await other.next(WATCHDOG_S)).commit()
            await batch.commit()

    asyncio.run(main())
    assert orders.group("billing").lag() == 0


def test_a_partition_is_not_taken_once_the_slow_batch_has_ended(store, orders, monkeypatch):
    monkeypatch.setattr(member, "SLOW_S", 0.02)
    take, batches = membership.GroupMembership.take, []

    def take_too_late(self, state, numbers, behind=None):
        if behind is not None and len(batches) == 1:
            batches[0].commit()
            batches.append(slow.next(WATCHDOG_S))
        return take(self, state, numbers, behind)

    monkeypatch.setattr(membership.GroupMembership, "take", take_too_late)
    monkeypatch.setattr(balance, "shares", lambda partitions, held: held if len(held) > 1 else dict.fromkeys(held, 2))
    slow = orders.group("billing", partitions=2, batch_size=1)
    with slow, memory.Client(store).stream("orders").group("billing") as other:
        for _ in range(2):  # from here on, only a commit changes a position
            slow.next().commit()
        batches.append(slow.next())
        while len(batches) == 1:
            with suppress(Timeout):
                other.next(0.01)
        batches[1].commit()


def test_a_batch_from_before_a_restore_does_not_commit_the_records_that_took_its_offsets(store, orders, monkeypatch):
    with orders.group("billing") as group:
        stale = group.next()
        del store.logs["orders"].records[1:]
        monkeypatch.setattr(memory.SeparateStreams, "cluster_id", lambda self: "restored")
        orders.append(b"new")
        with pytest.raises(LeaseExpired):
            stale.commit()
        assert [record.value for record in group.next(WATCHDOG_S)] == [b"0", b"new"]


def test_retention_that_passes_the_group_raises_until_a_seek(orders):
    with orders.group("billing", partitions=2) as group:
        orders.trim(before=6)
        for _ in range(2):
            with pytest.raises(Compacted, match="skip_lost") as caught:
                group.next(WATCHDOG_S)
        assert (caught.value.first, caught.value.end) == (6, 10)
        assert (group.info().compacted, group.lag()) == (True, 4)
        with pytest.raises(Compacted):
            group.seek(5)
        assert group.seek("start") == 6
        assert sorted(drain(group)) == [6, 7, 8, 9]


def test_trimming_what_was_committed_disturbs_no_idle_partition(client, store):
    stream = client.stream("skewed")
    stream.append_all([("ada", b"")] * 5)
    stream.group("billing", partitions=4).next().commit()
    store.end(client.kv.backend.held[0].id)  # killed before it moved the other partitions
    stream.trim(before=5)
    stream.append(b"")
    assert drain(stream.group("billing")) == [5]


def test_a_seek_from_elsewhere_moves_running_members_and_refuses_their_batches(orders):
    with orders.group("billing") as group:
        batch = group.next()
        assert orders.group("billing").seek(memory.BEGINNING + timedelta(seconds=7.5)) == 8
        with pytest.raises(LeaseExpired):
            batch.commit()
        assert drain(group) == [8, 9]
    assert (orders.group("late").seek("end"), orders.group("late").lag()) == (10, 0)


def test_only_a_stopped_group_gets_more_partitions_and_no_record_comes_twice(orders):
    with orders.group("billing", partitions=2) as group:
        (first := group.next()).commit()
        with pytest.raises(Conflict, match="has members"), orders.group("billing", partitions=3):
            pass
    with orders.group("billing", partitions=3) as group:
        assert sorted(offsets(first) + drain(group)) == list(range(10))
        assert len(group.info().partitions) == 3


def test_a_deleted_group_leaves_nothing_and_starts_again(client, store, orders):
    with orders.group("billing", partitions=3) as group:
        drain(group)
        with pytest.raises(Conflict, match="has members"):
            orders.group("billing").delete()
        assert group.delete()
    assert (client.kv.list(), store.logs["orders"].holds, orders.groups()) == ({}, {}, [])
    assert not orders.group("billing").delete()
    assert len(drain(orders.group("billing"))) == 10


@pytest.mark.parametrize("keys_are_deleted", [True, False])
def test_a_stream_that_is_made_again_is_read_from_its_start(client, store, orders, keys_are_deleted):
    with orders.group("billing") as group:
        drain(group)
        if keys_are_deleted:
            orders.delete()
            assert client.kv.list() == {}
        else:
            del store.logs["orders"]
        orders.append_all([b""] * 15)
        assert orders.groups() == []
        for _ in range(2):
            with pytest.raises(Compacted, match="deleted"):
                group.next(WATCHDOG_S)
        assert orders.group("billing").lag() == 15
        group.seek("start")
        assert drain(group) == list(range(15))


def test_odd_names_do_not_mix_groups_and_a_foreign_value_hides_no_other(client):
    names = [("a/b", "c"), ("a", "b/c"), ("a", "b%2Fc"), ("a", "ü <b>")]
    for stream, group in names:
        client.stream(stream).group(group).seek("start")
    client.kv.put("zcluster/streams/a/broken/settings", b"?")
    streams = run(None, client.stream_backend.streams(10))
    listed = run(client.kv, all_groups(streams))
    assert [(info.stream, info.name) for infos in listed.values() for info in infos] == sorted(names)
    with pytest.raises(InvalidInput, match="broken/settings"):
        client.stream("a").group("broken").lag()


@pytest.mark.parametrize(
    ("options", "error"),
    [
        ({"partitions": 0}, InvalidInput),
        ({"partitions": 257}, InvalidInput),
        ({"partitions": "4"}, WrongType),
        ({"attempts": 0}, InvalidInput),
        ({"batch_size": 0}, InvalidInput),
        ({"ttl": 0}, InvalidInput),
        ({"dead_letters": "orders"}, InvalidInput),
        ({"dead_letters": b"dead"}, WrongType),
    ],
)
def test_bad_options_are_refused_at_once(orders, options, error):
    with pytest.raises(error):
        orders.group("billing", **options)


def test_a_batch_cannot_be_sent_elsewhere(orders):
    with orders.group("billing") as group, pytest.raises(WrongType, match="list"):
        pickle.dumps(group.next())


def test_another_thread_can_move_and_close_a_waiting_member(store, orders):
    group = orders.group("billing")
    group.seek("end")
    moved = threading.Event()

    def consume():
        for batch in group:
            batch.commit()
            moved.set()

    with ThreadPoolExecutor(1) as pool:
        consuming = pool.submit(consume)
        store.wait_for(lambda: any("/holder/" in key for key in store.data))
        group.seek(9)
        assert moved.wait(WATCHDOG_S)
        group.close()
        consuming.result(WATCHDOG_S)
    assert group.info().members == []
    with pytest.raises(Closed):
        group.next()


def test_a_signal_handler_can_close_the_group_in_the_middle_of_a_call(client, orders, monkeypatch):
    group = orders.group("billing")
    group.seek("end")
    fetch = client.stream_backend.fetch
    monkeypatch.setattr(
        client.stream_backend, "fetch", lambda *args: signal.raise_signal(signal.SIGUSR1) or fetch(*args)
    )
    previous = signal.signal(signal.SIGUSR1, lambda *_: group.close())
    try:
        assert list(group) == []
    finally:
        signal.signal(signal.SIGUSR1, previous)
    assert group.info().members == []


@pytest.mark.parametrize("turns", range(0, 24, 2))
def test_cancelling_an_async_member_at_any_point_loses_and_repeats_nothing(client, store, orders, turns):
    async def consume(group):
        while await group.lag():
            async with (batch := await group.next(WATCHDOG_S)).transaction() as step:
                step.increment("billed", len(batch))

    async def main():
        stream = memory.AsyncClient(store).stream("orders")
        async with stream.group("billing", partitions=2, batch_size=2, attempts=1, dead_letters="dead") as group:
            task = asyncio.create_task(consume(group))
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            await asyncio.wait([task])
            await consume(group)

    asyncio.run(main())
    assert client.kv.get("billed") == b"10"
