"""Every kind of task ends correctly and leaves nothing behind while processes are killed, suspended and restarted."""

from __future__ import annotations

import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Final

import psutil

import zcluster
from tests.depth import SEED, deep
from zcluster.admin.cluster import Cluster
from zcluster.tasks.running import read_record

TASKS: Final = deep(10_000)
KILLS: Final = deep(20)
ROUTER_KILLS: Final = deep(2)
STOPS: Final = deep(3)
STOPPED_S: Final = 0.5
ZYGOTE: Final = "zcluster.tasks.worker.zygote"


class Program:
    """One that runs `task_load`, and what it has said so far."""

    def __init__(self, cluster: Cluster, count: int, notes: Path) -> None:
        command = [sys.executable, "-m", "tests.e2e.task_load", str(cluster.directory), str(count), str(notes)]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
        self.percent = 0
        self.lines: Counter[int] = Counter()
        self.errors = ""
        self.progress = threading.Condition()
        self._readers = [threading.Thread(target=read) for read in (self._read, self._read_errors)]
        for reader in self._readers:
            reader.start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for text in self.process.stdout:
            kind, number = text.split()
            if kind == "line":
                self.lines[int(number)] += 1
            else:
                with self.progress:
                    self.percent = int(number)
                    self.progress.notify_all()
        with self.progress:
            self.percent = 100
            self.progress.notify_all()

    def _read_errors(self) -> None:
        assert self.process.stderr is not None
        self.errors = self.process.stderr.read()

    def wait_for(self, percent: int) -> None:
        with self.progress:
            assert self.progress.wait_for(lambda: self.percent >= percent, 45), f"no progress after {self.percent} %"

    def finish(self) -> None:
        """Until it has ended; its errors say what went wrong."""
        code = self.process.wait(120)
        self.close()
        assert code == 0, self.errors

    def close(self) -> None:
        self.process.kill()
        self.process.wait()
        for reader in self._readers:
            reader.join()
        for stream in (self.process.stdout, self.process.stderr):
            assert stream is not None
            stream.close()


def victim(cluster: Cluster, kind: str, choose: random.Random) -> int:
    """Pid of a worker, of the runner in which its tasks run, or of what that was forked from; 0: there is none now."""
    workers = cluster.workers
    if not workers:
        return 0
    worker = choose.choice(workers)
    if kind == "worker":
        return worker.pid
    record = read_record(cluster.spec.path / "run", worker.name, worker.pid)
    if record is None:
        return 0
    found = record.runner()
    record.close()
    if kind == "runner" or not found:
        return found
    with suppress(psutil.Error):
        template = psutil.Process(found).parent()
        wanted = template.parent() if template is not None and kind == "zygote" else template
        if wanted is not None and ZYGOTE in wanted.cmdline():
            return wanted.pid
    return 0


def strike(cluster: Cluster, kind: str, choose: random.Random) -> None:
    if kind == "router":
        for router in cluster.routers:
            router.kill()
        return
    stop = kind.startswith("stop ")
    pid = victim(cluster, kind.removeprefix("stop "), choose)
    with suppress(ProcessLookupError):
        if pid > 1:
            os.kill(pid, signal.SIGSTOP if stop else signal.SIGKILL)
            if stop:
                time.sleep(STOPPED_S)
                os.kill(pid, signal.SIGCONT)


def test_every_task_ends_as_it_should_whatever_is_killed(tmp_path: Path) -> None:
    choose = random.Random(SEED)
    kinds = choose.choices(["worker", "runner", "template", "zygote"], [4, 4, 1, 1], k=KILLS)
    kinds += ["router"] * ROUTER_KILLS
    kinds += choose.choices(["stop worker", "stop runner", "stop template", "stop zygote"], k=STOPS)
    choose.shuffle(kinds)
    with ExitStack() as opened:
        cluster = opened.enter_context(zcluster.LocalCluster(nodes=1, workers=3, attempts_max=8))
        programs = [Program(cluster, TASKS // 2, tmp_path / f"notes{number}") for number in range(2)]
        for program in programs:
            opened.callback(program.close)
        for number, kind in enumerate(kinds):
            programs[0].wait_for(number * 95 // len(kinds))
            strike(cluster, kind, choose)
        for program in programs:
            program.finish()
            assert set(program.lines) == {
                number for number in range(TASKS // 2) if number % 100 == 87 and number % 1000 != 587
            }
