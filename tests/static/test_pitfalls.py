"""Each mistake in tests/PITFALLS.md is named by a test or a script that detects it."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

TESTS = Path(__file__).parent.parent
PAGE = (TESTS / "PITFALLS.md").read_text()
MISTAKES = re.findall(r"^\* (.+)$", PAGE, flags=re.MULTILINE)


def marked(path: Path) -> list[str]:
    """Mistakes in the markers of a file's tests."""
    text = path.read_text()
    if "mark.shows" not in text:
        return []
    tests = [
        node
        for node in ast.parse(text).body
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and node.name.startswith("test_")
    ]
    return [
        ast.literal_eval(marker.keywords[0].value)
        for test in tests
        for marker in test.decorator_list
        if isinstance(marker, ast.Call) and ast.unparse(marker.func) == "pytest.mark.shows"
    ]


def headed(path: Path) -> list[str]:
    """Mistakes in the head of a script."""
    return re.findall(r"^# Shows: (.+)$", path.read_text(), flags=re.MULTILINE)


SCRIPTS = {path: headed(path) for path in sorted((TESTS / "scripts").glob("*/*.txt"))}


@pytest.fixture(scope="module")
def shown() -> set[str]:
    """Mistakes that a test or a script shows."""
    lists = [*map(marked, TESTS.rglob("test_*.py")), *SCRIPTS.values()]
    return {mistake for mistakes in lists for mistake in mistakes}


def test_the_page_is_read_as_it_is_meant() -> None:
    assert len(MISTAKES) == len(set(MISTAKES)) > 0


@pytest.mark.parametrize("mistake", MISTAKES)
def test_mistake_is_shown(mistake: str, shown: set[str]) -> None:
    assert mistake in shown


def test_every_marker_names_a_mistake_of_the_page(shown: set[str]) -> None:
    assert sorted(shown - set(MISTAKES)) == []


def test_every_script_of_a_mistake_names_it() -> None:
    scripts = [path for path in SCRIPTS if path.stem.startswith("mistake_")]
    assert scripts and [path.name for path in scripts if not SCRIPTS[path]] == []
