"""Look at a cluster's archive for a few seconds, before a purge makes it the only copy."""

import threading
from collections.abc import Sequence
from contextlib import closing
from typing import Final

from zcluster.admin.archive import place
from zcluster.admin.archive.format import base_name
from zcluster.admin.archive.history import History
from zcluster.admin.archive.reading import base_names, missing, read_entries, read_histories
from zcluster.admin.archive.s3 import WRITER_PATIENCE_S
from zcluster.admin.archive.target import Target
from zcluster.config import ClusterSpec
from zcluster.errors import Error
from zcluster.host.platform.clock import monotonic
from zcluster.system import archive_control, archive_progress
from zcluster.system.archive_progress import ArchiveProgress

PATIENCE_S: Final = 8.0
READING_S: Final = 1.0
"""For this long, the logs after the latest base are read back."""


def doubt_before_purge(spec: ClusterSpec, *, has_just_finished: bool) -> str | None:
    """Return why the archive may not restore what the archiver has reported, or None.

    Args:
        has_just_finished: the archiver has just completed the archive. It has then checked by itself, if its report
            has a `served_request`.
    """
    progress = archive_progress.read(spec.path, spec.settings.archive)
    if progress is None or not progress.index:
        return "the archiver's report is missing" if archive_control.is_complete(spec) else None
    if has_just_finished and progress.served_request is not None:
        return None
    answers: list[str | None] = []
    looking = threading.Thread(target=lambda: answers.append(_find_problem(spec, progress)), daemon=True)
    looking.start()
    looking.join(PATIENCE_S)  # a server or a mounted disk may hang
    return answers[0] if answers else f"it could not be read within {PATIENCE_S:g}s"


def _find_problem(spec: ClusterSpec, progress: ArchiveProgress) -> str | None:
    try:
        target = place.open_own(spec, patience_s=WRITER_PATIENCE_S)
        histories = read_histories(target)
        if absence := absence_from(histories, progress):
            return absence
        return _latest_damage(target, next(one for one in histories if one.name == progress.history))
    except (Error, OSError) as error:
        return str(error)


def absence_from(histories: Sequence[History], progress: ArchiveProgress) -> str | None:
    """Return what the archiver has reported as stored, but the archive lacks."""
    if not progress.index:
        return "its present history has no base yet"
    history = next((one for one in histories if one.name == progress.history), None)
    if history is None or not history.ranges():
        return f"its history {progress.history} is not here, so its archiver writes to another disk or server"
    if unusable := history.without_base():
        return unusable
    end = history.ranges()[-1]
    if end.last_index < progress.index and end.last_ms < progress.complete_ms:
        return f"its history ends here with entry {end.last_index}, but its archiver has reached {progress.index}"
    return None


def _latest_damage(target: Target, history: History) -> str | None:
    """Return or raise the damage that shows in the objects of the latest state."""
    if problem := next(iter(history.doubts), None) or history.without_base():
        return problem
    chain, bases = history.stretches()[-1]
    name = base_name(history.name, bases[-1])
    if name not in base_names(target, history.name):
        return str(missing(target, name))
    list(read_entries(target, history, chain, max(bases[-1].index, chain.last_index - 1)))
    give_up = monotonic() + READING_S
    with closing(read_entries(target, history, chain, bases[-1].index)) as logs:
        for _ in logs:
            if monotonic() > give_up:
                break
    return None
