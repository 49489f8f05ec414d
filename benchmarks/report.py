"""Write the results into docs/reference/performance.md, its chart and the README's headlines.

The pages keep their text. Only the part between `<!-- NAME -->` and `<!-- end -->` is generated, from results.json.
After changing a table's layout, write them again with `python -m benchmarks.report`. Given a file of
`bin/benchmarks --json`, that command also takes over its results of the STANDALONE experiments.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import msgspec

from benchmarks import (
    adapters,
    backup,
    chart,
    durability,
    failover,
    gateway,
    grid,
    headlines,
    hosts,
    jobs,
    links,
    map_reduce,
    policies,
    postgres_callers,
    store,
    streams,
    sweep,
    tasks,
)
from benchmarks.isolation import ROOT, uninterrupted
from benchmarks.loads import FIVE_NODES, SEVEN_NODES
from benchmarks.scorecard import (
    ETCD,
    ONE_NODE,
    OWN,
    PAXOS,
    REDIS,
    Measured,
    Results,
    Run,
    all_experiments,
    cell_with_spread,
)

RESULTS = ROOT / "benchmarks" / "results.json"
PAGE = ROOT / "docs" / "reference" / "performance.md"
PICTURE = PAGE.with_suffix(".svg")
PLOT = PAGE.with_name("sweep.svg")
README = ROOT / "README.md"
BLOCK = re.compile(r"(<!-- (\w+) -->\n).*?(<!-- end -->)", re.DOTALL)
Rows = list[list[str]]


class Table(NamedTuple):
    """`sources` names scenarios or experiments, and `columns` has the heading of each system.

    The rows are `titles`, or else all figures. With `pivot`, the titles are "ROW: COLUMN", and `pivot` heads the rows.
    """

    sources: Sequence[str]
    columns: Mapping[str, str]
    titles: Sequence[str] = ()
    pivot: str = ""


NODES = {OWN: "3 nodes", ONE_NODE: "1 node"}
OURS = {OWN: "zcluster"}
MAP_REDUCE = {OWN: "with `fold`", map_reduce.REDUCER: "with a reducer and `combine`"}
MODES = {system: f"`{mode}`" for system, mode in durability.MODES.items()}
STANDALONE = (
    *("store", "failover", "jobs.backlog"),
    *("durability", "tasks", "grid", "skew", "workers", "policies", "links", "sweep"),
    *("hosts.slow_commits", "hosts.slow_jobs", "hosts.fast_commits"),
)
"""Each of these includes its own peers. So it may be from another run, which its table names."""
TABLES = {
    "processes": Table(
        ["store.processes"],
        NODES | {ETCD: "etcd", REDIS: "Redis"},
        [
            *store.PROCESS_PUTS.values(),
            store.PROCESS_GETS,
            store.MANY_PROCESS_GETS,
            store.PROCESS_MIXED,
            *(store.PROCESS_PUT_TIME[1], store.PROCESS_PUT_TIME[16]),
            *(store.PROCESS_PUT_P99[1], store.PROCESS_PUT_P99[16]),
        ],
    ),
    "store": Table(
        ["store.one", "store.many", "store.callers", "store.gets", "store.values"],
        NODES | {ETCD: "etcd", REDIS: "Redis"},
        [
            *(store.PUT_TIME[1], *store.PUTS.values(), store.PUT_TIME[256]),
            *(store.GET_TIME[1], *store.GETS.values(), store.GET_TIME[256]),
            *(store.MEDIUM_PUTS, store.LARGE_PUTS, store.LARGE_MEMORY),
        ],
    ),
    "durability": Table(["durability.disk"], MODES),
    "slow_disk": Table(["durability.slow_disk"], MODES),
    "cached_reads": Table(["cached_reads"], NODES | {REDIS: "Redis"}),
    "coordination": Table(["coordination"], NODES | {ETCD: "etcd"}),
    "nodes": Table(
        ["store.many"],
        {ONE_NODE: "1 node", OWN: "3 nodes", FIVE_NODES: "5 nodes", SEVEN_NODES: "7 nodes"},
        [store.PUTS[256]],
    ),
    "engines": Table(
        ["store.one", "store.many", "failover"],
        {OWN: "Raft", PAXOS: "Multi-Paxos"},
        [store.PUT_TIME[1], store.PUTS[256], store.PUT_TIME[256], failover.OUTAGE],
    ),
    "links": Table(["links"], links.ENGINES, pivot="engine and delay"),
    "tasks": Table(["tasks"], OURS | {tasks.POOL: f"`{tasks.POOL}`"}),
    "skew": Table(["skew"], OURS, pivot="load"),
    "workers": Table(["workers"], OURS | {tasks.POOL: ""}, pivot="cost"),
    "policies": Table(["policies"], policies.POLICIES, pivot="policy"),
    "pipelines": Table(["pipelines"], OURS | {"Dask": "Dask"}),
    "map_reduce": Table(["map_reduce"], MAP_REDUCE | {map_reduce.DASK: "Dask's bags"}),
    "services": Table(["services"], OURS | {"Ray": "Ray and Ray Serve"}),
    "gateway": Table(["gateway"], OURS | {gateway.ETCD_JSON: "etcd", gateway.RAY_PROXY: "Ray Serve"}),
    "jobs": Table(
        ["jobs"],
        NODES
        | {
            jobs.HUEY: "huey",
            jobs.CELERY: "Celery",
            jobs.CELERY_SOLO: "Celery, `solo`",
            jobs.ARQ: "arq",
            REDIS: "Redis",
        },
    ),
    "streams": Table(["streams"], NODES | {REDIS: "Redis", streams.JETSTREAM: "JetStream"}),
    "adapters": Table(["adapters.calls"], dict.fromkeys(adapters.SYSTEMS, ""), pivot="calls"),
    "hosts": Table(
        ["hosts.backlog", "hosts.sharing", "hosts.records", "hosts.loss"],
        {
            hosts.ONE_ON_POSTGRES: "PostgreSQL, one host",
            hosts.TWO_ON_POSTGRES: "two hosts",
            hosts.ONE_ON_ETCD: "etcd and NATS, one host",
            hosts.TWO_ON_ETCD: "two hosts",
            jobs.PROCRASTINATE: "procrastinate",
        },
    ),
    "slow_commits": Table(
        ["hosts.slow_commits", "hosts.slow_jobs"],
        {
            hosts.ONE_ON_POSTGRES: "zcluster",
            postgres_callers.DBOS_CLIENT: "DBOS's Python client",
            postgres_callers.DBOS_SQL: "DBOS's SQL function",
            postgres_callers.INSERT: "a plain `INSERT`",
        },
    ),
    "fast_commits": Table(
        ["hosts.fast_commits"],
        {hosts.ONE_ON_POSTGRES: "zcluster", postgres_callers.PLAIN_SQL: "a plain `SELECT` or upsert through psycopg"},
    ),
    "operations": Table(["failover", "recovery", "startup"], NODES | {ETCD: "etcd"}),
    "backup": Table(["backup.load"], OURS, pivot="background work"),
    "archive": Table(["backup.archive"], {OWN: "without an archive", backup.ARCHIVED: "with an archive"}),
    "restore": Table(["backup.restore"], {ONE_NODE: "1 node"}),
    "costs": Table(["costs"], NODES, pivot="operation and process"),
}


# -- files ------------------------------------------------------------------------------------------------------------
def load(path: Path = RESULTS) -> Results:
    return msgspec.json.decode(path.read_bytes(), type=Results)


def encode(results: Results) -> str:
    """Return JSON with one line for each experiment."""
    lines = (f'"{name}":{msgspec.json.encode(outcome).decode()}' for name, outcome in results.items())
    return "{\n" + ",\n".join(lines) + "\n}\n"


def write_files(texts: Mapping[Path, str]) -> None:
    """Replace all of these files or, if one cannot be written, none."""
    drafts = {path: path.with_name(f".{path.name}.new") for path in texts}
    with uninterrupted():
        try:
            for path, draft in drafts.items():
                draft.write_text(texts[path], encoding="utf-8")
            for path, draft in drafts.items():
                draft.replace(path)
        finally:
            for draft in drafts.values():
                draft.unlink(missing_ok=True)


def publish(results: Results) -> None:
    """Raises: ValueError, for the results of a quick run or of several runs."""
    if any(outcome.run.quick for outcome in results.values()):
        raise ValueError("the figures of a quick run mean nothing, and do not go on the page")
    pages = {path: page(path.read_text(encoding="utf-8"), results) for path in (PAGE, README)}
    if plot := plot_of(results):
        pages[PLOT] = plot
    write_files({RESULTS: encode(results), PICTURE: picture(results), **pages})


# -- which run the figures are from -----------------------------------------------------------------------------------
def run_of(results: Results) -> Run:
    """Raises: ValueError, unless all results but the STANDALONE ones are from one run."""
    runs = {results[name].run for name in results.keys() - named_by(STANDALONE) or results}
    if len(runs) != 1:
        raise ValueError(f"the page shows one run, but these results are from {len(runs)}")
    return runs.pop()


def run_of_headlines(results: Results) -> Run:
    """Raises: ValueError, unless the README's rows are from one run."""
    names = {name for headline in headlines.HEADLINES for name in headline.experiments}
    runs = {results[name].run for name in names & results.keys()}
    if len(runs) != 1:
        raise ValueError(f"the README shows one run; measure these together: {' '.join(sorted(names))}")
    return runs.pop()


def describe(run: Run) -> str:
    commit = f"commit `{run.commit}`{'' if run.source else ' with uncommitted changes'}"
    return f"{run.started}, {commit}, {run.machine}, Python {run.python}"


def conditions(results: Results) -> str:
    if not results:
        return "No run has been published yet."
    run = run_of(results)
    return f"**The run:** {describe(run)}.\n\n**The peers:** {run.peers}."


def remarks(names: Sequence[str], systems: Iterable[str], results: Results) -> list[str]:
    """Say what is missing from these experiments, and which are from another run."""
    found = []
    is_mixed = len({results[name].run for name in names if name in results}) > 1
    for name in names:
        if name not in results:
            found.append(f"Experiment {name} was not measured.")
            continue
        if results[name].run != run_of(results):
            measured = f"Experiment {name} was measured" if is_mixed else "Measured"
            found.append(f"{measured} separately: {describe(results[name].run)}.")
            versions = results[name].run.peers.split(", ")
            found += [f"{each}." for each in versions if each.partition(" ")[0] in systems]
        found += [f"Experiment {name} failed for {system}." for system in results[name].failures if system in systems]
    return list(dict.fromkeys(found))


# -- blocks -----------------------------------------------------------------------------------------------------------
def named_by(sources: Sequence[str]) -> list[str]:
    experiments = all_experiments()
    return [name for source in sources for name in experiments if source in (name, name.partition(".")[0])]


def merged(names: Iterable[str], results: Results) -> Measured:
    """Return the figures of several experiments, which may use one title for different systems."""
    measured: Measured = {}
    for name in names:
        if name in results:
            for title, row in results[name].measured.items():
                measured.setdefault(title, {}).update(row)
    return measured


def markdown(rows: Rows, notes: Sequence[str]) -> str:
    header, *body = rows
    lines = [f"| {' | '.join(cells)} |" for cells in (header, *body)]
    lines.insert(1, "|---|" + "---:|" * (len(header) - 1))
    return "\n".join([*(lines if body else []), *([""] if body else []), f"*{' '.join(notes)}*"])


def pivoted(table: Table, measured: Measured) -> Rows:
    cells: dict[str, dict[str, str]] = {}
    for title, by_system in measured.items():
        row, _, column = title.rpartition(": ")
        for system in by_system:
            cells.setdefault(row, {})[column] = cell_with_spread(measured, title, system)
    columns = list(dict.fromkeys(column for row in cells.values() for column in row))
    return [[table.pivot, *columns], *([row, *(each.get(name, "") for name in columns)] for row, each in cells.items())]


def figures(table: Table, results: Results) -> str:
    names = named_by(table.sources)
    measured = merged(names, results)
    titles = [title for title in table.titles or measured if table.columns.keys() & measured.get(title, {})]
    if table.pivot:
        rows = pivoted(table, measured)
    else:
        systems = [system for system in table.columns if any(system in measured[title] for title in titles)]
        rows = [["", *(table.columns[system] for system in systems)]]
        rows += [[title, *(cell_with_spread(measured, title, system) for system in systems)] for title in titles]
    return markdown(rows, caption(table, titles, results))


def caption(table: Table, titles: Iterable[str], results: Results) -> list[str]:
    names = named_by(table.sources)
    measured = merged(names, results)
    counts = [len(measured[title][system]) for title in titles for system in table.columns.keys() & measured[title]]
    fewest, most = min(counts, default=0), max(counts, default=0)
    rounds = f"{fewest} to {most} rounds" if fewest < most else f"{most} round{'s' * (most != 1)}"
    sources = [f"`{' '.join(table.sources)}`, {rounds}."] if counts else []
    return [*sources, *remarks(names, table.columns, results)]


def grid_table(results: Results) -> str:
    """Return the best, the middle and the worst cell of the pool's grid, or nothing if the run has left it out."""
    if grid.NAME not in results:
        return ""
    measured = results[grid.NAME].measured
    notes = caption(Table([grid.NAME], OURS), measured, results)
    rows = [["", *grid.COLUMNS.values()]]
    if ratios := grid.ratios(measured):
        ranked = sorted(ratios, key=ratios.__getitem__)
        for rank, name in {"best": ranked[0], "middle": ranked[len(ranked) // 2], "worst": ranked[-1]}.items():
            cells = [cell_with_spread(measured, f"{name}: {column}", OWN) for column in grid.COLUMNS.values()]
            rows.append([f"the {rank} cell: {name}", *cells])
        within = sum(ratio <= grid.TARGET for ratio in ratios.values())
        notes.append(f"In {within} of {len(ratios)} cells, the ratio is at most {grid.TARGET}.")
    return markdown(rows, notes)


def plot_of(results: Results) -> str:
    return results[sweep.NAME].picture if sweep.NAME in results else ""


def summary(results: Results) -> str:
    """Return the README's table and its plot, as far as they were measured."""
    link = "[Performance](docs/reference/performance.md) has all figures."
    rows = list(headlines.rows(merged(results, results)))
    if not rows:
        return link
    run = run_of_headlines(results)
    cores = run.machine.partition(", ")[0].replace("(R)", "")
    text = markdown([["", "zcluster", "peers"], *rows], [f"On {cores}, with every write synced to disk.", link])
    if plot_of(results):
        path = f"docs/reference/{PLOT.name}"
        when = "" if results[sweep.NAME].run == run else " in a separate run"
        text += f"\n\n`zcluster {sweep.COMMAND} --svg {PLOT.name}` drew this{when}:\n\n"
        text += f'<a href="{path}"><img src="{path}" width="520" alt="Throughput and latency by callers"></a>'
    return text


def block(match: re.Match[str], results: Results) -> str:
    """Return a block with its new text. Without one, it stays as it is."""
    opening, name, closing = match.groups()
    others = {"run": conditions, "headlines": summary, "grid": grid_table}
    text = others[name](results) if name in others else figures(TABLES[name], results)
    return f"{opening}\n{text}\n\n{closing}" if text else match[0]


def page(text: str, results: Results) -> str:
    return BLOCK.sub(lambda match: block(match, results), text)


def picture(results: Results) -> str:
    return chart.picture(merged(named_by(["store"]), results))


if __name__ == "__main__":
    publish(load() | (load(Path(sys.argv[1])) if sys.argv[1:] else {}))
