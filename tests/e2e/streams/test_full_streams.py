"""A real cluster whose streams are full."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster


def codes(cluster: zcluster.LocalCluster) -> tuple[str, list[str]]:
    status = cluster.status()
    return status["state"], [problem["code"] for problem in status["problem_details"]]


def test_full_streams_are_reported_and_can_be_enlarged_or_drained(tmp_path: Path) -> None:
    options = {"nodes": 1, "workers": 0, "data_dir": tmp_path / "shop"}
    with zcluster.LocalCluster(**options, streams_bytes_max=10_000) as cluster, cluster.connect() as client:
        client.stream("orders").append(bytes(9_000))
        assert codes(cluster) == ("healthy", ["streams_near_full"])
        client.stream("orders").append(bytes(900))
        assert codes(cluster) == ("degraded", ["streams_full"])
        with pytest.raises(zcluster.Timeout, match="streams are full"):
            cluster.wait_healthy(0.1)
        assert cluster.wait_healthy(check_data=False)["state"] == "degraded"
    with zcluster.LocalCluster(**options, streams_bytes_max=20_000) as cluster, cluster.connect() as client:
        client.stream("orders").append(bytes(900))
        assert codes(cluster) == ("healthy", [])
        check_draining(client)


def check_draining(client: zcluster.Client) -> None:
    """A full stream drains although its oldest record must go to the dead letters."""
    orders, bad = client.stream("orders"), b"bad" * 1000
    orders.delete()
    orders.configure(until_consumed=True)
    orders.append_all([("eve", bad), *[bytes(1000)] * 15])
    with orders.group("billing", attempts=1, dead_letters="dead") as group:
        while group.lag():
            if (batch := group.next(60))[0].value != bad:
                batch.commit()
    assert [(record.key, record.value) for record in client.stream("dead").read()] == [("eve", bad)]
    assert (orders.info().first, client.kv.list("zcluster/dead-letters/")) == (16, {})
