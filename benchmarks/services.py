"""A service beside a plain actor and Ray Serve, taking turns.

python benchmarks/services.py [--only call batches] [--systems zcluster] [--rounds 1] [--quick] [--json FILE]

It needs Ray Serve: `pip install "ray[serve]"`.
"""

from __future__ import annotations

import argparse
import asyncio
import importlib.metadata
import importlib.util
import json
import os
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import scorecard
from common import facts, median, say_header, write
from scorecard import Experiment, Figures, Target

OWN, ACTOR, SERVE = SYSTEMS = ("zcluster", "actor", "Serve")
CALLERS = 64
BATCH_SIZE = 32
BATCH_S = 0.005
FAIRNESS = (
    "every measurement is a fresh program with a fresh system, and calls through the system's own handle",
    f"batches: one replica; {CALLERS} coroutines; batches of up to {BATCH_SIZE}, which wait up to 5 ms and take 5 ms",
    "Ray Serve has no HTTP proxy and no access log, and max_ongoing_requests is raised so that batches can fill",
    f"faults: two replicas, each of which runs one call of 5 ms at a time; {CALLERS} coroutines",
)

CALL = "one call, there and back, µs"
BATCHES = f"{CALLERS} callers, 5 ms a batch, calls per second"
DEPLOY = "calls that fail in a deploy under load"
KILL = "calls that fail when a replica is killed under load"

TARGETS = (
    Target("call, to a plain actor", (CALL, OWN), (CALL, ACTOR), 1.3, at_most=True),
    Target("call, to Ray Serve", (CALL, OWN), (CALL, SERVE), 0.25, at_most=True),
    Target("batches, to Ray Serve", (BATCHES, OWN), (BATCHES, SERVE), 1.5, at_most=False),
)

MODULE = f"""
import os, time, zcluster

@zcluster.service(replicas=REPLICAS)
class Model:
    def echo(self, number):
        return number

    def work(self):
        time.sleep({BATCH_S})
        return os.getpid()

    @zcluster.batched(size={BATCH_SIZE}, wait={BATCH_S})
    def double(self, numbers):
        time.sleep({BATCH_S})
        return [2 * number for number in numbers]
"""

Call = Callable[..., Any]


class Echo:
    def echo(self, number: int) -> int:
        return number


@dataclass(frozen=True)
class Served:
    """A running service. `method` returns the function that calls a method; `deploy` replaces the replicas."""

    method: Callable[[str], Call]
    deploy: Callable[[], object]


@contextmanager
def own_service(replicas: int) -> Iterator[Served]:
    import zcluster

    with tempfile.TemporaryDirectory() as directory:
        os.environ["ZCLUSTER_HOME"] = directory
        Path(directory, "model.py").write_text(MODULE.replace("REPLICAS", str(replicas)))

        def command(*arguments: str) -> None:
            subprocess.run(
                [sys.executable, "-m", "zcluster", *arguments], cwd=directory, check=True, capture_output=True
            )

        try:
            command("up", "--nodes", "1", "--workers", "2")
            command("deploy", "model")
            with zcluster.connect() as client:
                yield Served(partial(getattr, client.service("Model")), partial(command, "deploy", "model"))
        finally:
            command("down")


@contextmanager
def ray_serve(replicas: int) -> Iterator[Served]:
    import ray
    from ray import serve

    @serve.deployment(
        num_replicas=replicas,
        max_ongoing_requests=2 * CALLERS if replicas == 1 else 5,  # the second is the default
        ray_actor_options={"num_cpus": 0},
        logging_config={"enable_access_log": False, "log_level": "ERROR"},
    )
    class Model:
        async def echo(self, number: int) -> int:
            return number

        async def work(self) -> int:
            time.sleep(BATCH_S)
            return os.getpid()

        @serve.batch(max_batch_size=BATCH_SIZE, batch_wait_timeout_s=BATCH_S)
        async def double(self, numbers: list[int]) -> list[int]:
            time.sleep(BATCH_S)
            return [2 * number for number in numbers]

    ray.init("local", num_cpus=2, include_dashboard=False, _node_ip_address="127.0.0.1", logging_level="error")
    try:
        serve.start(proxy_location="Disabled")
        handle = serve.run(Model.bind(), route_prefix=None)
        yield Served(lambda name: getattr(handle, name).remote, lambda: serve.run(Model.bind(), route_prefix=None))
    finally:
        ray.shutdown()


SERVERS = {OWN: own_service, SERVE: ray_serve}


async def under_load(call: Callable[[], Awaitable[object]], meanwhile: Callable[[], Awaitable[Figures]]) -> Figures:
    """Keep all callers busy until `meanwhile` has returned."""
    event = asyncio.ensure_future(meanwhile())

    async def keep_calling() -> None:
        while not event.done():
            await call()

    await asyncio.gather(*(keep_calling() for _ in range(CALLERS)))
    return event.result()


@dataclass(frozen=True)
class Scenario:
    """The experiments, with all sizes divided by `divisor`."""

    divisor: int

    def call(self, name: str) -> Figures:
        if name != ACTOR:
            with SERVERS[name](1) as served:
                return self._round_trips(served.method("echo"))
        import zcluster

        with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as client:
            return self._round_trips(client.actor(Echo).echo)

    def _round_trips(self, echo: Call) -> Figures:
        count, trips_ns = 3_000 // self.divisor, []
        for number in range(count):
            began_ns = time.perf_counter_ns()
            assert echo(number).result() == number
            trips_ns.append(time.perf_counter_ns() - began_ns)
        return {CALL: median(trips_ns[count // 3 :]) / 1000}

    def batches(self, name: str) -> Figures:
        answered = 0

        async def call() -> None:
            nonlocal answered
            assert await double(21) == 42
            answered += 1

        async def count() -> Figures:
            while answered < 4 * CALLERS:
                await asyncio.sleep(0.1)
            before, began = answered, time.perf_counter()
            await asyncio.sleep(5 / self.divisor)
            while answered < before + 4 * CALLERS:  # on a busy machine, a short run may see no answer
                await asyncio.sleep(0.1)
            return {BATCHES: (answered - before) / (time.perf_counter() - began)}

        with SERVERS[name](1) as served:
            double = served.method("double")
            return asyncio.run(under_load(call, count))

    def faults(self, name: str) -> Figures:
        pids: list[int] = []
        failures: list[Exception] = []

        async def call() -> None:
            try:
                pids.append(await work())
            except Exception as error:
                failures.append(error)

        async def until_served_by_two_others(earlier: set[int]) -> None:
            while len(set(pids[-4 * CALLERS :])) != 2 or earlier & set(pids[-4 * CALLERS :]):
                await asyncio.sleep(0.1)

        async def disturb() -> Figures:
            await until_served_by_two_others(set())
            old = set(pids)
            await asyncio.to_thread(served.deploy)
            await until_served_by_two_others(old)
            in_deploy, victim = len(failures), pids[-1]
            os.kill(victim, signal.SIGKILL)
            await until_served_by_two_others({victim})
            return {DEPLOY: in_deploy, KILL: len(failures) - in_deploy}

        with SERVERS[name](2) as served:
            work = served.method("work")
            return asyncio.run(under_load(call, disturb))


def in_fresh_program(experiment: str, quick: bool, name: str) -> Figures:
    """Run this script for one measurement, so that no earlier one has left threads in it."""
    command = [sys.executable, __file__, "--measure", experiment, name, *(["--quick"] if quick else [])]
    output = subprocess.run(command, stdout=subprocess.PIPE, text=True, check=True).stdout
    return json.loads(next(line for line in output.splitlines() if line.startswith("{")))


def main() -> None:
    systems = {"call": SYSTEMS, "batches": (OWN, SERVE), "faults": (OWN, SERVE)}
    parser = scorecard.parser_for("A service beside an actor and Ray Serve.", tuple(systems), SYSTEMS, timed=False)
    parser.add_argument("--measure", nargs=2, help=argparse.SUPPRESS)
    arguments = parser.parse_args()
    rounds, scenario = (1, Scenario(10)) if arguments.quick else (arguments.rounds, Scenario(1))
    if arguments.measure:
        experiment, name = arguments.measure
        print(json.dumps(getattr(scenario, experiment)(name)))
        return
    if SERVE in arguments.systems and importlib.util.find_spec("ray") is None:
        parser.error('Ray Serve is not installed: pip install "ray[serve]", or leave it out with --systems')
    experiments = {
        name: Experiment(partial(in_fresh_program, name, arguments.quick), contestants, once=name == "faults")
        for name, contestants in systems.items()
    }
    peers = f"Ray Serve {importlib.metadata.version('ray')}" if SERVE in arguments.systems else ""
    known = facts(peers=peers, rounds=rounds, divisor=scenario.divisor)
    say_header("Services", known, FAIRNESS)
    measured = scorecard.run(experiments, arguments.only, arguments.systems, rounds)
    scorecard.say_results(measured, TARGETS)
    write(arguments.json, "services", known, measured)


if __name__ == "__main__":
    os.environ.setdefault("RAY_USAGE_STATS_ENABLED", "0")
    os.environ.setdefault("RAY_worker_niceness", "0")  # by default, any other load starves the workers
    main()
