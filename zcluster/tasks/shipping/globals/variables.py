"""The globals of a program, each as a definition for its homes, and whether they have changed since.

    rate = 2                               `Variable`: its definition, what it reads, what to watch
    def price(n): return n * rate          `Variable`, which reads `rate`

`look_around` notes which functions and classes there are, and under which names objects are known; `collect` follows
what some of them read, and pickles what is new or has changed. Big data that nothing submitted reads by name is left
out. A variable is closed if it gives no way to anything that can change.

Not here: functions that are called, and what is sent with them (`program`). Threads: under the lock of `program`.
"""

from __future__ import annotations

import builtins
import io
import itertools
import os
import pickle
import sys
import time
import types
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping import payload, script
from zcluster.tasks.shipping.definitions import MAIN, SERIAL_BYTES, UNNAMED, GlobalName, Kind, pack
from zcluster.tasks.shipping.globals.aliases import Aliases
from zcluster.tasks.shipping.globals.changes import (
    ChangeDetector,
    EntriesSnapshot,
    PickleSnapshot,
    Snapshot,
    is_long_and_plain,
    snapshot,
)
from zcluster.tasks.shipping.globals.exports import Exports
from zcluster.tasks.shipping.globals.reach import HARMLESS_MODULES, is_reflective, names_in_strings, track_code
from zcluster.tasks.shipping.globals.references import Scattered, being_recorded, recording
from zcluster.tasks.shipping.pickling import rebuild
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.modules import (
    exported_method,
    globals_of,
    goes_by_value,
    is_importable,
    module_name,
    registered_modules,
)
from zcluster.tasks.shipping.pickling.pickler import Contents, GlobalPickler, Pickler, Root, TaskPickler
from zcluster.tasks.shipping.pickling.placeholders import FORK, REMEDY, Unavailable, is_unavailable, unavailable_class
from zcluster.tasks.shipping.pickling.plain import BoundedFile, Evaluated, Keep, TooBig, is_being_changed, plain_pickle
from zcluster.tasks.shipping.pickling.rebuild import Reference
from zcluster.tasks.shipping.pickling.value_types import ABSENT, CLASS_CACHES, CONTAINERS, PLAIN, is_frozen

if TYPE_CHECKING:
    from zcluster.tasks.shipping.globals.inherited import Inheritance

LIGHT_BYTES_MAX: Final = 64 << 10
LIGHT_ITEMS_MAX: Final = 2000
"""Data up to this size is sent though nothing that was submitted reads it by name."""
MODERATE_BYTES_MAX: Final = 1 << 20
"""The same limit for a task that looks globals up by reflection, and for the content of an imported object."""
ATTEMPTS: Final = 50
"""To pickle data that other threads change meanwhile."""

_NEVER_NOTED: Final = (types.ModuleType, types.BuiltinFunctionType, Unavailable)
_OPAQUE_LIBRARIES: Final = ("sys", "os", "builtins", "posix")


class Variable:
    """A global of the program, as it was when it was last looked at.

    Attributes:
        definition: None for a builtin function: the home has it as well.
        reads: other globals that belong to it.
        closed: it gives no way to anything that can change.
        reflective: its code may look globals up without naming them.
        referred: the globals that its pickle refers to, each with the value that it had.
        outdated: it must be pickled again; see `aliases`.
    """

    __slots__ = (
        *("closed", "definition", "handles", "left_out", "outdated", "reads", "referred", "reflective", "serial"),
        *("value", "detector"),
    )

    def __init__(self, value: Any, serial: int) -> None:
        self.value = value
        self.serial = serial
        self.definition: Definition | None = None
        self.reads: tuple[GlobalName, ...] = ()
        self.detector = ChangeDetector()
        self.referred: dict[GlobalName, Any] = {}
        self.closed = True
        self.left_out = self.outdated = self.reflective = False
        self.handles: tuple[Scattered, ...] = ()

    def unchanged(self, with_big: bool) -> bool:
        if self.outdated or not self.detector.unchanged():
            return False
        if any(globals_of(module).get(name) is not value for (module, name), value in self.referred.items()):
            return False
        return not with_big or self.detector.big_unchanged()


class Variables:
    """Those of one program.

    Attributes:
        modules: that go by value: their names, each with what was seen in it (name -> id of the value).
        names: under which a global is known, by the id of its value.
        functions: names of functions and classes.
        wanted: names that something submitted has read.
        others: names of modules that go by value, without `__main__`.
        stored: the globals that functions assign.
        inheritance: set if the homes are forks of the program.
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
        self.exports = Exports()
        self.inheritance: Inheritance | None = None
        self._aliases = Aliases(self._snapshot)
        self._inherited: dict[GlobalName, Variable] = {}
        self._moderate: dict[GlobalName, tuple[int, bool]] = {}  # (id of the value, whether it is)
        self._compared: set[GlobalName] = set()  # with their big data, during one submit
        self._unsettled = False  # a variable became outdated
        self._known: dict[GlobalName, Variable] = {}
        self._scattered: list[GlobalName] = []  # globals that hold handles
        self._refreshed: dict[GlobalName, Variable] = {}  # at, during one submit

    def key(self) -> bytes:
        return self._prefix + next(self._numbers).to_bytes(4, "big")

    def scan(self) -> None:
        """At the beginning of a submit: note which functions and classes there are, and under which names objects are
        known."""
        self._refreshed.clear()
        self._compared.clear()
        if rebuild.receiver is not None:  # a task that submits tasks: its program is the one that it runs for
            rebuild.receiver.need_all()
        for module in registered_modules():
            self.modules.setdefault(module, {})
        self.others = [module[1:].encode() for module in self.modules if module != MAIN]
        for module, seen in self.modules.items():
            namespace = globals_of(module)
            for name, value in namespace.copy().items():
                if seen.get(name) != id(value):
                    seen[name] = id(value)
                    self._note(GlobalName(module, name), value)

    def _note(self, name: GlobalName, value: Any) -> None:
        kind = type(value)
        if kind in PLAIN or kind in _NEVER_NOTED or is_unavailable(value) or name.variable == "__builtins__":
            return
        if kind in (tuple, frozenset) and is_frozen(value):
            return
        if kind is types.FunctionType or issubclass(kind, type):
            if is_importable(value):
                return
            self.functions[name] = None
            if kind is types.FunctionType:
                stores = analyze(value.__code__).stores
                self.stored.update(GlobalName(module_name(value.__globals__), stored) for stored in stores)
        elif callable(value) and _is_wrapper(value):
            self.functions[name] = None
        elif kind.__module__ == "typing" and getattr(value, "__name__", None) == name.variable:
            self.functions[name] = None  # a NewType, type variable or alias: pickle writes only its name
        known = self.names.get(id(value))
        if known is None or globals_of(known.module).get(known.variable) is not value:
            self.names[id(value)] = name

    def name_of(self, value: Any) -> GlobalName | None:
        """Return the first name under which this object is a global."""
        name = self.names.get(id(value))
        return name if name is not None and globals_of(name.module).get(name.variable) is value else None

    def collect(
        self, start: Iterable[GlobalName], wanted: bool, reflective: bool = False
    ) -> dict[GlobalName, Variable]:
        """Return all variables that these lead to, as they are now.

        Args:
            wanted: a task reads them, so big data is sent, and compared.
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
            if not self._unsettled:
                return variables

    def _is_moderate(self, name: GlobalName) -> bool:
        value = globals_of(name.module).get(name.variable)
        if self._moderate.get(name, (0, False))[0] != id(value):
            self._moderate[name] = id(value), self.exports.name_of(value) is not None or _is_moderate_data(value)
        return self._moderate[name][1]

    def _refresh(self, name: GlobalName, sent: bool, with_big: bool) -> Variable:
        refreshed = self._refreshed.get(name)
        if refreshed is not None and not (sent and refreshed.left_out) and (not with_big or name in self._compared):
            return refreshed
        if with_big:
            self._compared.add(name)
        value = globals_of(name.module).get(name.variable, ABSENT)
        known = self._known.get(name)
        if known is not None and known.value is value and not (sent and known.left_out) and known.unchanged(with_big):
            self._refreshed[name] = known
            return known
        serial = known.serial if known is not None and known.value is value else next(self._numbers)
        variable = Variable(value, serial)
        if value is ABSENT:
            if (known is not None and known.definition is not None) or not hasattr(builtins, name.variable):
                variable.definition = self.define(Kind.ABSENT, name, b"")
        elif not sent and type(value) is not Unavailable and not is_light(value):
            variable.left_out, variable.closed = True, False
            text = (
                f"{name.variable} was not sent with this task: no function that was submitted names it, and it is big. "
                f"Let the function name it, pass it as an argument, or pass {FORK} to Executor"
            )
            variable.definition = self.define(Kind.LEFT_OUT, name, text.encode())
        else:
            self._describe(name, variable)
        inherited = self._inherited.get(name)
        if inherited is not None and inherited.value is value and issubclass(type(value), type):
            variable.reads += inherited.reads  # only its changes were pickled
            variable.reflective |= inherited.reflective
        self._known[name] = self._refreshed[name] = variable
        return variable

    # -- a fork --------------------------------------------------------------------------------------------------------
    def inherit(self, inheritance: Inheritance) -> None:
        """Note all globals as the homes will have them."""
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
                try:
                    with recording() as references:
                        self._survey_global(name, variable, sys.maxsize if text in named else MODERATE_BYTES_MAX)
                except TooBig:
                    variable.left_out, variable.closed = True, False  # sent by value if a later function names it
                except Exception:  # nested too deeply, say: only a new assignment is noticed
                    variable.closed = False
                inheritance.values[name], inheritance.serials[name] = value, variable.serial
                if not references.handles:
                    self._known[name] = self._inherited[name] = variable

    def survey(self, value: Any, limit: int = sys.maxsize) -> Pickler:
        """Return a pickler that has met the script's functions and classes in an inherited value. Raises: TooBig."""
        from zcluster.tasks.shipping.globals.inherited import Surveyor  # needs ctypes, which is slow to import

        assert self.inheritance is not None
        surveyor = Surveyor(BoundedFile(limit), self.names, lambda _: False, self.inheritance, value)
        surveyor.dump(value)
        return surveyor

    def _survey_global(self, name: GlobalName, variable: Variable, limit: int) -> None:
        value, inheritance = variable.value, self.inheritance
        assert inheritance is not None
        if type(value) in PLAIN or name.variable == "__builtins__":
            variable.closed = value is not None and name not in self.stored
            return
        surveyor = None if is_long_and_plain(value) else self.survey(value, limit)
        if not is_frozen(value):
            inheritance.snapshots[name] = self._snapshot(value)
            variable.detector.add_snapshot(inheritance.snapshots[name])
        variable.closed = False
        if surveyor is not None:
            for cls in surveyor.classes:
                for attribute in vars(cls).keys() - CLASS_CACHES:
                    inheritance.note_attribute(cls, attribute, self._track_attribute(attribute, vars(cls)[attribute]))
            self._note_parts(name, variable, surveyor)

    def _track_attribute(self, name: str, value: Any) -> ChangeDetector:
        detector = ChangeDetector()
        if name[:2] != "__" and not is_frozen(value):
            with suppress(Exception):
                if self._is_comparable(value):
                    detector.add_snapshot(self._snapshot(value))
                self.survey(value, MODERATE_BYTES_MAX)
        return detector

    def _is_comparable(self, value: Any) -> bool:
        """After a fork, the objects that libraries put into a class (mappers, validators) are not compared."""
        kind = type(value)
        return self.inheritance is None or kind.__module__ in _DATA_MODULES or goes_by_value(kind.__module__)

    def define(self, kind: Kind, name: GlobalName, data: bytes) -> Definition:
        return Definition(self.key(), pack(kind, name, data), f"{name.module.lstrip('=')}:{name.variable}")

    def forget_modules(self, gone: set[str]) -> None:
        """Let go of modules, and of all that was pickled with their names."""
        self.modules = {module: seen for module, seen in self.modules.items() if module not in gone}
        self.names = {key: name for key, name in self.names.items() if name.module not in gone}
        for names in (self.functions, self.wanted):
            for name in [name for name in names if name.module in gone]:
                del names[name]
        self.stored = {name for name in self.stored if name.module not in gone}
        for name, variable in list(self._known.items()):
            if name.module in gone or any(read.module in gone for read in variable.reads):
                del self._known[name]
                self._aliases.forget(name)
        self._scattered = [name for name in self._scattered if name in self._known]

    def forget_scattered(self) -> bool:
        """Let go of handles that the program has let go of. Returns: whether there were any."""
        gone = [
            name
            for name in self._scattered
            if globals_of(name.module).get(name.variable) is not self._known[name].value
        ]
        for name in gone:
            self._known.pop(name, None)
            self._aliases.forget(name)
        self._scattered = [name for name in self._scattered if name in self._known]
        return bool(gone)

    # -- one global ---------------------------------------------------------------------------------------------------
    def _describe(self, name: GlobalName, variable: Variable) -> None:
        """Pickle it, and note what that depends on. Raises: Unpicklable, when another thread keeps changing it."""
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
        """Returns: (kind of definition, data)."""
        value = variable.value
        frozen = is_frozen(value)
        variable.closed = False
        if type(value) is types.ModuleType:
            variable.detector.add_module(value)
        try:
            special = self._dump_without_content(name, variable)
            if special is not None:
                return special
            if not frozen:  # first, so that no change after it goes unnoticed
                variable.detector.add_snapshot(self._snapshot(value))
            if is_long_and_plain(value):
                return Kind.DATA, plain_pickle(value)
            data, pickler = self._dump_with_aliases(name, variable)
            self._note_parts(name, variable, pickler)
        except Exception as error:
            if is_being_changed(error):
                raise
            variable.detector = ChangeDetector()
            what = "a class" if issubclass(type(value), type) else f"a {type(value).__name__}"
            reason = f"the global {name.variable}, {what}, is not available here: {error}. {REMEDY}"
            placeholder = (
                Evaluated(unavailable_class, name.variable, reason) if what == "a class" else Unavailable(reason)
            )
            return Kind.GLOBAL, plain_pickle(placeholder)
        variable.referred = pickler.referred
        return Kind.GLOBAL if frozen else Kind.DATA, data

    def _dump_without_content(self, name: GlobalName, variable: Variable) -> tuple[Kind, bytes] | None:
        """Return the definition of a global that a home can get from elsewhere, or make itself."""
        value, first = variable.value, self.name_of(variable.value)
        base = self._base_of_view(value)
        if base is not None or first not in (None, name):  # a view of another global, or another name for it
            other = base or first
            assert other is not None
            variable.reads, variable.referred = (other,), {other: globals_of(other.module)[other.variable]}
            variable.closed = True
            if not is_frozen(value) and not _is_unseeded(other, value):  # to be bound again together with the other
                variable.detector.add_snapshot(self._snapshot(variable.referred[other]))
            reference = Reference(other)
            return Kind.GLOBAL, plain_pickle(_view(value, variable.referred[other], reference) if base else reference)
        if (imported := self.exports.name_of(value)) is not None:
            return Kind.IMPORTED, plain_pickle((imported, self._content_of_imported(name, imported, variable)))
        if _is_unseeded(name, value):
            bits = getattr(value, "bit_generator", None)
            return Kind.GLOBAL, plain_pickle(Evaluated(type(value), *([] if bits is None else [Evaluated(type(bits))])))
        return None

    def _base_of_view(self, value: Any) -> GlobalName | None:
        """Return the global array that this array is a view of, if the script's functions read that one, too."""
        if type(value).__name__ != "ndarray" or type(value.base) is not type(value) or value.dtype.hasobject:
            return None
        name = self.name_of(value.base)
        if name is None or not value.base.flags.c_contiguous:
            return None
        functions = [globals_of(module).get(text) for module, text in self.functions]
        codes = [analyze(one.__code__) for one in functions if type(one) is types.FunctionType]
        return name if name in self.wanted or any(name.variable in code.reads for code in codes) else None

    def _content_of_imported(self, name: GlobalName, imported: GlobalName, variable: Variable) -> bytes:
        """Return the pickle of an imported object that the program may have changed; empty to take it as imported."""
        value = variable.value
        if is_frozen(value) or exported_method(value) or type(value).__name__ in script.GENERATORS:
            variable.closed = imported.module.partition(".")[0] in HARMLESS_MODULES
            return b""
        is_data = type(value) in CONTAINERS and imported.module not in _OPAQUE_LIBRARIES
        if not is_data and id(value) not in self.exports.own:
            return b""
        source = script.current()
        file = BoundedFile(sys.maxsize if name.variable in source.changed or not source.body else MODERATE_BYTES_MAX)
        try:
            pickler = self._dump(file, UNNAMED, variable, lenient=False)
            variable.detector.add_snapshot(self._snapshot(value))
        except Exception as error:
            if is_being_changed(error):
                raise
            return b""
        variable.reads = tuple(pickler.reads)
        return file.getvalue()

    def _dump_with_aliases(self, name: GlobalName, variable: Variable) -> tuple[bytes, GlobalPickler]:
        """Parts that cannot be pickled are replaced. Raises: whatever pickling raises, if it is the value itself."""
        for _ in range(2):  # again if the first pickle shows that it shares objects
            try:
                pickler = self._dump(file := io.BytesIO(), name, variable, lenient=False)
            except Exception as error:
                if is_being_changed(error):
                    raise
                pickler = self._dump(file := io.BytesIO(), name, variable, lenient=True)
            outdated = self._aliases.update(name, pickler.contents)
            for other in (outdated - {name}) & self._known.keys():
                self._known[other].outdated = self._unsettled = True
                self._refreshed.pop(other, None)
            if name not in outdated:
                break
        return file.getvalue(), pickler

    def _dump(self, file: io.BytesIO, name: GlobalName, variable: Variable, lenient: bool) -> GlobalPickler:
        value = variable.value
        root = Contents(value) if type(value) in CONTAINERS else value
        pickler = GlobalPickler(file, self.names, root=Root(name, variable.serial, root), lenient=lenient)
        pickler.exports, pickler.inheritance = self.exports, self.inheritance
        pickler.tokens = self._aliases.tokens if name.variable else None
        pickler.dump(root)
        return pickler

    def fingerprint(self, value: Any, keep: Keep | None) -> bytes:
        if self.inheritance is not None:
            return self.inheritance.fingerprint(self.names, value, keep)
        file = io.BytesIO()
        _Fingerprinter(file, self.names, keep, lenient=True).dump(value)
        return file.getvalue()

    def _snapshot(self, value: Any) -> Snapshot:
        if self.inheritance is None:
            return snapshot(value, self.fingerprint)
        if is_long_and_plain(value):
            return EntriesSnapshot(value)
        if type(value) in CONTAINERS and len(value) <= LIGHT_ITEMS_MAX and is_light(value, plain=True):
            return snapshot(value, self.fingerprint)  # quicker to compare
        return PickleSnapshot(value, self.fingerprint, checksum=not self.inheritance.surveying)

    def _note_parts(self, name: GlobalName, variable: Variable, pickler: Pickler) -> None:
        """Watch the functions and classes in a value that was pickled, and note what they read."""
        frozen = is_frozen(variable.value)
        variable.reflective = is_reflective(pickler)
        variable.reads = (*pickler.reads, *(names_in_strings(pickler) if variable.reflective else ()))
        if frozen or self.inheritance is not None:
            held, harmless = track_code(variable.detector, pickler)
            for value in held:
                if not is_frozen(value):
                    harmless = False
                    if not pickler.classes or self._is_comparable(value):
                        variable.detector.add_snapshot(self._snapshot(value))
            variable.closed = frozen and harmless and self._is_harmless(name, variable.value)

    def _is_harmless(self, name: GlobalName, value: Any) -> bool:
        if type(value) is types.ModuleType:
            return value.__name__.partition(".")[0] in HARMLESS_MODULES
        return name not in self.stored

    # -- pickling -----------------------------------------------------------------------------------------------------
    def dump_by_value(self, value: Any, keep: Keep | None, lenient: bool) -> bytes:
        file = io.BytesIO()
        pickler = TaskPickler(file, self.names, keep, lenient=lenient)
        pickler.inheritance = self.inheritance
        pickler.dump(value)
        if (references := being_recorded()) is not None:
            references.reads.update(pickler.reads)
            references.reflective |= is_reflective(pickler)
        return file.getvalue()

    def names_something(self, data: bytes) -> bool:
        """May this pickle name functions or classes that the homes cannot import?"""
        return payload.BY_NAME in data or any(module in data for module in self.others)


class _Fingerprinter(TaskPickler):
    """Arrays are written as for globals: the content of a mapped file is left out."""

    _use = "global"


def _view(view: Any, base: Any, reference: Reference) -> Evaluated:
    offset = view.__array_interface__["data"][0] - base.__array_interface__["data"][0]
    return Evaluated(type(view), view.shape, view.dtype, reference, offset, view.strides)


def _is_unseeded(name: GlobalName, value: Any) -> bool:
    """Return whether the global is a random generator that would differ in each spawned child."""
    kind = type(value)
    if kind.__module__.partition(".")[0] not in ("random", "numpy"):
        return False
    unseeded = name.module == MAIN and name.variable in script.current().unseeded
    return kind.__name__ == "SystemRandom" or (unseeded and kind.__name__ in script.GENERATORS)


def _is_wrapper(value: Any) -> bool:
    try:
        return hasattr(value, "__wrapped__")
    except Exception:  # a proxy whose object is not available
        return False


_DATA_MODULES: Final = frozenset(("builtins", "collections", "types", "argparse", "array", "configparser", "numpy"))


def _is_moderate_data(value: Any) -> bool:
    module = str(type(value).__module__)
    if module not in _DATA_MODULES and not module.startswith(("pandas", "numpy")) and not goes_by_value(module):
        return False
    try:
        pickle.dump(value, BoundedFile(MODERATE_BYTES_MAX), 5)
    except Exception:
        return False
    return True


def is_light(value: Any, plain: bool = False) -> bool:
    """Return whether it is so little that it may be sent without need. Runs no code of the value.

    Args:
        plain: it must also consist of nothing but plain values and containers.
    """
    left = LIGHT_ITEMS_MAX
    todo = [value]
    while todo:
        one = todo.pop()
        left -= 1
        kind = type(one)
        if kind in (str, bytes, bytearray):
            left -= len(one) * LIGHT_ITEMS_MAX // LIGHT_BYTES_MAX
        elif kind in (list, tuple, set, frozenset, dict):
            if len(one) > left:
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
        if left < 0:
            return False
    return True
