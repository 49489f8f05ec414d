"""The core runs without the other packages, as docs/internals/architecture.md says."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from functools import partial
from pathlib import Path

import zcluster
from tests.bin_scripts import ROOT, import_from_bin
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
TASK_WITH_CLIENT = """
import zcluster
with zcluster.connect() as client:
    print(client.submit(lambda client: client.kv.get("colour"), client).result())
"""
WITH_OTHER_PACKAGES = ("adapters", "admin", "cli")
"""The unit tests of these packages also try their optional parts, or the commands of the applications."""


def copy_core(copy: Path) -> None:
    """Copy the package, and delete all that the map of the architecture lists outside the core."""
    shutil.copytree(PACKAGE, copy)
    layout = import_from_bin("tables.layout")
    others = [name for layer in layout.layers() for name in layer.others]
    for name in others + layout.ARCHITECTURE["optional"]:
        if (copy / name).is_dir():
            shutil.rmtree(copy / name)
        else:
            (copy / name).with_suffix(".py").unlink()


def test_the_core_runs_a_cluster_without_the_other_packages(tmp_path: Path, private_home: Path) -> None:
    root, log = tmp_path / "core", tmp_path / "imports"
    copy = root / "zcluster"
    copy_core(copy)
    deleted = ("jobs", "streams", "actors", "adapters/postgres", "admin/archive", "sim")
    assert not [name for name in deleted if (copy / name).exists()]
    (root / "sitecustomize.py").write_text(RECORD_IMPORTS.format(log=str(log)))
    options = {"cwd": tmp_path, "env": os.environ | {"PYTHONPATH": str(root)}}
    run = partial(z, **options)

    def replica_pids() -> list[int]:
        status = json.loads(run("status", "--json").stdout)
        assert status["state"] == "healthy"
        return [node["pid"] for node in status["nodes"]]

    try:
        run("up", "--nodes", "1", "--workers", "1")
        run("put", "colour", "blue")
        run("checkpoint")
        (first,) = replica_pids()
        run("restart", "all")
        (second,) = replica_pids()
        run("config", "set", "durability", "buffered")
        (third,) = replica_pids()
        assert len({first, second, third}) == 3
        run("scale", "2")
        assert len(replica_pids()) == 2
        assert run("get", "colour").stdout == "blue"
        assert str(copy) in run("submit", "builtins:eval", "__import__('zcluster').__file__").stdout
        assert subprocess.check_output([sys.executable, "-c", TASK_WITH_CLIENT], **options) == b"b'blue'\n"
        for kind in ("kv", "tasks"):
            assert "· errors 0 ·" in run("bench", kind, "--duration", "0.2s").stdout
        cluster_pids = {process.pid for process in living(private_home)}
    finally:
        run("down")

    imports = [line.split(" ", 1) for line in log.read_text().splitlines()]
    assert len(cluster_pids) >= 6  # the supervisor, the router, two replicas and two workers
    assert cluster_pids <= {int(pid) for pid, file in imports if Path(file).is_relative_to(copy)}
    assert [file for _, file in imports if Path(file).is_relative_to(PACKAGE)] == []
    for file in private_home.rglob("*.log"):
        assert "No module named" not in file.read_text(), file


def test_the_unit_tests_of_the_core_need_no_other_package_but_the_simulator(tmp_path: Path) -> None:
    """This takes about a minute, since it runs the small ones."""
    copy_core(tmp_path / "zcluster")
    shutil.copytree(ROOT / "tests", tmp_path / "tests")
    shutil.copy(ROOT / "pyproject.toml", tmp_path)
    core = {name for layer in import_from_bin("tables.layout").layers() for name in layer.core}
    folders = [f"tests/unit/{name}" for name in [*sorted(core - {*WITH_OTHER_PACKAGES}), "admin/status"]]
    folders = [folder for folder in folders if (ROOT / folder).is_dir()]

    options = ["-p", "no:zcluster", "--size=small", "--continue-on-collection-errors"]
    command = [sys.executable, "-m", "pytest", *options, *folders]
    output = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False).stdout

    assert set(re.findall(r"^E +(.*)", output, re.MULTILINE)) == {"ModuleNotFoundError: No module named 'zcluster.sim'"}
    assert re.search(r"^\d{4,} passed", output, re.MULTILINE), output[-3000:]
