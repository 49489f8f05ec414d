"""`status` and `dashboard` print what the manual shows, without colour in a pipe. The exit code reflects the state."""

from __future__ import annotations

import io
import json
import os
import pty
import termios
from pathlib import Path
from typing import Any

import click
import pytest
from msgspec.structs import replace
from rich.console import Console

from tests.unit.cli.conftest import FakeCluster, Run, a_node, a_status, a_usage
from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import Down, Quorums, Status
from zcluster.admin.status.replies import Change
from zcluster.base.problems import Fix, Problem
from zcluster.base.text.formatting import age_text
from zcluster.cli.observe.status import colored, draw_live, status_text

DEGRADED = a_status(
    state="degraded",
    nodes=[
        a_node("n1", pid=41207),
        a_node(
            "n2",
            term=1,
            commit_index=17911,
            checkpoint_index=17000,
            disk_bytes=4_200_000,
            stale=True,
            lag=293,
            down=Down(code="killed", text="SIGKILL 12s ago"),
        ),
        a_node("n3", pid=41209, role="leader", usage=a_usage(cpu_percent=5.2, rss_bytes=46_137_344)),
    ],
    workers=a_status().workers[::2],
    fix=["zcluster start n2"],
    fix_details=[Fix("start", ("n2",))],
)
EXPECTED = """\
default   DEGRADED 2/3 up · quorum ok · leader n3 · term 2
NODE  ROLE      PID    TERM  COMMIT  APPLIED  LAG  CKPT    DISK  CPU  RSS  UP
n1    follower  41207  2     18,204  18,204   0    18,000  4.1M  3%   42M  2m
n2    ✗ killed  -      1     17,911  -        293  17,000  4.0M  -    -    SIGKILL 12s ago
n3    leader    41209  2     18,204  18,204   -    18,000  4.1M  5%   44M  2m
Router: 2 workers · 3 queued · 812 tasks/s
Fix: zcluster start n2"""


def test_degraded_table() -> None:
    assert status_text(DEGRADED) == EXPECTED


def test_colored_table() -> None:
    from rich.console import Console

    out = io.StringIO()
    Console(file=out, width=120, no_color=True, force_terminal=False).print(colored(DEGRADED, 120))
    shown = [line.split() for line in out.getvalue().splitlines()]
    assert shown == [line.split() for line in EXPECTED.splitlines()]


@pytest.mark.parametrize("columns", [100, 88, 80, 60, 50])
def test_narrow_terminal_drops_columns(columns: int) -> None:
    from rich.console import Console

    out = io.StringIO()
    Console(file=out, width=columns, no_color=True).print(colored(DEGRADED, columns))
    shown = out.getvalue()
    assert "…" not in shown
    assert "SIGKILL 12s ago" in shown
    assert ("CKPT" in shown) == (columns >= 100)


def test_last_seen_term() -> None:
    nodes = [a_node(name, down=Down(code="killed"), stale=True, term=7) for name in ("n1", "n2", "n3")]
    assert status_text(a_status(state="no_quorum", leader=None, quorum=False, term=0, nodes=nodes)).count("term 7") == 1


def test_draining_node_not_counted() -> None:
    nodes = [a_node("n1", role="leader"), a_node("n2", role="draining")]
    shown = status_text(a_status(nodes=nodes, change=Change(nodes=1, text="n2.w1 finishes a task")))
    assert "HEALTHY 1/1 up" in shown
    assert [line.split()[:2] for line in shown.splitlines()[2:4]] == [["n1", "leader"], ["n2", "draining"]]
    assert "Change: to 1 node · n2.w1 finishes a task" in shown


def test_stopped_cluster() -> None:
    status = a_status(state="stopped", leader=None, routers=[], workers=[], fix_details=[Fix("up")])
    assert status_text(status) == "default   STOPPED 3 nodes · raft · durability fsync\nFix: zcluster up"


def test_no_quorum_headline() -> None:
    status = a_status(state="no_quorum", leader=None, quorum=False, routers=[])
    assert status_text(status).splitlines()[0] == "default   NO QUORUM 3/3 up · no quorum · no leader · term 2"
    assert "Router: ✗ restarting" in status_text(status)


@pytest.mark.parametrize(
    ("changes", "role"),
    [
        ({"role": "paused"}, "paused"),
        ({"down": Down(code="killed")}, "✗ killed"),
    ],
)
def test_role_column(changes: dict[str, Any], role: str) -> None:
    text = status_text(a_status(nodes=[a_node("n1", **changes)]))
    assert text.splitlines()[2].split("  ")[2].strip() == role


def test_failed_node_reason() -> None:
    status = a_status(nodes=[a_node("n1", down=Down(code="failed"), failure="No space left on device")])
    assert "Failed: n1 No space left on device" in status_text(status)


def test_repairing_role() -> None:
    assert "n1    repairing" in status_text(a_status(nodes=[a_node("n1", repair=True), a_node("n2")]))


def test_weak_durability_line() -> None:
    text = status_text(a_status(durability="interval:10ms"))
    assert "Durability: interval:10ms: a power failure may lose the last 10ms of writes" in text
    assert "a power failure may lose recent writes" in status_text(a_status(durability="none"))
    assert "Durability" not in status_text(a_status())


@pytest.mark.parametrize(("state", "code"), [("healthy", 0), ("stopped", 3), ("degraded", 4), ("no_quorum", 5)])
def test_exit_code_of_state(run: Run, cluster: FakeCluster, state: str, code: int) -> None:
    cluster.found = a_status(state=state)
    assert run("status").exit_code == code
    done = run("status", "--json")
    assert (done.exit_code, done.stderr) == (code, "")
    assert json.loads(done.stdout) == {
        "version": 1,
        **{k: v for k, v in plain(a_status(state=state)).items() if k != "format"},
    }


def test_colours_can_be_forced(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TERM", "dumb")
    for value, others, colours in (("1", [], True), ("", [], False), ("1", ["--no-color"], False)):
        monkeypatch.setenv("FORCE_COLOR", value)
        done = run("status", *others, color=True)
        assert ("\x1b[" in done.stdout) == colours
        assert [line.split() for line in click.unstyle(done.stdout).splitlines()] == [
            line.split() for line in status_text(a_status()).splitlines()
        ]
    monkeypatch.setenv("NO_COLOR", "1")
    assert "\x1b[" not in run("status", color=True).stdout


def test_watch_prints_changes(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    states = iter([a_status(), a_status(), DEGRADED])

    def describe() -> Status:
        try:
            return next(states)
        except StopIteration:
            raise KeyboardInterrupt from None

    monkeypatch.setattr(cluster, "describe", describe)
    monkeypatch.setattr("zcluster.cli.observe.status.WATCH_S", 0.0)
    done = run("status", "--watch")
    assert done.exit_code == 130
    assert done.stdout == status_text(a_status()) + "\n" + EXPECTED + "\n"
    assert run("status", "--watch", "--json").exit_code == 2


def with_failed_jobs(count: int = 1, **changes: Any) -> Status:
    problem = Problem("jobs_failed", facts={"queue": "default", "functions": "shop:bill", "failed": count})
    return a_status(open_problem_details=[problem], **changes)


@pytest.fixture
def statuses(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> list[Status]:
    """The statuses that the cluster reports one after another. Ctrl-C follows the last."""
    coming: list[Status] = []

    def describe() -> Status:
        if not coming:
            raise KeyboardInterrupt
        return coming.pop(0)

    monkeypatch.setattr(cluster, "describe", describe)
    monkeypatch.setattr("zcluster.cli.observe.status.WATCH_S", 0.0)
    return coming


@pytest.mark.parametrize(
    ("flags", "state", "code"),
    [
        ("", "healthy", 0),
        ("--strict", "healthy", 8),
        ("--strict --json", "healthy", 8),
        ("--strict --wait 1ms", "healthy", 8),
        ("--strict --ignore dead_letters", "healthy", 8),
        ("--strict --ignore dead_letters --ignore jobs_failed", "healthy", 0),
        ("--strict --ignore jobs_failed", "degraded", 4),
        ("--strict", "stopped", 3),
        ("--strict --ignore typo", "healthy", 2),
        ("--ignore jobs_failed", "healthy", 2),
        ("--watch --wait 1s", "healthy", 2),
    ],
)
def test_strict_exit_code(run: Run, cluster: FakeCluster, flags: str, state: str, code: int) -> None:
    cluster.found = with_failed_jobs(state=state)
    assert run("status", *flags.split()).exit_code == code


def test_wait_ends_with_the_problems(run: Run, statuses: list[Status]) -> None:
    statuses += [DEGRADED, with_failed_jobs(), a_status()]
    done = run("status", "--strict", "--wait", "1h")
    assert (done.exit_code, done.stdout, statuses) == (0, status_text(a_status()) + "\n", [])


def test_strict_watch_ends_at_the_first_problem(run: Run, statuses: list[Status]) -> None:
    statuses += [a_status(), a_status(), with_failed_jobs()]
    done = run("status", "--strict", "--watch", "--json")
    assert (done.exit_code, json.loads(done.stdout)["open_problem_details"][0]["code"]) == (8, "jobs_failed")


def test_watch_prints_a_problem_when_it_opens_and_closes(run: Run, statuses: list[Status]) -> None:
    statuses += [a_status(), with_failed_jobs(1), with_failed_jobs(2), a_status()]
    shown = run("status", "--watch").stdout
    assert (shown.count("HEALTHY"), shown.count("1 open problem")) == (3, 1)


def test_age_text() -> None:
    assert [age_text(s) for s in (None, 0.2, 59.9, 60, 3600, 90_000)] == ["-", "0s", "59s", "1m", "1h", "1d"]


def test_fix_uses_called_program(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("ZCLUSTER_COMMAND", "bin/zcluster")
    monkeypatch.setenv("PATH", str(tmp_path))
    cluster.found = DEGRADED
    assert run("status").stdout.endswith("Fix: bin/zcluster start n2\n")
    assert json.loads(run("status", "--json").stdout)["fix"] == ["zcluster start n2"]


def test_problems_above_table() -> None:
    problems = [
        Problem("node_down", ("n1",)),
        Problem("node_repairing", ("n3",)),
        Problem("no_election", ("n1",)),
        Problem("workers_missing", facts={"missing": 2, "expected": 2, "reason": "no room"}),
        Problem("states_differ", ("n3",), {"index": 7}),
    ]
    lines = status_text(replace(DEGRADED, open_problem_details=problems)).splitlines()
    assert [line.partition(":")[0] for line in lines[1:7]] == [
        "5 open problems",
        "Node",
        "Repair",
        "Election",
        "Workers",
        "DIVERGED",
    ]
    assert lines[7].startswith("NODE")


def test_change_line() -> None:
    learner = a_node("n4", role="learner", commit_index=12, last_applied=12, lag=18192)
    change = Change(nodes=4, text="n4: replica 4 is 18192 entries behind")
    shown = status_text(a_status(state="degraded", nodes=[a_node("n1"), learner], change=change)).splitlines()
    assert shown[3].split()[:2] == ["n4", "learner"]
    assert "Change: to 4 nodes · n4: replica 4 is 18192 entries behind" in shown


def test_quorums_line() -> None:
    quorums = Quorums(voters=5, write=2, write_may_be_down=3, leader=4, leader_may_be_down=1)
    text = "a write needs 2 of 5 nodes (3 may be down), a new proposer 4 (1 may be down)"
    assert f"\nQuorums: {text}\n" in status_text(replace(DEGRADED, engine="paxos", accept_quorum=2, quorums=quorums))
    assert "Quorums" not in status_text(DEGRADED)


def test_paxos_words() -> None:
    ballot = (7 << 16) + 2
    status = replace(DEGRADED, engine="paxos", term=ballot, nodes=[replace(n, term=ballot) for n in DEGRADED.nodes])
    lines = status_text(status).splitlines()
    assert "proposer n3 · ballot 7.2" in lines[0]
    assert "BALLOT" in lines[1] and "TERM" not in lines[1]
    assert all("7.2" in line for line in lines[2:5])
    assert [line.split()[1] for line in lines[2:5]] == ["acceptor", "✗", "proposer"]
    assert lines[4].split()[:2] == ["n3", "proposer"]


def test_top_quits_with_q(monkeypatch: pytest.MonkeyPatch) -> None:
    master, slave = pty.openpty()
    try:
        before = termios.tcgetattr(slave)
        drawn: list[str] = []

        def frame() -> str:
            drawn.append("frame")
            os.write(master, b"x" if len(drawn) == 1 else b"q")  # another key does not end it
            return "frame"

        with open(slave, closefd=False) as terminal:
            monkeypatch.setattr("sys.stdin", terminal)
            draw_live(Console(file=io.StringIO(), force_terminal=True), frame, 30)
        assert len(drawn) == 2
        assert termios.tcgetattr(slave) == before
    finally:
        os.close(master)
        os.close(slave)
