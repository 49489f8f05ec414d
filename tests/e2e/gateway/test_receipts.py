"""Receipts: applying once, their budget and retention, and their stored forms. Two gateways share a small store."""

from __future__ import annotations

import json
import subprocess
import sys
import uuid
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from pathlib import Path

import pytest

import zcluster
from tests.adapters.mounted_gateway import mounted
from tests.depth import SEED, deep
from tests.e2e.gateway.calling import EVERYTHING, Caller, free_port, needs_gateway, new_caller
from tests.e2e.gateway.histories import check_applied_once
from tests.polling import until
from zcluster.admin.settings import change_setting
from zcluster.gateway.receipt_format import PREFIX

pytestmark = needs_gateway
QUOTA_BYTES = 1 << 20


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=0, gateway=free_port(), quota_bytes=QUOTA_BYTES) as cluster:
        yield cluster


@pytest.fixture
def call(cluster, client, port):
    """A new token in an empty store."""
    yield new_caller(client, port, write=EVERYTHING)
    for key in client.kv.list():
        client.kv.delete(key)
    configure(cluster, receipts_bytes_max=0, receipt_seconds=86_400)


def configure(cluster, **settings):
    for name, value in settings.items():
        change_setting(cluster, name, value, print)


def receipts_bytes(client):
    return sum(len(key) + len(value) + 160 for key, value in client.kv.list(PREFIX).items())


def write_until_refused(call):
    for _ in range(2_000):
        answer = call("PUT", "/kv/sensor", b"1", idempotency_key=uuid.uuid4().hex)
        if answer.status != 200:
            break
    assert (answer.problem, answer.json["outcome"]) == ((429, "LimitReached"), "not_applied")
    assert "receipts_bytes_max" in answer.json["detail"]


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(1)))
def test_generated_requests_apply_once_through_two_gateways(call, client, seed):
    with mounted(client) as other:
        check_applied_once(client, [call, other._replace(token=call.token)], seed, 120, has_streams=True)


def test_concurrent_appends_share_commits_and_fail_alone(call, client, cluster):
    configure(cluster, receipts_bytes_max=1 << 30)
    with ThreadPoolExecutor(8) as pool:  # so that the gateway reserves room ahead
        list(pool.map(lambda key: call("POST", "/streams/warm", b"", idempotency_key=f"warm{key}"), range(100)))
    before = cluster.ask_status(["n1"]).nodes["n1"].commit_index
    cluster.pause("n1")
    try:
        appends = [call.begin("POST", "/streams/shared", b"%d" % key, idempotency_key=str(key)) for key in range(60)]
        puts = [call.begin("PUT", "/kv/shared", bytes(size)) for size in (1, QUOTA_BYTES, 2)]
        assert call("GET", "/nothing").status == 404
    finally:
        cluster.resume("n1")
    answers = []
    for connection in appends + puts:
        with closing(connection):
            answers.append(json.load(connection.getresponse()))
    values = [record.value for record in client.stream("shared").read()]
    assert [int(values[answer["offset"]]) for answer in answers[:60]] == list(range(len(values)))
    assert [answer.get("code") for answer in answers[60:]] == [None, "LimitReached", None]
    assert cluster.ask_status(["n1"]).nodes["n1"].commit_index - before < 30


def test_a_read_stores_no_receipt_and_a_put_a_small_one(call, client):
    read = ("POST", "/transactions", {"then": [{"op": "get", "key": "a"}]})
    revision = client.kv.revision()
    assert call(*read, idempotency_key="read").json["results"][0]["value"] is None
    assert client.kv.revision() == revision
    call("PUT", "/kv/a", b"1", idempotency_key="k" * 255)
    assert call(*read, idempotency_key="read").json["results"][0]["value"] == "1"
    assert 0 < receipts_bytes(client) < 250


def test_a_used_up_budget_refuses_new_keys_of_that_token_only(call, client, cluster, port):
    configure(cluster, receipts_bytes_max=40_000)
    requests = [("PUT", "/kv/a", b"1"), ("POST", "/streams/a", b"1"), ("POST", "/jobs", {"function": "a:b"})]
    first = [call(*request, idempotency_key=request[1]).body for request in requests]
    with mounted(client) as other, ThreadPoolExecutor(4) as pool:
        list(pool.map(write_until_refused, [call, other._replace(token=call.token)] * 2))
    assert 30_000 < receipts_bytes(client) <= 36_000
    assert [call(*request, idempotency_key=request[1]).body for request in requests] == first
    assert call(*requests[2], idempotency_key="new").status == 429
    assert call(*requests[0]).status == 200
    assert new_caller(client, port, write=["kv/"])(*requests[0], idempotency_key="new").status == 200
    for is_first in (True, False):
        assert call("DELETE", "/kv/a", idempotency_key="delete").status == 204
        assert client.kv.cas("a", None, b"again") is is_first

    command = [sys.executable, "-m", "zcluster", "-c", cluster.directory, "status"]
    shown = subprocess.run(command, capture_output=True, text=True, check=False).stdout
    assert "Receipts: " in shown and "config set receipts_bytes_max 80000" in shown
    configure(cluster, receipts_bytes_max=80_000)
    assert call(*requests[2], idempotency_key="new").status == 202


def test_receipts_leave_room_in_a_store_that_is_nearly_full(call, client):
    client.kv.put("large", bytes(QUOTA_BYTES - 40_000))
    write_until_refused(call)
    assert receipts_bytes(client) > 10_000
    client.kv.put("other", bytes(15_000))


def test_room_returns_after_the_retention_and_earlier_receipts_keep_theirs(call, client, cluster):
    call("PUT", "/kv/a", b"1", idempotency_key="long")
    (long_lived,) = client.kv.list(PREFIX)
    configure(cluster, receipts_bytes_max=800, receipt_seconds=2)
    write_until_refused(call)
    until(lambda: call("PUT", "/kv/a", b"2", idempotency_key="short").status == 200)
    until(lambda: client.kv.count(PREFIX) == 1)
    assert client.kv.ttl(long_lived) > 80_000


@pytest.mark.parametrize("budget", [0, 1 << 30])
def test_in_a_full_store_a_delete_works_only_without_a_new_key(call, client, cluster, budget):
    configure(cluster, receipts_bytes_max=budget)
    assert call("DELETE", "/kv/kept", idempotency_key="earlier").status == 204
    for key in ("kept", "a", "b", "filling"):
        client.kv.put(key, b"")
    for request in (("DELETE", "/kv/a"), ("POST", "/transactions", {"then": [{"op": "delete", "key": "b"}]})):
        for power in reversed(range(20)):
            with suppress(zcluster.LimitReached, zcluster.TooLarge):
                client.kv.append("filling", bytes(2**power))
        assert call("DELETE", "/kv/kept", idempotency_key="earlier").status == 204
        refused = call(*request, idempotency_key=request[0])
        assert (refused.problem, client.kv.get("b")) == ((429, "LimitReached"), b"")
        assert "leave the header out" in refused.json["detail"]
        assert call(*request).status < 300
    assert [client.kv.get(key) for key in ("kept", "a", "b")] == [b"", None, None]


@pytest.mark.parametrize("number", [1, 2])
def test_stored_receipts_of_each_format_answer_their_repeats(call, client, port, number):
    sample = json.loads((Path(__file__).parents[2] / "data" / f"receipt-format-{number}.json").read_text())
    for key, value in sample["store"].items():
        client.kv.put(key, value.encode("latin-1"))
    before = client.kv.list(PREFIX)
    caller = Caller(port, sample["token"])
    for key, (request, status, expected) in enumerate(sample["requests"]):
        answer = caller(*request, idempotency_key=str(key))
        assert answer.status == status
        if "revision" not in expected:  # it follows from the receipt's own revision
            assert answer.body.decode() == expected
    assert caller("PUT", "/kv/sample/other", b"", idempotency_key="0").status == 422
    assert client.kv.list(PREFIX) == before
    assert not client.kv.list("sample") and not client.jobs.list() and not client.stream("sample").info().end
