"""Counts down the time of leases. Only the leader does this, in its own memory. Pure.

    new leader   every lease gets a fresh ttl; keys and idle leases get the time that the log says is left
    granted      the ttl is counted from the loop iteration that applied the grant
    KEEP_ALIVE   --read barrier--> RESULT [true]: a fresh ttl from this answer on; [false]: the lease has ended
    expired      --OP_EXPIRE in a log entry--> applied: the lease and its keys are deleted

A keep-alive costs no write, unless its lease is idle (see below). Changes of leader can make a lease last longer, never
shorter.

**No lease ends before its client expects it.** The client counts the ttl from its request, and the leader counts it
from its answer. The read barrier shows that no other leader had been elected when the request arrived, and a later
leader starts with a fresh ttl. A leader that was suspended for a second may have missed keep-alives, so it gives all
leases a fresh ttl. A lease whose expiry is in flight cannot be kept alive: its client gets BUSY, retries, and learns
the outcome.

**An expiry is proposed only once the whole log before it is committed**, and client writes wait until then. Otherwise
Paxos could choose a stale expiry. Suppose that only leader A has accepted its own expiry, and that its successor B then
renews the lease. A later leader can still find the expiry and have it chosen, unless B has decided that slot. Before B
answers a keep-alive, it has decided the first slot after A's committed log, but possibly no later slot. So the expiry
must be in that first slot.

**Time that one leader has counted carries over to the next** (from cluster version 4). Keys with a ttl get a deadline
on the replicated ttl clock (`node.kv.ttl_clock`). An active lease cannot have such a deadline, since keep-alives are
not in the log. So a new leader marks each inherited lease as *idle* unless a keep-alive for it arrives promptly. This
marking is proposed under the same rules as an expiry. An idle lease gets a deadline, and its keep-alives get BUSY until
OP_RESUME has made it active again.

Leases that end within the same tenth of a second (a *tick*) share one list, as in a timer wheel. A lease that is kept
alive stays in its list and is moved only when that list is due, so a keep-alive costs only two look-ups.

The replicated side of leases is in `machines.kv.leases`.
"""

from collections.abc import Sequence
from heapq import heapify, heappop, heappush
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Index, Nanoseconds, Term
from zcluster.machines.kv.leases import LeaseId, Leases
from zcluster.node.kv.ttl_clock import TtlClock

TICK: Final[Nanoseconds] = 100 * MS
PAUSE: Final[Nanoseconds] = 1_000 * MS
"""If a loop iteration runs this much later than planned, the leader assumes that it was suspended."""
ENDED_MAX: Final = 500
"""The maximum number of leases that one entry ends."""
KEYS_MAX: Final = 10_000
"""No further leases are added to an expiry entry once it deletes this many keys."""
LOOKED_AT_MAX: Final = 10_000
"""The maximum number of items that one iteration takes from the due lists, and likewise from the uncounted keys."""
IDLE_AFTER: Final[Nanoseconds] = 1_000 * MS
IDLE_MAX: Final = 5_000
"""The maximum number of leases that one entry marks as idle."""
SPARE: Final = 1_000


class LeaseClock:
    """Counts down the leases and the keys' ttls during one term of leadership.

    Attributes:
        counting: Whether there is anything to count.
        due: The time of the next check for expired leases, or NEVER while an entry that ends leases is in flight.
        over: The expired leases, which will be ended unless they are kept alive meanwhile.
        ttl_clock: The replicated ttl clock as this leader continues it. It is None while there is nothing to count, or
            if the cluster version has no ttl clock.
    """

    def __init__(self) -> None:
        self._reset()

    def _reset(self) -> None:
        self.counting = False
        self.due: Nanoseconds = NEVER
        self.over: list[LeaseId] = []
        self._term: Term = 0
        self._grants = 0
        self._expected_at: Nanoseconds = NEVER  # the latest time at which the next iteration is due
        # Each lease's last seen value in `Leases.ttls`; every grant creates a new tuple.
        self._known: dict[LeaseId, tuple[int, int]] = {}
        # When each lease expires; the lease is in the list of that tick or of an earlier tick.
        self._ends: dict[LeaseId, Nanoseconds] = {}
        self._uncounted: list[LeaseId] = []  # the keys that `_count_keys` still has to process
        self._counted_at: Nanoseconds = 0
        self._lists: dict[int, list[LeaseId]] = {}
        self._ticks: list[int] = []  # the keys of `_lists`, as a heap
        self._standing = 0  # the number of items in the lists, including those of leases that have ended
        # The leases in the entry in flight, each with its serial, or with None if it is being marked as idle.
        self._ending: dict[LeaseId, int | None] = {}
        self._ending_at: Index = 0
        self.ttl_clock: TtlClock | None = None
        self._replaying = False  # whether the last iteration applied ticks of earlier leaders
        self._unheard: dict[int, None] = {}  # inherited leases that were not kept alive yet
        self._idle_at: Nanoseconds = NEVER  # when the leases in `_unheard` are marked as idle
        self._resumed: dict[int, None] = {}  # idle leases whose holders have sent a keep-alive

    def stop(self) -> None:
        """Forget everything, because this replica does not lead or has nothing to count."""
        if self.counting:
            self._reset()

    def expect(self, next_turn: Nanoseconds) -> None:
        """Record the time at which the loop plans its next iteration."""
        self._expected_at = next_turn

    def update(self, leases: Leases, term: Term, applied: Index, now: Nanoseconds) -> None:
        """Start counting the grants since the last iteration, or all leases after a takeover or a suspension."""
        if not leases.ttls:
            self.stop()
            return
        if term != self._term:
            self._reset()
            self.counting = True
            self._term = term
            self._grants = leases.grants
            self._renew(leases, now)
        elif now - self._expected_at >= PAUSE:
            self._renew(leases, now)
        elif leases.grants != self._grants:
            self._take_granted(leases, now)
        if leases.has_clock:
            self.ttl_clock = self.ttl_clock or TtlClock(leases.clock_ms, now)
            was_replaying = self._replaying
            self._replaying = self.ttl_clock.follow(leases, applied, now)
            if was_replaying and not self._replaying:  # renew once, and not in each iteration of a long replay
                self._renew(leases, now)
        if self._uncounted:
            self._count_keys(leases, now)
        if self._ending and applied >= self._ending_at:
            self._settle(leases)
        if not self._ending and not self.over:
            self._find_over(leases, now)
        self._set_due()

    def inherit(self, leases: Leases, now: Nanoseconds) -> None:
        """Plan to mark the inherited leases as idle, unless they are kept alive within IDLE_AFTER.

        Call this once the entries of earlier leaders are applied.
        """
        self._unheard = dict.fromkeys(leases.lease_ids())
        self._idle_at = now + IDLE_AFTER
        self._set_due()

    def wants_entry(self, now: Nanoseconds) -> bool:
        """Whether `end` has something to propose."""
        return bool(self.over) or (not self._ending and now >= self._mark_at())

    def _mark_at(self) -> Nanoseconds:
        """Return the time at which the leases without a keep-alive are marked as idle."""
        if not self._unheard or self.ttl_clock is None:
            return NEVER
        return self._idle_at

    def left_ms(self, leases: Leases, lease: LeaseId, now: Nanoseconds) -> int | None:
        """Return the time that a lease or key has left, or None if it is not counted yet."""
        if self._known.get(lease) != leases.ttls[lease]:
            return None
        return min(max(0, self._ends[lease] - now) // MS, leases.recorded_ms(lease))

    def take_resumed(self) -> list[list[Any]]:
        """Take the operations that resume the idle leases whose holders have sent a keep-alive."""
        resumed = self._resumed
        self._resumed = {}
        return [[wire.OP_RESUME, lease] for lease in resumed]

    def keep(self, leases: Leases, asked: Sequence[int], now: Nanoseconds) -> list[bool] | None:
        """Give leases a fresh ttl.

        Returns:
            Whether each lease is alive, or None if any of them is being ended or is idle.
        """
        if self._ending and not self._ending.keys().isdisjoint(asked):
            return None
        ttls = leases.ttls
        known = self._known
        for lease in asked:
            granted = ttls.get(lease)
            if granted is not None and known.get(lease) is granted:  # otherwise its countdown has not begun yet
                self._ends[lease] = now + granted[0] * MS
            self._unheard.pop(lease, None)
        idle = dict.fromkeys(filter(leases.is_idle, asked))
        if idle:
            self._resumed |= idle
            return None
        return [lease in ttls for lease in asked]

    def end(self, leases: Leases, now: Nanoseconds) -> bytes | None:
        """Return the frame that ends the leases in `over` and marks idle leases, or None if there is nothing to do.

        Call `proposed` or `refused` afterwards.
        """
        over = self.over
        self.over = []
        for lease in over:
            if lease not in leases.ttls:
                self._forget(lease)
            elif self._ends[lease] > now:
                self._stand(lease, self._ends[lease])
            else:
                self._ending[lease] = leases.ttls[lease][1]
        idle_count = 0
        if now >= self._mark_at():
            idle_count = min(len(self._unheard), IDLE_MAX)
        for _ in range(idle_count):
            lease, _ = self._unheard.popitem()
            if lease in leases.ttls and not leases.is_idle(lease):
                self._ending.setdefault(lease, None)
        self._set_due()
        ops = [
            [wire.OP_IDLE, lease] if serial is None else [wire.OP_EXPIRE, lease, serial]
            for lease, serial in self._ending.items()
        ]
        if not ops:
            return None
        return wire.leader_frame(ops)

    def proposed(self, index: Index) -> None:
        """Record the index at which the frame of `end` was proposed."""
        self._ending_at = index

    def refused(self, now: Nanoseconds) -> None:
        """Record that the frame of `end` was refused, and try again a tick later."""
        for lease in self._ending:
            self._stand(lease, now + TICK)
        self._ending = {}
        self._set_due()

    def _find_over(self, leases: Leases, now: Nanoseconds) -> None:
        """Scan the due lists: collect expired leases for one entry, and move renewed leases to later lists."""
        keys = looked_at = 0
        while self._ticks and self._ticks[0] * TICK <= now:
            standing = self._lists[self._ticks[0]]
            while standing and len(self.over) < ENDED_MAX and keys < KEYS_MAX and looked_at < LOOKED_AT_MAX:
                looked_at += 1
                self._standing -= 1
                lease = standing.pop()
                if lease not in leases.ttls:
                    self._forget(lease)
                elif self._ends[lease] > now:
                    self._stand(lease, self._ends[lease])
                else:
                    self.over.append(lease)
                    keys += len(leases.keys_of(lease)) if isinstance(lease, int) else 1
            if standing:
                return
            del self._lists[heappop(self._ticks)]

    def _settle(self, leases: Leases) -> None:
        """Update the lists after the entry that ends leases is applied. A key that was put again meanwhile survives."""
        for lease in self._ending:
            if lease in leases.ttls:
                self._stand(lease, self._ends[lease])
            else:
                self._forget(lease)
        self._ending = {}

    def _set_due(self) -> None:
        if self._ending:
            self.due = NEVER
        elif self._uncounted:
            self.due = self._counted_at
        elif self._ticks:
            self.due = min(self._ticks[0] * TICK, self._mark_at())
        else:
            self.due = self._mark_at()

    def _renew(self, leases: Leases, now: Nanoseconds) -> None:
        """Restart all countdowns from now, with a fresh ttl or with the time that the log says is left.

        Keys have no keep-alives that could have been missed. So if there is a ttl clock, the time that was already
        counted for a key still applies. There may be millions of keys, so they are processed in slices over the
        following iterations (`_count_keys`).
        """
        if leases.grants != self._grants:
            self._take_granted(leases, now)  # a key that was put again must not end by its earlier ttl meanwhile
        counted_now = leases.lease_ids() if leases.has_clock else leases.ttls
        for lease in counted_now:
            self._count(leases, lease, now + leases.recorded_ms(lease) * MS)
        self._uncounted = list(leases.ttls) if leases.has_clock else []

    def _count_keys(self, leases: Leases, now: Nanoseconds) -> None:
        """Start counting the next slice of `_uncounted`. The ttl clock is never ahead, so no key ends early."""
        keys = self._uncounted[-LOOKED_AT_MAX:]
        del self._uncounted[-LOOKED_AT_MAX:]
        self._counted_at = now
        for key in keys:
            granted = leases.ttls.get(key)
            if granted is None or type(key) is int:
                continue
            end = now + leases.recorded_ms(key) * MS
            if self._known.get(key) == granted:
                end = min(end, self._ends[key])
            self._count(leases, key, end)

    def _count(self, leases: Leases, lease: LeaseId, end: Nanoseconds) -> None:
        """Set the time at which a lease or key ends. If the end has moved earlier, add it to that tick's list."""
        if end < self._ends.get(lease, NEVER):
            self._stand(lease, end)
        self._known[lease] = leases.ttls[lease]
        self._ends[lease] = end

    def _take_granted(self, leases: Leases, now: Nanoseconds) -> None:
        """Start counting the ttls granted since the last call, and rebuild the lists if most items are obsolete."""
        known = self._known
        ends = self._ends
        for lease, ttl_ms, serial in leases.since(self._grants):
            before = known.get(lease)
            granted = leases.ttls[lease]
            if before is granted or (serial and before == granted):
                continue  # `since` may also return older grants, which are already counted
            known[lease] = granted
            end = now + ttl_ms * MS
            stands_at = ends.get(lease, NEVER)
            ends[lease] = end
            if end < stands_at:
                self._stand(lease, end)
        self._grants = leases.grants
        # Most items in the lists are obsolete.
        if self._standing > 2 * len(leases.ttls) + SPARE and not self._uncounted:
            self._known = dict(leases.ttls)
            self._ends = {lease: ends[lease] for lease in leases.ttls}
            self._place_all()

    def _place_all(self) -> None:
        """Rebuild the lists from `_ends`, with one item for each lease."""
        lists: dict[int, list[LeaseId]] = {}
        for lease, end in self._ends.items():
            tick = _tick(end)
            if tick in lists:
                lists[tick].append(lease)
            else:
                lists[tick] = [lease]
        self._lists = lists
        self._ticks = list(lists)
        heapify(self._ticks)
        self._standing = len(self._ends)

    def _stand(self, lease: LeaseId, end: Nanoseconds) -> None:
        """Add a lease to the list of the first tick at or after `end`, without removing it from any other list."""
        tick = _tick(end)
        self._standing += 1
        if tick in self._lists:
            self._lists[tick].append(lease)
        else:
            self._lists[tick] = [lease]
            heappush(self._ticks, tick)

    def _forget(self, lease: LeaseId) -> None:
        self._ends.pop(lease, None)
        self._known.pop(lease, None)


def _tick(end: Nanoseconds) -> int:
    """Return the first tick at or after `end`."""
    return -(-end // TICK)
