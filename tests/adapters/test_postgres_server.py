"""The servers on which the other tests cause faults."""

from __future__ import annotations

import pytest

from tests.adapters.conftest import require
from tests.adapters.postgres_server import PgBouncer, PostgreSQL

psycopg = pytest.importorskip("psycopg", reason="postgres is not installed: bin/test --adapters")


def test_the_user_has_no_special_rights_and_the_server_is_private(postgres):
    rights = "select rolsuper or rolcreatedb or rolcreaterole from pg_roles where rolname = current_user"
    assert postgres.execute(rights) == [(False,)]
    assert postgres.administer("show listen_addresses") == [("127.0.0.1",)]


def test_faults_reach_connections_and_keep_rows():
    require("postgres", "pgbouncer")
    with PostgreSQL() as server, PgBouncer(server) as pooler:
        pooler.execute("create table kept as select 7")
        for end in (server.stop, server.crash):
            with psycopg.connect(server.url, autocommit=True) as connection:
                end()
                server.start()
                with pytest.raises(psycopg.OperationalError):
                    connection.execute("select 1")
        assert "automatic recovery" in (server.directory / "log").read_text()
        assert server.execute("select * from kept") == [(7,)]
