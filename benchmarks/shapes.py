"""Puts of clusters with more nodes, and of larger values: what is left of three nodes' throughput, and of the disk's.

python benchmarks/shapes.py [--rounds 5] [--seconds 20] [--quick] [--json FILE]
"""

from __future__ import annotations

import os
import tempfile
import threading
import time
from functools import partial

from common import alternate, facts, median, options, say, say_header, say_table, verdict, write

import zcluster
from zcluster.bench import run_kv
from zcluster.bench.loops import Load
from zcluster.bench.workload import KvWork

CALLERS = 256
VALUE_SIZE = 256
NODES = {3: None, 5: 0.8, 7: 0.72}
SIZES = {256: None, 4 << 10: None, 64 << 10: 0.6}
SIZE_CALLERS = 64
COPIES = 3
WRITE_BYTES = 1 << 20
FAIRNESS = (
    f"every write synced; {CALLERS} callers in a closed loop and {VALUE_SIZE} B values, or {SIZE_CALLERS} callers and"
    " larger values of three nodes",
    f"the disk: {COPIES} threads write the same bytes to a file each, {WRITE_BYTES >> 20} MiB at a time, each synced",
)


def puts(nodes: int, value_size: int, callers: int, seconds: float) -> float:
    """A second."""
    load = Load(callers=callers, duration_s=seconds, warmup_s=1.0)
    with zcluster.LocalCluster(nodes=nodes, workers=0) as cluster, cluster.connect() as client:
        return run_kv(client, load, KvWork(value_size=value_size, key_space=1_000)).throughput_per_s


def copies(seconds: float) -> float:
    """Bytes a second that reach each of three files."""
    data, written = os.urandom(WRITE_BYTES), [0] * COPIES

    def copy(number: int) -> None:
        with tempfile.TemporaryFile() as file:
            give_up = time.monotonic() + seconds
            while time.monotonic() < give_up:
                os.write(file.fileno(), data)
                os.fdatasync(file.fileno())
                written[number] += len(data)

    threads = [threading.Thread(target=copy, args=(number,)) for number in range(COPIES)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    return min(written) / seconds


def main() -> None:
    parser = options("Node counts and value sizes.", rounds=5)
    parser.add_argument("--seconds", type=float, default=20.0, help="of a round; it should span several checkpoints")
    arguments = parser.parse_args()
    rounds, seconds = (1, 1.0) if arguments.quick else (arguments.rounds, arguments.seconds)
    known = facts(rounds=rounds, seconds=seconds)
    say_header("Node counts and value sizes", known, FAIRNESS)
    by_nodes = alternate(
        rounds, {f"{nodes} nodes": partial(puts, nodes, VALUE_SIZE, CALLERS, seconds) for nodes in NODES}
    )
    by_size = alternate(
        rounds,
        {f"{size:,} B": partial(puts, 3, size, SIZE_CALLERS, seconds) for size in SIZES}
        | {"disk": partial(copies, seconds)},
    )
    rows = [["", "puts/s", "MB/s", "share", "target"]]
    first = median(by_nodes["3 nodes"])
    for (name, found), target in zip(by_nodes.items(), NODES.values(), strict=True):
        share = median(found) / first
        judged = "" if target is None else verdict(share, target, at_most=False)
        rows.append([name, f"{median(found):,.0f}", "", f"{share:.0%} of 3 nodes", judged])
    disk = median(by_size["disk"])
    for (name, found), (size, target) in zip(by_size.items(), SIZES.items(), strict=False):
        share = median(found) * size / disk
        judged = "" if target is None else verdict(share, target, at_most=False)
        rows.append(
            [name, f"{median(found):,.0f}", f"{median(found) * size / 1e6:,.1f}", f"{share:.0%} of the disk", judged]
        )
    rows.append(["disk", "", f"{disk / 1e6:,.1f}", "", ""])
    say_table(rows)
    say("")
    write(arguments.json, "shapes", known, by_nodes | by_size)


if __name__ == "__main__":
    main()
