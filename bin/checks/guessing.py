#!/usr/bin/env python3
"""Print where the library looks into a program or another library, and so may guess what they mean.

    source      ast, tokenize, and the calls that fetch source text
    bytecode    dis, opcode, and the instructions, names and constants of code objects
    heap        the calls of gc that find objects
    frames      the stack, and the frames of tracebacks, generators and coroutines
    private     another library's private modules and names, also as strings

forbidden.py has what no module may do. Some modules may do these things: tests/static/test_guessing.py lists them.
No types are inferred, so a private attribute of an unknown object passes if zcluster defines the same name.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

# A module stands for all of its members.
_IMPORTED = {
    "source": r"ast|tokenize|symtable|inspect\.(getsource|getsourcelines|findsource)|linecache\.getlines?",
    "bytecode": r"dis|opcode|inspect\.getclosurevars",
    "heap": r"gc\.get_(referents|referrers|objects)",
    "frames": (
        r"sys\.(_getframe|_getframemodulename|_current_frames|settrace|setprofile|monitoring)"
        r"|inspect\.(currentframe|stack|trace|get(outer|inner)frames|getframeinfo|getargvalues|get\w+locals)"
        r"|traceback\.(walk_stack|walk_tb|extract_stack)"
    ),
}
_ATTRIBUTES = {
    "bytecode": r"co_(code|consts|names)",
    "frames": r"f_(back|builtins|code|globals|lasti|lineno|locals|trace)|(tb|gi|cr|ag)_frame",
}
_ANY_IMPORTED = re.compile("|".join(rf"(?P<{kind}>({pattern})(\.|$))" for kind, pattern in _IMPORTED.items()))
_ANY_ATTRIBUTE = re.compile("|".join(f"(?P<{kind}>{pattern})" for kind, pattern in _ATTRIBUTES.items()))
_PRIVATE = re.compile(r"_[A-Za-z]\w*(?<!_)")
_DOTTED = re.compile(r"\w+([.:]\w+)*")
_DOCUMENTED = {"_exit", "_thread", "_xoptions", "_asdict", "_field_defaults", "_fields", "_make", "_replace"}
"""Public names of the standard library, despite their underscore."""
_PLAIN_TEXT = re.compile(r"_(zcluster|ZCLUSTER)\w*|_(base64|bucket|count|sum|total|OTHER|SUCCESS)")
"""Strings that only look like private names: zcluster's marks, and words of metrics and file formats."""


class Use(NamedTuple):
    """`may_be_own` is set for a private name whose owner the code does not show."""

    line: int
    kind: str
    name: str
    may_be_own: bool = False


class Import(NamedTuple):
    """`import a.b` has the full name `a.b`, and binds the name `a` to the meaning `a`."""

    line: int
    full_name: str
    bound_name: str
    meaning: str


def _defined_names(nodes: list[ast.AST]) -> set[str]:
    """Return the names of a module's functions, classes and variables, and of the attributes of its own objects."""
    names = set()
    for node in nodes:
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                names.add(name)
            case ast.Name(id=name, ctx=ast.Store()):
                names.add(name)
            case ast.Attribute(value=ast.Name(id="self" | "cls"), attr=name, ctx=ast.Store()):
                names.add(name)
    return names


def _imports(nodes: list[ast.AST]) -> Iterator[Import]:
    for node in nodes:
        if isinstance(node, ast.Import):
            for alias in node.names:
                meaning = alias.name if alias.asname else alias.name.partition(".")[0]
                yield Import(node.lineno, alias.name, alias.asname or meaning, meaning)
        elif isinstance(node, ast.ImportFrom) and not node.level:
            for alias in node.names:
                full_name = f"{node.module}.{alias.name}"
                yield Import(node.lineno, full_name, alias.asname or alias.name, full_name)


def _full_name(node: ast.AST, meanings: dict[str, str]) -> str:
    """Return the dotted name of something that is reached from an import, or else nothing."""
    match node:
        case ast.Name(id=name):
            return meanings.get(name, "")
        case ast.Attribute(value=owner, attr=name):
            pass
        case ast.Call(func=ast.Name(id="getattr" | "setattr"), args=[owner, ast.Constant(value=str(name)), *_]):
            pass
        case (
            ast.Call(
                func=ast.Name(id="__import__" | "import_module") | ast.Attribute(attr="import_module"),
                args=[ast.Constant(value=str(name)), *_],
            )
            | ast.Subscript(value=ast.Attribute(attr="modules"), slice=ast.Constant(value=str(name)))
        ):
            return name
        case _:
            return ""
    owner_name = _full_name(owner, meanings)
    return owner_name and f"{owner_name}.{name}"


def _is_private(name: str) -> bool:
    return bool(_PRIVATE.fullmatch(name)) and name not in _DOCUMENTED


def _imported_uses(line: int, full_name: str) -> Iterator[Use]:
    if found := _ANY_IMPORTED.match(full_name):
        yield Use(line, str(found.lastgroup), full_name)
    elif full_name.partition(".")[0] != "zcluster" and any(map(_is_private, full_name.split("."))):
        yield Use(line, "private", full_name)


def _attribute_uses(line: int, name: str) -> Iterator[Use]:
    if found := _ANY_ATTRIBUTE.fullmatch(name):
        yield Use(line, str(found.lastgroup), name)
    elif _is_private(name):
        yield Use(line, "private", name, may_be_own=True)


def _may_be_a_name(text: str) -> bool:
    return bool(_DOTTED.fullmatch(text)) and not _PLAIN_TEXT.fullmatch(text) and not text.startswith("zcluster.")


def _uses(nodes: list[ast.AST]) -> Iterator[Use]:
    meanings = {}
    for imported in _imports(nodes):
        meanings[imported.bound_name] = imported.meaning
        yield from _imported_uses(imported.line, imported.full_name)
    for node in nodes:
        if isinstance(node, (ast.Attribute, ast.Call, ast.Subscript)) and (full_name := _full_name(node, meanings)):
            yield from _imported_uses(node.lineno, full_name)
        elif isinstance(node, ast.Attribute):
            yield from _attribute_uses(node.lineno, node.attr)
        elif isinstance(node, ast.Constant) and isinstance(node.value, str) and _may_be_a_name(node.value):
            for part in re.split("[.:]", node.value):
                yield from _attribute_uses(node.lineno, part)


def uses_by_module(package: Path) -> dict[str, list[Use]]:
    """Return the uses of each module that has any, by its path in the package."""
    own_names: set[str] = set()
    candidates = {}
    for path in sorted(package.rglob("*.py")):
        nodes = list(ast.walk(ast.parse(path.read_bytes(), path)))
        own_names |= _defined_names(nodes)
        candidates[path.relative_to(package).as_posix()] = sorted(set(_uses(nodes)))
    found = {}
    for module, uses in candidates.items():
        if foreign := [use for use in uses if not (use.may_be_own and use.name in own_names)]:
            found[module] = foreign
    return found


if __name__ == "__main__":
    for module, uses in uses_by_module(Path("zcluster")).items():
        for use in uses:
            print(f"zcluster/{module}:{use.line}: {use.kind}: {use.name}")
