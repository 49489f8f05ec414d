"""Apply the program's set-up in a runner. `preparation` describes it in the client.

The order is: the code of the program's own modules, the settings that imports depend on, the steps at the top of the
script, the other settings, and the changes to modules.

If a setting or a repeated call fails, the tasks that use its library raise (`refusals`). For a setting of the standard
library, all tasks do. A warning is enough if an initializer may make up for the failure, or if tasks may lack nothing.
"""

from __future__ import annotations

import gc
import importlib
import os
import pickle
import sys
import weakref
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.errors import Unpicklable
from zcluster.tasks.shipping.definitions import UnpackedDefinition
from zcluster.tasks.shipping.pickling import classes, rebuild
from zcluster.tasks.shipping.pickling.placeholders import FORK, warn
from zcluster.tasks.shipping.setup import own_modules, refusals, replay, settings
from zcluster.tasks.shipping.setup.module_state import Action, ModuleApplier, ModuleState
from zcluster.tasks.shipping.setup.replay import Step

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance


class Baseline(NamedTuple):
    """The set-up that a process already has."""

    steps: set[tuple[int, str, int]]
    settings: dict[str, bytes]
    states: dict[str, ModuleState]


baselines: Final[weakref.WeakKeyDictionary[Inheritance, Baseline]] = weakref.WeakKeyDictionary()
"""The set-up at each fork of the program. Both sides of the fork have this table."""
fatal_imports: Final[set[str]] = set()
"""Modules whose import has killed the template. Only the tasks that use such a module import it."""
received_steps: Final[list[Step]] = []
received_states: Final[dict[str, ModuleState]] = {}
received_settings: Final[set[str]] = set()
_SETTING: Final = "the change of the {}"


def is_kept(name: tuple[str, str]) -> bool:
    """Return whether a module's global is this runner's own object, which gets only what the program assigns in it."""
    slot = received_states[name[0]].slots.get(name[1:]) if name[0] in received_states else None
    return slot is not None and slot.action is Action.KEEP


class SetupApplier:
    """Applies the set-up in a runner, each part once.

    Args:
        is_binding: returns whether a global is being bound; the state of a module may refer to that global.
        inheritance: set if this process is a fork of the program.

    Attributes:
        pools: see `SetupDescriber`.
        keep_ours: see `merging.merge`.
    """

    def __init__(self, is_binding: Callable[[], bool], inheritance: Inheritance | None) -> None:
        self.pools = 0
        self.keep_ours = False
        self._modules: dict[str, ModuleApplier] = {}
        self._claims: dict[int, int] = {}
        self._is_binding = is_binding
        self._importer = own_modules.Importer(self._imported)
        self._parts: dict[bytes, dict[str, Any]] = {}
        self._own: dict[str, own_modules.Source] = {}
        self._pending: dict[str, None] = {}  # imported modules whose state is to be applied
        self._busy = False
        self._inherited = Baseline(set(), {}, {}) if inheritance is None else baselines[inheritance]
        self._done = set(self._inherited.steps)
        self._settings = dict(self._inherited.settings)
        self._first_settings: dict[str, Any] = {}
        self._replaying = False
        self._importer.around_import = self._importing
        rebuild.need_attribute = self._need_attribute
        for name, state in self._inherited.states.items():
            self._modules[name] = ModuleApplier(name, state, self._claims)

    def read(self, definitions: list[UnpackedDefinition]) -> bool:
        """Load the set-up of a context. Return whether it differs from the last one, so that `apply` is needed."""
        if [definition.key for definition in definitions] == list(self._parts):
            return False
        self._parts = {one.key: self._parts.get(one.key) or pickle.loads(one.data) for one in definitions}
        self.pools = max([self.pools, *(part.get("pools", 0) for part in self._parts.values())])
        return True

    def has_code_of(self, file: str) -> bool:
        return any(os.path.realpath(source.file) == file for source in self._gather("sources").values())

    def close(self) -> None:
        """Stop importing the program's modules."""
        with suppress(ValueError):
            sys.meta_path.remove(self._importer)

    def _gather(self, kind: str) -> dict[Any, Any]:
        """Merge the entries of one kind, such as "settings", from all parts of the set-up."""
        entries: dict[Any, Any] = {}
        for part in self._parts.values():
            entries.update(part.get(kind, {}))
        return entries

    def apply(self, changed_files: list[str]) -> None:
        """Apply what `read` has loaded. After an exception, `read` finds it new again, so no task runs without it.

        Raises:
            Conflict: See `ModuleApplier.check`.
            Unpicklable: A setting of the standard library cannot be applied.
            RuntimeWarning: If the program turns warnings into errors.
        """
        try:
            with refusals.lifted():
                self._apply(changed_files)
        except BaseException:
            self._parts = {}
            raise

    def _apply(self, changed_files: list[str]) -> None:
        self._own = self._gather("sources")
        received_states.update(dict.fromkeys(received_states, ModuleState({}, False)))
        received_states.update({**self._inherited.states, **self._gather("states")})
        for (name, path), slot in self._gather("slots").items():
            received_states[name] = received_states[name]._replace(slots={**received_states[name].slots, path: slot})
        for name in self._modules.keys() & received_states.keys():
            self._modules[name].keep_ours = self.keep_ours
            self._modules[name].check(received_states[name])
        received_settings.update({*settings.CHANGED_BY.values()} & {*map(settings.kind_of, self._gather("settings"))})
        received_steps[:] = [step for part in self._parts.values() for step in part.get("steps", ())]
        self._replaying = True
        try:
            real = (
                {os.path.realpath(source.file): source.file for source in self._own.values()} if changed_files else {}
            )
            self._importer.use(self._own, [real[file] for file in changed_files if file in real], self.keep_ours)
            self._write_settings(early=True)
            for name, state in received_states.items():
                if name not in self._own and name in sys.modules and name not in self._modules:
                    self._applier(name).assign_constants(state)
            for step in received_steps:
                if step[:3] not in self._done:
                    self._run(step)
                    self._done.add(step[:3])
            self._write_settings(early=False)
        finally:
            self._replaying = False
        for name, state in received_states.items():
            if name in sys.modules or (name not in self._own and (state.slots or state.names)):
                self._pending[name] = None
        self.settle()

    def _run(self, step: Step) -> None:
        """Repeat a call or an import of the script."""
        subject = f"`{step.text}`" if step.data else f"the import of {step.text}"
        refusals.failures.pop(subject, None)  # a later call with the same text may make up for it
        try:
            if step.data:
                replay.run(step)
            elif step.text in fatal_imports:
                raise ImportError("importing it kills the worker's process")
            else:
                importlib.import_module(step.text)
        except (Exception, SystemExit) as error:
            if step.library and not replay.is_needless(error):
                self._fail(step.library, subject, error, "Move it below the `__main__` guard and into an initializer")
            else:
                warn(subject, f"{type(error).__name__}: {error}", step.line)

    def _fail(self, library: str, subject: str, error: BaseException, remedy: str) -> None:
        """Keep tasks from using a library that lacks a part of its set-up."""
        reason = f"{type(error).__name__}: {error}"
        message = f"{subject} has failed in a worker ({reason}), so tasks lack it. {remedy}, or pass {FORK}"
        if self.keep_ours:  # there is an initializer
            warn(subject, reason)
        elif library in sys.stdlib_module_names or library == "zcluster":
            raise Unpicklable(message) from error
        else:
            refusals.failures[subject] = library, message

    def _write_settings(self, early: bool) -> None:
        """Apply the changed settings that belong before the script's steps (`early`), or after them."""
        wanted = self._gather("settings")
        for name in self._first_settings.keys() - wanted.keys():  # for a task that was submitted before the change
            settings.write(name, self._first_settings.pop(name))
            self._settings.pop(name, None)
            refusals.failures.pop(_SETTING.format(name), None)
        for name, data in wanted.items():
            phases = settings.phases(name)
            if early in phases and self._settings.get(name) != data:
                refusals.failures.pop(_SETTING.format(name), None)
                try:
                    if settings.has_default(name) and name not in self._first_settings:
                        self._first_settings[name] = settings.read_one(name)
                    settings.write(name, rebuild.load(data), name not in self._settings)
                except Exception as error:
                    library = settings.setting_of(name).module.partition(".")[0]
                    self._fail(library, _SETTING.format(name), error, "Set it in an initializer")
                if early == phases[-1]:
                    self._settings[name] = data

    def _applier(self, name: str) -> ModuleApplier:
        importlib.import_module(name)
        if name not in self._modules:
            self._modules[name] = ModuleApplier(name, None, self._claims)
        self._modules[name].keep_ours = self.keep_ours
        return self._modules[name]

    @contextmanager
    def _importing(self, name: str) -> Iterator[None]:
        """Run the code of an own module without the patches that came after its import in the program."""
        if name in self._modules:  # a reload
            self._modules.pop(name).begin(ModuleState({}, False))
            self._claims.clear()
        with ExitStack() as stack:
            for applier in self._modules.values() if self._importer.depth == 1 else ():
                if applier.has_patches():
                    stack.enter_context(applier.unpatched())
            yield

    def _imported(self, name: str) -> None:
        """Apply the program's changes to an own module. The importer calls this after it has run the module."""
        if name in received_states:
            self._modules[name] = ModuleApplier(name, None, self._claims)
            self._modules[name].assign_constants(received_states[name])
            self._pending[name] = None
        self.settle()

    def _begin(self, name: str) -> ModuleApplier:
        applier = self._applier(name)
        if applier.state is not received_states[name]:
            applier.begin(received_states[name])
        return applier

    def _need_attribute(self, module: str, name: str) -> None:
        """Implement `rebuild.need_attribute`. Content waits for `settle` if it may refer to an unfinished global."""
        state = received_states.get(module)
        if state is not None and state.names is not None and not self._replaying and not self._importer.depth:
            self._begin(module).need(tuple(name.split(".")), with_content=not self._is_binding())

    def settle(self) -> None:
        """Apply the state of the modules that were imported, unless something that it may refer to is incomplete."""
        if not self._pending or self._busy or self._replaying or self._importer.depth or self._is_binding():
            return
        self._busy = True
        class_count = len(classes.received)
        try:
            while self._pending:
                name = next(iter(self._pending))
                with suppress(ImportError):  # then a task that uses the module fails with this error
                    self._begin(name).finish()
                del self._pending[name]
        finally:
            self._busy = False
        if len(classes.received) > class_count:
            gc.collect()  # the copy of a class that the import has also made here would stay in `__subclasses__()`
