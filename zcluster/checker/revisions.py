"""Check the revisions that clients received. In every order, each change of the store has its own revision:

* A revision belongs to one key and one value. Only the lowest revision that is read may belong to several keys, because
  all values written before the upgrade to revisions share it (`machines.kv.store`).
* A write has a higher revision than any that was reported before it was called.
* A read never returns a lower revision of its key than was reported before it was called.

If a rule is broken, no order explains the history. This check needs no search, so it runs first. Revisions are never
used to choose an order, because they come from the store under test.
"""

from collections.abc import Sequence
from heapq import heappop, heappush
from typing import NamedTuple

from zcluster.checker.history import Operation


class Contradiction(NamedTuple):
    """Two operations whose revisions cannot both be right, the later one second, and the reason."""

    first: Operation
    second: Operation
    why: str


class _Report(NamedTuple):
    """A revision that was reported to an operation, or to a part of a transaction."""

    whole: Operation
    key: str
    value: str | None
    revision: int
    writes: bool


def find_contradiction(operations: Sequence[Operation]) -> Contradiction | None:
    """Return the earliest contradiction, by the call of its second operation, or None."""
    reports = sorted((one for operation in operations for one in _reports(operation)), key=lambda t: t.whole.call)
    floor = min((one.revision for one in reports if not one.writes), default=0)
    owners: dict[tuple[int, str | None], _Report] = {}  # by (revision, key); key None: any key
    returned: list[tuple[int, int]] = []  # heap of (return time, index) of running operations
    highest: dict[str | None, _Report] = {}  # key -> highest revision returned so far; None: any key
    for number, one in enumerate(reports):
        while returned and returned[0][0] < one.whole.call:
            before = reports[heappop(returned)[1]]
            for key in (None, before.key):
                if key not in highest or highest[key].revision < before.revision:
                    highest[key] = before
        latest = highest.get(None if one.writes else one.key)
        if latest is not None and one.revision < latest.revision + one.writes:
            return Contradiction(latest.whole, one.whole, f"{_named(latest)} was reported before {_named(one)}")
        for key in (one.key,) if one.revision == floor and not one.writes else (one.key, None):
            owner = owners.setdefault((one.revision, key), one)
            if (owner.key, owner.value) != (one.key, one.value) or (owner.writes and one.writes and owner is not one):
                return Contradiction(owner.whole, one.whole, f"revision {one.revision} was given to two changes")
        assert one.whole.returned is not None
        heappush(returned, (one.whole.returned, number))
    return None


def _named(report: _Report) -> str:
    return f"revision {report.revision} of {report.key!r}"


def _reports(operation: Operation) -> list[_Report]:
    """Return the revisions that an operation, or the applied parts of a transaction, were told."""
    return [
        _Report(operation, one.key, one.value if one.kind == "put" else _text(one), one.revision, one.kind == "put")
        for one in (operation, *operation.applied)
        if one.revision and one.status == "ok"  # 0: the key is absent, which can happen again
    ]


def _text(operation: Operation) -> str | None:
    assert not isinstance(operation.output, bool)
    return operation.output
