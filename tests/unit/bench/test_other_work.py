"""Only the processor time of other programs counts as other work."""

from __future__ import annotations

import os
import time

import pytest

from zcluster.bench.other_work import Usage, read_processes, seconds_of_others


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
    assert seconds_of_others(processes, own_pids={10, 11, 99}) == 1 + 64


@pytest.mark.medium
def test_readings_follow_the_processor_time() -> None:
    before = read_processes()[os.getpid()]
    end_s = time.process_time() + 0.1
    while time.process_time() < end_s:
        pass
    assert read_processes()[os.getpid()].processor_s - before.processor_s > 0.05
    assert before.parent == os.getppid()
