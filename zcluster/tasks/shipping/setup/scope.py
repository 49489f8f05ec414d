"""Tell what the names in the program's source refer to, and which values its expressions had when they ran.

    separator = ";"                    known from the source, even if the name is assigned again
    width = measure()                  known from the running program, unless later code may assign or change it
    f"{separator}{width + 1}"          known, because its parts are
    measure()                          not known: no code of the program or of a library is run to find a value

Data is returned as a copy, so no mutable object of the script leaves this module.
"""

import ast
import builtins
import copy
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

from zcluster.base.signatures import read_signature
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.globals.variables import is_light
from zcluster.tasks.shipping.pickling.modules import goes_by_value, is_library, original_name
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CONTAINERS, PLAIN, is_frozen, is_module
from zcluster.tasks.shipping.setup.module_state import SlotPath, value_at
from zcluster.tasks.shipping.setup.writes import MUTATORS, NEVER, Writes, bound_names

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
        self.namespace = namespace
        self.writes = writes
        self.position = NEVER
        self._globals: dict[str, Lazy | None] = {}  # what the source has assigned so far, if it tells
        self._locals: dict[str, Lazy | None] = {}
        self._imported: dict[str, ModuleAttribute] = {}
        self._add_imports(imports)

    def _add_imports(self, nodes: list[ast.AST]) -> None:
        """Note the names that the import statements among these nodes bind."""
        for node in nodes:
            if isinstance(node, ast.Import):
                for alias in node.names:
                    module = alias.name if alias.asname else alias.name.partition(".")[0]  # `import a.b` binds `a`
                    self._imported[alias.asname or module] = ModuleAttribute(module, ())
            elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
                names = {alias.asname or alias.name: alias.name for alias in node.names}
                if "*" in names:
                    offered = getattr(sys.modules.get(node.module), "__dict__", {}).copy().items()
                    names = {name: name for name, value in offered if self.namespace.get(name, ABSENT) is value}
                self._imported.update({name: ModuleAttribute(node.module, (there,)) for name, there in names.items()})

    def resolve(self, path: script.DottedName) -> ModuleAttribute | None:
        """Return what a dotted name refers to, from the last module on its way; None if it starts at no import."""
        if not path or (path[0] in self._locals and path[0] not in self._imported):
            return None
        target = self._imported.get(path[0])
        value = self.namespace.get(path[0], ABSENT)
        if is_module(value) and path[0] not in self._locals:
            target = ModuleAttribute(value.__name__, ())
        elif target is None and value is not ABSENT and (name := original_name(value)) is not None:
            target = ModuleAttribute(name.module, tuple(name.variable.split(".")))
        if target is None or goes_by_value(target.module):
            return None
        module = target.module
        steps = (*target.path, *path[1:])
        while len(steps) > 1:  # descend into submodules
            inner = value_at(sys.modules[module], steps[:1])
            if not isinstance(inner, types.ModuleType) or sys.modules.get(inner.__name__) is not inner:
                break
            module = inner.__name__
            steps = steps[1:]
        return ModuleAttribute(module, steps)

    def frozen(self) -> Scope:
        """Return a copy that later assignments do not affect."""
        scope = copy.copy(self)
        scope._globals = dict(self._globals)
        scope._locals = dict(self._locals)
        return scope

    def called(self, function: Any, definition: ast.FunctionDef, call: ast.Call, caller: Scope) -> Scope:
        """Return the scope inside a call of one of this module's functions."""
        code = function.__code__
        given = caller.frozen()
        scope = copy.copy(self)
        scope.position = caller.position
        scope._imported = dict(self._imported)
        scope._add_imports(list(ast.walk(definition)))

        def argument(name: str) -> Any:
            args, kwargs = given.arguments(call)
            bound = read_signature(function).bind(*args, **kwargs)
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
        for name in bound_names([target]):
            table = self._locals if name in self._locals else self._globals
            if isinstance(target, ast.Name) and name not in self.writes.volatile:
                table[name] = value
            else:
                table[name] = None

    def value(self, node: ast.expr) -> Any:
        """Return the value that an expression had, or ABSENT."""
        with suppress(Exception):
            return self._evaluate(node)
        return ABSENT

    def reads_registry(self, node: ast.AST) -> bool:
        """Return whether the node names a container of a library, or asks whether a library has an attribute."""
        is_hasattr = isinstance(node, ast.Call) and script.path_of(node.func) == ("hasattr",)
        target = self.resolve(script.path_of(vars(node)["args"][0] if is_hasattr else node))
        if target is None or target.module in ("os", "sys") or not _is_installed(target):
            return False
        value = target.value
        if type(value) is types.BuiltinMethodType:
            value = value.__self__
        return is_hasattr or type(value) in CONTAINERS

    def items(self, node: ast.expr, limit: int) -> list[Any] | None:
        """Return the items of an iterable, unless they are too many or not known."""
        with suppress(Exception):
            items = list(itertools.islice(self._evaluate(node), limit + 1))
            if len(items) <= limit:
                return items
        return None

    def arguments(self, call: ast.Call) -> tuple[tuple[Any, ...], dict[str, Any]]:
        """Return the positional and keyword arguments of a call, with ABSENT for each that is not known.

        Raises:
            Exception: The value after a `*` or `**` is not known.
        """
        args: list[Any] = []
        for argument in call.args:
            if isinstance(argument, ast.Starred):
                args.extend(self.value(argument.value))
            else:
                args.append(self._argument(argument))
        kwargs: dict[str, Any] = {}
        for keyword in call.keywords:
            if keyword.arg:
                kwargs[keyword.arg] = self._argument(keyword.value)
            else:
                kwargs.update(self.value(keyword.value).items())
        return tuple(args), kwargs

    def _argument(self, node: ast.expr) -> Any:
        """Return what `value` returns, but also accept a library's object such as `sys.stdout`: runners have theirs."""
        value = self.value(node)
        target = self.resolve(script.path_of(node))
        if value is not ABSENT or target is None:
            return value
        is_library_object = _is_installed(target) and type(target.value) not in PLAIN | CONTAINERS
        if is_library_object and str(target.path[-1]) not in self.writes.changed:
            return target.value
        return ABSENT

    def _evaluate(self, node: ast.expr) -> Any:
        """Return the value that an expression had. Any exception means that the value is not known."""
        tree = ast.fix_missing_locations(ast.Expression(self.visit(copy.deepcopy(node))))
        own = {"_look_up": self._look_up, "_pure": _pure}
        return eval(compile(tree, script.current().file, "eval", dont_inherit=True), self.namespace, own)

    def _function(self, node: ast.FunctionDef) -> Any:
        """Define a function again, without its decorator."""
        node = copy.deepcopy(node)
        node.decorator_list = []
        node.returns = None
        own = {"_look_up": self._look_up, "_pure": _pure}
        tree = ast.fix_missing_locations(ast.Module([self.visit(node)], []))
        exec(script.compile_quietly(tree, script.current().file), self.namespace, own)
        return own[node.name]

    def visit(self, node: ast.AST) -> Any:
        """Rewrite an expression so that `_look_up` finds its dotted names, and it calls only pure functions."""
        path = script.path_of(node)
        if path:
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
        """Return the value that a dotted name had.

        Raises:
            LookupError: The value is not known. Reading an attribute may also raise other errors.
        """
        target = self.resolve((name, *steps))
        since = self.position  # a change at or after this position makes the value unknown
        value: Any
        if target is not None and target.dotted == "os.getenv":
            value = os
            steps = ("environ", "get")
        elif target is not None and name in self._locals:  # the function imports it
            value = sys.modules[target.module]
            steps = tuple(map(str, target.path))
        elif name in self._locals or self.writes.assigned.get(name, NEVER) >= since:
            lazy = self._locals.get(name, self._globals.get(name))
            if lazy is None:
                raise LookupError(name)
            value = lazy()
            since = (1, 0)  # the value is computed again, so it lacks even an earlier change
        elif name in self.namespace:
            value = self.namespace[name]
        else:
            value = vars(builtins)[name]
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
        """Return the value that an attribute had, without running a property.

        Raises:
            LookupError: If it is unknown.
        """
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
        if value is os.environ:
            return dict(value)
        return value


def _is_installed(target: ModuleAttribute) -> bool:
    """Return whether an attribute belongs to an installed or built-in module."""
    return script.is_installed(getattr(sys.modules[target.module], "__file__", None) or os.__file__)


def _copy(value: Any) -> Any:
    """Return a copy of small built-in containers of values that cannot change.

    Raises:
        LookupError: Raised for other data.
    """
    if type(value) in (tuple, list, set, frozenset, dict) and is_light(value):
        if type(value) is dict:
            return dict(map(_copy, value.items()))
        return type(value)(map(_copy, value))
    content = tuple(value) if isinstance(value, tuple) else value  # a named tuple is judged by its items
    if value is ABSENT or type(value) is property or not is_frozen(content):
        raise LookupError(type(value))
    if type(value) is types.BuiltinMethodType and not is_frozen(value.__self__):
        if value.__name__ in MUTATORS:
            raise LookupError(value)
        return getattr(_copy(value.__self__), value.__name__)
    return value


def _pure(function: Any) -> Any:
    """Return a function that only computes a value from plain data.

    Raises:
        LookupError: Raised for any other.
    """
    is_method = type(function) is types.BuiltinMethodType and type(function.__self__) in (str, dict)
    if not is_method and not any(function is pure for pure in _PURE):
        raise LookupError(function)

    def call(*args: Any, **kwargs: Any) -> Any:
        if "key" in kwargs:  # as in `sorted`; that function could do anything
            raise LookupError(function)
        return function(*args, **kwargs)

    return call
