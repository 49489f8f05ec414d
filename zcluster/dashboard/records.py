"""The jobs and streams that the page lists, and its buttons that retry and cancel a job.

Each call opens a client of its own, so the cluster may stop and start between two of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster import overview
from zcluster.api import Client, connect
from zcluster.dashboard.view import Map
from zcluster.errors import Conflict, InvalidInput, UnknownJob
from zcluster.escaping import escape, escape_lines
from zcluster.formatting import shorten

if TYPE_CHECKING:
    from zcluster.jobs.client import Job
    from zcluster.jobs.info import JobInfo

JOBS_LISTED: Final = 20
CHARACTERS_MAX: Final = 1_000
ANSWER_S: Final = 2.0


class JobAction(NamedTuple):
    """A button of a job. `do` returns whether it has changed the job; `done` is the word for that."""

    done: str
    do: Callable[[Job[Any]], bool]


JOB_ACTIONS: Final[Mapping[str, JobAction]] = {
    "retry_job": JobAction("retried", lambda job: job.retry()),
    "cancel_job": JobAction("cancelled", lambda job: job.cancel()),
    "interrupt_job": JobAction("interrupted", lambda job: job.cancel(running=True)),
}


def list_jobs(directory: Path, queue: str, state: str) -> Map:
    """List some jobs of a queue: the latest failed ones, or the oldest in another state. Raises: InvalidInput."""
    if state not in overview.JOB_STATES:
        raise InvalidInput(f"state must be one of {', '.join(overview.JOB_STATES)}")
    with connect(directory) as client:
        infos = _latest_failures(client, queue) if state == "failed" else []
        infos = infos or client.jobs.describe(state, queue=queue, limit=JOBS_LISTED)
    return {"jobs": [_summary(info) for info in infos]}


def _latest_failures(client: Client, queue: str) -> list[JobInfo]:
    """Look the latest failures up by id, which is cheap however many jobs the queue has."""
    ids = [job_id for q in client.jobs.queues(timeout=ANSWER_S) if q.name == queue for job_id in q.recent_failures]
    infos = []
    for job_id in ids:
        with suppress(UnknownJob):  # it has been removed meanwhile
            infos.append(client.jobs.get(job_id, queue=queue).info())
    return [info for info in infos if info.state == "failed"]


def show_job(directory: Path, queue: str, job_id: str) -> Map:
    """Describe one job in full. Raises: UnknownJob."""
    with connect(directory) as client:
        info = client.jobs.get(job_id, queue=queue).info()
    facts = {label: _text(value) for label, value in overview.job_values(info).items()}
    return _summary(info) | {"facts": facts, "traceback": escape_lines(info.traceback or "")}


def _summary(info: JobInfo) -> Map:
    """`id` and `queue` are exact, because the buttons send them back. `label` is the id as it is shown."""
    return {
        "id": info.id,
        "queue": info.queue,
        "label": _text(info.id),
        "function": _text(info.function),
        "state": info.state,
        "attempt": info.attempt,
        "note": _text(info.waiting_for or info.error or ""),
        "at": info.ended_at or info.started_at or info.enqueued_at,
    }


def _text(text: str) -> str:
    return escape(shorten(text, CHARACTERS_MAX))


def change_job(directory: Path, verb: str, selector: str) -> None:
    """Carry out one of JOB_ACTIONS on the job `QUEUE/ID`. Raises: UnknownJob, Conflict (its state has changed)."""
    queue, _, job_id = selector.partition("/")
    action = JOB_ACTIONS[verb]
    with connect(directory) as client:
        job = client.jobs.get(job_id, queue=queue)
        if not action.do(job):
            raise Conflict(f"job {escape(job_id)} was not {action.done}: its state is {job.info().state}")


def list_streams(directory: Path) -> Map:
    """Describe the streams and their groups."""
    with connect(directory) as client:
        streams = overview.streams(client, ANSWER_S)
    for stream in streams:
        stream["retention"] = overview.retention_text(stream)
        for group in stream["groups"]:
            group["blocked"] = [record | {"error": _text(record["error"])} for record in group["blocked"]]
    return {"streams": streams}
