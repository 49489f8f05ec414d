"""The gateway works with the libraries, the generated clients and the proxy that its manual names."""

from __future__ import annotations

import json
import os
import shutil
import ssl
import subprocess
import sys
import zlib
from contextlib import ExitStack, contextmanager
from pathlib import Path
from urllib.parse import quote

import httpx
import pytest

import zcluster
from tests.e2e.browser import needs_browser, open_browser
from tests.e2e.gateway.calling import free_port, needs_gateway, with_data
from tests.e2e.gateway.nginx import needs_nginx, nginx, recipe
from zcluster.admin.deploying.deploy import deploy

pytestmark = needs_gateway
CLIENTS = Path(__file__).with_name("clients")
SEEN = {
    "health": 200,
    "put_key": True,
    "get_key": "tea",
    "list_keys": "tea",
    "delete_key": 204,
    "watch": 1,
    "transact": 1,
    "append_records": 1,
    "read_records": ["one", "two"],
    "enqueue": "default",
    "send": True,
    "get_job": [7],
    "cancel": False,
    "call": [[{"width": 4, "day": "2030-01-01"}], "war", "mrof"],
}


@pytest.fixture(scope="module")
def cluster():
    with zcluster.LocalCluster(nodes=1, workers=1, gateway=free_port()) as cluster:
        deploy(cluster, "vision", directory=Path(__file__).parent)
        yield cluster


@pytest.fixture(scope="module")
def folder(call, tmp_path_factory):
    """A copy of the client programs, with the gateway's document."""
    folder = tmp_path_factory.mktemp("clients")
    shutil.copytree(CLIENTS, folder, dirs_exist_ok=True)
    document = call._replace(root="")("GET", "/openapi.json")
    (folder / "openapi.json").write_bytes(document.body)
    assert {each["operationId"] for path in document.json["paths"].values() for each in path.values()} == SEEN.keys()
    return folder


@pytest.fixture(scope="module")
def node_folder(folder):
    if shutil.which("npm") is None:
        pytest.skip("npm is not installed")
    run(folder, "npm", "ci", "--prefer-offline", "--no-audit", "--ignore-scripts")
    return folder


def run(folder, *command):
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])  # the generator runs ruff
    environment = {**os.environ, "PATH": path}
    done = subprocess.run(
        command, cwd=folder, env=environment, capture_output=True, text=True, timeout=280, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


@contextmanager
def reader(folder, library, url, token):
    """Yield the lines of a connected reader."""
    command = ["node", "read_events.js", library, url, token]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline() == "open\n"
            yield process.stdout
        finally:
            process.kill()


def test_generated_python_client_makes_every_call(call, folder):
    pytest.importorskip("openapi_python_client")
    options = ["--path=openapi.json", "--meta=none", "--output-path=generated", "--fail-on-warning"]
    run(folder, sys.executable, "-m", "openapi_python_client", "generate", *options)
    assert json.loads(run(folder, sys.executable, "every_call.py", f"http://127.0.0.1:{call.port}", call.token)) == SEEN


def test_generated_typescript_client_makes_every_call(call, node_folder):
    run(node_folder, "node_modules/.bin/openapi-typescript", "openapi.json", "-o", "gateway.ts")
    run(node_folder, "node_modules/.bin/tsc", "--strict", "--skipLibCheck", "--module", "nodenext", "every_call.ts")
    program = f"""
        import {{ everyCall }} from "./every_call.js";
        console.log(JSON.stringify(await everyCall("http://127.0.0.1:{call.port}", "{call.token}")));
    """
    assert json.loads(run(node_folder, "node", "--input-type=module", "-e", program)) == SEEN


def test_node_readers_miss_nothing_in_a_restart_before_their_first_event(cluster, client, call, node_folder):
    def write(value):
        client.kv.put("news/key", value)
        client.stream("news").append(value)

    with ExitStack() as stack:
        readers = [
            stack.enter_context(reader(node_folder, library, f"http://127.0.0.1:{call.port}/v1{path}", call.token))
            for library in ("eventsource", "fetch-event-source")
            for path in ("/watch?prefix=news/", "/streams/news?start=end")
        ]
        cluster.stop("gateway")
        write(b"away")
        cluster.start("gateway")
        for lines in readers:
            assert next(lines) == "open\n"
        write(b"back")
        for lines in readers:
            assert json.loads(next(lines))["value"] == "away"
            assert json.loads(next(lines))["value"] == "back"


@pytest.mark.parametrize("library", ["eventsource", "fetch-event-source"])
def test_node_readers_take_no_heartbeat_for_data(node_folder, library):
    from zcluster.gateway.events import HEARTBEAT, event

    url = "data:text/event-stream," + quote(HEARTBEAT + event(1) + HEARTBEAT + event(2))
    with reader(node_folder, library, url, "") as lines:
        assert [next(lines), next(lines)] == ["1\n", "2\n"]


def test_httpx_sse_gets_only_data_as_messages(client, call):
    httpx_sse = pytest.importorskip("httpx_sse")
    from zcluster.gateway.events import HEARTBEAT, event

    def events(body):
        response = httpx.Response(200, headers={"content-type": "text/event-stream"}, content=body)
        return list(httpx_sse.EventSource(response).iter_sse())

    client.stream("teas").append(b"green")
    position, record = events(call("GET", "/streams/teas?limit=1", accept="text/event-stream").body)
    assert (position.event, position.id) == ("position", f"-1:{client.stream('teas').info().id}:0")
    assert (record.event, record.json()["value"]) == ("message", "green")
    items = call("POST", "/services/Vision/items", {"args": [{"width": 2}]}).body
    assert [each.event for each in events(event(1) + HEARTBEAT + items)] == ["message", "message", "end"]


@pytest.mark.parametrize("headers", [{}, {"pragma": "no-cache"}])
def test_a_reader_that_splits_at_line_feeds_sees_a_position_as_an_id_alone(client, call, headers):
    client.stream("lines").append(b"one")
    body = call("GET", "/streams/lines?limit=1", accept="text/event-stream", **headers).body
    lines = [line for line in body.split(b"\n") if not line.startswith(b":")]
    stream_id = client.stream("lines").info().id
    assert lines[:2] == [b"id: -1:%d:0" % stream_id, b""]
    assert lines[2].startswith(b"data: ") and lines[3:5] == [b"id: 0:%d:0" % stream_id, b""], "an id follows its data"


@needs_browser
@needs_nginx
def test_a_browsers_event_source_gets_each_record_once(client, call, tmp_path):
    pytest.importorskip("selenium")
    client.stream("page").append_all([b"1", b"2"])
    with_token = recipe().replace("proxy_pass", f'proxy_set_header Authorization "Bearer {call.token}"; proxy_pass')
    with nginx(call.port, with_token) as proxy, open_browser(tmp_path) as page:
        page.driver.get(f"http://127.0.0.1:{proxy.port}/health")
        page.driver.execute_script(
            'window.seen = []; new EventSource("/v1/streams/page?limit=1").onmessage = (event) => seen.push(event.data)'
        )
        page.wait(lambda: page.ask("seen.length >= 2"), "the record after the reconnect")
        assert [json.loads(data)["value"] for data in page.ask("seen")] == ["1", "2"]


@needs_nginx
def test_the_manuals_nginx_passes_uploads_events_and_refusals(client, call):
    picture = os.urandom(20 << 20)
    with nginx(call.port) as proxy:
        trusted = ssl.create_default_context(cafile=proxy.certificate)
        url = f"https://127.0.0.1:{proxy.tls_port}/v1/services/Vision/label"
        headers = {"authorization": f"Bearer {call.token}"}
        with httpx.Client(verify=trusted, headers=headers, timeout=90, trust_env=False) as web:
            assert web.post(url, files={"picture": picture}).json() == {"result": [zlib.crc32(picture), 1]}
            assert web.post(url, files={"picture": 2 * picture}).json()["code"] == "TooLarge"
            assert web.post(url, content=picture, headers={"authorization": "none"}).json()["code"] == "NoPermission"
        proxied = call._replace(port=proxy.port)
        with proxied.events("/watch?prefix=proxied/") as events:
            assert proxied("PUT", "/kv/proxied//..%2Fa", b"1").status == 200
            assert with_data(events, 1)[0].data["key"] == "proxied//../a"
