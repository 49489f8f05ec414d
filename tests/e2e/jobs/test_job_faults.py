"""Jobs while their processes, job runners and nodes are killed or paused. Job runners are processes here."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from functools import partial
from pathlib import Path

import pytest

import zcluster
from tests.depth import SEED
from tests.e2e.cli.commands import z
from tests.e2e.jobs import shop
from tests.e2e.jobs.shop import notes
from tests.polling import Polling, until
from zcluster.admin.cluster import ProcessHandle
from zcluster.host import platform
from zcluster.jobs.model.records import JOB, QueueKeys
from zcluster.system.process import find_processes
from zcluster.tasks.running import read_record

ROOT = Path(__file__).parents[3]
WAIT_S = 120
WATCHED = "tests.e2e.jobs.watched"
RUNNER = """
import sys, zcluster
zcluster.connect(sys.argv[1]).jobs.run(sys.argv[3], lease=float(sys.argv[2])).wait()
"""


class Runners:
    """The job runner processes of one test. Their lease is long by default, so only proof can replace them."""

    def __init__(self, directory: Path, module: str = shop.__name__) -> None:
        self._directory = directory
        self._module = module
        self._processes: list[subprocess.Popen[bytes]] = []

    def start(self, lease_s: float = 600) -> subprocess.Popen[bytes]:
        command = [sys.executable, "-c", RUNNER, str(self._directory), str(lease_s), self._module]
        self._processes.append(subprocess.Popen(command, cwd=ROOT))
        return self._processes[-1]

    def kill(self) -> None:
        while self._processes:
            process = self._processes.pop()
            assert process.poll() in (None, -signal.SIGKILL), "a job runner has ended by itself"
            process.kill()
            process.wait()


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=3, workers=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        client.kv.delete_prefix("zcluster/job")
        yield client


@pytest.fixture
def runners(cluster: zcluster.LocalCluster, client: zcluster.Client) -> Iterator[Runners]:
    runners = Runners(cluster.directory)
    yield runners
    runners.kill()


def has_exited(pid: int) -> bool:
    """An exiting process loses its command line before its locks."""
    return not platform.command_line(pid)


def wait_for_note(place: Path, text: str) -> None:
    until(lambda: text in notes(place), WAIT_S)


@pytest.mark.medium
def test_a_job_runs_again_after_its_process_its_worker_and_its_job_runner(cluster, client, runners, tmp_path) -> None:
    """The job holds a key throughout, and newer jobs replace each other behind it."""
    first = runners.start()
    job = client.jobs.options(key="k").enqueue(shop.hold, tmp_path, "first", "k")
    wait_for_note(tmp_path, "first 1")
    replacing = client.jobs.options(key="k", replace=True)
    replaced, last = replacing.enqueue(shop.hold, tmp_path, "a", "k"), replacing.enqueue(shop.hold, tmp_path, "b", "k")
    runners.start()

    os.kill(int((tmp_path / "first.pid").read_text()), signal.SIGKILL)
    wait_for_note(tmp_path, "first 2")
    cluster.kill(",".join(worker.name for worker in cluster.workers))  # at once, so that the job moves to none of them
    until(lambda: len(notes(tmp_path)) >= 3 and notes(tmp_path)[-1] == f"first {job.info().attempt}")
    until(lambda: len(client.jobs.queues()[0].runners) == 2, WAIT_S)
    attempt, orphan = job.info().attempt, int((tmp_path / "first.pid").read_text())
    first.kill()
    until(lambda: job.info().attempt > attempt, WAIT_S)
    assert has_exited(orphan)
    wait_for_note(tmp_path, f"first {attempt + 1}")

    (tmp_path / "go").touch()
    assert (job.result(WAIT_S), last.result(WAIT_S), replaced.info().state) == (attempt + 1, 1, "cancelled")
    assert [note for note in notes(tmp_path) if not note.startswith("first")] == ["b 1"]


@pytest.mark.medium
def test_a_job_without_rerun_starts_at_most_once(client: zcluster.Client, tmp_path: Path) -> None:
    with client.jobs.run(shop):
        killed = client.jobs.enqueue(shop.once, tmp_path)
        until(lambda: notes(tmp_path))
        os.kill(int(notes(tmp_path)[0]), signal.SIGKILL)
        assert "rerun=False" in killed.wait(WAIT_S).error
        stopped, other = client.jobs.enqueue(shop.once, tmp_path), client.jobs.enqueue(shop.hold, tmp_path)
        until(lambda: len(notes(tmp_path)) == 3)
    assert (stopped.info().state, other.info().state) == ("waiting", "waiting")
    (tmp_path / "go").touch()
    with client.jobs.run(shop):
        assert ("rerun=False" in stopped.wait(WAIT_S).error, other.result(WAIT_S)) == (True, 2)
        assert len(notes(tmp_path)) == 4
        assert killed.retry()
        assert killed.result(WAIT_S) is None


def test_the_lease_follows_the_setting_unless_a_program_overrides_it(tmp_path: Path) -> None:
    (tmp_path / "leased.py").write_text("import zcluster\n@zcluster.job(queue='deployed')\ndef work(): ...\n")

    def lease_s(queue: str) -> float:
        left = [client.kv.ttl(key) or 0 for key in client.kv.list(QueueKeys(queue).runners)]
        return round(max(left, default=0), -3)

    with zcluster.LocalCluster(nodes=1, workers=1, job_lease_seconds=1000) as cluster, cluster.connect() as client:
        with client.jobs.run(shop):
            until(lambda: lease_s("default") == 1000)
        with client.jobs.run(shop, lease=2000):
            until(lambda: lease_s("default") == 2000)
        z("-c", str(cluster.directory), "deploy", "leased", cwd=tmp_path)
        until(lambda: lease_s("deployed") == 1000)
        z("-c", str(cluster.directory), "config", "set", "job_lease_seconds", "3000")
        until(lambda: lease_s("deployed") == 3000)


def test_a_job_that_holds_the_interpreter_for_many_leases_runs_once(client, tmp_path: Path) -> None:
    with client.jobs.run(shop, lease=0.4):
        assert client.jobs.enqueue(shop.hog, tmp_path, 2).wait(WAIT_S).attempt == 1
    assert notes(tmp_path) == ["hog"]


@pytest.mark.medium
def test_the_steps_of_a_paused_job_runners_run_are_refused(client, runners: Runners, tmp_path: Path) -> None:
    paused = runners.start(lease_s=1)
    job = client.jobs.enqueue(shop.fenced, tmp_path)
    wait_for_note(tmp_path, "begun 1")
    paused.send_signal(signal.SIGSTOP)
    with client.jobs.run(shop):
        wait_for_note(tmp_path, "begun 2")
        (tmp_path / "go 1").touch()
        until(lambda: "refused 1" in notes(tmp_path) or job.info().steps, WAIT_S)
        assert job.info().steps == []
        paused.send_signal(signal.SIGCONT)
        (tmp_path / "go 2").touch()
        assert job.result(WAIT_S) == 2
    assert client.jobs.enqueue(shop.echo, "resumed").result(WAIT_S) == "resumed"


@pytest.mark.deep(keep=["2"])
@pytest.mark.parametrize("seconds", [2, 60])
def test_work_goes_on_after_a_time_without_a_majority(cluster, client, runners, tmp_path: Path, seconds: int) -> None:
    runners.start(lease_s=1 if seconds < 10 else 10)
    stepping, ending = client.jobs.enqueue(shop.fenced, tmp_path), client.jobs.enqueue(shop.hold, tmp_path)
    until(lambda: len(notes(tmp_path)) == 2, WAIT_S)
    replicas = [node.pid for node in list(cluster.nodes.values())[:2]]
    try:
        for pid in replicas:
            os.kill(pid, signal.SIGSTOP)
        for name in ("go", "go 1"):
            (tmp_path / name).touch()
        time.sleep(seconds)
    finally:
        for pid in replicas:
            os.kill(pid, signal.SIGCONT)
    assert (stepping.result(WAIT_S), ending.result(WAIT_S), len(notes(tmp_path))) == (1, 1, 2)
    assert client.jobs.enqueue(shop.echo, "on").result(WAIT_S) == "on"


def test_a_draining_job_runner_finishes_its_jobs_while_the_next_one_starts_others(client, tmp_path: Path) -> None:
    with client.jobs.run(shop) as old:
        long = client.jobs.enqueue(shop.hold, tmp_path)
        wait_for_note(tmp_path, "hold 1")
        with client.jobs.run(shop):
            old.drain()
            assert client.jobs.enqueue(shop.echo, 1).result(WAIT_S) == 1
            assert (long.info().runner, old.wait(0)) == (old.id, False)
            (tmp_path / "go").touch()
            assert (long.result(WAIT_S), old.wait(WAIT_S)) == (1, True)


def test_limits_hold_across_a_restart_and_hold_up_no_other_function(tmp_path: Path) -> None:
    with zcluster.LocalCluster(nodes=1, workers=8) as cluster, cluster.connect() as client:
        runners = Runners(cluster.directory)
        try:
            jobs = client.jobs.enqueue_many(shop.limited, [(tmp_path,)] * 6)
            jobs += client.jobs.enqueue_many(shop.rated, [(tmp_path,)] * 25)
            runners.start()
            assert client.jobs.enqueue(shop.echo, 1).result(WAIT_S) == 1
            until(lambda: notes(tmp_path).count("limited") == 2 and len(notes(tmp_path)) >= 10, WAIT_S)
            runners.kill()
            runners.start()
            until(lambda: notes(tmp_path).count("limited") >= 4, WAIT_S)
            (tmp_path / "go").touch()
            assert {job.wait(WAIT_S).state for job in jobs} == {"done"}
        finally:
            runners.kill()
    assert "overlap limited" not in notes(tmp_path)
    starts = sorted(float(note.split()[1]) for note in notes(tmp_path) if note.startswith("rated"))
    # A job reads the clock a moment after its start, and an overloaded machine stretches that moment.
    assert min(later - earlier for earlier, later in zip(starts, starts[10:], strict=False)) > 0.9


@pytest.mark.medium(guide="jobs.md")
def test_hooks_hear_of_every_kind_of_final_failure(cluster: zcluster.LocalCluster, client: zcluster.Client) -> None:
    for how in ("abort", "listed", "unlisted", "die"):
        client.jobs.options(id=how).enqueue(f"{WATCHED}:fail", how, bytes(5000))
    client.jobs.options(id="hang").enqueue(f"{WATCHED}:hang")
    runners = Runners(cluster.directory, WATCHED)
    try:
        runners.start()
        until(lambda: client.kv.count("hooked/") == client.kv.count("stumbled/") == 5, WAIT_S)
        until(lambda: [job.id for job in client.jobs.list()] == ["hang"], WAIT_S)  # the others have keep_failed=0
    finally:
        runners.kill()
    assert client.kv.list("hooked/") == {
        "hooked/abort": b"failed 1 2 zcluster.jobs.retries.Abort True",
        "hooked/listed": b"failed 3 2 builtins.OSError True",
        "hooked/unlisted": b"failed 1 2 builtins.ValueError True",
        "hooked/die": b"failed 3 2 zcluster.errors.WorkerDied False",
        "hooked/hang": b"failed 1 0 zcluster.errors.TaskTimeout True",
    }


def test_a_job_behind_other_work_is_waiting(client: zcluster.Client, tmp_path: Path) -> None:
    """Plain tasks occupy the workers, so the job runner claims jobs that cannot begin."""

    def enqueue(name: str, priority: int) -> zcluster.Job[None]:
        job = client.jobs.options(priority=priority).enqueue(shop.mark, tmp_path, name)
        key = QueueKeys("default").jobs + job.id
        until(lambda: JOB.read(key, client.kv.get(key)).parked, WAIT_S)
        return job

    busy = [client.submit(shop.wait_for_file, tmp_path, name) for name in ("go", "later", "later")]
    with client.jobs.run(shop.mark):
        until(lambda: all(task.running() for task in busy), WAIT_S)
        cancelled, bulk = enqueue("cancelled", 0), enqueue("bulk", 0)
        assert (cancelled.info().state, cancelled.cancel()) == ("waiting", True)
        urgent = enqueue("urgent", 1)
        until(lambda: JOB.read("", client.kv.get(QueueKeys("default").jobs + bulk.id)).serial >= 5, WAIT_S)  # reclaimed
        (tmp_path / "go").touch()
        assert [job.wait(WAIT_S).attempt for job in (urgent, bulk)] == [1, 1]
        (tmp_path / "later").touch()
    assert notes(tmp_path) == ["urgent", "bulk"]


def test_history_gives_way_to_new_jobs_and_failed_ones_do_not(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("zcluster.jobs.runner.sweeper.SPARED", 0)
    monkeypatch.setattr("zcluster.jobs.calls.quota.GAUGE_S", 0.05)
    page = bytes(100_000)
    with zcluster.LocalCluster(nodes=1, workers=1, quota_bytes=1 << 20) as cluster, cluster.connect() as client:
        for number in range(25):  # without a job runner
            client.jobs.options(id=f"j{number:02}").enqueue(shop.echo, page).cancel()
        assert [job.id for job in client.jobs.list()] == [f"j{number}" for number in range(15, 25)]
        assert client.kv.get(QueueKeys("default").gave_way) is not None
        with client.jobs.run(shop.echo):
            until(lambda: client.jobs.list()[0].id != "j15", WAIT_S)
            assert client.jobs.list()[-1].id == "j24"
            with pytest.raises(zcluster.LimitReached, match="jobs purge failed"):
                for _ in range(25):
                    client.jobs.enqueue(f"{shop.__name__}:echo", page, "too many").wait(WAIT_S)
        assert {info.state for info in client.jobs.describe()} == {"failed"}


def test_a_job_runner_is_refused_without_workers() -> None:
    cluster = zcluster.LocalCluster(nodes=1, workers=0)
    with cluster, cluster.connect() as client, pytest.raises(zcluster.Conflict, match="no workers"):
        client.jobs.run(shop.echo)


def test_a_full_store_refuses_new_jobs_and_runs_the_stored_ones(tmp_path: Path) -> None:
    cluster = zcluster.LocalCluster(nodes=1, workers=1, quota_bytes=1 << 20)
    with cluster, cluster.connect() as client, client.jobs.run(shop.echo, shop.hoard) as runner:
        client.kv.put("filler", bytes(600_000))
        hoarding = client.jobs.enqueue(shop.hoard, 600_000, tmp_path)
        until(lambda: len(shop.notes(tmp_path)) > 1 or hoarding.info().ended_at)
        client.kv.delete("filler")
        assert (hoarding.wait(WAIT_S).state, hoarding.info().attempt) == ("done", 1)
        client.kv.delete("hoard")

        jobs = client.jobs.options(delay=3600)
        with pytest.raises(zcluster.LimitReached, match=r"the first [\d,]+ of 2,000 jobs were enqueued") as caught:
            jobs.enqueue_many("elsewhere:filler", [(bytes(900),)] * 2000)
        stored = len(client.jobs.list("waiting"))
        assert f"first {stored:,} of" in str(caught.value)
        client.kv.put("filler", bytes(300_000))  # leaves room for about 300 jobs
        enqueued = []
        with pytest.raises(zcluster.LimitReached, match="quota"):
            while True:
                enqueued.append(jobs.enqueue(shop.echo, len(enqueued)))
        runner.skip_delays()
        assert [job.result(WAIT_S) for job in enqueued] == list(range(len(enqueued)))


def test_a_refused_transaction_fails_its_job_and_names_the_limit(tmp_path: Path) -> None:
    cluster = zcluster.LocalCluster(nodes=1, workers=1, quota_bytes=1 << 20, ttl_keys_max=1)
    with cluster, cluster.connect() as client, client.jobs.run(shop.hoard_once, shop.open_session):
        client.kv.put("filler", bytes(600_000), ttl=600)
        with pytest.raises(zcluster.JobFailed, match="the store is full"):
            client.jobs.enqueue(shop.hoard_once, 600_000, tmp_path).result(WAIT_S)
        with pytest.raises(zcluster.JobFailed, match="config set ttl_keys_max"):
            client.jobs.enqueue(shop.open_session, tmp_path).result(WAIT_S)
    assert notes(tmp_path) == ["hoard once", "session"]


def kill_task_runner(directory: Path, worker: ProcessHandle) -> None:
    record = read_record(directory / "run", worker.name, worker.pid)
    if record is not None:
        with closing(record), suppress(ProcessLookupError):
            if pid := record.runner():
                os.kill(pid, signal.SIGKILL)


def counted(client: zcluster.Client) -> int:
    return int(client.kv.get("total", timeout=WAIT_S) or 0)


def kill_everything(directory: Path) -> None:
    for number in (signal.SIGSTOP, signal.SIGKILL):  # stop them first, so that none can react
        for pid, _ in find_processes(directory):
            with suppress(ProcessLookupError):
                os.kill(pid, number)


def enqueue_mixture(client: zcluster.Client, place: Path, count: int) -> None:
    """Enqueue plain, overlapping and failing jobs in turn, and store a schedule."""
    for first in range(0, count, 20):
        plain, overlapping = range(first, first + 10), range(first + 10, first + 20)
        client.jobs.enqueue_many(shop.count, [(place, number, 10 / count) for number in plain])
        client.jobs.options(id=f"fail {first}").enqueue(f"{WATCHED}:fail", "abort")
        client.jobs.enqueue_many(f"{WATCHED}:count_overlapping", [(str(place), one, 80 / count) for one in overlapping])
    client.jobs.options(priority=1).schedule("tick", f"{WATCHED}:tick", str(place), every=0.2)


def check_mixture(client: zcluster.Client, count: int) -> None:
    until(lambda: counted(client) >= count, 10 * WAIT_S)
    ticks = client.kv.count("ticked/")
    until(lambda: client.kv.count("ticked/") > ticks, WAIT_S)  # the schedule has survived
    assert client.jobs.unschedule("tick")
    until(lambda: {info.state for info in client.jobs.describe()} == {"done"}, WAIT_S)
    infos = client.jobs.describe()
    assert sorted(info.result for info in infos if ":count" in info.function) == list(range(count))
    assert list(client.kv.list("counted/").values()) == [b"1"] * count
    assert client.kv.list("ticked/") == {f"ticked/{info.id}": b"1" for info in infos if ":tick" in info.function}
    assert client.kv.count("hooked/") == client.kv.count("stumbled/") == count // 20


@pytest.mark.deep(keep=["400"])
@pytest.mark.parametrize("count", [400, 10_000])
def test_no_job_is_lost_or_overlaps_under_random_kills(tmp_path: Path, count: int) -> None:
    chooser, directory = random.Random(SEED), tmp_path / "data"
    faults = ["process", "shared process", "worker", "job runner", "leader", "router", "everything"]
    faults *= 1 if count < 1000 else 2
    chooser.shuffle(faults)
    start = partial(zcluster.LocalCluster, workers=1 if count < 1000 else 4, data_dir=directory, attempts_max=20)
    cluster, runners = start(), Runners(directory, WATCHED)
    client = cluster.connect()
    try:
        enqueue_mixture(client, tmp_path, count)
        runners.start()
        for number, fault in enumerate(faults, 1):
            goal = max(counted(client) + 1, number * count // (len(faults) + 3))
            polling = Polling(WAIT_S)
            while counted(client) < min(goal, count):
                polling.pause(f"no progress before the kill of the {fault}")
            if fault == "everything":
                kill_everything(directory)
                runners.kill()
                client.close()
                cluster.close()
                cluster = start()
                client = cluster.connect()
                runners.start()
            elif fault == "job runner":
                runners.kill()
                runners.start()
            elif fault == "leader":
                cluster.start(*cluster.kill("leader"))
            elif fault == "shared process":
                (tmp_path / "kill").touch()  # the next overlapping job kills its process
            elif fault == "process":
                kill_task_runner(directory, chooser.choice(cluster.workers))
            else:
                process = chooser.choice(cluster.workers if fault == "worker" else cluster.routers)
                os.kill(process.pid, signal.SIGKILL)
        check_mixture(client, count)
        assert notes(tmp_path) == []
    finally:
        runners.kill()
        client.close()
        cluster.close()
