"""Durable jobs beside huey on SQLite, and Celery and arq on Redis.

Every system has two workers and syncs every write, and the job only notes its start in a file. zcluster and arq store
results, and Celery does not. No worker runs while enqueues are measured. Redis alone stands for the cheapest queue:
its enqueue is one LPUSH of 256 prepared bytes through redis-py.

Celery runs with its default pool, and as two `solo` workers that prefetch 64 jobs each. A job of zcluster starts after
two commits, its own and its claim's. Batches use `enqueue_many`.
"""

from __future__ import annotations

import os
import signal
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from pathlib import Path
from statistics import median

from benchmarks import job_queue, loads
from benchmarks.job_probe import OVERLAP, WAIT_S, Starts
from benchmarks.job_queue import OwnQueue
from benchmarks.peers import queues, redis
from benchmarks.scorecard import ONE_NODE, OWN, REDIS, Experiment, Figures, beside, limits, measure_one

HUEY, CELERY, ARQ, PROCRASTINATE = "huey", "Celery", "arq", "procrastinate"
CELERY_SOLO = "Celery-solo"
BACKLOGS = {OWN: 6_000, ONE_NODE: 8_000, HUEY: 2_000, CELERY: 600, CELERY_SOLO: 1_000, PROCRASTINATE: 800}
"""Enough jobs for about a second."""
CROWD, OVERLAPPING, PURGED = 200_000, 3_000, 20_000
ITERATIONS = 100
CALLERS, THREADS = 64, 4
PATIENCE_S = 7
"""Celery may take five seconds to notice a dead process."""

ONE_CALLER = "time of an enqueue, one caller, µs"
MANY_CALLERS = f"enqueues per second, {CALLERS} coroutines (a peer: {THREADS} threads)"
BATCHES = f"enqueues per second, in batches of {job_queue.BATCH}"
BACKLOG = "jobs per second from a backlog"
CROWDED_BACKLOG = f"jobs per second from a backlog of {CROWD:,}"
OVERLAPPED = f"jobs per second that each wait {WAIT_S * 1000:.0f} ms, with `overlap={OVERLAP}`"
START = "from enqueue to start on an idle worker, ms"
IDLE = "CPU use of an idle job runner, or of a peer's workers, %"
PROCESS_KILLED = f"a job runs again after its process is killed, s (waiting {PATIENCE_S} at most)"
ALL_KILLED = f"a job runs again after everything is killed, from the start command, s (waiting {PATIENCE_S} at most)"
PURGE = f"a purge of {PURGED:,} jobs, s"
PURGE_RATIO = "p99 of another client's puts during that purge, as a multiple of before"
ITERATION = "an iteration of a workflow that makes a step and restarts, ms"
TENFOLD = "the time of ten times as many iterations, as a multiple"


@contextmanager
def fresh(system: str, *, deployed: bool = False) -> Iterator[tuple[OwnQueue | queues.PeerQueue, Starts]]:
    with tempfile.TemporaryDirectory() as scratch:
        directory = Path(scratch)
        if system in queues.APPLICATIONS:
            running = queues.running(system, directory)
        else:
            running = job_queue.running(directory, loads.SETTINGS[system]["nodes"], deployed=deployed)
        with running as queue:
            yield queue, Starts(directory)


def one_caller(system: str, scale: float) -> Figures:
    if system == REDIS:
        with redis.RedisServer() as server:
            push, job = server.client().lpush, os.urandom(256)
            return {ONE_CALLER: loads.one_caller(lambda: push("jobs", job), 0.5 * scale).latency.p50}
    with fresh(system) as (queue, starts):
        queue.enqueue(starts.path)
        return {ONE_CALLER: loads.one_caller(lambda: queue.enqueue(starts.path), 0.5 * scale).latency.p50}


def many_callers(system: str, scale: float) -> Figures:
    with fresh(system) as (queue, starts):
        path = starts.path
        queue.enqueue(path)
        if isinstance(queue, OwnQueue):
            jobs = queue.client.aio.jobs
            singly = loads.many_callers(lambda: jobs.enqueue(job_queue.probe, path), CALLERS, scale)
            batches_per_s = loads.rate(lambda: queue.fill(path, job_queue.BATCH), scale)
            return {MANY_CALLERS: singly.throughput_per_s, BATCHES: batches_per_s * job_queue.BATCH}
        with ThreadPoolExecutor(THREADS) as threads:
            callers = [threads.submit(loads.rate, lambda: queue.enqueue(path), scale) for _ in range(THREADS)]
            return {MANY_CALLERS: sum(caller.result() for caller in callers)}


def backlog_per_s(system: str, count: int, seconds: float) -> float:
    with fresh(system) as (queue, starts):
        queue.fill(starts.path, count)
        queue.start_workers()
        return starts_per_s(starts, count, seconds)


def starts_per_s(starts: Starts, count: int, seconds: float) -> float:
    """Watch `count` jobs for at most `seconds` after a warm-up, and return their rate."""
    warm_up = min(count // 10, 500)
    starts.require(2 * warm_up)
    starts.reach(count, seconds)
    times = sorted(start.at_ns for start in starts.read())[warm_up:]
    return (len(times) - 1) * 1e9 / (times[-1] - times[0])


def backlog(system: str, scale: float) -> Figures:
    return {BACKLOG: backlog_per_s(system, int(BACKLOGS[system] * scale), scale)}


def crowded(system: str, scale: float) -> Figures:
    return {CROWDED_BACKLOG: backlog_per_s(system, int(CROWD * scale), 2 * scale)}


def overlap(system: str, scale: float) -> Figures:
    count = int(OVERLAPPING * scale)
    with ExitStack() as opened:
        if system == ARQ:
            from benchmarks.peers.queues import arq_queue

            starts = Starts(Path(opened.enter_context(tempfile.TemporaryDirectory())))
            opened.enter_context(arq_queue.draining(starts.path, count))
        else:
            queue, starts = opened.enter_context(fresh(system, deployed=True))
            queue.drain_waiting(starts.path, count)
        starts.require(count)
        times = sorted(start.at_ns for start in starts.read())
    return {OVERLAPPED: len(times) / ((times[-1] - times[0]) / 1e9 + WAIT_S)}


def idle(system: str, scale: float) -> Figures:
    with fresh(system) as (queue, starts):
        queue.start_workers()
        delays = []
        for number in range(8 + int(17 * scale)):
            time.sleep(0.06)
            sent_ns = time.monotonic_ns()
            queue.enqueue(starts.path)
            starts.require(number + 1)
            delays.append(starts.read()[number].at_ns - sent_ns)
        time.sleep(0.2)
        return {START: median(delays[5:]) / 1e6, IDLE: loads.processor_percent(queue.idle_pids(), scale)}


def kills(system: str, scale: float) -> Figures:
    return {PROCESS_KILLED: _rerun_s(system, everything=False), ALL_KILLED: _rerun_s(system, everything=True)}


def _rerun_s(system: str, everything: bool) -> float | None:
    with fresh(system, deployed=True) as (queue, starts):
        queue.start_workers()
        queue.enqueue(starts.path, True)
        starts.require(1)
        time.sleep(0.5)
        if everything:
            queue.kill_everything()
            began_ns = time.monotonic_ns()
            queue.restart()
        else:
            began_ns = time.monotonic_ns()
            os.kill(starts.read()[0].pid, signal.SIGKILL)
        left_s = PATIENCE_S - (time.monotonic_ns() - began_ns) / 1e9
        return (starts.read()[1].at_ns - began_ns) / 1e9 if starts.reach(2, left_s) else None


def purge(system: str, scale: float) -> Figures:
    count = int(PURGED * scale)
    with fresh(system, deployed=True) as (queue, starts):
        queue.fill(starts.path, count)
        queue.client.jobs.cancel_all()
        end = time.monotonic() + 2 * scale
        before = _p99_of_puts(queue, lambda: time.monotonic() < end)
        with queue.purging(count) as is_purging:
            began = time.monotonic()
            during = _p99_of_puts(queue, is_purging)
            return {PURGE: time.monotonic() - began, PURGE_RATIO: during / before}


def restarts(system: str, scale: float) -> Figures:
    count = max(2, int(ITERATIONS * scale))
    with fresh(system, deployed=True) as (queue, _):
        queue.start_workers()

        def seconds(iterations: int) -> float:
            began = time.monotonic()
            queue.client.jobs.enqueue(job_queue.countdown, iterations).result()
            return time.monotonic() - began

        seconds(count)  # a warm-up
        short_s, long_s = seconds(count), seconds(10 * count)
    return {ITERATION: 1000 * long_s / (10 * count), TENFOLD: long_s / short_s}


def _p99_of_puts(queue: OwnQueue, goes_on: Callable[[], bool]) -> float:
    """Put keys one after the other, and return the 99th percentile of their times."""
    times = []
    while goes_on():
        began = time.perf_counter()
        queue.client.kv.put("key", bytes(256))
        times.append(time.perf_counter() - began)
    return loads.p99(times)


QUEUES = (OWN, HUEY, CELERY, ONE_NODE)
EXPERIMENTS = {
    "one": Experiment(
        one_caller,
        (ONE_NODE, REDIS, OWN, HUEY, CELERY),
        targets=[beside(ONE_CALLER, REDIS, 1.1, ONE_NODE, main=True)],
    ),
    "many": Experiment(many_callers, QUEUES, targets=[beside(MANY_CALLERS, HUEY, 8)]),
    "backlog": Experiment(
        backlog,
        (*QUEUES, CELERY_SOLO),
        targets=[beside(BACKLOG, HUEY, 2), beside(BACKLOG, CELERY, 8)],
    ),
    "crowded": Experiment(crowded, (OWN,)),
    "overlap": Experiment(overlap, (OWN, ARQ, ONE_NODE), targets=[beside(OVERLAPPED, ARQ, 1)]),
    "idle": Experiment(idle, QUEUES, targets=[beside(START, CELERY, 1.25), *limits({IDLE: 1})]),
    "kills": Experiment(
        kills,
        QUEUES,
        targets=limits({PROCESS_KILLED: 0.2, ALL_KILLED: 3}),
    ),
    "purge": Experiment(purge, (OWN,), targets=limits({PURGE_RATIO: 2})),
    "restarts": Experiment(restarts, (OWN,), targets=limits({TENFOLD: 12})),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
