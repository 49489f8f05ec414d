"""Find the data of modules that some code writes, by following its source over the live objects.

    def note(line): buffer().append(line)       ADD to `_lines`, if `buffer` returns that

The search follows calls, arguments, results and local variables. It takes every branch, and each loop once. It never
goes by the bare name of a method, so `found.add(x)` on a local set is no call of `registry.add`. The exception is a
receiver that is not known: that may be an instance of any class in `Search.classes`.

It starts from the submitted function, and from the functions and classes in its arguments. It does not see writes
through computed attribute names, metaclasses or operators, nor a library's function that writes into its argument. It
does not see methods or handlers that only a library calls, such as `Thread.run` or `Handler.emit`. And it ends after
some thousands of lines of reached code.

The search errs towards finding nothing. `places` has its values, and `rules` says what follows from the writes.
"""

import array
import ast
import builtins
import collections
import enum
import functools
import importlib.util
import linecache
import os
import re
import sys
import types
import weakref
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling.bytecode import names_in
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.value_types import ABSENT, PLAIN, is_frozen
from zcluster.tasks.shipping.setup import own_modules
from zcluster.tasks.shipping.setup.module_state import layers_of
from zcluster.tasks.shipping.setup.module_values import is_data
from zcluster.tasks.shipping.setup.ownership import places
from zcluster.tasks.shipping.setup.ownership.places import CONSTRUCTORS, Kind, Step, Trail, Value, distinct, has_kind
from zcluster.tasks.shipping.setup.writes import MUTATORS

DEPTH_MAX: Final = 40
LIBRARY_DEPTH_MAX: Final = 3
ANY_NAME: Final = "<any name>"
"""In a trail: an attribute with a computed name."""
Values = list[Value]
_Function = ast.FunctionDef | ast.AsyncFunctionDef | ast.Lambda
_words: Final[weakref.WeakKeyDictionary[ast.stmt, tuple[set[str], set[str]]]] = weakref.WeakKeyDictionary()
"""All words of a statement, and those in its writes."""


class Use(enum.Enum):
    """What a write does."""

    ADD = enum.auto()  # counts, or appends
    REMOVE = enum.auto()  # empties, or takes out whatever comes next
    STORE = enum.auto()  # stores under a computed key
    MEMO = enum.auto()  # stores a result under a key that it has looked up
    ASSIGN = enum.auto()  # any other change: an assignment, a new order, the removal of a certain item
    FIRST_USE = enum.auto()  # any write under a condition such as `if table is None`, which it makes false
    NOTE_PROCESS = enum.auto()  # assigns a result of `getpid()`
    NEW_PROCESS = enum.auto()  # any write beside that, under a condition on `getpid()`
    ACT = enum.auto()  # gives the data to a library in a call whose result is dropped
    LEND = enum.auto()  # hands the data to code that the search does not follow


_USE_OF_METHOD: Final = {
    **dict.fromkeys([*MUTATORS, "rotate", "move_to_end"], Use.ASSIGN),
    **dict.fromkeys(("append", "appendleft", "extend", "extendleft", "insert", "add", "subtract"), Use.ADD),
    **dict.fromkeys(("clear", "pop", "popleft", "popitem"), Use.REMOVE),
    "update": Use.STORE,
    "setdefault": Use.MEMO,
}
_USE_OF_FUNCTION: Final = {
    **dict.fromkeys(("heappush", "heappushpop", "heapreplace", "insort_left", "insort_right"), Use.ADD),
    "heappop": Use.REMOVE,
}
"""The functions of `heapq` and `bisect` that change their first argument."""
_NAMERS: Final = frozenset(("patch", "getattr", "setattr", "delattr", "hasattr"))
_PATCHERS: Final = frozenset(("setattr", "delattr", "patch", "object", "multiple", "setitem", "delitem", "dict"))
"""The last names of the calls that assign for their caller, as `monkeypatch.setitem` and `patch.object` do."""
_COPIERS: Final = (*places.COLLECTIONS, *places.COUNTERS, collections.OrderedDict, sorted, reversed, enumerate, zip)


READS: Final = (Use.LEND, Use.ACT)
"""The uses that may change nothing."""


class Origin(NamedTuple):
    """The function in which a write stands, by its qualified name without `<locals>`. A top level has no name."""

    module: str
    name: str


class Write(NamedTuple):
    """One way in which code may change data.

    Attributes:
        target: the `id` of the object that is changed in place; 0 if the last step of `trail` is assigned.
        beside: for FIRST_USE, all that is written under the same condition; empty if that uses an argument which
            the caller leaves out, so that another caller may make something else.
        inputs: the names of the data that the code has read for it.
        is_guard: for FIRST_USE, the condition tests this place.
    """

    use: Use
    trail: Trail
    target: int
    origin: Origin
    beside: frozenset[Step] = frozenset()
    inputs: frozenset[str | None] = frozenset()
    is_guard: bool = False


class Routine(NamedTuple):
    """A function, or what is left of one that is gone."""

    code: types.CodeType
    namespace: dict[str, Any]
    cells: dict[str, Value]
    defaults: dict[str, Value]


class Arguments(NamedTuple):
    positional: Sequence[Values] = ()
    keywords: Sequence[tuple[str, Values]] = ()

    def after(self, first: Iterable[Value]) -> Arguments:
        return Arguments([*([one] for one in first), *self.positional], self.keywords)

    def values(self) -> Values:
        return [one for values in (*self.positional, *dict(self.keywords).values()) for one in values]


NO_ARGUMENTS: Final = Arguments()


class Outcome(NamedTuple):
    """The writes of a call, what it may return, and the names of the data that it reads."""

    writes: list[Write]
    results: Values
    names_read: frozenset[str | None] = frozenset()


class _Region(NamedTuple):
    """Statements that run only under a condition, with the positions at which their writes and reads begin."""

    condition: Values
    body: list[ast.stmt]
    first_write: int
    first_read: int


def routine_of(function: types.FunctionType) -> Routine:
    code = function.__code__
    cells = dict(zip(code.co_freevars, map(places.cell_content, function.__closure__ or ()), strict=True))
    trail = (Step(id(function), "__defaults__"),)
    pairs = zip(reversed(code.co_varnames[: code.co_argcount]), reversed(function.__defaults__ or ()), strict=False)
    defaults = {name: Value(Kind.OBJECT, value, trail) for name, value in pairs if type(value) not in PLAIN}
    return Routine(code, function.__globals__, cells, defaults)


class Budget:
    """The number of expressions that some searches may still follow. It bounds what a large package costs a submit."""

    def __init__(self, expressions: int) -> None:
        self.expressions = expressions

    @property
    def is_spent(self) -> bool:
        return self.expressions <= 0


class Search:
    """Follows calls, and remembers their outcomes. Make a new one when the program has run in between.

    Args:
        only: skip each call that gets no data, and whose code has none of these names. Also note the READS.
        opens: also follow the properties and the like of libraries' objects, and calls such as `mock.patch`.

    Attributes:
        fixtures: the values of parameters, by their names; None outside tests.
        library_depth: how many functions of libraries are being followed.
        classes: the classes of the arguments, and those that the code instantiates.
        methods: the names of the methods that are called on unknown receivers.
        origins, names: the functions that were followed, and the names and strings in them.
        things: the objects that they read.
    """

    def __init__(self, budget: Budget, only: set[str] | None = None, opens: bool = False) -> None:
        self.budget = budget
        self.opens = opens
        self.fixtures: dict[str, Values] | None = None
        self.library_depth = 0
        self.classes: dict[int, type] = {}
        self.methods: set[str] = set()
        self.origins: set[Origin] = set()
        self.names: set[str] = set()
        self.fields: dict[tuple[int, str], Values] = {}  # what instances of a class are given, by its id and a name
        self.things: dict[Step, Any] = {}
        self.notes_reads = only is not None
        self._only = only
        self._outcomes: dict[object, Outcome] = {}
        self._depth = 0

    def call(self, callee: Value, arguments: Arguments = NO_ARGUMENTS) -> Outcome:
        """Follow a call of a function, a method, a class or a callable object of the program."""
        thing, kind = callee.thing, type(callee.thing)
        if callee.kind in (Kind.METHOD, Kind.PROPERTY, Kind.CACHED):
            return self.call(Value(Kind.OBJECT, thing), arguments.after(callee.inner))
        if callee.kind is Kind.INSTANCE or (callee.kind is Kind.OBJECT and _is_own_instance(thing)):
            method = places.attribute(callee, "__call__")
            return self.call(method, arguments) if method.kind is Kind.METHOD else Outcome([], [])
        if callee.kind is not Kind.OBJECT:
            return Outcome([], [])
        if kind is types.MethodType:
            receiver = Value(Kind.OBJECT, thing.__self__)
            return self.call(Value(Kind.OBJECT, thing.__func__), arguments.after([receiver]))
        if kind is functools.partial:
            keywords = [(name, [Value(Kind.OBJECT, one)]) for name, one in thing.keywords.items()]
            arguments = Arguments(arguments.positional, [*keywords, *arguments.keywords])
            return self.call(Value(Kind.OBJECT, thing.func), arguments.after(Value(Kind.OBJECT, a) for a in thing.args))
        if issubclass(kind, type):
            return self._construct(thing, arguments)
        function = next((layer for _, layer in layers_of(thing) if own_modules.is_own_function(layer)), None)
        return self.run(routine_of(function), arguments) if function else Outcome([], [])

    def _construct(self, cls: type, arguments: Arguments) -> Outcome:
        if not is_defined_by_program(cls):
            return Outcome([], [])
        self.classes[id(cls)] = cls
        instance = Value(Kind.INSTANCE, cls)
        writes, results = [], [instance]
        for name in CONSTRUCTORS:
            first = Value(Kind.OBJECT, cls) if name == "__new__" else instance
            outcome = self.call(Value(Kind.OBJECT, places.class_member(cls, name)[1]), arguments.after([first]))
            writes += outcome.writes
            results += outcome.results  # `__new__` may return an instance that exists
        return Outcome(writes, results)

    def run(self, routine: Routine, arguments: Arguments = NO_ARGUMENTS) -> Outcome:
        """Follow one function. A recursive call has no outcome."""
        code, given = routine.code, arguments.values()
        keywords = [name for name, _ in arguments.keywords]
        key = (id(code), *keywords, *map(len, arguments.positional), *map(Value.key, [*given, *routine.cells.values()]))
        if key in self._outcomes:
            return self._outcomes[key]
        self._outcomes[key] = Outcome([], [])
        names = names_in(code)
        is_wanted = self._only is None or not names.isdisjoint(self._only) or any(map(Value.is_data, given))
        if is_wanted and not self.budget.is_spent and self._depth < DEPTH_MAX:
            self.names |= names
            self._depth += 1
            with suppress(RecursionError):
                self._outcomes[key] = _Scope(self, routine).run(arguments)
            self._depth -= 1
        return self._outcomes[key]

    def run_top_level(self, body: list[ast.stmt], namespace: dict[str, Any]) -> Outcome:
        """Follow the statements of a script, a cell or a module, and the functions that they define."""
        scope = _Scope(self, Routine(compile("", "", "exec"), namespace, {}, {}))
        with suppress(RecursionError):
            scope.block(body)
        return Outcome(scope.writes, [])

    def run_as_written(self, code: types.CodeType, namespace: dict[str, Any]) -> Outcome:
        """Follow a function or method of a module for an unknown caller."""
        name, _, method = code.co_qualname.partition(".")
        cls = namespace.get(name)
        first = []
        if issubclass(type(cls), type) and method == code.co_name:
            member = type(vars(cls).get(method))
            kind = Kind.OBJECT if member is classmethod or method == "__new__" else Kind.INSTANCE
            first = [] if member is staticmethod else [Value(kind, cls)]
        return self.run(Routine(code, namespace, {}, {}), NO_ARGUMENTS.after(first))

    def run_methods(self) -> list[Write]:
        """Follow the `methods` of the `classes`, until that finds no more of either."""
        writes = []
        done: set[tuple[int, str]] = set()
        while todo := {(key, name) for key in self.classes for name in self.methods} - done:
            done |= todo
            for key, name in todo:
                method = places.attribute(Value(Kind.INSTANCE, self.classes[key]), name)
                writes += self.call(method).writes if method.kind is not Kind.OBJECT else []
        return writes


def writes_of_methods(thing: Any, name: str, budget: Budget) -> list[Write]:
    """Return what the methods of a library's object write in one of its attributes. Trails begin with that."""
    search, writes = Search(budget), []
    for title, method in [member for cls in type(thing).__mro__ for member in vars(cls).items()]:
        for _, function in layers_of(method) if title[:2] != "__" or title == "__call__" else ():
            if (
                type(function) is types.FunctionType
                and type(method) is not property
                and name in names_in(function.__code__)
            ):
                writes += search.run(routine_of(function), Arguments([[Value(Kind.OBJECT, thing)]])).writes
    return [write for write in writes if write.trail[:1] == (Step(id(thing), name),)]


class _Scope:
    """One run through a function's statements."""

    def __init__(self, search: Search, routine: Routine) -> None:
        self.writes: list[Write] = []
        self._search = search
        self._routine = routine
        code = routine.code
        name = code.co_qualname.removeprefix("<module>").replace(".<locals>", "")
        self._origin = Origin(str(routine.namespace.get("__name__")), name)
        self._locals: dict[str, Values] = {name: [] for name in (*code.co_varnames, *code.co_cellvars)}
        self._globals: set[str] = set()
        self._omitted: set[str] = set()  # the optional parameters that the caller leaves out
        self._results: Values = []
        self._read: set[Trail] = set()
        self._names_read: list[str | None] = []
        self._parameters: dict[str, set[str]] = {}  # those on which each local variable depends
        self._stored: ast.expr | None = None  # the value of the assignment that is being followed
        self._stamps: set[Trail] = set()  # the places that get True or False, or are assigned after they were read
        self._sequences: set[int] = set()  # the lists and deques that it changes
        self._looked_up: set[Trail] = set()  # the collections in which a key was looked up
        self._sources: dict[Trail, set[Trail]] = {}  # the data from which the items of a collection are computed

    def run(self, arguments: Arguments) -> Outcome:
        self._search.origins.add(self._origin)
        node = _source_of(self._routine)
        if node is None:
            self._call_named_functions()
        else:
            self._function_body(node, arguments)
        self._join_companions()
        return Outcome(list(dict.fromkeys(self.writes)), distinct(self._results), frozenset(self._names_read))

    def _call_named_functions(self) -> None:
        """Stand in for source that is not available, such as that of a script on standard input."""
        names = names_in(self._routine.code)
        named = [places.variable(self._routine.namespace, name) for name in names]
        for module in [one for one in named if type(one.thing) is types.ModuleType]:
            named += [places.attribute(module, name) for name in names]
        for value in named:
            self._follow(value)

    def _function_body(self, node: _Function, arguments: Arguments) -> None:
        names = [one.arg for one in (*node.args.posonlyargs, *node.args.args)]
        given = dict(zip(names, arguments.positional, strict=False)) | dict(arguments.keywords)
        optional = [*names[len(names) - len(node.args.defaults) :], *(one.arg for one in node.args.kwonlyargs)]
        self._omitted.update(name for name in optional if name not in given)
        for name in (*names, *(one.arg for one in node.args.kwonlyargs)):
            default = [self._routine.defaults[name]] if name in self._routine.defaults else []
            self._parameters[name] = {name} - {"self", "cls"}
            fixture = [inner for one in (self._search.fixtures or {}).get(name, ()) for inner in one.inner or [one]]
            self._locals[name] = given.get(name, default) or fixture or [Value(Kind.ARGUMENT)]
        if node.args.vararg:
            self._locals[node.args.vararg.arg] = _group(
                one for rest in arguments.positional[len(names) :] for one in rest
            )
        if isinstance(node, ast.Lambda):
            self._results += self.value(node.body)
        else:
            self.block(node.body)

    def _join_companions(self) -> None:
        """Count the indexes, flags and bounds that a function keeps beside a growing collection as a part of it."""
        own = [write for write in self.writes if write.origin == self._origin]
        growing = [write for write in own if write.target and write.use in (Use.ADD, Use.REMOVE)]
        has_list = any(write.target in self._sequences for write in growing)
        for write in own if growing else ():
            is_index = has_list and write.use in (Use.STORE, Use.MEMO)
            if is_index or (write.use is Use.ASSIGN and write.trail in self._stamps):
                self.writes.append(write._replace(use=Use.ADD))

    def _follow(self, callee: Value, arguments: Arguments = NO_ARGUMENTS) -> Values:
        outcome = self._search.call(callee, arguments)
        self.writes += outcome.writes
        self._names_read += outcome.names_read
        self._search.budget.expressions -= (len(outcome.writes) + len(outcome.names_read)) // 10
        return outcome.results

    def _follow_library(self, function: Any, *arguments: Values) -> Values:
        """Follow an accessor of a library's object, and count what it changes as assigned by this code."""
        search = self._search
        if type(function) is not types.FunctionType or search.library_depth >= LIBRARY_DEPTH_MAX:
            return []
        search.library_depth += 1
        try:
            outcome = search.run(routine_of(function), Arguments(arguments))
        finally:
            search.library_depth -= 1
        changes = [write for write in outcome.writes if write.use not in READS]
        self.writes += [Write(Use.ASSIGN, write.trail, write.target, self._origin) for write in changes]
        return outcome.results

    def _read_library(self, function: Any, *arguments: Values) -> Values:
        """Like `_follow_library`, for a getter. What it prepares belongs to each process."""
        count = len(self.writes)
        results = self._follow_library(function, *arguments)
        del self.writes[count:]
        return results

    def _is_opened(self, owner: Value) -> bool:
        """Return whether this is a library's object whose accessors are followed."""
        is_object = self._search.opens and owner.kind is Kind.OBJECT and bool(owner.trail)
        return is_object and owner.thing is not ABSENT and not is_data(owner.thing, True)

    # -- statements ---------------------------------------------------------------------------------------------------
    def block(self, body: list[ast.stmt]) -> None:
        regions: list[_Region] = []  # those that reach to the end of the block
        for position, statement in enumerate(body):
            if self._search.budget.is_spent:
                break
            if not isinstance(statement, ast.If):
                self._statement(statement)
                continue
            condition = self.value(statement.test)
            for holds, branch in ((condition, statement.body), (_negated(condition), statement.orelse)):
                self._conditional(holds, branch)
            if isinstance(statement.body[-1], ast.Return | ast.Continue):
                regions.append(self._begin(_negated(condition), body[position + 1 :]))
        for region in regions:
            self._end(region)

    def _conditional(self, condition: Values, body: list[ast.stmt]) -> None:
        region = self._begin(condition, body)
        with self._maybe():
            self.block(body)
        self._end(region)

    def _begin(self, condition: Values, body: list[ast.stmt]) -> _Region:
        return _Region(condition, body, len(self.writes), len(self._names_read))

    def _end(self, region: _Region) -> None:
        """Mark the writes of a region if they bring data up to date, or prepare it once in each process."""
        writes = [write for write in self.writes[region.first_write :] if write.use not in READS]
        guards = self._guards(region.condition, writes)
        notes_process = any(write.use is Use.NOTE_PROCESS for write in writes)
        is_for_process = notes_process and has_kind(region.condition, Kind.PROCESS_ID)
        if not guards and not is_for_process:
            return
        words = {node.id for one in region.body for node in ast.walk(one) if isinstance(node, ast.Name)}
        beside = frozenset(write.trail[-1] for write in writes if write.trail and words.isdisjoint(self._omitted))
        inputs = frozenset(self._names_read[region.first_read :])
        use = Use.NEW_PROCESS if is_for_process else Use.FIRST_USE
        if has_kind(region.condition, Kind.COMPARED) and all(write.trail in guards for write in writes):
            use = Use.ADD  # as in `if score > best: best = score`
        for position, write in enumerate(self.writes[region.first_write :], region.first_write):
            if write.use not in (*READS, Use.NEW_PROCESS):
                is_guard = write.is_guard or write.trail in guards
                self.writes[position] = write._replace(use=use, beside=beside, inputs=inputs, is_guard=is_guard)

    def _guards(self, condition: Values, writes: list[Write]) -> set[Trail]:
        """Return the places that a condition tests, and that these writes then fill or bring up to date."""
        missing = {value.trail for value in condition if value.kind is Kind.MISSING}
        filled = {write.trail for write in writes if write.use is not Use.REMOVE or not write.target}
        assigned = {write.trail for write in writes if write.use is Use.ASSIGN and not write.target}
        guards = (missing & filled) | (assigned & {value.trail for value in condition})
        numbered = {trail[:-1] for trail in missing if not filled.isdisjoint(self._sources.get(trail, ()))}
        return guards | numbered  # the latter as in `if word not in ids: ids[word] = len(ids)`

    @contextmanager
    def _maybe(self) -> Iterator[None]:
        """After statements that may not run, a local variable may also have its earlier value."""
        before = dict(self._locals)
        yield
        for name, values in before.items():
            if self._locals[name] is not values:
                self._locals[name] = distinct([*values, *self._locals[name]])

    def _statement(self, node: ast.AST) -> None:
        match node:
            case ast.Assign(targets, value):
                self._assign_all(targets, value)
            case ast.AnnAssign(target, _, value) if value is not None:
                self._assign_all([target], value)
            case ast.AugAssign(target, _, value):
                self.value(value)
                self._update(target)
            case ast.Delete(targets):
                for target in targets:
                    is_slice = isinstance(target, ast.Subscript) and isinstance(target.slice, ast.Slice)
                    self._store(target, [], Use.REMOVE if is_slice else Use.ASSIGN)
            case ast.Return(value) if value is not None:
                self._results += self.value(value)
            case ast.Expr(ast.Call() as call):
                self._act(call)
            case ast.Global(names):
                self._globals.update(names)
            case ast.Import() | ast.ImportFrom():
                self._locals.update(_imported(node, self._routine.namespace))
            case ast.FunctionDef() | ast.AsyncFunctionDef() | ast.ClassDef():
                self._definition(node, node.name)
            case ast.For() | ast.AsyncFor() | ast.While():
                self._loop(node)
            case ast.withitem(context, target):
                contexts = self._act(context) if isinstance(context, ast.Call) else self.value(context)
                entered = self._special(contexts, "__enter__") + self._special(contexts, "__aenter__")
                self._special(contexts, "__exit__")
                self._special(contexts, "__aexit__")
                if target is not None:
                    self._store(target, entered + _items(contexts))
            case _:
                self._children(node)

    def _act(self, call: ast.Call) -> Values:
        """Follow a call that is made for its effect: its result is dropped, or is entered by `with`."""
        start = len(self.writes)
        results = self.value(call)
        for position, write in enumerate(self.writes[start:], start):
            if write.use is Use.LEND and write.origin == self._origin:
                self.writes[position] = write._replace(use=Use.ACT)
        if isinstance(call.func, ast.Attribute):
            self._change([one for one in self.value(call.func.value) if _is_of_library(one.thing)], Use.ACT)
            self._collect(call.func.value, [one for argument in call.args for one in self.value(argument)])
        return results

    def _collect(self, collection: ast.expr, values: Values) -> None:
        """Note that a local collection may have been given these values."""
        if isinstance(collection, ast.Name) and has_kind(self._locals.get(collection.id, ()), Kind.EMPTY):
            self._locals[collection.id] = distinct([*self._locals[collection.id], *_group(values)])

    def _children(self, node: ast.AST) -> None:
        """Follow the parts of a statement that needs no rule of its own, such as `try` or `with`."""
        for _, content in ast.iter_fields(node):
            parts = content if isinstance(content, list) else [content]
            if parts and isinstance(parts[0], ast.stmt):
                with self._maybe():
                    self.block(parts)
                continue
            for part in parts:
                if isinstance(part, ast.expr):
                    self.value(part)
                elif isinstance(part, ast.AST):
                    self._statement(part)

    def _loop(self, node: ast.For | ast.AsyncFor | ast.While) -> None:
        condition: Values = []
        if isinstance(node, ast.While):
            condition = self.value(node.test)
            if isinstance(node.test, ast.Compare) and isinstance(node.test.ops[0], ast.Lt | ast.LtE):
                condition = _conditions(Kind.MISSING, self.value(node.test.left))  # a table that grows on demand
        else:
            self._store(node.target, _items(self.value(node.iter)))
        self._conditional(condition, [*node.body, *node.orelse])

    def _definition(self, node: _Function | ast.ClassDef, name: str) -> None:
        """Follow an inner function as if it were called at once."""
        outer, results, variables, declared = self._origin, self._results, self._locals, self._globals
        for decorator in getattr(node, "decorator_list", ()) if self._search.opens else ():
            self.value(decorator)
        self._origin = Origin(outer.module, f"{outer.name}.{name}".lstrip("."))
        self._search.origins.add(self._origin)
        self._results, self._locals, self._globals = [], dict(variables), set()
        if isinstance(node, ast.ClassDef):
            self.block(node.body)
        elif self._search.fixtures is None:
            self._function_body(node, NO_ARGUMENTS)
        else:
            self._test_function(node, self._routine.namespace.get(outer.name), self._search.fixtures)
        self._origin, self._results, self._locals, self._globals = outer, results, variables, declared

    def _test_function(self, node: _Function, cls: Any, fixtures: dict[str, Values]) -> None:
        """Follow a function of a test, which may hand objects on as a fixture, or as attributes of `self`."""
        has_self = issubclass(type(cls), type) and [one.arg for one in node.args.args[:1]] in (["self"], ["cls"])
        self._function_body(node, NO_ARGUMENTS.after([Value(Kind.INSTANCE, cls)] if has_self else []))
        results = [one for one in self._results if one.is_data()]
        for name in _fixture_names(node) if results else ():
            fixtures[name] = distinct([*results, *fixtures.get(name, ())])

    # -- writes -------------------------------------------------------------------------------------------------------
    def _assign_all(self, targets: list[ast.expr], value: ast.expr) -> None:
        target, self._stored = targets[0], value
        for name in [one.id for one in ast.walk(target) if isinstance(one, ast.Name) and type(one.ctx) is ast.Store]:
            self._parameters[name] = self._parameters_in(value)
        if isinstance(target, ast.Tuple) and isinstance(value, ast.Tuple) and len(target.elts) == len(value.elts):
            for element, values in zip(target.elts, [self.value(one) for one in value.elts], strict=True):
                self._store(element, values)
        else:
            values = self.value(value)
            for target in targets:
                self._store(target, values)

    def _update(self, target: ast.expr) -> None:
        """Follow `target += ...`."""
        present = self.value(target)
        self._change([value for value in present if type(value.thing) is not tuple], Use.ADD)
        if not isinstance(target, ast.Name) or not self._is_local(target.id):
            self._store(target, [], Use.ADD)

    def _store(self, target: ast.expr, values: Values, use: Use | None = None) -> None:
        match target:
            case ast.Name(name) if self._is_local(name):
                self._locals[name] = values
            case ast.Name(name):
                self._assign(self._variable(name)[0].trail, values, use)
            case ast.Attribute(owner, name):
                self._store_attribute(self.value(owner), self._mangled(name), values, use)
            case ast.Subscript(owner, key):
                owners = self.value(owner)
                self.value(key)
                self._special(owners, "__setitem__", Arguments([[], values]))
                for one in owners:
                    self._store_item(one, key, values, use)
                self._collect(owner, values)
            case ast.Tuple(elements) | ast.List(elements):
                inner = _items([one for one in values if one.kind is Kind.GROUP or type(one.thing) is tuple])
                for element in elements:
                    self._store(element, distinct([*inner, *(one for one in values if one.kind is not Kind.GROUP)]))

    def _store_attribute(self, owners: Values, name: str, values: Values, use: Use | None) -> None:
        for owner in owners:
            member = places.class_member(places.class_of(owner), name)[1]
            if self._is_opened(owner) and isinstance(member, property):
                self._follow_library(member.fset, [owner], values)
            elif self._is_opened(owner):
                setter = places.class_member(type(member), "__set__")[1]
                self._follow_library(setter, [Value(Kind.OBJECT, member)], [owner], values)
            if type(member) is property and not (self._search.opens and _is_of_library(owner.thing) and owner.trail):
                self._follow(Value(Kind.OBJECT, member.fset), Arguments([[owner], values]))
            else:
                self._assign(places.trail_to(owner, name), values, use)
            if owner.kind is Kind.INSTANCE:
                held = [one for one in values if one.kind in (Kind.OBJECT, Kind.INSTANCE)]
                self._search.fields.setdefault((id(owner.thing), name), []).extend(held)

    def _store_item(self, owner: Value, key: ast.expr, values: Values, use: Use | None) -> None:
        text = _text_of(key)
        if text is not None and places.has_named_items(owner.thing):
            self._assign(places.trail_to(owner, text), values, use)
            return
        sources = {one.trail for one in values if one.kind is Kind.COMPUTED}
        if use is None and isinstance(key, ast.Slice):
            use = Use.REMOVE if has_kind(values, Kind.EMPTY) or has_kind(values, Kind.ZERO) else Use.ASSIGN
        elif use is None and places.trail_to(owner, None) in sources:
            use = Use.ADD
        elif use is None and owner.trail in self._looked_up:
            use = Use.MEMO if self._is_result_of(key, self._stored, values) else Use.ASSIGN
        self._change([owner], use or Use.STORE)
        self._sources.setdefault(places.trail_to(owner, None), set()).update(one.trail for one in values if one.trail)
        self._change(values, Use.LEND)

    def _is_result_of(self, key: ast.expr | None, stored: ast.expr | None, values: Values) -> bool:
        """Return whether a value is worked out from its key, and from no other argument and no changing data."""
        if any(one.kind is Kind.COMPUTED and one.trail in self._looked_up for one in values):
            return False
        is_computed = not values or any(one.kind not in (Kind.ARGUMENT, Kind.EMPTY, Kind.ZERO) for one in values)
        return is_computed and (self._parameters_in(stored) | self._omitted) <= self._parameters_in(key)

    def _parameters_in(self, node: ast.expr | None) -> set[str]:
        """Return the parameters on which an expression depends."""
        names = [one.id for one in ast.walk(node) if isinstance(one, ast.Name)] if node else []
        return {parameter for name in names for parameter in self._parameters.get(name, ())}

    def _assign(self, trail: Trail, values: Values, use: Use | None) -> None:
        if not trail:
            return
        if use is None:
            is_reset = trail in self._read and any(one.kind in (Kind.ZERO, Kind.GROUP, Kind.INSTANCE) for one in values)
            if has_kind(values, Kind.PROCESS_ID):
                use = Use.NOTE_PROCESS
            elif any(one.kind is Kind.COMPUTED and one.trail == trail for one in values):
                use = Use.ADD
            else:
                use = Use.REMOVE if is_reset or has_kind(values, Kind.EMPTY) else Use.ASSIGN
        if has_kind(values, Kind.FLAG) or trail in self._read:
            self._stamps.add(trail)
        self.writes.append(Write(use, trail, 0, self._origin, inputs=frozenset(self._names_read)))
        self._change(values, Use.LEND)

    def _change(self, values: Iterable[Value], use: Use) -> None:
        """Record that these objects are changed in place."""
        if use in READS and not self._search.notes_reads:
            return
        for value in values:
            if value.kind is Kind.GROUP and use is Use.LEND:
                self._change(value.inner, use)
            elif value.kind is Kind.OBJECT and _is_mutable(value.thing) and (value.trail or value.thing is not ABSENT):
                target = 0 if value.thing is ABSENT else id(value.thing)
                inputs = frozenset(() if use in READS else self._names_read)
                self.writes.append(Write(use, value.trail, target, self._origin, inputs=inputs))
                if issubclass(type(value.thing), list | collections.deque | array.array):
                    self._sequences.add(target)

    # -- expressions --------------------------------------------------------------------------------------------------
    def value(self, node: ast.expr) -> Values:
        """Follow an expression, and return what it may stand for."""
        values = self._evaluate(node)
        self._search.budget.expressions -= 1 + len(values)
        for one in values:
            if one.kind is Kind.OBJECT and one.trail:
                self._read.add(one.trail)
                self._names_read.append(one.trail[-1].name)
                self._search.things[one.trail[-1]] = one.thing
        return values

    def _evaluate(self, node: ast.expr) -> Values:
        match node:
            case ast.Name(name):
                return self._variable(name)
            case ast.Attribute(owner, name):
                return self._attribute(self.value(owner), self._mangled(name))
            case ast.Subscript(owner, key):
                owners = self.value(owner)
                self.value(key)
                if isinstance(key, ast.Slice):
                    return _group(_items(owners)) + _computed(owners)
                return self._look_up(owners, key) + self._special(owners, "__getitem__")
            case ast.Call():
                return self._call(node)
            case ast.Constant(constant):
                if type(constant) is bool:
                    return [Value(Kind.FLAG)]
                return [] if constant or constant is None else [Value(Kind.ZERO)]
            case ast.Compare(left, [operator], [right]):
                return self._compare(left, operator, right)
            case ast.UnaryOp(ast.Not(), operand):
                return _negated(self.value(operand))
            case ast.NamedExpr(target, inner):
                self._store(target, self.value(inner))
                return self._variable(target.id)
            case ast.Lambda():
                self._definition(node, "<lambda>")
                return []
            case ast.Yield(inner) if inner is not None:
                self._results += _group(self.value(inner))
                return []
        return self._combine(node)

    def _combine(self, node: ast.expr) -> Values:
        """Follow an expression that is made of others, such as a sum, a list or a comprehension."""
        for loop in getattr(node, "generators", ()):
            self._locals.update({one.id: [] for one in ast.walk(loop.target) if isinstance(one, ast.Name)})
            self._store(loop.target, _items(self.value(loop.iter)))
            for condition in loop.ifs:
                self.value(condition)
        parts = [part for part in ast.iter_child_nodes(node) if isinstance(part, ast.expr)]
        values = [self.value(part) for part in parts]
        joined = distinct(one for part in values[isinstance(node, ast.IfExp) :] for one in part)
        if isinstance(node, ast.BoolOp | ast.IfExp | ast.Await):
            return [one for one in joined if one.kind not in (Kind.EMPTY, Kind.ZERO)]  # a default, as in `rows or []`
        if isinstance(node, ast.Starred):
            return _items(joined) + _computed(joined)
        if isinstance(node, ast.BinOp | ast.UnaryOp | ast.JoinedStr | ast.FormattedValue):
            return _computed(joined)
        if not parts:
            return [Value(Kind.EMPTY)]
        return _group(joined) + [one for one in joined if one.kind in (Kind.COMPUTED, Kind.PROCESS_ID)]

    def _is_local(self, name: str) -> bool:
        return name not in self._globals and name not in self._routine.cells

    def _variable(self, name: str) -> Values:
        namespace = self._routine.namespace
        if name in self._routine.cells:
            return [self._routine.cells[name]]
        if name in self._locals and name not in self._globals:
            is_top_level = self._routine.code.co_name == "<module>"
            return self._locals[name] + ([places.variable(namespace, name)] if is_top_level else [])
        if name not in namespace and name not in self._globals and hasattr(builtins, name):
            return [Value(Kind.OBJECT, getattr(builtins, name))]
        return [places.variable(namespace, name)]

    def _mangled(self, name: str) -> str:
        owners = [part for part in self._routine.code.co_qualname.split(".")[:-1] if part != "<locals>"]
        is_private = name.startswith("__") and not name.endswith("__")
        return f"_{owners[-1].lstrip('_')}{name}" if is_private and owners else name

    def _attribute(self, owners: Values, name: str, after: type | None = None) -> Values:
        if all(owner.thing is ABSENT and owner.kind not in (Kind.EMPTY, Kind.GROUP) for owner in owners):
            self._search.methods.add(name)
        values: Values = []
        for owner in owners:
            if owner.kind is Kind.GROUP or (owner.kind is Kind.OBJECT and owner.thing is ABSENT and name in MUTATORS):
                values.append(Value(Kind.METHOD, name, inner=(owner,)))
            elif self._search.opens and owner.kind is Kind.OBJECT and owner.trail and _is_of_library(owner.thing):
                values += self._library_attribute(owner, name)
            elif owner.kind in (Kind.OBJECT, Kind.INSTANCE):
                values += self._read_attribute(places.attribute(owner, name, after))
            if owner.kind is Kind.INSTANCE:
                classes = [owner.thing] if self._search.fixtures is None else owner.thing.__mro__
                values += [one for cls in classes for one in self._search.fields.get((id(cls), name), ())]
        return distinct(values)

    def _library_attribute(self, owner: Value, name: str) -> Values:
        value = places.attribute(owner, name)
        if value.kind is Kind.PROPERTY and self._is_opened(owner):
            return self._read_library(value.thing, [owner])
        is_computed = value.kind is not Kind.METHOD and places.field_of(owner.thing, name) is ABSENT
        if is_computed and not issubclass(type(owner.thing), type):
            return [Value(Kind.OBJECT, ABSENT, places.trail_to(owner, name))]
        return self._read_attribute(value)

    def _read_attribute(self, value: Value) -> Values:
        if value.kind not in (Kind.PROPERTY, Kind.CACHED):
            return [value]
        first_read = len(self._names_read)
        results = self._follow(value)
        if value.kind is Kind.CACHED:
            inputs = frozenset(self._names_read[first_read:])
            self.writes.append(Write(Use.FIRST_USE, value.trail, 0, self._origin, inputs=inputs))
        return results

    def _look_up(self, owners: Values, key: ast.expr | None) -> Values:
        self._looked_up.update(owner.trail for owner in owners)
        return distinct(item for owner in owners for item in places.items(owner, _text_of(key)))

    def _compare(self, left: ast.expr, operator: ast.cmpop, right: ast.expr) -> Values:
        values, others = self.value(left), self.value(right)
        if has_kind([*values, *others], Kind.PROCESS_ID):
            return [Value(Kind.PROCESS_ID)] if isinstance(operator, ast.Eq | ast.NotEq | ast.Is | ast.IsNot) else []
        if isinstance(operator, ast.In | ast.NotIn):
            self._special(others, "__contains__")
            condition = _conditions(Kind.PRESENT, self._look_up(others, left))
        elif isinstance(operator, ast.Is | ast.IsNot):
            condition = _conditions(Kind.MISSING, values)
        elif isinstance(operator, ast.Eq | ast.NotEq):
            is_nothing = isinstance(right, ast.Constant) and not right.value
            condition = _conditions(Kind.MISSING if is_nothing else Kind.PRESENT, [*values, *others])
        else:
            return _conditions(Kind.COMPARED, [*values, *others])
        return _negated(condition) if isinstance(operator, ast.NotIn | ast.IsNot | ast.NotEq) else condition

    # -- calls --------------------------------------------------------------------------------------------------------
    def _call(self, node: ast.Call) -> Values:
        callees = self._callees(node.func)
        keywords = [(str(keyword.arg), self.value(keyword.value)) for keyword in node.keywords]
        arguments = Arguments([self.value(argument) for argument in node.args], keywords)
        results: Values = []
        if self._search.opens and not _PATCHERS.isdisjoint(script.path_of(node.func)[-1:]):
            self._patch(script.path_of(node.func), node, arguments)
        for callee in callees or [Value(Kind.OBJECT)]:
            thing = callee.thing
            if callee.kind is Kind.METHOD and type(thing) is str:
                results += self._call_builtin_method(callee.inner[0], thing, node, arguments)
            elif type(thing) is types.BuiltinMethodType and issubclass(type(thing.__self__), places.COLLECTIONS):
                results += self._call_builtin_method(
                    Value(Kind.OBJECT, thing.__self__), thing.__name__, node, arguments
                )
            elif callee.kind is Kind.INSTANCE or _is_own(thing):
                results += self._follow(callee, arguments)
            elif callee.kind is Kind.METHOD and self._is_mapping_changed(callee.inner[0], node):
                self._change(callee.inner, Use.STORE)
            elif callee.kind is Kind.METHOD and self._search.library_depth:
                results += self._follow_library(thing, [*callee.inner], *arguments.positional)
            else:
                results += self._call_library(thing, node, arguments)
        return distinct(results)

    def _is_mapping_changed(self, receiver: Value, node: ast.Call) -> bool:
        """Return whether a call is like `headers.update(...)`, which is another way to assign items."""
        is_mapping = self._is_opened(receiver) and issubclass(type(receiver.thing), Mapping)
        return is_mapping and getattr(node.func, "attr", "") in _USE_OF_METHOD

    def _patch(self, function: script.DottedName, node: ast.Call, arguments: Arguments) -> None:
        """Follow a call of one of the _PATCHERS. Its target may be a dotted name."""
        if not node.args or (function[-1] in ("object", "multiple", "dict") and function[-2:-1] != ("patch",)):
            return
        owners, key = arguments.positional[0], node.args[1] if node.args[1:] else None
        names = [one.arg for one in node.keywords] if function[-1] == "multiple" else [_text_of(key)]
        if dotted := _text_of(node.args[0]):
            first, *steps = dotted.split(".")
            if steps and function[-1] in ("patch", "setattr", "delattr"):
                names = [steps.pop()]
            owners = [Value(Kind.OBJECT, sys.modules.get(first, ABSENT))]
            for step in steps:
                owners = self._attribute(owners, step)
        elif function[-1] == "patch":
            return
        if function[-1] in ("setitem", "delitem", "dict"):
            self._special(owners, "__setitem__", Arguments([[], []]))
            for owner in owners:
                self._store_item(owner, key or node, [], Use.ASSIGN)
        else:
            for name in names:
                self._store_attribute(owners, name or ANY_NAME, [], Use.ASSIGN)

    def _callees(self, node: ast.expr) -> Values:
        match node:
            case ast.Attribute(ast.Call(ast.Name("super")), name) if "__class__" in self._routine.cells:
                receivers = [one for first in self._routine.code.co_varnames[:1] for one in self._locals[first]]
                return self._attribute(receivers, name, self._routine.cells["__class__"].thing)
        return self.value(node)

    def _special(self, owners: Values, name: str, arguments: Arguments = NO_ARGUMENTS) -> Values:
        """Call a special method of those objects whose own class has it."""
        results: Values = []
        for owner in owners:
            if owner.kind is Kind.INSTANCE or (owner.kind is Kind.OBJECT and _is_own_instance(owner.thing)):
                results += self._follow(places.attribute(owner, name), arguments)
            elif name.endswith("item__") and self._is_opened(owner) and not issubclass(type(owner.thing), Mapping):
                follow = self._read_library if name == "__getitem__" else self._follow_library
                results += follow(places.class_member(type(owner.thing), name)[1], [owner], *arguments.positional)
        return results

    def _call_builtin_method(self, receiver: Value, name: str, node: ast.Call, arguments: Arguments) -> Values:
        key = node.args[0] if node.args else None
        use = _USE_OF_METHOD.get(name)
        if name == "update" and issubclass(type(receiver.thing), set | collections.Counter):
            use = Use.ADD
        elif name == "add" and receiver.trail in self._looked_up:
            use = Use.MEMO
        elif name == "pop" and key is not None and issubclass(type(receiver.thing), dict):
            use = Use.ASSIGN
        elif name == "setdefault":
            self._looked_up.add(receiver.trail)
            is_memo = bool(node.args[1:]) and self._is_result_of(key, node.args[1], arguments.positional[1])
            use = Use.MEMO if is_memo else Use.ASSIGN
        is_field = _text_of(key) is not None and places.has_named_items(receiver.thing)
        if use is not None and is_field:
            use = Use.REMOVE if name == "pop" else Use.FIRST_USE
            self._assign(places.trail_to(receiver, _text_of(key)), [], use)
        elif use is not None:
            self._change([receiver], use)
        if name in ("get", "setdefault", "pop", "popleft"):
            return self._look_up([receiver], key)
        self._call_back(arguments)
        return _group(_items([receiver])) if name in ("values", "items", "copy") else _computed([receiver])

    def _call_library(self, function: Any, node: ast.Call, arguments: Arguments) -> Values:
        given = arguments.values()
        first = arguments.positional[0] if arguments.positional else []
        name = _text_of(node.args[1]) if node.args[1:] else None
        if function is os.getpid:
            return [Value(Kind.PROCESS_ID)]
        if function is type:
            return self._attribute(first, "__class__")
        if name is not None and (function is getattr or function is hasattr):
            return self._attribute(first, name)
        if name is not None and function is setattr:
            self._store_attribute(first, name, arguments.positional[-1], None)
            return []
        self._call_back(arguments)
        if any(function is copier for copier in _COPIERS):
            is_empty = not node.args or (function is collections.defaultdict and len(node.args) == 1)
            return [Value(Kind.EMPTY)] if is_empty else _group(_items(given)) + _computed(given)
        is_builtin = type(function) in (types.BuiltinFunctionType, type) and function.__module__ == "builtins"
        if is_builtin and function is not setattr:
            if function is next:  # the next number of a counter is no result that could be worked out again
                return [one for one in _items(first) if one.thing is not ABSENT] or [Value(Kind.ARGUMENT)]
            return _computed(given)
        is_compiled = type(function) is types.BuiltinFunctionType
        if is_compiled and function.__name__ in _USE_OF_FUNCTION:
            self._change(first, _USE_OF_FUNCTION[function.__name__])
        self._change(given, Use.LEND)
        return _computed(given)

    def _call_back(self, arguments: Arguments) -> None:
        """Follow the functions that are handed to a library, since it may call them."""
        for value in arguments.values():
            is_function = value.kind is Kind.METHOD or not issubclass(type(value.thing), type)
            if is_function and _is_own(value.thing) and value.kind is not Kind.INSTANCE:
                self._follow(value)


# -- values ------------------------------------------------------------------------------------------------------------
def _group(values: Iterable[Value]) -> Values:
    kept = [one for one in values if one.kind in (Kind.OBJECT, Kind.INSTANCE, Kind.METHOD, Kind.GROUP)]
    flat = [inner for one in kept for inner in (one.inner if one.kind is Kind.GROUP else [one])]
    return [Value(Kind.GROUP, inner=tuple(distinct(flat)))]


def _items(owners: Values) -> Values:
    return distinct(item for owner in owners for item in places.items(owner))


def _computed(values: Values) -> Values:
    sources = [one for one in values if one.kind in (Kind.OBJECT, Kind.COMPUTED) and one.trail]
    results = [Value(Kind.COMPUTED, trail=source.trail) for source in sources]
    return distinct([*results, *(one for one in values if one.kind is Kind.PROCESS_ID)])


def _conditions(kind: Kind, values: Values) -> Values:
    return [Value(kind, trail=one.trail) for one in values if one.kind in (Kind.OBJECT, Kind.COMPUTED) and one.trail]


def _negated(condition: Values) -> Values:
    present = [one for one in condition if one.kind is Kind.PRESENT]
    missing = [one for one in condition if one.kind is Kind.MISSING]
    return [
        *(one._replace(kind=Kind.MISSING) for one in present),
        *(one._replace(kind=Kind.PRESENT) for one in missing),
        *_conditions(Kind.MISSING, condition),
        *(one for one in condition if one.kind in (Kind.PROCESS_ID, Kind.COMPARED)),
    ]


def _is_mutable(thing: Any) -> bool:
    return thing is ABSENT or type(thing) is tuple or not (type(thing) is frozenset or is_frozen(thing))


def _is_own_instance(thing: Any) -> bool:
    return not issubclass(type(thing), type) and is_defined_by_program(type(thing))


def _is_of_library(thing: Any) -> bool:
    return thing is not ABSENT and not issubclass(type(thing), places.COLLECTIONS) and not _is_own_instance(thing)


def _is_own(thing: Any) -> bool:
    """Return whether calling the object runs code of the program."""
    if type(thing) is types.MethodType:
        return _is_own(thing.__func__)
    if type(thing) is functools.partial:
        return _is_own(thing.func)
    if issubclass(type(thing), type):
        return is_defined_by_program(thing)
    return _is_own_instance(thing) or any(own_modules.is_own_function(layer) for _, layer in layers_of(thing))


# -- source ------------------------------------------------------------------------------------------------------------
def _text_of(node: ast.expr | None) -> str | None:
    return node.value if isinstance(node, ast.Constant) and type(node.value) is str else None


def _imported(node: ast.Import | ast.ImportFrom, namespace: dict[str, Any]) -> Iterator[tuple[str, Values]]:
    """Yield the names that an import binds, with their values as far as the modules are loaded."""
    for alias in node.names:
        if isinstance(node, ast.Import):
            name = alias.name if alias.asname else alias.name.partition(".")[0]
            yield alias.asname or name, [Value(Kind.OBJECT, sys.modules.get(name, ABSENT))]
            continue
        with suppress(ImportError):
            name = importlib.util.resolve_name("." * node.level + (node.module or ""), namespace.get("__package__"))
            module = Value(Kind.OBJECT, sys.modules.get(name, ABSENT))
            yield alias.asname or alias.name, [places.attribute(module, alias.name)]


def _source_of(routine: Routine) -> _Function | None:
    code = routine.code
    own = own_modules.known().get(str(routine.namespace.get("__name__")))
    source = script.current()
    if own is not None and own.file == code.co_filename:
        body = own.tree.body
    elif source.file == code.co_filename:
        body = source.body
    else:
        body = parse_cell("".join(linecache.getlines(code.co_filename)))
    return _find_function(body, code)


def _find_function(nodes: Iterable[ast.AST], code: types.CodeType) -> _Function | None:
    for node in nodes:
        lines = [getattr(one, "lineno", 0) for one in (node, *getattr(node, "decorator_list", ()))]
        if min(lines) <= code.co_firstlineno <= (getattr(node, "end_lineno", None) or sys.maxsize):
            if isinstance(node, _Function) and min(lines) == code.co_firstlineno and _is_source_of(node, code):
                return node
            if found := _find_function(ast.iter_child_nodes(node), code):
                return found
    return None


def _is_source_of(node: _Function, code: types.CodeType) -> bool:
    if not isinstance(node, ast.Lambda):
        return node.name == code.co_name
    words = {getattr(one, "id", None) or getattr(one, "attr", None) for one in ast.walk(node)}
    return code.co_name == "<lambda>" and words.issuperset(code.co_names)  # a line may have several


def without_definitions(body: list[ast.stmt]) -> list[ast.stmt]:
    return [statement for statement in body if not isinstance(statement, _Function | ast.ClassDef)]


def statements_naming(body: list[ast.stmt], names: set[str], attributes: set[str]) -> list[ast.stmt]:
    """Return the statements that have one of the names or what such a statement binds, or write into an attribute."""
    names, found = set(names), []
    for statement in body:
        if statement not in _words:
            nodes = list(ast.walk(statement))
            _words[statement] = _words_in(nodes), _words_in(step for node in nodes for step in _steps_written(node))
        words, written = _words[statement]
        if not (names.isdisjoint(words) and attributes.isdisjoint(written)):
            found.append(statement)
            nodes = [node for one in without_definitions([statement]) for node in ast.walk(one)]
            names.update(node.id for node in nodes if isinstance(node, ast.Name) and type(node.ctx) is ast.Store)
            names.update(node.asname for node in nodes if isinstance(node, ast.alias) and node.asname)
            names.update(_fixture_names(statement))
    return found


def _steps_written(node: ast.AST) -> Iterator[ast.AST]:
    """Yield the attributes on the way to what a node assigns or changes, and the strings that a patch names."""
    targets = [node] if isinstance(getattr(node, "ctx", None), ast.Store | ast.Del) else []
    if isinstance(node, ast.Call) and not _PATCHERS.isdisjoint(script.path_of(node.func)[-1:]):
        targets += node.args[:2]
    elif isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in _USE_OF_METHOD:
        targets.append(node.func.value)
    for target in targets:
        while isinstance(target, ast.Attribute | ast.Subscript):
            yield target
            target = target.value
        if isinstance(target, ast.Constant):
            yield target


def _words_in(nodes: Iterable[ast.AST]) -> set[str]:
    """Return the identifiers, and the words in strings such as that of `patch("shop.client.timeout")`."""
    texts = [field for node in nodes for field in vars(node).values() if type(field) is str]
    return set(re.findall(r"\w+", " ".join(texts)))


def _fixture_names(node: ast.AST) -> list[str]:
    """Return the names of the parameters that may get the result of a function; none unless it is decorated."""
    decorators = getattr(node, "decorator_list", ())
    given = [one.value for call in decorators for one in getattr(call, "keywords", ()) if one.arg == "name"]
    return [*filter(None, map(_text_of, given)), getattr(node, "name", "")] if decorators else []


@functools.lru_cache(maxsize=256)
def parse_cell(text: str) -> list[ast.stmt]:
    """Return the statements of a notebook's cell; none if it is no valid Python."""
    try:
        return script.parse(text.encode(errors="replace"), "<cell>").body
    except SyntaxError, ValueError:
        return []


class Mention(NamedTuple):
    """One use of an attribute's name.

    Attributes:
        owner: a dotted name, or nothing for any object.
        is_imported: `owner` begins with the name of a module, and not with a global.
        is_on_the_way: only another attribute is taken from it, as from `state` in `audit.state.limit`.
    """

    owner: script.DottedName = ()
    is_imported: bool = False
    is_on_the_way: bool = False


def mentions_of_data(body: list[ast.stmt]) -> dict[str, set[Mention]]:
    """Return the attributes and imported names that some statements use other than by calling them."""
    nodes = [node for statement in body for node in ast.walk(statement)]
    called = {node.func for node in nodes if isinstance(node, ast.Call)}
    passed = {node.value for node in nodes if isinstance(node, ast.Attribute) and node not in called}
    has_star = any(isinstance(node, ast.alias) and node.name == "*" for node in nodes)
    variables = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    variables.update(node.arg for node in nodes if isinstance(node, ast.arg))
    mentions: dict[str, set[Mention]] = collections.defaultdict(set)
    for node in nodes:
        if isinstance(node, ast.Name) and has_star and node not in called:
            mentions[node.id].add(Mention())
        for name, mention in _mentions_in(node, node in passed) if node not in called else ():
            is_variable = not mention.is_imported and variables.intersection(mention.owner[:1])
            mentions[name].add(mention._replace(owner=()) if is_variable else mention)
    return dict(mentions)


def _mentions_in(node: ast.AST, is_on_the_way: bool) -> Iterator[tuple[str, Mention]]:
    """Strings count where they name an attribute: `patch("m.name")`, `getattr(m, "name")`, `vars(m)["name"]`."""
    match node:
        case ast.Attribute(owner, name):
            yield name, Mention(script.path_of(owner), is_on_the_way=is_on_the_way)
        case ast.ImportFrom(module, aliases, level):
            path = tuple(module.split(".")) if module and not level else ()
            yield from ((alias.name, Mention(path, True)) for alias in aliases)
        case ast.Subscript(ast.Call(ast.Name("vars"), [owner]) | ast.Attribute(owner, "__dict__"), key):
            yield _text_of(key) or "", Mention(script.path_of(owner))
        case ast.Call(function, [first, *rest], keywords) if not _NAMERS.isdisjoint(script.path_of(function)):
            dotted = tuple((_text_of(first) or "").split("."))
            for length in range(1, len(dotted)):
                yield dotted[length], Mention(dotted[:length], True, length < len(dotted) - 1)
            mention = Mention(dotted, True) if _text_of(first) else Mention(script.path_of(first))
            for text in [*map(_text_of, rest[:1]), *(keyword.arg for keyword in keywords)]:
                yield text or "", mention
