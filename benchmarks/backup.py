"""Checkpoints and a backup while the cluster serves: how long they take, and what writers notice of them.

Sixteen callers write to random keys all the time. The backup's time is that of the whole command.
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from benchmarks import loads
from benchmarks.scorecard import OWN, Experiment, Figures, Target, measure_one

KEYS = 200_000
CALLERS = 16
VALUE_SIZE = 256
TIDY_SECONDS = 1.5
"""After a checkpoint nodes trim their logs, and merge what was written meanwhile."""

NOTHING = f"none, with {KEYS:,} keys of {VALUE_SIZE} B"
ROUTINE, REQUESTED = (f"all nodes write a {kind} checkpoint" for kind in ("routine", "requested"))
BACKUP = "a backup"
DURATION, P99 = "duration, s", f"p99 of puts by {CALLERS} callers, ms"


async def write_until(kv: Any, keys: int, stop: asyncio.Event, latencies: list[float]) -> None:
    """One caller in a closed loop; milliseconds go to `latencies`."""
    value = os.urandom(VALUE_SIZE)
    number = int.from_bytes(os.urandom(4))
    while not stop.is_set():
        number = (number * 1_103_515_245 + 12_345) % (1 << 31)
        began = time.perf_counter_ns()
        await kv.put(f"key-{number % keys:08d}", value)
        latencies.append((time.perf_counter_ns() - began) / 1e6)


async def stretch(kv: Any, keys: int, body: Any) -> tuple[list[float], float]:
    """(milliseconds of every write while `body` ran, seconds that it took)."""
    latencies: list[float] = []
    stop = asyncio.Event()
    writers = [asyncio.create_task(write_until(kv, keys, stop, latencies)) for _ in range(CALLERS)]
    await asyncio.sleep(0.2)  # until all of them are under way
    latencies.clear()
    began = time.perf_counter()
    await body
    seconds = time.perf_counter() - began
    during = list(latencies)
    stop.set()
    await asyncio.gather(*writers)
    return during, seconds


async def run_python(*arguments: str) -> None:
    process = await asyncio.create_subprocess_exec(sys.executable, *arguments, stdout=asyncio.subprocess.DEVNULL)
    if await process.wait():
        raise SystemExit(f"failed: {' '.join(arguments)}")


async def back_up(directory: str, file: Path) -> None:
    await run_python("-m", "zcluster", "-c", directory, "-q", "backup", "--force", str(file))


async def until_writing(cluster: Any, writing: bool) -> None:
    """Until some node writes a checkpoint, or none does."""
    places = list(Path(cluster.directory).glob("data/*/checkpoints"))
    while any(name.endswith(".tmp") for place in places for name in os.listdir(place)) != writing:
        await asyncio.sleep(0.1)


async def stretches(cluster: Any, kv: Any, keys: int, file: Path) -> Figures:
    """Return figures whose titles are "ROW: COLUMN"."""
    works = {
        REQUESTED: lambda: asyncio.to_thread(cluster.checkpoint, 600),
        NOTHING: lambda: until_writing(cluster, True),
        ROUTINE: lambda: until_writing(cluster, False),
        BACKUP: lambda: back_up(str(cluster.directory), file),
    }
    await asyncio.to_thread(cluster.checkpoint, 600)
    figures: Figures = {f"{NOTHING}: {P99}": None}  # the first row
    for kind, work in works.items():
        if kind != ROUTINE:  # that one has begun
            await asyncio.sleep(TIDY_SECONDS)
        latencies, seconds = await stretch(kv, keys, work())
        figures[f"{kind}: {P99}"] = loads.p99(latencies)
        if kind != NOTHING:
            figures[f"{kind}: {DURATION}"] = seconds
    return figures


def under_load(system: str, scale: float) -> Figures:
    keys = int(KEYS * scale)
    period_s = 5 + keys // 40_000  # a backup fits between two routine checkpoints
    with (
        tempfile.TemporaryDirectory() as directory,
        loads.own_cluster(system, checkpoint_seconds=period_s) as (cluster, client),
    ):
        loads.fill(client, (f"key-{number:08d}" for number in range(keys)), os.urandom(VALUE_SIZE))
        return asyncio.run(stretches(cluster, client.aio.kv, keys, Path(directory, "backup")))


EXPERIMENTS = {
    "load": Experiment(
        under_load,
        (OWN,),
        rounds=1,
        targets=[
            Target(f"p99 of puts during: {kind}", (f"{kind}: {P99}", OWN), (f"{NOTHING}: {P99}", OWN), bound)
            for kind, bound in ((ROUTINE, 1.2), (BACKUP, 1.3))
        ],
    )
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
