"""The monitoring commands show a real cluster's tasks and rates, and a leader before and after it is killed."""

from __future__ import annotations

import json
import time
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import zcluster
from tests.e2e.judging import STEADY_MS
from tests.polling import eventually
from zcluster.cli.main import root
from zcluster.cli.observe.top import Meter


def wait_for_file(path: str) -> None:
    while not Path(path).exists():
        time.sleep(0.01)


def test_looking_into_a_cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def ask(*arguments: str) -> dict[str, Any]:
        done = CliRunner().invoke(root, ["-c", str(cluster.directory), *arguments, "--json"])
        assert done.exit_code == 0, done.output
        return dict(json.loads(done.stdout))

    with zcluster.LocalCluster(election_timeout_ms=STEADY_MS) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        release = tmp_path / "release"
        running = [client.submit(wait_for_file, str(release)) for _ in range(3)]
        waiting = client.submit(pow, 2, 5)
        for attempt in eventually(30):
            found = ask("tasks", "-n", "5")
            with attempt:
                assert sum(worker["task"] is not None for worker in found["workers"]) >= 3 and found["queue"], found
        assert {w["task"]["function"] for w in found["workers"]} == {f"{__name__}:wait_for_file"}
        assert [task["function"] for task in found["queue"]] == ["builtins:pow"]
        release.touch()
        assert waiting.result(30) == 32
        assert [future.result(30) for future in running] == [None] * 3

        leader = cluster.wait_leader()
        found = ask("inspect", leader.name)
        assert found["vote"] == {"term": found["term"], "for": leader.name}
        assert len(found["followers"]) == 2
        reached = found["last_index"]
        leader.kill()
        found = ask("inspect", leader.name)
        assert (found["state"], found["pid"], found["log"]["clean_stop"]) == ("down", None, False)
        assert found["log"]["last_index"] >= reached
        assert found["unreadable"] == []

        cluster.wait_leader()
        sample = Meter.sample

        def sample_and_write(meter: Meter) -> dict[str, Any]:
            found = sample(meter)
            client.kv.put("k", b"w")
            return found

        monkeypatch.setattr(Meter, "sample", sample_and_write)
        monkeypatch.setattr("zcluster.cli.observe.top.INTERVAL_S", 0.01)
        assert ask("top")["writes_per_s"] > 0
