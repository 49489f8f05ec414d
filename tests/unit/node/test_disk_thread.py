"""A disk thread runs its jobs in order, and the loop's thread gets each outcome after the job has ended."""

from __future__ import annotations

from queue import SimpleQueue

import pytest

from zcluster.errors import StorageError
from zcluster.node.disk_thread import DiskThread


def fail(error):
    raise error


def test_results_and_failures_are_delivered_in_order():
    thread, failure, outcomes = DiskThread("test", lambda: None), StorageError("full"), []
    for job in (lambda: 1, lambda: fail(failure), lambda: 3, lambda: fail(KeyError("bug"))):
        thread.submit(job, outcomes.append)
    thread.close()
    assert outcomes == []
    with pytest.raises(KeyError, match="bug"):
        thread.deliver()
    assert outcomes == [1, failure, 3]


def test_loop_is_woken_when_the_outcome_is_there():
    outcomes, at_wake_up = [], SimpleQueue()

    def wake():
        thread.deliver()
        at_wake_up.put(list(outcomes))

    thread = DiskThread("test", wake)
    thread.submit(lambda: 1, outcomes.append)
    assert at_wake_up.get(timeout=60) == [1]
    thread.close()


def test_job_is_done_although_the_system_refuses_the_thread(monkeypatch):
    thread, outcomes = DiskThread("test", lambda: None), []
    with monkeypatch.context() as limited:
        limited.setattr("threading.Thread.start", lambda self: fail(RuntimeError()))
        thread.submit(lambda: 1, outcomes.append)
    thread.submit(lambda: 2, outcomes.append)
    thread.close()
    thread.deliver()
    assert outcomes == [1, 2]
