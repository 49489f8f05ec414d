"""Jobs as the report of a failed test shows them: each with its arguments, steps and traceback."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.overview import job_values
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import shorten
from zcluster.errors import Error, UnknownJob

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.jobs.model.info import JobInfo

JOBS_SHOWN: Final = 10
VALUE_CHARACTERS_MAX: Final = 300


def jobs_text(client: Client) -> str:
    """Describe the jobs that are not done, failed ones first. Return "" if the cluster has no jobs."""
    try:
        jobs = client.jobs.describe()
        unfinished = sorted((job for job in jobs if job.state != "done"), key=lambda job: job.state != "failed")
        if jobs and not unfinished:
            return "all are done"
        return describe_jobs(client, unfinished)
    except Error:
        return "the cluster does not answer"


def describe_jobs(client: Client, jobs: Sequence[JobInfo]) -> str:
    """Describe the first of these jobs in full, and count the rest."""
    lines = []
    for listed in jobs[:JOBS_SHOWN]:
        job = listed
        with suppress(UnknownJob):
            job = client.jobs.get(listed.id, listed.queue).info()
        reason = f" ({job.waiting_for})" if job.waiting_for else ""
        lines.append(escape(f"{job.function} {job.id}: {job.state}{reason}"))
        for label, value in job_values(job).items():
            lines.append(escape(f"  {label}: {shorten(value, VALUE_CHARACTERS_MAX)}"))
        if job.error:
            lines.append(escape_lines((job.traceback or job.error).rstrip()))
    if len(jobs) > JOBS_SHOWN:
        lines.append(f"and {len(jobs) - JOBS_SHOWN} more")
    return "\n".join(lines)
