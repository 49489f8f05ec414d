"""The gateway on etcd and NATS, mounted in an application of FastAPI."""

from __future__ import annotations

from tests.adapters.mounted_gateway import hold_back_watches, mounted
from tests.depth import SEED, deep
from tests.e2e.gateway.calling import needs_gateway, with_data
from tests.e2e.gateway.histories import check_applied_once
from zcluster.gateway import tokens

pytestmark = needs_gateway


def test_etcd_applies_once_and_resumes_inside_a_transaction(connect):
    with mounted(connect("etcd")) as call:
        operations = [{"op": "put", "key": f"g/{name}", "value": name} for name in "abc"]
        request = ("POST", "/transactions", {"then": [*operations, {"op": "increment", "key": "count"}]})
        last_id = str(call("GET", "/kv?prefix=g/").json["revision"])
        first = call(*request, idempotency_key="once")
        assert first.json["results"][-1] == {"number": 1}
        assert call(*request, idempotency_key="once").body == first.body
        assert call("PUT", "/kv/g%2Fd", b"d", if_none_match="*").status == 200
        values = []
        for _ in range(4):
            with call.events("/watch?prefix=g/", last_event_id=last_id) as events:
                (event,) = with_data(events, 1)
            values.append(event.data["value"])
            last_id = event.id
        assert values == list("abcd")
        assert [item["key"] for item in call("GET", "/kv?prefix=g/&after=g/b").json["items"]] == ["g/c", "g/d"]

        job = ("POST", "/jobs", {"function": "shop:send"})
        job_id = call(*job, idempotency_key="job").json["id"]
        assert call(*job, idempotency_key="job").json["id"] == job_id
        assert call("DELETE", f"/jobs/{job_id}", idempotency_key="cancel").json == {"cancelled": True}
        assert call("POST", "/services/Model/call").problem == (501, "NotSupported")


def test_nats_is_followed_and_refuses_what_it_cannot_apply_once(connect):
    with mounted(connect("nats")) as call:
        assert call("POST", "/streams/orders", b"a").json == {"offset": 0}
        assert call("POST", "/streams/orders", b"x", idempotency_key="append").problem == (501, "NotSupported")
        with call.events("/streams/orders", last_event_id="0") as events:
            assert call("POST", "/streams/orders?key=k", b"b").json == {"offset": 1}
            assert [event.data["value"] for event in with_data(events, 1)] == ["b"]


def test_generated_requests_apply_once_through_two_gateways_on_etcd(connect):
    client = connect("etcd")
    with mounted(client) as call, mounted(client) as other:
        check_applied_once(client, [call, other._replace(token=call.token)], SEED, deep(30), has_streams=False)


def test_gateways_on_etcd_share_a_budget(connect):
    client = connect("etcd")
    client.kv.delete_prefix("zcluster/gateway/")
    settings = {"receipts_bytes_max": 1_200, "receipt_seconds": 600}
    with mounted(client, **settings) as call, mounted(client, **settings) as other:
        callers = [call, other._replace(token=call.token)] * 3
        statuses = [caller("PUT", "/kv/a", b"", idempotency_key=str(key)).status for key, caller in enumerate(callers)]
        assert statuses == [200] * 4 + [429] * 2
        assert call("PUT", "/kv/a", b"", idempotency_key="1").status == 200
        assert call("DELETE", "/kv/a", idempotency_key="delete").status == 429
        assert call("DELETE", "/kv/a").status == 204
    assert all(0 < client.kv.ttl(key) <= 600 for key in client.kv.list("zcluster/gateway/receipts/"))


def test_a_removed_token_writes_neither_to_etcd_nor_to_nats(connect, monkeypatch):
    hold_back_watches(monkeypatch)
    client = connect("nats")
    comparisons = [{"key": f"absent{number}", "exists": False} for number in range(128)]
    requests = [
        ("PUT", "/kv/late", b""),
        ("POST", "/streams/late", b""),
        ("POST", "/jobs", {"function": "shop:send"}),
        ("POST", "/transactions", {"compare": comparisons, "then": [{"op": "delete", "key": "late"}]}),
    ]
    with mounted(client) as call:
        assert [call(*request).status for request in requests] == [200, 200, 202, 200]
        tokens.remove(client.kv, tokens.name_in(call.token.encode()))
        assert [call(*request).status for request in requests] == [401] * 4
    assert (client.kv.get("late"), client.stream("late").info().end) == (None, 1)
