"""The HTTP gateway beside etcd's JSON gateway and Ray Serve's HTTP proxy, all driven by wrk with 64 connections.

The stores have three nodes and sync every write. Values have 100 bytes, and reads are linearizable. etcd is asked at
its leader, without authentication; zcluster checks a token. The services are those of `services.py`. The idle event
streams are half watches and half stream readers, and are measured for one period of their heartbeats.

The gets read one unchanged key, which zcluster's gateway serves as a cached read.
"""

from __future__ import annotations

import base64
import json
import re
import socket
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, NamedTuple

import psutil

from benchmarks import loads, services
from benchmarks.peers import ray
from benchmarks.peers.etcd import EtcdCluster
from benchmarks.peers.ports import free_ports
from benchmarks.scorecard import OWN, Experiment, Figures, Target, beside, limits, measure_one
from zcluster.transport.limits import raise_open_files

ETCD_JSON = "etcd-json"
RAY_PROXY = "Ray-proxy"
CONNECTIONS = 64
IDLE_STREAMS = 1_000
HEARTBEAT_S = 20
VALUE = "v" * 100

PUTS = f"puts per second by {CONNECTIONS} connections"
GETS = f"gets per second by {CONNECTIONS} connections"
APPENDS = f"appends to one stream per second by {CONNECTIONS} connections"
KEYED_APPENDS = f"{APPENDS}, with an Idempotency-Key"
CALLS = f"calls of a batched service per second by {CONNECTIONS} connections"
IDLE = f"{IDLE_STREAMS:,} idle event streams, % of a core"
NEW_KEYS = """
local began = os.time()
local count = 0
function request()
  count = count + 1
  wrk.headers["Idempotency-Key"] = began .. "-" .. count
  return wrk.format()
end
"""


class Request(NamedTuple):
    method: str
    url: str
    body: str = ""
    token: str = ""

    @property
    def headers(self) -> dict[str, str]:
        if self.token:
            return {"Authorization": f"Bearer {self.token}"}
        return {}

    def send(self) -> bytes:
        request = urllib.request.Request(self.url, self.body.encode() or None, self.headers, method=self.method)
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as answer:
            return answer.read()


class Own(NamedTuple):
    """A running cluster with a gateway."""

    port: int
    token: str
    command: loads.Commands

    def request(self, method: str, path: str, body: str = "") -> Request:
        return Request(method, f"http://127.0.0.1:{self.port}/v1{path}", body, self.token)


def requests_per_s(request: Request, seconds: float, lua: str = "") -> float:
    """Repeat a request with wrk, after a second of warm-up. Raises: RuntimeError, if any request fails."""
    lines = [f'wrk.method = "{request.method}"']
    lines += [f'wrk.headers["{name}"] = "{value}"' for name, value in request.headers.items()]
    if request.body:
        lines.append(f"wrk.body = [==[{request.body}]==]")
    with tempfile.NamedTemporaryFile("w", suffix=".lua") as script:
        print(*lines, lua, sep="\n", file=script, flush=True)
        for duration_s in (1, max(1, round(seconds))):
            options = ["-t1", f"-c{CONNECTIONS}", f"-d{duration_s}s", "--timeout", "30s", "-s", script.name]
            output = subprocess.check_output(["wrk", *options, request.url], text=True)
    if "Non-2xx" in output or "Socket errors" in output:
        raise RuntimeError(f"some requests have failed: {' '.join(output.split())}")
    return float(re.findall(r"Requests/sec:\s*(\S+)", output)[0])


@contextmanager
def own_gateway(nodes: int, workers: int) -> Iterator[Own]:
    from zcluster import connect
    from zcluster.gateway import tokens

    (port,) = free_ports(1)
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, "model.py").write_text(services.MODULE.replace("REPLICAS", "1"))
        command = loads.Commands(directory)
        try:
            command("up", "--nodes", str(nodes), "--workers", str(workers), "--gateway", str(port))
            with connect(command.cluster_directory) as client:
                token = tokens.add(client.kv, "benchmark", write=["kv/", "streams/*", "services/Model"])
            yield Own(port, token, command)
        finally:
            command("down")


def store(system: str, scale: float) -> Figures:
    if system == OWN:
        with own_gateway(nodes=3, workers=0) as own:
            puts = requests_per_s(own.request("PUT", "/kv/key", VALUE), 2 * scale)
            get = own.request("GET", "/kv/key")
            assert get.send() == VALUE.encode()
            return {PUTS: puts, GETS: requests_per_s(get, 2 * scale)}
    key = base64.b64encode(b"key").decode()
    value = base64.b64encode(VALUE.encode()).decode()
    with EtcdCluster() as etcd:
        url = f"{etcd.leader().client_url}/v3/kv"
        puts = requests_per_s(Request("POST", f"{url}/put", json.dumps({"key": key, "value": value})), 2 * scale)
        get = Request("POST", f"{url}/range", json.dumps({"key": key}))
        assert json.loads(get.send())["kvs"][0]["value"] == value
        return {PUTS: puts, GETS: requests_per_s(get, 2 * scale)}


def appends(system: str, scale: float) -> Figures:
    with own_gateway(nodes=3, workers=0) as own:
        append = own.request("POST", "/streams/orders", VALUE)
        return {APPENDS: requests_per_s(append, 2 * scale), KEYED_APPENDS: requests_per_s(append, 2 * scale, NEW_KEYS)}


@contextmanager
def ray_proxy() -> Iterator[str]:
    """Provide the URL of a batched deployment behind Ray Serve's proxy."""
    from ray import serve

    quiet = {"enable_access_log": False, "log_level": "ERROR"}

    @serve.deployment(max_ongoing_requests=2 * CONNECTIONS, ray_actor_options={"num_cpus": 0}, logging_config=quiet)
    class Model:
        async def __call__(self, request: Any) -> dict[str, int]:
            return {"result": await self.double(*(await request.json())["args"])}

        @serve.batch(max_batch_size=services.BATCH_SIZE, batch_wait_timeout_s=services.BATCH_S)
        async def double(self, numbers: list[int]) -> list[int]:
            time.sleep(services.BATCH_S)
            return [2 * number for number in numbers]

    (port,) = free_ports(1)
    with ray.running():
        serve.start(http_options={"host": "127.0.0.1", "port": port}, logging_config=quiet)
        serve.run(Model.bind())
        yield f"http://127.0.0.1:{port}/"


def calls(system: str, scale: float) -> Figures:
    body = json.dumps({"args": [21]})
    with ExitStack() as stack:
        if system == OWN:
            own = stack.enter_context(own_gateway(nodes=1, workers=2))
            own.command("deploy", "model")
            request = own.request("POST", "/services/Model/double", body)
        else:
            request = Request("POST", stack.enter_context(ray_proxy()), body)
        assert json.loads(request.send()) == {"result": 42}
        return {CALLS: requests_per_s(request, 3 * scale)}


def idle(system: str, scale: float) -> Figures:
    """Measure the gateway and the node together."""
    from zcluster.system.run_files import read_run_files

    raise_open_files()
    with own_gateway(nodes=1, workers=0) as own, ExitStack() as stack:
        for number in range(IDLE_STREAMS // 2):
            for path in (f"/watch?prefix={number}/", f"/streams/{number}"):
                reader = stack.enter_context(socket.create_connection(("127.0.0.1", own.port)))
                head = (
                    f"GET /v1{path} HTTP/1.1\r\nauthorization: Bearer {own.token}\r\naccept: text/event-stream\r\n\r\n"
                )
                reader.sendall(head.encode())
                assert reader.recv(4096).startswith(b"HTTP/1.1 200")
        running = read_run_files(Path(own.command.cluster_directory))
        processes = [psutil.Process(running[name].pid) for name in ("gateway", "n1")]

        def cpu_s() -> float:
            return sum(sum(process.cpu_times()[:2]) for process in processes)

        time.sleep(scale)
        before = cpu_s()
        time.sleep(HEARTBEAT_S * scale)
        return {IDLE: 100 * (cpu_s() - before) / (HEARTBEAT_S * scale)}


EXPERIMENTS = {
    "store": Experiment(store, (OWN, ETCD_JSON), targets=[beside(PUTS, ETCD_JSON, 1), beside(GETS, ETCD_JSON, 1)]),
    "appends": Experiment(
        appends,
        (OWN,),
        targets=[Target("keyed appends beside plain ones", (KEYED_APPENDS, OWN), (APPENDS, OWN), 0.5)],
    ),
    "calls": Experiment(calls, (OWN, RAY_PROXY), targets=[beside(CALLS, RAY_PROXY, 5)]),
    "idle": Experiment(idle, (OWN,), targets=limits({IDLE: 2})),
}

if __name__ == "__main__":
    measure_one(EXPERIMENTS)
