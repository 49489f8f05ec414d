"""Select the globals that go with a call: those that it names, and as many more as its `Reach` requires.

    selection, big = selector.select(reads, Reach.NAMES, scripts)

`Selector.select` is the only rule, for a function and for its arguments alike. Each submit compares the selected
globals with what was sent, so the smallest reach that is safe is also the fastest. Big data is selected only once a
submitted function reads it by name, and is compared only for the functions that read it.

Threads: `Selector.covers` runs in any thread, and everything else under the lock of `program`.
"""

import enum
import re
import sys
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final

from zcluster.tasks.protocol import Definition, Options
from zcluster.tasks.shipping.definitions import GlobalName, ResolvedContext
from zcluster.tasks.shipping.globals.changes import ChangeDetector, Snapshot
from zcluster.tasks.shipping.globals.variables import Variable, Variables
from zcluster.tasks.shipping.pickling.modules import globals_of, goes_by_value, is_script
from zcluster.tasks.shipping.pickling.value_types import has_name
from zcluster.tasks.shipping.setup.preparation import SetupDescriber

NAMED_SELECTIONS_MAX: Final = 256
Scripts = tuple[str, ...]
"""The scripts whose globals a call may get. The first is `__main__` in its runner. Most programs have only one."""


class Reach(enum.IntEnum):
    """How much of the program a call can get at. `globals.reach` judges that from its code."""

    NAMES = 0
    """Only the globals that it names, all of which are functions, constants or harmless modules."""
    CODE = 1
    """Every function and class, and the data that they read: through `pickle`, or an object that a task has left."""
    ALL = 2
    """All globals, because it uses `globals()`, `eval` or the like. Runners bind them before the task runs."""


class Selection:
    """Variables that are sent together, and the contexts that were made of them.

    Attributes:
        contexts: by the task options in them.
        common: the definitions other than globals that those contexts contain.
        detector: detects a change of any of the variables.
    """

    def __init__(self, variables: dict[GlobalName, Variable], reach: Reach, scripts: Scripts) -> None:
        self.variables = variables
        self.reach = reach
        self.scripts = scripts
        self.contexts: dict[Options, ResolvedContext] = {}
        self.common: list[Definition] = []
        self._incomplete: list[bytes] | None = None
        self.detector = ChangeDetector()
        modules: dict[str, tuple[list[str], list[Any]]] = {}
        for (module, name), variable in variables.items():
            if variable.is_tracked:
                names, values = modules.setdefault(module, ([], []))
                names.append(name)
                values.append(variable.value)
            self.detector.add(variable.detector)
        for module, (names, values) in modules.items():
            self.detector.add_names(globals_of(module), names, values)

    def lacks(self, data: bytes) -> bool:
        """Return whether a pickle names functions or classes that read data which was left out or not compared."""
        if self._incomplete is None:
            incomplete = {
                name
                for name, one in self.variables.items()
                if one.left_out or one.detector.big or (one.reflective and self.reach < Reach.ALL)
            }
            grown = bool(incomplete)
            while grown:
                more = {
                    name for name, one in self.variables.items() if not incomplete.isdisjoint(one.reads)
                } - incomplete
                incomplete |= more
                grown = bool(more)
            self._incomplete = [one.variable.encode() for one in incomplete if has_name(self.variables[one].value)]
        return any(mentions(data, name) for name in self._incomplete)

    def eager(self) -> list[GlobalName]:
        """Return the globals that tasks may find without naming them, in the order of their definition."""
        names = [name for name in _globals_in(self.scripts) if name in self.variables]
        if self.reach is Reach.ALL:
            return list(dict.fromkeys([*names, *(name for name, one in self.variables.items() if not one.is_tracked)]))
        return [name for name in names if _extends_a_library(self.variables[name].value)]


class Selector:
    """Makes the selections of one program, and reuses each one for as long as its variables are unchanged.

    Args:
        on_replaced: called when a selection that many functions share is replaced.
    """

    def __init__(self, variables: Variables, setup: SetupDescriber, on_replaced: Callable[[], None]) -> None:
        self._variables = variables
        self._setup = setup
        self._on_replaced = on_replaced
        self._named: OrderedDict[tuple[GlobalName, ...], Selection] = OrderedDict()  # for `Reach.NAMES`, by the reads
        self._shared: dict[tuple[Reach, Scripts], Selection] = {}  # for a wider reach; all functions share it
        self._named_are_wanted = False  # `want_named` has run since the last addition to `_named`

    def select(self, reads: tuple[GlobalName, ...], reach: Reach, scripts: Scripts) -> tuple[Selection, list[Snapshot]]:
        """Return the selection for a call that names these globals, and the big data in it that the call reads.

        Args:
            reach: that of the call's own code. The globals that it names may widen it.
        """
        reached = self._variables.collect(reads, True)
        stays_named = reach is Reach.NAMES and all(variable.closed for variable in reached.values())
        if self._setup.reads:
            reached = self._variables.collect([*reads, *self._setup.reads], True)
        if stays_named:
            return self._select_named(reads, reached, scripts), []
        reflective = self._setup.reflective or any(variable.reflective for variable in reached.values())
        return self._select_shared(reached, Reach.ALL if reflective else max(reach, Reach.CODE), scripts)

    def _select_named(
        self, reads: tuple[GlobalName, ...], reached: dict[GlobalName, Variable], scripts: Scripts
    ) -> Selection:
        selection = self._named.get(reads)
        if selection is None or selection.variables != reached or selection.scripts != scripts:
            self._named_are_wanted = False
            selection = self._named[reads] = Selection(reached, Reach.NAMES, scripts)
            if len(self._named) > NAMED_SELECTIONS_MAX:
                self._named.popitem(last=False)
        return selection

    def _select_shared(
        self, reached: dict[GlobalName, Variable], reach: Reach, scripts: Scripts
    ) -> tuple[Selection, list[Snapshot]]:
        """Return the selection that all functions of this reach share, and the big data that this call reads.

        The `reached` globals become wanted for good. The selection is replaced if any of its variables has changed.
        """
        table, reflective = self._variables, reach is Reach.ALL
        table.wanted.update(dict.fromkeys(reached))
        others = [*_globals_in(scripts), *within(scripts, table.older)] if reflective else []
        others = [name for name in others if name.variable[:2] != "__"]
        wanted = [*reached, *within(scripts, table.wanted)]
        if reflective or not table.stored.isdisjoint(reached):  # objects that tasks have left there may read anything
            reached = table.collect(wanted, True)
        variables = table.collect([*within(scripts, table.functions), *wanted, *others], False, reflective)
        known = self._shared.get((reach, scripts))
        if known is None or known.variables != variables:
            self._share(Selection(variables, reach, scripts))
        elif not known.detector.keys_unchanged():
            self._share(known)
        read = [variables[name] for name in (variables if reflective else reached) if name in variables]
        return self._shared[reach, scripts], [big for variable in read for big in variable.detector.big]

    def _share(self, selection: Selection) -> None:
        """Keep a copy of the selection whose detector also notices new globals and changes of the set-up."""
        copy = Selection(selection.variables, selection.reach, selection.scripts)
        copy.contexts, copy.common = selection.contexts, selection.common
        for module in self._variables.modules:
            if module in selection.scripts or not is_script(module):
                copy.detector.add_keys(globals_of(module))
        copy.detector.add(self._setup.detector)
        self._shared[selection.reach, selection.scripts] = copy
        self._on_replaced()

    def follow_setup(self) -> None:
        """Detect changes of the set-up as it was read just now."""
        for selection in list(self._shared.values()):
            self._share(selection)

    def want_named(self) -> None:
        """Make the wider selections include what any function names, since the result of its task may refer to it."""
        self._variables.wanted.update((name, None) for reads in self._named for name in reads)
        self._named_are_wanted = True

    def reach_of(self, context: ResolvedContext) -> Reach:
        """Return the reach that a context is known to serve."""
        selection = self._shared_of(context)
        return Reach.NAMES if selection is None else selection.reach

    def covers(self, context: ResolvedContext, data: bytes, has_inputs: bool) -> bool:
        """Return whether a context has all that the functions and classes named in pickled arguments can reach.

        Args:
            has_inputs: the arguments will also include results of tasks.
        """
        selection = self._shared_of(context)
        return selection is not None and not selection.lacks(data) and (self._named_are_wanted or not has_inputs)

    def _shared_of(self, context: ResolvedContext) -> Selection | None:
        """Return the current shared selection from which a context was made, or None."""
        return next((one for one in list(self._shared.values()) if context in one.contexts.values()), None)

    def forget_shared(self) -> None:
        """Drop the selections that may hold mutable data."""
        self._shared.clear()

    def forget_all(self) -> None:
        self._shared.clear()
        self._named.clear()


def _globals_in(scripts: Scripts) -> Iterator[GlobalName]:
    for module in scripts:
        yield from (GlobalName(module, name) for name in globals_of(module).copy())


def within(scripts: Scripts, names: Iterable[GlobalName]) -> list[GlobalName]:
    """Leave out the globals of other scripts."""
    return [name for name in names if name.module in scripts or not is_script(name.module)]


def mentions(data: bytes, name: bytes) -> bool:
    """Return whether a pickle has `name` as a whole word: in a reference, in a nested pickle, or in a string."""
    if name not in data:
        return False
    word = re.escape(name)
    # A short string follows the opcode 0x8c and its length, which may look like a letter.
    return re.search(rb"%b(?!\w)(?:(?<!\w%b)|(?<=\x8c.%b))" % (word, word, word), data, re.DOTALL) is not None


def _extends_a_library(value: Any) -> bool:
    """Return whether the value is a class whose imported base may look for its subclasses."""
    if not issubclass(type(value), type) or not goes_by_value(str(value.__module__)):
        return False
    modules = {str(base.__module__) for base in value.__mro__}
    return any(not goes_by_value(one) and one.partition(".")[0] not in sys.stdlib_module_names for one in modules)
