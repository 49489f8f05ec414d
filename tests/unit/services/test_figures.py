"""A service's calls are counted once each, by method, with their recent times."""

from __future__ import annotations

from zcluster.base.types import SECOND
from zcluster.services.backend import Meter
from zcluster.services.figures import TRACEBACK_CHARACTERS_MAX, TRACEBACKS_MAX, UNKNOWN_METHOD, WINDOW_S, History, Tally


def test_recent_times_forget_old_calls_and_outlast_an_idle_time() -> None:
    history, tally = History(), Tally()
    tally.add_call(1 * SECOND, 8 * SECOND, 10 * SECOND)
    first = history.observe([{"embed": tally.read()}], now=0)
    assert (first["embed"].recent.wait_sum_ns, first["embed"].recent.run_sum_ns) == (7 * SECOND, 2 * SECOND)
    assert history.observe([{"embed": tally.read()}], now=2 * WINDOW_S) == first

    tally.add_call(1, 2, 5)
    later = history.observe([{"embed": tally.read()}], now=3 * WINDOW_S)["embed"]
    assert (later.counts.calls, later.recent.calls, later.recent.latency_sum_ns) == (2, 1, 4)
    assert history.service.recent == later.recent


def test_the_counts_and_the_error_of_an_ended_replica_stay() -> None:
    history, ended, living = History(), Tally(), Tally()
    for tally in (ended, living):
        tally.add_call(1, 2, 3)
    ended.add_error("KeyError()")
    history.add_final({"embed": ended.read()})
    figures = history.observe([{"embed": living.read()}], now=0)["embed"]
    assert (figures.counts.calls, figures.counts.errors, figures.last_error) == (2, 1, ended.read().last_error)


def test_stored_tracebacks_are_bounded() -> None:
    tally = Tally()
    tally.add_error("KeyError()", "x" * 100_000)
    figures = History().observe([{f"method{number}": tally.read() for number in range(50)}], now=0)
    lengths = [len(method.last_error.traceback) for method in figures.values() if method.last_error]
    assert len(lengths) == 50
    assert 0 < sum(lengths) < (TRACEBACKS_MAX + 1) * TRACEBACK_CHARACTERS_MAX


def test_a_call_that_is_handed_back_does_not_count_and_unknown_names_count_together() -> None:
    meter = Meter(["embed"])
    for _ in range(3):
        meter.arrived(1)
    meter.handed_back()
    for name in ("embde", "emebd"):
        meter.answered(name, 1, 0, None)
    reading = meter.read(pid=1)
    assert reading.load == 0
    assert {name: method.counts.calls for name, method in reading.methods.items()} == {UNKNOWN_METHOD: 2}
