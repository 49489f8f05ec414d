"""The first client that may do so migrates schema 1 in one transaction, and hosts of 0.12.0 work beside newer ones."""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_cluster import END_CONNECTIONS
from tests.adapters.postgres_load import SLOW_COMMITS, WAIT_S, Load, load_schema_1, results, schema_version
from tests.adapters.postgres_server import PROGRAMS, SUPERUSER, USER, PgBouncer, PostgreSQL, new_schema
from tests.e2e.conftest import private_home  # noqa: F401
from tests.e2e.releases import Installation, Release
from tests.polling import until

RELEASE = Release("0.12.0", "52cc4592", "")
OWNER = "keeper"
HOLD = """
create function hold() returns event_trigger language plpgsql set lock_timeout = 0 as $$
begin
    perform pg_advisory_xact_lock_shared(1);
end $$;
create event trigger hold on ddl_command_end when tag in ('GRANT') execute function hold()
"""
"""Lets a test stop a migration after it has created its tables and functions."""


@pytest.fixture(scope="module")
def server() -> Iterator[PostgreSQL]:
    require("postgres", "pgbouncer")
    with PostgreSQL(**SLOW_COMMITS) as server:
        server.administer(f"create user {OWNER} password '{server.password}'; {HOLD}")
        yield server
        server.abort()


@pytest.fixture(scope="module")
def old(tmp_path_factory) -> Installation:
    installation = Installation(tmp_path_factory.mktemp("old") / "env")
    installation.install_release(RELEASE)
    return installation


@pytest.fixture(scope="module")
def new(tmp_path_factory) -> Installation:
    installation = Installation(tmp_path_factory.mktemp("new") / "env")
    installation.install_current()
    return installation


@pytest.fixture(scope="module")
def fresh(server) -> list[str]:
    """The definitions of a schema that this release has created."""
    schema = new_schema()
    increment(server.address(schema))
    return definitions(server, schema)


def definitions(server: PostgreSQL, schema: str) -> list[str]:
    """Return the lines of a dump with the owners. Like the sample, they leave out comments and empty lines."""
    command = [PROGRAMS / "pg_dump", "--schema-only", "--no-privileges", f"--schema={schema}", server.superuser_url]
    lines = subprocess.check_output(command, text=True).replace(schema, "SCHEMA").splitlines()
    return [line for line in lines if line and not line.startswith(("--", "\\"))]


def increment(address: str, role: str = USER) -> int:
    with zcluster.connect(address.replace(f"//{USER}:", f"//{role}:")) as client:
        return client.kv.increment("visits", timeout=WAIT_S)


@contextmanager
def holding(server: PostgreSQL) -> Iterator[None]:
    import psycopg

    with psycopg.connect(server.superuser_url, autocommit=True) as connection:
        connection.execute("select pg_advisory_lock(1)")
        yield


def waiting(server: PostgreSQL, condition: str = "true") -> list[tuple]:
    return server.administer(f"select pid from pg_locks where not granted and {condition}")


def held(server: PostgreSQL) -> list[tuple]:
    return waiting(server, "objid = 1")


@pytest.mark.parametrize("role", [USER, SUPERUSER])
def test_a_migrated_schema_equals_a_fresh_one_and_keeps_its_data(server, fresh, role):
    schema = load_schema_1(server)
    tables = ("keys where ttl_ms is null and lease is null and start <> 'visits'", "streams", "blocks", "holds")

    def rows() -> list[set[tuple]]:
        return [set(server.execute(f"select * from {schema}.{table}")) for table in tables]

    before = rows()
    assert all(before) and definitions(server, schema) != fresh
    increment(server.address(schema), role)
    assert definitions(server, schema) == fresh
    assert (rows(), server.execute(f"select version from {schema}.head")) == (before, [(1,)])


@pytest.mark.parametrize("victim", ["client", "session", "server"])
@pytest.mark.deep(keep=["session"])
def test_a_kill_in_the_middle_leaves_one_whole_version(server, fresh, victim):
    schema = load_schema_1(server)
    before = definitions(server, schema)
    with holding(server):
        with subprocess.Popen([sys.executable, "-m", "zcluster", "-c", server.address(schema), "get", "k"]) as client:
            try:
                until(lambda: held(server))
            finally:
                client.kill()
        ((pid,),) = held(server)
        if victim == "session":
            server.administer("select pg_terminate_backend(%s)", pid)
            until(lambda: not held(server))
        elif victim == "server":
            server.crash()
            server.start()
    until(lambda: not server.administer("select from pg_stat_activity where pid = %s", pid))
    assert definitions(server, schema) in ([before, fresh] if victim == "client" else [before])
    assert increment(server.address(schema)) == 1
    assert definitions(server, schema) == fresh


def test_clients_may_migrate_at_once_also_through_a_pooler(server, fresh):
    schema = load_schema_1(server)
    with PgBouncer(server) as pooler, ThreadPoolExecutor(4) as threads:
        addresses = [f"{one.address(schema)}&application_name={name}" for one in (server, pooler) for name in "ab"]
        with holding(server):
            counts = threads.map(increment, addresses)
            until(lambda: len(waiting(server)) >= len(addresses))
        assert sorted(counts) == [1, 2, 3, 4]
    assert definitions(server, schema) == fresh


@pytest.mark.parametrize("migrator", [OWNER, SUPERUSER])
def test_a_role_without_ownership_works_before_and_after_another_migrates(server, migrator):
    schema = load_schema_1(server, OWNER)
    server.administer(
        f"alter default privileges for role {OWNER} revoke execute on functions from public; "
        f"revoke execute on all functions in schema {schema} from public; "
        f"grant execute on all functions in schema {schema} to {USER}"
    )
    address = server.address(schema)

    def write(client: zcluster.Client) -> None:
        for _ in range(5):
            client.kv.increment("writes", timeout=WAIT_S)
            client.jobs.enqueue("shop:order", 0)

    with ExitStack() as stack, ThreadPoolExecutor(4) as threads:
        clients = [stack.enter_context(zcluster.connect(f"{address}&application_name={name}")) for name in "ab"]
        list(threads.map(write, clients))
        assert schema_version(server, schema) == 1
        increment(address, migrator)
        assert schema_version(server, schema) == 2
        clients += [stack.enter_context(zcluster.connect(f"{address}&application_name={name}")) for name in "cd"]
        list(threads.map(write, clients))
        assert (clients[0].kv.get("writes"), len(clients[0].jobs.list(function="shop:order"))) == (b"30", 30)


def test_released_hosts_and_clients_work_throughout_a_rolling_upgrade(server, old, new, tmp_path):
    schema = new_schema()
    with Load(tmp_path, server.address(schema)) as load:
        old_host = load.add_host(old)
        load.add_writers(old, 2)
        load.advance()
        load.add_writers(new, 2)
        load.advance()
        server.execute(END_CONNECTIONS)
        load.advance()
        with zcluster.connect(server.address(schema)) as client:  # only the old host can run it
            client.jobs.get(list(results(load.outcomes(), "enqueue").values())[-1]).result(WAIT_S)
        load.add_host(new)
        load.advance()
        old.command("-c", old_host, "down")
        assert [one for one in load.check() if one.error] == []


def test_a_released_host_starts_on_a_schema_that_this_release_has_created(server, old, tmp_path):
    address = server.address()
    increment(address)
    with Load(tmp_path, address) as load:
        load.add_host(old)
        load.add_writers(old, 1)
        load.advance()
        assert [one for one in load.check() if one.error] == []


def test_an_older_dump_that_is_restored_over_the_upgraded_schema_is_noticed(server, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.threads.TIDY_S", 3_600)
    schema = load_schema_1(server)
    dump = subprocess.check_output([PROGRAMS / "pg_dump", "--format=custom", f"--schema={schema}", server.url])
    with zcluster.connect(server.address(schema)) as client:
        for _ in range(2):  # the second write follows the pruning, whose locks the restore must not meet
            client.kv.increment("lost", timeout=WAIT_S)
        restore = [PROGRAMS / "pg_restore", "--clean", "--dbname", server.url]
        subprocess.run(restore, input=dump, capture_output=True, check=False)  # it cannot drop the schema itself
        assert client.kv.increment("lost", timeout=WAIT_S) == 1
        assert client.kv.backend.health(WAIT_S).went_back_at is not None
