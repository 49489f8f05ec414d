"""Checkpoints and a backup while the cluster serves: how long they take, and what the writers notice of them.

Callers write all the time. Stretches take turns: with a checkpoint of all nodes that was asked for; with nothing; with
the checkpoint that all nodes write by themselves when its time has come; with a backup (the command, a process of its
own). Compared is the 99th percentile of their writes.

    python benchmarks/backup.py [--rounds 3] [--keys 1000000] [--callers 16] [--quick] [--json FILE]
"""

from __future__ import annotations

import asyncio
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from common import facts, median, options, say_header, say_table, spread, verdict, write

import zcluster

KEYS = 1_000_000
VALUE_SIZE = 256
SECONDS_MAX = 2.0
"""Of a backup, for each 100,000 keys."""
TIDY_SECONDS = 1.5
"""After a checkpoint nodes trim their logs, and merge what was written meanwhile."""
P99_RATIOS_MAX = {"with": 1.3, "checkpoint": 1.2}
FILLERS = 256
KINDS = {
    "without": "with neither",
    "checkpoint": "with a routine checkpoint",
    "asked": "with a checkpoint that was asked for",
    "with": "with a backup",
}
FAIRNESS = (
    f"3 nodes, defaults (raft, fsync, ipc); writes of {VALUE_SIZE} B to random keys",
    "the backup's time is that of the whole command, the interpreter's start included",
)


async def fill(kv: Any, keys: int) -> None:
    numbers = iter(range(keys))
    value = os.urandom(VALUE_SIZE)

    async def caller() -> None:
        for number in numbers:
            await kv.put(f"key-{number:08d}", value)

    await asyncio.gather(*(caller() for _ in range(FILLERS)))


async def write_until(kv: Any, keys: int, stop: asyncio.Event, latencies: list[float]) -> None:
    """One caller in a closed loop; milliseconds go to `latencies`."""
    value = os.urandom(VALUE_SIZE)
    number = int.from_bytes(os.urandom(4))
    while not stop.is_set():
        number = (number * 1_103_515_245 + 12_345) % (1 << 31)
        began = time.perf_counter_ns()
        await kv.put(f"key-{number % keys:08d}", value)
        latencies.append((time.perf_counter_ns() - began) / 1e6)


async def stretch(kv: Any, keys: int, callers: int, body: Any) -> tuple[list[float], float]:
    """(milliseconds of every write while `body` ran, seconds that it took)."""
    latencies: list[float] = []
    stop = asyncio.Event()
    writers = [asyncio.create_task(write_until(kv, keys, stop, latencies)) for _ in range(callers)]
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


def percentile(values: list[float], share: float) -> float:
    return sorted(values)[int(share * (len(values) - 1))] if values else float("nan")


async def measure(cluster: Any, keys: int, callers: int, rounds: int, file: Path) -> dict[str, list[float]]:
    found: dict[str, list[float]] = {f"{kind}{figure}": [] for kind in KINDS for figure in ("", "_p99", "_s")}
    with cluster.connect() as client:
        kv = client.aio.kv
        await fill(kv, keys)
        await asyncio.to_thread(cluster.checkpoint, 600)
        for number in range(rounds):
            bodies = {
                "asked": asyncio.to_thread(cluster.checkpoint, 600),
                "without": until_writing(cluster, True),
                "checkpoint": until_writing(cluster, False),
                "with": back_up(str(cluster.directory), file),
            }
            for kind, body in bodies.items():
                print(f"  round {number + 1}: {KINDS[kind]}", file=sys.stderr)
                if kind != "checkpoint":  # that one has begun
                    await asyncio.sleep(TIDY_SECONDS)
                latencies, lasted = await stretch(kv, keys, callers, body)
                found[kind] += latencies
                found[f"{kind}_p99"].append(percentile(latencies, 0.99))
                found[f"{kind}_s"].append(lasted)
        client.aio.close()
    return found


def main() -> None:
    parser = options("Backups under load.", rounds=3)
    parser.add_argument("--callers", type=int, default=16)
    parser.add_argument("--keys", type=int, default=KEYS)
    arguments = parser.parse_args()
    rounds, keys = (1, 10_000) if arguments.quick else (arguments.rounds, arguments.keys)
    known = facts(rounds=rounds, keys=keys, callers=arguments.callers)
    say_header("Backup while serving", known, FAIRNESS)
    settings = {"checkpoint_seconds": 5 + keys // 40_000}  # a backup fits between two
    with tempfile.TemporaryDirectory() as directory, zcluster.LocalCluster(nodes=3, workers=0, **settings) as cluster:
        file = Path(directory) / "backup"
        found = asyncio.run(measure(cluster, keys, arguments.callers, rounds, file))
        size_mb = file.stat().st_size / 1e6
    p99 = {name: percentile(found[name], 0.99) for name in KINDS}
    ratios = {name: p99[name] / p99["without"] for name in KINDS}
    rows = [["writes", "seconds", "count", "p50 ms", "p99 ms", "of each round", "max ms"]]
    for name, title in KINDS.items():
        values = found[name]
        each = spread(found[f"{name}_p99"], 2)
        rows.append(
            [
                title,
                spread(found[f"{name}_s"], 1),
                f"{len(values):,}",
                f"{percentile(values, 0.5):.2f}",
                f"{p99[name]:.2f}",
                each,
                f"{max(values):.1f}",
            ]
        )
    say_table(rows)
    print(
        f"\n  backup of {keys:,} keys, {size_mb:.1f} MB: {spread(found['with_s'], 2)} s"
        f" -> {verdict(median(found['with_s']), SECONDS_MAX * max(1, keys / 100_000), at_most=True)}"
    )
    for kind, target in P99_RATIOS_MAX.items():
        print(f"  p99 of writes {KINDS[kind]}: {ratios[kind]:.2f} x -> {verdict(ratios[kind], target, at_most=True)}")
    print(f"  p99 of writes {KINDS['asked']}: {ratios['asked']:.2f} x")
    figures = {k: v for k, v in found.items() if k not in KINDS}
    write(arguments.json, "backup", known, {**figures, "p99_ratios": ratios, "p99_ms": p99})


if __name__ == "__main__":
    main()
