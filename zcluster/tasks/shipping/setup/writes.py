"""Find the last place at which the program's source may assign a name, or change the object that it refers to.

The answer errs towards "may": scopes are not told apart, and a function may run wherever its name is mentioned.
"""

import ast
import sys
import types
import weakref
from collections.abc import Container, Iterable, Iterator
from typing import Any, Final

from zcluster.tasks.shipping import waits
from zcluster.tasks.shipping.script import assignments, path_of, unguarded

Position = tuple[int, int]
"""A line and a column of the script."""
NEVER: Final = (0, 0)
ANYWHERE: Final = (sys.maxsize, 0)
MUTATORS: Final = {*dir(list), *dir(dict), *dir(set)} - {*dir(tuple), *dir(frozenset), *dir(types.MappingProxyType)}
"""The names of the methods that change a list, a dict or a set."""
_ALIAS_ROUNDS: Final = 3
"""A change is followed through at least this many assignments of the form `alias = original`."""
_names: Final[weakref.WeakKeyDictionary[ast.AST, set[str]]] = weakref.WeakKeyDictionary()


class Writes:
    """The writes of some statements of the script, and of the functions in them and in `modules`.

    Attributes:
        assigned, changed: the last position, by name. An attribute that is assigned counts as changed.
        volatile: the globals that a method or a callback assigns.
    """

    def __init__(self, body: list[ast.stmt], modules: list[ast.Module]) -> None:
        nodes = _all_nodes([*body, *modules])
        functions = [node for node in nodes if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)]
        function_around: dict[ast.AST, str] = {}
        for function in functions:
            function_around.update(dict.fromkeys(_all_nodes(function.body), function.name))
        positions = _last_positions(body, function_around)
        only_called = _only_called_directly(nodes, modules)
        parameters = {one.name: [arg.arg for arg in one.args.args if arg.arg != "self"] for one in functions}
        self.assigned: dict[str, Position] = {}
        self.changed: dict[str, Position] = {}
        self.volatile: set[str] = set()
        for node in sorted(positions, key=positions.__getitem__):
            waits.reading.allow_stop()
            position = positions[node]
            for expression in _changed_by(node, parameters):
                self.changed.update(dict.fromkeys(_names_in(expression), position))
            if node not in function_around:
                self.assigned.update(dict.fromkeys(assigned_by(node), position))
            elif isinstance(node, ast.Global):
                self.assigned.update(dict.fromkeys(node.names, position))
                self.changed.update(dict.fromkeys(node.names, position))
                if function_around[node] not in only_called:
                    self.volatile.update(node.names)
        aliases = [*assignments(nodes), *_other_aliases(nodes, parameters)]
        for _ in range(_ALIAS_ROUNDS):
            self._follow_aliases(aliases)

    def _follow_aliases(self, aliases: list[tuple[str, ast.expr]]) -> None:
        """Count a change of `alias` as a change of `original`, if the source has `alias = original.part`."""
        for alias, value in aliases:
            if alias not in self.changed:
                continue
            for original in _names_in(value)[:1]:
                self.changed[original] = max(self.changed.get(original, NEVER), self.changed[alias])


def _all_nodes(roots: Iterable[ast.AST]) -> list[ast.AST]:
    nodes: list[ast.AST] = []
    for root in roots:
        waits.reading.allow_stop()
        nodes += ast.walk(root)
    return nodes


def _last_positions(body: list[ast.stmt], function_around: dict[ast.AST, str]) -> dict[ast.AST, Position]:
    """Return the last position of the script at which each node may run.

    A node inside a function may run where the script last mentions that function. It may run ANYWHERE if a function
    mentions its function, or if the script never does.
    """
    located: list[Any] = [node for node in _all_nodes(body) if hasattr(node, "lineno")]
    positions = {node: (node.lineno, node.col_offset) for node in located if node not in function_around}
    last_mention = {_last_name(node): positions[node] for node in sorted(positions, key=positions.__getitem__)}
    last_mention |= {_last_name(node): ANYWHERE for node in function_around}
    return positions | {node: last_mention.get(function, ANYWHERE) for node, function in function_around.items()}


def _only_called_directly(nodes: list[ast.AST], modules: list[ast.Module]) -> set[str]:
    """Return the names of the functions that are neither used as methods nor passed on as callbacks."""
    called = {node.func for node in nodes if isinstance(node, ast.Call)}
    names = {node.id for node in called if isinstance(node, ast.Name)}
    for module in modules:
        names |= {getattr(statement, "name", "") for statement in module.body}
    return names - {_last_name(node) for node in nodes if node not in called}


def assigned_by(node: ast.AST) -> list[str]:
    """Return the name that this node itself binds or deletes, if any."""
    if isinstance(node, ast.Name) and not isinstance(node.ctx, ast.Load):
        return [node.id]
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return [node.name]
    return []


def bound_names(nodes: Iterable[ast.AST]) -> Iterator[str]:
    """Yield the names that these nodes and their blocks assign, delete or import."""
    for node in unguarded(nodes):
        yield from assigned_by(node)
        if isinstance(node, ast.alias):
            yield node.asname or node.name.partition(".")[0]


def filled_names(statement: ast.stmt) -> Iterator[str]:
    """Yield `a` for a statement like `a["b"] = 1`, `a.b = 1` or `a.append(1)`."""
    if hasattr(statement, "body"):
        return
    for node in ast.iter_child_nodes(statement):
        for changed in _changed_by(node, ()):
            yield from _names_in(changed)[:1]


def computed_from(sources: set[str], body: list[ast.stmt]) -> set[str]:
    """Return the names to which these statements may pass a result of the functions `sources`.

    These are variables, attributes, the functions that return such a result, and the classes whose instances hold one.
    """
    found: set[str] = set()
    while True:
        receivers = {name for node in unguarded(body) for name in _receivers(node, (sources | found) - {"self"})}
        if receivers <= found:
            return found
        found |= receivers


def _receivers(node: ast.AST, sources: set[str]) -> Iterator[str]:
    """Yield the names to which one node passes a value of `sources`. "return" stands for a function's result."""
    if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        if sources.isdisjoint(_names_inside(node)):
            return
        nodes = list(unguarded(node.body))
        hidden = set()
        if not isinstance(node, ast.ClassDef):
            hidden = {*bound_names(node.body), *(one.arg for one in ast.walk(node.args) if isinstance(one, ast.arg))}
            hidden -= {"self", *(name for one in nodes if isinstance(one, ast.Global) for name in one.names)}
        inside = computed_from(sources - hidden, node.body)
        yield from inside - hidden - {"return"}
        if ("self" if isinstance(node, ast.ClassDef) else "return") in inside:
            yield node.name
    elif isinstance(node, ast.Assign | ast.AnnAssign | ast.AugAssign | ast.Expr | ast.Return):
        used = {one.id for one in ast.walk(node) if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Load)}
        if used.isdisjoint(sources):
            return
        if isinstance(node, ast.Return):
            yield "return"
        for part in ast.walk(node):
            yield from assigned_by(part)
            for changed in () if isinstance(part, ast.Expr) else _changed_by(part, ()):
                yield from _names_in(changed)


def _names_inside(node: ast.AST) -> set[str]:
    if node not in _names:
        _names[node] = {one.id for one in ast.walk(node) if type(one) is ast.Name}
    return _names[node]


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
            changed: list[ast.AST] = [getattr(function, "value", node)]  # the object of a method
            if _last_name(function) not in own_functions and args and isinstance(args[0], ast.Name):
                changed.append(args[0])
            return changed
    return []


def _other_aliases(nodes: list[ast.AST], parameters: dict[str, list[str]]) -> Iterator[tuple[str, ast.expr]]:
    """Yield the names that loops and calls bind, each with the expression that its value comes from."""
    for node in nodes:
        if isinstance(node, ast.For):
            yield _last_name(node.target), node.iter
        elif isinstance(node, ast.Call):
            names = parameters.get(_last_name(node.func))
            if names:
                yield from zip(names, node.args, strict=False)
                yield from ((str(keyword.arg), keyword.value) for keyword in node.keywords)


def _last_name(node: ast.AST) -> str:
    """Return `b` for `a.b` and for `b`, and an empty text for any other node."""
    return str(getattr(node, "attr", getattr(node, "id", "")))


def _names_in(node: ast.AST) -> list[str]:
    """Return `a` and `c` for `a["b"].c`."""
    names = []
    if isinstance(node, ast.Attribute | ast.Subscript):
        names = _names_in(node.value)
    if _last_name(node):
        names.append(_last_name(node))
    return names
