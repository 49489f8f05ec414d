"""A step inside a transaction of psycopg. `tests/unit/jobs/test_safe_defaults.py` has sqlite3."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from tests.adapters.conftest import missing
from tests.adapters.postgres_server import new_schema
from tests.unit.jobs.flows import Flow
from zcluster import current_job
from zcluster.jobs.databases import driver_writes

MISSING = missing("postgres")
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))
if MISSING is None:
    import psycopg


@pytest.mark.parametrize("has_block", [False, True])
def test_only_a_step_that_leaves_its_writes_uncommitted_fails(postgres, has_block):
    table = new_schema()

    def insert(connection):
        connection.execute(f"insert into {table} values (1)")
        if life.runner == "mended":
            connection.commit()

    def count(connection):
        return connection.execute(f"select count(*) from {table}").fetchone()[0]

    def flow():
        run = current_job()
        with psycopg.connect(postgres.url) as connection:
            with connection.transaction() if has_block and life.runner != "mended" else nullcontext():
                run.step("book", insert, connection)
            connection.commit()
            rows = run.step("count", count, connection)
            run.sleep("cool off", 1)
        return rows

    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"create table {table} (number int)")
        life = Flow(flow)
        assert (life.end().startswith("failed: LeftUncommitted"), count(connection)) == (True, 0)
        life.runner = "mended"
        life.retry()
        assert (life.end(), count(connection)) == (1, 1)
        connection.execute(f"drop table {table}")


def test_a_step_that_ends_during_the_query_of_another_belongs_to_its_transaction(postgres):
    table = new_schema()
    with psycopg.connect(postgres.url) as connection:
        connection.execute(f"create temporary table {table} (number int)")
        first, second = driver_writes.watch([connection, connection])
        connection.execute(f"insert into {table} values (1)")
        connection.pgconn.send_query(f"insert into {table} values (2)".encode())
        assert driver_writes.has_written(first)
        while connection.pgconn.get_result() is not None:
            pass
        assert driver_writes.has_written(second)
        assert driver_writes.is_open(first)
        connection.commit()
        assert not driver_writes.is_open(first)
