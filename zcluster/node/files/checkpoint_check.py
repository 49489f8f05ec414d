"""Verify the newest checkpoint in the background if the replica suspects damage (see `snapshots.Checkpoints`). Pure."""

from functools import partial
from pathlib import Path

from zcluster.base.types import SnapshotMeta
from zcluster.errors import StorageError
from zcluster.node.files.local import DiskQueue, LocalFiles
from zcluster.storage.checkpoint import verify_or_set_aside


def check_checkpoint(local: LocalFiles, reader: DiskQueue, checkpoints: Path) -> None:
    """Begin the check. Its result goes to the replica, and damage is reported as an event."""
    replica = local.replica
    meta = replica.newest_checkpoint
    replica.checkpoints.begin_check()
    job = partial(verify_or_set_aside, local.directory.disk, checkpoints, meta, replica.cluster_id)
    reader.submit(job, partial(_checked, local, meta))


def _checked(local: LocalFiles, meta: SnapshotMeta, error: StorageError | None) -> None:
    # The checked checkpoint may have been pruned after newer ones were written.
    if meta.index != local.replica.checkpoints.index:
        error = None
    if error is not None:
        local.loop.report("checkpoint_damaged", index=meta.index, reason=str(error))
    local.replica.checkpoint_checked(local.loop.now(), is_intact=error is None)
