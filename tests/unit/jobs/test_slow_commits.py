"""A job runner claims short jobs for the time of a slow commit, and long ones as ever."""

from types import SimpleNamespace

import pytest

from zcluster.base.types import MS
from zcluster.jobs.model.transitions import NotStarted
from zcluster.jobs.runner.workload import SHARED, SLOT, LocalRun, Workload


@pytest.mark.parametrize(
    ("commit_ms", "job_ms", "claims", "wait_ms"),
    [(0, 1, 8, 0), (5, 1, 8, 0), (40, 1, 40, 32), (3_000, 1, 80, 72), (40, 9, 1, 32)],
)
def test_claims_for_one_worker(commit_ms, job_ms, claims, wait_ms):
    workload = Workload("runner", {"send": SimpleNamespace(overlap=1, start_interval=0, rerun=True)}, {})
    room = workload.room(1)[SHARED]
    workload.runs["first"] = LocalRun("send", SLOT, 0, None)
    workload.finish("first", NotStarted(), job_ms * MS)
    assert workload.adapt_to_commit(commit_ms * MS) == wait_ms * MS
    assert room // workload.weight("send") == claims
