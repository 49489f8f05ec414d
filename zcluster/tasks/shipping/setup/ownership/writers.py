"""Who writes the data of modules: the submitted code, and the rest of the program.

A submit only notes its code. That code is searched when `rules` first asks about it.
"""

import functools
import types
import weakref
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.pickling.bytecode import analyze, names_in, uses
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.modules import globals_of, module_name
from zcluster.tasks.shipping.pickling.value_types import own_attributes
from zcluster.tasks.shipping.setup.module_state import layers_of
from zcluster.tasks.shipping.setup.own_modules import OwnModule, is_own_function
from zcluster.tasks.shipping.setup.ownership import outside
from zcluster.tasks.shipping.setup.ownership.data_flow import (
    Budget,
    Origin,
    Routine,
    Search,
    Write,
    parse_cell,
    statements_naming,
    without_definitions,
)
from zcluster.tasks.shipping.setup.ownership.places import Kind, Step, Value, attribute, class_of

GETTERS_DEPTH_MAX: Final = 4
EXPRESSIONS_MAX: Final = 100_000
"""The budget of a pool for its submitted code, and again for the rest of the program. Each takes about a second."""


class _Root(NamedTuple):
    """A function that a task may call, or a class whose instances it may get.

    Attributes:
        reference: weak, because a function may hold much data. `code` and `module` outlast it.
        method: the method of the class that a task may call.
    """

    reference: Callable[[], Any]
    code: types.CodeType | None = None
    module: str = ""
    method: str = "__call__"


class Submitted:
    """The code that was submitted since the program's pools were opened.

    Attributes:
        count: grows with each new function or class.
        origins, names: see `Search`. They cover the code that was searched so far.
        other_budget: for `writes_of_program`.
    """

    def __init__(self) -> None:
        self.origins: set[Origin] = set()
        self.names: set[str] = set()
        self.other_budget = Budget(EXPRESSIONS_MAX)
        self._budget = Budget(EXPRESSIONS_MAX)
        self._roots: list[_Root] = []
        self._keys: set[object] = set()
        self._methods: set[str] = set()
        self._covered = 0  # `count` at the last `all_origins`
        self._searches: dict[int, tuple[list[Write], Search]] = {}

    @property
    def count(self) -> int:
        return len(self._roots)

    def add_callable(self, function: Any) -> None:
        """Note what is submitted as the function of a task."""
        while type(function) is functools.partial:
            function = function.func
        if type(function) is types.MethodType:
            owner = function.__self__
            self._add_class(_class_of(owner), function.__name__)
        elif issubclass(type(function), type):
            self._add_class(function, "__init__")
        else:
            self.add([function])

    def add(self, code: Iterable[Any]) -> None:
        """Note the functions and classes that go with a task. See `Pickler.code`."""
        for item in code:
            value = globals_of(item.module).get(item.variable) if type(item) is GlobalName else item
            function = next((layer for _, layer in layers_of(value) if is_own_function(layer)), None)
            if function is None:
                self._add_class(_class_of(value), "__call__")
            elif (key := (function.__code__, id(function.__globals__))) not in self._keys:
                self._keys.add(key)
                self._roots.append(_Root(weakref.ref(function), function.__code__, module_name(function.__globals__)))

    def _add_class(self, cls: type, method: str) -> None:
        key = (id(cls), cls.__qualname__, method)
        if key not in self._keys and is_defined_by_program(cls):
            self._keys.add(key)
            self._roots.append(_Root(weakref.ref(cls), method=method))

    def forget(self, gone: Container[str]) -> None:
        self._roots = [root._replace(code=None) if root.module in gone else root for root in self._roots]

    def drop_searches(self) -> None:
        """Call this before the program goes on. A search refers to objects as they were."""
        self._searches.clear()

    def all_origins(self) -> set[Origin]:
        if self._covered < self.count:
            self.search_from(self._covered)
            self._covered = self.count
        return self.origins

    def search_from(self, start: int) -> tuple[list[Write], Search]:
        """Return the writes that the code has gained since `count` was `start`."""
        if start not in self._searches:
            search, writes = Search(self._budget), []
            search.methods |= self._methods
            for root in self._roots:
                if root.code is None and issubclass(type(cls := root.reference()), type):
                    search.classes[id(cls)] = cls
            for root in self._roots[start:]:
                writes += _follow(search, root)
            writes += search.run_methods()
            self.origins |= search.origins
            self.names |= search.names
            self._methods |= search.methods
            self._searches[start] = list(dict.fromkeys(writes)), search
        return self._searches[start]


def _class_of(value: Any) -> type:
    return class_of(Value(Kind.OBJECT, value))


def _follow(search: Search, root: _Root) -> list[Write]:
    value = root.reference()
    if issubclass(type(value), type) and root.method != "__init__":
        return search.call(attribute(Value(Kind.INSTANCE, value), root.method)).writes
    if value is not None:
        return search.call(Value(Kind.OBJECT, value)).writes
    if root.code is not None:
        with suppress(ImportError):
            return search.run(Routine(root.code, globals_of(root.module), {}, {})).writes
    return []


def _without_namesakes(modules: list[OwnModule], data: Any, names: set[str]) -> list[OwnModule]:
    """Leave out the modules that have other data under these names, and name no module that has this.

    If only test files have it, every module that names none of them is left out.
    """
    owners = [own for own in modules if any(vars(own.module).get(name) is data for name in names)]
    words = [own.spec.name.rpartition(".")[2].encode() for own in owners]
    is_shared = not all(word.startswith(b"test_") for word in words) or not all(map(outside.is_test, owners))
    return [
        own
        for own in modules
        if own in owners
        or not words
        or (is_shared and not names <= vars(own.module).keys())
        or any(word in own.source.code for word in words)
    ]


def _writes_of_tests(
    tests: list[OwnModule], thing: Any, names: set[str], leads_to_data: Callable[[Value], bool], search: Search
) -> list[Write]:
    """Return the writes of tests that may get at a library's object, or at one of its dictionaries by any way."""
    fields, names, writes = dict(own_attributes(thing)), set(names), []
    tables = {id(value): Step(id(thing), name) for name, value in fields.items() if issubclass(type(value), dict)}
    members = [name for cls in type(thing).__mro__ for name in vars(cls).copy()]
    attributes = {name for name in (*fields, *members) if type(name) is str and name[:2] != "__"}
    for test in tests:
        namespace = vars(test.module)
        aliases = [name for name, value in namespace.copy().items() if id(value) in tables] if tables else []
        if aliases or any(name.encode() in test.source.code for name in names | attributes):
            statements = statements_naming(test.tree.body, {*names, *aliases}, attributes)
            writes += search.run_top_level(statements, namespace).writes
            fixtures = (search.fixtures or {}).items() if statements else ()
            names.update(name for name, results in fixtures if any(map(leads_to_data, results)))
    return [_by_way_of(tables, write) for write in writes]


def _by_way_of(tables: dict[int, Step], write: Write) -> Write:
    """Let the trail of a write into one of these dictionaries begin with the step that leads to it."""
    for position, address in enumerate([*(step.holder for step in write.trail), write.target]):
        if address in tables:
            return write._replace(trail=(tables[address], *write.trail[position:]))
    return write


def writes_of_program(
    home: OwnModule,
    data: Any,
    names: set[str],
    leads_to_data: Callable[[Value], bool],
    budget: Budget,
    opens: bool = False,
) -> list[Write]:
    """Return the writes of all code that may get at some data, whether or not it was submitted.

    They are incomplete if the budget is spent afterwards.

    Args:
        names: the names of the data.
        leads_to_data: tells the results of getters, whose callers are searched too.
        opens: see `Search`. Then the top levels of other modules count with all their writes.
    """
    modules = [] if budget.is_spent else outside.modules()
    if opens:
        modules = _without_namesakes(modules, data, names)
    data_names, names = names, set(names)
    sought = {id(data)}  # with its getters
    fixtures: dict[str, list[Value]] = {}
    for _ in range(GETTERS_DEPTH_MAX):
        search, writes, getters = Search(budget, names, opens), [], set()
        for own in modules:
            namespace = vars(own.module)
            namesakes = {name for name in names if own is not home and id(namespace.get(name, data)) not in sought}
            for code in own.functions_naming(names):
                if namesakes and names & names_in(code) <= namesakes & analyze(code).loads:
                    continue  # it means its own module's globals
                outcome = search.run_as_written(code, namespace)
                writes += outcome.writes
                if any(map(leads_to_data, outcome.results)):
                    getters.add(code.co_name)
                    fixtures[code.co_name] = outcome.results
                    sought.add(id(namespace.get(code.co_name)))
        if getters <= names:
            break
        names |= getters
    tests = dict.fromkeys(filter(outside.is_test, modules) if opens else ())
    if tests:
        search.fixtures = fixtures
        writes += _writes_of_tests(list(tests), data, names, leads_to_data, search)
        search.fixtures = None
    for own in modules:
        if own in tests or own is home or (names if opens else data_names).isdisjoint(own.defined):
            continue
        if opens or uses(own.code, "STORE_ATTR"):
            outcome = search.run_top_level(without_definitions(own.tree.body), vars(own.module))
            writes += [write for write in outcome.writes if opens or (not write.target and not write.origin.name)]
    cells = [parse_cell(cell) for cell in outside.cells() if any(name in cell for name in names)]
    for body in (script.current().body, *cells):
        writes += search.run_top_level(body, script.namespace()).writes
    return writes
