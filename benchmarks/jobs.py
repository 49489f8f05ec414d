"""Durable jobs beside huey on SQLite and Celery and arq on Redis, taking turns.

python benchmarks/jobs.py [--only backlog enqueue] [--systems zcluster] [--rounds 3] [--quick] [--json FILE]

The peers need Debian's package redis-server, `pip install huey celery redis hiredis` and `pip install --no-deps arq`.
"""

from __future__ import annotations

import importlib.util
import os
import signal
import statistics
import tempfile
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path

import job_queue
import scorecard
from common import facts, median, processor_seconds, say_header, write
from job_probe import OVERLAP, WAIT_S, Starts
from job_queue import OwnQueue
from peers import queues
from scorecard import Experiment, Figures, Target, rate
from store_load import throughput

OWN, CROWDED, HUEY, CELERY, ARQ = SYSTEMS = ("zcluster", "zcluster-200k", "huey", "Celery", "arq")
WAITING, OVERLAPPING, PURGED = 200_000, 5_000, 100_000
BACKLOG_PER_S = {OWN: 10_000, HUEY: 2_500, CELERY: 800}
"""Enough jobs for one second of a measurement."""
CALLERS, MORE_CALLERS, THREADS = 64, 1_000, 4
PATIENCE_S = 10.0  # report.py names this limit
FAIRNESS = (
    "all: 2 workers, every write synced, a fresh system for every measurement; the job only notes its start in a file",
    "zcluster has 3 nodes and stores claims and results; Celery has one Redis and stores no results",
    f"{CROWDED}: with {WAITING:,} jobs in the queue, which are due in the backlog's row and delayed in the others",
    "enqueueing: no worker runs",
    f"overlap: each of the 2 processes has up to {OVERLAP} jobs in flight; arq polls every 10 ms and stores results",
    f"kills: SIGKILL during a job, which then has {PATIENCE_S:.0f} s to start again; peers' workers are restarted",
)

BACKLOG = "jobs per second from a backlog"
ONE_CALLER = "enqueues per second, one caller"
PUTS = "`kv.put` per second, one caller"
MANY_CALLERS = f"enqueues per second, {CALLERS} coroutines (a peer: {THREADS} threads)"
MANY_PUTS = f"`kv.put` per second, {CALLERS} coroutines"
MOST_CALLERS = f"enqueues per second, {MORE_CALLERS:,} coroutines"
BATCHES = f"enqueues per second, in batches of {job_queue.BATCH}"
START = "from enqueue to start on an idle worker, ms"
IDLE = "CPU use of an idle job runner or worker, %"
PROCESS_KILLED = "a job runs again after its process is killed, s"
ALL_KILLED = "a job runs again after everything is killed, from the start command, s"
OVERLAPPED = f"jobs per second that each wait {WAIT_S * 1000:.0f} ms, {OVERLAP} in a process"
PUT_P99 = "p99 of another client's `kv.put` before a purge, ms"
PURGING_P99 = f"the same while {PURGED:,} jobs are purged, ms"
PURGE = "the time of that purge, s"

TARGETS = (
    Target("backlog, to huey", (BACKLOG, OWN), (BACKLOG, HUEY), 2),
    Target("backlog, to Celery", (BACKLOG, OWN), (BACKLOG, CELERY), 8),
    Target("jobs that wait, to arq", (OVERLAPPED, OWN), (OVERLAPPED, ARQ), 1),
    Target("p99 of puts during a purge, to before", (PURGING_P99, OWN), (PUT_P99, OWN), 2, at_most=True),
    Target("enqueues by one caller, to puts", (ONE_CALLER, OWN), (PUTS, OWN), 0.8),
    Target(f"enqueues by {CALLERS} callers, to huey", (MANY_CALLERS, OWN), (MANY_CALLERS, HUEY), 8),
    Target(f"enqueues by {MORE_CALLERS:,} callers, to huey", (MOST_CALLERS, OWN), (MANY_CALLERS, HUEY), 8),
    Target("enqueues in batches, to huey's one caller", (BATCHES, OWN), (ONE_CALLER, HUEY), 8),
    Target("from enqueue to start, to Celery", (START, OWN), (START, CELERY), 1.25, at_most=True),
    Target(PROCESS_KILLED, (PROCESS_KILLED, OWN), None, 0.2, at_most=True),
    Target(ALL_KILLED, (ALL_KILLED, OWN), None, 3, at_most=True),
    *(Target(f"{IDLE}, {name}", (IDLE, name), None, 1, at_most=True) for name in (OWN, CROWDED)),
    *(
        Target(f"{title}, {CROWDED} to {OWN}", (title, CROWDED), (title, OWN), 0.8)
        for title in (BACKLOG, ONE_CALLER, MANY_CALLERS, MOST_CALLERS, BATCHES)
    ),
    Target(f"{START}, {CROWDED} to {OWN}", (START, CROWDED), (START, OWN), 1.2, at_most=True),
)


@dataclass(frozen=True)
class Scenario:
    """The experiments. Each measurement takes about `seconds`, and `waiting` is the size of the crowded queue."""

    seconds: float
    waiting: int
    overlapping: int = OVERLAPPING
    purged: int = PURGED

    @contextmanager
    def fresh(
        self, name: str, *, crowd: bool = True, deployed: bool = False
    ) -> Iterator[tuple[OwnQueue | queues.PeerQueue, Starts]]:
        with tempfile.TemporaryDirectory(prefix="zcb-") as scratch:
            directory = Path(scratch)
            starts = Starts(directory)
            own = name in (OWN, CROWDED)
            with job_queue.running(directory, deployed=deployed) if own else queues.running(name, directory) as queue:
                if crowd and name == CROWDED:
                    queue.fill(starts.path, self.waiting, delay=86_400)
                yield queue, starts

    def backlog(self, name: str) -> Figures:
        count = self.waiting if name == CROWDED else int(BACKLOG_PER_S[name] * self.seconds)
        warm_up = min(count // 10, 500)
        with self.fresh(name, crowd=False) as (queue, starts):
            queue.fill(starts.path, count)
            queue.start_workers()
            starts.require(warm_up + 2)
            starts.reach(count, self.seconds)
            times = sorted(start.at_ns for start in starts.read())[warm_up:]
        return {BACKLOG: (len(times) - 1) * 1e9 / (times[-1] - times[0])}

    def overlap(self, name: str) -> Figures:
        with ExitStack() as opened:
            if name == ARQ:
                from peers.queues import arq_queue

                starts = Starts(Path(opened.enter_context(tempfile.TemporaryDirectory(prefix="zcb-"))))
                opened.enter_context(arq_queue.draining(starts.path, self.overlapping))
            else:
                queue, starts = opened.enter_context(self.fresh(name, deployed=True))
                queue.drain_waiting(starts.path, self.overlapping)
            starts.require(self.overlapping)
            times = sorted(start.at_ns for start in starts.read())
        return {OVERLAPPED: len(times) / ((times[-1] - times[0]) / 1e9 + WAIT_S)}

    def purge(self, name: str) -> Figures:
        with self.fresh(name, deployed=True) as (queue, starts):
            queue.fill(starts.path, self.purged)
            queue.client.jobs.cancel_all()
            end = time.monotonic() + 2 * self.seconds
            before = _p99_of_puts(queue, lambda: time.monotonic() < end)
            with queue.purging(self.purged) as is_purging:
                began = time.monotonic()
                return {PUT_P99: before, PURGING_P99: _p99_of_puts(queue, is_purging), PURGE: time.monotonic() - began}

    def enqueue(self, name: str) -> Figures:
        with self.fresh(name) as (queue, starts):
            queue.enqueue(starts.path)
            if isinstance(queue, OwnQueue):
                return self._own_enqueues(queue, starts.path)

            def caller(_: int = 0) -> float:
                return rate(lambda: queue.enqueue(starts.path), self.seconds / 2)

            with ThreadPoolExecutor(THREADS) as threads:
                return {ONE_CALLER: caller(), MANY_CALLERS: sum(threads.map(caller, range(THREADS)))}

    def _own_enqueues(self, queue: OwnQueue, path: str) -> Figures:
        enqueues, puts = [], []
        for _ in range(5):  # in short turns, so that a change of the disk's speed affects both
            enqueues.append(rate(lambda: queue.enqueue(path), self.seconds / 10))
            puts.append(rate(lambda: queue.client.kv.put("key", bytes(256)), self.seconds / 10))
        aio, seconds = queue.client.aio, self.seconds / 3
        return {
            ONE_CALLER: median(enqueues),
            PUTS: median(puts),
            MANY_CALLERS: throughput(lambda: aio.jobs.enqueue(job_queue.probe, path), CALLERS, seconds),
            MANY_PUTS: throughput(lambda: aio.kv.put("key", bytes(256)), CALLERS, seconds),
            MOST_CALLERS: throughput(lambda: aio.jobs.enqueue(job_queue.probe, path), MORE_CALLERS, seconds),
            BATCHES: rate(lambda: queue.fill(path, job_queue.BATCH), self.seconds / 4) * job_queue.BATCH,
        }

    def idle(self, name: str) -> Figures:
        with self.fresh(name) as (queue, starts):
            queue.start_workers()
            delays = []
            for number in range(10 + int(10 * self.seconds)):
                time.sleep(0.06)
                sent_ns = time.monotonic_ns()
                queue.enqueue(starts.path)
                starts.require(number + 1)
                delays.append(starts.read()[number].at_ns - sent_ns)
            pids = queue.idle_pids()
            before_s = processor_seconds(pids)
            time.sleep(self.seconds)
            return {START: median(delays[5:]) / 1e6, IDLE: 100 * (processor_seconds(pids) - before_s) / self.seconds}

    def kills(self, name: str) -> Figures:
        return {PROCESS_KILLED: self._rerun_s(name, everything=False), ALL_KILLED: self._rerun_s(name, everything=True)}

    def _rerun_s(self, name: str, everything: bool) -> float | None:
        with self.fresh(name, deployed=True) as (queue, starts):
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
            return (starts.read()[1].at_ns - began_ns) / 1e9 if starts.reach(2, PATIENCE_S) else None


def _p99_of_puts(queue: OwnQueue, goes_on: Callable[[], bool]) -> float:
    """Put keys one after the other, and return the 99th percentile of their times in milliseconds."""
    times = []
    while goes_on():
        began = time.perf_counter()
        queue.client.kv.put("key", bytes(256))
        times.append(time.perf_counter() - began)
    return 1000 * statistics.quantiles(times, n=100, method="inclusive")[-1]


def main() -> None:
    names = ("backlog", "overlap", "purge", "enqueue", "idle", "kills")
    parser = scorecard.parser_for("Durable jobs beside huey, Celery and arq.", names, SYSTEMS)
    arguments = parser.parse_args()
    rounds = 1 if arguments.quick else arguments.rounds
    scenario = Scenario(0.5, 5_000, 1_000, 5_000) if arguments.quick else Scenario(arguments.seconds, WAITING)
    with_peers = not {HUEY, CELERY, ARQ}.isdisjoint(arguments.systems)
    if with_peers and not all(map(importlib.util.find_spec, queues.PACKAGES)):
        parser.error("the peers are not installed: pip install huey celery redis hiredis && pip install --no-deps arq")
    general = (OWN, CROWDED, HUEY, CELERY)
    experiments = {
        "backlog": Experiment(scenario.backlog, general),
        "overlap": Experiment(scenario.overlap, (OWN, ARQ)),
        "purge": Experiment(scenario.purge, (OWN,), once=True),
        "enqueue": Experiment(scenario.enqueue, general),
        "idle": Experiment(scenario.idle, general),
        "kills": Experiment(scenario.kills, (OWN, HUEY, CELERY), once=True),
    }
    peers = queues.versions() if with_peers else ""
    known = facts(peers=peers, rounds=rounds, seconds=scenario.seconds, waiting=scenario.waiting)
    say_header("Durable jobs", known, FAIRNESS)
    measured = scorecard.run(experiments, arguments.only, arguments.systems, rounds)
    scorecard.say_results(measured, TARGETS)
    write(arguments.json, "jobs", known, measured)


if __name__ == "__main__":
    main()
