"""The docstring of each package names all of its modules."""

from __future__ import annotations

import ast
import multiprocessing
import pkgutil
import re
from pathlib import Path

import click

import zcluster
from zcluster.cli import main

PACKAGE = Path(zcluster.__file__).parent


def docstring(module: Path) -> str:
    source = module / "__init__.py" if module.is_dir() else module
    return ast.get_docstring(ast.parse(source.read_text())) or ""


def omitted_modules(package: Path) -> list[Path]:
    """Return the modules and subpackages that the package's index lacks, except for those that only pickles need."""
    named = set(re.findall(r"\w+", docstring(package)))
    if "Each is in the file of its name" in docstring(package):  # a folder of commands
        named.update(main.root.list_commands(click.Context(main.root)))
    if "is the standard object itself" in docstring(package):  # its other modules are aliases
        named.update(module.name for module in pkgutil.iter_modules(multiprocessing.__path__))
    modules = [*package.glob("[!_]*.py"), *(index.parent for index in package.glob("*/__init__.py"))]
    unnamed = [module for module in modules if module.stem not in named]
    return [module for module in unnamed if "Stored pickles name this module" not in docstring(module)]


def test_each_package_index_names_all_modules() -> None:
    packages = [index.parent for index in PACKAGE.glob("*/**/__init__.py")]
    assert PACKAGE / "tasks" / "client" in packages
    assert [str(module) for package in packages for module in omitted_modules(package)] == []
