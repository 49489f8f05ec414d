"""Reads, which must not change the state although Python cannot stop them. No I/O.

A small state is compared with its checksum after each read. That would cost too much for a large one, so its reads run
on a spare state, which follows the same calls but is never the source of a call's result, a checksum or a snapshot.
Finding a change there only serves to tell the program, and to keep the change from its later reads:

    after each read                        the state's outline, whose cost is bounded
    after a method's first read, and       the whole state
    as often as keeps the cost constant
"""

from collections import deque
from collections.abc import Sequence
from typing import Any, Final

from zcluster.coordination import values
from zcluster.errors import Diverged, Unpicklable
from zcluster.objects import interrupts
from zcluster.objects.definition import Definition, attributes
from zcluster.objects.digest import ATOMS, BYTES_PER_WEIGHT, WEIGHT_PER_CALL, digest_of
from zcluster.objects.formats import Call, dump_state
from zcluster.objects.methods import Getter, Result, run_method, run_read

OUTLINE_OBJECTS_MAX: Final = 32
OUTLINE_ITEMS_MAX: Final = 16
"""Of a larger container, an outline has only the length."""


def changed_by_read(definition: Definition, names: Sequence[str]) -> Diverged:
    """Return the error for a state that one of these reads has changed."""
    return Diverged(
        f"{' or '.join(f'{definition.name}.{name}' for name in names)} counts as a read but changed the state, so the "
        "change was discarded. Do that in a method without @reads; a lookup in a defaultdict and a cached_property are "
        "changes too"
    )


class Spare:
    """A second instance of a copy's state. It applies the copy's calls when a read needs them."""

    def __init__(self, definition: Definition, state: object, weight: int) -> None:
        """Duplicate the state.

        Raises:
            Unpicklable: The state cannot be duplicated.
        """
        self._definition = definition
        try:
            self.state = values.load(values.dump(state, without=definition.cls), definition.cls)
        except Exception as error:
            if interrupts.interruption(error) is not None:
                raise
            raise Unpicklable(f"the state cannot be duplicated: {error}") from error
        self._weight = weight
        self._behind: list[tuple[Call, type]] = []  # each with the type of its exception, or of None
        self._behind_weight = 0
        self._unchecked: list[str] = []  # the reads since the whole state was compared
        self._examined: set[str] = set()
        self._caching: set[str] = set()  # reads that change attributes which `__getstate__` leaves out

    def follow(self, call: Call, error: BaseException | None) -> bool:
        """Note a call that the copy has applied. Return False if a new spare would be cheaper than catching up."""
        self._behind.append((call, type(error)))
        self._behind_weight += WEIGHT_PER_CALL + len(call.arguments) // BYTES_PER_WEIGHT
        return self._behind_weight <= self._weight

    def catch_up(self) -> bool:
        """Apply the calls that `follow` has noted. Return False if one ends differently than in the copy."""
        behind, self._behind, self._behind_weight = self._behind, [], 0
        for call, error_type in behind:
            result = run_method(self.state, call.method, *values.load(call.arguments))
            result.discard()
            if type(result.error) is not error_type:
                return False
        return True

    def read(self, name: str, getter: Getter, arguments: Sequence[Any], original: object) -> Result:
        """Run a read. `original` is the copy's state. After either of these errors, this spare is useless.

        Raises:
            Diverged: A read has changed the state.
            Unpicklable: The state cannot be duplicated.
        """
        before = outline(self.state, arguments)
        result = run_read(getter, self.state)
        self._unchecked.append(name)
        is_due = name not in self._examined or len(self._unchecked) * WEIGHT_PER_CALL >= self._weight
        is_suspect = name not in self._caching and outline(self.state, arguments) != before
        if is_due or is_suspect:
            _, self._weight = expected = digest_of(original)
            if digest_of(self.state) != expected:
                dump_state(original, "the state")  # the read is not to blame if this spare was never equal
                raise self._changed(name, is_suspect)
            if is_suspect:
                self._caching.add(name)
            self._unchecked.clear()
            self._examined.add(name)
        return result

    def _changed(self, name: str, is_suspect: bool) -> Diverged:
        """Return the error for a changed state. It names this read, or all unchecked ones if any may be the cause."""
        if is_suspect or self._unchecked == [name]:
            return changed_by_read(self._definition, [name])
        error = changed_by_read(self._definition, sorted(set(self._unchecked)))
        error.add_note("Recent reads of this handle may have seen the change. Or else a method is not deterministic.")
        return error


def outline(state: object, arguments: Sequence[Any]) -> list[Any]:
    """The lengths and atoms near the top of a state, and in the entries whose keys are among a read's arguments.

    >>> outline({"rows": list(range(100)), "sum": 7}, ())
    [2, 7, 100]
    """
    keys = [argument for argument in arguments if type(argument) in ATOMS]
    marks: list[Any] = []
    objects = [state]
    for value in objects:
        parts: list[Any] = []
        if isinstance(value, dict):
            marks.append(size := dict.__len__(value))
            parts += dict.values(value) if size <= OUTLINE_ITEMS_MAX else (dict.get(value, key) for key in keys)
        elif isinstance(value, list | tuple | set | deque | bytearray):
            marks.append(size := len(value))
            parts += value if size <= OUTLINE_ITEMS_MAX else ()
        if type(value).__module__ != "builtins" and not isinstance(value, type):
            parts += attributes(value).values()
        for part in parts:
            if type(part) in ATOMS:
                marks.append(part)
            elif len(objects) < OUTLINE_OBJECTS_MAX:
                objects.append(part)
    return marks
