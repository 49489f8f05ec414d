"""The log records of failed attempts, and the job's id on the records of its own code."""

from __future__ import annotations

import io
import logging
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

import zcluster
from zcluster.jobs.model import records
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.records import FORMAT, JobRecord, QueueKeys
from zcluster.jobs.model.transitions import Lost, Outcome, Raised, Write
from zcluster.jobs.workflow import logs
from zcluster.jobs.workflow.run import Run, current
from zcluster.jobs.workflow.run_state import RunState
from zcluster.tasks.interrupt import Interrupted

KEYS = QueueKeys("mail")
CLAIM = JobRecord(FORMAT, "shop:send", 1, 1, b"", 0, state="running", attempt=1)


def journal_of(record: JobRecord = CLAIM) -> RunState:
    return RunState(KEYS, "order-7", records.encode(record), zcluster.connect)


def store(outcome: Outcome | None, **fields: Any) -> None:
    runs = {} if outcome is None else {"order-7": SimpleNamespace(outcome=outcome)}
    logs.report_writes(KEYS, [Write(KEYS.jobs + "order-7", b"", b"", replace(CLAIM, **fields))], runs)


@pytest.mark.parametrize(("retries", "level", "state"), [(0, "ERROR", "failed"), (1, "WARNING", "waiting")])
def test_exception_is_logged_once_and_is_an_error_only_if_final(
    caplog: pytest.LogCaptureFixture, retries: int, level: str, state: str
) -> None:
    error = ValueError("100%s wrong")
    store(logs.report_exception(journal_of(), error, describe(error), retries), state=state)
    (record,) = caplog.records
    assert record.levelname == level and record.exc_info and record.exc_info[1] is error
    assert "'order-7' (shop:send)" in record.getMessage() and "100%s wrong" in record.getMessage()
    assert (vars(record)["job_id"], vars(record)["job_queue"]) == ("order-7", "mail")


def test_timeout_is_logged_by_the_job_runner_with_where_it_hung(caplog: pytest.LogCaptureFixture) -> None:
    logs.report_exception(journal_of(), Interrupted(), describe(Interrupted()), 0)
    timeout = Raised("TaskTimeout: it took too long", "zcluster.errors.TaskTimeout", 'File "shop.py", line 3, in send')
    store(timeout, state="failed", error=timeout.error, error_type=timeout.error_type)
    (record,) = caplog.records
    assert record.levelname == "ERROR" and record.exc_info and record.exc_info[0] is zcluster.TaskTimeout
    assert str(record.exc_info[1]) == "it took too long" and "line 3, in send" in caplog.text


def test_lost_process_is_a_warning_until_the_job_fails(caplog: pytest.LogCaptureFixture) -> None:
    store(Lost("stopped", charged=False), state="waiting")
    store(Lost("it was killed", charged=True), state="waiting")
    store(None, state="failed", error="WorkerDied: its job runner vanished", error_type="zcluster.errors.WorkerDied")
    assert [(record.levelname, record.exc_info and record.exc_info[0]) for record in caplog.records] == [
        ("WARNING", None),
        ("ERROR", zcluster.WorkerDied),
    ]


def test_failure_is_logged_although_dict_config_has_disabled_the_logger(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(logging.getLogger("zcluster.jobs"), "disabled", True)
    logs.report_exception(journal_of(), ValueError(), describe(ValueError()), 0)
    assert [record.levelname for record in caplog.records] == ["ERROR"]


def test_filter_that_raises_does_not_lose_the_outcome(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(logging.getLogger("zcluster.jobs"), "filters", [lambda record: 1 / 0])
    outcome = describe(ValueError())
    assert logs.report_exception(journal_of(), ValueError(), outcome, 0) == outcome


@pytest.fixture
def in_job() -> Iterator[None]:
    token, level = current.set(Run(journal_of())), logging.root.level
    yield
    current.reset(token)
    logging.root.setLevel(level)


def test_default_handler_names_the_job_and_repeats_no_record(
    in_job: None, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    own = logging.StreamHandler(stream := io.StringIO())
    own.addFilter(logs.JobFilter())
    own.setFormatter(logging.Formatter("%(job_id)s %(job_function)s %(message)s"))
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        patch.setattr(logging.getLogger("configured"), "handlers", [own])
        patch.setattr(logging.getLogger("library"), "handlers", [logging.NullHandler()])
        logs.use_default_handler()
        logging.getLogger("configured.orders").info("one")
        logging.getLogger("configured").info("two", extra={"job_id": "mine"})
        logging.getLogger("library").info("three")
    assert stream.getvalue() == "order-7 shop:send one\nmine shop:send two\n"
    assert [line.partition(" ")[2] for line in capsys.readouterr().err.splitlines()] == [
        "INFO library [job order-7]: three"
    ]
