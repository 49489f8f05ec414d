"""The functions whose stacks are read must have the same variables in every supported Python."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path

from zcluster.actors import stacks

CHECK_VARIABLES = """
import json, pkgutil, sys
for name, read in json.load(sys.stdin).items():
    code = pkgutil.resolve_name(name).__code__
    assert set(read) <= {*code.co_varnames, *code.co_cellvars}, name
"""


def installed_pythons() -> set[str]:
    """Return this Python, and the other supported ones that are on the path or belong to pyenv."""
    folders = [*os.get_exec_path(), *Path("~/.pyenv/versions").expanduser().glob("*/bin")]
    found = (path for folder in folders for path in Path(folder).glob("python3.1[4-9]") if path.parent.name != "shims")
    return {os.path.realpath(path) for path in (sys.executable, *found)}


def test_each_installed_python_has_the_variables_that_are_read() -> None:
    read = {
        name: [constant for constant in reader.__code__.co_consts if isinstance(constant, str)]
        for name, reader in {**stacks._WAITS, **stacks._RUNS}.items()
        if not name.startswith("zcluster")
    }
    for python in installed_pythons():
        subprocess.run([python, "-I", "-c", CHECK_VARIABLES], input=json.dumps(read), text=True, check=True)
