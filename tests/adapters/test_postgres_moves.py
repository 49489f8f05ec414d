"""A backup moves to PostgreSQL whole or not at all, and one moment of PostgreSQL moves anywhere."""

from __future__ import annotations

import io
import itertools
import time
import tracemalloc
from contextlib import ExitStack
from random import Random

import pytest

import zcluster
from tests.adapters.conftest import missing, require
from tests.adapters.mounted_gateway import mounted
from tests.adapters.moved_data import DAY_S, Model, Tally, generate, observe
from tests.adapters.postgres_server import new_schema
from tests.adapters.restore_target import Interrupted, emptied, start_target
from tests.depth import SEED, deep
from tests.e2e.cli.commands import in_process, z, z_json
from tests.e2e.gateway.calling import needs_gateway
from tests.polling import until
from zcluster import config, moving
from zcluster.admin.cluster import Cluster
from zcluster.admin.restoring.restore import check_backup, seed_from_backup
from zcluster.coordination import Lock
from zcluster.machines.streams.records import NewRecords
from zcluster.moving import restoring
from zcluster.objects import Replicated, snapshot
from zcluster.streams.groups import letters

MISSING = missing("postgres")
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=0, durability="none", stream_segment_bytes=4096) as cluster:
        yield cluster


@pytest.fixture
def old(cluster):
    with cluster.connect() as client:
        yield emptied(client)


@pytest.fixture
def backup(cluster, tmp_path, monkeypatch):
    """Takes a backup of the cluster or of an address, and returns its path."""
    monkeypatch.setattr("zcluster.storage.backup_file.REST", 0)
    numbers = itertools.count()

    def take(address=None, **options):
        path = tmp_path / f"{next(numbers)}.zb"
        if address is None:
            cluster.backup(path)
        else:
            moving.backup(address, path, **options)
        return path

    return take


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


def moved(stack, path, address) -> zcluster.Client:
    moving.restore(path, address)
    return stack.enter_context(zcluster.connect(address))


def new_cluster(stack, path) -> zcluster.Client:
    cluster = stack.enter_context(zcluster.LocalCluster(nodes=1, workers=0, durability="none", restore=path))
    return stack.enter_context(cluster.connect())


def details(client) -> dict:
    """Return what `observe` leaves out, because etcd and NATS do not keep it."""
    with client.kv.pipeline() as pipeline:
        reads = {key: pipeline.get(key, meta=True) for key in client.kv.list("")}
    found = {key: read.result() for key, read in reads.items()}
    for info in client.streams():
        retention = info.max_age, info.max_bytes, info.until_consumed
        found["stream", info.name] = info.id, info.first, info.end, retention, list(client.stream(info.name).read())
    return found


def has_schema(postgres, name) -> bool:
    return bool(postgres.execute("select 1 from pg_namespace where nspname = %s", name))


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(1)))
def test_generated_data_makes_the_round_trip_through_a_pooler(old, backup, pgbouncer, stack, monkeypatch, seed):
    monkeypatch.setattr("zcluster.moving.to_postgres.BATCH_ROWS", 7)
    monkeypatch.setattr("zcluster.adapters.postgres.dumping.PAGE_BYTES", 2000)
    monkeypatch.setattr("zcluster.adapters.postgres.dumping.PAGE_KEYS", 50)
    monkeypatch.setattr("zcluster.admin.backups.postgres_checkpoint.Settings", lambda: old.kv.backend.settings)
    model = generate(old, Random(seed))
    for key in ("", "k" * 3000 + "1", "k" * 3000 + "2"):
        old.kv.put(key, b"7")
        model.values[key] = b"7"
    old.stream("orders").configure(max_age=DAY_S, max_bytes=1 << 30)
    expected = details(old)
    address = pgbouncer.address()

    there = moved(stack, backup(), address)
    assert there.kv.revision() == old.kv.revision()
    way_back = backup(address)
    assert check_backup(way_back).files > 1
    back = new_cluster(stack, way_back)
    elsewhere = moved(stack, way_back, pgbouncer.address())

    issued_since = there.kv.put("k" * 3000 + "1", b"7")
    assert issued_since == old.kv.revision() + 1
    for client in (back, elsewhere):
        assert observe(client) == model
        assert details(client) == expected
        assert client.kv.put("next", b"") > issued_since
        for name, records in model.streams.items():
            assert client.stream(name).append(b"next") == len(records)
    assert observe(there) == model
    assert details(there) | {"k" * 3000 + "1": None} == expected | {"k" * 3000 + "1": None}
    middle = expected["stream", "orders"][-1][100]
    assert next(there.stream("orders").read(middle.time)) == next(old.stream("orders").read(middle.time))
    with pytest.raises(zcluster.Compacted):
        next(there.kv.watch("", since=1))


@pytest.mark.deep
def test_a_backup_of_postgres_moves_to_etcd_and_nats(backup, postgres, stack, tmp_path):
    require("etcd", "nats")
    address = postgres.address()
    model = generate(stack.enter_context(zcluster.connect(address)), Random(SEED))
    target = start_target(stack, tmp_path)
    target.restore(backup(address))
    assert observe(target.client) == model


@needs_gateway
def test_work_goes_on_after_each_leg(old, backup, postgres, stack):
    address = postgres.address()
    for job_id in "cab":
        old.jobs.options(id=job_id, key="ada").enqueue("shop:send", job_id)
    jobs = [job.info().id for job in old.jobs.list()]
    for vote in range(3):
        old.jobs.get("a").send("vote", vote)
    tally = Replicated(old, "tally", Tally)
    tally.add(1)
    snapshot(tally)
    tally.add(2)
    old.stream("orders").configure(until_consumed=True)
    old.stream("orders").append_all([b"0", b"1", b"2"])
    with old.stream("orders").group("slow", batch_size=1) as group:
        group.next(60).commit()
    old.stream("gone").append(b"")
    ids = [old.stream("gone").info().id]
    old.stream("gone").delete()
    transaction = old.kv.transaction()
    letters.park(transaction, "dead", NewRecords(None, [b"parked"]), 1, value_bytes_max=4)
    transaction.commit()
    parked = old.kv.list(letters.ROOT)
    request = ("POST", "/transactions", {"then": [{"op": "put", "key": name, "value": name} for name in "ab"]})
    with mounted(old) as gateway:
        token, answer = gateway.token, gateway(*request, idempotency_key="once").json
    with Lock(old, "report") as fence:
        path = backup()

    assert "These tokens of the gateway work" in " ".join(moving.check(path, address).outcome.changes)
    there = moved(stack, path, address)
    assert there.kv.list("zcluster/lock/") == {}
    there.jobs.get("a").send("vote", 3)
    assert Replicated(there, "tally", Tally).add(4) == 7
    back = new_cluster(stack, backup(address))
    back.jobs.get("a").send("vote", 4)
    assert back.jobs.get("a").info().unreceived == {"vote": [0, 1, 2, 3, 4]}
    assert Replicated(back, "tally", Tally).add(8) == 15

    for client in (there, back):
        assert [job.info().id for job in client.jobs.list()] == jobs
        assert client.kv.list(letters.ROOT) == parked
        with Lock(client, "report") as later_fence:
            assert later_fence > fence
        with mounted(client) as gateway:
            assert gateway._replace(token=token)(*request, idempotency_key="once").json == answer
        assert client.stream("gone").configure().id > ids[0]
        with client.stream("orders").group("fast") as group:
            group.next(60).commit()
        assert client.stream("orders").info().first == 1, "the group 'slow' still holds its records"
        with client.stream("orders").group("slow") as group:
            assert [record.value for record in group.next(60)] == [b"1", b"2"]


def test_restored_jobs_keep_their_order_after_a_retry(old, backup, postgres, stack):
    from zcluster.jobs.model.records import QueueKeys
    from zcluster.jobs.runner.arrival import list_by_arrival

    jobs = {job_id: old.jobs.options(id=job_id, key="ada").enqueue("shop:send") for job_id in "cb"}
    jobs["c"].cancel()
    jobs["c"].retry()
    old.jobs.options(id="a", key="ada").enqueue("shop:send")
    there = moved(stack, backup(), postgres.address())
    keys = QueueKeys("default")
    listed = list_by_arrival(there.kv.backend, keys, 60).values
    assert [key.removeprefix(keys.jobs) for key in listed if key.startswith(keys.jobs)] == ["b", "c", "a"]


def test_a_ttl_keeps_its_length_and_its_time_left(backup, postgres, stack):
    name = new_schema()
    client = stack.enter_context(zcluster.connect(postgres.address(name)))
    client.kv.put("session", b"", ttl=10 * DAY_S)
    client.kv.put("over", b"", ttl=DAY_S)
    postgres.execute(f"update {name}.keys set expires_ms = expires_ms - %s", 3 * DAY_S * 1000)
    with client.kv.lease(DAY_S) as lease:
        client.kv.put("leased", b"", lease=lease)
        path = backup(postgres.address(name))
    back = new_cluster(stack, path)
    assert round(back.kv.ttl("leased") / DAY_S) == 1
    back.kv.delete("leased")
    for copy in (back, moved(stack, path, postgres.address())):
        assert observe(copy).ttl_days == {"session": 7}
        copy.kv.renew("session")
        assert observe(copy).ttl_days == {"session": 10}


def test_an_interrupted_restore_leaves_nothing_and_a_repeat_overwrites_nothing(old, backup, postgres, stack):
    old.kv.put("key", b"older", ttl=DAY_S)
    old.stream("orders").append_all([b"1", b"2"])
    path = backup()
    uses = {
        "copying stream 'orders'": lambda client: client.kv.put("key", b"older"),
        "copying keys": lambda client: client.kv.delete("key"),
        "verifying keys": lambda client: client.stream("orders").append(b"3"),
    }
    for step, use in uses.items():

        def interrupt(work, done, total, step=step):
            if work == step:
                raise Interrupted

        address = postgres.address()
        with pytest.raises(Interrupted):
            moving.restore(path, address, progress=interrupt)
        client = stack.enter_context(zcluster.connect(address))
        assert observe(client) == Model()
        moving.restore(path, address)
        assert details(client) == details(old)
        assert "already holds" in moving.restore(path, address).changes[0]
        use(client)
        before = details(client)
        with pytest.raises(zcluster.Conflict, match="never overwrites"):
            moving.restore(path, address)
        assert details(client) == before


def test_a_lost_connection_and_a_second_restore_get_clear_errors(old, backup, postgres):
    old.kv.put("key", b"value")
    path, name = backup(), new_schema()
    address = f"{postgres.address(name)}&application_name={name}"

    def disconnect(work, done, total):
        if work == "copying keys":
            postgres.execute("select pg_terminate_backend(pid) from pg_stat_activity where application_name = %s", name)
            until(lambda: not postgres.execute("select 1 from pg_stat_activity where application_name = %s", name))

    with pytest.raises(zcluster.Timeout, match="Nothing was restored"):
        moving.restore(path, address, progress=disconnect)
    with restoring._prepare(path, address, None, 60, lambda *_: None, False) as (_, late):
        assert list(late.refusals()) == []
        assert moving.restore(path, address).keys == 1
        with pytest.raises(zcluster.Conflict, match="another restore"):
            late.run()


def test_a_copy_that_reads_back_differently_is_not_committed(old, backup, postgres):
    old.kv.put("key", b"value")
    name = new_schema()
    zcluster.connect(postgres.address(name)).close()
    postgres.execute(
        f"create function {name}.spoil() returns trigger language plpgsql as "
        "$$ begin new.value := 'other'; return new; end $$; "
        f"create trigger spoil before insert on {name}.keys for each row execute function {name}.spoil()"
    )
    with pytest.raises(zcluster.StorageError, match="'key' reads back differently"):
        moving.restore(backup(), postgres.address(name))
    assert postgres.execute(f"select revision, (select count(*) from {name}.keys) from {name}.head") == [(0, 0)]


def test_a_check_changes_nothing_and_names_a_missing_permission(old, backup, postgres):
    old.stream("brief").configure(max_age=DAY_S)
    old.stream("brief").append(b"")
    with Lock(old, "report"):
        path = backup()
    name = new_schema()
    outcome, refusals = moving.check(path, postgres.address(name))
    assert (outcome.keys, outcome.records, refusals) == (0, 1, [])
    assert "zcluster/lock/report/" in " ".join(outcome.changes)
    with pytest.raises(zcluster.InvalidInput, match="no data of zcluster"):
        backup(postgres.address(name))
    assert not has_schema(postgres, name)

    postgres.administer(f"create schema {name}")
    (refusal,) = moving.check(path, postgres.address(name)).refusals
    assert isinstance(refusal, zcluster.NoPermission)


def test_records_that_are_too_old_by_now_are_lost_only_if_that_is_accepted(old, backup, postgres, stack, monkeypatch):
    from zcluster.moving.contents import streams_of

    old.stream("brief").append(b"")
    from_backup = restoring.from_backup

    def with_short_max_age(*arguments):
        state = from_backup(*arguments)
        streams_of(state).streams["brief"].head.max_age_ms = 1
        return state

    monkeypatch.setattr(restoring, "from_backup", with_short_max_age)
    path, name = backup(), new_schema()
    with pytest.raises(zcluster.Conflict, match=r"'brief' loses 1 record.*--accept-loss"):
        moving.restore(path, postgres.address(name))
    assert not has_schema(postgres, name)
    assert in_process("-c", postgres.address(name), "restore", str(path), "--accept-loss").returncode == 0
    assert stack.enter_context(zcluster.connect(postgres.address(name))).stream("brief").info().end == 1


def test_times_are_put_in_order_after_the_clock_was_set_back(old, backup, postgres, stack, monkeypatch):
    from zcluster.machines.streams.setbacks import Setback
    from zcluster.moving.contents import streams_of

    now_ms = time.time_ns() // 1_000_000
    old.stream("orders").append(b"0")
    from_backup = restoring.from_backup

    def with_setback(*arguments):
        state = from_backup(*arguments)
        service = streams_of(state)
        stream = service.streams["orders"]
        (payload,) = stream.tail.payloads
        stream.tail.remove(0, 1)
        for offset, time_ms in enumerate([now_ms - 9000, now_ms + DAY_S * 1000, now_ms - 7000]):
            stream.tail.append(offset, time_ms, 1, payload)
        stream.head.end = 3
        service.setbacks = (Setback(now_ms + DAY_S * 1000, now_ms - 8000),)
        return state

    monkeypatch.setattr(restoring, "from_backup", with_setback)
    address = postgres.address()
    assert "times of 1 record in stream 'orders'" in " ".join(moving.restore(backup(), address).changes)
    records = stack.enter_context(zcluster.connect(address)).stream("orders").read()
    assert [now_ms - round(record.time.timestamp() * 1000) for record in records] == [9000, 8000, 7000]


def test_a_backup_is_one_moment_while_a_client_writes(backup, postgres, stack, monkeypatch):
    monkeypatch.setattr("zcluster.adapters.postgres.dumping.PAGE_BYTES", 1)
    address = postgres.address()
    client = stack.enter_context(zcluster.connect(address))
    for name in "ab":
        client.kv.increment(name)
        client.stream(name).append(b"1")
    before = details(client)

    def write(work, done, total):
        for name in "ab":
            client.kv.increment(name)
            client.stream(name).trim(client.stream(name).append(b"later"))

    pipe = io.BytesIO()
    moving.backup(address, pipe, progress=write)
    pipe.seek(0)
    assert details(client) != before
    assert details(moved(stack, pipe, postgres.address())) == before


def test_a_cluster_takes_what_only_postgres_has_allowed(backup, postgres, stack, monkeypatch):
    name = new_schema()
    client = stack.enter_context(zcluster.connect(postgres.address(name)))
    client.kv.put("k" * 5000, bytes(2 << 20))
    client.stream("wide").append(bytes(2 << 20))
    postgres.execute(f"insert into {name}.streams (name, id) select n::text::bytea, n from generate_series(1, 1000) n")

    back = new_cluster(stack, backup(postgres.address(name)))

    transaction = back.kv.transaction()
    transaction.put("k" * 5000, back.kv.get("k" * 5000) + b"more")
    for number in range(2000):
        transaction.put(f"small/{number}", b"")
    assert transaction.commit()
    assert back.stream("another").append(next(back.stream("wide").read()).value) == 0

    monkeypatch.setitem(config.RULES, "streams_max", config.Rules(bounds=(1, 1000)))
    with pytest.warns(UserWarning, match="streams_max of 1,001"):
        backup(postgres.address(name))


def test_a_new_cluster_warns_if_its_quota_is_too_low(old, backup, tmp_path, monkeypatch):
    monkeypatch.setattr("zcluster.admin.restoring.restore.default_quota", lambda nodes: 1000)
    old.kv.put("large", bytes(2000))
    with pytest.warns(UserWarning, match="config set quota_bytes"):
        seed_from_backup(backup(), "copy", tmp_path / "copy", {})


def test_records_are_not_held_in_memory(backup, postgres, stack):
    address = postgres.address()
    stream = stack.enter_context(zcluster.connect(address)).stream("large")
    for _ in range(80):
        stream.append(bytes(1 << 18))
    tracemalloc.start()
    try:
        assert moving.restore(backup(address), postgres.address()).records == 80
        assert tracemalloc.get_traced_memory()[1] < 16_000_000
    finally:
        tracemalloc.stop()


def test_the_commands_move_there_and_back_although_a_host_was_started_first(old, backup, postgres, tmp_path, stack):
    old.kv.put("key", b"value")
    path, address = str(backup()), postgres.address()
    host = new_schema()
    z("-c", host, "up", "--nodes", "1", "--workers", "0", "--durability", "none", "--kv", address)
    stack.callback(z, "-c", host, "--yes", "down", "--purge")

    done = z("-c", address, "restore", path)
    assert "Restored and verified 1 key" in done.stdout and postgres.password not in done.stdout + done.stderr

    of_host = Cluster(config.find_directory(host)).backup(tmp_path / "host.zb")
    assert (of_host["keys"], of_host["settings"]["durability"]) == (1, "none")
    assert z_json("-c", address, "backup", str(tmp_path / "back.zb"))["keys"] == 1
    assert postgres.password.encode() not in (tmp_path / "host.zb").read_bytes() + (tmp_path / "back.zb").read_bytes()
    assert not list(tmp_path.glob(".*"))
