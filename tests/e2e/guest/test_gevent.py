"""The client works in programs that gevent has patched."""

from __future__ import annotations

import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from zcluster.host import platform


@pytest.fixture(scope="module")
def shared() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster


@pytest.mark.parametrize("patched", ["first", "late"])
def test_store_watches_locks_and_tasks_work_under_gevent(shared: zcluster.LocalCluster, patched: str) -> None:
    pytest.importorskip("gevent")
    program = [sys.executable, str(Path(__file__).parents[1] / "under_gevent.py"), str(shared.directory), patched]
    done = subprocess.run(program, capture_output=True, text=True, timeout=100, check=False)
    assert (done.returncode, done.stdout.split()[-1:]) == (0, ["timeouts"]), done.stderr
    assert [line for line in done.stderr.splitlines() if "that held it has ended" not in line] == []


FORKED_POOL = """
from gevent import monkey
monkey.patch_all()
import os, subprocess, time, zcluster, zcluster.multiprocessing as mp
program, context = os.getpid(), mp.get_context("fork")
def echo(number):
    return int(subprocess.check_output(["echo", str(number)]))
with {pool} as pool:
    result = pool.map_async(echo, range(3), 1)
    while not result.ready():
        time.sleep(0.001)
        assert os.getpid() == program, "the program goes on in a worker"
    print(result.get())
"""


@pytest.mark.parametrize("pool", ["zcluster.Pool(1, context=context)", "context.Pool(1, maxtasksperchild=1)"])
def test_a_forked_pool_ends_under_gevent(tmp_path: Path, pool: str) -> None:
    pytest.importorskip("gevent")
    (tmp_path / "program.py").write_text(FORKED_POOL.format(pool=pool))
    program = [sys.executable, str(tmp_path / "program.py")]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stdout, done.stderr) == (0, "[0, 1, 2]\n", "")


def test_program_without_epoll_is_told_what_to_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "gevent.monkey", raising=False)
    monkeypatch.delattr(select, "poll" if platform.PORTABLE else "epoll")
    with pytest.raises(zcluster.NotSupported, match=r"eventlet.*Use gevent"):
        platform.open_poller()
