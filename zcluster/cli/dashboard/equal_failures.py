"""Grouping the failed jobs of a search, and the attempts of one job, by their errors.

Two errors are equal if their headlines are, apart from ids. The router groups the failures of tasks; see `failures`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.base.text.escaping import escape_lines
from zcluster.tasks.failures import headline, without_ids

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.calls.single_job import StoredJob
    from zcluster.jobs.model.info import AttemptInfo

SEARCH_CHARACTERS_MAX: Final = 300


class JobGroup(NamedTuple):
    """Failed jobs of one function with equal errors. The error of each contains `search_text`."""

    function: str
    error: str
    jobs: int
    search_text: str


def of_jobs(client: Client, conditions: Mapping[str, Any]) -> list[JobGroup]:
    """Group all jobs that match the conditions of `Jobs.search`. The largest group comes first."""
    from zcluster.client.steps import run
    from zcluster.jobs.calls import search

    counts: Counter[tuple[str, str]] = Counter()
    search_texts: dict[tuple[str, str], str] = {}

    def count(jobs: list[StoredJob]) -> None:
        for job in jobs:
            key = (job.record.function, _common_headline(job.record.error))
            if key not in counts:
                search_texts[key] = _search_text(job.record.error)
            counts[key] += 1

    run(client.kv, search.find(search.Query(**conditions), count))
    return [JobGroup(*key, jobs, search_texts[key]) for key, jobs in counts.most_common()]


def of_attempts(attempts: Sequence[AttemptInfo]) -> Iterator[tuple[str, str]]:
    """Yield a label and the latest error for each series of attempts with equal errors."""
    for _, equal in groupby(attempts, lambda attempt: _common_headline(attempt.error)):
        series = list(equal)
        first, last = series[0], series[-1]
        if len(series) == 1:
            yield f"attempt {last.attempt}", last.error
        else:
            yield f"attempts {first.attempt} to {last.attempt}", f"{len(series)} times: {headline(last.error)}"


def _common_headline(error: str) -> str:
    return without_ids(headline(error))


def _search_text(error: str) -> str:
    """Return the longest piece of the innermost job's error that has no id, control character or later paragraph."""
    paragraph = without_ids(error).partition("\n\n")[0].partition("Traceback (most recent call last)")[0]
    innermost = paragraph.rpartition("job … ")[2]
    pieces = "".join(each if escape_lines(each) == each else "…" for each in innermost).split("…")
    return max(pieces, key=len)[:SEARCH_CHARACTERS_MAX].strip()
