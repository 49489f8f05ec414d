"""The maps of the source, from bin/checks/imports.toml and the first sentence of each package's docstring."""

from __future__ import annotations

import ast
import re
import tomllib
from typing import NamedTuple

from tables import ROOT
from tables.markdown import names, table

PACKAGE = ROOT / "zcluster"
IMPORTS = (ROOT / "bin" / "checks" / "imports.toml").read_text()
ARCHITECTURE = tomllib.loads(IMPORTS)["tool"]["architecture"]
CONTRACTS = tomllib.loads(IMPORTS)["tool"]["importlinter"]["contracts"]


class Layer(NamedTuple):
    """A row of the map: the layer's packages and loose modules that belong to the core, and its others."""

    name: str
    purpose: str
    core: list[str]
    others: list[str]


def layers() -> list[Layer]:
    """Return the layers from the top down, as the contract of layers and its comments give them."""
    lines = IMPORTS.partition("\nlayers = [\n")[2].partition("\n]")[0]
    found = []
    for name, purpose, rows in re.findall(r'# ([\w ]+): (.*)((?:\n *".*)+)', lines):
        members = re.findall(r"\w+", rows)
        in_core = [member for member in members if member in ARCHITECTURE["core"]]
        found.append(Layer(name, purpose, in_core, [member for member in members if member not in in_core]))
    return found


def layer_table() -> str:
    rows = [(f"**{layer.name}**", layer.purpose, names(layer.core), names(layer.others)) for layer in layers()]
    return table(("layer", "purpose", "core", "other packages"), rows)


def link(path: str) -> str:
    return f"[`{path}`]({path})"


def summary(path: str) -> str:
    """Return the first sentence of a file's docstring."""
    docstring = ast.get_docstring(ast.parse((PACKAGE / path).read_text())) or ""
    paragraph = " ".join(docstring.split("\n\n")[0].split())
    return paragraph.split(". ")[0].rstrip(".:")


def part_table() -> str:
    rows = [(part, link(file), summary(file)) for part, file in ARCHITECTURE["first_files"].items()]
    return table(("part", "read first", "which is"), rows)


def package_tables() -> str:
    parts = []
    for layer in reversed(layers()):
        rows = []
        for name in layer.core + layer.others:
            is_package = (PACKAGE / name / "__init__.py").exists()
            file = f"{name}/__init__.py" if is_package else f"{name}.py"
            rows.append((f"[`{name}/`]({file})" if is_package else link(file), summary(file)))
        heading = f"### {layer.name[0].upper()}{layer.name[1:]}: {layer.purpose}"
        parts.append(f"{heading}\n\n{table(('package', 'purpose'), rows)}")
    return "\n\n".join(parts)


TABLES = {
    ("docs/internals/architecture.md", "layers"): layer_table,
    ("zcluster/README.md", "parts"): part_table,
    ("zcluster/README.md", "packages"): package_tables,
}
