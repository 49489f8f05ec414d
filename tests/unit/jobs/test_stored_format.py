"""Stored jobs stay readable. The JSON files have keys of real queues; do not edit them."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.generated.workflows.simulation import Life
from tests.unit.jobs import flows
from tests.unit.jobs.world import KEYS, World, function
from zcluster.client.steps import run
from zcluster.errors import FormatTooNew, StorageError
from zcluster.jobs.calls import controls, declarations, overview, single_job
from zcluster.jobs.calls.single_job import Handle
from zcluster.jobs.model import records


def load(name: str) -> dict[str, bytes]:
    return {key: bytes.fromhex(value) for key, value in json.loads(Path(__file__).with_name(name).read_text()).items()}


SAMPLE = load("format-1.json")
CONTROLS = load("format-1-controls.json")
"""With the fields that were appended for pauses, stored schedules and the like."""


class SampleStore:
    def __init__(self, sample: dict[str, bytes] = SAMPLE) -> None:
        self._sample = sample

    def get(self, key: str, timeout: float) -> bytes | None:
        return self._sample.get(key)

    def list(self, prefix: str, after: str | None, limit: int | None, timeout: float) -> dict[str, bytes]:
        pairs = [item for item in self._sample.items() if item[0].startswith(prefix) and item[0] > (after or "")]
        return dict(pairs[:limit])


def info(job_id: str):
    return run(SampleStore(), single_job.info(Handle("default", job_id, "")))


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


def test_the_waiting_jobs_of_format_1_finish_even_in_a_full_store() -> None:
    world = World({"shop:add": function(keep_failed=10**18), "shop:flow": function()})
    for job_id in ("waiting", "sleeping"):
        world.change(KEYS.jobs + job_id, SAMPLE[records.QueueKeys("default").jobs + job_id])
    world.add_runner()
    world.is_full = True
    world.settle(100_000_000)
    for job_id in world.running:
        world.finish(job_id)
    assert [(record.state, record.attempt) for record in world.jobs.values()] == [("done", 1)] * 2


def test_the_controls_of_format_1_open() -> None:
    store, keys = SampleStore(CONTROLS), records.QueueKeys("default")
    failed = run(store, single_job.info(Handle("default", "failed", "")))
    assert (failed.args, [one.error for one in failed.attempts]) == ([], ["ValueError: no"] * 2)
    assert records.JOB.read("", CONTROLS[keys.jobs + "failed"]).keep_failed == 10**18
    waiting = records.JOB.read("", CONTROLS[keys.jobs + "n"])
    assert (waiting.unique, waiting.expires) == ("one", 10**18)
    assert CONTROLS[keys.uniques + "one"] == records.reference("n", waiting.created).encode()
    (schedule,) = run(store, controls.schedules(None))
    assert (schedule.name, schedule.args, schedule.kwargs, schedule.timezone) == ("sum", [1], {"b": 2}, "Asia/Tokyo")
    assert records.PAUSE.read("", CONTROLS[keys.paused]).since > 0
    figures = records.SUMMARY.read("", CONTROLS[keys.summary]).figures["shop:fail"]
    assert (figures.ended, figures.retried, sum(figures.run_counts)) == ({"failed": 1}, 1, 2)


def test_the_declarations_of_format_1_open() -> None:
    sample = load("format-1-declarations.json")
    store, keys = SampleStore(sample), records.QueueKeys("default")
    spec = run(store, declarations.find_spec("shop:send", run(store, declarations.load("shop:send")), []))
    assert (spec.queue, spec.priority, spec.hide_arguments, spec.keep) == ("mail", 7, True, 60 * 10**9)
    assert run(store, declarations.placed_by_others("north", ["south_app"])) == {"shop:bill"}
    assert not run(store, declarations.placed_by_others("mail", ["south_app"]))
    early = records.JOB.read("", sample[keys.jobs + "early"])
    assert (early.adoptable, early.lacks_priority, early.due_set) == (True, True, early.created)
    assert run(store, single_job.info(Handle("default", "early", ""))).args == []
    assert records.STORED_SCHEDULE.read("", sample[keys.stored_schedules + "yearly"]).adoptable
    assert not records.JOB.read("", SAMPLE[keys.jobs + "waiting"]).adoptable, "its queue may have been chosen"


@pytest.mark.parametrize(
    ("moment", "result", "effects"), [("waiting", ["late", "early"], []), ("undoing", "cancelled: ", ["refund 2"])]
)
def test_a_restarted_workflow_with_a_compensation_goes_on(moment: str, result: object, effects: list[str]) -> None:
    life = Life()
    life.seconds = 10
    for key, value in json.loads(Path(__file__).with_name("format-1-compensations.json").read_text())[moment].items():
        life.client.kv.put(key, bytes.fromhex(value))
    flows.effects.clear()
    life.send("a", "late")
    assert (life.finish(flows.stored), flows.effects) == (result, effects)


def test_a_newer_format_and_a_foreign_value_are_told_apart() -> None:
    with pytest.raises(FormatTooNew, match="upgrade"):
        records.JOB.read("key", records.encode([records.FORMAT + 1, *range(40)]))
    for value in (b"", b"text", records.encode([records.FORMAT])):
        with pytest.raises(StorageError, match="does not hold a record"):
            records.JOB.read("key", value)


def test_a_declined_job_of_format_1_opens() -> None:
    sample = load("format-1-routing.json")
    record = records.JOB.read("", sample[KEYS.jobs + "j"])
    assert (record.state, record.routing) == ("waiting", records.Routing(declined_by=("r00",)))
    assert records.RUNNER.read("", sample[KEYS.runners + "r01"]).version == "new"
