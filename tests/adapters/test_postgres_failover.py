"""An acknowledged write is on the synchronous standby, and clients find that standby once it is promoted."""

from __future__ import annotations

import secrets
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, contextmanager, suppress
from unittest import mock

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_cluster import END_CONNECTIONS
from tests.adapters.postgres_load import SLOW_COMMITS, WAIT_S, Load, load_schema_1, schema_version
from tests.adapters.postgres_server import HOST, SUPERUSER, PgBouncer, PostgreSQL, Server, Standby, new_schema
from tests.e2e.conftest import private_home  # noqa: F401
from tests.e2e.releases import Installation
from tests.polling import until
from zcluster.base import wire
from zcluster.client import steps
from zcluster.jobs.calls import enqueueing

WRITERS = 4
WITHOUT_WAITING = "&options=-c%20synchronous_commit%3Dlocal"
CHANCE_S = 0.3
"""The time that a client gets to acknowledge what it must not. A correct client passes with any value."""


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@contextmanager
def replicated(**settings: object) -> Iterator[Standby]:
    require("postgres", "pgbouncer")
    with PostgreSQL(**SLOW_COMMITS, **settings) as primary, Standby(primary) as standby:
        yield standby
        primary.abort()


@pytest.fixture(scope="module")
def standby() -> Iterator[Standby]:
    """With this setting, the server does not even warn of a cancelled wait."""
    with replicated(client_min_messages="error") as standby:
        yield standby


@contextmanager
def ending_waits(standby: Standby, how: str) -> Iterator[list[tuple]]:
    """Cancel or terminate each wait for the standby, and yield a list that gains a row for each."""
    import psycopg

    ended: list[tuple] = []
    is_over = threading.Event()

    def end_waits() -> None:
        statement = f"select pg_{how}_backend(pid) from pg_stat_activity where wait_event = 'SyncRep'"
        with psycopg.connect(standby.primary.superuser_url, autocommit=True) as connection:
            while not is_over.wait(0.02):
                ended.extend(connection.execute(statement))

    with ThreadPoolExecutor() as threads:
        ending = threads.submit(end_waits)
        try:
            yield ended
        finally:
            is_over.set()
            ending.result()


@contextmanager
def cut_off(standby: Standby, how: str) -> Iterator[list[tuple]]:
    standby.cut_off()
    try:
        with ending_waits(standby, how) as ended:
            yield ended
    finally:
        standby.join()


def entrance(server: PostgreSQL, route: str, stack: ExitStack) -> Server:
    return stack.enter_context(PgBouncer(server)) if route == "pooled" else server


def with_first_host(port: int, address: str) -> str:
    return address.replace("@", f"@{HOST}:{port},")


def stored(server: PostgreSQL, schema: str, pattern: str) -> list[tuple]:
    """Return the transaction that has written each of these keys."""
    return server.execute(f"select xmin::text from {schema}.keys where start like %s", pattern.encode())


@pytest.mark.parametrize(("route", "how"), [("direct", "cancel"), ("pooled", "terminate")])
def test_a_promotion_under_load_loses_nothing_and_repeats_nothing(route, how, tmp_path, stack):
    standby = stack.enter_context(replicated())
    first = entrance(standby.primary, route, stack)
    second = entrance(standby, route, stack)
    installation = Installation(tmp_path / "env")
    installation.install_current()
    with Load(tmp_path, with_first_host(first.port, second.address())) as load:
        load.add_host(installation)
        load.add_writers(installation, WRITERS)
        load.advance()
        with cut_off(standby, how) as ended:
            until(lambda: len(ended) >= 2 * WRITERS, WAIT_S)
        load.advance()
        standby.cut_off()
        with ending_waits(standby, how) as ended:
            until(lambda: len(ended) >= 5 * WRITERS, WAIT_S)
        standby.primary.abort()
        first.stop()
        standby.promote()
        load.advance()
        load.check()


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("how", ["cancel", "terminate"])
@pytest.mark.parametrize("route", ["direct", "pooled"])
@pytest.mark.deep(keep=["direct-cancel-2", "direct-terminate-1", "pooled-cancel-1", "pooled-terminate-2"])
def test_no_write_is_acknowledged_before_the_standby_has_it(standby, route, how, version, stack):
    schema = load_schema_1(standby.primary, SUPERUSER) if version == 1 else new_schema()
    address = entrance(standby.primary, route, stack).address(schema)
    clients = {  # with different addresses they share nothing, like processes
        number: stack.enter_context(zcluster.connect(f"{address}&application_name={number}"))
        for number in range(WRITERS)
    }
    threads = stack.enter_context(ThreadPoolExecutor(WRITERS))

    def write_without_standby() -> int:
        """Let each client write once, and return the number of transactions that have applied the writes."""
        prefix = secrets.token_hex(4)
        with cut_off(standby, how):
            writes = [
                threads.submit(client.kv.increment, f"{prefix}/{number}", timeout=WAIT_S)
                for number, client in clients.items()
            ]
            until(lambda: len(stored(standby.primary, schema, f"{prefix}/%")) == WRITERS, WAIT_S)
            assert not wait(writes, CHANCE_S).done
        assert [write.result() for write in writes] == [1] * WRITERS
        assert list(clients[0].kv.list(prefix).values()) == [b"1"] * WRITERS
        return len(set(stored(standby.primary, schema, f"{prefix}/%")))

    if version == 1:
        write_without_standby()
    else:
        until(lambda: write_without_standby() < WRITERS, WAIT_S)  # one has committed the batches of others
    assert schema_version(standby.primary, schema) == version


@pytest.mark.parametrize("version", [1, 2])
@pytest.mark.parametrize("how", ["cancel", "terminate"])
@pytest.mark.deep(keep=["cancel-2", "terminate-1"])
def test_a_repeated_enqueue_is_not_acknowledged_before_the_standby_has_the_job(standby, how, version, stack):
    schema = load_schema_1(standby.primary, SUPERUSER) if version == 1 else new_schema()
    address = standby.primary.address(schema)
    first = stack.enter_context(zcluster.connect(address))
    other = stack.enter_context(zcluster.connect(f"{address}&application_name=other"))
    fresh = stack.enter_context(zcluster.connect(f"{address}&application_name=fresh"))
    threads = stack.enter_context(ThreadPoolExecutor())
    first.jobs.enqueue("shop:order", 0)
    other.jobs.enqueue("shop:order", 0)

    def enqueue(client: zcluster.Client) -> str:
        return client.jobs.options(id="repeated").enqueue("shop:order", 1).id

    def is_in_doubt() -> bool:
        with (
            mock.patch.object(steps, "CALL_S", CHANCE_S),
            mock.patch.object(enqueueing, "RESOLVE_S", 0),
            pytest.raises(zcluster.Error) as raised,
        ):
            enqueue(first)
        return raised.type is zcluster.Unknown and bool(stored(standby.primary, schema, "%/repeated"))

    with cut_off(standby, how):
        until(is_in_doubt)
        repeats = [threads.submit(enqueue, client) for client in (first, other, fresh)]
        assert not wait(repeats, CHANCE_S).done
    assert [repeat.result() for repeat in repeats] == ["repeated"] * 3


def delete_in_transaction(client: zcluster.Client, prefix: str) -> None:
    """Alone, `delete_prefix` always commits."""
    transaction = client.kv.transaction()
    transaction.delete_prefix(prefix)
    transaction.commit(WAIT_S)


@pytest.mark.parametrize(("route", "version"), [("direct", 1), ("pooled", 2)])
def test_a_write_that_changes_nothing_needs_no_standby_that_has_its_rows(standby, route, version, stack):
    stack.enter_context(mock.patch("zcluster.adapters.postgres.threads.TIDY_S", 3_600))  # writes wait behind pruning
    schema = load_schema_1(standby.primary, SUPERUSER) if version == 1 else new_schema()
    address = entrance(standby.primary, route, stack).address(schema)
    writer, repeater = (stack.enter_context(zcluster.connect(f"{address}&application_name={n}")) for n in range(2))
    unconfirmed = stack.enter_context(zcluster.connect(standby.primary.address(schema) + WITHOUT_WAITING))

    def write(client: zcluster.Client) -> None:
        client.kv.delete("gone")
        delete_in_transaction(client, "gone/")
        client.jobs.options(unique="text").enqueue("shop:order", 1)
        assert client.jobs.options(id="named").enqueue("shop:order", 2).cancel()

    writer.kv.put("gone", b"")
    write(writer)
    with pytest.warns(enqueueing.IdTaken):
        write(repeater)
    with cut_off(standby, "cancel"):
        unconfirmed.kv.put("gone too", b"")
        unconfirmed.kv.delete("gone too")
        for client in (writer, repeater):
            with pytest.warns(enqueueing.IdTaken):
                write(client)


def test_a_write_that_changes_nothing_waits_for_each_kind_of_change_that_it_has_read(standby, stack):
    writes = {
        "changed": lambda client: client.kv.cas("changed", b"old", b"new", timeout=WAIT_S),
        "deleted": lambda client: client.kv.delete("deleted", timeout=WAIT_S),
        "range/key": lambda client: delete_in_transaction(client, "range/"),
        "lease": lambda client: client.kv.backend.write((wire.OP_GRANT, 7, 600_000), 0, WAIT_S),
    }
    address = standby.primary.address()
    clients = {name: stack.enter_context(zcluster.connect(f"{address}&application_name={name}")) for name in writes}
    unconfirmed = stack.enter_context(zcluster.connect(address + WITHOUT_WAITING))
    threads = stack.enter_context(ThreadPoolExecutor(len(writes)))
    for name, client in clients.items():
        client.kv.put(name, b"old")
    with cut_off(standby, "cancel"):
        for write in writes.values():
            write(unconfirmed)
        repeats = [threads.submit(write, clients[name]) for name, write in writes.items()]
        assert not wait(repeats, CHANCE_S).done
    for repeat in repeats:
        repeat.result()


@pytest.mark.parametrize(
    "loss_of_history",
    [
        "update upkeep set pruned = 2",
        "update head set era = era + 1; insert into eras select era - 1, commits from head",
    ],
    ids=["pruned", "restarted"],
)
def test_a_repeated_delete_waits_if_the_history_proves_nothing(standby, loss_of_history, stack):
    schema = new_schema()
    client = stack.enter_context(zcluster.connect(standby.primary.address(schema)))
    threads = stack.enter_context(ThreadPoolExecutor())
    client.kv.put("key", b"")
    with cut_off(standby, "cancel"):
        standby.primary.execute(
            f"set search_path = {schema}; delete from keys; select end_turn(1, null); {loss_of_history}"
        )
        repeat = threads.submit(client.kv.delete, "key", timeout=WAIT_S)
        assert not wait([repeat], CHANCE_S).done
    assert not repeat.result()


def test_a_commit_from_before_the_standby_was_synchronous_proves_nothing(standby, stack):
    client = stack.enter_context(zcluster.connect(standby.primary.address()))
    threads = stack.enter_context(ThreadPoolExecutor())

    def name_standbys(names: str) -> None:
        standby.primary.configure("synchronous_standby_names", names)
        until(lambda: standby.primary.execute("show synchronous_standby_names") == [(names,)])

    with cut_off(standby, "cancel"):
        name_standbys("")
        client.kv.put("key", b"")
        name_standbys("*")
        standby.primary.administer("checkpoint")  # the checkpointer is the process that makes commits wait
        repeat = threads.submit(client.kv.cas, "key", None, b"", timeout=WAIT_S)
        assert not wait([repeat], CHANCE_S).done
    assert not repeat.result()


def test_calls_that_find_their_work_done_do_it_again_if_a_promotion_loses_it(stack):
    standby = stack.enter_context(replicated())
    schema = new_schema()
    address = with_first_host(standby.primary.port, standby.address(schema))
    first, second, third = (stack.enter_context(zcluster.connect(f"{address}&application_name={n}")) for n in range(3))
    threads = stack.enter_context(ThreadPoolExecutor())
    stack.enter_context(mock.patch.object(steps, "CALL_S", WAIT_S))
    first.jobs.options(id="unwanted").enqueue("shop:order", 0)
    standby.cut_off()
    with zcluster.connect(address + WITHOUT_WAITING) as unconfirmed:
        lost = unconfirmed.jobs.options(unique="text").enqueue("shop:order", 1)
        unconfirmed.jobs.get("unwanted").cancel()
    enqueue = threads.submit(second.jobs.options(unique="text").enqueue, "shop:order", 1)
    cancel = threads.submit(third.jobs.get("unwanted").cancel)
    assert not wait([enqueue, cancel], CHANCE_S).done
    standby.primary.abort()
    standby.promote()
    assert enqueue.result().id != lost.id
    assert enqueue.result().info().state == "waiting"
    assert cancel.result()
    assert first.jobs.get("unwanted").info().state == "cancelled"


def test_writes_that_change_nothing_leave_few_sessions_behind_while_the_standby_is_away(standby, stack):
    def sessions(*events: str) -> int:
        return len(standby.primary.execute("select from pg_stat_activity where wait_event = any(%s)", list(events)))

    address = standby.primary.address()
    clients = [stack.enter_context(zcluster.connect(f"{address}&application_name={n}")) for n in range(8)]
    threads = stack.enter_context(ThreadPoolExecutor(8))
    standby.cut_off()
    try:
        deletes = [threads.submit(client.kv.delete, "missing", timeout=WAIT_S) for client in clients]
        until(lambda: sessions("SyncRep", "advisory") >= 8)
        assert sessions("SyncRep") <= 4
    finally:
        standby.join()
    assert not any(delete.result() for delete in deletes)


@pytest.mark.deep
def test_a_client_goes_on_after_a_promotion_has_lost_its_migration(stack):
    standby = stack.enter_context(replicated())
    schema = load_schema_1(standby.primary)
    standby.primary.execute(f"delete from {schema}.keys; delete from {schema}.leases")  # so that a read writes nothing
    standby.cut_off()
    with zcluster.connect(with_first_host(standby.primary.port, standby.address(schema))) as client:
        assert schema_version(standby.primary, schema) == 2
        standby.primary.abort()
        standby.promote()
        assert client.kv.increment("key", timeout=WAIT_S) == 1


def test_a_dead_first_host_is_tried_once(standby, stack):
    silent = stack.enter_context(socket.create_server((HOST, 0)))
    address = with_first_host(silent.getsockname()[1], standby.primary.address())
    with zcluster.connect(f"{address}&connect_timeout=2") as client, client.kv.watch("") as changes:
        for _ in range(2):
            client.kv.put("key", b"")
            assert changes.next(WAIT_S).key == "key"
            standby.primary.execute(END_CONNECTIONS)
    silent.setblocking(False)
    tries = 0
    with suppress(BlockingIOError):
        while True:
            silent.accept()[0].close()
            tries += 1
    assert tries == 1


@pytest.mark.parametrize("source", ["address", "variable"])
@pytest.mark.parametrize(("line", "name"), [("application_name=billing", "billing"), ("", "zcluster")])
def test_a_service_file_may_name_the_application(standby, source, line, name, tmp_path, monkeypatch):
    server = standby.primary
    (tmp_path / "services").write_text(f"[shop]\n{line}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    if source == "variable":
        monkeypatch.setenv("PGSERVICE", "shop")
    schema = new_schema()
    with zcluster.connect(server.address(schema) + ("&service=shop" if source == "address" else "")) as client:
        server.execute(f"alter table {schema}.keys add writer text default current_setting('application_name')")
        client.kv.put("key", b"")
    assert server.execute(f"select writer from {schema}.keys") == [(name,)]
