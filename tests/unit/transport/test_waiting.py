"""A wakeup stays readable until it is cleared, and an event loop spins before it sleeps only after short waits."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import closing
from typing import cast

import pytest

from zcluster.host.platform import Poller, Wakeup, portable, readable
from zcluster.transport.waiting import SOON_NS, AdaptiveSpin

READY = [(3, 1)]
WAIT_NS = 1_000


class Epoll:
    """A fake poller that records its timeouts, in seconds. A blocking poll advances the clock by `sleep_ns`."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.spinning: list[tuple[int, int]] = []
        self.asked: list[float] = []
        self.sleep_ns = 0
        self._now = 0
        monkeypatch.setattr("zcluster.transport.waiting.monotonic_ns", self.now)

    def now(self) -> int:
        self._now += 1
        return self._now

    def poll(self, timeout_s: float, events_max: int) -> list[tuple[int, int]]:
        self.asked.append(timeout_s)
        if timeout_s:
            self._now += self.sleep_ns
            return READY
        return self.spinning


def ask(spin: AdaptiveSpin, epoll: Epoll) -> bool:
    """Wait once. Returns: whether it spun before it slept."""
    epoll.asked.clear()
    assert spin.poll(cast(Poller, epoll), WAIT_NS, epoll.now()) == READY
    return epoll.asked[0] == 0


def test_spins_after_short_waits_only(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0, 1}, raising=False)
    epoll, spin = Epoll(monkeypatch), AdaptiveSpin()
    assert not ask(spin, epoll)  # slept, but not for long
    epoll.spinning = READY
    assert ask(spin, epoll)
    assert epoll.asked == [0]
    epoll.spinning, epoll.sleep_ns = [], SOON_NS
    assert ask(spin, epoll)  # in vain, and the sleep after it was long
    assert epoll.asked[-1] == WAIT_NS / 1e9
    assert not ask(spin, epoll)
    assert not ask(spin, epoll)


def test_single_processor_never_spins(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: {0}, raising=False)
    epoll, spin = Epoll(monkeypatch), AdaptiveSpin()
    for _ in range(3):
        assert not ask(spin, epoll)


@pytest.fixture(params=[Wakeup, portable.Wakeup], ids=["default", "portable"])
def wakeup(request: pytest.FixtureRequest) -> Iterator[Wakeup]:
    with closing(request.param()) as opened:
        yield opened


@pytest.mark.parametrize("method", ["clear", "wait"])
def test_wakeup_is_cleared_once(wakeup: Wakeup, method: str) -> None:
    """One call undoes several calls of `set`."""
    assert not readable(wakeup.fd)
    for _ in range(3):
        wakeup.set()
    assert readable(wakeup.fd)
    getattr(wakeup, method)()
    assert not readable(wakeup.fd)


def test_clearing_an_unset_wakeup_does_not_swallow_the_next_set(wakeup: Wakeup) -> None:
    wakeup.clear()
    wakeup.set()
    assert readable(wakeup.fd)


def test_closed_wakeup_ignores_set(wakeup: Wakeup) -> None:
    wakeup.close()
    wakeup.set()
    assert wakeup.fd == -1
