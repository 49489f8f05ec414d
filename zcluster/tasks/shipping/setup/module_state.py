"""The state of imported modules as it is sent, and how a runner applies it. `module_reading` is the sending side.

    rules.RATE = 5                   slot ("RATE",) of `rules`
    rules.register(handler)          slot ("handlers",)
    rules.tax.__code__ = code        slot ("tax", "__code__")
    rules.app.config["A"] = 1        slot ("app", "config", "[A]")
    json.JSONEncoder.default = f     slot ("JSONEncoder", "default") of `json`

The program cannot know what an import alone would have left in a module, but a runner can. So the program describes
each attribute, and a runner takes whatever differs from its own. An attribute whose slot is gone is restored.

A value that cannot be sent becomes a placeholder. The exception is what a module makes for itself, such as a connection
that it opens on first use: that stays as it was imported, so that the runner makes its own.
"""

import collections
import enum
import functools
import gc
import operator
import sys
import types
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from typing import Any, Final, NamedTuple

from zcluster.errors import Conflict
from zcluster.tasks.shipping.definitions import GlobalName
from zcluster.tasks.shipping.globals import merging, tensors
from zcluster.tasks.shipping.globals.changes import PickleSnapshot, all_unchanged
from zcluster.tasks.shipping.pickling import classes, rebuild
from zcluster.tasks.shipping.pickling.bytecode import analyze
from zcluster.tasks.shipping.pickling.lazy_imports import is_waiting
from zcluster.tasks.shipping.pickling.links import Links
from zcluster.tasks.shipping.pickling.mocks import is_mock
from zcluster.tasks.shipping.pickling.modules import MAIN_MODULES, originals, refilled
from zcluster.tasks.shipping.pickling.placeholders import (
    REMEDY,
    Unavailable,
    is_unavailable,
    reason_of,
    warn,
)
from zcluster.tasks.shipping.pickling.plain import dump_plain, plain_pickle
from zcluster.tasks.shipping.pickling.value_types import (
    ABSENT,
    CONTAINERS,
    LAZY,
    PLAIN,
    has_identity,
    is_plain_instance,
    is_python_instance,
    own_attributes,
)
from zcluster.tasks.shipping.setup import module_parts

SlotPath = tuple[str | int, ...]
"""The way from a module to a value: names of attributes, keys (`key_step`), and indexes of a function's cells."""
ITEMS: Final = "<items>"
"""The last step of a path to all items of a dictionary that has a class of its own."""
IMPORTED: Final = "<imported>"
"""The second step of a path into a class whose name the program has given to another object."""
TAIL: Final = "<tail>"
"""The first step of the path of a group in a list's tail. Its number and the list's path follow."""
MOCK: Final = "a mock"
"""The mark of every mock. If one cannot be sent, the real object must not take its place."""
CHANGED: Final = "a changed value"
"""The mark of any other value for which the imported one must not stand in."""
LAYERS_MAX: Final = 8
WRAPPERS: Final[Mapping[type, tuple[str, ...]]] = {
    property: ("fget", "fset", "fdel"),
    classmethod: ("__func__",),
    staticmethod: ("__func__",),
    functools.cached_property: ("func",),
    functools.singledispatchmethod: ("func",),
    functools._lru_cache_wrapper: ("__wrapped__",),
}
_CODE: Final = (types.FunctionType, types.BuiltinFunctionType, types.ModuleType, property)


class Action(enum.IntEnum):
    """How a runner applies a slot."""

    REFILL = 0  # change its object in place
    REBIND = 1  # assign, unless its object has the same content
    REPLACE = 2  # assign
    RESTORE = 3  # undo an earlier assignment
    DELETE = 4
    TOO_BIG = 5  # the data is only the length of the value
    KEEP = 6  # assign, unless its imported object has the same mark; the data may be empty


class Slot(NamedTuple):
    """One value of a module.

    Attributes:
        assigned: the script assigns it.
        mark: see `mark_of`. Empty if the value is known not to be the one that the import made.
        address, serial: both stay the same as long as the value is the same object.
        lazy: the program's modules assign it themselves, so it stays as imported if it cannot be sent.
        peers: the names that then stay empty or false with it, such as `ready` beside `connection`.
        reached: a submitted function uses it.
        merges: a task's changes of the object survive the program's. That would spoil a module's own bookkeeping.
        doubt: why a copy may not work. A runner warns with this, unless its own value is the same.
        unwritten: a plain global that no task is seen to write. See `ModuleApplier.check`.
        tail: the pickles of the items that a list has gained since `data`. See `module_lists`.
        changed, length: of data. If its pickle does not load, they tell whether the imported value is another.
        checksum: of the tensors in data that cannot be sent whole.
        reading: sets equal pickles apart if they name a global, which a runner may have replaced between them.
    """

    action: Action
    data: bytes
    assigned: bool
    mark: str = ""
    address: int = 0
    serial: int = 0
    lazy: bool = False
    peers: tuple[str, ...] = ()
    reached: bool = False
    merges: bool = True
    doubt: str = ""
    unwritten: bool = False
    tail: tuple[bytes, ...] = ()
    changed: bool = False
    length: int | None = None
    reading: int = 0
    checksum: int = 0

    def load(self, links: Links) -> Any:
        value = rebuild.load(self.data, links)
        for data in self.tail:
            value += rebuild.load(data)
        return value

    def is_same_object(self, other: Slot | None) -> bool:
        return other is not None and (other.address, other.serial) == (self.address, self.serial)


class ModuleState(NamedTuple):
    """The slots of one module.

    Attributes:
        setup: the top of the script changes the module, as it would in a spawned child.
        names: all attributes of the module and of its classes. None for a library, and in older recipes of actors.
        has_tokens: the slots mark the objects that they share. Those in older recipes of actors do not.
    """

    slots: dict[SlotPath, Slot]
    setup: bool
    names: dict[SlotPath, list[str]] | None = None
    has_tokens: bool = False


def key_step(key: str) -> str:
    return f"[{key}]"


def global_name(module: str, path: SlotPath) -> GlobalName:
    return GlobalName(module, ".".join(map(str, path)))


def title_of(module: str, path: SlotPath) -> str:
    """Return a path as a user would write it."""
    steps = [str(step) for step in path if step != ITEMS]
    return module + "".join(f"[{step[1:-1]!r}]" if step[:1] == "[" else f".{step}" for step in steps)


def value_at(module: Any, path: SlotPath) -> Any:
    """Return the value at the end of a path, or ABSENT. In the program, an unresolved lazy import counts as absent."""
    value = module
    try:
        if IMPORTED in path:
            return value_at(rebuild.original(module.__name__, str(path[0])), path[2:])
        for step in path:
            if isinstance(step, int):
                value = value.__closure__[step].cell_contents
            elif step == ITEMS:
                value = dict(dict.items(value))
            elif step[:1] == "[":
                value = dict.get(value, step[1:-1], ABSENT)
            elif issubclass(type(value), type) and step in vars(value):
                value = vars(value)[step]
            elif rebuild.receiver is None and type(value) is types.ModuleType and is_waiting(value, step):
                return ABSENT
            else:
                value = getattr(value, step)
    except Exception:
        return ABSENT
    return value


def is_defined_by_script(value: Any) -> bool:
    """Return whether the value is a function or class that a script defines."""
    if type(value) in (classmethod, staticmethod):
        value = value.__func__
    if type(value) is types.FunctionType:
        return value.__globals__.get("__name__") in MAIN_MODULES
    return issubclass(type(value), type) and value.__module__ in MAIN_MODULES


def layers_of(value: Any, path: SlotPath = ()) -> Iterator[tuple[SlotPath, Any]]:
    """Yield a value and all that it wraps, such as a decorated function or a property's getter, with their paths."""
    yield path, value
    if len(path) < LAYERS_MAX:
        if type(value) in WRAPPERS:
            for name in WRAPPERS[type(value)]:
                if getattr(value, name, None) is not None:
                    yield from layers_of(getattr(value, name), (*path, name))
        elif "__wrapped__" in own_attributes(value):
            yield from layers_of(own_attributes(value)["__wrapped__"], (*path, "__wrapped__"))


def mark_of(value: Any) -> str:
    """Return a text that is equal for the objects that one statement makes in two processes."""
    marks = []
    for _, layer in layers_of(value):
        kind = type(layer)
        if kind is types.FunctionType:
            marks.append(f"{layer.__globals__.get('__name__')}:{layer.__qualname__}{layer.__code__.co_freevars}")
        elif kind is types.ModuleType:
            marks.append(layer.__name__)
        elif kind is types.MethodType:
            marks.append(f"method {mark_of(layer.__func__)}")
        elif kind is types.BuiltinFunctionType or issubclass(kind, type):
            marks.append(f"{layer.__module__}:{layer.__qualname__}")
        else:
            marks.append(f"a {kind.__module__}.{kind.__qualname__}")
    return " around ".join(marks)


def length_of(value: Any) -> int | None:
    """Return a rough size; None for a value that says "not loaded yet"."""
    if value is None or value is ABSENT:
        return None
    return len(value) if type(value) in CONTAINERS else -1


# -- in a runner -------------------------------------------------------------------------------------------------------
class _Assignment(NamedTuple):
    owner: Any
    original: Any


class ModuleApplier:
    """Applies the program's slots to one module of this process: `begin` with a state, and then `finish`.

    Args:
        state: the one that the module has already.
        claims: for each object here, by `id`, the address of the program's object that it stands for.

    Attributes:
        keep_ours: see `merging.merge`.
    """

    def __init__(self, name: str, state: ModuleState | None, claims: dict[int, int]) -> None:
        self.state = state or ModuleState({}, False)
        self.keep_ours = False
        self._name = name
        self._module = sys.modules[name]
        self._claims = claims
        self._applied = dict(self.state.slots)
        self._due: dict[SlotPath, Slot] = {}
        self._assignments: dict[SlotPath, _Assignment] = {}
        self._imported: dict[SlotPath, dict[str, Any]] = {}  # the attributes of the module and its classes, at first
        self._lists: dict[SlotPath, list[Any]] = {}  # those that were refilled
        self._grown: dict[SlotPath, PickleSnapshot] = {}  # those that have a tail, as they were after the last one
        self._taken: set[SlotPath] = set()  # those whose data has differed from the program's
        self._links: dict[SlotPath, Links] = {}
        self._claimed: dict[SlotPath, dict[int, Any]] = {}  # the inner objects among the `claims`
        self._warned: set[SlotPath] = set()
        self._own_parts: dict[SlotPath, set[module_parts.Part]] = {}
        self._held_back: dict[SlotPath, tuple[str, ...]] = {}  # the peers of each slot that stays as imported
        self._blocked: dict[SlotPath, SlotPath] = {}  # for a slot that takes no placeholder, the holder that has one

    def assign_constants(self, state: ModuleState) -> None:
        """Apply the plain values that the script assigns. Modules that are imported next may depend on them."""
        for path, slot in state.slots.items():
            if slot.assigned and slot.action is Action.REBIND and len(path) == 1 and b"\x93" not in slot.data:
                with suppress(Exception):
                    if type(value := rebuild.load(slot.data)) in PLAIN:
                        self._assign(path, value)

    def check(self, state: ModuleState) -> None:
        """Raise `Conflict` if the program's change of a plain global would overwrite a write that nobody expected."""
        if state is self.state or self.keep_ours:
            return
        for path, slot in state.slots.items():
            base = self._applied.get(path) if slot.unwritten else None
            if base is None or base.action is not Action.REBIND or base.address or base.lazy or base.data == slot.data:
                continue
            ours = self._current(path)
            is_expected = type(ours) in PLAIN and plain_pickle(ours) in (base.data, slot.data)
            if not is_expected and not any(path[0] in peers for peers in self._held_back.values()):
                name = f"{self._name}.{path[0]}"
                raise Conflict(
                    f"the program has changed {name}, and so has a task, by code that zcluster cannot follow. To count "
                    f"in each process, keep the counter in a dictionary. To give tasks the program's value, add "
                    f"`{name} = {name}` to your script"
                )

    def begin(self, state: ModuleState) -> None:
        """Restore the attributes that the program has given up, and note the slots that have changed."""
        self.state = state
        state = state._replace(slots=_with_tails(state.slots))
        rebound = {path for path, slot in state.slots.items() if not slot.is_same_object(self._applied.get(path))}
        rebound |= self._applied.keys() - state.slots.keys()
        for path in [path for path in self._blocked if state.slots.get(path) != self._applied.get(path)]:
            rebound.add(holder := self._blocked.pop(path))
            self._restore(holder)
            self._applied.pop(holder, None)
        inside = [path for path in self._applied if any(path[:length] in rebound for length in range(1, len(path)))]
        given_up = {*inside, *(self._applied.keys() - state.slots.keys())}
        # A second name of an owner leads to the same place. Its slot must be applied afresh after the restoring.
        if restored := {(id(self._assignments[path].owner), path[-1]) for path in given_up & self._assignments.keys()}:
            steps = {step for _, step in restored}
            others = [path for path in self._applied if path[-1] in steps]
            given_up.update(path for path in others if (id(value_at(self._module, path[:-1])), path[-1]) in restored)
        for path in reversed(list(self._applied)):
            if path in given_up:
                self._restore(path)
                self._held_back.pop(path, None)
                self._links.pop(path, None)
                del self._applied[path]
        slots = dict.fromkeys(self._deleted(), Slot(Action.DELETE, b"", False)) | state.slots
        if not self._applied:
            self._applied = dict(self._matching_constants())
        self._due = {path: slot for path, slot in slots.items() if self._applied.get(path) != slot}
        for path, slot in self._due.items():  # first, or a second name that the program has assigned might take it
            if slot.action is Action.REFILL and len(path) == 1 and self._has_mark(path, slot):
                self._claim(self._original(path), slot)
        for path in [path for path in self._due if path[0] == module_parts.OWN_PARTS]:
            self._applied[path] = self._due.pop(path)
            self._due[path[1:]] = slots[path[1:]]

    def _matching_constants(self) -> Iterator[tuple[SlotPath, Slot]]:
        """Yield the slots of the plain globals and imported modules that are the same here. Most slots are such."""
        namespace: dict[Any, Any] = own_attributes(self._module)
        for path, slot in self.state.slots.items():
            ours = namespace.get(path[0], ABSENT) if len(path) == 1 else ABSENT
            if type(ours) is types.ModuleType:
                if slot.action is Action.REPLACE and slot.mark == ours.__name__:
                    yield path, slot
            elif type(ours) in PLAIN and slot.action is Action.REBIND and slot.data == plain_pickle(ours):
                yield path, slot

    def _deleted(self) -> Iterator[SlotPath]:
        """Yield the attributes that the import has made here, and that the program lacks.

        A descriptor in a module's class stays. A lazy one moves its value into the module, which may have no slots.
        """
        for path, names in (self.state.names or {}).items():
            if path not in self._imported:
                self._imported[path] = dict(getattr(self._original(path), "__dict__", {}))
            for name in self._imported[path].keys() - names:
                kind, owner = type(self._imported[path][name]), self._original(path)
                is_submodule = not path and f"{self._name}.{name}" in sys.modules
                is_lazy = hasattr(kind, "__get__") and isinstance(owner, type) and issubclass(owner, types.ModuleType)
                if kind is types.FunctionType or not (name[:2] == "__" or is_submodule or is_lazy):
                    yield *path, name

    def finish(self) -> None:
        """Apply the slots that have changed, first properties of objects, and those that may hold others back."""
        setters = [path for path, slot in self._due.items() if slot.assigned and self._is_property(path)]
        with_peers = {path: slot for path, slot in self._due.items() if slot.peers}
        incomplete = [path for path, slot in with_peers.items() if not slot.data or b"Unavailable" in slot.data]
        for path in [*setters, *incomplete, *with_peers, *self._due]:
            self.need(path)

    def _is_property(self, path: SlotPath) -> bool:
        owner = own_attributes(self._module).get(str(path[0])) if len(path) == 2 else None
        return isinstance(getattr(type(owner), str(path[-1]), None), property)

    def need(self, path: SlotPath, with_content: bool = True) -> None:
        """Apply a slot now if it is due, since another pickle refers to its value."""
        if len(path) > 1:
            self.need(path[:-1], with_content)
        slot = self._due.get(path)
        if slot is None:
            return
        if not with_content and slot.action is Action.REFILL and self._has_mark(path, slot):
            ours = self._current(path)
            is_fillable = isinstance(ours, dict | list | set | collections.deque) or is_python_instance(ours)
            if is_fillable and self._claim(ours, slot):
                return  # the content will go into this very object
        del self._due[path]
        previous = self._applied.get(path)
        self._applied[path] = slot
        self._held_back.pop(path, None)
        owner = value_at(self._module, path[:-1])
        if owner is ABSENT or is_unavailable(owner) or self._is_held_back(path, slot):
            return
        if slot.mark and not slot.assigned and slot.action is not Action.REPLACE and type(self._current(path)) is LAZY:
            with suppress(Exception):  # the program has resolved it, so the slot describes what it gives
                self._imported[path[:-1]][str(path[-1])] = getattr(owner, str(path[-1]))
        if slot.checksum and not slot.lazy and slot.checksum != tensors.checksum(self._original(path)):
            reason = "its tensors differ from those of its import, and it cannot be pickled or is too large"
            self._fail(path, slot._replace(mark=CHANGED), reason)
            return
        try:
            self._apply(path, slot, previous)
        except Exception as error:
            differs = slot.changed or slot.length not in (None, length_of(self._current(path)))
            is_missed = differs and slot.reached and not slot.lazy
            self._fail(path, slot._replace(mark=CHANGED) if is_missed else slot, str(error))
        if slot.doubt and path not in self._warned and (path in self._taken or path in self._held_back):
            self._warned.add(path)
            warn(f"the work behind {title_of(self._name, path)}", slot.doubt, is_certain=False)

    def _is_held_back(self, path: SlotPath, slot: Slot) -> bool:
        if not slot.assigned and path[:-1] in self._held_back and self._current(path[:-1]) is None:
            return True  # this process has yet to make the object
        if slot.assigned or not any(path[-1] in peers for held, peers in self._held_back.items() if held != path):
            return False
        ours = self._current(path)
        is_made_here = path not in self._assignments and ours is not self._original(path)
        return is_empty(ours) or type(ours) is list or is_made_here

    def _apply(self, path: SlotPath, slot: Slot, previous: Slot | None) -> None:
        """Apply one slot. Raise if the program's value is not available."""
        if path[1:] in ((), ("__dict__",)):
            refilled.discard(GlobalName(self._name, str(path[0])))
        if slot.action is Action.DELETE:
            self._assign(path, ABSENT)
        elif slot.action is Action.RESTORE:
            self._restore(path)
        elif slot.action is Action.TOO_BIG:
            self._restore(path)
            if not self._has_mark(path, slot) or length_of(self._current(path)) != rebuild.load(slot.data):
                raise ValueError(
                    "it is too large" if slot.reached else "it is large, and no submitted function names it"
                )
        elif slot.action is not Action.KEEP:
            grown = self._grown.pop(path, None)
            if grown is None or previous is None or not self._append(path, slot, previous, grown):
                self._apply_data(path, slot, previous)
            if slot.action is Action.REFILL and path[1:] in ((), ("__dict__",)):
                refilled.add(GlobalName(self._name, str(path[0])))
            if slot.tail:
                with suppress(Exception):  # what cannot be compared is loaded as a whole again
                    self._grown[path] = PickleSnapshot(self._current(path), functools.partial(dump_plain, use="global"))
        elif not slot.is_same_object(previous) or path in self._assignments or not self._has_mark(path, slot):
            self._keep(path, slot, previous)

    def _append(self, path: SlotPath, slot: Slot, previous: Slot, grown: PickleSnapshot) -> bool:
        """Add the new items of a tail, and return True, if that has the same result as `_apply_data`."""
        known = len(previous.tail)
        if slot._replace(tail=slot.tail[:known]) != previous or grown.value is not self._current(path):
            return False
        if not slot.merges and not self.keep_ours and not all_unchanged([grown]):
            return False
        grown.value.extend([item for data in slot.tail[known:] for item in rebuild.load(data)])
        return True

    def _keep(self, path: SlotPath, slot: Slot, previous: Slot | None) -> None:
        """Use the imported object, or one that it wraps, if that has the slot's mark. Otherwise use the program's."""
        ours = self._current(path)
        if slot.is_same_object(previous) and not is_unavailable(ours) and not is_empty(ours):
            return
        is_class_made_here = issubclass(type(ours), type) and "<locals>" in slot.mark and path not in self._assignments
        if is_class_made_here and len(path) == 1 and mark_of(ours) == slot.mark and self._claim(ours, slot):
            return  # it may have instances, and other slots bring its attributes up to date
        for inner, layer in layers_of(self._original(path)):
            if mark_of(layer) == slot.mark and self._claim(layer, slot):
                self._restore(path)
                if inner or (type(layer) is object and not self.keep_ours):  # a task may have replaced a sentinel
                    self._assign(path, layer)
                return
        if not slot.data:
            raise ValueError(f"the program has replaced it with {slot.mark}")
        self._take(path, slot, rebuild.load(slot.data))

    def _apply_data(self, path: SlotPath, slot: Slot, previous: Slot | None) -> None:
        """Merge the program's data with this process's, and keep the object here if it stands for the program's."""
        has_base = previous is not None and previous.action <= Action.REBIND and not is_unavailable(self._current(path))
        is_same = has_base and slot.is_same_object(previous)
        if slot.action is Action.REFILL and not is_same and not self.keep_ours:
            self._restore(path)
        ours = self._current(path)
        base, links, earlier = ABSENT, Links(), self._links.get(path) or Links()
        past, claim = Links(earlier.named), functools.partial(self._claim_parts, path, slot)
        for key in self._claimed.pop(path, ()):
            self._claims.pop(key, None)
        if previous is not None and has_base and (is_same or self.keep_ours):
            base = previous.load(past)
        links.follow(earlier, past)
        self._links[path] = links
        theirs = slot.load(links)
        own = self.state.slots.get((module_parts.OWN_PARTS, *path))
        if own is None:
            self._own_parts.pop(path, None)
        elif module_parts.keep(
            own.data, ours, base if is_same else ABSENT, theirs, self._own_parts.setdefault(path, set())
        ):
            slot = slot._replace(merges=True)
        may_be_ours = is_same or ((bool(slot.mark) or not slot.address) and self._claim(ours, slot))
        is_other_kind = is_unavailable(theirs) and not is_same and slot.mark not in ("", mark_of(ours))
        if slot.action is Action.REPLACE or (is_other_kind and not self.keep_ours):
            may_be_ours = False
        elif base is not ABSENT and (slot.merges or self.keep_ours or merging.alike(base, theirs)):
            theirs = merging.merge(ours, base, theirs, self.keep_ours, links, claim)
        elif may_be_ours or (not _missing_part(theirs) and merging.alike(ours, theirs) and self._claim(ours, slot)):
            theirs = merging.merge(ours, ours, merging.keep_generators(ours, base, theirs), False, links, claim)
        if theirs is not ours:
            in_place = may_be_ours and (slot.action is Action.REFILL or (is_same and bool(slot.address)))
            self._take(path, slot, theirs, in_place and (is_same or not earlier.has_token(ours)))

    def _take(self, path: SlotPath, slot: Slot, value: Any, in_place: bool = False) -> None:
        """Assign the program's value, or refill the object here with it."""
        ours = self._current(path)
        self._taken.add(path)
        reason = _missing_part(value)
        if reason and self._stays_imported(path, slot):
            self._fail(path, slot, reason)
            if not in_place or self._current(path) is not ours or (is_empty(ours) and path[-1] in slot.peers):
                return
            owner = value_at(self._module, path[:-1]) if path[-1] == "__dict__" else ours
            value = _without_missing(ours, value, type(owner))
        if in_place and path[-1] != ITEMS:
            value = merging.refill_unless_shared(ours, value, self._links[path])
            if type(value) is list:
                self._lists[path] = value
        if value is not ours:
            self._assign(path, value)

    def _stays_imported(self, path: SlotPath, slot: Slot) -> bool:
        """Return whether a value that cannot be sent may be what the module has made for itself."""
        if slot.mark in (MOCK, CHANGED):
            return False
        if slot.lazy or self.state.names is None:
            return True
        if slot.action is Action.TOO_BIG or (slot.action is Action.KEEP and slot.reached):
            return False
        if path[-1] == "__dict__":
            return path[:-1] not in self._assignments
        return self._has_mark(path, slot) or (not slot.data and is_empty(self._original(path)))

    def _fail(self, path: SlotPath, slot: Slot, reason: str) -> None:
        """Leave a value as imported, with its peers, or else put a placeholder there or at what holds it."""
        stays, failed = self._stays_imported(path, slot), path
        if path[-1] == "__dict__":
            path = path[:-1]
        subject = title_of(self._name, path)
        for length in () if stays else range(len(path), 0, -1):
            with suppress(Exception):  # `__code__`, for one, takes no placeholder
                self._assign(path[:length], Unavailable(f"{subject} is not available here: {reason}. {REMEDY}"))
                if length < len(failed):
                    self._blocked[failed] = path[:length]
                return
        self._restore(path)
        self._held_back[path] = slot.peers
        if self.state.names is None and not slot.assigned:
            self._held_back[path] = tuple(str(other[-1]) for other in self.state.slots)
        if not stays or (self.state.setup and slot.data):
            warn(f"the program's change of {subject}", reason, is_certain=not stays)

    def _has_mark(self, path: SlotPath, slot: Slot) -> bool:
        return self.state.names is None or mark_of(self._original(path)) == slot.mark

    def _claim(self, ours: Any, slot: Slot) -> bool:
        """Let an object stand for the slot's, unless it stands for another: two names may share it only here."""
        if not slot.address or type(ours) in PLAIN or ours is ABSENT or not slot.data:
            return True
        return self._claims.setdefault(id(ours), slot.address) == slot.address

    def _claim_parts(self, path: SlotPath, slot: Slot, parts: dict[int, Any]) -> bool:
        """Do `_claim` for all of these objects, or for none."""
        owner = slot.address or hash((self._name, path))
        taken = [parts[key] for key in parts.keys() & self._claims.keys() if self._claims[key] != owner]
        if self.state.has_tokens and any(map(has_identity, taken)):
            return False
        new = {key: part for key, part in parts.items() if key not in self._claims}
        self._claimed.setdefault(path, {}).update(new)  # alive, so that no other object gets their `id`
        self._claims.update(dict.fromkeys(new, owner))
        return True

    def _current(self, path: SlotPath) -> Any:
        """Return the value at a path, but not one that is inherited or computed by a module's `__getattr__`."""
        owner = value_at(self._module, path[:-1])
        if path and path[-1] not in (IMPORTED, "__bases__") and issubclass(type(owner), type | types.ModuleType):
            return vars(owner).get(path[-1], ABSENT)
        if path and type(getattr(type(owner), str(path[-1]), None)) is types.FunctionType:
            return own_attributes(owner).get(str(path[-1]), ABSENT)
        return value_at(self._module, path)

    def _original(self, path: SlotPath) -> Any:
        if path in self._assignments:
            return self._assignments[path].original
        if path and path[-1] in self._imported.get(path[:-1], ()) and path[:-1] not in self._assignments:
            return self._imported[path[:-1]][str(path[-1])]
        return self._current(path)

    def _assign(self, path: SlotPath, value: Any) -> None:
        assignment = _Assignment(value_at(self._module, path[:-1]), self._original(path))
        _put(assignment.owner, path[-1], value)
        self._assignments.setdefault(path, assignment)
        originals.setdefault(global_name(self._name, path), assignment.original)

    def _restore(self, path: SlotPath) -> None:
        assignment = self._assignments.pop(path, None)
        if assignment is not None:
            _put(assignment.owner, path[-1], assignment.original)
            originals.pop(global_name(self._name, path), None)

    def has_patches(self) -> bool:
        return bool(self._assignments or self._lists) and self.state.names is not None

    @contextmanager
    def unpatched(self) -> Iterator[None]:
        """Bring back replaced code and missing values during an import, which the program ran before its patches.

        Drop what the import appends to the program's lists, which have it already.
        """
        lengths = [(items, len(items)) for items in self._lists.values()]
        lifted = []
        for path, (owner, original) in self._assignments.items():
            value = self._current(path)
            is_script_setup = self.state.setup and path in self._applied and self._applied[path].assigned
            if value is ABSENT or is_unavailable(value) or (callable(original) and not is_script_setup):
                lifted.append((owner, path[-1], original, value))
        for owner, name, original, _ in lifted:
            _put(owner, name, original)
        try:
            yield
        finally:
            for items, length in lengths:
                del items[length:]
            for owner, name, _, value in lifted:
                _put(owner, name, value)


def _with_tails(slots: dict[SlotPath, Slot]) -> dict[SlotPath, Slot]:
    """Move the groups of each tail into the slot of their list."""
    joined = slots.copy()
    for group in sorted(path for path in slots if path[0] == TAIL):
        slot = joined[group[2:]]
        joined[group[2:]] = slot._replace(tail=slot.tail + joined.pop(group).tail)
    return joined


def _put(owner: Any, name: str | int, value: Any) -> None:
    """Set an attribute, an item or a cell. ABSENT deletes."""
    if isinstance(name, int):
        owner.__closure__[name].cell_contents = value
    elif name == ITEMS:
        for key in dict.keys(owner) - value.keys():
            del owner[key]
        for key, item in value.items():
            if dict.get(owner, key, ABSENT) is not item:
                owner[key] = item
    elif value is ABSENT:
        with suppress(AttributeError, KeyError):
            operator.delitem(owner, name[1:-1]) if name[:1] == "[" else delattr(owner, name)
    elif name[:1] == "[":
        owner[name[1:-1]] = value
    elif issubclass(type(owner), type):
        classes.fill(owner, {name: value}, ())
    else:
        setattr(owner, name, value)


def is_empty(value: Any) -> bool:
    return value is ABSENT or ((type(value) in PLAIN or issubclass(type(value), dict | list | set)) and not value)


def _missing_part(value: Any) -> str:
    """Return the reason of a placeholder in the value; empty if there is none. One in a mock does not count."""
    seen, todo = set(), [value]
    while todo:
        one = todo.pop()
        kind = type(one)
        if is_unavailable(one):
            return reason_of(one).partition(". Create it")[0]
        if (
            kind not in PLAIN
            and id(one) not in seen
            and kind not in _CODE
            and not issubclass(kind, type)
            and not is_mock(one)
        ):
            seen.add(id(one))
            todo += gc.get_referents(one)
    return ""


def _without_missing(ours: Any, theirs: Any, cls: type) -> Any:
    """Return the program's entries, except those with placeholders and those that may say that these exist.

    Args:
        cls: for attributes, their object's class. Those that a method tests and assigns beside a missing one stay too.
    """
    if type(ours) is not dict or type(theirs) is not dict:
        if type(ours) is type(theirs) and is_plain_instance(ours):
            vars(ours).update(_without_missing(vars(ours), vars(theirs), cls))
        return ours
    missing = {key for key, value in theirs.items() if _missing_part(value)}
    staying = missing | {key for key in theirs if is_empty(ours.get(key, theirs[key] is not True))}
    members = [member for base in cls.__mro__ for name, member in vars(base).items() if name != "__init__"]
    for method in [layer for member in members for _, layer in layers_of(member) if type(layer) is types.FunctionType]:
        code = analyze(method.__code__)
        if missing & code.names:
            staying |= code.stored_attributes & code.tested
    return ours | {key: value for key, value in theirs.items() if key not in staying}
