"""When memory or processes run out, users' code fails before the store does, and only as far as it must."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.polling import until
from tests.skips import linux_only
from zcluster.host.platform import cgroups
from zcluster.system.thread_room import threads_needed

SCORE = Path("/proc/self/oom_score_adj")
MODULE = """
import pathlib, zcluster

def score():
    return int(pathlib.Path("/proc/self/oom_score_adj").read_text())

AT_IMPORT = score()

@zcluster.job(overlap=2)
def scores() -> list[int]:
    return [AT_IMPORT, score()]
"""
LIMIT = """
import errno, os, threading

def limited(call, marker, error):
    def checked(*arguments):
        if os.path.exists(os.path.join(os.path.dirname(__file__), marker(*arguments))):
            raise error
        return call(*arguments)
    return checked

os.fork = limited(os.fork, lambda: "no-forks", BlockingIOError(errno.EAGAIN, "refused"))
threading.Thread.start = limited(threading.Thread.start, lambda one: one.name, RuntimeError("can't start new thread"))
"""
"""Forks fail while the file no-forks exists, and a thread fails while a file has its name."""
JOBS = """
import zcluster, zcluster.jobs.execute

@zcluster.job(rerun=False)
def plain() -> int:
    return zcluster.current_job().attempt

@zcluster.job(rerun=False, overlap=2)
def overlapping() -> int:
    return zcluster.current_job().attempt

zcluster.jobs.execute.UNSTARTABLE_PAUSE = 100_000_000
"""


class Reader:
    def score(self) -> int:
        return int(SCORE.read_text())


@linux_only("the OOM killer")
@pytest.mark.medium
@pytest.mark.parametrize("is_grouped", [False, True])
def test_score_is_left_alone_where_the_whole_container_is_killed(tmp_path: Path, is_grouped: bool) -> None:
    (tmp_path / "cgroup").write_text("0::/pod/container\n")
    (tmp_path / "mountinfo").write_text(f"30 25 0:26 / {tmp_path} rw - cgroup2 cgroup2 rw\n")
    (tmp_path / "pod" / "container").mkdir(parents=True)
    (tmp_path / "pod" / "container" / "memory.oom.group").write_text(f"{is_grouped:d}\n")
    program = (
        "import pathlib, sys; from zcluster.host.platform import cgroups, raise_oom_score;"
        f"cgroups.SELF = pathlib.Path(sys.argv[1]); raise_oom_score(1000); print(open('{SCORE}').read())"
    )
    score = int(subprocess.check_output([sys.executable, "-c", program, tmp_path]))
    assert score == (Reader().score() if is_grouped else 1000)


@linux_only("the OOM killer")
def test_only_users_code_is_offered_to_the_oom_killer(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    own = Reader().score()
    half, whole = (own, own) if cgroups.is_killed_as_group(cgroups.SELF) else (max(own, 500), 1000)
    (tmp_path / "scored.py").write_text(MODULE)
    monkeypatch.chdir(tmp_path)
    with zcluster.LocalCluster(nodes=1) as cluster, cluster.connect() as client:
        z("-c", str(cluster.directory), "deploy", "scored")
        assert client.jobs.enqueue("scored:scores").result(timeout=30) == [half, whole]
        assert int(client.submit(SCORE.read_text).result(30)) == whole
        assert client.actor(Reader).score().result(30) == whole
        for name in ("n1", "n1.w1", "router"):
            assert int(Path(f"/proc/{cluster.identity(name).pid}/oom_score_adj").read_text()) == own
    with zcluster.Executor(1) as executor:
        assert int(executor.submit(SCORE.read_text).result(30)) == own
    assert Reader().score() == own


@pytest.fixture
def limits(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The directory for the files of LIMIT, which new clusters obey. Root is exempt from the real limit."""
    (tmp_path / "sitecustomize.py").write_text(LIMIT)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def test_work_that_cannot_start_names_the_limit_and_uses_no_attempt(limits: Path) -> None:
    (limits / "limited.py").write_text(JOBS)
    with zcluster.LocalCluster(nodes=1, workers=2, attempts_max=1) as cluster, cluster.connect() as client:
        z("-c", str(cluster.directory), "deploy", "limited")
        (limits / "no-forks").touch()
        jobs = [client.jobs.enqueue(f"limited:{name}") for name in ("plain", "overlapping")]
        task = client.submit(abs, -1)
        mapped = client.map(abs, range(6), chunksize=3)
        with pytest.raises(zcluster.errors.ActorDied, match="ulimit -u"):
            client.actor(dict).copy().result(60)
        with pytest.raises(zcluster.errors.WorkerDied, match="ulimit -u"):
            list(mapped)
        assert "ulimit -u" in str(task.exception(60))
        until(lambda: all("ulimit -u" in str(job.info().error) for job in jobs))

        task = client.submit(abs, -1, rerun=False)
        (limits / "no-forks").unlink()
        assert task.result(60) == 1
        assert [job.result(timeout=60) for job in jobs] == [1, 1]
        assert client.actor(dict).copy().result(60) == {}


def test_overlapping_job_waits_for_each_of_its_threads(limits: Path) -> None:
    (limits / "limited.py").write_text(JOBS)
    threads = [limits / name for name in ("zcluster-jobs-processes", "zcluster-jobs-reader", "zcluster-job_0")]
    with zcluster.LocalCluster(nodes=1, attempts_max=1) as cluster, cluster.connect() as client:
        z("-c", str(cluster.directory), "deploy", "limited")
        for thread in threads:
            thread.touch()
        for thread in threads:
            job = client.jobs.enqueue("limited:overlapping")
            until(lambda job=job: "ulimit -u" in str(job.info().error))
            until(job.cancel)  # between two tries; it would keep the next job from being tried
            thread.unlink()
        assert client.jobs.enqueue("limited:overlapping").result(timeout=60) == 1


@linux_only("the count of threads")
def test_the_check_before_a_start_knows_the_threads_of_a_cluster() -> None:
    with zcluster.LocalCluster(nodes=1, transport="tcp") as cluster:
        names = ("supervisor", "n1", "n1.w1", "router")
        processes = [psutil.Process(cluster.identity(name).pid) for name in names]
        needed = threads_needed(cluster.spec.settings, is_owned=True) - 1  # the guardian is in this process
        until(lambda: sum(process.num_threads() for process in processes) == needed)


def test_node_survives_a_checkpoint_without_a_thread(limits: Path) -> None:
    (limits / "zcluster-checkpoint").touch()
    with zcluster.LocalCluster(nodes=1, workers=0, checkpoint_bytes=4096) as cluster, cluster.connect() as client:
        node = cluster.identity("n1")
        client.kv.put("large", bytes(10_000))
        until(lambda: "checkpoint_failed" in (cluster.directory / "logs" / "events.jsonl").read_text())
        client.kv.put("later", b"")
        assert cluster.identity("n1") == node
