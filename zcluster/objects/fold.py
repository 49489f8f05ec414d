"""One copy of a replicated object: the state that results from applying the stream's records in order. No I/O.

All copies compute a checksum of their state at the same offsets: after every call while the state is small, and more
rarely as it grows, so that the cost per call stays constant. The next call carries the checksum, and every copy
compares it with its own.

An exception from any method here means that the copy must be discarded, unless it is the copy's `refusal`.
"""

import copy
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Final, NamedTuple

import msgspec

from zcluster.client.log import LOGGER
from zcluster.client.shield import run_users_code
from zcluster.coordination import values
from zcluster.errors import Conflict, Diverged, Error, Unpicklable
from zcluster.objects import interrupts
from zcluster.objects.definition import Definition
from zcluster.objects.digest import ATOMS, WEIGHT_PER_CALL, Digest, Walk, digest_of
from zcluster.objects.formats import FORMAT, Call, Check, Progress, Repair, Upgrade, decode_record, dump_state
from zcluster.objects.methods import Getter, Result, detached, run_method, run_read
from zcluster.objects.reading import Spare, changed_by_read

SMALL_WEIGHT: Final = 256
"""A state up to this weight is checked after every call."""
TRIAL_WEIGHT: Final = 10_000
"""Up to this weight, the first call of each method is examined."""
CHECKS_KEPT: Final = 1_024
RECORD_COST: Final = 100
RULES: Final = (
    "A method's effect must depend only on the state and its arguments: pass times, random numbers and ids in as "
    "arguments, and sort a set before you rely on its order"
)
ITSELF: Final = object()
"""Stands for the result of a call that returns `self`. A copy would swallow the calls that are chained to it."""


class Outcome(msgspec.Struct, frozen=True):
    """The result of a call, with the object's `Progress.cost` before and after it."""

    result: Result
    cost_before: int = 0
    cost_after: int = 0


class Place(msgspec.Struct, frozen=True):
    """A call in the stream."""

    offset: int
    call: Call


class _OwnCheck(NamedTuple):
    """A checksum of this copy, with the methods that ran since the one before."""

    checksum: bytes
    has_fixed_form: bool
    methods: set[str]


def repair_advice(name: str, definition: Definition, skip: int | None = None) -> str:
    """Return the text of the call that repairs an object, for an error message."""
    arguments = f"client, {name!r}, {definition.name}"
    if skip is not None:
        arguments += f", skip=[{skip}]"
    return f"zcluster.objects.repair({arguments})"


class Fold:
    """A state and its place in the stream. Not thread-safe.

    Attributes:
        version: Only calls of this version count. It is lower than the definition's during an upgrade.
        superseded_by: The version of the Upgrade record at which this copy has stopped, or 0.
        is_retired: The copy has stopped at a Repair record, and must be loaded again.
        is_stuck: The next record cannot be applied.
        refusal: The latest error that was raised without harm to the state.
        applying: The call that is being applied, or was when an exception ended that.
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
        self.is_retired = self.is_stuck = False
        self.refusal: Error | None = None
        self.applying: Place | None = None
        self.unpublished: Check | None = None
        self.origin: int | None = None
        self._checks: dict[int, _OwnCheck] = {}
        self._methods: set[str] = set()
        self._agreed_at = progress.offset
        self._examined: set[str] = set()
        self._spare: Spare | None = None
        self._weight = 0
        self._small_digest: Digest | None = None  # of the present state, if that is small and the digest covers it all
        self._check()

    def new_call(self, call_id: int, method: str, arguments: bytes, origin: int) -> Call:
        """Return the record of a call. It carries this copy's latest checksum, unless another record has done so."""
        check = self.unpublished
        if check is not None and self._checks[check.offset].has_fixed_form:
            return Call(self.version, call_id, method, arguments, None, origin, FORMAT, check)
        return Call(self.version, call_id, method, arguments, check, origin, FORMAT)

    def apply_all(self, start: int, records: list[bytes], waiting: dict[int, Outcome | None]) -> None:
        """Apply consecutive records that begin at offset `start`, skipping any that is not the next. See `apply`."""
        for offset, record in enumerate(records, start):
            if offset == self.progress.offset:
                self.apply(record, waiting)

    def apply(self, record: bytes, waiting: dict[int, Outcome | None]) -> None:
        """Apply the record at `progress.offset`. If its id is in `waiting`, put its outcome there.

        An interruption, or a shortage such as of memory, is passed on.

        Raises:
            Diverged, Conflict, Unpicklable: This copy refuses the record, and stays at it.
        """
        entry = decode_record(record)
        if type(entry) is Call and entry.version == self.version:
            cost_before = self.progress.cost
            result = self._call(entry)
            self.pass_over(record)
            if entry.id in waiting:
                result = Result(ITSELF) if result.value is self.state else detached(result, self.name, entry.method)
                interrupts.check()
                waiting[entry.id] = Outcome(result, cost_before, self.progress.cost)
            else:
                result.discard()
            self.applying = None
        elif type(entry) is Upgrade and entry.version > self.version:
            self.superseded_by = entry.version
        elif type(entry) is Repair:
            self.is_retired = True
        else:
            if entry is None:
                LOGGER.warning("object %r: the record at offset %d is not a call", self.name, self.progress.offset)
            self.pass_over(record)

    def pass_over(self, record: bytes) -> None:
        """Move past the record at `progress.offset`."""
        self.progress.offset += 1
        self.progress.cost += len(record) + RECORD_COST
        if self.progress.offset >= self.progress.check_at:
            self._check()

    def _call(self, call: Call) -> Result:
        """Run a recorded call on the state. A shortage, such as of memory, is raised instead of being its result."""
        self.applying = Place(self.progress.offset, call)
        args, kwargs = self._arguments(call)
        self.is_stuck = False
        self._small_digest = None
        self._methods.add(call.method)
        result = run_method(self.state, call.method, args, kwargs)
        shortage = None if result.error is None else interrupts.shortage(result.error)
        if shortage is not None and not (call.format == 1 and _was_result_in_format_1(shortage)):
            raise shortage
        if self._spare is not None and not self._spare.follow(call, result.error):
            self._spare = None
        return result

    def _arguments(self, call: Call) -> Any:
        """Check that this copy can apply a call, and load its positional and keyword arguments."""
        check = call.check or call.fixed_check
        if check is not None and self.origin in (call.origin, None):
            self._compare(check, call.format)
        if call.method not in self.definition.methods:
            text = (
                f"another program has called {call.method} on object {self.name!r}, and this program's "
                f"{self.definition.name} has no such method; run the same class everywhere"
            )
            raise self._stuck(Conflict(f"{text}. {self.way_past(self.progress.offset)}"))
        try:
            return run_users_code(values.load, call.arguments)
        except Exception as error:
            if isinstance(error, MemoryError | RecursionError) or interrupts.interruption(error) is not None:
                raise
            raise self._stuck(
                Unpicklable(
                    f"object {self.name!r}: this program cannot load the arguments of the call of {call.method} at "
                    f"offset {self.progress.offset} ({error!r}); every program needs the classes that the arguments "
                    f"use. {self.way_past(self.progress.offset)}"
                )
            ) from error

    def _refused(self, error: Error) -> Error:
        """Note that this error leaves the state intact, and return it."""
        self.refusal = error
        return error

    def _stuck(self, error: Error) -> Error:
        """Note that this error keeps the next record from being applied, and return it."""
        self.is_stuck = True
        self.applying = None
        return self._refused(error)

    def way_past(self, offset: int) -> str:
        """Return the advice on how to get past the call at `offset`, for an error message."""
        return (
            "To get past this call, run zcluster.objects.snapshot(handle) in a program that can apply it, or drop it "
            f"with {repair_advice(self.name, self.definition, offset)}"
        )

    # -- checksums ----------------------------------------------------------------------------------------------------
    def _check(self) -> None:
        """Compute and keep the checksum of the present state. If it was due, set the offset of the next one."""
        walk = Walk(type(self.state))
        checksum, self._weight = digest = walk.digest(self.state)
        self._small_digest = digest if self._weight <= SMALL_WEIGHT and not walk.is_partial else None
        offset = self.progress.offset
        self._checks[offset] = _OwnCheck(checksum, walk.has_fixed_form, self._methods)
        self._methods = set()
        self.unpublished = Check(offset, checksum)
        if len(self._checks) > CHECKS_KEPT:
            del self._checks[next(iter(self._checks))]
        if offset >= self.progress.check_at:
            self.progress.check_at = offset + (1 if self._weight <= SMALL_WEIGHT else self._weight // WEIGHT_PER_CALL)

    def _compare(self, check: Check, call_format: int) -> None:
        """Compare another copy's checksum with this copy's at the same offset, and raise Diverged if they differ."""
        own = self._checks.get(check.offset)
        if own is None or (call_format == 1 and own.has_fixed_form):
            return
        if own.checksum != check.checksum:
            since = (own.methods for offset, own in self._checks.items() if self._agreed_at < offset <= check.offset)
            raise self._stuck(self.diverged(check.offset, sorted(set().union(*since))))
        self._agreed_at = max(self._agreed_at, check.offset)
        if check == self.unpublished:
            self.unpublished = None

    def diverged(self, offset: int, methods: list[str]) -> Diverged:
        """Return the error for copies that differ at `offset`. `methods` are the ones that may be to blame."""
        cls = self.definition.name
        suspects = " or ".join(f"{cls}.{method}" for method in methods) or f"a method of {cls}"
        return Diverged(
            f"the copies of object {self.name!r} differ after the same {offset} records. Probably {suspects} is "
            f"not deterministic, or programs run different code as version {self.version}. {RULES}. To go on, call "
            f"{repair_advice(self.name, self.definition)}: it applies all calls to the last snapshot again, and every "
            "program continues from that state. Then correct the class"
        )

    # -- calls that do not go through the stream ----------------------------------------------------------------------
    def needs_rehearsal(self, method: str) -> bool:
        """Return whether a method has yet to pass `rehearse`, and the state is small enough for that."""
        return method not in self._examined and self._weight <= TRIAL_WEIGHT

    def rehearse(self, method: str, arguments: bytes) -> None:
        """Before a method's first call is appended, run it on two trial copies, and refuse it if they differ.

        This keeps the commonest mistakes out of the stream, where they would stay.

        Raises:
            Diverged: The trial copies differ, or the method changes an attribute of the class.
            Unpicklable: The state after the call cannot be pickled.
        """
        cls = self.definition.cls
        name = f"{self.definition.name}.{method}"
        try:
            data = dump_state(self.state, "the state")
        except Unpicklable as error:  # an earlier call is to blame, and this one may be the remedy
            interruption = interrupts.interruption(error)
            if interruption is not None:
                raise interruption from None
            self._examined.add(method)
            return
        class_data = Walk().digest(self.definition.class_data())
        first = values.load(data, cls)
        second = values.load(data, cls)
        second_arguments = values.load(arguments)
        _reorder_sets((second, second_arguments))
        trials = run_method(first, method, *values.load(arguments)), run_method(second, method, *second_arguments)
        errors = [trial.error for trial in trials if trial.error is not None]
        for failure in errors:
            shortage = interrupts.shortage(failure)
            if shortage is not None:
                raise shortage
        for trial in trials:
            trial.discard()
        if Walk().digest(self.definition.class_data()) != class_data:
            raise self._refused(
                Diverged(
                    f"{name} changes an attribute of the class, which is not replicated, so the call was not made; "
                    "create that attribute in __init__"
                )
            )
        if digest_of(first) != digest_of(second):
            raise self._refused(
                Diverged(f"{name} is not deterministic: two trial runs differed, so the call was not made. {RULES}")
            )
        dump_state(first, f"the call was not made, because the state after {name}")
        if not errors:
            self._examined.add(method)

    def read(self, name: str, getter: Getter, arguments: Sequence[Any]) -> Result:
        """Return `getter(state)`, which runs the method or gets the attribute `name`.

        Raises:
            Diverged: The read has changed the state.
        """
        if self.definition.is_plain_attribute(name):
            return detached(run_read(getter, self.state), self.name, name)
        # A method could hand parts of the state to any other argument, and the program could change them later.
        is_small = self._small_digest is not None and ATOMS.issuperset(map(type, arguments))
        if not is_small and (spare := self._current_spare()) is not None:
            try:
                return detached(spare.read(name, getter, arguments, self.state), self.name, name)
            except Diverged as error:
                self._spare = None
                raise self._refused(error) from None
            except Unpicklable:
                self._spare = None
        before = self._small_digest or digest_of(self.state)
        result = detached(run_read(getter, self.state), self.name, name)
        if digest_of(self.state) != before:
            raise changed_by_read(self.definition, [name])
        return result

    def _current_spare(self) -> Spare | None:
        """Return an up-to-date duplicate of the state for reads, or None if the state cannot be duplicated."""
        if self._spare is None or not self._spare.catch_up():
            self._spare = None
            with suppress(Unpicklable):
                self._spare = Spare(self.definition, self.state, self._weight)
        return self._spare


def _was_result_in_format_1(shortage: BaseException) -> bool:
    """Whether the writers of format 1 took this for the method's own exception, and built later calls on that."""
    if isinstance(shortage, RecursionError):
        return interrupts.excess_frames() == 0
    return not isinstance(shortage, MemoryError | KeyboardInterrupt)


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
            # The next `pop` begins after the last one. A member that is added again may land a few slots later.
            members.update([members.pop() for _ in range((len(members) + 1) // 2)])
