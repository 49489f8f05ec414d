"""The children, retries and messages of workflows, on one cluster with a job runner in this process."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z_json
from tests.e2e.jobs import flows
from tests.polling import until
from zcluster.jobs.model import records
from zcluster.jobs.runner.job_runner import JobRunner

WAIT_S = 60
DESCRIBE = "tests.e2e.jobs.flows:describe"
GATED = "tests.e2e.jobs.flows:gated"


@pytest.fixture(scope="module")
def cluster() -> Iterator[zcluster.LocalCluster]:
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        yield cluster


@pytest.fixture(scope="module")
def client(cluster: zcluster.LocalCluster) -> Iterator[zcluster.Client]:
    with cluster.connect() as client:
        yield client


@pytest.fixture(scope="module", autouse=True)
def runner(client: zcluster.Client) -> Iterator[JobRunner]:
    with client.jobs.run(flows, queues=["other"]) as runner:
        yield runner


def runs(client: zcluster.Client, *tags: str) -> list[int]:
    return [int(client.kv.get(f"runs/{tag}") or 0) for tag in tags]


def waits_for(job: zcluster.Job, text: str) -> None:
    until(lambda: text in job.info().waiting_for, WAIT_S)


# -- the options of a child -------------------------------------------------------------------------------------------
def test_a_named_child_has_its_functions_queue_and_its_parents_metadata(client: zcluster.Client) -> None:
    job = client.jobs.options(metadata={"trace": "t1"}).enqueue(flows.with_options, DESCRIBE, {})
    child_id, result = job.result(WAIT_S)
    assert result == ["mail", {"trace": "t1"}]
    assert client.jobs.get(child_id).info().priority == 3


def test_a_child_takes_options(client: zcluster.Client) -> None:
    options = {"id": "chosen", "queue": "other", "priority": 9, "key": "k", "delay": 0.05, "metadata": {}}
    job = client.jobs.options(metadata={"trace": "t1"}).enqueue(flows.with_options, DESCRIBE, options)
    assert job.result(WAIT_S) == ["chosen", ["other", {}]]
    child = client.jobs.get("chosen").info()
    assert (child.priority, child.key, child.parent) == (9, "k", job.id)
    assert child.started_at >= child.enqueued_at + 0.05


@pytest.mark.parametrize("option", ["id", "unique"])
def test_workflows_can_share_a_child(client: zcluster.Client, option: str) -> None:
    first = client.jobs.enqueue(flows.with_options, GATED, {option: "shared"})
    waits_for(first, "its child")
    second = client.jobs.enqueue(flows.with_options, GATED, {option: "shared"})
    impatient = client.jobs.enqueue(flows.with_options, GATED, {option: "shared"}, 0.35)
    assert impatient.wait(WAIT_S).error.startswith("Timeout")
    (child,) = client.jobs.list("waiting", function=flows.gated)
    child.send("gate", "open")
    assert first.result(WAIT_S) == second.result(WAIT_S) == [child.id, "open"]


def test_a_child_that_could_never_answer_is_refused(client: zcluster.Client) -> None:
    def error_of(child_options: dict, **own_options: str) -> str:
        return client.jobs.options(**own_options).enqueue(flows.with_options, GATED, child_options).wait(WAIT_S).error

    assert "its own child" in error_of({"id": "self"}, id="self")
    assert "which calls tests.e2e.jobs.flows:with_options" in error_of({"id": "self"})
    assert "has the workflow's key" in error_of({"key": "ada"}, key="ada")
    client.jobs.cancel_all(function=flows.gated, running=True)


def test_a_child_exists_exactly_if_its_transaction_succeeds(client: zcluster.Client) -> None:
    assert client.jobs.enqueue(flows.transactional, "stock").result(WAIT_S) == "stock"
    refused = client.jobs.enqueue(flows.transactional, "stock")
    assert refused.wait(WAIT_S).error.startswith("Conflict")
    assert [info for info in client.jobs.describe() if info.parent == refused.id] == []
    assert runs(client, "stock") == [1]


# -- retries ----------------------------------------------------------------------------------------------------------
def test_one_retry_runs_all_failed_children_again(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.chord, [["a", 1], ["b", 0], ["c", 1, True]])
    assert job.wait(WAIT_S).state == "failed"
    assert job.retry()
    assert job.result(WAIT_S) == ["a", "b", "c"]
    assert runs(client, "a", "b", "c") == [2, 1, 2]


def test_each_attempt_of_a_workflow_retries_a_child_once(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.stubborn, [["d", 3], ["e", 1]])
    assert job.wait(WAIT_S).state == "failed"
    assert runs(client, "d") == [2]
    assert job.retry()
    assert job.result(WAIT_S) == ["d", "e"]
    assert runs(client, "d", "e") == [4, 2]


def test_only_a_user_retries_a_descendant_that_has_aborted(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.grandparent, [["f", 1, True]])
    assert job.wait(WAIT_S).attempt == 2
    assert runs(client, "f") == [1]
    assert job.retry()
    assert job.result(WAIT_S) == ["f"]


def test_a_child_whose_failure_was_handled_is_not_retried(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.forgiving, "g")
    assert job.wait(WAIT_S).state == "failed"
    assert job.retry()
    assert job.result(WAIT_S) == ["left out", "g needed"]
    assert runs(client, "g optional") == [1]


def test_retry_all_takes_children_first(cluster, client: zcluster.Client, runner: JobRunner) -> None:
    assert runner.wait_idle(WAIT_S)
    client.jobs.cancel_all("failed")
    job = client.jobs.enqueue(flows.complaining, "h")
    assert "retry the child first" in job.wait(WAIT_S).traceback
    retried = z_json("-c", str(cluster.directory), "jobs", "retry", "--all")["retried"]
    assert retried[1:] == [job.id]
    assert job.result(WAIT_S) == "h"


# -- messages ---------------------------------------------------------------------------------------------------------
@pytest.mark.medium(guide="workflows.md")
def test_values_of_one_name_are_received_in_order(client: zcluster.Client, runner: JobRunner) -> None:
    job = client.jobs.options(delay=3600).enqueue(flows.collect, 5)
    assert [job.send("item", value) for value in (1, None, 3)] == [True] * 3
    assert job.info().unreceived == {"item": [1, None, 3]}
    assert runner.wait_idle(WAIT_S)
    runner.skip_delays()
    for value in (4, 5):
        assert runner.wait_idle(WAIT_S), "a workflow that has received all values stays asleep"
        assert job.send("item", value)
    job.send("end")
    assert job.result(WAIT_S) == [1, None, 3, 4, 5]
    assert job.info().steps == ["item", "item #2", "item #3", "item #4", "item #5", "end"]
    assert not job.send("item", 6)


def test_a_value_with_an_id_is_stored_once(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.collect, 3)
    for value in ("a", "a", "b", "a", "b", "c"):
        assert job.send("item", value, id=value)
    assert job.send("end", id="a")
    assert job.result(WAIT_S) == ["a", "b", "c"]
    assert job.send("item", "c", id="c")
    assert not job.send("item", "d", id="d")
    assert job.info().unreceived == {}


def test_concurrent_senders_lose_nothing(client: zcluster.Client) -> None:
    job = client.jobs.enqueue(flows.collect, 20)

    async def send_five(sender: int) -> None:
        handle = await client.aio.jobs.get(job.id)
        for number in range(5):
            assert await handle.send("item", [sender, number])

    async def send_all() -> None:
        await asyncio.gather(*map(send_five, range(4)))

    asyncio.run(send_all())
    job.send("end")
    by_sender = sorted(job.result(WAIT_S), key=lambda value: value[0])
    assert by_sender == [[sender, number] for sender in range(4) for number in range(5)]


def test_a_value_is_too_late_only_if_the_only_receive_has_timed_out(client, runner: JobRunner) -> None:
    once = client.jobs.enqueue(flows.collect, 1, 3600)
    twice = client.jobs.enqueue(flows.collect, 2, 3600)
    assert runner.wait_idle(WAIT_S)
    runner.skip_delays()
    assert runner.wait_idle(WAIT_S)
    assert not once.send("item", "late")
    assert twice.send("item", "in time")
    assert twice.send("item", "one too many")
    once.send("end")
    twice.send("end")
    assert once.result(WAIT_S) == [None]
    assert twice.result(WAIT_S) == [None, "in time"]
    assert twice.info().unreceived == {"item": ["one too many"]}


@pytest.mark.parametrize("pauses", [False, True])
def test_a_name_is_not_received_twice_inside_steps(client: zcluster.Client, pauses: bool) -> None:
    job = client.jobs.enqueue(flows.receive_in_steps, pauses)
    job.send("item", 1)
    job.send("item", 2)
    assert "call receive outside steps" in job.wait(WAIT_S).error


def test_the_first_value_is_where_earlier_job_runners_look_for_it(client: zcluster.Client) -> None:
    job = client.jobs.options(queue="unserved", id="sent").enqueue(flows.gated)
    job.send("gate", "first")
    job.send("gate", "second")
    values = client.kv.list("zcluster/job-data/unserved/")
    assert [value for key, value in values.items() if key.endswith(".sent/message/gate")] == [records.encode("first")]
    job.cancel()


# -- arguments --------------------------------------------------------------------------------------------------------
def test_a_workflow_wakes_with_the_values_that_it_had(client: zcluster.Client, tmp_path: Path) -> None:
    path = tmp_path / "scan.pdf"
    path.write_text("12345")
    assert client.jobs.enqueue(flows.take_in, flows.Upload(path)).result(WAIT_S) == [5, 5]
    unchecked = client.jobs.enqueue("tests.e2e.jobs.flows:take_in", {"path": str(path)})
    assert unchecked.wait(WAIT_S).error.startswith("FileNotFoundError"), "the first run still checks its argument"


# -- stored workflows -------------------------------------------------------------------------------------------------
def load_sample(client: zcluster.Client, name: str) -> None:
    """Store the keys of real workflows that were stopped half-way. Do not edit the samples."""
    transaction = client.kv.transaction()
    for key, value in json.loads(Path(__file__).with_name(name).read_text()).items():
        transaction.put(key, bytes.fromhex(value))
    transaction.commit()


def test_workflows_from_before_repeated_messages_and_retried_children_go_on(client: zcluster.Client) -> None:
    load_sample(client, "stored-single-messages.json")
    for job_id in ("old-chord", "old-forgiving", "old-upload"):
        assert client.jobs.get(job_id).retry()
    assert client.jobs.get("old-chord").result(WAIT_S) == ["old a", "old b", "old c"]
    assert runs(client, "old a", "old b", "old c") == [2, 1, 2]
    assert client.jobs.get("old-forgiving").result(WAIT_S) == ["left out", "old needed"]
    assert client.jobs.get("old-upload").result(WAIT_S) == [5, 5]

    assert not client.jobs.get("old-timed-out").send("item", "late")
    assert client.jobs.get("old-waiting").send("item", "new")
    assert client.jobs.get("old-unread").send("item", "new")
    expected = {"old-timed-out": [None], "old-waiting": ["new"], "old-received": ["old"], "old-unread": ["old", "new"]}
    for job_id, result in expected.items():
        assert client.jobs.get(job_id).send("end")
        assert client.jobs.get(job_id).result(WAIT_S) == result


def test_stored_messages_and_verdicts_stay_readable(client: zcluster.Client) -> None:
    load_sample(client, "stored-repeated-messages.json")
    assert client.jobs.get("forgiving").retry()
    assert client.jobs.get("forgiving").result(WAIT_S) == ["left out", "stored needed"]
    collecting = client.jobs.get("collecting")
    assert collecting.send("item", 5)
    assert collecting.send("end")
    assert collecting.result(WAIT_S) == [1, 2, 3, 4, 5]
