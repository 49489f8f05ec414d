"""The deliberate breaks, and the rule that exactly those programs fail.

An upgrade step in CHANGELOG.md names the programs that it breaks in a comment, which readers do not see:

    * If you call `old`, call `new` instead. <!-- breaks: manual/test_program_runs[tasks_1] -->
"""

from __future__ import annotations

import re

from tests.released.suites import SUITES, Outcome

MARK = re.compile(r"<!--\s*breaks:(.*?)-->", re.DOTALL)
STEPS = re.compile(r"^### Upgrading to .*\n((?:(?!#).*\n)*)", re.MULTILINE)
STEP = re.compile(r"^\* +[^<\s].*(?:\n  .*)*", re.MULTILINE)


def read(changelog: str, release: str) -> set[str]:
    """Return the programs of a release that later steps break. A commit that is no release has none.

    Raises:
        ValueError: A comment stands outside an upgrade step, or names a program of no suite.
    """
    later, heading, _ = changelog.partition(f"\n## {release}\n")
    if not heading:
        return set()
    marks = [mark for steps in STEPS.findall(later) for step in STEP.findall(steps) for mark in MARK.findall(step)]
    if len(marks) != len(MARK.findall(later)):
        raise ValueError("CHANGELOG.md has a `breaks` comment without a step; put it at the end of an upgrade step")
    programs = {program for mark in marks for program in mark.split()}
    if strays := sorted(program for program in programs if program.partition("/")[0] not in SUITES):
        raise ValueError(f"CHANGELOG.md names programs of no suite; correct or remove them: {' '.join(strays)}")
    return programs


def judge(suite: str, outcome: Outcome, broken: set[str]) -> list[str]:
    """Say why a suite fails, and what to do. Return nothing if it passes."""
    if not outcome.is_finished:
        return [f"{suite} has not run to its end, so its results are unknown."]
    listed = {program for program in broken if program.partition("/")[0] == suite}
    complaints = []
    if unlisted := sorted(outcome.failed - listed):
        complaints.append(
            "These programs fail. Mend the code, or if users gain from the break, end its upgrade step in CHANGELOG.md "
            f"with:\n<!-- breaks: {' '.join(unlisted)} -->"
        )
    if stale := sorted(listed - outcome.failed):
        complaints.append(f"These programs do not fail, so remove their names from CHANGELOG.md: {' '.join(stale)}")
    return complaints
