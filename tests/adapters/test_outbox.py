"""A job exists exactly if the application's transaction commits. Django and SQLAlchemy are in tests/libraries."""

from __future__ import annotations

import asyncio
import re
import signal
import sqlite3
import subprocess
import sys
import weakref
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from itertools import product
from pathlib import Path
from random import Random

import pytest
from msgspec.structs import replace

import zcluster
from tests.adapters.conftest import missing, require
from tests.adapters.postgres_cluster import ClusterOnPostgres
from tests.adapters.postgres_sample import SCHEMA, sample_path
from tests.adapters.postgres_server import PgBouncer, PostgreSQL, new_schema
from tests.depth import SEED, deep
from tests.polling import until
from zcluster import moving
from zcluster.errors import NoPermission
from zcluster.jobs.calls import outbox
from zcluster.jobs.model import definition, records
from zcluster.jobs.values import shown_arguments
from zcluster.testing import jobs_under_test

MISSING = missing("postgres")
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))
if MISSING is None:
    import psycopg

JOBS = records.QueueKeys("default").jobs


@zcluster.job(name="outbox:ship")
def ship(order):
    return order


@pytest.fixture
def schema():
    return new_schema()


@pytest.fixture
def client(postgres, schema):
    with zcluster.connect(postgres.address(schema)) as client:
        yield client


@pytest.fixture
def connection(postgres):
    with psycopg.connect(postgres.url) as connection:
        yield connection


@pytest.fixture
def jobs(client, connection):
    return client.jobs.options(connection=connection)


def orders(client):
    return [job.info().args[0] for job in client.jobs.list()]


# -- connections ------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("server", ["postgres", "pgbouncer"])
def test_jobs_follow_commits_and_savepoints_with_any_factories(server, request):
    server = request.getfixturevalue(server)
    factories = {"row_factory": psycopg.rows.dict_row, "cursor_factory": psycopg.RawCursor}
    with zcluster.connect(server.address()) as client, psycopg.connect(server.url, **factories) as connection:
        jobs = client.jobs.options(connection=connection)
        for number in range(7):  # psycopg would prepare a statement by now
            with connection.transaction():
                jobs.enqueue(ship, number)
                with connection.transaction(force_rollback=True):
                    jobs.enqueue_many(ship, zip("ab"))
        with connection.pipeline(), connection.transaction():
            jobs.enqueue_many("outbox:ship", zip([7, 8]))
            assert jobs.enqueue_many(ship, []) == []
        assert orders(client) == list(range(9))


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_first_calls_need_only_the_poolers_one_connection(postgres, client, schema, host):
    require("pgbouncer")
    with PgBouncer(postgres, default_pool_size=1) as pooler, zcluster.LazyClient(pooler.address(schema)) as lazy:

        def request(order):
            with psycopg.connect(pooler.url, host=host) as connection:
                connection.execute("select 'holds the connection'")
                jobs = lazy.jobs.options(connection=connection)
                jobs.options(unique=str(order)).enqueue("elsewhere:ship", order)
                jobs.enqueue_many(ship, [(order + 1,)])

        with ThreadPoolExecutor(6) as threads:
            list(threads.map(request, range(0, 12, 2)))
    assert sorted(orders(client)) == list(range(12))


def test_a_first_call_creates_the_schema_behind_the_transactions_snapshot(postgres, connection):
    connection.execute("set transaction isolation level repeatable read")
    with zcluster.LazyClient(postgres.address()) as lazy:
        lazy.jobs.options(connection=connection).enqueue("elsewhere:ship", 1)
        connection.commit()
        assert orders(lazy) == [1]


@pytest.mark.parametrize("attribute", ["jobs", "aio", "kv", "address"])
def test_a_lazy_client_reports_a_failed_login_as_connect_does(postgres, tmp_path, attribute):
    with pytest.raises(zcluster.NotRunning):
        getattr(zcluster.LazyClient(f"postgresql:///shop?host={tmp_path}"), attribute)
    with pytest.raises(zcluster.InvalidInput):
        getattr(zcluster.LazyClient(postgres.url.replace(postgres.password, "wrong")), attribute)


@pytest.mark.parametrize(
    "refusal",
    [
        "no more connections allowed (max_client_conn)",
        "client connections exceeded (max_db_client_connections)",
        "client connections exceeded (max_user_client_connections)",
    ],
)
def test_a_lazy_client_passes_a_full_pooler(tmp_path, monkeypatch, refusal):
    """These are PgBouncer's words. Its older releases have only the first limit."""

    def refuse(**_):
        raise psycopg.OperationalError(f"connection failed: FATAL:  {refusal}")

    monkeypatch.setattr(psycopg, "connect", refuse)
    with zcluster.LazyClient(f"postgresql:///shop?host={tmp_path}") as lazy:
        assert lazy.jobs


def test_a_lazy_client_reports_a_read_only_server_at_its_calls(postgres):
    def is_reported():
        with pytest.raises((zcluster.NotRunning, zcluster.Timeout)) as caught:
            lazy.kv.get("key", timeout=0.1)
        return caught.type is zcluster.NotRunning

    with zcluster.LazyClient(f"{postgres.address()}&options=-cdefault_transaction_read_only%3Don") as lazy:
        assert lazy.jobs
        until(is_reported)


def test_a_first_call_needs_neither_a_second_login_nor_the_list_of_roles(postgres, client, schema, request):
    postgres.administer(f"create user {schema} password '{postgres.password}' connection limit 1 in role shop")
    postgres.administer("revoke select on pg_roles from public")
    request.addfinalizer(lambda: postgres.administer("grant select on pg_roles to public"))
    with (
        psycopg.connect(postgres.url, user=schema) as connection,
        zcluster.LazyClient(f"{postgres.address(schema)}&user={schema}") as web,
    ):
        web.jobs.options(connection=connection).enqueue("elsewhere:ship", 1)
    assert orders(client) == [1]


def test_a_first_async_call_lets_its_loop_free_the_poolers_one_connection(postgres, client, schema):
    async def main():
        async with await psycopg.AsyncConnection.connect(pooler.url) as own:
            await lazy.aio.jobs.options(connection=own).enqueue(ship, 1)
            await asyncio.gather(lazy.aio.jobs.enqueue(ship, 2), own.commit())

    require("pgbouncer")
    with PgBouncer(postgres, default_pool_size=1) as pooler, zcluster.LazyClient(pooler.address(schema)) as lazy:
        asyncio.run(main())
    assert sorted(orders(client)) == [1, 2]


def test_an_async_connection_needs_the_async_client(postgres, client, connection):
    async def main():
        async with await psycopg.AsyncConnection.connect(postgres.url, row_factory=psycopg.rows.dict_row) as own:
            jobs = client.aio.jobs.options(connection=own)
            async with own.transaction():
                job = await jobs.enqueue(ship, 1)
                await jobs.enqueue_many(ship, zip([2, 3]))
                async with own.transaction(force_rollback=True):
                    await jobs.enqueue(ship, 4)
            assert (await job.info()).args == [1]
            with pytest.raises(zcluster.WrongType, match=r"client\.aio\.jobs"):
                client.jobs.options(connection=own).enqueue(ship, 5)
            with pytest.raises(zcluster.WrongType, match="blocking"):
                await jobs.options(connection=connection).enqueue(ship, 6)

    asyncio.run(main())
    assert orders(client) == [1, 2, 3]


def test_the_client_does_not_keep_a_connection(postgres, client):
    with psycopg.connect(postgres.url) as connection:
        client.jobs.options(connection=connection).enqueue(ship, 1)
    reference = weakref.ref(connection)
    del connection
    assert reference() is None


def test_an_open_transaction_holds_up_nobody_and_its_late_commit_counts(postgres, client, connection, jobs):
    late = jobs.options(unique="u").enqueue(ship, "late")
    with psycopg.connect(postgres.url) as other:
        early = jobs.options(connection=other, unique="u").enqueue(ship, "early")
    assert early.cancel()
    with pytest.raises(zcluster.UnknownJob, match="not committed"):
        late.result()
    connection.commit()
    assert late.info().args == ["late"]


def test_an_empty_poll_takes_no_turn(client, connection, schema):
    connection.execute(f"select {schema}.take_turn()")
    assert client.jobs.list() == []


@pytest.mark.medium
def test_serializable_transactions_do_not_conflict_through_the_outbox(postgres, schema):
    option = "options=-cdefault_transaction_isolation%3Dserializable"
    postgres.execute(f"create table {schema} as select 1 as stock")
    with (
        zcluster.connect(f"{postgres.address(schema)}&{option}") as client,
        psycopg.connect(f"{postgres.url}?{option}") as first,
        psycopg.connect(f"{postgres.url}?{option}") as second,
    ):
        first.execute(f"select * from {schema}")
        client.jobs.options(connection=first).enqueue(ship, 1)
        client.jobs.options(connection=second).enqueue(ship, 2)
        second.execute(f"update {schema} set stock = 0")
        second.commit()
        assert orders(client) == [2]  # a serializable reader would close a cycle here
        first.commit()
        assert orders(client) == [1, 2]


# -- handles and options ----------------------------------------------------------------------------------------------
def test_each_call_finds_a_committed_job_without_a_runner(client, connection, jobs):
    for call in (
        lambda job: client.jobs.cancel_all() == 1,
        lambda job: job.cancel(),
        lambda job: job.send("go"),
        lambda job: job.steps() == [],
        lambda job: next(job.updates()).state == "waiting",
        lambda job: client.jobs.get(job.id) == job,
        lambda job: client.jobs.search(id_prefix=job.id).jobs,
    ):
        job = jobs.enqueue(ship, 1)
        connection.commit()
        assert call(job)
    many = jobs.options(queue="new").enqueue_many(ship, [(bytes(600_000),)] * 5)
    connection.commit()
    assert many[2].info().args == [bytes(600_000)]
    assert client.jobs.get(many[4].id).queue == "new"


def test_options_give_the_record_of_a_plain_enqueue(client, connection):
    chosen = client.jobs.options(at=4e9, key="k", replace=True, priority=3, queue="q", expires=9, metadata={"a": 1})
    plain = chosen.enqueue(ship, 1).info()
    job = chosen.options(connection=connection).enqueue(ship, 1)
    connection.commit()
    info = job.info()
    assert replace(info, id=plain.id, enqueued_at=plain.enqueued_at) == plain


def test_each_name_and_source_of_options_gives_the_record_of_a_plain_enqueue(postgres, connection):
    @zcluster.job(name="outbox:bill", queue="bills", priority=4, keep=60, hide_arguments=True)
    def bill(order):
        return order

    def record(job):
        connection.commit()
        job.info()
        stored = records.JOB.read("", client.kv.get(records.QueueKeys(job.queue).jobs + job.id))
        return job.queue, replace(stored, created=0, queued=0, unique="")

    def compare(function, queue, priority):
        for options, is_many in product([{"queue": "other"}, {"priority": 1}, {}], [False, True]):
            plain = client.jobs.options(at=4e9, **options)
            expected = record(plain.enqueue(function, 1))
            jobs = plain.options(connection=connection)
            assert record(jobs.enqueue_many(function, [(1,)])[0] if is_many else jobs.enqueue(function, 1)) == expected
        assert (expected[0], expected[1].priority) == (queue, priority)

    with jobs_under_test(database=postgres.url, nodes=1) as fixture:
        client = fixture.client
        compare(bill, "bills", 4)
        compare("outbox:bill", "bills", 4)
        del definition.defined["outbox:bill"]
        compare("outbox:bill", "default", 0)
        early = client.jobs.options(at=4e9, unique="early").enqueue("outbox:bill", 1)
        with fixture.run(bill):
            key = records.DECLARATIONS + "outbox:bill"
            until(lambda: client.kv.get(key))
            declaration = client.kv.get(key)
            client.kv.delete(key)
            compare("outbox:bill", "bills", 4)  # from the job runner's record alone
        client.kv.put(key, declaration)
        compare("outbox:bill", "bills", 4)
        repeat = client.jobs.options(connection=connection, unique="early").enqueue("outbox:bill", 1)
        connection.commit()
        assert repeat.info().id == early.id


@pytest.mark.parametrize("option", ["id", "unique"])
def test_a_handle_leads_to_the_job_that_holds_its_name(client, connection, jobs, option, caplog):
    job = jobs.options(**{option: "n"}).enqueue(ship, "mine")
    holder = client.jobs.options(**{option: "n"}).enqueue(ship, "theirs")
    connection.commit()
    assert client.jobs.get(job.id).info().id == holder.id
    assert job.send("go")
    assert holder.info().unreceived == {"go": [True]}
    assert job.cancel()
    assert job.wait().id == holder.id
    jobs.options(**{option: "n"}).enqueue(ship, "again")
    connection.commit()
    assert orders(client) == {"id": ["theirs"], "unique": ["theirs", "again"]}[option]
    assert ("belongs to a cancelled job" in caplog.text) == (option == "id")


@pytest.mark.parametrize("is_together", [False, True])
@pytest.mark.parametrize("option", ["id", "unique"])
def test_a_job_whose_name_another_function_holds_is_kept_as_failed(client, connection, jobs, option, is_together):
    order = "large" * 1000
    holder = (jobs if is_together else client.jobs).options(**{option: "n"}).enqueue("outbox:charge", "theirs")
    job = jobs.options(**{option: "n"}).enqueue(ship, order)
    jobs.enqueue(ship, "next")
    connection.commit()
    with pytest.raises(zcluster.JobFailed, match=r"Conflict.*calls outbox:charge and not outbox:ship"):
        job.result(30)
    assert orders(client) == ["theirs", order, "next"]
    assert job.retry() and job.info().state == "waiting"
    assert job.cancel() and holder.info().state == "waiting"


def test_a_bad_row_is_reported_and_kept_and_blocks_nothing(client, connection, jobs, schema, caplog):
    outbox.report_once.cache_clear()
    jobs.enqueue(ship, 1)
    connection.execute(f"insert into {schema}.outbox (number, value) values (1, 'junk')")
    jobs.enqueue(ship, 2)
    connection.commit()
    assert orders(client) == orders(client) == [1, 2]
    ((key, value),) = client.kv.list(records.OUTBOX).items()
    assert value == b"junk"
    assert [key in message for message in caplog.messages] == [True]


# -- refusals ---------------------------------------------------------------------------------------------------------
def test_calls_that_cannot_join_the_transaction_refuse_it(client, connection, jobs):
    @zcluster.job(name="outbox:parent")
    def parent():
        zcluster.current_job().options(connection=connection)

    for call in (
        jobs.pause,
        jobs.cancel_all,
        parent,
        lambda: jobs.unschedule("s"),
        lambda: jobs.schedule("s", ship, 1, every=5),
        lambda: jobs.run_schedule("s"),
        lambda: jobs.options(transaction=client.kv.transaction()),
        lambda: jobs.enqueue_many(ship, [(1,), (bytes(outbox.JOB_BYTES_MAX),)]),
    ):
        with pytest.raises((zcluster.InvalidInput, zcluster.WrongType), match=r"connection|option"):
            call()
    with closing(sqlite3.connect(":memory:")) as other, pytest.raises(zcluster.WrongType, match="sqlite3"):
        jobs.options(connection=other).enqueue(ship, 1)
    largest = bytes(outbox.JOB_BYTES_MAX - 1000)
    jobs.enqueue(ship, largest)
    connection.commit()
    assert orders(client) == [largest]


def test_another_database_is_refused_but_not_a_restarted_one(connection):
    with PostgreSQL(max_prepared_transactions=1) as server:
        address = server.address()
        zcluster.connect(address).close()
        server.administer("create database twin template shop")
        with zcluster.connect(address) as client:
            with psycopg.connect(server.url, dbname="twin") as twin:
                for other in (twin, connection):
                    with pytest.raises(zcluster.InvalidInput, match="another database"):
                        client.jobs.options(connection=other).enqueue(ship, 0)
                    other.execute("select 'not aborted'")
            server.restart()
            with psycopg.connect(server.url) as own:
                own.tpc_begin("two phases")
                client.jobs.options(connection=own).enqueue(ship, 1)
                own.tpc_prepare()
                own.tpc_commit()
            assert orders(client) == [1]


def test_a_connection_to_the_default_port_is_not_taken_for_one_to_pgport(monkeypatch):
    """Both servers have the database and the schema. The default port is only in the name of a private socket."""
    with PostgreSQL() as server, PostgreSQL() as other:
        schema = new_schema()
        for one in (server, other):
            one.settings["unix_socket_directories"] = one.directory
            one.restart()
            zcluster.connect(one.address(schema)).close()
        (server.directory / ".s.PGSQL.5432").symlink_to(other.directory / f".s.PGSQL.{other.port}")
        url = f"postgresql://shop@/shop?host={server.directory}"
        monkeypatch.setenv("PGPORT", str(server.port))
        with zcluster.connect(f"{url}&schema={schema}&password={server.password}") as client:
            for port in ("5432", ""):
                with (
                    psycopg.connect(url, port=port, password=other.password) as connection,
                    pytest.raises(zcluster.InvalidInput, match="another database"),
                ):
                    client.jobs.options(connection=connection).enqueue(ship, 0)


def test_another_role_needs_only_the_advised_grants(postgres, client, schema):
    postgres.administer(f"create user {schema} password '{postgres.password}'")
    with psycopg.connect(postgres.url, user=schema) as connection:
        jobs = client.jobs.options(connection=connection)
        with pytest.raises(NoPermission) as refusal:
            jobs.enqueue(ship, 0)
        connection.execute("select 'not aborted'")
        connection.commit()
        postgres.execute(str(refusal.value).partition("Allow it: ")[2])
        jobs.enqueue(ship, 1)
    assert orders(client) == [1]


def test_the_rights_in_the_manual_are_enough(postgres, client, schema):
    manual = (Path(__file__).parents[2] / "docs" / "several-hosts.md").read_text()
    to_enqueue, for_all = re.findall(r"```sql\n(GRANT.*?)```", re.sub(r"\b(zcluster|web)\b", schema, manual), re.DOTALL)
    postgres.administer(f"create user {schema} password '{postgres.password}'")
    postgres.execute(to_enqueue)
    address = f"{postgres.address(schema)}&user={schema}"
    for connect, function in product([zcluster.LazyClient, zcluster.connect], [ship, "elsewhere:ship"]):
        with connect(address) as web, psycopg.connect(postgres.url, user=schema) as connection:
            web.jobs.options(connection=connection, key="k").enqueue(function, 1)
    postgres.execute(for_all)
    with zcluster.connect(address) as web, web.lease():
        assert web.jobs.enqueue(ship, 2).cancel()
        assert web.stream("orders").append(b"") == 0
        assert orders(web) == [1, 1, 1, 1, 2]


def test_a_role_that_may_only_insert_leaves_names_to_the_client(postgres, client, schema):
    postgres.administer(
        f"create user {schema} password '{postgres.password}'; grant usage on schema {schema} to {schema}; "
        f"grant insert on {schema}.outbox to {schema}"
    )
    with (
        zcluster.LazyClient(f"{postgres.address(schema)}&user={schema}") as web,
        psycopg.connect(postgres.url, user=schema) as connection,
    ):
        with pytest.raises(NoPermission, match="GRANT SELECT"):
            web.jobs.options(connection=connection).enqueue("elsewhere:ship", 0)
        web.jobs.options(connection=connection).enqueue(ship, 1)
        client.jobs.options(connection=connection).enqueue("elsewhere:ship", 2)
    assert orders(client) == [1, 2]


def test_schema_1_refuses_a_connection_until_its_owner_has_upgraded_it(postgres, schema, connection, tmp_path):
    postgres.execute(sample_path(1).read_text().replace(SCHEMA, schema))
    postgres.administer(
        f"create user {schema} password '{postgres.password}'; grant usage on schema {schema} to {schema}; "
        f"grant all on all tables in schema {schema} to {schema}"
    )
    address = f"{postgres.address(schema)}&user={schema}"
    with zcluster.connect(address) as guest:
        jobs = guest.jobs.options(connection=connection)
        with pytest.raises(zcluster.NotSupported, match="owner"):
            jobs.enqueue(ship, 0)
        moving.backup(address, tmp_path / "b.zb")
        assert guest.jobs.list(function=ship) == []
        zcluster.connect(postgres.address(schema)).close()
        job = jobs.enqueue(ship, 1)
        connection.commit()
        assert job.info().args == [1]


# -- backups ----------------------------------------------------------------------------------------------------------
@pytest.mark.medium
def test_a_backup_takes_committed_jobs_to_any_backend(postgres, schema, connection, jobs, tmp_path):
    jobs.enqueue(ship, "collected")
    connection.commit()
    postgres.execute(f"select {schema}.collect_outbox(1, 1, false)")
    for order in ("first", "second"):
        jobs.options(unique="u").enqueue(ship, order)
    connection.commit()
    jobs.enqueue(ship, "open")
    moving.backup(postgres.address(schema), tmp_path / "b.zb")
    used = postgres.address()
    with zcluster.connect(used) as other, psycopg.connect(postgres.url) as own:
        other.jobs.options(connection=own).enqueue(ship, "in the way")
    with pytest.raises(zcluster.Conflict):
        moving.restore(tmp_path / "b.zb", used)
    address = postgres.address()
    moving.restore(tmp_path / "b.zb", address)
    with zcluster.connect(address) as restored:
        with psycopg.connect(postgres.url) as own:
            restored.jobs.options(connection=own).enqueue(ship, "new")
        assert orders(restored) == ["collected", "first", "new"]
    with zcluster.LocalCluster(nodes=1, workers=1, restore=tmp_path / "b.zb") as cluster, cluster.connect() as local:
        with local.jobs.run(ship) as runner:
            assert runner.wait_idle(60)
        assert [info.result for info in local.jobs.describe()] == ["collected", "first"]
        with pytest.raises(zcluster.NotSupported, match="--kv postgresql"):
            local.jobs.options(connection=connection).enqueue(ship, 1)


# -- deaths -----------------------------------------------------------------------------------------------------------
DYING = """
import os, sys, time, psycopg, zcluster
from zcluster.jobs.calls import outbox

directory, url, moment = sys.argv[1:]
client = zcluster.connect(directory)
if moment == "application":
    connection = psycopg.connect(url)
    jobs = client.jobs.options(connection=connection, key="line", queue="default")
    jobs.enqueue_many("outbox:note", zip(range(10)))
    connection.commit()
    jobs.enqueue("outbox:note", -1)
    os.kill(os.getpid(), 9)

def die(*arguments, commit=outbox._commit):
    if moment == "admitted":
        commit(*arguments)
    os.kill(os.getpid(), 9)

@zcluster.job(queue="other")
def idle(): ...

outbox._commit, outbox.PAGE = die, 4
client.jobs.run(idle).wait()
"""


def test_jobs_run_once_and_in_order_although_the_program_and_runners_are_killed(postgres, connection, tmp_path):
    log = tmp_path / "log"
    log.touch()

    @zcluster.job(name="outbox:note")
    def note(number):
        with log.open("a") as file:
            print(number, file=file)
        return bytes(2000)

    with ClusterOnPostgres(tmp_path / "c", postgres.address(), 1, 1) as cluster, cluster.connect() as client:
        for moment in ("application", "collected", "admitted"):
            command = [sys.executable, "-c", DYING, cluster.directory, postgres.url, moment]
            assert subprocess.run(command, timeout=120, check=False).returncode == -signal.SIGKILL
        assert client.kv.count(records.OUTBOX) == 6
        with client.jobs.run(note) as runner:
            assert runner.wait_idle(60)
            twins = [client.jobs.options(connection=connection, unique="u").enqueue(note, 10) for _ in range(2)]
            connection.commit()
            until(lambda: "10" in log.read_text())
            assert twins[1].result(60) == bytes(2000)
    assert log.read_text().split() == list(map(str, range(11)))


# -- generated interleavings ------------------------------------------------------------------------------------------
def drainer(kv):
    """Drain for ever, and pause before each step."""
    while True:
        steps = outbox.drain_some()
        result = None
        with suppress(StopIteration):
            while True:
                step = steps.send(result)
                yield
                result = step(kv, 60)


@pytest.mark.parametrize("seed", range(deep(2)))
@pytest.mark.medium
def test_jobs_match_the_rows_of_their_transactions(postgres, client, schema, seed, monkeypatch):
    """The oracle is a table of the application. Plain jobs are deleted on sight, so that a second copy would show."""
    random = Random(f"{SEED} {seed}")
    monkeypatch.setattr(outbox, "PAGE", random.choice([3, 10]))
    postgres.execute(f"create table {schema} (number int, name text, writer int)")
    drainers = [drainer(client.kv) for _ in range(3)]
    handles, names, arrivals = {}, {}, {}

    def observe():
        for key, stored in client.kv.backend.list_with_revisions(JOBS, 60)[1].items():
            (number,), _ = shown_arguments(records.JOB.read(key, stored.value).arguments)
            arrivals[stored.create_revision] = number
            if not names[number]:
                client.kv.delete(key)

    with ExitStack() as stack:
        writers = [stack.enter_context(psycopg.connect(postgres.url)) for _ in range(3)]
        for writer in writers:
            writer.execute("savepoint s")
        for number in range(250):
            index = random.randrange(3)
            if random.random() < 0.6:
                option = random.choice([{}, {}, {"id": f"i{number // 20}"}, {"unique": f"u{number // 20}"}])
                names[number] = "".join(option.values())
                writers[index].execute(f"insert into {schema} values (%s, %s, %s)", [number, names[number], index])
                handles[number] = client.jobs.options(connection=writers[index], **option).enqueue(ship, number)
            else:
                ending = random.choice(["commit; begin"] * 3 + ["rollback; begin", "rollback to s", "select"])
                writers[index].execute(f"{ending}; savepoint s", prepare=False)
            index = random.randrange(3)
            for _ in range(random.randrange(6)):
                next(drainers[index])
            if random.random() < 0.05:
                drainers[index] = drainer(client.kv)
            observe()
    client.jobs.list()
    observe()
    rows = postgres.execute(f"select * from {schema}")
    arrived = [number for _, number in sorted(arrivals.items())]
    assert set(arrived) <= {number for number, _, _ in rows}
    assert Counter(names[number] or number for number in arrived) == {name or number: 1 for number, name, _ in rows}
    for index in range(3):
        own = [number for number in arrived if (number, names[number], index) in rows]
        assert own == sorted(own)
    assert all(names[handles[number].info().args[0]] == name for number, name, _ in rows if name)
    assert client.kv.count(records.OUTBOX) == 0


@pytest.mark.parametrize("call", ["one", "many", "async"])
def test_a_plain_job_follows_the_clients_committed_job_of_its_key(client, connection, jobs, call):
    async def enqueue():
        return await client.aio.jobs.options(key="ada").enqueue(ship, 2)

    first = jobs.options(key="ada").enqueue(ship, 1)
    connection.commit()
    plain = client.jobs.options(key="ada")
    second = {
        "one": lambda: plain.enqueue(ship, 2),
        "many": lambda: plain.enqueue_many(ship, [(2,)])[0],
        "async": lambda: asyncio.run(enqueue()),
    }[call]()
    first.info()
    assert client.kv.get(JOBS + first.id, meta=True).revision < client.kv.get(JOBS + second.id, meta=True).revision


def test_queues_show_the_outbox_while_no_job_runner_is_up(client, connection, jobs):
    jobs.enqueue_many(ship, zip(range(3)))
    connection.commit()
    assert [queue.counts["waiting"] for queue in client.jobs.queues()] == [3]
