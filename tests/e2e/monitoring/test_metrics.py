"""The metrics count each client operation once, on the node that served it, even when a leader dies."""

from __future__ import annotations

from collections import Counter

import pytest

import zcluster
from tests.e2e.judging import STEADY_MS
from tests.polling import eventually
from zcluster.metrics import serve
from zcluster.metrics.collect import StatusSource


def totals(cluster: StatusSource) -> Counter[str]:
    """Values by name and the last word on the kind, over all nodes."""
    found: Counter[str] = Counter()
    for sample in serve.samples(cluster):
        labels = sample["labels"]
        if "le" not in labels:
            kind = next((labels[name] for name in ("operation", "request", "result", "function") if name in labels), "")
            found[f"{sample['name'].removeprefix('zcluster_')} {kind}".rstrip()] += sample["value"]
    return found


@pytest.mark.medium(guide="metrics.md")
def test_counts_are_those_of_what_clients_did() -> None:
    with zcluster.LocalCluster(election_timeout_ms=STEADY_MS, workers=1) as cluster, cluster.connect() as client:
        for number in range(7):
            client.kv.put(f"k{number}", b"v")
        client.kv.increment("n")
        for _ in range(40):  # enough to be lent a worker, whose tasks the router does not see
            assert client.submit(pow, 2, 5).result(30) == 32
        before = totals(cluster)
        assert before["operations_total put"] == 7
        assert before["operations_total increment"] == 1
        assert before["request_seconds_count write"] >= 8
        for attempt in eventually():
            with attempt:
                tasks = totals(cluster)
                assert tasks["tasks_total returned"] == tasks["function_runs_total builtins:pow"] == 40
        assert before["leader_changes_total"] == 1

        cluster.wait_leader().kill()
        client.kv.put("after", b"v")
        cluster.start()
        client.kv.get("after")
        after = totals(cluster)
        # The dead one's counts went with it, and what it reads from its log is nobody's request.
        assert after["operations_total put"] == 1
        assert after["operations_total get"] >= 1
        assert after["leader_changes_total"] == 1
        assert after["unserved_seconds_total"] > 0
