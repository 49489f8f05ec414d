"""Everything that the manual refers to exists: pages, headings, files, modules, classes and functions."""

from __future__ import annotations

import ast
import importlib
import importlib.util
import re
from functools import cache
from pathlib import Path
from typing import Any

import pytest

import zcluster
from zcluster import config
from zcluster.base import operations, wire

ROOT = Path(__file__).parents[2]
PACKAGE = Path(zcluster.__file__).parent
PACKAGES = sorted(path.parent.name for path in PACKAGE.glob("*/__init__.py"))
PAGES = [
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "CONTRIBUTING.md",
    *sorted(ROOT.glob("docs/**/*.md")),
    *sorted(ROOT.glob("[!.]*/README.md")),
]
CLIENT_ATTRIBUTES = (
    "client.actor",
    "client.aio",
    "client.jobs",
    "client.options",
    "client.services",
    "client.stream",
    "client.submit",
    "client.iterate",
)
"""These belong to a `Client` object, not to the package `client`."""
FOREIGN_DOTTED_NAMES = ("django.tasks",)
OTHER_DOTTED_NAMES = ("json.md", "performance.md")
"""The dotted names on these pages are JSON fields, and experiments."""


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings."""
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
        spec = importlib.util.find_spec(f"{parent}.{last}")
    except ModuleNotFoundError:  # the parent is no package: it may be a module, or a class in one
        return exists(name.rpartition(".")[0])
    return spec is not None or hasattr(importlib.import_module(parent), last)


@pytest.mark.parametrize("page", [page for page in PAGES if page.name not in OTHER_DOTTED_NAMES], ids=str)
def test_modules_exist(page: Path) -> None:
    named = re.findall(rf"`((?:{'|'.join(PACKAGES)})\.[a-z_.]+)`", page.read_text())
    others = (*CLIENT_ATTRIBUTES, *FOREIGN_DOTTED_NAMES)
    modules = [name for name in named if not name.endswith(".py") and not name.startswith(others)]
    assert [name for name in modules if not exists(name)] == []


SOURCES = {path: path.read_text() for path in PACKAGE.rglob("*.py")}
FOREIGN = {"SystemExit", "RuntimeWarning", "PicklingError", "RemoveIPC", "PrivateTmp", "quad_vec"}
"""Names of Python, systemd and SciPy."""
OF_CELERY_AND_RQ = {"AsyncResult", "app.send_task", "get_current_job", "job.get_status", "job.latest_result"}
FOREIGN_MODULES = (
    "huey.",
    "importlib.",
    "joblib.",
    "loop.",
    "prometheus_client.",
    "traceback.",
    "tqdm",
    "histogram_quantile",
)
PATH = re.compile(r"`((?:bin|tests|examples|benchmarks|zcluster)/[\w/.*-]+|[\w/]+/\w+\.py)`")


def prose(page: Path) -> str:
    return re.sub(r"```.*?```", "", page.read_text(), flags=re.DOTALL)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_files_exist(page: Path) -> None:
    named = [path.rstrip("/") for path in PATH.findall(prose(page)) if path != "zcluster/config.toml"]
    assert [path for path in named if not any(any(base.glob(path)) for base in (ROOT, PACKAGE, page.parent))] == []


@cache
def source_words() -> set[str]:
    return set(re.findall(r"\w+", "".join(SOURCES.values())))


@pytest.mark.parametrize("page", sorted(ROOT.glob("docs/**/*.md")), ids=lambda page: str(page.relative_to(ROOT)))
def test_classes_and_functions_exist(page: Path) -> None:
    """Every class name, `Class.member` and `function(` in backticks occurs in the source."""
    patterns = [r"`([A-Z][a-z]+[A-Z]\w+)[`(]", r"`([A-Z][a-z]\w+\.\w+)[`(]", r"`((?:\w+\.)*\w+)\("]
    named = {name for pattern in patterns for name in re.findall(pattern, prose(page))}
    ours = [name for name in named - FOREIGN - OF_CELERY_AND_RQ if not name.startswith(FOREIGN_MODULES)]
    assert [name for name in ours if not source_words().issuperset(name.split("."))] == []


def definitions(path: Path) -> set[str]:
    """Return the classes, functions and `Class.method` names of a module."""
    names = set()
    for node in ast.parse(SOURCES[path]).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef):
            methods = [member.name for member in node.body if isinstance(member, ast.FunctionDef)]
            names |= {node.name, *(f"{node.name}.{method}" for method in methods)}
    return names


def test_each_step_of_the_tour_is_in_the_file_that_it_names() -> None:
    page = (ROOT / "docs" / "internals" / "architecture.md").read_text()
    steps = re.findall(r"^\| `([\w/]+\.py)` \| ((?:`[\w.]+`(?:, )?)+)", page, re.MULTILINE)
    assert len(steps) > 30
    named = [(file, name) for file, names in steps for name in re.findall(r"[\w.]+", names)]
    assert [(file, name) for file, name in named if name not in definitions(PACKAGE / file)] == []


def test_service_of_the_extension_guide_works(monkeypatch: pytest.MonkeyPatch) -> None:
    importlib.import_module("zcluster.node.features")  # or its operations would be declared in the table below
    monkeypatch.setattr(operations, "_reserved", list(operations._reserved))
    monkeypatch.setattr(operations, "_rows", {})
    names: dict[str, Any] = {}
    page = (ROOT / "docs" / "internals" / "extending.md").read_text()
    exec(re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0], names)
    add, total = names["ADD"].code, names["TOTAL"].code
    service = names["FEATURE"].new_service(config.Settings())
    service.set_version(wire.VERSION)

    first, refused, second = service.apply([[add, 5], [add, "five"], [add, 2]])
    restored = service.restored(wire.VERSION, iter(service.capture().sections))
    restored.set_version(wire.VERSION)

    assert (first, refused[0], second) == (5, wire.E_BAD_REQUEST, 7)
    assert restored.query([[total]]) == [7]


def test_each_step_of_a_submit_is_in_the_module_that_it_names() -> None:
    steps = re.findall(r"^    (\w+)\.(\w+) +(\w+\.\w+) ", (PACKAGE / "tasks" / "__init__.py").read_text(), re.MULTILINE)
    assert len(steps) > 10
    for package, module, name in steps:
        assert name in definitions(PACKAGE / "tasks" / package / f"{module}.py")
