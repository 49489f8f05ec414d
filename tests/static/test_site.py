"""The manual is complete and in order, and its generated tables are current. `bin/docs` builds the site itself."""

from __future__ import annotations

import re
import shutil
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace

import pytest

from benchmarks import report
from tests.bin_scripts import import_from_bin, load_script

ROOT = Path(__file__).parents[2]


@pytest.fixture
def docs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """`bin/docs` as a module that writes to a temporary directory."""
    script = load_script("docs")
    monkeypatch.setattr(script, "BUILD", tmp_path)
    monkeypatch.setattr(script, "SOURCE", tmp_path / "source")
    return script


NAV = re.findall(r"^ +- (?:\w+: )?(\S+\.md)$", (ROOT / "mkdocs.yml").read_text(), re.MULTILINE)


def linked(page: str, heading: str) -> list[str]:
    """Return the pages that the tables below `heading` link to, relative to the repository."""
    rows = re.findall(r"^\|.*", (ROOT / page).read_text().split(heading)[1], re.MULTILINE)
    targets = re.findall(r"\]\((.*?)\)", "".join(rows))
    return [str(((ROOT / page).parent / target).resolve().relative_to(ROOT.resolve())) for target in targets]


def test_site_has_every_page_once(docs: ModuleType) -> None:
    docs.write_configuration()
    assert len(NAV) == len(set(NAV))
    assert [page for page in NAV if not (docs.SOURCE / page).exists()] == []
    pages = [*docs.SOURCE.glob("docs/**/*.md"), *docs.SOURCE.glob("reference/*.md")]
    assert {str(page.relative_to(docs.SOURCE)) for page in pages} <= set(NAV)


def test_site_and_contents_have_the_same_order() -> None:
    book = [page for page in NAV[2:] if not page.startswith("reference/")]
    assert linked("docs/README.md", "# Contents") == book


def test_generated_tables_are_current() -> None:
    assert list(import_from_bin("tables").stale_pages()) == [], "run: bin/docs tables"


def test_edited_table_is_stale_and_is_written_again(tmp_path: Path) -> None:
    tables = import_from_bin("tables")
    for page, _ in tables.all_tables():
        (tmp_path / page).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / page, tmp_path / page)
    right = (ROOT / "zcluster/README.md").read_text()
    (tmp_path / "zcluster/README.md").write_text(right.replace("| Raft |", "| Zab |"))
    assert tables.stale_pages(tmp_path) == {"zcluster/README.md": right}


def test_every_package_and_loose_module_is_on_the_map_once() -> None:
    package = ROOT / "zcluster"
    names = [path.parent.name for path in package.glob("*/__init__.py")]
    names += [path.stem for path in package.glob("*.py") if path.stem != "__init__"]
    assert len(names) <= 46, "put the new module into the package of its feature"
    names = [name for name in names if name not in ("pool", "shipping", "status")]  # only stored pickles need these
    layers = import_from_bin("tables.layout").layers()
    assert sorted(name for layer in layers for name in layer.core + layer.others) == sorted(names)
    core = import_from_bin("tables.layout").ARCHITECTURE["core"]
    assert sorted(name for layer in layers for name in layer.core) == sorted(core)


def test_the_contract_of_the_core_names_every_package() -> None:
    contracts = import_from_bin("tables.layout").CONTRACTS
    (contract,) = [each for each in contracts if each["name"] == "the core needs no other package"]
    layers = import_from_bin("tables.layout").layers()
    core = {f"zcluster.{name}" for layer in layers for name in layer.core}
    on_demand = {f"zcluster.{name}" for name in ("__main__", "adapters", "admin", "api", "bench", "cli")}
    assert set(contract["source_modules"]) == core - on_demand
    assert set(contract["forbidden_modules"]) == {f"zcluster.{name}" for layer in layers for name in layer.others}


@pytest.mark.parametrize("page", [report.PAGE, report.README], ids=lambda page: page.name)
def test_figures_are_those_of_the_stored_results(page: Path) -> None:
    text = page.read_text()
    assert report.BLOCK.search(text)
    assert report.page(text, report.load()) == text, "run: python -m benchmarks.report"


def test_examples_in_docstrings_are_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "griffe", SimpleNamespace(Extension=object, Object=object))
    fence = load_script("docs_doctests.py").fence
    docstring = "Adds.\n\n>>> add(1,  # doctest: +SKIP\n...     2)\n3\n\nFast."
    assert fence(docstring) == "Adds.\n\n```pycon\n>>> add(1,\n...     2)\n3\n```\n\nFast."
