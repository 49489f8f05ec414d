"""Tell the user about the archive when a cluster starts or stops, or gets another archive."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Final

from zcluster.cli.shared.app import App

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.config import ClusterSpec

FIRST_REPORT_S: Final = 5.0
LOOK_S: Final = 0.05
BACKUPS_MAX: Final = 5


def warn_of_failing_archive(app: App, cluster: Cluster) -> None:
    """Wait a moment for the running archiver's first success or failure, and warn unless it is a success."""
    from zcluster.base.text.escaping import escape
    from zcluster.system import archive_progress
    from zcluster.system.deployments import ARCHIVER

    target = cluster.spec.settings.archive
    if not target or not cluster.running:
        return
    app.transient("   waiting for the archiver …")
    problem = "it has not stored everything yet"
    give_up = time.monotonic() + FIRST_REPORT_S
    while time.monotonic() < give_up:
        archiver = cluster.identity(ARCHIVER)
        progress = archive_progress.read(cluster.directory, target)
        if progress is not None and progress.error:
            problem = progress.error  # it may be that of an earlier archiver
        elif progress is not None and archiver is not None and progress.complete_ms >= archiver.started_ms:
            return
        time.sleep(LOOK_S)
    app.warn(escape(f"the archive {target} is not up to date: {problem}. See: {app.command} status"))


def tell_of_backups(app: App, spec: ClusterSpec) -> None:
    """Say how to restore the latest histories of other clusters in a cluster's new archive."""
    from zcluster.admin.archive.place import open_own
    from zcluster.admin.archive.reading import read_histories
    from zcluster.admin.archive.s3 import WRITER_PATIENCE_S
    from zcluster.base.text.escaping import escape, shell_line
    from zcluster.errors import Error

    place = spec.settings.archive
    env_file = spec.settings.archive_env_file
    with suppress(Error, OSError):  # it is empty, or the archiver reports the failure
        histories = read_histories(open_own(spec, patience_s=WRITER_PATIENCE_S))
        for history in [one for one in histories if one.cluster_id != spec.cluster_id and one.ranges()][-BACKUPS_MAX:]:
            words = ["-c", "restored", "restore", place, "--history", history.name]
            words += [f"--archive-env-file={env_file}"] if env_file else []
            found = escape(f"{place} holds a backup of {history.title}, {history.ranges()[-1]}")
            app.warn(f"{found}. `up` restores nothing. To restore the backup:\n  {app.program} {shell_line(*words)}")


def warn_of_incomplete_archive(app: App, spec: ClusterSpec) -> None:
    from zcluster.system.archive_control import describe_incomplete

    if spec.path.exists() and (warning := describe_incomplete(spec)):
        app.warn(warning)


@contextmanager
def watching_previous_archive(app: App) -> Iterator[str]:
    """Yield the present archive. Warn if the block ends its use, and it may lack writes from before the block."""
    before = _find_spec(app.name)
    if before is None or not before.settings.archive:
        yield ""
        return
    from zcluster.system import archive_control, archive_progress

    began_ms = int(time.time() * 1000)
    was_complete = archive_control.is_complete(before)
    try:
        yield before.settings.archive
    finally:
        after = _find_spec(app.name)
        is_changed = after is not None and after.settings.archive != before.settings.archive
        progress = archive_progress.read(before.path, before.settings.archive)
        is_finished = progress is not None and progress.complete_ms >= began_ms
        if is_changed and not (was_complete or is_finished):
            reason = f" ({progress.error})" if progress is not None and progress.error else ""
            app.warn(f"the last writes may NOT be in the previous archive {before.settings.archive}{reason}")


def _find_spec(name: str) -> ClusterSpec | None:
    """Return a cluster's description, or None if it is absent or damaged."""
    from zcluster.config import find_directory, load_spec
    from zcluster.errors import Error

    with suppress(Error, OSError):
        return load_spec(find_directory(name))
    return None


def plan_stop(app: App, name: str, timeout: float, *, purge: bool = False) -> str:
    """Return a stop's line of progress. Warn if no archiver will finish, except before a purge, which refuses."""
    from zcluster.admin.access import Control
    from zcluster.config import find_directory, load_spec
    from zcluster.errors import Error

    work = f"stopping {name}"
    with suppress(Error, OSError):  # a damaged cluster can still be stopped
        spec = load_spec(find_directory(name))
        if spec.settings.archive and timeout > 0 and Control(spec.path).running():
            work += f", and archiving its last writes for up to {timeout:g}s"
        elif not purge:
            warn_of_incomplete_archive(app, spec)
    return f"   {work} …"
