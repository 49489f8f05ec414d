"""The core runs without the other packages, as docs/internals/architecture.md says."""

from __future__ import annotations

import os
import shutil
from functools import partial
from pathlib import Path

import zcluster
from tests.bin_scripts import import_from_bin
from tests.e2e.cli.commands import z
from tests.e2e.conftest import living

PACKAGE = Path(zcluster.__file__).parent
RECORD_IMPORTS = """
import os, sys

def record(event, arguments):
    if event == "exec" and "/zcluster/" in getattr(arguments[0], "co_filename", ""):
        with open({log!r}, "a") as log:
            print(os.getpid(), arguments[0].co_filename, file=log)

sys.addaudithook(record)
"""
"""A `sitecustomize` module, by which each process notes the files of zcluster that it runs."""


def copy_core(copy: Path) -> None:
    """Copy the package, and delete all that the map of the architecture lists outside the core."""
    shutil.copytree(PACKAGE, copy)
    for wing in import_from_bin("tables.layout").wings():
        for name in wing.others:
            if (copy / name).is_dir():
                shutil.rmtree(copy / name)
            else:
                (copy / f"{name}.py").unlink()


def test_the_core_runs_a_cluster_without_the_other_packages(tmp_path: Path, private_home: Path) -> None:
    root, log = tmp_path / "core", tmp_path / "imports"
    copy = root / "zcluster"
    copy_core(copy)
    assert not [
        name for name in ("jobs", "services", "gateway", "mapreduce", "archive", "sim") if (copy / name).exists()
    ]
    (root / "sitecustomize.py").write_text(RECORD_IMPORTS.format(log=str(log)))
    run = partial(z, cwd=tmp_path, env=os.environ | {"PYTHONPATH": str(root)})

    try:
        run("up", "--nodes", "1", "--workers", "1")
        run("put", "colour", "blue")
        assert run("get", "colour").stdout == "blue"
        assert str(copy) in run("submit", "builtins:eval", "__import__('zcluster').__file__").stdout
        assert "HEALTHY" in run("status").stdout
        cluster_pids = {process.pid for process in living(private_home)}
    finally:
        run("down")

    imports = [line.split(" ", 1) for line in log.read_text().splitlines()]
    assert len(cluster_pids) >= 4  # the supervisor, the replica, the router and the worker
    assert cluster_pids <= {int(pid) for pid, file in imports if Path(file).is_relative_to(copy)}
    assert [file for _, file in imports if Path(file).is_relative_to(PACKAGE)] == []
    for file in private_home.rglob("*.log"):
        assert "No module named" not in file.read_text(), file
