"""The gateway on etcd and NATS, mounted in an application of FastAPI."""

from __future__ import annotations

import pytest

from tests.adapters.mounted_gateway import mounted
from tests.e2e.gateway.calling import needs_gateway, with_data

pytestmark = [pytest.mark.slow, needs_gateway]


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
