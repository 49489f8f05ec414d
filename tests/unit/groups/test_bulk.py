"""Consumers that write in bulk: `retry="split"`, and the memory of a member that lingers (docs/streams.md)."""

from __future__ import annotations

import json
import math
import time
from contextlib import suppress

import pytest

import zcluster
from tests.unit.groups import memory
from tests.unit.groups.consuming import KEYS, WATCHDOG_S, Clock, offsets
from zcluster.client.steps import run
from zcluster.errors import InvalidInput, WrongType
from zcluster.streams.groups import member, partition
from zcluster.streams.groups.member import Member, Options


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0)
    monkeypatch.setattr(member, "REFRESH_S", 0.01)
    return memory.Client(memory.Store())


@pytest.fixture
def orders(client):
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(16)])
    return orders


def fail(orders, times: int, **options) -> None:
    """Let this many members in a row fail with their first batch."""
    for _ in range(times):
        with suppress(ConnectionError), orders.group("billing", **options) as group:
            group.next(WATCHDOG_S)
            raise ConnectionError


def drained_sizes(orders, **options) -> list[int]:
    sizes = []
    with orders.group("billing", **options) as group:
        while group.lag():
            batch = group.next(WATCHDOG_S)
            sizes.append(len(batch))
            batch.commit()
    return sizes


# -- halves -----------------------------------------------------------------------------------------------------------
def test_only_a_half_that_fails_is_split_further(orders):
    fail(orders, 3, retry="split")
    orders.append_all([b""] * 20)
    assert drained_sizes(orders, retry="split") == [2, 2, 4, 8, 20]


def test_member_without_the_option_goes_on_in_single_records_and_gives_up_none(client, orders):
    fail(orders, 3, retry="split")
    assert drained_sizes(orders, attempts=1, dead_letters="dead") == [1] * 16
    assert client.stream("dead").info().end == 0


def test_halving_does_not_lengthen_the_pause(client, orders):
    clock = Clock()
    consumer = Member(client, KEYS, Options(None, 9, None, 256, 10, backoff=1, retry="split"), lambda: clock.now, clock)
    client.stream_backend.notify_of_record = lambda *_: False
    fetch = client.stream_backend.fetch

    def fetch_in_virtual_time(name, start, stream_id, wait, timeout):
        clock.now += wait
        return fetch(name, start, stream_id, 0, timeout)

    client.stream_backend.fetch = fetch_in_virtual_time
    seen = []
    for _ in range(7):
        delivery = clock.run(client, consumer.next_batch(math.inf, bool))
        seen.append((round(clock.now), len(delivery.records), delivery.attempt))
    assert seen == [(0, 16, 1), (1, 8, 2), (2, 4, 2), (3, 2, 2), (4, 1, 2), (6, 1, 3), (10, 1, 4)]


def test_new_member_fetches_a_whole_half_and_does_not_linger_with_it(client, orders):
    client.stream_backend.store.page_records = 1
    options = {"retry": "split", "batch_size": 16, "linger": 600}
    fail(orders, 1, **options)
    assert drained_sizes(orders, **options) == [8, 8]


def test_last_record_of_a_half_is_not_given_up_before_it_has_come_alone(client, orders):
    options = {"retry": "split", "attempts": 2, "dead_letters": "dead"}
    fail(orders, 1, **options)
    with suppress(ConnectionError), orders.group("billing", **options) as group:
        batch = group.next(WATCHDOG_S)
        batch.commit(through=batch[-2])
        raise ConnectionError
    assert drained_sizes(orders, **options) == [1, 8]


def test_half_that_was_given_back_comes_again_whole(orders):
    fail(orders, 1, retry="split")
    with orders.group("billing", retry="split") as group:
        group.next(WATCHDOG_S)
    assert drained_sizes(orders, retry="split") == [8, 8]


def test_half_comes_again_whole_if_its_member_lives_but_has_lost_its_lease(client, orders):
    fail(orders, 1, retry="split")
    with orders.group("billing", retry="split") as stalled:
        stalled.next(WATCHDOG_S)
        client.stream_backend.store.end(stalled._member._membership.lease.id)
        assert drained_sizes(orders, retry="split") == [8, 8]


def test_half_that_has_met_an_outage_is_no_longer_in_hand(client, orders):
    """Otherwise a death during the pause would split it."""
    fail(orders, 1, retry="split")
    with orders.group("billing", retry="split") as group:
        with suppress(zcluster.NoQuorum), group.next(WATCHDOG_S).transaction():
            raise zcluster.NoQuorum
        run(client.kv, group._member._settle())
        assert "middle" not in json.loads(client.kv.get(KEYS.position(0)))


def test_position_without_cuts_opens(client, orders):
    """Release 0.11.0 has stored this after failing with all records, and then with the third one alone."""
    with orders.group("billing"):
        generation = json.loads(client.kv.get(KEYS.settings))["generation"]
    stored = b'{"generation":%d,"offset":2,"done":2,"suspect_until":16,"tries":1,"limit":3,"error":"E","fetched":16}'
    client.kv.put(KEYS.position(0), stored % generation)
    assert drained_sizes(orders, retry="split") == [1, 13]


def test_half_in_hand_counts_as_no_try_for_a_member_that_ignores_the_cuts(client, orders):
    fail(orders, 2, retry="split")
    with orders.group("billing", retry="split") as group:
        assert offsets(group.next(WATCHDOG_S)) == [0, 1, 2, 3]
        stored = json.loads(client.kv.get(KEYS.position(0)))
    assert (stored["suspect_until"], stored["cuts"], stored["middle"]) == (16, [4, 8], 2)
    assert stored.keys().isdisjoint({"tries", "running"})


@pytest.mark.parametrize("retry", ["halves", "", None, True, 3, []])
def test_unknown_retry_is_refused(orders, retry):
    with pytest.raises(InvalidInput, match="retry"):
        orders.group("billing", retry=retry)
    with pytest.raises(InvalidInput, match="retry"):
        zcluster.consumer("orders", group="billing", retry=retry)


# -- memory -----------------------------------------------------------------------------------------------------------
BUDGET_RECORDS = 200
VALUE = bytes(3_000)
LINGERING = {"linger": 600, "linger_bytes": BUDGET_RECORDS * len(VALUE)}


@pytest.fixture
def backlog(client):
    """A stream in pages of 20 records, of which the budget holds about BUDGET_RECORDS."""
    client.stream_backend.store.page_records = 20
    return client.stream("orders")


def held_records(group) -> int:
    return sum(len(held.pending) for held in group._member._held.partitions.values())


def test_lingering_member_stays_within_its_budget_and_reads_the_backlog_once(client, backlog):
    backlog.append_all([VALUE] * 2_000)
    committed = []
    with backlog.group("billing", partitions=16, batch_size=5_000, **LINGERING) as group:
        while len(committed) < 1_500:
            batch = group.next(WATCHDOG_S)
            fullest = max(len(held.pending) for held in group._member._held.partitions.values())
            assert held_records(group) <= max(BUDGET_RECORDS, 4 * fullest) + 20
            assert len(batch) >= BUDGET_RECORDS // 16 - 2
            batch.commit()
            committed += offsets(batch)
    assert len(set(committed)) == len(committed)
    assert client.stream_backend.store.fetches <= 2_000 / 20


@pytest.mark.parametrize("error", [ConnectionError, zcluster.NoQuorum])
def test_failed_batches_do_not_make_a_member_load_the_backlog(backlog, error):
    backlog.append_all([VALUE] * 2_000)
    with backlog.group("billing", partitions=16, batch_size=50, **LINGERING) as group:
        for _ in range(100):
            with suppress(error), group.next(WATCHDOG_S).transaction():
                raise error
        assert held_records(group) <= BUDGET_RECORDS + 50 + 20  # and one batch, and one page


def test_partitions_that_are_stuck_do_not_end_the_lingering_of_others(backlog):
    backlog.append_all([(f"bad {number % 8}", VALUE) for number in range(4 * BUDGET_RECORDS)])
    with backlog.group(
        "billing", partitions=64, batch_size=5_000, backoff=1e-9, backoff_max=1e-9, **LINGERING
    ) as group:
        for _ in range(100):
            with suppress(ValueError), group.next(0).transaction():
                raise ValueError
        partitions = group._member._held.partitions.values()
        assert held_records(group) > BUDGET_RECORDS
        assert all(group._member._lingers(held) for held in partitions if not held.pending)


@pytest.mark.parametrize(("partitions", "full_batches"), [(1, 1), (4, 4), (16, 1)])
def test_batch_may_be_larger_than_the_budget(backlog, partitions, full_batches):
    backlog.append_all([VALUE] * 300 * partitions)
    sizes = []
    deadline = time.monotonic() + WATCHDOG_S
    with backlog.group("billing", partitions=partitions, batch_size=300, **LINGERING) as group:
        while sizes.count(300) < full_batches and group.lag():
            batch = group.next(WATCHDOG_S)
            assert time.monotonic() < deadline, "the member has waited for records that it could have had"
            sizes.append(len(batch))
            batch.commit()
    assert sizes.count(300) == full_batches


@pytest.mark.parametrize(("options", "are_full"), [({"linger_bytes": None}, True), ({}, False)])
def test_batches_are_full_however_large_only_without_a_budget(backlog, options, are_full):
    for _ in range(16):
        backlog.append_all([bytes(250_000)] * 30)
    with backlog.group("billing", partitions=16, batch_size=30, linger=600, **options) as group:
        sizes = []
        for _ in range(16):
            batch = group.next(WATCHDOG_S)
            sizes.append(len(batch))
            batch.commit()
    assert (sizes == [30] * 16) == are_full


@pytest.mark.parametrize("size", [0, -1, 1.5, "1M", True])
def test_bad_budget_is_refused(orders, size):
    with pytest.raises((InvalidInput, WrongType), match="linger_bytes"):
        orders.group("billing", linger=1, linger_bytes=size)
