"""One copy of a replicated object: the state that results from applying the stream's records in order. No I/O.

All copies compute a checksum of their state at the same offsets: after every call while the state is small, and more
rarely as it grows, so that the cost per call stays constant. The next call carries the checksum, and every copy
compares it with its own.
"""

from __future__ import annotations

import copy
import threading
from collections.abc import Callable, ItemsView, Iterator, KeysView, ValuesView
from contextlib import suppress
from types import MappingProxyType
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.client.log import LOGGER
from zcluster.coordination import values
from zcluster.errors import Conflict, Diverged, Unpicklable
from zcluster.objects.definition import Definition
from zcluster.objects.digest import ATOMS, Digest, Walk, digest_of
from zcluster.objects.formats import Call, Check, Progress, Upgrade, decode_record, dump_state

SMALL_WEIGHT: Final = 256
"""A state up to this weight is checked after every call."""
WEIGHT_PER_CALL: Final = 8
TRIAL_WEIGHT: Final = 10_000
"""Up to this weight, the first call of each method is examined."""
CHECKS_KEPT: Final = 1_024
RECORD_COST: Final = 100
RULES: Final = (
    "A method's effect must depend only on the state and its arguments: pass times, random numbers and ids in as "
    "arguments, and sort a set before you rely on its order"
)


Result = tuple[Any, Exception | None]
"""A method's return value, or its exception."""
ITSELF: Final = object()
"""Stands for the result of a call that returns `self`. A copy would swallow the calls that are chained to it."""


class _Running(threading.local):
    method: str | None = None


running: Final = _Running()
"""The name of the replicated method that this thread is in, unless it only reads."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of a call, with the object's `Progress.cost` before and after it."""

    value: Any
    error: Exception | None
    cost_before: int = 0
    cost_after: int = 0

    def result(self) -> Any:
        if self.error is not None:
            raise self.error
        return self.value


class _OwnCheck(NamedTuple):
    """A checksum of this copy, with the methods that ran since the one before."""

    checksum: bytes
    methods: set[str]


class Fold:
    """A state and its place in the stream. Not thread-safe.

    Attributes:
        version: Only calls of this version count. It is lower than the definition's during an upgrade.
        superseded_by: The version of the Upgrade record at which this copy has stopped, or 0.
        is_stuck: The next record cannot be applied.
        is_torn: A method was interrupted, or changed the state in a read. The copy must be loaded again.
        unpublished: The latest check, until a record has carried it.
        origin: If set, only the checks of calls with this origin count. A call that is the first to reach a restored
            cluster carries the checksum of a history that is gone.
    """

    def __init__(self, name: str, definition: Definition, version: int, state: Any, progress: Progress) -> None:
        self.name = name
        self.definition = definition
        self.version = version
        self.state = state
        self.progress = copy.copy(progress)
        self.superseded_by = 0
        self.is_stuck = self.is_torn = False
        self.unpublished: Check | None = None
        self.origin: int | None = None
        self._checks: dict[int, _OwnCheck] = {}
        self._methods: set[str] = set()
        self._agreed_at = progress.offset
        self._examined: set[str] = set()
        self._weight = 0
        self._check()

    def apply(self, record: bytes, waiting: dict[int, Outcome | None]) -> None:
        """Apply the record at `progress.offset`. If its id is in `waiting`, put its outcome there.

        Raises: Diverged, Conflict or Unpicklable, and stays at this record.
        """
        progress = self.progress
        cost = progress.cost + len(record) + RECORD_COST
        try:
            entry = decode_record(record)
        except (msgspec.DecodeError, UnicodeDecodeError):
            LOGGER.warning("object %r: the record at offset %d is not a call", self.name, progress.offset)
            entry = None
        if type(entry) is Call and entry.version == self.version:
            value, error = self._call(entry)
            if entry.id in waiting:
                value, error = (ITSELF, None) if value is self.state else self._detached(value, error, entry.method)
                waiting[entry.id] = Outcome(value, error, progress.cost, cost)
        elif type(entry) is Upgrade and entry.version > self.version:
            self.superseded_by = entry.version
            return
        self.is_torn = True
        progress.offset += 1
        progress.cost = cost
        if progress.offset >= progress.check_at:
            self._check()
        self.is_torn = False

    def _call(self, call: Call) -> Result:
        try:
            args, kwargs = self._arguments(call)
        except Exception:  # set only here, because other threads read the flag without the lock
            self.is_stuck = True
            raise
        self.is_stuck, self.is_torn = False, True
        self._methods.add(call.method)
        return _run_method(self.state, call.method, args, kwargs)

    def _arguments(self, call: Call) -> Any:
        """Check that this copy can apply a call, and load its positional and keyword arguments."""
        if call.check is not None and self.origin in (call.origin, None):
            self._compare(call.check)
        if call.method not in self.definition.methods:
            raise self._unknown_method(call.method)
        try:
            return values.load(call.arguments)
        except Exception as error:
            raise Unpicklable(
                f"object {self.name!r}: this program cannot load the arguments of the call of {call.method} at offset "
                f"{self.progress.offset} ({error!r}); every program needs the classes that the arguments use"
            ) from error

    def _unknown_method(self, method: str) -> Conflict:
        return Conflict(
            f"another program has called {method} on object {self.name!r}, and this program's {self.definition.name} "
            "has no such method; run the same class everywhere"
        )

    # -- checksums ----------------------------------------------------------------------------------------------------
    def _digest(self) -> Digest:
        return digest_of(self.state)

    def _check(self) -> None:
        checksum, self._weight = self._digest()
        offset = self.progress.offset
        self._checks[offset] = _OwnCheck(checksum, self._methods)
        self._methods = set()
        self.unpublished = Check(offset, checksum)
        if len(self._checks) > CHECKS_KEPT:
            del self._checks[next(iter(self._checks))]
        if offset >= self.progress.check_at:
            self.progress.check_at = offset + (1 if self._weight <= SMALL_WEIGHT else self._weight // WEIGHT_PER_CALL)

    def _compare(self, check: Check) -> None:
        if (own := self._checks.get(check.offset)) is None:
            return
        if own.checksum != check.checksum:
            since = (own.methods for offset, own in self._checks.items() if self._agreed_at < offset <= check.offset)
            raise self._diverged(check.offset, sorted(set().union(*since)))
        self._agreed_at = max(self._agreed_at, check.offset)
        if check == self.unpublished:
            self.unpublished = None

    def _diverged(self, offset: int, methods: list[str]) -> Diverged:
        cls = self.definition.name
        suspects = " or ".join(f"{cls}.{method}" for method in methods) or f"a @reads method of {cls}"
        return Diverged(
            f"the copies of object {self.name!r} differ after the same {offset} records. Probably {suspects} is "
            f"not deterministic, or programs run different code as version {self.version}. {RULES}. To go on, "
            "correct the class, raise its `version`, and name the old class as its `previous_class`"
        )

    # -- calls that do not go through the stream ----------------------------------------------------------------------
    def rehearse(self, method: str, arguments: bytes) -> None:
        """Before a method's first call is appended, run it on two spare copies, and refuse it if they differ.

        This keeps the commonest mistakes out of the stream, where they would stay. Raises: Diverged, Unpicklable.
        """
        if method in self._examined or self._weight > TRIAL_WEIGHT:
            return
        cls, name = self.definition.cls, f"{self.definition.name}.{method}"
        data = values.dump(self.state, f"the state of object {self.name!r}", without=cls)
        class_data = Walk().digest(self.definition.class_data())
        first, second, second_arguments = values.load(data, cls), values.load(data, cls), values.load(arguments)
        _reorder_sets((second, second_arguments))
        _, error = _run_method(first, method, *values.load(arguments))
        _run_method(second, method, *second_arguments)
        if Walk().digest(self.definition.class_data()) != class_data:
            raise Diverged(
                f"{name} changes an attribute of the class, which is not replicated, so the call was not made; "
                "create that attribute in __init__"
            )
        if digest_of(first) != digest_of(second):
            raise Diverged(f"{name} is not deterministic: two trial runs differed, so the call was not made. {RULES}")
        dump_state(first, f"the call was not made, because the state after {name}")
        if error is None:
            self._examined.add(method)

    def read(self, name: str, look: Callable[[Any], Any]) -> Outcome:
        """Return `look(state)`, which runs the method or gets the attribute `name`. Raises: Diverged."""
        examine = self._weight <= (SMALL_WEIGHT if name in self._examined else TRIAL_WEIGHT)
        before = self._digest() if examine else None
        outcome = Outcome(*self._detached(*_invoke(look, self.state, (self.state,), {}), name))
        if examine and self._digest() != before:
            self.is_torn = True
            raise Diverged(
                f"{self.definition.name}.{name} counts as a read but changed the state, so the change was discarded. "
                "Do that in a method without @reads; a lookup in a defaultdict and a cached_property are changes too"
            )
        self._examined.add(name)
        return outcome

    def _detached(self, value: Any, error: Exception | None, method: str) -> Result:
        """Copy a result, so that neither the caller nor later calls can change what the other sees."""
        if error is not None:
            with suppress(Exception):  # many exceptions cannot be copied whole
                error.args = copy.deepcopy(error.args)
                vars(error).update(copy.deepcopy(vars(error)))
        if type(value) in ATOMS:
            return value, error
        try:
            return copy.deepcopy(value), None
        except Exception as cause:
            return None, Unpicklable(
                f"object {self.name!r}: {method} has run, but its result cannot be copied: {cause}"
            )


def _reorder_sets(value: object) -> None:
    """Enlarge the hash table of each set in a value. That changes the set's order, as another process's hashes do."""
    walk = Walk()
    walk.digest(value)
    for members in filter(None, walk.sets()):
        first = next(iter(members))
        padding = {object() for _ in range(8 * len(members))}  # a set leaves room, so no later `add` resizes
        members.update(padding)
        for filler in padding:  # `difference_update` would shrink the table again
            members.remove(filler)
        if next(iter(members)) is first:
            # The next `pop` begins behind the last one. A member that is added again may land a few slots later.
            members.update([members.pop() for _ in range((len(members) + 1) // 2)])


def _run_method(state: object, name: str, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
    running.method = name
    try:
        return _invoke(getattr(state, name), state, args, kwargs)
    finally:
        running.method = None


def _invoke(method: Callable[..., Any], state: object, args: tuple[Any, ...], kwargs: dict[str, Any]) -> Result:
    """Run a method to its end. A lazy result may still change the state, so every copy evaluates it."""
    try:
        value = method(*args, **kwargs)
        return value if type(value) in ATOMS or value is state else _materialized(value), None
    except MemoryError:  # other copies would not have it
        raise
    except Exception as error:
        return None, error


def _materialized(value: Any) -> Any:
    """Replace a view of the state by its present contents."""
    if isinstance(value, Iterator):
        return iter(list(value))
    if isinstance(value, KeysView | ValuesView | ItemsView):
        return list(value)
    return dict(value) if isinstance(value, MappingProxyType) else value
