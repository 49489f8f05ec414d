"""An error's headline takes one line, and equal errors are grouped."""

from __future__ import annotations

import pytest

from zcluster.cli.dashboard.equal_failures import _search_text
from zcluster.cli.dashboard.records import STEPS_LISTED, _listed_steps, _step_row
from zcluster.jobs.model.info import StepInfo
from zcluster.tasks.failures import Failure, RecentFailures, failed_run, headline

TRACEBACK = 'Traceback (most recent call last):\n  File "a.py", line 1\nKeyError: 1'


@pytest.mark.parametrize(
    ("error", "expected"),
    [
        ("", ""),
        (f"JobFailed: no\n\n{TRACEBACK}", "JobFailed: no"),
        (f"OSError: it said: {TRACEBACK}", "OSError: it said: KeyError: 1"),
        (TRACEBACK, "KeyError: 1"),
        ("Invalid: 1 error\r\n  name is missing\n", "Invalid: 1 error name is missing"),
        ("ImportError: \n\nno library\n\nadvice", "ImportError: no library"),
        (repr(OSError(f"no\n\n{TRACEBACK}")), "OSError('no…')"),
        (repr(OSError("no\nluck")), "OSError('no luck')"),
        (repr(OSError(r"C:\new")), r"OSError('C:\\new')"),
        (r"OSError: C:\new", r"OSError: C:\new"),
    ],
)
def test_headline(error: str, expected: str) -> None:
    assert headline(error) == expected


def test_failures_that_differ_only_in_ids_are_one_group() -> None:
    errors = [
        f"JobFailed: job {job_id!r} (shop:pay) failed in attempt 1: OSError: <Card at {address}> has code {code}"
        for job_id, address, code in (("a", "0x7f01", 5), ("it's", "0x7f02", 5), ("c", "0x7f01", 6))
    ]
    recent = RecentFailures()
    recent.add("n1.w1", [Failure("shop:order", failed_run(1, 1, f"{error}\n\n{TRACEBACK}")) for error in errors], 0)
    assert [(group["exception"], group["count"]) for group in recent.describe()] == [(errors[2], 1), (errors[0], 2)]
    assert _search_text(errors[0]) == "(shop:pay) failed in attempt 1: OSError: <Card at"


def test_compensations_are_explained_and_crowd_out_no_later_step() -> None:
    registered = StepInfo(name="refund", kind="undo", state="registered")
    failed = StepInfo(name="refund", kind="undo", state="failed", error="OSError: no\n\nluck")
    done = StepInfo(name="ship", kind="step", state="done")
    assert _listed_steps([failed, *[registered] * STEPS_LISTED, done])[:: STEPS_LISTED - 1] == [failed, done]
    assert "if the job fails" in _step_row(registered)["outcome"]
    assert (_step_row(failed)["outcome"], _step_row(failed)["error"]) == ("OSError: no", failed.error)
