"""Give a job runner the variables of its environment file.

The dynamic linker and Python read variables such as LD_LIBRARY_PATH and PYTHONHASHSEED only when a process starts. So
the job runner replaces itself once by an exec that has the file's variables:

    first start --exec--> second start: put the inherited values back --> read the file again, and apply it

Both starts thus expand the file from the same values, and `jobs run --reload` can drop a variable whose line is gone.
"""

import json
import os
import sys
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from zcluster.errors import InvalidInput
from zcluster.host.release.starting import same_release, without_snapshot
from zcluster.system.env_file import read_env_file
from zcluster.system.kept_variables import INHERITED_VARIABLE, restore_inherited

VARIABLE_BYTES_MAX: Final = 128 * 1024
"""Linux refuses an exec with a longer variable."""


class JobEnvironment:
    """The environment of this process. Create it before anything changes `os.environ`.

    Args:
        may_exec: False if the process belongs to another program, which must not start again.
    """

    def __init__(self, *, may_exec: bool = True) -> None:
        self._needs_exec = may_exec and INHERITED_VARIABLE not in os.environ
        restore_inherited(os.environ)
        self._inherited = dict(os.environ)

    def use_file(self, path: Path, *, expand: bool) -> list[str]:
        """Add a file's variables, replacing those of the same name, and return warnings. This may exec instead.

        Raises:
            InvalidInput: The file cannot be read, is malformed, or cannot be expanded.
        """
        variables, warnings = read_env_file(path, expand=expand)
        _check_encoding(path, variables)
        if self._needs_exec:
            try:
                self._start_again(variables)
            except OSError as error:
                warnings.append(
                    f"Python cannot be started with the variables of {path} ({error.strerror}), so those that it "
                    "reads at its start have no effect"
                )
        os.environ.update(variables)
        time.tzset()
        sys.path[:0] = [os.path.abspath(entry) for entry in variables.get("PYTHONPATH", "").split(os.pathsep) if entry]
        return warnings

    def _start_again(self, variables: Mapping[str, str]) -> None:
        """Exec this process's command with these variables, unless it was started with them."""
        changed = {
            name: value
            for name, value in variables.items()
            if _applies_at_start(name, value) and self._inherited.get(name) != value
        }
        if not changed:
            return
        replaced = json.dumps({name: self._inherited.get(name) for name in changed})
        environment = {**self._inherited, **changed, INHERITED_VARIABLE: replaced}
        arguments = without_snapshot(sys.orig_argv)[1:]
        if arguments == sys.orig_argv[1:]:
            os.execve(sys.executable, [sys.executable, *arguments], environment)
        module_at = arguments.index("-m")
        with same_release(arguments[module_at:]) as start:
            for descriptor in start.descriptors:
                os.set_inheritable(descriptor, True)
            os.execve(sys.executable, [sys.executable, *arguments[:module_at], *start.arguments], environment)


def _check_encoding(path: Path, variables: Mapping[str, str]) -> None:
    for name, value in variables.items():
        try:
            os.fsencode(value)
        except UnicodeEncodeError as error:
            raise InvalidInput(
                f"{path}: the value of {name} cannot be encoded as {error.encoding}; start zcluster in a UTF-8 locale"
            ) from None


def _applies_at_start(name: str, value: str) -> bool:
    """Whether a variable is part of the exec. It must not change which zcluster runs, or for which cluster."""
    if name == "PYTHONPATH" or name.startswith("ZCLUSTER_"):
        return False
    return len(os.fsencode(f"{name}={value}")) < VARIABLE_BYTES_MAX
