"""Restarts begin immediately, then back off, and never stop. A node with a failed disk is restarted slowly."""

from __future__ import annotations

import doctest

import pytest

from zcluster.admin import report
from zcluster.supervisor import restart


@pytest.mark.parametrize(("kind", "cap_ms"), [("worker", 1000), ("router", 1000), ("replica", 3000)])
def test_restart_delay(kind: str, cap_ms: int) -> None:
    delays = [restart.delay_ms(kind, n) for n in range(100)]
    assert delays[0] == 0
    assert delays == sorted(delays)
    assert delays[-1] == cap_ms


def test_failed_disk_gives_up() -> None:
    assert restart.gives_up("replica", 74, None)
    assert restart.gives_up("replica", 78, "refused")
    assert restart.gives_up("replica", None, "adopted, but it left a reason")
    assert not restart.gives_up("replica", None, None)
    assert not restart.gives_up("replica", 0, None)
    assert not restart.gives_up("replica", -9, "an old reason")
    assert not restart.gives_up("worker", 74, None)


@pytest.mark.parametrize(
    ("code", "left", "full"),
    [
        (73, None, True),
        (74, "", True),
        (74, "DiskFull: x: could not write: No space left on device", True),
        (74, "StorageError: x: could not sync: Input/output error", False),
        (74, None, False),
        (78, "", False),
        (None, "", True),
        (None, None, False),
        (-9, "", False),
    ],
)
def test_full_disk_is_not_failed(code: int | None, left: str | None, full: bool) -> None:
    assert restart.is_disk_full("replica", code, left) == full


@pytest.mark.parametrize("module", [report, restart])
def test_examples_in_docstrings(module: object) -> None:
    assert doctest.testmod(module).failed == 0  # type: ignore[arg-type]
