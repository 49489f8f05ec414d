"""Describe the program's set-up in the client. `applying` is the runner's side.

Each submit compares the settings, and the attributes of modules that its call reaches (`SetupDescriber.follow`).
Reading the whole set-up takes milliseconds, so that is done only at the first submit of each pool and of each
function, after a reload, and when a change is not confined to the modules that were reached.

The umask, the ignored signals and the stack size are read only at those rarer moments. So are the globals of a
callback that only a library's own registry holds, or that is not among the nearest 2,000 objects inside a library's
object.

A module's data above 1 MiB is sent if the function reaches it, and `ownership.tables` says when it is compared. Above
32 MiB, data that the import loads and that no code is seen to change is the runner's own, and only its length is
compared. With forks, that holds above 1 MiB. Data above 1 GiB is never sent: a task that needs it gets an error.
"""

from __future__ import annotations

import re
import sys
import types
from collections.abc import Callable, Container, Iterable
from itertools import filterfalse
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final

from zcluster.errors import Conflict
from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping import script, waits
from zcluster.tasks.shipping.definitions import UNNAMED, GlobalName, Kind, pack
from zcluster.tasks.shipping.globals.changes import ChangeDetector
from zcluster.tasks.shipping.globals.lifetimes import is_shared
from zcluster.tasks.shipping.globals.variables import Variables
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import goes_by_value, is_library, replaced
from zcluster.tasks.shipping.pickling.pickler import GLOBAL, Pickler
from zcluster.tasks.shipping.pickling.placeholders import Unavailable, warn
from zcluster.tasks.shipping.pickling.plain import Evaluated, plain_pickle
from zcluster.tasks.shipping.pickling.value_types import PLAIN
from zcluster.tasks.shipping.setup import module_state, own_modules, settings
from zcluster.tasks.shipping.setup.applying import (
    Baseline,
    baselines,
    received_settings,
    received_states,
    received_steps,
)
from zcluster.tasks.shipping.setup.module_reach import Reached
from zcluster.tasks.shipping.setup.module_reading import ModuleDescription, is_fake
from zcluster.tasks.shipping.setup.module_state import SlotPath
from zcluster.tasks.shipping.setup.ownership.rules import Rules
from zcluster.tasks.shipping.setup.replay import Step
from zcluster.tasks.shipping.setup.replay_plan import Plan, is_copied

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

_THREAD_LIMITERS: Final = frozenset(("threadpool_limits", "ThreadpoolController"))
_CODECS: Final = ("codec error handler", "codec search function")
_NO_PICKLE: Final = "it cannot be pickled"
REACHED_MAX: Final = 256
CHANGED_MODULES_MAX: Final = 32
"""So many changed modules are sent as definitions of their own. Beyond that, all modules become one again."""
PACKAGES_SEARCHED_MAX: Final = 20
_WORD: Final = re.compile(rb"\x8c.([\w.\x80-\xff]+?)\x94", re.DOTALL)
"""A short string in a pickle that may be the name of a module, a class or a function."""


class SetupDescriber:
    """Keeps the definitions of one program's set-up current.

    Args:
        on_change: called when what `follow` has returned is no longer valid.

    Attributes:
        definitions: belong in every context.
        reads: the globals of the script that those refer to.
        detector: for reloads, and for the attributes that the script names.
        probe: for changes of the settings.
        reflective: one of the program's modules refers to `__main__`.
        pools: how many pools the program has opened.
        is_interrupted: Ctrl-C has stopped a reading, so `refresh` must come first.
    """

    def __init__(self, variables: Variables, seeds: bool, on_change: Callable[[], None]) -> None:
        self.definitions: list[Definition] = []
        self.reads: tuple[GlobalName, ...] = ()
        self.detector = ChangeDetector()
        self.reflective = False
        self.pools = 0
        self.is_interrupted = False
        self._slow_settings: list[Any] = []
        self._variables = variables
        self._seeds = seeds
        self._on_change = on_change
        self._loaded: dict[str, types.ModuleType] = {}
        self._loaded_count = 0  # the length of `sys.modules` at that time
        self._packages: set[bytes] = set()
        self._reached: dict[frozenset[object], tuple[Reached, list[Any]]] = {}  # the list keeps the ids valid
        self._patched: dict[str, set[SlotPath]] = {}  # the attributes of libraries that `follow` has found patched
        self._parts: dict[str, tuple[dict[str, Any], Definition]] = {}
        self.probe = settings.Probe(settings.SETTINGS | settings.REGISTRIES)
        self._interpreter_probe = settings.Probe(
            ("recursion limit", "integer digits", "locale", "cleared cache", *_CODECS)
        )
        self._modules: dict[str, ModuleDescription] = {}
        self._assigned: dict[str, set[SlotPath]] = {}
        self._plan: Plan | None = None
        self._planned_for: object = None
        self._steps: list[Step] = []
        self._warned: set[tuple[int, str]] = set()
        self._read_by_settings: list[GlobalName] = []
        self._settings: dict[str, bytes] = {}
        self._inherited: Baseline | None = None
        self._shared: list[Any] = []  # see `let_go`
        self._rules = Rules(variables)

    def inherit(self, inheritance: Inheritance) -> None:
        """Record the set-up just before a fork. Later definitions describe only what has changed since."""
        self.refresh()
        states = {name: described.state for name, described in self._modules.items()}
        self._inherited = Baseline({step[:3] for step in self._steps}, self._settings, states)
        baselines[inheritance] = self._inherited

    def forget(self, gone: Container[str] = ()) -> None:
        """Drop what only earlier pools have needed, and all that refers to the modules that are `gone`."""
        self._planned_for = None if gone else self._planned_for
        self._patched.clear()
        self._rules.submitted.forget(gone)
        for name, described in list(self._modules.items()):
            is_adopted = described.own is not None and not described.own.is_sent
            if is_adopted or any(read.module in gone for read in described.reads):
                del self._modules[name]
                self._variables.aliases.forget_modules([name])
        self._reached.clear()

    def let_go(self) -> None:
        """Keep the `definitions`, but only the objects that runners share. For a program that is read only once."""
        for described in self._modules.values():
            self._shared += [entry.value for entry in described.entries.values() if is_shared(entry.code)]
        self._modules = {}
        self._reached.clear()

    def refresh(self) -> None:
        """Read the whole set-up, and bring the attributes up to date."""
        detector = ChangeDetector()
        detector.add_part(attrgetter("count"), own_modules.reloads, own_modules.reloads.count)
        self._find_modules()
        own = own_modules.current(self._loaded)
        before = self._plan
        plan = self._current_plan(own)
        self._find_assigned(plan, self._loaded)
        self._variables.exports.scan(set(self._loaded))
        self._describe_modules(own)
        for described in self._modules.values():
            described.started()
        if plan is not None and plan is not before:
            self._take_steps(plan, own)
        self._read_settings(plan)
        self.reflective = any(type(vars(one.module).get("__main__")) is types.ModuleType for one in own.values())
        mentioned = script.current().mentioned
        for described in self._modules.values():
            described.watch(mentioned, detector)
        self.detector = detector
        self._rules.submitted.drop_searches()
        self._define()
        self._on_change()
        self.is_interrupted = False

    def note_interruption(self) -> None:
        self.is_interrupted = True
        self._planned_for = None  # the steps of the latest plan may not have been taken
        self._reached.clear()
        self._on_change()

    def take_new_items(self) -> None:
        """Send what the program has appended to lists, so that their modules need not be read again."""
        grown = [described for described in self._modules.values() if described.growing and described.grown_lists()]
        if grown and not self.is_interrupted:
            self._on_change()  # first, or another thread might find the lists unchanged, and use an old context
            for described in grown:
                described.take_new_items()
            if settings.read_slow() != self._slow_settings:
                self._read_settings(self._plan)
            self._define()

    def _find_modules(self) -> None:
        self._loaded_count = len(sys.modules)
        self._loaded = own_modules.loaded()
        self._packages = {name.partition(".")[0].encode() for name in self._loaded}

    # -- data that belongs to each process ----------------------------------------------------------------------------
    def restart(self) -> None:
        """Let all data start from the values at the next `refresh`. For a program that has no runners."""
        self._rules.restart()
        for described in self._modules.values():
            described.restart()

    def note_submitted(self, code: Iterable[Any], function: Any = None) -> None:
        """Note a task's function, or other code that goes with it. Data that it writes stops following the program."""
        submitted = self._rules.submitted
        count = submitted.count
        submitted.add_callable(function)
        submitted.add(code)
        if submitted.count != count:
            changed = [described for described in self._modules.values() if described.judge_again()]
            if changed:
                self._read_modules(changed)
                self._define()
                self._on_change()
            submitted.drop_searches()

    def finish_comparing(self) -> None:
        """Compare the long tables that submits have only glanced at."""
        for described in self._modules.values():
            described.finish_comparing()

    def raise_if_late(self) -> None:
        """Raise `Conflict`, once, if a comparison has found a change that earlier tasks may have missed."""
        if late := self._rules.found_late:
            message = late[0]
            late.clear()
            raise Conflict(message)

    # -- what a call reaches ------------------------------------------------------------------------------------------
    def follow(self, code: list[Any], with_settings: bool) -> ChangeDetector:
        """Bring all that this code reaches up to date, and return a detector for its next change. See `Reached`."""
        key = frozenset([with_settings, *map(key_of, code)])
        reached = self._reached[key][0] if key in self._reached else self._search(code, with_settings)
        if not reached.detector.all_unchanged():
            changed = [described for described in reached.modules if not described.detector.all_unchanged()]
            is_local = bool(changed) and self._loaded_count == len(sys.modules) and self.detector.unchanged()
            if is_local:
                self._read_modules(changed)
                self._on_change()
                reached = self._search(code, with_settings)
            if not is_local or not reached.detector.all_unchanged():
                self.refresh()
                reached = self._search(code, with_settings)
        while self.follow_aliases():
            reached = self._search(code, with_settings)
        if len(self._reached) >= REACHED_MAX:
            self._reached.clear()
        if key not in self._reached or self._reached[key][0] is not reached:
            kept = [one.__code__ for one in code if type(one) is types.FunctionType]
            self._reached[key] = reached, [*kept, *filterfalse(_is_made_often, code)]
        self._rules.submitted.drop_searches()
        return reached.detector

    def follow_aliases(self) -> bool:
        """Read the modules again whose attributes have missing or outdated tokens. Return whether there were any."""
        names = {name.module for name in self._variables.aliases.outdated} & self._modules.keys()
        outdated = [self._modules[name] for name in sorted(names) if self._modules[name].follow_aliases()]
        if outdated:
            self._read_modules(outdated)
            self._on_change()
        return bool(outdated)

    def follow_all(self) -> None:
        """Bring up to date what any earlier call has reached, since its result may be an object of any of it."""
        if not all(reached.detector.all_unchanged() for reached, _ in self._reached.values()):
            self.refresh()

    def _search(self, code: list[Any], with_settings: bool) -> Reached:
        if self._loaded_count != len(sys.modules):
            self._find_modules()
        with waits.without_full_collections():
            reached = Reached(code, self._description_of, self._variables.exports.own)
        waits.reading.turn_to("")
        has_patches = [self._take_patch(name, value) for name, value in reached.patches.items()]
        if any(has_patches):
            self.refresh()
        self._define()
        detector = reached.detector
        reached.uses_libraries |= self._inherited is not None  # what a fork inherits is not searched
        if reached.uses_libraries and (cells := script.cells()):  # the next one may assign to a library
            detector.add_length(cells)
        if reached.any_module:
            detector.add_length(sys.modules)
        for described in self._modules.values():
            if reached.any_module or (described.own is None and reached.uses_libraries):
                detector.add(described.detector)
        if with_settings and reached.uses_libraries:
            detector.add_part(settings.Probe.unchanged, self.probe, True)
        elif with_settings and reached.uses_names:
            detector.add_part(settings.Probe.unchanged, self._interpreter_probe, True)
        detector.drop_repeats()
        return reached

    def _description_of(self, name: str) -> ModuleDescription | None:
        """Return the description of an own module. One whose code is not sent gets it when it is first reached."""
        if name not in self._loaded:
            return None
        waits.reading.turn_to(name)
        if name not in self._modules or self._modules[name].module is not self._loaded[name]:
            self._modules[name] = self._new_description(name, own_modules.read(name, self._loaded[name]))
            self._describe_modules(own_modules.current(self._loaded))
        return self._modules[name]

    def describe_all(self) -> None:
        """Describe every own module in one pass. `_description_of` would compare all others for each that it adds."""
        self._find_modules()
        others = {name: own_modules.read(name, module) for name, module in self._loaded.items()}
        self._describe_modules(own_modules.current(self._loaded) | others)

    def _new_description(self, name: str, own: own_modules.OwnModule | None) -> ModuleDescription:
        waits.reading.turn_to(name if own else "")
        return ModuleDescription(name, own, self._variables, self._rules)

    def _take_patch(self, name: GlobalName, value: Any) -> bool:
        """Send a patch of a library, and return whether it is new. Warn if runners need the real thing themselves."""
        path = tuple(name.variable.split("."))
        if path in self._assigned_in(name.module) or not is_copied(*name):
            return False
        if not is_mock(value) and not is_fake(value):
            origin = self._modules.get(str(value.__globals__.get("__name__")))
            if origin is not None and origin.own is not None and origin.own.is_sent:
                return False  # the module's import, or one of its functions, makes this patch in a runner
        if is_library(name.module) and not is_fake(value):
            self._patched.setdefault(name.module, set()).add(path)
            replaced.add(name)
            return True
        subject = ".".join(name)
        is_repeated = self._inherited is not None or any("patch" in step.text for step in self._steps if step.data)
        if (0, subject) not in self._warned and not is_repeated:
            self._warned.add((0, subject))
            warn(f"the patch of {subject}")
        return False

    def names_in(self, data: bytes) -> list[GlobalName]:
        """Return the functions and classes of own modules that a standard pickle may name."""
        if self._loaded_count != len(sys.modules):
            self._find_modules()
        loaded, packages = self._loaded, self._packages
        if len(packages) <= PACKAGES_SEARCHED_MAX and not any(data.find(name) >= 0 for name in packages):
            return []
        words = _words_in(data)
        firsts = {word.partition(".")[0] for word in words}
        names = []
        for module in loaded.keys() & words:
            namespace = vars(loaded[module])
            names += [GlobalName(module, name) for name in namespace.keys() & firsts if callable(namespace[name])]
        return names

    def names_library(self, data: bytes) -> bool:
        """Return whether a standard pickle may hold an object of a library."""
        modules = filter(sys.modules.__contains__, _words_in(data) - {"builtins"})
        return any(name not in self._loaded and not goes_by_value(name) for name in modules)

    # -- definitions --------------------------------------------------------------------------------------------------
    def _define(self) -> None:
        """Make a definition of each part of the set-up. An unchanged part keeps its own, so it is not sent again."""
        baseline = self._inherited or Baseline(set(), {}, {})
        steps = [step for step in self._steps if step[:3] not in baseline.steps]
        states = {name: one.light for name, one in self._modules.items() if one.state is not baseline.states.get(name)}
        common = self._parts["states"][0]["states"] if self._parts else states
        changed = {name: state for name, state in states.items() if state is not common.get(name)}
        if len(changed) > CHANGED_MODULES_MAX or common.keys() - states.keys():
            common, changed = states, {}
        parts: dict[str, dict[str, Any]] = {
            "sources": {
                "sources": {name: one.own.source for name, one in self._modules.items() if one.own and one.own.is_sent}
            },
            "states": {"states": common},
            "settings": {"steps": steps, "settings": self._settings, "pools": self.pools},
            **{f"state of {name}": {"states": {name: state}} for name, state in changed.items()},
        }
        for name in states:
            for path, slot in self._modules[name].large.items():
                parts[f"{path} of {name}"] = {"slots": {(name, path): slot}}
        known, self._parts = self._parts, {}
        for title, part in parts.items():
            if title in known and known[title][0] == part:
                self._parts[title] = part, known[title][1]
            else:
                blob = pack(Kind.SETUP, UNNAMED, plain_pickle(part))
                self._parts[title] = part, Definition(self._variables.key(), blob, "set-up")
        reads = [*self._read_by_settings, *(read for step in steps for read in step.reads)]
        for name in states:
            reads += self._modules[name].reads
        self.reads = tuple(dict.fromkeys(reads))
        definitions = [definition for _, definition in self._parts.values()]
        if definitions != self.definitions:
            self.definitions = definitions
            self._on_change()

    def _current_plan(self, own: dict[str, own_modules.OwnModule]) -> Plan | None:
        """Return the plan for the statements that have run so far; None inside a runner, which has no script."""
        if rebuild.receiver is not None:  # a task that submits tasks passes on what its runner has received
            self._steps = list(received_steps)
            for name, state in received_states.items():
                self._assigned.setdefault(name, set()).update(p for p, slot in state.slots.items() if slot.assigned)
            return None
        source = script.current()
        line = source.current_line()
        begun = sum(statement.lineno < line for statement in source.body)
        ended = sum((statement.end_lineno or 0) < line for statement in source.body)
        moment = (source, begun + ended + len(script.cells()), list(own.values()))
        if moment != self._planned_for:
            if source.edited and self._plan is None:
                warn(f"{source.file} was edited while it ran, so the set-up of libraries at its top")
            self._plan = Plan(own, self._seeds)
            self._plan.add_others(self._variables.inheritance is not None)
            self._planned_for = moment
        return self._plan

    def _take_steps(self, plan: Plan, own: Container[str]) -> None:
        """Pickle the calls of a new plan, and warn once about each that it reports and no fork inherits."""
        inheritance = self._variables.inheritance
        self._steps, libraries = [], plan.libraries()
        for step in plan.steps:
            call = plan.calls.get(step)
            data, reads = self._dump((call.use.target.module, call.operations)) if call else (b"", ())
            self._steps.append(step._replace(data=data, reads=reads, library=libraries.get(step, "")))
        if not script.current().body:  # a notebook, whose imports are known only by their results
            modules = [value for value in _main_values() if type(value) is types.ModuleType]
            self._steps = [Step(0, module.__name__) for module in modules if module.__name__ in own]
        for step, reason in plan.reported.items():
            if step[:2] not in self._warned:
                self._warned.add(step[:2])
                if inheritance is None or not inheritance.surveying:
                    warn(f"the state that `{step.text}` leaves in its library", reason, step.line, is_certain=False)

    def _dump(self, value: Any) -> tuple[bytes, tuple[GlobalName, ...]]:
        """Return a value's pickle and the globals that it refers to. If pickling fails, loading the result does."""
        pickler = Pickler(GLOBAL, self._variables.names, find_name=self._variables.name_or_export)
        try:
            data = pickler.dumps(value)
        except Exception as error:
            return plain_pickle(Evaluated(bool, Unavailable(f"{_NO_PICKLE}: {error}"))), ()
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
            if name not in own:
                replaced.update(GlobalName(name, ".".join(map(str, path))) for path in paths)

    def _assigned_in(self, module: str) -> frozenset[SlotPath]:
        return frozenset((*self._assigned.get(module, ()), *self._patched.get(module, ())))

    def _describe_modules(self, own: dict[str, own_modules.OwnModule]) -> None:
        """Describe the own modules and the libraries that the program assigns to, unless they are unchanged."""
        before, self._modules = self._modules, {}
        adopted = [name for name in before if name in self._loaded]
        for name in dict.fromkeys([*own, *adopted, *filter(sys.modules.__contains__, self._assigned | self._patched)]):
            module = own_modules.read(name, self._loaded[name]) if name in self._loaded else None
            is_known = name in before and before[name].own is module
            self._modules[name] = before[name] if is_known else self._new_description(name, module)
        setup = self._plan.setup if self._plan else ()
        outdated = [
            one for name, one in self._modules.items() if not one.is_current(self._assigned_in(name), name in setup)
        ]
        if outdated or before.keys() != self._modules.keys():
            self._variables.exports.keep_only(self._modules)
            self._read_modules(outdated)

    def _read_modules(self, outdated: list[ModuleDescription]) -> None:
        self._reached.clear()
        for described in outdated:
            described.export(self._assigned_in(described.name))
        for described in outdated:
            waits.reading.turn_to(described.name if described.own else "")
            described.read(self._assigned_in(described.name), bool(self._plan and described.name in self._plan.setup))
        waits.reading.turn_to("")

    def _read_settings(self, plan: Plan | None) -> None:
        """Pickle the settings that differ from their defaults, or did so earlier. Costly ones are read on request."""
        requested = set(received_settings if plan is None else plan.copied)
        if "register_error" in script.current().mentioned:
            requested.add("codec error handler")
        namespaces = [script.current().mentioned, script.namespace(), *map(vars, self._loaded.values())]
        if any(name in names for name in _THREAD_LIMITERS for names in namespaces):
            requested.add("thread limits")
        # The first reading stays, so that later draws in the program reseed no runner.
        seed = self._settings.get("NumPy seed")
        if plan is not None and plan.seeds_numpy and seed is None:
            requested.add("NumPy seed")
        called = {call.use.target.module.partition(".")[0] for call in (plan.calls.values() if plan else ())}
        if plan is None or "matplotlib" in called:
            requested.add("Matplotlib backend")
        self._on_change()  # other threads must not compare an earlier call with the probes from here on
        self.probe.sample(requested)
        self._interpreter_probe.sample(requested)
        self._slow_settings = settings.read_slow()
        values = settings.read(requested).items()
        chosen = {name: one for name, one in values if name in self._settings or not settings.is_default(name, one)}
        self._read_by_settings = []
        self._settings = {name: self._dump_setting(name, value) for name, value in chosen.items()}
        if seed:
            self._settings["NumPy seed"] = seed

    def _dump_setting(self, name: str, value: Any) -> bytes:
        """Pickle a setting. If that fails, and for a registry's entry, each object in it may become a placeholder."""
        data, reads = self._dump(value)
        self._read_by_settings += reads
        if name in settings.SETTINGS and _NO_PICKLE.encode() not in data:
            return data
        return plain_pickle(self._in_parts(name, value))

    def _in_parts(self, name: str, value: Any) -> Any:
        if type(value) in (tuple, list):
            return type(value)(self._in_parts(name, one) for one in value)
        if type(value) is dict and PLAIN.issuperset(map(type, value)):
            return {key: self._in_parts(name, one) for key, one in value.items()}
        if type(value) in PLAIN:
            return value
        data, reads = self._dump(value)
        self._read_by_settings += reads
        return Evaluated(settings.load_part, name, data)


def _words_in(data: bytes) -> set[str]:
    return {word.decode(errors="replace") for word in set(_WORD.findall(data))}


def key_of(code: Any) -> object:
    """Return a key for an item of `Pickler.code`. Items with equal keys reach the same names."""
    if type(code) is GlobalName:
        return code
    if _is_made_often(code):
        return id(code.__code__)
    return (id(code), id(code.__code__)) if type(code) is types.FunctionType else id(code)


def _is_made_often(value: Any) -> bool:
    """Return whether the value is a closure or a lambda, which its code stands for. It may hold much data."""
    return type(value) is types.FunctionType and "<" in value.__qualname__


def _main_values() -> list[Any]:
    return list(script.namespace().copy().values())
