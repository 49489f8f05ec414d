"""The jobs and streams that the page lists, and its buttons for a job and for a queue.

Each call opens a client of its own, so the cluster may stop and start between two of them.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, NamedTuple
from urllib.parse import parse_qsl

from zcluster.admin.status import overview
from zcluster.admin.status.plain import Json, plain
from zcluster.api import Client, connect
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import plural, shorten
from zcluster.cli.dashboard import equal_failures
from zcluster.errors import Conflict, Error, InvalidInput
from zcluster.tasks.failures import headline

if TYPE_CHECKING:
    from zcluster.jobs.calls.search import Order
    from zcluster.jobs.client.blocking import Job
    from zcluster.jobs.model.info import JobInfo, StepInfo

JOBS_LISTED: Final = 20
ORDERS: Final[Mapping[str, Order]] = {"waiting": "oldest", "running": "oldest", "failed": "latest"}
"""By state. The newest jobs come first in any other list."""
GROUPS_LISTED: Final = 10
STEPS_LISTED: Final = 200
LINES_LISTED: Final = 200
ARGUMENTS_CHARACTERS_MAX: Final = 60
HEADLINE_CHARACTERS_MAX: Final = 300
CHARACTERS_MAX: Final = 1_000
ANSWER_S: Final = 2.0


class JobAction(NamedTuple):
    """A button of a job. `do` returns whether it has changed the job; `done` is the word for that."""

    done: str
    do: Callable[[Job[Any]], bool]


JOB_ACTIONS: Final[Mapping[str, JobAction]] = {
    "retry_job": JobAction("retried", lambda job: job.retry()),
    "retry_job_now": JobAction("retried", lambda job: job.retry(now=True)),
    "cancel_job": JobAction("cancelled", lambda job: job.cancel()),
    "interrupt_job": JobAction("interrupted", lambda job: job.cancel(running=True)),
}
QUEUE_ACTIONS: Final[Mapping[str, Callable[[Client, str], object]]] = {
    "pause_queue": lambda client, queue: client.jobs.pause(queue),
    "resume_queue": lambda client, queue: client.jobs.resume(queue),
    "run_schedule": lambda client, name: client.jobs.run_schedule(name),
}


class Search(NamedTuple):
    """The conditions for listed jobs. An empty one holds for all. `id` is an id or its beginning."""

    id: str = ""
    function: str = ""
    state: str = ""
    queue: str = ""
    argument: str = ""
    error: str = ""

    @classmethod
    def of(cls, query: Mapping[str, str]) -> Search:
        return cls(*(query.get(field, "") for field in cls._fields))

    def conditions(self) -> dict[str, Any]:
        """Return the keyword arguments for `Jobs.search` and `Jobs.retry_all`."""
        return {"id_prefix" if name == "id" else name: text for name, text in self._asdict().items() if text}


def list_jobs(directory: Path, search: Search, cursor: str = "") -> Json:
    """List one page of the jobs that match. If there are more, `order` says which these are.

    If some failed jobs have equal errors, `failures` has the largest groups, counted over all pages.

    Raises:
        InvalidInput: A condition or the cursor is not valid.
    """
    order = ORDERS.get(search.state, "newest")
    with connect(directory) as client:
        page = client.jobs.search(**search.conditions(), order=order, limit=JOBS_LISTED, after=cursor or None)
        groups = []
        if search.state == "failed" and page.total > 1:
            groups = equal_failures.of_jobs(client, search.conditions())
    if len(groups) == sum(group.jobs for group in groups):
        groups = []
    return {
        "jobs": [_summary(info) for info in page.jobs],
        "order": order if page.total > len(page.jobs) else "",
        "total": page.total,
        "next": page.next,
        "failures": [_group_row(group) for group in groups[:GROUPS_LISTED]],
        "failures_left_out": sum(group.jobs for group in groups[GROUPS_LISTED:]),
    }


def _group_row(group: equal_failures.JobGroup) -> Json:
    return {
        "function": page_text(group.function),
        "error": _page_headline(group.error),
        "count": group.jobs,
        "search": {"function": group.function, "error": group.search_text},
    }


def retry_matching(directory: Path, query: str) -> str:
    """Retry the jobs of a search, which is given as in a URL. Return a sentence with their number."""
    conditions = dict(parse_qsl(query, keep_blank_values=True))
    if not conditions.get("state") or not conditions.keys() <= set(Search._fields):
        raise InvalidInput(f"select the jobs as in state=failed&error=Timeout, by {', '.join(Search._fields)}")
    with connect(directory) as client:
        retried = client.jobs.retry_all(**Search.of(conditions).conditions())
    return f"Retried {plural(len(retried), 'job')}."


def show_job(directory: Path, queue: str, job_id: str) -> Json:
    """Describe one job in full. An empty `queue` stands for any.

    Raises:
        UnknownJob: No job has this id.
    """
    with connect(directory) as client:
        job = client.jobs.get(job_id, queue=queue or None)
        info = job.info()
        steps = job.steps()
        output = _output(client, job)
    facts = {label: page_text(value) for label, value in overview.job_values(info).items()}
    facts |= {label: _page_headline(error) for label, error in equal_failures.of_attempts(info.attempts)}
    details = {
        "facts": facts,
        "traceback": escape_lines(info.traceback) or _full_error(info.error),
        "parent": _link(info.parent_queue, info.parent),
        "steps": [_step_row(step) for step in _listed_steps(steps)],
        "steps_left_out": max(0, len(steps) - STEPS_LISTED),
    }
    return _summary(info) | details | output


def _output(client: Client, job: Job[Any]) -> Json:
    try:
        found = job.output(LINES_LISTED + 1)
    except Error as error:  # the rest of the job can still be shown
        return {"output": [], "output_note": page_text(str(error))}
    lines = [plain(line) | {"text": escape_lines(shorten(line.text, CHARACTERS_MAX))} for line in found[-LINES_LISTED:]]
    return {"output": lines, "output_note": overview.output_note(client, len(lines), is_cut=len(found) > len(lines))}


def _listed_steps(steps: list[StepInfo]) -> list[StepInfo]:
    """Choose up to STEPS_LISTED steps: the failed ones, then the unfinished ones, then the latest. Keep their order."""
    importance = {"done": 0, "registered": 0, "failed": 2}
    ranked = sorted(range(len(steps)), key=lambda index: importance.get(steps[index].state, 1))
    return [steps[index] for index in sorted(ranked[-STEPS_LISTED:])]


def _step_row(step: StepInfo) -> Json:
    return {
        "name": page_text(step.name),
        "kind": step.kind,
        "state": step.state,
        "ended_at": step.ended_at,
        "took": overview.step_duration_text(step),
        "outcome": page_text(overview.step_outcome_text(step)),
        "error": "" if step.child else _full_error(step.error),
        "child": _link(step.child_queue, step.child),
    }


def _link(queue: str | None, job_id: str | None) -> Json | None:
    return None if job_id is None else {"queue": queue, "id": job_id, "label": page_text(job_id)}


def _summary(info: JobInfo) -> Json:
    """Return a job's row in the list. `id` and `queue` are exact, for the buttons; `label` is the id as shown."""
    arguments = ""
    if info.args or info.kwargs:
        arguments = f"({shorten(overview.arguments_text(info), ARGUMENTS_CHARACTERS_MAX)})"
    note = info.waiting_for or _page_headline(info.error)
    if info.awaits_retry and info.error:
        note = f"{_page_headline(info.error)}; {info.waiting_for}"
    return {
        "id": info.id,
        "queue": info.queue,
        "label": page_text(info.id),
        "function": page_text(info.function),
        "state": info.state,
        "attempt": info.attempt,
        "note": page_text(note),
        "arguments": page_text(arguments),
        "awaits_retry": info.awaits_retry,
        "at": info.ended_at or info.started_at or info.enqueued_at,
    }


def _page_headline(error: str) -> str:
    return escape(shorten(headline(error), HEADLINE_CHARACTERS_MAX))


def _full_error(error: str) -> str:
    """Return an error with its line breaks, or "" if its headline shows all of it."""
    is_short = len(error) <= HEADLINE_CHARACTERS_MAX and "\n" not in error.strip()
    return "" if is_short else escape_lines(error)


def page_text(text: str) -> str:
    """Shorten a text of users, and make its control characters visible."""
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


def change_queue(directory: Path, verb: str, name: str) -> None:
    """Carry out one of QUEUE_ACTIONS on the queue or schedule with this name.

    Raises:
        InvalidInput: The name is not valid.
        UnknownJob: There is no such schedule.
    """
    with connect(directory) as client:
        QUEUE_ACTIONS[verb](client, name)


def list_streams(directory: Path) -> Json:
    """Describe the streams and their groups."""
    with connect(directory) as client:
        streams = overview.streams(client, ANSWER_S)
    for stream in streams:
        for group in stream.groups:
            group.blocked[:] = [record._replace(error=_page_headline(record.error)) for record in group.blocked]
    return {"streams": [plain(stream) | {"retention": overview.retention_text(stream.info)} for stream in streams]}
