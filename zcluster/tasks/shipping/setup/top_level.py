"""List what the top of the script did with imported modules, by reading its source. Nothing of it is run.

Conditions and loops are followed as far as `scope` knows their values, and so are calls of the program's own functions.
Whatever lies behind a value that is not known is listed as uncertain.
"""

import ast
import inspect
import sys
import types
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling.modules import module_name
from zcluster.tasks.shipping.pickling.value_types import ABSENT
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.scope import ModuleAttribute, Scope
from zcluster.tasks.shipping.setup.writes import ANYWHERE, Writes

DEPTH_MAX: Final = 3
TURNS_MAX: Final = 2000
"""All loops together are followed for this many turns."""


class Reading(NamedTuple):
    """The findings about one top-level statement.

    Attributes:
        scopes: the values before each statement that it leads to, for each time that the statement was read.
        callees: the program's own functions that it calls, by the call.
    """

    statement: ast.stmt
    scopes: dict[ast.AST, list[Scope]]
    callees: dict[ast.AST, tuple[Any, ast.FunctionDef]]


class Use(NamedTuple):
    """A call that starts at an imported module, a decorator from one, or an assignment to one of its items.

    Attributes:
        links: the calls, subscripts and attributes that follow `target`.
        scope: the values at that moment.
        certain: it has run, exactly once.
        kept: it is a part of a statement, or of a function whose result is kept.
        tolerant: the script catches its exceptions.
    """

    statement: ast.stmt
    target: ModuleAttribute
    links: list[Any]
    scope: Scope
    certain: bool
    kept: bool
    tolerant: bool
    reading: Reading


class _Jump(Exception):
    """A `return`, `break` or `continue`, which is its argument."""


class TopLevel:
    """Reads statements of the script in order.

    Attributes:
        uses: what they did, including the import statements of the script's functions that they call.
        assigned: the attributes of modules that they assign.
        entered: the own modules whose functions they call.
    """

    def __init__(self, started: list[ast.stmt], own: dict[str, OwnModule]) -> None:
        self.uses: list[Use | ast.stmt] = []
        self.assigned: list[ModuleAttribute | None] = []
        self.entered: set[str] = set()
        self._own = own
        self._script = script.current()
        named = self._script.mentioned | self._script.imported
        writes = Writes(started, [one.tree for name, one in own.items() if started and (one.rebound or name in named)])
        self.scope = Scope(script.namespace(), self._script.imports, writes)
        self._modules = {module_name(self.scope.namespace): self.scope}
        self._depth = self._turns = 0
        self._certain = True  # see `Use`; these two describe the code that is being read
        self._kept = False
        self._jumps: list[ast.stmt] = []  # those that may have been taken
        self._tolerant: set[ast.stmt] = set()
        self._glanced: set[ast.AST] = set()  # functions that were followed for a result
        self._reading = Reading(ast.Pass(), {}, {})

    def read_top(self, statement: ast.stmt) -> None:
        """List the uses in the script's next statement."""
        self._reading = Reading(statement, {}, {})
        self.read([statement], self.scope, top=True)

    def _note_scope(self, statement: ast.stmt, scope: Scope) -> None:
        self._reading.scopes.setdefault(statement, []).append(scope.frozen())

    def read(self, statements: list[ast.stmt], scope: Scope, top: bool = False) -> None:
        """List the uses in a block.

        Args:
            top: the block is outside of loops and functions.

        Raises:
            _Jump: The block certainly ended with a `return`, `break` or `continue`.
        """
        for statement in statements:
            if top:
                scope.position = (statement.lineno, statement.col_offset)
            self._note_scope(statement, scope)
            match statement:
                case ast.If() if script.is_guard(statement):
                    scope.bind(statement)
                case ast.If() if (branch := _branch_that_ran(statement, scope)) is not None:
                    self.read(branch, scope, top)
                case ast.For(orelse=[]):
                    self._read_loop(statement, scope)
                case ast.Try() | ast.With() if (ran := _statements_that_ran(statement)) is not None:
                    self._tolerant.add(statement.body[-1])
                    self.read(ran, scope, top)
                    for handler in getattr(statement, "handlers", ()):
                        if not _catches_imports(handler):
                            self._read_uncertain(handler, scope)
                case _ if _is_compound(statement):
                    self._read_uncertain(statement, scope)
                case _:
                    self._read_simple(statement, scope)

    def _read_uncertain(self, block: ast.AST, scope: Scope) -> None:
        """Read a block of which any part may have run, any number of times."""
        was_certain = self._certain
        self._certain = False
        gate = _opening_test(block)
        if gate is not None:
            self._note_scope(gate, scope)
        scope.bind(block)
        for node in script.unguarded([block]):
            if isinstance(node, ast.stmt) and node not in (block, gate):
                self._note_scope(node, scope)
            if isinstance(node, ast.stmt) and not _is_compound(node):
                self._read_simple(node, scope)
        self._certain = was_certain

    def _read_loop(self, loop: ast.For, scope: Scope) -> None:
        """Read a loop turn by turn, if a first look shows that it uses a module and its items are known."""
        listed = len(self.uses)
        jumps = list(self._jumps)
        before_loop = scope.frozen()
        self._read_uncertain(loop, scope)
        matters = any(isinstance(use, Use) and not use.kept for use in self.uses[listed:])
        items = None
        if matters and self._certain:
            items = before_loop.items(loop.iter, TURNS_MAX - self._turns)
        if items is not None:  # discard the first look
            del self.uses[listed:]
            self._jumps = list(jumps)
            self._turns += len(items)
        for item in items or ():
            scope.bind(loop.target, lambda item=item: item)  # type: ignore[misc]
            try:
                self.read(loop.body, scope)
            except _Jump as jump:
                if isinstance(jump.args[0], ast.Return):
                    raise
                if isinstance(jump.args[0], ast.Break):
                    break
        self._jumps = [one for one in self._jumps if one in jumps or isinstance(one, ast.Return)]

    def _read_simple(self, statement: Any, scope: Scope) -> None:
        """List the calls, assignments to items and decorators of a statement that has no block to run."""
        nodes = list(script.unguarded([statement]))
        decorators = getattr(statement, "decorator_list", [])
        if self._depth and scope.namespace is self.scope.namespace and not self._kept:
            self.uses.append(statement)
        if not self._kept:
            self.assigned += map(scope.resolve, script.assigned_paths(nodes))
        for node in reversed(nodes):
            if isinstance(node, ast.Call) and node not in decorators:
                is_whole_statement = isinstance(statement, ast.Expr) and node is statement.value
                self._read_use(node, statement, scope, kept=not is_whole_statement)
        targets = getattr(statement, "targets", [getattr(statement, "target", None)])
        for target in targets:
            if isinstance(target, ast.Subscript | ast.Attribute) and not script.path_of(target):
                self._read_use(target, statement, scope, False)
        scope.assign(statement, self._certain and not self._jumps)
        for decorator in reversed(decorators):
            self._read_use(ast.Call(decorator, [ast.Name(statement.name, ast.Load())], []), statement, scope, False)
            scope.bind(statement)
        if isinstance(statement, ast.Return | ast.Break | ast.Continue):
            if self._certain:
                raise _Jump(statement)
            self._jumps.append(statement)

    def _read_use(self, node: Any, statement: ast.stmt, scope: Scope, kept: bool) -> None:
        """List an expression as a `Use` if it starts at a module. Follow it if it calls a function of the program."""
        links: list[Any] = []
        while isinstance(node, ast.Call | ast.Attribute | ast.Subscript) and not script.path_of(node):
            links.insert(0, node)
            node = node.func if isinstance(node, ast.Call) else node.value
        path = script.path_of(node)
        kept = kept or self._kept
        target = scope.resolve(path)
        function: Any = None
        if target is not None:
            function = target.value
        elif len(path) == 1:
            function = scope.namespace.get(path[0])
        definition = self.definition(function)
        if definition is not None:
            if not kept:
                self.entered.add(module_name(function.__globals__))
            if len(links) == 1 and hasattr(links[0], "lineno"):
                self._follow(links[0], function, definition, scope, kept)
        elif target is not None and target.path and function is not ABSENT:
            certain = self._certain and not self._jumps
            scope = scope.frozen()
            defined_name = vars(statement).get("name", "")
            is_visible = isinstance(statement, ast.Expr) or callable(scope.namespace.get(defined_name))
            if is_visible and scope.position == (statement.lineno, statement.col_offset):
                # Move past the statement, so that its own write does not count as a later one.
                scope.position = (statement.end_lineno or 0, statement.end_col_offset or 0)
            tolerant = statement in self._tolerant
            self.uses.append(Use(statement, target, links, scope, certain, kept, tolerant, self._reading))

    def definition(self, function: Any) -> ast.FunctionDef | None:
        """Return the source of a function of the script or of an own module."""
        if type(function) is not types.FunctionType:
            return None
        module = module_name(function.__globals__)
        if function.__globals__ is self.scope.namespace:
            body = self._script.body
        elif module in self._own:
            body = self._own[module].tree.body
        else:
            return None
        name = function.__code__.co_name
        line = function.__code__.co_firstlineno
        for statement in body:
            if line not in _span(statement):
                continue
            for node in ast.walk(statement):
                if isinstance(node, ast.FunctionDef) and node.name == name and line in _span(node):
                    return node
        return None

    def _scope_of_module(self, module: str, namespace: dict[str, Any], writes: Writes) -> Scope:
        """Return the scope of an own module, in which the constants that it assigns at its top are known."""
        scope = Scope(namespace, [], writes)
        tree = self._own[module].tree
        stored = {name for name, at in Writes(tree.body, []).changed.items() if at != ANYWHERE}
        for name, value in self._own[module].initial_values().items():
            if isinstance(value, ast.Constant) and name not in stored:  # else its import has changed it already
                scope.assign(ast.Assign([ast.Name(name, ast.Store())], value), True)
        return scope

    def _follow(self, call: ast.Call, function: Any, definition: ast.FunctionDef, caller: Scope, kept: bool) -> None:
        """Read the body of one of the program's functions, with the arguments of a call."""
        module = module_name(function.__globals__)
        if module not in self._modules:
            self._modules[module] = self._scope_of_module(module, function.__globals__, caller.writes)
        is_plain = not function.__closure__ and not inspect.isgeneratorfunction(function)
        if self._depth >= DEPTH_MAX or not is_plain or (kept and definition in self._glanced):
            self._modules[module].bind(ast.Module(definition.body, []))
            return
        scope = self._modules[module].called(function, definition, call, caller)
        self._reading.callees[call] = function, definition
        before = self._depth, self._kept, list(self._jumps)
        self._depth += 1
        self._kept = kept
        if kept:
            self._glanced.add(definition)
        if kept or not self._certain:
            self._read_uncertain(ast.Module(definition.body, []), scope)
        else:
            with suppress(_Jump):
                self.read(definition.body, scope)
        self._depth, self._kept, self._jumps = before


def _is_compound(statement: ast.stmt) -> bool:
    return isinstance(statement, ast.If | ast.For | ast.While | ast.Try | ast.TryStar | ast.With | ast.Match)


def _branch_that_ran(block: ast.If, scope: Scope) -> list[ast.stmt] | None:
    """Return None if that is not known. In `if name not in library.TABLE`, a branch may have changed the answer."""
    value = scope.value(block.test)
    if value is ABSENT:
        return None
    taken, skipped = (block.body, block.orelse) if value else (block.orelse, block.body)
    if skipped and any(map(scope.reads_registry, ast.walk(block.test))):
        return None
    return taken


def _opening_test(block: ast.AST) -> ast.If | None:
    """Return an `if` like `if done: return`, which a function's body reaches before it assigns anything."""
    for statement in block.body if isinstance(block, ast.Module) else ():
        if not isinstance(statement, ast.Global | ast.Expr | ast.Import | ast.ImportFrom):
            return statement if isinstance(statement, ast.If) else None
    return None


def is_suppressing(block: ast.With) -> bool:
    return all(script.path_of(getattr(item.context_expr, "func", item))[-1:] == ("suppress",) for item in block.items)


def _catches_imports(handler: ast.ExceptHandler) -> bool:
    return script.path_of(handler.type or handler) in (("ImportError",), ("ModuleNotFoundError",))


def _statements_that_ran(block: ast.Try | ast.With) -> list[ast.stmt] | None:
    """Return what ran of a block that catches exceptions; None unless only an import or its last call can fail."""
    if isinstance(block, ast.With) and not is_suppressing(block):
        return None
    handlers = getattr(block, "handlers", [])
    orelse = getattr(block, "orelse", [])
    last = getattr(block, "finalbody", [])
    only_imports = isinstance(block, ast.Try) and all(map(_catches_imports, handlers))
    for number, statement in enumerate(block.body):
        if not all(name in sys.modules for name in _modules_of(statement)):
            handled = handlers[0].body if handlers else []  # this import has failed
            return [*block.body[:number], *handled, *last]
        is_last = statement is block.body[-1] and not orelse and isinstance(statement, ast.Expr)
        if not (only_imports or is_last or isinstance(statement, ast.Import | ast.ImportFrom)):
            return None
    return [*block.body, *orelse, *last]


def _modules_of(statement: ast.stmt) -> Iterator[str]:
    """Yield the modules that are loaded if this import has succeeded."""
    if isinstance(statement, ast.Import):
        yield from (alias.name for alias in statement.names)
    elif isinstance(statement, ast.ImportFrom) and statement.module and not statement.level:
        module = sys.modules.get(statement.module)
        found = module is not None and all(one.name == "*" or hasattr(module, one.name) for one in statement.names)
        if found:
            yield statement.module
        else:
            yield ""  # the name of no module


def _span(statement: Any) -> range:
    """Return the line numbers of a statement, including those of its decorators."""
    first = min(node.lineno for node in (statement, *getattr(statement, "decorator_list", ())))
    return range(first, statement.end_lineno + 1)
