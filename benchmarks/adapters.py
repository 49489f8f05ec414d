"""The same calls through zcluster and through a system's own client, in turns on one instance of the system.

The tasks add one, and are submitted one by one and then gathered. The puts have 16 bytes and follow one another.

The Dask adapter submits concurrent calls in one batch. The Ray adapter fetches the results of many short tasks
together, every 50 ms.
"""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack
from statistics import median
from typing import NamedTuple

import zcluster
from benchmarks import loads
from benchmarks.peers import dask, etcd, ray
from benchmarks.scorecard import Experiment, Figures, Target, measure_one

CALLS = 500
TURNS = 2
OWN_CLIENT, ADAPTER = "own client, ms", "through zcluster, ms"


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


EXPERIMENTS = {
    "calls": Experiment(
        calls,
        tuple(SYSTEMS),
        targets=[
            Target(row, (f"{row}: {ADAPTER}", system), (f"{row}: {OWN_CLIENT}", system), 1.1)
            for system, (row, _) in SYSTEMS.items()
        ],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
