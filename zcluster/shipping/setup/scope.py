"""Tell what the names in the program's source refer to, and which values its expressions had when they ran.

    separator = ";"                    known from the source, even if the name is assigned again
    width = measure()                  known from the running program, unless later code may assign or change it
    f"{separator}{width + 1}"          known, because its parts are
    measure()                          not known: no code of the program or of a library is run to find a value

Data is returned as a copy, so no mutable object of the script leaves this module.
"""

from __future__ import annotations

import ast
import builtins
import copy
import inspect
import itertools
import os
import pathlib
import re
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from typing import Any, Final, NamedTuple

from zcluster.shipping import script
from zcluster.shipping.globals.variables import is_light
from zcluster.shipping.pickling.modules import goes_by_value, is_library, original_name
from zcluster.shipping.pickling.value_types import ABSENT, CONTAINERS, PLAIN, is_frozen
from zcluster.shipping.setup.module_state import SlotPath, value_at
from zcluster.shipping.setup.writes import MUTATORS, NEVER, Writes, assigned_by

Lazy = Callable[[], Any]

_PURE: Final = (
    *(bool, int, float, str, tuple, list, dict, set, range, zip, enumerate, sorted, len, min, max, hasattr),
    *(os.path.join, os.path.dirname, os.path.abspath, os.cpu_count, pathlib.Path),
)


class ModuleAttribute(NamedTuple):
    """An attribute of an imported module."""

    module: str
    path: SlotPath

    @property
    def dotted(self) -> str:
        return ".".join(map(str, (self.module, *self.path)))

    @property
    def value(self) -> Any:
        return value_at(sys.modules.get(self.module), self.path)

    @property
    def owner(self) -> ModuleAttribute:
        return ModuleAttribute(self.module, self.path[:-1])


class Scope(ast.NodeTransformer):
    """The names of a module, or of one call of a function.

    Attributes:
        position: the place in the script that is being read. Later writes are not yet visible there.
    """

    def __init__(self, namespace: dict[str, Any], imports: list[ast.AST], writes: Writes) -> None:
        self.namespace, self.writes, self.position = namespace, writes, NEVER
        self._globals: dict[str, Lazy | None] = {}  # what the source has assigned so far, if it tells
        self._locals: dict[str, Lazy | None] = {}
        self._imported: dict[str, ModuleAttribute] = {}
        self._add_imports(imports)

    def _add_imports(self, nodes: list[ast.AST]) -> None:
        for node in nodes:
            for alias in node.names if isinstance(node, ast.Import) else ():
                module = alias.name if alias.asname else alias.name.partition(".")[0]
                self._imported[alias.asname or module] = ModuleAttribute(module, ())
            if isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = {alias.asname or alias.name: alias.name for alias in node.names}
                if "*" in names:
                    offered = getattr(sys.modules.get(node.module), "__dict__", {}).copy().items()
                    names = {name: name for name, value in offered if self.namespace.get(name, ABSENT) is value}
                self._imported.update({name: ModuleAttribute(node.module, (there,)) for name, there in names.items()})

    def resolve(self, path: script.DottedName) -> ModuleAttribute | None:
        """Return what a dotted name refers to, from the last module on its way; None if it starts at no import."""
        if not path or (path[0] in self._locals and path[0] not in self._imported):
            return None
        target, value = self._imported.get(path[0]), self.namespace.get(path[0], ABSENT)
        if type(value) is types.ModuleType and path[0] not in self._locals:
            target = ModuleAttribute(value.__name__, ())
        elif target is None and value is not ABSENT and (name := original_name(value)) is not None:
            target = ModuleAttribute(name.module, tuple(name.variable.split(".")))
        if target is None or goes_by_value(target.module):
            return None
        module, steps = target.module, (*target.path, *path[1:])
        while len(steps) > 1 and isinstance(inner := value_at(sys.modules[module], steps[:1]), types.ModuleType):
            if sys.modules.get(inner.__name__) is not inner:
                break
            module, steps = inner.__name__, steps[1:]
        return ModuleAttribute(module, steps)

    def frozen(self) -> Scope:
        """Return a copy that later assignments do not affect."""
        scope = copy.copy(self)
        scope._globals, scope._locals = dict(self._globals), dict(self._locals)
        return scope

    def called(self, function: Any, definition: ast.FunctionDef, call: ast.Call, caller: Scope) -> Scope:
        """Return the scope inside a call of one of this module's functions."""
        scope, code, given = copy.copy(self), function.__code__, caller.frozen()
        scope.position, scope._imported = caller.position, dict(self._imported)
        scope._add_imports(list(ast.walk(definition)))

        def argument(name: str) -> Any:
            args, kwargs = given.arguments(call)
            bound = inspect.signature(function).bind(*args, **kwargs)
            bound.apply_defaults()
            return _copy(bound.arguments[name])

        scope._locals = {name: partial(argument, name) for name in code.co_varnames + code.co_cellvars}
        return scope

    def assign(self, statement: ast.stmt, certain: bool) -> None:
        """Record the effect of a simple statement on the names."""
        before = self.frozen()
        self.bind(statement)
        if certain and isinstance(statement, ast.FunctionDef) and len(statement.decorator_list) < 2:
            self.bind(ast.Name(statement.name, ast.Store()), partial(before._function, statement))
        elif certain and isinstance(statement, ast.Assign | ast.AnnAssign) and statement.value:
            for target in statement.targets if isinstance(statement, ast.Assign) else [statement.target]:
                self.bind(target, cache(partial(before._evaluate, statement.value)))

    def bind(self, target: ast.AST, value: Lazy | None = None) -> None:
        """Give the names in `target` a value. Without one, forget the names that it binds."""
        if value and isinstance(target, ast.Tuple) and not any(isinstance(one, ast.Starred) for one in target.elts):
            for number, part in enumerate(target.elts):
                self.bind(part, partial(lambda number: list(value())[number], number))
            return
        nodes = list(script.unguarded([target]))
        imported = [node.asname or node.name for node in nodes if isinstance(node, ast.alias)]
        for name in [*imported, *(name for node in nodes for name in assigned_by(node))]:
            is_known = isinstance(target, ast.Name) and name not in self.writes.volatile
            (self._locals if name in self._locals else self._globals)[name] = value if is_known else None

    def value(self, node: ast.expr) -> Any:
        """Return the value that an expression had, or ABSENT."""
        with suppress(Exception):
            return self._evaluate(node)
        return ABSENT

    def items(self, node: ast.expr, limit: int) -> list[Any] | None:
        """Return the items of an iterable, unless they are too many or not known."""
        with suppress(Exception):
            items = list(itertools.islice(self._evaluate(node), limit + 1))
            return items if len(items) <= limit else None
        return None

    def arguments(self, call: ast.Call) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the arguments of a call, with ABSENT for each that is not known. Raises, for `*unknown`."""
        args = [self.value(one.value) if isinstance(one, ast.Starred) else [self._argument(one)] for one in call.args]
        pairs = [{one.arg: self._argument(one.value)} if one.arg else self.value(one.value) for one in call.keywords]
        return tuple(itertools.chain(*args)), {name: value for pair in pairs for name, value in pair.items()}

    def _argument(self, node: ast.expr) -> Any:
        """Do `value`, but also accept an object of a library, such as `sys.stdout`. A runner has its own."""
        value, target = self.value(node), self.resolve(script.path_of(node))
        is_object = (
            value is ABSENT and target and _is_installed(target) and type(target.value) not in PLAIN | CONTAINERS
        )
        return target.value if target and is_object and str(target.path[-1]) not in self.writes.changed else value

    def _evaluate(self, node: ast.expr) -> Any:
        tree = ast.fix_missing_locations(ast.Expression(self.visit(copy.deepcopy(node))))
        own = {"_look_up": self._look_up, "_pure": _pure}
        return eval(compile(tree, script.current().file, "eval", dont_inherit=True), self.namespace, own)

    def _function(self, node: ast.FunctionDef) -> Any:
        """Define a function again, without its decorator."""
        node = copy.deepcopy(node)
        node.decorator_list, node.returns = [], None
        own = {"_look_up": self._look_up, "_pure": _pure}
        tree = ast.fix_missing_locations(ast.Module([self.visit(node)], []))
        exec(script.compile_quietly(tree, script.current().file), self.namespace, own)
        return own[node.name]

    def visit(self, node: ast.AST) -> Any:
        """Rewrite an expression so that `_look_up` finds its dotted names, and it calls only pure functions."""
        if path := script.path_of(node):
            return ast.Call(ast.Name("_look_up", ast.Load()), list(map(ast.Constant, path)), [])
        if isinstance(node, ast.Lambda | ast.FunctionDef):
            names = {part.id for part in ast.walk(node) if isinstance(part, ast.Name)}
            if (names - {one.arg for one in node.args.args}) & self._locals.keys():
                raise LookupError("a closure")
            self.generic_visit(node.args)
            return node
        self.generic_visit(node)
        if isinstance(node, ast.Call):
            node.func = ast.Call(ast.Name("_pure", ast.Load()), [node.func], [])
        return node

    def _look_up(self, name: str, *steps: str) -> Any:
        """Return the value that a dotted name had. Raises: LookupError, among others."""
        target, since = self.resolve((name, *steps)), self.position
        value: Any
        if target is not None and target.dotted == "os.getenv":
            value, steps = os, ("environ", "get")
        elif target is not None and name in self._locals:  # the function imports it
            value, steps = sys.modules[target.module], tuple(map(str, target.path))
        elif name in self._locals or self.writes.assigned.get(name, NEVER) >= since:
            lazy = self._locals.get(name, self._globals.get(name))
            value, since = lazy() if lazy else ABSENT, (1, 0)  # made anew, so even an earlier change is missing
        else:
            value = self.namespace[name] if name in self.namespace else vars(builtins)[name]
        if value is ABSENT or (not is_frozen(value) and self.writes.changed.get(name, NEVER) >= since):
            raise LookupError(name)
        for step in steps:
            value = self._attribute(value, step)
        if target and re.match("[a-z]", (name, *steps)[-1]) and target.dotted not in ("os.environ", "sys.argv"):
            is_variable = type(value) in CONTAINERS or (type(value) in PLAIN and steps and is_library(target.module))
            if is_variable and _is_installed(target):
                raise LookupError(name)  # any call of a library may have changed it
        return _copy(value)

    def _attribute(self, owner: Any, name: str) -> Any:
        is_plain = is_frozen(owner) or isinstance(owner, tuple) or type(owner) is dict
        if is_plain:
            value = getattr(owner, name)
        elif name in vars(owner):
            value = vars(owner)[name]
        else:
            value = vars(type(owner))[name]
            if hasattr(type(value), "__get__"):  # a method or a property, whose value depends on the object
                raise LookupError(name)
        is_variable = isinstance(owner, type | types.ModuleType) and not isinstance(value, types.ModuleType)
        if is_variable and self.writes.changed.get(name, NEVER) >= self.position:
            raise LookupError(name)
        return dict(value) if value is os.environ else value


def _is_installed(target: ModuleAttribute) -> bool:
    return script.is_installed(getattr(sys.modules[target.module], "__file__", None) or os.__file__)


def _copy(value: Any) -> Any:
    """Return a copy of small built-in containers of values that cannot change. Raises: LookupError for other data."""
    if type(value) in (tuple, list, set, frozenset, dict) and is_light(value):
        return type(value)(map(_copy, value.items() if type(value) is dict else value))
    if value is ABSENT or type(value) is property or not is_frozen(tuple(value) if isinstance(value, tuple) else value):
        raise LookupError(type(value))
    if type(value) is types.BuiltinMethodType and not is_frozen(value.__self__):
        if value.__name__ in MUTATORS:
            raise LookupError(value)
        return getattr(_copy(value.__self__), value.__name__)
    return value


def _pure(function: Any) -> Any:
    """Return a function that only computes a value from plain data. Raises: LookupError for any other."""
    is_method = type(function) is types.BuiltinMethodType and type(function.__self__) in (str, dict)
    if not is_method and not any(function is pure for pure in _PURE):
        raise LookupError(function)
    return lambda *args, **kwargs: function(*args, **kwargs) if "key" not in kwargs else _pure(None)
