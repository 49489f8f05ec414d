"""When a child process dies, the supervisor decides whether and when to replace it."""

from __future__ import annotations

import errno
import os
from pathlib import Path
from unittest.mock import Mock

import msgspec
import pytest

from zcluster.admin import directory
from zcluster.base.problems import Failure
from zcluster.base.types import NEVER, SECOND
from zcluster.config import FRESH, NodeSpec, make_settings
from zcluster.supervisor.children import GONE, ChildProcesses
from zcluster.supervisor.main import Supervisor
from zcluster.supervisor.restart import Evidence
from zcluster.system import deployments
from zcluster.system.deployments import Deployment


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setenv("ZCLUSTER_HOME", str(tmp_path / "home"))
    monkeypatch.setenv("ZCLUSTER_SOCKETS", str(tmp_path))
    return tmp_path / "home"


def dying(kind: str, code: int) -> ChildProcesses:
    """A cluster whose children of that kind exit at once."""
    spec = directory.create("c", make_settings(nodes=1))
    return ChildProcesses(spec, owner=None, commands={kind: ("-c", f"raise SystemExit({code})")})


def die(fleet: ChildProcesses, name: str, now: int) -> None:
    """One life and death, both at `now`."""
    child = fleet.children[name]
    fleet.start(child, now)
    assert child.process is not None
    assert child.process.exited(10)
    fleet.collect(child, now)


def test_quick_deaths_back_off(home: Path) -> None:
    fleet = dying("worker", 1)
    worker = fleet.children["n1.w1"]
    pauses = []
    for _ in range(3):
        die(fleet, "n1.w1", 10)
        assert worker.restart_at is not None
        pauses.append(worker.restart_at - 10)
    assert pauses == [0, 50_000_000, 100_000_000]


@pytest.mark.parametrize("words", ["can't start new thread", "Resource temporarily unavailable (src/thread.cpp:241)"])
def test_crash_for_lack_of_a_thread_names_the_limit(home: Path, words: str) -> None:
    spec = directory.create("c", make_settings(nodes=1))
    fleet = ChildProcesses(spec, owner=None, commands={"router": ("-Sc", f"raise SystemExit({words!r})")})
    die(fleet, "router", 0)
    assert "ulimit -u" in str(fleet.children["router"].exit_text)


def test_fresh_start_without_back_off(home: Path) -> None:
    fleet = dying("worker", 0)
    worker = fleet.children["n1.w1"]
    for _ in range(4):
        die(fleet, "n1.w1", 10)
        assert (worker.restart_at, worker.quick_deaths) == (10, 0)


def test_replica_without_error_file(home: Path) -> None:
    fleet = dying("replica", 74)
    die(fleet, "n1", 10)
    assert Failure.parse(fleet.children["n1"].failure or "").code == "StorageError"
    assert not fleet.wanted(fleet.children["n1"])


@pytest.fixture
def short_of_memory(home: Path, monkeypatch: pytest.MonkeyPatch) -> ChildProcesses:
    """A cluster whose replica the OOM killer seems to end at once."""
    spec = directory.create("c", make_settings(nodes=1))
    fleet = ChildProcesses(spec, owner=None, commands={"replica": ("-Sc", "import os; os.kill(os.getpid(), 9)")})
    monkeypatch.setattr(fleet.memory, "remove", lambda pid, now: Evidence(oom_kill=True))
    return fleet


def test_node_killed_for_memory_is_tried_a_few_times(short_of_memory: ChildProcesses) -> None:
    fleet = short_of_memory
    node = fleet.children["n1"]
    for pause_s in (1, 3, 10):
        die(fleet, "n1", 0)
        assert (fleet.wanted(node), node.restart_at) == (True, pause_s * SECOND)
    die(fleet, "n1", 0)
    assert not fleet.wanted(node)
    assert Failure.parse(node.failure or "").code == "OutOfMemory"
    node.forget_failure()
    die(fleet, "n1", 0)
    assert node.restart_at == SECOND
    assert node.maybe_retry_after_oom_kill(1000 * SECOND)
    assert node.restart_at == 1001 * SECOND


def test_node_killed_by_a_user_stays_down_while_memory_is_short(short_of_memory: ChildProcesses) -> None:
    short_of_memory.want_down(["n1"], "SIGKILL")
    die(short_of_memory, "n1", 0)
    assert not short_of_memory.wanted(short_of_memory.children["n1"])


def test_a_late_stop_and_a_failing_start_are_one_event_each(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spec = directory.create("c", make_settings(nodes=1, workers=0))
    with open(spec.path / "lock", "w") as lock:
        supervisor = Supervisor(spec, owner=None, commands={}, lock=lock.fileno())
        supervisor.handlers = supervisor.reconciler = Mock()
        supervisor.logs.next_look = NEVER
        (spec.path / "run" / "supervisor.json").touch()
        fleet = supervisor.fleet
        fleet.children["n1"].process = Mock(pid=0, exited=lambda: False)
        fleet.ask_to_stop(fleet.children["n1"], 1)
        monkeypatch.setattr(fleet, "start_due", Mock(side_effect=OSError(errno.ENOMEM, "no memory")))
        for _ in range(3):
            supervisor.turn({})
    supervisor.logs.close()
    os.close(supervisor._signals)
    os.close(supervisor._signal_write)
    events = (spec.path / "logs" / "events.jsonl").read_text()
    assert (events.count("stop_overdue"), events.count("start_failed")) == (1, 1)
    assert fleet.next_deadline() == fleet.children["router"].restart_at  # the loop sleeps until the next start


def test_full_disk_restarts_with_room(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    asked: list[int] = []
    room = False

    def has_room(directory: Path, nodes: int = 1) -> bool:
        asked.append(nodes)
        return room

    monkeypatch.setattr("zcluster.supervisor.children.has_room", has_room)
    spec = directory.create("c", make_settings(nodes=2, workers=0))
    fleet = ChildProcesses(spec, owner=None, commands={"replica": ("-c", "raise SystemExit(73)")})
    fleet.children["router"].restart_at = NEVER
    for name in ("n1", "n2"):
        die(fleet, name, 10)
        assert fleet.describe(fleet.children[name])["disk_full"]
    for look in range(1, 100):
        due = fleet.next_deadline()
        assert due == 10 + look * 1_000_000_000, "no sooner, and for ever"
        assert fleet.start_due(due) == []
        assert asked[-2:] == [2, 2], "there must be room for both"
    room = True
    started = fleet.start_due(due + 1_000_000_000)
    assert [child.name for child in started] == ["n1", "n2"]
    for child in started:
        assert child.failure is None
        assert child.process is not None
        assert child.process.exited(10)
        fleet.collect(child, due + 1_000_000_000)
    assert fleet.next_deadline() == due + 6_000_000_000, "it seemed that there was room: longer this time"


def test_stopped_node_on_full_disk_stays_down(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.supervisor.children.has_room", lambda directory, nodes=1: True)
    fleet = dying("replica", 73)
    for name in ("router", "n1.w1"):
        fleet.children[name].restart_at = NEVER
    die(fleet, "n1", 10)
    fleet.want_down(["n1"], "stopped")
    assert fleet.start_due(10**12) == []
    shown = fleet.describe(fleet.children["n1"])
    assert (shown["state"], shown["disk_full"], shown["failure"]) == ("down", False, None), "`start` is what it needs"


def test_failed_disk_is_not_retried(home: Path) -> None:
    fleet = dying("replica", 74)
    for name in ("router", "n1.w1"):
        fleet.children[name].restart_at = NEVER
    die(fleet, "n1", 10)
    assert fleet.start_due(10**12) == []


def test_worker_on_full_disk(home: Path) -> None:
    """Its log is on the same full disk, so it may be empty."""
    fleet = dying("worker", 73)
    worker = fleet.children["n1.w1"]
    for _ in range(9):
        die(fleet, "n1.w1", 10)
    assert worker.exit_text == "it cannot write to the run directory (exit 73); is the disk full?"
    assert worker.failure is None
    assert worker.restart_at == 10 + 1_000_000_000


def test_lost_run_file_is_rewritten(home: Path) -> None:
    spec = directory.create("c", make_settings(nodes=1))
    fleet = ChildProcesses(spec, owner=None, commands={"router": ("-c", "import signal; signal.pause()")})
    router = fleet.children["router"]
    fleet.start(router, 0)
    assert router.process is not None
    run_file = spec.path / "run" / "router.json"
    before = run_file.read_bytes()
    run_file.write_text("garbage")
    fleet.mend_run_files()
    assert run_file.read_bytes() == before
    fleet.displaced = True
    run_file.write_text("of another cluster by now")
    fleet.mend_run_files()
    fleet.stop_all(0)
    assert router.process.exited(10)
    fleet.collect(router, 0)
    assert run_file.read_text() == "of another cluster by now"


def test_add_and_remove_node(home: Path) -> None:
    spec = directory.create("c", make_settings(nodes=2, workers=1))
    fleet = ChildProcesses(spec, owner=None, commands={})
    assert list(fleet.children) == ["n1", "n2", "router", "n1.w1", "n2.w1", "gateway", "archiver"]
    fleet.add_node("n3")
    assert list(fleet.children) == ["n1", "n2", "n3", "router", "n1.w1", "n2.w1", "n3.w1", "gateway", "archiver"]
    fleet.remove_node("n2")
    assert list(fleet.children) == ["n1", "n3", "router", "n1.w1", "n3.w1", "gateway", "archiver"]


def test_desired_state_ends_with_node(home: Path) -> None:
    """Its supervisor was killed when the node was out of the description, and its successor when a new one was in."""
    spec = directory.create("c", make_settings(nodes=1, workers=0))
    with_n2 = msgspec.structs.replace(spec, nodes=(*spec.nodes, NodeSpec("n2", 2)))
    ChildProcesses(with_n2, owner=None, commands={}).want_down(["n2"], GONE)
    ChildProcesses(spec, owner=None, commands={})
    fleet = ChildProcesses(with_n2, owner=None, commands={})
    assert fleet.wanted(fleet.children["n2"])


def test_pause_while_stopping(home: Path) -> None:
    fleet = ChildProcesses(directory.create("c", make_settings(nodes=1, workers=0)), owner=None, commands={})
    fleet.want_down(["n1"], GONE)
    fleet.want_paused(["n1"], paused=True)
    fleet.want_up(["n1"])
    assert fleet.wanted(fleet.children["n1"])


def test_create_flag(home: Path) -> None:
    spec = directory.create("c", make_settings(nodes=1, workers=0))
    nodes = (*spec.nodes, NodeSpec("n2", 2, FRESH))
    told = "import sys; sys.exit(5 if '--create' in sys.argv else 6)"
    fleet = ChildProcesses(
        msgspec.structs.replace(spec, created=True, nodes=nodes), owner=None, commands={"replica": ("-c", told)}
    )
    die(fleet, "n1", 10)
    die(fleet, "n2", 10)
    assert [fleet.children[name].exit_text for name in ("n1", "n2")] == ["exit 6", "exit 5"]


@pytest.mark.medium
def test_a_gateway_that_keeps_crashing_is_shown_as_failed(describe, supervise) -> None:
    fleet = supervise(describe(gateway=8080), gateway=("-Sc", "raise SystemExit(3)")).fleet
    die(fleet, "gateway", 0)
    assert fleet.describe_gateway()["state"] == "starting"
    die(fleet, "gateway", 0)
    described = fleet.describe_gateway()
    assert (described["state"], described["error"]) == ("failed", "it has ended soon after its start: exit 3")


@pytest.mark.medium
def test_a_missing_log_directory_is_reported_as_a_failed_start_and_tried_again(supervise) -> None:
    stepped = supervise()
    logs, node = stepped.path / "logs", stepped.fleet.children["n1"]
    away = logs.rename(stepped.path / "away")
    stepped.supervisor.start_due()
    assert node.exit_text.startswith("cannot be started: ")
    away.rename(logs)
    assert [child.name for child in stepped.fleet.start_due(node.restart_at)] == ["n1", "router"]


@pytest.mark.medium
def test_a_process_that_cannot_start_holds_up_no_other(describe, supervise, tmp_path: Path) -> None:
    spec = describe()
    (spec.path / "logs" / "n1.log").mkdir()
    (tmp_path / "python").touch(mode=0o600)
    shop = Deployment(module="shop", directory="/", number=1, python=str(tmp_path / "python"))
    deployments.save(spec.path, [shop, Deployment(module="blog", directory="/", number=2)])
    stepped = supervise(spec)
    stepped.supervisor.start_due()
    assert [child.name for child in stepped.fleet.living()] == ["router", "jobs.2"]
    assert os.strerror(errno.EISDIR) in stepped.fleet.children["n1"].exit_text
    assert os.strerror(errno.EACCES) in stepped.fleet.children["jobs.1"].exit_text
