"""What clients were told about revisions, compared: whatever the order, each change of the store has one of its own.

* A revision is that of one key and one value. Only the lowest that is read may be that of several keys: all values that
  are older than an upgrade to revisions have the same (`machines.kv.store`).
* A write has a higher revision than everything that had been told before it was called.
* A read gives no lower revision of its key than was told before it was called.

Where this does not hold no order explains the history. It takes no search, so it is looked at first. What orders there
are is never taken from revisions: they come from the store that is judged.
"""

from __future__ import annotations

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from zcluster.checker.history import Operation


class Contradiction(NamedTuple):
    """Two operations whose revisions cannot both be right, the later one last, and why."""

    first: Operation
    second: Operation
    why: str


class _Told(NamedTuple):
    """A revision that an operation, or a part of a transaction, was told."""

    whole: Operation
    key: str
    value: str | None
    revision: int
    writes: bool


def find_contradiction(operations: Sequence[Operation]) -> Contradiction | None:
    """The earliest one, by the call of its second operation."""
    told = sorted((told for operation in operations for told in _told(operation)), key=lambda t: t.whole.call)
    floor = min((one.revision for one in told if not one.writes), default=0)
    owners: dict[tuple[int, str | None], _Told] = {}  # by revision and key; None: of all keys
    returned: list[tuple[int, int]] = []  # (when, number in `told`) of those that run
    highest: dict[str | None, _Told] = {}  # key -> of those that have returned; None: of all keys
    for number, one in enumerate(told):
        while returned and returned[0][0] < one.whole.call:
            before = told[heappop(returned)[1]]
            for key in (None, before.key):
                if key not in highest or highest[key].revision < before.revision:
                    highest[key] = before
        latest = highest.get(None if one.writes else one.key)
        if latest is not None and one.revision < latest.revision + one.writes:
            return Contradiction(latest.whole, one.whole, f"{_named(latest)} had been told before {_named(one)}")
        for key in (one.key,) if one.revision == floor and not one.writes else (one.key, None):
            owner = owners.setdefault((one.revision, key), one)
            if (owner.key, owner.value) != (one.key, one.value) or (owner.writes and one.writes and owner is not one):
                return Contradiction(owner.whole, one.whole, f"revision {one.revision} was given to two changes")
        assert one.whole.returned is not None
        heappush(returned, (one.whole.returned, number))
    return None


def _named(told: _Told) -> str:
    return f"revision {told.revision} of {told.key!r}"


def _told(operation: Operation) -> list[_Told]:
    return [
        _Told(operation, one.key, one.value if one.kind == "put" else _text(one), one.revision, one.kind == "put")
        for one in (operation, *operation.applied)
        if one.revision and one.status == "ok"  # 0: there is no such key, which may become true again
    ]


def _text(operation: Operation) -> str | None:
    assert not isinstance(operation.output, bool)
    return operation.output
