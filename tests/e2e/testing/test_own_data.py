"""Tools and tests leave a developer's cluster as they found it; a foreground cluster says how it ended."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from zcluster.admin.cluster import Cluster
from zcluster.bench import run_kv
from zcluster.bench.loops import Load
from zcluster.bench.scratch import PREFIX
from zcluster.bench.workload import KvWork

ZCLUSTER = [sys.executable, "-m", "zcluster"]
TAKES_CTRL_C = "import signal, zcluster.__main__ as z; signal.signal(2, signal.default_int_handler); z.main()"
"""The command line, also where the tests run in the background and so inherit an ignored SIGINT."""
DATA = {"bench/00000001": b"mine", f"{PREFIX}notes": b"mine too"}


@pytest.fixture(scope="module")
def own(tmp_path_factory: pytest.TempPathFactory) -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1, data_dir=tmp_path_factory.mktemp("own") / "c") as cluster:
        with cluster.connect() as client:
            for key, value in DATA.items():
                client.kv.put(key, value)
        yield cluster


@pytest.mark.parametrize("in_processes", [False, True])
def test_bench_removes_its_keys_and_no_others(own: zcluster.LocalCluster, in_processes: bool) -> None:
    with own.connect() as client:
        before = client.kv.revision()
        run_kv(client, Load(duration_s=0.2, warmup_s=0, in_processes=in_processes), KvWork(key_space=3, read_ratio=0.5))
        assert client.kv.revision() > before
        assert client.kv.list() == DATA


@pytest.mark.parametrize(
    ("number", "words"),
    [(signal.SIGINT, "kv --callers 500"), (signal.SIGTERM, "kv --rate 1"), (signal.SIGINT, "kv --processes 4")],
)
def test_an_interrupted_bench_removes_its_keys(own: zcluster.LocalCluster, number: int, words: str) -> None:
    arguments = ["-q", "-c", str(own.directory), "bench", *words.split(), "--duration", "10m"]
    command = [sys.executable, "-c", TAKES_CTRL_C, *arguments]
    with own.connect() as client, client.kv.watch(PREFIX) as changes:
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as bench:
            try:
                changes.next(timeout=60)
            finally:
                bench.send_signal(number)
        assert bench.returncode == 130
        assert client.kv.list() == DATA


ISOLATED_TESTS = """
import asyncio, os, subprocess, sys, unittest.mock, pytest, zcluster
from zcluster.admin.cluster import Cluster

pytestmark = pytest.mark.zcluster(nodes=1, workers=0)
OWN = os.environ["ZCLUSTER_NAME"]
client, handle = zcluster.connect(), Cluster(OWN)
client.kv.get("connected at import")
shop = client.service("Shop")
shop.buy().cancel()
cart = client.actor(list)

@pytest.mark.parametrize("use", [
    lambda: client.kv.put("k", b""),
    lambda: client.options(retries=1).submit(print),
    lambda: asyncio.run(put()),
    lambda: shop.buy(),
    lambda: cart.append(1),
    lambda: zcluster.connect(OWN),
    lambda: handle.kill("n1"),
    lambda: handle.down(purge=True),
])
def test_refused(zcluster_shared, use):
    with pytest.raises(zcluster.Conflict, match="existed before the tests"):
        use()

async def put():
    await client.aio.kv.put("k", b"")

def test_a_cleared_environment_changes_nothing(zcluster_shared):
    with unittest.mock.patch.dict(os.environ, clear=True), pytest.raises(zcluster.Conflict):
        zcluster.connect(OWN)

def test_a_server_is_refused(zcluster_shared, tmp_path):
    with pytest.raises(zcluster.Conflict, match="not the test's database"):
        zcluster.connect(f"postgresql:///shop?host={tmp_path}")

def test_a_command_is_refused(zcluster_shared):
    assert subprocess.run([sys.executable, "-m", "zcluster", "-c", OWN, "down", "--purge"]).returncode == 6

@pytest.fixture(scope="module")
def seeded():
    with pytest.raises(zcluster.Conflict):
        zcluster.connect().kv.put("seed", b"")

def test_an_earlier_fixture_is_refused(seeded, zcluster_shared):
    zcluster.connect().kv.put("k", b"")

def test_a_late_fixture_isolates_too(request):
    request.getfixturevalue("zcluster_shared")
    with pytest.raises(zcluster.Conflict):
        client.kv.put("k", b"")

@pytest.mark.zcluster_allow_existing
def test_allowed(zcluster_shared):
    assert client.kv.get("bench/00000001") == b"mine"

def test_without_our_fixtures():
    assert client.kv.get("bench/00000001") == b"mine"
"""


def test_tests_with_our_fixtures_cannot_reach_it(own: zcluster.LocalCluster, tmp_path: Path) -> None:
    (tmp_path / "test_app.py").write_text(ISOLATED_TESTS)
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--rootdir", str(tmp_path)]
    environment = os.environ | {"ZCLUSTER_NAME": str(own.directory)}
    done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False)
    assert "15 passed" in done.stdout, done.stdout
    assert "was opened while the tests were being imported" in done.stdout
    with own.connect() as client:
        assert client.kv.list() == DATA


@pytest.mark.parametrize(("ending", "code"), [("crash", 3), ("down", 0)])
def test_foreground_tells_a_crash_from_a_stop(tmp_path: Path, ending: str, code: int) -> None:
    command = [*ZCLUSTER, "up", "--foreground", "-n", "1", "-w", "0"]
    environment = os.environ | {"ZCLUSTER_HOME": str(tmp_path)}
    with subprocess.Popen(command, env=environment, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE, text=True) as up:
        try:
            assert up.stderr is not None
            assert any("in the foreground" in line for line in up.stderr)
            cluster = Cluster(tmp_path / "default")
            if ending == "down":
                cluster.down(timeout=30 * 86_400)  # longer than poll(2) can wait
            else:
                status = cluster.status()
                pids = [each["pid"] for each in (status["supervisor"], *status["nodes"], *status["routers"])]
                up.send_signal(signal.SIGSTOP)  # or it might replace the supervisor in between
                for pid, number in [(pid, number) for number in (signal.SIGSTOP, signal.SIGKILL) for pid in pids]:
                    os.kill(pid, number)
                up.send_signal(signal.SIGCONT)
            assert ("has crashed" in up.stderr.read(), up.wait()) == (ending == "crash", code)
        finally:
            up.terminate()
