"""The dashboard's probing client supplies the data of the charts. A fake store gives it scripted answers."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from zcluster.cli.dashboard import pulse
from zcluster.cli.dashboard.pulse import KEY, Pulse
from zcluster.errors import Timeout


class Store:
    """Each call takes the next revision, None: no answer; the last one ends the pulse."""

    def __init__(self, asked: Pulse, revisions: list[int | None]) -> None:
        self.pulse = asked
        self.revisions = revisions
        self.calls: list[str] = []
        self.closed = 0

    def _answer(self, call: str) -> int:
        self.calls.append(call)
        found = self.revisions.pop(0)
        if not self.revisions:
            self.pulse.close()
        if found is None:
            raise Timeout("no answer")
        return found

    def revision(self, *, timeout: float) -> int:
        return self._answer("revision")

    def put(self, key: str, value: bytes, *, timeout: float) -> int:
        return self._answer(f"put {key}")

    def delete(self, key: str, *, timeout: float) -> None:
        self.calls.append(f"delete {key}")

    def close(self) -> None:
        self.closed += 1


def run(monkeypatch: pytest.MonkeyPatch, revisions: list[int | None], *, writing: bool = False) -> tuple[Pulse, Store]:
    """Until the store has no more answers; a sample a call."""
    asking = Pulse(Path("/nowhere"))
    asking.writing = writing
    store = Store(asking, revisions)
    client: Any = SimpleNamespace(kv=store, close=store.close)
    monkeypatch.setattr(pulse, "connect", lambda directory: client)
    monkeypatch.setattr(pulse, "WINDOW_S", 0.0)
    monkeypatch.setattr(pulse, "READ_EVERY_S", 0.001)
    monkeypatch.setattr(pulse, "WRITE_EVERY_S", 0.001)
    asking.run()
    return asking, store


def test_write_rate_from_revisions(monkeypatch: pytest.MonkeyPatch) -> None:
    asking, store = run(monkeypatch, [5, 5, 9])
    first, idle, busy = [sample["writes_per_s"] for sample in asking.samples()]
    assert (first, idle) == (None, 0)  # nobody knows since when there have been the first five
    assert busy > 0
    assert all(sample["ms"] <= sample["ms_max"] for sample in asking.samples())
    assert set(store.calls) == {"revision"}


def test_pulse_reconnects(monkeypatch: pytest.MonkeyPatch) -> None:
    asking, store = run(monkeypatch, [5, None, 2, 2])
    assert [sample["ms"] is None for sample in asking.samples()] == [False, True, False, False]
    assert asking.samples()[2]["writes_per_s"] is None  # it may be another store
    assert store.closed == 2


def test_its_key_is_gone_afterwards(monkeypatch: pytest.MonkeyPatch) -> None:
    _, store = run(monkeypatch, [1, 2], writing=True)
    assert store.calls == [f"put {KEY}", f"put {KEY}", f"delete {KEY}"]
