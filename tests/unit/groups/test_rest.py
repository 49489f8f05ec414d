"""An idle member makes no request, and each kind of event wakes it."""

from __future__ import annotations

import asyncio
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.polling import until
from tests.unit.groups import memory
from zcluster.errors import Closed, Compacted, Timeout
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.groups import absence, dead_letters, letters, member

WATCHDOG_S = 30


@pytest.fixture(autouse=True)
def short_rounds(monkeypatch):
    monkeypatch.setattr(member, "REFRESH_S", 0.01)
    monkeypatch.setattr(dead_letters, "LETTERS_S", 0.01)
    monkeypatch.setattr(member, "SLOW_S", 0.01)


@pytest.fixture
def store():
    return memory.Store()


@pytest.fixture
def client(store):
    return memory.Client(store)


@pytest.fixture
def group(client):
    with client.stream("orders").group("billing", partitions=2, dead_letters="dead") as group:
        yield group


@pytest.fixture
def waiting(group):
    """The future of a call of `next` that has fallen asleep."""
    with ThreadPoolExecutor(1) as pool:
        future = pool.submit(group.next)
        until(lambda: group._member.rests)
        yield future
        group.stop()


def time_out(group) -> None:
    with pytest.raises(Timeout):
        group.next(0.02)


def test_an_idle_member_makes_no_request_and_keeps_no_thread(client, store, group, monkeypatch):
    others = set(threading.enumerate())
    client.stream("orders").append(b"one")
    group.next(WATCHDOG_S).commit()
    while group._member._notices is None:
        time_out(group)
    before = store.requests, store.fetches
    for _ in range(3):
        time_out(group)
    assert (store.requests, store.fetches) == before
    monkeypatch.setattr(absence, "ABSENT_S", 0)
    until(lambda: set(threading.enumerate()) <= others)


def test_a_record_wakes_a_member_whose_slow_batches_are_then_reported(client, store, group, waiting):
    client.stream("orders").append(b"one")
    assert waiting.result(WATCHDOG_S)[0].value == b"one"
    store.wait_for(lambda: any("/slow/" in key for key in store.data))


def test_a_call_without_a_wait_does_not_depend_on_the_notice(client, store, group):
    while not group._member.rests:
        time_out(group)
    store.sleepers.clear()
    client.stream("orders").append(b"one")
    assert group.next(0)[0].value == b"one"


def test_a_new_member_gets_its_share_from_a_sleeping_one(store, waiting):
    with memory.Client(store).stream("orders").group("billing") as other:
        while not other._member._held.partitions:
            time_out(other)


def test_a_member_that_has_lost_its_lease_joins_again(client, waiting):
    lease = client.kv.backend.held[0]
    lease.receive(None)  # the store has not ended it, so no key changes
    until(lambda: len(client.kv.backend.held) == 2)


def test_a_letter_that_another_group_has_parked_is_delivered(client, store, waiting):
    transaction = client.kv.transaction()
    letters.park(transaction, "dead", NewRecords(None, [b"bad"]), 0, 1000)
    transaction.commit()
    store.wait_for(lambda: store.log("dead").records)


def test_the_deletion_of_the_stream_is_raised(client, waiting):
    client.stream("orders").delete()
    assert isinstance(waiting.exception(WATCHDOG_S), Compacted)


def test_a_watch_that_fails_is_replaced(client, store, group, waiting):
    client.kv.put("other", b"")
    with store.changed:
        for reader in list(store.waiting):
            store.waiting.pop(reader)(Compacted(0))
    until(lambda: group._member.rests == 2)


def test_close_from_another_thread_ends_the_wait_and_its_watches(store, group, waiting):
    group.close()
    assert isinstance(waiting.exception(WATCHDOG_S), Closed)
    assert not store.waiting


def test_stop_in_a_signal_handler_ends_the_wait(group):
    def interrupt() -> None:
        until(lambda: group._member.rests)
        while not group._stopped:
            signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
            threading.Event().wait(0.01)

    previous = signal.signal(signal.SIGUSR1, lambda *_: group.stop())
    (sender := threading.Thread(target=interrupt)).start()
    try:
        assert list(group) == []
    finally:
        sender.join()
        signal.signal(signal.SIGUSR1, previous)


def test_an_async_member_wakes_for_a_record_and_for_a_stop_from_another_thread(client, store):
    async def consume() -> list[bytes]:
        async with memory.AsyncClient(store).stream("orders").group("billing") as group:

            def disturb() -> None:
                until(lambda: group._member.rests)
                client.stream("orders").append(b"one")
                until(lambda: group._member.rests == 2)
                group.stop()

            disturbing, values = asyncio.create_task(asyncio.to_thread(disturb)), []
            async for batch in group:
                values.append(batch[0].value)
                await batch.commit()
            await disturbing
            return values

    assert asyncio.run(asyncio.wait_for(consume(), WATCHDOG_S)) == [b"one"]
