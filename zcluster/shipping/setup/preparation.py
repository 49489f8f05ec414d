"""Describe the program's set-up in the client (`SetupDescriber`), and apply it in a runner (`SetupApplier`).

A runner applies it in this order: the code of the program's own modules, the settings that imports depend on, the steps
at the top of the script, the other settings, and the changes to modules.

Reading the whole set-up takes milliseconds, so that is done only when a pool is opened, when a function is submitted
for the first time, and after a reload. Module attributes that the script names are also compared at every submit.
"""

from __future__ import annotations

import importlib
import os
import pickle
import sys
import types
import weakref
from collections.abc import Callable, Container, Iterable
from contextlib import suppress
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from zcluster.shipping import script
from zcluster.shipping.definitions import UNNAMED, GlobalName, Kind, UnpackedDefinition, pack
from zcluster.shipping.globals.changes import ChangeDetector
from zcluster.shipping.globals.variables import Variables
from zcluster.shipping.pickling import rebuild
from zcluster.shipping.pickling.modules import goes_by_value, replaced
from zcluster.shipping.pickling.pickler import GLOBAL, Pickler
from zcluster.shipping.pickling.placeholders import Unavailable, warn
from zcluster.shipping.pickling.plain import Evaluated, plain_pickle
from zcluster.shipping.setup import module_state, own_modules, replay, settings
from zcluster.shipping.setup.module_state import ModuleDescription, ModuleState, SlotPath
from zcluster.shipping.setup.replay import Step
from zcluster.shipping.setup.replay_plan import Plan, is_copied
from zcluster.tasks.protocol import Definition

if TYPE_CHECKING:
    from zcluster.shipping.globals.inherited import Inheritance

_THREAD_LIMITERS: Final = frozenset(("threadpool_limits", "ThreadpoolController"))
_SETTINGS_OF: Final = {"pandas": "pandas options", "matplotlib": "Matplotlib settings"}


class Baseline(NamedTuple):
    """The set-up that a process already has."""

    steps: set[tuple[int, str, int]]
    settings: dict[str, bytes]
    states: dict[str, ModuleState]


_baselines: Final[weakref.WeakKeyDictionary[Inheritance, Baseline]] = weakref.WeakKeyDictionary()
"""The set-up at each fork of the program. Both sides of the fork have this table."""


class SetupDescriber:
    """Keeps the definitions of one program's set-up current.

    Attributes:
        definitions: belong in every context.
        reads: the globals of the script that those refer to.
        detector: detects the changes that every submit must check for.
        reflective: one of the program's modules refers to `__main__`.
        pools: how many pools the program has opened.
    """

    def __init__(self, variables: Variables, seeds: bool) -> None:
        self.definitions: list[Definition] = []
        self.reads: tuple[GlobalName, ...] = ()
        self.detector = ChangeDetector()
        self.reflective = False
        self.pools = 0
        self._variables = variables
        self._seeds = seeds
        self._modules: dict[str, ModuleDescription] = {}
        self._assigned: dict[str, set[SlotPath]] = {}
        self._plan: Plan | None = None
        self._planned_for: object = None
        self._steps: list[Step] = []
        self._warned: set[tuple[int, str]] = set()
        self._read_by_settings: list[GlobalName] = []
        self._settings: dict[str, bytes] = {}
        self._inherited: Baseline | None = None

    def inherit(self, inheritance: Inheritance) -> None:
        """Record the set-up just before a fork. Later definitions describe only what has changed since."""
        self.refresh()
        states = {name: described.state for name, described in self._modules.items()}
        self._inherited = Baseline({step[:3] for step in self._steps}, self._settings, states)
        _baselines[inheritance] = self._inherited

    def unchanged(self) -> bool:
        return self.detector.unchanged() and self.detector.big_unchanged()

    def refresh(self) -> None:
        """Read the whole set-up, and bring the attributes up to date."""
        detector = ChangeDetector()
        detector.add_part(attrgetter("count"), own_modules.reloads, own_modules.reloads.count)
        own = own_modules.current()
        before = self._plan
        plan = self._current_plan(own)
        self._find_assigned(plan, own)
        self._variables.exports.scan(set(own))
        self._variables.exports.own = module_state.importable_objects(own, self._assigned)
        if plan is not None and plan is not before:
            self._take_steps(plan, own)
        self._describe_modules(own, plan)
        self._read_settings(plan)
        main = sys.modules["__main__"]
        self.reflective = any(vars(one.module).get("__main__") is main for one in own.values())
        named = {name for name, described in self._modules.items() if described.named_detector}
        for name in named:
            detector.add(self._modules[name].named_detector)
        if own or named:
            self.detector = detector
        baseline = self._inherited or Baseline(set(), {}, {})
        steps = [step for step in self._steps if step[:3] not in baseline.steps]
        states = {
            name: described.state
            for name, described in self._modules.items()
            if described.state.slots and (name not in baseline.states or described.state != baseline.states[name])
        }
        reads = list(self._read_by_settings)
        for step in steps:
            reads += step.reads
        for name in states:
            reads += self._modules[name].reads
        self.reads = tuple(dict.fromkeys(reads))
        parts = [
            {"sources": {name: one.source for name, one in own.items()}},
            {"steps": steps, "states": {name: state for name, state in states.items() if name not in named}},
            {"states": {name: states[name] for name in states if name in named}},
            {"settings": self._settings, "pools": self.pools},
        ]
        self._define([plain_pickle(part) for part in parts])

    def _define(self, parts: list[bytes]) -> None:
        """Make a definition of each part. An unchanged part keeps its definition, so it is not sent again."""
        known = {definition.blob: definition for definition in self.definitions}
        blobs = [pack(Kind.SETUP, UNNAMED, part) for part in parts]
        made = [known.get(blob) or Definition(self._variables.key(), blob, "set-up") for blob in blobs]
        if any(definition.blob not in known for definition in made):
            self.definitions = made

    def _current_plan(self, own: dict[str, own_modules.OwnModule]) -> Plan | None:
        """Return the plan for the statements that have run so far; None inside a runner, which has no script."""
        if rebuild.receiver is not None:  # a task that submits tasks passes on what its runner has received
            self._steps = list(_received_steps)
            for name, state in _received_states.items():
                self._assigned.setdefault(name, set()).update(p for p, slot in state.slots.items() if slot.assigned)
            return None
        source = script.current()
        line = source.current_line()
        begun = sum(statement.lineno < line for statement in source.body)
        ended = sum((statement.end_lineno or 0) < line for statement in source.body)
        moment = (begun + ended, list(own.values()))
        if moment != self._planned_for:
            if source.edited and self._plan is None:
                warn(f"{source.file} was edited while it ran, so the set-up of libraries at its top")
            self._plan = Plan(own, self._seeds)
            self._planned_for = moment
        return self._plan

    def _take_steps(self, plan: Plan, own: Container[str]) -> None:
        """Pickle the calls of a new plan, and warn once about each that it reports and no fork inherits."""
        inheritance = self._variables.inheritance
        self._steps = []
        for step in plan.steps:
            call = plan.calls.get(step)
            data, reads = self._dump((call.use.target.module, call.operations)) if call else (b"", ())
            self._steps.append(step._replace(data=data, reads=reads))
        if not script.current().body:  # a notebook, whose imports are known only by their results
            modules = [value for value in _main_values() if type(value) is types.ModuleType]
            self._steps = [Step(0, module.__name__) for module in modules if module.__name__ in own]
        for step, reason in plan.reported.items():
            if step[:2] not in self._warned:
                self._warned.add(step[:2])
                if inheritance is None or not inheritance.surveying:
                    warn(f"any state that `{step.text}` leaves in its library", reason, step.line)

    def _dump(self, value: Any) -> tuple[bytes, tuple[GlobalName, ...]]:
        """Return a value's pickle and the globals that it refers to. If pickling fails, loading the result does."""
        pickler = Pickler(GLOBAL, self._variables.names, find_name=self._variables.name_or_export)
        try:
            data = pickler.dumps(value)
        except Exception as error:
            return plain_pickle(Evaluated(bool, Unavailable(f"it cannot be pickled: {error}"))), ()
        return data, tuple(pickler.reads)

    def _find_assigned(self, plan: Plan | None, own: Iterable[str]) -> None:
        """Collect assigned attributes. None is ever dropped, so that undoing a patch reaches the runners, too."""
        if plan is not None:
            for name, paths in plan.assigned.items():
                self._assigned.setdefault(name, set()).update(paths)
        for module in [value for value in _main_values() if type(value) is types.ModuleType]:
            name = module.__name__
            if name not in own and not goes_by_value(name) and is_copied(name):
                for attribute, value in vars(module).copy().items():
                    if attribute != "_" and module_state.is_defined_by_script(value) and is_copied(name, attribute):
                        self._assigned.setdefault(name, set()).add((attribute,))
        for name, paths in self._assigned.items():
            replaced.update(GlobalName(name, ".".join(map(str, path))) for path in paths)

    def _describe_modules(self, own: dict[str, own_modules.OwnModule], plan: Plan | None) -> None:
        """Describe the data of the own modules and of those that the script assigns to, unless it is unchanged."""
        modules = {}
        for name in dict.fromkeys([*own, *filter(sys.modules.__contains__, self._assigned)]):
            made_from = (
                own.get(name),
                frozenset(self._assigned.get(name, ())),
                plan is not None and name in plan.setup,
            )
            known = self._modules.get(name)
            if (
                known is None
                or known.made_from != made_from
                or not (known.detector.unchanged() and known.detector.big_unchanged())
            ):
                known = ModuleDescription(name, *made_from, self._variables)
            modules[name] = known
        self._modules = modules

    def _read_settings(self, plan: Plan | None) -> None:
        """Pickle the settings that differ from their defaults, or did so earlier. Costly ones are read on request."""
        requested = set(_received_settings if plan is None else plan.copied)
        if "register_error" in script.current().mentioned:
            requested.add("codec error handler")
        if not _THREAD_LIMITERS.isdisjoint([*script.current().mentioned, *vars(sys.modules["__main__"]).copy()]):
            requested.add("thread limits")
        # The first reading stays, so that later draws in the program reseed no runner.
        seed = self._settings.get("NumPy seed")
        if plan is not None and plan.seeds_numpy and seed is None:
            requested.add("NumPy seed")
        called = {call.use.target.module.partition(".")[0] for call in (plan.calls.values() if plan else ())}
        for package, name in _SETTINGS_OF.items():
            if package in called or (plan is None and package in sys.modules):
                requested.add(name)
        values = settings.read(requested).items()
        dumped = {
            name: self._dump(one)
            for name, one in values
            if name in self._settings or not settings.is_default(name, one)
        }
        self._read_by_settings = []
        self._settings = {}
        for name, (data, reads) in dumped.items():
            self._read_by_settings += reads
            self._settings[name] = data
        if seed:
            self._settings["NumPy seed"] = seed


def _main_values() -> list[Any]:
    return list(vars(sys.modules["__main__"]).copy().values())


# -- in a runner -------------------------------------------------------------------------------------------------------
fatal_imports: Final[set[str]] = set()
"""Modules whose import has killed the template. Only the tasks that use such a module import it."""
_received_steps: Final[list[Step]] = []
_received_states: Final[dict[str, ModuleState]] = {}
_received_settings: Final[set[str]] = set()


class SetupApplier:
    """Applies the set-up in a runner, each part once.

    Args:
        is_binding: returns whether a global is being bound; the state of a module may refer to that global.
        inheritance: set if this process is a fork of the program.

    Attributes:
        pools: see `SetupDescriber`.
    """

    def __init__(self, is_binding: Callable[[], bool], inheritance: Inheritance | None) -> None:
        self.pools = 0
        self.states = module_state.StateApplier()
        self._is_binding = is_binding
        self._importer = own_modules.Importer(self._imported)
        self._parts: dict[bytes, dict[str, Any]] = {}
        self._own: dict[str, own_modules.Source] = {}
        self._pending: dict[str, None] = {}  # imported modules whose state is to be applied
        self._busy = False
        self._inherited = Baseline(set(), {}, {}) if inheritance is None else _baselines[inheritance]
        self._done = set(self._inherited.steps)
        self._settings = dict(self._inherited.settings)
        self.states.applied = {name: state.slots for name, state in self._inherited.states.items()}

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

    def _gather(self, kind: str) -> dict[str, Any]:
        """Merge the entries of one kind, such as "settings", from all parts of the set-up."""
        entries: dict[str, Any] = {}
        for part in self._parts.values():
            entries.update(part.get(kind, {}))
        return entries

    def apply(self, changed_files: list[str]) -> None:
        """Apply what `read` has loaded.

        Raises:
            RuntimeWarning: If the program turns warnings into errors.
        """
        self._own = self._gather("sources")
        _received_states.update({**self._inherited.states, **self._gather("states")})
        _received_settings.update({*settings.CHANGED_BY.values()} & {*map(settings.kind_of, self._gather("settings"))})
        _received_steps[:] = [step for part in self._parts.values() for step in part.get("steps", ())]
        self._busy = True
        try:
            real = (
                {os.path.realpath(source.file): source.file for source in self._own.values()} if changed_files else {}
            )
            self._importer.use(self._own, [real[file] for file in changed_files if file in real])
            self._write_settings(early=True)
            for name, state in _received_states.items():
                if name not in self._own and name in sys.modules and name not in self.states.applied:
                    self.states.assign_constants(name, state)
            for step in _received_steps:
                if step[:3] not in self._done:
                    self._done.add(step[:3])
                    self._run(step)
            self._write_settings(early=False)
        finally:
            self._busy = False
        self._pending.update((name, None) for name in _received_states if name in sys.modules or name not in self._own)
        self.settle()

    def _run(self, step: Step) -> None:
        """Repeat a call or an import of the script. A failure gives a warning."""
        try:
            if step.data:
                replay.run(step)
            elif step.text in fatal_imports:
                raise ImportError("importing it kills the worker's process")
            else:
                importlib.import_module(step.text)
        except (Exception, SystemExit) as error:
            subject = f"`{step.text}`" if step.data else f"the import of {step.text}"
            warn(subject, f"{type(error).__name__}: {error}", step.line)

    def _write_settings(self, early: bool) -> None:
        """Apply the changed settings that belong before the script's steps (`early`), or after them."""
        for name, data in self._gather("settings").items():
            phases = settings.phases(name)
            if early in phases and self._settings.get(name) != data:
                if early == phases[-1]:
                    self._settings[name] = data
                try:
                    settings.write(name, rebuild.load(data))
                except Exception as error:
                    warn(f"the change of the {name}", f"{type(error).__name__}: {error}")

    def _imported(self, name: str) -> None:
        """Apply the program's changes to an own module. The importer calls this after it has run the module."""
        self.states.applied.pop(name, None)
        if name in _received_states:
            self.states.assign_constants(name, _received_states[name])
            self._pending[name] = None
        self.settle()

    def settle(self) -> None:
        """Apply the state of the modules that were imported, unless something that it may refer to is incomplete."""
        if not self._pending or self._busy or self._importer.depth or self._is_binding():
            return
        self._busy = True
        try:
            while self._pending:
                name = next(iter(self._pending))
                del self._pending[name]
                state = _received_states[name]
                failures = []
                with suppress(ImportError):  # then a task that uses the module fails with this error
                    failures = self.states.apply(name, state)
                if failures and state.setup:
                    warn(f"the script's change of {', '.join(failures)}")
        finally:
            self._busy = False
