"""The restart that `bench` times is one of every process, with the whole log."""

from __future__ import annotations

import time

from zcluster.bench.restart import time_restart
from zcluster.bench.timeline import read_events
from zcluster.bench.variants import start_private
from zcluster.config import Settings
from zcluster.system.process import living
from zcluster.system.run_files import read_run_files


def test_restart_replaces_every_process_and_lasts_until_a_leader_serves() -> None:
    with start_private(Settings(nodes=1, workers=1, durability="none")) as cluster, cluster.connect() as client:
        revision = client.kv.put("unsynced", b"kept")
        before = read_run_files(cluster.directory)
        began_ns = time.monotonic_ns()
        restart_ms = time_restart(cluster)
        whole_ms = (time.monotonic_ns() - began_ns) / 1e6

        assert {"supervisor", "router", "n1", "n1.w1"} <= before.keys() and not any(map(living, before.values()))
        later = [event for event in read_events(cluster.directory) if event["monotonic_ns"] > began_ns]
        elected_ns = next(event["monotonic_ns"] for event in later if event["event"] == "leader")
        started_ns = next(event["monotonic_ns"] for event in later if event["event"] == "started")
        assert (elected_ns - started_ns) / 1e6 < restart_ms < whole_ms
        cluster.up()
        assert (client.kv.get("unsynced"), client.kv.revision()) == (b"kept", revision + 1)
        after = read_run_files(cluster.directory)
    assert not cluster.directory.exists() and not any(map(living, after.values()))
