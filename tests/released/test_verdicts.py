"""Exactly the programs that an upgrade step names may fail, and a suite that has not run to its end proves nothing."""

from __future__ import annotations

import pytest

from tests.e2e.releases import earlier_releases, listed_releases
from tests.released import breaks
from tests.released.suites import SUITES, Outcome
from tests.released.workspace import ROOT, Run

pytestmark = pytest.mark.medium

CHANGELOG = """# Changelog

## Unreleased

* A feature. {feature}

### Upgrading to the next release

* If you call `old`, call
  `new` instead. {step}
* {bare}

## 0.13.0

### Upgrading to 0.13.0

* If you call `older`, call `old` instead. <!-- breaks: manual/test_older -->

## 0.12.0
"""
FAILURE = "FAILED tests/e2e/manual/test_readme.py::test_program_runs[tasks_1] - assert 1 == 0\n"


def read(release: str = "0.13.0", **marks: str) -> set[str]:
    return breaks.read(CHANGELOG.format_map({"feature": "", "step": "", "bare": ""} | marks), release)


def judge(failed: set[str], broken: set[str], is_finished: bool = True) -> list[str]:
    return breaks.judge("examples", Outcome(is_finished, failed, "", ""), broken)


def test_a_program_may_fail_once_a_step_has_the_printed_comment():
    failed = {"examples/test_example_runs[shop]", "examples/test_example_runs[bank]"}
    (complaint,) = judge(failed, read())
    assert judge(failed, read(step=complaint.splitlines()[-1])) == []


@pytest.mark.parametrize("place", ["feature", "bare"])
def test_a_comment_outside_a_step_is_refused(place):
    with pytest.raises(ValueError, match="without a step"):
        read(**{place: "<!-- breaks: manual/test_a -->"})


def test_a_program_of_no_suite_is_refused():
    with pytest.raises(ValueError, match="manul/test_a"):
        read(step="<!-- breaks: manul/test_a -->")


def test_only_the_steps_after_a_release_break_its_programs():
    assert [read(release) for release in ("HEAD", "0.13.0", "0.12.0")] == [set(), set(), {"manual/test_older"}]


def test_a_stale_name_fails_its_own_suite_only():
    (complaint,) = judge(set(), {"examples/test_a", "examples-with-tests/test_b"})
    assert complaint.endswith("CHANGELOG.md: examples/test_a")


def test_an_unfinished_suite_fails_although_its_failures_are_listed():
    assert judge({"examples/test_a"}, {"examples/test_a"}, is_finished=False)


@pytest.mark.parametrize(
    ("code", "stdout", "is_finished"),
    [
        (0, "23 passed in 1s\n", True),
        (1, f"{FAILURE}1 failed, 22 passed in 1s\n", True),
        (1, FAILURE, False),
        (1, "1 failed, 22 passed in 1s\n", False),
        (-9, f"{FAILURE}1 failed, 22 passed in 1s\n", False),
        (0, "", False),
    ],
)
def test_a_suite_is_finished_if_its_output_is_whole_and_explains_its_exit_code(code, stdout, is_finished):
    assert SUITES["manual"].read(Run(code, stdout, "")).is_finished == is_finished


def test_each_release_has_its_section_and_all_but_the_newest_a_commit():
    changelog = (ROOT / "CHANGELOG.md").read_text()
    assert [release for release in listed_releases() if f"\n## {release.number}\n" not in changelog] == []
    assert set(listed_releases()[1:]) <= set(earlier_releases())
