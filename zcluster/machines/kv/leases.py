"""The replicated records of expiry: leases with their keys, and keys that have a ttl of their own.

    ttls        lease id, or such a key -> (ttl in ms, serial; 0 for leases)
    owner       key -> its lease, or OWN
    deadlines   such a key, or an idle lease -> the value of the ttl clock at which it is over
    undated     such keys and idle leases that get their deadline from the next tick

No time is measured here. A lease ends through a log entry (`wire.OP_EXPIRE`) that the leader writes once it has counted
the ttl (`node.kv.leases`). The serial distinguishes one start of a key's ttl from the next, so a late expiry cannot
delete a key that was put again or renewed. Before cluster version 4 the serial is the revision of the put. Deadlines
tell the next leader how much of each ttl is left (`node.kv.ttl_clock`). All records are kept in log order, so they are
the same on all replicas.
"""

from collections.abc import Callable, Iterable, Iterator
from itertools import chain, islice
from typing import Any, Final

LEASES_MAX: Final = 100_000
LEASE_KEYS_MAX: Final = 10_000
OWN: Final = 0
"""The owner of a key that has a ttl of its own."""
HELD: Final = -1
"""The deadline of a checkpoint row that has none."""
ROWS: Final = 1_000
"""Entries in one list of a checkpoint."""

LeaseId = int | str
Tie = tuple[int, tuple[int, int] | None, int | None] | None
"""How a key expires: (its lease or OWN, its own entry in `ttls`, its deadline)."""


class Leases:
    """The tables that the module's docstring describes.

    Attributes:
        grants: The number of ttls that log entries have started since this object was created.
        has_clock: Whether the cluster version in force has the ttl clock.
        clock_ms: The ttl clock: the time in service that leaders have recorded.
        starts: The last serial that was assigned.
        counted_ms: Set by a leader. Returns the time left for a lease or key, or None if it is not counted yet.
    """

    __slots__ = (
        "_keys",
        "clock_ms",
        "counted_ms",
        "deadlines",
        "grants",
        "has_clock",
        "owner",
        "starts",
        "ttls",
        "undated",
    )

    def __init__(self) -> None:
        self.ttls: dict[LeaseId, tuple[int, int]] = {}
        self.owner: dict[str, int] = {}
        self.grants = 0
        self._keys: dict[int, dict[str, None]] = {}
        self.has_clock = False
        self.clock_ms = self.starts = 0
        self.deadlines: dict[LeaseId, int] = {}
        self.undated: dict[LeaseId, None] = {}
        self.counted_ms: Callable[[LeaseId], int | None] | None = None

    @property
    def lease_count(self) -> int:
        return len(self._keys)

    @property
    def ttl_key_count(self) -> int:
        return len(self.ttls) - len(self._keys)

    def lease_ids(self) -> Iterable[int]:
        """Return the leases, without the keys that have a ttl."""
        return self._keys.keys()

    def largest_key_count(self) -> int:
        """Return the number of keys of the lease that has most."""
        return max(map(len, self._keys.values()), default=0)

    def since(self, grants: int) -> list[tuple[LeaseId, int, int]]:
        """Return (id, ttl in ms, serial) of each grant after the first `grants`.

        If some of them have ended since, a few older ones are included.
        """
        newest = islice(reversed(self.ttls.items()), self.grants - grants)
        return [(lease, ttl_ms, serial) for lease, (ttl_ms, serial) in newest]

    def grant(self, lease: int, ttl_ms: int) -> int:
        """Create a lease unless it exists, and return its ttl."""
        if lease not in self.ttls:
            self.ttls[lease] = ttl_ms, 0
            self._keys[lease] = {}
            self.grants += 1
        return self.ttls[lease][0]

    def end(self, lease: int) -> list[str]:
        """Remove a lease, and return its keys, which have no owner afterwards."""
        del self.ttls[lease]
        self._undate(lease)
        keys = list(self._keys.pop(lease))
        for key in keys:
            del self.owner[key]
        return keys

    def keys_of(self, lease: int) -> dict[str, None]:
        return self._keys[lease]

    def bind(self, key: str, lease: int) -> None:
        """Attach a key that has no owner to a lease."""
        self.owner[key] = lease
        self._keys[lease][key] = None

    def limit(self, key: str, ttl_ms: int, serial: int) -> None:
        """Give a key that has no owner a ttl of its own."""
        self.owner[key] = OWN
        self.ttls[key] = ttl_ms, serial
        self.undated[key] = None
        self.grants += 1

    def release(self, key: str) -> None:
        """Detach a key from its lease or ttl."""
        lease = self.owner.pop(key, None)
        if lease == OWN:
            del self.ttls[key]
            self._undate(key)
        elif lease is not None:
            del self._keys[lease][key]

    # -- the ttl clock ------------------------------------------------------------------------------------------------
    def tick(self, from_ms: int, to_ms: int, serial: int) -> None:
        """Advance the clock, unless it has moved since the leader read it, and date the ttls up to that serial."""
        if self.clock_ms != from_ms:
            return
        self.clock_ms = to_ms
        undated, self.undated = self.undated, {}
        for lease in undated:
            ttl_ms, started = self.ttls[lease]
            if started <= serial:
                self.deadlines[lease] = to_ms + ttl_ms
            else:
                self.undated[lease] = None

    def is_idle(self, lease: int) -> bool:
        """Whether the lease must be resumed through the log before it can be kept alive."""
        return lease in self.deadlines or lease in self.undated

    def mark_idle(self, lease: int) -> None:
        if lease in self.ttls and not self.is_idle(lease):
            self.undated[lease] = None

    def resume(self, lease: int) -> None:
        """Give an idle lease its whole ttl again, as a new grant."""
        if self.is_idle(lease):
            self._undate(lease)
            self.ttls[lease] = self.ttls.pop(lease)[0], 0
            self.grants += 1

    def recorded_ms(self, lease: LeaseId) -> int:
        """Return an upper bound on the time left, according to the log."""
        deadline = self.deadlines.get(lease)
        return self.ttls[lease][0] if deadline is None else max(0, deadline - self.clock_ms)

    def left_ms(self, key: str) -> int | None:
        """Return the time until a key expires, by its ttl or its lease, or None if it does not expire."""
        owner = self.owner.get(key)
        if owner is None:
            return None
        lease = key if owner == OWN else owner
        counted_ms = self.counted_ms(lease) if self.counted_ms is not None else None
        return self.recorded_ms(lease) if counted_ms is None else counted_ms

    def _undate(self, lease: LeaseId) -> None:
        self.deadlines.pop(lease, None)
        self.undated.pop(lease, None)

    # -- for transactions that fail -----------------------------------------------------------------------------------
    def tie_of(self, key: str) -> Tie:
        """Return how a key expires, in the form that `tie_again` restores, or None if it does not expire."""
        lease = self.owner.get(key)
        return None if lease is None else (lease, self.ttls.get(key), self.deadlines.get(key))

    def tie_again(self, key: str, tie: Tie) -> None:
        """Give a key back the lease or ttl that `tie_of` reported, or none, when a transaction is rolled back."""
        self.release(key)
        if tie is None:
            return
        lease, own, deadline = tie
        if own is not None:
            self.limit(key, *own)
        else:
            self.bind(key, lease)
        if deadline is not None:
            del self.undated[key]
            self.deadlines[key] = deadline

    # -- checkpoints --------------------------------------------------------------------------------------------------
    def capture(self) -> Iterator[list[Any]]:
        """Freeze the records, and yield them in lists for `load`."""
        return _rows(self.ttls.copy(), self.owner.copy(), self.deadlines.copy(), self.undated.copy())

    def load(self, rows: list[Any]) -> None:
        """Load one of `capture`'s lists.

        Raises:
            ValueError: A row's ttl, serial or deadline is not a number.
            TypeError: A row has the wrong length or types.
            KeyError: A key names a lease that has not been loaded.
        """
        for row in rows:
            if len(row) != 2:
                self._load_ttl(*row)
                continue
            key, lease = row
            self.owner[key] = lease
            if lease != OWN:
                self._keys[lease][key] = None

    def _load_ttl(self, lease: LeaseId, ttl_ms: int, serial: int, deadline: int | None = HELD) -> None:
        self.ttls[lease] = int(ttl_ms), int(serial)
        if type(lease) is int:
            self._keys[lease] = {}
        if deadline is not None and deadline != HELD:
            self.deadlines[lease] = int(deadline)
        elif deadline is None or type(lease) is not int:
            self.undated[lease] = None


def _rows(
    ttls: dict[LeaseId, tuple[int, int]],
    owner: dict[str, int],
    deadlines: dict[LeaseId, int],
    undated: dict[LeaseId, None],
) -> Iterator[list[Any]]:
    """Rows [id, ttl, serial], with the deadline if there is one (nil for an idle lease without), then [key, lease]."""

    def row(lease: LeaseId) -> tuple[Any, ...]:
        if lease in deadlines or (type(lease) is int and lease in undated):
            return lease, *ttls[lease], deadlines.get(lease)
        return lease, *ttls[lease]

    rows = chain(map(row, ttls), owner.items())
    while part := list(islice(rows, ROWS)):
        yield part
