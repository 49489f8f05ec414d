"""`replay_dead` gives one group its own dead letters again, once."""

from __future__ import annotations

import asyncio
import itertools
from contextlib import suppress
from functools import partial

import pytest

from tests.polling import Polling, until
from tests.unit.groups import memory
from zcluster.client.steps import run
from zcluster.errors import Compacted, Conflict, InvalidInput, NotSupported, Timeout, Unknown
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.groups import letters, member, origins, partition, replay
from zcluster.streams.groups.origins import Origin

VALUES = [b"%d" % number for number in range(6)]


@pytest.fixture(autouse=True)
def no_pauses(monkeypatch):
    monkeypatch.setattr(partition, "BACKOFF_S", 0)
    monkeypatch.setattr(member, "REFRESH_S", 0.01)


@pytest.fixture
def client():
    return memory.Client(memory.Store())


def open_group(client, name, **options):
    return client.stream("orders").group(name, attempts=1, batch_size=1, dead_letters="dead", **options)


def consume(client, name, bad=()):
    """Run a group until it has no lag, failing on the `bad` values. Return the records that it has committed."""
    committed, polling = [], Polling()
    with open_group(client, name) as group:
        while group.lag():
            with suppress(Timeout):
                batch = group.next(0.02)
                if batch[0].value not in bad:
                    batch.commit()
                    committed += batch
            polling.pause()
    return committed


def values(records):
    return [record.value for record in records]


def fail_on_all(client):
    client.stream("orders").append_all([("ada", value) for value in VALUES])
    assert consume(client, "billing", VALUES) == []


@pytest.mark.medium
def test_groups_that_share_a_stream_of_letters_get_only_their_own(client):
    bad = {"billing": VALUES[:4], "shipping": VALUES[2:]}
    for value in VALUES:
        client.stream("orders").append(value, key="ada")
        for name, refused in bad.items():
            consume(client, name, refused)
    assert client.stream("orders").group("billing").replay_dead() == (4, {})
    assert (open_group(client, "billing").lag(), open_group(client, "shipping").lag()) == (4, 0)
    replayed = consume(client, "billing")
    assert [(record.offset, record.key, record.value) for record in replayed] == [
        (-1 - number, "ada", value) for number, value in enumerate(bad["billing"])
    ]
    assert open_group(client, "billing").replay_dead().letters == 0
    assert open_group(client, "shipping").replay_dead().letters == 4
    assert values(consume(client, "shipping")) == bad["shipping"]
    assert (values(client.stream("dead").read()), client.stream("orders").info().end) == ([], 6)
    assert len(client.kv.list(origins.ROOT)) == 2


@pytest.mark.medium
def test_a_letter_that_fails_again_can_be_replayed_again(client):
    fail_on_all(client)
    open_group(client, "billing").replay_dead()
    assert values(consume(client, "billing", [b"2"])) == [b"0", b"1", b"3", b"4", b"5"]
    assert values(client.stream("dead").read()) == [b"2"]
    assert open_group(client, "billing").replay_dead().letters == 1
    assert values(consume(client, "billing")) == [b"2"]


def with_event(steps, number, event):
    """Carry out a recipe, and call `event` after its step of this number."""
    resume = partial(steps.send, None)
    for count in itertools.count():
        try:
            step = resume()
        except StopIteration:
            return count
        try:
            resume = partial(steps.send, (yield step))
        except Compacted as error:
            resume = partial(steps.throw, error)
        if count == number:
            event()


@pytest.mark.parametrize("event", ["interruption", "second replay"])
@pytest.mark.medium
def test_each_letter_comes_once_whatever_happens_after_any_step(event, monkeypatch):
    monkeypatch.setattr(replay, "MOVED_BYTES_MAX", 12)
    for number in itertools.count():
        client = memory.Client(memory.Store())
        fail_on_all(client)
        group = open_group(client, "billing")

        def happen(group=group):
            if event == "interruption":
                raise Unknown
            group.replay_dead()

        count = None
        with suppress(Unknown):
            count = run(client.kv, with_event(group._replay_dead(None, None), number, happen))
        group.replay_dead()
        assert values(consume(client, "billing")) == VALUES, number
        assert values(client.stream("dead").read()) == []
        if count is not None and count <= number:
            break
    assert number > 20


@pytest.mark.medium
def test_a_replayed_key_goes_to_the_member_that_holds_its_partition(client):
    client.stream("orders").append_all([(f"key {value}", value) for value in VALUES])
    consume(client, "billing", VALUES)
    seen = {}
    with open_group(client, "billing", partitions=8) as first, open_group(client, "billing") as second:

        def poll():
            for group in (first, second):
                with suppress(Timeout):
                    batch = group.next(0.02)
                    batch.commit()
                    seen[batch[0].value] = batch.partition in group._member._held.partitions, group

        until(lambda: poll() or len(first._member._held.partitions) == len(second._member._held.partitions) == 4)
        first.replay_dead()
        until(lambda: poll() or not first.lag())
        assert sorted(seen) == VALUES
        assert set(seen.values()) == {(True, first), (True, second)}
        until(lambda: poll() or first._member._second is second._member._second is None)


@pytest.mark.medium
def test_letters_of_unknown_origin_are_replayed_only_from_a_named_stream(client):
    client.stream("dead").append(b"old")
    fail_on_all(client)
    group = client.stream("orders").group("billing")
    assert group.replay_dead() == (6, {"dead": 1})
    assert group.replay_dead("dead") == (1, {})
    assert values(consume(client, "billing")) == [*VALUES, b"old"]


def test_a_parked_letter_keeps_its_origin(client):
    client.stream("a-b:c/d").group("e-f").seek("start")
    transaction = client.kv.transaction()
    letters.park(transaction, "dead", NewRecords(None, [b"bad"]), 0, 1000, Origin("a-b:c/d", "e-f"))
    transaction.commit()
    assert run(client.kv, letters.deliver(client.kv, client.stream_backend, "dead"))
    assert client.stream("a-b:c/d").group("e-f", dead_letters="dead").replay_dead() == (1, {})


def test_letters_stay_for_a_group_that_reads_them(client):
    fail_on_all(client)
    client.stream("dead").group("alerts").seek(4)
    assert open_group(client, "billing").replay_dead().letters == 6
    assert values(client.stream("dead").read()) == VALUES[4:]


@pytest.mark.parametrize("damage", ["trim", "delete"])
def test_a_group_goes_on_if_its_replay_stream_is_damaged(client, damage):
    fail_on_all(client)
    open_group(client, "billing").replay_dead()
    stream = client.stream("zcluster/replays/orders/billing")
    stream.trim(6) if damage == "trim" else stream.delete()
    client.stream("orders").append(b"new")
    assert values(consume(client, "billing")) == [b"new"]


@pytest.mark.medium
def test_deleting_the_streams_leaves_nothing(client):
    fail_on_all(client)
    open_group(client, "billing").replay_dead()
    consume(client, "billing", [b"1"])
    client.stream("orders").delete()
    client.stream("dead").delete()
    assert (client.kv.list(""), client.stream_backend.store.logs) == ({}, {})


def test_bad_requests_change_nothing(client):
    fail_on_all(client)
    with pytest.raises(Conflict, match="does not exist"):
        open_group(client, "other").replay_dead()
    for source in ("orders", "missing"):
        with pytest.raises(InvalidInput, match="not a stream of dead letters"):
            open_group(client, "billing").replay_dead(source)
    with pytest.raises(NotSupported):
        open_group(memory.Client(client.stream_backend.store, memory.SeparateStreams), "billing").replay_dead()
    assert values(client.stream("dead").read()) == VALUES


def test_an_async_group_replays(client):
    async def replay_and_take():
        async with memory.AsyncClient(client.stream_backend.store).stream("orders").group("billing") as group:
            assert (await group.replay_dead()).letters == 6
            return values(await group.next(30))

    fail_on_all(client)
    assert asyncio.run(replay_and_take()) == VALUES
