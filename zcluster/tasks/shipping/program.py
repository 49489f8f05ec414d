"""The client's entry to this package: turn a submitted function into definitions and a context.

    rate = 2                               `Variable` --.
    def price(n): return n * rate          `Variable` --+--> Selection --> context --.
    pool.submit(price, 3)                  `Target`, the function that is called ----+--> PreparedCall

The path of a submit:

    prepare_call --> prepare --> nothing has changed: the cached `PreparedCall`, in a few microseconds
         |              |------> _prepare_bound: only the data of a `partial` or a bound method is new
         |              '------> _prepare: scan the globals, _find_target, Selector.select, _context
         '---------> add_arguments --> payload.dump_parts; then _widen, if the arguments refer to the program

A context holds one `Selection`: the globals that the call names, and as many more as its `Reach` requires. Not here:
making it (`selection`), pickling the globals (`globals.variables`), and describing modules and settings (`setup`).

Threads: any thread may submit. `_lock` guards the tables of all programs; the fast path reads `_cached` without it.
"""

from __future__ import annotations

import os
import pickle
import re
import sys
import threading
import types
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, TypeVar

import msgspec

from zcluster.base.text.notices import notify
from zcluster.client.channel import close_at_exit
from zcluster.client.shield import SignalArrived, lock_checks, reentered, run_deferred, run_users_code, shielded
from zcluster.errors import Conflict, Unpicklable
from zcluster.tasks.protocol import (
    DEFAULT,
    FORKED,
    OUTPUT_LINES,
    SHARED,
    Buffers,
    Context,
    Definition,
    Options,
)
from zcluster.tasks.shared_files import ClientFiles, Lent
from zcluster.tasks.shipping import calls, description, payload, waits
from zcluster.tasks.shipping.basic import (
    TARGETS_BYTES_MAX,
    TARGETS_MAX,
    BasicProgram,
    Compared,
    display_name,
    is_reusable,
    place_large,
)
from zcluster.tasks.shipping.bound import BOUND, bare_function, fingerprint, is_bound, key_of_bound
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.shipping.definitions import MAIN, UNNAMED, GlobalName, Kind, PreparedCall, ResolvedContext, pack
from zcluster.tasks.shipping.globals.changes import ChangeDetector, Snapshot, all_unchanged
from zcluster.tasks.shipping.globals.reach import (
    is_harmless_import,
    is_reflective,
    names_in_strings,
    track_code,
    track_names,
)
from zcluster.tasks.shipping.globals.references import References, Scattered, recording
from zcluster.tasks.shipping.globals.variables import LIGHT_BYTES_MAX, Variable, Variables
from zcluster.tasks.shipping.pickling import arrays, rebuild
from zcluster.tasks.shipping.pickling.bytecode import CODES_MAX
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.futures import Futures, current
from zcluster.tasks.shipping.pickling.modules import (
    current_script,
    forget_old_modules,
    globals_of,
    is_importable,
    is_script,
)
from zcluster.tasks.shipping.pickling.pickler import ARGUMENT, LOCAL_RESULT, Pickler
from zcluster.tasks.shipping.pickling.placeholders import FORK
from zcluster.tasks.shipping.pickling.plain import Keep, plain_pickle
from zcluster.tasks.shipping.pickling.rebuild import load_definition, own_scattered
from zcluster.tasks.shipping.pickling.value_types import is_frozen
from zcluster.tasks.shipping.selection import Reach, Scripts, Selection, Selector, mentions, within
from zcluster.tasks.shipping.setup import logs
from zcluster.tasks.shipping.setup.environment import Environment
from zcluster.tasks.shipping.setup.module_reach import EVERY
from zcluster.tasks.shipping.setup.preparation import SetupDescriber, key_of
from zcluster.tasks.shipping.setup.settings import Probe
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

V = TypeVar("V")
CONTEXTS_MAX: Final = 16
_SIMPLE_CODE_MAX: Final = 3
"""The length of `Target.code` if the bound data is built-in: the two names of `bound.fingerprint`, and `refer`."""

_BY_VALUE: Final = rebuild.make_function.__module__.encode()  # the module's name as pickles spell it
"""Occurs in every pickle that contains code, or refers to a global or to a scattered value."""
_NAMED: Final = pickle.STACK_GLOBAL + pickle.MEMOIZE
"""Occurs in every pickle that names a function or a class."""
_NAME: Final = re.compile(rb"\x8c.[\w.]+\x94(?:\x8c.[\w.]+\x94)?\x93", re.DOTALL)
"""Such a name, with its module unless the pickle has spelled that before."""
_MODULE: Final = b"subimport"
"""Occurs in every pickle that contains a module."""


class Target:
    """A function that was submitted.

    Attributes:
        function: a weak reference to it, because it may hold much data.
        detector: None if it holds mutable data, so that only pickling it again reveals a change.
        reads: the globals that its pickle refers to.
        code: see `Pickler.code`. Empty unless it has a detector.
        reach: how much of the program its own code can get at.
        handles: the scattered values that it refers to.
        names: for a `partial` or a bound method whose pickle only names its code: whether those names still hold.
    """

    __slots__ = ("code", "definition", "detector", "function", "handles", "names", "reach", "reads")

    def __init__(self, function: Callable[[], Any], definition: Definition, detector: ChangeDetector | None) -> None:
        self.function = function
        self.definition = definition
        self.detector = detector
        self.reads: tuple[GlobalName, ...] = ()
        self.code: list[Any] = []
        self.names: ChangeDetector | None = None
        self.reach = Reach.CODE
        self.handles: tuple[Scattered, ...] = ()


class _CachedCall(msgspec.Struct, frozen=True):
    """The answer to the next submit of a function, provided that nothing has changed."""

    function: Callable[..., Any]
    options: Options
    prepared: PreparedCall
    selection: Selection
    detector: ChangeDetector | None  # for the function, and for what it reaches in modules
    big: list[Snapshot]  # the big data that it reads
    named: object = None  # of a `partial` or a bound method: the `code` and the `reads` of its target
    fingerprint: bytes = b""  # see `bound.fingerprint`


class _CachedArguments(msgspec.Struct, frozen=True):
    """Arguments that name the same classes need no wider context, provided that nothing has changed."""

    detector: ChangeDetector
    code: frozenset[object]  # see `Compared`


def _holds_lock() -> bool:
    return bool(_lock._is_owned())  # type: ignore[attr-defined]


lock_checks.append(_holds_lock)


class Program(BasicProgram):
    """The running program, as its runners need to know it.

    A process has one (`current`), and another for each pool that needs runners of its own, such as one with an
    initializer.

    Args:
        initializer: called with `initargs` once in each runner, before its first task.
        tasks_max: a runner exits after this many tasks.
        environment: environment variables that replace the program's own in its runners.
        seeds: a seed that the top of the script gives to `numpy.random` also applies in the runners, as it does with
            `multiprocessing`.
    """

    _current: Program | None = None
    _variables_class = Variables
    needs_no_template = False
    tracks_changes = True
    """Workers ask its fork server for runners directly."""
    output_mode = OUTPUT_LINES
    """The `output` option for the jobs and replicas of a deployed program."""
    preparation: Callable[[], None] | None = None
    """Is pickled at the first use, and called first in each runner."""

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
        self._follows_setup = True
        self._reset()
        with _lock:  # another thread may be iterating over the set
            _programs.add(self)

    def _reset(self) -> None:
        """Start with empty caches. Also called after a fork, because the child is a separate program."""
        self._variables = self._variables_class()
        self._dump_by_value = self._variables.dump_by_value
        self._fork_address = ""
        self._setup = SetupDescriber(self._variables, self._seeds, self._forget_calls)
        self._setup_due = True
        self._open_pools: weakref.WeakSet[object] = weakref.WeakSet()
        self._seen_code: set[object] = set()  # of functions that were submitted since the set-up was read
        self._definition: Definition | None = None
        self._initializer_definitions: list[Definition] = []  # in every context
        self._environment = Environment()
        self._changed_environment: Definition | None = None
        self._log_code: list[Definition] = []  # in every context
        self._log_code_of: Environment | None = None
        self._log_code_reads = False  # the log code refers to globals of the program
        self._prepared_in: set[str] = set()  # the modules that the initializer and the log code read
        self._prepared_by: list[Any] = []  # the code of the initializer, whose objects any task may use
        self._first_log_number = 0
        self._given_objects: set[bytes] = set()  # keys of the functions that were called with objects of the program
        self._targets: OrderedDict[object, Target] = OrderedDict()
        self._cached: dict[object, _CachedCall] = {}  # like `_targets`: by `id`, or by `key_of_bound`
        self._cached_arguments: dict[object, _CachedArguments] = {}  # by the call and the names in their pickle
        self._selector = Selector(self._variables, self._setup, on_replaced=self._cached.clear)
        self._by_blob: OrderedDict[bytes, Definition] = OrderedDict()  # lets equal functions share a definition

    @shielded
    def discard(self) -> None:
        """Free the program's data after its last call. Reference cycles would keep it until a full collection."""
        with _lock:
            dropped = [vars(self).copy()]
            for part in (self._variables, self._setup, self._selector):
                dropped.append(vars(part).copy())
                vars(part).clear()
            self._initializer, self._initargs = None, ()
            self._reset()
        del dropped  # without the lock: a finalizer may wait for another pool, whose end needs it

    @classmethod
    @shielded
    def current(cls) -> Program:
        """Return the default program of this process."""
        if Program._current is None:
            with _creating_lock:
                if Program._current is None:
                    Program._current = Program()
        return Program._current

    @classmethod
    def shared(cls) -> Program:
        """Return a program for functions named on a command line. Commands with equal environments share runners."""
        program = cls()
        program._shared, program._follows_setup = True, False
        return program

    def before_fork(self, address: str) -> None:
        """Record the program's state just before the fork from which its runners will descend.

        Args:
            address: where the forked process accepts requests for runners.
        """
        self._fork_address = address
        self._first_log_number = logs.before_fork()
        from zcluster.tasks.shipping.globals.inherited import Inheritance

        with _lock:
            waits.reading.begin()
            initializer = None if self._initializer is None else (self._initializer, self._initargs)
            inheritance = Inheritance(address, initializer)
            self._environment = Environment()
            self._variables.inherit(inheritance)
            # If they are too big to survey, later changes of the globals that they read are missed.
            with suppress(Exception):
                self._variables.wanted.update(self._variables.survey(self._initializer).reads)
                self._variables.survey(self._initargs, LIGHT_BYTES_MAX)
            self._inherit_setup(inheritance)
            inheritance.surveying = False

    def _inherit_setup(self, inheritance: Inheritance) -> None:
        self._setup.inherit(inheritance)

    # -- preparing calls -----------------------------------------------------------------------------------------------
    def prepare(self, function: Callable[..., Any], options: Options = DEFAULT) -> PreparedCall:
        """Return the definitions that a call of `function` needs at this moment.

        Raises:
            Unpicklable: The function or the initializer cannot be pickled, or a global keeps changing.
        """
        has_data = type(function) is not types.FunctionType and is_bound(function)
        key = key_of_bound(function) if has_data else id(function)
        cached = self._cached.get(key)
        if (
            cached is not None
            and (cached.function is function or has_data)
            and cached.options is options
            and cached.selection.detector.unchanged()
            and self._environment.unchanged()
            and (cached.detector is None or cached.detector.unchanged())
            and (not cached.big or self._variables.big_unchanged(cached.big))
            and self._cached.get(key) is cached  # another thread may have read new settings meanwhile
        ):
            return self._prepare_locked(function, options, cached) if has_data else cached.prepared
        return self._prepare_locked(function, options)

    @shielded
    def _prepare_locked(
        self, function: Callable[..., Any], options: Options, alike: _CachedCall | None = None
    ) -> PreparedCall:
        """Take the slow path under the lock."""
        with self._locked():
            if alike is not None and (prepared := self._prepare_bound(function, alike)):
                return prepared
        return self._read(self._prepare, function, options)

    def _read(self, work: Callable[..., V], *args: Any) -> V:
        """Do work that reads modules, under the lock. After Ctrl-C, run the handler without it, and begin again."""
        while True:
            may_stop = not any(holds_lock() for holds_lock in lock_checks)
            with _lock:
                waits.reading.begin()
                self._variables.aliases.begin_submit()
                waits.reading.stoppable = threading.get_ident() if may_stop else 0
                try:
                    result = work(*args)
                    self._setup.raise_if_late()
                    return result
                except SignalArrived:
                    self._setup.note_interruption()
                finally:
                    waits.reading.stoppable = 0
            run_deferred()

    def _locked(self) -> threading.RLock:
        """Return the lock for a submit. Raise if this thread holds it already, as a finalizer may."""
        if _holds_lock():
            raise reentered("submitting a task")
        return _lock

    def _prepare_bound(self, function: Callable[..., Any], alike: _CachedCall) -> PreparedCall | None:
        """Give a callable with data the context of an earlier one. Return None if it may need another."""
        key = key_of_bound(function)
        big = self._setup.detector.big
        is_current = self._environment.details_unchanged() and (not big or all_unchanged(big))
        if not is_current or self._cached.get(key) is not alike:
            return None
        if alike.fingerprint and fingerprint(function) == alike.fingerprint:
            return alike.prepared
        del self._cached[key]
        if type(function) not in BOUND:
            return None  # a trial might call the pickling methods of its parts twice
        target = self._find_target(function)
        if target.names is None or (target.code, target.reads) != alike.named:
            return None
        prepared = PreparedCall(target.definition, alike.prepared.context)
        self._cache_bound(function, target, msgspec.structs.replace(alike, prepared=prepared))
        self._keep_target(id(function), target)
        return prepared

    def _cache_bound(self, function: Callable[..., Any], target: Target, call: _CachedCall) -> None:
        key = key_of_bound(function)
        has_little_code = len(target.code) <= _SIMPLE_CODE_MAX or type(function) not in BOUND
        is_simple = has_little_code and len(target.definition.blob) <= LIGHT_BYTES_MAX
        data = fingerprint(function) if is_simple else b""
        self._cached[key] = msgspec.structs.replace(call, named=(target.code, target.reads), fingerprint=data)
        target.code, target.names = [], None
        self._keep_target(key, target)

    def _keep_target(self, key: object, target: Target) -> None:
        self._targets[key] = target
        self._targets.move_to_end(key)
        for evicted in _trim(self._targets, target.definition, lambda entry: entry.definition):
            self._cached.pop(evicted, None)

    def prepare_call(
        self,
        function: Callable[..., Any],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        options: Options = DEFAULT,
        files: ClientFiles | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """Do `prepare` and then `add_arguments`.

        Raises:
            Unpicklable: The function, an argument or the initializer cannot be pickled.
        """
        return self.add_arguments(self.prepare(function, options), args, kwargs, files)

    @shielded
    def add_arguments(
        self,
        prepared: PreparedCall,
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
        files: ClientFiles | None = None,
        futures: Futures | None = None,
        compared: Compared | None = None,
    ) -> tuple[PreparedCall, bytes, Buffers]:
        """Pickle the arguments for a prepared function.

        Args:
            files: where to put large arguments.
            futures: receives the futures among the arguments. If there are any, the call needs `join_results`.
            compared: the same object for all chunks of a map.

        Returns:
            The call, with a wider context if the arguments need one, then the data and the buffers of the arguments.

        Raises:
            Unpicklable: an argument cannot be pickled.
        """
        if not args and not kwargs:
            return prepared, payload.NO_ARGUMENTS, None
        args = payload.set_apart(args)
        references = None
        outer, current.futures = current.futures, futures  # `collecting`, inlined
        try:
            data, views = run_users_code(self._dump_arguments, prepared, args, kwargs)
            has_names = not payload.names_nothing(data)
            if has_names and (data.find(_BY_VALUE) >= 0 or data.find(_MODULE) >= 0):  # faster than `in`
                with recording() as references:
                    data, views = run_users_code(self._dump_arguments, prepared, args, kwargs)
        finally:
            current.futures = outer
        if futures or (has_names and data.find(_NAMED) >= 0) or payload.mentions_script(data):
            if references is None and not futures:
                prepared = self._widen_quickly(prepared, data, compared or Compared())
            else:
                prepared = self._widen(
                    prepared, data, references or References(), bool(futures), compared or Compared()
                )
        return (prepared, data, None) if views is None else place_large(prepared, data, views, files, futures)

    @shielded
    def scatter(self, value: Any, name: str = "") -> Any:
        """Return a `Scattered` handle for a value that is sent only once to each runner.

        Raises:
            Unpicklable: The value cannot be pickled.
        """
        with _lock:
            try:
                with recording() as references:
                    data = self._variables.dump_by_value(value, None, False)
            except Exception as error:
                raise Unpicklable(f"a {type(value).__name__} cannot be pickled: {error}") from error
            if self._variables.older and references.reads:  # later globals are sent only on demand
                self._variables.wanted.update(references.reads)
                self._cached.clear()
        blob = pack(Kind.SCATTERED, UNNAMED, data)
        handle = Scattered(Definition(self._variables.key(), blob, name or type(value).__name__))
        handle.code = references.code
        own_scattered[handle.definition.key] = handle
        return handle

    def run_here(self, prepared: PreparedCall, data: bytes, buffers: Buffers, flags: int) -> Outcome:
        """Load a call's function as `Namespace.run` does in a runner, and execute the call in this thread."""
        if isinstance(buffers, Lent):
            buffers = buffers.read()
        try:
            function = load_definition(prepared.function)
        except BaseException as error:
            return calls.failed_call(error)
        reload = partial(load_definition, prepared.function) if prepared.function.blob[0] == Kind.FRESH else None
        options = prepared.context.wire.options
        return calls.run_call(function, data, buffers, flags, _dump_local_result, reload=reload, options=options)

    # -- checking for changes ------------------------------------------------------------------------------------------
    def _forget_calls(self) -> None:
        """Prepare each call again, because the set-up has changed."""
        self._variables.scan()
        self._selector.follow_setup()
        self._cached_arguments.clear()
        self._cached.clear()

    def _forget_modules(self, gone: set[str]) -> None:
        self._variables.forget_modules(gone)
        for key, target in list(self._targets.items()):
            if any(read.module in gone for read in target.reads):
                del self._targets[key]
        self._setup.forget(gone)
        self._setup_due = True
        self._selector.forget_all()
        self._cached.clear()

    # -- the slow path: something is new or has changed ----------------------------------------------------------------
    def _prepare(self, function: Callable[..., Any], options: Options) -> PreparedCall:
        """Update the environment, the set-up and the globals for a call, and cache it for `prepare` if possible."""
        if forgotten := forget_old_modules({current_script()}.union(*(one._prepared_in for one in _programs))):
            for program in _programs:
                program._forget_modules(forgotten)
        self._variables.scan()
        if self._variables.forget_scattered():
            self._selector.forget_shared()
            self._cached.clear()
        if not self._environment.all_unchanged():
            self._environment = Environment()
            self._cached.clear()
            if self._definition is not None:
                data = plain_pickle(self._environment.describe(self._overrides))
                self._changed_environment = self._variables.define(Kind.ENVIRONMENT, UNNAMED, data)
        self._own_definition()
        self._refresh_setup(function)
        if self._initializer is not None and not self._initializer_definitions:
            self._define_initializer()
        if self._log_code_of is not self._environment:
            self._define_log_code()
        target = self._find_target(function)
        definitions = self._setup.definitions
        if self._follows_setup:
            self._setup.note_submitted([*target.code, *target.reads], function)
        for is_first in (True, False):  # again if the further globals of the selection share objects with modules
            detector = ChangeDetector()
            detector.add(self._follow([*target.code, *self._prepared_by], target.reads, target.reach, target.handles))
            if definitions is not self._setup.definitions:  # which decides what can be pickled by name
                target = self._find_target(function)
            selection, big = self._selector.select(target.reads, self._reach(target), self._scripts(target.reads))
            if not is_first or not self._follows_setup or not self._setup.follow_aliases():
                break
        context = self._context(selection, options, target.handles)
        prepared = PreparedCall(target.definition, context)
        if target.detector is not None:
            detector.add(target.detector)
            big += detector.big
            self._cached[id(function)] = _CachedCall(function, options, prepared, selection, detector or None, big)
        elif target.names is not None:
            detector.add(target.names)
            call = _CachedCall(bare_function(function), options, prepared, selection, detector, big + detector.big)
            self._cache_bound(function, target, call)
        if target.detector is None or self._variables.name_of(function) is not None:
            target.code, target.detector = [], None  # they would keep a deleted function's data alive
        self._keep_target(id(function), target)
        return prepared

    def _refresh_setup(self, function: Callable[..., Any]) -> None:
        """Read modules and settings again if a pool was opened, the function is new, or a checked part has changed."""
        inner = bare_function(function)
        key = inner.__code__ if type(inner) is types.FunctionType else id(inner if is_reusable(inner) else type(inner))
        setup = self._setup
        if self._follows_setup:
            setup.take_new_items()
        is_known = not self._setup_due and not setup.is_interrupted and key in self._seen_code
        if not self._follows_setup or (is_known and setup.detector.all_unchanged()):
            return
        if self._setup_due or len(self._seen_code) > CODES_MAX:
            self._seen_code.clear()
            setup.forget()
        self._setup_due = False
        setup.refresh()
        self._seen_code.add(key)

    def _follow(
        self,
        code: list[Any],
        reads: Iterable[GlobalName],
        reach: Reach,
        handles: Iterable[Scattered],
        with_settings: bool = True,
    ) -> ChangeDetector:
        """Bring up to date what a pickle reaches in the own modules, and return a detector for its next change."""
        if not self._follows_setup:
            return ChangeDetector()
        reads = tuple(reads)
        while True:
            read_by_setup = self._setup.reads
            variables = self._variables.collect([*reads, *read_by_setup], True)
            if reach is Reach.ALL or any(variable.reflective for variable in variables.values()):
                variables = self._selector.select(reads, Reach.ALL, self._scripts(reads))[0].variables
            holders: list[Scattered | Variable] = [
                *handles,
                *variables.values(),
                *(one for held in variables.values() for one in held.handles),
            ]
            detector = self._setup.follow([*code, *(one for holder in holders for one in holder.code)], with_settings)
            if set(read_by_setup).issuperset(self._setup.reads) and self._variables.aliases.outdated.isdisjoint(
                variables
            ):
                return detector

    def _find_target(self, function: Callable[..., Any]) -> Target:
        """Return the cached target if the function is unchanged, or else pickle it.

        Raises:
            Unpicklable: The function, or something that it holds, cannot be pickled.
        """
        cached = self._targets.get(id(function))
        if cached is not None and cached.function() is not function:
            cached = None
        if cached is not None and cached.detector is not None and cached.detector.unchanged():
            return cached
        reusable = is_reusable(function)
        if reusable and (type(function) is types.BuiltinFunctionType or is_importable(function)):
            detector = ChangeDetector()
            if type(function) is types.FunctionType or (isinstance(function, type) and is_defined_by_program(function)):
                detector.add_importable(function)
            definition = self._define_target(function, plain_pickle(function), cached, True)
            target = Target(_weak_reference(function, self._targets), definition, detector)
            target.code = [function]
            target.reach = Reach.NAMES if is_harmless_import(function) else Reach.CODE
            return target
        pickler = Pickler(ARGUMENT, self._variables.names, inheritance=self._variables.inheritance)
        try:
            with recording() as references:
                data = pickler.dumps(function)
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
        has_data = is_bound(function) and is_reusable(bare_function(function))
        only_names = has_data and not (pickler.functions or pickler.classes or references.handles)
        if reusable or only_names:
            track_names(detector, pickler)
        is_reference = bool(pickler.reads) and not pickler.functions
        definition = self._define_target(function, data, cached, reusable and not is_reference)
        steady = reusable and all(map(is_frozen, held))
        target = Target(_weak_reference(function, self._targets), definition, detector if steady else None)
        target.reads, target.handles = tuple(pickler.reads), tuple(references.handles)
        target.code, target.names = pickler.code, detector if only_names else None
        if is_reflective(pickler):
            target.reach = Reach.ALL
            target.reads += tuple(names_in_strings(pickler))
        elif steady and harmless and (pickler.reads or pickler.functions or is_harmless_import(function)):
            target.reach = Reach.NAMES
        return target

    def _define_target(
        self, function: Callable[..., Any], data: bytes, known: Target | None, unique: bool
    ) -> Definition:
        """Return a definition for a pickled function, reusing an earlier one that has the same bytes.

        Args:
            unique: reuse only this function's own. Another with the same bytes may still differ, because it has its own
                state in the runner or was imported again.
        """
        kind = Kind.FUNCTION if is_reusable(function) else Kind.FRESH
        blob = pack(kind, UNNAMED, data)
        if known is not None and known.definition.blob == blob:
            return known.definition
        if not unique and blob in self._by_blob:
            self._by_blob.move_to_end(blob)
            return self._by_blob[blob]
        definition = Definition(self._variables.key(), blob, display_name(function))
        if not unique:
            self._by_blob[blob] = definition
            _trim(self._by_blob, definition, lambda known: known)
        return definition

    def _reach(self, target: Target) -> Reach:
        """Return the reach of a call, which other code of the program in the same runner may widen."""
        meets_other_code = (
            self._initializer_definitions or self._log_code_reads or target.definition.key in self._given_objects
        )
        return max(target.reach, Reach.CODE) if meets_other_code else target.reach

    def _scripts(self, reads: Iterable[GlobalName]) -> Scripts:
        """Return the scripts of a call that reads these globals."""
        scripts = [read.module for read in reads if is_script(read.module)] or [current_script()]
        return tuple(dict.fromkeys([*scripts, *filter(is_script, self._prepared_in)]))

    def _context(self, selection: Selection, options: Options, handles: Iterable[Scattered]) -> ResolvedContext:
        """Return the context for a selection, with the scattered values that its variables or `handles` refer to."""
        common = self._common()
        if [one.key for one in common] != [one.key for one in selection.common]:
            selection.contexts, selection.common = {}, common
        context = selection.contexts.get(options)
        if context is None:
            if len(selection.contexts) >= TARGETS_MAX:  # each task may have its own priority
                selection.contexts.clear()
            own = [v.definition for v in selection.variables.values() if v.definition is not None]
            sent = {h.definition.key: h.definition for v in selection.variables.values() for h in v.handles}
            if selection.scripts[0] != MAIN:
                own.append(self._variables.define(Kind.SCRIPT, GlobalName(selection.scripts[0], ""), b""))
            if eager := selection.eager():
                own.append(self._variables.define(Kind.EAGER, UNNAMED, plain_pickle(eager)))
            context = selection.contexts[options] = self._make_context([*common, *own, *sent.values()], options)
        return self._add_handles(context, handles)

    def _common(self) -> list[Definition]:
        """Return the definitions that every context has."""
        environment = [] if self._changed_environment is None else [self._changed_environment]
        return [*environment, *self._setup.definitions, *self._log_code, *self._initializer_definitions]

    def _make_context(self, needs: list[Definition], options: Options) -> ResolvedContext:
        program = self._own_definition()
        wire = Context(self._variables.key(), program.key, tuple(need.key for need in needs), b"", options)
        return ResolvedContext(wire, (program, *needs))

    def _add_handles(self, context: ResolvedContext, handles: Iterable[Scattered]) -> ResolvedContext:
        """Return the context with the scattered values added. Each handle owns its contexts, so they go with it."""
        for handle in handles:
            if handle.definition.key not in context.wire.needs:
                extended = handle.contexts.get(context.wire.key)
                if extended is None:
                    if len(handle.contexts) >= CONTEXTS_MAX:
                        handle.contexts.clear()
                    extended = self._make_context([*context.definitions[1:], handle.definition], context.wire.options)
                    handle.contexts[context.wire.key] = extended
                context = extended
        return context

    # -- arguments that refer to the program ---------------------------------------------------------------------------
    def _widen_quickly(self, prepared: PreparedCall, data: bytes, compared: Compared) -> PreparedCall:
        """Do `_widen` for a standard pickle, unless earlier arguments of the same classes reach nothing new."""
        names = _NAME.findall(data) if len(data) <= LIGHT_BYTES_MAX else []
        if not names or len(names) != data.count(_NAMED):
            return self._widen(prepared, data, References(), False, compared)
        if compared.context is not None:  # a later chunk of a map
            if names == compared.names:
                return PreparedCall(prepared.function, compared.context)
            return self._widen(prepared, data, References(), False, compared)
        compared.names = names
        key = (prepared.function.key, prepared.context.wire.key, *names)
        cached = self._cached_arguments.get(key)
        if cached is not None and cached.detector.all_unchanged() and self._cached_arguments.get(key) is cached:
            compared.context, compared.code = prepared.context, cached.code
            return prepared
        return self._read(self._widen_and_cache, prepared, data, compared, key)

    def _widen_and_cache(self, prepared: PreparedCall, data: bytes, compared: Compared, key: object) -> PreparedCall:
        compared.with_settings = self._follows_setup and not self._compares_settings(prepared)
        widened = self._widen_locked(prepared, data, References(), False, compared)
        if widened.context is prepared.context:
            detector = ChangeDetector()
            if compared.detector is not None:
                detector.add(compared.detector)
            if compared.with_settings and self._setup.names_library(data):
                detector.add_part(Probe.unchanged, self._setup.probe, True)
            if len(self._cached_arguments) >= TARGETS_MAX:
                self._cached_arguments.clear()
            self._cached_arguments[key] = _CachedArguments(detector, compared.code)
        return widened

    def _compares_settings(self, prepared: PreparedCall) -> bool:
        """Return whether `prepare` compares all settings for this call, so that its arguments need not."""
        detectors = [cached.detector for cached in list(self._cached.values()) if cached.prepared is prepared]
        return any(detector and detector.has_part_of(self._setup.probe) for detector in detectors)

    @shielded
    def _widen(
        self, prepared: PreparedCall, data: bytes, references: References, has_inputs: bool, compared: Compared
    ) -> PreparedCall:
        """Return the call with a context that also has what its pickled arguments refer to.

        Args:
            has_inputs: the arguments will include results of tasks, which may refer to all that those could reach.
        """
        return self._read(self._widen_locked, prepared, data, references, has_inputs, compared)

    def _widen_locked(
        self, prepared: PreparedCall, data: bytes, references: References, has_inputs: bool, compared: Compared
    ) -> PreparedCall:
        context = compared.context or prepared.context
        names_code = has_inputs or self._variables.may_name_own_code(data)
        is_covered = not references.reads and (not names_code or self._selector.covers(context, data, has_inputs))
        if not is_covered:
            self._variables.scan()
        if self._follows_setup and self._follow_arguments(data, references, has_inputs, compared):
            is_covered &= all(one.key in context.wire.needs for one in self._setup.definitions)
        if not is_covered:
            context = self._select_again(prepared, data, references, has_inputs)
        compared.context = context
        return PreparedCall(prepared.function, self._add_handles(context, references.handles))

    def _follow_arguments(self, data: bytes, references: References, has_inputs: bool, compared: Compared) -> bool:
        """Bring up to date what the arguments reach in modules. Return False if an earlier chunk has done that."""
        code = [*references.code, *self._setup.names_in(data)]
        code += [GlobalName(one.__name__, EVERY) for one in references.code if type(one) is types.ModuleType]
        reads = list(references.reads) or within((MAIN,), self._named_in(data))
        keys = {*reads, *map(key_of, code), *map(id, references.handles)}
        if compared.context is not None and keys <= compared.code:
            return False
        if self._setup.is_interrupted or (compared.context is None and not self._setup.probe.unchanged()):
            self._setup.refresh()
        self._setup.note_submitted([*code, *reads])
        if has_inputs:
            self._setup.follow_all()
        if keys:
            compared.detector = self._follow(code, reads, Reach.CODE, references.handles, compared.with_settings)
        compared.code |= keys
        return True

    def _named_in(self, data: bytes) -> list[GlobalName]:
        """Return the functions and classes of scripts that a pickle may name."""
        if not self._variables.may_name_own_code(data):
            return []
        return [name for name in self._variables.functions if mentions(data, name.variable.encode())]

    def _select_again(
        self, prepared: PreparedCall, data: bytes, references: References, has_inputs: bool
    ) -> ResolvedContext:
        """Return a context for the function and its arguments together."""
        self._mark_given_objects(prepared.function)
        if has_inputs:
            self._selector.want_named()
        reach = Reach.ALL if references.reflective else max(Reach.CODE, self._selector.reach_of(prepared.context))
        handles: tuple[Scattered, ...] = ()
        target = next((one for one in list(self._targets.values()) if one.definition is prepared.function), None)
        if target is not None:
            reach, handles = max(reach, target.reach), target.handles
            self._variables.wanted.update(dict.fromkeys(target.reads))  # `prepare` has compared them
        named = self._named_in(data)
        scripts = self._scripts([*(target.reads if target else ()), *references.reads])
        if has_inputs or target is None:
            scripts = tuple(dict.fromkeys([*scripts, *filter(is_script, self._variables.modules)]))
        selection, _ = self._selector.select((*references.reads, *within(scripts, named)), reach, scripts)
        return self._context(selection, prepared.context.wire.options, handles)

    def _mark_given_objects(self, function: Definition) -> None:
        """Note that a function is called with objects of the program, through which it may reach any global."""
        if function.key not in self._given_objects:
            # A function that is dropped here is marked again at its next such call.
            if len(self._given_objects) > 2 * TARGETS_MAX:
                self._given_objects &= {target.definition.key for target in list(self._targets.values())}
            self._given_objects.add(function.key)
            self._cached.clear()

    # -- definitions that every context has ----------------------------------------------------------------------------
    @shielded
    def definition(self) -> Definition:
        """Return the definition from which runners are started, for a pool that is being opened.

        The next submit reads the set-up again.
        """
        with _lock:
            self._setup.pools += 1
            self.read_again()
            return self._own_definition()

    @shielded
    def open_pool(self, pool: object) -> None:
        """Note that a pool has connected. If no other is open, its runners start from the program's present data."""
        with _lock:
            if not self._open_pools:
                self._setup.restart()
            self._open_pools.add(pool)
            self.read_again()

    def has_open_pools(self) -> bool:
        return bool(self._open_pools)

    @shielded
    def close_pool(self, pool: object) -> None:
        """Note that a pool takes no more tasks. Raise `Conflict` for a change that its submits may have missed.

        If another exception is under way, such as Ctrl-C, that one goes on, and the conflict is a notice.
        """
        self._open_pools.discard(pool)
        self._finish_comparing(may_raise=sys.exception() is None)

    def _finish_comparing(self, may_raise: bool) -> None:
        if self._follows_setup and not _holds_lock():  # as a finalizer may
            try:
                with _lock:
                    self._setup.finish_comparing()
                    self._setup.raise_if_late()
            except Conflict as error:
                if may_raise:
                    raise
                notify(str(error))

    def read_again(self) -> None:
        """Let the next submit read the whole set-up, as the first of a new client must."""
        self._setup_due = True
        self._cached.clear()

    def _own_definition(self) -> Definition:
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
        blob = plain_pickle(program)
        if self.preparation is not None:
            blob = self._with_preparation(blob, self.preparation)
        name = FORKED + self._fork_address[1:] if self.needs_no_template else ""
        return Definition(self._variables.key(), blob, name)

    def _with_preparation(self, blob: bytes, preparation: Callable[[], None]) -> bytes:
        return description.with_preparation(blob, preparation)

    def _define_log_code(self) -> None:
        """Pickle the filters, formatters and hooks of `logging` as a definition that every context includes."""
        with recording() as references:
            code = logs.dump_code(lambda one: self._variables.dump_by_value(one, None, False), self._first_log_number)
        self._variables.wanted.update(references.reads)
        self._prepared_in.update(read.module for read in references.reads)
        self._log_code = [self._variables.define(Kind.LOG_CODE, UNNAMED, plain_pickle(code))] if code else []
        self._log_code_of, self._log_code_reads = self._environment, bool(references.reads)

    def _define_initializer(self) -> None:
        """Pickle the initializer as it is at the first submit.

        Raises:
            Unpicklable: The initializer or its arguments cannot be pickled.
        """
        if self._fork_address:
            self._initializer_definitions = [self._variables.define(Kind.INITIALIZER, UNNAMED, b"")]
            return
        try:
            with recording() as references, arrays.reducing_with(arrays.reduce_initializer_argument):
                data = self._variables.dump_by_value((self._initializer, self._initargs), None, False)
        except Exception as error:
            raise Unpicklable(
                f"the initializer or its arguments cannot be pickled: {error}. "
                f"To let the workers inherit them, pass {FORK}"
            ) from error
        self._variables.wanted.update(references.reads)
        self._prepared_in.update(read.module for read in references.reads)
        read = self._variables.collect(references.reads, True).values()
        self._prepared_by = [*references.code, *(one for variable in read for one in variable.code)]
        script = self._scripts(references.reads)[0]
        for name, value in globals_of(script).copy().items():  # a runner binds these before the initializer runs
            if name[:2] != "__" and self._variables.exports.name_of(value) is not None:
                self._variables.wanted[GlobalName(script, name)] = None
        self._initializer_definitions = [self._variables.define(Kind.INITIALIZER, UNNAMED, data)]
        self._initializer_definitions += [handle.definition for handle in references.handles]


_programs: weakref.WeakSet[Program] = weakref.WeakSet()
_creating_lock = threading.Lock()
_lock = threading.RLock()


def _after_fork() -> None:
    """Make a forked child a separate program: its globals and its parent's must not meet in one runner."""
    global _creating_lock, _lock
    _creating_lock, _lock = threading.Lock(), threading.RLock()
    for program in _programs:
        program._reset()


liveness.after_fork(_after_fork)


@close_at_exit
def _compare_at_exit() -> None:
    for program in list(_programs):
        program._finish_comparing(may_raise=False)


def _dump_local_result(value: Any, keep: Keep | None, lenient: bool) -> bytes:
    return Pickler(LOCAL_RESULT, keep=keep, lenient=lenient).dumps(value)


def _weak_reference(value: Any, table: dict[object, Target]) -> Callable[[], Any]:
    """Return a weak reference that removes the value's entry from `table`, or a strong one if the type has none."""
    key = id(value)
    try:
        return weakref.ref(value, lambda _: table.pop(key, None))
    except TypeError:
        return lambda: value


def _trim[K, V](recent: OrderedDict[K, V], newest: Definition, definition_of: Callable[[V], Definition]) -> list[K]:
    """Evict the least recently used functions until the cache is within its bounds. Return their keys."""
    evicted: list[K] = []
    if len(newest.blob) <= LIGHT_BYTES_MAX:
        return [recent.popitem(last=False)[0] for _ in range(len(recent) - TARGETS_MAX)]
    total = sum(len(definition_of(entry).blob) for entry in list(recent.values()))
    while len(recent) > 1 and (len(recent) > TARGETS_MAX or total > TARGETS_BYTES_MAX):
        key, entry = recent.popitem(last=False)
        total -= len(definition_of(entry).blob)
        evicted.append(key)
    return evicted
