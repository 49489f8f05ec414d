"""Write what was measured last into docs/performance.md, and draw its curves.

    for scenario in kv_throughput coordination shapes costs tasks big_data backup failover recovery startup; do
        python benchmarks/$scenario.py --json benchmarks/results/$scenario.json
    done
    python benchmarks/report.py

The page keeps its text. A table stands between `<!-- SCENARIO -->` and `<!-- end -->`, and is made anew from
results/SCENARIO.json; the curves are in docs/performance.svg.
"""

from __future__ import annotations

import json
import re
import statistics
from collections.abc import Callable, Iterator
from html import escape
from pathlib import Path
from typing import Any

from zcluster.bench.sweep import Scale, ticks

HERE = Path(__file__).resolve().parent
PAGE = HERE.parent / "docs" / "performance.md"
PICTURE = PAGE.with_suffix(".svg")
BLOCK = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
POOL = "ProcessPoolExecutor"

Rows = Iterator[list[str]]


def load(scenario: str) -> dict[str, Any]:
    found: dict[str, Any] = json.loads((HERE / "results" / f"{scenario}.json").read_text())
    return found


def middle(rounds: list[Any], *names: str) -> float:
    """The median over the rounds of what is found by these names."""
    values = []
    for one in rounds:
        for name in names:
            one = one[name]
        values.append(one)
    return statistics.median(values)


# -- tables: a header, then rows ---------------------------------------------------------------------------------------
def kv_throughput(measured: dict[str, Any]) -> Rows:
    yield ["", "callers", "zcluster", "etcd", "Redis", "p50", "etcd's", "Redis'"]
    for case, outcomes in measured.items():
        operation, callers = case.split()
        rounds = [outcomes.get(name) for name in ("zcluster", "etcd", "Redis")]
        rates = [f"{middle(each, 'throughput_per_s'):,.0f}" if each else "" for each in rounds]
        waits = [f"{middle(each, 'latency_us', 'p50') / 1000:,.2f} ms" if each else "" for each in rounds]
        yield [f"{operation}s a second", callers, *rates, *waits]


def coordination(measured: dict[str, Any]) -> Rows:
    names = {
        "puts_per_s": "puts a second, 100 callers",
        "increments_per_s": "increments of one key a second, 100 callers",
        "put_us": "one put, µs",
        "seen_us": "from before the put until a watcher has it, µs",
        "lock_us": "lock and unlock, µs",
    }
    yield ["", "zcluster", "etcd"]
    for name, title in names.items():
        yield [title, *(f"{middle(each, name):,.0f}" if name in each[0] else "" for each in measured.values())]


def shapes(measured: dict[str, Any]) -> Rows:
    first, disk = middle(measured["3 nodes"]), middle(measured["disk"])
    yield ["", "puts a second", ""]
    for name, rounds in measured.items():
        rate = middle(rounds)
        if name.endswith("nodes"):
            yield [name, f"{rate:,.0f}", f"{rate / first:.0%} of 3 nodes"]
        elif name != "disk":
            share = rate * int(name.removesuffix(" B").replace(",", "")) / disk
            yield [f"values of {name}", f"{rate:,.0f}", f"{share:.0%} of what three copies to this disk reach"]


def costs(measured: dict[str, Any]) -> Rows:
    yield ["processor time of", "process", "µs", "of that in the system", "sleeps", "system calls"]
    for case, rounds in measured.items():
        operation, callers = case.split()
        if callers != "1":
            continue
        total = 0.0
        for process in rounds[0]["processes"]:
            user, system, sleeps = (middle(rounds, "processes", process, name) for name in ("user", "system", "sleeps"))
            total += user + system
            calls = sum(rounds[0]["calls"].get(process, {}).values())
            yield [
                f"one {operation}",
                process,
                f"{user + system:,.0f}",
                f"{system:,.0f}",
                f"{sleeps:.1f}",
                f"{calls:.0f}",
            ]
        yield ["", f"**all**, in {middle(rounds, 'p50_us'):,.0f} µs", f"**{total:,.0f}**", "", "", ""]


def tasks(measured: dict[str, Any]) -> Rows:
    names = {
        "submit_per_s": "submitted a second, all results back",
        "trip_p50_us": "one there and back, p50, µs",
        "auto_map_per_s": "items a second by `map`; the peer's with its best `chunksize`",
        "look_up_map_per_s": "the same, looking into a global of 200,000 entries",
        "dask_ms": "2,000 small `dask.delayed` calls with `scheduler=pool`, ms",
        "joblib_block_ms": "a second joblib block, ms; the peer is loky",
    }
    yield ["", "zcluster", f"`{POOL}`"]
    for name, title in names.items():
        yield [title, *(f"{middle(each, name):,.0f}" for each in measured.values())]


def big_data(measured: dict[str, Any]) -> Rows:
    yield ["an array of", "zcluster", f"`{POOL}`"]
    for case in measured["zcluster"][0]:
        yield [case, *(f"{middle(each, case):,.0f} ms" for each in measured.values())]


def backup(measured: dict[str, Any]) -> Rows:
    yield ["a million keys of 256 B; meanwhile", "which takes", "p99 of writes, 16 callers", ""]
    titles = {
        "without": "nothing",
        "checkpoint": "all nodes write a routine checkpoint",
        "asked": "all nodes are asked for one",
        "with": "a backup is made",
    }
    for kind, title in titles.items():
        lasts = "" if kind == "without" else f"{middle(measured[f'{kind}_s']):.0f} s"
        yield [title, lasts, f"{measured['p99_ms'][kind]:.1f} ms", f"{measured['p99_ratios'][kind]:.2f} ×"]


def failover(measured: dict[str, Any]) -> Rows:
    titles = {"kill": "the leader is killed", "pause": "the leader hangs"}
    yield ["without service when", "zcluster", "etcd"]
    for fault, outcomes in measured.items():
        yield [titles.get(fault, fault), *(f"{middle(each, 'outage_ms'):,.0f} ms" for each in outcomes.values())]


def recovery(measured: dict[str, Any]) -> Rows:
    yield ["a million keys of 100 B", ""]
    yield ["memory of a replica", f"{middle(measured['memory_mb']):,.0f} MB"]
    yield ["all nodes killed: from their start to the next write", f"{middle(measured['serving_s']):.1f} s"]


def startup(measured: dict[str, Any]) -> Rows:
    names = {
        "up_s": ("from the command to a cluster that serves", "{:.2f} s"),
        "idle_percent": ("processor time of an idle cluster", "{:.1f} %"),
        "replica_rss_mb": ("memory of an empty replica", "{:.0f} MB"),
    }
    yield ["", "zcluster", "etcd"]
    for name, (title, form) in names.items():
        yield [title, *(form.format(statistics.median(each[name])) for each in measured.values())]


def conditions(facts: dict[str, Any], scenario: str) -> str:
    peers = facts.get("peers") or facts.get("peer") or ""
    known = [
        f"`benchmarks/{scenario}.py`",
        f"{facts['cores']} cores, {facts['cpu']}",
        f"Python {facts['python']}",
        peers,
    ]
    return f"*{', '.join(filter(None, [*known, facts['date']]))}*"


TABLES: dict[str, Callable[[dict[str, Any]], Rows]] = {
    each.__name__: each
    for each in (kv_throughput, coordination, shapes, costs, tasks, big_data, backup, failover, recovery, startup)
}


def block(scenario: str) -> str:
    found = load(scenario)
    header, *rows = TABLES[scenario](found["measured"])
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    table = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    return f"\n{table}\n\n{conditions(found['facts'], scenario)}\n\n"


def page(text: str) -> str:
    return BLOCK.sub(lambda found: found[1] + block(found[2]) + found[3], text)


# -- curves -----------------------------------------------------------------------------------------------------------
WIDTH, HEIGHT, LEFT, TOP, BOTTOM, EACH = 760, 330, 60, 40, 280, 280
COLOURS = {"zcluster": "#0969da", "etcd": "#bc4c00", "Redis": "#8250df"}
STYLE = """text { font: 12px sans-serif; fill: #57606a } polyline { fill: none; stroke-width: 2 }
line { stroke: #d0d7de } @media (prefers-color-scheme: dark) { text { fill: #9198a1 } line { stroke: #30363d } }"""


def picture(measured: dict[str, Any]) -> str:
    """Throughput by callers: puts on the left, gets on the right."""
    rates = [middle(rounds, "throughput_per_s") for outcomes in measured.values() for rounds in outcomes.values()]
    callers = sorted({int(case.split()[1]) for case in measured})
    marks = ticks(min(rates), max(rates))
    up = Scale(marks[0], marks[-1], BOTTOM, TOP)
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}"><style>{STYLE}</style>']
    for number, operation in enumerate(("put", "get")):
        left = LEFT + number * (EACH + 90)
        across = Scale(callers[0], callers[-1], left, left + EACH)
        parts.append(text(left, TOP - 16, f"{operation}s a second, by callers"))
        for mark in marks:
            parts.append(f'<line x1="{left}" x2="{left + EACH}" y1="{up(mark):.1f}" y2="{up(mark):.1f}"/>')
            parts.append(text(left - 6, up(mark) + 4, f"{mark:,.0f}", anchor="end"))
        parts += [text(across(count), BOTTOM + 18, f"{count:,}", anchor="middle") for count in callers]
        for name, colour in COLOURS.items():
            points = [
                (across(count), up(middle(measured[f"{operation} {count}"][name], "throughput_per_s")))
                for count in callers
                if name in measured.get(f"{operation} {count}", {})
            ]
            if points:
                line = " ".join(f"{x:.1f},{y:.1f}" for x, y in points)
                parts.append(f'<polyline points="{line}" stroke="{colour}"/>')
                x, y = points[0 if name == "Redis" else -1]  # where there is room
                parts.append(text(x, y - 7, name, colour=colour, anchor="end"))
    return "\n".join([*parts, "</svg>"]) + "\n"


def text(x: float, y: float, words: str, *, colour: str = "", anchor: str = "start") -> str:
    style = f' style="fill: {colour}"' if colour else ""
    return f'<text x="{x:.1f}" y="{y:.1f}" text-anchor="{anchor}"{style}>{escape(words)}</text>'


def main() -> None:
    PAGE.write_text(page(PAGE.read_text()))
    PICTURE.write_text(picture(load("kv_throughput")["measured"]))


if __name__ == "__main__":
    main()
