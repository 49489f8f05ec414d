"""Choose the library calls at the top of the script that runners repeat (`replay`).

    import pillow_avif                          an import, for its side effects
    matplotlib.use("Agg")                       a library call whose name says that it configures
    sqlite3.register_adapter(Point, adapt)
    shutil.rmtree("output")                     not repeated, like every other statement

A library may keep such state anywhere, even in C, so it cannot always be copied. Each library call that `top_level`
finds has one of five fates:

    repeated    its name says that it configures, it certainly ran, `scope` knows the values that its arguments had,
                and every call that may undo it is repeated too
    copied      it is known to change one of the `settings`, which is then read from the program
    ignored     it acts at once, concerns only the program's process or data, or `settings` or `environment` covers it
    recomputed  like the first, but its arguments or conditions are not known, so runners run its source (`excerpts`)
    left out    none of these

The last two give a warning, and `module_state` sends the library's data that the call is seen to change (`effects`).

A call with small, known arguments, as in `matplotlib.use(os.getenv("BACKEND"))`, is repeated with copies. A call is
recomputed if it has a computed argument, an object of the script, or a condition that calls a function. It is left out
if it is inside `with`, `while` or a loop over a function's result, if it needs a global that was reused or cannot be
pickled, or if a call that is not repeated may undo it.

Close a gap with a warning, not with another name in the patterns below.
tests/unit/tasks/shipping/test_replay_patterns.py has a table of examples for each pattern.
"""

import ast
import builtins
import contextvars
import enum
import functools
import itertools
import re
import sys
import types
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter, itemgetter, methodcaller
from typing import Any, Final, NamedTuple

from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.lazy_imports import dotted_name
from zcluster.tasks.shipping.pickling.modules import is_library
from zcluster.tasks.shipping.pickling.pickler import FINGERPRINT, Pickler
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CONTAINERS, LAZY, is_frozen
from zcluster.tasks.shipping.setup.effects import Effects
from zcluster.tasks.shipping.setup.excerpts import excerpt
from zcluster.tasks.shipping.setup.module_state import SlotPath, value_at
from zcluster.tasks.shipping.setup.own_modules import OwnModule
from zcluster.tasks.shipping.setup.registries import TASK_SIGNALS
from zcluster.tasks.shipping.setup.replay import Step
from zcluster.tasks.shipping.setup.scope import ModuleAttribute, Scope
from zcluster.tasks.shipping.setup.settings import CHANGED_BY, COVERED
from zcluster.tasks.shipping.setup.top_level import TopLevel, Use
from zcluster.tasks.shipping.setup.writes import Writes

_CONFIGURES: Final = re.compile(
    r"(set|add)(_\w+|[A-Z]\w*)|(un)?register\w*|config(ure\w*)?|(un)?install\w*|(en|dis)able\w*|(de)?activate\w*"
    r"|(?!patch$)\w*patch\w*|use(_\w+)?|pandas|(manual_)?seed\w*"
)
"""Names of functions and methods that configure their library."""
_CONFIGURES_MODULE: Final = re.compile(r"set(?!p$)\w*|apply|rc|signal|stack_size|pickle")
"""Further such names, which count only for a function of a module."""
_CHANGES_CONTAINER: Final = frozenset(("update", "append", "insert", "extend", "add", "setdefault", "remove", "set"))
"""Further such names, which count only for a method of an object that holds settings."""
_NEVER: Final = re.compile(
    r"(zcluster|logging(?!\.(addLevelName|setLoggerClass))|warnings|atexit|multiprocessing(?!\.reduction)|concurrent|os|posix|gc|random"
    r"|faulthandler|tracemalloc|gevent|eventlet|setuptools|setproctitle|coverage|threadpoolctl|joblib|locale|decimal"
    r"|asyncio\.set_event_loop$|django\.(setup|conf\.settings\.configure)|numpy\.random"
    r"|sys\.(set\w+|path|argv|std\w+|__std\w+|\w+hook))(\.|$)"
)
"""Calls that concern only the program's process, or that `environment` or `settings` pass on."""
_WELL_KNOWN: Final = re.compile(
    r"(numpy|pandas|scipy|sklearn|matplotlib|seaborn|dotenv|rich|tqdm|click|typer|colorama|requests|httpx|loguru)\..*"
)
"""Calls that need no warning, because `settings` covers their library."""
_ACTS: Final = re.compile(
    r".*\.(\w*(save|write|dump|print|show|plot|download|upload|send|log|check|assert)\w*"
    r"|debug|info|warn(ing)?|error|echo|run|main|sleep|close|get|put|post|patch|delete|remove|mkdir|makedirs)"
)
"""Calls that need no warning, because they act at once and leave no set-up behind."""
_TASK_SIGNALS: Final = re.compile("|".join(TASK_SIGNALS))
"""Finds the signals whose handlers also apply to tasks, in the source of a call of `signal.signal`."""
_NOT_COPIED: Final = re.compile(
    r"(zcluster|logging\.root|multiprocessing|concurrent|os\.environ|sys\.(path|argv|modules|std\w+|\w+hook))(\.|$)"
)
"""Attributes of modules whose assignments apply only to the program, or that `environment` passes on."""
_SETTINGS_NAME: Final = re.compile(r"config|option|setting|registry|rcParams", re.IGNORECASE)
"""Parts of a name that mark an object as a holder of settings."""


class Verdict(enum.Enum):
    """The judgement of a library call by its name."""

    CONFIGURES = enum.auto()  # runners repeat it, if that is possible
    UNCLEAR = enum.auto()  # it is never repeated, but may be traced or reported
    IGNORED = enum.auto()  # runners need nothing of it, or get its effect in another way


class Call(NamedTuple):
    """A use of a library at the top of the script.

    Attributes:
        configures: its verdict is CONFIGURES.
        operations: the functions that lead from its module to its effect, or an excerpt. Empty if there is neither.
    """

    step: Step
    use: Use
    configures: bool
    operations: list[Any]
    effects: Effects


class Plan:
    """The set-up in those statements of the script that have run.

    Args:
        own: the program's own modules.
        seeds: seeding a random generator counts as set-up.

    Attributes:
        steps: the imports and the calls to repeat, in order.
        calls: all calls of libraries, by their steps.
        assigned: the attributes of modules that the script assigns, or that a traced call changes.
        setup: the modules that the top of the script changes.
        seeds_numpy: the script seeds `numpy.random`.
        copied: the settings that replace the calls which cannot be repeated.
        reported: the calls that need a warning, each with the reason.
    """

    def __init__(self, own: dict[str, OwnModule], seeds: bool) -> None:
        self.steps: list[Step] = []
        self.calls: dict[Step, Call] = {}
        self.assigned: dict[str, set[SlotPath]] = {}
        self.seeds_numpy = False
        self.copied: set[str] = set()
        self.reported: dict[Step, str] = {}
        self._own = own
        self._script = script.current()
        self._seeds = seeds and self._script.guarded  # without a guard there is no spawned child to agree with
        self._effects_of = functools.cache(Effects)
        line = self._script.current_line()
        started = [statement for statement in self._script.body if statement.lineno <= line]
        top = self._top = TopLevel(started, own)
        self.setup = top.entered
        for statement in started:
            if statement.lineno < line and not script.is_guard(statement):
                top.uses.append(statement)
                if (statement.end_lineno or 0) < line:
                    top.read_top(statement)
        self.setup.update(target.module for target in top.assigned if target and is_copied(target.dotted))
        for target in [*top.assigned, *map(top.scope.resolve, self._script.assigned)]:
            self._note_assignment(target)
        for use in top.uses:
            if isinstance(use, Use):
                self._add_use(use)
            else:
                self._add_imports(use)
        self._decide()

    def libraries(self) -> dict[Step, str]:
        """Return the steps that are exact calls to a library, like all earlier calls to it, each with that library."""
        exact, found, incomplete = set(self.steps) - self.reported.keys(), {}, set(self._own)
        for step, call in self.calls.items():
            package = call.use.target.module.partition(".")[0]
            if step not in exact and not COVERED.match(call.use.target.dotted):
                incomplete.add(package)
            elif package not in incomplete and is_library(package):
                found[step] = package
        return found

    def add_others(self, is_inherited: bool) -> None:
        """Send what the `script.others` of the program's own assign. Report the rest, unless forks inherit it."""
        for source, namespace, remedy, line in script.others(is_inherited):
            scope = Scope(namespace, source.imports, Writes([], []))
            assigned = [target for target in map(scope.resolve, sorted(source.assigned)) if target]
            lost = []
            if script.is_installed(source.file):
                lost = [f"the assignment to {one.dotted}" for one in assigned if one.path and is_copied(one.dotted)]
            else:
                for target in assigned:
                    self._note_assignment(target)
            for node in script.unguarded(source.body):
                if isinstance(node, ast.Expr) and isinstance(node.value, ast.Call):
                    called = scope.resolve(script.path_of(node.value.func))
                    is_setup = called and called.path and called.module not in self._own and _needs_repeating(called)
                    if is_setup and not node.lineno <= line <= (node.end_lineno or 0):  # that call runs the program
                        lost.append(f"`{ast.unparse(node)}`")
            for subject in () if is_inherited else lost:
                script.report_lost_setup(subject, f"{source.file} does not count as the script", remedy)

    def _add_imports(self, statement: ast.stmt) -> None:
        """Add a step for each module that a statement imports, and that runners have to import too."""
        for node in script.unguarded([statement]):
            names: list[str] = []
            if isinstance(node, ast.Import):
                names = [alias.name for alias in _not_lazy(node, "") if _is_library_or_submodule(alias.name)]
            elif isinstance(node, ast.ImportFrom):
                module = _source_module(node)
                aliases = _not_lazy(node, f"{module}.")
                candidates = [module, *(f"{module}.{alias.name}" for alias in aliases)] if aliases else []
                names = [name for name in candidates if is_library(name)]
            elif isinstance(node, ast.Call):
                names = [name for name in self._dynamic_imports(node) if is_library(name)]
            self.steps += [Step(statement.lineno, name) for name in names]

    def _dynamic_imports(self, call: ast.Call) -> list[str]:
        """Return all own modules if the call imports by a computed name, as a loop over plug-ins does."""
        path = script.path_of(call.func)
        if not path:
            return []
        function = value_at(script.namespace().get(path[0]), path[1:])
        names = {path[-1]}
        if type(function) is types.FunctionType and self._top.definition(function) is not None:
            names |= analyze(function.__code__).names
        if names.isdisjoint(("import_module", "__import__", "exec_module")):
            return []
        return list(self._own)

    def _add_use(self, use: Use) -> None:
        """Add a call and its step, unless it is to be ignored. `_decide` may remove the step again."""
        verdict = self._judge(use)
        if verdict is Verdict.IGNORED:
            return
        may_add = use.target.path[-1] in _CHANGES_CONTAINER  # as in `number = logger.add(sink)`
        if verdict is Verdict.UNCLEAR and use.kept and not may_add:
            return  # the script calls it for its result
        configures = verdict is Verdict.CONFIGURES
        # The entries of a registry may arrive first, and then `unregister_dialect` finds nothing to remove.
        tolerant = use.tolerant or use.target.dotted == "csv.unregister_dialect"
        step = Step(use.statement.lineno, _source_text(use), len(self.calls), tolerant=tolerant)
        operations = []
        if configures and not use.kept:
            operations = _operations(use)
        is_call = isinstance(use.links[0], ast.Call)
        effects = self._effects_of(use.target, is_call, is_call and len(use.links) > 1)
        self.calls[step] = Call(step, use, configures, operations, effects)
        self.steps.append(step)

    def _judge(self, use: Use) -> Verdict:
        """Judge a call by its name and form. The first rule that applies decides.

        This also adds to `seeds_numpy` and `setup`.
        """
        target = use.target
        first, last = use.links[0], use.links[-1]
        name = str(target.path[-1])
        owner = target.owner.value
        is_own = target.module in self._own
        if "seed" in name and not use.kept:
            self.seeds_numpy |= self._seeds and target.module.startswith("numpy.random")
            return _configures_or_ignored(
                self._seeds and not _NEVER.match(target.dotted) and _CONFIGURES.fullmatch(name)
            )
        if _NEVER.match(target.dotted):
            return Verdict.IGNORED
        if name == "signal" and not _TASK_SIGNALS.search(ast.unparse(first)):
            return Verdict.IGNORED
        if is_own and not use.kept:
            self.setup.add(target.module)
        if isinstance(first, ast.Subscript):  # `matplotlib.rcParams["font.size"] = 9`
            is_sent = is_own and (type(target.value) in CONTAINERS or not isinstance(target.value, dict))
            if is_sent or isinstance(last, ast.Call):
                return Verdict.IGNORED
            return _configures_or_ignored(_is_settings(target, target.value))
        if is_own and (type(owner) in CONTAINERS or self._top.definition(getattr(target.value, "__func__", 0))):
            return Verdict.IGNORED  # `module_state` sends the effect
        is_bare_decorator = hasattr(use.statement, "decorator_list") and not hasattr(last, "lineno")
        if is_bare_decorator:
            return _configures_or_unclear(name.startswith("register"))
        if last is not first:  # `gettext.translation(...).install()`, `mock.patch(...).start()`
            method = getattr(getattr(last, "func", None), "attr", "")
            return _configures_or_ignored(method == "install" or (method == "start" and "patch" in target.path))
        return _configures_or_unclear(_has_configuring_name(target, owner))

    def _decide(self) -> None:
        """Keep the steps of the calls that are repeated or recomputed. Copy, ignore or report any other."""
        calls = [call for call in self.calls.values() if not self._needs_no_step(call)]
        inexact = {_place_of(call): call for call in calls if call.configures and not call.operations}
        recomputable = {place for place, call in inexact.items() if self._can_recompute(call)}
        possible = {call.step: call for call in calls if call.operations or _place_of(call) in recomputable}
        left_out = list({_place_of(call): call for call in calls if call.step not in possible}.values())
        chosen = []
        for call in calls:
            if call.step not in possible:
                self._report(call, "workers cannot repeat it")
                continue
            rivals = list(_rivals_of(call, possible.values(), left_out))
            if rivals:
                self._report(call, f"`{rivals[0].step.text}` may undo it")
            if all(_has_other_subject(rival, call) for rival in rivals):
                chosen.append(call)
        kept: set[Step] = set()
        for _, group in itertools.groupby(chosen, key=lambda call: call.use.reading.statement):
            kept.update(self._steps_of_statement(list(group)))
        self.steps = [step for step in self.steps if step in kept or step not in self.calls]

    def _needs_no_step(self, call: Call) -> bool:
        """Return whether the call's whole effect reaches the runners in another way. This adds to `copied`."""
        dotted = call.use.target.dotted
        if COVERED.match(dotted):
            return True
        if call.operations:
            return False
        if dotted in CHANGED_BY:
            self.copied.add(CHANGED_BY[dotted])
            return True
        return _changes_only_its_argument(call)

    def _can_recompute(self, call: Call) -> bool:
        """Return whether the call has an excerpt, and runners have its variables at that time.

        They take an object that the script also names as `library.name` from there, and so only after all steps.
        """
        namespace = self._top.scope.namespace
        found = None if call.use.kept else excerpt([call.use], namespace)
        if found is None:
            return False
        named = [place for place in call.effects.places.values() if place.path[0] in self._script.mentioned]
        held = {id(place.value) for place in named if not is_frozen(place.value)}
        return held.isdisjoint(id(namespace.get(name)) for name in found.variables)

    def _steps_of_statement(self, calls: list[Call]) -> Iterator[Step]:
        """Yield the steps for one top-level statement. Successive calls that are recomputed share the first's step."""
        inexact = [call for call in calls if not call.operations]
        for call in inexact:
            unknown = "arguments" if call.use.certain else "conditions"
            self._report(call, f"workers evaluate its {unknown} again, perhaps with another result")
        if any(call.use.tolerant for call in calls) and not all(call.use.certain for call in inexact):
            inexact = calls  # a handler depends on the calls in its `try` block
        statements = {call.use.statement for call in inexact}
        done: set[ast.stmt] = set()
        for is_recomputed, group in itertools.groupby(calls, key=lambda call: call.use.statement in statements):
            run = [call for call in group if call.use.statement not in done]
            if not is_recomputed:
                yield from (call.step for call in run)
            elif run and (operation := excerpt([call.use for call in run], self._top.scope.namespace)):
                done.update(call.use.statement for call in run)  # an excerpt covers all turns of a loop
                run[0].operations[:] = [operation]
                yield run[0].step

    def _report(self, call: Call, reason: str) -> None:
        """Warn of a call that is not repeated exactly, if it may matter, and send the data that it visibly changes."""
        effects = call.effects
        if call.use.target.dotted in CHANGED_BY:
            self.copied.add(CHANGED_BY[call.use.target.dotted])
            return
        places = [] if call.use.kept else effects.plain_places()
        if call.configures and not call.use.kept:
            self.reported[call.step] = reason
            places += [place for place in effects.places.values() if effects.is_visible() or callable(place.value)]
        elif self._may_matter(call):
            self.reported[call.step] = ""
        for place in places:
            self._note_assignment(place)

    def _may_matter(self, call: Call) -> bool:
        """Return whether a call may have changed a library that the script's functions or its own modules use."""
        use = call.use
        target = use.target
        if target.module in self._own or not is_library(target.module):
            return False
        is_noticed = not (use.kept or _WELL_KNOWN.match(target.dotted) or _ACTS.fullmatch(target.dotted))
        if hasattr(use.statement, "decorator_list"):  # one that leaves its function as it is has only a side effect
            decorated = use.scope.namespace.get(vars(use.statement)["name"])
            is_noticed &= self._top.definition(decorated) is use.statement and not vars(decorated)
        is_lost = call.effects.changes_its_object and not call.effects.plain_places()
        if not is_lost and not (is_noticed and self._script.guarded):
            return False
        main = script.namespace()
        used = [main[name] for name in self._script.names & main.keys()]
        for own in self._own.values():
            used += vars(own.module).copy().values()
        package = target.module.partition(".")[0]
        return script.path_of(use.links[0].func)[0] in self._script.names or package in map(_package_of, used)

    def _note_assignment(self, target: ModuleAttribute | None) -> None:
        """Add an attribute to `assigned`, unless it concerns only the program."""
        if target is not None and target.path and is_copied(target.dotted):
            self.assigned.setdefault(target.module, set()).add(target.path)


def _place_of(call: Call) -> tuple[object, ...]:
    """Return a key that is the same for each turn of a loop."""
    return call.use.reading.statement, call.use.statement, call.step.text, call.use.kept


def _rivals_of(call: Call, possible: Iterable[Call], left_out: list[Call]) -> Iterator[Call]:
    """Yield the calls that are left out although they may undo this one, or an earlier one on the same state."""
    first = next(other for other in possible if other.effects.overlaps(call.effects))
    for other in left_out:
        if other.step.turn < first.step.turn or not other.effects.overlaps(call.effects):
            continue
        dotted = other.use.target.dotted
        is_noticed = is_library(other.use.target.module) and not _ACTS.fullmatch(dotted)
        may_undo = other.effects.writes and not _WELL_KNOWN.match(dotted) and (is_noticed or not other.effects.opaque)
        if other.configures or (may_undo and not other.use.kept):
            yield other


def _has_other_subject(rival: Call, call: Call) -> bool:
    """Return whether the rival's first argument is a key or data of the program that the call does not mention."""
    arguments = getattr(rival.use.links[0], "args", [])
    is_key = len(arguments) > 1 and isinstance(arguments[0], ast.Constant) and rival.use.target == call.use.target
    is_data = not rival.configures and _gets_data(rival.use)
    return (is_key or is_data) and ast.unparse(arguments[0]) not in map(ast.unparse, ast.walk(call.use.links[-1]))


def _configures_or_ignored(configures: object) -> Verdict:
    if configures:
        return Verdict.CONFIGURES
    return Verdict.IGNORED


def _configures_or_unclear(configures: bool) -> Verdict:
    if configures:
        return Verdict.CONFIGURES
    return Verdict.UNCLEAR


def _has_configuring_name(target: ModuleAttribute, owner: Any) -> bool:
    """Return whether the name of a function or method says that it configures. `owner` has it as an attribute."""
    name = str(target.path[-1])
    is_settings = _is_settings(target.owner, owner)
    # A method of any other object may be a request to a server, as in `client.set_name(...)`.
    is_registry = is_settings or isinstance(owner, types.ModuleType | types.FunctionType | type)
    if is_registry and _CONFIGURES.fullmatch(name):
        return True
    is_function_of_module = len(target.path) == 1
    if is_function_of_module and _CONFIGURES_MODULE.fullmatch(name):
        return True
    return is_settings and name in _CHANGES_CONTAINER


def _needs_repeating(target: ModuleAttribute) -> bool:
    is_covered = _NEVER.match(target.dotted) or COVERED.match(target.dotted) or target.dotted == "signal.signal"
    return not is_covered and _has_configuring_name(target, target.owner.value)


def _source_module(node: ast.ImportFrom) -> str:
    """Return the absolute name of the module in one of the script's `from MODULE import ...` statements."""
    package = ""
    if node.level:
        script_package = str(script.namespace().get("__package__"))
        package = script_package.rsplit(".", node.level - 1)[0]
    return ".".join(filter(None, [package, node.module]))


def _not_lazy(node: ast.Import | ast.ImportFrom, prefix: str) -> list[ast.alias]:
    """Return the parts of an import statement, except those that are lazy and still unused."""
    main = script.namespace()
    bound = {alias: main.get(alias.asname or alias.name.partition(".")[0]) for alias in node.names}
    return [alias for alias, one in bound.items() if type(one) is not LAZY or dotted_name(one) != prefix + alias.name]


def _source_text(use: Use) -> str:
    """Return the source that warnings show for a use: the call, or else the whole assignment."""
    if isinstance(use.links[-1], ast.Call):
        return ast.unparse(use.links[-1])
    return ast.unparse(use.statement)


def _operations(use: Use) -> list[Callable[[Any], Any]]:
    """Return functions that repeat a use exactly. The first takes the module, and each other the previous result.

    The list is empty if a value is not known, or if a call may not have run.
    """
    operations: list[Callable[[Any], Any]] = [attrgetter(".".join(map(str, use.target.path)))]
    values: list[Any] = []
    try:
        for link in use.links:
            if isinstance(link, ast.Call):
                if not use.certain:
                    return []
                args, kwargs = use.scope.arguments(link)
                values += [*args, *kwargs.values()]
                operations.append(methodcaller("__call__", *args, **kwargs))
            elif isinstance(link, ast.Subscript):
                key = use.scope.value(link.slice)
                values.append(key)
                operations.append(itemgetter(key))
            else:
                operations.append(attrgetter(link.attr))
        last = use.links[-1]
        if isinstance(last, ast.Subscript):
            operations[-1] = _assignment(use, operations, "item", key)
        elif not isinstance(last, ast.Call):
            operations[-1] = _assignment(use, operations, "attr", last.attr)
    except Exception:
        return []
    if any(value is ABSENT for value in values):
        return []
    return operations


def _assignment(use: Use, way: list[Callable[[Any], Any]], kind: str, key: Any) -> Callable[[Any], Any]:
    """Return a function that assigns or deletes the item or attribute at the end of `way`, as the script did.

    If the assigned value is not known, the function assigns the value that the program has there now.

    Args:
        kind: "item" or "attr".
    """
    if use.certain and isinstance(use.statement, ast.Delete):
        return methodcaller(f"__del{kind}__", key)
    value: Any = ABSENT
    if use.certain and isinstance(use.statement, ast.Assign):
        value = use.scope.value(use.statement.value)
    if value is ABSENT:
        value = sys.modules[use.target.module]
        for operation in way:
            value = operation(value)
        if isinstance(getattr(use.statement, "value", None), ast.Call):
            Pickler(FINGERPRINT, {}).dumps(value)  # if this raises, runners have to compute the value
    return methodcaller(f"__set{kind}__", key, value)


def _changes_only_its_argument(call: Call) -> bool:
    """Return whether a call like `networkx.freeze(graph)` gets data of the program, and has nowhere to keep it."""
    return _gets_data(call.use) and not (call.effects.state or call.effects.opaque or call.effects.delegates)


def _gets_data(use: Use) -> bool:
    """Return whether the first argument is a mutable global of the program, or a local variable."""
    path = script.path_of(next(iter(getattr(use.links[0], "args", ())), ast.Pass()))
    names = vars(builtins) | use.scope.namespace
    return bool(path) and not is_frozen(names.get(path[0], []))


def is_copied(*path: str) -> bool:
    """Return whether an assignment to this attribute of a module applies to the runners, too."""
    return not _NOT_COPIED.match(".".join(path))


def _package_of(value: Any) -> str:
    """Return the top-level package of a module, a function or a class; for any other value, that of its class."""
    if type(value) is types.ModuleType:
        return value.__name__.partition(".")[0]
    if type(value) is not types.FunctionType and not issubclass(type(value), type):
        value = type(value)
    return str(value.__module__).partition(".")[0]


def _is_settings(target: ModuleAttribute, owner: Any) -> bool:
    """Return whether an object holds its data in this process, judging by its type or its name."""
    named = _SETTINGS_NAME.search(".".join(map(str, target.path)))
    return isinstance(owner, dict | list | set | contextvars.ContextVar) or named is not None


def _is_library_or_submodule(name: str) -> bool:
    """Return whether runners repeat `import NAME`.

    Besides libraries, that covers `import xml.dom.minidom`: it adds an attribute to its package, which tasks may reach.
    """
    package, dot, _ = name.partition(".")
    return is_library(name) or (bool(dot) and package in sys.stdlib_module_names and name in sys.modules)
