"""Only the processor time of other programs counts as other work."""

from __future__ import annotations

import os
import time
from types import SimpleNamespace

import pytest

from zcluster.bench.other_work import OtherWork, Usage, read_processes, seconds_of_others
from zcluster.host.platform import allowed_processors


def test_descendants_and_kernel_threads_are_not_other_work() -> None:
    processes = {
        1: Usage("init", parent=0, processor_s=1),
        2: Usage("kthreadd", parent=0, processor_s=2),
        3: Usage("jbd2", parent=2, processor_s=4),
        10: Usage("supervisor", parent=1, processor_s=8),
        11: Usage("worker", parent=10, processor_s=16),
        12: Usage("runner", parent=11, processor_s=32),
        20: Usage("compiler", parent=1, processor_s=64),
    }
    assert seconds_of_others({}, processes, own_pids={10, 11, 99}) == 1 + 64


def test_time_from_before_the_measurement_is_not_other_work() -> None:
    init = Usage("init", parent=0, processor_s=0, is_init=True)
    before = {
        1: init,
        10: Usage("supervisor", parent=1, processor_s=100),
        11: Usage("runner", parent=10, processor_s=200),
        20: Usage("make", parent=1, processor_s=5),
        21: Usage("compiler", parent=20, processor_s=400),
        30: Usage("ended", parent=1, processor_s=800),
    }
    after = {
        1: init._replace(processor_s=1),
        11: Usage("runner", parent=1, processor_s=200),
        20: Usage("make", parent=1, processor_s=5 + 400 + 2),
    }
    assert seconds_of_others(before, after, own_pids={10}) == 1 + 2


def test_orphans_and_other_processors_are_not_other_work(monkeypatch: pytest.MonkeyPatch) -> None:
    def process(pid: int) -> SimpleNamespace:
        times = SimpleNamespace(user=pid, system=0, children_user=100 * (pid == 1), children_system=0)
        return SimpleNamespace(pid=pid, info={"name": "any", "ppid": 0, "cpu_times": times})

    processors = {0: {0, 1}, 1: {0, 1}, 20: {2, 3}, 40: {0, 1, 2, 3}}
    monkeypatch.setattr("psutil.process_iter", lambda _: map(process, (1, 20, 40)))
    monkeypatch.setattr("zcluster.bench.other_work.affinity", lambda pid=0: processors[pid])
    assert seconds_of_others({}, read_processes(), own_pids=()) == 1 + 40 / 2


def test_others_never_use_more_than_all_cores(monkeypatch: pytest.MonkeyPatch) -> None:
    readings = iter([{}, {-5: Usage("missed before", parent=0, processor_s=1e9)}])
    monkeypatch.setattr("zcluster.bench.other_work.read_processes", readings.__next__)
    monkeypatch.setattr("zcluster.bench.other_work.SECONDS_MIN", 0)
    assert OtherWork().cores() == allowed_processors()


@pytest.mark.medium
def test_readings_follow_the_processor_time() -> None:
    before = read_processes()[os.getpid()]
    end_s = time.process_time() + 0.1
    while time.process_time() < end_s:
        pass
    assert read_processes()[os.getpid()].processor_s - before.processor_s > 0.05
    assert before.parent == os.getppid()
