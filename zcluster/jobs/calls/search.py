"""Finding jobs by their arguments and errors, a page at a time. As steps.

There is no index: the client reads every record and does the matching itself. Arguments are decoded as plain data, so
a search runs no code of the jobs.
"""

from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, Literal, NamedTuple

from zcluster.client.steps import Steps
from zcluster.errors import InvalidInput, WrongType
from zcluster.jobs import options
from zcluster.jobs.calls import declarations, single_job
from zcluster.jobs.calls.overview import live_runners, read
from zcluster.jobs.calls.single_job import StoredJob
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.info import JobPage
from zcluster.jobs.model.records import JobRecord, QueueKeys, latest_error
from zcluster.jobs.values import shown_arguments

Order = Literal["oldest", "newest", "latest"]
_RANKS: Final[Mapping[str, Callable[[JobRecord], int]]] = {
    "oldest": lambda record: record.created,
    "newest": lambda record: -record.created,
    "latest": lambda record: -(record.ended or record.created),
}


class Query(NamedTuple):
    """The conditions of `Jobs.search`. One that is None holds for every job."""

    state: str | None = None
    queue: str | None = None
    function: Function | str | None = None
    argument: str | None = None
    error: str | None = None
    id_prefix: str | None = None


class _Place(NamedTuple):
    """A job's place in an order. It stays valid when that job is deleted."""

    rank: int
    queue: str
    id: str


def page(query: Query, order: Order, limit: int, after: str | None, directory: str) -> Steps[JobPage]:
    """Count the jobs that match, and describe the first `limit` of those after the cursor `after`."""
    if order not in _RANKS:
        raise InvalidInput(f"order must be one of {', '.join(_RANKS)}, not {order!r}")
    options.checked_integer("limit", limit, 1)
    start = None if after is None else _parse_cursor(after, order)
    total = 0
    first: list[StoredJob] = []  # with one job more than the page, if there is a next page

    def place_of(job: StoredJob) -> _Place:
        return _Place(_RANKS[order](job.record), job.queue, job.id)

    def take(jobs: list[StoredJob]) -> None:
        nonlocal total
        total += len(jobs)
        first.extend(job for job in jobs if start is None or place_of(job) > start)
        if len(first) > 2 * limit:
            first[:] = sorted(first, key=place_of)[: limit + 1]

    yield from find(query, take)
    first.sort(key=place_of)
    cursor = None
    if len(first) > limit:
        last = place_of(first[limit - 1])
        cursor = f"{order}/{last.rank}/{last.queue}/{last.id}"
    infos = yield from single_job.describe(first[:limit], directory)
    return JobPage(jobs=infos, total=total, next=cursor)


def _parse_cursor(cursor: str, order: Order) -> _Place:
    try:
        rank, queue, job_id = str(cursor).removeprefix(f"{order}/").split("/", 2)
        return _Place(int(rank), queue, job_id)
    except ValueError:
        raise InvalidInput(f"after must be the `next` of a page in the same order, not {cursor!r}") from None


def find(query: Query, take: Callable[[list[StoredJob]], object]) -> Steps[None]:
    """Pass all jobs that match to `take`, some at a time."""
    argument = _checked_text("argument", query.argument).casefold()
    error = _checked_text("error", query.error).casefold()
    id_prefix = _checked_text("id_prefix", query.id_prefix)
    if not id_prefix.isprintable() or len(id_prefix) > 2 * options.NAME_LENGTH_MAX:
        return
    arguments = _Arguments()

    def visit(jobs: list[StoredJob]) -> Steps[None]:
        matches = []
        for job in jobs:
            latest = latest_error(job.record)
            if error and error not in latest.error.casefold() and error != latest.error_type.casefold():
                continue
            if not argument or _has_match((yield from arguments.visible(job)), argument):
                matches.append(job)
        take(matches)

    yield from single_job.scan(query.state, query.queue, query.function, visit, id_prefix)


def _checked_text(name: str, text: object) -> str:
    """Return a condition's text, or "" for None. An empty text is refused, since it would select every job."""
    if text is None:
        return ""
    if not isinstance(text, str):
        raise WrongType(f"{name} must be a string, not {type(text).__name__}")
    if not text:
        raise InvalidInput(f"{name} is empty; give a text to look for, or leave it out")
    return text


class _Function(NamedTuple):
    """The facts about a function that the records of its older jobs may lack."""

    hides_arguments: bool
    parameters: str


class _Arguments:
    """Reads the arguments of jobs for one search."""

    def __init__(self) -> None:
        self._functions: dict[tuple[str, str], _Function] = {}  # by queue and name

    def visible(self, job: StoredJob) -> Steps[list[tuple[str, Any]]]:
        """Return the name and value of each argument, or nothing if they are hidden. An unknown name is empty."""
        record = job.record
        function = yield from self._function(job.queue, record.function)
        if record.hidden or function.hides_arguments:
            return []
        encoded = record.arguments or (yield from read(QueueKeys(job.queue).data(job.id, record).arguments))
        if encoded is None:  # the job has just been deleted
            return []
        args, kwargs = shown_arguments(encoded)
        names = iter((record.parameters or function.parameters).split())
        return [(next(names, ""), value) for value in args] + list(kwargs.items())

    def _function(self, queue: str, name: str) -> Steps[_Function]:
        if (queue, name) not in self._functions:
            runners = yield from live_runners(QueueKeys(queue), "")
            function = _Function(any(name in runner.hidden for runner in runners.values()), "")
            declared = yield from declarations.load(name)
            if declared is not None:
                function = _Function(function.hides_arguments or declared.hidden, declared.parameters)
            self._functions[queue, name] = function
        return self._functions[queue, name]


def _has_match(arguments: list[tuple[str, Any]], text: str) -> bool:
    """Return whether a value contains `text`; or, if that is NAME=VALUE, whether a value of that name equals VALUE."""
    wanted_name, _, wanted_value = text.partition("=")
    is_exact = wanted_name.isidentifier() and bool(wanted_value.strip("="))  # Base64 may end in "=="
    for argument in arguments:
        for name, value in _leaves(*argument):
            is_named = bool(name and wanted_value) and name.casefold() == wanted_name
            if is_named and wanted_value in (value.casefold(), repr(value).casefold()):
                return True
            if not is_exact and text in value.casefold():
                return True
    return False


def _leaves(name: str, value: object) -> Iterator[tuple[str, str]]:
    """Yield each single value inside a value as text, with the name of its nearest parameter or field."""
    if isinstance(value, dict):
        for key, item in value.items():
            yield from _leaves("", key)
            yield from _leaves(str(key), item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _leaves(name, item)
    elif isinstance(value, bytes):
        yield name, value.decode(errors="replace")
    else:
        yield name, str(value)
