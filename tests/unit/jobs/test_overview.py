"""The status, the tables of functions and the metrics are computed from the stored keys of a queue."""

from __future__ import annotations

import time
from typing import Any

import msgspec
from msgspec.structs import replace

from tests.unit.cli.conftest import a_status
from zcluster.admin.status import overview
from zcluster.admin.status.judge import explain_deployments
from zcluster.admin.status.records import Status
from zcluster.base.histogram import TASKS_MS, Histogram
from zcluster.base.problems import text
from zcluster.base.types import SECOND
from zcluster.cli.observe.top import job_table
from zcluster.jobs.calls import overview as reading
from zcluster.jobs.model import records
from zcluster.jobs.model.records import FORMAT, JobRecord, QueueKeys, RunnerRecord, ScheduleRecord, SummaryRecord
from zcluster.metrics import collect

KEYS = QueueKeys("mail")
FUNCTIONS = {"shop:send": ("mail", 0), "shop:unused": ("mail", 0), "shop:elsewhere": ("other", 0)}
RUNNER = RunnerRecord(FORMAT, 1, 1, "host", ("shop",), FUNCTIONS, present=False, level=records.LEVEL)


class Store:
    """The reads of a store that has one job runner and the given records."""

    def __init__(self, stored: dict[str, msgspec.Struct]) -> None:
        self._values = {key: records.encode(one) for key, one in ({KEYS.runners + "r": RUNNER} | stored).items()}

    def get(self, key: str, timeout: float) -> bytes | None:
        return self._values.get(key)

    def list(self, prefix: str, after: str | None, limit: int | None, timeout: float) -> dict[str, bytes]:
        keys = sorted(key for key in self._values if key.startswith(prefix) and key > (after or ""))
        return {key: self._values[key] for key in keys[:limit]}


def status_of(stored: dict[str, msgspec.Struct]) -> Status:
    store, steps, answer = Store(stored), reading.queues(""), None
    while True:
        try:
            step: Any = steps.send(answer)
        except StopIteration as end:
            return a_status(job_queues=end.value)
        answer = step(store, 1.0)


def advice(stored: dict[str, msgspec.Struct]) -> list[str]:
    problems, fixes = explain_deployments(status_of(stored))
    return [*map(text, problems), *map(text, fixes)]


def ago(seconds: int) -> int:
    return time.time_ns() - seconds * SECOND


def job(age_s: int = 0, **fields: Any) -> JobRecord:
    return JobRecord(FORMAT, "shop:send", ago(age_s), ago(age_s), b"", 0, **fields)


def test_schedule_is_a_problem_only_while_an_unfinished_job_delays_a_run() -> None:
    key, running = KEYS.schedules + "shop:send", job(state="running", runner="r")
    overdue = ScheduleRecord(FORMAT, "every 1 s", "UTC", ago(60), "tick")
    assert advice({key: overdue, KEYS.jobs + "tick": running}) == [
        "the schedule shop:send is held up, because its job tick has not ended",
        "zcluster jobs show tick",
    ]
    assert advice({key: replace(overdue, next=ago(-600)), KEYS.jobs + "tick": running}) == []
    assert advice({key: overdue, KEYS.jobs + "tick": job(state="done", ended=1)}) == []
    named = records.StoredSchedule(FORMAT, "shop:send", b"", "", "UTC", SECOND, ago(60), "tick")
    assert "the schedule ada is held" in advice({KEYS.stored_schedules + "ada": named, KEYS.jobs + "tick": running})[0]


def test_pause_is_a_problem() -> None:
    paused: dict[str, msgspec.Struct] = {KEYS.paused: records.PauseRecord(FORMAT, 1), KEYS.jobs + "a": job()}
    assert advice(paused) == ["queue mail is paused; waiting jobs: 1", "zcluster jobs resume mail"]
    assert "is paused" in reading.waiting_for("mail", job(), {"r": RUNNER}, is_paused=True)


def test_jobs_that_cannot_start_are_a_problem_while_any_wait() -> None:
    summary = SummaryRecord(FORMAT, {}, 0, 0, [], {}, unstartable={"shop:send": "it could not be started: \x1b[2J"})
    said = advice({KEYS.summary: summary, KEYS.jobs + "a": job()})[0]
    assert said.startswith("the jobs of shop:send in queue mail cannot start") and "\x1b" not in said
    assert advice({KEYS.summary: summary}) == []


def test_history_that_gave_way_is_reported_for_an_hour() -> None:
    assert "deleted early" in advice({KEYS.gave_way: records.GaveWayRecord(FORMAT, ago(60))})[0]
    assert advice({KEYS.gave_way: records.GaveWayRecord(FORMAT, ago(7200))}) == []


def test_metrics_and_tables_agree_on_each_function() -> None:
    runs = Histogram(TASKS_MS)
    runs.add(2 * SECOND, times=8)
    figures = records.FunctionFigures({"failed": 8}, 3, runs.counts, runs.sum, runs.counts, runs.sum // 2)
    stored: dict[str, msgspec.Struct] = {KEYS.jobs + str(n): job(state="failed", ended=1) for n in range(8)}
    stored[KEYS.summary] = SummaryRecord(FORMAT, {}, 0, 0, [], {"failed": 8}, {"shop:send": figures})
    stored[KEYS.jobs + "starved"], stored[KEYS.jobs + "urgent"] = job(7200), job(priority=9)
    stored[KEYS.jobs + "delayed"] = job(90_000, due=ago(-600))
    status = status_of(stored)

    table = job_table(overview.job_functions(status.job_queues))
    assert [line.split() for line in table[1:]] == [["shop:send", "3", "0", "0", "8", "2.0s", "1.0s", "2h"]]
    samples = {
        (
            sample.name,
            *(value for label, value in sample.labels.items() if label not in ("cluster", "queue")),
        ): sample.value
        for family in collect.families("blue", collect._of_jobs(status))
        for sample in family.samples
    }
    assert samples["zcluster_job_function_jobs", "shop:send", "failed"] == 8
    assert samples["zcluster_job_function_ended_total", "shop:send", "failed"] == 8
    assert samples["zcluster_job_function_ended_total", "shop:unused", "failed"] == 0
    assert not any("shop:elsewhere" in key for key in samples)
    assert [samples["zcluster_job_run_seconds_bucket", "shop:send", bound] for bound in ("1", "5")] == [0, 8]
    assert samples["zcluster_job_wait_seconds_sum", "shop:send"] == 8
    assert 7200 <= samples["zcluster_jobs_oldest_due_seconds",] < 90_000
