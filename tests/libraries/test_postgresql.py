"""The server that the other tests restart."""

from __future__ import annotations

import psycopg
import pytest


def test_a_restart_ends_connections_and_keeps_rows(postgresql):
    postgresql.execute("create table kept as select 7")
    with psycopg.connect(postgresql.url, autocommit=True) as connection:
        postgresql.restart()
        with pytest.raises(psycopg.OperationalError):
            connection.execute("select 1")
    assert postgresql.execute("select * from kept") == [(7,)]
    assert postgresql.execute("show listen_addresses") == [("127.0.0.1",)]
