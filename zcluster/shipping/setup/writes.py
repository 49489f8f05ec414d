"""Find the last place at which the program's source may assign a name, or change the object that it refers to.

The answer errs towards "may": scopes are not told apart, and a function may run wherever its name is mentioned.
"""

from __future__ import annotations

import ast
import sys
import types
from collections.abc import Container, Iterator
from typing import Any, Final

from zcluster.shipping.script import assignments, path_of

Position = tuple[int, int]
"""A line and a column of the script."""
NEVER: Final = (0, 0)
ANYWHERE: Final = (sys.maxsize, 0)
MUTATORS: Final = {*dir(list), *dir(dict), *dir(set)} - {*dir(tuple), *dir(frozenset), *dir(types.MappingProxyType)}


class Writes:
    """The writes of some statements of the script, and of the functions in them and in `modules`.

    Attributes:
        assigned, changed: the last position, by name. An attribute that is assigned counts as changed.
        volatile: the globals that a method or a callback assigns.
    """

    def __init__(self, body: list[ast.stmt], modules: list[ast.Module]) -> None:
        nodes = [node for one in (*body, *modules) for node in ast.walk(one)]
        functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        inside = {node: one.name for one in functions for part in one.body for node in ast.walk(part)}
        top: list[Any] = [node for one in body for node in ast.walk(one) if hasattr(node, "lineno")]
        positions = {node: (node.lineno, node.col_offset) for node in top if node not in inside}
        mentions = {_last_name(node): positions[node] for node in sorted(positions, key=positions.__getitem__)}
        mentions |= {_last_name(node): ANYWHERE for node in inside}
        positions |= {node: mentions.get(function, ANYWHERE) for node, function in inside.items()}
        called = {node.func for node in nodes if isinstance(node, ast.Call)}
        direct = {node.id for node in called if isinstance(node, ast.Name)}
        direct |= {getattr(one, "name", "") for module in modules for one in module.body}
        direct -= {_last_name(node) for node in nodes if node not in called}
        parameters = {one.name: [arg.arg for arg in one.args.args if arg.arg != "self"] for one in functions}
        self.assigned: dict[str, Position] = {}
        self.changed: dict[str, Position] = {}
        self.volatile: set[str] = set()
        for node in sorted(positions, key=positions.__getitem__):
            self.changed.update(
                (name, positions[node]) for one in _changed_by(node, parameters) for name in _names_in(one)
            )
            if node not in inside:
                self.assigned.update(dict.fromkeys(assigned_by(node), positions[node]))
            elif isinstance(node, ast.Global):
                for table in (self.assigned, self.changed):
                    table.update(dict.fromkeys(node.names, positions[node]))
                self.volatile.update(() if inside[node] in direct else node.names)
        for alias, value in [*assignments(nodes), *_other_aliases(nodes, parameters)] * 3:
            for name in _names_in(value)[:1] if alias in self.changed else ():
                self.changed[name] = max(self.changed.get(name, NEVER), self.changed[alias])


def assigned_by(node: ast.AST) -> list[str]:
    """Return the name that this node itself binds or deletes, if any."""
    if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
        return [node.id]
    return [node.name] if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef) else []


def _changed_by(node: ast.AST, own_functions: Container[str]) -> list[ast.AST]:
    """Return the expressions whose objects this node may change. A call that has no result is there to change one."""
    match node:
        case ast.Attribute(ctx=ast.Store() | ast.Del()) | ast.Subscript(ctx=ast.Store() | ast.Del()):
            return [node]
        case ast.AugAssign(target):
            return [target]
        case ast.Call(ast.Attribute(owner, method)) if method in MUTATORS:
            return [owner]
        case ast.Expr(ast.Call(function, args)) if path_of(function) != ("print",):
            given = [] if _last_name(function) in own_functions else args[:1]
            return [getattr(function, "value", node), *(one for one in given if isinstance(one, ast.Name))]
    return []


def _other_aliases(nodes: list[ast.AST], parameters: dict[str, list[str]]) -> Iterator[tuple[str, ast.expr]]:
    for node in nodes:
        if isinstance(node, ast.For):
            yield _last_name(node.target), node.iter
        elif isinstance(node, ast.Call) and (names := parameters.get(_last_name(node.func))):
            yield from zip(names, node.args, strict=False)
            yield from ((str(one.arg), one.value) for one in node.keywords)


def _last_name(node: ast.AST) -> str:
    return str(getattr(node, "attr", getattr(node, "id", "")))


def _names_in(node: ast.AST) -> list[str]:
    """Return `a` and `c` for `a["b"].c`."""
    owner = _names_in(node.value) if isinstance(node, ast.Attribute | ast.Subscript) else []
    return [*owner, *filter(None, [_last_name(node)])]
