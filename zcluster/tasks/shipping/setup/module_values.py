"""Describe the value of one attribute of a module as slots. `module_reading` chooses the attributes.

value                                         slot
a function or class under its own name        none; but its `__code__`, if the module's file has no such code
something that can be imported                its name
data: plain values, containers, own objects   its content, up to SLOT_BYTES_MAX
any other object, such as a connection        its mark, by which a runner recognizes its own

What a task finds in an attribute of the program's own modules:
  * A mock of `unittest.mock` is a copy with the same configuration.
  * A value that cannot be pickled, such as `mock_open`, raises Unpicklable when it is used.
  * PyTorch's models and tensors are data. One that cannot be sent, such as a traced model, is the runner's own while
    its tensors equal the program's, and otherwise raises Unpicklable.
  * A connection or the like stays as imported if the modules' functions assign it, or keep it in a container or an
    object. So the runner opens its own. The same holds for the empty or false values that are assigned with it on first
    use, such as `ready`, or that are in the same object. It also holds for a flag such as `done` in `if not done:
    prepare(); done = True`.
  * What the import makes from the process id, random numbers or a temporary file is the runner's own. So is a library's
    object other than data, such as an engine or a session. It gets what own code assigns in it
    (`ownership.library_objects`), but not what its methods change, such as a context variable's value or a
    `singledispatch` registration. A replacement of the same class goes unnoticed if it comes before the first submit,
    unless the script itself assigns it or the tests use zcluster's fixtures.
  * A table that its module computes from `hash()` or `id()` gives a warning, unless it is a memo that only tasks use.
    It is the runner's own if it was still empty at an earlier submit and tasks make it on first use. Otherwise it is
    copied.
  * A run-once flag on a class, as in `if not cls.done: prepare(); cls.done = True`, is copied. That gives a warning if
    the method assigns nothing else.
  * Other data that is valid in only one process is copied all the same: a descriptor's number, a hash from another
    module, or a note that a thread has started.
  * An object that a function has made lacks the attributes that its class leaves out of its pickle, such as those that
    the program adds to a `requests.Session`.
  * An instance of a class that the module has under another name, as in `P = namedtuple("Point", "x y")`, may be an
    instance of a copy of that class. The remedy is to use the same name twice.
  * If a function makes two attributes together on first use, and one contains the other, as with `fig, ax`, the runner
    makes its own.
  * A library's function or class that the program patches is patched too, if the submitted code names it. A patch of
    the standard library, freezegun and pyfakefs give a warning instead.
"""

import functools
import io
import itertools
import marshal
import sys
import types
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from zcluster.tasks.shipping import script, waits
from zcluster.tasks.shipping.definitions import UNNAMED, GlobalName
from zcluster.tasks.shipping.globals import tensors
from zcluster.tasks.shipping.globals.changes import LONG_ENTRIES, ChangeDetector, PickleSnapshot, Snapshot
from zcluster.tasks.shipping.globals.contents import holds_itself, mutable_objects
from zcluster.tasks.shipping.globals.reach import track_code, track_names
from zcluster.tasks.shipping.globals.variables import LIGHT_BYTES_MAX, Variables, is_replaced
from zcluster.tasks.shipping.pickling import caches
from zcluster.tasks.shipping.pickling.bytecode import analyze, uses
from zcluster.tasks.shipping.pickling.classes import is_defined_by_program
from zcluster.tasks.shipping.pickling.lazy_imports import is_waiting, peek, statement_of
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import is_importable, original_name
from zcluster.tasks.shipping.pickling.pickler import FINGERPRINT, GLOBAL, Contents, Pickler, Root
from zcluster.tasks.shipping.pickling.placeholders import REMEDY, Unavailable
from zcluster.tasks.shipping.pickling.plain import (
    Evaluated,
    Keep,
    Memo,
    TooBig,
    dump_plain,
    has_other_threads,
    is_being_changed,
    plain_pickle,
)
from zcluster.tasks.shipping.pickling.rebuild import Reference, cell_content, make_lasting, original
from zcluster.tasks.shipping.pickling.special_types import reduce_to_dictionary
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CONTAINERS,
    LAZY,
    PLAIN,
    is_frozen,
    is_plain_instance,
    is_query_class,
    own_attributes,
)
from zcluster.tasks.shipping.script import GENERATORS
from zcluster.tasks.shipping.setup import own_modules
from zcluster.tasks.shipping.setup.module_lists import GrowingList
from zcluster.tasks.shipping.setup.module_state import (
    CHANGED,
    LAYERS_MAX,
    MOCK,
    WRAPPERS,
    Action,
    Slot,
    SlotPath,
    global_name,
    is_defined_by_script,
    layers_of,
    length_of,
    mark_of,
    title_of,
    value_at,
)
from zcluster.tasks.shipping.setup.own_modules import OwnModule, is_own_function

SLOT_BYTES_MAX: Final = 1 << 20
REACHED_BYTES_MAX: Final = 32 << 20
"""Larger data is taken to come from the import, unless the program has put it there, or code is seen to change it."""
CHANGED_BYTES_MAX: Final = 1 << 30
RETRIES_MAX: Final = 4
_DATA_MODULES: Final = frozenset(("builtins", "collections", "types", "argparse", "configparser", "array"))
_DETAILED_DATA: Final = (
    *("numpy", "pandas", "scipy.sparse", "sklearn", "polars", "pyarrow.lib", "functools", "operator", "string"),
    *("decimal", "pathlib", "zoneinfo", "ipaddress", "urllib.parse", "textwrap"),
)
"""The packages whose objects are data if they are detailed. Pickling other libraries' objects may have effects."""
serials: Final = itertools.count(1)


class Entry:
    """One attribute, as it was when it was read.

    Attributes:
        detector: for the changes inside the value that each submit looks for, if its function reaches the attribute.
        rare: for those that are too costly for that.
        code: see `Pickler.code`.
        reads: the globals of the script that the slots refer to.
        named: the objects of own modules that the slots refer to. Their own entries compare them.
        contents: for each slot, its mutable objects by `id`, and the globals that it names; see `globals.aliases`.
        held: the `id` of each object that is compared because a function or class in the slots holds it.
        overflowed: a pickle has exceeded its limit. Only then is the module's source asked for a higher one.
        proven: the value is known not to come from the import.
        written: the value is too big to send on a mere chance, but code is seen to change it.
        changed: the program has changed the value since zcluster first read it.
        growing: takes the place of the snapshot of a list that has grown.
    """

    def __init__(self, path: SlotPath, value: Any, serial: int) -> None:
        self.path = path
        self.value = value
        self.serial = serial
        self.slots: dict[SlotPath, Slot] = {}
        self.detector = ChangeDetector()
        self.rare = ChangeDetector()
        self.code: list[Any] = []
        self.opened: list[Any] = []  # the functions whose parts have slots
        self.reads: list[GlobalName] = []
        self.named: Memo = {}
        self.contents: dict[GlobalName, tuple[dict[int, Any], list[GlobalName]]] = {}
        self.held: set[int] = set()
        self.overflowed = False
        self.assigned = self.reached = self.proven = self.outdated = self.written = self.changed = False
        self.growing: GrowingList | None = None

    @property
    def detailed(self) -> bool:
        return self.reached or self.assigned or self.proven


class ValueReader:
    """Fills the entries of one module. The arguments are those of its `ModuleDescription`.

    Attributes:
        setup: see `ModuleState`.
    """

    def __init__(self, name: str, own: OwnModule | None, variables: Variables, owners: dict[SlotPath, Any]) -> None:
        self.name = name
        self.own = own
        self.module = sys.modules[name]
        self.owners = owners
        self.setup = False
        self._variables = variables

    def is_home(self, path: SlotPath, value: Any) -> bool:
        """Return whether the value is a function or class that carries the name of this attribute."""
        if type(value) is not types.FunctionType and not issubclass(type(value), type):
            return False
        owner = self.owners.get(path[:-1]) if len(path) > 1 else None
        if owner is None:
            return bool(value.__qualname__ == path[-1] and value.__module__ == self.name)
        name = str(path[-1]).replace(f"_{owner.__name__}__", "__", 1)
        return bool(value.__qualname__ == f"{owner.__qualname__}.{name}" and value.__module__ == owner.__module__)

    def add_assigned(self, entry: Entry) -> None:
        """Describe an attribute of a library, or of a library's object."""
        path, value = entry.path, entry.value
        if value is value_at(self.module, path):  # not a property that makes a new object each time
            entry.detector.add_part(functools.partial(value_at, path=path), self.module, value)
        if value is ABSENT:
            if not any(is_waiting(value_at(self.module, path[:at]), str(step)) for at, step in enumerate(path)):
                entry.slots[path] = Slot(Action.DELETE, b"", True)
        elif is_mock(value):
            self._add_pickle(entry, path, value, Slot(Action.REPLACE, b"", True, MOCK))
        elif original_name(value) == (self.name, ".".join(map(str, path))):
            entry.slots[path] = Slot(Action.RESTORE, b"", True)
        else:
            is_by_script = path[-1] in self._variables.exports.assigned
            action = Action.REFILL if type(value) in CONTAINERS and not is_by_script else Action.REBIND
            self._add_pickle(entry, path, value, Slot(action, b"", True, CHANGED if is_by_script else ""))

    def add_inner(self, entry: Entry, path: SlotPath, value: Any, slot: Slot, in_place: bool) -> None:
        """Describe a value inside a library's object. Another such object is pickled, but not compared."""
        if in_place or is_mock(value) or is_data(value, True):
            self._add_pickle(entry, path, value, slot._replace(mark=MOCK) if is_mock(value) else slot)
        elif value is sys.stdout or value is sys.stderr:  # which have other classes in a notebook or a test
            stream = Evaluated(getattr, sys, "stdout" if value is sys.stdout else "stderr")
            entry.slots[path] = self._fill(entry, path, stream, slot._replace(mark=""), False)
        else:
            entry.slots[path] = self._fill(entry, path, value, slot, False)
        entry.slots[path] = entry.slots[path]._replace(lazy=slot.lazy, peers=())

    # -- values -------------------------------------------------------------------------------------------------------
    def add(self, entry: Entry, path: SlotPath, value: Any) -> None:
        """Add the slots for an attribute's value, or for a value inside it."""
        assert self.own is not None
        waits.reading.allow_stop()
        kind = type(value)
        if kind in PLAIN and sys.getsizeof(value) < SLOT_BYTES_MAX:
            entry.slots[path] = Slot(Action.REBIND, plain_pickle(value), entry.assigned)
            return
        mark = mark_of(value)
        if not self.own.is_first(path, mark, value):
            mark = ""
        is_named = entry.path[-1] in self._variables.exports.mentioned
        slot = Slot(
            Action.KEEP, b"", entry.assigned, mark, id(value), entry.serial, reached=entry.reached, merges=is_named
        )
        if is_mock(value):
            self._add_pickle(entry, path, value, slot._replace(action=Action.REPLACE, mark=MOCK))
        elif kind is LAZY:
            self._add_lazy(entry, path, value)
        elif issubclass(kind, type | types.ModuleType):
            self._add_definition(entry, path, value, slot)
        elif kind is types.FunctionType or kind in WRAPPERS:
            self._add_function(entry, path, value, slot)
        elif kind is object:
            self._add_pickle(entry, path, value, slot)
        elif is_data(value, entry.detailed):
            self._add_data(entry, path, value, slot)
        else:
            self._add_object(entry, path, value, slot)

    def _add_lazy(self, entry: Entry, path: SlotPath, value: Any) -> None:
        """Describe a lazy import. A runner's own statement may have given it a value that has been replaced since."""
        assert self.own is not None
        name = str(path[-1])
        entry.code.append(value)
        self._variables.track_lazy(entry.detector, name, value)
        if not issubclass(type(peek(name, value)), (LAZY, types.ModuleType)):
            data = plain_pickle(statement_of(name, value, self.own.defined))
            entry.slots[path] = Slot(Action.REPLACE, data, False, serial=next(serials))

    def _add_definition(self, entry: Entry, path: SlotPath, value: Any, slot: Slot) -> None:
        """Describe a class or a module."""
        assert self.own is not None
        entry.code.append(value)
        if self.is_home(path, value):
            if path[0] not in self.own.defined or not slot.mark:  # the module's file lacks it
                self._add_pickle(entry, path, value, slot, by_value=True)
            elif entry.proven:
                entry.slots[path] = slot._replace(data=plain_pickle(Evaluated(original, self.name, value.__qualname__)))
            if entry.reached:
                self._add_bases(entry, value)
        elif not isinstance(value, type):
            self._add_pickle(entry, path, value, slot)
        elif is_importable(value):
            self._add_name(entry, path, value, slot)
        elif is_defined_by_script(value) or own_modules.defines_class(value):
            self._add_pickle(entry, path, value, slot._replace(action=Action.REPLACE))
        elif entry.proven or (value.__module__ != self.name and is_defined_by_program(value)):
            self._add_pickle(entry, path, value, slot)
        else:
            entry.slots[path] = slot

    def _add_bases(self, entry: Entry, cls: type) -> None:
        """Describe the bases of a class, which are still the old ones after a reload of their module."""
        unnamed = [base for base in cls.__bases__ if original_name(base) is None]
        for base in filter(is_importable, filter(own_modules.defines_class, cls.__bases__)):
            entry.detector.add_importable(base)
        if unnamed and all(map(own_modules.defines_class, unnamed)):
            self._add_pickle(entry, (*entry.path, "__bases__"), cls.__bases__, Slot(Action.REPLACE, b"", False))

    def _add_name(self, entry: Entry, path: SlotPath, value: Any, slot: Slot) -> None:
        """Describe a function or class that has a name of its own elsewhere."""
        entry.code.append(value)
        entry.slots[path] = Slot(Action.REPLACE, plain_pickle(value), entry.assigned, slot.mark, id(value))
        entry.detector.add_importable(value)

    def _add_function(self, entry: Entry, path: SlotPath, value: Any, slot: Slot) -> None:
        """Describe a function, with the decorators or the descriptor around it."""
        assert self.own is not None
        layers = dict(layers_of(value, ()))
        functions = [layer for layer in layers.values() if type(layer) is types.FunctionType]
        is_home = any(self.is_home(entry.path, function) for function in functions)
        if not is_home and type(value) not in (staticmethod, classmethod) and is_importable(value):
            self._add_name(entry, path, value, slot)
            return
        is_anonymous = all("<" in function.__qualname__ for function in functions)
        if any(map(is_defined_by_script, functions)) or not (is_home or is_anonymous):
            # A runner's equal function may be the one under the original name, which other slots change.
            is_copy = entry.proven or any(is_own_function(one) and one.__module__ != self.name for one in functions)
            action = Action.REPLACE if is_copy else Action.REBIND
            self._add_pickle(entry, path, value, slot._replace(action=action), by_value=True)
            return
        is_as_written = is_home and all(map(self.own.has_code, functions))
        is_foreign = not is_home and any(map(is_own_function, functions))
        if entry.proven or not slot.mark or (not is_as_written and (entry.detailed or is_foreign or self.own.outdated)):
            self._add_pickle(entry, path, value, slot, by_value=True)
        else:
            entry.slots[path] = slot
        self._add_layers(entry, path, layers)

    def _add_layers(self, entry: Entry, path: SlotPath, layers: dict[SlotPath, Any]) -> None:
        is_new = {inner: all(layer is not seen for seen in entry.opened) for inner, layer in layers.items()}
        entry.opened += layers.values()
        for inner, layer in layers.items():
            entry.code.append(caches.watch(layer))
            is_elsewhere = is_own_function(layer) and is_importable(layer) and not self.is_home(entry.path, layer)
            if is_own_function(layer) and is_new[inner] and not is_elsewhere and len(path) < LAYERS_MAX:
                self._add_parts(entry, (*path, *inner), layer)

    def _add_parts(self, entry: Entry, path: SlotPath, function: types.FunctionType) -> None:
        """Describe the code, defaults, cells and attributes of a function, which a runner changes in place."""
        assert self.own is not None
        entry.detector.add_function(function)
        if entry.proven or not self.own.has_code(function) or function.__name__ == "<lambda>":
            code = plain_pickle(Evaluated(marshal.loads, analyze(function.__code__).bytes))
            entry.slots[*path, "__code__"] = Slot(Action.REPLACE, code, False)
        for name in ("__defaults__", "__kwdefaults__") if entry.detailed else ():
            defaults = getattr(function, name)
            if defaults is None:
                entry.slots[*path, name] = Slot(Action.REBIND, plain_pickle(None), False)
            elif all(is_data(one, True) for one in (defaults.values() if type(defaults) is dict else defaults)):
                self._add_pickle(entry, (*path, name), defaults, Slot(Action.REBIND, b"", False, lazy=True))
        parts: dict[str | int, Any] = {name: one for name, one in vars(function).items() if name[:2] != "__"}
        for number, cell in enumerate(function.__closure__ or ()):
            parts.update((number, content) for content in cell_content(cell))
        for step, value in parts.items():
            is_flag = type(value) is bool and isinstance(step, int) and uses(function.__code__, "STORE_DEREF")
            is_registry = type(value) in CONTAINERS and function.__globals__ is vars(self.module)
            if value is self.owners.get(entry.path[:-1]) or any(value is seen for seen in entry.opened) or is_flag:
                continue
            if entry.detailed or is_registry or (type(value) in PLAIN and isinstance(step, str)):
                self.add(entry, (*path, step), value)

    def _add_data(self, entry: Entry, path: SlotPath, value: Any, slot: Slot) -> None:
        """Describe data, which a runner fills into the object of its own import if that may be the same."""
        assert self.own is not None
        is_exported = self._variables.exports.name_of(value) == (self.name, *path)
        kind = type(value)
        slot = slot._replace(changed=entry.changed, length=len(value) if kind in CONTAINERS else None)
        has_class = is_importable(kind) or (kind.__module__ == self.name and not own_modules.defines_class(kind))
        if (
            is_exported
            and has_class
            and is_plain_instance(value)
            and not is_frozen(value)
            and is_defined_by_program(kind)
        ):
            # The object comes before its content, which may refer to it.
            empty = Evaluated(object.__new__, type(value))
            self._add_pickle(entry, path, empty, slot)
            content = slot._replace(action=Action.REFILL, mark=mark_of({}))
            self._add_pickle(entry, (*path, "__dict__"), vars(value), content)
            entry.detector.add_part(type, value, type(value))
            entry.detector.add_part(vars, value, vars(value))
            return
        in_place = slot.mark and not is_frozen(value) and not entry.assigned and path[0] not in self.own.rebound
        self._add_pickle(entry, path, value, slot._replace(action=Action.REFILL if in_place else Action.REBIND))

    def _add_object(self, entry: Entry, path: SlotPath, value: Any, slot: Slot) -> None:
        """Describe an object of a library. It is pickled only if the program may have put it there or changed it."""
        assert self.own is not None
        is_attribute = path == entry.path
        attributes = own_attributes(value)
        if issubclass(type(value), io.IOBase) and not entry.proven and not entry.assigned:
            return  # such as `sys.stdout`, which has another class in a notebook or a test
        if type(value).__name__ in GENERATORS and not entry.assigned and self.own.is_made_on_first_use(path):
            return  # so that each runner draws its own numbers
        if not slot.mark or (is_attribute and (entry.assigned or path[0] in self.own.rebound)):
            self._add_pickle(entry, path, value, slot._replace(action=Action.REBIND))
        elif is_attribute and (entry.proven or (entry.reached and self.own.starts_empty(path))):
            self._add_pickle(entry, path, value, slot)
        else:
            is_set_up = self.setup and len(path) == 1 and type(value).__name__ not in GENERATORS
            if is_set_up and type(value).__module__ not in ("typing", "sys"):
                self._add_pickle(entry, path, value, slot._replace(action=Action.REFILL))
            if path not in entry.slots or b"Unavailable" in entry.slots[path].data:
                entry.slots[path] = slot._replace(lazy=entry.reached and own_modules.assigns(path))
        if entry.reached:
            self._add_layers(entry, path, dict(layers_of(value)))
            entry.detector.add_length(attributes)
            for name, patch in attributes.copy().items():
                if is_mock(patch) or (is_own_function(patch) and callable(getattr(type(value), name, None))):
                    entry.detector.add_part(attributes.get, name, patch)
                    self.add(entry, (*path, name), patch)

    # -- pickling -----------------------------------------------------------------------------------------------------
    def _add_pickle(self, entry: Entry, path: SlotPath, value: Any, slot: Slot, by_value: bool = False) -> None:
        """Complete a slot with the pickle of its value, or with a placeholder, and track the value for changes."""
        may_race = entry.reached and has_other_threads()
        filled = entry.slots[path] = self._fill(entry, path, value, slot, by_value)
        if not _is_complete(filled):
            entry.code.append(value)  # a runner may keep its own, whose functions the pickler has not met
        if entry.reached and filled.action is not Action.KEEP and (found := tensors.tensors_in(value)):
            with suppress(Exception):
                entry.detector.add_snapshot(PickleSnapshot(found, tensors.fingerprint))
            if not _is_complete(filled):
                slot = slot._replace(checksum=tensors.checksum(value))
                filled = entry.slots[path] = filled._replace(checksum=slot.checksum)
        if is_mock(value):
            with suppress(Exception):
                entry.detector.add_snapshot(PickleSnapshot(value, self._variables.fingerprint))
        elif filled.action is not Action.KEEP and self._needs_comparing(entry, path, value):
            self._track_content(entry, value, filled, _is_complete(filled))
            if may_race and filled.action is not Action.TOO_BIG and len(filled.data) <= REACHED_BYTES_MAX:
                entry.slots[path] = self._fill(entry, path, value, slot, by_value)

    def _needs_comparing(self, entry: Entry, path: SlotPath, value: Any) -> bool:
        """Return False for what cannot change, and for a second name of an object that runners change in place."""
        is_alias = id(value) in entry.named and self._variables.exports.name_of(value) != (self.name, *path)
        if is_alias and (type(value) in CONTAINERS or is_plain_instance(value)):
            return False
        return not is_frozen(value) and not _is_mapped(value)

    def _fill(self, entry: Entry, path: SlotPath, value: Any, slot: Slot, by_value: bool) -> Slot:
        """Return the slot with the pickle of its value, or with a placeholder."""
        try:
            slot = _retry_if_changed(entry, lambda: self._dump(entry, path, value, slot, by_value))
        except TooBig:
            limit, entry.overflowed = self._limit(entry), True
            if self._limit(entry) > limit:
                return self._fill(entry, path, value, slot, by_value)
            slot = slot._replace(action=Action.TOO_BIG, data=plain_pickle(length_of(value)))
            if self.own is not None and limit == CHANGED_BYTES_MAX:
                slot = slot._replace(mark=CHANGED)
        except Exception as error:
            is_written_so = all(isinstance(step, str) and step[:2] != "__" for step in path)
            subject = title_of(self.name, path if is_written_so else entry.path)
            slot = slot._replace(data=plain_pickle(Unavailable(f"{subject} is not available here: {error}. {REMEDY}")))
            if entry.reached and is_being_changed(error):
                reason = f"another thread keeps changing {subject}. Pause that thread, or pass the task a copy"
                slot = slot._replace(action=Action.REPLACE, data=plain_pickle(Unavailable(reason)), mark=CHANGED)
        is_object = not is_frozen(value) and type(value) not in (*CONTAINERS, Evaluated)
        may_not_load = path == entry.path and is_object and entry.detailed
        if self.own is not None and (not _is_complete(slot) or may_not_load):
            lazy = slot.lazy or own_modules.assigns(entry.path if path[-1] == "__dict__" else path)
            lazy |= path[0] not in self.own.defined and bool(self.own.users_of("globals"))
            peers = self.own.peers_of(entry.path)
            is_settings = type(value).__name__.endswith("Namespace") and not peers  # only its open files are missing
            slot = slot._replace(lazy=lazy and not is_settings, peers=peers)
        return slot

    def _track_content(self, entry: Entry, value: Any, slot: Slot, is_complete: bool) -> None:
        """Compare data at each submit. For what is costly to compare, `Holding` may ask for more than the length."""
        if type(value) is dict and len(value) <= LONG_ENTRIES and all(map(is_frozen, [*value, *value.values()])):
            entry.detector.add_mapping(value)
            return
        is_moderate = len(slot.data) <= REACHED_BYTES_MAX or entry.assigned or is_data(value, True)
        if entry.written or (slot.action is not Action.TOO_BIG and is_moderate):
            with suppress(Exception):
                taken = _retry_if_changed(entry, lambda: self._snapshot(entry, value))
                size_bytes = len(taken.data if isinstance(taken, PickleSnapshot) else slot.data)  # without arrays
                is_cheap = is_complete and size_bytes <= SLOT_BYTES_MAX and is_data(value, True)
                if entry.assigned or is_cheap or not taken.big:
                    entry.detector.add_snapshot(taken)
                    return
                entry.rare.add_snapshot(taken)
        if type(value) in CONTAINERS and (type(value) is not dict or len(value) > LONG_ENTRIES):
            entry.detector.add_length(value)
        elif is_data(value, False):
            entry.detector.add_mapping(value if type(value) is dict else own_attributes(value))

    def _snapshot(self, entry: Entry, value: Any) -> Snapshot:
        """Record the state of data up to the objects that it names, without running the queries in it."""
        variables, inheritance = self._variables, self._variables.inheritance
        has_queries = any(map(is_query_class, entry.code))
        memo = {key: named for key, named in entry.named.items() if key != id(value)}
        if not memo and not has_queries:
            return variables.snapshot(value)
        if not has_queries and inheritance is None:
            with suppress(Exception):
                return PickleSnapshot(value, functools.partial(dump_plain, use="global", memo=memo), closed=memo)

        def dump(data: Any, keep: Keep | None) -> bytes:
            if has_queries:
                override = functools.partial(_withhold_resource, variables)
                pickler = Pickler(FINGERPRINT, keep=keep, lenient=True, override=override)
            elif inheritance is None:
                pickler = Pickler(FINGERPRINT, variables.names, keep, lenient=True)
            else:
                pickler = inheritance.surveyor(variables.names, keep)
            pickler.memo = memo
            return pickler.dumps(data)

        return PickleSnapshot(value, dump, inheritance is None or not inheritance.surveying, memo)

    def let_grow(self, entry: Entry) -> None:
        """Prepare to send only the new items of a list, if its slot has all of it and each submit compares it."""
        slot, taken = entry.slots.get(entry.path), entry.detector.snapshot_of(entry.value)
        if slot is None or taken is None or len(entry.slots) > 1 or any(map(is_query_class, entry.code)):
            return
        if slot.action > Action.REBIND or slot.address != id(entry.value) or not _is_complete(slot):
            return
        fingerprint = taken.dump if isinstance(taken, PickleSnapshot) else self._variables.fingerprint
        dump = functools.partial(_dump_items, self._variables, set(map(id, entry.code)))
        add = functools.partial(self._variables.aliases.extend, global_name(self.name, entry.path))
        with suppress(Exception):
            growing = GrowingList(entry.value, len(slot.data), fingerprint, dump, add)
            if taken.unchanged():  # another thread may have changed the list since its pickle
                entry.detector.remove_snapshot(taken)
                entry.detector.add_part(GrowingList.unchanged, growing, True)
                entry.growing = growing

    def _siblings(self, entry: Entry) -> set[int]:
        """Return the ids of the objects that the module makes on first use together with this one, as `fig, ax`."""
        if self.own is None or entry.assigned or entry.path[0] not in self.own.rebound:
            return set()
        makers = [user for user in self.own.users_of(entry.path[0]) if user.stores & user.tested]
        values = [
            vars(self.module).get(name) for maker in makers if entry.path[0] in maker.stores for name in maker.stores
        ]
        return {id(value) for value in values if value is not entry.value and not is_frozen(value)}

    def _limit(self, entry: Entry) -> int:
        is_written = entry.written and self._variables.inheritance is None  # a fork has it, until it changes
        if entry.assigned or self.own is None or (entry.reached and (entry.changed or is_written)):
            return CHANGED_BYTES_MAX
        is_inherited = self._variables.inheritance is not None and not self.own.has_changed(entry.path, entry.value)
        if not self.setup and (is_inherited or not entry.reached):
            return SLOT_BYTES_MAX
        if entry.proven or (entry.overflowed and self.own.starts_empty(entry.path)):
            return CHANGED_BYTES_MAX
        return REACHED_BYTES_MAX if entry.reached else SLOT_BYTES_MAX

    def _dump(self, entry: Entry, path: SlotPath, value: Any, slot: Slot, by_value: bool) -> Slot:
        """Return the slot with its data. A value that has another name is sent as a reference to that."""
        variables = self._variables
        is_from_program = entry.assigned or (entry.proven and self.own is not None and path[0] not in self.own.rebound)
        name = None if is_frozen(value) and type(value) is not object else variables.exports.name_of(value)
        if name is None and (is_defined_by_script(value) or (is_from_program and not is_frozen(value))):
            name = variables.name_of(value)
        is_alias = name not in (None, (self.name, *path)) and not (slot.action is Action.REFILL and entry.assigned)
        # The commonest data, for which a `Pickler` is slow to make.
        if not is_alias and _is_small_and_flat(value) and id(value) not in variables.aliases.tokens:
            entry.code.append(type(value))
            entry.contents[global_name(self.name, path)] = mutable_objects([value]), []
            return slot._replace(data=plain_pickle(value))
        by_value = by_value or (type(value) is types.FunctionType and original_name(value) is None)
        # The wrapper is another object, so a container without a name could not refer to itself.
        is_wrapped = type(value) in CONTAINERS and (name is not None or not holds_itself(value, variables.exports.own))
        root = Contents(value) if is_wrapped else value
        is_named = issubclass(type(value), type | types.ModuleType | types.FunctionType | types.BuiltinFunctionType)
        is_inherited = variables.inheritance is not None and variables.inheritance.surveying
        place = global_name(self.name, path) if entry.assigned or entry.proven else UNNAMED
        pickler = Pickler(
            GLOBAL,
            variables.names,
            root=Root(UNNAMED, 1, root, place) if by_value or not is_named else None,
            lenient=True,
            subject=title_of(self.name, entry.path),
            bytes_max=self._limit(entry),
            inheritance=variables.inheritance,
            find_name=functools.partial(_name_in_slot, variables, entry.assigned, self._siblings(entry)),
            tokens=None if slot.action is Action.KEEP or self.own is None else variables.aliases.tokens,
            override=functools.partial(_withhold_resource, variables) if is_inherited or not is_from_program else None,
        )
        if type(value).__name__ == "ndarray" and id(value.base) in self._siblings(entry):
            raise ValueError("its copy would no longer be a view of another global")
        if name is not None and is_alias:
            pickler.refer(name)
            # A runner may replace the other object when its content changes, so each reading counts as a new one.
            action = Action.KEEP if slot.action is Action.KEEP else Action.REPLACE
            slot = slot._replace(action=action, data=plain_pickle(Reference(name)), serial=next(serials))
        else:
            slot = slot._replace(data=pickler.dumps(root))
        entry.reads += pickler.reads
        if holds := [other for other, named in pickler.referred.items() if is_replaced(other, named)]:
            slot = slot._replace(reading=next(serials))
        entry.contents[global_name(self.name, path)] = pickler.contents, holds
        entry.code += pickler.code
        if not entry.assigned and entry.path[-1] not in script.current().mentioned:  # see `ModuleDescription.watch`
            for other, named in pickler.referred.items():
                if variables.exports.own.get(id(named)) == other:
                    entry.named.setdefault(id(named), (len(entry.named), named))
        track_names(entry.detector, pickler)
        held, _ = track_code(entry.detector, pickler)
        if slot.action is not Action.KEEP:
            for part in held:
                if id(part) not in entry.held and is_data(part, False) and self._needs_comparing(entry, path, part):
                    entry.held.add(id(part))
                    self._track_content(entry, part, slot, True)
        return slot


def _dump_items(variables: Variables, known: set[int], items: list[Any]) -> tuple[bytes, dict[int, Any]]:
    """Implement `module_lists.DumpItems`. `known` has the `id` of all code that the list had before."""
    if _is_small_and_flat(items):
        return plain_pickle(items), {}
    pickler = Pickler(
        GLOBAL,
        variables.names,
        inheritance=variables.inheritance,
        find_name=variables.name_or_export,
        tokens={},
        override=functools.partial(_withhold_resource, variables),
    )
    data = pickler.dumps(items)
    is_new = pickler.referred or pickler.functions or pickler.classes or not known.issuperset(map(id, pickler.code))
    if is_new or b"Unavailable" in data:
        raise ValueError("the items need more than their pickle")
    return data, pickler.contents


def _is_small_and_flat(value: Any) -> bool:
    """Return whether the value is a small container of plain values."""
    if type(value) not in (dict, list, set, tuple) or len(value) > LONG_ENTRIES:
        return False
    items = [*value, *value.values()] if type(value) is dict else list(value)
    return PLAIN.issuperset(map(type, items)) and sum(map(sys.getsizeof, items)) <= LIGHT_BYTES_MAX


def _is_complete(slot: Slot) -> bool:
    return slot.action is not Action.TOO_BIG and b"Unavailable" not in slot.data


def _retry_if_changed[T](entry: Entry, read: Callable[[], T]) -> T:
    """Call `read` again if another thread resizes a container meanwhile, provided that a task needs the entry."""
    for _ in range(RETRIES_MAX if entry.reached else 0):
        try:
            return read()
        except RuntimeError as error:
            if not is_being_changed(error):
                raise
    return read()


def is_data(value: Any, detailed: bool) -> bool:
    """Return whether a value is described by its content."""
    kind = type(value)
    module = str(kind.__module__)
    if kind is types.MethodType or kind is types.BuiltinMethodType:
        owner = value.__self__
        return type(owner) is types.ModuleType or (detailed and is_data(owner, False))
    if kind in (types.MemberDescriptorType, types.GetSetDescriptorType, types.GenericAlias) or module == "typing":
        return False
    if is_query_class(kind):
        return False
    if module in _DATA_MODULES or is_frozen(value) or is_defined_by_program(kind):
        return True
    if detailed and tensors.is_model_or_tensor(value):
        return True
    return detailed and module.startswith(_DETAILED_DATA) and "random" not in module and not _is_mapped(value)


def _is_mapped(value: Any) -> bool:
    """Return whether the value is an array in memory that other processes may write."""
    array_type = getattr(sys.modules.get("numpy"), "ndarray", ())
    memory = value
    while issubclass(type(memory), array_type):
        memory = memory.base
    return (
        memory is not value
        and memory is not None
        and type(memory) not in (bytes, bytearray)
        and type(memory).__name__ != "PyCapsule"
    )


def _name_in_slot(variables: Variables, assigned: bool, siblings: set[int], value: Any) -> GlobalName | None:
    """Refer to the objects of modules by name, and to the script's data only in a slot that the script has assigned."""
    waits.reading.allow_stop()
    if id(value) in siblings:
        raise ValueError("its copy would no longer share its parts with another global")
    return variables.exports.name_of(value) or (variables.name_of(value) if assigned or callable(value) else None)


def _withhold_resource(variables: Variables, pickler: Pickler, value: Any) -> Any:
    """Reduce an object that belongs to this process, such as a queue, a client or a log handler, to a placeholder."""
    package = str(type(value).__module__).partition(".")[0]
    logger = getattr(sys.modules.get("logging"), "Logger", ())  # it is pickled by name; `logs` sends its handlers
    stays = package in ("multiprocessing", "zcluster", "logging")
    if stays and not isinstance(value, (Contents, Evaluated, Reference, logger)):
        return pickler.placeholder(value, f"this object of {package} belongs to the program's process")
    if is_query_class(type(value)):
        pickler.code.append(type(value))
        return pickler.reduce(value) if pickler.name_of(value) else reduce_to_dictionary(value)
    inheritance = variables.inheritance
    if inheritance is not None and _is_mapped(value) and inheritance.is_opaque(value):
        inheritance.keep(value, opaque=True)
    reduced = pickler.reduce(value)
    if type(getattr(type(value), "__del__", None)) is not types.FunctionType:
        return reduced
    if reduced is NotImplemented:
        reduced = pickler.reduce_instance(value)
    return reduced if isinstance(reduced, str) else (make_lasting, reduced[:2], *reduced[2:])
