"""A lock that a FastAPI dependency holds around a request."""

from __future__ import annotations

import asyncio

import httpx
from fastapi import Depends, FastAPI

import zcluster
from zcluster.coordination import Lock

client = None


def locked(name: str):
    with Lock(client, name, timeout=30, thread_local=False) as token:
        yield token


app = FastAPI()


@app.post("/deposit/{name}", dependencies=[Depends(locked)])
async def deposit(name: str):
    balance = int(await client.aio.kv.get(name) or 0)
    await client.aio.kv.put(name, b"%d" % (balance + 1))


async def send_deposits(count):
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app), base_url="http://app") as web:
        return await asyncio.gather(*(web.post("/deposit/ada") for _ in range(count)))


def test_requests_hold_the_lock_of_a_dependency_in_turn(monkeypatch):
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as connected:
        monkeypatch.setitem(globals(), "client", connected)
        assert [answer.status_code for answer in asyncio.run(send_deposits(20))] == [200] * 20
        assert connected.kv.get("ada") == b"20"
