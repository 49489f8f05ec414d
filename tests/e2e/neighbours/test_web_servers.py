"""A client that is made while an application loads works in the processes that uWSGI and gunicorn fork."""

from __future__ import annotations

import http.client
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import suppress
from importlib.util import find_spec
from pathlib import Path

import pytest

import zcluster
from tests.polling import until

APPLICATION = """
import os, sys, time, zcluster
from zcluster.client import channel
from zcluster.coordination import Lock
client = zcluster.connect(os.environ["CLUSTER"])
jobs = client.jobs

def use():
    with Lock(client, "web"):
        client.kv.put("web", b"1")
    return f"{jobs.enqueue('shop:send').id} {client.submit(abs, -7).result(30)}"

use()
if "uwsgi" in sys.modules and "py-call-uwsgi-fork-hooks" not in sys.modules["uwsgi"].opt:
    # A thread that runs during such a fork can block the worker, as zcluster warns. Wait until all sleep for long.
    # A thread announces its sleep before it gives up the GIL, so one look is not enough.
    quiet_looks = 0
    while quiet_looks < 10:
        time.sleep(0.1)
        is_quiet = all(each._until > time.monotonic_ns() + 3 * 10**9 for each in channel._channels.values())
        quiet_looks = quiet_looks + 1 if is_quiet else 0
if "REPLACE_HOOK" in os.environ:
    import uwsgi
    uwsgi.post_fork_hook = lambda: None
open(f"{os.getpid()}.loaded", "w").close()

def application(environ, start_response):
    start_response("200 OK", [])
    return [use().encode()]
"""
UWSGI = "--master --processes 2 --enable-threads --die-on-term --need-app --module web --http-socket fd://{}"
GUNICORN = "--workers 2 --bind fd://{} web"
STOP_S = 20
"""Less than the 30 and 60 s after which gunicorn and uWSGI kill a process that does not exit."""


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster


@pytest.mark.parametrize(
    ("server", "options", "variable"),
    [
        ("pyuwsgi", UWSGI, "REPLACE_HOOK"),
        ("gunicorn", f"--preload {GUNICORN}", "PLAIN"),
        pytest.param("pyuwsgi", UWSGI, "PLAIN", marks=pytest.mark.deep),
        pytest.param("pyuwsgi", f"--lazy-apps {UWSGI}", "PLAIN", marks=pytest.mark.deep),
        ("pyuwsgi", f"--py-call-uwsgi-fork-hooks --threads 2 {UWSGI}", "PLAIN"),
        pytest.param("gunicorn", GUNICORN, "PLAIN", marks=pytest.mark.deep),
    ],
    ids=["uwsgi-own-hook", "gunicorn-preload", "uwsgi", "uwsgi-lazy", "uwsgi-python-hooks", "gunicorn"],
)
def test_forks_serve_and_stop(
    cluster: zcluster.LocalCluster, tmp_path: Path, server: str, options: str, variable: str, capfd
) -> None:
    if find_spec(server) is None:
        pytest.skip(f"{server} is not installed")
    (tmp_path / "web.py").write_text(APPLICATION)
    program = ["-c", "import pyuwsgi; pyuwsgi.run()"] if server == "pyuwsgi" else ["-m", server]
    with socket.create_server(("127.0.0.1", 0)) as listener:
        process = subprocess.Popen(
            [sys.executable, *program, *options.format(listener.fileno()).split()],
            cwd=tmp_path,
            env=os.environ | {"CLUSTER": str(cluster.directory), variable: "1", "HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
            start_new_session=True,
        )
        try:
            answers = [get(*listener.getsockname()) for _ in range(6)]
            assert len(set(answers)) == 6 and all(answer.endswith(b" 7") for answer in answers)
            loaders = 2 if "--lazy-apps" in options or options == GUNICORN else 1
            until(lambda: len(list(tmp_path.glob("*.loaded"))) == loaders)  # a stop during a load is an error
            process.terminate()
            assert process.wait(STOP_S) == 0
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
    is_unsafe = options == UWSGI
    assert ("Add --py-call-uwsgi-fork-hooks or --lazy-apps" in capfd.readouterr().err) == is_unsafe


def get(host: str, port: int) -> bytes:
    connection = http.client.HTTPConnection(host, port, timeout=60)
    try:
        connection.request("GET", "/")
        return connection.getresponse().read()
    finally:
        connection.close()
