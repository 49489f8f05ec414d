"""Streams and jobs under the fixtures of the pytest plugin."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing, suppress

import pytest

import zcluster
from zcluster.testing import ClusterUnderTest
from zcluster.testing.fixtures import SharedCluster
from zcluster.testing.report import sections

pytestmark = [pytest.mark.slow, pytest.mark.zcluster(nodes=1, workers=2)]


@pytest.fixture(scope="module")
def _zcluster_session() -> Iterator[SharedCluster]:
    """Replace the plugin's fixture, so that the shared cluster ends with this module."""
    with closing(SharedCluster()) as shared:
        yield shared


@pytest.mark.parametrize("turn", range(2))
def test_streams_work_beside_recorded_keys_and_are_removed(zcluster_shared: ClusterUnderTest, turn: int) -> None:
    client = zcluster_shared.connect()
    orders = client.stream("orders")
    assert orders.append(b"first") == 0
    for expect in (1, 1):
        transaction = client.kv.transaction()
        transaction.increment("orders")
        orders.append(b"second", expect=expect, transaction=transaction)
        with suppress(zcluster.Conflict):
            transaction.commit()

    async def append_and_read() -> list[bytes]:
        await client.aio.stream("orders").append(b"third")
        return [record.value async for record in client.aio.stream("orders").read()]

    assert asyncio.run(append_and_read()) == [record.value for record in orders.read()]
    assert (orders.info().end, client.kv.get("orders")) == (3, b"1")
    assert zcluster_shared.assert_linearizable().operations >= 2
    assert "increment orders" in dict(sections(zcluster_shared))["zcluster: what happened"]
