"""The blocking callers of PostgreSQL in `hosts.py`, and the tables that they need. Values have 256 bytes.

DBOS enqueues in two ways: through its Python client, and through its SQL function, which is a single statement.
No application of DBOS is launched, so it connects to nothing but the database.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from itertools import cycle
from random import Random

import zcluster
from benchmarks import job_queue, loads
from tests.adapters.postgres_server import run_statement
from zcluster.bench.processes import CLIENT_MODULES, Call, Caller

DBOS_CLIENT, DBOS_SQL, INSERT = "DBOS", "DBOS-sql", "postgres-insert"
PLAIN_SQL = "postgres-sql"
PUTS, ENQUEUES, GETS, LISTINGS, INCREMENTS = "puts", "enqueues", "gets", "listings of 100 keys", "increments of one key"
KEYS = [f"key/{number:04}" for number in range(2_000)]
LISTED_PREFIX = "key/00"
VALUE = bytes(256)
ARGUMENT = "/dev/null"


@contextmanager
def own_calls(url: str, operation: str, number: int) -> Iterator[Call]:
    keys = cycle(Random(number).sample(KEYS, len(KEYS)))
    with zcluster.connect(url) as client:
        kv, jobs = client.kv, client.jobs
        kv.get(KEYS[0])  # connects
        yield {
            PUTS: lambda: kv.put(next(keys), VALUE),
            ENQUEUES: lambda: jobs.enqueue(job_queue.probe, ARGUMENT),
            GETS: lambda: kv.get(next(keys)),
            LISTINGS: lambda: kv.list(LISTED_PREFIX),
            INCREMENTS: lambda: kv.increment("counter"),
        }[operation]


@contextmanager
def dbos_calls(url: str, number: int) -> Iterator[Call]:
    from dbos import DBOSClient

    client = DBOSClient(system_database_url=url)
    enqueue = partial(client.enqueue, {"workflow_name": "probe", "queue_name": "default"}, ARGUMENT)
    try:
        enqueue()  # compiles its statements
        yield enqueue
    finally:
        client.destroy()


@contextmanager
def statement_calls(url: str, statement: str, parameter: object, number: int) -> Iterator[Call]:
    import psycopg

    with psycopg.connect(url, autocommit=True) as connection:
        yield lambda: connection.execute(statement, [parameter])


@contextmanager
def plain_calls(url: str, operation: str, number: int) -> Iterator[Call]:
    """Each call is one statement, which psycopg prepares, with binary results."""
    import psycopg

    keys = cycle(Random(number).sample(KEYS, len(KEYS)))
    select = "select value from pairs where key = %s"
    listing = "select key, value from pairs where key >= %s and key < %s order by key"
    upsert = "insert into pairs values (%s, %s) on conflict (key) do update set value = excluded.value"
    increment = "insert into counters values (%s, 1) on conflict (key) do update set n = counters.n + 1 returning n"
    with psycopg.connect(url, autocommit=True) as connection:
        execute = connection.cursor(binary=True).execute
        yield {
            PUTS: lambda: execute(upsert, [next(keys), VALUE]),
            GETS: lambda: execute(select, [next(keys)]).fetchone(),
            LISTINGS: lambda: dict(execute(listing, [LISTED_PREFIX, f"{LISTED_PREFIX}~"]).fetchall()),
            INCREMENTS: lambda: execute(increment, ["counter"]).fetchone(),
        }[operation]


def prepare_plain(url: str, *operations: str) -> dict[str, Caller]:
    """Create plain tables with the same keys as zcluster's, and return the caller of each operation."""
    run_statement(url, "create table pairs (key text primary key, value bytea)")
    run_statement(url, "create table counters (key text primary key, n int8)")
    run_statement(url, "insert into pairs select unnest(%s::text[]), %s", (KEYS, VALUE))
    run_statement(url, "analyze pairs")
    return {operation: Caller(partial(plain_calls, url, operation), ["psycopg"]) for operation in operations}


def prepare_own(url: str, *operations: str) -> dict[str, Caller]:
    """Create zcluster's tables and keys, and return the caller of each operation."""
    with zcluster.connect(url) as client:
        loads.fill(client, KEYS, VALUE)
    modules = [*CLIENT_MODULES, "zcluster.adapters.postgres.backend", "zcluster.jobs.client.blocking"]
    return {operation: Caller(partial(own_calls, url, operation), modules) for operation in operations}


def prepare_writers(system: str, url: str) -> dict[str, Caller]:
    """Create the tables of a system, and return the caller of each kind of write that it has."""
    if system == INSERT:
        run_statement(url, "create table plain (id bigserial primary key, value bytea)")
        statement = "insert into plain (value) values (%s)"
        return {PUTS: Caller(partial(statement_calls, url, statement, VALUE), ["psycopg"])}
    if system not in (DBOS_CLIENT, DBOS_SQL):
        return prepare_own(url, PUTS, ENQUEUES)
    from dbos import run_dbos_database_migrations

    run_dbos_database_migrations(url)
    if system == DBOS_CLIENT:
        return {ENQUEUES: Caller(partial(dbos_calls, url), ["dbos", "psycopg"])}
    statement = "select dbos.enqueue_workflow('probe', 'default', array[%s::json])"
    return {ENQUEUES: Caller(partial(statement_calls, url, statement, json.dumps(ARGUMENT)), ["psycopg"])}
