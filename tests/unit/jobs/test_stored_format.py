"""Stored jobs stay readable. `format-1.json` has the keys of a real queue; do not edit it."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from zcluster.coordination.steps import run
from zcluster.errors import FormatTooNew, StorageError
from zcluster.jobs import calls, overview, records
from zcluster.jobs.calls import Handle

SAMPLE = {
    key: bytes.fromhex(value)
    for key, value in json.loads(Path(__file__).with_name("format-1.json").read_text()).items()
}


class SampleStore:
    def get(self, key: str, timeout: float) -> bytes | None:
        return SAMPLE.get(key)

    def list(self, prefix: str, after: str | None, limit: int | None, timeout: float) -> dict[str, bytes]:
        return dict([item for item in SAMPLE.items() if item[0].startswith(prefix) and item[0] > (after or "")][:limit])


def info(job_id: str):
    return run(SampleStore(), calls.info(Handle("default", job_id, "")))


def test_the_jobs_of_format_1_open() -> None:
    done, failed, waiting, sleeping = map(info, ("done", "failed", "waiting", "sleeping"))
    assert (done.state, done.function, done.args, done.kwargs, done.result) == ("done", "shop:add", [1], {"b": 2}, 3)
    assert (done.key, done.priority, done.metadata, done.attempt) == ("k", 2, {"user": 7}, 1)
    assert (failed.state, failed.error, failed.traceback[:9]) == ("failed", "ValueError: no", "Traceback")
    assert (waiting.state, waiting.due_at) == ("waiting", 1_900_000_000)
    assert (sleeping.state, sleeping.steps, sleeping.progress) == ("waiting", ["first", "child"], 0.5)


def test_the_queue_of_format_1_opens() -> None:
    (queue,) = run(SampleStore(), overview.queues(""))
    assert queue.counts == {"waiting": 2, "running": 0, "done": 2, "failed": 1, "cancelled": 0}
    assert (queue.totals["done"], queue.runners[0].modules) == (2, ["shop"])
    assert (queue.schedules[0].schedule, queue.schedules[0].timezone) == ("30 2 * * *", "Europe/Berlin")


def test_a_workflow_of_format_1_can_be_resumed() -> None:
    keys = records.QueueKeys("default")
    record = records.JOB.read("", SAMPLE[keys.jobs + "sleeping"])
    data = keys.data("sleeping", record)
    assert record.wait == records.Wait("nap", until=record.due)
    assert records.STEP.read("", SAMPLE[data.steps + "first"]).value == records.encode("stored")
    assert SAMPLE[data.messages + "approval"] == records.encode("yes")
    assert keys.signal(data.ref, records.sent_signal("approval")) in SAMPLE


def test_a_newer_format_and_a_foreign_value_are_told_apart() -> None:
    with pytest.raises(FormatTooNew, match="upgrade"):
        records.JOB.read("key", records.encode([records.FORMAT + 1, *range(40)]))
    for value in (b"", b"text", records.encode([records.FORMAT])):
        with pytest.raises(StorageError, match="does not hold a record"):
            records.JOB.read("key", value)
