"""Commits through a record, `linger`, the notices about commits, and a member that stops asking (docs/streams.md)."""

from __future__ import annotations

import asyncio
import math
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from random import Random

import pytest

import zcluster
from tests.polling import until
from tests.unit.groups import memory
from tests.unit.groups.consuming import KEYS, WATCHDOG_S, Clock, deploy, drain, offsets
from zcluster.apps import consuming
from zcluster.apps.parts import declaration_of
from zcluster.base.text import notices
from zcluster.client.steps import run
from zcluster.errors import InvalidInput, LeaseExpired, NoQuorum, Timeout, Unknown, WrongType
from zcluster.streams.groups import absence, admin, aio, lag, member, partition

KEY_OF = {0: "d", 1: "a"}
"""A key of each of two partitions."""


@pytest.fixture
def client(monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0)
    monkeypatch.setattr(member, "REFRESH_S", 0.01)
    monkeypatch.setattr(notices, "_written", {})
    return memory.Client(memory.Store())


@pytest.fixture
def orders(client):
    orders = client.stream("orders")
    orders.append_all([b"%d" % number for number in range(10)])
    return orders


@pytest.fixture
def group(orders):
    with orders.group("billing", backoff=600) as group:
        yield group


# -- through ----------------------------------------------------------------------------------------------------------
def test_rest_comes_at_once_and_uses_no_attempt(orders, capsys, caplog):
    with orders.group("billing", backoff=600, linger=600, batch_size=9) as group:
        batch = group.next(WATCHDOG_S)
        for record in batch:
            batch.commit(through=record)
            assert group.lag() == 9 - record.offset
            if record.offset == 3:
                break
        rest = next(group)
        assert (offsets(rest), rest.attempt, len(batch)) == ([4, 5, 6, 7, 8, 9], 1, 9)
    assert capsys.readouterr().err == caplog.text == ""


def test_through_must_be_an_uncommitted_record_of_the_batch(client, orders):
    client.stream("other").append(b"other")
    with orders.group("billing", batch_size=5) as group:
        batch = group.next(WATCHDOG_S)
        for foreign in (*orders.read(start=5), *client.stream("other").read()):
            with pytest.raises(InvalidInput, match="not in this batch"):
                batch.commit(through=foreign)
        with pytest.raises(WrongType, match=r"batch\[-1\]"):
            batch.commit(through=3)
        with pytest.raises(WrongType, match="through is None"):
            batch.commit(through=None)
        with pytest.raises(WrongType, match="through is None"), batch.transaction(through=None):
            pass
        batch.commit(through=batch[2])
        with pytest.raises(InvalidInput, match="already committed"), batch.transaction(through=batch[2]):
            pass
        assert group.lag() == 7


@pytest.mark.parametrize("is_repeated", [False, True])
def test_transaction_through_a_record_is_applied_once_after_a_lost_answer(client, orders, monkeypatch, is_repeated):
    def bill(index):
        with batch.transaction(through=batch[index]) as step:
            step.increment("billed")

    def lose_answer(*arguments):
        monkeypatch.setattr(client.kv.backend, "_apply", apply)
        apply(*arguments)
        raise Unknown("the answer was lost")

    apply = client.kv.backend._apply
    with orders.group("billing") as group:
        batch = group.next(WATCHDOG_S)
        bill(0)
        monkeypatch.setattr(client.kv.backend, "_apply", lose_answer)
        with pytest.raises(Unknown):
            bill(1)
        if is_repeated:
            bill(1)
        assert drain(group) == list(range(2, 10))
    assert client.kv.get("billed") == b"2"


@pytest.mark.parametrize("is_applied", [False, True])
def test_commits_go_on_after_one_without_an_answer(client, group, monkeypatch, is_applied):
    def lose_answer(*arguments):
        monkeypatch.setattr(client.kv.backend, "_apply", apply)
        if is_applied:
            apply(*arguments)
        raise Unknown("the answer was lost")

    apply = client.kv.backend._apply
    batch = group.next(WATCHDOG_S)
    monkeypatch.setattr(client.kv.backend, "_apply", lose_answer)
    with pytest.raises(Unknown):
        batch.commit(through=batch[1])
    batch.commit(through=batch[4])
    assert drain(group) == [5, 6, 7, 8, 9]


def test_no_commit_passes_a_transaction_that_an_outage_has_ended(group):
    batch = group.next(WATCHDOG_S)
    for error in (ValueError, asyncio.CancelledError):
        with suppress(error), batch.transaction(through=batch[0]):
            raise error("a record that the consumer skips")
    with suppress(NoQuorum), batch.transaction(through=batch[1]):
        raise NoQuorum("nothing was written")
    for later in (batch[2], ...):
        with pytest.raises(InvalidInput, match="repeat that transaction"), batch.transaction(through=later):
            pass
        with pytest.raises(InvalidInput, match="repeat that transaction"):
            batch.commit(through=later)
    assert group.lag() == 10
    for repeated in batch[1:3]:
        with batch.transaction(through=repeated):
            pass
    batch.commit()
    assert group.lag() == 0


@pytest.mark.parametrize("is_deployed", [False, True])
def test_threads_may_commit_through_records_at_the_same_time(client, orders, caplog, is_deployed):
    def commit_each(batch):
        with ThreadPoolExecutor(4) as threads:
            list(threads.map(lambda record: batch.commit(through=record), batch))

    if is_deployed:
        assert deploy(client, commit_each) == []
    else:
        with orders.group("billing") as group:
            commit_each(group.next(WATCHDOG_S))
    assert (orders.group("billing").lag(), caplog.text) == (0, "")


def test_tasks_may_commit_through_records_at_the_same_time(client, orders):
    async def commit_each():
        async with memory.AsyncClient(client.kv.store).stream("orders").group("billing") as group:
            batch = await group.next(WATCHDOG_S)
            await asyncio.gather(*(batch.commit(through=record) for record in batch))
            return await group.lag()

    assert asyncio.run(commit_each()) == 0


@pytest.mark.parametrize("seed", range(10))
def test_overlapping_transactions_lose_no_record_in_silence(client, orders, seed):
    async def bill(batch, record):
        await pause()
        async with batch.transaction(through=record) as step:
            await pause()
            step.increment(f"billed/{record.offset}")

    async def pause():
        for _ in range(random.randrange(4)):
            await asyncio.sleep(0)

    async def bill_in_three_tasks(batch):
        records = iter(list(batch))

        async def work():
            for record in records:
                try:
                    await bill(batch, record)
                except InvalidInput as error:
                    if "does not come again" in str(error):  # a later record's transaction began first
                        passed.add(record.offset)

        await asyncio.gather(work(), work(), work())

    async def consume():
        async with memory.AsyncClient(client.kv.store).stream("orders").group("billing", attempts=100) as group:
            while await group.lag():
                await bill_in_three_tasks(await group.next(WATCHDOG_S))

    random = Random(seed)
    passed = set()
    asyncio.run(consume())
    for offset in range(10):
        billed = client.kv.get(f"billed/{offset}")
        assert billed == b"1" or (billed is None and offset in passed)


def test_no_commit_passes_an_open_transaction_through_a_record(client, group):
    batch = group.next(WATCHDOG_S)
    with batch.transaction(through=batch[1]) as step:
        step.increment("billed")
        with pytest.raises(InvalidInput, match="follow each other"):
            batch.commit(through=batch[4])
    assert (client.kv.get("billed"), group.lag()) == (b"1", 8)


def test_transaction_that_another_commit_overtakes_writes_nothing(client, group):
    batch = group.next(WATCHDOG_S)
    with pytest.raises(InvalidInput, match="follow each other"), batch.transaction() as step:
        step.increment("billed")
        batch.commit(through=batch[1])
    assert (client.kv.get("billed"), group.lag()) == (None, 8)


@pytest.mark.parametrize("is_retried", [True, False])
def test_deployed_commit_after_a_caught_error_stops_nothing(client, orders, is_retried):
    def consume(batch):
        with suppress(ValueError), batch.transaction(through=batch[0]):
            raise ValueError
        if is_retried:
            with batch.transaction(through=batch[0]):
                pass
        batch.commit()

    assert deploy(client, consume) == []
    assert orders.group("billing").lag() == 0


def test_replayed_letters_can_be_committed_through(orders):
    with orders.group("billing", attempts=1, dead_letters="dead") as group:
        while group.lag():
            with suppress(Timeout):
                group.next(0.02)
        assert group.replay_dead().letters == 10
        batch = group.next(WATCHDOG_S)
        batch.commit(through=batch[6])
        assert drain(group) == [-8, -9, -10]


# -- a commit inside the block ----------------------------------------------------------------------------------------
def bill_and_fail_to_mail(batch, through=...) -> None:
    with suppress(ConnectionError), batch.transaction(through=through) as step:
        step.increment("billed")
        step.commit()
        raise ConnectionError("the mail server is away")


def test_member_goes_on_after_an_exception_that_follows_the_commit_of_a_step(client, group, caplog):
    batch = group.next(WATCHDOG_S)
    for record in batch[:9]:
        bill_and_fail_to_mail(batch, record)
    rest = group.next(WATCHDOG_S)
    assert (offsets(rest), rest.attempt) == ([9], 1)
    bill_and_fail_to_mail(rest)
    rest.commit()
    assert (group.lag(), client.kv.get("billed"), caplog.text) == (0, b"10", "")


def test_async_member_goes_on_after_an_exception_that_follows_the_commit_of_a_step(client, orders):
    async def consume():
        async with memory.AsyncClient(client.stream_backend.store).stream("orders").group("billing") as group:
            batch = await group.next(WATCHDOG_S)
            for record in batch:
                with suppress(asyncio.CancelledError):
                    async with batch.transaction(through=record) as step:
                        step.increment("billed")
                        await step.commit()
                        raise asyncio.CancelledError

    asyncio.run(consume())
    assert (orders.group("billing").lag(), client.kv.get("billed")) == (0, b"10")


def test_deployed_consumer_goes_on_after_an_exception_that_follows_the_commit_of_a_step(client, orders):
    def consume(batch):
        for record in batch:
            bill_and_fail_to_mail(batch, record)

    assert deploy(client, consume) == []
    assert client.kv.get("billed") == b"10"


def bill_and_mail_at_the_third_try(batch, mails, through=...) -> None:
    for tries_left in (2, 1, 0):
        with suppress(ConnectionError), batch.transaction(through=through) as step:
            step.increment("billed")
            step.commit()
            if tries_left:
                raise ConnectionError("the mail server is away")
            mails.append(through)


def test_block_that_has_raised_after_its_commit_may_be_repeated(client, group):
    batch, mails = group.next(WATCHDOG_S), []
    for record in batch[:2]:
        bill_and_mail_at_the_third_try(batch, mails, record)
    with pytest.raises(InvalidInput, match="already committed"), batch.transaction(through=batch[1]):
        pass
    bill_and_mail_at_the_third_try(batch, mails)
    assert (group.lag(), client.kv.get("billed"), len(mails)) == (0, b"3", 3)
    with pytest.raises(InvalidInput, match="already committed"), batch.transaction():
        pass


def test_async_block_that_has_raised_after_its_commit_may_be_repeated(client, orders):
    async def consume():
        async with memory.AsyncClient(client.stream_backend.store).stream("orders").group("billing") as group:
            batch = await group.next(WATCHDOG_S)
            for _ in range(2):
                with suppress(ConnectionError):
                    async with batch.transaction() as step:
                        step.increment("billed")
                        await step.commit()
                        raise ConnectionError

    asyncio.run(consume())
    assert client.kv.get("billed") == b"1"


def test_deployed_consumer_that_repeats_such_a_block_writes_once(client, orders):
    mails = []
    assert deploy(client, lambda batch: bill_and_mail_at_the_third_try(batch, mails)) == []
    assert (client.kv.get("billed"), len(mails)) == (b"1", 1)


@pytest.mark.parametrize("other", [0, 7])
def test_such_a_block_may_be_repeated_after_another_block_has_raised(client, group, other):
    batch = group.next(WATCHDOG_S)
    with suppress(ConnectionError), batch.transaction(through=batch[4]) as step:
        step.increment("billed")
        step.commit()
        raise ConnectionError("the mail server is away")
    with pytest.raises(ConnectionError), batch.transaction(through=batch[other]) as step:
        step.increment("billed")
        raise ConnectionError("the mail server is still away")
    with batch.transaction(through=batch[4]) as step:
        step.increment("billed")
    assert (client.kv.get("billed"), group.lag()) == (b"1", 5)


def test_deployed_consumer_may_write_more_after_it_has_repeated_such_a_block(client, orders):
    def bill_and_report(batch):
        with suppress(ConnectionError), batch.transaction(through=batch[-1]) as step:
            step.increment("billed", len(batch))
            step.commit()
            raise ConnectionError("the mail server is away")
        with batch.transaction(through=batch[-1]) as step:
            step.increment("billed", len(batch))
        with batch.transaction() as step:
            step.increment("reported")

    assert deploy(client, bill_and_report) == []
    assert (client.kv.get("billed"), client.kv.get("reported")) == (b"10", b"1")


def bill_in_bulk_and_then_one_by_one(batch, refused) -> None:
    with suppress(ConnectionError), batch.transaction() as step:
        step.increment("billed", len(batch))
        step.commit()
        raise ConnectionError("the mail server is away")
    for record in batch:
        try:
            with batch.transaction(through=record) as step:
                step.increment("billed")
        except LeaseExpired:
            refused.append(record.offset)


@pytest.mark.parametrize("is_deployed", [False, True])
def test_fallback_after_a_block_that_has_committed_and_raised_gets_lease_expired(client, orders, is_deployed):
    refused = []
    if is_deployed:
        assert deploy(client, lambda batch: bill_in_bulk_and_then_one_by_one(batch, refused)) == []
    else:
        with orders.group("billing") as group:
            bill_in_bulk_and_then_one_by_one(group.next(WATCHDOG_S), refused)
            assert group.lag() == 0
    assert (client.kv.get("billed"), refused) == (b"10", list(range(10)))


@pytest.mark.parametrize("is_deployed", [False, True])
def test_transaction_that_parks_the_batch_after_such_a_fallback_gets_lease_expired_too(client, orders, is_deployed):
    refused = []

    def bill_or_park(batch):
        bill_in_bulk_and_then_one_by_one(batch, refused)
        try:
            with batch.transaction() as step:
                step.increment("parked")
        except LeaseExpired:
            refused.append("parking")

    if is_deployed:
        assert deploy(client, bill_or_park) == []
    else:
        with orders.group("billing") as group:
            bill_or_park(group.next(WATCHDOG_S))
    assert (client.kv.get("billed"), client.kv.get("parked"), refused) == (b"10", None, [*range(10), "parking"])


def test_exception_that_follows_the_commit_of_a_step_uses_no_attempt_of_the_rest(orders):
    with suppress(ConnectionError), orders.group("billing", attempts=1, dead_letters="dead") as group:
        batch = group.next(WATCHDOG_S)
        with batch.transaction(through=batch[8]) as step:
            step.commit()
            raise ConnectionError("the mail server is away")
    with orders.group("billing", attempts=1, dead_letters="dead") as group:
        rest = group.next(WATCHDOG_S)
        assert (offsets(rest), rest.attempt) == ([9], 1)


def test_step_that_was_committed_inside_a_loop_is_not_said_to_have_written_nothing(client, group):
    batch = group.next(WATCHDOG_S)
    with pytest.raises(InvalidInput, match="already committed, with all its records from offset 0 to 9"):
        for _ in batch:
            with batch.transaction() as step:
                step.increment("billed")
                step.commit()
    assert (group.lag(), client.kv.get("billed")) == (0, b"1")


# -- linger -----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize(
    ("arrivals", "timeout", "batches"),
    [
        ({1: 1, 3: 1, 12: 1}, math.inf, [(11, 2), (22, 1)]),
        ({1: 3, 4: 4, 9: 1}, math.inf, [(4, 5), (14, 3)]),
        ({1: 12}, math.inf, [(1, 5), (1, 5), (11, 2)]),
        ({1: 2}, 4, [(4, 2)]),
    ],
)
def test_batch_waits_until_it_is_full_or_the_time_is_up(client, monkeypatch, arrivals, timeout, batches):
    """`arrivals` has the records at each second, and `batches` the second and the size of each batch."""
    arrivals = dict(arrivals)
    fetch = client.stream_backend.fetch

    def fetch_in_virtual_time(name, start, stream_id, wait, timeout):
        if client.stream(name).info().end == start:
            clock.now = min(clock.now + wait + 1e-6, min(arrivals, default=math.inf))
        if clock.now in arrivals:
            client.stream(name).append_all([b""] * arrivals.pop(clock.now))
        return fetch(name, start, stream_id, 0, timeout)

    monkeypatch.setattr(member, "REFRESH_S", 0.5)
    monkeypatch.setattr(client.stream_backend, "fetch", fetch_in_virtual_time)
    monkeypatch.setattr(client.stream_backend, "notify_of_record", lambda *_: False)
    clock = Clock()
    consumer = member.Member(client, KEYS, member.Options(None, 3, None, 5, 10, linger=10), lambda: clock.now, clock)
    seen = []
    for _ in batches:
        delivery = clock.run(client, consumer.next_batch(timeout, bool))
        seen.append((round(clock.now, 2), len(delivery.records)))
        run(client.kv, consumer.finish(delivery, consumer.begin(delivery), WATCHDOG_S))
    assert seen == batches


def test_lingering_member_rests_and_wakes_for_the_record_that_fills_its_batch(orders):
    with orders.group("billing", batch_size=11, linger=timedelta(hours=1)) as group, ThreadPoolExecutor(1) as threads:
        batch = threads.submit(group.next)
        try:
            until(lambda: group._member.rests)
            orders.append(b"")
            assert len(batch.result(WATCHDOG_S)) == 11
        finally:
            group.stop()


def test_batch_that_has_lingered_takes_the_records_that_came_meanwhile(orders):
    with orders.group("billing", batch_size=8, linger=1e-6) as group:
        group.next(WATCHDOG_S).commit()
        orders.append_all([b""] * 10)
        assert len(group.next(WATCHDOG_S)) == 8


def test_deployed_consumer_lingers_past_its_idle_time(client, orders, monkeypatch):
    sizes = []

    def on_note(note):
        if note.event == "idle":
            orders.append(b"")
        if note.event == "committed":
            loop.leave()

    @zcluster.consumer("orders", group="billing", batch_size=11, linger=600)
    def consume(batch):
        sizes.append(len(batch))

    monkeypatch.setattr(consuming, "IDLE_S", 0)
    loop = consuming.MemberLoop(client, declaration_of(consume), consume, on_note, "first")
    loop.run()
    assert sizes == [11]


@pytest.mark.parametrize("linger", [-1, math.nan, math.inf, "1s", True, False])
def test_bad_linger_is_refused(orders, linger):
    with pytest.raises((InvalidInput, WrongType), match="linger"):
        orders.group("billing", linger=linger)
    with pytest.raises((InvalidInput, WrongType), match="linger"):
        zcluster.consumer("orders", group="billing", linger=linger)


# -- notices ----------------------------------------------------------------------------------------------------------
def copy_of(function):
    """A function can be declared as a consumer only once."""

    def consume(batch):
        function(batch)

    return consume


def stop_at_3(batch):
    for record in batch:
        if record.offset % 5 == 3:
            break


def stop_and_commit(batch):
    stop_at_3(batch)
    batch.commit()


def stop_in_a_transaction(batch):
    with batch.transaction():
        stop_at_3(batch)


def skip_on_purpose(batch):
    stop_at_3(batch)
    batch.commit(through=batch[-1])


def stop_after_a_loop(batch):
    list(batch)
    stop_and_commit(batch)


def peek_before_indexes(batch):
    stop_at_3(batch)
    list(reversed(batch))
    batch.commit()


def peek_before_a_copy(batch):
    stop_at_3(batch)
    assert batch[:]
    batch.commit()


@pytest.mark.parametrize("is_deployed", [False, True])
@pytest.mark.parametrize(
    ("function", "count"),
    [
        (stop_and_commit, 1),
        (stop_in_a_transaction, 1),
        (skip_on_purpose, 0),
        (stop_after_a_loop, 1),
        (peek_before_indexes, 0),
        (peek_before_a_copy, 0),
    ],
)
def test_commit_after_a_break_commits_all_and_gets_one_notice(client, orders, capsys, function, count, is_deployed):
    for _ in range(2):
        with orders.group("billing") as group:
            group.seek("start")
            if not is_deployed:
                function(group.next(WATCHDOG_S))
        if is_deployed:
            deploy(client, copy_of(function))
        assert group.lag() == 0
    written = capsys.readouterr().err
    assert written.count("zcluster: ") == written.count("6 of its 10") == written.count("through=record") == count


def test_deployed_return_after_a_break_gets_the_notice(client, orders, capsys):
    deploy(client, copy_of(stop_at_3))
    assert "6 of its 10" in capsys.readouterr().err


def commit_in_a_transaction(batch):
    with batch.transaction():
        pass


@pytest.mark.parametrize(
    ("for_rest", "lag_left"),
    [(len, 8), (stop_at_3, 8), (lambda batch: batch.commit(), 0), (commit_in_a_transaction, 0), (skip_on_purpose, 0)],
)
def test_deployed_return_commits_nothing_after_a_commit_through(client, orders, for_rest, lag_left):
    def consume(batch):
        if batch[0].offset == 0:
            batch.commit(through=batch[1])
        else:
            for_rest(batch)

    assert deploy(client, consume) == []
    info = orders.group("billing").info()
    assert (info.lag, client.stream("dead").info().end) == (lag_left, 0)
    assert ["call batch.commit()" in blocked.error for blocked in info.blocked] == [True] * bool(lag_left)


@pytest.mark.parametrize(
    ("deploy_id", "function", "lag_left"), [("first", list, 10), ("second", list, 0), ("second", stop_at_3, 10)]
)
def test_later_member_knows_that_the_function_commits_through(client, orders, deploy_id, function, lag_left):
    deploy(client, copy_of(skip_on_purpose))
    orders.group("billing").seek("start")
    deploy(client, copy_of(function), deploy_id)
    assert orders.group("billing").lag() == lag_left


def test_deployed_consumer_without_a_handled_record_is_told_to_raise(client, orders):
    failures = deploy(client, copy_of(lambda batch: batch.commit(through=None)))
    assert "raise an exception" in failures[0]


def test_only_a_batch_without_a_commit_or_an_error_gets_a_notice(orders, capsys):
    with orders.group("billing") as group:
        with suppress(ValueError), group.next(WATCHDOG_S).transaction():
            raise ValueError
        group.next(WATCHDOG_S)
        assert capsys.readouterr().err == ""
        group.next(WATCHDOG_S)
        group.next(WATCHDOG_S)
    assert capsys.readouterr().err.count("linger=") == 1


# -- a member that stops asking ---------------------------------------------------------------------------------------
@pytest.fixture
def reason(client, monkeypatch):
    monkeypatch.setattr(member, "SLOW_S", 0.01)
    monkeypatch.setattr(aio, "SLOW_S", 0.01)
    monkeypatch.setattr(absence, "ABSENT_S", 0)
    return lambda: run(client.kv, lag.read(client.stream_backend, KEYS, None)).reason


@pytest.mark.parametrize("last_call", ["commit", "timeout"])
def test_member_that_stops_asking_is_named_until_it_asks(client, reason, monkeypatch, last_call):
    orders = client.stream("orders")
    with orders.group("billing", partitions=2) as group:
        if last_call == "commit":
            orders.append(b"")
            group.next(WATCHDOG_S).commit()
        while last_call == "timeout" and not group._member.rests:
            with pytest.raises(Timeout):
                group.next(0.02)
        orders.append(b"")
        until(reason)
        (name,) = group.info().members
        assert reason() == f"the member {name} has stopped asking for batches, and keeps 2 partitions"
        assert group.info().blocked == []
        monkeypatch.setattr(absence, "ABSENT_S", math.inf)
        until(lambda: group.next(WATCHDOG_S).commit() or orders.append(b"") is None or not reason())


def test_member_with_a_batch_in_hand_is_named_later(client, group, reason, monkeypatch):
    monkeypatch.setattr(absence, "BUSY_S", 600)
    group.next(WATCHDOG_S)
    client.kv.store.wait_for(lambda: any("/slow/" in key for key in client.kv.store.data))
    assert reason() == ""
    monkeypatch.setattr(absence, "BUSY_S", 0)
    until(lambda: "has had one batch of partition 0" in reason())


def test_absent_member_is_not_named_for_the_records_of_others(client, reason):
    orders = client.stream("orders")
    with orders.group("billing", partitions=2) as absent, orders.group("billing") as other:
        while not (len(absent._member._held.partitions) == len(other._member._held.partitions) == 1):
            for group in (absent, other):
                with suppress(Timeout):
                    group.next(0.02)
        (own,) = absent._member._held.partitions
        client.kv.store.wait_for(lambda: KEYS.absent(absent._member._membership.lease.id) in client.kv.store.data)
        state = run(client.kv, admin.read_state(KEYS))
        state.values.pop(KEYS.absent(other._member._membership.lease.id), None)
        for key, is_named in ((KEY_OF[1 - own], False), (KEY_OF[own], True)):
            orders.append(b"", key=key)
            assert (
                bool(run(client.kv, absence.explain_absence(client.stream_backend, state, orders.info()))) == is_named
            )


def test_group_that_has_timed_out_leaves_no_task_in_its_loop(client):
    async def poll():
        with pytest.raises(Timeout):
            await group.next(0)
        await asyncio.sleep(0)
        return asyncio.all_tasks() - {asyncio.current_task()}

    group = memory.AsyncClient(client.kv.store).stream("orders").group("billing")
    assert asyncio.run(poll()) == set()


def test_task_that_stops_asking_is_named(client, reason):
    async def stop_asking():
        async with memory.AsyncClient(client.kv.store).stream("orders").group("billing") as group:
            with pytest.raises(Timeout):
                await group.next(0)
            client.stream("orders").append(b"")
            await asyncio.to_thread(until, lambda: "has stopped asking" in reason())

    asyncio.run(stop_asking())
