"""A process of another installation is recognized, because its children would run different code."""

from __future__ import annotations

import subprocess
import sys
import venv
from pathlib import Path

import pytest

import zcluster
from zcluster.system.process import child_environment, runs_other_installation


@pytest.mark.parametrize("other", [False, True])
def test_installation_of_a_process(tmp_path: Path, other: bool) -> None:
    (tmp_path / "zcluster").mkdir()
    (tmp_path / "zcluster" / "__init__.py").touch()
    environment = child_environment(PYTHONPATH=str(tmp_path)) if other else child_environment()
    arguments = [sys.executable, "-c", "print(flush=True); input()"]
    with subprocess.Popen(arguments, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as child:
        assert child.stdout is not None and child.stdout.readline()
        seen = runs_other_installation(child.pid)
        child.communicate(b"\n")
    assert seen == other


def test_children_import_libraries_that_the_program_put_on_its_path(tmp_path: Path) -> None:
    venv.create(tmp_path / "bare", symlinks=True)
    paths = [str(Path(zcluster.__file__).parents[1]), *filter(None, sys.path)]
    (tmp_path / "beside_the_script.py").touch()
    child = "import importlib.util as u, zcluster, zmq, msgspec; assert not u.find_spec('beside_the_script')"
    (tmp_path / "main.py").write_text(
        f"import subprocess, sys; sys.path += {paths!r}\n"
        "from zcluster.system.process import child_environment\n"
        f"subprocess.run([sys.executable, '-P', '-c', {child!r}], env=child_environment(), check=True)\n"
    )
    subprocess.run([tmp_path / "bare/bin/python", tmp_path / "main.py"], env={}, check=True)
