"""The rule that tells a statement that may write from one that only reads."""

from __future__ import annotations

import pytest

from zcluster.jobs.databases.writes import may_write


@pytest.mark.parametrize(
    "statement",
    [
        'SELECT COUNT(*) AS "__count" FROM "shop_order"',
        'SELECT "t"."update" FROM "t" WHERE "t"."note" = \'delete; into\' FOR NO KEY UPDATE',
        "/* update */ (SELECT a FROM t) UNION (SELECT a FROM u) -- delete",
        "WITH recent AS (SELECT * FROM public.orders) SELECT max(id) FROM recent FOR\n UPDATE",
        "select count(*) from (select 1 from t) as q",
        "select 1;",
        'SAVEPOINT "s1"',
        "SET LOCAL lock_timeout = 5",
    ],
)
def test_a_query_of_tables_is_a_read(statement):
    assert not may_write(statement)


@pytest.mark.parametrize(
    "statement",
    [
        "insert into t values (1)",
        "-- select\nUPDATE t SET a = 1",
        "WITH gone AS (DELETE FROM t RETURNING *) SELECT * FROM gone",
        "WITH new AS (UPDATE t SET a = 1 RETURNING *) SELECT * FROM new",
        "SELECT * INTO copy FROM t",
        "SELECT book(100)",
        'SELECT * FROM "bank"."book" (100)',
        "CALL book(100)",
        "select 1; truncate t",
        b"select 1",
    ],
)
def test_anything_else_may_write(statement):
    assert may_write(statement)
