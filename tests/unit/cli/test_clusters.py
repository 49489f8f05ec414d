"""The commands that start, stop, scale and list clusters send the right requests and report the outcome."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from tests.unit.cli.conftest import FakeCluster, OnSteps, Run, a_node
from zcluster.admin.status.plain import plain
from zcluster.admin.status.records import Usage
from zcluster.base.problems import ChangeStep
from zcluster.cli.lifecycle.up_foreground import Terminated
from zcluster.cli.shared.app import App
from zcluster.cli.shared.startup import SERVICE_VARIABLES
from zcluster.errors import Conflict, Degraded, Timeout

Given = dict[str, Any]
CORES = "zcluster.system.processors.usable_processors"


class FakeUp:
    """Stands for `admin.lifecycle.up`: keeps what it was given, reports the usual steps."""

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.name = ""
        self.given: Given = {}
        self.wait_s = 0.0
        self.found = False
        self.raises: BaseException | None = None
        self.changed: dict[str, list[str]] = {}

    def __call__(
        self,
        name: str,
        given: Given,
        wait_s: float,
        progress: Callable[[str, Given], None],
        *,
        measured: bool,
        data: None,
        accepts_failed_nodes: bool,
    ) -> tuple[FakeCluster, Given]:
        self.name, self.given, self.wait_s = name, given, wait_s
        if self.raises is not None:
            raise self.raises
        progress("found" if self.found else "started", {"created": not self.found})
        facts = {"nodes": ["n1", "n2", "n3"], "leader": "n2", "term": 1, "workers": 3, "seconds": 0.1}
        for event in ("nodes", "leader", "workers"):
            progress(event, facts)
        report = {"cluster": name, "ready": True, "seconds": 0.6, "already_running": self.found, "leader": "n2"}
        report |= {
            "engine": "raft",
            "accept_quorum": 0,
            "durability": "fsync",
            "directory": f"/data/{name}",
            "workers": [],
            "started": [],
            "resumed": [],
            "healed": False,
            "gateway_changed": False,
            "archive_changed": False,
            **self.changed,
        }
        return self.cluster, report | {"format": 1, "nodes": plain([a_node("n1"), a_node("n2", usage=Usage(500.0))])}


@pytest.fixture
def up(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> FakeUp:
    fake = FakeUp(cluster)
    monkeypatch.setattr("zcluster.admin.lifecycle.up", fake)
    monkeypatch.setattr(CORES, lambda: 2)
    for name in SERVICE_VARIABLES:
        monkeypatch.delenv(name, raising=False)
    return fake


def make_existing(home: Path) -> None:
    (home / "default").mkdir(parents=True)
    (home / "default" / "cluster.json").write_text("{}")


def test_up_output(run: Run, up: FakeUp) -> None:
    done = run("up")
    assert done.exit_code == 0
    assert done.stderr.splitlines() == [
        " ✓ 3 nodes started          n1 n2 n3               0.1s",
        " ✓ leader elected           n2, term 1             0.1s",
        " ✓ router + 3 workers ready                        0.1s",
    ]
    lines = done.stdout.splitlines()
    assert lines[0].startswith('Cluster "default" is ready in 0.')
    assert lines[0].endswith("s   raft · durability fsync")
    assert lines[1:] == [
        "",
        "  Python     from zcluster import connect; client = connect()",
        "  Data       /data/default   (kept on down)",
        "",
        "Try:  zcluster kill leader && zcluster status",
        "Stop: zcluster down",
    ]


@pytest.mark.parametrize(("cores", "nodes", "each"), [(1, 3, 1), (12, 3, 4), (16, 3, 6), (16, 1, 16), (200, 2, 64)])
def test_auto_spreads_the_cores_over_the_nodes(run, up, cluster, monkeypatch, cores, nodes, each) -> None:
    monkeypatch.setattr(CORES, lambda: cores)
    run("up", "--nodes", str(nodes), "--workers", "auto")
    assert up.given["workers"] == each
    run("scale", str(nodes), "--workers", "auto")
    assert cluster.calls == [("scale", nodes, each, None)]


def test_auto_counts_the_nodes_that_the_cluster_will_have(run, up, cluster, home, monkeypatch) -> None:
    monkeypatch.setattr(CORES, lambda: 30)
    run("up", "-w", "auto")
    assert up.given == {"workers": 10}
    monkeypatch.setenv("ZCLUSTER_NODES", "2")
    run("up", "-w", "auto")
    assert up.given == {"nodes": 2, "workers": 15}
    run("scale", "-w", "auto")
    assert cluster.calls == [("scale", None, 10, None)]
    make_existing(home)
    monkeypatch.setattr("zcluster.cli.lifecycle.up.cluster_settings", lambda app: {"nodes": 5})
    run("up", "-w", "auto")
    assert up.given == {"workers": 6}


@pytest.mark.parametrize("command", ["up", "scale"])
def test_workers_are_a_number_or_auto(run: Run, up: FakeUp, command: str) -> None:
    done = run(command, "--workers", "all")
    assert done.exit_code == 2 and "neither a whole number nor auto" in done.stderr


def test_up_names_auto_if_its_default_leaves_most_cores_unused(run, up, monkeypatch) -> None:
    monkeypatch.setattr(CORES, lambda: 6)
    assert "auto" not in run("up").stderr
    monkeypatch.setattr(CORES, lambda: 7)
    assert "3 of 7 cores; for more workers: zcluster scale --workers auto" in run("up").stderr
    assert "auto" not in run("up", "--workers", "1").stderr
    assert not run("up", "-q").stderr
    up.found = True
    assert "auto" not in run("up").stderr


def test_up_under_a_service_manager_suggests_no_fault(run: Run, up: FakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("INVOCATION_ID", "0123")
    output = run("up").stdout
    assert "kill" not in output and "zcluster status" in output


def test_up_output_names_cluster(run: Run, up: FakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    done = run("up", "-c", "two")
    assert 'connect("two")' in done.stdout
    assert "Stop: zcluster -c two down" in done.stdout
    monkeypatch.setenv("ZCLUSTER_NAME", "two")
    assert "Stop: zcluster down" in run("up").stdout


def test_up_takes_a_quota(run: Run, up: FakeUp) -> None:
    assert (run("up", "--quota-bytes", "512M").exit_code, up.given) == (0, {"quota_bytes": 512 << 20})


def test_up_json(run: Run, up: FakeUp) -> None:
    report = json.loads(run("up", "--json").stdout)
    assert report.pop("version") == 1
    assert "format" not in report
    assert {"cluster", "ready", "seconds", "leader", "nodes", "workers", "engine", "durability"} <= set(report)


def test_second_up_restarts_nodes(run: Run, up: FakeUp) -> None:
    up.found = True
    up.changed = {"started": ["n1"], "resumed": ["n3", "router"]}
    assert "was running; n1 started again, n3 router resumed " in run("up").stdout


def test_stop_names_the_start_command(run: Run, cluster: FakeCluster) -> None:
    assert run("stop", "leader").stderr == "stopped n3; start again: zcluster start n3\n"
    assert run("stop").stderr.splitlines()[0] == "stopped n1 n2 n3; start again: zcluster start"
    for name, remedy in [("router", "down"), ("gateway", "config set gateway 0"), ("n2.w1", "stop n2")]:
        assert run("stop", name).stderr.endswith(f"starts it again at once. To keep it stopped: zcluster {remedy}\n")


def test_second_up_changes_nothing(run: Run, up: FakeUp) -> None:
    up.found = True
    up.cluster.name = "default"
    report = run("up")
    assert "n1 started again" not in report.stdout
    assert 'Cluster "default" is already running; nothing changed' in report.stdout
    assert report.stderr.startswith(" ✓ 3 nodes up")


def test_new_cluster_uses_all_sources(run: Run, up: FakeUp, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ZCLUSTER_WORKERS", "2")
    Path("zcluster.toml").write_text("queue_max = 5\n")
    run("up", "-n", "5", "--wait", "500ms")
    assert (up.name, up.given, up.wait_s) == ("default", {"nodes": 5, "workers": 2, "queue_max": 5}, 0.5)


def test_existing_cluster_uses_explicit_settings(
    run: Run, up: FakeUp, home: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    make_existing(home)
    monkeypatch.setenv("ZCLUSTER_WORKERS", "2")
    Path("zcluster.toml").write_text("queue_max = 5\n")
    run("up", "--durability", "none")
    assert up.given == {"durability": "none"}
    Path("explicit.toml").write_text("balance = 'random'\nworkers = 4\n")
    run("up", "--config", "explicit.toml")
    assert up.given == {"balance": "random"}  # workers comes from the environment, which beats files


def test_up_with_other_settings_is_6(run: Run, up: FakeUp) -> None:
    up.raises = Conflict("nodes is 3, not 5")
    done = run("up", "-n", "5")
    assert (done.exit_code, done.stderr) == (6, "error: nodes is 3, not 5\n")


def test_up_timeout_is_7(run: Run, up: FakeUp) -> None:
    up.raises = Timeout("not ready")
    assert run("up").exit_code == 7


def test_interrupted_up_leaves_cluster(run: Run, up: FakeUp) -> None:
    up.raises = KeyboardInterrupt()
    done = run("up")
    assert (done.exit_code, up.cluster.calls) == (130, [])
    assert "zcluster down" in done.stderr


class FakeFollower:
    """No line ever, and an interrupt at the second look."""

    def __init__(self, *_: object) -> None:
        pass

    def lines(self, wait: Any) -> Any:
        yield []
        raise KeyboardInterrupt


class Foreground:
    """`up -f` with an end of its own: what `lifecycle.down` was asked for, and whether it is interrupted meanwhile."""

    def __init__(self, up: FakeUp) -> None:
        self.up = up
        self.downs: list[float] = []
        self.interrupted_again = False

    def down(self, name: str, timeout: float) -> bool:
        assert name == "default"
        self.downs.append(timeout)
        if self.interrupted_again and timeout:
            raise KeyboardInterrupt
        return True


@pytest.fixture
def foreground(up: FakeUp, monkeypatch: pytest.MonkeyPatch) -> Foreground:
    fake = Foreground(up)
    monkeypatch.setattr("zcluster.admin.lifecycle.down", fake.down)
    monkeypatch.setattr("zcluster.cli.observe.logs.Follower", FakeFollower)
    monkeypatch.setattr(signal, "signal", lambda number, handler: None)
    return fake


def test_foreground_ctrl_c(run: Run, foreground: Foreground) -> None:
    done = run("up", "-f")
    assert (done.exit_code, foreground.downs) == (130, [10.0])
    assert done.stderr.endswith("stopped; the data is kept\n")


def test_foreground_ctrl_c_twice(run: Run, foreground: Foreground) -> None:
    foreground.interrupted_again = True
    assert run("up", "-f").exit_code == 130
    assert foreground.downs == [10.0, 0]


def test_foreground_ctrl_c_while_starting(run: Run, foreground: Foreground) -> None:
    foreground.up.raises = KeyboardInterrupt()
    assert (run("up", "-f").exit_code, foreground.downs) == (130, [10.0])


def test_foreground_sigterm(run: Run, foreground: Foreground, monkeypatch: pytest.MonkeyPatch) -> None:
    class Ended(FakeFollower):
        def lines(self, wait: Any) -> Any:
            raise Terminated
            yield

    monkeypatch.setattr("zcluster.cli.observe.logs.Follower", Ended)
    assert (run("up", "-f").exit_code, foreground.downs) == (0, [10.0])


def test_foreground_ends_with_reader(run: Run, foreground: Foreground, monkeypatch: pytest.MonkeyPatch) -> None:
    class Unread(FakeFollower):
        def lines(self, wait: Any) -> Any:
            raise BrokenPipeError
            yield

    monkeypatch.setattr("zcluster.cli.observe.logs.Follower", Unread)
    assert (run("up", "-f").exit_code, foreground.downs) == (0, [10.0])


def test_foreground_ends_with_cluster(
    run: Run, foreground: Foreground, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.running = False
    monkeypatch.setattr("zcluster.cli.lifecycle.up_foreground.CHECK_S", -1.0)
    done = run("up", "-f")
    assert (done.exit_code, foreground.downs) == (0, [])
    assert 'cluster "default" was stopped' in done.stderr


@pytest.mark.parametrize(("failure", "code"), [("its disk failed", 3), (None, 130)])
def test_foreground_ends_when_every_node_has_failed(
    run: Run, foreground: Foreground, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, failure: str, code: int
) -> None:
    cluster.found.nodes = [a_node("n1", failure=failure)]
    monkeypatch.setattr(cluster, "control", Mock(), raising=False)
    monkeypatch.setattr(cluster, "conditions", lambda: {"n1": "down"}, raising=False)
    monkeypatch.setattr("zcluster.cli.lifecycle.up_foreground.CHECK_S", -1.0)
    assert (run("up", "-f").exit_code, foreground.downs) == (code, [10.0])


@pytest.fixture
def downs(monkeypatch: pytest.MonkeyPatch, home: Path) -> list[tuple[Any, ...]]:
    calls: list[tuple[Any, ...]] = []

    def down(name: str, timeout: float, *, purge: bool, accept_loss: bool) -> bool:
        calls.append((name, timeout, purge))
        return name != "stopped" and (home / name).exists()

    states = [{"cluster": name, "state": name, "running": name == "running"} for name in ("running", "stopped")]
    monkeypatch.setattr("zcluster.admin.lifecycle.down", down)
    monkeypatch.setattr("zcluster.admin.lifecycle.clusters", lambda: states)
    for name in ("running", "stopped"):
        (home / name).mkdir(parents=True)
    return calls


def test_down_without_cluster(run: Run, downs: list[Any]) -> None:
    done = run("down")
    assert (done.exit_code, done.stderr) == (0, 'Cluster "default" does not exist\n')
    assert json.loads(run("down", "--json").stdout) == {
        "version": 1,
        "cluster": "default",
        "was_running": False,
        "purged": False,
    }


def test_down_keeps_the_data_unless_told(run: Run, downs: list[Any]) -> None:
    assert run("down", "-c", "running", "-t", "2s").stderr == 'Cluster "running" stopped; its data is kept\n'
    assert run("down", "-c", "running", "--purge").stderr == 'Cluster "running" stopped; its data was removed\n'
    assert downs == [("running", 2.0, False), ("running", 10.0, True)]


def test_down_all(run: Run, downs: list[Any]) -> None:
    assert run("down", "--all").exit_code == 0
    assert [call[0] for call in downs] == ["running"]
    downs.clear()
    found = json.loads(run("down", "--all", "--purge", "--json").stdout)
    assert [call[0] for call in downs] == ["running", "stopped"]
    assert [c["was_running"] for c in found["clusters"]] == [True, False]
    assert run("down", "--all", "-c", "running").exit_code == 2


def test_purge_asks_on_terminal(run: Run, downs: list[Any], monkeypatch: pytest.MonkeyPatch) -> None:
    asked = []
    monkeypatch.setattr("click.confirm", lambda question, **_: asked.append(question))
    assert run("down", "-c", "running", "--purge").exit_code == 0
    assert asked == []
    monkeypatch.setattr("click.testing._NamedTextIOWrapper.isatty", lambda self: True, raising=False)
    run("down", "-c", "running", "--purge", "--yes")
    run("down", "-c", "running")
    run("down", "-c", "absent", "--purge")
    assert asked == []
    run("down", "-c", "running", "--purge")
    assert asked == ["Remove running and all data?"]


@pytest.mark.parametrize(
    ("arguments", "call"),
    [
        (["stop"], ("stop", "all", 10.0)),
        (["stop", "n1", "n2", "-t", "1m"], ("stop", "n1,n2", 60.0)),
        (["start"], ("start", "all")),
        (["start", "n2"], ("start", "n2")),
        (["restart", "n2"], ("restart", "n2", None)),
        (["kill", "leader"], ("kill", "leader", "KILL")),
        (["kill", "n1", "n2", "--signal", "hup"], ("kill", "n1,n2", "hup")),
        (["pause", "followers"], ("pause", "followers")),
        (["resume"], ("resume", "all")),
        (["resume", "n1"], ("resume", "n1")),
        (["wait"], ("wait", "healthy", 30.0)),
        (["wait", "--for", "leader", "-t", "2s"], ("wait", "leader", 2.0)),
    ],
)
def test_verbs_call_cluster(run: Run, cluster: FakeCluster, arguments: list[str], call: tuple[Any, ...]) -> None:
    done = run(*arguments)
    assert (done.exit_code, done.stdout) == (0, "")
    assert cluster.calls == [call]
    assert json.loads(run(*arguments, "--json").stdout)["version"] == 1


def test_restart_one_by_one(run: Run, cluster: FakeCluster) -> None:
    done = run("restart")
    assert cluster.calls == [("restart", "all", None)]
    assert done.stderr.splitlines()[2].startswith(" ✓ n3 restarted")


def test_kill_names_the_start_command(run: Run, cluster: FakeCluster) -> None:
    assert run("kill", "leader").stderr == "killed n3\nstart again: zcluster start n3\n"
    assert run("kill", "router").stderr == "killed router\n"
    assert run("kill", "n1", "--signal", "SIGHUP").stderr == "SIGHUP sent to n1\n"


def test_resume_says_who_runs(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    assert run("resume", "n1", "n2").stderr == "running: n1 n2\n"
    monkeypatch.setattr(cluster, "resume", lambda selector: [])
    assert run("resume", "n1").stderr == "nothing to resume: n1 is down; see: zcluster status\n"


def test_checkpoint_output(run: Run, cluster: FakeCluster) -> None:
    done = run("checkpoint")
    assert done.stdout == "n1  7\nn3  7\n"
    assert done.stderr == "checkpoints written, each up to this log index:\nnot written by n2, which did not answer\n"
    found = json.loads(run("checkpoint", "--json").stdout)
    assert (found["checkpoints"], found["missing"]) == ({"n1": 7, "n3": 7}, ["n2"])


def test_ls_output(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    assert "start one: zcluster up" in run("ls").stderr
    assert json.loads(run("ls", "--json").stdout) == {"version": 1, "clusters": []}
    one = {"cluster": "a", "state": "running", "nodes": 3, "nodes_up": 2, "workers": 2, "engine": "raft"}
    one |= {"durability": "fsync", "directory": "/d/a", "disk_bytes": 2048, "problem": None}
    monkeypatch.setattr("zcluster.admin.lifecycle.clusters", lambda: [one])
    assert run("ls").stdout.splitlines() == [
        "CLUSTER  STATE    NODES  WORKERS  ENGINE  DURABILITY  DISK  DIRECTORY",
        "a        running  2/3    2        raft    fsync       2.0K  /d/a",
    ]


def test_ls_damaged_cluster(run: Run, home: Path) -> None:
    make_existing(home)
    done = run("ls")
    assert done.stdout.splitlines()[1].split()[:6] == ["default", "damaged", "0/?", "0", "?", "?"]
    assert "zcluster down --purge" in done.stderr
    assert json.loads(run("ls", "--json").stdout)["clusters"][0]["state"] == "damaged"


def test_unreadable_cluster(run: Run, home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(path: object) -> bytes:
        raise PermissionError(13, "Permission denied", str(path))

    make_existing(home)
    monkeypatch.setattr("zcluster.config.files.read_bytes", refuse)
    done = run("status")
    assert done.exit_code == 2, done.stderr
    assert done.stderr.startswith(f"error: cannot read {home}/default/cluster.json: Permission denied; it belongs to")
    listed = os.listdir
    monkeypatch.setattr(os, "listdir", lambda path: refuse(path) if Path(path).name == "run" else listed(path))
    assert [found["state"] for found in json.loads(run("ls", "--json").stdout)["clusters"]] == ["no permission"]


def test_down_all_continues_after_error(run: Run, monkeypatch: pytest.MonkeyPatch) -> None:
    def down(name: str, timeout: float, *, purge: bool, accept_loss: bool) -> bool:
        if name == "a":
            raise Conflict("a is special")
        return True

    monkeypatch.setattr("zcluster.admin.lifecycle.down", down)
    monkeypatch.setattr("zcluster.admin.lifecycle.clusters", lambda: [{"cluster": n, "running": True} for n in "ab"])
    done = run("down", "--all")
    assert (done.exit_code, done.stderr.splitlines()[0]) == (6, "error: a: a is special")
    assert 'Cluster "b" stopped' in done.stderr
    found = json.loads(run("down", "--all", "--json").stdout)["clusters"]
    assert (found[0]["error"]["type"], found[1]["was_running"]) == ("Conflict", True)


def test_cluster_by_path(run: Run, cluster: FakeCluster, home: Path) -> None:
    assert run("pause", "n1", "-c", f"{home}/default").exit_code == 0
    done = run("pause", "n1", "-c", f"{home}/other")
    assert (done.exit_code, done.stderr) == (
        3,
        f"error: there is no cluster 'other' in {home}; start it: zcluster -c other up\n",
    )


def test_advice_names_cluster_if_needed(monkeypatch: pytest.MonkeyPatch) -> None:
    app = App()
    assert app.command == "zcluster"
    app.cluster_given = "two"
    assert app.command == "zcluster -c two"


def test_scale_output(run: Run, cluster: FakeCluster) -> None:
    done = run("scale", "5", "-t", "90s")
    assert cluster.calls == [("scale", 5, None, 90.0)]
    assert done.stderr.startswith(" ✓ 3 → 5 nodes              n1 n2 n3 n4 n5")
    assert run("scale", "3").stderr == "Already at 3 nodes: n1 n2 n3\n"
    found = json.loads(run("scale", "1", "--json").stdout)
    assert (found["nodes"], found["changed"], found["absent"]) == (["n1"], True, [])


def test_scale_workers_output(run: Run, cluster: FakeCluster) -> None:
    assert "1 → 4 workers per node   12 in total on n1 n2 n3" in run("scale", "--workers", "4").stderr
    assert "3 → 2 nodes, 1 → 0 workers per node" in run("scale", "2", "-w", "0").stderr
    assert cluster.calls == [("scale", None, 4, None), ("scale", 2, 0, None)]
    assert run("scale", "-w", "1").stderr == "Already at 3 nodes with 1 worker per node: n1 n2 n3\n"
    nothing = run("scale")
    assert nothing.exit_code == 2 and "give a number of nodes, --workers N, or both" in nothing.stderr


def test_scale_names_absent_nodes(run: Run, cluster: FakeCluster) -> None:
    cluster.absent = ["n4"]
    said = run("scale", "4").stderr.splitlines()
    assert said[-1] == "n4 is down; it joins when it is started: zcluster start n4"


def test_scale_reports_running_tasks_once(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def waits(nodes: int, *, workers: None, timeout: float | None, on_steps: OnSteps) -> dict[str, Any]:
        assert timeout is None, "no limit of the user's: as long as the task takes"
        ends, task = ChangeStep("ending", ("n3",)), ChangeStep("finishing_task", ("n3.w1",))
        for steps in ((ends,), (ends, task), (ends,), (ends, task)):
            on_steps(steps)
        return {"nodes": ["n1", "n2"], "changed": True, "absent": []}

    monkeypatch.setattr(cluster, "scale", waits)
    assert run("scale", "2").stderr.splitlines()[:-1] == ["waiting: n3.w1 finishing a task"]


def test_interrupted_scale_names_undo(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupted(*_: Any, **__: Any) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(cluster, "scale", interrupted)
    done = run("scale", "5")
    assert done.exit_code == 130
    assert "the change continues: zcluster status. To undo it: zcluster scale 3" in done.stderr
    assert "To undo it: zcluster scale --workers 1\n" in run("scale", "-w", "0").stderr


def test_start_wipe(run: Run, cluster: FakeCluster) -> None:
    done = run("start", "n2", "--wipe")
    assert cluster.calls == [("wipe", "n2"), ("start", "n2")]
    assert "n2 is catching up and will then vote; wait for it: zcluster wait --for healthy" in done.stderr


@pytest.mark.parametrize(("outcome", "code"), [(Degraded("n2 cannot start"), 0), (Timeout("loading"), 6), (None, 6)])
def test_wipe_waits_for_a_start_that_fails(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, outcome: Exception | None, code: int
) -> None:
    monkeypatch.setattr(cluster, "wipe", Mock(side_effect=[Conflict("n2 is running"), None]))
    monkeypatch.setattr("zcluster.admin.readiness.wait_ready", Mock(side_effect=outcome))
    assert run("start", "n2", "--wipe").exit_code == code


@pytest.mark.parametrize("names", [(), ("n1", "n2"), ("leader",), ("n9",)])
def test_wipe_takes_one_node(run: Run, cluster: FakeCluster, names: tuple[str, ...]) -> None:
    refused = run("start", *names, "--wipe")
    assert refused.exit_code == 2
    assert "--wipe takes the name of one node: n1, n2, n3" in refused.stderr
    assert cluster.calls == []


def test_transfer_mentions_preferred_leader(run: Run, cluster: FakeCluster) -> None:
    assert "preferred" not in run("transfer", "n1").stderr
    cluster.spec.settings.preferred_leader = "n2"
    assert "n2 takes over again when it can: it is the preferred leader" in run("transfer", "n1").stderr
    assert "preferred" not in run("transfer", "n2").stderr
