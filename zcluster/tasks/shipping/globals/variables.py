"""Pickle each global of a program as a definition, and pickle it again when it has changed.

The rule for what is sent, and when:

  1. A global is sent with a task if the submitted function reads it, directly or through other globals.
  2. A global that `selection` adds in case a task needs it is sent only if it is small (`is_light`), or if an earlier
     submitted function has read it. For a task that looks globals up by reflection, the limit is MODERATE_BYTES_MAX.
     In place of a bigger one, runners get a text that says why it is missing.
  3. A global is pickled once. It is pickled again when its name refers to another object, or when the object has
     changed. Big data is compared only for a task that reads it.
  4. No content is sent for a global that a runner can find or create itself: a second name for another global, a view
     of another array, an unchanged object of an imported module, or a random generator without a seed. A library's
     table does go with its content, whatever its size, and a runner refills its own.
  5. A global that cannot be pickled is sent as a placeholder, which raises an error when a task uses it.
  6. Runners that are forks of the program have all globals already, so they get only later changes.

At each submit that misses the fast path, `scan` notes which functions and classes exist, and under which names objects
are known. Then `collect` applies rules 1 and 2, `_refresh` rule 3, `_dump_without_content` rule 4, and `_dump_global`
rule 5. `inherit` prepares rule 6, once before the fork.

    rate = 2                               a `Variable`: its definition, and a detector for its changes
    def price(n): return n * rate          a `Variable` that reads `rate`

Not here: the submitted function itself (`program`), and the receiving end (`binding`).
Threads: every method but `big_unchanged`, `dump_by_value` and `may_name_own_code` runs under the lock of `program`.
"""

from __future__ import annotations

import builtins
import itertools
import os
import pickle
import sys
import time
import types
from collections.abc import Iterable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zcluster.base.text.notices import notify
from zcluster.errors import Unpicklable
from zcluster.host.platform.clock import monotonic, thread_time
from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping import payload, script, waits
from zcluster.tasks.shipping.definitions import MAIN, SERIAL_BYTES, UNNAMED, GlobalName, Kind, pack
from zcluster.tasks.shipping.globals.aliases import Aliases
from zcluster.tasks.shipping.globals.changes import (
    ChangeDetector,
    EntriesSnapshot,
    PickleSnapshot,
    Snapshot,
    all_unchanged,
    is_long_and_plain,
    snapshot,
)
from zcluster.tasks.shipping.globals.contents import mutable_objects
from zcluster.tasks.shipping.globals.exports import Exports
from zcluster.tasks.shipping.globals.reach import (
    HARMLESS_MODULES,
    is_reflective,
    names_in_strings,
    track_code,
    track_names,
)
from zcluster.tasks.shipping.globals.references import Scattered, being_recorded, recording
from zcluster.tasks.shipping.pickling import arrays, generators, rebuild
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.lazy_imports import peek, statement_of
from zcluster.tasks.shipping.pickling.markers import label_by_name
from zcluster.tasks.shipping.pickling.modules import (
    current_script,
    exported_method,
    globals_of,
    goes_by_value,
    is_importable,
    is_script,
    module_name,
    registered_modules,
)
from zcluster.tasks.shipping.pickling.pickler import ARGUMENT, FINGERPRINT, GLOBAL, Contents, Pickler, Root
from zcluster.tasks.shipping.pickling.placeholders import (
    FORK,
    REMEDY,
    Unavailable,
    is_unavailable,
    unavailable_class,
    warn,
)
from zcluster.tasks.shipping.pickling.plain import (
    BoundedFile,
    Evaluated,
    Keep,
    TooBig,
    has_other_threads,
    is_being_changed,
    plain_pickle,
)
from zcluster.tasks.shipping.pickling.rebuild import Reference
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CLASS_CACHES,
    CONTAINERS,
    LAZY,
    PLAIN,
    SENTINEL,
    has_identity,
    is_decorated_function,
    is_frozen,
    is_module,
    is_plain_instance,
    is_python_instance,
)

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

LIGHT_BYTES_MAX: Final = 64 << 10
LIGHT_ITEMS_MAX: Final = 2000
"""Data within these limits is sent even if no submitted function reads it by name."""
MODERATE_BYTES_MAX: Final = 1 << 20
"""The corresponding limit for tasks that use reflection, and for an object imported from an own module."""
ATTEMPTS: Final = 50
"""How often to try pickling data that another thread keeps changing."""

_NEVER_NOTED: Final = (types.BuiltinFunctionType, Unavailable)
_OPAQUE_LIBRARIES: Final = ("sys", "os", "builtins", "posix")
_reported_generators: Final[set[GlobalName]] = set()
"""The globals whose random generator has had its notice, in any program of this process."""


class Variable:
    """A global of the program, as it was when it was last checked.

    Attributes:
        serial: stays the same as long as the global is the same object.
        definition: None for the name of a builtin, which the runner has too.
        reads: the other globals that it needs.
        holds: those of them whose values are a part of its own.
        code: see `Pickler.code`.
        closed: it gives access to nothing that can change.
        reflective: its code may look globals up without naming them.
        left_out: it was not sent, because it is big.
        contents: the mutable objects in its pickle, by `id`; see `aliases`.
        is_tracked: any assignment of its name is a change. Otherwise `detector` alone decides; see `untracked`.
        handles: the scattered values in it.
        generator: the random generator that is copied with it, if it has exactly one.
    """

    __slots__ = (
        *("closed", "definition", "handles", "left_out", "contents", "reads", "code", "reflective", "serial"),
        *("value", "detector", "generator", "is_tracked", "holds"),
    )

    def __init__(self, value: Any, serial: int) -> None:
        self.value = value
        self.serial = serial
        self.definition: Definition | None = None
        self.reads: tuple[GlobalName, ...] = ()
        self.holds: tuple[GlobalName, ...] = ()
        self.detector = ChangeDetector()
        self.code: list[Any] = []
        self.closed = self.is_tracked = True
        self.left_out = self.reflective = False
        self.contents: dict[int, Any] = {}
        self.handles: tuple[Scattered, ...] = ()
        self.generator: Any = None


class Variables:
    """The globals of one program.

    Attributes:
        modules: for each module that is sent by value, the `id` of each global's value at the last scan.
        names: the name under which a global is known, by the `id` of its value.
        functions: the globals that are functions or classes.
        wanted: the globals that a submitted function has read.
        others: the names of the modules that are sent by value, without `__main__`.
        stored: the globals that functions assign.
        older: the globals that keep an earlier value; see `untracked`.
        inheritance: set if the runners are forks of the program.
    """

    def __init__(self) -> None:
        self.modules: dict[str, dict[str, int]] = {MAIN: {}}
        self.names: dict[int, GlobalName] = {}
        self.functions: dict[GlobalName, None] = {}
        self.wanted: dict[GlobalName, None] = {}
        self._prefix = os.urandom(8)
        self._numbers = itertools.count(1)
        self.others: list[bytes] = []
        self.stored: set[GlobalName] = set()
        self.older: dict[GlobalName, Variable] = {}
        self.exports = Exports()
        self.inheritance: Inheritance | None = None
        self.aliases = Aliases(self.snapshot)
        self._inherited: dict[GlobalName, Variable] = {}
        self._moderate: dict[GlobalName, tuple[int, bool]] = {}  # (id of the value, whether its size is moderate)
        self._compared: set[GlobalName] = set()  # compared with their big data during this submit
        self._examined: dict[GlobalName, int] = {}  # the serial of the value whose generator was examined
        self._unsettled = False  # `collect` must begin again
        self._known: dict[GlobalName, Variable] = {}
        self._scattered: list[GlobalName] = []  # globals that hold handles
        self._refreshed: dict[GlobalName, Variable] = {}  # already refreshed during this submit

    def key(self) -> bytes:
        """Return a new key for a definition or a context."""
        return self._prefix + next(self._numbers).to_bytes(4, "big")

    def scan(self) -> None:
        """Begin a submit: note which functions and classes exist, and under which names objects are known."""
        self._refreshed.clear()
        self._compared.clear()
        if rebuild.receiver is not None:  # a task that submits tasks passes on the globals of its own program
            rebuild.receiver.need_all()
        for module in (current_script(), *registered_modules()):
            self.modules.setdefault(module, {})
        self.others = [module[1:].encode() for module in self.modules if not is_script(module)]
        for module, seen in self.modules.items():
            namespace = globals_of(module)
            for name, value in namespace.copy().items():
                if seen.get(name) != id(value):
                    seen[name] = id(value)
                    self._note(GlobalName(module, name), value)

    def _note(self, name: GlobalName, value: Any) -> None:
        """Enter a new or reassigned global in `functions`, `stored` and `names`, as far as it belongs there."""
        kind = type(value)
        if kind in PLAIN or kind in _NEVER_NOTED or is_unavailable(value) or name.variable == "__builtins__":
            return
        if issubclass(kind, types.ModuleType) or (kind in (tuple, frozenset) and is_frozen(value)):
            return
        if is_definition(name, value):
            self.functions[name] = None
            if kind is types.FunctionType:
                stores = analyze(value.__code__).stores
                self.stored.update(GlobalName(module_name(value.__globals__), stored) for stored in stores)
        elif kind is types.FunctionType or issubclass(kind, type) or kind is types.MethodType:
            return
        known = self.names.get(id(value))
        if known is None or globals_of(known.module).get(known.variable) is not value:
            self.names[id(value)] = name

    def name_of(self, value: Any) -> GlobalName | None:
        """Return the first name under which this object is a global."""
        name = self.names.get(id(value))
        if name is not None and globals_of(name.module).get(name.variable) is value:
            return name
        return None

    def name_or_export(self, value: Any) -> GlobalName | None:
        """Return the name of this object as a global, or else as an attribute of an imported module."""
        name = self.names.get(id(value))  # `name_of`, inlined because this runs for each object in a global
        if name is not None and globals_of(name.module).get(name.variable) is value:
            return name
        return self.exports.name_of(value)

    def collect(
        self, start: Iterable[GlobalName], wanted: bool, reflective: bool = False
    ) -> dict[GlobalName, Variable]:
        """Return the globals in `start` and all that they read, directly or not, with current definitions.

        Args:
            wanted: a task reads them, so even big data is sent and compared.
            reflective: a task may read any of them.
        """
        start = list(start)
        while True:
            self._unsettled = False
            variables: dict[GlobalName, Variable] = {}
            todo = start.copy()
            while todo:
                name = todo.pop()
                if name not in variables:
                    sent = wanted or name in self.wanted or (reflective and self._is_moderate(name))
                    variable = variables[name] = self._refresh(name, sent, wanted)
                    todo += variable.reads
                    if wanted and variable.generator is not None:
                        self._report_generator(name, variable)
            if not self._unsettled and self.aliases.outdated.isdisjoint(variables):
                return variables

    def _report_generator(self, name: GlobalName, variable: Variable) -> None:
        """Give a notice, once, if all runners get the same copy of a generator that has no seed."""
        if name in _reported_generators or self._examined.get(name) == variable.serial:
            return
        self._examined[name] = variable.serial
        if rebuild.receiver is None and name not in self.stored and generators.lacks_seed(variable.generator):
            _reported_generators.add(name)
            notify(
                f"the global {name.variable} holds a random generator that seems to have no seed. Each process gets "
                "the same copy, so tasks that draw from it repeat each other's numbers. Seed the generator in each "
                f"task, or assign the global {name.variable} in an initializer"
            )

    def _is_moderate(self, name: GlobalName) -> bool:
        """Return whether a global is cheap enough to send to a task that may find it by reflection."""
        value = globals_of(name.module).get(name.variable)
        judged_id, _ = self._moderate.get(name, (0, False))
        if judged_id != id(value):
            is_moderate = self.exports.name_of(value) is not None or _is_moderate_data(value)
            self._moderate[name] = id(value), is_moderate
        return self._moderate[name][1]

    def _refresh(self, name: GlobalName, sent: bool, with_big: bool) -> Variable:
        """Return the variable for a global: the known one if it is unchanged, or else one that is pickled now.

        Args:
            sent: do not leave it out, even if it is big.
            with_big: compare its big data, too.
        """
        refreshed = self._refreshed.get(name)
        is_outdated = name in self.aliases.outdated
        if refreshed is not None and not is_outdated:
            is_missing = sent and refreshed.left_out
            needs_comparing = with_big and name not in self._compared
            if not is_missing and not needs_comparing:
                return refreshed
        if with_big:
            self._compared.add(name)
        value = globals_of(name.module).get(name.variable, ABSENT)
        known = self._known.get(name)
        if known is not None and known.value is value:
            is_missing = sent and known.left_out
            is_current = not is_missing and not is_outdated and known.detector.unchanged()
            if is_current and (not with_big or self.big_unchanged(known.detector.big)):
                self._refreshed[name] = known
                return known
            variable = Variable(value, known.serial)
        else:
            variable = Variable(value, next(self._numbers))
        if value is ABSENT:
            was_sent = known is not None and known.definition is not None
            if was_sent or not hasattr(builtins, name.variable):
                variable.definition = self.define(Kind.ABSENT, name, b"")
        elif not sent and type(value) is not Unavailable and not is_light(value):
            self._leave_out(name, variable)
        else:
            began = thread_time()
            if self.name_of(value) is None:  # it may have lost the name under which it was known
                self._note(name, value)
            self._define_variable(name, variable)
            if known is not None and not known.left_out and name not in self.functions:
                waits.count_change(name.variable, thread_time() - began)
        inherited = self._inherited.get(name)
        if inherited is not None and inherited.value is value and issubclass(type(value), type):
            variable.reads += inherited.reads  # only its changes were pickled
            variable.code += inherited.code
            variable.reflective |= inherited.reflective
            if is_outdated:  # from here on, all of its data counts as changed
                inherited.contents = {}
            variable.contents = variable.contents | inherited.contents
        held = [one for one in variable.holds if is_replaced(one, globals_of(one.module).get(one.variable))]
        self.aliases.update(name, variable.contents, held)
        self._known[name] = self._refreshed[name] = variable
        return variable

    def big_unchanged(self, big: list[Snapshot]) -> bool:
        """Compare big data, and count the time that is lost on it."""
        for taken in big:
            began = monotonic()
            if not all_unchanged([taken]):
                return False
            if (seconds := monotonic() - began) > waits.SLOW_S:
                name = self.name_of(taken.value) or self.exports.own.get(id(taken.value))
                subject = f"the global {name.variable}" if name else f"a {type(taken.value).__name__}"
                waits.count_comparison(subject, seconds)
        return True

    def _leave_out(self, name: GlobalName, variable: Variable) -> None:
        """Define a big global as a text, which explains to a task that uses it why it is missing."""
        variable.left_out = True
        variable.closed = False
        text = (
            f"{name.variable} was not sent with this task, because no submitted function names it and it may be big. "
            f"Name it in the function, pass it as an argument, or pass {FORK}"
        )
        variable.definition = self.define(Kind.LEFT_OUT, name, text.encode())

    # -- pickling one global -------------------------------------------------------------------------------------------
    def _define_variable(self, name: GlobalName, variable: Variable) -> None:
        """Pickle a global and track what its pickle depends on.

        Raises:
            Unpicklable: If it keeps changing.
        """
        value = variable.value
        if type(value) in PLAIN:
            variable.definition = self.define(Kind.GLOBAL, name, plain_pickle(value))
            variable.closed = value is not None and name not in self.stored
            return
        for attempt in range(ATTEMPTS):
            variable.detector = ChangeDetector()
            try:
                with recording() as references:
                    kind, data = self._dump_global(name, variable)
                break
            except RuntimeError as error:
                if attempt == ATTEMPTS - 1:
                    raise Unpicklable(
                        f"the global {name.variable} cannot be sent to the tasks that read it: {error}. "
                        "If another thread changes it, submit under the lock that guards it, "
                        "or pass a copy as an argument"
                    ) from error
                time.sleep(0.0001 * attempt)
        variable.handles = tuple(references.handles)
        if variable.handles:
            self._scattered.append(name)
        if kind == Kind.DATA:
            data += variable.serial.to_bytes(SERIAL_BYTES)
        variable.definition = self.define(kind, name, data)

    def _dump_global(self, name: GlobalName, variable: Variable) -> tuple[Kind, bytes]:
        """Return the kind and the data of a global's definition; a placeholder if it cannot be pickled."""
        value = variable.value
        frozen = is_frozen(value)
        variable.closed = False
        if is_module(value):
            variable.detector.add_module(value)
        try:
            special = self._dump_without_content(name, variable)
            if special is not None:
                return special
            if self.inheritance is None and arrays.loses_sharing(value):
                remedy = "Use multiprocessing.RawArray or numpy.memmap"
                warn(f"the sharing of the memory of {name.variable}", "each worker gets a copy", remedy=remedy)
            if not frozen:  # first, so that no change after it goes unnoticed
                variable.detector.add_snapshot(self._watch(value))
            if is_long_and_plain(value) and id(value) not in self.aliases.tokens:
                variable.contents = {id(value): value}
                return Kind.DATA, plain_pickle(value)
            may_race = frozen and has_other_threads()
            data, pickler = self._dump_leniently(name, variable)
            self._track_parts(name, variable, pickler)
            if may_race and (pickler.classes or pickler.functions):
                earlier = data
                data, pickler = self._dump_leniently(name, variable)
                if data != earlier:
                    self._track_parts(name, variable, pickler)
        except Exception as error:
            if is_being_changed(error):
                raise
            variable.detector = ChangeDetector()
            return Kind.GLOBAL, plain_pickle(_placeholder(name, value, error))
        if frozen:
            return Kind.GLOBAL, data
        return Kind.DATA, data

    def _dump_without_content(self, name: GlobalName, variable: Variable) -> tuple[Kind, bytes] | None:
        """Return the kind and data for a global that a runner can find or create itself, or None for any other."""
        value = variable.value
        if type(value) is LAZY:
            variable.code = [value]
            self.track_lazy(variable.detector, name.variable, value)
            return Kind.GLOBAL, plain_pickle(statement_of(name.variable, value, script.current().aliases))
        first = self.name_of(value)
        base = self._base_of_view(value)
        if base is not None or first not in (None, name):  # a view of another global, or another name for it
            other = base or first
            assert other is not None
            variable.reads = variable.holds = (other,)
            other_value = globals_of(other.module)[other.variable]
            variable.detector.add_part(globals_of(other.module).get, other.variable, other_value)
            variable.closed = True
            # It must be bound again whenever the other one is.
            if not is_frozen(value) and not _is_unseeded(other, value):
                variable.detector.add_snapshot(self._watch(other_value))
            reference = Reference(other)
            if base is not None:
                return Kind.GLOBAL, plain_pickle(_view(value, other_value, reference))
            return Kind.GLOBAL, plain_pickle(reference)
        imported = self.exports.name_of(value)
        if imported is not None:
            variable.code = [imported, type(value)]
            variable.detector.add_part(globals_of(imported.module).get, imported.variable, value)
            label = label_by_name(value, tuple(imported))
            content = self._content_of_imported(name, imported, variable)
            return Kind.IMPORTED, plain_pickle((imported, content)) + label
        if _is_unseeded(name, value):
            return Kind.GLOBAL, plain_pickle(generators.new_generator(value))
        return None

    def track_lazy(self, detector: ChangeDetector, variable: str, lazy: Any) -> None:
        """Detect when a runner that has resolved a lazy import must get the statement again, to find another object."""
        target = peek(variable, lazy)
        detector.add_part(partial(peek, variable), lazy, target)
        is_refilled = is_frozen(target) or type(target) in CONTAINERS or is_python_instance(target)
        if not is_refilled and id(target) in self.exports.own and is_known_data(target):
            detector.add_snapshot(self._watch(target))

    def _base_of_view(self, value: Any) -> GlobalName | None:
        """Return the global array that this array is a view of, if the script's functions read that one, too."""
        if type(value).__name__ != "ndarray" or type(value.base) is not type(value) or value.dtype.hasobject:
            return None
        name = self.name_of(value.base)
        if name is None or not value.base.flags.c_contiguous:
            return None
        functions = [globals_of(module).get(text) for module, text in self.functions]
        codes = [analyze(one.__code__) for one in functions if type(one) is types.FunctionType]
        if name in self.wanted or any(name.variable in code.reads for code in codes):
            return name
        return None

    def _content_of_imported(self, name: GlobalName, imported: GlobalName, variable: Variable) -> bytes:
        """Return the pickle of an imported object that the program may have changed; empty to use it as imported."""
        value = variable.value
        if is_frozen(value) or exported_method(value) or type(value).__name__ in script.GENERATORS:
            variable.closed = imported.module.partition(".")[0] in HARMLESS_MODULES
            return b""
        kind = type(value)
        is_table = kind in CONTAINERS or kind.__module__ in ("collections", "array") or kind.__name__ == "ndarray"
        is_own = id(value) in self.exports.own
        if not is_own and (not is_table or imported.module in _OPAQUE_LIBRARIES):
            return b""
        source = script.current()
        may_be_changed = name.variable in source.changed or not source.body or script.is_installed(source.file)
        bytes_max = MODERATE_BYTES_MAX if is_own and not may_be_changed else None
        lenient = not is_own and name.variable in source.changed  # a runner keeps its own part for a placeholder
        may_race = has_other_threads()
        try:
            data, pickler = self._dump(UNNAMED, variable, lenient=lenient, bytes_max=bytes_max)
            variable.detector.add_snapshot(self.snapshot(value))
            if may_race:
                data, pickler = self._dump(UNNAMED, variable, lenient=lenient)
        except Exception as error:
            if is_being_changed(error):
                raise
            return b""
        variable.reads = tuple(pickler.reads)
        track_names(variable.detector, pickler)
        return data

    def _dump_leniently(self, name: GlobalName, variable: Variable) -> tuple[bytes, Pickler]:
        """Pickle a global, with placeholders for parts that cannot be pickled. Raises if the value itself cannot."""
        try:
            data, pickler = self._dump(name, variable)
        except Exception as error:
            if is_being_changed(error):
                raise
            data, pickler = self._dump(name, variable, lenient=True)
        variable.contents = pickler.contents
        return data, pickler

    def _dump(
        self, name: GlobalName, variable: Variable, *, lenient: bool = False, bytes_max: int | None = None
    ) -> tuple[bytes, Pickler]:
        """Pickle a global once. Return the data, and the pickler, which has noted what the value refers to."""
        value = variable.value
        root = Contents(value) if type(value) in CONTAINERS else value
        pickler = Pickler(
            GLOBAL,
            self.names,
            root=Root(name, variable.serial, root),
            lenient=lenient,
            subject=name.variable and f"the global {name.variable}",
            bytes_max=bytes_max,
            inheritance=self.inheritance,
            find_name=self.name_or_export,
            tokens=self.aliases.tokens if name.variable else None,
        )
        return pickler.dumps(root), pickler

    def fingerprint(self, value: Any, keep: Keep | None) -> bytes:
        """Implement `changes.Fingerprint` for values that the standard pickler cannot write."""
        if self.inheritance is not None:
            return self.inheritance.surveyor(self.names, keep).dumps(value)
        return Pickler(FINGERPRINT, self.names, keep, lenient=True).dumps(value)

    def _with_ids(self, objects: set[int], value: Any, keep: Keep | None) -> bytes:
        """Return a fingerprint that shows when one of these objects is replaced by another with the same pickle."""

        def reduce(pickler: Pickler, part: Any) -> Any:
            return (int, (id(part),)) if id(part) in objects else pickler.reduce(part)

        return Pickler(FINGERPRINT, self.names, keep, lenient=True, override=reduce).dumps(value)

    def snapshot(self, value: Any) -> Snapshot:
        """Record a value's state, in order to tell later whether it has changed."""
        if self.inheritance is None:
            return snapshot(value, self.fingerprint)
        if is_long_and_plain(value):
            return EntriesSnapshot(value)
        if type(value) in CONTAINERS and len(value) <= LIGHT_ITEMS_MAX and is_light(value, plain=True):
            return snapshot(value, self.fingerprint)  # faster to compare
        return PickleSnapshot(value, self.fingerprint, checksum=not self.inheritance.surveying, closed=())

    def _watch(self, value: Any) -> Snapshot:
        """Return the snapshot by which a global's data is compared."""
        return self.snapshot(value)

    def _track_parts(self, name: GlobalName, variable: Variable, pickler: Pickler) -> None:
        """Track the functions and classes in a value that was pickled, and note what they read."""
        frozen = is_frozen(variable.value)
        variable.code = pickler.code
        variable.holds = tuple(pickler.referred)
        if not frozen and pickler.look_alikes:
            variable.detector.add_snapshot(PickleSnapshot(variable.value, partial(self._with_ids, pickler.look_alikes)))
        if len(pickler.generators) == 1:  # of several, each task may have its own
            (variable.generator,) = pickler.generators.values()
        track_names(variable.detector, pickler)
        if is_module(variable.value) and pickler.reads:  # it goes by value, so a new attribute is a new global to read
            variable.detector.add_length(vars(variable.value))
        variable.reflective = is_reflective(pickler)
        variable.reads = (*pickler.reads, *(names_in_strings(pickler) if variable.reflective else ()))
        if frozen or self.inheritance is not None:
            held, harmless = track_code(variable.detector, pickler)
            for value in held:
                if not is_frozen(value):
                    harmless = False
                    if not pickler.classes or self._is_comparable(value):
                        variable.detector.add_snapshot(self._watch(value))
            variable.closed = frozen and harmless and self._is_harmless(name, variable.value)
        else:
            track_code(variable.detector, pickler)

    def _is_harmless(self, name: GlobalName, value: Any) -> bool:
        """Return whether an immutable global stays as it is: no function assigns it, or it is a harmless module."""
        if type(value) is types.ModuleType:
            return value.__name__.partition(".")[0] in HARMLESS_MODULES
        return name not in self.stored

    # -- runners that are forks of the program -------------------------------------------------------------------------
    def inherit(self, inheritance: Inheritance) -> None:
        """Record all globals as the forked runners will have them."""
        self.inheritance = inheritance
        self.scan()
        named = set(script.current().names)
        for name in self.functions:
            with suppress(Exception):
                named.update(read.variable for read in self.survey(globals_of(name.module)[name.variable]).reads)
        for module in self.modules:
            for text, value in globals_of(module).copy().items():
                name = GlobalName(module, text)
                variable = Variable(value, next(self._numbers))
                variable.definition = self.define(Kind.INHERITED, name, b"")
                limit = sys.maxsize if text in named else MODERATE_BYTES_MAX
                try:
                    with recording() as references:
                        self._survey_global(name, variable, limit)
                except TooBig:
                    variable.left_out = True  # sent by value if a later function names it
                    variable.closed = False
                except Exception:  # nested too deeply, for example; then only a new assignment is detected
                    variable.closed = False
                inheritance.values[name] = value
                inheritance.serials[name] = variable.serial
                if not references.handles:
                    self._known[name] = self._inherited[name] = variable
                    self.aliases.replace(name, variable.contents)
        for cls in inheritance.unsurveyed_classes():
            self._note_class(UNNAMED, cls)

    def survey(self, value: Any, limit: int = sys.maxsize) -> Pickler:
        """Return a pickler that has noted the script's functions and classes in an inherited value.

        Raises:
            TooBig: The value's pickle would have more than `limit` bytes.
        """
        assert self.inheritance is not None
        surveyor = self.inheritance.surveyor(self.names, lambda _: False, limit, value)
        surveyor.dumps(value)
        return surveyor

    def _survey_global(self, name: GlobalName, variable: Variable, limit: int) -> None:
        """Prepare to detect changes of a global after the fork, without sending it."""
        value = variable.value
        inheritance = self.inheritance
        assert inheritance is not None
        if type(value) in PLAIN or name.variable == "__builtins__":
            variable.closed = value is not None and name not in self.stored
            return
        if type(value) is LAZY:
            self._dump_global(name, variable)  # only to track it
            return
        surveyor = None
        if not is_long_and_plain(value):
            surveyor = self.survey(value, limit)
        if not is_frozen(value):
            inheritance.snapshots[name] = self._watch(value)
            variable.detector.add_snapshot(inheritance.snapshots[name])
        variable.closed = False
        if surveyor is not None:
            for cls in surveyor.classes:
                self._note_class(name, cls)
            self._track_parts(name, variable, surveyor)
        watched = [*variable.detector.small, *variable.detector.big]
        variable.contents = mutable_objects(
            [value, *(taken.value for taken in watched), *(surveyor.functions if surveyor else ())]
        )

    def _note_class(self, holder: GlobalName, cls: type) -> None:
        assert self.inheritance is not None
        for attribute in vars(cls).keys() - CLASS_CACHES:
            detector = self._track_attribute(holder, attribute, vars(cls)[attribute])
            self.inheritance.note_attribute(cls, attribute, detector)

    def _track_attribute(self, holder: GlobalName, name: str, value: Any) -> ChangeDetector:
        """Return a detector for changes inside the value of an inherited class attribute."""
        detector = ChangeDetector()
        if issubclass(type(value), type) and not is_importable(value):  # its changes travel with it, or by its name
            detector.add_part(self.name_of, value, self.name_of(value) or ABSENT)
        elif name[:2] != "__":
            with suppress(Exception):
                held = detector.add_function(value) if type(value) is types.FunctionType else [value]
                for part in itertools.filterfalse(is_frozen, held):
                    if self._is_comparable(part):
                        detector.add_snapshot(self.snapshot(part))
                    self.survey(part, MODERATE_BYTES_MAX)
                if (has_identity(value) or not is_frozen(value)) and self._is_comparable(value):
                    detector.add_part(self.aliases.outdated.__contains__, holder, False)
        return detector

    def _is_comparable(self, value: Any) -> bool:
        """Return whether a value is watched for changes.

        After a fork, that excludes the objects that libraries put into a class, such as validators.
        """
        kind = type(value)
        is_data = kind is partial or kind.__module__ in _DATA_MODULES or goes_by_value(kind.__module__)
        return self.inheritance is None or is_data or is_defined_by_program(kind)

    # -- definitions --------------------------------------------------------------------------------------------------
    def define(self, kind: Kind, name: GlobalName, data: bytes) -> Definition:
        """Return a definition of a global, with a new key."""
        return Definition(self.key(), pack(kind, name, data), f"{name.module.lstrip('=')}:{name.variable}")

    def forget_modules(self, gone: set[str]) -> None:
        """Drop these modules, and every variable that reads one of their globals."""
        self.modules = {module: seen for module, seen in self.modules.items() if module not in gone}
        self.names = {key: name for key, name in self.names.items() if name.module not in gone}
        self._moderate.clear()
        self._examined.clear()
        for names in (self.functions, self.wanted):
            for name in [name for name in names if name.module in gone]:
                del names[name]
        self.stored = {name for name in self.stored if name.module not in gone}
        for name, variable in list(self._known.items()):
            if name.module in gone or any(read.module in gone for read in variable.reads):
                del self._known[name]
        self.aliases.forget_modules(gone)
        self._scattered = [name for name in self._scattered if name in self._known]

    def forget_scattered(self) -> bool:
        """Drop the handles that the program has dropped. Return whether there were any."""
        gone = [
            name
            for name in self._scattered
            if globals_of(name.module).get(name.variable) is not self._known[name].value
        ]
        for name in gone:
            self._known.pop(name, None)
            self.aliases.forget(name)
        self._scattered = [name for name in self._scattered if name in self._known]
        return bool(gone)

    # -- pickling arguments --------------------------------------------------------------------------------------------
    def dump_by_value(self, value: Any, keep: Keep | None, lenient: bool) -> bytes:
        """Implement `payload.DumpByValue`, writing the program's functions and classes as references."""
        pickler = Pickler(ARGUMENT, self.names, keep, lenient=lenient, inheritance=self.inheritance)
        data = pickler.dumps(value)
        if (references := being_recorded()) is not None:
            references.reads.update(pickler.reads)
            references.code += pickler.code
            references.reflective |= is_reflective(pickler)
        return data

    def may_name_own_code(self, data: bytes) -> bool:
        """Return whether a pickle may name functions or classes that the runners cannot import."""
        return payload.BY_NAME in data or any(module in data for module in self.others)


def is_replaced(name: GlobalName, value: Any) -> bool:
    """Return whether a runner makes a new object when this global changes, instead of updating the one that it has."""
    if is_frozen(value):
        return False
    return name.module.startswith("=") or not (type(value) in CONTAINERS or is_plain_instance(value))


def _placeholder(name: GlobalName, value: Any, error: Exception) -> Evaluated | Unavailable:
    """Return the object that is sent in place of a global that cannot be pickled."""
    if issubclass(type(value), type):
        reason = f"the global {name.variable}, a class, is not available here: {error}. {REMEDY}"
        return Evaluated(unavailable_class, name.variable, reason)
    return Unavailable(
        f"the global {name.variable}, a {type(value).__name__}, is not available here: {error}. {REMEDY}"
    )


def _view(view: Any, base: Any, reference: Reference) -> Evaluated:
    """Return an object that unpickles as the same view of the runner's copy of the array `base`."""
    offset = view.__array_interface__["data"][0] - base.__array_interface__["data"][0]
    return Evaluated(type(view), view.shape, view.dtype, reference, offset, view.strides)


def _is_unseeded(name: GlobalName, value: Any) -> bool:
    """Return whether the global is a random generator that would differ in each spawned child."""
    kind = type(value)
    if kind.__module__.partition(".")[0] not in ("random", "numpy"):
        return False
    unseeded = is_script(name.module) and name.variable in script.current().unseeded
    return kind.__name__ == "SystemRandom" or (unseeded and kind.__name__ in script.GENERATORS)


def is_definition(name: GlobalName, value: Any) -> bool:
    """Return whether a global is a function or class that a runner cannot import, or is pickled by name like one."""
    kind = type(value)
    if kind is types.FunctionType or issubclass(kind, type):
        return not is_importable(value)
    if callable(value) and _is_wrapper(value):
        return True
    is_named = kind.__module__ == "typing" or kind is SENTINEL  # such as a NewType
    return is_named and getattr(value, "__name__", None) == name.variable


def _is_wrapper(value: Any) -> bool:
    """Return whether a callable object wraps a function, as the result of `functools.cache` does."""
    try:
        return hasattr(value, "__wrapped__")
    except Exception:  # a proxy whose object is not available
        return False


_DATA_MODULES: Final = frozenset(("builtins", "collections", "types", "argparse", "array", "configparser", "numpy"))


def is_known_data(value: Any) -> bool:
    """Return whether a value has a known type of data."""
    module = str(type(value).__module__)
    return module in _DATA_MODULES or module.startswith(("pandas", "numpy")) or goes_by_value(module)


def _is_moderate_data(value: Any) -> bool:
    """Return whether a value is known data or a decorated function, and has a pickle of at most MODERATE_BYTES_MAX."""
    if not is_known_data(value) and not is_decorated_function(value):
        return False
    try:
        pickle.dump(value, BoundedFile(MODERATE_BYTES_MAX), 5)
    except Exception:
        return False
    return True


def is_light(value: Any, plain: bool = False) -> bool:
    """Return whether the value is small enough to be sent even if it is not needed. Runs no code of the value.

    Args:
        plain: it must also consist only of plain values and containers.
    """
    budget = LIGHT_ITEMS_MAX
    todo = [value]
    while todo:
        one = todo.pop()
        budget -= 1
        kind = type(one)
        if kind in (str, bytes, bytearray):
            budget -= len(one) * LIGHT_ITEMS_MAX // LIGHT_BYTES_MAX
        elif kind in (list, tuple, set, frozenset, dict):
            if len(one) > budget:
                return False
            todo += one.copy() if kind in (list, set) else one
            if kind is dict:
                todo += one.copy().values()
        elif plain and kind not in PLAIN:
            return False
        elif not is_frozen(one):
            if not goes_by_value(kind.__module__):
                return False
            todo += getattr(one, "__dict__", {}).values()
        if budget < 0:
            return False
    return True
