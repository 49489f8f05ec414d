"""The PostgreSQL adapter under lost answers, frozen clients, restores and failovers, and its load on the server."""

from __future__ import annotations

import itertools
import os
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_server import HOST, PROGRAMS, PostgreSQL, new_schema
from tests.adapters.relay import Relay
from tests.polling import until
from zcluster import moving
from zcluster.coordination import Lock


@pytest.fixture
def own_server():
    require("postgres")
    with PostgreSQL() as server:
        yield server


@pytest.fixture
def schema():
    return new_schema()


@pytest.fixture
def client(postgres, schema):
    with zcluster.connect(postgres.address(schema)) as client:
        yield client


def through(relay: Relay, postgres: PostgreSQL, schema: str) -> str:
    return postgres.address(schema).replace(f"{HOST}:{postgres.port}", relay.address)


def session_of(address: str):
    from zcluster.adapters.postgres.address import parse
    from zcluster.adapters.postgres.session import History, Session

    return Session(parse(address), History())


# -- a write applies once ---------------------------------------------------------------------------------------------
@pytest.mark.parametrize("slow_commit_s", [-1, 3_600], ids=["shared", "alone"])
def test_write_whose_answer_is_lost_applies_once(postgres, schema, client, monkeypatch, slow_commit_s):
    monkeypatch.setattr("zcluster.adapters.postgres.session.SLOW_COMMIT_S", slow_commit_s)  # it chooses the statement
    monkeypatch.setattr("zcluster.adapters.postgres.threads.TIDY_S", 3_600)  # its answer would be the one that is lost
    with Relay(postgres.port) as relay, zcluster.connect(through(relay, postgres, schema)) as far:
        assert far.stream("log").append(b"first") == 0
        for expected, write in enumerate([far.stream("log").append, lambda _: far.stream("log").trim(2)], 1):
            far.kv.put("connected", b"")
            far.stream("log").trim(0)  # both statements are now prepared
            before = client.stream("log").info()
            relay.passing.clear()
            with ThreadPoolExecutor(1) as pool:
                result = pool.submit(write, b"second")
                until(lambda before=before: client.stream("log").info() != before)
                relay.break_connections()
                assert result.result(60) == expected
        assert client.stream("log").info().end == 2


def test_late_copy_of_a_write_changes_nothing(postgres, schema, client):
    session = session_of(postgres.address(schema))
    try:
        client.kv.put("a", b"")
        assert session.write("delete_range", 7, 2, False, b"a", b"b") == [1]
        client.kv.put("a", b"again")
        assert session.write("delete_range", 7, 2, True, b"a", b"b") == [1]
        assert session.write("delete_range", 7, 1, False, b"a", b"b") == []
        assert client.kv.get("a") == b"again"
    finally:
        session.close()


def test_errors_say_whether_a_write_may_have_been_applied(own_server, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.threads.TIDY_S", 3_600)  # a write would wait behind it, unsent
    with zcluster.connect(own_server.address()) as client:
        client.kv.put("a", b"0")  # a client tidies once after its first write
        client.kv.put("a", b"1")
        own_server.pause()
        with pytest.raises(zcluster.Unknown):
            client.kv.put("in doubt", b"", timeout=1)
        with pytest.raises(zcluster.NoQuorum, match="was not applied"):
            client.kv.put("withdrawn", b"", timeout=0.1)
        own_server.crash()
        with pytest.raises(zcluster.Timeout, match="refused") as raised:
            client.kv.get("a", timeout=1)
        assert own_server.password not in str(raised.value)
        watch = client.kv.watch("b", since=1)
        own_server.start()
        client.kv.put("b", b"2", timeout=60)
        assert watch.next(60).value == b"2"
        assert client.kv.list() == {"a": b"1", "b": b"2"}
        assert client.kv.backend.health().went_back_at is None


@pytest.mark.parametrize("stage", ["between requests", "while it receives"])
def test_frozen_client_loses_its_turn(postgres, schema, client, stage):
    client.kv.put("large", os.urandom(16 << 20))
    session = session_of(postgres.address(schema))
    try:
        session.take_turn()
        if stage == "while it receives":
            session.connection._pq.send_query(f"select value from {schema}.keys".encode())
        assert client.kv.increment("counter", timeout=60) == 1
    finally:
        session.close()


# -- time -------------------------------------------------------------------------------------------------------------
def test_what_expires_while_no_client_runs_is_gone_for_the_next(postgres, schema):
    with zcluster.connect(postgres.address(schema)) as client:
        client.kv.put("lasting", b"", ttl=3_600)
        client.kv.put("leased", b"", lease=(lease := client.lease(3_600)))
        client.stream("log").configure(max_age=3_600)
        client.stream("log").append(b"")
    assert not lease.alive
    hour_ms = 3_600_001
    checks = {
        f"keys set expires_ms = expires_ms - {hour_ms}": lambda client: client.kv.get("lasting") is None,
        f"leases set expires_ms = expires_ms - {hour_ms}": lambda client: client.kv.count() == 0,
        f"blocks set time_ms = 0; update {schema}.streams set expires_ms = 0": lambda c: c.stream("log").info().first,
    }
    for update, is_gone in checks.items():
        with zcluster.connect(postgres.address(schema)) as client:
            assert not is_gone(client)
            postgres.execute(f"update {schema}.{update}")
            assert is_gone(client)


def test_lease_is_reported_lost_while_the_server_hangs(postgres, schema, client):
    with Relay(postgres.port) as relay, zcluster.connect(through(relay, postgres, schema)) as far:
        lost = threading.Event()
        lease = far.lease(3)
        lease.on_lost(lost.set)
        far.kv.put("holder", b"", lease=lease)
        watch = client.kv.watch("holder")
        relay.passing.clear()
        assert watch.next(60).value is None
        assert lost.wait(60)


def test_read_by_time_finds_each_block(postgres, schema, client):
    stream = client.stream("log")
    for count in (3, 1, 1, 5, 2, 1, 4):
        stream.append_all([b""] * count)
    postgres.execute(f"update {schema}.blocks set time_ms = time_ms - 100000 + next * 1000")
    stream.trim(3)
    records = list(stream.read())
    for record in records:
        first = next(each for each in records if each.time >= record.time)
        assert next(stream.read(record.time)) == next(stream.read(record.time - timedelta(milliseconds=1))) == first
    assert not list(stream.read(records[-1].time + timedelta(seconds=1)))
    with pytest.raises(zcluster.Compacted):
        next(stream.read(records[0].time - timedelta(days=1)))


# -- another copy of the data -----------------------------------------------------------------------------------------
def copy_data(server: PostgreSQL, target) -> None:
    subprocess.run(["cp", "-a", server.data_directory, target], check=True)


def test_older_copy_is_noticed_even_after_it_has_caught_up(own_server, schema):
    address = own_server.address(schema)
    with Relay(own_server.port) as relay, zcluster.connect(through(relay, own_server, schema)) as client:
        lease = client.lease(3_600)
        client.stream("log").append(b"kept")
        own_server.stop()
        copy_data(own_server, old := own_server.directory / "old")
        own_server.start()
        client.stream("log").append(b"lost", timeout=60)
        token = client.kv.put("lost", b"")
        reader = client.stream("log").read(follow=True)
        assert [next(reader).value, next(reader).value] == [b"kept", b"lost"]
        watch = client.kv.watch()
        assert client.kv.backend.health().went_back_at is None
        relay.passing.clear()
        own_server.crash()  # a clean stop would wait for a new connection whose greeting the relay holds back
        shutil.rmtree(own_server.data_directory)
        old.rename(own_server.data_directory)
        own_server.start()
        with zcluster.connect(address) as other:
            for _ in range(5):
                other.kv.increment("new")
                other.stream("log").append(b"new")
        relay.break_connections()
        with pytest.raises(zcluster.Compacted):
            watch.next(60)
        with pytest.raises(zcluster.Compacted, match="restored"):
            next(reader)
        until(lambda: not lease.alive)
        assert client.kv.put("after", b"") > token + 1_000
        assert client.kv.backend.health().went_back_at == pytest.approx(time.time(), abs=600)


def test_abandoned_turn_after_a_restart_is_no_loss(postgres, schema, client):
    session = session_of(postgres.address(schema))
    try:
        session.read("state")
        postgres.execute(f"update {schema}.head set server = 'an earlier run'")
        session.take_turn()
        session.read("state")
        session.close()
        client.kv.put("a", b"")
        session.read("state")
        assert session.history.losses == 0
    finally:
        session.close()


def test_client_follows_a_failover(own_server, schema):
    with PostgreSQL() as standby:
        standby.stop()
        own_server.administer("alter user shop replication")
        own_server.stop()
        shutil.rmtree(standby.data_directory)
        copy_data(own_server, standby.data_directory)
        (standby.data_directory / "standby.signal").touch()
        standby.password = own_server.password
        standby.settings["primary_conninfo"] = own_server.url
        own_server.settings["synchronous_standby_names"] = "*"
        own_server.start()
        standby.start()
        address = own_server.address(schema).replace(f"{HOST}:", f"{HOST}:{standby.port},{HOST}:")
        with zcluster.connect(address) as client:
            watch = client.kv.watch()
            lease = client.lease(3_600)
            assert client.kv.increment("counter") == 1
            own_server.crash()
            with ThreadPoolExecutor(1) as pool:
                waiting = pool.submit(client.kv.increment, "counter", timeout=60)
                standby.administer("select pg_promote()")
                assert waiting.result() == 2
            assert [watch.next(60).value, watch.next(60).value] == [b"1", b"2"]
            assert lease.alive
            assert client.kv.backend.health().went_back_at is None


def test_dump_is_refused_until_it_is_whole_and_alone(postgres, schema, client, tmp_path):
    client.kv.put("a", b"1")
    dump = [PROGRAMS / "pg_dump", "--dbname", postgres.url, "--schema", schema]
    data, rest = (
        subprocess.check_output([*dump, *sections])
        for sections in (["--section=pre-data", "--section=data"], ["--section=post-data"])
    )

    def load(script: bytes) -> None:
        subprocess.run([PROGRAMS / "psql", "-q", postgres.url], input=script, capture_output=True, check=True)

    postgres.execute(f"drop schema {schema} cascade")
    load(data)
    with pytest.raises(zcluster.Timeout, match="incomplete"):
        client.kv.get("a", timeout=2)
    with pytest.raises(zcluster.Timeout, match="incomplete"):
        moving.backup(postgres.address(schema), tmp_path / "half.zb")
    load(rest)
    assert client.kv.increment("a", timeout=60) == 2
    client.close()
    postgres.execute(f"drop schema {schema} cascade")
    with zcluster.connect(postgres.address(schema)) as early:
        load(data)
        with pytest.raises(zcluster.StorageError, match="mixes two copies"):
            early.kv.put("a", b"")


def test_renamed_schema_keeps_to_its_own_tables(postgres, schema, client):
    client.kv.put("a", b"old")
    client.close()
    postgres.execute(f"alter schema {schema} rename to {schema}_old")
    with zcluster.connect(postgres.address(schema)) as new, zcluster.connect(postgres.address(f"{schema}_old")) as old:
        new.kv.put("a", b"new")
        assert (old.kv.get("a"), new.kv.get("a")) == (b"old", b"new")


def test_refused_login_is_an_outage_for_a_running_client(postgres, schema, caplog):
    postgres.administer(f"create user {schema} password 'secret'; create schema {schema} authorization {schema}")
    with zcluster.connect(f"postgresql://{schema}:secret@{HOST}:{postgres.port}/shop?schema={schema}") as client:
        watch = client.kv.watch()
        postgres.administer(f"alter user {schema} password 'other'")
        terminate = "select pg_terminate_backend(pid) from pg_stat_activity where usename = %s"
        until(lambda: not postgres.administer(terminate, schema) and "password authentication failed" in caplog.text)
        with pytest.raises(zcluster.NoQuorum):
            client.kv.put("a", b"", timeout=0.5)
        postgres.administer(f"alter user {schema} password 'secret'")
        client.kv.put("b", b"", timeout=60)
        assert watch.next(60).key == "b"


# -- processes --------------------------------------------------------------------------------------------------------
FORKING = """
import os, sys, zcluster
from zcluster import moving
from zcluster.coordination import Lock

client = zcluster.connect(sys.argv[1])
kv = client.kv
kv.put("parent", b"", lease=(lease := client.lease(60)))
watch = kv.watch("counter")
if os.fork() == 0:
    with Lock(client, "door"):
        kv.increment("counter")
    client.close()
    sys.exit()
assert os.wait()[1] == 0
print(kv.increment("counter"), watch.next(60).value, lease.alive, list(kv.list("parent")))
"""


def test_client_works_on_both_sides_of_a_fork(postgres):
    done = subprocess.run(
        [sys.executable, "-c", FORKING, postgres.address()], capture_output=True, text=True, check=False
    )
    assert done.stdout == "2 b'1' True ['parent']\n", done.stderr


UNDER_GEVENT = """
from gevent import monkey; monkey.patch_all()
import os, sys, time, zcluster

client = zcluster.connect(sys.argv[1])
client.kv.put("parent", b"", lease=client.lease(1))
child = os.fork()
if child == 0:
    time.sleep(600)
print(child, flush=True)
os._exit(0)
"""


def test_child_under_gevent_keeps_neither_its_parents_lease_nor_its_sessions(postgres, schema, client):
    pytest.importorskip("gevent")
    watch = client.kv.watch("parent")
    address = f"{postgres.address(schema)}&application_name={schema}"
    with subprocess.Popen([sys.executable, "-c", UNDER_GEVENT, address], stdout=subprocess.PIPE) as run:
        child = int(run.stdout.readline())
    try:
        assert [watch.next(60).value, watch.next(60).value] == [b"", None]
        until(lambda: not postgres.execute("select from pg_stat_activity where application_name = %s", schema))
    finally:
        os.kill(child, signal.SIGKILL)


def test_many_watches_each_get_their_own_changes(client):
    watches = {number: client.kv.watch(f"user/{number}", since=0) for number in range(200)}
    with client.kv.pipeline() as pipeline:
        for number in reversed(watches):
            pipeline.put(f"user/{number}", b"")
    resumed = {since: client.kv.watch("user/", since=since) for since in range(0, 200, 7)}
    for number, watch in watches.items():
        expected = [f"user/{other}" for other in reversed(watches) if str(other).startswith(str(number))]
        assert [watch.next(60).key for _ in expected] == expected
    assert [watch.next(60).revision for watch in resumed.values()] == [since + 1 for since in resumed]


def test_process_has_three_connections_until_its_last_client_closes(postgres, schema):
    def connections() -> int:
        return postgres.execute("select count(*) from pg_stat_activity where application_name = %s", schema)[0][0]

    clients = [zcluster.connect(f"{postgres.address(schema)}&application_name={schema}") for _ in range(4)]

    def work(number: int) -> None:
        with Lock(clients[number % 4], "door"):
            clients[number % 4].kv.get("a")

    with ThreadPoolExecutor(16) as pool:
        list(pool.map(work, range(32)))
    assert connections() <= 3
    watch = clients[0].kv.watch()
    clients[0].close()
    with pytest.raises(zcluster.Closed):
        watch.next(60)
    assert clients[1].kv.put("a", b"")
    for client in clients:
        client.close()
    until(lambda: connections() == 0)


def test_watch_behind_a_pooler_polls_and_leaves_nothing_in_its_sessions(postgres, pgbouncer, schema, client):
    with zcluster.connect(pgbouncer.address(schema)) as pooled:
        watch = pooled.kv.watch()
        for number in range(3):
            client.kv.put("a", b"%d" % number)
            assert watch.next(60).value == b"%d" % number
            pooled.kv.increment("a")
            watch.next(60)
        for _ in range(8):
            assert pgbouncer.execute("select pg_listening_channels()") == []
            assert pgbouncer.execute("show search_path") == postgres.execute("show search_path")


# -- a polite guest ---------------------------------------------------------------------------------------------------
def test_history_and_removed_records_are_pruned(postgres, schema, monkeypatch):
    from zcluster.adapters.postgres import threads

    monkeypatch.setattr(threads, "TIDY_S", 0.05)
    monkeypatch.setattr(threads, "HISTORY_BYTES", 10_000)
    with zcluster.connect(postgres.address(schema)) as client:
        for name in ("trimmed", "deleted"):
            for _ in range(3):
                client.stream(name).append_all([b"", b""])
        client.stream("trimmed").trim(3)
        client.stream("deleted").delete()
        for _ in range(20):
            client.kv.put("a", bytes(1_000))

        def is_pruned() -> bool:
            client.kv.put("b", b"")
            counts = f"select (select count(*) from {schema}.changes where key = 'a'), count(*) from {schema}.blocks"
            return postgres.execute(counts) == [(4, 2)]

        until(is_pruned)
        assert [record.offset for record in client.stream("trimmed").read()] == [3, 4, 5]
        assert client.kv.watch(since=16).next(60).revision == 17
        with pytest.raises(zcluster.Compacted):
            client.kv.watch(since=15).next(60)


def test_open_snapshot_does_not_make_writes_read_more(postgres, schema, client):
    import psycopg

    def blocks_of_a_write() -> int:
        statement = f"explain (analyze, buffers, format json) select {schema}.delete_range(1, %s, false, '', '')"
        plans = [writer.execute(statement, [next(serials)]).fetchone()[0][0]["Plan"] for _ in range(3)]
        return min(plan["Shared Hit Blocks"] for plan in plans)

    serials = itertools.count(1)
    with psycopg.connect(postgres.url) as report, psycopg.connect(postgres.url, autocommit=True) as writer:
        report.execute("set transaction isolation level repeatable read; select 1")
        before = blocks_of_a_write()
        for _ in range(2_000):
            writer.execute(f"select {schema}.delete_range(1, %s, false, '', '')", [next(serials)])
        assert blocks_of_a_write() < 2 * before


def test_expired_values_go_in_slices(postgres, schema, client):
    for number in range(5):
        client.kv.put(f"cache/{number}", bytes(1 << 20), ttl=3_600)
    postgres.execute(f"update {schema}.keys set expires_ms = 0")
    assert postgres.execute(f"select {schema}.expire(1)") == [(True,)]
    assert postgres.execute(f"select count(*) from {schema}.keys") == [(3,)]
    assert client.kv.count() == 0


def test_steady_expiry_takes_few_commits(postgres, schema, client):
    watch = client.kv.watch("cache/")
    with client.kv.pipeline() as pipeline:
        for number in range(200):
            pipeline.put(f"cache/{number}", b"", ttl=0.2 + number / 200)
    assert [watch.next(60).value for _ in range(400)] == [b""] * 200 + [None] * 200
    assert postgres.execute(f"select commits from {schema}.head")[0][0] <= 15


def test_request_beyond_the_statement_timeout_fails_instead_of_repeating(postgres, schema, client):
    session = session_of(postgres.address(schema))
    with zcluster.connect(f"{postgres.address(schema)}&options=-c%20statement_timeout%3D1000") as limited:
        try:
            session.open().execute(f"begin; select {schema}.take_turn()")
            with pytest.raises(zcluster.LimitReached, match="statement_timeout"):
                limited.kv.put("a", b"", timeout=60)
        finally:
            session.close()
    assert client.kv.get("a") is None


def test_clients_that_start_together_create_one_schema(postgres, schema):
    def first_write(number: int) -> int:
        with zcluster.connect(f"{postgres.address(schema)}&application_name=n{number}") as client:
            return client.kv.increment("counter")

    with ThreadPoolExecutor(4) as pool:
        assert sorted(pool.map(first_write, range(4))) == [1, 2, 3, 4]


def test_schema_that_cannot_be_used_is_refused(postgres, schema, client):
    postgres.execute(f"update {schema}.head set version = 3")
    with pytest.raises(zcluster.FormatTooNew, match="version 3"):
        zcluster.connect(postgres.address(schema) + "&application_name=other")
    postgres.execute(f"create schema {schema}_app; create table {schema}_app.orders ()")
    with pytest.raises(zcluster.Conflict, match="one of its own"):
        zcluster.connect(postgres.address(f"{schema}_app"))
    with pytest.raises(zcluster.InvalidInput, match="of its own"):
        zcluster.connect(postgres.address("public"))


def test_user_needs_only_a_schema(postgres, schema):
    postgres.administer(f"create user {schema} password 'secret'")
    address = f"postgresql://{schema}:secret@{HOST}:{postgres.port}/shop?schema={schema}"
    with pytest.raises(zcluster.NoPermission, match=f"CREATE SCHEMA {schema} AUTHORIZATION"):
        zcluster.connect(address)
    postgres.administer(f"create schema {schema} authorization {schema}")
    with zcluster.connect(address) as client:
        assert client.kv.put("a", b"") == 1


@pytest.mark.parametrize("password", ["hunter", "hun/ter", "hun@ter", "hun?ter", "hun%ter", "12/ter", "hun ter"])
def test_wrong_password_is_not_shown(postgres, password):
    with pytest.raises(zcluster.InvalidInput) as raised:
        zcluster.connect(f"postgresql://shop:{password}@{HOST}:{postgres.port}/shop")
    assert "hun" not in str(raised.value)
    assert "ter" not in str(raised.value).replace("parameter", "")


def test_libpqs_variables_apply(postgres, schema, monkeypatch):
    for name, value in {"HOST": HOST, "PORT": postgres.port, "USER": "shop", "PASSWORD": postgres.password}.items():
        monkeypatch.setenv(f"PG{name}", str(value))
    with zcluster.connect(f"postgres:///shop?schema={schema}") as client:
        assert client.kv.put("a", b"") == 1
    with socket.socket() as unused:
        unused.bind((HOST, 0))
        monkeypatch.setenv("PGPORT", str(unused.getsockname()[1]))
        with pytest.raises(zcluster.NotRunning, match=f"{HOST}:{os.environ['PGPORT']}/shop"):
            zcluster.connect(f"postgres:///shop?schema={schema}")
