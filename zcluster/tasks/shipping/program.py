"""Preparing submits: what a call needs is found and pickled once, then only what has changed.

    rate = 2                               `Variable` --.
    def price(n): return n * rate          `Variable` --+--> Selection --> Scope, a context
    pool.submit(price, 3)                  `Target`: what is called -----> Ready

The path of a submit:

    prepare_call --> prepare --> `Prepared`: nothing has changed, the same `Ready` as before, in a few microseconds
         |              '------> _prepare: look_around, _find_target, _select, _scope
         '---------> add_arguments --> payload.dump; then _widen, if they refer to something of the program

A function that can reach nothing that changes (its code names functions, classes, constants and harmless modules) has a
selection of its own. All others share one: every function and class of the program, since a task may come by them in
many ways (by an object that an earlier task has left, by `pickle`), with the data that they read. Data that is big is
only in it once something submitted reads it by name, and is compared only for the functions that read it. Functions
that use reflection (`globals()`, `eval`) share a third kind of selection, which has all globals.

Not here: looking at the program's globals (`variables`), and at its modules and settings (`preparation`).

Invariants:
  * No task sees stale data: at every submit the selection is compared with the program as it is (`watch`).
  * A definition never changes. What has changed gets another one under a new key, so a task that starts late still gets
    the state of its submit.
  * Any thread may submit. `_lock` guards the tables of all programs; the quick path reads `_prepared` without it.
"""

from __future__ import annotations

import io
import os
import sys
import threading
import time
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import Any, Final, NamedTuple, TypeVar

from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import DEFAULT, NAME_MAX, SHARED, Context, Definition, Options
from zcluster.tasks.shared_files import ClientFiles, Lent
from zcluster.tasks.shipping import logs, payload
from zcluster.tasks.shipping import pickler as byvalue
from zcluster.tasks.shipping.changes import (
    Snapshot,
    Watch,
    all_same,
    is_frozen,
    plain_pickle,
)
from zcluster.tasks.shipping.environment import Surroundings, is_installed
from zcluster.tasks.shipping.globals import (
    LIGHT_BYTES_MAX,
    Met,
    Scattered,
    Variable,
    Variables,
    is_harmless_import,
    is_reflective,
    names_in_strings,
    noting,
    watch_code,
)
from zcluster.tasks.shipping.payload import Segments
from zcluster.tasks.shipping.pickler import MAIN, Name
from zcluster.tasks.shipping.preparation import Description
from zcluster.tasks.shipping.unavailable import FORK
from zcluster.tasks.worker import startup

K = TypeVar("K")
V = TypeVar("V")
TARGETS_MAX: Final = 256
TARGETS_BYTES_MAX: Final = 64 << 20
"""Functions are remembered up to these bounds: each may hold much, as `lambda: use(image)` does."""
SCOPES_MAX: Final = 16
SLOW_S: Final = 0.001

_BY_VALUE: Final = byvalue.__name__.encode()
"""In every pickle that refers to a global or a handle, or has code in it."""


class Scope:
    """A context, with all that it names.

    Attributes:
        wire: as sent.
        definitions: what `wire.program` and `wire.needs` name, in the order in which they are to be sent.
    """

    __slots__ = ("__weakref__", "definitions", "wire")

    def __init__(self, wire: Context, definitions: tuple[Definition, ...]) -> None:
        self.wire = wire
        self.definitions = definitions


class Ready(NamedTuple):
    """What a call refers to. Kept by the call until its result is in hand."""

    function: Definition
    context: Scope


class Selection:
    """Variables that belong together, and the contexts that were made of them.

    Attributes:
        reflective: it has all globals, and homes bind them before a task runs.
        around: the definitions other than globals for which the contexts hold.
    """

    def __init__(self, variables: dict[Name, Variable], reflective: bool = False) -> None:
        self.variables = variables
        self.reflective = reflective
        self.scopes: dict[Options, Scope] = {}
        self.around: list[Definition] = []
        self._leading: list[bytes] | None = None
        self.watch = Watch()
        modules: dict[str, tuple[list[str], list[Any]]] = {}
        for (module, name), variable in variables.items():
            names, found = modules.setdefault(module, ([], []))
            names.append(name)
            found.append(variable.value)
            self.watch.add(variable.watch)
        for module, (names, found) in modules.items():
            self.watch.add_names(byvalue.globals_of(module), names, found)

    def lacks(self, data: bytes) -> bool:
        """Return whether this pickle names functions or classes that read data which was left out or not compared."""
        if self._leading is None:
            leading = {
                name
                for name, one in self.variables.items()
                if one.left_out or one.watch.big or (one.reflective and not self.reflective)
            }
            grown = bool(leading)
            while grown:
                more = {name for name, one in self.variables.items() if not leading.isdisjoint(one.reads)} - leading
                leading |= more
                grown = bool(more)
            self._leading = [name[1].encode() for name in leading if callable(self.variables[name].value)]
        return any(name in data for name in self._leading)

    def eager(self) -> list[Name]:
        """Return the globals that tasks may find without naming them, in the order of their definition."""
        names = [(MAIN, name) for name in byvalue.globals_of(MAIN).copy() if (MAIN, name) in self.variables]
        return names if self.reflective else [name for name in names if _extends_a_library(self.variables[name].value)]


class Target:
    """A function that was submitted.

    Attributes:
        function: gives it, as long as somebody else keeps it: it may hold much.
        watch: None where it cannot be told by its parts whether it has changed.
        reads: globals that it was pickled with.
        harmless: it gives no way to anything but those.
        reflective: it may look globals up without naming them.
    """

    __slots__ = ("definition", "function", "handles", "harmless", "reads", "reflective", "watch")

    def __init__(self, function: Callable[[], Any], definition: Definition, watch: Watch | None) -> None:
        self.function = function
        self.definition = definition
        self.watch = watch
        self.reads: tuple[Name, ...] = ()
        self.harmless = self.reflective = False
        self.handles: tuple[Scattered, ...] = ()


class Prepared(NamedTuple):
    """The answer to the next submit of a function, if nothing has changed."""

    function: Callable[..., Any]
    options: Options
    ready: Ready
    selection: Selection
    watch: Watch | None  # None: all that it consists of is in the selection
    big: list[Snapshot]  # the big data that it reads


class Program:
    """This program, as its homes are to know it. One a process, or one for each pool with an initializer.

    Args:
        initializer: called once in each home, before its first task, with `initargs`.
        tasks_max: a home ends after so many tasks.
        environment: variables that its homes have instead of the program's own.
        seeds: a seed that the top of the script gives to `numpy.random` holds in the homes, as with `multiprocessing`.
    """

    _current: Program | None = None

    def __init__(
        self,
        *,
        initializer: Callable[..., object] | None = None,
        initargs: tuple[Any, ...] = (),
        tasks_max: int | None = None,
        environment: Mapping[str, str] | None = None,
        seeds: bool = True,
    ) -> None:
        self._environment = {os.fsencode(name): os.fsencode(value) for name, value in (environment or {}).items()}
        self._seeds = seeds
        self._initializer = initializer
        self._initargs = initargs
        self._tasks_max = tasks_max
        self._shared = False
        self._warned = False
        self._begin()
        with _lock:  # others may be going through them
            _programs.add(self)

    def _begin(self) -> None:
        """Know nothing yet. Also after a fork: the child is a program of its own."""
        self._variables = Variables()
        self._fork_address = ""
        self._set_up = Description(self._variables, self._seeds)
        self._set_up_due = True
        self._seen_code: set[int] = set()  # of functions that were submitted since the set-up was read
        self._definition: Definition | None = None
        self._common: list[Definition] = []  # in every context: the initializer
        self._surroundings = Surroundings()
        self._changed_surroundings: Definition | None = None
        self._log_code: list[Definition] = []  # in every context
        self._log_code_of: Surroundings | None = None
        self._log_code_reads = False  # it refers to globals of the program
        self._first_log_number = 0
        self._opened: set[bytes] = set()  # functions that were given objects of the program
        self._whole: dict[bool, Selection] = {}  # by whether it is reflective
        self._closed: OrderedDict[tuple[Name, ...], Selection] = OrderedDict()
        self._targets: OrderedDict[int, Target] = OrderedDict()
        self._prepared: dict[int, Prepared] = {}
        self._equal: OrderedDict[bytes, Definition] = OrderedDict()  # functions by what they are as bytes

    @classmethod
    def current(cls) -> Program:
        """The one of this process."""
        if Program._current is None:
            with _making:
                if Program._current is None:
                    Program._current = Program()
        return Program._current

    @classmethod
    def shared(cls) -> Program:
        """For functions that are named on a command line: the same program for all commands in equal surroundings."""
        program = cls()
        program._shared = True
        return program

    def before_fork(self, address: str) -> None:
        """Note the program's state just before the fork from which its homes will descend.

        Args:
            address: where the forked process takes requests for homes.
        """
        self._fork_address = address
        self._first_log_number = logs.before_fork()
        from zcluster.tasks.shipping.inherited import Inheritance

        with _lock:
            initializer = None if self._initializer is None else (self._initializer, self._initargs)
            inheritance = Inheritance(address, initializer)
            self._surroundings = Surroundings()
            self._variables.inherit(inheritance)
            with suppress(Exception):  # too big to look through: later changes of the globals that it reads are missed
                self._variables.wanted.update(self._variables.survey(self._initializer).reads)
                self._variables.survey(self._initargs, LIGHT_BYTES_MAX)
            inheritance.set_up = self._set_up.inherit()
            inheritance.surveying = False

    # -- what callers use ---------------------------------------------------------------------------------------------
    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> Ready:
        """What a call of `function` needs, as it is at this moment. Raises: Unpicklable."""
        known = self._prepared.get(id(function))
        if known is not None and known[0] is function and known[1] is options:
            _, _, ready, selection, watch, big = known
            if (
                selection.watch.same()
                and self._surroundings.same()
                and (watch is None or watch.same())
                and (not big or self._same_big(big))
            ):
                return ready
        with _lock:
            return self._prepare(function, options)

    def prepare_call(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: Options = DEFAULT,
        files: ClientFiles | None = None,
    ) -> tuple[Ready, bytes, Segments]:
        """The same, and the arguments as bytes. Raises: Unpicklable."""
        return self.add_arguments(self.prepare(function, options), args, kwargs, files)

    def add_arguments(
        self, ready: Ready, args: tuple[Any, ...], kwargs: dict[str, Any], files: ClientFiles | None = None
    ) -> tuple[Ready, bytes, Segments]:
        """Arguments for a function that is prepared; they may need more than it does. Raises: Unpicklable.

        files: where large ones go.
        """
        if not args and not kwargs:
            return ready, payload.NO_ARGUMENTS, None
        args = payload.set_apart(args)
        value = (args, kwargs) if kwargs else args
        try:
            data, buffers = payload.dump_parts(value, self._variables.dump_by_value, True)
        except Exception as error:
            name = ready.function.name.rpartition(":")[2]
            culprit = payload.culprit(args, kwargs, self._variables.dump_by_value)
            raise Unpicklable(f"{culprit} of {name}() cannot be pickled: {error}") from error
        if _BY_VALUE in data:
            with noting() as met:
                data, buffers = payload.dump_parts(value, self._variables.dump_by_value, True)
            ready = self._widen(ready, data, met)
        elif payload.BY_NAME in data or (self._variables.others and self._variables.names_something(data)):
            ready = self._widen(ready, data, Met())
        if buffers is None:
            return ready, data, None
        if files is None:
            return ready, b"", [data, *map(bytes, buffers)]
        return ready, *files.lend([data, *buffers])

    def scatter(self, value: Any, name: str = "") -> Any:
        """Data for many tasks, sent once to each home: see `Scattered`. Raises: Unpicklable."""
        with _lock:
            try:
                data = self._variables.dump_by_value(value, None, False)
            except Exception as error:
                raise Unpicklable(f"a {type(value).__name__} cannot be pickled: {error}") from error
        blob = byvalue.pack(byvalue.SCATTERED, ("", ""), data)
        handle = Scattered(Definition(self._variables.key(), blob, name or type(value).__name__))
        byvalue.own_scattered[handle.definition.key] = handle
        return handle

    def run_here(self, ready: Ready, data: bytes, segments: Segments, flags: int) -> tuple[int, bytes, Segments]:
        """Run a call in this process and thread, as a home would. Returns: (status, payload, segments)."""
        if isinstance(segments, Lent):
            segments = segments.read()
        try:
            function = byvalue.load_definition(ready.function)
        except BaseException as error:
            return payload.failed_call(error)
        reload = partial(byvalue.load_definition, ready.function) if ready.function.blob[0] == byvalue.FRESH else None
        return payload.run_call(function, data, segments, flags, byvalue.dump_for_here, reload=reload)

    # -- looking at the program ---------------------------------------------------------------------------------------
    def _same_big(self, big: list[Snapshot]) -> bool:
        began = time.perf_counter()
        same = all_same(big)
        if not self._warned and time.perf_counter() - began > SLOW_S:
            self._warned = True
            slowest = max(big, key=_size)
            name = self._variables.names.get(id(slowest.value), ("", f"a {type(slowest.value).__name__}"))[1]
            import logging

            logging.getLogger("zcluster").info(
                "Looking for changes in the global %s takes more than a millisecond at each submit. If it does not "
                "change any more, scatter() it and pass the handle to the tasks.",
                name,
            )
        return same

    def _forget_modules(self, gone: set[str]) -> None:
        self._variables.forget_modules(gone)
        for key, target in list(self._targets.items()):
            if any(read[0] in gone for read in target.reads):
                del self._targets[key]
        self._whole.clear()
        self._closed.clear()
        self._prepared.clear()

    # -- functions that are submitted ---------------------------------------------------------------------------------
    def _prepare(self, function: Callable[..., Any], options: Options) -> Ready:
        if forgotten := byvalue.forget_old_modules():
            for program in _programs:
                program._forget_modules(forgotten)
        self._variables.look_around()
        if self._variables.forget_scattered():
            self._whole.clear()
            self._prepared.clear()
        if not self._surroundings.all_same():
            self._surroundings = Surroundings()
            if self._definition is not None:
                data = plain_pickle(self._surroundings.described(self._environment))
                self._changed_surroundings = self._variables.define(byvalue.SURROUNDINGS, ("", ""), data)
        self._introduce()
        self._look_at_set_up(function)
        if self._initializer is not None and not self._common:
            self._define_initializer()
        if self._log_code_of is not self._surroundings:
            self._define_log_code()
        target = self._find_target(function)
        selection, big = self._select(target)
        scope = self._scope(selection, options, target.handles)
        ready = Ready(target.definition, scope)
        if target.watch is not None:
            self._prepared[id(function)] = Prepared(function, options, ready, selection, target.watch or None, big)
        self._targets[id(function)] = target
        self._targets.move_to_end(id(function))
        for key in _trim(self._targets, target.definition, lambda known: known.definition):
            self._prepared.pop(key, None)
        return ready

    def _look_at_set_up(self, function: Callable[..., Any]) -> None:
        """Read modules and settings again if a pool was opened, the function is new, or a watched part has changed."""
        inner = getattr(function, "func", function) if type(function) is partial else function
        inner = inner.__func__ if type(inner) is types.MethodType else inner
        key = id(inner.__code__ if type(inner) is types.FunctionType else inner if _is_lasting(inner) else type(inner))
        set_up = self._set_up
        if self._shared or not (self._set_up_due or key not in self._seen_code or not set_up.same()):
            return
        if self._set_up_due or len(self._seen_code) > byvalue.CODES_MAX:
            self._seen_code.clear()
        self._seen_code.add(key)
        self._set_up_due = False
        set_up.look()
        self._whole = {reflective: self._watched(whole) for reflective, whole in self._whole.items()}
        self._prepared.clear()

    def _find_target(self, function: Callable[..., Any]) -> Target:
        known = self._targets.get(id(function))
        if known is not None and known.function() is not function:
            known = None
        if known is not None and known.watch is not None and known.watch.same():
            return known
        lasting = _is_lasting(function)
        if lasting and (type(function) is types.BuiltinFunctionType or byvalue.is_importable(function)):
            target = Target(
                _weak(function, self._targets),
                self._define_target(function, plain_pickle(function), known, True),
                Watch(),
            )
            target.harmless = is_harmless_import(function)
            return target
        file = io.BytesIO()
        pickler = byvalue.TaskPickler(file, self._variables.names)
        pickler.inheritance = self._variables.inheritance
        try:
            with noting() as met:
                pickler.dump(function)
        except Exception as error:
            name = getattr(function, "__qualname__", repr(function))
            raise Unpicklable(f"the function {name} cannot be pickled: {error}") from error
        unknown = [module for module, _ in pickler.reads if module not in self._variables.modules]
        if unknown:
            self._variables.modules.update((module, {}) for module in unknown)
            self._variables.look_around()
            return self._find_target(function)
        watch = Watch()
        held, harmless = watch_code(watch, pickler)
        is_reference = bool(pickler.reads) and not pickler.functions
        definition = self._define_target(function, file.getvalue(), known, lasting and not is_reference)
        steady = lasting and all(map(is_frozen, held))
        target = Target(_weak(function, self._targets), definition, watch if steady else None)
        target.reflective = is_reflective(pickler)
        target.reads = (*pickler.reads, *(names_in_strings(pickler) if target.reflective else ()))
        target.handles = tuple(met.handles)
        target.harmless = (
            steady and harmless and (bool(pickler.reads or pickler.functions) or is_harmless_import(function))
        )
        return target

    def _define_target(
        self, function: Callable[..., Any], data: bytes, known: Target | None, single: bool
    ) -> Definition:
        """The definition that was sent before, if this is the same.

        Args:
            single: functions that look the same may differ: they have a state in the home, or were imported anew.
        """
        kind = byvalue.FUNCTION if _is_lasting(function) else byvalue.FRESH
        blob = byvalue.pack(kind, ("", ""), data)
        if known is not None and known.definition.blob == blob:
            return known.definition
        definition = Definition(self._variables.key(), blob, _shown_name(function))
        if single:
            return definition
        definition = self._equal.setdefault(blob, definition)
        self._equal.move_to_end(blob)
        _trim(self._equal, definition, lambda known: known)
        return definition

    def _select(self, target: Target) -> tuple[Selection, list[Snapshot]]:
        """Return the variables that a call may come by, and the big data among them that it reads."""
        reached = self._variables.collect(target.reads, True)
        closed = target.harmless and not self._common and target.definition.key not in self._opened
        closed = closed and not self._log_code_reads and all(variable.closed for variable in reached.values())
        if self._set_up.reads:
            reached = self._variables.collect([*target.reads, *self._set_up.reads], True)
        if not closed:
            return self._select_whole(reached, target.reflective)
        known = self._closed.get(target.reads)
        if known is None or known.variables != reached:
            known = self._closed[target.reads] = Selection(reached)
            if len(self._closed) > TARGETS_MAX:
                self._closed.popitem(last=False)
        return known, []

    def _select_whole(self, reached: dict[Name, Variable], reflective: bool) -> tuple[Selection, list[Snapshot]]:
        known = self._variables
        reflective = reflective or self._set_up.reflective or any(variable.reflective for variable in reached.values())
        known.wanted.update(dict.fromkeys(reached))
        everything = (
            [(MAIN, name) for name in byvalue.globals_of(MAIN).copy() if name[:2] != "__"] if reflective else []
        )
        if reflective or not known.stored.isdisjoint(reached):  # objects that tasks have left there may read anything
            reached = known.collect(known.wanted, True)
        variables = known.collect([*known.functions, *known.wanted, *everything], False, reflective)
        whole = self._whole.get(reflective)
        if whole is None or whole.variables != variables or not whole.watch.same_keys():
            same = whole is not None and whole.variables == variables
            self._whole[reflective] = self._watched(whole if whole and same else Selection(variables, reflective))
            self._prepared.clear()  # they hold what was before
        read = [variables[name] for name in (variables if reflective else reached) if name in variables]
        return self._whole[reflective], [big for variable in read for big in variable.watch.big]

    def _watched(self, selection: Selection) -> Selection:
        """Return a selection like this one that also notices new globals, and changes of the set-up."""
        made = Selection(selection.variables, selection.reflective)
        made.scopes, made.around = selection.scopes, selection.around
        for module in self._variables.modules:
            made.watch.add_keys(byvalue.globals_of(module))
        made.watch.add(self._set_up.watch)
        return made

    def _scope(self, selection: Selection, options: Options, handles: Iterable[Scattered]) -> Scope:
        """The context of a selection. Values that were scattered are in it for those who refer to them."""
        surroundings = [] if self._changed_surroundings is None else [self._changed_surroundings]
        around = [*surroundings, *self._set_up.definitions, *self._log_code, *self._common]
        if [one.key for one in around] != [one.key for one in selection.around]:
            selection.scopes, selection.around = {}, around
        scope = selection.scopes.get(options)
        if scope is None:
            own = [v.definition for v in selection.variables.values() if v.definition is not None]
            sent = {h.definition.key: h.definition for v in selection.variables.values() for h in v.handles}
            if eager := selection.eager():
                own.append(self._variables.define(byvalue.EAGER, ("", ""), plain_pickle(eager)))
            scope = selection.scopes[options] = self._make_scope([*around, *own, *sent.values()], options)
        return self._add_handles(scope, handles)

    def _make_scope(self, needs: list[Definition], options: Options) -> Scope:
        assert self._definition is not None
        wire = Context(self._variables.key(), self._definition.key, tuple(need.key for need in needs), b"", options)
        return Scope(wire, (self._definition, *needs))

    def _add_handles(self, scope: Scope, handles: Iterable[Scattered]) -> Scope:
        """The context lives as long as the handle, so that the data can go with it."""
        for handle in handles:
            if handle.definition.key not in scope.wire.needs:
                found = handle.scopes.get(scope.wire.key)
                if found is None:
                    if len(handle.scopes) >= SCOPES_MAX:
                        handle.scopes.clear()
                    found = self._make_scope([*scope.definitions[1:], handle.definition], scope.wire.options)
                    handle.scopes[scope.wire.key] = found
                scope = found
        return scope

    # -- what arguments need ------------------------------------------------------------------------------------------
    def _widen(self, ready: Ready, data: bytes, met: Met) -> Ready:
        """The context for arguments that need something of the program."""
        reads = met.reads
        scope, handles = ready.context, met.handles
        if reads or self._variables.names_something(data):
            whole = next((one for one in list(self._whole.values()) if scope in one.scopes.values()), None)
            if reads or whole is None or whole.lacks(data):
                with _lock:
                    self._open(ready.function)
                    self._variables.look_around()
                    own = next((t for t in list(self._targets.values()) if t.definition is ready.function), None)
                    handles = [*handles, *(own.handles if own else ())]
                    named = [name for name in self._variables.functions if name[1].encode() in data]
                    reached = self._variables.collect([*reads, *named, *self._set_up.reads], True)
                    reflective = (
                        met.reflective
                        or (own is not None and own.reflective)
                        or (whole is not None and whole.reflective)
                    )
                    self._variables.wanted.update(dict.fromkeys(own.reads if own else ()))
                    scope = self._scope(self._select_whole(reached, reflective)[0], scope.wire.options, ())
        return Ready(ready.function, self._add_handles(scope, handles))

    def _open(self, function: Definition) -> None:
        """It is called with objects of the program: from now on all of the program is looked at for it."""
        if function.key not in self._opened:
            if len(self._opened) > 2 * TARGETS_MAX:  # whoever is missing is opened again
                self._opened &= {target.definition.key for target in list(self._targets.values())}
            self._opened.add(function.key)
            self._prepared.clear()

    # -- introducing the program --------------------------------------------------------------------------------------
    def definition(self) -> Definition:
        """Return what its homes are made from, for a pool that is being opened. The next submit reads the set-up."""
        with _lock:
            self._set_up.pools += 1
            self._set_up_due = True
            self._prepared.clear()
            return self._introduce()

    def _introduce(self) -> Definition:
        if self._definition is None:
            self._definition = self._describe_program()
        return self._definition

    def _describe_program(self) -> Definition:
        from multiprocessing import process

        main = vars(sys.modules["__main__"])
        spec = main.get("__spec__")
        described = {
            **startup.describe(fork_address=self._fork_address, keep=self is not Program._current, shared=self._shared),
            "main": {name: main[name] for name in ("__name__", "__file__", "__doc__", "__package__") if name in main},
            "spec": getattr(spec, "name", None),
            "surroundings": self._surroundings.described(self._environment),
            "authkey": bytes(process.current_process().authkey),
            "tasks_max": self._tasks_max,
            "preload": [] if self._fork_address else modules_in_use(),
            "inherited": self._fork_address,
            "sends_code": not self._shared,
        }
        if self._shared:
            described |= {"main": {"__name__": "__main__"}, "spec": None, "authkey": b"", "preload": []}
            blob = plain_pickle(described)
            return Definition(blake2b(blob, digest_size=16).digest(), blob, SHARED)
        return Definition(self._variables.key(), plain_pickle(described))

    def _define_log_code(self) -> None:
        with noting() as met:
            code = logs.dump_code(lambda one: self._variables.dump_by_value(one, None, False), self._first_log_number)
        self._variables.wanted.update(met.reads)
        self._log_code = [self._variables.define(byvalue.LOG_CODE, ("", ""), plain_pickle(code))] if code else []
        self._log_code_of, self._log_code_reads = self._surroundings, bool(met.reads)

    def _define_initializer(self) -> None:
        """As it is when the first task is submitted. Raises: Unpicklable."""
        if self._fork_address:
            self._common = [self._variables.define(byvalue.INITIALIZER, ("", ""), b"")]
            return
        try:
            with noting() as met:
                data = self._variables.dump_by_value((self._initializer, self._initargs), None, False)
        except Exception as error:
            raise Unpicklable(
                f"the initializer or its arguments cannot be pickled: {error}. "
                f"To let the workers inherit them, pass {FORK} to Executor"
            ) from error
        self._variables.wanted.update(met.reads)
        self._common = [self._variables.define(byvalue.INITIALIZER, ("", ""), data)]
        self._common += [handle.definition for handle in met.handles]


_programs: weakref.WeakSet[Program] = weakref.WeakSet()
_making = threading.Lock()
_lock = threading.RLock()


def _after_fork() -> None:
    """A forked child is another program: what it and its parent set must not meet in one home."""
    global _making, _lock
    _making, _lock = threading.Lock(), threading.RLock()
    for program in _programs:
        program._begin()


os.register_at_fork(after_in_child=_after_fork)


def _weak(value: Any, table: dict[int, Target]) -> Callable[[], Any]:
    """Gives the value, without keeping it. When it goes, so does its entry."""
    key = id(value)
    try:
        return weakref.ref(value, lambda _: table.pop(key, None))
    except TypeError:
        return lambda: value


def _trim(recent: OrderedDict[K, V], newest: Definition, definition_of: Callable[[V], Definition]) -> list[K]:
    """Keep a table of functions within its bounds. Returns: the keys of what was used the longest ago, and is gone."""
    gone: list[K] = []
    if len(newest.blob) <= LIGHT_BYTES_MAX:
        return [recent.popitem(last=False)[0] for _ in range(len(recent) - TARGETS_MAX)]
    total = sum(len(definition_of(known).blob) for known in list(recent.values()))
    while len(recent) > 1 and (len(recent) > TARGETS_MAX or total > TARGETS_BYTES_MAX):
        key, known = recent.popitem(last=False)
        total -= len(definition_of(known).blob)
        gone.append(key)
    return gone


def _extends_a_library(value: Any) -> bool:
    """Return whether the value is a class whose imported base may look for its subclasses."""
    if not issubclass(type(value), type) or not byvalue.goes_by_value(str(value.__module__)):
        return False
    modules = {str(base.__module__) for base in value.__mro__}
    return any(
        not byvalue.goes_by_value(one) and one.partition(".")[0] not in sys.stdlib_module_names for one in modules
    )


def _size(found: Snapshot) -> int:
    return len(found.value) if hasattr(found.value, "__len__") else 0


def _is_lasting(function: Any) -> bool:
    """Is it known by its parts, so that a home may keep it? Others carry data, as arguments do."""
    if type(function) is types.BuiltinFunctionType:
        return isinstance(function.__self__, (types.ModuleType, type, types.NoneType))
    return is_frozen(function)


def _shown_name(function: Any) -> str:
    """`module:name`, as `zcluster submit` takes it; of a callable object its type's."""
    named = function if isinstance(getattr(function, "__qualname__", None), str) else type(function)
    return f"{getattr(named, '__module__', None) or 'builtins'}:{named.__qualname__}"[:NAME_MAX]


def modules_in_use() -> list[str]:
    """Installed packages that the program's own modules name."""
    found: dict[str, None] = {}
    for module in list(sys.modules.values()):
        file = getattr(module, "__file__", None)
        if module is not sys.modules["__main__"] and (not isinstance(file, str) or is_installed(file)):
            continue
        for value in list(vars(module).values()):
            named = value if type(value) is types.FunctionType or issubclass(type(value), type) else type(value)
            name = value.__name__ if type(value) is types.ModuleType else getattr(named, "__module__", None)
            used = sys.modules.get(name) if isinstance(name, str) else None
            if used is not None and "-packages" in str(getattr(used, "__file__", "")):
                found[used.__name__] = None
    return [name for name in found if name.partition(".")[0] not in ("zcluster", "pytest", "_pytest")]
