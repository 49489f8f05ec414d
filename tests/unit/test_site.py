"""The documentation's site has every page and every public name. Building it is left to `bin/docs`."""

from __future__ import annotations

import json
import re
import sys
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

import zcluster
from tests.integration.test_gates import load_script

ROOT = Path(__file__).parents[2]


@pytest.fixture
def docs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    """`bin/docs`, which writes elsewhere."""
    found = load_script("docs")
    monkeypatch.setattr(found, "BUILD", tmp_path)
    monkeypatch.setattr(found, "SOURCE", tmp_path / "source")
    return found


def pages_of(nav: Any) -> list[str]:
    if isinstance(nav, str):
        return [nav]
    return [page for part in (nav.values() if isinstance(nav, dict) else nav) for page in pages_of(part)]


def test_site_has_every_page_once(docs: ModuleType) -> None:
    pages = pages_of(json.loads(docs.write_configuration().read_text())["nav"])
    assert len(pages) == len(set(pages))
    assert [page for page in pages if not (docs.SOURCE / page).exists()] == []
    assert {f"docs/{path.name}" for path in ROOT.glob("docs/*.md")} <= set(pages)


def test_reference_has_every_public_name(docs: ModuleType) -> None:
    docs.write_configuration()
    text = "".join(page.read_text() for page in (docs.SOURCE / "reference").iterdir())
    told = {name.rpartition(".")[2] for name in re.findall(r"^::: (\S+)$", text, re.MULTILINE)}
    assert {name for name in zcluster.__all__ if name != "__version__"} <= told


def test_examples_in_docstrings_are_code(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "griffe", SimpleNamespace(Extension=object, Object=object))
    fence = load_script("docs_doctests.py").fence
    docstring = "Adds.\n\n>>> add(1,  # doctest: +SKIP\n...     2)\n3\n\nFast."
    assert fence(docstring) == "Adds.\n\n```pycon\n>>> add(1,\n...     2)\n3\n```\n\nFast."
