"""A consumer that commits inside its loop over a batch skips no record. These tests also cover a group's pauses."""

from __future__ import annotations

import itertools
import json
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

import zcluster
from tests.polling import until
from tests.unit.groups import memory
from tests.unit.groups.consuming import KEYS, deploy, drain
from zcluster.apps.consuming import MemberLoop
from zcluster.apps.parts import declaration_of
from zcluster.errors import InvalidInput, WrongType
from zcluster.streams.groups import member, partition
from zcluster.streams.groups.layout import Position

WATCHDOG_S = 30


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0)
    monkeypatch.setattr(member, "REFRESH_S", 0.01)
    client = memory.Client(memory.Store())
    client.stream("orders").append_all([(f"key {number // 2}", b"") for number in range(5)])
    return client


def bill(batch, record):
    with batch.transaction() as step:
        step.increment(f"billed/{record.offset}")


def billed(client):
    return [int(client.kv.get(f"billed/{offset}") or 0) for offset in range(5)]


def in_a_loop(batch):
    for record in batch:
        bill(batch, record)


def catching_errors(batch):
    for record in batch:
        with suppress(Exception):
            bill(batch, record)


def by_key(batch):
    for _, records in itertools.groupby(batch, lambda record: record.key):
        with batch.transaction() as step:
            for record in records:
                step.increment(f"billed/{record.offset}")


def over_a_copy(batch):
    for record in reversed(batch[:]):
        bill(batch, record)


@pytest.mark.parametrize("function", [in_a_loop, catching_errors, by_key, over_a_copy])
def test_a_transaction_for_each_record_applies_each_once(client, function, caplog):
    deploy(client, function)
    assert billed(client) == [1] * 5
    assert "one record at a time" in caplog.text
    assert not client.stream("dead").info().end


@pytest.fixture
def stopped(client):
    def fail_at_1(batch):
        for record in list(batch):
            with batch.transaction() as step:
                step.increment(f"billed/{record.offset}")
                if record.offset == 1:
                    raise ValueError("no such customer")

    deploy(client, fail_at_1)
    return client.stream("orders").group("billing")


def test_a_failure_in_a_loop_over_a_copy_stops_the_partition(client, stopped):
    client.stream("orders").append(b"")
    with stopped, pytest.raises(zcluster.Timeout):
        stopped.next(0)
    info = stopped.info()
    assert (billed(client), info.lag, info.offset) == ([1, 0, 0, 0, 0], 6, 0)
    (blocked,) = info.blocked
    assert blocked[:3] == (0, 0, 0)
    assert "offsets 0 to 4 of partition 0" in blocked.error and "ValueError: no such customer" in blocked.error
    assert client.kv.store.logs["orders"].holds["billing", 0] == 0
    with pytest.raises(zcluster.Conflict, match="stopped"), client.stream("orders").group("billing", partitions=2):
        pass


@pytest.mark.parametrize(("repeat", "records"), [(True, [0, 1, 2, 3, 4, 5]), (False, [5])])
def test_a_stopped_partition_resumes_before_or_after_its_batch(client, stopped, repeat, records):
    client.stream("orders").append(b"")
    with stopped:
        with pytest.raises(zcluster.Timeout):
            stopped.next(0)
        assert stopped.resume(0, repeat=repeat) == 5
        assert drain(stopped) == records


def test_resume_needs_a_stopped_partition_and_a_decision(stopped):
    assert stopped.resume(1, repeat=False) == 0
    with pytest.raises(WrongType, match="repeat"):
        stopped.resume(0, repeat="no")
    assert stopped.lag() == 5


def test_replayed_letters_stop_and_resume_too(client):
    def fail_after_the_first(batch):
        bill(batch, batch[0])
        raise ValueError

    group = client.stream("orders").group("billing", attempts=1, dead_letters="dead")
    with group:
        while client.stream("dead").info().end < 5:
            with suppress(zcluster.Timeout):
                group.next(0)
    group.replay_dead()
    deploy(client, fail_after_the_first)
    assert (group.lag(), [blocked.offset for blocked in group.info().blocked]) == (5, [-1])
    assert group.resume(0, repeat=True) == 5
    with group:
        assert drain(group) == [-1, -2, -3, -4, -5]


def loop_inside(batch):
    with batch.transaction():
        list(batch)


def count_only(batch):
    with batch.transaction() as step:
        step.increment("count", len(batch))


def prepared(batch, through=...):
    rows = list(batch)
    with batch.transaction(through=through) as step:
        step.increment("count", len(rows))


def index_inside(batch):
    with batch.transaction() as step:
        step.put(batch[0].key, b"")


@pytest.mark.parametrize(
    ("write", "lag"),
    [
        (loop_inside, 0),
        (count_only, 0),
        (lambda batch: prepared(batch, batch[-1]), 0),
        (prepared, 5),
        (index_inside, 5),
    ],
)
def test_a_failure_stops_the_partition_only_after_a_transaction_that_may_be_for_a_part(client, write, lag):
    def consume(batch):
        write(batch)
        raise ValueError("late")

    assert deploy(client, consume) == ["ValueError: late"]
    assert client.stream("orders").group("billing").lag() == lag


def test_an_unconfirmed_commit_of_0_12_0_stays_committed_and_is_logged(client, caplog):
    group = client.stream("orders").group("billing")
    group.seek("start")
    generation = json.loads(client.kv.get(KEYS.settings))["generation"]
    stored = {"generation": generation, "offset": 3, "done": 3, "held": True, "fetched": 3, "unconfirmed": [0, 2]}
    client.kv.put(KEYS.position(0), json.dumps(stored).encode())
    with group:
        assert drain(group) == [3, 4]
    assert "offsets 0 to 2 of partition 0" in caplog.text


@pytest.mark.parametrize(("deploy_id", "count"), [("first", 1), ("second", 0)])
def test_a_doubt_of_0_12_0_is_reported_until_the_next_deploy(client, deploy_id, count):
    @zcluster.consumer("orders", group="billing")
    def consume(batch):
        loop.leave()

    notes = []
    client.kv.put(f"{KEYS.prefix}doubt/0", b'{"deploy_id":"first","first":0,"last":2,"reason":"early","batches":1}')
    loop = MemberLoop(client, declaration_of(consume), consume, notes.append, deploy_id)
    loop.run()
    assert sum("committed offsets 0 to 2 of partition 0 early" in note.text for note in notes) == count


def test_a_transaction_after_the_function_has_returned_stops_the_partition(client, caplog):
    batches = []
    notes = []

    @zcluster.consumer("orders", group="billing")
    def consume(batch):
        batches.append(batch)

    loop = MemberLoop(client, declaration_of(consume), consume, notes.append, "first")
    with ThreadPoolExecutor(1) as threads:
        threads.submit(loop.run)
        try:
            until(lambda: any(note.event == "committed" for note in notes))
            for record in batches[0][:]:
                with pytest.raises(InvalidInput):
                    bill(batches[0], record)
            assert caplog.text.count("wait for its threads and tasks") == 1
            group = client.stream("orders").group("billing")
            until(lambda: group.info().blocked)
            assert group.lag() == 5
        finally:
            loop.leave()


def test_single_records_last_until_the_next_deploy(client):
    def first_size(deploy_id):
        sizes = []
        client.stream("orders").group("billing").seek("start")
        deploy(client, lambda batch: sizes.append(len(batch)), deploy_id)
        return sizes[0]

    deploy(client, lambda batch: [bill(batch, record) for record in batch[:]])
    assert (first_size("first"), first_size("second")) == (1, 5)


def test_two_transactions_for_a_single_record_are_both_applied(client):
    def consume(batch):
        for record in batch:
            bill(batch, record)
            bill(batch, record)

    deploy(client, consume)
    assert billed(client) == [2] * 5


def test_a_conflict_in_a_later_transaction_is_raised_and_repeats_nothing(client):
    def consume(batch):
        for record in list(batch):
            with pytest.raises(zcluster.Conflict), batch.transaction() as step:
                step.compare("absent", b"present")
            bill(batch, record)

    assert deploy(client, consume) == []
    assert billed(client) == [1] * 5
    assert client.stream("orders").group("billing").lag() == 0


def test_transactions_that_always_overlap_use_up_the_attempts(client):
    def consume(batch):
        with batch.transaction():
            if batch[0].offset == 0:
                bill(batch, batch[0])

    assert len(deploy(client, consume)) == 3
    assert client.stream("dead").info().end == 1


def test_retention_keeps_a_batch_until_its_function_has_returned(client):
    log = client.kv.store.logs["orders"]
    seen = []

    def consume(batch):
        bill(batch, batch[0])
        seen.append(log.holds["billing", 0])

    assert deploy(client, consume) == []
    assert (seen, log.holds["billing", 0]) == ([0], 5)


def test_a_member_that_is_refused_has_written_nothing_and_used_no_attempt(client):
    with client.stream("orders").group("billing") as group:
        with pytest.raises(InvalidInput, match="Put the loop inside the transaction"):
            in_a_loop(group.next(WATCHDOG_S))
        assert (billed(client), group.lag()) == ([0] * 5, 5)
        batch = group.next(WATCHDOG_S)
        assert (len(batch), batch.attempt) == (1, 1)


def test_commit_in_a_loop_waits_for_the_last_record(client):
    with client.stream("orders").group("billing") as group:
        batch, lags = group.next(WATCHDOG_S), []
        for _ in batch:
            batch.commit()
            lags.append(group.lag())
    assert lags == [5, 5, 5, 5, 0]


def test_a_loop_that_has_ended_or_ends_inside_does_not_hold_a_transaction_up(client):
    with client.stream("orders").group("billing", batch_size=2) as group:
        batch = group.next(WATCHDOG_S)
        assert any(record.key for record in batch)
        bill(batch, batch[0])
        batch = group.next(WATCHDOG_S)
        records = iter(batch)
        next(records)
        with batch.transaction():
            assert len(list(records)) == 1
        assert group.lag() == 1


@pytest.mark.parametrize(
    ("first", "limit", "pauses"),
    [
        (10, None, [10, 20, 40, 300]),
        (10, 30, [10, 20, 30, 30]),
        (600, None, [600] * 4),
        (None, 60, [0.1, 0.2, 0.4, 60]),
    ],
)
def test_the_pause_doubles_from_backoff_to_backoff_max(first, limit, pauses):
    found = [partition.pause_s(Position(0, 0, tries=tries), first, limit) for tries in (1, 2, 3, 20)]
    assert found == pytest.approx(pauses)


def test_a_group_waits_for_its_backoff_also_in_the_next_program(client):
    for _ in range(2):
        with client.stream("orders").group("billing", backoff=600) as group, pytest.raises(zcluster.Timeout):
            for _ in range(2):
                assert group.next(0.05).attempt == 1


@pytest.mark.parametrize(
    "options", [{"backoff": 0}, {"backoff": math.nan}, {"backoff": "1s"}, {"backoff": 9, "backoff_max": 3}]
)
def test_a_bad_backoff_is_refused(client, options):
    with pytest.raises((InvalidInput, WrongType), match="backoff"):
        client.stream("orders").group("billing", **options)
    with pytest.raises((InvalidInput, WrongType), match="backoff"):
        zcluster.consumer("orders", group="billing", **options)
