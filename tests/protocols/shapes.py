"""Describe, from the source alone, the shapes of the things that processes can send to one another.

    a record      a Struct, NamedTuple, dataclass or Enum: its options, and its fields with their types and defaults
    a function    one that the code passes as a value, so that a pickle can name it: its parameters
    a class       one that reduces itself, or that the inventory names: its attributes and what it reduces to
    a tuple       one that is pickled without a class: its length
    a constant    the kinds, flags and keys of a module that defines a protocol

Docstrings, comments, methods and the order of definitions are no part of a shape.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

RECORD_BASES = re.compile(r"\b(Struct|NamedTuple|dataclass|\w*Enum|\w*Flag)\b")
REDUCERS = ("__reduce__", "__reduce_ex__", "__getstate__", "__getnewargs__")
PICKLERS = ("dumps", "_dumps", "plain_pickle")
NEVER_SENT = re.compile(r"_reduce_|_after_fork$")
"""Functions that are passed only to a pickler, or to the hooks of a fork."""
BOUNDS = re.compile(r"(_MAX|_MIN|_S|_NS|_MS|_BYTES|^PROTOCOL)$")
"""Constants that limit one process, and the protocol's own number."""


class Shape(NamedTuple):
    """`name` is the dotted path. `kind` is "struct", "record", "function", "class", "plain", "tuple" or "constant"."""

    name: str
    kind: str
    text: str


def find_shapes(package: Path, pickling: tuple[str, ...]) -> list[Shape]:
    """Return the shapes in a package, whether they travel or not.

    Args:
        pickling: the modules and subpackages whose functions and classes may be pickled. Others only send Structs.
    """
    modules = {}
    passed: set[str] = set()
    shapes = []
    for file in sorted(package.rglob("*.py")):
        module = ".".join(file.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        source = file.read_bytes()
        if is_within(module, pickling):
            modules[module] = ast.parse(source)
            nodes = list(ast.walk(modules[module]))
            passed.update(_passed_as_values(module, nodes))
            lengths = sorted(_pickled_tuples(nodes))
            if lengths:
                shapes.append(Shape(module, "tuple", f"pickles tuples of the lengths {lengths}"))
        elif b"Struct" in source:
            modules[module] = ast.parse(source)
    for module, tree in modules.items():
        shapes += _definitions(module, tree, passed)
    return shapes


def is_within(name: str, places: Iterable[str]) -> bool:
    """Return whether a dotted path is one of `places`, or is defined in one."""
    return any(name == place or name.startswith(f"{place}.") for place in places)


def _definitions(module: str, tree: ast.Module, passed: set[str]) -> Iterator[Shape]:
    kinds: dict[str, str] = {}
    for node in tree.body:
        if isinstance(node, ast.ClassDef):
            kinds[node.name] = _kind_of_class(node, kinds)
            home = _take_module(node) or module
            yield Shape(f"{home}.{node.name}", kinds[node.name], _describe_class(node, kinds[node.name]))
        elif isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef) and f"{module}.{node.name}" in passed:
            if not NEVER_SENT.match(node.name):
                yield Shape(f"{module}.{node.name}", "function", _parameters(node))
        elif isinstance(node, ast.AnnAssign) and isinstance(node.value, ast.Constant | ast.JoinedStr):
            name = ast.unparse(node.target)
            if name.isupper() and not name.startswith("_") and not BOUNDS.search(name):
                yield Shape(f"{module}.{name}", "constant", f"= {ast.unparse(node.value)}")


def _take_module(node: ast.ClassDef) -> str:
    """Remove and return a class's own `__module__`, which is the name in its pickles and no field. Empty if unset."""
    for member in node.body:
        if isinstance(member, ast.Assign) and ast.unparse(member.targets[0]) == "__module__":
            node.body.remove(member)
            return ast.literal_eval(member.value)
    return ""


def _kind_of_class(node: ast.ClassDef, earlier_kinds: dict[str, str]) -> str:
    bases = [ast.unparse(base) for base in (*node.bases, *node.decorator_list)]
    if any("Struct" in base or earlier_kinds.get(base) == "struct" for base in bases):
        return "struct"
    if any(RECORD_BASES.search(base) for base in bases):
        return "record"
    if _reducers(node):
        return "class"
    return "plain"


def _reducers(node: ast.ClassDef) -> list[ast.FunctionDef]:
    return [member for member in node.body if isinstance(member, ast.FunctionDef) and member.name in REDUCERS]


def _describe_class(node: ast.ClassDef, kind: str) -> str:
    lines = []
    if kind in ("struct", "record"):
        options = [ast.unparse(option) for option in (*node.bases, *node.keywords)]
        lines.append(f"({', '.join(option for option in options if not option.startswith(('gc=', 'frozen=')))})")
        lines += [_field(member) for member in node.body if isinstance(member, ast.AnnAssign | ast.Assign)]
    elif kind == "class":
        constructors = [member for member in node.body if getattr(member, "name", "") == "__init__"]
        lines.append(_parameters(constructors[0]) if constructors else "()")
    else:
        stored = [target for target in ast.walk(node) if isinstance(target, ast.Attribute)]
        names = {one.attr for one in stored if isinstance(one.ctx, ast.Store) and ast.unparse(one.value) == "self"}
        lines.append(f"has the attributes {sorted(names)}")
    for reducer in _reducers(node):
        returns = [one for one in ast.walk(reducer) if isinstance(one, ast.Return)]
        lines += [f"{reducer.name}: {ast.unparse(one)}" for one in returns]
    return "\n    ".join(lines)


def _field(member: ast.AnnAssign | ast.Assign) -> str:
    """Return a field's source. Of a setting, only the type and the default count, because decoding ignores the rest."""
    return re.sub(r"Annotated\[(\w+), Rules\(.*\)\] = ", r"\1 = ", ast.unparse(member))


def _parameters(function: ast.FunctionDef | ast.AsyncFunctionDef) -> str:
    return f"({ast.unparse(function.args)})"


def _passed_as_values(module: str, nodes: list[ast.AST]) -> Iterator[str]:
    """Yield the dotted path of each name that a module uses without calling it."""
    imported = {
        alias.asname or alias.name: f"{node.module}.{alias.name}"
        for node in nodes
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    called = {id(node.func) for node in nodes if isinstance(node, ast.Call)}
    for node in nodes:
        if id(node) in called:
            continue
        if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load):
            yield imported.get(node.id, f"{module}.{node.id}")
        elif isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name) and node.value.id in imported:
            yield f"{imported[node.value.id]}.{node.attr}"


def _pickled_tuples(nodes: list[ast.AST]) -> Iterator[int]:
    for node in nodes:
        if not (isinstance(node, ast.Call) and node.args and isinstance(node.args[0], ast.Tuple)):
            continue
        if ast.unparse(node.func).rpartition(".")[2] in PICKLERS:
            yield len(node.args[0].elts)
