"""The report of a failed test describes what the cluster and its clients did."""

from __future__ import annotations

from typing import Any

import pytest

from zcluster.base import wire
from zcluster.checker.verdict import check_record
from zcluster.cli.observe.logs import Line
from zcluster.testing.recording import Entry, history
from zcluster.testing.report import OPERATIONS_SHOWN, complaint, log_lines, timeline

SECOND = 1_000_000_000


def entry(op: Any, answer: Any, at_s: float, *, client: int = 1) -> Entry:
    made = Entry(client, op, 0, int(at_s * SECOND), None)
    made.end(answer)
    made.returned_ns = made.called_ns + 1
    return made


def event(name: str, at_s: float, **facts: Any) -> dict[str, Any]:
    return {"time_ms": 0, "monotonic_ns": int(at_s * SECOND), "event": name, **facts}


def test_events_and_operations_stand_in_one_order() -> None:
    entries = [entry((wire.OP_PUT, "k", b"1"), 1, 1.0), entry((wire.OP_GET, "k"), b"1", 3.0, client=2)]
    killed = event("killed", 2.0, process="n1", signal="SIGKILL")
    lines = timeline([killed], entries, SECOND, "raft")
    assert [line.split()[:2] for line in lines[1:]] == [["0.000", "client"], ["1.000", "n1"], ["2.000", "client"]]


def test_what_a_client_repeats_is_one_line() -> None:
    entries = [entry((wire.OP_GET, "k"), None, at) for at in range(100)]
    assert len(timeline([], entries, 0, "raft")) == 2


@pytest.mark.medium
def test_of_many_operations_those_near_a_fault_are_shown() -> None:
    entries = [entry((wire.OP_PUT, "k", b"value %d" % at), 1, at) for at in range(1000)]
    text = "\n".join(timeline([event("killed", 500.5, process="n1", signal="SIGKILL")], entries, 0, "raft"))
    assert text.count("put k") == OPERATIONS_SHOWN
    assert '"value 500"' in text and '"value 501"' in text
    assert "960 operations" in text


def test_the_keys_of_jobs_are_left_out() -> None:
    job = "zcluster/jobs/default/job/1"
    claim = wire.encode([[[job, b"old"]], [[wire.OP_PUT, job, b"new"]], []])
    signup = wire.encode([[[job, None]], [[wire.OP_PUT, "users/ada", b"new"], [wire.OP_PUT, job, b"new"]], []])
    entries = [
        entry((wire.OP_GET, job), b"old", 1),
        entry((wire.OP_TRANSACT, claim), [True, [1]], 2),
        entry((wire.OP_TRANSACT, signup), [True, [2, 2]], 3),
    ]
    (line,) = timeline([], entries, 0, "raft")[1:]
    assert line.endswith('together put users/ada "new"')


def test_the_logs_keep_a_tasks_traceback_but_not_the_one_around_a_job() -> None:
    header = "    Traceback (most recent call last):"
    task = ["2027-01-01T00:00:01 task add failed", header, "    ValueError: no"]
    job = ["2027-01-01T00:00:02 task shop:send failed", header, "    zcluster.jobs.execute.AttemptFailed: no"]
    lines = log_lines([Line("n1.w1", text) for text in task + job], "2027")
    assert [line.partition("| ")[2] for line in lines] == [*task, job[0]]


def test_complaint_names_what_nobody_wrote() -> None:
    def complain(*entries: Entry) -> str:
        operations = history(entries)
        return complaint(check_record(operations), operations, 60)

    stranger = entry((wire.OP_GET, "k"), b"from elsewhere", 2)
    stale = [entry((wire.OP_PUT, "k", b"%d" % n), n, n) for n in (1, 2)]
    assert "No recorded client" in complain(stranger)
    assert "No recorded client" not in complain(*stale, entry((wire.OP_GET, "k"), b"1", 3))
