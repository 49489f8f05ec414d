"""Each end-to-end test gets a private ZCLUSTER_HOME, and fails if it leaves a process running."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import psutil
import pytest

import zcluster
from zcluster import config
from zcluster.admin import lifecycle

ENGINE: Final = os.environ.get("ZCLUSTER_TEST_ENGINE", "raft")
"""The engine of the clusters whose test names none, so that these tests can run with either engine."""


@pytest.fixture(autouse=True)
def private_home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A ZCLUSTER_HOME of this test alone; afterwards nothing that was started for it may be alive."""
    home = tmp_path / "home"
    monkeypatch.setenv("ZCLUSTER_HOME", str(home))
    monkeypatch.delenv("ZCLUSTER_NAME", raising=False)
    monkeypatch.delenv("ZCLUSTER_DIRECTORY", raising=False)
    yield home
    _, left = psutil.wait_procs(living(home), timeout=30)
    lines = [f"{process.pid} {process.info['cmdline']}" for process in left]
    for process in left:
        with suppress(psutil.NoSuchProcess):
            process.kill()
    assert not lines, f"left behind: {lines}"


@pytest.fixture(autouse=True)
def default_engine(private_home: Path, request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """See `judging.both_engines`."""
    engine = getattr(request, "param", ENGINE)
    if engine != "raft":
        use_engine(monkeypatch, engine)


def use_engine(monkeypatch: pytest.MonkeyPatch, engine: str) -> None:
    """From now on this engine is the default of whatever this test starts."""
    initialize = zcluster.LocalCluster.__init__
    defaults = initialize.__defaults__
    assert defaults is not None
    monkeypatch.setattr(initialize, "__defaults__", tuple(engine if d == "raft" else d for d in defaults))
    monkeypatch.setattr(lifecycle, "make_settings", partial(config.make_settings, engine=engine))
    monkeypatch.setenv("ZCLUSTER_ENGINE", engine)


def living(home: Path) -> list[psutil.Process]:
    """Processes whose command line names a cluster below `home`."""
    found = []
    for process in psutil.process_iter(["cmdline", "status"]):
        cmdline = process.info["cmdline"] or []
        ours = process.pid != os.getpid() and any(str(home) in argument for argument in cmdline)
        if ours and process.info["status"] != psutil.STATUS_ZOMBIE:
            found.append(process)
    return found
