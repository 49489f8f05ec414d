"""Compensations and restarts with a real job runner: cancellations, deaths, keys, parents and retention."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

import zcluster
from tests.e2e.cli.commands import z_json
from tests.e2e.jobs import sagas
from tests.polling import until
from zcluster.cli.dashboard import records as dashboard
from zcluster.jobs.model import records
from zcluster.transport import liveness

WAIT_S = 60


@pytest.fixture(scope="module")
def client():
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as client:
        yield client


@pytest.fixture(scope="module", autouse=True)
def job_runner(client):
    with client.jobs.run(sagas) as job_runner:
        yield job_runner


def effects(client, tag):
    return (client.kv.get(f"effects/{tag}") or b"").decode().split(",")[:-1]


def end_hold(client, job):
    """Wait until a saga is held for its abandoned step, and make that seem long ago."""
    until(lambda: "on a thread: " in job.info().waiting_for, WAIT_S)
    for key, value in client.kv.list("zcluster/job-data/").items():
        if f".{job.id}/thread/" in key and value:
            client.kv.put(key, records.encode(replace(records.decode_note(value), held_at=1)))


def test_a_job_that_loses_its_process_for_good_is_compensated_before_the_next_of_its_key(client):
    jobs = client.jobs.options(key="killed")
    trip, follower = jobs.enqueue(sagas.trip, "killed", "kill"), jobs.enqueue(sagas.follower, "killed")
    follower.result(WAIT_S)
    assert effects(client, "killed") == ["car", "car undone", "follower"]
    assert (trip.info().state, trip.info().error_type) == ("failed", "zcluster.errors.WorkerDied")


def test_a_compensation_survives_a_crash_and_the_parent_waits_for_it(client):
    client.jobs.enqueue(sagas.agency, "crash").result(WAIT_S)
    assert effects(client, "crash") == ["car", "dying", "dying", "car undone", "apologized"]


def test_waiting_and_running_jobs_are_compensated_when_they_are_cancelled(client):
    waiting, running = client.jobs.enqueue_many(sagas.trip, [("waiting", "wait"), ("running", "hang")])
    until(lambda: "never" in waiting.info().waiting_for and "hanging" in effects(client, "running"), WAIT_S)
    assert client.jobs.cancel_all(function=sagas.trip, running=True) == 2
    assert [job.wait(WAIT_S).state for job in (waiting, running)] == ["cancelled"] * 2
    assert effects(client, "waiting") == ["car", "car undone"]
    assert effects(client, "running") == ["car", "hanging", "car undone"]


def test_a_failing_compensation_is_shown_until_a_user_gives_it_up(client):
    job = client.jobs.enqueue(sagas.trip, "stuck", "stuck")
    until(lambda: "'hotel' has raised ConnectionError: the bank is closed" in job.info().waiting_for, WAIT_S)
    shown = z_json("-c", client.spec.directory, "jobs", "show", job.id)
    assert (shown["undoing"], shown["last_error"]) == ("failed", "KeyError: 'flight'")
    z_json("-c", client.spec.directory, "jobs", "cancel", job.id, "--running", "--no-undo")
    assert (job.wait(WAIT_S).state, "car undone" in effects(client, "stuck")) == ("failed", False)


def test_a_restarting_job_keeps_its_unique_text_and_messages_but_not_its_children(client):
    jobs = client.jobs.options(unique="collector")
    job = jobs.enqueue(sagas.collector, 0)
    assert all(job.send("item", number) for number in range(10))
    until(lambda: job.info().restarts == 10 and not client.jobs.list(function=sagas.double), WAIT_S)
    assert jobs.enqueue(sagas.collector, 0).id == job.id
    job.send("stop")
    assert job.result(WAIT_S) == 90


def test_a_restart_deletes_a_history_that_no_transaction_could(client):
    job = client.jobs.enqueue(sagas.bloated, True)
    assert (job.result(WAIT_S), job.info().steps) == (7, ["row 0 0"])


@pytest.mark.parametrize("state", ["failed", "cancelled"])
def test_the_process_of_a_stuck_thread_ends_before_the_compensation(client, state):
    job = client.jobs.enqueue(sagas.stuck_on_a_thread, state, state == "failed")
    until(lambda: effects(client, state), WAIT_S)
    if state == "cancelled":
        job.cancel(running=True)
    assert (job.wait(WAIT_S).state, effects(client, state)) == (state, ["hanging", "released"])


def test_a_stuck_thread_keeps_its_process_until_a_compensation_waits_for_it(client):
    job = client.jobs.enqueue(sagas.impatient, "impatient")
    end_hold(client, job)
    until(lambda: "never" in job.info().waiting_for, WAIT_S)
    assert liveness.start_ticks(int(client.kv.get("pid/impatient"))) is not None
    job.cancel()
    assert (job.wait(WAIT_S).state, effects(client, "impatient")) == ("cancelled", ["hanging", "shipped", "released"])


def test_a_repeat_ends_the_process_of_a_stuck_thread_and_the_job_runner_is_not_idle_meanwhile(client, job_runner):
    job = client.jobs.enqueue(sagas.insistent, "insistent")
    until(lambda: "again" in job.info().waiting_for, WAIT_S)
    job.send("again", None)
    end_hold(client, job)
    assert job_runner.wait_idle(WAIT_S)
    assert (job.info().state, effects(client, "insistent")) == ("done", ["hanging", "released"])


def test_the_process_of_a_late_try_takes_no_further_run_but_lets_that_try_finish(client):
    job = client.jobs.enqueue(sagas.late, "late")
    until(lambda: "go on" in job.info().waiting_for, WAIT_S)
    job.send("go on", None)
    end_hold(client, job)
    until(lambda: job.info().undoing, WAIT_S)
    client.kv.put("go/late", b"1")
    job.wait(WAIT_S)
    assert effects(client, "late") == ["new process", "hotel undone", "car undone"]


def test_the_commands_and_the_dashboard_show_and_end_the_back_off_of_a_step(client):
    job, command = client.jobs.enqueue(sagas.patient, "patient"), ("-c", client.spec.directory, "jobs")
    controls = (
        lambda: z_json(*command, "retry", "--now", job.id),
        lambda: z_json(*command, "retry", "--now", "--all", "--error", "bank is closed"),
        lambda: dashboard.JOB_ACTIONS["retry_job_now"][1](job),
        job.cancel,
    )
    for tries, control in enumerate(controls, 1):
        until(lambda tries=tries: len(effects(client, "patient")) == tries and job.info().awaits_retry, WAIT_S)
        assert z_json(*command, "show", job.id)["last_error"] == "ConnectionError: the bank is closed"
        assert "closed; it waits to retry the step 'charge' until 2" in dashboard._summary(job.info())["note"]
        control()
