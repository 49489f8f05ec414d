"""Streams on real nodes keep their guarantees while leaders change (docs/streams.md)."""

from __future__ import annotations

import asyncio
import os
import pickle
import warnings
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count, islice
from threading import Event

import pytest

import zcluster
from tests.depth import PACE_S, deep
from tests.polling import until
from zcluster.errors import Closed, Compacted, NoQuorum, Timeout, Unknown

WRITERS = 3


@pytest.fixture(scope="module", params=["raft", pytest.param("paxos", marks=pytest.mark.deep)])
def cluster(request: pytest.FixtureRequest) -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(workers=0, engine=request.param, stream_segment_bytes=4096) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client


@pytest.mark.medium(guide="streams.md")
def test_records_come_back_from_files_and_from_the_tail(client: zcluster.Client) -> None:
    stream = client.stream("sizes/é")
    values = [os.urandom(size) for size in (0, 1, 5000, 1 << 20, 70_000, 1 << 20, 3)]
    assert [stream.append(value) for value in values] == list(range(7))
    records = list(stream.read())
    assert [record.value for record in records] == values
    assert records[4] in list(stream.read(records[4].time))
    assert stream.trim(3) == 3
    with pytest.raises(Compacted, match="offsets 3 to 6"):
        next(stream.read(2))
    assert stream.info() in client.streams()


def test_record_goes_at_its_age(client: zcluster.Client) -> None:
    stream = client.stream("ageing")
    stream.configure(max_age=0.1)
    stream.append(b"")
    until(lambda: stream.info().first == 1)


def test_stream_works_after_pickling_and_in_a_forked_child(client: zcluster.Client) -> None:
    stream = client.stream("travelling")
    stream.append(b"parent")
    copy = pickle.loads(pickle.dumps(stream))
    with copy.client:
        copy.append(b"copy")
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):  # about threads
        child = os.fork()
    if not child:
        with suppress(BaseException):
            stream.append(b"child")
        os._exit(0)
    os.waitpid(child, 0)
    assert [record.value for record in stream.read()] == [b"parent", b"copy", b"child"]


def test_closing_the_client_ends_a_waiting_follower(client: zcluster.Client) -> None:
    reader = client.stream("silent").read(follow=True)
    with pytest.raises(Timeout):
        reader.next(timeout=0.05)
    with ThreadPoolExecutor(1) as thread:
        waiting = thread.submit(next, reader)
        client.close()
        assert isinstance(waiting.exception(60), Closed)


def test_async_follower_loses_nothing_when_it_is_cancelled(client: zcluster.Client) -> None:
    async def main() -> None:
        stream = client.aio.stream("async")
        await stream.configure(max_bytes=1 << 20)
        async with stream.read(follow=True) as reader:
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(anext(reader), 0.05)
            waiting = asyncio.ensure_future(anext(reader))
            transaction = client.aio.kv.transaction()
            queued = stream.append(b"0", transaction=transaction)
            awaited = await stream.append_all([b"1", b"2"], transaction=transaction)
            await transaction.commit()
            assert (queued.result(), awaited.result(), (await waiting).value) == (0, range(1, 3), b"0")
        assert await asyncio.gather(*(stream.append(b"%d" % number) for number in (3, 4))) == [3, 4]
        assert await stream.trim(1) == 1
        assert [record.value async for record in stream.read()] == [b"1", b"2", b"3", b"4"]
        assert await stream.info() in await client.aio.streams()
        assert await stream.delete()

    asyncio.run(main())


def test_commits_that_are_delayed_or_sent_again_are_whole_and_happen_once(
    cluster: zcluster.LocalCluster, client: zcluster.Client
) -> None:
    """Each transaction appends to two streams and counts itself in a key. Every third one fails at its last step."""
    debits, credits, stop = client.stream("debits"), client.stream("credits"), Event()
    acknowledged: dict[int, bytes] = {}
    client.kv.put("text", b"not a number")

    def write(writer: int) -> None:
        for number in count():
            if stop.wait(PACE_S / 3):
                return
            aborts = number % 3 == 2
            value = b"%s %d %d" % (b"aborted" if aborts else b"whole", writer, number) + bytes(200)
            transaction = client.kv.transaction()
            offset = debits.append(value, transaction=transaction)
            transaction.increment("transfers")
            credits.append(value, transaction=transaction)
            transaction.increment("text" if aborts else "other")
            with suppress(Unknown, NoQuorum, zcluster.InvalidInput):
                transaction.commit(timeout=0.3 if writer == 0 else 60)
                acknowledged[offset.result()] = value

    with ThreadPoolExecutor(WRITERS) as threads, credits.read(0, follow=True) as follower:
        writers = [threads.submit(write, writer) for writer in range(WRITERS)]
        try:
            followed = list(islice(follower, 30))
            for _ in range(deep(1)):
                for fault, remedy in [(cluster.pause, cluster.resume), (cluster.kill, cluster.start)]:
                    node = cluster.wait_leader().name
                    fault(node)
                    followed += islice(follower, credits.info(timeout=60).end + 30 - len(followed))
                    remedy(node)
                    cluster.wait_healthy(60)
        finally:
            stop.set()
        for writer in writers:
            writer.result()

    transfers = client.kv.increment("transfers", 0)  # a write, so abandoned commits can no longer be applied
    records = list(credits.read())
    values = [record.value for record in records]
    assert [record.offset for record in records] == list(range(transfers))
    assert values == [record.value for record in debits.read()]
    assert followed == records[: len(followed)]
    assert all(values[offset] == value for offset, value in acknowledged.items())
    assert all(value.startswith(b"whole") and times == 1 for value, times in Counter(values).items())
    assert cluster.verify()["equal"]
