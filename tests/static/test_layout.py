"""Tests share code through helper modules only, and each end-to-end test is in the folder of its feature."""

import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parents[1]
# Parsing every file would take seconds. The second alternative of the group is a list of names in parentheses.
IMPORT = re.compile(r"^ *(?:import |from \S+ import )(?:[\w., ]+|\([^)]*\))", re.MULTILINE)


def imported_test_modules(source):
    statements = "\n".join(IMPORT.findall(source))
    return re.findall(r"\btest_\w+", statements)


@pytest.mark.parametrize(
    "source",
    [
        "import tests.unit.test_a",
        "from tests.unit.test_a import name",
        "from .test_a import name",
        "def test_b():\n    from tests.unit import test_a as other",
        "from tests.unit import (\n    fakes,\n    test_a,\n)",
    ],
)
def test_each_form_of_import_is_found(source):
    assert imported_test_modules(source) == ["test_a"]


def test_no_module_imports_a_test_module():
    importers = [path for path in TESTS.rglob("*.py") if imported_test_modules(path.read_text())]
    assert importers == [], "move the shared code into a helper module"


def test_end_to_end_tests_are_in_folders():
    assert list(TESTS.glob("e2e/test_*.py")) == [], "move the file into the folder of its feature"
