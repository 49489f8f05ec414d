"""The same calls through zcluster and through a system's own client, in turns on one instance of the system.

The tasks add one, and are submitted one by one and then gathered. The puts have 16 bytes and follow one another.

The other experiments run jobs and a consumer on hosts that share etcd and NATS; see `hosts.py`.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory
from typing import NamedTuple

import zcluster
from benchmarks import hosts, jobs, loads
from benchmarks.job_probe import PATIENCE_S, Starts
from benchmarks.peers import dask, etcd, ray
from benchmarks.scorecard import Experiment, Figures, Target, beside, measure_one

CALLS = 500
TURNS = 5
OWN_CLIENT, ADAPTER = "own client, ms", "through zcluster, ms"

ONE_HOST, TWO_HOSTS = "zcluster-host", "zcluster-hosts"
HOSTS = {ONE_HOST: 1, TWO_HOSTS: 2}
EMPTY_JOBS, NAPS_PER_HOST, RECORDS = 10_000, 120, 20
BACKLOG = "empty jobs per second from a backlog"
NAPS = f"jobs per second that each sleep {hosts.NAP_S * 1000:.0f} ms"
JOBS_RESUME = "the jobs of a killed host run again, s"
CONSUMER_RESUMES = "the partitions of a killed host are consumed again, s"


class Clients(NamedTuple):
    """Each makes all the calls."""

    own: Callable[[], object]
    adapter: Callable[[], object]


def add_one(number: int) -> int:
    return number + 1


def on_dask(stack: ExitStack, numbers: range) -> Clients:
    theirs = stack.enter_context(dask.client())
    ours = stack.enter_context(zcluster.connect(theirs.scheduler.address.replace("tcp", "dask")))
    return Clients(
        lambda: theirs.gather([theirs.submit(add_one, number, pure=False) for number in numbers]),
        lambda: ours.gather([ours.submit(add_one, number) for number in numbers]),
    )


def on_ray(stack: ExitStack, numbers: range) -> Clients:
    theirs = stack.enter_context(ray.running())
    ours, remote = stack.enter_context(zcluster.connect("ray://")), theirs.remote(add_one)
    return Clients(
        lambda: theirs.get([remote.remote(number) for number in numbers]),
        lambda: ours.gather([ours.submit(add_one, number) for number in numbers]),
    )


def on_etcd(stack: ExitStack, numbers: range) -> Clients:
    import grpc

    from zcluster.adapters.etcd.messages import PUT, PutRequest

    where = [url.removeprefix("http://") for url in stack.enter_context(etcd.EtcdCluster()).endpoints.split(",")]
    put = stack.enter_context(grpc.insecure_channel(where[0])).unary_unary(PUT.path, PUT.serialize, PUT.parse)
    ours, value = stack.enter_context(zcluster.connect("etcd://" + ",".join(where))), bytes(16)
    return Clients(
        lambda: [put(PutRequest(key=b"key/%d" % number, value=value), timeout=10) for number in numbers],
        lambda: [ours.kv.put(f"key/{number}", value) for number in numbers],
    )


SYSTEMS = {
    "zcluster-dask": (f"{CALLS} tasks on Dask", on_dask),
    "zcluster-ray": (f"{CALLS} tasks on Ray", on_ray),
    "zcluster-etcd": (f"{CALLS} puts to etcd, whose own client is bare gRPC", on_etcd),
}


def calls(system: str, scale: float) -> Figures:
    """Return figures whose titles are "ROW: COLUMN": the medians of all turns but the first."""
    row, connect = SYSTEMS[system]
    times: dict[str, list[float]] = {OWN_CLIENT: [], ADAPTER: []}
    with ExitStack() as stack:
        turns = list(zip(times, connect(stack, range(int(CALLS * scale))), strict=True))
        for _ in range(1 + TURNS):
            for column, work in turns:
                times[column].append(loads.seconds_of(work) * 1000)
            turns.reverse()
    return {f"{row}: {column}": median(each[1:]) for column, each in times.items()}


def backlog(system: str, scale: float) -> Figures:
    if system == jobs.CELERY:
        return {BACKLOG: jobs.backlog(system, scale)[jobs.BACKLOG]}
    count = int(EMPTY_JOBS * scale)
    with TemporaryDirectory() as scratch, hosts.running(HOSTS[system]) as running:
        starts = Starts(Path(scratch))
        for host in running:
            host.start_workers()
        running[0].command("jobs", "pause", "default")
        running[0].fill(starts.path, count)
        running[0].command("jobs", "resume", "default")
        return {BACKLOG: jobs.starts_per_s(starts, count, PATIENCE_S)}


def sharing(system: str, scale: float) -> Figures:
    count = int(NAPS_PER_HOST * HOSTS[system] * scale)
    with TemporaryDirectory() as scratch, hosts.running(HOSTS[system]) as running:
        starts = Starts(Path(scratch))
        for host in running:
            host.command("deploy", hosts.__name__)
        running[0].client.jobs.enqueue_many(hosts.nap, [(starts.path, hosts.NAP_S)] * count)
        return {NAPS: jobs.starts_per_s(starts, count, PATIENCE_S)}


def loss(system: str, scale: float) -> Figures:
    """Kill the older of two hosts while it runs a job and holds a partition."""
    with TemporaryDirectory() as first, TemporaryDirectory() as second, hosts.running(2) as (lost, survivor):
        runs, records = Starts(Path(first)), Starts(Path(second))
        lost.command("deploy", hosts.__name__)
        lost.client.jobs.enqueue(hosts.nap, runs.path, 3600)
        runs.require(1)
        survivor.command("deploy", hosts.__name__)
        killed_ns = time.monotonic_ns()
        lost.kill_everything()
        for number in range(RECORDS):
            survivor.client.stream("paths").append(records.path.encode(), key=str(number))
        runs.require(2)
        records.require(RECORDS)
        resumed = {JOBS_RESUME: runs.read()[-1], CONSUMER_RESUMES: records.read()[-1]}
        return {title: (start.at_ns - killed_ns) / 1e9 for title, start in resumed.items()}


EXPERIMENTS = {
    "calls": Experiment(
        calls,
        tuple(SYSTEMS),
        rounds=1,
        targets=[
            Target(row, (f"{row}: {ADAPTER}", system), (f"{row}: {OWN_CLIENT}", system), 1.1)
            for system, (row, _) in SYSTEMS.items()
        ],
    ),
    "backlog": Experiment(
        backlog, (*HOSTS, jobs.CELERY), rounds=2, targets=[beside(BACKLOG, jobs.CELERY, 1, system) for system in HOSTS]
    ),
    "sharing": Experiment(sharing, tuple(HOSTS), rounds=1, targets=[beside(NAPS, ONE_HOST, 1.8, TWO_HOSTS)]),
    "loss": Experiment(
        loss,
        (TWO_HOSTS,),
        rounds=1,
        targets=[Target(title, (title, TWO_HOSTS), None, 15) for title in (JOBS_RESUME, CONSUMER_RESUMES)],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
