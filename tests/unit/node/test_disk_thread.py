"""A disk thread runs its jobs in order, and the loop's thread gets each outcome after the job has ended."""

from __future__ import annotations

from queue import SimpleQueue

import pytest

from tests.unit.held_disk import HeldDisk
from zcluster.errors import StorageError
from zcluster.node.disk_thread import DiskThread, RepeatedJob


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


def test_requests_during_a_run_share_one_more_run_and_are_answered_only_by_that():
    disk, runs, seen = HeldDisk(), iter(range(1, 9)), []
    job = RepeatedJob(disk, lambda: runs.__next__, seen.append)
    for name in "abc":
        job.request(lambda name=name: seen.append(name))
    assert len(disk.jobs) == 1
    disk.deliver()
    assert (seen, job.is_running) == ([1, "a", 2, "b", "c"], False)


def test_action_follows_the_jobs_before_it_and_a_started_job_wakes_nobody():
    wake_ups, seen = [], []
    thread = DiskThread("test", lambda: wake_ups.append(True))
    thread.after_jobs(lambda: seen.append("at once"))
    thread.submit(lambda: 1, seen.append)
    thread.after_jobs(lambda: seen.append("after 1"))
    thread.start(lambda: seen.append("started"))
    thread.submit(lambda: 2, seen.append)
    thread.close()
    thread.deliver()
    assert (seen, len(wake_ups)) == (["started", "at once", 1, "after 1", 2], 3)
