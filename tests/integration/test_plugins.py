"""The suite's own plugins choose tests by size, count the cost of process trees, and bring out races."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.bin_scripts import ROOT
from tests.skips import linux_only

pytestmark = pytest.mark.medium

SIZED = {
    "unit/test_plain.py": "def test_unit(): pass\n@pytest.mark.medium\ndef test_dear_unit(): pass",
    "sim/test_seeds.py": "def test_simulation(): pass",
    "e2e/test_cases.py": """
@pytest.mark.parametrize("case", "abcd")
@pytest.mark.deep(keep=["a", "b", "c"])
@pytest.mark.medium(only=["b", "d"])
@pytest.mark.small(only=["a"])
def test_case(case): pass
""",
    "e2e/test_module.py": """
pytestmark = pytest.mark.medium
def test_like_its_module(): pass
@pytest.mark.small
def test_smaller(): pass
@pytest.mark.large
def test_larger(): pass
""",
}
SMALL = {"unit", "case[a]", "smaller"}
MEDIUM = SMALL | {"dear_unit", "simulation", "case[b]", "like_its_module"}
LARGE = MEDIUM | {"case[c]", "larger"}

ORPHAN = """
import subprocess, sys

BUSY_ORPHAN = '''
import os, time
if os.fork() == 0:
    while time.process_time() < 0.6:
        pass
'''

def test_has_an_orphan():
    subprocess.run([sys.executable, "-c", BUSY_ORPHAN], capture_output=True)  # the pipes end with the orphan

def test_only_waits():
    subprocess.run(["sleep", "0.6"])
"""
RACE = """
import logging, threading, pytest
from tests.polling import eventually

def answer_and_log():
    answer = threading.Lock()
    answer.acquire()
    thread = threading.Thread(target=lambda: (answer.release(), logging.warning("answered")))
    thread.start()
    answer.acquire()
    return thread

@pytest.mark.parametrize("turn", range(20))
def test_racy(caplog, turn):
    thread = answer_and_log()
    thread.join(0.02)  # enough on a quiet machine
    messages = caplog.messages
    thread.join()
    assert messages == ["answered"]

@pytest.mark.parametrize("turn", range(20))
def test_patient(caplog, turn):
    answer_and_log()
    for attempt in eventually():
        with attempt:
            assert caplog.messages == ["answered"]
"""


def plant(root: Path, files: dict[str, str]) -> None:
    (root / "pytest.ini").write_text("[pytest]\nmarkers =\n  small\n  medium\n  large\n  deep\n")
    for name, text in files.items():
        (root / "tests" / name).parent.mkdir(parents=True, exist_ok=True)
        (root / "tests" / name).write_text(f"import pytest\n{text}\n")


def run_pytest(root: Path, *arguments: str, path: str = str(ROOT)) -> str:
    variables = {"PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "ZCLUSTER_TEST_DEPTH": "1"}
    command = [sys.executable, "-P", "-m", "pytest", "-q", "-p", "no:cacheprovider", *arguments]
    done = subprocess.run(command, cwd=root, env=os.environ | variables, capture_output=True, text=True, check=False)
    return done.stdout + done.stderr


def chosen(root: Path, *arguments: str) -> set[str]:
    listing = run_pytest(root, "-p", "tests.sizes", "--collect-only", *arguments)
    assert "error" not in listing
    return set(re.findall(r"::test_(\S+)", listing))


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        ("--size=small", SMALL),
        ("--size=medium", MEDIUM),
        ("--size=large", LARGE),
        ("tests", LARGE),
        ("-m deep", {"case[d]"}),
        ("tests/e2e/test_cases.py::test_case[d]", {"case[d]"}),
    ],
)
def test_a_size_includes_the_smaller_ones(tmp_path: Path, arguments: str, expected: set[str]) -> None:
    plant(tmp_path, SIZED)
    assert chosen(tmp_path, *arguments.split()) == expected


def test_a_module_without_tests_of_the_size_is_not_imported(tmp_path: Path) -> None:
    larger = {
        "unit/test_arrays.py": "import missing\npytestmark = pytest.mark.medium",
        "e2e/test_b.py": "import missing",
    }
    plant(tmp_path, SIZED | larger)
    assert chosen(tmp_path, "--size=small") == SMALL


@pytest.mark.parametrize("parameters", ["", "@pytest.mark.parametrize('case', 'ab')"])
@pytest.mark.parametrize("marker", ["small(only=['x'])", "deep(keep=['x'])"])
def test_a_marker_that_names_no_case_is_refused(tmp_path: Path, marker: str, parameters: str) -> None:
    plant(tmp_path, {"test_a.py": f"{parameters}\n@pytest.mark.{marker}\ndef test_a(case): pass"})
    assert "test_a has no case ['x']" in run_pytest(tmp_path, "-p", "tests.sizes", "--collect-only")


@linux_only("adoption of orphans")
def test_the_cost_of_a_test_includes_its_orphans_and_no_waiting(tmp_path: Path) -> None:
    plant(tmp_path, {"test_a.py": ORPHAN})
    output = run_pytest(tmp_path, "-p", "tests.costs", "-p", "xdist.plugin", "-n1")
    costs = {name: float(seconds) for seconds, name in re.findall(r"([\d.]+) s  \S+::test_(\w+)", output)}
    assert list(costs) == ["has_an_orphan", "only_waits"], output
    assert costs["has_an_orphan"] >= 0.5 > costs["only_waits"]


def test_delays_fail_a_racy_test_and_not_a_patient_one(tmp_path: Path) -> None:
    plant(tmp_path, {"test_a.py": RACE})
    output = run_pytest(tmp_path, "-rfp", "--tb=no", path=f"{ROOT / 'tests' / 'delays'}{os.pathsep}{ROOT}")
    assert re.search(r"^FAILED \S+::test_racy", output, re.MULTILINE), output
    assert len(re.findall(r"^PASSED \S+::test_patient", output, re.MULTILINE)) == 20, output
