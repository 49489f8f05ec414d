"""Makes a cluster lose acknowledged writes in a power cut."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, nullcontext

import zcluster
from tests.e2e.judging import STEADY_MS

BUFFERED = {"nodes": 1, "workers": 0, "durability": "buffered:60s", "election_timeout_ms": STEADY_MS}


def sync(cluster) -> None:
    """Make everything so far outlive a cut, and then write twenty revisions that will not."""
    cluster.kill("all")  # a start syncs the log. A checkpoint would, too, but perhaps after the next writes
    cluster.start("all")
    cluster.verify()  # a write that reaches a follower together with the leader's no-op is synced with it
    with cluster.connect() as other:
        for _ in range(20):
            other.kv.put("filler", b"")


@contextmanager
def loss(cluster, stalled: zcluster.Client | None = None) -> Iterator[zcluster.Client]:
    """Cut the power, and give the block a new client. `stalled` stands meanwhile."""
    with cluster.connect() as other:
        before = other.kv.get("filler", meta=True).revision
    with stalled.kv.backend._connected().channel.lock if stalled else nullcontext():
        cluster.power_cut()
        cluster.up()
        with cluster.connect() as other:
            assert other.kv.get("filler", meta=True).revision < before < other.kv.revision()
            yield other
