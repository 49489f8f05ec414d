"""A load of several processes counts every call, has no result without all of them, and leaves none behind."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from pathlib import Path

import psutil
import pytest

from tests.integration.bench_callers import CALL_S, crash, die, recording, time_out
from tests.polling import until
from zcluster.bench import processes
from zcluster.bench.loops import Load, OnProgress, Progress, Result
from zcluster.errors import Error

ENDLESS = Load(callers=3, duration_s=3600, warmup_s=0)


def run(directory: Path, load: Load, fault: Callable[[], None], on_progress: OnProgress | None = None) -> Result:
    return processes.run_processes(
        "call", load, processes.Caller(partial(recording, directory, fault)), {}, on_progress
    )


def recorded_calls(directory: Path) -> str:
    return "".join(path.read_text() for path in directory.iterdir())


def has_ended(pid: int) -> bool:
    try:
        return psutil.Process(pid).status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def wait_for_exits(directory: Path) -> None:
    pids = [int(path.name) for path in directory.iterdir()]
    assert len(pids) == ENDLESS.callers
    until(lambda: all(map(has_ended, pids)))


def test_result_has_the_calls_of_all_processes(tmp_path: Path) -> None:
    result = run(tmp_path, Load(callers=3, duration_s=1.5, warmup_s=0), time_out)

    calls = recorded_calls(tmp_path)
    assert (result.operations, result.errors_by_type) == (calls.count("."), {"Timeout": calls.count("f")})
    assert sum(each.count for each in result.slices) == result.operations
    assert result.latency.p50 >= CALL_S * 1e6
    assert result.seconds >= 1.5
    wait_for_exits(tmp_path)


def test_processes_share_a_number_of_requests(tmp_path: Path) -> None:
    result = run(tmp_path, Load(callers=3, requests=100, warmup_s=0), time_out)

    calls = recorded_calls(tmp_path)
    assert calls.count(".") + calls.count("f") == result.operations + result.errors == 100
    wait_for_exits(tmp_path)


@pytest.mark.parametrize(("fault", "reason"), [(die, "died"), (crash, "ValueError: a bug")])
def test_a_lost_caller_ends_the_run(tmp_path: Path, fault: Callable[[], None], reason: str) -> None:
    with pytest.raises(Error, match=reason):
        run(tmp_path, ENDLESS, fault)
    wait_for_exits(tmp_path)


def test_interruption_ends_even_a_stopped_caller(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def interrupt(progress: Progress) -> None:
        psutil.Process(int(next(tmp_path.iterdir()).name)).suspend()
        raise KeyboardInterrupt

    monkeypatch.setattr(processes, "DRAIN_S", 0.1)
    with pytest.raises(KeyboardInterrupt):
        run(tmp_path, ENDLESS, time_out, interrupt)
    wait_for_exits(tmp_path)
