"""The rows of the README's table. Each side has its best median among the loads of a row."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from benchmarks import failover, jobs, store, tasks
from benchmarks.scorecard import ETCD, ONE_NODE, OWN, REDIS, Measured, cell, middle, more_is_better


class Headline(NamedTuple):
    """`titles` are figures of `experiments`. `peers` has the name of each peer, with its client or its setup."""

    label: str
    experiments: Sequence[str]
    titles: Sequence[str]
    peers: Mapping[str, str]
    own: str = OWN


HEADLINES = (
    Headline(
        "writes per second, 16 processes, three nodes",
        ["store.processes"],
        [store.PROCESS_PUTS[16]],
        {ETCD: "etcd (Python client)"},
    ),
    Headline(
        "the same on one node", ["store.processes"], [store.PROCESS_PUTS[16]], {REDIS: "Redis (redis-py)"}, ONE_NODE
    ),
    Headline(
        "writes per second, best of 64 to 1,000 callers in one process, three nodes",
        ["store.many", "store.callers"],
        [store.PUTS[64], store.PUTS[256], store.PUTS[1_000]],
        {ETCD: "etcd (Go client)", REDIS: "one Redis (C client)"},
    ),
    Headline(
        "outage after the leader is killed, ms",
        ["failover.kill"],
        [failover.OUTAGE],
        {ETCD: "etcd (Go client, default election timeout)"},
    ),
    Headline("tasks per second", ["tasks.submits"], [tasks.SUBMITS], {tasks.POOL: tasks.POOL}),
    Headline("the same with `map`", ["tasks.map"], [tasks.MAP], {tasks.POOL: f"{tasks.POOL} (best `chunksize`)"}),
    Headline(
        "durable jobs per second",
        ["jobs.backlog"],
        [jobs.BACKLOG],
        {jobs.CELERY_SOLO: "Celery (Redis, `solo` workers)", jobs.HUEY: "huey (SQLite)"},
    ),
)


def best(headline: Headline, system: str, measured: Measured) -> str:
    """Return a system's figure with two significant digits, or nothing if it was not measured."""
    figures = [figure for title in headline.titles if (figure := middle(measured, title, system))]
    if not figures:
        return ""
    figure = max(figures) if more_is_better(headline.titles[0]) else min(figures)
    return cell(float(f"{figure:.2g}"))


def rows(measured: Measured) -> Iterator[list[str]]:
    for headline in HEADLINES:
        if own := best(headline, headline.own, measured):
            peers = {name: best(headline, peer, measured) for peer, name in headline.peers.items()}
            yield [headline.label, own, "; ".join(f"{name} {figure}" for name, figure in peers.items() if figure)]
