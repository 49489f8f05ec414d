"""A test that hangs fails with its name and its stacks, and the other tests still run."""

import os
import subprocess
import sys

from tests.bin_scripts import ROOT

PLANTED = """
import os, threading, pytest

@pytest.fixture
def short_limit():
    os.environ["ZCLUSTER_TEST_SECONDS"] = "1"

@pytest.fixture
def stuck_teardown():
    yield
    threading.Event().wait()

def test_hangs(short_limit):
    threading.Event().wait()

def test_fails_and_hangs(stuck_teardown):
    os.environ["ZCLUSTER_TEST_SECONDS"] = "1"
    assert False

def test_passes():
    pass
"""


def test_a_hung_test_is_named_and_the_run_goes_on(tmp_path):
    (tmp_path / "test_planted.py").write_text(PLANTED)
    environment = os.environ | {"PYTHONPATH": str(ROOT), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    command = [sys.executable, "-m", "pytest", "-p", "tests.hangs", "-p", "xdist.plugin", "-n1", "--dist=worksteal"]
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=200, check=False
    )
    assert done.returncode == 1
    assert "crashed while running 'test_planted.py::test_hangs'" in done.stdout
    assert "crashed while running 'test_planted.py::test_fails_and_hangs'" in done.stdout
    assert " in test_hangs\n" in done.stderr
    assert " in stuck_teardown\n" in done.stderr
    assert "1 passed" in done.stdout
