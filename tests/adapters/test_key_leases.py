"""On etcd, each key with a ttl has one lease, and no other lease is left behind or revoked."""

from __future__ import annotations

import asyncio
import json
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from operator import methodcaller
from typing import Any

import pytest

import zcluster
from tests.adapters.conftest import missing
from tests.adapters.etcd_nodes import EtcdNodes, administer

if reason := missing("etcd"):
    pytest.skip(reason, allow_module_level=True)

from zcluster.adapters.etcd import calls, connection
from zcluster.adapters.etcd.history import History
from zcluster.adapters.etcd.key_leases import KEY_LEASE_MARK
from zcluster.base import wire

DAY_S = 86_400


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[EtcdNodes]:
    with EtcdNodes(tmp_path_factory.mktemp("etcd"), 1) as node:
        yield node


@pytest.fixture
def client(node: EtcdNodes, monkeypatch: pytest.MonkeyPatch) -> Iterator[zcluster.Client]:
    monkeypatch.setattr(connection, "REVOKE_S", 60)
    with zcluster.connect(node.address) as client:
        yield client
    for lease in leases(node):
        post(node, "lease/revoke", ID=lease)


def post(node: EtcdNodes, verb: str, **arguments: Any) -> Any:
    with closing(HTTPConnection("127.0.0.1", node.ports[0], timeout=60)) as http:
        http.request("POST", f"/v3/{verb}", json.dumps(arguments))
        answer = http.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)


def leases(node: EtcdNodes) -> list[int]:
    return [int(lease["ID"]) for lease in post(node, "lease/leases").get("leases", [])]


def in_transaction(*writes: Callable[[Any], object], holds: bool = True) -> Callable[[Any], object]:
    def commit(kv: Any) -> None:
        transaction = kv.transaction()
        transaction.compare("absent", None if holds else b"")
        for write in writes:
            write(transaction)
        assert bool(transaction.commit()) == holds

    return commit


def in_pipeline(*writes: Callable[[Any], object]) -> Callable[[Any], object]:
    def execute(kv: Any) -> None:
        with kv.pipeline() as pipeline:
            for write in writes:
                write(pipeline)

    return execute


def put_with_ttl(kv: Any) -> None:
    kv.put("k/1", b"2", ttl=2 * DAY_S)


def put(kv: Any) -> None:
    kv.put("k/1", b"2")


def delete(kv: Any) -> None:
    kv.delete("k/1")


def delete_prefix(kv: Any) -> None:
    kv.delete_prefix("k/")


def increment(kv: Any) -> None:
    kv.increment("k/1")


def put_too_much(kv: Any) -> None:
    with pytest.raises(zcluster.TooLarge):
        kv.put("k/1", bytes(1_600_000), ttl=2 * DAY_S)


WRITES = {
    "put with a ttl": (put_with_ttl, b"2", 2),
    "put": (put, b"2", 0),
    "delete": (delete, None, 0),
    "delete_prefix": (delete_prefix, None, 0),
    "cas": (lambda kv: kv.cas("k/1", b"1", b"2"), b"2", 0),
    "cas that fails": (lambda kv: kv.cas("k/1", b"0", b"2"), b"1", 1),
    "increment": (lambda kv: kv.increment("k/1", ttl=2 * DAY_S), b"2", 1),
    "renew": (lambda kv: kv.renew("k/1"), b"1", 1),
    "renew with another ttl": (lambda kv: kv.renew("k/1", 2 * DAY_S), b"1", 2),
    "refused put": (put_too_much, b"1", 1),
    "transaction": (in_transaction(put_with_ttl), b"2", 2),
    "transaction that fails": (in_transaction(put_with_ttl, holds=False), b"1", 1),
    "other branch": (in_transaction(put, lambda each: put_with_ttl(each.otherwise), holds=False), b"2", 2),
    "transaction that deletes": (in_transaction(delete_prefix), None, 0),
    "transaction that does not delete": (in_transaction(delete_prefix, holds=False), b"1", 1),
    "transaction that increments": (in_transaction(increment), b"2", 1),
    "transaction that puts twice": (in_transaction(put_with_ttl, put_with_ttl, increment), b"3", 2),
    "transaction that puts and deletes": (in_transaction(put_with_ttl, delete), None, 0),
    "pipeline": (in_pipeline(put_with_ttl, put_with_ttl), b"2", 2),
    "pipeline that deletes": (in_pipeline(lambda each: each.get("k/1"), delete), None, 0),
}


@pytest.mark.parametrize("name", WRITES)
def test_write_leaves_only_the_lease_that_the_key_needs(node: EtcdNodes, client: zcluster.Client, name: str) -> None:
    write, value, days = WRITES[name]
    client.kv.put("k/1", b"1", ttl=DAY_S)
    write(client.kv)
    assert client.kv.get("k/1") == value
    assert round((client.kv.ttl("k/1") or 0) / DAY_S) == days
    assert len(leases(node)) == bool(days)


def test_clients_that_race_leave_one_lease_and_never_lose_the_key(node: EtcdNodes, client: zcluster.Client) -> None:
    def write(_: int) -> None:
        with zcluster.connect(node.address) as other:
            for _ in range(10):
                other.kv.put("session", b"", ttl=DAY_S, timeout=60)
                assert other.kv.ttl("session", timeout=60)

    with ThreadPoolExecutor(4) as threads:
        list(threads.map(write, range(4)))
    assert len(leases(node)) == 1


def test_event_loop_revokes_many_leases(node: EtcdNodes, client: zcluster.Client) -> None:
    async def main() -> None:
        await asyncio.gather(*(client.aio.kv.put(f"many/{number}", b"", ttl=DAY_S) for number in range(70)))
        assert await client.aio.kv.delete_prefix("many/", timeout=60) == 70

    asyncio.run(main())
    assert not leases(node)


def test_other_leases_are_never_revoked(node: EtcdNodes, client: zcluster.Client) -> None:
    foreign = 1 << 40 | KEY_LEASE_MARK
    post(node, "lease/grant", ID=foreign, TTL=DAY_S)
    post(node, "kv/put", key=b64encode(b"k/1").decode(), lease=foreign)
    with client.lease(ttl=DAY_S) as lease:
        for write in (put, delete, delete_prefix):
            client.kv.put("k/1", b"", lease=lease)
            write(client.kv)
        assert set(leases(node)) == {foreign, lease.id}


def test_user_who_may_not_read_can_still_write(tmp_path: Any) -> None:
    with EtcdNodes(tmp_path, 1, "--bcrypt-cost", "4") as node:
        for name in ("root", "ada"):
            administer(node, "user/add", name=name, password="secret")
            administer(node, "role/add", name=name)
            administer(node, "user/grant", user=name, role=name)
        keys = {"key": b64encode(b"k/").decode(), "range_end": b64encode(b"k0").decode()}
        administer(node, "role/grant", name="ada", perm={"permType": "WRITE", **keys})
        administer(node, "enable")
        with zcluster.connect(node.address.replace("//", "//ada:secret@")) as client:
            put_with_ttl(client.kv)
            assert client.kv.delete("k/1")
            put(client.kv)
            assert client.kv.delete_prefix("k/") == 1


@pytest.mark.parametrize("holds", [True, False])
def test_many_deletions_do_not_fetch_their_values(
    node: EtcdNodes, client: zcluster.Client, monkeypatch: pytest.MonkeyPatch, holds: bool
) -> None:
    keys = [f"large/{number}" for number in range(20)]
    for key in keys:
        client.kv.put(key, bytes(10_000), ttl=DAY_S)
    sizes: list[int] = []
    monkeypatch.setattr(History, "note_answer", lambda _, seen, request, answer: sizes.append(answer.ByteSize()))
    in_transaction(*(methodcaller("delete", key) for key in keys), holds=holds)(client.kv)
    assert 0 < sum(sizes) < 10_000
    assert client.kv.count("large/") == len(leases(node)) == (0 if holds else 20)


def test_deletion_of_a_prefix_in_an_outage_says_that_nothing_was_changed() -> None:
    steps = calls.execute((wire.OP_DELETE_PREFIX, "k/"))
    next(steps)
    with pytest.raises(zcluster.NoQuorum, match="nothing was changed"):
        steps.throw(zcluster.Timeout("etcd did not answer in time"))
