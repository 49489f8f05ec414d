"""Say that the Python environment of a cluster has been deleted, or is about to be."""

import os
import re
import sys
from pathlib import Path
from typing import Final

from zcluster.base.text.escaping import escape
from zcluster.cli.shared.app import App
from zcluster.host import platform

LASTING: Final = "an environment that lasts, such as that of `uv add` or `uv tool install`"
_TEMPORARY_PYTHON: Final = re.compile(r".*/builds-v\d+/\.tmp\w+/bin/[^/]+")
"""The place in uv's cache of the environments that `uv run --with` and `uv run --isolated` make for one command."""


def is_temporary(python: str) -> bool:
    """Whether uv deletes this executable when its command ends."""
    return _TEMPORARY_PYTHON.fullmatch(python) is not None


def warn_of_temporary_environment(app: App, directory: Path) -> None:
    """Warn if the cluster runs on this command's Python, and will outlive it."""
    if not is_temporary(sys.executable) or (directory / "run" / "owner").exists():
        return
    if os.path.dirname(_cluster_python(directory)) == os.path.dirname(sys.executable):
        app.say(
            "warning: the cluster runs in a temporary environment, which uv deletes when `uv run` ends. It can then "
            f"start no process, so tasks fail. Run `{app.command} restart` from {LASTING}"
        )


def warn_of_deleted_environment(app: App, directory: Path) -> None:
    """Warn if the cluster's Python is gone. Call this before any request, which would replace the supervisor."""
    from zcluster.system import outsiders

    python = _cluster_python(directory)
    if os.path.isabs(python) and not os.path.exists(python) and not outsiders.is_outsider(directory):
        app.say(escape(f"warning: the cluster's Python, {python}, was deleted; the cluster moves to {sys.executable}"))


def _cluster_python(directory: Path) -> str:
    """Return the executable of the cluster's supervisor, or "" if that does not run or cannot be seen."""
    from zcluster.admin.access import Control

    supervisor = Control(directory).supervisor()
    if supervisor is None:
        return ""
    supervisor.close()
    return next(iter(platform.command_line(supervisor.pid)), "")
