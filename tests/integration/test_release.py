"""A process imports the release that it started with, and so do the processes that it starts."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

import zcluster
from zcluster.host.release.starting import same_release, without_snapshot

PRELUDE = """
import os, pathlib, shutil, subprocess, sys
import zcluster

PACKAGE = pathlib.Path(zcluster.__file__).parent

def install_next_release():
    (PACKAGE / "sample.py").write_text("RELEASE = 'next'")
    (PACKAGE / "added.py").touch()

def child_release():
    from zcluster.host.release.starting import same_release

    with same_release(["-c", "import zcluster.sample as sample; print(sample.RELEASE)"]) as start:
        subprocess.run([sys.executable, "-P", *start.arguments], pass_fds=start.descriptors, check=True)
"""


@pytest.fixture
def library(tmp_path: Path) -> Path:
    """A directory with the few modules that keeping a release needs, and `zcluster.sample`."""
    source = Path(zcluster.__file__).parent
    package = tmp_path / "zcluster"
    shutil.copytree(source / "host", package / "host")
    for name in ("__init__.py", "errors.py"):
        shutil.copy(source / name, package)
    (package / "sample.py").write_text("RELEASE = 'kept'")
    (package / "api.py").write_text("class Client: ...")
    return tmp_path


def output_of(library: Path, code: str) -> str:
    environment = os.environ | {"PYTHONPATH": str(library)}
    command = [sys.executable, "-P", "-c", PRELUDE + code]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


@pytest.mark.parametrize(
    "change",
    [
        "install_next_release()",
        "shutil.rmtree(PACKAGE)",
        "(PACKAGE / 'sample.py').write_text('RELEASE = (')",
        "install_next_release(); import compileall; compileall.compile_dir(PACKAGE, quiet=1)",
    ],
)
def test_a_program_keeps_its_release_from_the_first_name_that_it_uses(library: Path, change: str) -> None:
    code = f"zcluster.Client\n{change}\nimport zcluster.sample\nprint(zcluster.sample.RELEASE)\nchild_release()"
    assert output_of(library, code).split() == ["kept", "kept"]


def test_a_module_of_the_next_release_alone_is_not_found(library: Path) -> None:
    code = "zcluster.Client\ninstall_next_release()\ntry: import zcluster.added\nexcept ImportError as e: print(e.name)"
    assert output_of(library, code) == "zcluster.added"


def test_a_program_can_ask_for_a_module_that_no_release_has(library: Path) -> None:
    assert (
        output_of(library, "zcluster.Client\nimport importlib.util as u\nprint(u.find_spec('zcluster.no'))") == "None"
    )


def test_a_child_gets_the_release_after_all_descriptors_were_closed(library: Path) -> None:
    code = """
from zcluster.host.release.starting import share_with_children
share_with_children()
os.closerange(3, 100)
others = [open(os.devnull) for _ in range(10)]
install_next_release()
child_release()
"""
    assert output_of(library, code) == "kept"


def test_without_room_for_the_snapshot_a_child_starts_only_while_the_files_are_unchanged(library: Path) -> None:
    code = """
import resource
zcluster.Client
resource.setrlimit(resource.RLIMIT_FSIZE, (100, 100))
sys.dont_write_bytecode, os.environ["PYTHONDONTWRITEBYTECODE"] = True, "1"
child_release()
install_next_release()
try: child_release()
except OSError as error: print(error.strerror)
"""
    assert output_of(library, code).splitlines() == ["kept", "File too large"]


def test_a_command_line_is_shown_without_the_snapshot() -> None:
    with same_release(["-m", "zcluster.node", "n1"]) as start:
        assert start.descriptors
        assert without_snapshot(["python", "-P", *start.arguments]) == ["python", "-P", "-m", "zcluster.node", "n1"]
