"""A workflow's wait inside a transaction of psycopg. `tests/unit/jobs/test_safe_defaults.py` has sqlite3."""

from __future__ import annotations

from contextlib import nullcontext

import pytest

from tests.adapters.conftest import missing
from tests.adapters.postgres_server import new_schema
from tests.unit.jobs.flows import Flow
from zcluster import current_job

MISSING = missing("postgres")
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))
if MISSING is None:
    import psycopg


@pytest.mark.parametrize("has_block", [False, True])
def test_only_a_wait_with_the_uncommitted_writes_of_a_step_fails(postgres, has_block):
    table = new_schema()

    def insert(connection):
        connection.execute(f"insert into {table} values (1)")

    def count(connection):
        return connection.execute(f"select count(*) from {table}").fetchone()[0]

    def flow():
        run = current_job()
        with psycopg.connect(postgres.url) as connection:
            with connection.transaction() if has_block else nullcontext():
                run.step("book", insert, connection)
                if life.runner != "mended":
                    run.sleep("too early", 1)
            connection.commit()
            rows = run.step("count", count, connection)
            run.sleep("cool off", 1)
        return rows

    with psycopg.connect(postgres.url, autocommit=True) as connection:
        connection.execute(f"create table {table} (number int)")
        life = Flow(flow)
        assert (life.end().startswith("failed: WaitInTransaction"), count(connection)) == (True, 0)
        life.runner = "mended"
        life.retry()
        assert (life.end(), count(connection)) == (1, 1)
        connection.execute(f"drop table {table}")
