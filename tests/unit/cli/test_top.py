"""`top` shows current activity and the rates since its last refresh, and fits them to the terminal."""

from __future__ import annotations

import io
import json
import time
from types import SimpleNamespace
from typing import Any

import pytest
from rich.console import Console

from tests.unit.cli.conftest import FakeCluster, Run, a_node, a_status, a_usage
from zcluster import events
from zcluster.admin.status.programs import program_name
from zcluster.admin.status.records import Status
from zcluster.admin.status.replies import BalancingPolicy, RouterReply
from zcluster.cli.observe.status import status_text
from zcluster.cli.observe.top import Meter, fill, frame, summary
from zcluster.errors import Degraded

pytestmark = pytest.mark.medium

SHARING = {
    "queue_order": "turns",
    "programs": [{"pid": None, "waiting": 1200, "running": 1}],
    "workers": [{"name": "n1.w1", "pid": 7, "done": 3}, {"name": "n1.w2", "pid": 8, "done": 1}],
}


@pytest.fixture
def working(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeCluster:
    """Each look finds a second later, 500 more writes, and that n3 has had the CPU for half a second."""
    looks = iter(range(100))
    seconds = 0.0

    def describe() -> Status:
        nonlocal seconds
        seconds = float(next(looks))
        busy = a_node("n3", role="leader", usage=a_usage(cpu_seconds=9 + seconds / 2))
        idle = [a_node(name, usage=a_usage(cpu_seconds=1.0)) for name in ("n1", "n2")]
        return a_status(nodes=[*idle, busy], router=RouterReply())

    task = {"function": "mine:nap", "client_pid": 300, "attempt": 1, "seconds": 2.04}
    monkeypatch.setattr(cluster, "describe", describe)
    monkeypatch.setattr("zcluster.cli.observe.top.INTERVAL_S", 0.0)
    clock = {"monotonic": lambda: 50 + seconds, "sleep": time.sleep}
    monkeypatch.setattr(
        "zcluster.cli.observe.top.time", SimpleNamespace(**clock, strftime=time.strftime, localtime=time.localtime)
    )
    monkeypatch.setattr("zcluster.admin.inspect.revision", lambda *_: 1000 + int(500 * seconds))

    def work(*_: Any) -> RouterReply:
        """Two naps of a second have ended; one goes on. Another function has done much, long ago."""
        naps = {"function": "mine:nap", "runs": 2, "seconds": 2.0, "running_seconds": seconds}
        old = {"function": "mine:old", "runs": 1, "seconds": 600.0, "running_seconds": 0.0}
        return RouterReply.read({"tasks": {"n1.w1": task}, "functions": [old, naps]} | SHARING)

    monkeypatch.setattr("zcluster.admin.inspect.work", work)
    (cluster.directory / "logs").mkdir(parents=True)
    events.record(cluster.directory, "leader", "n2", term=1)
    events.record(cluster.directory, "leader", "n3", term=2)
    return cluster


def test_top_one_frame(run: Run, working: FakeCluster) -> None:
    done = run("top")
    assert done.exit_code == 0
    expected = status_text(
        a_status(nodes=[a_node("n1", usage=a_usage(cpu_percent=0)), a_node("n2", usage=a_usage(cpu_percent=0))])
    ).splitlines()
    lines = done.stdout.splitlines()
    assert lines[2:4] == expected[2:4]
    assert lines[4].split()[:2] == ["n3", "leader"]
    assert lines[4].split()[-3] == "50%"
    assert lines[6] == "Writes: 500/s"
    assert lines[7].startswith("Leaders: 2 so far, the last one n3 since ")
    assert lines[8:10] == ["Policy: round_robin · programs take turns", "Shares: n1.w1 75% · n1.w2 25%"]
    assert [line.split() for line in lines[10:17]] == [
        ["WAITING", "RUNNING", "PROGRAM"],
        ["1,200", "1", "(ended)"],
        ["WORKER", "RUNS", "FOR", "TRY", "CLIENT"],
        ["n1.w1", "mine:nap", "2.0s", "1", "300"],
        ["FUNCTION", "WORKERS", "RUNS/S", "MEAN", "TOTAL"],
        ["mine:nap", "1.0", "0.0", "1.0s", "3.0s"],
        ["mine:old", "0.0", "0.0", "10m", "10m"],
    ]
    assert [line.rpartition("  ")[2] for line in lines[17:]] == ["leads term 1", "leads term 2"]


def test_top_json(run: Run, working: FakeCluster) -> None:
    found = json.loads(run("top", "--json").stdout)
    assert (found["version"], found["state"], found["writes_per_s"], found["leaders"]) == (1, "healthy", 500, 2)
    assert found["running"]["n1.w1"]["function"] == "mine:nap"
    assert found["functions"][1]["mean_seconds"] == 1


@pytest.mark.parametrize(("columns", "rows"), [(120, 50), (120, 24), (80, 14), (80, 11), (60, 3)])
def test_top_fills_the_terminal_and_no_more(columns: int, rows: int, working: FakeCluster) -> None:
    for term in range(100):
        events.record(working.directory, "election", "n1", term=term)
    meter = Meter(working)  # type: ignore[arg-type]
    meter.sample()
    console = Console(file=io.StringIO(), width=columns, height=rows)
    drawn = frame(meter.sample(), console, "zcluster")
    lines = ["".join(part.text for part in line).rstrip() for line in console.render_lines(drawn, pad=False)]
    assert len(lines) == max(rows, 10), "the status, which is never cut"
    if rows > 10:
        assert lines[-1].endswith("term 99")


def test_tables_and_events_share_the_rows_by_need() -> None:
    few, many = ["HEAD", "a"], ["HEAD", *"abcdefgh"]
    events = [f"event {number}" for number in range(100)]

    def shown(room: int) -> tuple[int, int, int]:
        texts = [text for text, _ in fill([few, many], events, room)]
        told = sum(text.startswith("event") for text in texts)
        assert not told or texts[-1] == "event 99"
        return texts.count("HEAD"), len(texts) - told - texts.count("HEAD"), told

    assert shown(40) == (2, 9, 29)
    assert shown(12) == (2, 5, 5)
    assert shown(1) == (0, 0, 1), "no head without a row"
    assert shown(0) == shown(-5) == (0, 0, 0)


def test_top_new_events(working: FakeCluster) -> None:
    meter = Meter(working)  # type: ignore[arg-type]
    assert meter.sample().leaders == 2
    events.record(working.directory, "leader", "n1", term=3)
    found = meter.sample()
    assert (found.leaders, found.last_leader["node"], len(found.events)) == (3, "n1", 3)


def test_top_survives_router_death(working: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def work(*_: Any) -> RouterReply:
        raise Degraded("the router does not answer")

    monkeypatch.setattr("zcluster.admin.inspect.work", work)
    found = Meter(working).sample()  # type: ignore[arg-type]
    assert (found.running, found.queue_order) == ({}, None)


def test_top_shows_the_policy_that_is_in_force(working: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.admin.inspect.work", lambda *_: RouterReply.read({"tasks": {}}))
    found = Meter(working).sample()  # type: ignore[arg-type]
    for active, shown in [(True, "mine:last"), (False, "least_loaded, in place of mine:last")]:
        policy = BalancingPolicy(active=active, failures=1, error="broken")
        found.status = a_status(balance="mine:last", router=RouterReply(policy=policy))
        assert summary(found)[-1] == f"Policy: {shown} · tasks start in order of arrival"


@pytest.mark.parametrize(
    ("arguments", "name"),
    [
        ("-uc secret", "python -c"),
        ("-csecret", "python -c"),
        ("- --token secret", "python -"),
        ("-W ignore -Ximporttime -u tools/report.py secret", "report.py"),
        ("-um report secret", "python -m report"),
    ],
)
def test_a_program_is_named_by_its_script_alone(monkeypatch, arguments, name):
    monkeypatch.setattr("zcluster.host.platform.command_line", lambda pid: ["python", *arguments.split()])
    assert program_name(7) == f"{name} (7)"
