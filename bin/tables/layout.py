"""The maps of the source, from pyproject.toml and the first sentence of each package's docstring."""

from __future__ import annotations

import ast
import re
import tomllib
from typing import NamedTuple

from tables import ROOT
from tables.markdown import names, table

PACKAGE = ROOT / "zcluster"
PROJECT = (ROOT / "pyproject.toml").read_text()
ARCHITECTURE = tomllib.loads(PROJECT)["tool"]["architecture"]


class Wing(NamedTuple):
    """A row of the map: the wing's packages and loose modules that belong to the core, and its others."""

    name: str
    purpose: str
    core: list[str]
    others: list[str]


def wings() -> list[Wing]:
    """Return the wings from the top down, as the first import contract of pyproject.toml and its comments give them."""
    layers = PROJECT.partition("\nlayers = [\n")[2].partition("\n]")[0]
    found = []
    for name, purpose, layer in re.findall(r'# (\w+): (.*)\n *"(.*)"', layers):
        members = layer.split(" : ")
        in_core = [member for member in members if member in ARCHITECTURE["core"]]
        found.append(Wing(name, purpose, in_core, [member for member in members if member not in in_core]))
    return found


def wing_table() -> str:
    rows = [(f"**{wing.name}**", wing.purpose, names(wing.core), names(wing.others)) for wing in wings()]
    return table(("wing", "purpose", "core", "other packages"), rows)


def link(path: str) -> str:
    return f"[`{path}`]({path})"


def summary(path: str) -> str:
    """Return the first sentence of a file's docstring."""
    docstring = ast.get_docstring(ast.parse((PACKAGE / path).read_text())) or ""
    paragraph = " ".join(docstring.split("\n\n")[0].split())
    return paragraph.split(". ")[0].rstrip(".:")


def part_table() -> str:
    rows = [
        (part, link(file.rpartition("/")[0] + "/"), link(file), summary(file))
        for part, file in ARCHITECTURE["first_files"].items()
    ]
    return table(("part", "folder", "read first", "which is"), rows)


def package_tables() -> str:
    parts = []
    for wing in reversed(wings()):
        rows = []
        for name in wing.core + wing.others:
            is_package = (PACKAGE / name / "__init__.py").exists()
            file = f"{name}/__init__.py" if is_package else f"{name}.py"
            rows.append((f"[`{name}/`]({file})" if is_package else link(file), summary(file)))
        heading = f"### {wing.name[0].upper()}{wing.name[1:]}: {wing.purpose}"
        parts.append(f"{heading}\n\n{table(('package', 'purpose'), rows)}")
    return "\n\n".join(parts)


TABLES = {
    ("docs/internals/architecture.md", "wings"): wing_table,
    ("zcluster/README.md", "parts"): part_table,
    ("zcluster/README.md", "packages"): package_tables,
}
