"""Jobs and consumers on hosts that share PostgreSQL, or three etcd nodes and three NATS servers.

All are on this machine. Each host is a cluster of one node with two workers. procrastinate has two workers and the
same kind of PostgreSQL server. PostgreSQL and etcd sync every write.

A second host adds no processor, so it does not help with empty jobs.

The experiments whose names begin with `slow` imitate a distant standby with PostgreSQL's `commit_delay`. In them, in
`plain` and in `fast_commits`, each calling process has one blocking client of the server's address.

A plain statement does less than a call of zcluster. Each call passes through a thread of the client, and checks that
the server has lost no writes. A put changes four tables, for the key, the history of watches, the revision and the
detection of repeats, and writers take turns. An increment needs two round trips, and more after a conflict.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

from benchmarks import host_application, jobs, loads, postgres_callers, streams
from benchmarks.job_probe import PATIENCE_S, Starts
from benchmarks.job_queue import OwnQueue
from benchmarks.jobs import CELERY, PROCRASTINATE
from benchmarks.peers import etcd, nats, postgresql
from benchmarks.postgres_callers import DBOS_CLIENT, DBOS_SQL, ENQUEUES, GETS, INCREMENTS, INSERT, LISTINGS, PUTS
from benchmarks.scorecard import OWN, Experiment, Figures, Target, beside, measure_one
from zcluster.bench.processes import Caller

ONE_ON_POSTGRES, TWO_ON_POSTGRES = "zcluster-postgres-host", "zcluster-postgres-hosts"
ONE_ON_ETCD, TWO_ON_ETCD = "zcluster-host", "zcluster-hosts"
EMPTY_JOBS, NAPS_PER_HOST, RECORDS = 5_000, 60, 20
NAP_S = 0.1
SLOW_COMMIT_MS, WRITERS = 80, 16
SLOW_BACKLOG = 50_000

BACKLOG = "empty jobs per second from a backlog"
NAPS = f"jobs per second that each sleep {NAP_S * 1000:.0f} ms"
JOBS_RESUME = "the jobs of a killed host run again, s"
CONSUMER_RESUMES = "the partitions of a killed host are consumed again, s"
JOBS_ALONE = "empty jobs per second, alone"
JOBS_BESIDE = f"empty jobs per second, beside {WRITERS} processes that put"


class Setup(NamedTuple):
    """`start_servers` returns the flags for `zcluster up`."""

    hosts: int
    start_servers: Callable[[ExitStack], tuple[str, ...]]


def start_postgres(stack: ExitStack) -> tuple[str, ...]:
    return "--kv", stack.enter_context(postgresql.server()).url


def start_etcd_and_nats(stack: ExitStack) -> tuple[str, ...]:
    store = "etcd://" + stack.enter_context(etcd.EtcdCluster()).endpoints.replace("http://", "")
    urls = stack.enter_context(nats.NatsCluster()).urls.values()
    return "--kv", store, "--streams", "nats://" + ",".join(url.removeprefix("nats://") for url in urls)


SETUPS = {
    ONE_ON_POSTGRES: Setup(1, start_postgres),
    TWO_ON_POSTGRES: Setup(2, start_postgres),
    ONE_ON_ETCD: Setup(1, start_etcd_and_nats),
    TWO_ON_ETCD: Setup(2, start_etcd_and_nats),
}


@contextmanager
def running(system: str) -> Iterator[list[OwnQueue]]:
    """Provide the hosts of a system, on new servers."""
    setup = SETUPS[system]
    with ExitStack() as stack:
        flags = setup.start_servers(stack)
        hosts = []
        for _ in range(setup.hosts):
            directory = Path(stack.enter_context(TemporaryDirectory()))
            hosts.append(stack.enter_context(closing(OwnQueue(directory, 1, deployed=True, flags=flags))))
        yield hosts


def backlog(system: str, scale: float) -> Figures:
    if system not in SETUPS:
        return {BACKLOG: jobs.backlog(system, scale)[jobs.BACKLOG]}
    count = int(EMPTY_JOBS * scale)
    with TemporaryDirectory() as scratch, running(system) as hosts:
        starts = Starts(Path(scratch))
        for host in hosts:
            host.start_workers()
        hosts[0].command("jobs", "pause", "default")
        hosts[0].fill(starts.path, count)
        hosts[0].command("jobs", "resume", "default")
        return {BACKLOG: jobs.starts_per_s(starts, count, PATIENCE_S)}


def sharing(system: str, scale: float) -> Figures:
    count = int(NAPS_PER_HOST * SETUPS[system].hosts * scale)
    with TemporaryDirectory() as scratch, running(system) as hosts:
        starts = Starts(Path(scratch))
        for host in hosts:
            host.command("deploy", host_application.__name__)
        hosts[0].client.jobs.enqueue_many(host_application.nap, [(starts.path, NAP_S)] * count)
        return {NAPS: jobs.starts_per_s(starts, count, PATIENCE_S)}


def loss(system: str, scale: float) -> Figures:
    """Kill the older of two hosts while it runs a job and holds a partition."""
    with TemporaryDirectory() as first, TemporaryDirectory() as second, running(system) as (lost, survivor):
        runs, records = Starts(Path(first)), Starts(Path(second))
        lost.command("deploy", host_application.__name__)
        lost.client.jobs.enqueue(host_application.nap, runs.path, 3600)
        runs.require(1)
        survivor.command("deploy", host_application.__name__)
        killed_ns = time.monotonic_ns()
        lost.kill_everything()
        for number in range(RECORDS):
            survivor.client.stream("paths").append(records.path.encode(), key=str(number))
        runs.require(2)
        records.require(RECORDS)
        resumed = {JOBS_RESUME: runs.read()[-1], CONSUMER_RESUMES: records.read()[-1]}
        return {title: (start.at_ns - killed_ns) / 1e9 for title, start in resumed.items()}


def throughput(system: str, scale: float) -> Figures:
    """Append and consume as `streams.small` does, with a client of the server's address."""
    with postgresql.server() as server:
        return asyncio.run(streams.small_records(OWN, server.url, 2 * scale))


def rate_title(operation: str, processes: int) -> str:
    return f"{operation} per second, {processes} {'process' if processes == 1 else 'processes'}"


def completed_per_s(caller: Caller, processes: int, seconds: float) -> float:
    """Count the answers that follow the first ones. In a long queue, many of their calls have begun in the warm-up."""
    first, *later = (each for each in loads.many_processes(caller, processes, seconds).slices if each.count)
    return sum(each.count for each in later) * 1e9 / (later[-1].end_ns - first.end_ns)


def rates(callers: dict[str, Caller], counts: tuple[int, ...], seconds: float) -> Figures:
    return {
        rate_title(operation, count): completed_per_s(caller, count, seconds)
        for operation, caller in callers.items()
        for count in counts
    }


def slow_commits(system: str, scale: float) -> Figures:
    with postgresql.server() as server:
        callers = postgres_callers.prepare_writers(system, server.url)
        postgresql.delay_commits(server, SLOW_COMMIT_MS)
        return rates(callers, (1, 4, WRITERS, 32), max(2 * scale, 1))


def slow_enqueues(system: str, scale: float) -> Figures:
    with postgresql.server() as server:
        caller = postgres_callers.prepare_writers(system, server.url)[ENQUEUES]
        postgresql.delay_commits(server, SLOW_COMMIT_MS)
        return rates({ENQUEUES: caller}, (WRITERS,), 1.5)


def plain(system: str, scale: float) -> Figures:
    prepare = postgres_callers.prepare_plain if system == postgres_callers.PLAIN_SQL else postgres_callers.prepare_own
    with postgresql.server() as server:
        callers = prepare(server.url, GETS, PUTS)
        return {
            rate_title(operation, 1): loads.many_processes(caller, 1, 0.5).throughput_per_s
            for operation, caller in callers.items()
        }


def fast_commits(system: str, scale: float) -> Figures:
    """The reads come first, so that they find the same table however fast the writes are."""
    with postgresql.server() as server:
        if system == postgres_callers.PLAIN_SQL:
            callers = postgres_callers.prepare_plain(server.url, GETS, LISTINGS, PUTS, INCREMENTS)
        else:
            callers = postgres_callers.prepare_own(server.url, GETS, LISTINGS, PUTS, INCREMENTS, ENQUEUES)
        return rates(callers, (1, WRITERS), max(scale, 1))


def slow_jobs(system: str, scale: float) -> Figures:
    """Let one host work on a backlog: first alone, and then beside the writers."""
    seconds = max(5 * scale, 2)
    with TemporaryDirectory() as scratch, postgresql.server() as server:
        starts = Starts(Path(scratch))
        writer = postgres_callers.prepare_own(server.url, PUTS)[PUTS]
        with closing(OwnQueue(Path(scratch), 1, deployed=True, flags=("--kv", server.url))) as host:
            host.fill(starts.path, SLOW_BACKLOG)
            postgresql.delay_commits(server, SLOW_COMMIT_MS)
            host.start_workers()
            starts.require(500)  # a warm-up
            alone_ns = time.monotonic_ns()
            time.sleep(seconds)
            beside_ns = loads.many_processes(writer, WRITERS, seconds).slices[0].begin_ns
        if starts.count() >= SLOW_BACKLOG:
            raise RuntimeError("the jobs ran out during the measurement; raise SLOW_BACKLOG")
        return {JOBS_ALONE: starts.per_s(alone_ns, seconds), JOBS_BESIDE: starts.per_s(beside_ns, seconds)}


def beside_celery(system: str, bound: float) -> Target:
    """It gets a verdict in a run that includes `jobs.backlog`."""
    return Target(BACKLOG, (BACKLOG, system), (jobs.BACKLOG, CELERY), bound)


def own_ratio(title: str, reference: str, bound: float) -> Target:
    return Target(f"{title}, over {reference}", (title, ONE_ON_POSTGRES), (reference, ONE_ON_POSTGRES), bound)


EXPERIMENTS = {
    "slow_commits": Experiment(
        slow_commits,
        (ONE_ON_POSTGRES, DBOS_CLIENT, DBOS_SQL, INSERT),
        targets=[
            *(own_ratio(rate_title(write, WRITERS), rate_title(write, 1), 5) for write in (PUTS, ENQUEUES)),
            *(beside(rate_title(ENQUEUES, WRITERS), peer, 1, ONE_ON_POSTGRES) for peer in (DBOS_CLIENT, DBOS_SQL)),
        ],
    ),
    "slow_enqueues": Experiment(slow_enqueues, (ONE_ON_POSTGRES, DBOS_CLIENT)),
    "plain": Experiment(plain, (ONE_ON_POSTGRES, postgres_callers.PLAIN_SQL)),
    "slow_jobs": Experiment(slow_jobs, (ONE_ON_POSTGRES,), targets=[own_ratio(JOBS_BESIDE, JOBS_ALONE, 0.5)]),
    "fast_commits": Experiment(fast_commits, (ONE_ON_POSTGRES, postgres_callers.PLAIN_SQL)),
    "backlog": Experiment(
        backlog,
        (*SETUPS, PROCRASTINATE),
        targets=[
            beside_celery(ONE_ON_POSTGRES, 3),
            beside(BACKLOG, PROCRASTINATE, 1, ONE_ON_POSTGRES),
            *(beside_celery(system, 1) for system in (TWO_ON_POSTGRES, ONE_ON_ETCD, TWO_ON_ETCD)),
        ],
    ),
    "sharing": Experiment(
        sharing,
        tuple(SETUPS),
        targets=[beside(NAPS, ONE_ON_POSTGRES, 1.8, TWO_ON_POSTGRES), beside(NAPS, ONE_ON_ETCD, 1.8, TWO_ON_ETCD)],
    ),
    "records": Experiment(
        throughput,
        (ONE_ON_POSTGRES,),
        targets=[Target(streams.CONSUMED, (streams.CONSUMED, ONE_ON_POSTGRES), None, 30_000)],
    ),
    "loss": Experiment(
        loss,
        (TWO_ON_POSTGRES, TWO_ON_ETCD),
        targets=[
            Target(title, (title, system), None, 15)
            for system in (TWO_ON_POSTGRES, TWO_ON_ETCD)
            for title in (JOBS_RESUME, CONSUMER_RESUMES)
        ],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
