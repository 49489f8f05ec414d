"""Writers share a commit and stay truthful, and reads are independent of other keys."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager

import pytest

import zcluster
from tests.adapters.conftest import require
from tests.adapters.postgres_server import PostgreSQL, new_schema
from tests.polling import until

SERIALIZABLE = "&options=-c%20default_transaction_isolation%3Dserializable"


class Place:
    """A schema. Each of its clients has connections of its own, like a process."""

    def __init__(self, server, stack):
        self.server = server
        self.name = new_schema()
        self.threads = stack.enter_context(ThreadPoolExecutor(12))
        self._stack = stack
        self._count = 0

    def connect(self, options=""):
        self._count += 1
        address = f"{self.server.address(self.name)}&application_name={self.name}_{self._count}{options}"
        return self._stack.enter_context(zcluster.connect(address))

    def sql(self, statement):
        return self.server.execute(statement.replace("$.", f"{self.name}."))

    def sessions(self, columns="pid", condition="true"):
        return self.sql(
            f"select {columns} from pg_stat_activity where application_name ~ '{self.name}' and {condition}"
        )

    def waiting(self, columns="pid"):
        return self.sessions(columns, "wait_event_type = 'Lock'")

    @contextmanager
    def turn(self):
        import psycopg

        with psycopg.connect(self.server.url) as holder:
            holder.execute(f"set local search_path = {self.name}; select take_turn()")
            yield holder

    def queue_up(self, calls):
        """Let the calls post their batches while the turn is taken, and return their futures."""
        self.sql("alter function $.take_turn set lock_timeout = 0")
        with self.turn() as holder:
            futures = []
            for call in calls:
                futures.append(self.threads.submit(call))
                until(lambda: len(self.waiting()) == len(futures))
            holder.execute("update inbox set posted_ms = posted_ms + 600000")  # they stay recent on a slow machine
        return futures


@pytest.fixture
def place(postgres, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.session.SLOW_COMMIT_S", -1)
    monkeypatch.setattr("zcluster.adapters.postgres.session.SILENCE_S", 60)
    with ExitStack() as stack:
        yield Place(postgres, stack)


def put_later(client, key):
    return lambda: client.kv.put(key, b"", timeout=60)


# -- writers ----------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("options", ["", SERIALIZABLE])
def test_waiting_writers_share_one_transaction(place, options):
    clients = [place.connect(options) for _ in range(5)]
    place.sql("alter table $.changes add transaction int8 default txid_current()")
    futures = place.queue_up([put_later(client, str(number)) for number, client in enumerate(clients)])
    revisions = {b"%d" % number: future.result() for number, future in enumerate(futures)}
    assert dict(place.sql("select key, revision from $.changes")) == revisions
    assert place.sql("select count(*), count(distinct transaction) from $.changes") == [(5, 1)]
    assert place.sql("select from $.inbox") == []


def test_batch_that_the_server_refuses_fails_alone_and_for_good(place):
    clients = {key: place.connect() for key in ("a", "bad", "c")}
    place.sql("alter table $.keys add constraint picky check (start <> 'bad')")
    first, bad, last = place.queue_up([put_later(client, key) for key, client in clients.items()])
    assert {first.result(), last.result()} == {1, 2}
    with pytest.raises(zcluster.StorageError, match="Nothing was changed"):
        bad.result()
    place.sql("alter table $.keys drop constraint picky")
    clients["a"].kv.put("d", b"")
    assert list(clients["a"].kv.list()) == ["a", "c", "d"]


@pytest.mark.parametrize("options", ["", SERIALIZABLE])
def test_cancelled_writer_withdraws_its_copy(place, options):
    client, other = place.connect(options), place.connect()
    with place.turn():
        put = place.threads.submit(put_later(client, "a"))
        until(lambda: not place.waiting("pg_cancel_backend(pid)") and put.done())
    with pytest.raises(zcluster.LimitReached, match="Nothing was changed"):
        put.result()
    other.kv.put("b", b"")
    assert list(other.kv.list()) == ["b"]


def test_cancelled_writer_whose_copy_is_taken_gets_its_outcome(place):
    client = place.connect()
    place.sql("alter function $.take_turn set lock_timeout = 0")
    with place.turn() as holder:
        append = place.threads.submit(client.stream("log").append, b"once", timeout=60)
        until(place.waiting)
        holder.execute("with taken as (delete from inbox returning batch) select apply_batch(batch) from taken")
        place.waiting("pg_cancel_backend(pid)")
        until(lambda: place.sessions(condition="query !~ 'write_group' and wait_event_type = 'Lock'"))
    assert append.result() == 0
    assert client.stream("log").info().end == 1


def test_writer_of_a_hot_key_waits_only_briefly_for_its_like(place):
    import psycopg

    place.connect()
    with psycopg.connect(place.server.url) as other:
        other.execute(f"select pg_advisory_xact_lock(2053336181, '{place.name}.upkeep'::regclass::int4)")
        assert place.sql("select true from $.take_long_turn()") == [(True,)]


def write_at_random(client, name):
    """Return what each write was told: the revision of its key, None if it was refused, or "unknown"."""
    chance = random.Random(name)
    told = {}
    while sum(isinstance(answer, int) for answer in told.values()) < 15:
        key = f"writes/{name}/{len(told)}"
        try:
            with client.kv.pipeline(timeout=chance.choice([0.02, 0.1, 60, 60])) as pipeline:
                put = pipeline.put(key, b"")
                if len(told) % 7 == 6:
                    pipeline.increment("sevenths")
            told[key] = put.result()
        except zcluster.Unknown:
            told[key] = "unknown"
        except zcluster.NoQuorum, zcluster.LimitReached:
            told[key] = None
    return told


def test_each_answer_is_true_while_shared_commits_are_cancelled_and_killed():
    require("postgres")
    with PostgreSQL(fsync=True, commit_delay=15_000, commit_siblings=0) as server, ExitStack() as stack:
        place = Place(server, stack)
        clients = [place.connect(SERIALIZABLE * (number == 0)) for number in range(8)]
        watch = clients[1].kv.watch("writes/", since=0)
        writers = [place.threads.submit(write_at_random, client, name) for name, client in enumerate(clients)]
        chance = random.Random(1)
        while not all(writer.done() for writer in writers):
            fault = chance.choice(["cancel", "cancel", "cancel", "terminate"])
            place.sessions(f"pg_{fault}_backend(pid)", "state = 'active' and query ~ 'batch' and random() < 0.3")
            threading.Event().wait(0.03)
        told = {key: answer for writer in writers for key, answer in writer.result().items()}
        for client in clients:
            client.kv.put("settled", b"", timeout=60)
        changes = place.sql("select convert_from(key, 'utf8'), revision from $.changes order by revision")
        assert [revision for _, revision in changes] == list(range(1, len(changes) + 1))
        applied = [change for change in changes if change[0] in told]
        assert len(dict(applied)) == len(applied)
        known = {key: answer for key, answer in told.items() if answer != "unknown"}
        assert {key: dict(applied).get(key) for key in known} == known
        assert int(clients[0].kv.get("sevenths")) == sum(int(key.split("/")[2]) % 7 == 6 for key, _ in applied)
        assert [watch.next(60).key for _ in applied] == [key for key, _ in applied]


# -- readers ----------------------------------------------------------------------------------------------------------
def fill(client):
    client.kv.put("settings/colour", b"red")
    client.kv.put("brief/ttl", b"", ttl=3_600)
    lease = client.lease(3_600)
    client.kv.put("brief/lease", b"", lease=lease)
    client.stream("news").append(b"hello")
    client.stream("brief").configure(max_age=3_600)
    client.stream("brief").append(b"")
    return lease


def check_lasting_data(client):
    assert client.kv.get("settings/colour") == b"red"
    assert client.kv.list("settings/") == {"settings/colour": b"red"}
    assert client.kv.count("settings/") == 1
    assert [record.value for record in client.stream("news").read()] == [b"hello"]
    assert client.stream("news").info().end == 1


def list_in_pipeline(client):
    with client.kv.pipeline(timeout=60) as pipeline:
        listing = pipeline.list("brief/")
    return listing.result()


@pytest.mark.parametrize(
    ("read", "expected"),
    [
        (lambda client: client.kv.get("brief/ttl", timeout=60), None),
        (lambda client: client.kv.get("brief/lease", timeout=60), None),
        (lambda client: client.kv.list("brief/", limit=1, timeout=60), {}),
        (lambda client: client.kv.count("brief/", timeout=60), 0),
        (list_in_pipeline, {}),
        (lambda client: list(client.stream("brief").read(timeout=60)), []),
        (lambda client: client.stream("brief").info(timeout=60).first, 1),
    ],
)
def test_only_a_read_of_what_has_expired_waits_for_the_turn(place, read, expected):
    with place.connect() as writer:
        fill(writer)
    client = place.connect()
    place.sql(
        "update $.keys set expires_ms = 1 where ttl_ms > 0; update $.leases set expires_ms = 1000000; "
        "update $.blocks set time_ms = 1; update $.streams set expires_ms = 1 where name = 'brief'"
    )
    with place.turn():
        result = place.threads.submit(read, client)
        until(place.waiting)
        check_lasting_data(client)
        assert not result.done()
    assert result.result() == expected


def test_reads_cost_the_same_after_churn_that_vacuum_cannot_remove(place, monkeypatch):
    import psycopg

    from zcluster.adapters.postgres.connection import Connection

    query = Connection.query
    blocks = []

    def explain_first(connection, statement, parameters, **options):
        explain = b"explain (analyze, buffers, format json) " + statement
        plans = [query(connection, explain, parameters)[0][0][0]["Plan"] for _ in range(2)]
        blocks.append(min(plan["Shared Hit Blocks"] + plan["Shared Read Blocks"] for plan in plans))
        return query(connection, statement, parameters, **options)

    def blocks_of_reads():
        blocks.clear()
        with monkeypatch.context() as patch:
            patch.setattr(Connection, "query", explain_first)
            check_lasting_data(client)
        return sum(blocks)

    with place.connect() as writer:
        fill(writer)
    client = place.connect()
    before = blocks_of_reads()
    with psycopg.connect(place.server.url) as report:
        report.execute("set transaction isolation level repeatable read; select 1")
        place.sql(
            "insert into $.keys select ('requests/' || n)::bytea, '', '', '', 1, 1, 1, null, 1, $.now_ms() - n "
            "from generate_series(1, 20000) n"
        )
        place.sql("delete from $.keys where ttl_ms = 1")
        assert blocks_of_reads() < 2 * before


def test_writers_remove_expired_keys_that_nobody_reads(place, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.threads.TIDY_S", 0.05)
    client = place.connect()
    client.kv.put("brief", b"", ttl=0.2)
    until(lambda: client.kv.put("a", b"") and place.sql("select start from $.keys") == [(b"a",)])


def test_one_commit_removes_what_has_expired_and_takes_waiting_writers_along(place):
    with place.connect() as writer:
        fill(writer)
    reader, writer = place.connect(), place.connect()
    place.sql("update $.keys set expires_ms = 1 where ttl_ms > 0; alter table $.changes add transaction int8")
    place.sql("alter table $.changes alter transaction set default txid_current()")
    get, put = place.queue_up([lambda: reader.kv.get("brief/ttl", timeout=60), put_later(writer, "a")])
    assert (get.result(), put.result()) == (None, 5)
    assert place.sql("select count(transaction), count(distinct transaction) from $.changes") == [(2, 1)]


# -- connections ------------------------------------------------------------------------------------------------------
def test_one_call_at_a_time_needs_one_connection_and_an_idle_process_none(place, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.pool.IDLE_S", 1)
    monkeypatch.setattr("zcluster.adapters.postgres.pool.LAST_IDLE_S", 2)
    monkeypatch.setattr("zcluster.adapters.postgres.threads.TIDY_S", 3_600)
    client = place.connect()
    until(lambda: client.kv.put("a", b"1") and client.kv.get("a") and len(place.sessions()) == 1)
    until(lambda: not place.sessions())
    assert client.kv.get("a") == b"1"
