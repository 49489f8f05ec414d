"""The runner's entry to this package: recreate the program in this process, and run its calls.

`Namespace.run` takes three steps for a call, and skips the first two if the call before it was alike:

    1. Enter the call's context: the environment, then the set-up, then the globals that differ (`globals.binding`),
       and, in the first context only, the initializer.
    2. Unpickle the function, which binds the globals that it reads.
    3. Call it (`calls.run_call`).

Invariant: a context names only definitions that were learned before it.
Threads: tasks run one at a time, on one thread.
"""

from __future__ import annotations

import importlib.util
import linecache
import multiprocessing.process
import multiprocessing.spawn
import os
import pickle
import sys
import traceback
import types
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from importlib.machinery import ModuleSpec
from typing import TYPE_CHECKING, Any, Final

import zcluster
from zcluster.base import tracing
from zcluster.host.platform.clock import monotonic
from zcluster.host.release import keeping
from zcluster.host.release.starting import installation_of
from zcluster.tasks.cuts import Cursor
from zcluster.tasks.forks import exit_fork
from zcluster.tasks.protocol import DEFAULT, POOLED, TRACED, UNCOUNTED, UNPREPARED, Buffers, Context, Definition
from zcluster.tasks.shared_files import RunnerFiles
from zcluster.tasks.shipping import calls, description, payload
from zcluster.tasks.shipping.calls import Outcome
from zcluster.tasks.shipping.definitions import (
    GLOBAL_KINDS,
    MAIN,
    ON_DISK_BYTES_MIN,
    GlobalName,
    Kind,
    UnpackedDefinition,
)
from zcluster.tasks.shipping.globals.binding import Binder
from zcluster.tasks.shipping.pickling import classes, links, markers, rebuild
from zcluster.tasks.shipping.pickling.modules import (
    enter_script,
    forget_old_scripts,
    forget_received,
    globals_of,
    new_module,
)
from zcluster.tasks.shipping.pickling.pickler import RESULT, Pickler
from zcluster.tasks.shipping.pickling.plain import Evaluated, Keep, plain_pickle
from zcluster.tasks.shipping.setup import environment, logs, own_modules, settings
from zcluster.tasks.shipping.setup.applying import SetupApplier, is_kept
from zcluster.tasks.shipping.setup.environment import EnvironmentDescription
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

CHECK_MODULES_S: Final = 1.0
_PROGRAM: Final = b"\x80"
"""The first byte of the program's own definition, which is a pickle. Other definitions begin with their kind."""
_get_preparation_data: Final = multiprocessing.spawn.get_preparation_data


class Namespace:
    """One program, as one of its runners knows it.

    Args:
        program: the blob of the program's definition.

    Attributes:
        finished: the runner must exit, because it has run its maximum number of tasks or its initializer has failed.
        on_prepare, on_ready: called before and after building or importing what a function needs.
        chunk_failures: the failed calls of the last chunk; the caller of `run` reports and removes them.
    """

    def __init__(self, program: bytes) -> None:
        self.finished = False
        self.on_prepare: Callable[[], None] = lambda: None
        self.on_ready: Callable[[], None] = lambda: None
        self.chunk_failures: list[bytes] = []
        self._program = description.read(program)
        self._definitions: dict[bytes, UnpackedDefinition] = {}
        self._contexts: dict[bytes, Context] = {}
        self._functions: dict[bytes, Callable[..., Any]] = {}  # unpickled in the current context
        self._context_key = b""
        self._options = DEFAULT  # of that context
        self._environment: EnvironmentDescription | None = None
        self._environment_key = b""  # empty for the environment in the program's own definition
        self._setup_parts: list[UnpackedDefinition] = []
        self._script: list[UnpackedDefinition] = []  # empty for MAIN
        self._initialized = False
        self._has_entered_earlier = False
        self._initializer_failure = b""
        self._tasks_left = self._program.tasks_max
        self._inheritance = _inherit(self._program.startup.fork_address)
        self._binder = Binder(self._definitions, self._inheritance, self._settle_setup, is_kept)
        self._enter_program()
        self._setup = self._new_setup()
        self._files = own_modules.ImportedFiles()
        self._files_checked = monotonic()
        self._checks_files = not self._program.sends_code

    def _enter_program(self) -> None:
        """Make this process stand in for the program: install the binder, `__main__` and the environment.

        A fork of the program keeps its `__main__`, and a fork of an `unchanging` program also its environment.
        """
        rebuild.receiver = self._binder
        prepare_child = self._prepare_child
        if self._program.startup.fork_address:
            prepare_child = multiprocessing.spawn.get_preparation_data
        multiprocessing.spawn.get_preparation_data = partial(_with_release, prepare_child)
        if self._program.startup.fork_address and self._inheritance is None:  # see `unchanging`
            settings.reseed()
            return
        if self._inheritance is None:
            self._make_main()
            settings.reseed()
        self._enter_environment(None)
        if self._program.authkey:
            multiprocessing.process.current_process().authkey = self._program.authkey

    def _new_setup(self) -> SetupApplier:
        return SetupApplier(self._binder.is_binding, self._inheritance)

    def _make_main(self) -> None:
        main = new_module("__main__")
        vars(main).update(self._program.main_attributes)
        main.__spec__ = ModuleSpec(self._program.main_spec, None) if self._program.main_spec else None
        main.__getattr__ = self._binder.find_in_main  # type: ignore[method-assign]
        enter_script(MAIN, main)

    def _enter_script(self, chosen: list[UnpackedDefinition]) -> None:
        """Make the script of a context `__main__`, and drop those that the program has left behind."""
        if chosen or self._script:
            module = chosen[0].name.module if chosen else MAIN
            main = enter_script(module)
            if main is not None:
                vars(main).setdefault("__getattr__", self._binder.find_in_main)
            self._binder.forget_modules(forget_old_scripts({module, *(name.module for name in self._binder.current)}))
        self._script = chosen

    # -- the definition cache -----------------------------------------------------------------------------------------
    def learn(self, definition: Definition) -> None:
        """Cache a definition, except the program's own. The next call then checks for edited modules at once."""
        if definition.blob[:1] != _PROGRAM:
            unpacked = self._definitions[definition.key] = UnpackedDefinition(definition)
            if unpacked.kind in GLOBAL_KINDS and len(definition.blob) >= ON_DISK_BYTES_MIN:
                unpacked.move_to_disk()
            self._files_checked = 0.0

    def add_context(self, context: Context) -> None:
        self._contexts[context.key] = context

    def forget(self, key: bytes) -> None:
        """Drop a definition or a context. No task will name it unless it is sent again first."""
        self._definitions.pop(key, None)
        self._contexts.pop(key, None)
        self._functions.pop(key, None)
        self._binder.forget_scattered(key)

    # -- calls --------------------------------------------------------------------------------------------------------
    def run(
        self,
        function_key: bytes,
        context_key: bytes,
        data: bytes,
        buffers: Buffers,
        flags: int,
        files: RunnerFiles | None = None,
        cursor: Cursor | None = None,
    ) -> Outcome:
        """Run one call with the pickled arguments in `data` and `buffers`. Never raises."""
        if self._checks_files and self._has_edited_modules():
            self._reimport()
        function = self._functions.get(function_key) if context_key == self._context_key else None
        if function is None or self._binder.count_unfinished_classes():
            self.on_prepare()
            try:
                self._binder.drop_unfinished_classes()  # of the last call's arguments
                function = self._load_function(function_key, context_key)
            except BaseException as error:
                return calls.failed_call(error)
            if self._initializer_failure:
                self.finished = True
                return Outcome(UNPREPARED, self._initializer_failure, None)
            self.on_ready()
        if flags & TRACED and tracing.active() is None:
            self.on_prepare()
            tracing.use_environment()
            self.on_ready()
        is_kept = function_key in self._functions
        reload = None if is_kept else partial(rebuild.load, self._definitions[function_key].data)
        outcome = calls.run_call(
            function,
            data,
            buffers,
            flags,
            self._dump_for_pool if flags & POOLED else self._dump_by_value,
            files,
            self.chunk_failures,
            reload,
            cursor,
            self._options,
        )
        if markers.doubts:
            markers.report_doubts()
        self._files.note_new()
        if self._tasks_left is not None and not flags & UNCOUNTED:
            self._tasks_left -= 1
            self.finished = self.finished or self._tasks_left <= 0
        return outcome

    def _load_function(self, function_key: bytes, context_key: bytes) -> Callable[..., Any]:
        """Enter the context if necessary, and unpickle the function. Cache it unless it carries data."""
        if context_key != self._context_key:
            self._enter_context(self._contexts[context_key])
        definition = self._definitions[function_key]
        function: Callable[..., Any] = rebuild.load(definition.data)
        if definition.kind == Kind.FUNCTION:
            self._functions[function_key] = function
        return function

    def _dump_by_value(self, value: Any, keep: Keep | None, lenient: bool) -> bytes:
        """Pickle a result that contains functions or classes of the program or of the task."""
        return Pickler(RESULT, self._binder.function_names(), keep, lenient=lenient).dumps(value)

    def _dump_for_pool(self, value: Any, keep: Keep | None, is_exception: bool) -> bytes:
        """Like `_dump_by_value`, but with the standard pool's results.

        An exception gets the standard pickle, if that can be loaded. No outcome may hold a function without a name.
        """
        if is_exception:
            with suppress(Exception):
                data = plain_pickle(value)
                if payload.finds_names(data, True) and pickle.loads(data):
                    return data
        pickler = Pickler(RESULT, self._binder.function_names(), keep)
        data = pickler.dumps(value)
        plain_pickle(pickler.functions)
        return data

    # -- contexts -----------------------------------------------------------------------------------------------------
    def _enter_context(self, context: Context) -> None:
        """Apply everything in which this context differs from the one before."""
        current, others = _sort_by_kind(self._definitions[key] for key in context.needs)
        if Kind.EARLIER in others and not self._has_entered_earlier:
            self._enter_earlier(others[Kind.EARLIER][0])
        self._functions.clear()
        links.unmerged.clear()
        self._context_key = b""
        self._binder.current = current
        self._binder.has_initializer = self._setup.keep_ours = Kind.INITIALIZER in others
        changed = others[Kind.ENVIRONMENT][0] if Kind.ENVIRONMENT in others else None
        if (changed.key if changed else b"") != self._environment_key:
            self._enter_environment(changed)
        self._enter_script(others.get(Kind.SCRIPT, []))
        self._apply_setup(others.get(Kind.SETUP, []))
        self._binder.bind_changed()
        for definition in others.get(Kind.EAGER, ()):
            names = pickle.loads(definition.data)
            self._binder.need(names)
            defined = [globals_of(module).get(variable) for module, variable in names]
            classes.order_subclasses([one for one in defined if isinstance(one, type) and one in classes.received])
        for definition in others.get(Kind.LOG_CODE, ()):
            logs.use_code(pickle.loads(definition.data))
        self._context_key, self._options = context.key, context.options
        if not self._initialized:
            self._initialized = True
            logs.undo_imports()  # after the program's modules have been imported, before the initializer
            for definition in others.get(Kind.INITIALIZER, ()):
                self._run_initializer(definition)

    def _enter_earlier(self, definition: UnpackedDefinition) -> None:
        """Enter the context in an EARLIER definition, but delete no global that has been bound since."""
        earlier = [UnpackedDefinition(Definition(*one)) for one in pickle.loads(definition.data)]
        needs = {one.key: one for one in earlier if one.kind != Kind.ABSENT or not self._binder.is_bound(one.name)}
        self._definitions.update(needs)
        self._enter_context(Context(b"", b"", tuple(needs), b"", DEFAULT))
        self._has_entered_earlier = True

    def _enter_environment(self, changed: UnpackedDefinition | None) -> None:
        """Enter a changed environment or, given None, the one in the program's own definition."""
        new = pickle.loads(changed.data) if changed else self._program.environment
        environment.enter(new, self._environment)
        self._environment, self._environment_key = new, changed.key if changed else b""

    def _apply_setup(self, parts: list[UnpackedDefinition]) -> None:
        """Apply a context's set-up if it has changed. For a new pool, `_reimport` first if unsent files were edited."""
        pools, self._setup_parts = self._setup.pools, parts
        if not parts or not self._setup.read(parts):
            return
        edited = self._files.edited()
        unsent = [file for file in edited if not self._setup.has_code_of(file)]
        if unsent and pools != self._setup.pools and self._inheritance is None:
            self._reimport()  # only tasks have imported these files; the processes of a new pool would read them again
            self._setup.read(parts)
            self._setup.keep_ours = self._binder.has_initializer
        self._setup.apply(edited)

    def _settle_setup(self) -> None:
        """Apply the pending state of imported modules, unless an import, a binding or the set-up is under way.

        The binder calls this after each global that it binds. It cannot hold `_setup.settle` itself, because `_setup`
        is created after the binder and replaced by `_reimport`.
        """
        self._setup.settle()

    def _run_initializer(self, definition: UnpackedDefinition) -> None:
        """Call the pool's initializer. Its exception is not raised, but kept as text for `run` to report."""
        forks = liveness.forks
        try:
            function, args = (self._inheritance and self._inheritance.initializer) or rebuild.load(definition.data)
            with self._binder.initializing():
                result = function(*args)
                if isinstance(result, types.CoroutineType):
                    calls.run_coroutine(result)
        except BaseException as error:
            if liveness.forks != forks:
                exit_fork(error)
            trace = "".join(traceback.format_exception(error))
            self._initializer_failure = f"the initializer raised {error!r}\n{trace}".encode(errors="replace")
        if liveness.forks != forks:
            exit_fork()

    # -- children that tasks spawn with `multiprocessing` -------------------------------------------------------------
    def _prepare_child(self, name: str) -> dict[str, Any]:
        """Return the start-up data of a spawned child, which gets this `__main__` instead of running a script."""
        data: dict[str, Any] = _get_preparation_data(name)
        data.pop("init_main_from_name", None)
        data.pop("init_main_from_path", None)
        needed = (*self._binder.current.values(), *self._setup_parts, *self._script)
        definitions = [Definition(one.key, bytes(one.blob)) for one in needed]
        for one in needed:
            one.release_pages()
        path = Evaluated(getattr, Evaluated(importlib.import_module, "sys"), "path")
        return {
            "zcluster path": Evaluated(list.append, path, os.path.dirname(zcluster.__path__[0])),
            "zcluster main": Evaluated(become_child, plain_pickle(self._program), definitions),
            **data,
        }

    def adopt(self, definitions: Iterable[Definition]) -> None:
        """Take over a runner's globals and set-up, in a process that runs no tasks."""
        self._binder.current, others = _sort_by_kind(map(UnpackedDefinition, definitions))
        self._enter_script(others.get(Kind.SCRIPT, []))
        self._apply_setup(others.get(Kind.SETUP, []))

    # -- modules that were edited on disk -----------------------------------------------------------------------------
    def _has_edited_modules(self) -> bool:
        """Return whether a user's module was edited since its import here. Checks at most once a second."""
        now = monotonic()
        if now - self._files_checked < CHECK_MODULES_S:
            return False
        self._files_checked = now
        return bool(self._files.edited())

    def _reimport(self) -> None:
        """Drop the user's modules, `__main__` and everything built from them, so that they are loaded again."""
        for path in self._files.edited():
            with suppress(OSError, NotImplementedError):  # bytecode is dated in whole seconds, so it may seem current
                os.unlink(importlib.util.cache_from_source(path))
        for name in self._files.forget():
            sys.modules.pop(name, None)
        forget_received()
        importlib.invalidate_caches()
        linecache.checkcache()
        self._binder.reset()
        self._functions.clear()
        self._setup.close()
        self._setup = self._new_setup()
        self._context_key = b""
        self._initialized = False
        self._make_main()


def _inherit(fork_address: str) -> Inheritance | None:
    """Return the program's state at the fork that this process descends from, if changes to it are sent."""
    if fork_address in ("", description.unchanging_address):
        return None
    from zcluster.tasks.shipping.globals import inherited  # needs ctypes, which is slow to import

    inheritance = inherited.at(fork_address)
    inheritance.enter()
    return inheritance


def _sort_by_kind(
    definitions: Iterable[UnpackedDefinition],
) -> tuple[dict[GlobalName, UnpackedDefinition], dict[int, list[UnpackedDefinition]]]:
    """Return the definitions of globals by name, and all others by kind."""
    of_globals: dict[GlobalName, UnpackedDefinition] = {}
    others: dict[int, list[UnpackedDefinition]] = {}
    for definition in definitions:
        if definition.kind in GLOBAL_KINDS:
            of_globals[definition.name] = definition
        else:
            others.setdefault(definition.kind, []).append(definition)
    return of_globals, others


def _with_release(prepare_child: Callable[[str], dict[str, Any]], name: str) -> dict[str, Any]:
    """Return the start-up data of a spawned child, led by this process's release if another has been installed."""
    snapshot = keeping.keep()
    if snapshot is None or not keeping.is_replaced():
        return prepare_child(name)
    return {"zcluster release": Evaluated(exec, *installation_of(snapshot)), **prepare_child(name)}


def become_child(program: bytes, definitions: list[Definition]) -> None:
    """Give the program's modules to a process that a task has spawned."""
    keeping.keep()
    Namespace(program).adopt(definitions)


def modules_to_preload(program: bytes) -> list[str]:
    """Return the installed packages that the program uses. They are worth importing once, before runners are forked."""
    return description.read(program).preload


def use_path(program: bytes) -> None:
    """Make this process find modules where the program finds them."""
    environment.enter_for_imports(description.read(program).environment)
