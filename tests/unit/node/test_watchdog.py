"""The watchdog keeps the event loop running while its thread waits for the disk, but never in two threads at once."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from types import SimpleNamespace

import pytest

from zcluster.node import watchdog as watchdog_module
from zcluster.node.watchdog import StallWatchdog

WATCHDOG_S = 20


class Loop:
    """Counts turns, which block until woken, and notices if two threads are ever inside one."""

    def __init__(self) -> None:
        self.turns = threading.Semaphore(0)
        self.woken = threading.Event()
        self.inside = threading.Lock()
        self.fail = False

    def turn(self) -> None:
        assert self.inside.acquire(blocking=False), "two threads in the loop"
        try:
            if self.fail:
                raise RuntimeError("the loop broke")
            self.turns.release()
            assert self.woken.wait(WATCHDOG_S)
        finally:
            self.inside.release()


@pytest.fixture
def loop() -> Loop:
    return Loop()


@pytest.fixture
def watchdog(loop: Loop) -> Iterator[StallWatchdog]:
    watchdog = StallWatchdog(loop.turn, loop.woken.set)
    yield watchdog
    watchdog.close()


@pytest.mark.shows(mistake="a socket is used by two threads")
def test_turns_go_on_while_disk_stalls(loop: Loop, watchdog: StallWatchdog) -> None:
    def stalled() -> None:
        assert loop.turns.acquire(timeout=WATCHDOG_S)

    for _ in range(3):
        loop.woken.clear()
        watchdog.cover(stalled)
        assert loop.inside.acquire(blocking=False), "the watchdog is still in the loop"
        loop.inside.release()
    assert watchdog.covered == 3


def test_a_quick_disk_needs_nobody(loop: Loop, watchdog: StallWatchdog, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(watchdog_module, "time", SimpleNamespace(monotonic_ns=lambda: 1))  # however long we are kept
    for _ in range(1000):
        watchdog.cover(lambda: None)
    assert not loop.turns.acquire(blocking=False)


def test_an_error_of_the_action_comes_out(watchdog: StallWatchdog) -> None:
    with pytest.raises(OSError, match="broken disk"):
        watchdog.cover(lambda: (_ for _ in ()).throw(OSError("broken disk")))


def test_loop_error_is_raised_in_its_own_thread(loop: Loop, watchdog: StallWatchdog) -> None:
    loop.fail = True
    failed = threading.Event()
    original = watchdog._returned.set

    def returned() -> None:
        original()
        failed.set()

    watchdog._returned.set = returned  # type: ignore[method-assign]
    with pytest.raises(RuntimeError, match="the loop broke"):
        watchdog.cover(lambda: assert_true(failed.wait(WATCHDOG_S)))


def test_failed_loop_is_not_run_again(loop: Loop, watchdog: StallWatchdog) -> None:
    """Whatever it was in the middle of is half done; the process ends as soon as the disk answers."""
    loop.fail = True
    ticks = threading.Semaphore(0)
    wait = watchdog._closed.wait

    def ticking(timeout: float | None = None) -> bool:
        ticks.release()
        return wait(timeout)

    watchdog._closed.wait = ticking  # type: ignore[method-assign]

    def stalled() -> None:
        while watchdog._failure is None:
            assert ticks.acquire(timeout=WATCHDOG_S)
        for _ in range(3):
            assert ticks.acquire(timeout=WATCHDOG_S)

    with pytest.raises(RuntimeError, match="the loop broke"):
        watchdog.cover(stalled)
    assert watchdog.covered == 1


def assert_true(value: bool) -> None:
    assert value
