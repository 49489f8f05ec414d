"""The variables of a supervisor that takes over a running cluster.

Any command can start one, from any shell, and deployed code inherits its variables. So it gets those of the running
cluster. They hold secrets and are never stored, so they are read from a process that still lives. Only what names the
installation comes from the command, because the new supervisor runs on the command's Python.
"""

import json
import os
import sys
from collections.abc import Iterable, Mapping, MutableMapping
from pathlib import Path
from typing import Final

from zcluster.system import process as system
from zcluster.system.archive_control import s3_variables

INHERITED_VARIABLE: Final = "_ZCLUSTER_INHERITED"
"""In a job runner, the values that its environment file has replaced, as JSON with null for an unset variable."""

_PREFIXES: Final = ("VIRTUAL_ENV", "CONDA_PREFIX")
_INSTALLATION: Final = (*_PREFIXES, "PYTHONHOME", "PYTHONUSERBASE", "__PYVENV_LAUNCHER__", "ZCLUSTER_COMMAND")
_RANKS: Final = {"supervisor": 0, "worker": 2, "jobs": 3, "archiver": 4}
"""The order in which kinds of processes are asked; others have 1. The later ones may have changed their variables."""


def restore_inherited(variables: MutableMapping[str, str]) -> None:
    """Undo the changes that INHERITED_VARIABLE lists, and remove it."""
    for name, value in json.loads(variables.pop(INHERITED_VARIABLE, "{}")).items():
        if value is None:
            variables.pop(name, None)
        else:
            variables[name] = value


def of_cluster(processes: Iterable[system.Identity]) -> dict[str, str] | None:
    """Return the variables for the next supervisor of these processes, or None if none of them shows its own."""
    for process in sorted(processes, key=lambda one: (_RANKS.get(one.kind, 1), -one.start_ticks)):
        is_other_installation = system.runs_other_installation(process.pid)
        variables = system.read_environment(process.pid, b"")
        if variables.get("ZCLUSTER_RUN_ID") != process.run_id:  # it has died, or overwritten them
            continue
        restore_inherited(variables)
        dropped = set(system.MARKS)
        if process.kind == "archiver":  # its credentials may be meant for it alone
            dropped.update(s3_variables(variables))
        variables = {name: value for name, value in variables.items() if name not in dropped}
        return _with_our_installation(variables) if is_other_installation else variables
    return None


def _with_our_installation(running: Mapping[str, str]) -> dict[str, str]:
    ours = system.child_environment()
    variables = {name: value for name, value in running.items() if name not in _INSTALLATION}
    variables |= {name: ours[name] for name in _INSTALLATION if name in ours}
    activated = [os.path.join(running[name], "bin") for name in _PREFIXES if name in running]
    of_shell = [os.path.abspath(entry) for entry in _entries(os.environ, "PYTHONPATH")]
    searched = {
        "PATH": [os.path.dirname(sys.executable) if one in activated else one for one in _entries(running, "PATH")],
        "PYTHONPATH": [
            *(entry for entry in _entries(ours, "PYTHONPATH") if entry not in of_shell or _has_packages(entry)),
            *(entry for entry in _entries(running, "PYTHONPATH") if not _has_packages(entry)),
        ],
        # Our Python may not start without its entries.
        "LD_LIBRARY_PATH": [*_entries(ours, "LD_LIBRARY_PATH"), *_entries(running, "LD_LIBRARY_PATH")],
    }
    for name, entries in searched.items():
        variables.pop(name, None)
        if entries:
            variables[name] = os.pathsep.join(dict.fromkeys(entries))
    return variables


def _entries(variables: Mapping[str, str], name: str) -> list[str]:
    return [entry for entry in variables.get(name, "").split(os.pathsep) if entry]


def _has_packages(entry: str) -> bool:
    """Return whether an entry of PYTHONPATH is an archive, or holds zcluster or installed libraries."""
    is_installed = any(Path(entry).glob("*.dist-info"))
    return is_installed or os.path.isfile(entry) or os.path.exists(f"{entry}/zcluster/__init__.py")
