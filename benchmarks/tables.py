"""The tables of docs/reference/performance.md and of the README. The page's run measures what they name.

No figure stands in two tables. So tables that need a plain cluster of three nodes give it different loads.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from benchmarks import durability, failover, hosts, jobs, links, policies, services, store, streams, tasks
from benchmarks.loads import FIVE_NODES, SEVEN_NODES
from benchmarks.postgres_callers import DBOS_CLIENT, ENQUEUES, GETS, PLAIN_SQL, PUTS
from benchmarks.ratios import Comparison, Figure, speedup_text
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, PAXOS, REDIS, Outcomes, cell

Cells = list[list[str]]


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


class Loads(NamedTuple):
    """A table with a row for each load and peer. `subject` heads its rows in the picture."""

    subject: str
    rows: Sequence[Row]
    headings: tuple[str, str] = ("zcluster", "peer")

    def comparisons(self) -> list[Comparison]:
        return [comparison for row in self.rows for comparison in row.comparisons().values()]

    def cells(self, outcomes: Outcomes) -> Cells:
        cells = [["", *self.headings, "speedup"]]
        for row in self.rows:
            first_cells = [row.label, figure_text(row.figure, outcomes)]
            for name, comparison in row.comparisons().items():
                peer = f"{name} {figure_text(comparison.other, outcomes)}".strip()
                cells.append([*first_cells, peer, speedup_text(comparison.speedup(outcomes))])
                first_cells = ["", ""]
        return cells


class Variants(NamedTuple):
    """A table with a row for each system, beside the first. `columns` has the experiment and title of each heading."""

    systems: Mapping[str, str]
    columns: Mapping[str, tuple[str, str]]

    def comparisons(self) -> list[Comparison]:
        first, *others = self.systems
        return [Comparison(Figure(*column, system), first) for column in self.columns.values() for system in others]

    def cells(self, outcomes: Outcomes) -> Cells:
        first = next(iter(self.systems))
        cells = [["", *(text for heading in self.columns for text in (heading, "speedup"))]]
        for system, name in self.systems.items():
            cells.append([name])
            for column in self.columns.values():
                figure = Figure(*column, system)
                speedup = "" if system == first else speedup_text(Comparison(figure, first).speedup(outcomes))
                cells[-1] += [figure_text(figure, outcomes), speedup]
        return cells


_ETCD, _REDIS, _RAFT = {ETCD: "etcd"}, {REDIS: "Redis"}, {OWN: ""}
_POOL = {tasks.POOL: "pool"}
_STREAMS = _REDIS | {streams.JETSTREAM: "JetStream"}
_SQL = {PLAIN_SQL: "SQL"}
_POSTGRES = hosts.ONE_ON_POSTGRES

WEB = Row("puts per second, 16 processes", "store.web", store.PROCESS_PUTS[16], _ETCD)
WEB_ON_ONE = WEB._replace(label="the same on one node", peers=_REDIS, own=ONE_NODE)
CROWD = Row("puts per second, 1,000 callers", "store.callers", store.PUTS[1_000], _ETCD | _REDIS)
OUTAGE = Row("failover, ms", "failover.kill", failover.OUTAGE, _ETCD)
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
        {
            "puts per second": ("durability.modes", durability.SHARED_RATE),
            f"with {durability.SLOW_SYNC_MS} ms more for a sync": ("durability.slow_modes", durability.SHARED_RATE),
        },
    ),
    "nodes": Variants(
        {ONE_NODE: "1 node", OWN: "3 nodes", FIVE_NODES: "5 nodes", SEVEN_NODES: "7 nodes"},
        {"puts per second": ("store.many", store.PUTS[256]), "gets per second": ("store.many", store.GETS[256])},
    ),
    "failover": Variants(
        {ETCD: "etcd", OWN: "Raft", PAXOS: "Multi-Paxos", ONE_NODE: "1 node"},
        {"time without service, ms": (OUTAGE.experiment, OUTAGE.title)},
    ),
    "tasks": Loads("Tasks", [SUBMITS, Row("a round trip, µs", "tasks.submits", tasks.ROUND_TRIP, _POOL), MAP]),
    "policies": Variants(
        {f"{OWN}-{policy}": f"`{policy}`" for policy in ("auto", "round_robin", "least_loaded")}
        | {f"{OWN}-own": "`fast_first`"},
        {
            "an empty task, µs": ("policies.mixed", policies.ROUND_TRIP),
            "tasks per second, one slow worker": ("policies.mixed", policies.UNEVEN_RATE),
        },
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
            Row(
                f"enqueues per second, commits of {hosts.SLOW_COMMIT_MS} ms",
                "hosts.slow_enqueues",
                hosts.rate_title(ENQUEUES, hosts.WRITERS),
                {DBOS_CLIENT: "DBOS"},
                _POSTGRES,
            ),
        ],
    ),
    "behind": Loads(
        "Where a peer is ahead",
        [
            Row("the start of a pool, ms", "tasks.start", tasks.START, _POOL),
            Row("a task whose module's list grows, µs", "tasks.growing_data", tasks.GROWING, _POOL),
            Row("gets per second on PostgreSQL", "hosts.plain", hosts.rate_title(GETS, 1), _SQL, _POSTGRES),
            Row("puts per second on PostgreSQL", "hosts.plain", hosts.rate_title(PUTS, 1), _SQL, _POSTGRES),
            Row("puts per second, 1 node, 1 process", "store.few", store.PROCESS_PUTS[1], _REDIS, ONE_NODE),
            Row("the same, 4 processes", "store.few", store.PROCESS_PUTS[4], _REDIS, ONE_NODE),
        ],
    ),
}
"""By the name of their block on the page, in its order."""

PICTURED = [
    Loads("The store", [*TABLES["callers"].rows, OUTAGE]),
    *(table for name, table in TABLES.items() if isinstance(table, Loads) and name not in ("callers", "engines")),
]
"""The comparisons with peers, which the picture shows."""

HEADLINES = (
    WEB._replace(label="writes per second, 16 processes, three nodes", peers={ETCD: "etcd (Python client)"}),
    WEB_ON_ONE._replace(peers={REDIS: "Redis (redis-py)"}),
    CROWD._replace(
        label="writes per second, 1,000 callers in one process, three nodes",
        peers={ETCD: "etcd (Go client)", REDIS: "one Redis (C client)"},
    ),
    OUTAGE._replace(
        label="outage after the leader is killed, ms", peers={ETCD: "etcd (Go client, default election timeout)"}
    ),
    SUBMITS._replace(peers={tasks.POOL: tasks.POOL}),
    MAP._replace(label="the same with `map`", peers={tasks.POOL: f"{tasks.POOL} (best `chunksize`)"}),
    BACKLOG._replace(
        label="durable jobs per second",
        peers={jobs.CELERY_SOLO: "Celery (Redis, `solo` workers)", jobs.HUEY: "huey (SQLite)"},
    ),
)
"""The README's rows."""


def comparisons_by_experiment() -> dict[str, list[Comparison]]:
    found: dict[str, list[Comparison]] = {}
    for table in TABLES.values():
        for comparison in table.comparisons():
            found.setdefault(comparison.figure.experiment, []).append(comparison)
    return found
