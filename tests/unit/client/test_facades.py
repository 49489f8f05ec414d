"""The two facades over their backends: parity, `call`, and the lifetime of a backend."""

from __future__ import annotations

import asyncio
import gc
import inspect
from contextlib import closing
from typing import Any

import pytest

from tests.unit.client.fake_cluster import FakeCluster
from zcluster.base import wire
from zcluster.base.operations import TABLE, Operation
from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.blocking import KV
from zcluster.errors import InvalidInput, NotSupported, WrongType


def test_both_facades_have_the_same_calls() -> None:
    def calls(facade: type) -> dict[str, list[tuple[str, Any]]]:
        methods = inspect.getmembers(facade, inspect.isroutine)
        return {
            name: [(each.name, each.default) for each in inspect.signature(method).parameters.values()]
            for name, method in methods
            if not name.startswith("_")
        }

    assert calls(KV) == calls(AsyncKV)


def test_call_routes_and_decodes_by_the_table(cluster: FakeCluster) -> None:
    kinds: list[int] = []
    with closing(KV(cluster.spec)) as kv, closing(AsyncKV(cluster.spec)) as async_kv:
        revision = kv.call(TABLE[wire.OP_PUT], "k", b"v")
        cluster.filter = lambda kind, _: kinds.append(kind) is None
        assert kv.call(TABLE[wire.OP_GET_META], "k") == (b"v", revision)
        assert asyncio.run(async_kv.call(TABLE[wire.OP_GET_META], "k")).value == b"v"
    assert wire.READ in kinds
    assert wire.WRITE not in kinds


@pytest.mark.parametrize(
    ("arguments", "error"),
    [
        (("put", "k", b"v"), WrongType),
        ((Operation(999, "undeclared"),), InvalidInput),
        ((TABLE[wire.OP_QUOTA], 1), InvalidInput),
        ((TABLE[wire.OP_PUT], "k", object()), WrongType),
        ((TABLE[wire.OP_INCREMENT], "k", 1 << 70), WrongType),
    ],
)
def test_bad_call_leaves_the_client_usable(cluster: FakeCluster, arguments: Any, error: type[Exception]) -> None:
    with closing(KV(cluster.spec)) as kv:
        with pytest.raises(error):
            kv.call(*arguments)
        assert kv.put("k", b"v") == 1


def test_listing_reports_a_client_that_cannot_connect(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    attempts: list[None] = []

    def refuse() -> None:
        attempts.append(None)
        assert len(attempts) < 10, "the listing retries without end"
        raise NotSupported("no epoll")

    monkeypatch.setattr("zcluster.host.platform.open_poller", refuse)
    with pytest.raises(NotSupported, match="no epoll"):
        KV(cluster.spec).list()


@pytest.mark.medium
def test_what_a_dropped_facade_made_keeps_working(cluster: FakeCluster) -> None:
    watch, pipeline, lease = KV(cluster.spec).watch(), KV(cluster.spec).pipeline(), KV(cluster.spec).lease()
    gc.collect()
    with watch:
        pipeline.put("k", b"v", lease=lease)
        pipeline.execute()
        assert lease.revoke()
        assert [watch.next(60).value, watch.next(60).value] == [b"v", None]
