"""The children of a workflow: storing one in a transaction with the step that names it, and reading its record.

The step holds [queue, id]. If another job has the child's `id` or `unique` text, the step names that job instead.
`child_results` waits for a child, and `child_retries` runs a failed one again.
"""

import time
import warnings
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NamedTuple

from zcluster.base.types import MS, SECOND
from zcluster.errors import Conflict, InvalidInput, UnknownJob
from zcluster.jobs.calls import enqueueing, holders
from zcluster.jobs.model import definition, django_tasks, records
from zcluster.jobs.model.definition import Function
from zcluster.jobs.model.records import JobRecord, Parent, QueueKeys
from zcluster.jobs.model.request import NewJob, Options, Template
from zcluster.jobs.model.transitions import Version, Write, add_write
from zcluster.jobs.values import UNTYPED, Signature, decode_plain, signature_of
from zcluster.jobs.workflow import child_retries
from zcluster.jobs.workflow.journal import Journal

POLL_INTERVAL_MIN: Final = 100 * MS
POLL_INTERVAL_MAX: Final = 30 * SECOND


class ChildCall(NamedTuple):
    """The function, arguments and options of a child.

    Attributes:
        function: a job function, or its name.
        announce: is called with the child's id after the run has committed it.
    """

    function: Function | str
    args: Sequence[Any]
    kwargs: Mapping[str, Any]
    options: Options
    announce: Callable[[str], None] | None = None


def inherit_metadata(chosen: Options, parent_metadata: bytes) -> Options:
    """Return a child's options with its parent's metadata, unless they have their own."""
    stored = chosen.metadata or parent_metadata
    if not stored:
        return chosen
    metadata = decode_plain(stored)
    if django_tasks.PATH in metadata:
        return chosen.updated({"metadata": django_tasks.without_task(metadata)})
    return chosen._replace(metadata=stored)


def child_call(function: Any, args: Sequence[Any], kwargs: Mapping[str, Any], chosen: Options) -> ChildCall:
    """Return the call of a job function, a name or a Django task.

    Raises:
        InvalidInput: the Django task belongs to another kind of backend.
    """
    if not django_tasks.is_task(function):
        return ChildCall(function, args, kwargs, chosen)
    backend = function.get_backend()
    if not hasattr(backend, "child_call"):
        raise InvalidInput(
            f"the task {function.module_path} cannot be a job, because its backend {function.backend!r} is not a "
            "zcluster.django.JobsBackend; choose one with using(backend=...)"
        )
    call: ChildCall = backend.child_call(function, args, kwargs, chosen)
    return call


def result_signature(function: Any) -> Signature:
    """Return the Signature that decodes a child's values. They are plain data if the function is not imported.

    Raises:
        WrongType: this is not a job function, a name or a Django task.
    """
    if django_tasks.is_task(function):
        return UNTYPED
    if isinstance(function, str):
        function = definition.defined.get(function)
        if function is None:
            return UNTYPED
    definition.required_spec(function)
    return signature_of(function)


def parent_of(journal: Journal, name: str) -> Parent:
    """Return the `parent` in the record of the child that this job has stored under a name."""
    return Parent(journal.keys.queue, journal.id, journal.record.created, name, journal.record.generation)


def store(journal: Journal, name: str, call: ChildCall) -> bytes:
    """Store a child and its step, or add both to the transaction of its options.

    Returns:
        The value of the step.

    Raises:
        WrongType, TooLarge, InvalidInput: as for `Jobs.enqueue`.
        Conflict: the `id` or `unique` text belongs to this job, or to a job of another function.
    """
    chosen = call.options
    value_bytes_max = journal.value_bytes_max
    template = journal.read(lambda: enqueueing.template_for(call.function, chosen, value_bytes_max))
    job = template.make(call.args, call.kwargs, parent_of(journal, name), journal.connect().kv.backend.command)
    value = records.encode((template.queue, job.id))
    while True:
        holder, writes = _plan(journal, template, job, chosen)
        if chosen.transaction is not None:
            journal.fence(chosen.transaction)
            earlier = enqueueing.holder_in_transaction(chosen, QueueKeys(template.queue), holder)
            if earlier is not None:
                holders.check_function(template.record.function, earlier.id, earlier.record)
                value, writes = records.encode((template.queue, earlier.id)), []
            for write in (journal.step_write(name, "enqueue", value), *writes):
                add_write(chosen.transaction, write)
            return value
        if holder and _is_usable(journal, template, job, holder):
            shared = records.encode((template.queue, holder))
            journal.commit(journal.step_write(name, "enqueue", shared))
            return shared
        if journal.commit(journal.step_write(name, "enqueue", value), *writes):
            if call.announce is not None:
                call.announce(job.id)
            return value


def _plan(journal: Journal, template: Template, job: NewJob, chosen: Options) -> tuple[str, list[Write]]:
    """Return the id of the job that has the child's `id` or `unique` text, if any, and the child's writes."""
    holder, writes = journal.read(lambda: holders.named_writes(job, QueueKeys(template.queue), chosen.unique))
    if not holder and chosen.id and journal.get(job.write.key) is not None:
        holder = job.id
    return holder, writes


def _is_usable(journal: Journal, template: Template, job: NewJob, holder: str) -> bool:
    """Check the job that stands in for a child. Return False if it has just been deleted."""
    key = QueueKeys(template.queue).jobs + holder
    if key == journal.keys.jobs + journal.id:
        raise Conflict(f"job {holder!r} cannot be its own child; give the child another id or unique text")
    value = journal.get(key)
    if value is None:
        return False
    record = records.JOB.read(key, value)
    holders.check_function(template.record.function, holder, record)
    if _is_undone_child(journal, record):
        raise Conflict(
            f"the id or unique text of the child belongs to job {holder!r}, whose work the compensations may have "
            "undone; put run.restarts in it"
        )
    warning = holders.taken_warning(job, record)
    if warning:
        warnings.warn(warning, enqueueing.IdTaken, stacklevel=5)
    return True


def _is_undone_child(journal: Journal, child: JobRecord) -> bool:
    parent = child.parent
    if parent is None or parent.generation >= journal.record.undone_before:
        return False
    return (parent.queue, parent.id, parent.created) == (journal.keys.queue, journal.id, journal.record.created)


# -- waiting for a child ----------------------------------------------------------------------------------------------
def load(journal: Journal, name: str, keys: QueueKeys, child_id: str) -> JobRecord:
    """Return the record of a child, after retrying the child if the workflow's own retry calls for that.

    Raises:
        UnknownJob: the store has no such job.
    """
    key = keys.jobs + child_id
    while True:
        value = journal.get(key)
        if value is None:
            raise missing(name, child_id)
        record = records.JOB.read(key, value)
        if record.state not in ("failed", "cancelled") or record.parent != parent_of(journal, name):
            return record
        if not child_retries.maybe_retry(journal, name, keys, Version(child_id, value, record)):
            return record


def missing(name: str, child_id: str) -> UnknownJob:
    """Return the error for a child that is not in the store."""
    return UnknownJob(
        f"the child {name!r}, job {child_id!r}, was deleted from the store, or its transaction was not committed"
    )


def check_can_run(journal: Journal, name: str, keys: QueueKeys, child: JobRecord) -> None:
    """Raise Conflict if a workflow is about to wait for a child that waits for the workflow's key."""
    if child.key and child.key == journal.record.key and keys.queue == journal.keys.queue:
        raise Conflict(
            f"the child {name!r} has the workflow's key {child.key!r}, so it cannot begin while the workflow waits "
            "for it; give it another key or queue"
        )


def poll_interval(journal: Journal, name: str, child: JobRecord) -> int:
    """Return the nanoseconds until the next look at a job that stands in for a child, and so sends no signal.

    Returns:
        0 for the workflow's own child.
    """
    if child.parent == parent_of(journal, name):
        return 0
    return look_interval(child)


def look_interval(child: JobRecord) -> int:
    """Return the nanoseconds between two looks at a job. They grow with its age."""
    age = time.time_ns() - child.queued
    return min(max(age // 10, POLL_INTERVAL_MIN), POLL_INTERVAL_MAX)
