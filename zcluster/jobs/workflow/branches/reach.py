"""Finding the source that a job function may run, without running any of the program's code.

The search follows global names, closures, imports, and the contents of containers and of the program's objects. The
type of a variable is unknown, so each attribute's name is looked up in every module and class that the search has met.
Libraries are searched only for functions that are named.
"""

from __future__ import annotations

import ast
import gc
import inspect
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from importlib.util import resolve_name
from itertools import islice
from types import FunctionType, MappingProxyType, MethodType, ModuleType
from typing import Any, Final

from zcluster.shipping.script import is_installed

_CONTAINERS: Final = (
    dict,
    list,
    tuple,
    set,
    frozenset,
    MappingProxyType,
    partial,
    MethodType,
    staticmethod,
    classmethod,
)
CONTENTS_MAX: Final = 10_000
"""The most objects that are visited below one name. A table of data must not hold up the event loop."""


class Reach:
    """The functions, classes and modules that one function leads to."""

    def __init__(self, function: Any) -> None:
        self._package = str(function.__module__).partition(".")[0]
        self._seen: dict[int, object] = {}
        self._pending: list[FunctionType] = []
        self._owners: list[type | ModuleType] = []
        self._attributes = {"__init__", "__call__", "__enter__", "__exit__", "__aenter__", "__aexit__"}
        self._add(function)

    def nodes(self) -> Iterator[ast.AST]:
        """Yield the syntax of all these functions."""
        while self._pending:
            while self._pending:
                yield from self._read(self._pending.pop())
            for owner in self._owners:
                members = dict(vars(owner))
                for name in self._attributes & members.keys():
                    self._add(members[name])

    def _read(self, function: FunctionType) -> Iterator[ast.AST]:
        for cell in function.__closure__ or ():
            with suppress(ValueError):  # the cell is empty
                self._add(cell.cell_contents)
        try:
            source = inspect.getsource(function.__code__)
            tree = ast.parse(f"if True:\n{source}" if source[0].isspace() else source)
        except Exception:  # there is no source, or its file has changed
            return
        for node in ast.walk(tree):
            yield node
            if isinstance(node, ast.Name):
                self._add(function.__globals__.get(node.id))
            elif isinstance(node, ast.Attribute):
                self._attributes.add(node.attr)
            elif isinstance(node, ast.alias):
                self._attributes.add(node.name)
                self._add(sys.modules.get(node.name))
            elif isinstance(node, ast.ImportFrom):
                name = "." * node.level + (node.module or "")
                with suppress(ImportError):
                    self._add(sys.modules.get(resolve_name(name, function.__globals__.get("__package__"))))

    def _add(self, value: Any) -> None:
        found = [value]
        for item in islice(found, CONTENTS_MAX):
            if id(item) not in self._seen:
                self._seen[id(item)] = item
                found += self._visit(item)

    def _visit(self, value: Any) -> list[Any]:
        """Note a function, module or class for the search. Return the objects to which `value` leads."""
        kind = type(value)  # `isinstance` would wake a lazy proxy
        if kind is FunctionType:
            if not self._is_runtime(str(value.__globals__.get("__name__"))):
                self._pending.append(value)
            return [vars(value).get("__wrapped__")]
        if kind is ModuleType:
            if not self._is_library(str(vars(value).get("__name__"))):
                self._owners.append(value)
            return []
        if issubclass(kind, type):
            self._owners += [base for base in value.__mro__ if not self._is_library(str(base.__module__))]
            return []
        if issubclass(kind, _CONTAINERS) or not self._is_library(str(kind.__module__)):
            return [kind, *gc.get_referents(value)]
        return [kind]

    def _is_runtime(self, module: str) -> bool:
        package = module.partition(".")[0]
        return package != self._package and (package == "zcluster" or package in sys.stdlib_module_names)

    def _is_library(self, module: str) -> bool:
        if module.partition(".")[0] == self._package:
            return False
        path = str(inspect.getattr_static(sys.modules.get(module), "__file__", ""))
        return self._is_runtime(module) or is_installed(path)
