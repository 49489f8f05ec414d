"""What the documents point to is there: pages, headings, and modules of the package."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import re
from pathlib import Path

import pytest

import zcluster

ROOT = Path(__file__).parents[2]
PACKAGE = Path(zcluster.__file__).parent
PACKAGES = sorted(path.parent.name for path in PACKAGE.glob("*/__init__.py"))
PAGES = [
    ROOT / "README.md",
    ROOT / "CONTRIBUTING.md",
    *sorted(ROOT.glob("docs/*.md")),
    *sorted(ROOT.glob("[!.]*/README.md")),
]


def anchors(page: Path) -> set[str]:
    """Its headings, as links name them."""
    titles = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-") for title in titles}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_links_lead_somewhere(page: Path) -> None:
    for target in re.findall(r"\]\(([^)\s]+)\)", page.read_text()):
        if "://" in target:
            continue
        path, _, anchor = target.partition("#")
        other = (page.parent / path).resolve() if path else page
        assert other.exists(), target
        assert not anchor or anchor in anchors(other), target


def exists(name: str) -> bool:
    """Whether a dotted name below the package is a module, or something in one."""
    parent, _, last = f"zcluster.{name}".rpartition(".")
    try:
        found = importlib.util.find_spec(f"{parent}.{last}")
    except ModuleNotFoundError:  # the parent is no package: it may be a module, or a class in one
        return exists(name.rpartition(".")[0])
    return found is not None or hasattr(importlib.import_module(parent), last)


@pytest.mark.parametrize("page", [page for page in PAGES if page.name != "reference.md"], ids=str)  # has fields instead
def test_modules_exist(page: Path) -> None:
    named = re.findall(rf"`((?:{'|'.join(PACKAGES)})\.[a-z_.]+)`", page.read_text())
    assert [name for name in named if not name.endswith(".py") and not exists(name)] == []


def test_functions_of_the_tour_exist() -> None:
    """Those that docs/ARCHITECTURE.md names to people who have an hour."""
    tour = (ROOT / "docs" / "ARCHITECTURE.md").read_text().split("\n## ")[1]
    files = set(re.findall(r"\b[a-z_]+/[a-z_]+\.py", tour))
    assert [name for name in files if not (PACKAGE / name).exists()] == []
    defined: set[str] = set()
    for name in files | {"machines/kv/store.py", "consensus/core.py"}:
        for node in ast.parse((PACKAGE / name).read_text()).body:
            if isinstance(node, ast.ClassDef | ast.FunctionDef):
                members = [each for each in ast.walk(node) if isinstance(each, ast.FunctionDef)]
                defined |= {node.name, *(f"{node.name}.{member.name}" for member in members)}
    named = re.findall(r"\b[A-Z]\w+\.\w+", tour)
    assert len(named) > 20
    assert [name for name in named if name not in defined] == []
