"""A held lock has a guard thread until it is released. Tests may leave locks held; their guards must not stay."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from zcluster.coordination import holdings


@pytest.fixture(autouse=True)
def forget_held_locks() -> Iterator[None]:
    yield
    for client in list(holdings._registry.values()):
        for holding in client.all():
            client.remove(holding)
