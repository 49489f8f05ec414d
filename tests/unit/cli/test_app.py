"""A slow command shows progress on a terminal, and a command ends when its output has no reader."""

from __future__ import annotations

import asyncio
import os
import sys
import threading
import time
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tests.unit.cli.conftest import FakeCluster, Run, a_status
from zcluster.bench.loops import Load, Progress, drive
from zcluster.cli.shared.app import App, check_reader, pause

WIPED = "\r"
"""How a line on a terminal begins anew. (The test's runner takes away the escape sequence that wipes it.)"""


@pytest.fixture
def drawn(monkeypatch: pytest.MonkeyPatch) -> threading.Event:
    """On a terminal, where every wait is a long one; set once something has been drawn."""
    event = threading.Event()
    draw = App._draw

    def draw_and_tell(app: App, text: str) -> None:
        draw(app, text)
        event.set()

    monkeypatch.setattr(App, "_draw", draw_and_tell)
    monkeypatch.setattr(App, "animates", lambda app: not app.quiet)
    monkeypatch.setattr("zcluster.cli.shared.app.NOTICE_S", 0)
    return event


@pytest.mark.parametrize(
    ("arguments", "waits_for"),
    [
        (("wait",), "everything"),
        (("wait", "--for", "n2"), "n2"),
        (("stop", "n1", "n2"), "n1,n2 to stop"),
        (("start",), "all to start"),
        (("transfer", "n2"), "n2 to become the leader"),
        (("kill", "n1"), 'an answer from cluster "default"'),
    ],
)
def test_notice_until_output(
    run: Run,
    cluster: FakeCluster,
    drawn: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
    arguments: tuple[str, ...],
    waits_for: str,
) -> None:
    at_once = cluster._record

    def slowly(*call: Any) -> list[str]:
        assert drawn.wait(60)
        return at_once(*call)

    monkeypatch.setattr(cluster, "_record", slowly)
    done = run(*arguments)
    assert done.exit_code == 0
    assert done.stderr.startswith(f"{WIPED}   waiting for {waits_for} …{WIPED}")
    assert done.stderr.count(WIPED) == 2


def test_notice_cleared_before_output(run: Run, cluster: FakeCluster, drawn: threading.Event) -> None:
    def get(key: str, **_: Any) -> bytes:
        assert drawn.wait(60)
        return b"v"

    cluster.client.kv.get = get  # type: ignore[method-assign, assignment]
    done = run("get", "k")
    assert done.output.endswith(f"{WIPED}v")


def test_no_notice_for_quick_work(
    run: Run, cluster: FakeCluster, drawn: threading.Event, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("zcluster.cli.shared.app.NOTICE_S", 3600)
    assert run("put", "k", "v").stderr == "stored, revision 1\n"
    assert not drawn.is_set()


def test_no_notice_off_terminal(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any) -> None:
        raise AssertionError("nobody is to be told")

    with monkeypatch.context() as patched:
        patched.setattr(threading, "Timer", refuse)
        assert run("wait").stderr.startswith(" ✓ healthy")
    app = App()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", SimpleNamespace(isatty=lambda: True))
    assert app.animates()
    app.quiet = True
    assert not app.animates()


WATCHDOG_S = 60


class Output:
    """Standard output is this descriptor."""

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor

    def fileno(self) -> int:
        return self.descriptor


def test_pause_ends_with_reader(monkeypatch: pytest.MonkeyPatch) -> None:
    theirs, ours = os.pipe()
    monkeypatch.setattr(sys, "stdout", Output(ours))
    pause(0.001)
    check_reader()
    os.close(theirs)
    with pytest.raises(BrokenPipeError):
        pause(WATCHDOG_S)
    with pytest.raises(BrokenPipeError):
        check_reader()
    os.close(ours)


def test_pause_with_file_output(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for path in (tmp_path / "file", Path(os.devnull)):
        with path.open("wb") as file:
            monkeypatch.setattr(sys, "stdout", file)
            began = time.monotonic()
            pause(0.01)
            assert time.monotonic() - began >= 0.01, "it waits, and does not spin"


def test_exit_code_with_closed_output(run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    """`set -o pipefail; zcluster status | head -1`"""
    cluster.found = a_status(state="degraded")

    def closed(app: App, text: str = "") -> None:
        raise BrokenPipeError

    monkeypatch.setattr(App, "show", closed)
    assert run("status").exit_code == 4


@pytest.mark.medium
def test_bench_ends_with_reader() -> None:
    def on_progress(progress: Progress) -> None:
        raise BrokenPipeError

    async def operation() -> None:
        await asyncio.sleep(0.001)

    with pytest.raises(BrokenPipeError):
        asyncio.run(drive("kv", Load(callers=2, duration_s=WATCHDOG_S, warmup_s=0), operation, {}, on_progress))
