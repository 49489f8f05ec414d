"""Workflows, consumers and services beside PostgreSQL: the application in `bank`, deployed once."""

from __future__ import annotations

import json
import shutil
from contextlib import closing
from pathlib import Path

import psycopg2
import pytest

import zcluster
from tests.e2e.cli.commands import z
from tests.polling import until
from zcluster.jobs.replay import dump_exception, load_exception


@pytest.fixture(scope="module")
def cluster(postgresql, tmp_path_factory):
    postgresql.execute("create table payments (name text unique deferrable initially deferred)")
    project = shutil.copytree(Path(__file__).with_name("bank"), tmp_path_factory.mktemp("sql") / "bank")
    (project / "database.json").write_text(json.dumps(postgresql.django_settings))
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster:
        z("-c", str(cluster.directory), "deploy", "with_django", cwd=project)
        z("-c", str(cluster.directory), "deploy", "with_sqlalchemy", cwd=project)
        yield cluster


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.connect() as client:
        yield client


def rows_named(postgresql, name):
    return len(postgresql.execute("select * from payments where name = %s", name))


@pytest.mark.parametrize(
    "function",
    [
        "with_django:wait_around_write",
        "with_sqlalchemy:wait_around_write",
        "with_sqlalchemy:wait_around_unflushed",
        "with_sqlalchemy:wait_around_joined_session",
        "with_sqlalchemy:wait_around_async_write",
    ],
)
def test_a_wait_that_rolls_a_step_back_fails_with_advice(postgresql, client, function):
    info = client.jobs.enqueue(function, function).wait(60)
    assert (info.state, info.steps, rows_named(postgresql, function)) == ("failed", [], 0)
    assert "step 'book'. Begin and commit the transaction inside the step" in info.error
    assert 'run.sleep("cool off", 0.01)' in info.traceback
    if function.startswith("with_django"):
        until(lambda: rows_named(postgresql, f"failed {function}") == 1)


@pytest.mark.parametrize(
    ("function", "steps"),
    [
        ("with_django:wait_around_read", ["read", "cool off"]),
        ("with_django:wait_after_commit", ["book", "cool off"]),
        ("with_django:wait_in_hook", ["book", "cool off"]),
        ("with_django:retry", ["read", "book"]),
        ("with_django:crash", ["book", "outer"]),
        ("with_django:undo_savepoint", ["book", "cool off"]),
        ("with_django:fail_after_commit", ["book"]),
        ("with_sqlalchemy:pay", ["book", "cool off"]),
        ("with_sqlalchemy:wait_around_read", ["read", "unrelated", "cool off"]),
        ("with_sqlalchemy:wait_after_commit", ["book", "cool off"]),
        ("with_sqlalchemy:wait_after_joined_session", ["book", "cool off"]),
        ("with_sqlalchemy:wait_in_autocommit", ["book", "cool off"]),
        ("with_sqlalchemy:retry", ["book"]),
        ("with_sqlalchemy:fail_in_commit", ["book"]),
        ("with_sqlalchemy:abort_savepoint", ["book"]),
        ("with_sqlalchemy:undo_savepoint", ["book"]),
        ("with_sqlalchemy:steps_side_by_side", ["book", "abandon", "cool off"]),
    ],
)
def test_a_done_workflow_has_its_row_once(postgresql, client, function, steps):
    info = client.jobs.enqueue(function, function).wait(60)
    assert (info.state, info.steps, rows_named(postgresql, function)) == ("done", steps, 1), info.traceback
    if function in ("with_django:wait_around_read", "with_django:retry"):
        assert client.kv.get(f"calls/{function}") == b"1"  # the step that only reads has not run again


@pytest.mark.parametrize("function", ["with_django:abort", "with_sqlalchemy:abort", "with_sqlalchemy:abort_session"])
def test_a_step_is_not_done_if_the_commit_was_a_rollback(postgresql, client, function):
    info = client.jobs.enqueue(function, function).wait(60)
    assert (info.state, info.steps, rows_named(postgresql, function)) == ("done", [], 0)


def test_the_stored_error_of_a_step_keeps_its_code(postgresql):
    with closing(psycopg2.connect(postgresql.url)) as connection, pytest.raises(psycopg2.DataError) as caught:
        connection.cursor().execute("select 1 / 0")
    assert load_exception(dump_exception(caught.value)).pgcode == "22012"


def test_logged_queries_do_not_pile_up(client):
    assert [client.jobs.enqueue("with_django:count_logged_queries").result(60) for _ in range(3)] == [1] * 3


def test_a_thread_of_the_program_connects_again_after_its_failure(postgresql, client):
    client.jobs.enqueue("with_django:in_another_thread").result(60)
    postgresql.restart()
    states = [client.jobs.enqueue("with_django:in_another_thread").wait(60).state for _ in range(3)]
    assert states[-1] == "done"  # each of its two connections fails once


def use_everything(client, postgresql, name):
    functions = [f"with_django:{function}" for function in ("plain", "threaded", "awaited")]
    assert [client.jobs.enqueue(function).result(60) for function in functions] == [[1, 1]] * 3
    assert client.jobs.enqueue("with_django:overlapping", False).result(60)
    assert client.jobs.enqueue("with_sqlalchemy:pay", name).wait(60).attempt == 1
    assert rows_named(postgresql, name) == 1

    ledger = client.service("Ledger")
    assert ledger.check().result(60) == ledger.check_each(0).result(60) == [1, 1]
    assert client.service("AsyncLedger").check().result(60) == [1, 1]

    stream = client.stream("payments")
    stream.append(b"1")
    until(lambda: not stream.group("ledger").lag() and not stream.group("async-ledger").lag())
    assert list(client.stream("payments.bad").read()) == []


def test_nothing_fails_after_a_restart_of_the_database(postgresql, client):
    use_everything(client, postgresql, "before the restart")
    postgresql.restart()
    use_everything(client, postgresql, "after the restart")


def test_a_service_keeps_the_sessions_of_its_constructor_until_they_break(postgresql, cluster, client, tmp_path):
    project = shutil.copytree(Path(__file__).with_name("bank"), tmp_path / "bank")
    (project / "database.json").write_text(json.dumps(postgresql.django_settings))
    z("-c", str(cluster.directory), "deploy", "prepared", cwd=project)
    prepared = client.service("Prepared")
    assert "division by zero" in str(prepared.divide_by_zero().exception(60))
    assert prepared.names().result(60) == ["prepared"] * 3

    postgresql.restart()
    assert prepared.names().result(60) == [""] * 3
    until(lambda: "connection_created" in z("-c", str(cluster.directory), "logs", "jobs").stdout)


def test_overlapping_tasks_do_not_close_each_others_connection(client):
    waiting = client.jobs.enqueue("with_django:overlapping", True)
    until(lambda: client.kv.get("overlapping/began") is not None)
    assert client.jobs.enqueue("with_django:overlapping", False).result(60)
    client.kv.put("overlapping/ended", b"")
    assert waiting.result(60)


def test_a_call_does_not_close_the_cursor_of_a_generator(client):
    ledger = client.service("Ledger")
    numbers = iter(ledger.numbers(2000))
    assert next(numbers) == 1
    assert ledger.check().result(60) == [1, 1]
    assert list(numbers) == list(range(2, 2001))


def test_a_transaction_that_was_left_open_does_not_reach_the_next_job(postgresql, client):
    with pytest.raises(zcluster.JobFailed, match="returned inside a transaction"):
        client.jobs.enqueue("with_django:leave_transaction_open").result(60)
    client.jobs.enqueue("with_django:wait_after_commit", "next job").result(60)
    assert rows_named(postgresql, "next job") == 1
    assert rows_named(postgresql, "left open") == 0
