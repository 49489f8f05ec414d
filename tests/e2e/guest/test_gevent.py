"""The client works in programs that gevent has patched."""

from __future__ import annotations

import select
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from zcluster import platform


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


def test_program_without_epoll_is_told_what_to_use(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delitem(sys.modules, "gevent.monkey", raising=False)
    monkeypatch.delattr(select, "poll" if platform.PORTABLE else "epoll")
    with pytest.raises(zcluster.NotSupported, match=r"eventlet.*Use gevent"):
        platform.open_poller()
