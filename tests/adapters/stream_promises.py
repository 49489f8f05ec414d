"""The promises of streams, consumer groups and replicated objects. See `promises`."""

from __future__ import annotations

import asyncio
import pickle
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import timedelta
from types import ModuleType

import pytest

import zcluster
from tests.adapters.promises import STREAMS, fresh, promise, together
from tests.polling import until
from zcluster.client.steps import run
from zcluster.machines.streams.records import NewRecords
from zcluster.objects import Replicated, reads, snapshot

PATIENCE_S = 60


def fresh_stream(client: zcluster.Client, count: int = 0) -> zcluster.Stream:
    stream = client.stream(uuid.uuid4().hex)
    for number in range(count):
        stream.append(b"%d" % number, key=f"key-{number % 3}")
    return stream


def offsets(records: object) -> list[int]:
    return [record.offset for record in records]


@promise("`append`, `read`, `info`, `client.streams()`", STREAMS)
def append_and_read(client: zcluster.Client) -> None:
    stream = client.stream(fresh() + "größe > *.")
    assert list(stream.read()) == []
    assert not stream.info().exists
    written = [(None, b"one"), ("", b""), (" é\r\nA: b ", bytes(range(256)))]
    assert [stream.append(value, key=key) for key, value in written] == [0, 1, 2]
    assert [(record.key, record.value) for record in stream.read()] == written
    assert offsets(stream.read(2)) == [2]
    assert offsets(stream.read(3)) == []
    info = stream.info()
    assert (info.name, info.first, info.end) == (stream.name, 0, 3)
    assert info in client.streams()
    assert offsets(pickle.loads(pickle.dumps(client)).stream(stream.name).read()) == [0, 1, 2]
    with pytest.raises(zcluster.TooLarge):
        stream.append(bytes(stream.backend.record_bytes_max + 1))


@promise("… from many callers at once", STREAMS)
def concurrent_appends(client: zcluster.Client) -> None:
    stream, acknowledged = fresh_stream(client), {}

    def append() -> None:
        for _ in range(150):
            value = uuid.uuid4().bytes
            acknowledged[stream.append(value, timeout=PATIENCE_S)] = value

    together(append, 4)
    assert [record.value for record in stream.read(timeout=PATIENCE_S)] == [acknowledged[n] for n in range(600)]


@promise("`append(expect=…)`", STREAMS)
def expected_offset(client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    for offset in range(2):
        with pytest.raises(zcluster.Conflict):
            stream.append(b"early", expect=offset + 1)
        assert stream.append(b"right", expect=offset) == offset
        with pytest.raises(zcluster.Conflict):
            stream.append(b"late", expect=offset)
    stream.trim(2)
    with pytest.raises(zcluster.Conflict):
        stream.append(b"late", expect=0)
    assert stream.info().end == 2


@promise("`append_all` of several records", STREAMS, refused={"nats": "`append` each"})
def append_all(client: zcluster.Client) -> None:
    assert fresh_stream(client).append_all([b"a", b"b"]) == range(2)


@promise("`append(transaction=…)`", STREAMS, refused={"nats": "append after the commit"})
def append_in_transaction(client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    transaction = client.kv.transaction()
    stream.append(b"a", transaction=transaction)
    assert transaction.commit()
    assert stream.info().end == 1


@promise("`read(follow=True)`", STREAMS)
def follow(client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    with stream.read(follow=True) as reader, ThreadPoolExecutor(1) as thread:
        for offset in range(2):
            with pytest.raises(zcluster.Timeout):
                reader.next(timeout=0.05)
            waiting = thread.submit(reader.next, PATIENCE_S)
            stream.append(b"new")
            assert waiting.result().offset == offset


@promise("`read(start=datetime)`", STREAMS, notes={"nats": "after a trim, only times after the oldest record"})
def read_from_a_time(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 1)
    records = list(stream.read())
    while len({record.time for record in records}) < 4:
        records += stream.read(stream.append(b""))
    for start in (records[0].time - timedelta(days=1), *(record.time for record in records)):
        assert offsets(stream.read(start)) == [record.offset for record in records if record.time >= start]
    assert offsets(stream.read(records[-1].time + timedelta(days=1))) == []
    stream.trim(1)
    assert offsets(stream.read(records[-1].time)) == [len(records) - 1]
    with pytest.raises(zcluster.Compacted):
        list(stream.read(records[0].time))


@promise("`trim`, and `Compacted` for an offset that is gone", STREAMS)
def trim(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 5)
    assert [stream.trim(before) for before in (0, 1, 2, 1)] == [0, 1, 2, 2]
    assert offsets(stream.read()) == [2, 3, 4]
    for start in (1, 6):
        with pytest.raises(zcluster.Compacted) as error:
            list(stream.read(start))
        assert (error.value.first, error.value.end) == (2, 5)
    with pytest.raises(zcluster.InvalidInput):
        stream.trim(6)
    assert stream.trim(5) == 5
    assert offsets(stream.read()) == []
    assert stream.append(b"") == 5


@promise("`delete`", STREAMS)
def delete(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 1)
    with stream.read(follow=True) as reader:
        assert reader.next(PATIENCE_S).offset == 0
        deleted_id = stream.info().id
        assert [stream.delete(), stream.delete()] == [True, False]
        assert [stream.append(b"new") for _ in range(2)] == [0, 1]
        with pytest.raises(zcluster.Compacted, match="deleted"):
            reader.next(PATIENCE_S)
    with pytest.raises(zcluster.Conflict):  # as a replicated object appends
        run(None, stream.backend.append(stream.name, NewRecords(None, [b"late"]), None, PATIENCE_S, deleted_id))


@promise("`configure(max_age=…, max_bytes=…)`", STREAMS, notes={"nats": "`max_bytes` is reserved on the servers"})
def retention(client: zcluster.Client) -> None:
    stream = fresh_stream(client)
    stream.configure(max_bytes=5_000)
    for _ in range(10):
        stream.append(bytes(1_000))
    wait_for_first(stream, 5)
    info = stream.configure(max_age=0.25)
    assert (info.max_age, info.max_bytes) == (0.25, 5_000)
    wait_for_first(stream, 10)
    with pytest.raises(zcluster.Compacted):
        list(stream.read(9))
    info = stream.configure(max_age=None, max_bytes=None)
    assert (info.max_age, info.max_bytes, info.end) == (None, None, 10)


def wait_for_first(stream: zcluster.Stream, offset: int) -> None:
    until(lambda: stream.info().first >= offset, PATIENCE_S)


@promise("`configure(until_consumed=True)`", STREAMS, refused={"nats": "`trim`"})
def until_consumed(client: zcluster.Client) -> None:
    assert fresh_stream(client).configure(until_consumed=True).until_consumed


@promise("`client.aio.stream`", STREAMS)
def async_streams(client: zcluster.Client) -> None:
    async def main() -> None:
        stream = client.aio.stream(uuid.uuid4().hex)
        assert sorted(await asyncio.gather(*(stream.append(b"") for _ in range(5)))) == list(range(5))
        assert [record.offset async for record in stream.read()] == list(range(5))
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(anext(stream.read(5, follow=True)), 0.05)
        async with stream.group("readers", partitions=1) as group:
            batch = await group.next(PATIENCE_S)
            await batch.commit()
            assert await group.lag() == 5 - len(batch)

    asyncio.run(main())


@promise("consumer groups, `batch.transaction()`", STREAMS)
def groups(client: zcluster.Client) -> None:
    stream, counter, seen = fresh_stream(client, 12), fresh() + "count", []
    while len(seen) < 12:  # each batch goes to a new member, which continues at the committed offsets
        with stream.group("billing", partitions=2, batch_size=4) as group:
            batch = group.next(PATIENCE_S)
            with batch.transaction() as step:
                step.increment(counter, len(batch))
            seen += batch
    assert client.kv.get(counter) == b"12"
    for number in range(3):
        assert offsets(record for record in seen if record.key == f"key-{number}") == list(range(number, 12, 3))


@promise("… `Compacted` until `seek`", STREAMS)
def group_behind_retention(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 3)
    with stream.group("slow", partitions=1) as group:
        stream.trim(2)
        with pytest.raises(zcluster.Compacted):
            group.next(PATIENCE_S)
        assert group.skip_lost() == 2
        (batch := group.next(PATIENCE_S)).commit()
        group.seek("start")
        assert offsets(batch) == offsets(group.next(PATIENCE_S)) == [2]


@promise("a group's `dead_letters`", STREAMS, notes={"nats": "a crash can store a dead letter twice"})
def dead_letters(client: zcluster.Client) -> None:
    stream, dead, committed = fresh_stream(client, 3), fresh_stream(client), []
    with stream.group("picky", partitions=1, attempts=2, dead_letters=dead.name) as group:
        while 2 not in committed:
            batch = group.next(PATIENCE_S)
            if 1 not in offsets(batch):
                batch.commit()
                committed += offsets(batch)
    assert committed == [0, 2]
    assert [record.key for record in dead.read()] == ["key-1"]


def consumers_of(stream: str, *, timeout: float | None = None) -> ModuleType:
    """Return a module with a blocking and an async consumer that count the records of a stream."""

    @zcluster.consumer(stream, group="blocking", partitions=2, members=2, timeout=timeout)
    def count(batch):
        if batch.attempt == 1:
            raise ValueError("each batch fails at first")
        with batch.transaction() as step:
            step.increment(f"{stream}/blocking", len(batch))

    @zcluster.consumer(stream, group="async")
    async def count_async(batch):
        await batch.client.kv.increment(f"{stream}/async", len(batch))

    module = ModuleType("counting")
    vars(module).update(count=count, count_async=count_async)
    return module


@promise("`@zcluster.consumer`, `zcluster.apps.run`", STREAMS, notes={"nats": "members are threads"})
def consumers(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 6)
    with zcluster.apps.run(client, consumers_of(stream.name)) as application:
        until(lambda: stream.group("blocking").lag() == stream.group("async").lag() == 0)
        application.drain()
        assert application.wait(PATIENCE_S)
    assert list(client.kv.list(stream.name).values()) == [b"6", b"6"]
    assert [group.members for group in stream.groups()] == [[], []]


@promise("`through=`, `linger`", STREAMS)
def commits_through_a_record(client: zcluster.Client) -> None:
    stream, batches = fresh_stream(client, 3), []

    @zcluster.consumer(stream.name, group="deployed", batch_size=4, linger=0.01)
    def count_one(batch):
        with batch.transaction(through=batch[0]) as step:
            step.increment(f"{stream.name}/{batch[0].offset}", batch.attempt)

    async def consume() -> None:
        async with client.aio.stream(stream.name).group("async", batch_size=4, linger=3_600) as group:
            asking = asyncio.ensure_future(group.next())
            await asyncio.to_thread(until, lambda: group._member.rests or asking.done())
            await client.aio.stream(stream.name).append(b"")
            batches.append(await asking)
            await batches[0].commit(through=batches[0][1])
            batches.append(await group.next())

    asyncio.run(asyncio.wait_for(consume(), PATIENCE_S))
    assert list(map(offsets, batches)) == [[0, 1, 2, 3], [2, 3]]
    module = ModuleType("counting")
    vars(module).update(count_one=count_one)
    with zcluster.apps.run(client, module):
        until(lambda: stream.group("deployed").lag() == 0)
    assert list(client.kv.list(stream.name).values()) == [b"1"] * 4


@promise('`retry="split"`', STREAMS)
def failed_batch_comes_in_halves(client: zcluster.Client) -> None:
    stream, batches = fresh_stream(client, 8), []
    options = {"retry": "split", "attempts": 2, "backoff": 0.001, "linger": 3_600, "batch_size": 8}
    while stream.group("sink").lag():  # each batch has a new member, which knows only what is stored
        with suppress(ValueError), stream.group("sink", dead_letters=f"{stream.name}-dead", **options) as group:
            batch = group.next(PATIENCE_S)
            batches.append(offsets(batch))
            with batch.transaction() as step:
                for record in batch:
                    step.increment(f"{stream.name}/{record.offset}")
                if 2 in batches[-1]:
                    raise ValueError
    assert batches == [[0, 1, 2, 3, 4, 5, 6, 7], [0, 1, 2, 3], [0, 1], [2, 3], [2], [3], [4, 5, 6, 7]]
    assert list(client.kv.list(stream.name).values()) == [b"1"] * 7
    assert [record.value for record in client.stream(f"{stream.name}-dead").read()] == [b"2"]


@promise("a consumer's `timeout`", STREAMS, refused={"nats": "limit the time in the function"})
def consumer_timeout(client: zcluster.Client) -> None:
    stream = fresh_stream(client, 1)
    with zcluster.apps.run(client, consumers_of(stream.name, timeout=PATIENCE_S)):
        until(lambda: stream.group("blocking").lag() == 0)


class Tickets:
    def __init__(self) -> None:
        self.holders: list[str] = []

    def take(self, holder: str) -> int:
        self.holders.append(holder)
        return len(self.holders)

    @reads
    def sold(self) -> int:
        return len(self.holders)


@promise("`Replicated`", STREAMS)
def replicated_objects(client: zcluster.Client) -> None:
    name, numbers = uuid.uuid4().hex, []

    def buy() -> None:
        tickets = Replicated(client, name, Tickets)
        numbers.extend([tickets.take("ada") for _ in range(10)])

    together(buy, 3)
    assert sorted(numbers) == list(range(1, 31))
    snapshot(tickets := Replicated(client, name, Tickets))
    assert tickets.take("ben") == 31
    assert Replicated(client, name, Tickets).sold() == 31
