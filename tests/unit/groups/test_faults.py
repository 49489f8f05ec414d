"""A consumer group handles outages, full clusters, stalls, restores and lost records."""

from __future__ import annotations

import asyncio
import copy
import math
import random
from contextlib import suppress

import pytest

from tests.depth import SEED, deep
from tests.unit.groups import memory
from tests.unit.groups.consuming import WATCHDOG_S, Clock, drain, offsets
from zcluster.errors import Compacted, LeaseExpired, LimitReached, NoQuorum, NotSupported, Timeout, Unknown
from zcluster.machines.streams import operations
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.groups import admin, blame, letters, member, partition
from zcluster.streams.groups.blame import Cause
from zcluster.streams.groups.layout import Keys

pytestmark = pytest.mark.medium

KEYS = Keys("orders", "billing")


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
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(10)])
    return orders


def raising(error):
    def call(*_, **__):
        raise error

    return call


def dead_letters(store) -> list[bytes]:
    return [record.value for record in store.log("dead").records]


# -- blame ------------------------------------------------------------------------------------------------------------
def test_the_cause_of_an_exception_is_found_behind_wrappers():
    wrapped, circular = RuntimeError(), RuntimeError()
    wrapped.__cause__, circular.__cause__ = LimitReached(), circular
    assert blame.cause_of(wrapped) is Cause.CLUSTER
    assert blame.cause_of(ExceptionGroup("", [wrapped, NoQuorum()])) is Cause.CLUSTER
    assert blame.cause_of(ExceptionGroup("", [wrapped, KeyError()])) is Cause.HANDLER
    assert blame.cause_of(circular) is Cause.HANDLER


@pytest.mark.parametrize("error", [asyncio.CancelledError, Timeout])
def test_only_repeated_timeouts_count_also_across_programs(store, orders, error):
    attempts = []
    while not dead_letters(store):
        with suppress(error), orders.group("billing", attempts=2, batch_size=1, dead_letters="dead") as group:
            if offsets(batch := group.next(WATCHDOG_S)) == [0]:
                attempts.append(batch.attempt)
                assert len(attempts) < 10
                raise error
    assert (attempts, dead_letters(store)) == ([1, 1, 2], [b"0"])


@pytest.mark.parametrize("error", [Timeout, TimeoutError, asyncio.CancelledError, ValueError])
def test_no_failure_counts_while_the_streams_do_not_answer(client, orders, monkeypatch, error):
    with orders.group("billing", attempts=1, dead_letters="dead") as group:
        batch = group.next()
        monkeypatch.setattr(client.stream_backend, "info", raising(Timeout))
        for _ in range(3):
            with pytest.raises(error), batch.transaction():
                raise error
            batch = group.next(WATCHDOG_S)
            assert (len(batch), batch.attempt) == (10, 1)


def test_a_refused_append_that_the_consumer_catches_uses_no_attempt(client, orders, monkeypatch):
    monkeypatch.setattr(client.stream_backend, "append", raising(LimitReached))
    with orders.group("billing") as group:
        for _ in range(3):
            assert group.next(WATCHDOG_S).attempt == 1
            with suppress(LimitReached):
                client.stream("invoices").append(b"")


# -- pauses -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("reopens", [False, True])
@pytest.mark.parametrize("error", [LimitReached, Unknown, ValueError, asyncio.CancelledError])
def test_the_pause_doubles_after_every_kind_of_failure(client, orders, monkeypatch, error, reopens):
    monkeypatch.setattr(partition, "BACKOFF_S", 0.05)
    monkeypatch.setattr(member, "REFRESH_S", 0.5)
    clock, times = Clock(), []
    consumer = clock.member(client)
    for _ in range(6):
        clock.run(client, consumer.next_batch(math.inf, bool)).error = error()
        times.append(clock.now)
        if reopens:
            clock.run(client, consumer.leave(None))
            consumer = clock.member(client)
    assert times == pytest.approx([0, 0.1, 0.3, 0.7, 1.5, 3.1], abs=0.01)


def test_errors_of_next_come_after_a_pause(client, orders, monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0.05)
    orders.group("billing").seek(0)
    orders.trim(5)
    consumer = (clock := Clock()).member(client)
    for _ in range(5):
        with pytest.raises(Compacted):
            clock.run(client, consumer.next_batch(math.inf, bool))
    assert clock.now == pytest.approx(0.1 + 0.2 + 0.4 + 0.8 + 1, abs=0.01)


# -- leases that end under a live member ------------------------------------------------------------------------------
def test_a_batch_that_outlasts_its_lease_is_committed_if_no_member_has_taken_it(client, orders):
    with orders.group("billing", batch_size=5) as group:
        batch = group.next()
        client.kv.backend.held[0].expire()
        batch.commit()
        batch = group.next(WATCHDOG_S)
        assert (offsets(batch), batch.attempt) == ([5, 6, 7, 8, 9], 1)


def test_a_failure_that_outlasts_the_lease_counts(client, orders):
    with orders.group("billing") as group:
        with pytest.raises(ValueError), group.next().transaction():
            client.kv.backend.held[0].expire()
            raise ValueError
        assert group.next(WATCHDOG_S).attempt == 2


def stalled_member(store):
    """Return a group and its batch, after its lease has ended."""
    client = memory.Client(store)
    group = client.stream("orders").group("billing", attempts=1, dead_letters="dead")
    batch = group.next(WATCHDOG_S)
    client.kv.backend.held[0].expire()
    return group, batch


def test_members_that_stall_one_after_another_use_no_attempt(store, orders):
    members = [stalled_member(store) for _ in range(4)]
    assert [(len(batch), batch.attempt) for _, batch in members] == [(10, 1)] * 4
    for group, _ in members:
        group.close()


@pytest.mark.parametrize("runs_again", [False, True])
def test_a_stalled_member_counts_if_it_dies_before_it_runs_again(store, orders, runs_again):
    (first, _), (second, _) = stalled_member(store), stalled_member(store)
    if runs_again:
        first.close()
    del blame._HOSTS[first._member._host.consumer]
    third, batch = stalled_member(store)
    assert batch.attempt == (1 if runs_again else 2)
    for group in (first, second, third):
        group.close()


@pytest.mark.parametrize("was_idle", [True, False])
def test_a_death_costs_no_attempt_of_records_that_the_member_had_not_fetched(store, orders, was_idle):
    client = memory.Client(store)
    dying = client.stream("orders").group("billing", partitions=1)
    batch = dying.next(WATCHDOG_S)
    if was_idle:
        batch.commit()
    client.kv.backend.held[0].expire()
    del blame._HOSTS[dying._member._host.consumer]
    orders.append_all([b"later", b"too"])
    delivered = []
    with orders.group("billing") as group:
        while group.lag():
            delivered.append((len(batch := group.next(WATCHDOG_S)), batch.attempt))
            batch.commit()
    dying.close()
    assert delivered == ([] if was_idle else [(1, 2)] * 10) + [(2, 1)]


def test_a_member_that_lost_a_batch_with_its_lease_takes_a_longer_one(client, store, orders):
    consumer = (clock := Clock()).member(client)
    delivery = clock.run(client, consumer.next_batch(math.inf, bool))
    clock.now += 25
    client.kv.backend.held[0].expire()
    with memory.Client(store).stream("orders").group("billing") as other:
        other.next(WATCHDOG_S)
    with pytest.raises(LeaseExpired):
        clock.run(client, consumer.finish(delivery, consumer.begin(delivery), 10))
    clock.run(client, consumer.next_batch(math.inf, bool))
    assert [lease.ttl for lease in client.kv.backend.held] == [10, 50]


# -- turns ------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("bad", [None, 0])
def test_short_runs_serve_the_partitions_in_turn(orders, bad):
    served = []
    for _ in range(8):
        with suppress(ValueError), orders.group("billing", partitions=4, batch_size=1) as group:
            served.append((batch := group.next(WATCHDOG_S)).partition)
            if batch.partition == bad:
                raise ValueError
            batch.commit()
    assert served == [0, 1, 2, 3] * 2


# -- restores ---------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("writes_before", range(5))
def test_no_write_that_reaches_a_restored_cluster_passes_over_new_records(client, store, monkeypatch, writes_before):
    stream, backend = client.stream("orders"), client.kv.backend
    stream.append(b"old", key="ada")
    with stream.group("billing", partitions=3) as group:
        drain(group)
        with pytest.raises(Timeout):
            group.next(0.05)
        backup = copy.deepcopy((store.data, store.logs))
        stream.append_all([("ada", b"lost")] * 5)
        write, writes = backend.write, iter(range(writes_before))

        def restore():
            monkeypatch.setattr(backend, "write", write)
            monkeypatch.setattr(memory.SeparateStreams, "cluster_id", lambda self: "restored")
            store.data, store.logs = backup

        def write_and_restore(*request):
            if next(writes, None) is None:
                restore()
            return write(*request)

        monkeypatch.setattr(backend, "write", write_and_restore)
        with suppress(LeaseExpired, Timeout):
            group.next(0.05).commit()
            group.next(0.05)
        restore()
        stream.append_all([b"new"] * 8)
        assert [each.offset for each in group.info().partitions] == [1, 1, 1]
        assert sorted(drain(group)) == list(range(1, 9))


# -- lost records -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("seed", range(SEED, SEED + deep(20)))
def test_skipping_lost_records_repeats_none_and_keeps_the_lag_exact(client, store, monkeypatch, seed):
    chance, stream, committed = random.Random(seed), client.stream("orders"), []
    stream.append_all([(chance.choice([None, *"aaabcd"]), b"") for _ in range(60)])
    store.page_records = chance.choice([7, 100])
    for _ in range(2):
        with stream.group("billing", partitions=chance.randint(2, 5), batch_size=chance.randint(1, 6)) as group:
            for _ in range(chance.randint(1, 4)):
                (batch := group.next(WATCHDOG_S)).commit()
                committed += offsets(batch)
    first = stream.trim(chance.randint(1, 60))
    write, writes = client.kv.backend.write, iter(range(chance.randint(0, 2)))
    with monkeypatch.context() as patch:  # the first call is interrupted
        patch.setattr(client.kv.backend, "write", lambda *request: (next(writes), write(*request))[1])
        with suppress(RuntimeError, StopIteration):
            steps = admin.skip_lost(client.stream_backend, KEYS)
            step = next(steps)
            while True:
                step = steps.send(step(client.kv, 10))
    lost, waiting = (set(part) - set(committed) for part in (range(first), range(first, 60)))
    assert group.skip_lost() in (0, len(lost))
    assert (group.skip_lost(), group.lag(), group.info().compacted) == (0, len(waiting), False)
    with stream.group("billing") as group:
        assert sorted(drain(group)) == sorted(waiting)


def test_skipping_lost_records_leaves_the_batches_of_other_partitions_alone(orders):
    with orders.group("billing", partitions=2, batch_size=3) as group:
        group.next().commit()  # 0, 2 and 4
        group.next()  # 1, 3 and 5 fail
        batch = group.next(WATCHDOG_S)
        orders.trim(4)
        assert orders.group("billing").skip_lost() == 2
        batch.commit()
        assert (offsets(batch), group.lag()) == ([6, 8], 3)


# -- full streams -----------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("until_consumed", [True, False])
def test_a_dead_letter_waits_in_the_store_while_the_streams_are_full(client, store, monkeypatch, until_consumed):
    values = [b"a" * client.kv.backend.settings.value_bytes_max, b"good", b"b"]
    client.stream("orders").append_all(values)
    apply, describe = store.apply, client.stream_backend._describe
    monkeypatch.setattr(
        client.stream_backend, "_describe", lambda name: describe(name)._replace(until_consumed=until_consumed)
    )
    with client.stream("orders").group("billing", attempts=1, batch_size=1, dead_letters="dead") as group:
        with monkeypatch.context() as patch, suppress(LimitReached):
            patch.setattr(
                store, "apply", lambda op: (raising(LimitReached) if op[0] == operations.APPEND.code else apply)(op)
            )
            while group.lag():
                with suppress(Timeout):
                    if (batch := group.next(0))[0].value == b"good":
                        batch.commit()
        assert (group.lag(), len(client.kv.list(letters.ROOT))) == ((0, 3) if until_consumed else (3, 0))
    assert dead_letters(store) == ([values[0], b"b"] if until_consumed else [])
    assert client.kv.list(letters.ROOT) == {}


# -- earlier releases -------------------------------------------------------------------------------------------------
def test_a_group_goes_on_from_positions_without_the_optional_fields(client, orders):
    stored = {
        KEYS.settings: b'{"stream_id":1,"generation":7,"partitions":2,"start":0,"done":0}',
        KEYS.position(0): b'{"generation":7,"offset":4,"done":2}',
        KEYS.position(1): b'{"generation":7,"offset":3,"done":1,"held":true,"tries":1,"running":true,"limit":3}',
    }
    for key, value in stored.items():
        client.kv.put(key, value)
    with orders.group("billing") as group:
        group.next().commit()
        batch = group.next()
        assert (offsets(batch), batch.attempt, group.lag()) == ([3], 2, 4)


@pytest.mark.parametrize("place", ["transaction", "wrapped", "caught outside"])
def test_unsupported_call_blocks_the_group_and_buries_nothing(store, orders, monkeypatch, place):
    client = memory.Client(store, memory.SeparateStreams)
    monkeypatch.setattr(client.stream_backend, "append", raising(NotSupported("one record at a time")))
    invoices = client.stream("invoices")
    with client.stream("orders").group("billing", attempts=1, dead_letters="dead") as group:
        for _ in range(3):
            batch = group.next(WATCHDOG_S)
            assert (len(batch), batch.attempt) == (10, 1)
            with pytest.raises((NotSupported, RuntimeError)):
                if place == "caught outside":
                    invoices.append_all([b"1", b"2"])
                with batch.transaction() as step:
                    if place == "wrapped":
                        raise RuntimeError from NotSupported("one record at a time")
                    invoices.append(b"1", transaction=step)
        (blocked,) = group.info().blocked
        assert (blocked.offset, blocked.attempts) == (0, 0)
        assert blocked.error.startswith("RuntimeError" if place == "wrapped" else "NotSupported: ")
        assert drain(group) == list(range(10))
        assert group.info().blocked == []
    assert "dead" not in store.logs


def test_not_supported_is_an_exception_like_any_other_on_a_single_cluster(store, orders):
    with orders.group("billing", attempts=1, dead_letters="dead", batch_size=1) as group:
        with pytest.raises(NotSupported), group.next(WATCHDOG_S).transaction():
            raise NotSupported("a record of an unknown format")
        assert drain(group) == list(range(1, 10))
    assert dead_letters(store) == [b"0"]


def test_letter_that_was_parked_before_a_move_reaches_separate_streams(store, orders):
    client = memory.Client(store, memory.SeparateStreams)
    transaction = client.kv.transaction()
    letters.park(transaction, "dead", NewRecords(None, [b"bad"]), 1, 1 << 20)
    transaction.commit()
    with client.stream("orders").group("billing", dead_letters="dead") as group:
        assert drain(group) == list(range(10))
    assert (dead_letters(store), client.kv.list(letters.ROOT)) == ([b"bad"], {})
