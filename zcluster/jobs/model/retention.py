"""The rules that purging, making room and the job runners share when they delete jobs. Pure.

A job is normally deleted with its data, in one transaction. If it has more data keys than a transaction may delete:

    1. One transaction deletes the record and sets the signal DELETED. From then on, the job cannot be retried.
    2. The data keys are deleted.
    3. The signals are deleted.

After a crash in between, the signal leads a job runner, a purge or a client in need of room to the remaining data.
"""

from typing import Final

from zcluster.jobs.model import records
from zcluster.jobs.model.records import DataKeys, JobRecord, Parent, QueueKeys
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import Write

DELETED: Final = "deleted"


def needs_child(record: JobRecord, parent: Parent, now: int = NEVER) -> bool:
    """Return whether a child must stay for the job that now has the id of its `parent`, and has this record.

    Args:
        now: if given, a done job keeps its children until its own `keep` is over. Otherwise it keeps none.
    """
    if record.created != parent.created or record.generation > parent.generation:
        return False
    return record.state != "done" or (now != NEVER and now < record.ended + record.keep)


def leaving_data(keys: QueueKeys, deletion: Write) -> Write:
    """Turn the result of `transitions.delete` into step 1 above."""
    assert deletion.expected is not None
    record = records.JOB.read(deletion.key, deletion.expected)
    ref = records.reference(deletion.key.removeprefix(keys.jobs), record.created)
    return Write(deletion.key, deletion.expected, None, others=((keys.signal(ref, DELETED), b""),))


def leftover_prefixes(keys: QueueKeys, ref: str) -> tuple[str, str]:
    """Return the prefixes of steps 2 and 3 above, in that order."""
    return DataKeys(keys.queue, ref).prefix, keys.signal(ref, "")
