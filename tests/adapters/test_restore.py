"""A backup moves to etcd and NATS whole, or not at all, and never replaces newer data."""

from __future__ import annotations

import itertools
import subprocess
import tracemalloc
from base64 import b64encode
from contextlib import ExitStack, suppress
from random import Random

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes, administer
from tests.adapters.mounted_gateway import mounted
from tests.adapters.moved_data import Model, Tally, generate, observe
from tests.adapters.restore_target import Interrupted, emptied, start_target
from tests.depth import SEED, deep
from tests.e2e.cli.commands import z, z_json
from tests.e2e.gateway.calling import needs_gateway
from tests.polling import until
from zcluster import moving
from zcluster.coordination import Dict, Lock
from zcluster.machines.streams.records import NewRecords
from zcluster.objects import Replicated, snapshot
from zcluster.streams.groups import letters

MISSING = missing("etcd") or missing("nats")
pytestmark = pytest.mark.skipif(MISSING is not None, reason=str(MISSING))


@pytest.fixture(scope="module")
def cluster():
    settings = {"stream_segment_bytes": 4096, "value_bytes_max": 4 << 20, "key_bytes_max": 65_536}
    with zcluster.LocalCluster(nodes=1, workers=0, durability="none", **settings) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with ExitStack() as stack:
        yield start_target(stack, tmp_path_factory.mktemp("servers"))


@pytest.fixture
def old(cluster):
    with cluster.connect() as client:
        yield emptied(client)


@pytest.fixture
def target(servers):
    emptied(servers.client)
    return servers


@pytest.fixture
def backup(cluster, tmp_path):
    """Takes a backup, and returns its path."""
    numbers = itertools.count()

    def take():
        path = tmp_path / f"{next(numbers)}.zb"
        cluster.backup(path)
        return path

    return take


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(1)))
def test_generated_data_arrives_although_each_write_is_interrupted(old, target, backup, monkeypatch, seed):
    from zcluster.adapters.nats.loading import Loader
    from zcluster.moving.keys import KeyCopy
    from zcluster.moving.streams import StreamCopy

    random = Random(seed)
    model = generate(old, random)
    path = backup()
    seen = set()
    call, advance = StreamCopy._call, KeyCopy.advance

    def interrupt_once(*point):
        if point not in seen:
            seen.add(point)
            raise Interrupted

    def interrupted_call(self, method, *arguments):
        if method.__func__ is Loader.append_at_offsets and random.random() < 0.4:
            *stream, records = arguments
            call(self, method, *stream, records[: random.randint(1, len(records))])
            raise Interrupted
        result = call(self, method, *arguments)
        if method.__name__ in ("create", "append_at_offsets", "trim", "configure"):
            interrupt_once(method.__name__, arguments[0])
        return result

    def interrupted_advance(self, *arguments):
        advance(self, *arguments)
        advance(self, *arguments)  # as after a lost answer
        interrupt_once("advance", arguments[1])

    monkeypatch.setattr(StreamCopy, "_call", interrupted_call)
    monkeypatch.setattr(KeyCopy, "advance", interrupted_advance)
    monkeypatch.setattr("zcluster.moving.streams.FILLERS_PER_PURGE", 10)
    restored = None
    while restored is None:
        with suppress(Interrupted):
            restored = target.restore(path)

    assert {name for name, _ in seen} == {"create", "append_at_offsets", "trim", "configure", "advance"}
    assert observe(target.client) == model
    assert restored.keys == len(model.values)
    for name, records in model.streams.items():
        assert target.client.stream(name).append(bytes(500_000), expect=len(records)) == len(records)


@pytest.mark.deep
def test_a_cluster_of_nats_keeps_the_copy_through_restarts(old, backup, tmp_path):
    model = generate(old, Random(SEED))
    with ExitStack() as stack:
        target = start_target(stack, tmp_path, count=3)
        target.restore(backup())
        for number in range(3):
            target.nats.kill(number)
        for number in range(3):
            target.nats.start(number)
        for name in model.streams:
            target.client.stream(name).info(timeout=60)
        assert observe(target.client) == model


USES = {
    "put": lambda client: client.kv.put("key/000", b"newer"),
    "delete": lambda client: client.kv.delete("key/000"),
    "delete-with-ttl": lambda client: client.kv.delete("expiring"),
    "put-ahead": lambda client: client.kv.put("key/199", b"newer"),
    "append": lambda client: client.stream("orders").append(b"newer"),
    "trim": lambda client: client.stream("orders").trim(1),
    "delete-stream": lambda client: client.stream("orders").delete(),
    "new-stream": lambda client: client.stream("other").append(b"newer"),
}


@pytest.mark.parametrize("is_finished", [False, True])
@pytest.mark.medium
def test_a_target_that_has_been_used_is_not_rolled_back(old, target, backup, is_finished):
    for number in range(200):
        old.kv.put(f"key/{number:03}", b"older")
    old.kv.put("expiring", b"", ttl=3600)
    old.stream("orders").append_all([b"1", b"2"])
    path = backup()
    for name, use in USES.items():
        client = emptied(target.client)
        if is_finished:
            target.restore(path)
        else:
            target.interrupt(path, "copying keys")
        use(client)
        before = client.kv.revision(), client.streams()
        with pytest.raises(zcluster.Conflict, match="has been used"):
            target.restore(path)
        assert (client.kv.revision(), client.streams()) == before, name


def test_a_foreign_record_in_a_half_copied_stream_is_found(old, target, backup):
    old.stream("orders").append_all([b"1", b"2"])
    path = backup()
    target.interrupt(path, "creating streams")
    target.client.stream("orders").append(b"9")
    with pytest.raises(zcluster.Conflict, match="offset 0 of stream 'orders' differs"):
        target.restore(path)


def test_other_data_is_refused(old, target, backup):
    path = backup()
    target.client.kv.put("theirs", b"")
    with pytest.raises(zcluster.Conflict, match="1 key, such as 'theirs'"):
        target.restore(path)
    emptied(target.client).stream("theirs").append(b"")
    with pytest.raises(zcluster.Conflict, match="1 stream of zcluster"):
        target.restore(path)
    assert target.client.kv.count("") == 0
    emptied(target.client)
    target.restore(path)
    old.kv.put("later", b"")
    with pytest.raises(zcluster.Conflict, match="another backup"):
        target.restore(backup())


@pytest.mark.parametrize(
    ("write", "error", "phrase"),
    [
        (lambda old: old.kv.put("large", bytes(1_600_000)), zcluster.TooLarge, "'large'.*--max-request-bytes"),
        (lambda old: old.kv.put("", b""), zcluster.NotSupported, "the key ''"),
        (lambda old: old.stream("s").append(bytes(1 << 20)), zcluster.TooLarge, "offset 0 of stream 's'.*max_payload"),
        (lambda old: old.stream("s").append(b"", key=" " * 30_000), zcluster.TooLarge, "headers"),
        (lambda old: old.stream("s").configure(max_bytes=1 << 30), zcluster.LimitReached, "'s' needs"),
    ],
    ids=["value", "name", "record", "record-key", "storage"],
)
def test_data_beyond_a_limit_leaves_the_target_empty(old, target, backup, write, error, phrase):
    old.kv.put("fits", b"")
    old.stream("fits").append(b"")
    write(old)
    with pytest.raises(error, match=phrase):
        target.restore(backup())
    assert (target.client.kv.list(""), target.client.streams()) == ({}, [])


def test_the_quota_of_etcd_and_the_account_of_nats_are_obeyed(old, backup, tmp_path):
    account = "jetstream { max_bytes_required: true, max_file: 10MB }, users: [{ user: ada, password: word }]"
    settings = f"accounts {{ A {{ {account} }} }}\nno_auth_user: ada"
    old.stream("orders").append(b"1")
    old.kv.put("large", bytes(600_000))
    with ExitStack() as stack:
        target = start_target(stack, tmp_path, "--quota-backend-bytes=500000", settings=settings)
        with pytest.raises(zcluster.LimitReached, match="--quota-backend-bytes"):
            target.restore(backup())
        assert observe(target.client) == Model()
        old.kv.delete("large")
        target.restore(backup())
        assert target.client.stream("orders").append(bytes(300_000)) == 1


def test_retention_moves_without_removing_records(old, target, backup):
    old.stream("roomy").configure(max_age=3600, max_bytes=100_000)
    old.stream("tight").configure(max_bytes=1000)
    old.stream("unread").configure(max_age=0.001, max_bytes=1000, until_consumed=True)
    for info in old.streams():
        old.stream(info.name).append_all([b"x"] * 100)

    changes = " ".join(target.restore(backup()).changes)

    roomy, tight, unread = infos = target.client.streams()
    assert [(info.first, info.end) for info in infos] == [(0, 100)] * 3
    assert (roomy.max_age, roomy.max_bytes, unread.max_age, unread.max_bytes) == (3600, 100_000, None, None)
    assert f"'tight' has risen from 1,000 to {tight.max_bytes:,}" in changes
    assert "'unread' now keeps all records" in changes


def test_what_expires_in_the_target_does_not_come_back(old, target, backup):
    old.stream("brief").configure(max_age=3)
    old.stream("brief").append(b"")
    old.kv.put("brief", b"", ttl=2.5)
    path = backup()
    target.interrupt(path, "setting the streams' retention")
    expired = Model(streams={"brief": [None]})
    until(lambda: target.client.stream("brief").info().first == 1 and target.client.kv.get("brief") is None)
    target.restore(path)
    assert observe(target.client) == expired


def test_a_stream_is_not_held_in_memory(old, target, backup):
    for _ in range(200):
        old.stream("large").append(bytes(200_000))
    path = backup()
    tracemalloc.start()
    try:
        assert target.restore(path).records == 200
        assert tracemalloc.get_traced_memory()[1] < 30_000_000
    finally:
        tracemalloc.stop()


@pytest.mark.medium(guide="several-hosts.md")
def test_jobs_messages_objects_and_coordination_go_on(old, target, backup):
    new = target.client
    with old.kv.pipeline() as pipeline:  # so that revisions fall in the move
        for _ in range(new.kv.revision() + 100):
            pipeline.increment("visits")
    for job_id in "cab":
        old.jobs.options(id=job_id, key="ada").enqueue("shop:send", job_id)
    for vote in range(3):
        old.jobs.get("a").send("vote", vote)
    Dict(old, "prices")[("tea", 1)] = 2.5
    tally = Replicated(old, "tally", Tally)
    tally.add(1)
    snapshot(tally)
    tally.add(2)
    with Lock(old, "report"):
        path = backup()

    assert "zcluster/lock/report/" in " ".join(target.restore(path).changes)

    assert [job.info() for job in new.jobs.list()] == [job.info() for job in old.jobs.list()]
    new.jobs.get("a").send("vote", 3)
    assert new.jobs.get("a").info().unreceived == {"vote": [0, 1, 2, 3]}
    assert dict(Dict(new, "prices")) == {("tea", 1): 2.5}
    assert Replicated(new, "tally", Tally).add(4) == 7
    assert new.kv.list("zcluster/lock/") == {}


def test_a_group_gets_what_it_has_not_committed_and_keeps_its_dead_letters(old, target, backup):
    old.stream("orders").append_all([b"trimmed", b"bad", b"committed", b"open"])
    old.stream("orders").trim(1)
    options = {"attempts": 1, "batch_size": 1, "dead_letters": "dead/letters"}
    with old.stream("orders").group("billing", **options) as group:
        while (batch := group.next(60))[0].value == b"bad":
            pass
        batch.commit()
    assert old.stream("orders").group("billing").replay_dead().letters == 1
    transaction = old.kv.transaction()
    letters.park(transaction, "dead/letters", NewRecords(["eve"], [b"parked in parts"]), 1, value_bytes_max=8)
    letters.park(transaction, "absent", NewRecords(None, [b"first"]), 2, value_bytes_max=8)
    transaction.commit()

    target.restore(backup())

    values = []
    with target.client.stream("orders").group("billing", **options) as group:
        while group.lag():
            batch = group.next(60)
            values.append(batch[0].value)
            batch.commit()
    assert sorted(values) == [b"bad", b"open"]
    streams = observe(target.client).streams
    assert (streams["dead/letters"], streams["absent"]) == ([None, ("eve", b"parked in parts")], [(None, b"first")])


def test_a_check_names_all_refusals_and_changes_nothing(old, target, backup):
    old.kv.put("fits", b"", ttl=3600)
    old.stream("unread").configure(until_consumed=True)
    fitting = backup()
    command = ("-c", target.etcd.address, "restore", "--check", "--streams", target.nats.address)
    before = target.client.kv.revision()

    printed = z_json(*command, str(fitting))
    changes = " ".join(printed["changes"])
    assert (printed["keys"], printed["streams"], printed["refusals"]) == (1, 1, [])
    assert "starts every ttl again" in changes and "'unread' now keeps all records" in changes
    assert (target.client.kv.revision(), target.client.streams()) == (before, [])

    old.kv.put("large", bytes(1_600_000))
    old.kv.put("", b"")
    old.stream("wide").append(bytes(1 << 20))
    target.client.kv.put("theirs", b"")
    _, refusals = moving.check(backup(), target.etcd.address, streams=target.nats.address)
    assert list(map(type, refusals)) == [zcluster.NotSupported, zcluster.Conflict, zcluster.TooLarge, zcluster.TooLarge]
    assert "such as 'theirs'" in z(*command, str(fitting), code=6).stdout


def test_a_user_needs_permissions_only_for_the_keys_of_the_backup(old, backup, tmp_path):
    with EtcdNodes(tmp_path, 1, "--bcrypt-cost=4") as etcd:
        with zcluster.connect(etcd.address) as client:
            client.kv.put("theirs", b"")
        for name in ("root", "ada"):
            administer(etcd, "user/add", name=name, password="word")
            administer(etcd, "role/add", name=name)
            administer(etcd, "user/grant", user=name, role=name)
        for kind, first, end in [
            ("READWRITE", b"zcluster/", b"zcluster0"),
            ("READWRITE", b"shop/eu/", b"shop/eu0"),
            ("READWRITE", b"order-", b"order."),
            ("READWRITE", b"alone", b""),
            ("READ", b"prices/", b"prices0"),
        ]:
            keys = {"key": b64encode(first).decode(), "range_end": b64encode(end).decode()}
            administer(etcd, "role/grant", name="ada", perm={"permType": kind, **keys})
        administer(etcd, "enable")
        address = etcd.address.replace("//", "//ada:word@")
        values = dict.fromkeys(["alone", "shop/eu/stock", *(f"order-{number}" for number in range(200))], b"7")
        for key, value in values.items():
            old.kv.put(key, value)

        for action, key in [("read", "shop/us/stock"), ("write", "prices/tea")]:
            old.kv.put(key, b"")
            with pytest.raises(zcluster.InvalidInput, match=f"to {action} the key '{key}'"):
                moving.restore(backup(), address)
            old.kv.delete(key)
        path = backup()
        assert "only a part of etcd" in " ".join(moving.restore(path, address).changes)

        with zcluster.connect(address) as client:
            assert {key: client.kv.get(key) for key in values} == values
            client.kv.put("shop/eu/new", b"")
        with pytest.raises(zcluster.Conflict, match="'shop/eu/new' is new"):
            moving.restore(path, address)


@needs_gateway
@pytest.mark.medium
def test_a_token_works_and_a_repeated_request_gets_its_first_answer(old, target, backup):
    operations = [{"op": "put", "key": name, "value": name} for name in "ab"]
    request = ("POST", "/transactions", {"then": [*operations, {"op": "increment", "key": "count"}]})
    with mounted(old) as before:
        first = before(*request, idempotency_key="once")
    target.restore(backup())
    with mounted(target.client) as after:
        assert after._replace(token=before.token)(*request, idempotency_key="once").json == first.json
    assert target.client.kv.get("count") == b"1"


def test_the_command_finishes_a_restore_that_up_refuses(old, target, backup):
    old.kv.put("key", b"value")
    old.stream("orders").append(b"1")
    path = backup()
    kv, streams = target.etcd.address, target.nats.address
    assert "add --streams" in z("-c", kv, "restore", str(path), code=2).stderr
    target.interrupt(path, "copying keys")
    assert "has not finished" in z("up", "--kv", kv, "--streams", streams, code=6).stderr
    with subprocess.Popen(["cat", path], stdout=subprocess.PIPE) as pipe:
        assert "fencing tokens" in z("-c", kv, "restore", "-", "--streams", streams, stdin=pipe.stdout).stdout
    printed = z_json("-c", kv, "restore", str(path), "--streams", streams)
    assert (printed["keys"], printed["streams"], printed["records"]) == (1, 1, 1)
