"""`doctor` compares the connections that a host needs with what its PostgreSQL admits."""

from __future__ import annotations

import json
import re
from contextlib import ExitStack

import pytest

from tests.adapters.conftest import require
from tests.adapters.postgres_server import PgBouncer, PostgreSQL
from tests.adapters.shared_servers import command
from tests.e2e.conftest import private_home  # noqa: F401
from tests.polling import until
from zcluster import config
from zcluster.admin import lifecycle
from zcluster.cli.observe import doctor
from zcluster.system import deployments
from zcluster.system.shared_data import Addresses, write_addresses


@pytest.fixture
def spec():
    """A stopped host with 1 worker, a job runner (3), 2 reserved workers and 2 consumers (4): it needs 10."""
    require("postgres", "pgbouncer")
    cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1}, 120)
    cluster.down()
    consumer = deployments.ConsumerReport(stream="clicks", group="tally", function="shop:tally", members=2)
    declared = deployments.Declared(consumers=(consumer,))
    shop = deployments.Deployment(module="shop", directory=".", workers={"mail": 2}, declared=declared)
    deployments.save(cluster.directory, [shop])
    return config.load_spec(cluster.directory)


def expect(verdict: str, pattern: str) -> None:
    """A closed connection stays on the server's list for a moment."""
    until(lambda: (found := doctor.check_connections("default")).verdict == verdict and re.search(pattern, found.text))


def test_the_need_is_compared_with_the_tightest_limit(spec):
    import psycopg

    with PostgreSQL(max_connections=30) as server, ExitStack() as stack:
        write_addresses(spec, Addresses(server.address(), ""))
        expect("ok", "about 10 .* max_connections leaves 27 ")
        for url in (server.url, server.superuser_url, server.superuser_url.removesuffix("shop") + "postgres"):
            stack.enter_context(psycopg.connect(url))
        expect("ok", "max_connections leaves 24 ")
        server.administer("alter database shop connection limit 16")
        expect("ok", "database leaves 14 ")
        server.administer("alter role shop connection limit 10")
        expect("warn", "role leaves 9 .*PgBouncer")
        with PgBouncer(server) as pooler:
            write_addresses(spec, Addresses(pooler.address(), ""))
            expect("ok", "about 10 .*max_client_conn")
        write_addresses(spec, Addresses(server.address(), ""))
        server.administer("alter role shop connection limit -1")
        expect("ok", "database leaves 14 ")
        for _ in range(12):
            stack.enter_context(psycopg.connect(server.url, application_name="zcluster"))
        expect("warn", "about 12 .*database leaves 14 ")
        assert not server.execute("select from pg_namespace where starts_with(nspname, 'test_')")


def test_a_server_that_takes_no_connection_is_only_a_warning(spec, monkeypatch):
    monkeypatch.setenv("ZCLUSTER_NODES", "1")
    assert doctor.check_connections("default") is None
    with PostgreSQL() as server:
        server.administer("alter role shop connection limit 0")
        write_addresses(spec, Addresses(server.address(), ""))
        output = command("doctor --json")
    (found,) = (check for check in json.loads(output)["checks"] if check["name"] == "PostgreSQL")
    assert (found["verdict"], "too many connections" in found["text"]) == ("warn", True)
    assert server.password not in output
