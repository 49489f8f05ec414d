"""Actors and services beside Ray's actors and Ray Serve, each through its own handle.

Batches hold up to 32 calls, wait up to 5 ms, and go to one replica. For the faults, each of two replicas runs one call
of 5 ms at a time. Ray Serve has no HTTP proxy and no access log, and may have enough calls in flight to fill batches.
zcluster's service has no `retries`, so a call that is running in a killed replica fails.
"""

from __future__ import annotations

import asyncio
import os
import signal
import tempfile
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import zcluster
from benchmarks import loads
from benchmarks.peers import ray
from benchmarks.scorecard import OWN, Experiment, Figures, Target, beside, measure_one

RAY = "Ray"
CALLERS = 64
BATCH_SIZE = 32
BATCH_S = 0.005

ACTOR_CALL = "one call of an actor, there and back, µs"
CALL = "one call of a service, there and back, µs"
BATCHES = f"calls per second by {CALLERS} callers, with 5 ms a batch"
DEPLOY = "calls that fail in a deploy under load"
KILL = "calls that fail when a replica is killed under load"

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
    """A running service. `method` returns the function that calls a method; `deploy` replaces the replicas.

    `echoing_actor` starts an actor in the same system, and returns a function that calls it and waits.
    """

    method: Callable[[str], Call]
    deploy: Callable[[], object]
    echoing_actor: Callable[[], Call]


@contextmanager
def own_service(replicas: int) -> Iterator[Served]:
    def echoing_actor() -> Call:
        echo = client.actor(Echo).echo
        return lambda number: echo(number).result()

    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "model.py").write_text(MODULE.replace("REPLICAS", str(replicas)))
        command = loads.Commands(directory)
        try:
            command("up", "--nodes", "1", "--workers", "2")
            command("deploy", "model")
            with zcluster.connect(command.cluster_directory) as client:
                deploy = partial(command, "deploy", "model")
                yield Served(partial(getattr, client.service("Model")), deploy, echoing_actor)
        finally:
            command("down")


@contextmanager
def ray_serve(replicas: int) -> Iterator[Served]:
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

    def echoing_actor() -> Call:
        actor = instance.remote(Echo).remote()
        return lambda number: instance.get(actor.echo.remote(number))

    with ray.running() as instance:
        serve.start(proxy_location="Disabled")
        deploy = partial(serve.run, Model.bind(), route_prefix=None)
        handle = deploy()
        yield Served(lambda name: getattr(handle, name).remote, deploy, echoing_actor)


SERVERS = {OWN: own_service, RAY: ray_serve}


async def under_load(call: Callable[[], Awaitable[object]], meanwhile: Callable[[], Awaitable[Figures]]) -> Figures:
    """Keep all callers busy until `meanwhile` has returned."""
    event = asyncio.ensure_future(meanwhile())

    async def keep_calling() -> None:
        while not event.done():
            await call()

    await asyncio.gather(*(keep_calling() for _ in range(CALLERS)))
    return event.result()


def batched_calls_per_s(double: Call, seconds: float) -> Figures:
    answered = 0

    async def call() -> None:
        nonlocal answered
        assert await double(21) == 42
        answered += 1

    async def count() -> Figures:
        while answered < 4 * CALLERS:
            await asyncio.sleep(0.1)
        before, began = answered, time.perf_counter()
        await asyncio.sleep(seconds)
        while answered < before + 4 * CALLERS:  # on a busy machine, a short run may see no answer
            await asyncio.sleep(0.1)
        return {BATCHES: (answered - before) / (time.perf_counter() - began)}

    return asyncio.run(under_load(call, count))


def calls(system: str, scale: float) -> Figures:
    count = int((3_000 if system == OWN else 300) * scale)
    with SERVERS[system](1) as served:
        echo = served.method("echo")
        return {
            ACTOR_CALL: loads.round_trip_us(served.echoing_actor(), count),
            CALL: loads.round_trip_us(lambda number: echo(number).result(), count),
            **batched_calls_per_s(served.method("double"), scale),
        }


def faults(system: str, scale: float) -> Figures:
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

    with SERVERS[system](2) as served:
        work = served.method("work")
        return asyncio.run(under_load(call, disturb))


EXPERIMENTS = {
    "calls": Experiment(
        calls,
        (OWN, RAY),
        targets=[
            beside(ACTOR_CALL, RAY, 0.5),
            Target("call of a service, to an actor's", (CALL, OWN), (ACTOR_CALL, OWN), 1.3),
            beside(CALL, RAY, 0.25),
            beside(BATCHES, RAY, 1.5),
        ],
    ),
    "faults": Experiment(faults, (OWN, RAY)),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
