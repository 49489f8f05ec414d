"""The tables of docs/reference/performance.md and of the README. The page's run measures what they name.

No figure stands in two tables. So tables that need a plain cluster of three nodes give it different loads.
A row or column that the stored run has not tried is left out, so a new one appears with the next run.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks import (
    durability,
    failover,
    hosts,
    jobs,
    links,
    policies,
    ported,
    recovery,
    services,
    store,
    streams,
    tasks,
)
from benchmarks.loads import FIVE_NODES, SEVEN_NODES
from benchmarks.postgres_callers import GETS, PLAIN_SQL, PUTS
from benchmarks.ratios import Comparison, Figure, speedup_text
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, PAXOS, REDIS, Outcomes, cell

Cells = list[list[str]]
BOLD = "**"


def figure_text(figure: Figure, outcomes: Outcomes, digits: int = 3) -> str:
    mean = figure.mean(outcomes)
    return cell(float(f"{mean:.{digits}g}")) if mean else "not measured"


class Row(NamedTuple):
    """A figure of `own` beside that of each peer. `peers` has the name under which each is shown."""

    label: str
    experiment: str
    title: str
    peers: Mapping[str, str]
    own: str = OWN

    @property
    def figure(self) -> Figure:
        return Figure(self.experiment, self.title, self.own)

    def comparisons(self) -> dict[str, Comparison]:
        return {name: Comparison(self.figure, peer) for peer, name in self.peers.items()}

    def tried(self, outcomes: Outcomes) -> dict[str, Comparison]:
        return {name: each for name, each in self.comparisons().items() if each.was_tried(outcomes)}


class Loads(NamedTuple):
    """A table with a row for each load and peer. `subject` heads its rows in the picture."""

    subject: str
    rows: Sequence[Row]
    headings: tuple[str, str] = ("zcluster", "peer")

    def comparisons(self) -> list[Comparison]:
        return [comparison for row in self.rows for comparison in row.comparisons().values()]

    def figures(self) -> list[Figure]:
        return [figure for each in self.comparisons() for figure in (each.figure, each.other)]

    def cells(self, outcomes: Outcomes) -> Cells:
        cells = [["", *self.headings, "speedup"]]
        for row in self.rows:
            first_cells = [row.label, figure_text(row.figure, outcomes)]
            for name, comparison in row.tried(outcomes).items():
                peer = f"{name} {figure_text(comparison.other, outcomes)}".strip()
                cells.append([*first_cells, peer, speedup_text(comparison.speedup(outcomes), BOLD)])
                first_cells = ["", ""]
        return cells


class Speeds(NamedTuple):
    """Two columns of `Variants`: a figure, and its speedup over the first system's. Systems `without` have neither."""

    heading: str
    experiment: str
    title: str
    without: Sequence[str] = ()

    def figures(self, systems: Sequence[str]) -> list[Figure]:
        return [Figure(self.experiment, self.title, system) for system in systems if system not in self.without]

    def comparisons(self, systems: Sequence[str]) -> list[Comparison]:
        first, *others = self.figures(systems)
        return [Comparison(figure, first.system) for figure in others]

    def cells(self, systems: Sequence[str], outcomes: Outcomes) -> Iterator[list[str]]:
        yield [self.heading, "speedup"]
        for system in systems:
            figure = Figure(self.experiment, self.title, system)
            if system in self.without:
                yield ["", ""]
            elif system == systems[0]:
                yield [figure_text(figure, outcomes), ""]
            else:
                speedup = Comparison(figure, systems[0]).speedup(outcomes)
                yield [figure_text(figure, outcomes), speedup_text(speedup, BOLD)]


class Totals(NamedTuple):
    """A column of `Variants`: the sums of the counts `part` and `whole` over all rounds. 0 has no ratio."""

    heading: str
    experiment: str
    part: str
    whole: str

    def figures(self, systems: Sequence[str]) -> list[Figure]:
        return [Figure(self.experiment, self.whole, system) for system in systems]

    def comparisons(self, systems: Sequence[str]) -> list[Comparison]:
        return []

    def cells(self, systems: Sequence[str], outcomes: Outcomes) -> Iterator[list[str]]:
        yield [self.heading]
        for figure in self.figures(systems):
            parts, wholes = figure._replace(title=self.part).rounds(outcomes), figure.rounds(outcomes)
            yield [f"{sum(parts):,.0f} of {sum(wholes):,.0f}" if wholes else "not measured"]


class Variants(NamedTuple):
    """A table with a row for each system. `systems` has the name under which each is shown."""

    systems: Mapping[str, str]
    columns: Sequence[Speeds | Totals]

    def comparisons(self) -> list[Comparison]:
        return [comparison for column in self.columns for comparison in column.comparisons(list(self.systems))]

    def figures(self) -> list[Figure]:
        return [figure for column in self.columns for figure in column.figures(list(self.systems))]

    def cells(self, outcomes: Outcomes) -> Cells:
        systems = list(self.systems)
        cells = [[name] for name in ("", *self.systems.values())]
        for column in self.columns:
            if any(figure.was_tried(outcomes) for figure in column.figures(systems)):
                for row, more in zip(cells, column.cells(systems, outcomes), strict=True):
                    row += more
        return cells


def _ported_rows() -> Iterator[Row]:
    for title in ported.ORDINARY:
        yield Row(f"`Pool`: {title}", "ported.forkserver", ported.under("forkserver", title), {ported.STANDARD: "pool"})
    for title in ported.FUTURES:
        yield Row(f"`futures`: {title}", "ported.futures", title, _POOL)


_ETCD, _REDIS, _RAFT = {ETCD: "etcd"}, {REDIS: "Redis"}, {OWN: ""}
_POOL = {tasks.POOL: "pool"}
_STREAMS = _REDIS | {streams.JETSTREAM: "JetStream"}
_SQL = {PLAIN_SQL: "SQL"}
_POSTGRES = hosts.ONE_ON_POSTGRES

WEB = Row("puts per second, 16 processes", "store.web", store.PROCESS_PUTS[16], _ETCD)
WEB_ON_ONE = WEB._replace(label="the same on one node", peers=_REDIS, own=ONE_NODE)
CROWD = Row("puts per second, 1,000 callers", "store.callers", store.PUTS[1_000], _ETCD | _REDIS)
OUTAGE = Row("failover, killed leader, ms", "failover.kill", failover.OUTAGE, _ETCD)
HUNG_OUTAGE = Row("failover, hung leader, ms", "failover.hang", failover.HUNG_OUTAGE, _ETCD)
START = Row("the start of a pool, ms", "tasks.start", tasks.START, tasks.START_METHODS)
SUBMITS = Row("tasks per second", "tasks.submits", tasks.SUBMITS, _POOL)
MAP = Row("items per second with `map`", "tasks.map", tasks.MAP, _POOL)
BACKLOG = Row("jobs per second", "jobs.backlog", jobs.BACKLOG, {jobs.HUEY: "huey", jobs.CELERY_SOLO: "Celery"})

TABLES: dict[str, Loads | Variants] = {
    "callers": Loads(
        "The store",
        [
            Row("a put, one caller, µs", "store.callers", store.PUT_TIME[1], _ETCD),
            Row("puts per second, 64 callers", "store.callers", store.PUTS[64], _ETCD),
            Row("their p99, µs", "store.callers", store.PUT_P99[64], _ETCD),
            CROWD,
            WEB,
            WEB_ON_ONE,
            Row("a get, one caller, µs", "store.callers", store.GET_TIME[1], _ETCD),
            Row("gets per second, 64 callers", "store.callers", store.GETS[64], _ETCD),
            *(Row(title, "recovery.checkpoints", title, _REDIS, ONE_NODE) for title in recovery.RESTARTS.values()),
        ],
    ),
    "engines": Loads(
        "Engines",
        [
            *(Row(title, "links.engines", title, _RAFT, PAXOS) for title in links.PUTS.values()),
            Row(f"a put, {links.DELAYS_MS[1]} ms between nodes, ms", "links.engines", links.DELAYED_PUT, _RAFT, PAXOS),
        ],
        ("Multi-Paxos", "Raft"),
    ),
    "durability": Variants(
        {system: f"`{mode}`" for system, mode in durability.MODES.items() if mode != "none"},
        [
            Speeds("puts per second", "durability.modes", durability.SHARED_RATE),
            Speeds(
                f"with {durability.SLOW_SYNC_MS} ms more for a sync", "durability.slow_modes", durability.SHARED_RATE
            ),
            Totals("writes lost in power cuts", "durability.power_cut", durability.LOST, durability.ACKNOWLEDGED),
        ],
    ),
    "nodes": Variants(
        {ONE_NODE: "1 node", OWN: "3 nodes", FIVE_NODES: "5 nodes", SEVEN_NODES: "7 nodes"},
        [
            Speeds("puts per second", "store.many", store.PUTS[256]),
            Speeds("gets per second", "store.many", store.GETS[256]),
        ],
    ),
    "failover": Variants(
        {ETCD: "etcd", OWN: "Raft", PAXOS: "Multi-Paxos", ONE_NODE: "1 node"},
        [
            Speeds("killed leader, ms", OUTAGE.experiment, OUTAGE.title),
            Speeds("hung leader, ms", HUNG_OUTAGE.experiment, HUNG_OUTAGE.title, without=(ONE_NODE,)),
        ],
    ),
    "tasks": Loads(
        "Tasks",
        [SUBMITS, Row("a round trip, µs", "tasks.submits", tasks.ROUND_TRIP, _POOL), MAP, *_ported_rows()],
    ),
    "policies": Variants(
        {f"{OWN}-{policy}": f"`{policy}`" for policy in ("auto", "round_robin", "least_loaded")}
        | {f"{OWN}-own": "`fast_first`"},
        [
            Speeds("an empty task, µs", "policies.mixed", policies.ROUND_TRIP),
            Speeds("tasks per second, one slow worker", "policies.mixed", policies.UNEVEN_RATE),
        ],
    ),
    "jobs": Loads(
        "Jobs",
        [BACKLOG, Row("an enqueue, µs", "jobs.one", jobs.ONE_CALLER, {jobs.HUEY: "huey", jobs.CELERY: "Celery"})],
    ),
    "streams": Loads(
        "Streams",
        [
            Row("records appended per second", "streams.small", streams.BATCHED, _STREAMS),
            Row("records consumed per second", "streams.small", streams.CONSUMED, _STREAMS),
        ],
    ),
    "services": Loads(
        "Actors and services",
        [
            Row("a call of an actor, µs", "services.calls", services.ACTOR_CALL, {services.RAY: "Ray"}),
            Row("a call of a service, µs", "services.calls", services.CALL, {services.RAY: "Serve"}),
            Row("batched calls per second", "services.calls", services.BATCHES, {services.RAY: "Serve"}),
        ],
    ),
    "postgresql": Loads(
        "On PostgreSQL",
        [
            Row("jobs per second", "hosts.backlog", hosts.BACKLOG, {jobs.PROCRASTINATE: "procrastinate"}, _POSTGRES),
        ],
    ),
    "behind": Loads(
        "Where a peer is ahead",
        [
            START,
            Row("a task whose module's list grows, µs", "tasks.growing_data", tasks.GROWING, _POOL),
            Row("gets per second on PostgreSQL", "hosts.plain", hosts.rate_title(GETS, 1), _SQL, _POSTGRES),
            Row("puts per second on PostgreSQL", "hosts.plain", hosts.rate_title(PUTS, 1), _SQL, _POSTGRES),
        ],
    ),
}
"""By the name of their block on the page, in its order."""

NOTES = {
    "durability.power_cut": "Each round has one simulated cut. The column counts acknowledged writes.",
    "failover.hang": "SIGSTOP makes the leader hang, and both systems wait for their default election timeouts.",
}
"""What a table's caption says if it shows an experiment."""

PICTURED = [
    Loads("The store", [*TABLES["callers"].rows, OUTAGE, HUNG_OUTAGE]),
    *(table for name, table in TABLES.items() if isinstance(table, Loads) and name not in ("callers", "engines")),
]
"""The comparisons with peers, which the picture shows."""

HEADLINES = (
    WEB._replace(label="writes/s, 16 processes, three nodes", peers={ETCD: "etcd (Python client)"}),
    WEB_ON_ONE._replace(label="on one node", peers={REDIS: "Redis (redis-py)"}),
    CROWD._replace(
        label="writes/s, 1,000 coroutines, three nodes", peers={ETCD: "etcd (Go client)", REDIS: "one Redis (C client)"}
    ),
    OUTAGE._replace(label="failover, killed leader (quick only on a shared machine), ms"),
    HUNG_OUTAGE._replace(label="failover, hung leader (default timeouts), ms"),
    SUBMITS._replace(label="tasks/s", peers={tasks.POOL: tasks.POOL}),
    MAP._replace(label="with `map`", peers={tasks.POOL: f"{tasks.POOL} (best `chunksize`)"}),
    START._replace(label="a pool's start, ms", peers={tasks.POOL: "`fork`", tasks.SPAWNING_POOL: "`spawn`"}),
    BACKLOG._replace(
        label="durable jobs/s", peers={jobs.CELERY_SOLO: "Celery (Redis, `solo`)", jobs.HUEY: "huey (SQLite)"}
    ),
)
"""The README's rows."""

MORE_ROUNDS = {
    *("store.many", "links.engines", "durability.modes", "streams.small", "policies.mixed"),
    *("tasks.submits", "tasks.map", "ported.forkserver", "ported.futures"),
}
"""These experiments share the time that remains after six rounds of all. The others are steady, or far from a tie."""


def systems_by_experiment() -> dict[str, set[str]]:
    found: dict[str, set[str]] = {}
    for table in TABLES.values():
        for figure in table.figures():
            found.setdefault(figure.experiment, set()).add(figure.system)
    return found


def comparisons_by_experiment() -> dict[str, list[Comparison]]:
    found: dict[str, list[Comparison]] = {}
    for table in TABLES.values():
        for comparison in table.comparisons():
            found.setdefault(comparison.figure.experiment, []).append(comparison)
    return found
