"""zcluster's side of `jobs.py`, with the methods of `peers.queues.PeerQueue`, and the module that it deploys."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

import zcluster
from benchmarks import job_probe
from benchmarks.loads import WORKERS, Commands
from zcluster.system.process import find_processes

BATCH = 500
RUNNER = f"import sys, zcluster; zcluster.connect(sys.argv[1]).jobs.run({__name__!r}).wait()"
PURGE = "import sys, zcluster; j = zcluster.connect(sys.argv[1]).jobs; print(flush=True); print(j.purge('cancelled'))"


@zcluster.job(retries=3)
def probe(path: str, hold: bool = False) -> None:
    job_probe.probe(path, hold)


@zcluster.job
def countdown(left: int) -> None:
    run = zcluster.current_job()
    run.step("count", int, left)
    if left > 1:
        run.restart(left - 1)


class OwnQueue:
    """A cluster with two free workers, and a job runner that the supervisor keeps if `deployed`.

    `flags` are further ones for `zcluster up`.
    """

    def __init__(self, directory: Path, nodes: int, deployed: bool, flags: tuple[str, ...] = ()) -> None:
        self._deployed = deployed
        self._runner: subprocess.Popen[bytes] | None = None
        self.command = Commands(directory)
        self.command("up", "--nodes", str(nodes), "--workers", str(WORKERS if nodes == 1 else 1), *flags)
        self._directory = self.command.cluster_directory
        self.client = zcluster.connect(self._directory)
        self._occupation = None
        if nodes > WORKERS and not deployed:  # each node has a worker, so a task occupies the third
            starts = job_probe.Starts(directory / "home")
            self._occupation = self.client.submit(job_probe.probe, starts.path, True)
            starts.require(1)

    def enqueue(self, path: str, hold: bool = False) -> None:
        self.client.jobs.enqueue(probe, path, hold)

    def fill(self, path: str, count: int, delay: float | None = None) -> None:
        jobs = self.client.jobs.options(delay=delay) if delay else self.client.jobs
        for first in range(0, count, BATCH):
            jobs.enqueue_many(probe, [(path,)] * min(BATCH, count - first))

    def start_workers(self) -> None:
        if self._deployed:
            self.command("jobs", "deploy", __name__)
        else:
            self._runner = subprocess.Popen([sys.executable, "-c", RUNNER, self._directory])

    def drain_waiting(self, path: str, count: int) -> None:
        """Enqueue jobs that overlap, and give them two processes."""
        from benchmarks import job_waiting

        self.client.jobs.enqueue_many(job_waiting.waiting, [(path,)] * count)
        self.command("jobs", "deploy", job_waiting.__name__, "--workers", "default=2")

    @contextmanager
    def purging(self, count: int) -> Iterator[Callable[[], bool]]:
        """Have another program purge the cancelled jobs. Provide a function that says whether it is still at work."""
        with subprocess.Popen([sys.executable, "-c", PURGE, self._directory], stdout=subprocess.PIPE) as purger:
            assert purger.stdout is not None
            purger.stdout.readline()
            yield lambda: purger.poll() is None
            if (purged := int(purger.stdout.read())) != count:
                raise RuntimeError(f"{purged} of {count} jobs were purged")

    def idle_pids(self) -> list[int]:
        assert self._runner is not None
        return [self._runner.pid]

    def kill_everything(self) -> None:
        """Kill the supervisor, the nodes, the workers and the job runner. Stop them first, so that none can react."""
        for number in (signal.SIGSTOP, signal.SIGKILL):
            for pid, _ in find_processes(self._directory):
                with suppress(ProcessLookupError):
                    os.kill(pid, number)
        while any(find_processes(self._directory)):
            time.sleep(0.01)

    def restart(self) -> None:
        self.command("up")

    def close(self) -> None:
        if self._runner is not None:
            self._runner.kill()
            self._runner.wait()
        if self._occupation is not None:
            self._occupation.cancel(running=True)
        self.client.close()
        self.kill_everything()  # a clean stop would wait for the jobs
        self.command("down", "--purge", "--yes")


@contextmanager
def running(directory: Path, nodes: int, *, deployed: bool) -> Iterator[OwnQueue]:
    queue = OwnQueue(directory, nodes, deployed)
    try:
        yield queue
    finally:
        queue.close()
