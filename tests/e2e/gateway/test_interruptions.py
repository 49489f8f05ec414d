"""What a caller learns when the gateway stops, its token is removed, or its request is refused early."""

from __future__ import annotations

import json
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path

import pytest

import zcluster
from tests.adapters.mounted_gateway import hold_back_watches, mounted
from tests.e2e.gateway.calling import EVERYTHING, free_port, needs_gateway, new_caller, with_data
from tests.e2e.gateway.nginx import needs_nginx, nginx, recipe
from tests.polling import until
from zcluster.admin.deploying.deploy import deploy
from zcluster.gateway import tokens

pytestmark = needs_gateway
SITE = """
import sys, fastapi, uvicorn, zcluster

api = fastapi.FastAPI()
api.middleware("http")(lambda request, call_next: call_next(request))
api.mount("/cluster", zcluster.gateway.app(zcluster.connect(sys.argv[1])))
uvicorn.run(api, fd=int(sys.argv[2]), ws="none")
"""


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port()) as cluster:
        deploy(cluster, "payments", directory=Path(__file__).parent)
        yield cluster


@pytest.fixture
def folder(tmp_path):
    yield tmp_path
    (tmp_path / "finish").touch()


def begin_charge(call, folder):
    connection = call.begin("POST", "/services/Payments/charge", {"args": [str(folder)]})
    until((folder / "begun").exists)
    return closing(connection)


# -- stopping ---------------------------------------------------------------------------------------------------------
def test_a_restart_ends_watches_and_lets_calls_and_generators_finish(call, cluster, folder):
    with (
        begin_charge(call, folder) as charge,
        call.events("/services/Payments/steps", {"args": [str(folder)]}, "POST") as steps,
        call.events("/watch?prefix=quiet") as watch,
        ThreadPoolExecutor() as pool,
    ):
        restart = pool.submit(cluster.restart, "gateway")
        farewell = list(watch)[-1].data
        assert (farewell["status"], farewell["outcome"]) == (503, "not_applied")
        (folder / "finish").touch()
        assert json.load(charge.getresponse()) == {"result": "paid"}
        assert [event.data for event in with_data(steps, 2)] == ["begun", "paid"]
        restart.result()


def test_a_call_that_outlasts_the_grace_period_is_not_told_to_try_again(call, cluster, folder):
    with begin_charge(call, folder) as charge:
        cluster.restart("gateway", timeout=60)
        answer = charge.getresponse()
        assert (answer.status, json.load(answer)["outcome"]) == (504, "unknown")
        assert "retry-after" not in answer.headers


def test_a_call_that_has_run_and_finds_no_replica_for_its_retry_is_not_told_to_try_again(client, monkeypatch):
    assert client.service("Fragile").ping().result()
    monkeypatch.setattr(client.aio, "service", partial(client.aio.service, timeout=1))
    with mounted(client) as call:
        until(lambda: call("POST", "/services/Fragile/ping").status == 200)
        answers = [call("POST", "/services/Fragile/charge").json for _ in range(2)]
    assert client.kv.delete("charged")
    assert [(answer["status"], answer["outcome"]) for answer in answers] == [(504, "unknown"), (503, "not_applied")]


def test_an_open_watch_lets_uvicorn_stop_in_a_thread(client):
    with ExitStack() as stack:
        with mounted(client) as call:
            watch = stack.enter_context(call.events("/watch?prefix=quiet"))
        assert list(watch)[-1].data["code"] == "Closed"


def test_an_open_watch_lets_uvicorn_stop_at_sigterm(call, cluster):
    with socket.create_server(("127.0.0.1", 0)) as listener:
        call = call._replace(port=listener.getsockname()[1], root="/cluster/v1")
        command = [sys.executable, "-c", SITE, cluster.directory, str(listener.fileno())]
        with subprocess.Popen(command, pass_fds=[listener.fileno()]) as server:
            try:
                with call.events("/watch?prefix=quiet") as watch:
                    server.terminate()
                    server.wait(60)
                    assert list(watch)[-1].data["code"] == "Closed"
            finally:
                server.kill()


# -- removed tokens ---------------------------------------------------------------------------------------------------
def test_a_removed_token_writes_nothing_through_a_gateway_that_has_not_heard_of_it(client, folder, monkeypatch):
    hold_back_watches(monkeypatch)
    job = client.jobs.options(id="late").enqueue("no:runner")
    client.kv.put("late", b"1")
    put = {"op": "put", "key": "late", "value": "2"}
    requests = [
        ("PUT", "/kv/late", b"2"),
        ("DELETE", "/kv/late"),
        ("POST", "/transactions", {"then": [put]}),
        ("POST", "/transactions", {"then": [put] * 998}),
        ("POST", "/transactions", {"compare": [{"key": "late", "value": "0"}], "otherwise": [put]}),
        ("POST", "/streams/late", b"2"),
        ("POST", "/streams/late?expect=0", b"2"),
        ("POST", "/jobs", {"function": "no:runner"}),
        ("POST", "/jobs/late/messages/name"),
        ("DELETE", "/jobs/late"),
    ]
    with mounted(client) as call:
        assert call("POST", "/transactions", {"then": [{**put, "value": "1"}] * 1000}).status == 200
        tokens.remove(client.kv, tokens.name_in(call.token.encode()))
        for request in requests:
            for headers in ({}, {"idempotency_key": "late"}):
                answer = call(*request, **headers)
                assert (answer.status, answer.json["outcome"]) == (401, "not_applied"), request[:2]
        answer = call("POST", "/services/Payments/charge", {"args": [str(folder)]})
        assert (answer.status, answer.json["outcome"]) == (401, "not_applied")
        assert call("GET", "/kv/late").body == b"1"  # so the gateway still has the token
    assert (job.info().state, len(client.jobs.list())) == ("waiting", 1)
    assert not client.stream("late").info().end and not (folder / "begun").exists()


def test_no_write_in_flight_follows_the_removal_of_its_token(call, client, port):
    def write(caller):
        while caller("PUT", "/kv/race", b"").status == 200:
            assert call("PUT", "/kv/bystander", b"").status == 200

    with ThreadPoolExecutor(8) as pool:
        for _ in range(10):
            writers = pool.map(write, [new_caller(client, port, write=["kv/"], name="race")] * 8)
            until(lambda: client.kv.get("race") is not None)
            with client.kv.pipeline() as pipeline:
                pipeline.delete(tokens.PREFIX + "race")
                pipeline.delete("race")
            list(writers)
            assert client.kv.get("race") is None


def test_a_call_whose_token_is_removed_has_an_unknown_outcome(client, port, folder):
    with begin_charge(new_caller(client, port, write=EVERYTHING, name="brief"), folder) as charge:
        tokens.remove(client.kv, "brief")
        answer = charge.getresponse()
        assert (answer.status, json.load(answer)["outcome"]) == (401, "unknown")


# -- early refusals ---------------------------------------------------------------------------------------------------
def check_early_refusals(call):
    body = bytes(16 << 20)
    for connection in ("close", "keep-alive"):
        for status, caller, path in (
            (401, call._replace(token="wrong"), "/kv/large"),
            (403, call, "/kv/zcluster/large"),
            (404, call, "/nothing"),
            (413, call, "/kv/large"),
        ):
            assert caller("PUT", path, body, connection=connection).problem[0] == status


def test_an_early_refusal_reaches_a_caller_that_is_still_sending(call, client):
    check_early_refusals(call)
    assert call("PUT", "/kv/large", bytes(16 << 20), padding="x" * 70_000).problem[0] == 431
    with mounted(client) as other:
        check_early_refusals(other)


def test_an_early_refusal_does_not_wait_for_the_body(call):
    answer = call("PUT", "/kv/large", content_length=str(1 << 30), expect="100-continue")
    assert (answer.status, answer.headers["connection"]) == (413, "close")


@needs_nginx
@pytest.mark.parametrize("version", ["1.1", "1.0"])
def test_an_early_refusal_passes_through_nginx(call, port, version):
    assert "proxy_http_version 1.1" in recipe()
    with nginx(port, recipe().replace("proxy_http_version 1.1", f"proxy_http_version {version}")) as proxy:
        check_early_refusals(call._replace(port=proxy.port))
