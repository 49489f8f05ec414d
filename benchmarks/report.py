r"""Write the latest results into docs/performance.md, its chart and the README's headline figures.

    for scenario in kv_throughput coordination shapes engines costs tasks big_data pipelines map_reduce jobs \
            streams backup failover recovery startup; do
        python benchmarks/$scenario.py --json benchmarks/results/$scenario.json
    done
    python benchmarks/report.py

The pages keep their text. Only the part between `<!-- SCENARIO -->` and `<!-- end -->` is regenerated, from
results/SCENARIO.json.
"""

from __future__ import annotations

import json
import math
import re
import statistics
from collections.abc import Callable, Iterator
from html import escape
from pathlib import Path
from typing import Any

from zcluster.bench.sweep import Scale, ticks

HERE = Path(__file__).resolve().parent
PAGE = HERE.parent / "docs" / "performance.md"
README = HERE.parent / "README.md"
PICTURE = PAGE.with_suffix(".svg")
BLOCK = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
POOL = "ProcessPoolExecutor"

Rows = Iterator[list[str]]


def load(scenario: str) -> dict[str, Any]:
    results: dict[str, Any] = json.loads((HERE / "results" / f"{scenario}.json").read_text())
    return results


def middle(rounds: list[Any], *names: str) -> float:
    """Return the median over the rounds of the value at the key path `names`."""
    values = []
    for one in rounds:
        for name in names:
            one = one[name]
        values.append(one)
    return statistics.median(values)


# -- tables: a header, then rows ---------------------------------------------------------------------------------------
def kv_throughput(measured: dict[str, Any]) -> Rows:
    yield ["", "callers", "zcluster", "etcd", "Redis", "zcluster p50", "etcd p50", "Redis p50"]
    for case, outcomes in measured.items():
        operation, callers = case.split()
        rounds = [outcomes.get(name) for name in ("zcluster", "etcd", "Redis")]
        rates = [f"{middle(each, 'throughput_per_s'):,.0f}" if each else "" for each in rounds]
        waits = [f"{middle(each, 'latency_us', 'p50') / 1000:,.2f} ms" if each else "" for each in rounds]
        yield [f"{operation}s per second", callers, *rates, *waits]


def coordination(measured: dict[str, Any]) -> Rows:
    names = {
        "puts_per_s": "puts per second, 100 callers",
        "increments_per_s": "increments of one key per second, 100 callers",
        "put_us": "one put, µs",
        "seen_us": "from the start of a put until a watcher sees it, µs",
        "lock_us": "lock and unlock, µs",
    }
    yield ["", "zcluster", "etcd"]
    for name, title in names.items():
        yield [title, *(f"{middle(each, name):,.0f}" if name in each[0] else "" for each in measured.values())]


def shapes(measured: dict[str, Any]) -> Rows:
    first, disk = middle(measured["3 nodes"]), middle(measured["disk"])
    yield ["", "puts per second", ""]
    for name, rounds in measured.items():
        rate = middle(rounds)
        if name.endswith("nodes"):
            yield [name, f"{rate:,.0f}", f"{rate / first:.0%} of 3 nodes"]
        elif name != "disk":
            share = rate * int(name.removesuffix(" B").replace(",", "")) / disk
            yield [f"values of {name}", f"{rate:,.0f}", f"{share:.0%} of the disk's rate for three copies"]


def engines(measured: dict[str, Any]) -> Rows:
    yield ["callers", "Raft", "Paxos", "ratio", "Raft p50 / p99", "Paxos p50 / p99"]
    for case, outcome in measured.items():
        both = [outcome["engines"][name] for name in ("raft", "paxos")]
        if "failover" in both[0]:
            outages = [f"{each['failover']['recovery_ms']:.1f} ms" for each in both]
            yield ["outage after the leader is killed", *outages, f"{outcome['ratio']['recovery_ms']:.2f}", "", ""]
            continue
        rates = [f"{each['throughput_per_s']:,.0f} ops/s" for each in both]
        waits = ["{:.2f} / {:.2f} ms".format(*(each["latency_us"][p] / 1000 for p in ("p50", "p99"))) for each in both]
        yield [case, *rates, f"{outcome['ratio']['throughput_per_s']:.2f}", *waits]


def costs(measured: dict[str, Any]) -> Rows:
    yield ["operation", "process", "CPU time, µs", "of which in the kernel", "sleeps", "system calls"]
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
                "runner" if process == "its task's" else process,
                f"{user + system:,.0f}",
                f"{system:,.0f}",
                f"{sleeps:.1f}",
                f"{calls:.0f}",
            ]
        yield ["", f"**total**, at a latency of {middle(rounds, 'p50_us'):,.0f} µs", f"**{total:,.0f}**", "", "", ""]


def tasks(measured: dict[str, Any]) -> Rows:
    names = {
        "submit_per_s": "tasks per second, submitted and gathered",
        "trip_p50_us": "round trip of one task, p50, µs",
        "auto_map_per_s": "items per second with `map`; the pool uses its best `chunksize`",
        "look_up_map_per_s": "the same, reading a global of 200,000 entries",
        "dask_ms": "2,000 small `dask.delayed` calls with `scheduler=pool`, ms",
        "joblib_block_ms": "a repeated joblib `Parallel` block, compared with loky, ms",
    }
    yield ["", "zcluster", f"`{POOL}`"]
    for name, title in names.items():
        yield [title, *(f"{middle(each, name):,.0f}" for each in measured.values())]


def big_data(measured: dict[str, Any]) -> Rows:
    yield ["array", "zcluster", f"`{POOL}`"]
    for case in measured["zcluster"][0]:
        title = case.replace("there and back", "as argument and result").replace("there", "as argument")
        yield [title, *(f"{middle(each, case):,.0f} ms" for each in measured.values())]


def by_system(measured: dict[str, Any], columns: dict[str, str]) -> Rows:
    """Make the table of a scenario that `scorecard` ran. `columns` has the title of each system to show."""
    yield ["", *columns.values()]
    for title, rounds in measured.items():
        yield [title, *(figure(rounds[system]) if system in rounds else "" for system in columns)]


def figure(rounds: list[float | None]) -> str:
    value = statistics.median(math.inf if each is None else each for each in rounds)
    if value == math.inf:
        return "not within 10 s"
    return f"{value:,.{0 if value >= 100 else 1 if value >= 10 else 2}f}"


def pipelines(measured: dict[str, Any]) -> Rows:
    return by_system(measured, {name: name for name in ("zcluster", "Dask", "Ray")})


def services(measured: dict[str, Any]) -> Rows:
    return by_system(measured, {"zcluster": "zcluster", "actor": "a plain actor", "Serve": "Ray Serve"})


def map_reduce(measured: dict[str, Any]) -> Rows:
    return by_system(measured, {"zcluster": "zcluster", "Dask": "Dask, tuned", "Dask-defaults": "Dask, defaults"})


def jobs(measured: dict[str, Any]) -> Rows:
    titles = {"zcluster-200k": "with 200,000 waiting", "huey": "huey on SQLite", "Celery": "Celery on Redis"}
    if any("arq" in rounds for rounds in measured.values()):
        titles["arq"] = "arq on Redis"
    return by_system(measured, {"zcluster": "zcluster", **titles})


def streams(measured: dict[str, Any]) -> Rows:
    shown = {title: rounds for title, rounds in measured.items() if not re.match("(puts|gets) per|twice", title)}
    return by_system(shown, {name: name for name in ("zcluster", "Redis", "JetStream")})


def backup(measured: dict[str, Any]) -> Rows:
    yield ["background work, with a million keys of 256 B", "duration", "write p99, 16 callers", "ratio"]
    titles = {
        "without": "none",
        "checkpoint": "all nodes write a routine checkpoint",
        "asked": "all nodes write a requested checkpoint",
        "with": "a backup",
    }
    for kind, title in titles.items():
        lasts = "" if kind == "without" else f"{middle(measured[f'{kind}_s']):.0f} s"
        yield [title, lasts, f"{measured['p99_ms'][kind]:.1f} ms", f"{measured['p99_ratios'][kind]:.2f} ×"]


def failover(measured: dict[str, Any]) -> Rows:
    titles = {"kill": "the leader is killed", "pause": "the leader hangs"}
    yield ["time without service when", "zcluster", "etcd"]
    for fault, outcomes in measured.items():
        yield [titles.get(fault, fault), *(f"{middle(each, 'outage_ms'):,.0f} ms" for each in outcomes.values())]


def recovery(measured: dict[str, Any]) -> Rows:
    yield ["a million keys of 100 B", ""]
    yield ["memory of a replica", f"{middle(measured['memory_mb']):,.0f} MB"]
    yield ["from restart to the first write, after all nodes were killed", f"{middle(measured['serving_s']):.1f} s"]


def startup(measured: dict[str, Any]) -> Rows:
    names = {
        "up_s": ("from the start command until the cluster serves", "{:.2f} s"),
        "idle_percent": ("CPU use of an idle cluster", "{:.1f} %"),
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


SCENARIOS = (
    *(kv_throughput, coordination, shapes, engines, costs),
    *(tasks, big_data, pipelines, services, map_reduce, jobs, streams),
    *(backup, failover, recovery, startup),
)
TABLES: dict[str, Callable[[dict[str, Any]], Rows]] = {table.__name__: table for table in SCENARIOS}


def headlines() -> str:
    """Return the README's paragraph of figures."""
    store = load("kv_throughput")
    puts = middle(store["measured"]["put 256"]["zcluster"], "throughput_per_s")
    outage_ms = middle(load("failover")["measured"]["kill"]["zcluster"], "outage_ms")
    round_trip_us = middle(load("tasks")["measured"]["zcluster"], "trip_p50_us")
    return (
        f"\n**Performance** on {store['facts']['cores']} cores, with every write synced to disk: "
        f"{round(puts, -3):,.0f} writes per second from 256 callers,\n"
        f"{outage_ms:.0f} ms without service when the leader is killed, "
        f"and {round_trip_us:.0f} µs for the round trip of a task.\n"
        "[Performance](docs/performance.md) compares these figures with etcd, Redis and `ProcessPoolExecutor`.\n\n"
    )


def block(scenario: str) -> str:
    if scenario == "headlines":
        return headlines()
    results = load(scenario)
    header, *rows = TABLES[scenario](results["measured"])
    lines = [header, ["---", *["---:"] * (len(header) - 1)], *rows]
    table = "\n".join(f"| {' | '.join(cells)} |" for cells in lines)
    return f"\n{table}\n\n{conditions(results['facts'], scenario)}\n\n"


def page(text: str) -> str:
    return BLOCK.sub(lambda match: match[1] + block(match[2]) + match[3], text)


# -- curves -----------------------------------------------------------------------------------------------------------
WIDTH, HEIGHT, LEFT, TOP, BOTTOM, EACH = 760, 330, 60, 40, 280, 280
COLOURS = {"zcluster": "#0969da", "etcd": "#bc4c00", "Redis": "#8250df"}
STYLE = """text { font: 12px sans-serif; fill: #57606a } polyline { fill: none; stroke-width: 2 }
line { stroke: #d0d7de } @media (prefers-color-scheme: dark) { text { fill: #9198a1 } line { stroke: #30363d } }"""


def picture(measured: dict[str, Any]) -> str:
    """Draw throughput by number of callers, with puts on the left and gets on the right."""
    rates = [middle(rounds, "throughput_per_s") for outcomes in measured.values() for rounds in outcomes.values()]
    callers = sorted({int(case.split()[1]) for case in measured})
    marks = ticks(min(rates), max(rates))
    up = Scale(marks[0], marks[-1], BOTTOM, TOP)
    parts = [f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {HEIGHT}"><style>{STYLE}</style>']
    for number, operation in enumerate(("put", "get")):
        left = LEFT + number * (EACH + 90)
        across = Scale(callers[0], callers[-1], left, left + EACH)
        parts.append(text(left, TOP - 16, f"{operation}s per second, by callers"))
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
    for path in (PAGE, README):
        path.write_text(page(path.read_text()))
    PICTURE.write_text(picture(load("kv_throughput")["measured"]))


if __name__ == "__main__":
    main()
