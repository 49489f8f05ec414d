"""The quota and the progress of ttls on real nodes, across an election and a restart."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from zcluster.admin.lifecycle import down, up

QUOTA_BYTES = 100_000
TTL_S = 3600


def test_full_store_serves_and_can_be_enlarged(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path))
    up("full", {"nodes": 1, "workers": 0, "quota_bytes": QUOTA_BYTES})
    try:
        with zcluster.connect("full") as client:
            client.kv.put("large", bytes(QUOTA_BYTES - 1000))
            with pytest.raises(zcluster.LimitReached, match="quota"):
                client.kv.put("more", bytes(1000))
        down("full")
        up("full", {"quota_bytes": 1000})
        with zcluster.connect("full") as client:
            assert client.kv.count() == 1, "a store above its quota opens"
            with pytest.raises(zcluster.LimitReached, match="1,000"):
                client.kv.put("more", b"")
        down("full")
        up("full", {"quota_bytes": 0})
        with zcluster.connect("full") as client:
            client.kv.put("more", bytes(QUOTA_BYTES))
    finally:
        down("full")


@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.deep(keep=["raft"])
def test_ttl_goes_on_under_the_next_leader(engine: zcluster.config.Engine) -> None:
    with zcluster.LocalCluster(workers=0, engine=engine) as cluster, cluster.connect() as client:
        client.kv.put("session", b"", ttl=TTL_S)
        with client.kv.watch("timer") as changes:
            for _ in range(2):  # each expiry waits for the ticks before it
                client.kv.put("timer", b"", ttl=0.6)
                next(change for change in changes if change.value is None)
        cluster.kill("leader")
        left = client.kv.ttl("session", timeout=60)
        assert left is not None and TTL_S - 300 < left < TTL_S - 0.5
