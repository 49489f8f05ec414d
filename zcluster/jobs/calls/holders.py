"""Finding the job that holds the `id` or the `unique` text of a new one, as steps."""

from zcluster.client.steps import Steps
from zcluster.errors import Conflict
from zcluster.jobs.calls.overview import read
from zcluster.jobs.model import records
from zcluster.jobs.model.records import JobRecord, QueueKeys
from zcluster.jobs.model.request import NewJob
from zcluster.jobs.model.transitions import Write


def named_writes(job: NewJob, keys: QueueKeys, unique: str) -> Steps[tuple[str, list[Write]]]:
    """Return the id of the job that holds a `unique` text, if any, and the writes that store `job` unless one does."""
    if not unique:
        return "", [job.write]
    stored, holder = yield from unique_holder(keys, unique)
    expected = None if holder else stored
    ref = records.reference(job.id, job.created)
    return holder, [job.write, Write(keys.uniques + unique, expected, ref.encode())]


def unique_holder(keys: QueueKeys, text: str) -> Steps[tuple[bytes | None, str]]:
    """Return the value of a `unique` key, and the id of its job. That is empty if the key has outlived the job."""
    stored = yield from read(keys.uniques + text)
    if stored is None:
        return None, ""
    ref = stored.decode(errors="replace")
    job_id = records.id_of(ref)
    value = yield from read(keys.jobs + job_id)
    if value is None:
        return stored, ""
    record = records.JOB.read(keys.jobs + job_id, value)
    if record.ended or records.reference(job_id, record.created) != ref:
        return stored, ""
    return stored, job_id


def conflict(function: str, holder_id: str, holder: JobRecord) -> Conflict | None:
    """Return the error for a new job of this function, if the job with its `id` or `unique` text calls another."""
    if holder.function == function:
        return None
    return Conflict(
        f"the id or unique text belongs to job {holder_id!r}, which calls {holder.function} and not {function}; "
        "choose another, for example with the function's name in front"
    )


def check_function(function: str, holder_id: str, holder: JobRecord) -> None:
    """Raise the `conflict`, if there is one."""
    if error := conflict(function, holder_id, holder):
        raise error


def taken_warning(job: NewJob, holder: JobRecord) -> str:
    """Return the text of an IdTaken warning if a cancelled or failed job has the id of a new one."""
    if holder.created == job.created or holder.state not in ("cancelled", "failed"):
        return ""
    return (
        f"nothing was enqueued, because the id {job.id!r} belongs to a {holder.state} job, which is returned instead. "
        "To run that job again, call its retry(). To allow a new job once the old one has ended, use unique= for id="
    )
