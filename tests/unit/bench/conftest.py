"""All tests of this directory run on the virtual clock."""

from __future__ import annotations

import pytest

from tests.unit.bench.clock import Clock


@pytest.fixture(autouse=True)
def clock(monkeypatch: pytest.MonkeyPatch) -> Clock:
    return Clock().install(monkeypatch)
