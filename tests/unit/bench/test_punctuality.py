"""An open loop sends on time although timers fire late, polls only briefly, and warns of a delay that remains."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.unit.bench.clock import Clock
from tests.unit.bench.results import result
from zcluster.bench.caveats import caveats_of
from zcluster.bench.loops import _EARLY_NS, Load, Result, run_load
from zcluster.bench.recorder import Summary
from zcluster.bench.report import table

TURN_S = 10e-6
READ_S = 200e-6


def with_late_timers(clock: Clock, monkeypatch: pytest.MonkeyPatch, rate: int, late_s: float) -> Result:
    def select(timeout: float | None) -> list[object]:
        if timeout:
            clock.sleep(timeout + late_s)
        else:
            clock.compute(TURN_S)
        return []

    async def read() -> None:
        clock.sleep(READ_S)

    monkeypatch.setattr("zcluster.bench.loops._EARLY_NS", _EARLY_NS)
    monkeypatch.setattr(clock, "_select", select)
    return run_load("tasks", Load(rate=rate, duration_s=100 / rate, warmup_s=0), read, {"rate": rate})


def warns(found: Result, directory: Path) -> bool:
    return "generator's own delay" in "".join(caveats_of(found, directory, []))


def test_late_timers_do_not_delay_a_request(clock: Clock, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    found = with_late_timers(clock, monkeypatch, rate=230, late_s=250e-6)
    assert READ_S <= found.latency.p50 / 1e6 <= READ_S + 2 * TURN_S, "neither early nor late"
    assert found.operations == 100 and not warns(found, tmp_path)
    assert "response counts from when a request was due, service from when it was sent" in table(found)


@pytest.mark.parametrize(("rate", "share"), [(10, 0.006), (230, 0.11), (1000, 0.14)])
def test_polling_is_bounded(clock: Clock, monkeypatch: pytest.MonkeyPatch, rate: int, share: float) -> None:
    assert with_late_timers(clock, monkeypatch, rate, late_s=0).generator_cpu < share


def test_delay_that_remains_gets_a_warning(clock: Clock, monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    assert warns(with_late_timers(clock, monkeypatch, rate=230, late_s=900e-6), tmp_path)


@pytest.mark.parametrize(("p99", "held_at", "is_warned"), [(130, 0, False), (140, 0, True), (140, 16, False)])
def test_only_the_generators_own_delay_counts(tmp_path: Path, p99: int, held_at: int, is_warned: bool) -> None:
    found = result(mode="open", latency=Summary(p50=50, p99=p99), service=Summary(p50=50, p99=100), held_at=held_at)
    assert warns(found, tmp_path) == is_warned
