"""Find the clusters of this machine that write to an archive, and check that their writes arrive in it."""

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final, NamedTuple

from zcluster import config
from zcluster.admin.archive.history import History, Moment
from zcluster.admin.archive.reading import Tell
from zcluster.admin.archive.replay import Located
from zcluster.admin.backups.archive_check import absence_from
from zcluster.admin.cluster import Cluster
from zcluster.admin.status.archive import PROMISED_S, ArchiveStatus
from zcluster.base.types import MS
from zcluster.errors import DamagedBackup, Error
from zcluster.host.platform.clock import monotonic
from zcluster.system import archive_control, archive_progress
from zcluster.system.archive_progress import ArchiveProgress

POLL_S: Final = 0.1
WAIT_S: Final = 3 * PROMISED_S
_STATES: Final = {"paused": "its archiver is paused", "down": "its archiver is down"}


class Writer(NamedTuple):
    """A cluster that has this archive, or once had it.

    Attributes:
        is_current: its setting still names the archive.
        progress: its archiver's report. Read the archive afterwards, so that the report cannot be ahead of it.
    """

    cluster: Cluster
    is_current: bool
    progress: ArchiveProgress


def local_clusters(chosen: str | None = None) -> list[Cluster]:
    """Return the readable clusters in the home directory, and the chosen one, which may lie elsewhere."""
    directories = sorted(path.parent for path in config.home().glob("*/cluster.json"))
    with suppress(Error):
        directories.append(config.find_directory(chosen))
    clusters = {}
    for directory in directories:
        with suppress(Error, OSError):
            config.load_spec(directory)
            clusters[directory.resolve()] = Cluster(directory)
    return list(clusters.values())


def writers_of(address: str, chosen: str | None = None) -> list[Writer]:
    """Return the clusters that write to an archive, or once did. A copy of an archive has none."""
    writers = []
    for cluster in local_clusters(chosen):
        own = cluster.spec.settings.archive
        if own and _normal(own) == _normal(address):
            progress = archive_progress.read(cluster.directory, own)
            writers.append(Writer(cluster, True, progress or ArchiveProgress(target=own)))
            continue
        spellings = (archive_progress.read(cluster.directory, place) for place in (address, _normal(address)))
        if progress := next(filter(None, spellings), None):
            writers.append(Writer(cluster, False, progress))
    return writers


def refuse_incomplete(located: Located) -> None:
    """Raise DamagedBackup for the latest state of a history whose stopped cluster may have later writes."""
    moment = located.moment
    if not moment.is_latest:
        return
    for cluster, is_current, _ in writers_of(moment.address):
        spec = cluster.spec
        is_original = is_current and spec.cluster_id == located.history.cluster_id and not spec.ephemeral
        if is_original and not cluster.running and (incomplete := archive_control.describe_incomplete(spec)):
            raise DamagedBackup(
                f"{incomplete}. To archive them: {config.command(cluster.directory)} up. To give them up, and restore "
                f"what the archive has:\n  {moment.advice('--index', str(located.span.last_index))}"
            )


def _normal(address: str) -> str:
    return address.rstrip("/") if "://" in address else os.path.realpath(address)


def check_writer(writer: Writer, histories: Sequence[History], warn: Tell) -> list[str]:
    """Return the problem of a cluster whose writes do not arrive in `histories`. Warn if it has another archive now."""
    cluster = writer.cluster
    status = cluster.describe().archive if writer.is_current and cluster.running else None
    if not cluster.running:
        if writer.is_current and (incomplete := archive_control.describe_incomplete(cluster.spec)):
            return [f"{incomplete}. To archive them: {config.command(cluster.directory)} up"]
        return []
    if status is None and (other := cluster.spec.settings.archive):
        warn(f"cluster {cluster.name!r} no longer writes to this archive, but to {other}")
        return []
    if status is None:
        reason: str | None = "its archive is switched off"
    else:
        reason = failure_of(status) or absence_from(histories, writer.progress)
    if reason is None:
        return []
    advice = f"{config.command(cluster.directory)} status"
    return [f"cluster {cluster.name!r} is running, but is not being archived here: {reason}. See: {advice}"]


def failure_of(status: ArchiveStatus) -> str | None:
    """Return why a running cluster's archiver does not do its work, or None if it does."""
    reasons = [_STATES.get(status.state), status.error]
    if status.lag_seconds > PROMISED_S:
        reasons.append(f"the archive is {status.lag_text}")
    return "; ".join(filter(None, reasons)) or None


def wait_for_archivers(moment: Moment, chosen: str | None, progress: Tell, warn: Tell) -> None:
    """Give the archive's running clusters time to archive their writes up to a moment, or up to now."""
    now_ms = time.time_ns() // MS
    wanted_ms = now_ms if moment.at_ms is None else min(moment.at_ms, now_ms)

    def has_arrived(writer: Writer) -> bool:
        report = archive_progress.read(writer.cluster.directory, writer.progress.target) or writer.progress
        return report.complete_ms >= wanted_ms or (moment.entry is not None and report.index >= moment.entry)

    for writer in writers_of(moment.address, chosen):
        if not writer.is_current or not writer.cluster.running or has_arrived(writer):
            continue
        status = writer.cluster.describe().archive
        if status is None or not status.lag_seconds:
            continue
        failure = failure_of(status)
        give_up = monotonic() + WAIT_S
        while failure is None and not has_arrived(writer):
            progress("waiting for the latest writes to be archived")
            time.sleep(POLL_S)
            failure = "the archive is behind" if monotonic() > give_up else None
        if failure is not None:
            warn(f"the latest writes of cluster {writer.cluster.name!r} are not archived: {failure}")
