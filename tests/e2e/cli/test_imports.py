"""A short command or program spends most of its time on imports, so their number is held."""

from __future__ import annotations

import subprocess
import sys

import pytest

import zcluster

pytestmark = pytest.mark.medium

MODULES_MAX = {"get": 105, "status": 98, "connect": 95}
"""Of zcluster, each with room for four more. The number of the others varies with Python and the libraries."""
SLOW_AND_UNUSED = {"asyncio", "cloudpickle", "multiprocessing", "prometheus_client", "rich", "ssl"}

RUN_AND_LIST = """
import atexit, sys
at_start = set(sys.modules)
atexit.register(lambda: print(*(set(sys.modules) - at_start), file=sys.stderr))
{}
"""
COMMAND = "from zcluster.cli.main import main; main()"
CONNECT = "import zcluster\nwith zcluster.connect(sys.argv[1]) as client: client.kv.get('k')"


def imported_by(code: str, *arguments: str) -> set[str]:
    command = [sys.executable, "-P", "-c", RUN_AND_LIST.format(code), *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=120)
    assert done.returncode == 0, done.stderr
    return set(done.stderr.splitlines()[-1].split())


def test_get_status_and_connect_import_few_modules() -> None:
    with zcluster.LocalCluster(nodes=1, workers=0) as cluster, cluster.connect() as client:
        client.kv.put("k", b"v")
        directory = str(cluster.directory)
        imported = {
            "get": imported_by(COMMAND, "-c", directory, "get", "k"),
            "status": imported_by(COMMAND, "-c", directory, "status"),
            "connect": imported_by(CONNECT, directory),
        }

    for name, modules in imported.items():
        own = sorted(module for module in modules if module.partition(".")[0] == "zcluster")
        counted = [module for module in own if not module.startswith("zcluster.host.platform.")]  # these vary by kernel
        assert len(counted) <= MODULES_MAX[name], f"{name} imports too much: {' '.join(own)}"
        assert not modules & SLOW_AND_UNUSED, name
