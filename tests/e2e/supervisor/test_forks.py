"""A cluster's first processes are forks of its supervisor, and are like the ones that an exec starts later."""

from __future__ import annotations

import os
import re
import signal
from contextlib import suppress
from pathlib import Path

import psutil
import pytest

from tests.polling import eventually, until
from tests.skips import linux_only
from zcluster import LocalCluster
from zcluster.host import platform
from zcluster.host.release.starting import without_snapshot
from zcluster.system import process as system

pytestmark = linux_only("forks of the supervisor")

NAMES = ["n1", "router", "n1.w1", "n1.w2"]
START_ORDER = ["n1", "n1.w1", "router", "n1.w2"]
"""Each worker that starts before the router polls for it."""
FORKED_WITHOUT_EXEC = 0x40
OF_EVERY_PROCESS = r"^/dev/|^/proc/|^anon_inode:|^/memfd:zcluster-release|/events.jsonl$|\.json$"
STATUS_FIELDS = ("Name", "Umask", "SigBlk", "SigIgn", "SigCgt", "Cpus_allowed")


def is_fork(pid: int) -> bool:
    flags = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[6]
    return bool(int(flags) & FORKED_WITHOUT_EXEC)


def pids_of(cluster: LocalCluster) -> dict[str, int]:
    return {name: identity.pid for name, identity in cluster.control.processes().items()}


def open_files(pid: int) -> set[str]:
    """Return the files, pipes and sockets of a process, without those that every process opens for itself."""
    targets = set()
    for link in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # closed meanwhile
            targets.add(os.readlink(link))
    return {target for target in targets if not re.search(OF_EVERY_PROCESS, target)}


def describe(pid: int) -> dict[str, object]:
    process = Path(f"/proc/{pid}")
    environment = platform.environment_of(pid)
    del environment["ZCLUSTER_RUN_ID"]
    return {
        "command": [word for word in without_snapshot(platform.command_line(pid)) if word != "--create"],
        "environment": environment,
        "status": [line for line in (process / "status").read_text().splitlines() if line.startswith(STATUS_FIELDS)],
        "limits": (process / "limits").read_text(),
        "oom": (process / "oom_score_adj").read_text(),
        "places": [os.readlink(process / link) for link in ("cwd", "exe", "fd/0", "fd/1", "fd/2")],
        "log flags": re.findall(r"flags:.*", (process / "fdinfo/2").read_text()),
        "leads": (os.getsid(pid) == pid, os.getpgid(pid) == pid),
        "parent": psutil.Process(pid).ppid(),
    }


def test_forks_are_like_the_processes_that_an_exec_starts() -> None:
    with LocalCluster(nodes=1, workers=2) as cluster:
        forked = pids_of(cluster)
        assert [is_fork(forked[name]) for name in NAMES] == [True] * 4
        assert [psutil.Process(forked[name]).name() for name in NAMES] == [f"zc-{name}" for name in NAMES]
        assert psutil.Process(cluster.identity("supervisor").pid).name() == "zc-supervisor"
        assert len({system.read_environment(pid)["ZCLUSTER_RUN_ID"] for pid in forked.values()}) == 4
        for attempt in eventually():
            with attempt:
                events = [event["event"] for event in cluster.events()]
                assert "replica_started" in events
        assert events.index("started") < events.index("replica_started")
        assert [event["process"] for event in cluster.events() if event["event"] == "started"] == START_ORDER
        before = {name: describe(forked[name]) for name in NAMES}
        for attempt in eventually():  # two processes may open one path for a moment, but an inherited file stays open
            with attempt:
                of_supervisor = open_files(cluster.identity("supervisor").pid)
                assert str(cluster.directory / "lock") in of_supervisor
                shared = {name: open_files(forked[name]) & of_supervisor for name in NAMES}
                shared["n1"].discard(str(cluster.directory))  # a replica opens it for its table of changes
                assert list(shared.values()) == [set()] * 4

        cluster.restart("n1,router")
        cluster.wait_healthy(60)
        started = pids_of(cluster)
        assert [is_fork(started[name]) for name in NAMES] == [False] * 4
        assert {name: describe(started[name]) for name in NAMES} == before


def test_coverage_and_faulthandler_reach_the_forks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    coverage = pytest.importorskip("coverage")
    settings = tmp_path / "coveragerc"
    settings.write_text(f"[run]\nparallel = true\ndata_file = {tmp_path}/lines\ninclude = */zcluster/node/server.py\n")
    monkeypatch.setenv("COVERAGE_PROCESS_START", str(settings))
    monkeypatch.setenv("PYTHONFAULTHANDLER", "1")
    with LocalCluster(nodes=1, workers=0) as cluster:
        pids = pids_of(cluster)
        assert is_fork(pids["n1"]) and is_fork(pids["router"])
        os.kill(pids["router"], signal.SIGABRT)
        until(lambda: any(event.get("reason") == "SIGABRT" for event in cluster.events()))
        assert "Fatal Python error: Aborted" in (cluster.directory / "logs" / "router.log").read_text()
        cluster.stop("n1")
    (file,) = [path for path in tmp_path.glob("lines.*") if str(pids["n1"]) in path.name]
    data = coverage.CoverageData(file)
    data.read()
    assert [len(data.lines(source)) > 100 for source in data.measured_files()] == [True]
