"""`sim`, `check` and `chaos` report their verdicts as text, JSON and exit codes, and refuse bad input."""

from __future__ import annotations

import copy
import functools
import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from tests.unit.checker.examples import BAD, GOOD, numbered
from tests.unit.checker.histories import run_clients
from tests.unit.cli.conftest import FakeCluster, Run, a_status
from zcluster.base.problems import Fix
from zcluster.chaos import run as chaos
from zcluster.chaos.run import Done
from zcluster.chaos.schedule import Fault
from zcluster.checker.history import Operation, write_history
from zcluster.checker.verdict import Verdict
from zcluster.cli.faults.chaos import done_line, outcome_fields, outcome_lines
from zcluster.cli.main import root
from zcluster.cli.shared.app import App
from zcluster.sim.run import Case, Outcome, run_case


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return tmp_path / "history.jsonl"


def write(path: Path, history: list[Operation]) -> str:
    with open(path, "w") as file:
        write_history(file, history)
    return str(path)


def test_linearizable_is_0(run: Run, path: Path) -> None:
    shown = run("check", write(path, numbered(GOOD["deletes"])))
    assert shown.exit_code == 0
    assert shown.stdout.startswith("linearizable   4 operations · 3 clients · 1 key")


@pytest.mark.parametrize("statuses", [(), ("fail", "unknown")])
def test_history_without_success_is_undecided(run: Run, path: Path, statuses: tuple[str, ...]) -> None:
    operations = [Operation(0, "put", "k", 0, None, status, value="1") for status in statuses]
    shown = run("check", write(path, numbered(operations)))
    assert shown.exit_code == 7
    assert "Nothing was checked" in shown.stdout
    found = json.loads(run("check", str(path), "--json").stdout)
    assert (found["result"], found["operations"], found["undecided_keys"]) == ("undecided", len(statuses), [])


def test_violation_is_8_with_window(run: Run, path: Path) -> None:
    shown = run("check", write(path, numbered(BAD["stale read"])))
    assert shown.exit_code == 8
    assert "NOT linearizable" in shown.stdout
    assert 'get: "1"' in shown.stdout
    assert 'it needs "1", and the value could only be "2"' in shown.stdout


@pytest.mark.medium
def test_undecided_is_7(run: Run, path: Path) -> None:
    name = write(path, run_clients(1, operations=2000, values=4, unknown=0.2))
    shown = run("check", name, "--timeout", "0s")
    assert shown.exit_code == 7
    assert "'k0'" in shown.stdout


def test_bad_history_names_the_line(run: Run, path: Path) -> None:
    path.write_text('\n{"client": 0}\n')
    shown = run("check", str(path))
    assert shown.exit_code == 2
    assert f'{path}, line 2: "op" is missing' in shown.stderr
    assert run("check", str(path.with_name("absent"))).exit_code == 2


def test_check_json(run: Run, path: Path) -> None:
    found = json.loads(run("check", write(path, numbered(BAD["stale read"])), "--json").stdout)
    assert (found["version"], found["result"], found["failed_keys"]) == (1, "not_linearizable", ["k"])
    window = found["window"]
    assert [o["line"] for o in window["operations"]] == [2, 3]
    assert (window["order"], window["stuck"], window["possible"]) == ([2], 3, ['"2"'])


def test_drawing_on_stdout(run: Run, path: Path) -> None:
    done = run("check", write(path, numbered(BAD["stale read"])), "--draw", "-")
    assert done.exit_code == 8
    assert done.stdout.startswith("<!")
    assert "NOT linearizable" not in done.stdout
    assert "NOT linearizable" in done.stderr
    assert not Path("-").exists()


def test_drawing_to_file(run: Run, path: Path) -> None:
    drawing = path.with_name("out.html")
    assert run("check", write(path, numbered(BAD["stale read"])), "--draw", str(drawing)).exit_code == 8
    assert "<svg" in drawing.read_text()
    assert run("check", str(path), "--draw", "/nowhere/out.html").exit_code == 2


def call(*arguments: str) -> tuple[int, str]:
    result = CliRunner().invoke(root, ["sim", "--processes", "1", *arguments])
    return result.exit_code, result.stdout


@functools.cache
def simulated() -> Outcome:
    return run_case(Case(seed=19, nodes=3, groups=("network",)))


@pytest.mark.medium
def test_sim_json() -> None:
    code, output = call("--seed", "19", "--nodes", "3", "--faults", "network", "--json")
    found = json.loads(output)
    assert code == 0
    assert (found["engine"], found["seeds"], found["violations"]) == ("raft", 1, [])
    outcome = simulated()
    assert found["events"] == outcome.events > 100
    assert found["simulated_seconds"] == pytest.approx(outcome.simulated / 1e9, abs=0.001)
    assert found["wall_seconds"] > 0
    assert len(found["trace_hash"]) == 32


@pytest.mark.medium
def test_sim_output() -> None:
    code, output = call("--seed", "19", "--nodes", "3", "--faults", "crash")
    assert code == 0
    assert "1 seeds" in output
    assert "no violation" in output


@pytest.mark.medium
def test_sim_violation_names_replay(monkeypatch: pytest.MonkeyPatch) -> None:
    failed = copy.copy(simulated())
    failed.property, failed.detail = "election safety", "two leaders"

    def broken(case: Case) -> Outcome:
        """Fail without simulating again: shrinking calls this many times."""
        return copy.copy(failed)

    monkeypatch.setattr("zcluster.sim.run.run_case", broken)
    monkeypatch.setattr("zcluster.sim.prove.run_case", broken)
    code, output = call("--seed", "19", "--nodes", "3", "--faults", "network")
    assert code == 8
    assert "seed 19: election safety: two leaders" in output
    assert "Replay: zcluster sim --engine raft --seed 19 --nodes 3 --faults network" in output


def test_sim_progress(monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: object, **__: object) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr("zcluster.sim.prove.run_many", interrupted)
    monkeypatch.setattr(App, "animates", lambda app: True)
    result = CliRunner().invoke(root, ["sim"])
    assert (result.exit_code, result.stderr) == (130, "\r   simulating the first seeds …\r")


@pytest.mark.parametrize("arguments", [("--faults", "fire"), ("--nodes", "2"), ("--only", "x"), ("--engine", "zab")])
def test_sim_wrong_options(arguments: tuple[str, str]) -> None:
    assert call(*arguments)[0] == 2


# -- chaos ------------------------------------------------------------------------------------------------------------
def test_chaos_dry_run(run: Run, cluster: FakeCluster) -> None:
    cluster.running = False
    first = run("chaos", "--seed", "7", "--dry-run", "--every", "2s", "--for", "10s")
    assert first.stdout.count("\n") == 5
    assert first.stdout == run("chaos", "--seed", "7", "--dry-run", "--every", "2s", "--for", "10s").stdout
    assert not cluster.calls


def test_chaos_needs_healthy_cluster(run: Run, cluster: FakeCluster, home: Path) -> None:
    (home / "default" / "run").mkdir(parents=True)
    cluster.found = a_status(state="degraded", fix_details=[Fix("start", ("n2",))])
    result = run("chaos", "--seed", "7")
    assert result.exit_code == 4
    assert "zcluster start n2" in result.stderr


def an_outcome(**changes: Any) -> chaos.Outcome:
    fault = Fault(1, 1.0, 2.5, "kill", ("leader",))
    values: dict[str, Any] = {
        "seed": 7,
        "done": [Done(fault, ["n2"], "kill leader n2", 1.01, 34.6)],
        "verdict": Verdict("linearizable", 30, 9, 5, 0.1),
        "statuses": {"ok": 28, "fail": 1, "unknown": 1},
        "longest_without_write_ms": 34.6,
        "seconds": 5.0,
        "history": None,
        "problems": [],
    }
    return chaos.Outcome(**values | changes)


def test_chaos_fault_line() -> None:
    line = done_line(an_outcome().done[0])
    assert " ".join(line.split()) == "1 1.0s kill leader n2 for 2.5s 35 ms without a write"


def test_chaos_outcome() -> None:
    lines = outcome_lines(
        an_outcome(history=Path("/tmp/h"), problems=["the cluster did not become healthy again: n2 is down"])
    )
    assert lines[-3:] == [
        "1 fault in 5.0s · seed 7 · 28 ok, 1 failed, 1 unknown · longest without a write 35 ms",
        "After the faults: the cluster did not become healthy again: n2 is down",
        "History: /tmp/h",
    ]
    fields = outcome_fields(an_outcome())
    assert json.loads(json.dumps(fields)) == fields | {"faults": [{**fields["faults"][0], "whom": ["leader"]}]}
    assert fields["faults"][0]["nodes"] == ["n2"]
    assert fields["verdict"]["result"] == "linearizable"
