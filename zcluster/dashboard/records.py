"""The jobs and streams that the page lists, and its buttons for a job and for a queue.

Each call opens a client of its own, so the cluster may stop and start between two of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple, cast

from zcluster.api import Client, connect
from zcluster.errors import Conflict, InvalidInput, UnknownJob
from zcluster.status import overview
from zcluster.status.plain import Json, plain
from zcluster.text.escaping import escape, escape_lines
from zcluster.text.formatting import shorten

if TYPE_CHECKING:
    from zcluster.jobs.client import Job
    from zcluster.jobs.info import JobInfo, QueueInfo
    from zcluster.jobs.records import State

JOBS_LISTED: Final = 20
UNFINISHED: Final = ("waiting", "running")
"""Of these jobs, the oldest are listed."""
PAGE: Final = 500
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
QUEUE_ACTIONS: Final[Mapping[str, Callable[[Client, str], object]]] = {
    "pause_queue": lambda client, queue: client.jobs.pause(queue),
    "resume_queue": lambda client, queue: client.jobs.resume(queue),
}


class Search(NamedTuple):
    """The conditions for listed jobs. An empty one holds for all. `id` is an id or its beginning."""

    id: str = ""
    function: str = ""
    state: str = ""
    queue: str = ""

    @classmethod
    def of(cls, query: Mapping[str, str]) -> Search:
        return cls(*(query[field] for field in cls._fields))


def list_jobs(directory: Path, search: Search) -> Json:
    """List up to JOBS_LISTED jobs that match. If there may be more, `order` says which these are.

    Raises:
        InvalidInput: `search.state` is not a state of jobs.
    """
    if search.state and search.state not in overview.JOB_STATES:
        raise InvalidInput(f"state must be one of {', '.join(overview.JOB_STATES)}")
    with connect(directory) as client:
        queues = [queue for queue in client.jobs.queues(timeout=ANSWER_S) if search.queue in ("", queue.name)]
        if search.id:
            order = "first"
            found = _with_id(client, [queue.name for queue in queues], search)
        elif search.state == "failed" and not search.function:
            order = "latest"
            found = _latest_failures(client, queues)
        else:
            order = "oldest" if search.state in UNFINISHED else "newest"
            found = _scan(client, queues, search)
    if len(found) != JOBS_LISTED:
        order = ""  # the list is complete
    return {"jobs": [_summary(info) for info in found], "order": order}


def _scan(client: Client, queues: list[QueueInfo], search: Search) -> list[JobInfo]:
    """Return the matching jobs. Only queues whose counts show a match are read."""
    infos: list[JobInfo] = []
    newest = search.state not in UNFINISHED
    for queue in queues:
        counts = queue.functions.get(search.function, {}) if search.function else queue.counts
        if any(count for state, count in counts.items() if search.state in ("", state)):
            state = cast("State", search.state) or None
            function = search.function or None
            infos += client.jobs.describe(state, queue=queue.name, function=function, limit=JOBS_LISTED, newest=newest)
    return sorted(infos, key=lambda info: info.enqueued_at, reverse=newest)[:JOBS_LISTED]


def _with_id(client: Client, queues: list[str], search: Search) -> list[JobInfo]:
    """Return the matching jobs whose id begins with `search.id`. Only their keys are read."""
    if not search.id.isprintable() or len(search.id) > CHARACTERS_MAX:
        return []
    matches = ((queue, job_id) for queue in queues for job_id in _matching_ids(client, queue, search))
    return _look_up(client, islice(matches, JOBS_LISTED))


def _matching_ids(client: Client, queue: str, search: Search) -> Iterator[str]:
    from zcluster.jobs.records import JOB, QueueKeys

    prefix = QueueKeys(queue).jobs
    after = None
    while page := client.kv.list(prefix + search.id, after=after, limit=PAGE):
        for key, value in page.items():
            after = key
            record = JOB.try_read(value)
            if record is not None and search.state in ("", record.state) and search.function in ("", record.function):
                yield key[len(prefix) :]


def _latest_failures(client: Client, queues: list[QueueInfo]) -> list[JobInfo]:
    """Look the latest failures up by id, which is cheap however many jobs the queues have."""
    infos = _look_up(client, ((queue.name, job_id) for queue in queues for job_id in queue.recent_failures))
    failed = sorted((info for info in infos if info.state == "failed"), key=lambda info: -(info.ended_at or 0))
    return failed[:JOBS_LISTED] or _scan(client, queues, Search(state="failed"))


def _look_up(client: Client, jobs: Iterable[tuple[str, str]]) -> list[JobInfo]:
    """Return the descriptions of the (queue, id) pairs whose jobs still exist."""
    infos = []
    for queue, job_id in jobs:
        with suppress(UnknownJob):  # it has been removed meanwhile
            infos.append(client.jobs.get(job_id, queue=queue).info())
    return infos


def show_job(directory: Path, queue: str, job_id: str) -> Json:
    """Describe one job in full.

    Raises:
        UnknownJob: No job has this id.
    """
    with connect(directory) as client:
        info = client.jobs.get(job_id, queue=queue).info()
    facts = {label: _text(value) for label, value in overview.job_values(info).items()}
    facts |= {f"attempt {one.attempt}": _text(one.error) for one in info.attempts}
    return _summary(info) | {"facts": facts, "traceback": escape_lines(info.traceback or "")}


def _summary(info: JobInfo) -> Json:
    """Return a job's row in the list. `id` and `queue` are exact, for the buttons; `label` is the id as shown."""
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
    """Carry out one of JOB_ACTIONS on the job `QUEUE/ID`.

    Raises:
        UnknownJob: No job has this id.
        Conflict: Its state has changed.
    """
    queue, _, job_id = selector.partition("/")
    action = JOB_ACTIONS[verb]
    with connect(directory) as client:
        job = client.jobs.get(job_id, queue=queue)
        if not action.do(job):
            raise Conflict(f"job {escape(job_id)} was not {action.done}: its state is {job.info().state}")


def change_queue(directory: Path, verb: str, queue: str) -> None:
    """Carry out one of QUEUE_ACTIONS.

    Raises:
        InvalidInput: `queue` is not a valid name for a queue.
    """
    with connect(directory) as client:
        QUEUE_ACTIONS[verb](client, queue)


def list_streams(directory: Path) -> Json:
    """Describe the streams and their groups."""
    with connect(directory) as client:
        streams = overview.streams(client, ANSWER_S)
    for stream in streams:
        for group in stream.groups:
            group.blocked[:] = [record._replace(error=_text(record.error)) for record in group.blocked]
    return {"streams": [plain(stream) | {"retention": overview.retention_text(stream.info)} for stream in streams]}
