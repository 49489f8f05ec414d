"""A wakeup stays readable until it is cleared, and an event loop spins before it sleeps only after short waits."""

from __future__ import annotations

import os
from typing import cast

import pytest

from zcluster.platform import Poller, Wakeup
from zcluster.transport.waiting import SOON_NS, AdaptiveSpin

READY = [(3, 1)]
WAIT_NS = 1_000


class Epoll:
    """Answers as told, and notes the time-outs (seconds) it was asked with. A sleep of `sleep_ns` is pretended."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.spinning: list[tuple[int, int]] = []
        self.asked: list[float] = []
        self.sleep_ns = 0
        self._now = 0
        monkeypatch.setattr("zcluster.transport.waiting.monotonic_ns", self.now)

    def now(self) -> int:
        self._now += 1
        return self._now

    def poll(self, timeout_s: float) -> list[tuple[int, int]]:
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


def test_wakeup_is_cleared_once() -> None:
    wakeup = Wakeup()
    for _ in range(3):
        wakeup.set()
    wakeup.wait()
    wakeup.clear()
    wakeup.close()
    wakeup.set()  # after the end: nobody to wake, no error
