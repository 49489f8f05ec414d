"""The store's sections of a checkpoint. `machines.snapshot` describes their layout."""

from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

from zcluster.machines.kv.history import REVISION_BYTES, ChangeHistory
from zcluster.machines.kv.leases import Leases
from zcluster.machines.kv.limits import LIMITS_SINCE, LoggedLimits
from zcluster.machines.kv.quota import Quota, total_size
from zcluster.machines.service import Section
from zcluster.machines.snapshot import CHANGES, END, HEADER, LEASES, PAIRS

REVISIONS_SINCE: Final = 3
"""The cluster version from which on checkpoints hold the revisions of values."""


class Contents(NamedTuple):
    """The store's state as read from a checkpoint. `keys` holds the keys of `pairs`, one list for each section."""

    pairs: dict[str, bytes]
    revision: int
    keys: list[list[str]]
    leases: Leases
    changes: ChangeHistory
    usage: Quota
    limits: LoggedLimits | None  # None before LIMITS_SINCE
    jump_term: int


def write_sections(
    counters: list[Any], leases: Iterable[list[Any]], pairs: Iterable[list[Any]], changes: Iterable[list[Any]]
) -> Iterator[Section]:
    """Yield the sections in the order of the format."""
    yield Section(HEADER, counters)
    for rows in leases:
        yield Section(LEASES, rows)
    pair_count = 0
    for rows in pairs:
        pair_count += len(rows) // 2
        yield Section(PAIRS, rows)
    for rows in changes:
        yield Section(CHANGES, rows)
    yield Section(END, pair_count)


def read_sections(version: int, sections: Iterator[Section], new_history: Callable[[int], ChangeHistory]) -> Contents:
    """Read the sections of a checkpoint of this cluster version.

    Raises:
        ValueError: A section is malformed or of an unknown kind, or pairs or changes are missing.
        TypeError: A section's content has the wrong type.
        KeyError: A key names a lease that the checkpoint does not have.
    """
    leases = Leases()
    revision, quota_bytes, leases.clock_ms, leases.starts, numbers, jump_term, gaps = next(sections).content
    limits = None
    if version >= LIMITS_SINCE:
        limits = LoggedLimits.parse(numbers)
    pairs, changes = new_map(), new_history(revision)
    changes.gaps = gaps
    keys: list[list[str]] = []
    for kind, content in sections:
        if kind == PAIRS:
            pairs.update(pairs_of(content, version))
            keys.append(content[::2])
        elif kind == LEASES:
            leases.load(content)
        elif kind == CHANGES:
            changes.load(content)
        elif kind != END:
            raise ValueError(f"unknown kind {kind!r}")
        elif not content == sum(map(len, keys)) == len(pairs):
            raise ValueError(f"it should hold {content} pairs")
    if changes.last != revision:
        raise ValueError("its end is missing")
    usage = Quota(total_size(pairs, pairs.values()), quota_bytes)
    return Contents(pairs, revision, keys, leases, changes, usage, limits, jump_term)


def new_map() -> dict[str, bytes]:
    """Return an empty map that is quick to fill.

    CPython stores hashes in a dict only after it has held a key that is not a str. Without them, each collision and
    each resize visits keys all over memory.
    """
    pairs: dict[Any, bytes] = {None: b""}
    del pairs[None]
    return pairs


def pairs_of(chunk: list[Any], version: int) -> Iterator[tuple[str, bytes]]:
    """Return the keys and stored values in one of the lists of `View.pairs`.

    A node may have to read a million pairs before it serves again, so no Python code runs for each pair.

    Raises:
        ValueError: A value or its revision is missing, or a key or value has the wrong type.
    """
    keys, values = chunk[::2], chunk[1::2]
    if len(keys) != len(values):
        raise ValueError("a key without its value")
    if not {str}.issuperset(map(type, keys)) or not {bytes}.issuperset(map(type, values)):
        raise ValueError("a key or value of the wrong type")
    if version < REVISIONS_SINCE:
        values = list(map(bytes(REVISION_BYTES).__add__, values))
    elif min(map(len, values), default=REVISION_BYTES) < REVISION_BYTES:
        raise ValueError("a value without its revision")
    return zip(keys, values, strict=True)
