"""The three systems that `streams.py` compares, behind one interface. Each is used through its asyncio client."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, Protocol

import zcluster
from benchmarks.loads import SETTINGS
from benchmarks.peers.nats import SERVERS, NatsCluster
from benchmarks.peers.redis import RedisServer

STREAM = "bench"
GROUP = "readers"
BATCH = 256


class System(Protocol):
    """One stream."""

    async def append(self, records: list[bytes]) -> None:
        """Return when all records are acknowledged."""

    def consume(self) -> AsyncIterator[int]:
        """Read from the start as the only member of a group. Yield the size of each batch after acknowledging it."""

    def follow(self) -> AsyncIterator[bytes]:
        """Yield every record as soon as it is there."""


class Zcluster:
    def __init__(self, client: zcluster.Client) -> None:
        self._stream = client.aio.stream(STREAM)

    async def append(self, records: list[bytes]) -> None:
        await self._stream.append_all(records)

    async def consume(self) -> AsyncIterator[int]:
        async with self._stream.group(GROUP, partitions=1, batch_size=BATCH) as group:
            async for batch in group:
                await batch.commit()
                yield len(batch)

    async def follow(self) -> AsyncIterator[bytes]:
        async with self._stream.read(follow=True) as records:
            async for record in records:
                yield record.value


class Redis:
    def __init__(self, client: Any) -> None:
        self._client = client

    async def append(self, records: list[bytes]) -> None:
        if len(records) == 1:
            await self._client.xadd(STREAM, {"v": records[0]})
            return
        pipeline = self._client.pipeline(transaction=False)
        for record in records:
            pipeline.xadd(STREAM, {"v": record})
        await pipeline.execute()

    async def consume(self) -> AsyncIterator[int]:
        await self._client.xgroup_create(STREAM, GROUP, id="0")
        while True:
            ((_, entries),) = await self._client.xreadgroup(GROUP, "only", {STREAM: ">"}, count=BATCH, block=0)
            await self._client.xack(STREAM, GROUP, *(entry_id for entry_id, _ in entries))
            yield len(entries)

    async def follow(self) -> AsyncIterator[bytes]:
        last_id = b"0"
        while True:
            ((_, entries),) = await self._client.xread({STREAM: last_id}, block=0)
            for _, fields in entries:
                yield fields[b"v"]
            last_id = entries[-1][0]


class JetStream:
    def __init__(self, jetstream: Any) -> None:
        self._jetstream = jetstream

    async def append(self, records: list[bytes]) -> None:
        await asyncio.gather(*[await self._jetstream.publish_async(STREAM, record) for record in records])

    async def consume(self) -> AsyncIterator[int]:
        from nats.js.api import AckPolicy, ConsumerConfig

        config = ConsumerConfig(ack_policy=AckPolicy.ALL)
        consumer = await self._jetstream.pull_subscribe(STREAM, GROUP, stream=STREAM, config=config)
        while True:
            messages = await consumer.fetch(BATCH, timeout=10)
            await messages[-1].ack_sync(timeout=10)
            yield len(messages)

    async def follow(self) -> AsyncIterator[bytes]:
        subscription = await self._jetstream.subscribe(STREAM, stream=STREAM, ordered_consumer=True)
        async for message in subscription.messages:
            yield message.data


@contextmanager
def started(name: str) -> Iterator[str]:
    """Start a system with an empty stream, and provide the address for `connected`."""
    if name in SETTINGS:
        with zcluster.LocalCluster(workers=0, **SETTINGS[name]) as cluster:
            yield str(cluster.directory)
    elif name == "Redis":
        with RedisServer() as server:
            yield str(server.socket)
    else:
        with NatsCluster() as servers:
            yield servers.urls[asyncio.run(_create_stream(servers.urls["n0"]))]


async def _create_stream(url: str) -> str:
    """Return the name of the stream's leader, to which clients have the shortest path."""
    import nats

    async with await nats.connect(url) as client:
        for attempts_left in reversed(range(20)):
            try:
                info = await client.jetstream(timeout=3).add_stream(name=STREAM, num_replicas=SERVERS)
                break
            except nats.errors.Error:  # the leader does not know all servers yet
                if not attempts_left:
                    raise
                await asyncio.sleep(0.25)
    return info.cluster.leader


@asynccontextmanager
async def connected(name: str, address: str) -> AsyncIterator[System]:
    if name in SETTINGS:
        with zcluster.connect(address) as client:
            yield Zcluster(client)
    elif name == "Redis":
        import redis.asyncio

        async with redis.asyncio.Redis(unix_socket_path=address, socket_timeout=None, protocol=2) as client:
            yield Redis(client)
    else:
        import nats

        async with await nats.connect(address) as client:
            yield JetStream(client.jetstream(timeout=30))
