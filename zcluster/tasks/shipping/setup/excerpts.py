"""Cut a statement of the script down to some of its library calls, so that a runner can compute their arguments.

    def prepare():                              def prepare():
        parser = etree.XMLParser()                  parser = etree.XMLParser()
        shutil.rmtree("output")
        if is_strict():                             if is_strict():
            etree.set_default_parser(parser)            etree.set_default_parser(parser)

An excerpt keeps the conditions and loops around the calls, and the assignments of the local variables that they need.
A plain value that `scope` knows replaces its name. Any other global has its value at the submit, so the effect may
differ from that in the program, and the user is always warned.

The functions in the arguments and conditions run again, under the limits of `replay`. Their output and their changes to
the script's variables are dropped. The other statements of a `try` block are not run.
"""

import __future__

import ast
import copy
import types
from collections.abc import Iterable
from typing import Any, Final

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling.value_types import PLAIN
from zcluster.tasks.shipping.setup.replay import CALLEES, Excerpt
from zcluster.tasks.shipping.setup.scope import Scope
from zcluster.tasks.shipping.setup.top_level import DEPTH_MAX, Reading, Use, is_suppressing
from zcluster.tasks.shipping.setup.writes import bound_names, filled_names

_PLAIN_ITERATORS: Final = ("items", "values", "keys", "zip", "enumerate", "split", "range", "sorted")


def excerpt(uses: list[Use], namespace: dict[str, Any]) -> Excerpt | None:
    """Return an excerpt that repeats these uses of one top-level statement, or None if that is not possible."""
    statement = uses[0].reading.statement
    loops = [node for node in script.unguarded([statement]) if isinstance(node, ast.For)]
    local_names = set(bound_names(loops))
    if any(_follows_failure(use, namespace) for use in uses):
        return None
    cutter = _Cutter(uses, local_names, 0)
    template: Any = ast.parse("def set_up(): pass").body[0]
    try:
        body = cutter.cut([statement])
        read = {node.id for node in script.unguarded(body) if isinstance(node, ast.Name)}
        if not body or (read - local_names) & _reused_after(statement):
            return None
        function = cutter.define(template, body, namespace)
    except SyntaxError, RecursionError:  # what remains may be invalid, as `nonlocal` is without its variable
        return None
    return Excerpt(function, _reachable_globals(statement))


class _Cutter:
    """Cuts one function or top-level statement. It goes backwards, to know which variables later statements need.

    Args:
        local_names: the variables that a runner must compute, because their values at the submit are gone or useless.
    """

    def __init__(self, uses: list[Use], local_names: set[str], depth: int) -> None:
        self._uses = uses
        self._reading: Reading = uses[0].reading
        self._local_names = local_names
        self._depth = depth
        self._needed: set[str] = set()
        self._has_use = False
        self._callees: list[types.FunctionType] = []

    def cut(self, statements: list[ast.stmt]) -> list[ast.stmt]:
        kept: list[ast.stmt] = []
        for statement in reversed(statements):
            part = self._cut_statement(statement)
            self._needed |= _names(part) & self._local_names
            kept[:0] = [ast.copy_location(node, statement) for node in part]
        return kept

    def define(self, template: ast.FunctionDef, body: list[ast.stmt], namespace: dict[str, Any]) -> types.FunctionType:
        """Return a function with the template's name and parameters, but not its defaults."""
        global_names = set(bound_names(body))
        if self._depth:
            global_names -= self._local_names
        definition = copy.copy(template)
        definition.args = copy.deepcopy(template.args)
        definition.body = [*(ast.Global([name]) for name in sorted(global_names)), *body]
        definition.args.kwonlyargs.append(ast.arg(CALLEES))
        definition.args.kw_defaults.append(None)
        vars(definition).update(decorator_list=[], type_params=[])
        flags = __future__.annotations.compiler_flag if namespace.get("annotations") is __future__.annotations else 0
        tree = ast.fix_missing_locations(ast.Module([definition], []))
        module_code = script.compile_quietly(tree, namespace.get("__file__", "<string>"), flags)
        (code,) = [constant for constant in module_code.co_consts if getattr(constant, "co_name", "") == template.name]
        function = types.FunctionType(code.replace(co_qualname=f"<excerpt of {template.name}>"), namespace)
        function.__kwdefaults__ = {CALLEES: tuple(self._callees)}
        return function

    def _cut_statement(self, statement: Any) -> list[ast.stmt]:
        if _is_plain_block(statement):
            return self._cut_block(statement)
        links = [use.links[-1] for use in self._uses if use.statement is statement]
        self._has_use |= bool(links)
        if links and isinstance(statement, ast.FunctionDef | ast.ClassDef):
            if statement.name != "_" and statement.name not in self._local_names:
                return [ast.Expr(link) for link in links]
            definition = copy.copy(statement)
            definition.decorator_list = list(dict.fromkeys(link.func for link in reversed(links)))
            return [definition]
        if isinstance(statement, ast.Expr) and statement.value in self._reading.callees:
            return self._cut_call(statement)
        if self._has_use and isinstance(statement, ast.Return | ast.Break | ast.Continue):
            return [type(statement)()]  # without the value of a `return`
        if links or (self._needed and self._needed & {*bound_names([statement]), *filled_names(statement)}):
            return [self._with_known_values(statement, statement)]
        return []

    def _cut_block(self, statement: Any) -> list[ast.stmt]:
        block = copy.copy(statement)
        for field in ("finalbody", "orelse"):
            setattr(block, field, self.cut(getattr(statement, field, [])))
        block.handlers = [
            ast.ExceptHandler(handler.type, handler.name, self.cut(handler.body))
            for handler in getattr(statement, "handlers", ())
        ]
        block.body = self.cut(statement.body)
        parts = [block.body, block.orelse, block.finalbody, *(handler.body for handler in block.handlers)]
        if not any(parts):
            return []
        if isinstance(block, ast.If):
            block.test = self._with_known_values(block.test, statement)
        elif isinstance(block, ast.For):
            block.body = self.cut(statement.body)  # the end of one turn may matter to the next
        else:  # an import that fails decides what runs
            imports = [_without_star(node) for node in statement.body if isinstance(node, ast.Import | ast.ImportFrom)]
            block.body = sorted(imports + block.body, key=lambda node: node.lineno)
            block.finalbody.append(ast.Pass())
        for part in (block, *block.handlers):
            part.body.append(ast.Pass())
        return [block]

    def _cut_call(self, statement: ast.Expr) -> list[ast.stmt]:
        """Replace the call of one of the program's functions with a call of that function's excerpt."""
        function, definition = self._reading.callees[statement.value]
        code = function.__code__
        cutter = _Cutter(self._uses, {*code.co_varnames, *code.co_cellvars}, self._depth + 1)
        body = cutter.cut(definition.body) if self._depth < DEPTH_MAX else []
        if not body:
            return []
        callee = cutter.define(definition, body, function.__globals__)
        callee.__defaults__ = function.__defaults__
        callee.__kwdefaults__ = (function.__kwdefaults__ or {}) | (callee.__kwdefaults__ or {})
        call = self._with_known_values(statement.value, statement)
        call.func = ast.Subscript(ast.Name(CALLEES, ast.Load()), ast.Constant(len(self._callees)), ast.Load())
        self._callees.append(callee)
        self._has_use = True
        return [ast.Expr(call)]

    def _with_known_values(self, node: ast.AST, statement: ast.stmt) -> Any:
        return _KnownValues(self._reading.scopes.get(statement, [])).visit(copy.deepcopy(node))


class _KnownValues(ast.NodeTransformer):
    """Replaces each dotted name that had the same plain value in all of some scopes, and each imported function."""

    def __init__(self, scopes: list[Scope]) -> None:
        self._scopes = scopes

    def visit(self, node: Any) -> Any:
        if isinstance(node, ast.AnnAssign) and node.value is not None:  # a function may not annotate a global
            node = ast.copy_location(ast.Assign([node.target], node.value), node)
        if hasattr(node, "generators") or (hasattr(node, "body") and not isinstance(node, ast.IfExp)):
            return node  # it may bind names itself
        if self._scopes and script.path_of(node) and isinstance(node.ctx, ast.Load):
            value = self._scopes[0].value(node)
            if type(value) in PLAIN and all(scope.value(node) is value for scope in self._scopes[1:]):
                return ast.Constant(value)
            origin = self._scopes[0].resolve(script.path_of(node))
            if origin and origin.value is value and type(value) is types.FunctionType and isinstance(node, ast.Name):
                # A closure would arrive as a copy, which does not change its library.
                source = f"__import__('importlib').import_module({origin.module!r}).{'.'.join(map(str, origin.path))}"
                return ast.parse(source, mode="eval").body
        return self.generic_visit(node)


def _is_plain_block(statement: ast.stmt) -> bool:
    """Return whether a runner may run the head of a compound statement. That of `while` or `with` often does work."""
    if isinstance(statement, ast.For):
        functions = [node.func for node in ast.walk(statement.iter) if isinstance(node, ast.Call)]
        return all(ast.unparse(function).rpartition(".")[2] in _PLAIN_ITERATORS for function in functions)
    if isinstance(statement, ast.With):
        return is_suppressing(statement)
    return isinstance(statement, ast.If | ast.Try) and not script.is_guard(statement)


def _without_star(node: ast.Import | ast.ImportFrom) -> ast.stmt:
    """Return an import that is allowed in a function, and fails if this one does."""
    if isinstance(node, ast.ImportFrom) and node.names[0].name == "*":
        return ast.copy_location(ast.ImportFrom(node.module, [ast.alias("__name__", "_imported")], node.level), node)
    return node


def _follows_failure(use: Use, namespace: dict[str, Any]) -> bool:
    """Return whether an earlier assignment in the use's `try` block has failed, because its variable does not exist."""
    block = use.reading.statement
    if not isinstance(block, ast.Try) or use.statement not in block.body:
        return False
    earlier = block.body[: block.body.index(use.statement)]
    return any(name not in namespace for name, _ in script.assignments(earlier))


def _reused_after(statement: ast.stmt) -> set[str]:
    """Return the variables to which the top level has since given an unrelated value."""
    source = script.current()
    line = source.current_line()
    later = [node for node in source.body if statement.lineno < node.lineno < line]
    return {name for name, value in script.assignments(later) if name not in _names([value])}


def _names(nodes: Iterable[ast.AST]) -> set[str]:
    return {part.id for node in nodes for part in ast.walk(node) if isinstance(part, ast.Name)}


def _reachable_globals(statement: ast.stmt) -> list[str]:
    """Return the script's own variables that a statement names, directly or through functions and classes."""
    source = script.current()
    definitions = [node for node in source.body if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    names = _names([statement])
    while further := _names(node for node in definitions if node.name in names) - names:
        names |= further
    return sorted(names.difference(bound_names(source.imports)))
