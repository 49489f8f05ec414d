"""What checkpoints, a backup and the archive cost a cluster that serves, and how fast an archive is restored.

`load`: sixteen callers write to random keys all the time. The backup's time is that of the whole command.

`archive`: 256 coroutines write for the time of three uploads. The archive is a directory on the cluster's own disk.
Then eight coroutines write large values to one node, which is the most bytes that a program can log.

`restore`: both logs overwrite the same keys, so their states have one size. A restore runs in a new process, and is
timed until its data is in place. It stands beside the fastest writing: concurrent pipelines to one node, unarchived.
"""

from __future__ import annotations

import asyncio
import itertools
import multiprocessing
import os
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ProcessPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from benchmarks import loads, store
from benchmarks.scorecard import ONE_NODE, OWN, Experiment, Figures, Target, beside, measure_one

KEYS = 200_000
CALLERS = 16
VALUE_SIZE = 256
TIDY_SECONDS = 1.5
"""After a checkpoint nodes trim their logs, and merge what was written meanwhile."""

NOTHING = f"none, with {KEYS:,} keys of {VALUE_SIZE} B"
ROUTINE, REQUESTED = (f"all nodes write a {kind} checkpoint" for kind in ("routine", "requested"))
BACKUP = "a backup"
DURATION, P99 = "duration, s", f"p99 of puts by {CALLERS} callers, ms"

ARCHIVED = "zcluster-archive"
ARCHIVED_SECONDS = 15
LARGE_BYTES, LARGE_CALLERS, LARGE_KEYS, LARGE_SECONDS = 512 << 10, 8, 16, 8
SHORT_LOG, LONG_LOG = 300_000, 3_000_000
"""A shorter log does not fill a restore's buffers, or the store's history of 100,000 changes."""
PIPELINE_PUTS, PIPELINES = 1_000, 4

PUTS = f"puts per second for {ARCHIVED_SECONDS} s, 256 callers"
PUTS_P99 = "p99 of those puts, ms"
GAPS = "gaps that they left in the archive"
WRITTEN_MB = f"MB per second written to one node for {LARGE_SECONDS} s, in values of {LARGE_BYTES >> 10} KiB"
ARCHIVED_MB = "MB per second archived meanwhile"
LARGE_GAPS = "gaps that those values left in the archive"
FASTEST_PUTS = f"puts per second in pipelines of {PIPELINE_PUTS:,}, without an archive"
REPLAYED_PUTS = f"puts per second that a restore replays, from a log of {LONG_LOG:,}"
RESTORE_MEMORY = {puts: f"peak memory of a restore, with a log of {puts:,} puts, MB" for puts in (SHORT_LOG, LONG_LOG)}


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


# -- the archive ------------------------------------------------------------------------------------------------------
# Its modules are imported where they are used, because a baseline may lack them.


@contextmanager
def archived_cluster(system: str, archive: str, **settings: Any) -> Iterator[Any]:
    """Provide the client of a new cluster whose archive has its first base. The archive is complete afterwards."""
    from zcluster.system import archive_progress

    with loads.own_cluster(system, archive=archive, **settings) as (cluster, client):
        while not (progress := archive_progress.read(cluster.directory, archive)) or not progress.complete_ms:
            time.sleep(0.05)
        yield client


def count_gaps(archive: str) -> int:
    from zcluster.admin.archive.reading import read_histories, silent
    from zcluster.admin.archive.target import open_target

    (history,) = read_histories(open_target(archive), silent)
    return len(history.ranges()) - 1


def sustained_puts(client: Any, scale: float) -> Figures:
    result = store.own_load(client, is_get=False, callers=256, seconds=ARCHIVED_SECONDS * scale)
    return {PUTS: result.throughput_per_s, PUTS_P99: result.latency.p99 / 1000}


def large_puts(client: Any, scale: float, archive: str | None = None) -> Figures:
    """Measure the writer and the archiver over the same time, which begins when both are under way."""
    keys, value = itertools.cycle(range(LARGE_KEYS)), os.urandom(LARGE_BYTES)
    written_bytes = 0

    async def write() -> None:
        nonlocal written_bytes
        while True:
            await client.aio.kv.put(f"key-{next(keys)}", value, timeout=60)
            written_bytes += len(value)

    def read_counters() -> tuple[float, int, int]:
        logs = Path(archive).glob("*/*/log/*") if archive else []
        return time.perf_counter(), written_bytes, sum(log.stat().st_size for log in logs)

    async def measure() -> Figures:
        async with asyncio.TaskGroup() as group:
            writers = [group.create_task(write()) for _ in range(LARGE_CALLERS)]
            await asyncio.sleep(3 * scale)
            before = read_counters()
            await asyncio.sleep(LARGE_SECONDS * scale)
            seconds, written, archived = (end - start for start, end in zip(before, read_counters(), strict=True))
            for writer in writers:
                writer.cancel()
        return {WRITTEN_MB: written / seconds / 1e6} | ({ARCHIVED_MB: archived / seconds / 1e6} if archive else {})

    return asyncio.run(measure())


def archiving(system: str, scale: float) -> Figures:
    if system != ARCHIVED:
        with loads.own_cluster(OWN) as (_, client):
            figures = sustained_puts(client, scale)
        with loads.own_cluster(ONE_NODE) as (_, client):
            return figures | large_puts(client, scale)
    with tempfile.TemporaryDirectory() as archive:
        with archived_cluster(OWN, archive) as client:
            figures = sustained_puts(client, scale)
        figures[GAPS] = count_gaps(archive)
    with tempfile.TemporaryDirectory() as archive:
        with archived_cluster(ONE_NODE, archive) as client:
            figures |= large_puts(client, scale, archive)
        return figures | {LARGE_GAPS: count_gaps(archive)}


def fastest_puts_per_s(system: str, seconds: float) -> float:
    keys, value = store.keys(), store.WORK.value()
    with loads.own_cluster(system) as (_, client):

        async def send_pipeline() -> None:
            async with client.aio.kv.pipeline() as pipeline:
                for key in itertools.islice(keys, PIPELINE_PUTS):
                    pipeline.put(key, value)

        return loads.many_callers(send_pipeline, PIPELINES, seconds).throughput_per_s * PIPELINE_PUTS


class Restored(NamedTuple):
    puts_per_s: float
    memory_mb: float


def restore_here(archive: str, puts: int) -> Restored:
    from zcluster.admin.archive.history import Moment
    from zcluster.admin.restoring.restore import restore

    seeded_at = []
    began = time.perf_counter()
    cluster, _, manifest = restore(
        Moment(archive), f"restored-{os.getpid()}", {}, seeded=lambda _: seeded_at.append(time.perf_counter())
    )
    asyncio.run(run_python("-m", "zcluster", "-c", str(cluster.directory), "-q", "down", "--purge", "--yes"))
    if manifest.revision != puts:
        raise RuntimeError(f"{manifest.revision} of {puts} puts were restored")
    return Restored(puts / (seeded_at[0] - began), loads.memory_mb([os.getpid()]))


def write_and_restore(system: str, puts: int) -> Restored:
    with tempfile.TemporaryDirectory() as archive:
        # Without checkpoints the node keeps its log, so the archive has no gap however fast this writes.
        with archived_cluster(system, archive, checkpoint_bytes=1 << 30) as client:
            loads.fill(client, itertools.islice(store.keys(), puts), store.WORK.value())
        if len(list(Path(archive).glob("*/*/base/*"))) != 1:
            raise RuntimeError("the archive has a later base, so a restore would not replay the whole log")
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            return pool.submit(restore_here, archive, puts).result()


def restoring(system: str, scale: float) -> Figures:
    short = write_and_restore(system, int(SHORT_LOG * scale))
    long = write_and_restore(system, int(LONG_LOG * scale))
    return {
        FASTEST_PUTS: fastest_puts_per_s(system, 3 * scale),
        REPLAYED_PUTS: long.puts_per_s,
        RESTORE_MEMORY[SHORT_LOG]: short.memory_mb,
        RESTORE_MEMORY[LONG_LOG]: long.memory_mb,
    }


EXPERIMENTS = {
    "archive": Experiment(
        archiving,
        (OWN, ARCHIVED),
        targets=[
            beside(PUTS, OWN, 0.9, ARCHIVED, main=True),
            Target("the archiver beside the fastest writer", (ARCHIVED_MB, ARCHIVED), (WRITTEN_MB, ARCHIVED), 0.9),
        ],
    ),
    "restore": Experiment(
        restoring,
        (ONE_NODE,),
        targets=[
            Target("a replay beside the fastest writing", (REPLAYED_PUTS, ONE_NODE), (FASTEST_PUTS, ONE_NODE), 1),
            Target(
                "memory for ten times the log",
                (RESTORE_MEMORY[LONG_LOG], ONE_NODE),
                (RESTORE_MEMORY[SHORT_LOG], ONE_NODE),
                1.1,
            ),
        ],
    ),
    "load": Experiment(
        under_load,
        (OWN,),
        targets=[
            Target(f"p99 of puts during: {kind}", (f"{kind}: {P99}", OWN), (f"{NOTHING}: {P99}", OWN), bound)
            for kind, bound in ((ROUTINE, 1.2), (BACKUP, 1.3))
        ],
    ),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
