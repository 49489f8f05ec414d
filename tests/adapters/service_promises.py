"""The promises of services. See `promises`. The workers of Ray import this module for its services."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from typing import Any

import pytest

import zcluster
from tests.adapters.promises import JOBS, promise
from tests.polling import until
from zcluster.services.overview import describe_services

PATIENCE_S = 120
NOT_ON_DASK = {"dask+etcd": ""}


@zcluster.service(replicas=(0, 1), idle=1)
class Parser:
    @zcluster.batched(size=4, wait=PATIENCE_S)
    def parse(self, texts: list[str]) -> list[tuple[int, int]]:
        return [(int(text), len(texts)) for text in texts]

    def pid(self) -> int:
        return os.getpid()

    def die(self) -> None:
        os.kill(os.getpid(), signal.SIGKILL)

    def count(self, end: int) -> Iterator[int]:
        yield from range(end)


@contextmanager
def running(client: zcluster.Client) -> Iterator[Any]:
    parser = client.service("Parser", timeout=PATIENCE_S)
    with zcluster.apps.run(client, sys.modules[__name__]):
        yield parser


@promise("`client.service(…)`, `@batched`", JOBS, NOT_ON_DASK)
def service(client: zcluster.Client) -> None:
    async def in_a_coroutine() -> int:
        return await client.aio.service(Parser).pid()

    with running(client) as parser:
        assert client.gather([parser.parse(text) for text in "1234"]) == [(number, 4) for number in (1, 2, 3, 4)]
        bad, *good = [parser.parse(text) for text in ("x", "1", "2", client.submit(str, 3))]
        assert isinstance(bad.exception(PATIENCE_S), ValueError)
        assert client.gather(good) == [(1, 1), (2, 1), (3, 1)]
        assert asyncio.run(in_a_coroutine()) != os.getpid()
        assert client.submit(lambda handle: handle.pid().result(), parser).result(PATIENCE_S) != os.getpid()


@promise("replicas follow the load, and are replaced", JOBS, NOT_ON_DASK, {"ray+etcd": "a death fails all sent calls"})
def service_replicas(client: zcluster.Client) -> None:
    with running(client) as parser, closing(client.service_backend.open_store()) as records:
        until(lambda: [info.replicas for info in describe_services(records)] == [0], PATIENCE_S)
        assert isinstance(parser.die().exception(PATIENCE_S), zcluster.ActorDied)
        assert parser.pid().result(PATIENCE_S)


@promise("… a new run takes over without a failed call", JOBS, NOT_ON_DASK)
def service_takeover(client: zcluster.Client) -> None:
    parser, pids, is_over = client.service("Parser", timeout=PATIENCE_S), set(), False

    def call() -> None:
        while not is_over:
            pids.add(parser.pid().result(PATIENCE_S))

    with zcluster.apps.run(client, sys.modules[__name__]) as old, ThreadPoolExecutor(1) as thread:
        calling = thread.submit(call)
        try:
            until(lambda: pids or calling.done(), PATIENCE_S)
            with running(client):
                old.drain()
                assert old.wait(PATIENCE_S)
                until(lambda: len(pids) > 1 or calling.done(), PATIENCE_S)
                is_over = True
                calling.result(PATIENCE_S)
        finally:
            is_over = True


@promise("generator methods", JOBS, {**NOT_ON_DASK, "ray+etcd": "return a list"})
def service_generator(client: zcluster.Client) -> None:
    with running(client) as parser:
        assert list(parser.count(3)) == [0, 1, 2]
        with pytest.raises(TypeError):
            list(parser.count("three"))
