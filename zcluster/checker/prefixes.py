"""Turn list, count and delete_prefix into transactions, which the search knows how to order.

Every key is absent at first, so only the keys that a history names can exist. An operation on a prefix is therefore a
transaction over the named keys with that prefix: a list reads each one, a delete_prefix deletes each one, and a count
only looks at how many exist.

Over many keys, those transactions would be far larger than the history, and would join all keys in one search. So a
*wide* operation leaves out the keys that are absent throughout its time in every order. A wide count also leaves out
those that exist throughout, and keeps their number. And where nothing competes for a key at the time of a list or a
delete_prefix, that key gets a get or a delete of its own. None of this changes a verdict.
"""

from bisect import bisect_left, bisect_right, insort
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from typing import Final

from zcluster.checker.history import PREFIX_KINDS, KeyRange, Operation
from zcluster.checker.linearize import in_time

NARROW_KEYS_MAX: Final = 32
"""Up to this many keys, none is left out, so that the window of a violation shows the writes that it contradicts."""


def expand_prefixes(operations: Sequence[Operation], deadline: float = float("inf")) -> Sequence[Operation]:
    """Return the history with a transaction in place of each operation on a prefix.

    Raises:
        OutOfTime: The deadline has passed.
    """
    if not any(operation.kind in PREFIX_KINDS for operation in operations):
        return operations
    named_keys = sorted({key for operation in operations for key in operation.keys})
    expanded = list(operations)
    wide: dict[int, _WideOperation] = {}
    for number, operation in in_time(enumerate(operations), deadline):
        key_range = operation.key_range
        if key_range is None:
            continue
        covered = _covered(key_range, named_keys)
        if operation.status == "fail" or (operation.status == "unknown" and key_range.kind != "delete_prefix"):
            expanded[number] = _as_transaction(operation, key_range, [])  # it changes nothing, and says nothing
        elif len(covered) > NARROW_KEYS_MAX:
            wide[number] = _WideOperation(key_range, named_keys[covered[0]], named_keys[covered[-1]])
        else:
            expanded[number] = _as_transaction(operation, key_range, named_keys[covered.start : covered.stop])
    if wide:
        _Existence().follow(expanded, wide, deadline)
    for number, one in in_time(wide.items(), deadline):
        key_range = one.key_range._replace(others=one.others)
        keys = sorted(one.keys.union(operations[number].keys))
        expanded[number] = _as_transaction(replace(operations[number], key_range=key_range), key_range, keys)
    if len(named_keys) <= NARROW_KEYS_MAX:
        return expanded
    return list(_divided(expanded, wide, deadline))


def _divided(operations: Sequence[Operation], wide: dict[int, _WideOperation], deadline: float) -> Iterator[Operation]:
    """Yield the operations, with the parts of lists and deletions that need not be atomic on their own."""
    writes = _Spans(((key, one) for one in in_time(operations, deadline) for key, _ in _writes(one)))
    uses = _Spans((key, one) for one in in_time(operations, deadline) if one.status != "fail" for key in one.keys)
    for number, operation in in_time(enumerate(operations), deadline):
        key_range = operation.key_range
        alone = {}
        for part in operation.applied[1:] if key_range is not None else ():  # the first stays, to be judged under
            if part.kind == "get" and part.status == "ok" and not writes.count(part):
                alone[part.key] = part
            elif number in wide and part.key in wide[number].existing and uses.count(part) == 1:
                alone[part.key] = replace(part, output=True)
        if alone and key_range is not None:
            rest = tuple(part for part in operation.then if part.key not in alone)
            operation = replace(operation, then=rest, key_range=key_range._replace(others=len(alone)))
        yield operation
        yield from alone.values()


class _Spans:
    """The times of operations, by key."""

    def __init__(self, operations: Iterable[tuple[str, Operation]]) -> None:
        self._calls: defaultdict[str, list[int]] = defaultdict(list)
        self._returns: defaultdict[str, list[int]] = defaultdict(list)
        for key, operation in operations:
            self._calls[key].append(operation.call)
            if operation.status == "ok":
                self._returns[key].append(operation.returned or 0)
        for times in (*self._calls.values(), *self._returns.values()):
            times.sort()

    def count(self, part: Operation) -> int:
        """Return how many overlap an answered operation on one key."""
        return bisect_right(self._calls[part.key], part.returned or 0) - bisect_left(self._returns[part.key], part.call)


def _as_transaction(operation: Operation, key_range: KeyRange, keys: Sequence[str]) -> Operation:
    if key_range.size and not keys and key_range.others is None:  # an impossible count needs a key to be judged under
        keys = [key_range.prefix]
    part = replace(operation, kind="get", key_range=None)
    if key_range.kind == "delete_prefix":
        parts = [replace(part, kind="delete", key=key) for key in keys]
    elif key_range.kind == "count":
        parts = [replace(part, key=key, status="unknown") for key in keys]
    else:
        listed = dict(key_range.pairs)
        parts = [replace(part, key=key, output=listed.get(key)) for key in keys]
    return replace(operation, kind="transact", output=operation.status == "ok" or None, then=tuple(parts))


def _covered(key_range: KeyRange, named_keys: Sequence[str]) -> range:
    """Return the places of the sorted `named_keys` that an operation on a prefix observes or deletes."""
    prefix = key_range.prefix
    first = bisect_left(named_keys, prefix)
    if key_range.after is not None:
        first = max(first, bisect_right(named_keys, key_range.after))
    end = bisect_right(named_keys, prefix, key=lambda key: key[: len(prefix)])
    if key_range.limit == len(key_range.pairs):  # a full page says nothing about the keys after its last one
        end = bisect_right(named_keys, key_range.pairs[-1][0]) if key_range.pairs else 0
    return range(first, end)


@dataclass
class _WideOperation:
    """An operation on the keys from `first` to `last`. It needs `keys`; `others` more exist throughout its time.

    For a delete_prefix, `existing` has the keys that exist at its call in every order.
    """

    key_range: KeyRange
    first: str
    last: str
    keys: set[str] = field(default_factory=set)
    others: int = 0
    existing: set[str] = field(default_factory=set)

    def places_in(self, keys: Sequence[str]) -> slice:
        return slice(bisect_left(keys, self.first), bisect_right(keys, self.last))


class _Existence:
    """Follows a history in time, and knows which keys exist in every order, and which in only some.

    A key is doubtful from the call of a write that may create or delete it. It is certain again when a write returns,
    if all writes since the key was last left alone have the same effect.
    """

    def __init__(self) -> None:
        self._possible: list[str] = []  # sorted; the keys that may exist now
        self._doubtful: list[str] = []  # sorted; those of them that may also be absent
        self._writers: Counter[str] = Counter()
        self._effects: defaultdict[str, set[bool]] = defaultdict(set)
        self._running: dict[int, _WideOperation] = {}

    def follow(self, operations: Sequence[Operation], wide: dict[int, _WideOperation], deadline: float) -> None:
        """Fill in the wide operations, which are given by their place in `operations`."""
        events = [(one.call, False, number) for number, one in enumerate(operations)]
        events += [(one.returned or 0, True, number) for number, one in enumerate(operations) if one.status == "ok"]
        for _, returns, number in in_time(sorted(events), deadline):
            if number not in wide:
                change = self._end_write if returns else self._begin_write
                for key, creates in _writes(operations[number]):
                    change(key, creates)
            elif returns:
                self._end_wide(self._running.pop(number))
            else:
                self._begin_wide(wide[number])
                self._running[number] = wide[number]

    def _begin_wide(self, wide: _WideOperation) -> None:
        possible = wide.places_in(self._possible)
        if wide.key_range.kind == "count":
            wide.keys.update(self._doubtful[wide.places_in(self._doubtful)])
            wide.others = possible.stop - possible.start - len(wide.keys)
        else:
            for key in self._possible[possible]:
                if wide.key_range.kind == "delete_prefix" and not _has(self._doubtful, key):
                    wide.existing.add(key)
                self._include(wide, key)

    def _end_wide(self, wide: _WideOperation) -> None:
        if wide.key_range.kind == "delete_prefix":
            for key in wide.keys:
                self._end_write(key, False)
        if not wide.keys and wide.key_range.size not in (None, wide.others):  # it needs a key to be judged under
            wide.keys.add(wide.first)
            wide.others -= _has(self._possible, wide.first)

    def _include(self, wide: _WideOperation, key: str) -> None:
        wide.keys.add(key)
        if wide.key_range.kind == "delete_prefix":
            self._begin_write(key, False)

    def _begin_write(self, key: str, creates: bool) -> None:
        self._writers[key] += 1
        self._effects[key].add(creates)
        exists = _has(self._possible, key)
        if exists == creates or _has(self._doubtful, key):
            return
        insort(self._doubtful, key)
        if not exists:
            insort(self._possible, key)
        for wide in self._running.values():
            if wide.first <= key <= wide.last and key not in wide.keys:
                wide.others -= exists
                self._include(wide, key)

    def _end_write(self, key: str, creates: bool) -> None:
        if len(self._effects[key]) == 1 and _has(self._doubtful, key):
            del self._doubtful[bisect_left(self._doubtful, key)]
            if not creates:
                del self._possible[bisect_left(self._possible, key)]
        self._writers[key] -= 1
        if not self._writers[key]:
            del self._effects[key]


def _has(sorted_keys: Sequence[str], key: str) -> bool:
    place = bisect_left(sorted_keys, key)
    return place < len(sorted_keys) and sorted_keys[place] == key


def _writes(operation: Operation) -> Iterable[tuple[str, bool]]:
    """Yield each key that an operation may write, and whether the key then exists."""
    parts = operation.applied if operation.status == "ok" else (*operation.then, *operation.otherwise)
    is_refused_cas = operation.kind == "cas" and operation.status == "ok" and not operation.output
    if operation.status == "fail" or is_refused_cas:
        return
    for one in (operation, *parts):
        if one.kind not in ("get", "transact"):
            yield one.key, one.kind != "delete" and one.value is not None
