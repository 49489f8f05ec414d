"""Named balancing policies, and a user's own, on a real cluster."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z, z_json
from tests.polling import until
from tests.reference_page import assert_documented
from zcluster.bench import balancing
from zcluster.cli.observe.status import status_text


def test_round_robin_takes_over_from_a_loan_and_survives_a_backup(tmp_path: Path) -> None:
    z("up", "-n", "1", "-w", "3", "--checkpoint-bytes", "64K", "--checkpoint-seconds", "2m")
    try:
        settings = z_json("config", "get")["settings"]
        assert (settings["balance"], settings["checkpoint_bytes"], settings["checkpoint_seconds"]) == (
            "auto",
            65536,
            120,
        )
        assert "config set balance round_robin" in z("up", "--balance", "round_robin", code=6).stderr
        with zcluster.connect() as client:

            def visits(count: int) -> list[int | None]:
                return [client.submit(zcluster.worker_number).result(60) for _ in range(count)]

            visits(50)  # earns a loan
            assert z_json("config", "set", "balance", "round-robin")["value"] == "round_robin"
            until(lambda: len(set(visits(3))) == 3)
            turns = visits(60)
            assert turns == turns[:3] * 20
            assert set(turns) == {0, 1, 2}
        assert "warning" not in z("up", "--balance", "round-robin").stderr
        z("backup", str(tmp_path / "backup"))
    finally:
        z("down", "--purge", "--yes")
    z("restore", str(tmp_path / "backup"), "-w", "0")
    try:
        assert z_json("status")["balance"] == "round_robin"
    finally:
        z("down", "--purge", "--yes")


def test_policy_places_tasks_until_its_file_is_gone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def nested() -> int | None:
        with zcluster.connect() as client:
            return client.submit(zcluster.worker_number).result(60)

    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("def last(task, workers):\n    return workers[-1]\n")
    with zcluster.LocalCluster(1, 2, durability="none", balance="mine:last") as cluster, cluster.connect() as client:
        assert {client.submit(zcluster.worker_number).result(60) for _ in range(30)} == {1}
        assert client.submit(nested).result(60) == 1, "a task that waits behind its parent is no deadlock"
        assert cluster.status()["router"]["policy"] == {"active": True, "failures": 0, "error": None}

        (tmp_path / "mine.py").unlink()
        cluster.kill("router")
        assert client.submit(abs, -1).result(60) == 1
        until(lambda: cluster.status()["state"] == "healthy")
        shown = status_text(cluster.describe())
        assert "Balance: mine:last is out of service, and least_loaded places all tasks: there is no module" in shown
        assert shown.endswith("restart router")


def test_benchmark_reports_a_failing_policy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mine.py").write_text("def nothing(task, workers):\n    pass\n")
    words = "bench tasks --balance mine:nothing,random -w 2 --callers 2 --duration 200ms --warmup 0 --json"
    report = json.loads(z(*words.split(), code=8).stdout)
    assert (report["errors"], report["settings"]["task"]) == (0, "mixed")
    assert "it returned None" in report["policies"]["mine:nothing"]["policy_error"]
    assert_documented("bench tasks", report)
    assert balancing.task_sequence() == balancing.task_sequence()
