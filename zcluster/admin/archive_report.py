"""Find out how far a cluster's archive is behind, without asking the archiver, which may be dead or frozen.

The archiver's last report names an entry, and a replica's log has the time of the first write after it.
"""

import time
from collections.abc import Mapping
from contextlib import suppress

from zcluster.admin.access import ANSWER_S, find_leader
from zcluster.admin.archive.writes import oldest_write_ms
from zcluster.admin.status.archive import ArchiveStatus
from zcluster.admin.status.replies import NodeReply, SupervisorReply
from zcluster.config import ClusterSpec
from zcluster.system import archive_control, archive_progress
from zcluster.system.archive_progress import ArchiveProgress


def describe_archive(
    spec: ClusterSpec, supervisor: SupervisorReply | None, replies: Mapping[str, NodeReply]
) -> ArchiveStatus:
    """Describe the archive of a cluster that has one. `supervisor` is None if the cluster is stopped."""
    target = spec.settings.archive
    progress = archive_progress.read(spec.path, target) or ArchiveProgress(target=target)
    status = ArchiveStatus(target=target, state=_state(supervisor), index=progress.index, gaps=progress.gaps)
    if supervisor is None and archive_control.is_complete(spec):
        return status
    status.error = progress.error or None
    oldest_ms = _oldest_unarchived_ms(spec, progress, replies)
    if oldest_ms is not None:
        status.lag_seconds = max(0.001, round(time.time() - oldest_ms / 1000, 3))  # the clock may have been set back
    if supervisor is not None and (process := supervisor.archiver) is not None:
        status.pid, status.restarts = process.pid, process.restarts
        if process.pid is None:
            status.error = status.error or process.exit
    return status


def _state(supervisor: SupervisorReply | None) -> str:
    if supervisor is None or supervisor.archiver is None:
        return "stopped"
    if supervisor.archiver.paused:
        return "paused"
    return "running" if supervisor.archiver.pid else "down"


def _oldest_unarchived_ms(spec: ClusterSpec, progress: ArchiveProgress, replies: Mapping[str, NodeReply]) -> int | None:
    """Return the time of the oldest write that is not archived, an earlier time if it is unknown, or None."""
    leader, _ = find_leader(spec, replies)
    if progress.index and leader is not None:
        with suppress(LookupError):
            return oldest_write_ms(spec, leader, progress.index, ANSWER_S)
    configured_ms = int((spec.path / "cluster.json").stat().st_mtime * 1000)
    return progress.complete_ms or progress.started_ms or configured_ms
