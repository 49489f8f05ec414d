"""Describing the steps of a workflow from what its runs have stored. As steps. Stored pickles are never loaded."""

from collections.abc import Mapping

from msgspec.structs import replace

from zcluster.client.steps import Steps
from zcluster.jobs import options
from zcluster.jobs.calls import messages, single_job
from zcluster.jobs.calls.overview import listing, read
from zcluster.jobs.calls.single_job import Handle
from zcluster.jobs.model import records
from zcluster.jobs.model.info import HIDDEN, StepInfo, seconds
from zcluster.jobs.model.records import DataKeys, JobRecord, QueueKeys, StepRecord
from zcluster.jobs.values import decode_plain, shown


def describe(job: Handle, reveal: bool) -> Steps[list[StepInfo]]:
    """Return the steps that have ended and the children, in order, then the compensations, and then the wait."""
    options.checked_flag("reveal", reveal)
    stored = yield from single_job.load(job)
    (brief,) = yield from single_job.describe([stored], job.directory)
    data = QueueKeys(job.queue).data(stored.id, stored.record)
    if (yield from read(data.history)) == records.OLD_HISTORY:
        return []
    failures = yield from _read_all(data.outcomes + "failure ")
    steps = _latest_by_step(failures) | (yield from _read_all(data.steps))
    infos = []
    for name, step in sorted(steps.items(), key=lambda item: item[1].began or item[1].at):
        if records.retried_step(name):
            continue
        if step.kind == "enqueue":
            info = yield from _child(name, step)
        else:
            info = _ended_step(name, step)
        if brief.arguments_hidden and not reveal and info.result is not None:
            info = replace(info, result=HIDDEN)
        infos.append(info)
    infos += yield from _compensations(data, stored.record)
    wait = _wait(stored.record, brief.waiting_for)
    return infos if wait is None else [*infos, wait]


def _read_all(prefix: str) -> Steps[dict[str, StepRecord]]:
    values = yield from listing(prefix)
    return {key.removeprefix(prefix): records.STEP.read(key, value) for key, value in values.items()}


def _latest_by_step(failures: Mapping[str, StepRecord]) -> dict[str, StepRecord]:
    """Return each step's latest failure. `failures` is by "EPOCH CALL NAME", and an epoch has two words."""
    in_order = sorted(failures.items(), key=lambda item: item[1].at)
    return {name.split(" ", 3)[-1]: failure for name, failure in in_order}


def _ended_step(name: str, step: StepRecord) -> StepInfo:
    name = messages.shown_step(name)
    info = StepInfo(name=name, kind=step.kind, state="done", started_at=seconds(step.began), ended_at=seconds(step.at))
    if step.kind != "failure":
        return replace(info, result=shown(step.value))
    text, _pickle = decode_plain(step.value)
    return replace(info, kind="step", state="failed", error=text)


def _child(name: str, step: StepRecord) -> Steps[StepInfo]:
    """Describe the step that has enqueued a child, with the child's present state and outcome."""
    queue, child_id = decode_plain(step.value)
    info = StepInfo(
        name=name, kind="child", state="deleted", started_at=seconds(step.at), child=child_id, child_queue=queue
    )
    keys = QueueKeys(queue)
    value = yield from read(keys.jobs + child_id)
    if value is None:
        return info
    child = records.JOB.read(keys.jobs + child_id, value)
    info = replace(info, state=child.state, ended_at=seconds(child.ended), error=child.error)
    if child.state != "done":
        return info
    result = child.result or (yield from read(keys.data(child_id, child).result))
    return replace(info, result=shown(result) if result else None)


def _compensations(data: DataKeys, record: JobRecord) -> Steps[list[StepInfo]]:
    """Describe the compensations, in the order in which they run."""
    registered = yield from _read_all(data.outcomes + records.UNDO_OUTCOMES)
    ends = yield from _read_all(data.outcomes + records.UNDONE_OUTCOMES)
    next_error = "" if record.undoing is None else record.undoing.error
    infos = []
    for number in sorted(registered, key=int, reverse=True):
        info = StepInfo(
            name=records.decode_compensation(registered[number].value).name, kind="undo", state="registered"
        )
        if end := ends.get(number):
            error = end.value.decode()
            info = replace(info, state="failed" if error else "done", error=error)
            info = replace(info, started_at=seconds(end.began), ended_at=seconds(end.at))
        elif record.ended and record.is_undone:
            info = replace(info, state="skipped")
        elif next_error:
            info, next_error = replace(info, state="failed", error=next_error), ""
        infos.append(info)
    return infos


def _wait(record: JobRecord, waiting_for: str) -> StepInfo | None:
    """Describe the sleep or `receive` in which a workflow is suspended. An awaited child has its step already."""
    wait = record.wait
    if record.state != "waiting" or wait is None or not wait.pending or records.is_for_child(wait):
        return None
    return StepInfo(
        name=records.retried_step(wait.step) or messages.shown_step(messages.step_name(wait.step, wait.call + 1)),
        kind="receive" if wait.signal else "sleep",
        state="waiting",
        waiting_for=waiting_for,
    )
