"""The order in which a shared store has taken the jobs of a queue. Unlike their times, it depends on no host's clock.

A watch delivers jobs in that order. A listing is sorted by revisions to match, so all job runners agree.

This is the order of a key's jobs, also for `replace`. Overlapping calls of `enqueue` have no order. If a job was sent
back by `retry()` and its claim has just been given back, a job runner that starts then puts it last. Jobs that share no
key are ordered by the enqueuing programs' clocks. Leases, `concurrency` and `unique` depend on no clock.
"""

from typing import NamedTuple, Protocol, runtime_checkable

from zcluster.jobs.model import records
from zcluster.jobs.model.records import QueueKeys
from zcluster.system.shared_data import RESTORE_KEY


class StoredValue(Protocol):
    value: bytes
    create_revision: int
    mod_revision: int


@runtime_checkable
class RevisionLister(Protocol):
    def list_with_revisions(self, prefix: str, timeout: float) -> tuple[int, dict[str, StoredValue]]:
        """Return the revision of a listing, and its keys."""


class Listing(NamedTuple):
    """The keys of a queue, and the revision after which a watch must begin."""

    revision: int
    values: dict[str, bytes]


def list_by_arrival(store: RevisionLister, keys: QueueKeys, timeout: float) -> Listing:
    """List a queue. Jobs that have arrived together, in a transaction or a restore, are ordered by their times."""
    _, marks = store.list_with_revisions(RESTORE_KEY, timeout)
    restored_at = marks[RESTORE_KEY].mod_revision if RESTORE_KEY in marks else 0
    revision, stored = store.list_with_revisions(keys.prefix, timeout)

    def arrival(key: str) -> tuple[int, int]:
        version = stored[key]
        record = records.JOB.try_read(version.value) if key.startswith(keys.jobs) else None
        if record is None:
            return revision + 1, 0
        # A retry sends a job to the end of its line. One that has been claimed since is at the front again.
        was_just_retried = record.queued != record.created and not record.started and not record.runner
        retried_at = version.mod_revision if was_just_retried else 0
        return max(version.create_revision, retried_at, restored_at), record.queued

    return Listing(revision, {key: stored[key].value for key in sorted(stored, key=arrival)})
