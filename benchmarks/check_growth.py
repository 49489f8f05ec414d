"""How the checker's processor time grows with a history that has operations on prefixes, and more keys as it grows.

python benchmarks/check_growth.py [--rounds 5] [--quick] [--json FILE]
"""

from __future__ import annotations

import json
import random
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from common import facts, options, say_header, say_table, verdict, write

sys.path.insert(0, str(Path(__file__).resolve().parent.parent))
from zcluster.checker.history import parse_history
from zcluster.checker.verdict import check_history

GROWTH_MAX = 12
PAGE = 10
FAIRNESS = (
    "histories of a correct store: each call overlaps a few others, and there is a key for every 20 operations",
    "parsing is counted; each figure is the least of the rounds, in which the two sizes take turns",
)
MIXES = {
    "put get, 2% count": {"put": 49, "get": 49, "count": 2},
    "put get delete, 2% count": {"put": 44, "get": 44, "delete": 10, "count": 2},
    "put get, 2% pages of a list": {"put": 49, "get": 49, "list": 2},
}


def draw_history(weights: dict[str, int], count: int) -> Iterator[str]:
    draw = random.Random(count)
    stored: dict[str, str] = {}
    for number in range(count):
        (kind,) = draw.choices(list(weights), list(weights.values()))
        key = f"k{draw.randrange(count // 20)}"
        fields: dict[str, Any] = {"key": key}
        if kind == "put":
            fields["value"] = stored[key] = str(number)
        elif kind == "get":
            fields["output"] = stored.get(key)
        elif kind == "delete":
            fields["output"] = stored.pop(key, None) is not None
        elif kind == "count":
            fields = {"prefix": "k", "output": len(stored)}
        else:
            page = sorted(pair for pair in stored.items() if pair[0] > key)[:PAGE]
            fields = {"prefix": "k", "after": key, "limit": PAGE, "output": dict(page)}
        times = {"call": 10 * number - draw.randrange(35), "return": 10 * number + draw.randrange(35)}
        yield json.dumps({"client": number % 8, "op": kind, "status": "ok", **fields, **times})


def main() -> None:
    arguments = options("The growth of the linearizability checker's time.", rounds=5).parse_args()
    sizes = (400, 4000) if arguments.quick else (2000, 20_000)
    known = facts(operations=sizes, rounds=arguments.rounds)
    say_header("Checking ten times the history", known, FAIRNESS)
    rows = [["", *(f"{size:,} operations, s" for size in sizes), "answer", "growth", ""]]
    measured = {}
    for name, weights in MIXES.items():
        histories = {size: list(draw_history(weights, size)) for size in sizes}
        taken: dict[int, list[float]] = {size: [] for size in sizes}
        for _ in range(arguments.rounds):
            for size, lines in histories.items():
                began = time.process_time()
                answer = check_history(parse_history(lines), timeout_s=20.0).result
                taken[size].append(time.process_time() - began)
        measured[name] = taken
        small_s, large_s = map(min, taken.values())
        growth = large_s / small_s
        rows.append(
            [name, f"{small_s:.3f}", f"{large_s:.3f}", answer, f"{growth:.1f}", verdict(growth, GROWTH_MAX, True)]
        )
    say_table(rows)
    write(arguments.json, "check_growth", known, measured)


if __name__ == "__main__":
    main()
