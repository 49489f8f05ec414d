"""The gateway as a process of a cluster: its start and stop, and kills under callers that retry."""

from __future__ import annotations

import http.client
import itertools
import json
import socket
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

import zcluster
from tests.e2e.gateway.calling import EVERYTHING, Caller, free_port, needs_gateway, new_caller
from tests.polling import Polling, until
from zcluster.checker.history import parse_history
from zcluster.checker.verdict import check_history

pytestmark = needs_gateway
CALLERS = 4


class Traffic:
    """Callers that repeat each request with its Idempotency-Key until it is answered."""

    def __init__(self, call: Caller) -> None:
        self.call = call
        self.history = []
        self.offsets = {}
        self.answers = []
        self.failures = 0
        self.done = threading.Event()

    def insist(self, key, *request, **headers):
        polling = Polling(120)
        while True:
            try:
                answer = self.call(*request, idempotency_key=key, **headers)
                if answer.status not in (429, 503, 504):
                    return answer
            except OSError, http.client.HTTPException:
                pass
            self.failures += 1
            polling.pause(request)

    def run(self, number):
        for step in itertools.count():
            if self.done.is_set():
                return
            name = f"{number}-{step}"
            began = time.monotonic_ns()
            if step % 3 == 0:
                operation = self.increment(name)
            elif step % 3 == 1:
                revision = self.insist(name, "PUT", "/kv/text", name.encode()).json["revision"]
                operation = {"op": "put", "key": "text", "value": name, "revision": revision}
            else:
                answer = self.insist(name, "GET", "/kv/text")
                revision = int(answer.headers["etag"].strip('"'))
                operation = {"op": "get", "key": "text", "output": answer.body.decode(), "revision": revision}
            times = {"call": began, "return": time.monotonic_ns()}
            self.history.append(json.dumps({"client": number, "status": "ok", **times, **operation}))

    def increment(self, name):
        append = {"op": "append_records", "stream": "log", "records": [{"value": name}]}
        request = ("POST", "/transactions", {"then": [{"op": "increment", "key": "count"}, append]})
        answer = self.insist(name, *request)
        self.answers.append((name, request, answer.body))
        counted, appended = answer.json["results"]
        self.offsets[appended["offset"]] = name
        return {"op": "increment", "key": "count", "value": 1, "output": counted["number"]}

    def follow(self):
        """Return the stream's values up to "end", read through every kill."""
        values = []
        last_id = "-1"
        polling = Polling(240)
        while "end" not in values[-1:]:
            try:
                with self.call.events("/streams/log", last_event_id=last_id) as events:
                    for event in events:
                        last_id = event.id or last_id
                        if event.name is None and event.data is not None:
                            values.append(event.data["value"])
                        if values[-1:] == ["end"]:
                            break
            except OSError, http.client.HTTPException, AssertionError:
                polling.pause()
        return values[:-1]

    def wait_for_more(self, futures):
        wanted = len(self.history) + 40
        until(lambda: len(self.history) >= wanted or any(future.done() for future in futures), 120)


def test_the_history_is_linearizable_while_the_gateway_and_the_leader_are_killed():
    port = free_port()
    with zcluster.LocalCluster(nodes=3, workers=0, gateway=port) as cluster, cluster.connect() as client:
        traffic = Traffic(new_caller(client, port, write=EVERYTHING))
        with ThreadPoolExecutor(CALLERS + 1) as pool:
            followed = pool.submit(traffic.follow)
            futures = [pool.submit(traffic.run, number) for number in range(CALLERS)]
            try:
                for victims in ("gateway", "leader", "gateway", "gateway,leader"):
                    traffic.wait_for_more(futures)
                    failures = traffic.failures
                    cluster.kill(victims)
                    traffic.wait_for_more(futures)
                    assert traffic.failures > failures or victims == "leader"
                    cluster.start()
            finally:
                traffic.done.set()
                errors = [future.exception() for future in futures]
                client.stream("log").append(b"end", timeout=60)
        assert errors == [None] * CALLERS
        assert check_history(parse_history(traffic.history), timeout_s=60).result == "linearizable"
        assert int(client.kv.get("count")) == len(traffic.answers)
        assert followed.result() == [traffic.offsets[offset] for offset in range(len(traffic.answers))]
        for name, request, body in traffic.answers[:: len(traffic.answers) // 20]:
            assert traffic.insist(name, *request).body == body


def command(*arguments):
    done = subprocess.run([sys.executable, "-m", "zcluster", "--json", *arguments], capture_output=True, check=False)
    return done.returncode, json.loads(done.stdout)


def test_up_keeps_moves_and_removes_the_gateway():
    try:
        with socket.create_server(("127.0.0.1", 0)) as taken:
            code, printed = command("up", "-n", "1", "-w", "0", "--gateway", str(taken.getsockname()[1]))
            assert code == 4 and "cannot listen" in printed["error"]["message"]
            assert [problem["code"] for problem in command("status")[1]["problem_details"]] == ["gateway_failed"]
            port = free_port()
            code, printed = command("up", "--gateway", str(port))
            assert code == 0, printed
            assert printed["gateway"]["state"] == "running"
        call = Caller(port, command("tokens", "add", "web", "--write", "kv/", "--write", "streams/*")[1]["token"])
        for setting, *request in (("value_bytes_max", "PUT", "/kv/a"), ("record_bytes_max", "POST", "/streams/a")):
            assert call(*request, bytes(2**20 + 1)).status == 413
            command("config", "set", setting, "2000000")
            assert call(*request, bytes(2**20 + 1)).status == 200
        with call.events("/watch") as events:
            command("down")
            assert list(events)[-1].data["status"] == 503
        assert command("up")[1]["gateway"]["url"] == f"http://127.0.0.1:{port}"
        assert call("GET", "/kv").status == 200
        assert {"name": "zcluster_gateway_up", "value": 1}.items() <= next(
            sample for sample in command("metrics")[1]["metrics"] if "gateway_up" in sample["name"]
        ).items()
        assert "listens on" in command("logs", "gateway")[1]["lines"][-1]["text"]
        assert command("up", "--gateway", "0")[1]["gateway"] is None
        with pytest.raises(ConnectionRefusedError):
            call("GET", "/kv")
    finally:
        command("down")


def test_restore_says_that_the_gateway_is_not_started(tmp_path):
    port = free_port()
    backup = tmp_path / "original.zb"
    with zcluster.LocalCluster(nodes=1, workers=0, gateway=port) as cluster:
        cluster.backup(backup)
    try:
        done = subprocess.run([sys.executable, "-m", "zcluster", "restore", backup], capture_output=True, check=True)
        assert f"gateway on port {port}. To start one here: zcluster up --gateway PORT" in done.stderr.decode()
    finally:
        command("down")
