"""The commands work on a real cluster, from any working directory."""

from __future__ import annotations

import json
import os
import pty
import resource
import select
import shlex
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import pytest

import zcluster
from tests.depth import deep
from tests.e2e.cli.commands import COMMAND, WATCHDOG_S, z, z_json
from tests.reference_page import assert_documented
from zcluster.admin.cluster import Cluster

BRIEFLY = ["--duration", "300ms", "--warmup", "0"]
"""Without a warm-up the first request counts, however long it takes: one that began before the time that is measured,
and ended after it, could leave that empty."""
one_node = pytest.mark.parametrize("cluster", ["--nodes 1"], indirect=True)


@pytest.fixture
def cluster(private_home: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, request: pytest.FixtureRequest) -> Any:
    """A cluster started by `up`, with the test's options, from another directory than that of any other test."""
    monkeypatch.chdir(tmp_path)
    started = z_json("up", *getattr(request, "param", "").split())
    yield started
    z("down", "--all", "--purge")
    assert os.listdir(private_home) == []


def test_life_of_a_cluster(cluster: dict[str, Any], tmp_path: Path) -> None:
    assert cluster["ready"] is True
    assert [node["name"] for node in cluster["nodes"]] == ["n1", "n2", "n3"]
    assert len(cluster["workers"]) == 3

    # Data: bytes in, bytes out; every outcome has its code.
    z("put", "greeting", "hello")
    assert z("get", "greeting").stdout == "hello"
    raw = bytes(range(256))
    subprocess.run([*COMMAND, "put", "raw", "-"], input=raw, check=True, capture_output=True)
    assert subprocess.run([*COMMAND, "get", "raw"], check=True, capture_output=True).stdout == raw
    z("get", "absent", code=9)
    z("cas", "greeting", "hello", "goodbye")
    z("cas", "greeting", "hello", "x", code=6)
    z("put", "big", "-", code=2, input="x" * (2 << 20))

    # Tasks.
    assert z("submit", "math:factorial", "20").stdout == "2432902008176640000\n"
    assert "ValueError" in z("submit", "math:sqrt", "-1", code=10).stderr
    (tmp_path / "mine.py").write_text("def double(x):\n    return 2 * x\n")
    assert z("submit", "mine:double", "21").stdout == "42\n"
    (tmp_path / "script.py").write_text(
        "import sys, zcluster\n"
        "with zcluster.connect() as client:\n"
        "    print(client.kv.get('greeting'), list(client.map(lambda x: x + 1, [1, 2])), sys.argv[1:])\n"
        "sys.exit(7)\n"
    )
    assert z("run", "script.py", "--json", "a", code=7).stdout == "b'goodbye' [2, 3] ['--json', 'a']\n"

    # The leader is killed: everything acknowledged is there, the status says what to do, and it helps.
    before = z_json("status")
    killed = z_json("kill", "leader")["killed"]
    assert killed == [before["leader"]]
    z("wait", "--for", "leader")
    assert z("get", "greeting").stdout == "goodbye"
    table = z("status", code=4).stdout.splitlines()
    assert table[0].startswith("default   DEGRADED 2/3 up · quorum ok · leader n")
    assert any(f"{killed[0]}    ✗ killed" in line for line in table)
    assert table[-1] == f"Fix: zcluster start {killed[0]}"
    z("start", killed[0])
    z("wait", "--for", "healthy")
    after = z_json("status")
    assert (after["state"], after["term"] > before["term"]) == ("healthy", True)

    # A second `up` changes nothing; another one contradicts.
    again = z_json("up")
    assert (again["already_running"], again["started"], again["resumed"]) == (True, [], [])
    assert z_json("up", "-n", "5", code=6)["error"]["type"] == "Conflict"

    # Stopped and started again, the data are there.
    z("checkpoint")
    z("down")
    z("status", code=3)
    z("get", "greeting", code=3)
    z("down")
    z("up")
    assert z("get", "greeting").stdout == "goodbye"


def test_pause_stop_restart(cluster: dict[str, Any]) -> None:
    assert z_json("pause", "followers")["paused"] != []
    status = z_json("status", code=5)
    assert status["state"] == "no_quorum"
    refused = subprocess.run(
        [*COMMAND, "put", "k", "v", "--timeout", "1s"], capture_output=True, text=True, check=False
    )
    assert refused.returncode in (5, 7)  # 5: certainly not applied; 7: the leader had taken it before it stepped down
    assert z_json("get", "k", "--timeout", "300ms", code=5)["error"]["type"] == "NoQuorum"
    z("resume")
    z("wait")
    z("stop", "n1")
    assert "✗ stopped" in z("status", code=4).stdout
    z("start")
    z("restart", "n2", "n3")
    z("wait")
    assert "n1 incarnation 2 started" in z("logs", "n1").stdout
    assert [c["nodes_up"] for c in z_json("ls")["clusters"]] == [3]


@one_node
def test_several_clusters(cluster: dict[str, Any]) -> None:
    z("up", "-c", "two", "-n", "1", "-w", "0", "--durability", "interval:10ms")
    z("put", "-c", "two", "k", "two")
    z("get", "k", code=9)
    assert z("get", "k", env={**os.environ, "ZCLUSTER_NAME": "two"}).stdout == "two"
    assert "may lose the last 10ms" in z("status", "-c", "two").stdout
    z("submit", "-c", "two", "math:sqrt", "4", code=6)
    assert [c["cluster"] for c in z_json("ls")["clusters"]] == ["default", "two"]
    z("down", "--all")
    assert [c["state"] for c in z_json("ls")["clusters"]] == ["stopped", "stopped"]


def test_cluster_at_a_path(private_home: Path, tmp_path: Path) -> None:
    path = str(tmp_path / "kept here")
    with zcluster.LocalCluster(nodes=1, workers=0, data_dir=path) as cluster:
        cluster.connect().kv.put("k", b"v")
    _, _, advice = z("-c", path, "get", "k", code=3).stderr.partition("start it: zcluster ")
    z(*shlex.split(advice))
    assert z("-c", path, "get", "k").stdout == "v"
    assert z("get", "k", env={**os.environ, "ZCLUSTER_NAME": path}).stdout == "v"
    z("-c", path, "down")
    z("-c", path, "recover", "--force-new", "n1", "--yes")
    assert z("-c", path, "get", "k").stdout == "v"
    z("-c", path, "down", "--purge")
    assert z_json("ls")["clusters"] == [], "none was made at home instead"


@one_node
@pytest.mark.medium(guide="benchmarking.md")
def test_bench_kv_tasks_sweep_and_compare(cluster: dict[str, Any], tmp_path: Path) -> None:
    counted = ("--requests", "16", "--warmup", "0")  # a stall of the machine can use up a whole duration
    kv = z_json("bench", "kv", *counted, "--callers", "8", "-o", "out.json")
    assert kv["operations"] == 16
    assert kv["errors"] == 0
    assert kv["settings"]["durability"] == "fsync"
    assert json.loads((tmp_path / "out.json").read_text()) == kv
    tasks = z_json("bench", "tasks", *counted, "--rate", "50")
    assert (tasks["mode"], tasks["errors"]) == ("open", 0)
    z("bench", "kv", *counted, "--slo", "p50=1us", code=8)

    steps = ("--requests", "64", "--warmup", "0", "--callers-max", "2")
    curve = z_json("bench", "sweep", *steps, "-o", "curve.json", "--svg", "curve.svg")
    assert [(step["callers"], step["errors"]) for step in curve["steps"]] == [(1, 0), (2, 0)]
    assert (tmp_path / "curve.svg").read_text().endswith("</svg>\n")
    assert z_json("bench", "compare", "curve.json", "curve.json", "--tolerance", "1%")["ratio"]["throughput_per_s"] == 1


def test_bench_counts_real_checkpoints(private_home: Path) -> None:
    load = ["--requests", "300", "--callers", "1", "--warmup", "0", "--rounds", "1"]
    done = z_json("bench", "streams", "--vary", "checkpoint_bytes=4K,1G", "--vary", "nodes=1", *load)
    assert [each["checkpoints"] > 0 for each in done["variants"]] == [True, False]
    assert_documented("bench streams", done)


def test_bench_both_engines(private_home: Path) -> None:
    rounds = deep(1)
    faults = ["--restart", "--failover", "1", "--power-cut"]
    done = z_json("bench", "kv", "--engine", "both", "--rounds", f"{rounds}", *BRIEFLY, *faults)
    assert {name: len(each["rounds"]) for name, each in done["engines"].items()} == {"raft": rounds, "paxos": rounds}
    for engine, each in done["engines"].items():
        assert (each["settings"]["engine"], each["errors"]) == (engine, 0)
        assert each["failover"]["kills"] == each["power_cut"]["cuts"] == rounds
        assert each["power_cut"]["lost"] == 0 < each["restart_ms"]
        assert 0 < each["failover"]["recovery_ms"] < 10_000
    assert done["ratio"]["throughput_per_s"] > 0
    assert_documented("bench kv", done)
    assert os.listdir(private_home) == []


def test_interrupted_bench_shows_complete_rounds(private_home: Path) -> None:
    terminal = Terminal("bench", "kv", "--engine", "both", "--rounds", "100", "--nodes", "1", *BRIEFLY)
    terminal.read_until("round 2/100 raft")
    terminal.press_ctrl_c()
    assert terminal.exit_code() == 130
    assert "complete rounds of 0.3s:" in terminal.output
    assert "paxos against raft is undecided" in terminal.output
    assert os.listdir(private_home) == []


@pytest.mark.deep(keep=["raft"])
@pytest.mark.parametrize("engine", ["raft", "paxos"])
@pytest.mark.medium(guide="cluster.md")
def test_demo(engine: str) -> None:
    story = z_json("demo", "--engine", engine)
    assert story["engine"] == engine
    assert story["survived"] is True
    assert story["read_back"] == story["keys_written"] + story["acknowledged"]
    assert 0 < story["without_service_ms"] < 10_000
    assert story["new_leader"] != story["killed"]
    assert_documented("demo", story)


class Terminal:
    """A command on a terminal of its own."""

    def __init__(self, *arguments: str) -> None:
        self.output = ""
        self._descriptor, theirs = pty.openpty()
        take_it = (
            "import fcntl, os, sys, termios; fcntl.ioctl(0, termios.TIOCSCTTY, 0); os.execv(sys.argv[1], sys.argv[1:])"
        )
        command = [sys.executable, "-c", take_it, *COMMAND, *arguments]
        self._process = subprocess.Popen(
            command, stdin=theirs, stdout=theirs, stderr=theirs, start_new_session=True, close_fds=True
        )
        os.close(theirs)

    def read_until(self, text: str, timeout_s: float = WATCHDOG_S) -> None:
        """Until `text` was shown. Raises: AssertionError."""
        give_up = time.monotonic() + timeout_s
        while text not in self.output:
            assert select.select([self._descriptor], [], [], max(0.0, give_up - time.monotonic()))[0], self.output
            self.output += os.read(self._descriptor, 4096).decode(errors="replace")

    def press_ctrl_c(self) -> None:
        os.write(self._descriptor, b"\x03")

    def exit_code(self) -> int:
        try:
            while part := os.read(self._descriptor, 4096):
                self.output += part.decode(errors="replace")
        except OSError:
            pass  # the other end is closed: it has ended
        os.close(self._descriptor)
        return self._process.wait(WATCHDOG_S)


@pytest.mark.shows(mistake="Ctrl-C hangs")
def test_foreground_ctrl_c() -> None:
    terminal = Terminal("up", "-f")
    terminal.read_until("in the foreground")
    assert z_json("status")["state"] == "healthy"
    terminal.press_ctrl_c()
    assert terminal.exit_code() == 130
    assert "stopped; the data is kept" in terminal.output
    z("status", code=3)
    z("down", "--purge")


def test_foreground_ctrl_c_twice() -> None:
    terminal = Terminal("up", "-f", "-w", "0")
    terminal.read_until("in the foreground")
    z("put", "k", "v")
    z("pause", "n1")  # it cannot stop cleanly
    terminal.press_ctrl_c()
    terminal.read_until("again to kill it")
    terminal.press_ctrl_c()
    assert terminal.exit_code() == 130
    z("up")
    assert z("get", "k").stdout == "v"
    z("down", "--purge")


def test_foreground_sigterm() -> None:
    process = subprocess.Popen(
        [*COMMAND, "up", "-f", "-n", "1"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
    )
    assert process.stderr is not None
    for line in process.stderr:
        if "in the foreground" in line:
            break
    process.send_signal(signal.SIGTERM)
    _, rest = process.communicate(timeout=WATCHDOG_S)
    assert (process.returncode, rest.endswith("stopped; the data is kept\n")) == (0, True)
    z("down", "--purge")


@pytest.mark.medium
def test_foreground_stays_only_while_a_majority_can_start() -> None:
    data = Path(z_json("up", "-w", "0")["directory"]) / "data"
    z("put", "k", "v")
    z("down")
    shutil.rmtree(data / "n3")
    terminal = Terminal("up", "-f")
    terminal.read_until("in the foreground")
    assert "zcluster start n3 --wipe" in terminal.output
    assert z("get", "k").stdout == "v"
    z("start", "n3", "--wipe")
    z("wait")
    z("down")
    assert terminal.exit_code() == 0
    for node in ("n2", "n3"):
        shutil.rmtree(data / node)
    assert "recover" in z("up", "-f", "--wait", "10m", code=4).stderr
    z("down", "--purge")


@pytest.mark.medium
def test_foreground_starts_a_node_whose_volume_comes_late() -> None:
    volume = Path(z_json("up", "-w", "0")["directory"]) / "data" / "n3"
    z("down")
    aside = volume.rename(volume.parent.parent / "aside")
    terminal = Terminal("up", "-f")
    terminal.read_until("in the foreground")
    assert "keeps trying to start n3" in terminal.output
    shutil.rmtree(volume, ignore_errors=True)
    aside.rename(volume)
    z("status", "--strict", "--wait", "1m")
    z("stop", "n3")
    running = Cluster(volume.parent.parent)
    running.control.call("start", targets=["n3"], unless_down=True)  # an attempt that the `stop` has overtaken
    assert running.conditions()["n3"] == "down"
    z("down", "--purge")
    assert terminal.exit_code() == 0


@one_node
def test_status_watch_and_logs_follow_on_terminal(cluster: dict[str, Any]) -> None:
    terminal = Terminal("status", "--watch")
    terminal.read_until("HEALTHY")
    terminal.read_until("Router:")
    terminal.press_ctrl_c()
    assert terminal.exit_code() == 130

    terminal = Terminal("logs", "-f", "n1")
    terminal.read_until("incarnation 1 started")
    z("restart", "n1")
    terminal.read_until("incarnation 2 started")
    terminal.press_ctrl_c()
    assert terminal.exit_code() == 130


def test_help_is_quick() -> None:
    """Measured by the processor's time, which is that of the clock where nobody else needs one."""
    times = []
    for _ in range(3):
        before = resource.getrusage(resource.RUSAGE_CHILDREN)
        z("--help")
        after = resource.getrusage(resource.RUSAGE_CHILDREN)
        times.append(after.ru_utime + after.ru_stime - before.ru_utime - before.ru_stime)
    assert 0 < min(times) < 0.5  # 0.2 s on a quiet machine


def test_processes_stop_at_once(private_home: Path) -> None:
    """What ends the router also ends a worker's connection, just when the worker is asked to stop itself."""
    for _ in range(deep(1)):
        z("up")
        z("down", "-t", "600s")  # no process is killed before the time limit of `z`
    z("down", "--purge")
