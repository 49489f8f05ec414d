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
from zcluster.tasks.shipping import calls, description, payload
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.shipping.definitions import MAIN, UNNAMED, GlobalName, Kind, PreparedCall, ResolvedContext, pack
from zcluster.tasks.shipping.globals.changes import ChangeDetector, Snapshot, all_unchanged
from zcluster.tasks.shipping.globals.reach import is_harmless_import, is_reflective, names_in_strings, track_code
from zcluster.tasks.shipping.globals.references import References, Scattered, recording
from zcluster.tasks.shipping.globals.selection import Selection
from zcluster.tasks.shipping.globals.variables import LIGHT_BYTES_MAX, Variable, Variables
from zcluster.tasks.shipping.payload import Buffers
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.bytecode import CODES_MAX
from zcluster.tasks.shipping.pickling.modules import forget_old_modules, globals_of, is_importable
from zcluster.tasks.shipping.pickling.pickler import TaskPickler, dump_for_here
from zcluster.tasks.shipping.pickling.placeholders import FORK
from zcluster.tasks.shipping.pickling.plain import plain_pickle
from zcluster.tasks.shipping.pickling.rebuild import load_definition, own_scattered
from zcluster.tasks.shipping.pickling.value_types import is_frozen
from zcluster.tasks.shipping.setup import logs
from zcluster.tasks.shipping.setup.environment import Environment
from zcluster.tasks.shipping.setup.preparation import SetupDescriber

K = TypeVar("K")
V = TypeVar("V")
TARGETS_MAX: Final = 256
TARGETS_BYTES_MAX: Final = 64 << 20
"""Functions are remembered up to these bounds: each may hold much, as `lambda: use(image)` does."""
CONTEXTS_MAX: Final = 16
SLOW_S: Final = 0.001

_BY_VALUE: Final = rebuild.__name__.encode()
"""In every pickle that refers to a global or a handle, or has code in it."""


class Target:
    """A function that was submitted.

    Attributes:
        function: gives it, as long as somebody else keeps it: it may hold much.
        watch: None where it cannot be told by its parts whether it has changed.
        reads: globals that it was pickled with.
        harmless: it gives no way to anything but those.
        reflective: it may look globals up without naming them.
    """

    __slots__ = ("definition", "detector", "function", "handles", "harmless", "reads", "reflective")

    def __init__(self, function: Callable[[], Any], definition: Definition, detector: ChangeDetector | None) -> None:
        self.function = function
        self.definition = definition
        self.detector = detector
        self.reads: tuple[GlobalName, ...] = ()
        self.harmless = self.reflective = False
        self.handles: tuple[Scattered, ...] = ()


class _CachedCall(NamedTuple):
    """The answer to the next submit of a function, if nothing has changed."""

    function: Callable[..., Any]
    options: Options
    prepared: PreparedCall
    selection: Selection
    detector: ChangeDetector | None  # None: all that it consists of is in the selection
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
        self._overrides = {os.fsencode(name): os.fsencode(value) for name, value in (environment or {}).items()}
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
        self._setup = SetupDescriber(self._variables, self._seeds)
        self._setup_due = True
        self._seen_code: set[int] = set()  # of functions that were submitted since the set-up was read
        self._definition: Definition | None = None
        self._initializer_definitions: list[Definition] = []  # in every context: the initializer
        self._environment = Environment()
        self._changed_environment: Definition | None = None
        self._log_code: list[Definition] = []  # in every context
        self._log_code_of: Environment | None = None
        self._log_code_reads = False  # it refers to globals of the program
        self._first_log_number = 0
        self._opened: set[bytes] = set()  # functions that were given objects of the program
        self._whole: dict[bool, Selection] = {}  # by whether it is reflective
        self._closed: OrderedDict[tuple[GlobalName, ...], Selection] = OrderedDict()
        self._targets: OrderedDict[int, Target] = OrderedDict()
        self._cached: dict[int, _CachedCall] = {}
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
        from zcluster.tasks.shipping.globals.inherited import Inheritance

        with _lock:
            initializer = None if self._initializer is None else (self._initializer, self._initargs)
            inheritance = Inheritance(address, initializer)
            self._environment = Environment()
            self._variables.inherit(inheritance)
            with suppress(Exception):  # too big to look through: later changes of the globals that it reads are missed
                self._variables.wanted.update(self._variables.survey(self._initializer).reads)
                self._variables.survey(self._initargs, LIGHT_BYTES_MAX)
            self._setup.inherit(inheritance)
            inheritance.surveying = False

    # -- what callers use ---------------------------------------------------------------------------------------------
    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> PreparedCall:
        """What a call of `function` needs, as it is at this moment. Raises: Unpicklable."""
        known = self._cached.get(id(function))
        if known is not None and known.function is function and known.options is options:
            _, _, prepared, selection, detector, big = known
            if (
                selection.detector.unchanged()
                and self._environment.unchanged()
                and (detector is None or detector.unchanged())
                and (not big or self._big_unchanged(big))
            ):
                return prepared
        with _lock:
            return self._prepare(function, options)

    def prepare_call(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: Options = DEFAULT,
        files: ClientFiles | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """The same, and the arguments as bytes. Raises: Unpicklable."""
        return self.add_arguments(self.prepare(function, options), args, kwargs, files)

    def add_arguments(
        self, prepared: PreparedCall, args: tuple[Any, ...], kwargs: dict[str, Any], files: ClientFiles | None = None
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """Arguments for a function that is prepared; they may need more than it does. Raises: Unpicklable.

        files: where large ones go.
        """
        if not args and not kwargs:
            return prepared, payload.NO_ARGUMENTS, None
        args = payload.set_apart(args)
        value = (args, kwargs) if kwargs else args
        try:
            data, views = payload.dump_parts(value, self._variables.dump_by_value, True)
        except Exception as error:
            name = prepared.function.name.rpartition(":")[2]
            culprit = payload.culprit(args, kwargs, self._variables.dump_by_value)
            raise Unpicklable(f"{culprit} of {name}() cannot be pickled: {error}") from error
        if _BY_VALUE in data:
            with recording() as references:
                data, views = payload.dump_parts(value, self._variables.dump_by_value, True)
            prepared = self._widen(prepared, data, references)
        elif payload.BY_NAME in data or (self._variables.others and self._variables.names_something(data)):
            prepared = self._widen(prepared, data, References())
        if views is None:
            return prepared, data, None
        if files is None:
            return prepared, b"", [data, *map(bytes, views)]
        return prepared, *files.lend([data, *views])

    def scatter(self, value: Any, name: str = "") -> Any:
        """Data for many tasks, sent once to each home: see `Scattered`. Raises: Unpicklable."""
        with _lock:
            try:
                data = self._variables.dump_by_value(value, None, False)
            except Exception as error:
                raise Unpicklable(f"a {type(value).__name__} cannot be pickled: {error}") from error
        blob = pack(Kind.SCATTERED, UNNAMED, data)
        handle = Scattered(Definition(self._variables.key(), blob, name or type(value).__name__))
        own_scattered[handle.definition.key] = handle
        return handle

    def run_here(self, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int) -> Outcome:
        """Run a call in this process and thread, as a home would. Returns: (status, payload, segments)."""
        if isinstance(buffers, Lent):
            buffers = buffers.read()
        try:
            function = load_definition(prepared.function)
        except BaseException as error:
            return calls.failed_call(error)
        reload = partial(load_definition, prepared.function) if prepared.function.blob[0] == Kind.FRESH else None
        return calls.run_call(function, data, buffers, flags, dump_for_here, reload=reload)

    # -- looking at the program ---------------------------------------------------------------------------------------
    def _big_unchanged(self, big: list[Snapshot]) -> bool:
        began = time.perf_counter()
        unchanged = all_unchanged(big)
        if not self._warned and time.perf_counter() - began > SLOW_S:
            self._warned = True
            slowest = max(big, key=_size)
            name = self._variables.names.get(id(slowest.value))
            import logging

            logging.getLogger("zcluster").info(
                "Looking for changes in the global %s takes more than a millisecond at each submit. If it does not "
                "change any more, scatter() it and pass the handle to the tasks.",
                name.variable if name else f"a {type(slowest.value).__name__}",
            )
        return unchanged

    def _forget_modules(self, gone: set[str]) -> None:
        self._variables.forget_modules(gone)
        for key, target in list(self._targets.items()):
            if any(read.module in gone for read in target.reads):
                del self._targets[key]
        self._whole.clear()
        self._closed.clear()
        self._cached.clear()

    # -- functions that are submitted ---------------------------------------------------------------------------------
    def _prepare(self, function: Callable[..., Any], options: Options) -> PreparedCall:
        if forgotten := forget_old_modules():
            for program in _programs:
                program._forget_modules(forgotten)
        self._variables.scan()
        if self._variables.forget_scattered():
            self._whole.clear()
            self._cached.clear()
        if not self._environment.all_unchanged():
            self._environment = Environment()
            if self._definition is not None:
                data = plain_pickle(self._environment.describe(self._overrides))
                self._changed_environment = self._variables.define(Kind.ENVIRONMENT, UNNAMED, data)
        self._introduce()
        self._refresh_setup(function)
        if self._initializer is not None and not self._initializer_definitions:
            self._define_initializer()
        if self._log_code_of is not self._environment:
            self._define_log_code()
        target = self._find_target(function)
        selection, big = self._select(target)
        context = self._context(selection, options, target.handles)
        prepared = PreparedCall(target.definition, context)
        if target.detector is not None:
            self._cached[id(function)] = _CachedCall(
                function, options, prepared, selection, target.detector or None, big
            )
        self._targets[id(function)] = target
        self._targets.move_to_end(id(function))
        for key in _trim(self._targets, target.definition, lambda known: known.definition):
            self._cached.pop(key, None)
        return prepared

    def _refresh_setup(self, function: Callable[..., Any]) -> None:
        """Read modules and settings again if a pool was opened, the function is new, or a watched part has changed."""
        inner = getattr(function, "func", function) if type(function) is partial else function
        inner = inner.__func__ if type(inner) is types.MethodType else inner
        key = id(inner.__code__ if type(inner) is types.FunctionType else inner if _is_lasting(inner) else type(inner))
        setup = self._setup
        if self._shared or not (self._setup_due or key not in self._seen_code or not setup.unchanged()):
            return
        if self._setup_due or len(self._seen_code) > CODES_MAX:
            self._seen_code.clear()
        self._seen_code.add(key)
        self._setup_due = False
        setup.refresh()
        self._whole = {reflective: self._with_fresh_detector(whole) for reflective, whole in self._whole.items()}
        self._cached.clear()

    def _find_target(self, function: Callable[..., Any]) -> Target:
        known = self._targets.get(id(function))
        if known is not None and known.function() is not function:
            known = None
        if known is not None and known.detector is not None and known.detector.unchanged():
            return known
        lasting = _is_lasting(function)
        if lasting and (type(function) is types.BuiltinFunctionType or is_importable(function)):
            target = Target(
                _weak(function, self._targets),
                self._define_target(function, plain_pickle(function), known, True),
                ChangeDetector(),
            )
            target.harmless = is_harmless_import(function)
            return target
        file = io.BytesIO()
        pickler = TaskPickler(file, self._variables.names)
        pickler.inheritance = self._variables.inheritance
        try:
            with recording() as references:
                pickler.dump(function)
        except Exception as error:
            name = getattr(function, "__qualname__", repr(function))
            raise Unpicklable(f"the function {name} cannot be pickled: {error}") from error
        unknown = [module for module, _ in pickler.reads if module not in self._variables.modules]
        if unknown:
            self._variables.modules.update((module, {}) for module in unknown)
            self._variables.scan()
            return self._find_target(function)
        detector = ChangeDetector()
        held, harmless = track_code(detector, pickler)
        is_reference = bool(pickler.reads) and not pickler.functions
        definition = self._define_target(function, file.getvalue(), known, lasting and not is_reference)
        steady = lasting and all(map(is_frozen, held))
        target = Target(_weak(function, self._targets), definition, detector if steady else None)
        target.reflective = is_reflective(pickler)
        target.reads = (*pickler.reads, *(names_in_strings(pickler) if target.reflective else ()))
        target.handles = tuple(references.handles)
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
        kind = Kind.FUNCTION if _is_lasting(function) else Kind.FRESH
        blob = pack(kind, UNNAMED, data)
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
        closed = target.harmless and not self._initializer_definitions and target.definition.key not in self._opened
        closed = closed and not self._log_code_reads and all(variable.closed for variable in reached.values())
        if self._setup.reads:
            reached = self._variables.collect([*target.reads, *self._setup.reads], True)
        if not closed:
            return self._select_whole(reached, target.reflective)
        known = self._closed.get(target.reads)
        if known is None or known.variables != reached:
            known = self._closed[target.reads] = Selection(reached)
            if len(self._closed) > TARGETS_MAX:
                self._closed.popitem(last=False)
        return known, []

    def _select_whole(self, reached: dict[GlobalName, Variable], reflective: bool) -> tuple[Selection, list[Snapshot]]:
        known = self._variables
        reflective = reflective or self._setup.reflective or any(variable.reflective for variable in reached.values())
        known.wanted.update(dict.fromkeys(reached))
        everything = (
            [GlobalName(MAIN, name) for name in globals_of(MAIN).copy() if name[:2] != "__"] if reflective else []
        )
        if reflective or not known.stored.isdisjoint(reached):  # objects that tasks have left there may read anything
            reached = known.collect(known.wanted, True)
        variables = known.collect([*known.functions, *known.wanted, *everything], False, reflective)
        whole = self._whole.get(reflective)
        if whole is None or whole.variables != variables or not whole.detector.keys_unchanged():
            unchanged = whole is not None and whole.variables == variables
            self._whole[reflective] = self._with_fresh_detector(
                whole if whole and unchanged else Selection(variables, reflective)
            )
            self._cached.clear()  # they hold what was before
        read = [variables[name] for name in (variables if reflective else reached) if name in variables]
        return self._whole[reflective], [big for variable in read for big in variable.detector.big]

    def _with_fresh_detector(self, selection: Selection) -> Selection:
        """Return a selection like this one that also notices new globals, and changes of the set-up."""
        made = Selection(selection.variables, selection.reflective)
        made.contexts, made.common = selection.contexts, selection.common
        for module in self._variables.modules:
            made.detector.add_keys(globals_of(module))
        made.detector.add(self._setup.detector)
        return made

    def _context(self, selection: Selection, options: Options, handles: Iterable[Scattered]) -> ResolvedContext:
        """The context of a selection. Values that were scattered are in it for those who refer to them."""
        environment = [] if self._changed_environment is None else [self._changed_environment]
        common = [*environment, *self._setup.definitions, *self._log_code, *self._initializer_definitions]
        if [one.key for one in common] != [one.key for one in selection.common]:
            selection.contexts, selection.common = {}, common
        context = selection.contexts.get(options)
        if context is None:
            own = [v.definition for v in selection.variables.values() if v.definition is not None]
            sent = {h.definition.key: h.definition for v in selection.variables.values() for h in v.handles}
            if eager := selection.eager():
                own.append(self._variables.define(Kind.EAGER, UNNAMED, plain_pickle(eager)))
            context = selection.contexts[options] = self._make_context([*common, *own, *sent.values()], options)
        return self._add_handles(context, handles)

    def _make_context(self, needs: list[Definition], options: Options) -> ResolvedContext:
        assert self._definition is not None
        wire = Context(self._variables.key(), self._definition.key, tuple(need.key for need in needs), b"", options)
        return ResolvedContext(wire, (self._definition, *needs))

    def _add_handles(self, context: ResolvedContext, handles: Iterable[Scattered]) -> ResolvedContext:
        """The context lives as long as the handle, so that the data can go with it."""
        for handle in handles:
            if handle.definition.key not in context.wire.needs:
                found = handle.contexts.get(context.wire.key)
                if found is None:
                    if len(handle.contexts) >= CONTEXTS_MAX:
                        handle.contexts.clear()
                    found = self._make_context([*context.definitions[1:], handle.definition], context.wire.options)
                    handle.contexts[context.wire.key] = found
                context = found
        return context

    # -- what arguments need ------------------------------------------------------------------------------------------
    def _widen(self, prepared: PreparedCall, data: bytes, references: References) -> PreparedCall:
        """The context for arguments that need something of the program."""
        reads = references.reads
        context, handles = prepared.context, references.handles
        if reads or self._variables.names_something(data):
            whole = next((one for one in list(self._whole.values()) if context in one.contexts.values()), None)
            if reads or whole is None or whole.lacks(data):
                with _lock:
                    self._open(prepared.function)
                    self._variables.scan()
                    own = next((t for t in list(self._targets.values()) if t.definition is prepared.function), None)
                    handles = [*handles, *(own.handles if own else ())]
                    named = [name for name in self._variables.functions if name.variable.encode() in data]
                    reached = self._variables.collect([*reads, *named, *self._setup.reads], True)
                    reflective = (
                        references.reflective
                        or (own is not None and own.reflective)
                        or (whole is not None and whole.reflective)
                    )
                    self._variables.wanted.update(dict.fromkeys(own.reads if own else ()))
                    context = self._context(self._select_whole(reached, reflective)[0], context.wire.options, ())
        return PreparedCall(prepared.function, self._add_handles(context, handles))

    def _open(self, function: Definition) -> None:
        """It is called with objects of the program: from now on all of the program is looked at for it."""
        if function.key not in self._opened:
            if len(self._opened) > 2 * TARGETS_MAX:  # whoever is missing is opened again
                self._opened &= {target.definition.key for target in list(self._targets.values())}
            self._opened.add(function.key)
            self._cached.clear()

    # -- introducing the program --------------------------------------------------------------------------------------
    def definition(self) -> Definition:
        """Return what its homes are made from, for a pool that is being opened. The next submit reads the set-up."""
        with _lock:
            self._setup.pools += 1
            self._setup_due = True
            self._cached.clear()
            return self._introduce()

    def _introduce(self) -> Definition:
        if self._definition is None:
            self._definition = self._describe_program()
        return self._definition

    def _describe_program(self) -> Definition:
        environment = self._environment.describe(self._overrides)
        if self._shared:
            blob = plain_pickle(description.describe_shared(environment))
            return Definition(blake2b(blob, digest_size=16).digest(), blob, SHARED)
        keep = self is not Program._current
        program = description.describe(environment, self._tasks_max, fork_address=self._fork_address, keep=keep)
        return Definition(self._variables.key(), plain_pickle(program))

    def _define_log_code(self) -> None:
        with recording() as references:
            code = logs.dump_code(lambda one: self._variables.dump_by_value(one, None, False), self._first_log_number)
        self._variables.wanted.update(references.reads)
        self._log_code = [self._variables.define(Kind.LOG_CODE, UNNAMED, plain_pickle(code))] if code else []
        self._log_code_of, self._log_code_reads = self._environment, bool(references.reads)

    def _define_initializer(self) -> None:
        """As it is when the first task is submitted. Raises: Unpicklable."""
        if self._fork_address:
            self._initializer_definitions = [self._variables.define(Kind.INITIALIZER, UNNAMED, b"")]
            return
        try:
            with recording() as references:
                data = self._variables.dump_by_value((self._initializer, self._initargs), None, False)
        except Exception as error:
            raise Unpicklable(
                f"the initializer or its arguments cannot be pickled: {error}. "
                f"To let the workers inherit them, pass {FORK} to Executor"
            ) from error
        self._variables.wanted.update(references.reads)
        self._initializer_definitions = [self._variables.define(Kind.INITIALIZER, UNNAMED, data)]
        self._initializer_definitions += [handle.definition for handle in references.handles]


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


# Previous names.
Ready = PreparedCall
