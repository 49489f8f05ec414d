"""Records in the log how much time has passed, so that the next leader need not start every ttl again. Pure.

The replicated *ttl clock* (`machines.kv.leases`) counts milliseconds of service. A leader continues it from the value
that it inherits, by its own monotonic clock, and writes its reading as OP_TICK. Wall time is never used, and time
without a leader is not counted.

**The ttl clock never runs ahead of real time.** A tick (OP_TICK) carries the clock value that it continues from, and is
ignored if the clock has a different value. So if Paxos chooses a deposed leader's tick late, that tick cannot add to
the time that the successor has counted. A tick assigns deadlines only to the ttls that the leader had applied when it
read its clock, so no deadline is too early either.
"""

from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Index, Nanoseconds
from zcluster.machines.kv.leases import Leases

INTERVAL_MIN: Final[Nanoseconds] = 250 * MS
INTERVAL_MAX: Final[Nanoseconds] = 30_000 * MS
AGE_SHARE: Final = 20
"""The interval between ticks grows to the age of the newest ttl, divided by this number, up to INTERVAL_MAX.

The age is counted from the start of the leadership if that is later. So an idle cluster writes rarely, and a crash
still loses only a small part of the time counted for any ttl.
"""


class TtlClock:
    """One leader's continuation of the ttl clock.

    Attributes:
        due: The time at which to write the next tick. It is NEVER while a tick is in flight, or if no ttl needs a tick.
    """

    def __init__(self, clock_ms: int, now: Nanoseconds) -> None:
        self.due: Nanoseconds = NEVER
        self._clock_ms = clock_ms  # the replicated value, as last seen
        self._zero_at = now - clock_ms * MS
        self._ticked_at = self._undated_at = now
        self._proposed_ms: int | None = None
        self._proposed_at: Index = 0

    def follow(self, leases: Leases, applied: Index, now: Nanoseconds) -> bool:
        """Take note of applied ticks and plan the next one.

        Returns:
            Whether another leader's tick moved the clock.
        """
        foreign = leases.clock_ms not in (self._clock_ms, self._proposed_ms)
        self._clock_ms = leases.clock_ms
        if foreign:
            self._zero_at, self._ticked_at = now - leases.clock_ms * MS, now
        if foreign or applied >= self._proposed_at:
            self._proposed_ms = None
        if leases.undated:
            self._undated_at = now
        if self._proposed_ms is not None or not (leases.undated or leases.deadlines):
            self.due = NEVER
        else:
            age = self._ticked_at - self._undated_at
            self.due = self._ticked_at + min(max(INTERVAL_MIN, age // AGE_SHARE), INTERVAL_MAX)
        return foreign

    def tick(self, leases: Leases, now: Nanoseconds) -> list[Any]:
        """Build the OP_TICK operation. Unless `proposed` is called afterwards, another tick is due in INTERVAL_MIN."""
        self._proposed_ms = (now - self._zero_at) // MS
        self._ticked_at, self.due = now, now + INTERVAL_MIN
        return [wire.OP_TICK, self._clock_ms, self._proposed_ms, leases.starts]

    def proposed(self, index: Index) -> None:
        """Record the log index of the tick. No other tick is due until `follow` has seen that index applied."""
        self._proposed_at, self.due = index, NEVER
