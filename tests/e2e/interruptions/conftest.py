"""One cluster for all interruption tests, with the module `deployed` deployed."""

import gc
import shutil
import subprocess
from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import COMMAND
from tests.e2e.interruptions.calls import WAIT_S
from tests.e2e.supervisor.conftest import started_below
from zcluster.admin import lifecycle


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    site = tmp_path_factory.mktemp("site")
    shutil.copy(Path(__file__).with_name("deployed.py"), site)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("ZCLUSTER_HOME", str(site / "home"))
        cluster, _ = lifecycle.up("default", {"nodes": 1, "workers": 1, "durability": "none"}, WAIT_S)
        try:
            subprocess.run([*COMMAND, "deploy", "deployed", "--timeout", f"{WAIT_S}s"], cwd=site, check=True)
        except BaseException:
            cluster.down(purge=True)
            raise
    yield cluster.spec.path
    cluster.down(purge=True)
    assert started_below(site / "home") == []


@pytest.fixture
def client(directory):
    with zcluster.connect(directory) as client:
        yield client


@pytest.fixture
def witness(directory):
    with zcluster.connect(directory) as client:
        yield client


@pytest.fixture(autouse=True)
def no_collector():
    """Python drops an exception that arrives in a finalizer, and the collector could run one at any moment."""
    was_enabled = gc.isenabled()
    gc.disable()
    yield
    if was_enabled:
        gc.enable()
