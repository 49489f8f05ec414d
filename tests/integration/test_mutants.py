"""Every mutant still applies to the source, and the tests catch a sample of them. `bin/mutants` runs them all."""

from __future__ import annotations

import math
import os
import random
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.bin_scripts import load_script
from tests.depth import DEPTH, SEED, deep
from tests.sizes import size_of_folder

pytestmark = pytest.mark.medium

ROOT = Path(__file__).parent.parent.parent
MUTANTS = [
    entry for path in (ROOT / "tests" / "mutants").glob("*.toml") for entry in tomllib.loads(path.read_text())["mutant"]
]
WATCHDOG_S = 400


def test_there_are_many_and_each_has_a_name_of_its_own() -> None:
    assert len(MUTANTS) >= 40
    assert len({mutant["name"] for mutant in MUTANTS}) == len(MUTANTS)


def test_each_changes_one_place_of_the_code_as_it_is() -> None:
    """`--list` reads the whole list and refuses one that does not apply, by name."""
    environment = os.environ | {"ZCLUSTER_MUTANTS_PYTHON": sys.executable}
    command = [sys.executable, str(ROOT / "bin" / "mutants"), "--list"]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    assert len(done.stdout.splitlines()) == len(MUTANTS)


def collected(*arguments: str) -> set[str]:
    command = [sys.executable, "-m", "pytest", "--collect-only", *arguments]
    listing = subprocess.check_output(command, cwd=ROOT, env=os.environ | {"ZCLUSTER_TEST_DEPTH": "1"}, text=True)
    return {line for line in listing.splitlines() if "::" in line}


@pytest.mark.parametrize("has_case", [False, True])
def test_each_test_that_a_mutant_names_is_collected(has_case):
    """A deep test is collected only if its name includes the case, so one kind of name could hide the other."""
    named = {test for mutant in MUTANTS for test in mutant["tests"] if "::" in test and ("[" in test) == has_case}
    tests = collected(*named)
    assert named - tests - {test.partition("[")[0] for test in tests} == set()


def test_ci_runs_the_tests_that_mutants_name() -> None:
    """CI runs the folders that have a size of their own whole."""
    named = {test for mutant in MUTANTS for test in mutant["tests"] if size_of_folder(test) == "large"}
    tests = collected(*named)
    assert len(tests) >= len(named)
    assert tests - collected("--size=medium", *named) == set(), "mark these tests `medium`"


@pytest.mark.parametrize(
    ("seconds_without", "seconds_with", "caught"), [(200, 200, False), (200, math.inf, True), (5, math.inf, True)]
)
def test_slow_tests_catch_only_a_mutant_that_makes_them_hang(seconds_without, seconds_with, caught):
    script = load_script("mutants")

    def run_passing_tests(tests, mutant, seconds_max):
        seconds = seconds_with if mutant else seconds_without
        return script.Run(0 if seconds <= seconds_max else None, "", min(seconds, seconds_max))

    script.run_tests = run_passing_tests
    assert script.is_caught(script.Mutant(**MUTANTS[0] | {"tests": ("tests/slow",)}))[0] is caught


def test_a_sample_is_caught() -> None:
    """The default run draws among the mutants that a single unit test catches, and a deep run among all."""
    cheap = [mutant for mutant in MUTANTS if all(re.match(r"tests/unit/.*::", test) for test in mutant["tests"])]
    names = sorted(mutant["name"] for mutant in (cheap if DEPTH == 1 else MUTANTS))
    sample = random.Random(SEED).sample(names, 1 if DEPTH == 1 else deep(2))
    environment = os.environ | {"ZCLUSTER_MUTANTS_PYTHON": sys.executable}
    command = [sys.executable, str(ROOT / "bin" / "mutants"), *sample]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, timeout=WATCHDOG_S, check=False)
    assert done.returncode == 0, f"{sample}:\n{done.stdout}{done.stderr}"
