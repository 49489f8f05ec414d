"""Real programs share two workers: turns, the priorities of jobs, closed clients, and what the monitors show."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from tests.e2e.cli.commands import z, z_json
from tests.e2e.tasks.other_programs import HOLD_WORKERS, other_program
from tests.polling import until
from zcluster.admin import inspect
from zcluster.admin.cluster import Cluster
from zcluster.cli.dashboard.sampler import TaskSampler

NOTES = """
import pathlib, time, zcluster

def note(text: str, gate: str = "") -> None:
    here = pathlib.Path({directory!r})
    with open(here / "order", "a") as file:
        file.write(text + " ")
    while not (here / gate).exists():
        time.sleep(0.01)

@zcluster.job(priority=5)
def urgent(text: str) -> None:
    note(text)
"""


@pytest.fixture(scope="module")
def shared(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with pytest.MonkeyPatch.context() as patch:
        home = tmp_path_factory.mktemp("home")
        patch.setenv("ZCLUSTER_HOME", str(home))
        z("up", "-n", "1", "-w", "2")
        try:
            yield Cluster(home / "default")
        finally:
            z("down", "--purge", "--yes")


@pytest.fixture
def cluster(shared: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Cluster:
    """The idle cluster. The test's directory has the module `notes`."""
    monkeypatch.setenv("ZCLUSTER_HOME", str(shared.directory.parent))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "notes.py").write_text(NOTES.format(directory=str(tmp_path)))
    (tmp_path / "order").touch()
    until(lambda: not inspect.tasks(shared, 0).running)
    return shared


def started(count: int) -> list[str]:
    """Wait until `count` tasks have started, and return their texts in that order."""
    until(lambda: len(Path("order").read_text().split()) >= count)
    return Path("order").read_text().split()


@contextmanager
def batch(cluster: Cluster) -> Iterator[None]:
    """A program that holds both workers, one of them until the file `go` exists, and has three waiting tasks."""
    tasks = [("held", "end"), ("held", "go"), ("a1",), ("a2",), ("a3",)]
    code = f"import notes\nfutures = [client.submit(notes.note, *task) for task in {tasks}]"
    with other_program(cluster, Path("batch.py"), code):
        started(2)
        until(lambda: inspect.tasks(cluster, 0).queued == 3)
        yield
        Path("end").touch()


def order_on_one_worker(cluster: Cluster, count: int) -> list[str]:
    """Free one worker of `batch` once `count` tasks wait, and return the order in which it starts them."""
    until(lambda: inspect.tasks(cluster, 0).queued == count)
    Path("go").touch()
    return started(2 + count)[2:]


def order_of_two_programs(cluster: Cluster) -> list[str]:
    code = "import notes\nfutures = [client.submit(notes.note, text) for text in ('b1', 'b2')]"
    with batch(cluster), other_program(cluster, Path("second.py"), code):
        return order_on_one_worker(cluster, 5)


def test_free_worker_goes_to_the_program_that_has_none(cluster: Cluster) -> None:
    assert order_of_two_programs(cluster) == ["b1", "b2", "a1", "a2", "a3"]


def test_setting_keeps_the_order_of_arrival(cluster: Cluster) -> None:
    z("config", "set", "queue_order", "arrival")
    try:
        assert order_of_two_programs(cluster) == ["a1", "a2", "a3", "b1", "b2"]
        assert z_json("tasks")["queue_order"] == "arrival"
    finally:
        z("config", "set", "queue_order", "turns")


@pytest.mark.deep(keep=["loan", "map"])
@pytest.mark.parametrize(
    "work",
    [
        "held = client.submit(time.sleep, 3600)\n    while True: client.submit(abs, 1).result()",
        "list(client.map(time.sleep, [0.01] * 100_000))",
        "client.gather([client.submit(time.sleep, 0) for _ in range(50)]); "
        "client.gather([client.submit(time.sleep, 0.1) for _ in range(3000)])",
    ],
    ids=["loan", "map", "batches"],
)
def test_tasks_run_beside_a_program_that_needs_minutes(cluster: Cluster, work: str) -> None:
    code = f"def work():\n    {work}\nthreading.Thread(target=work, daemon=True).start()"
    before = inspect.tasks(cluster, 0).done_total
    with other_program(cluster, Path("busy.py"), code), cluster.connect() as client:
        until(lambda: inspect.tasks(cluster, 0).done_total > before + 52)
        assert [client.submit(abs, -number).result(60) for number in range(3)] == [0, 1, 2]


@pytest.mark.deep(keep=["deployed"])
@pytest.mark.parametrize("runner", ["deployed", "in_a_program"])
def test_priority_of_a_job_counts_among_tasks(cluster: Cluster, runner: str) -> None:
    with ExitStack() as stack:
        if runner == "deployed":
            z("deploy", "notes")
            stack.callback(z, "undeploy", "notes")
        else:
            stack.enter_context(other_program(cluster, Path("runner.py"), "runner = client.jobs.run('notes')"))
        client = stack.enter_context(cluster.connect())
        stack.enter_context(batch(cluster))
        code = "import notes\nfuture = client.options(priority=4).submit(notes.note, 'task')"
        stack.enter_context(other_program(cluster, Path("second.py"), code))
        low = client.jobs.options(priority=-1).enqueue("notes:urgent", "low")
        high = client.jobs.enqueue("notes:urgent", "high")
        assert order_on_one_worker(cluster, 6) == ["high", "task", "low", "a1", "a2", "a3"]  # "low" takes its turn
        assert low.result(60) is high.result(60) is None


def test_closed_client_frees_its_worker_and_spares_the_other_client(cluster: Cluster) -> None:
    code = """
import notes, pathlib
second = zcluster.connect()
dropped = client.submit(notes.note, "dropped", "never")
running = second.submit(notes.note, "running", "go", rerun=False)
while len(pathlib.Path("order").read_text().split()) < 2:
    time.sleep(0.01)
unstarted = client.submit(notes.note, "unstarted")
queued = [second.submit(notes.note, "once", rerun=False), second.submit(notes.note, "queued")]
client.close()
[future.result(60) for future in queued]
pathlib.Path("go").touch()
running.result(60)
"""
    with other_program(cluster, Path("two.py"), code):
        assert sorted(started(4)) == ["dropped", "once", "queued", "running"]


def test_closed_client_releases_its_file_lock_in_a_shared_runner(cluster: Cluster) -> None:
    code = """
import fcntl, notes, os, pathlib, signal
def hold():
    fcntl.flock(os.open("order", os.O_RDONLY), fcntl.LOCK_EX)
    notes.note("locked", "never")
def wait_for_starts(count):
    while len(pathlib.Path("order").read_text().split()) < count:
        time.sleep(0.01)
on_each_worker = [client.submit(notes.note, "used", "go") for _ in range(2)]
wait_for_starts(2)
pathlib.Path("go").touch()
client.gather(on_each_worker)
with zcluster.connect() as second:
    held = second.submit(hold)
    wait_for_starts(3)
signal.alarm(60)
fcntl.flock(os.open("order", os.O_RDONLY), fcntl.LOCK_EX)
"""
    with other_program(cluster, Path("locking.py"), code):
        assert started(3) == ["used", "used", "locked"]


def test_task_of_submit_outlives_the_timeout(cluster: Cluster) -> None:
    z("submit", "notes:note", "warm")
    z("submit", "notes:note", "kept", "go", "--timeout", "2s", code=7)
    assert started(2) == ["warm", "kept"]
    (kept,) = inspect.tasks(cluster, 1).tasks.values()
    with cluster.connect() as other, cluster.connect() as client:
        other.submit(abs, 1).result(60)
        until(client.submit(time.sleep, 3600).running)
        client.close()
        other.submit(abs, 1).result(60)  # so a task that lost its client later has been ended
        assert kept.id in [task.id for task in inspect.tasks(cluster, 1).tasks.values()]
    Path("go").touch()


def test_monitors_show_a_program_and_no_death_at_its_end(cluster: Cluster) -> None:
    dashboard = TaskSampler(cluster.directory)
    with other_program(cluster, Path("re\x1b[2Jport.py"), HOLD_WORKERS) as pid:
        name = rf"re\x1b[2Jport.py ({pid})"
        until(lambda: dashboard.sample(0).get("programs") == [[name, 3, 2]])
        found = z_json("top")
        assert (found["programs"], found["queue_order"]) == ([{"pid": pid, "waiting": 3, "running": 2}], "turns")
        assert sum(found["worker_shares"].values()) == pytest.approx(1, abs=0.001)
        lines = z("top").stdout.splitlines()
        assert {"Policy: auto · programs take turns", f"3        2        {name}"} <= set(lines)
        before = dashboard.sample(0)
    until(lambda: len(dashboard.sample(before["next"])["bars"]) == 2)
    after = dashboard.sample(before["next"])
    assert [bar[3] for bar in after["bars"]] == ["cancelled"] * 2
    assert (after["programs"], after["failures"]) == ([], before["failures"])
    assert not any(function["failed"] for function in after["functions"])
