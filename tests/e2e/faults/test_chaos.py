"""`zcluster chaos` passes on a correct cluster, is able to fail, and leaves nothing behind."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

import zcluster
from tests.depth import PACE_S
from tests.e2e.judging import ANSWERS_MIN
from tests.polling import Polling
from zcluster.admin.cluster import Cluster
from zcluster.admin.lifecycle import down, up
from zcluster.base.problems import Fix
from zcluster.chaos import Chaos, run_chaos
from zcluster.chaos.run import PREFIX, Silence
from zcluster.chaos.traffic import Traffic
from zcluster.cli.main import root
from zcluster.errors import Conflict, Degraded, Timeout

RATE = f"--rate={3 / PACE_S}"


@pytest.fixture(autouse=True)
def private_temporary_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Histories of runs that were killed stay: here."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    monkeypatch.setenv("TMPDIR", str(tmp_path))


@pytest.fixture
def named() -> Iterator[Cluster]:
    cluster, _ = up("default", {"workers": 0})
    yield cluster
    down("default", 5, purge=True)


def call(*arguments: str) -> tuple[int, dict[str, Any]]:
    result = CliRunner().invoke(root, [*arguments, "--json"])
    return result.exit_code, json.loads(result.stdout)


def test_every_default_fault_leaves_the_history_linearizable_and_the_users_data_alone(
    named: Cluster, tmp_path: Path
) -> None:
    with named.connect() as client:
        client.kv.put("mine", b"precious")
        code, found = call(
            "chaos", "--every", "2s", "--for", "16s", RATE, "--seed", "3", "-o", str(tmp_path / "h.jsonl")
        )
        assert (code, found["verdict"]["result"], found["problems"]) == (0, "linearizable", [])
        assert {fault["kind"] for fault in found["faults"]} >= {"kill", "pause", "partition"}
        assert not any(fault["problem"] for fault in found["faults"])
        assert found["operations"]["ok"] > ANSWERS_MIN
        assert client.kv.list("") == {"mine": b"precious"}
    assert call("check", str(tmp_path / "h.jsonl"))[0] == 0
    assert named.status()["state"] == "healthy"
    assert_events_tell_each_fault(named.events(), found["faults"])


def test_the_same_seed_gives_the_same_schedule(named: Cluster) -> None:
    first, second, other = (call("chaos", "--seed", seed, "--dry-run")[1]["schedule"] for seed in ("7", "7", "8"))
    assert first == second
    assert first != other


def test_reads_that_are_not_linearizable_are_found_and_the_history_is_kept(
    named: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Eventual reads passed off as linearizable ones: a node that is cut off answers with what was."""
    monkeypatch.setattr(Chaos, "reads", ("eventual",))
    code, found = call("chaos", "--every", "3s", "--for", "6s", "--seed", "5", "--faults", "partition")
    assert code == 8
    assert found["verdict"]["result"] == "not_linearizable"
    assert found["verdict"]["window"]["stuck"]
    history = Path(found["history"])
    assert call("check", str(history))[0] == 8


@pytest.mark.deep
def test_a_kill_of_all_nodes_loses_nothing(named: Cluster) -> None:
    code, found = call("chaos", "--every", "3s", "--for", "6s", "--seed", "1", "--faults", "kill-all,split")
    assert (code, found["problems"]) == (0, [])


@pytest.mark.parametrize("nodes", [1, 2, 5])
@pytest.mark.deep(keep=["1"])
def test_other_sizes(nodes: int) -> None:
    with zcluster.LocalCluster(nodes=nodes, workers=0) as cluster:
        outcome = run_chaos(cluster, seed=nodes, every_s=2, for_s=6, rate=3 / PACE_S)
        assert (outcome.verdict.result, outcome.problems, outcome.history) == ("linearizable", [], None)
        assert len(outcome.done) == 3


def begin(named: Cluster, kind: str, state: str, *more: str) -> subprocess.Popen[str]:
    """A run of one kind of fault, in the middle of the first one."""
    command = [sys.executable, "-m", "zcluster", "chaos", "--every", "8s", "--for", "2m", "--seed", "1", RATE]
    process = subprocess.Popen([*command, "--faults", kind, *more], text=True, stdout=subprocess.PIPE)
    polling = Polling()
    while not is_in(named, state):
        polling.pause()
    return process


def test_an_interrupted_run_ends_its_faults_removes_its_keys_and_says_what_was_seen(named: Cluster) -> None:
    for kind, state in (("kill-all", "down"), ("pause", "paused"), ("split", "cut")):
        process = begin(named, kind, state)
        process.send_signal(signal.SIGINT if kind != "pause" else signal.SIGTERM)
        shown, _ = process.communicate(timeout=120)
        assert process.returncode == 130
        assert "Interrupted after" in shown
        assert "linearizable" in shown
        assert "1 fault in" in shown
        assert named.status()["state"] == "healthy"
        with named.connect() as client:
            assert client.kv.list(PREFIX) == {}


@pytest.mark.deep
def test_an_interrupted_run_is_an_object_for_programs_too(named: Cluster) -> None:
    process = begin(named, "split", "cut", "--json")
    process.send_signal(signal.SIGINT)
    found = json.loads(process.communicate(timeout=120)[0])
    assert process.returncode == 130
    assert (found["stopped"], found["verdict"]["result"], found["problems"]) == ("interrupted", "linearizable", [])
    assert len(found["faults"]) == 1
    assert found["faults"][0]["without_write_ms"] > 0


def test_a_run_whose_cluster_is_taken_down_ends_at_once_and_says_so(named: Cluster) -> None:
    process = begin(named, "pause", "paused")
    down("default", 5)
    began = time.monotonic()
    shown, _ = process.communicate(timeout=120)
    assert time.monotonic() - began < 60, "it goes on to its end"
    assert process.returncode == 3
    assert "The cluster was taken down after" in shown
    assert "linearizable" in shown
    cluster, _ = up("default", {})
    assert cluster.status()["state"] == "healthy", "nothing is left of the fault"


def test_warnings_are_reported_even_if_the_run_fails(named: Cluster) -> None:
    class Failing(Chaos):
        def _do_all(self, traffic: Traffic) -> None:
            raise Timeout("out of patience")

        def _wait_healthy(self) -> list[str]:
            return ["the cluster did not become healthy again: n2 is down"]

    class Hearing(Silence):
        def warns(self, text: str) -> None:
            heard.append(text)

    heard: list[str] = []
    with pytest.raises(Timeout, match="out of patience"):
        Failing(named, seed=1, every_s=2, for_s=2, watcher=Hearing()).run()
    assert heard == ["the cluster did not become healthy again: n2 is down"]
    (failed,) = (event for event in named.events() if event["event"] == "chaos_failed")
    assert (failed["reason"], failed["problems"]) == ("out of patience", heard)


def assert_events_tell_each_fault(events: list[dict[str, Any]], faults: list[dict[str, Any]]) -> None:
    assert [e["text"] for e in events if e["event"] == "chaos_fault"] == [f["text"] for f in faults]
    measured = [e["without_write_ms"] for e in events if e["event"] == "chaos_measured"]
    assert measured == [pytest.approx(f["without_write_ms"], abs=0.1) for f in faults]
    (begins,), (ended,) = ([e for e in events if e["event"] == name] for name in ("chaos", "chaos_ended"))
    assert (begins["seed"], begins["faults"]) == (3, 8)
    assert (ended["faults"], ended["verdict"]) == (8, "linearizable")


def is_in(cluster: Cluster, state: str) -> bool:
    if state == "cut":
        return bool(cluster.status()["network"]["cuts"])
    return state in cluster.conditions().values()


def test_a_run_that_was_killed_leaves_no_cut_for_good_and_the_next_run_cleans_up(named: Cluster) -> None:
    arguments = ["--every", "2s", "--for", "1m", "--seed", "1", RATE, "--faults", "split"]
    process = subprocess.Popen([sys.executable, "-m", "zcluster", "chaos", *arguments])
    polling = Polling()
    while not is_in(named, "cut"):
        polling.pause()
    os.kill(process.pid, signal.SIGKILL)
    process.wait()
    named.wait_healthy(30)
    with named.connect() as client:
        assert client.kv.list(PREFIX)
        client.kv.put(f"{PREFIX}notes", b"not a run's")
        assert call("chaos", "--every", "2s", "--for", "2s", RATE, "--faults", "slow")[0] == 0
        assert client.kv.list(PREFIX) == {f"{PREFIX}notes": b"not a run's"}


def test_a_cluster_that_is_not_healthy_and_a_second_run_are_refused(named: Cluster) -> None:
    chaos = Chaos(named, seed=1, every_s=2, for_s=2)
    with chaos._alone(), pytest.raises(Conflict, match="already running on 'default'"):
        run_chaos(named, seed=1, every_s=2, for_s=2)
    named.kill("n2")
    with pytest.raises(Degraded) as refused:
        run_chaos(named, seed=1, every_s=2, for_s=2)
    assert refused.value.status is not None
    assert refused.value.status.fixes == (Fix("start", ("n2",)),)
