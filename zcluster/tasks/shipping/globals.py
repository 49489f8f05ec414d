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
import re
import sys
import threading
import time
import types
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, Final

from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import Definition
from zcluster.tasks.shipping import payload, script
from zcluster.tasks.shipping import pickler as byvalue
from zcluster.tasks.shipping.aliases import Aliases
from zcluster.tasks.shipping.changes import (
    ABSENT,
    CLASS_CACHES,
    PLAIN,
    Bounded,
    Entries,
    Pickled,
    Snapshot,
    TooBig,
    Watch,
    is_being_changed,
    is_frozen,
    is_long_and_plain,
    plain_pickle,
    snapshot,
)
from zcluster.tasks.shipping.exports import Exports
from zcluster.tasks.shipping.pickler import MAIN, Name
from zcluster.tasks.shipping.unavailable import FORK, REMEDY, Unavailable, is_unavailable, unavailable_class

if TYPE_CHECKING:
    from zcluster.tasks.shipping.inherited import Inheritance
    from zcluster.tasks.shipping.program import Scope

LIGHT_BYTES_MAX: Final = 64 << 10
LIGHT_ITEMS_MAX: Final = 2000
"""Data up to this size is sent though nothing that was submitted reads it by name."""
MODERATE_BYTES_MAX: Final = 1 << 20
"""The same limit for a task that looks globals up by reflection, and for the content of an imported object."""
ATTEMPTS: Final = 50
"""To pickle data that other threads change meanwhile."""

_HARMLESS_NAMES: Final = """
    __future__ abc array base64 binascii bisect bz2 calendar cmath collections colorsys configparser copy csv
    dataclasses datetime decimal difflib enum errno fnmatch fractions functools glob gzip hashlib heapq hmac html
    http io itertools json keyword locale logging lzma math mimetypes numbers numpy operator os pathlib platform
    posixpath pprint queue random re secrets select shlex shutil signal socket sqlite3 ssl stat statistics string
    struct subprocess tarfile tempfile textwrap threading time tomllib traceback typing unicodedata urllib uuid
    warnings xml zipfile zlib zoneinfo"""
_HARMLESS: Final = frozenset(_HARMLESS_NAMES.split())
"""Modules through which nobody comes by a function or an object of the script."""
_NEVER_NOTED: Final = (types.ModuleType, types.BuiltinFunctionType, Unavailable)
_REFLECTIVE: Final = frozenset(("eval", "exec", "globals", "locals", "vars", "compile", "__import__", "breakpoint"))
_FINDS_GLOBALS: Final = frozenset(("eval", "exec", "globals", "__main__"))
_FINDS_GLOBALS_AS_ATTRIBUTE: Final = frozenset(("__subclasses__", "__globals__", "f_globals", "getmodule"))
_OPAQUE_LIBRARIES: Final = ("sys", "os", "builtins", "posix")


# -- what a pickle refers to -------------------------------------------------------------------------------------------
class Scattered:
    """Data that is sent ahead, once for each home. Pass it to tasks: they get the value itself, always the same object.

    The value must not change any more. It is dropped everywhere when nothing refers to this handle.
    """

    __slots__ = ("__weakref__", "definition", "scopes")

    def __init__(self, definition: Definition) -> None:
        self.definition = definition
        self.scopes: dict[bytes, Scope] = {}

    def __reduce__(self) -> Any:
        if _pickling.met is not None:
            _pickling.met.handles.append(self)
        return byvalue.find_scattered, (self.definition.key,)

    def __repr__(self) -> str:
        return f"<Scattered {self.definition.name}, {len(self.definition.blob)} bytes>"


class Met:
    """What a pickle refers to: handles, and globals."""

    def __init__(self) -> None:
        self.handles: list[Scattered] = []
        self.reads: dict[Name, None] = {}
        self.reflective = False


class _Pickling(threading.local):
    """This thread's pickling, if somebody wants to know what it refers to."""

    met: Met | None = None


_pickling = _Pickling()


@contextmanager
def noting() -> Iterator[Met]:
    """What is pickled meanwhile on this thread is noted."""
    before, _pickling.met = _pickling.met, Met()
    try:
        yield _pickling.met
    finally:
        _pickling.met = before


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
        *("value", "watch"),
    )

    def __init__(self, value: Any, serial: int) -> None:
        self.value = value
        self.serial = serial
        self.definition: Definition | None = None
        self.reads: tuple[Name, ...] = ()
        self.watch = Watch()
        self.referred: dict[Name, Any] = {}
        self.closed = True
        self.left_out = self.outdated = self.reflective = False
        self.handles: tuple[Scattered, ...] = ()

    def same(self, with_big: bool) -> bool:
        if self.outdated or not self.watch.same():
            return False
        if any(byvalue.globals_of(module).get(name) is not value for (module, name), value in self.referred.items()):
            return False
        return not with_big or self.watch.same_big()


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
        self.names: dict[int, Name] = {}
        self.functions: dict[Name, None] = {}
        self.wanted: dict[Name, None] = {}
        self._prefix = os.urandom(8)
        self._numbers = itertools.count(1)
        self.others: list[bytes] = []
        self.stored: set[Name] = set()
        self.exports = Exports()
        self.inheritance: Inheritance | None = None
        self._aliases = Aliases(self._snapshot)
        self._inherited: dict[Name, Variable] = {}
        self._moderate: dict[Name, tuple[int, bool]] = {}  # (id of the value, whether it is)
        self._compared: set[Name] = set()  # with their big data, during one submit
        self._unsettled = False  # a variable became outdated
        self._known: dict[Name, Variable] = {}
        self._scattered: list[Name] = []  # globals that hold handles
        self._looked: dict[Name, Variable] = {}  # at, during one submit

    def key(self) -> bytes:
        return self._prefix + next(self._numbers).to_bytes(4, "big")

    def look_around(self) -> None:
        """At the beginning of a submit: note which functions and classes there are, and under which names objects are
        known."""
        self._looked.clear()
        self._compared.clear()
        if byvalue.runner is not None:  # a task that submits tasks: its program is the one that it runs for
            byvalue.runner.need_all()
        for module in byvalue.registered_modules():
            self.modules.setdefault(module, {})
        self.others = [module[1:].encode() for module in self.modules if module != MAIN]
        for module, seen in self.modules.items():
            namespace = byvalue.globals_of(module)
            for name, value in namespace.copy().items():
                if seen.get(name) != id(value):
                    seen[name] = id(value)
                    self._note((module, name), value)

    def _note(self, name: Name, value: Any) -> None:
        kind = type(value)
        if kind in PLAIN or kind in _NEVER_NOTED or is_unavailable(value) or name[1] == "__builtins__":
            return
        if kind in (tuple, frozenset) and is_frozen(value):
            return
        if kind is types.FunctionType or issubclass(kind, type):
            if byvalue.is_importable(value):
                return
            self.functions[name] = None
            if kind is types.FunctionType:
                stores = byvalue.look_into(value.__code__).stores
                self.stored.update((byvalue.module_name(value.__globals__), stored) for stored in stores)
        elif callable(value) and _is_wrapper(value):
            self.functions[name] = None
        elif kind.__module__ == "typing" and getattr(value, "__name__", None) == name[1]:
            self.functions[name] = None  # a NewType, type variable or alias: pickle writes only its name
        known = self.names.get(id(value))
        if known is None or byvalue.globals_of(known[0]).get(known[1]) is not value:
            self.names[id(value)] = name

    def name_of(self, value: Any) -> Name | None:
        """Return the first name under which this object is a global."""
        name = self.names.get(id(value))
        return name if name is not None and byvalue.globals_of(name[0]).get(name[1]) is value else None

    def collect(self, start: Iterable[Name], wanted: bool, reflective: bool = False) -> dict[Name, Variable]:
        """Return all variables that these lead to, as they are now.

        Args:
            wanted: a task reads them, so big data is sent, and compared.
            reflective: a task may read any of them.
        """
        start = list(start)
        while True:
            self._unsettled = False
            variables: dict[Name, Variable] = {}
            todo = start.copy()
            while todo:
                name = todo.pop()
                if name not in variables:
                    sent = wanted or name in self.wanted or (reflective and self._is_moderate(name))
                    variable = variables[name] = self._look_at(name, sent, wanted)
                    todo += variable.reads
            if not self._unsettled:
                return variables

    def _is_moderate(self, name: Name) -> bool:
        value = byvalue.globals_of(name[0]).get(name[1])
        if self._moderate.get(name, (0, False))[0] != id(value):
            self._moderate[name] = id(value), self.exports.name_of(value) is not None or _is_moderate_data(value)
        return self._moderate[name][1]

    def _look_at(self, name: Name, sent: bool, with_big: bool) -> Variable:
        looked = self._looked.get(name)
        if looked is not None and not (sent and looked.left_out) and (not with_big or name in self._compared):
            return looked
        if with_big:
            self._compared.add(name)
        value = byvalue.globals_of(name[0]).get(name[1], ABSENT)
        known = self._known.get(name)
        if known is not None and known.value is value and not (sent and known.left_out) and known.same(with_big):
            self._looked[name] = known
            return known
        serial = known.serial if known is not None and known.value is value else next(self._numbers)
        variable = Variable(value, serial)
        if value is ABSENT:
            if (known is not None and known.definition is not None) or not hasattr(builtins, name[1]):
                variable.definition = self.define(byvalue.ABSENT, name, b"")
        elif not sent and type(value) is not Unavailable and not is_light(value):
            variable.left_out, variable.closed = True, False
            text = (
                f"{name[1]} was not sent with this task: no function that was submitted names it, and it is big. Let "
                f"the function name it, pass it as an argument, or pass {FORK} to Executor"
            )
            variable.definition = self.define(byvalue.LEFT_OUT, name, text.encode())
        else:
            self._describe(name, variable)
        inherited = self._inherited.get(name)
        if inherited is not None and inherited.value is value and issubclass(type(value), type):
            variable.reads += inherited.reads  # only its changes were pickled
            variable.reflective |= inherited.reflective
        self._known[name] = self._looked[name] = variable
        return variable

    # -- a fork --------------------------------------------------------------------------------------------------------
    def inherit(self, inheritance: Inheritance) -> None:
        """Note all globals as the homes will have them."""
        self.inheritance = inheritance
        self.look_around()
        named = set(script.current().names)
        for name in self.functions:
            with suppress(Exception):
                named.update(read[1] for read in self.survey(byvalue.globals_of(name[0])[name[1]]).reads)
        for module in self.modules:
            for text, value in byvalue.globals_of(module).copy().items():
                name = (module, text)
                variable = Variable(value, next(self._numbers))
                variable.definition = self.define(byvalue.INHERITED, name, b"")
                try:
                    with noting() as met:
                        self._survey_global(name, variable, sys.maxsize if text in named else MODERATE_BYTES_MAX)
                except TooBig:
                    variable.left_out, variable.closed = True, False  # sent by value if a later function names it
                except Exception:  # nested too deeply, say: only a new assignment is noticed
                    variable.closed = False
                inheritance.values[name], inheritance.serials[name] = value, variable.serial
                if not met.handles:
                    self._known[name] = self._inherited[name] = variable

    def survey(self, value: Any, limit: int = sys.maxsize) -> byvalue.Pickler:
        """Return a pickler that has met the script's functions and classes in an inherited value. Raises: TooBig."""
        from zcluster.tasks.shipping.inherited import Surveyor

        assert self.inheritance is not None
        surveyor = Surveyor(Bounded(limit), self.names, lambda _: False, self.inheritance, value)
        surveyor.dump(value)
        return surveyor

    def _survey_global(self, name: Name, variable: Variable, limit: int) -> None:
        value, inheritance = variable.value, self.inheritance
        assert inheritance is not None
        if type(value) in PLAIN or name[1] == "__builtins__":
            variable.closed = value is not None and name not in self.stored
            return
        surveyor = None if is_long_and_plain(value) else self.survey(value, limit)
        if not is_frozen(value):
            inheritance.snapshots[name] = self._snapshot(value)
            variable.watch.add_snapshot(inheritance.snapshots[name])
        variable.closed = False
        if surveyor is not None:
            for cls in surveyor.classes:
                for attribute in vars(cls).keys() - CLASS_CACHES:
                    inheritance.note_attribute(cls, attribute, self._watch_attribute(attribute, vars(cls)[attribute]))
            self._note_parts(name, variable, surveyor)

    def _watch_attribute(self, name: str, value: Any) -> Watch:
        watch = Watch()
        if name[:2] != "__" and not is_frozen(value):
            with suppress(Exception):
                if self._is_comparable(value):
                    watch.add_snapshot(self._snapshot(value))
                self.survey(value, MODERATE_BYTES_MAX)
        return watch

    def _is_comparable(self, value: Any) -> bool:
        """After a fork, the objects that libraries put into a class (mappers, validators) are not compared."""
        kind = type(value)
        return self.inheritance is None or kind.__module__ in _DATA_MODULES or byvalue.goes_by_value(kind.__module__)

    def define(self, kind: int, name: Name, data: bytes) -> Definition:
        return Definition(self.key(), byvalue.pack(kind, name, data), f"{name[0].lstrip('=')}:{name[1]}")

    def forget_modules(self, gone: set[str]) -> None:
        """Let go of modules, and of all that was pickled with their names."""
        self.modules = {module: seen for module, seen in self.modules.items() if module not in gone}
        self.names = {key: name for key, name in self.names.items() if name[0] not in gone}
        for names in (self.functions, self.wanted):
            for name in [name for name in names if name[0] in gone]:
                del names[name]
        self.stored = {name for name in self.stored if name[0] not in gone}
        for name, variable in list(self._known.items()):
            if name[0] in gone or any(read[0] in gone for read in variable.reads):
                del self._known[name]
                self._aliases.forget(name)
        self._scattered = [name for name in self._scattered if name in self._known]

    def forget_scattered(self) -> bool:
        """Let go of handles that the program has let go of. Returns: whether there were any."""
        gone = [
            name for name in self._scattered if byvalue.globals_of(name[0]).get(name[1]) is not self._known[name].value
        ]
        for name in gone:
            self._known.pop(name, None)
            self._aliases.forget(name)
        self._scattered = [name for name in self._scattered if name in self._known]
        return bool(gone)

    # -- one global ---------------------------------------------------------------------------------------------------
    def _describe(self, name: Name, variable: Variable) -> None:
        """Pickle it, and note what that depends on. Raises: Unpicklable, when another thread keeps changing it."""
        value = variable.value
        if type(value) in PLAIN:
            variable.definition = self.define(byvalue.GLOBAL, name, plain_pickle(value))
            variable.closed = value is not None and name not in self.stored
            return
        for attempt in range(ATTEMPTS):
            variable.watch = Watch()
            try:
                with noting() as met:
                    kind, data = self._dump_global(name, variable)
                break
            except RuntimeError as error:
                if attempt == ATTEMPTS - 1:
                    raise Unpicklable(
                        f"the global {name[1]} cannot be sent to the tasks that read it: {error}. If another thread "
                        "changes it, submit under the lock that guards it, or pass a copy as an argument"
                    ) from error
                time.sleep(0.0001 * attempt)
        variable.handles = tuple(met.handles)
        if variable.handles:
            self._scattered.append(name)
        if kind == byvalue.DATA:
            data += variable.serial.to_bytes(byvalue.SERIAL_BYTES)
        variable.definition = self.define(kind, name, data)

    def _dump_global(self, name: Name, variable: Variable) -> tuple[int, bytes]:
        """Returns: (kind of definition, data)."""
        value = variable.value
        frozen = is_frozen(value)
        variable.closed = False
        if type(value) is types.ModuleType:
            variable.watch.add_module(value)
        try:
            special = self._dump_without_content(name, variable)
            if special is not None:
                return special
            if not frozen:  # first, so that no change after it goes unnoticed
                variable.watch.add_snapshot(self._snapshot(value))
            if is_long_and_plain(value):
                return byvalue.DATA, plain_pickle(value)
            data, pickler = self._dump_with_aliases(name, variable)
            self._note_parts(name, variable, pickler)
        except Exception as error:
            if is_being_changed(error):
                raise
            variable.watch = Watch()
            what = "a class" if issubclass(type(value), type) else f"a {type(value).__name__}"
            reason = f"the global {name[1]}, {what}, is not available here: {error}. {REMEDY}"
            placeholder = _Call(unavailable_class, name[1], reason) if what == "a class" else Unavailable(reason)
            return byvalue.GLOBAL, plain_pickle(placeholder)
        variable.referred = pickler.referred
        return byvalue.GLOBAL if frozen else byvalue.DATA, data

    def _dump_without_content(self, name: Name, variable: Variable) -> tuple[int, bytes] | None:
        """Return the definition of a global that a home can get from elsewhere, or make itself."""
        value, first = variable.value, self.name_of(variable.value)
        base = self._base_of_view(value)
        if base is not None or first not in (None, name):  # a view of another global, or another name for it
            other = base or first
            assert other is not None
            variable.reads, variable.referred = (other,), {other: byvalue.globals_of(other[0])[other[1]]}
            variable.closed = True
            if not is_frozen(value) and not _is_unseeded(other, value):  # to be bound again together with the other
                variable.watch.add_snapshot(self._snapshot(variable.referred[other]))
            reference = byvalue.Reference(other)
            return byvalue.GLOBAL, plain_pickle(
                _view(value, variable.referred[other], reference) if base else reference
            )
        if (imported := self.exports.name_of(value)) is not None:
            return byvalue.IMPORTED, plain_pickle((imported, self._content_of_imported(name, imported, variable)))
        if _is_unseeded(name, value):
            bits = getattr(value, "bit_generator", None)
            return byvalue.GLOBAL, plain_pickle(_Call(type(value), *([] if bits is None else [_Call(type(bits))])))
        return None

    def _base_of_view(self, value: Any) -> Name | None:
        """Return the global array that this array is a view of, if the script's functions read that one, too."""
        if type(value).__name__ != "ndarray" or type(value.base) is not type(value) or value.dtype.hasobject:
            return None
        name = self.name_of(value.base)
        if name is None or not value.base.flags.c_contiguous:
            return None
        functions = [byvalue.globals_of(module).get(text) for module, text in self.functions]
        codes = [byvalue.look_into(one.__code__) for one in functions if type(one) is types.FunctionType]
        return name if name in self.wanted or any(name[1] in code.reads for code in codes) else None

    def _content_of_imported(self, name: Name, imported: Name, variable: Variable) -> bytes:
        """Return the pickle of an imported object that the program may have changed; empty to take it as imported."""
        value = variable.value
        if is_frozen(value) or byvalue.exported_method(value) or type(value).__name__ in script.GENERATORS:
            variable.closed = imported[0].partition(".")[0] in _HARMLESS
            return b""
        is_data = type(value) in byvalue.CONTAINERS and imported[0] not in _OPAQUE_LIBRARIES
        if not is_data and id(value) not in self.exports.own:
            return b""
        source = script.current()
        file = Bounded(sys.maxsize if name[1] in source.changed or not source.body else MODERATE_BYTES_MAX)
        try:
            pickler = self._dump(file, ("", ""), variable, lenient=False)
            variable.watch.add_snapshot(self._snapshot(value))
        except Exception as error:
            if is_being_changed(error):
                raise
            return b""
        variable.reads = tuple(pickler.reads)
        return file.getvalue()

    def _dump_with_aliases(self, name: Name, variable: Variable) -> tuple[bytes, byvalue.GlobalPickler]:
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
                self._looked.pop(other, None)
            if name not in outdated:
                break
        return file.getvalue(), pickler

    def _dump(self, file: io.BytesIO, name: Name, variable: Variable, lenient: bool) -> byvalue.GlobalPickler:
        value = variable.value
        root = byvalue.Contents(value) if type(value) in byvalue.CONTAINERS else value
        pickler = byvalue.GlobalPickler(file, self.names, root=(name, variable.serial, root), lenient=lenient)
        pickler.exports, pickler.inheritance = self.exports, self.inheritance
        pickler.aliases = self._aliases if name[1] else None
        pickler.dump(root)
        return pickler

    def fingerprint(self, value: Any, keep: payload.Keep | None) -> bytes:
        if self.inheritance is not None:
            return self.inheritance.fingerprint(self.names, value, keep)
        file = io.BytesIO()
        _Fingerprinter(file, self.names, keep, lenient=True).dump(value)
        return file.getvalue()

    def _snapshot(self, value: Any) -> Snapshot:
        if self.inheritance is None:
            return snapshot(value, self.fingerprint)
        if is_long_and_plain(value):
            return Entries(value)
        if type(value) in byvalue.CONTAINERS and len(value) <= LIGHT_ITEMS_MAX and is_light(value, plain=True):
            return snapshot(value, self.fingerprint)  # quicker to compare
        return Pickled(value, self.fingerprint, checksum=not self.inheritance.surveying)

    def _note_parts(self, name: Name, variable: Variable, pickler: byvalue.Pickler) -> None:
        """Watch the functions and classes in a value that was pickled, and note what they read."""
        frozen = is_frozen(variable.value)
        variable.reflective = is_reflective(pickler)
        variable.reads = (*pickler.reads, *(names_in_strings(pickler) if variable.reflective else ()))
        if frozen or self.inheritance is not None:
            held, harmless = watch_code(variable.watch, pickler)
            for value in held:
                if not is_frozen(value):
                    harmless = False
                    if not pickler.classes or self._is_comparable(value):
                        variable.watch.add_snapshot(self._snapshot(value))
            variable.closed = frozen and harmless and self._is_harmless(name, variable.value)

    def _is_harmless(self, name: Name, value: Any) -> bool:
        if type(value) is types.ModuleType:
            return value.__name__.partition(".")[0] in _HARMLESS
        return name not in self.stored

    # -- pickling -----------------------------------------------------------------------------------------------------
    def dump_by_value(self, value: Any, keep: payload.Keep | None, lenient: bool) -> bytes:
        file = io.BytesIO()
        pickler = byvalue.TaskPickler(file, self.names, keep, lenient=lenient)
        pickler.inheritance = self.inheritance
        pickler.dump(value)
        if _pickling.met is not None:
            _pickling.met.reads.update(pickler.reads)
            _pickling.met.reflective |= is_reflective(pickler)
        return file.getvalue()

    def names_something(self, data: bytes) -> bool:
        """May this pickle name functions or classes that the homes cannot import?"""
        return payload.BY_NAME in data or any(module in data for module in self.others)


class _Fingerprinter(byvalue.TaskPickler):
    """Arrays are written as for globals: the content of a mapped file is left out."""

    _use = "global"


class _Call:
    """Pickles as the result of a call."""

    def __init__(self, function: Any, *args: Any) -> None:
        self._reduced = function, args

    def __reduce__(self) -> Any:
        return self._reduced


def _view(view: Any, base: Any, reference: byvalue.Reference) -> _Call:
    offset = view.__array_interface__["data"][0] - base.__array_interface__["data"][0]
    return _Call(type(view), view.shape, view.dtype, reference, offset, view.strides)


def _is_unseeded(name: Name, value: Any) -> bool:
    """Return whether the global is a random generator that would differ in each spawned child."""
    kind = type(value)
    if kind.__module__.partition(".")[0] not in ("random", "numpy"):
        return False
    unseeded = name[0] == MAIN and name[1] in script.current().unseeded
    return kind.__name__ == "SystemRandom" or (unseeded and kind.__name__ in script.GENERATORS)


def _is_wrapper(value: Any) -> bool:
    try:
        return hasattr(value, "__wrapped__")
    except Exception:  # a proxy whose object is not available
        return False


_DATA_MODULES: Final = frozenset(("builtins", "collections", "types", "argparse", "array", "configparser", "numpy"))


def _is_moderate_data(value: Any) -> bool:
    module = str(type(value).__module__)
    if module not in _DATA_MODULES and not module.startswith(("pandas", "numpy")) and not byvalue.goes_by_value(module):
        return False
    try:
        pickle.dump(value, Bounded(MODERATE_BYTES_MAX), 5)
    except Exception:
        return False
    return True


def is_reflective(pickler: byvalue.Pickler) -> bool:
    """Return whether the functions that were pickled may look up globals of the script without naming them."""
    for function in pickler.functions:
        code = byvalue.look_into(function.__code__)
        if byvalue.module_name(function.__globals__) == MAIN and (
            not _FINDS_GLOBALS.isdisjoint([*code.loads, *code.imports])
            or not _FINDS_GLOBALS_AS_ATTRIBUTE.isdisjoint(code.names)
            or ("modules" in code.names and "sys" in code.names)
            or ("__name__" in code.loads and "import_module" in code.names)
            or (not code.names.isdisjoint(("query", "eval")) and any("@" in text for text in code.strings))  # pandas
        ):
            return True
    return False


def names_in_strings(pickler: byvalue.Pickler) -> list[Name]:
    """Return the globals that the functions name in strings, as in `eval("table")`."""
    texts = [text for function in pickler.functions for text in byvalue.look_into(function.__code__).strings]
    main = byvalue.globals_of(MAIN)
    return [(MAIN, word) for word in dict.fromkeys(re.findall(r"\w+", " ".join(texts))) if word in main]


def watch_code(watch: Watch, pickler: byvalue.Pickler) -> tuple[list[Any], bool]:
    """(the values that these functions and classes hold, whether their code gives way to nothing else)."""
    held: list[Any] = []
    for function in pickler.functions:
        held += watch.add_function(function)
    for cls in pickler.classes:
        held += watch.add_class(cls)
    codes = [byvalue.look_into(function.__code__) for function in pickler.functions]
    harmless = (
        not pickler.classes  # tasks may have left objects in their attributes
        and all(value is not None for value in held)
        and all(_REFLECTIVE.isdisjoint(code.reads) for code in codes)
        and not is_reflective(pickler)
        and all(_HARMLESS.issuperset(name.partition(".")[0] for name in code.imports) for code in codes)
    )
    return held, harmless


def is_harmless_import(function: Any) -> bool:
    if type(function) is types.FunctionType and not function.__closure__:
        code = byvalue.look_into(function.__code__)
        plain = all(hasattr(builtins, name) and name not in function.__globals__ for name in code.reads)
        if plain and _REFLECTIVE.isdisjoint(code.reads) and not code.imports:
            return True  # it reaches nothing but its arguments
    module = str(getattr(function, "__module__", None) or "builtins").partition(".")[0].lstrip("_")
    return module in _HARMLESS or (module == "builtins" and getattr(function, "__name__", "") not in _REFLECTIVE)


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
            if not byvalue.goes_by_value(kind.__module__):
                return False
            todo += getattr(one, "__dict__", {}).values()
        if left < 0:
            return False
    return True
