"""The gateway's routes, rights and receipts, and the programs that use it, on one cluster."""

from __future__ import annotations

import gzip
import json
import os
import re
import shutil
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import psutil
import pytest

from tests.e2e.gateway.calling import EVERYTHING, Caller, exchange_bytes, needs_gateway, new_caller, with_data
from tests.polling import until
from zcluster.gateway import tokens

pytestmark = needs_gateway
ROOT = Path(__file__).parents[3]
RECORDS = "application/vnd.zcluster.records+json"
SCHEMATHESIS_SETTINGS = """
[[operations]]
include-operation-id = "get_job"
parameters = { wait = 0.01 }

[[operations]]
include-operation-id = "call"
parameters = { name = "Tools", method = "odd_values" }
"""


# -- keys -------------------------------------------------------------------------------------------------------------
@pytest.mark.parametrize("key", ["odd/../a//b/", "odd 100%2F+?#", "odd\nline\n", "odd/é😀\0"])
def test_keys_reach_the_store_unchanged(call, client, key):
    for path in (quote(key, safe=""), quote(key)):
        revision = call("PUT", f"/kv/{path}", b"<html>\xff").json["revision"]
        assert client.kv.get(key, meta=True) == (b"<html>\xff", revision)
        answer = call("GET", f"/kv/{path}")
        assert (answer.body, answer.headers["etag"]) == (b"<html>\xff", f'"{revision}"')
        assert answer.headers["content-type"] == "application/octet-stream"
        assert call("GET", f"/kv?prefix={path}").json["items"] == [{"key": key, "value_base64": "PGh0bWw+/w=="}]
        assert call("DELETE", f"/kv/{path}").status == 204
        assert call("GET", f"/kv/{path}").problem == (404, "NotFound")


def test_a_repeated_get_asks_no_node(call, client, cluster):
    client.kv.put("repeated", b"1")
    assert call("GET", "/kv/repeated").body == b"1"
    for node in cluster.nodes.values():
        node.pause()
    try:
        assert call("GET", "/kv/repeated").body == b"1"
    finally:
        for node in cluster.nodes.values():
            node.resume()
    client.kv.put("repeated", b"2")
    assert call("GET", "/kv/repeated").body == b"2"


def test_conditions_follow_http(call, client):
    assert call("PUT", "/kv/if", b"0", if_match="*").status == 412
    assert call("PUT", "/kv/if", b"0", if_match='"0"').status == 412
    etag = call("PUT", "/kv/if?ttl=500", b"1", if_none_match="*").headers["etag"]
    assert 400 < client.kv.ttl("if") <= 500
    assert call("PUT", "/kv/if", b"2", if_none_match="*").problem == (412, "Conflict")
    assert call("PUT", "/kv/if", b"2", if_match=f"W/{etag}").status == 412
    assert call("GET", "/kv/if", if_none_match=f"W/{etag}").status == 304
    assert call("PUT", "/kv/if", b"3", if_match=f'"other", {etag}').status == 200
    assert call("DELETE", "/kv/if", if_match=etag).status == 412
    assert client.kv.get("if") == b"3"
    assert call("DELETE", "/kv/if", if_match="*").status == 204


def test_listings_and_watches_have_only_readable_keys(call, client, port):
    narrow = new_caller(client, port, read=["kv/list/b", "kv/list/d", "kv/zz"])
    with narrow.events("/watch") as few, call.events("/watch?prefix=z") as many:
        for key in ("list/a", "list/b1", "list/b2", "list/c", "list/d", "zcluster/secret", "zz"):
            client.kv.put(key, b"")
        assert [event.data["key"] for event in with_data(few, 4)] == ["list/b1", "list/b2", "list/d", "zz"]
        assert with_data(many, 1)[0].data["key"] == "zz"
    page = narrow("GET", "/kv?prefix=list/&limit=2").json
    assert ([item["key"] for item in page["items"]], page["after"]) == (["list/b1", "list/b2"], "list/b2")
    page = narrow("GET", "/kv?prefix=list/&limit=2&after=list/b2").json
    assert (page["items"], page["after"]) == ([{"key": "list/d", "value": ""}], None)
    assert call("GET", "/kv?prefix=z&limit=1").json["items"] == [{"key": "zz", "value": ""}]


# -- events -----------------------------------------------------------------------------------------------------------
def test_events_resume_without_a_gap_or_a_repeat(call, client):
    for path, write in (
        ("/watch?prefix=resume", lambda value: client.kv.put("resume", value)),
        ("/streams/resume?start=end", client.stream("resume").append),
    ):
        with call.events(path) as events:
            last_id = next(events).id  # the reader is cut off before its first event
        for value in (b"a\n\ndata: b", b"c", b"d"):
            write(value)
        values = []
        for _ in range(3):
            with call.events(path, last_event_id=last_id) as events:
                (event,) = with_data(events, 1)
            values.append(event.data["value"])
            last_id = event.id
        assert values == ["a\n\ndata: b", "c", "d"]


def test_lost_positions_are_reported(call, client):
    stream = client.stream("lost")
    stream.append_all([b"a", b"b"])
    stream.trim(1)
    answer = call("GET", "/streams/lost", accept="text/event-stream", last_event_id="-1")
    assert (answer.problem, answer.json["first"]) == ((410, "Compacted"), 1)
    assert call("GET", "/watch", last_event_id="99999999999").problem == (410, "Compacted")
    with call.events("/streams/lost") as events:
        with_data(events, 1)
        stream.delete()
        assert [(event.name, event.data["code"]) for event in events] == [("error", "Compacted")]


def test_an_events_id_is_refused_by_a_later_stream_of_the_same_name(call, client):
    stream = client.stream("again")
    stream.append(b"old")
    with call.events("/streams/again") as events:
        (event,) = with_data(events, 1)
    stream.delete()
    stream.append_all([b"new 0", b"new 1"])
    for last_id, problem in [(event.id, (410, "Compacted")), ("0:1", (400, "InvalidInput"))]:
        assert call("GET", "/streams/again", accept="text/event-stream", last_event_id=last_id).problem == problem
    with call.events("/streams/again", last_event_id="0") as events:
        assert with_data(events, 1)[0].data["value"] == "new 1"


def test_a_removed_token_ends_its_streams_and_waits(call, client, port):
    caller = new_caller(client, port, write=EVERYTHING, name="brief")
    job = call("POST", "/jobs", {"function": "deployed:echo", "delay": 999}).json["id"]
    with (
        closing(caller.begin("GET", f"/jobs/{job}?wait=300")) as waiting,
        caller.events("/watch?prefix=quiet") as watch,
        caller.events("/streams/quiet") as records,
        caller.events("/services/Tools/endless", {"args": ["revoked"]}, "POST") as items,
    ):
        tokens.remove(client.kv, "brief")
        for events in (watch, records, items):
            assert list(events)[-1].data["status"] == 401
        assert waiting.getresponse().status == 401
    assert caller("GET", "/kv/a").status == 401
    until(lambda: client.kv.get("revoked"))


def test_a_stalled_reader_costs_bounded_memory(call, client, cluster):
    stream = client.stream("large")
    for _ in range(64):
        stream.append(b"x" * 1_000_000)
    gateway = psutil.Process(cluster.control.status().gateway.pid)
    before = gateway.memory_info().rss
    with call.events("/streams/large") as stalled, call.events("/streams/large?limit=64") as quick:
        assert len(list(quick)) == 65
        assert gateway.memory_info().rss - before < 32 << 20
        assert [int(event.id.partition(":")[0]) for event in with_data(stalled, 64)] == list(range(64))
    stream.delete()


# -- jobs and services ------------------------------------------------------------------------------------------------
def finished(call, function, *args):
    job = call("POST", "/jobs", {"function": function, "args": args}).json["id"]
    return call("GET", f"/jobs/{job}?wait=60")


def test_a_job_shows_no_traceback_path_or_hidden_argument(call):
    assert finished(call, "deployed:echo", {"a": [1.5, None]}).json["result"] == {"a": [1.5, None]}
    answer = finished(call, "deployed:leak", "sesame")
    assert answer.json["error"] == "ValueError"
    assert b"sesame" not in answer.body
    answer = finished(call, "deployed:read_file")
    assert answer.json["error"] == "FileNotFoundError"
    assert b"/no/such" not in answer.body and b"deployed.py" not in answer.body


def test_a_job_shows_only_the_texts_that_are_meant_for_its_caller(call, client):
    assert finished(call, "deployed:give_up", "abort").json["error"] == "Abort: out of stock"
    assert "'count' of" in finished(call, "deployed:give_up", "abort", "many").json["error"]
    for how in ("raise", "retry", "step"):
        job = client.jobs.enqueue("deployed:give_up", how)
        until(lambda job=job: "sesame" in repr(job.info()))
        answer = call("GET", f"/jobs/{job.id}")
        assert (answer.status, b"sesame" in answer.body) == (200, False), answer.body


def test_the_text_of_a_services_unexpected_exception_goes_only_to_the_log(call, cluster):
    def log():
        return "".join(file.read_text() for file in Path(cluster.directory, "logs").glob("*.log"))

    for method, args, status, logged in [
        ("fail", ["cluster"], 500, "NoQuorum: sesame"),
        ("break_off", [], 200, "RuntimeError: sesame"),
        ("break_off?collect=true", [], 500, "RuntimeError: sesame"),
        ("unsendable", [], 502, "base 10: 'sesame'"),
    ]:
        answer = call("POST", f"/services/Tools/{method}", {"args": args})
        assert (answer.status, b"sesame" in answer.body) == (status, False), answer.body
        until(lambda logged=logged: logged in log())


def test_a_token_cannot_reach_other_jobs_through_options(client, port):
    other = client.jobs.options(id="theirs", unique="theirs", key="theirs", delay=999).enqueue("other:job")
    caller = new_caller(client, port, write=["jobs/deployed:echo"])
    for options, status in (
        ({"id": "theirs"}, 409),
        ({"unique": "theirs"}, 409),
        ({"key": "theirs", "replace": True}, 403),
    ):
        assert caller("POST", "/jobs", {"function": "deployed:echo", **options}).status == status
    assert other.info().state == "waiting"


def test_a_job_of_another_function_does_not_stand_in_for_a_new_one(call, client):
    client.jobs.options(id="order-1", unique="order-2", delay=999).enqueue("other:job")
    for options in ({"id": "order-1"}, {"unique": "order-2"}):
        assert call("POST", "/jobs", {"function": "deployed:echo", "args": [1], **options}).problem == (409, "Conflict")
    same = client.jobs.options(unique="order-3", delay=999).enqueue("deployed:echo", 1)
    assert call("POST", "/jobs", {"function": "deployed:echo", "args": [1], "unique": "order-3"}).json["id"] == same.id


def test_services_batch_across_requests_and_report_failures(call):
    with ThreadPoolExecutor(4) as pool:
        sizes = pool.map(lambda item: call("POST", "/services/Tools/batch_size", {"args": [item]}).json, range(4))
        assert list(sizes) == [{"result": 4}] * 4
    result = call("POST", "/services/Tools/odd_values").json["result"]
    assert result == {"array": [1, 2], "bytes": {"base64": "/w=="}, "3": ["text"]}
    answer = call("POST", "/services/Tools/fail", {"args": ["value"]})
    assert (answer.problem, answer.json["detail"]) == (
        (422, "ServiceFailed"),
        "Tools.fail raised ValueError: bad <path>",
    )
    for kind in ("cluster", "exit"):
        answer = call("POST", "/services/Tools/fail", {"args": [kind]})
        assert answer.status >= 500 and answer.json["outcome"] == "unknown"
    for method in ("nothing", "__class__", "__init__"):
        assert call("POST", f"/services/Tools/{method}").problem == (404, "NotFound")
    with call.events("/services/Tools/break_off", method="POST") as events:
        assert [event.name for event in events] == [None, "error"]


def test_a_call_with_an_idempotency_key_is_not_made(call, client):
    path = "/services/Tools/charge"
    for key in ("order-17", ""):
        answer = call("POST", path, idempotency_key=key)
        assert (answer.problem, answer.json["outcome"]) == ((400, "InvalidInput"), "not_applied")
    assert call("POST", path).json == {"result": 1}


def test_each_other_write_takes_an_idempotency_key():
    from zcluster.gateway.application import ROUTES

    writes = [route for route in ROUTES if route.method != "GET"]
    assert [route.path for route in writes if "Idempotency-Key" not in route.headers] == [
        "/v1/services/{name}/{method}"
    ]


def test_a_caller_that_disconnects_ends_its_generator(call, client):
    with call.events("/services/Tools/endless", {"args": ["left"]}, "POST") as events:
        next(events)
    until(lambda: client.kv.get("left"))


# -- applied once -----------------------------------------------------------------------------------------------------
def repeated(call, key, *request, **headers):
    """Send a request from four threads at once, and once more. Return the answer, which must always be the same."""
    with ThreadPoolExecutor(4) as pool:
        answers = list(pool.map(lambda _: call(*request, idempotency_key=key, **headers), range(4)))
    answers.append(call(*request, idempotency_key=key, **headers))
    assert len({(answer.status, answer.body) for answer in answers}) == 1, answers
    return answers[0]


@pytest.mark.medium(guide="gateway.md")
def test_repeated_writes_get_the_first_answer(call, client, port):
    written = repeated(call, "put", "PUT", "/kv/once", b"1", if_none_match="*")
    assert client.kv.get("once", meta=True).revision == written.json["revision"]
    assert repeated(call, "failed", "PUT", "/kv/once", b"2", if_none_match="*").status == 412
    assert repeated(call, "delete", "DELETE", "/kv/once").status == 204
    assert repeated(call, "failed", "PUT", "/kv/once", b"2", if_none_match="*").status == 412
    assert repeated(call, "put", "PUT", "/kv/once", b"1", if_none_match="*").body == written.body
    assert client.kv.get("once") is None
    assert call("PUT", "/kv/once", b"other", idempotency_key="put", if_none_match="*").problem == (422, "Conflict")
    assert new_caller(client, port, write=["kv/once"])("PUT", "/kv/once", b"3", idempotency_key="put").status == 200
    assert repeated(call, "delete", "DELETE", "/kv/once").status == 204
    assert client.kv.get("once") == b"3"

    assert repeated(call, "early", "POST", "/streams/once?expect=2", b"c").status == 409
    records = [{"value": "a"}, {"key": "k", "value_base64": "/w=="}]
    assert repeated(call, "append", "POST", "/streams/once", records, content_type=RECORDS).json == {"offset": 0}
    assert repeated(call, "early", "POST", "/streams/once?expect=2", b"c").status == 409
    assert [(record.key, record.value) for record in client.stream("once").read()] == [(None, b"a"), ("k", b"\xff")]


def test_a_repeated_transaction_has_the_results_of_its_branch(call, client):
    operations = [
        {"op": "delete", "key": "tx/none"},
        {"op": "increment", "key": "tx/count", "by": 2, "ttl": 500},
        {"op": "append_records", "stream": "tx", "records": [{"value": "r"}]},
        {"op": "append", "key": "tx/text", "value": "ab"},
        {"op": "put", "key": "tx/gone", "value": "", "ttl": 500},
        {"op": "delete", "key": "tx/gone"},
        {"op": "put", "key": "tx/key", "value": "v"},
        {"op": "get", "key": "tx/count"},
    ]
    request = {"compare": [{"key": "tx/key", "exists": False}], "then": operations, "otherwise": operations}
    for turn, succeeded in enumerate([True, False], start=1):
        answer = repeated(call, f"tx{turn}", "POST", "/transactions", request).json
        assert answer["succeeded"] is succeeded
        assert answer["results"][:4] == [
            {"existed": False},
            {"number": 2 * turn},
            {"offset": turn - 1},
            {"length": 2 * turn},
        ]
        assert answer["results"][-1] == {
            "value": str(2 * turn),
            "revision": client.kv.get("tx/count", meta=True).revision,
        }
    refused = {"then": [{"op": "increment", "key": "tx/key"}]}
    assert repeated(call, "refused", "POST", "/transactions", refused).status == 400
    client.kv.put("tx/key", b"1")
    assert repeated(call, "refused", "POST", "/transactions", refused).status == 400


def test_appends_apply_once_while_others_write_to_the_stream(call, client):
    stream = client.stream("busy")
    done = threading.Event()

    def disturb():
        while not done.is_set():
            stream.append(b"other")

    with ThreadPoolExecutor(3) as pool:
        for _ in range(3):
            pool.submit(disturb)
        try:
            offsets = [
                repeated(call, f"busy{number}", "POST", "/streams/busy", b"ours").json["offset"] for number in range(3)
            ]
        finally:
            done.set()
    assert [record.offset for record in stream.read() if record.value == b"ours"] == offsets


def test_jobs_are_enqueued_signalled_and_cancelled_once(call, client):
    job = repeated(call, "enqueue", "POST", "/jobs", {"function": "deployed:collect"}).json["id"]
    assert [found.id for found in client.jobs.list(function="deployed:collect")] == [job]
    for key, value in enumerate(["a", "a", "last"]):
        assert repeated(call, f"send{key}", "POST", f"/jobs/{job}/messages/item", value).json == {"sent": True}
    assert call("GET", f"/jobs/{job}?wait=60").json["result"] == ["a", "a"]
    assert repeated(call, "late", "DELETE", f"/jobs/{job}").json == {"cancelled": False}

    call("POST", "/jobs", {"function": "no:runner", "id": "a/b"})
    assert repeated(call, "cancel", "DELETE", "/jobs/a%2Fb").json == {"cancelled": True}
    assert client.jobs.get("a/b").retry()
    assert repeated(call, "cancel", "DELETE", "/jobs/a%2Fb").json == {"cancelled": True}
    assert call("GET", "/jobs/a%2Fb?wait=0.01").json["state"] == "waiting"


# -- refusals ---------------------------------------------------------------------------------------------------------
def transaction(branch, **operation):
    return {"then": [{"op": "put", "key": "open", "value": ""}], branch: [operation]}


GUARDED = [
    ("read", "kv/safe/key", "GET", "/kv/safe%2Fkey", None),
    ("write", "kv/safe/key", "PUT", "/kv/safe/key", b"x"),
    ("write", "kv/safe/key", "DELETE", "/kv/safe/key", None),
    ("read", "kv/safe/key", "GET", "/kv?prefix=safe/key", None),
    ("read", "kv/safe/key", "GET", "/watch?prefix=safe/key", None),
    ("read", "kv/safe/key", "POST", "/transactions", transaction("compare", key="safe/key", value="x")),
    ("read", "kv/safe/key", "POST", "/transactions", transaction("otherwise", op="get", key="safe/key")),
    ("write", "kv/safe/key", "POST", "/transactions", transaction("otherwise", op="put", key="safe/key", value="")),
    ("write", "kv/safe/key", "POST", "/transactions", transaction("then", op="delete", key="safe/key")),
    ("write", "kv/safe/key", "POST", "/transactions", transaction("then", op="increment", key="safe/key")),
    ("write", "kv/safe/key", "POST", "/transactions", transaction("then", op="append", key="safe/key", value="")),
    (
        "write",
        "streams/safe",
        "POST",
        "/transactions",
        transaction("then", op="append_records", stream="safe", records=[{"value": ""}]),
    ),
    ("write", "streams/safe", "POST", "/streams/safe", b"x"),
    ("read", "streams/safe", "GET", "/streams/safe?limit=1", None),
    ("write", "jobs/safe:job", "POST", "/jobs", {"function": "safe:job"}),
    ("read", "jobs/safe:job", "GET", "/jobs/safe", None),
    ("write", "jobs/safe:job", "POST", "/jobs/safe/messages/name", None),
    ("write", "jobs/safe:job", "DELETE", "/jobs/safe", None),
    ("write", "services/Tools", "POST", "/services/Tools/odd_values", None),
]


def test_every_route_refuses_every_insufficient_token(call, client, port):
    from zcluster.gateway.application import ROUTES, _find_route

    tried = [_find_route(method, "/v1" + path.partition("?")[0])[0] for _, _, method, path, _ in GUARDED]
    assert all(route in tried for route in ROUTES)
    client.kv.put("safe/key", b"1")
    client.jobs.options(id="safe").enqueue("safe:job")
    removed = new_caller(client, port, write=EVERYTHING, name="removed")
    tokens.remove(client.kv, "removed")
    until(lambda: removed("GET", "/kv/a").status == 401)
    stored_hash = tokens.digest_of(call.token.encode())
    strangers = [
        removed,
        *(Caller(port, token) for token in (None, "", call.token[:-1], call.token + "0", stored_hash)),
    ]

    def state():
        return (
            client.kv.list("safe"),
            client.kv.get("open"),
            client.stream("safe").info(),
            client.jobs.get("safe").info(),
        )

    for action, resource, *request in GUARDED:
        kind = resource.partition("/")[0]
        near = [resource[:-1] + "X", resource.swapcase().replace(kind.upper(), kind)]
        if kind != "kv":
            near += [resource[:-1], resource + "x*"]
        weak = [
            new_caller(client, port, write=["kv/open", *near]),
            new_caller(client, port, write=["kv/open", *(right for right in EVERYTHING if not right.startswith(kind))]),
        ]
        if action == "write":
            weak.append(new_caller(client, port, write=["kv/open"], read=EVERYTHING[:3]))
        before = state()
        for status, callers in ((401, strangers), (403, weak)):
            for caller in callers:
                assert caller(*request).problem == (status, "NoPermission"), request
                assert caller(*request, idempotency_key="k", accept="text/event-stream").status == status
        assert state() == before
        sufficient = new_caller(client, port, **{"write": ["kv/open"], action: ["kv/open", resource]})
        with closing(sufficient.begin(*request)) as connection, connection.getresponse() as response:
            assert response.status < 300, request


def test_no_token_reaches_what_programs_unpickle_or_import(call):
    for request in (
        ("PUT", "/kv/zcluster/dict/a", b"x"),
        ("GET", "/kv/%7acluster%2Fgateway/tokens/a"),
        ("GET", "/kv?prefix=zcluster/"),
        ("GET", "/watch?prefix=zcluster/gateway"),
        ("POST", "/streams/zcluster%2Fobjects%2Fa", b"x"),
        ("POST", "/transactions", transaction("otherwise", op="put", key="zcluster/a", value="")),
        ("POST", "/jobs", {"function": "on_failure:deployed:hook"}),
    ):
        assert call(*request).status == 403, request
    for job in ({"metadata": {"django_task": "antigravity.fly"}}, {"args": [{"\0zcluster": "Some/Zone"}]}):
        assert call("POST", "/jobs", {"function": "deployed:echo", **job}).problem == (400, "InvalidInput")


def test_bad_input_is_refused_and_changes_nothing(call, client, port):
    for status, *request in (
        (400, "PUT", "/kv/bad%FF", b""),
        (400, "PUT", "/kv/bad%fo", b""),
        (400, "GET", "/kv?prefix=100%"),
        (400, "PUT", "/kv/bad?ttl=nan", b""),
        (400, "PUT", "/kv/bad?tll=5", b""),
        (400, "PUT", "/kv/bad?ttl=5&ttl=6", b""),
        (413, "PUT", "/kv/bad" + "k" * 5000, b""),
        (413, "PUT", "/kv/bad", b"x" * (2**20 + 1)),
        (405, "POST", "/kv/bad", b""),
        (400, "POST", "/transactions", b'{"then": [{"op": "put", "key": "bad\xff", "value": ""}]}'),
        (400, "POST", "/transactions", {"then": [{"op": "put", "key": "bad\ud800", "value": ""}]}),
        (400, "POST", "/transactions", {"then": [{"op": "put", "key": "bad", "value": ""}, {"op": "put", "key": "b"}]}),
        (400, "POST", "/jobs", b'{"function": "bad", "args": %b}' % (b"[" * 100_000)),
        (400, "POST", "/jobs", b'{"function": "bad", "args": %b%b}' % (b"[" * 70, b"]" * 70)),
        (400, "POST", "/jobs", {"function": "bad", "args": [2**70]}),
        (400, "POST", "/jobs", {"function": "bad", "at": "2030-01-01T00:00:00"}),
        (400, "GET", "/jobs/bad?wait=301"),
    ):
        assert call(*request).problem[0] == status, request[:2]
    head = b"PUT /v1/kv/bad HTTP/1.1\r\nauthorization: Bearer %b\r\n" % call.token.encode()
    for end in (b"", b"\r\n\r\n"):
        assert exchange_bytes(port, head + b"x: " + b"y" * 66_000 + end).startswith(b"HTTP/1.1 431")
    assert exchange_bytes(port, head + b"transfer-encoding: chunked\r\n\r\n1\r\nx\r\nzz").startswith(b"HTTP/1.1 400")
    assert client.kv.list("bad") == {}
    assert client.jobs.list(function="bad") == []


def test_an_offered_upgrade_does_not_lose_the_body(call, client):
    assert call("PUT", "/kv/upgrade", b"body", connection="Upgrade, HTTP2-Settings", upgrade="h2c").status == 200
    assert client.kv.get("upgrade") == b"body"


# -- other programs ---------------------------------------------------------------------------------------------------
@pytest.mark.skipif(shutil.which("node") is None, reason="Node.js is not installed")
def test_the_example_in_node(call, port):
    environment = {**os.environ, "GATEWAY": f"http://127.0.0.1:{port}", "TOKEN": call.token}
    output = subprocess.check_output(
        ["node", ROOT / "examples/node/orders.mjs"], env=environment, text=True, timeout=120
    )
    assert output == "teas left: 3\nada bought 2 teas\ndone: Welcome, ada\n[[1,1,0,0,0],[0,1,0,1,0]]\nthank\nyou\n"


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not installed")
def test_the_curl_lines_of_the_manual(cluster, client, port):
    blocks = re.findall(r"```sh\n(.*?)```", (ROOT / "docs/gateway.md").read_text(), re.DOTALL)
    functions = 'zcluster() { "$PYTHON" -m zcluster "$@"; }; curl() { command curl -fsS --noproxy "*" "$@"; }\n'
    script = functions + "".join(blocks).replace("8750", str(port))
    environment = {**os.environ, "PYTHON": sys.executable, "ZCLUSTER_DIRECTORY": str(cluster.directory)}
    output = subprocess.check_output(["bash", "-ec", script], env=environment, text=True, timeout=120)
    for expected in ("}red{", '"value":"2 teas"', '"result":"Welcome, ada"', "[1,1,0,0,0]", '"succeeded":true'):
        assert expected in output
    assert [record.value for record in client.stream("orders").read()] == [b"2 teas", b"1 cake"]


def test_schemathesis_finds_no_answer_that_the_document_lacks(client, port, tmp_path):
    pytest.importorskip("schemathesis")
    caller = new_caller(client, port, write=["kv/", "streams/*", "jobs/*", "services/Tools"])
    checks = (
        "not_a_server_error,status_code_conformance,content_type_conformance,response_schema_conformance,ignored_auth"
    )
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS_SETTINGS)
    command = [sys.executable, "-c", "from schemathesis.cli import schemathesis; schemathesis()", "run"]
    command += [f"http://127.0.0.1:{port}/openapi.json", "--header", f"Authorization: Bearer {caller.token}"]
    command += [
        "--checks",
        checks,
        "--phases",
        "fuzzing",
        "--max-examples",
        "10",
        "--no-shrink",
        "--generation-deterministic",
    ]
    command += ["--suppress-health-check", "all", "--exclude-path", "/v1/watch"]  # its answer never ends
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, timeout=280, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Tested: 13" in done.stdout, done.stdout


# -- HTTP as specified -------------------------------------------------------------------------------------------------
def raw_head(call, line, *fields):
    lines = [f"{line} HTTP/1.1", "host: gateway", f"authorization: Bearer {call.token}", *fields, "", ""]
    return "\r\n".join(lines).encode()


def test_a_part_or_an_encoding_is_never_taken_for_the_content(call):
    call("PUT", "/kv/whole", b"green tea")
    put = {"then": [{"op": "put", "key": "whole", "value": "pea"}]}
    for method, path, body in [
        ("PUT", "/kv/whole", b"pea"),
        ("POST", "/transactions", put),
        ("POST", "/streams/whole", b"pea"),
        ("POST", "/jobs", {"function": "deployed:echo", "args": [1]}),
        ("POST", "/services/Tools/odd_values", {}),
    ]:
        assert call(method, path, body, content_range="bytes 6-8/9").problem == (400, "InvalidInput")
        answer = call(method, path, body, content_encoding="identity, gzip")
        assert (answer.status, answer.headers["accept-encoding"]) == (415, "identity")
    packed = gzip.compress(b"pea")
    request = raw_head(call, "PUT /v1/kv/whole", "transfer-encoding: gzip, chunked", "connection: close")
    assert exchange_bytes(call.port, request + b"%x\r\n%b\r\n0\r\n\r\n" % (len(packed), packed))[9:12] == b"501"
    assert call("GET", "/kv/whole").body == b"green tea"
    assert call("PUT", "/kv/whole", b"pea", content_encoding="Identity").status == 200


@pytest.mark.parametrize(
    ("encoding", "content_type", "status"),
    [
        ("latin-1", "text/plain; charset=ISO-8859-1", 200),
        ("latin-1", 'application/json; charset="windows-1252"', 200),
        ("utf-16-le", "application/json; charset=utf-16le", 200),
        ("utf-8-sig", "application/json", 200),
        ("utf-8", "application/json; charset=ISO-8859-1", 200),
        ("utf-8", "text/plain; charset=ISO-8859-1", 200),
        ("utf-8", "text/plain; charset=us-ascii", 200),
        ("latin-1", "application/json", 400),
        ("latin-1", "application/json; charset=us-ascii", 400),
        ("latin-1", "application/json; charset=tea", 415),
    ],
)
def test_json_is_read_in_its_charset_and_a_value_stays_bytes(call, encoding, content_type, status):
    body = json.dumps({"then": [{"op": "put", "key": "drink", "value": "thé"}]}, ensure_ascii=False).encode(encoding)
    call("PUT", "/kv/drink", body, content_type=content_type)
    assert call("POST", "/transactions", body, content_type=content_type).status == status
    assert call("GET", "/kv/drink").body == ("thé".encode() if status == 200 else body)


def test_accept_chooses_between_a_page_and_events_by_weight(call):
    call("POST", "/streams/weighed", b"tea")
    for accept, expected in [
        ("*/*", "application/json"),
        ("text/event-stream;q=0", "application/json"),
        ("text/event-stream;q=0.5, application/json", "application/json"),
        ("application/json, Text/Event-Stream", "text/event-stream"),
        ("application/json;q=0.1, text/*", "application/json"),
        ("text/*", "application/json"),
    ]:
        assert call("GET", "/streams/weighed?limit=1", accept=accept).headers["content-type"] == expected


def test_a_query_takes_numbers_as_people_type_them_and_leaves_text_alone(call):
    for _ in range(3):
        call("POST", "/streams/typed?key=007", b"tea")
    for number in ("02", "+2", "%2B2", "2.", "2.0"):
        records = call("GET", f"/streams/typed?start=00&limit={number}").json["records"]
        assert [record["key"] for record in records] == ["007", "007"]
    assert call("PUT", "/kv/typed?ttl=.5", b"tea").status == 200
    for number in ("1,5", "1_0", "nan", ".", "", "-.5", "%2B-1"):
        assert call("PUT", f"/kv/typed?ttl={number}", b"tea").status == 400


def test_requests_that_are_sent_ahead_are_all_answered_in_order(call):
    requests = b""
    for number in range(100):
        value = b"<%d>" % number + bytes(number * 1_000)
        requests += raw_head(call, "PUT /v1/kv/ahead", f"content-length: {len(value)}") + value
        requests += raw_head(call, "HEAD /v1/kv/ahead")
    answers = exchange_bytes(call.port, requests + raw_head(call, "GET /v1/kv/ahead", "connection: close"))
    lengths = re.findall(rb"content-length: (\d+)\r\ncontent-type: application/octet-stream", answers)
    assert [int(length) // 1_000 for length in lengths] == [*range(100), 99]
    assert answers.endswith(value)


def test_a_head_has_a_bounded_number_of_fields(call):
    for count, status in [(997, b"404"), (998, b"431")]:
        request = raw_head(call, "GET /v1/kv/absent", "connection: close", *["a: b"] * count)
        assert exchange_bytes(call.port, request)[9:12] == status
