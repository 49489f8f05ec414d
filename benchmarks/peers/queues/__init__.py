"""Job queues for Python: huey on SQLite, Celery on Redis and procrastinate on PostgreSQL.

All sync every write and have two worker processes.
Each has the settings that make it safest (retries, late acknowledgement), and otherwise its defaults.
`python -m benchmarks.peers.queues NAME ADDRESS` runs the workers.
"""

from __future__ import annotations

import multiprocessing
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import psutil

from benchmarks.job_probe import probe
from benchmarks.loads import WORKERS
from benchmarks.peers import postgresql, redis

PROCRASTINATE_CONCURRENCY = 8


class Application(NamedTuple):
    enqueue: Callable[..., object]
    work: Callable[[], object]


def huey_application(database: str) -> Application:
    from huey import SqliteHuey

    application = SqliteHuey(filename=database, fsync=True, timeout=60)
    task = application.task(retries=3)(probe)
    return Application(task, lambda: application.create_consumer(workers=WORKERS, worker_type="process").run())


def celery_application(socket: str, solo: bool = False) -> Application:
    """With `solo`, each worker fetches its own jobs. That is faster, but nothing replaces a worker that dies."""
    from celery import Celery

    application = Celery(broker=f"redis+socket://{socket}")
    application.conf.update(task_acks_late=True, task_reject_on_worker_lost=True, task_ignore_result=True)
    task = application.task(probe, shared=False)
    command = ["--quiet", "worker", "--loglevel=error"]

    def work_in_pool() -> None:
        application.worker_main([*command, f"--concurrency={WORKERS}"])

    def work_solo() -> None:
        fork = multiprocessing.get_context("fork")
        for number in range(WORKERS):
            arguments = [*command, "--pool=solo", "--prefetch-multiplier=64", f"--hostname=worker{number}"]
            fork.Process(target=application.worker_main, args=[arguments]).start()

    return Application(task.delay, work_solo if solo else work_in_pool)


def procrastinate_application(url: str) -> Application:
    """The task is async, so it needs no thread. A worker runs several at once, so that their commits overlap."""
    import procrastinate
    import psycopg

    application = procrastinate.App(connector=procrastinate.PsycopgConnector(conninfo=url))

    @application.task(name="probe", retry=3)
    async def task(path: str, hold: bool) -> None:
        probe(path, hold)

    def enqueue(path: str, hold: bool = False) -> None:
        application.open()  # connects only at the first call
        task.defer(path=path, hold=hold)

    def work() -> None:
        with psycopg.connect(url, autocommit=True) as connection:
            connection.execute("analyze")  # as autovacuum would after a minute
        fork = multiprocessing.get_context("fork")
        for _ in range(WORKERS):
            fork.Process(target=application.run_worker, kwargs={"concurrency": PROCRASTINATE_CONCURRENCY}).start()

    return Application(enqueue, work)


APPLICATIONS = {
    "huey": huey_application,
    "Celery": celery_application,
    "Celery-solo": partial(celery_application, solo=True),
    "procrastinate": procrastinate_application,
}


class PeerQueue:
    """A queue and its worker processes."""

    def __init__(self, name: str, address: str, directory: Path) -> None:
        self.enqueue = APPLICATIONS[name](address).enqueue
        self._command = [sys.executable, "-m", __name__, name, address]
        self._log = directory / "workers.log"
        self._workers: subprocess.Popen[bytes] | None = None

    def fill(self, path: str, count: int) -> None:
        for _ in range(count):
            self.enqueue(path)

    def start_workers(self) -> None:
        with self._log.open("ab") as log:
            self._workers = subprocess.Popen(self._command, stdout=log, stderr=log, process_group=0)

    def idle_pids(self) -> list[int]:
        assert self._workers is not None
        return [self._workers.pid, *(child.pid for child in psutil.Process(self._workers.pid).children())]

    def kill_everything(self) -> None:
        """Kill the workers. Redis is spared, which can only help Celery."""
        if self._workers is not None:
            with suppress(ProcessLookupError):
                os.killpg(self._workers.pid, signal.SIGKILL)
            self._workers.wait()
            self._workers = None
            time.sleep(0.2)  # until Redis has noticed, or it hands a job to a dead worker

    def restart(self) -> None:
        self.start_workers()


@contextmanager
def running(name: str, directory: Path) -> Iterator[PeerQueue]:
    """Provide an empty queue whose workers have not been started."""
    with _storage(name, directory) as address:
        queue = PeerQueue(name, address, directory)
        try:
            yield queue
        finally:
            queue.kill_everything()


@contextmanager
def _storage(name: str, directory: Path) -> Iterator[str]:
    if name == "huey":
        yield str(directory / "huey.db")
    elif name == "procrastinate":
        from procrastinate.schema import SchemaManager

        with postgresql.server() as server:
            server.execute(SchemaManager.get_schema())
            yield server.url
    else:
        with redis.RedisServer() as server:
            yield str(server.socket)
