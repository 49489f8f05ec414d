"""What the same calls cost through zcluster and through a system's own client, taking turns on the same system.

python benchmarks/adapters.py [--rounds 5] [--quick] [--json FILE] [dask ray etcd]

It needs Dask, Ray and etcd: `bin/test --adapters` installs them, for `.venv.adapters/bin/python`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import ExitStack

from common import alternate, facts, median, options, say_header, say_table, spread, verdict, write

import zcluster

FAIRNESS = (
    "tasks: submitted one by one, then all results are taken; the function adds one",
    "puts: one after the other, a value of 16 bytes; etcd's own client is its gRPC interface, called directly",
)
TARGET = 1.1


def add_one(number: int) -> int:
    return number + 1


def timed(work: Callable[[], object]) -> float:
    """Milliseconds."""
    began = time.perf_counter()
    work()
    return (time.perf_counter() - began) * 1000


def dask(stack: ExitStack, count: int) -> dict[str, Callable[[], float]]:
    from distributed import Client, LocalCluster

    cluster = stack.enter_context(LocalCluster(threads_per_worker=1, dashboard_address=None))
    theirs = stack.enter_context(Client(cluster, set_as_default=False))
    ours = stack.enter_context(zcluster.connect(cluster.scheduler_address.replace("tcp", "dask")))
    return {
        "own": lambda: timed(lambda: theirs.gather([theirs.submit(add_one, n, pure=False) for n in range(count)])),
        "zcluster": lambda: timed(lambda: ours.gather([ours.submit(add_one, n) for n in range(count)])),
    }


def ray(stack: ExitStack, count: int) -> dict[str, Callable[[], float]]:
    import ray

    ours = stack.enter_context(zcluster.connect("ray://"))
    remote = ray.remote(add_one)
    return {
        "own": lambda: timed(lambda: ray.get([remote.remote(n) for n in range(count)])),
        "zcluster": lambda: timed(lambda: ours.gather([ours.submit(add_one, n) for n in range(count)])),
    }


def etcd(stack: ExitStack, count: int) -> dict[str, Callable[[], float]]:
    import grpc
    from peers.etcd import EtcdCluster

    from zcluster.adapters.etcd.messages import PUT, PutRequest

    nodes = stack.enter_context(EtcdCluster(load=False))
    where = [url.removeprefix("http://") for url in nodes.endpoints.split(",")]
    channel = stack.enter_context(grpc.insecure_channel(where[0]))
    put = channel.unary_unary(PUT.path, PUT.serialize, PUT.parse)
    ours = stack.enter_context(zcluster.connect("etcd://" + ",".join(where)))
    value = bytes(16)
    return {
        "own": lambda: timed(
            lambda: [put(PutRequest(key=b"key/%d" % n, value=value), timeout=10) for n in range(count)]
        ),
        "zcluster": lambda: timed(lambda: [ours.kv.put(f"key/{n}", value) for n in range(count)]),
    }


SYSTEMS = {"dask": dask, "ray": ray, "etcd": etcd}


def main() -> None:
    parser = options(__doc__ or "", rounds=5)
    parser.add_argument("systems", nargs="*", default=list(SYSTEMS), help="of these")
    arguments = parser.parse_args()
    count, rounds = (100, 1) if arguments.quick else (1_000, arguments.rounds)
    known = facts(calls=count)
    say_header("The same calls through zcluster and through a system's own client", known, FAIRNESS)
    rows, measured = [["system", "own client, ms", "zcluster, ms", "ratio", ""]], {}
    for name in arguments.systems:
        with ExitStack() as stack:
            contestants = SYSTEMS[name](stack, count)
            for contestant in contestants.values():  # warm
                contestant()
            found = alternate(rounds, contestants)
        ratio = median(found["zcluster"]) / median(found["own"])
        rows.append(
            [name, spread(found["own"], 0), spread(found["zcluster"], 0), f"{ratio:.2f}", verdict(ratio, TARGET, True)]
        )
        measured[name] = found | {"ratio": ratio}
    say_table(rows)
    write(arguments.json, "adapters", known, measured)


if __name__ == "__main__":
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    main()
