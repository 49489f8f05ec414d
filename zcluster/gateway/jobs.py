"""The routes of the jobs: enqueueing, following, cancelling, and sending messages.

A job stores its function's name and plain JSON values as MessagePack. A job runner looks the name up among the
functions that it has loaded, and converts the values by that function's annotations. A right on a job is the right on
its function.
"""

from collections.abc import Callable
from contextlib import suppress
from datetime import datetime
from functools import partial
from typing import Annotated, Any, Final
from urllib.parse import quote

import msgspec
from msgspec import Meta
from starlette.responses import Response

from zcluster.client.steps import Steps, run_async
from zcluster.errors import Conflict, LimitReached, Timeout, UnknownJob, WrongType
from zcluster.gateway import receipts
from zcluster.gateway.admission import Caller, forbidden
from zcluster.gateway.exchange import JSON, Exchange, Route, json_response
from zcluster.gateway.problems import Problem, invalid, public_text
from zcluster.gateway.receipts import ReceiptSlot
from zcluster.gateway.tokens import Rights
from zcluster.gateway.values import Arguments, Input, check_plain, jsonable
from zcluster.jobs.calls import enqueueing, holders, outbox, quota, single_job
from zcluster.jobs.calls.overview import confirm_read, read
from zcluster.jobs.calls.single_job import Handle
from zcluster.jobs.model import django_tasks, records
from zcluster.jobs.model.info import JobInfo
from zcluster.jobs.model.records import QueueKeys, State
from zcluster.jobs.model.request import NO_OPTIONS, NewJob, Options
from zcluster.jobs.retries import Abort
from zcluster.services.responses import HTTPException

WAIT_S_MAX: Final = 300
Name = Annotated[str, Meta(min_length=1, max_length=200)]


class Enqueue(Arguments, kw_only=True):
    """A call of a job function, with the options of `jobs.options`. `at` is a time, or seconds since 1970."""

    function: Name
    id: Name | None = None
    unique: Name | None = None
    delay: float | None = None
    at: datetime | float | None = None
    key: Name | None = None
    replace: bool | None = None
    priority: int | None = None
    queue: str | None = None
    expires: float | None = None
    metadata: dict[str, Any] | None = None


class JobQuery(Input):
    queue: str | None = None


class InfoQuery(JobQuery):
    wait: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = 0


class CancelQuery(JobQuery):
    running: bool = False


class SendQuery(JobQuery):
    id: Name | None = None


class Enqueued(msgspec.Struct):
    """The id of the new job, or of the job that already has the `id` or the `unique` text."""

    id: str
    queue: str


class JobAnswer(msgspec.Struct):
    """A job, with the other fields of `JobInfo` except `traceback` and `runner`.

    `error` has an exception's text only for an `Abort`, an `HTTPException`, or an argument that does not fit.
    """

    id: str
    function: str
    state: State
    result: Any
    error: str


class Cancelled(msgspec.Struct):
    """`cancelled` is true if no further run of the job begins."""

    cancelled: bool


class Sent(msgspec.Struct):
    """`sent` is false if the message came too late."""

    sent: bool


# -- enqueueing -------------------------------------------------------------------------------------------------------
async def enqueue(exchange: Exchange) -> Response:
    """Store a job."""
    request = await exchange.read_json(Enqueue)
    exchange.caller.require_write(f"jobs/{request.function}")
    check_plain(request.args, request.kwargs, request.metadata)
    if django_tasks.PATH in (request.metadata or {}):  # Django's backend imports the path in it
        raise invalid(f"the key {django_tasks.PATH!r} of `metadata` is reserved")
    given = msgspec.structs.asdict(request)
    chosen = NO_OPTIONS.updated({name: given[name] for name in given.keys() - {"function", "args", "kwargs"}})
    kv = exchange.client.kv

    async def store(slot: ReceiptSlot | None, *_: object) -> Any:
        value_bytes_max = kv.backend.current_settings().value_bytes_max
        template = await run_async(kv, enqueueing.named_template(request.function, chosen, value_bytes_max))
        job = template.make(request.args, request.kwargs, command=kv.backend.command)
        recipe = _store(exchange.caller, job, template.record.function, template.queue, chosen)
        return await receipts.run_once(exchange.caller, slot, recipe, {"id": job.id, "queue": template.queue})

    async def store_with_room(slot: ReceiptSlot | None) -> Any:
        try:
            return await receipts.replay_or(store, slot)
        except LimitReached as refusal:
            return await run_async(kv, quota.with_room(partial(store, slot), refusal))

    answer = await receipts.once(exchange, store_with_room)
    response = json_response(answer, 202)
    response.headers["location"] = f"jobs/{quote(answer['id'], safe='')}?queue={quote(answer['queue'])}"
    return response


def _store(caller: Caller, job: NewJob, function: str, queue: str, chosen: Options) -> Steps[dict[str, str]]:
    """Store a job unless its id or its `unique` text is taken. The token must have the right on those it replaces."""
    keys = QueueKeys(queue)
    if chosen.replace and "jobs/*" not in caller.token.write:
        for other in (yield from single_job.select("waiting", queue, None, None)):
            if other.record.key == chosen.key and not caller.writable.allows(f"jobs/{other.record.function}"):
                raise Problem(403, "NoPermission", "`replace` would cancel a job that this token may not write")
    while True:
        holder, writes = yield from holders.named_writes(job, keys, chosen.unique)
        if not holder and (yield partial(quota.transact, writes)):
            return {"id": job.id, "queue": queue}
        holder = holder or job.id
        function_of_holder = yield from _function_of(queue, holder)
        if function_of_holder is None or not (yield from confirm_read(keys.jobs + holder)):
            continue
        if function_of_holder != function:
            raise Conflict("a job of another function has this `id` or `unique` text; choose another")
        return {"id": holder, "queue": queue}


def _function_of(queue: str, job_id: str) -> Steps[str | None]:
    key = QueueKeys(queue).jobs + job_id
    value = yield from read(key)
    if value is None:
        return None
    return records.JOB.read(key, value).function


# -- one job ----------------------------------------------------------------------------------------------------------
async def _find(exchange: Exchange, rights: Rights, action: str) -> Handle:
    """Return the job of a request, if these rights cover its function."""
    job_id = exchange.names["id"]
    if not rights.has_any("jobs"):
        raise forbidden(action, "jobs/")
    kv = exchange.client.kv
    queue = await run_async(kv, single_job.find(job_id, exchange.query.queue))
    job_id, _ = await run_async(kv, outbox.read_job(QueueKeys(queue), job_id))
    function = await run_async(kv, _function_of(queue, job_id))
    if function is None:
        raise UnknownJob(f"the job {job_id!r} is no longer kept")
    _require(rights, action, function)
    return Handle(queue, job_id, exchange.client.systems.directory)


def _require(rights: Rights, action: str, function: str) -> None:
    if not rights.allows(f"jobs/{function}"):
        raise Problem(403, "NoPermission", f"this token may not {action} the jobs of this job's function")


async def get_job(exchange: Exchange) -> Response:
    """Describe a job. With `wait`, first wait that many seconds at most for its end.

    `queue` names the queue in which to look for the id.
    """
    kv = exchange.client.kv
    job = await _find(exchange, exchange.caller.readable, "read")
    info = None
    if exchange.query.wait:
        deadline = single_job.deadline_after(exchange.query.wait)
        exchange.query.wait = 0  # a read whose answer finds no room is made again
        async with exchange.waiting():
            with suppress(Timeout):
                info = await run_async(kv, single_job.wait(job, deadline), deadline)
    if info is None:
        info = await run_async(kv, single_job.info(job))
    _require(exchange.caller.readable, "read", info.function)  # another job may have taken the id meanwhile
    return json_response(_public_info(info))


def _public_info(info: JobInfo) -> Any:
    fields = msgspec.structs.asdict(info)
    del fields["traceback"], fields["runner"]
    fields["waiting_for"] = _without_cause(info.waiting_for)
    fields["attempts"] = [msgspec.structs.asdict(attempt) for attempt in info.attempts]
    for part in (fields, *fields["attempts"]):
        if _is_for_caller(part["error_type"], part["error"]) and not info.arguments_hidden:  # it may quote them
            part["error"] = public_text(part["error"])
        else:
            part["error"] = part["error_type"].rpartition(".")[2] or _without_cause(part["error"])
    return jsonable(fields)


def _is_for_caller(error_type: str, error: str) -> bool:
    """Return whether an exception's text is meant for the caller. Another may hold a secret, or other users' data."""
    if error_type == _full_name(WrongType):
        return error.startswith("WrongType: the stored argument ")
    return error_type in map(_full_name, (Abort, HTTPException))


def _full_name(kind: type) -> str:
    return f"{kind.__module__}.{kind.__qualname__}"


def _without_cause(sentence: str) -> str:
    """Drop what follows the first clause: an exception's text, or advice for the cluster's owner.

    >>> _without_cause("it waits to retry the step 'pay' until 12:00:00 UTC, after KeyError: 'secret'")
    "it waits to retry the step 'pay' until 12:00:00 UTC, after KeyError"
    """
    return public_text(sentence.partition(": ")[0].partition("; ")[0])


async def _change(exchange: Exchange, recipe: Callable[[Handle], Steps[bool]]) -> bool:
    """Run a recipe that changes a job, once for each Idempotency-Key."""

    async def decide(slot: ReceiptSlot | None) -> Any:
        job = await _find(exchange, exchange.caller.writable, "write")
        return await receipts.run_once(exchange.caller, slot, recipe(job), True)

    is_delete = exchange.scope["method"] == "DELETE"
    return bool(await receipts.once(exchange, partial(receipts.replay_or, decide), is_delete=is_delete))


async def cancel(exchange: Exchange) -> Response:
    """Cancel a job that waits or has failed. With `running=true`, also one that runs."""
    return json_response(Cancelled(await _change(exchange, lambda job: single_job.cancel(job, exchange.query.running))))


async def send(exchange: Exchange) -> Response:
    """Send a workflow the JSON value in the body, or `true` if that is empty.

    With `id`, a repeated message is stored only once.
    """
    value = await exchange.read_json(object, default=b"true")
    check_plain([value])

    def recipe(job: Handle) -> Steps[bool]:
        return single_job.send(job, exchange.names["name"], value, exchange.query.id, exchange.client.kv.backend)

    return json_response(Sent(await _change(exchange, recipe)))


_ONCE: Final = (receipts.HEADER,)
ROUTES: Final = (
    Route("POST", "/v1/jobs", enqueue, {JSON: Enqueued}, 202, bodies={JSON: Enqueue}, headers=_ONCE),
    Route("GET", "/v1/jobs/{id}", get_job, {JSON: JobAnswer}, query=InfoQuery),
    Route("DELETE", "/v1/jobs/{id}", cancel, {JSON: Cancelled}, query=CancelQuery, headers=_ONCE),
    Route("POST", "/v1/jobs/{id}/messages/{name}", send, {JSON: Sent}, 200, SendQuery, {JSON: Any}, _ONCE),
)
