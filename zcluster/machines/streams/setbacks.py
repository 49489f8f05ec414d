"""The times at which the clock was set back, and what they mean for the age of records. Pure.

A record keeps the time that it was given. At a setback, it is unknown which of the two times is wrong:

    the clock was ahead     Records now lie in the future. They count as appended at the setback, which came after them.
                            Otherwise they would never age, and would hold back the removal of all later records.
    the clock is behind     It will jump forward again. The records of the meantime then count as later by that jump.
                            Otherwise they would seem old, and be removed at once.

Both rules make a record younger than it is, if anything.

A restore adds a *pause*, so that the time since the backup does not count for `max_age`. It has the form of a setback
from 0 to 0 that was made up by a jump of that time, so all earlier records count as later by it.
"""

from typing import Final

from msgspec.structs import replace

from zcluster.machines.streams.operations import Fields, Number

SETBACKS_MAX: Final = 32


class Setback(Fields, frozen=True, gc=False):
    """A fall of log time from `from_ms` to `to_ms`.

    Attributes:
        reached_ms: The last log time before it was back at `from_ms`.
        jump_ms: The step with which it came back; 0 while it has not.
    """

    from_ms: Number
    to_ms: Number
    reached_ms: Number = 0
    jump_ms: Number = 0


Setbacks = tuple[Setback, ...]
"""Oldest first."""


def after_step(setbacks: Setbacks, from_ms: int, to_ms: int) -> Setbacks:
    """Return the setbacks after log time has gone from one value to the next."""
    if to_ms < from_ms:
        kept = list(setbacks)
        if len(kept) >= SETBACKS_MAX:  # the smallest matters least
            kept.remove(min(kept, key=lambda setback: setback.from_ms - setback.to_ms or setback.jump_ms))
        return (*kept, Setback(from_ms, to_ms))
    updated = []
    for setback in setbacks:
        if not setback.jump_ms and to_ms >= setback.from_ms:
            updated.append(replace(setback, reached_ms=from_ms, jump_ms=to_ms - from_ms))
        else:
            updated.append(setback)
    return tuple(updated)


def with_pause(setbacks: Setbacks, from_ms: int, to_ms: int) -> Setbacks:
    """Return the setbacks of a state from `from_ms` that is restored at `to_ms`. Earlier jumps grow by the pause."""
    pause_ms = to_ms - from_ms
    earlier = (replace(one, jump_ms=one.jump_ms + pause_ms) if one.jump_ms else one for one in setbacks)
    return (*earlier, Setback(0, 0, from_ms, pause_ms))


def without_pauses(setbacks: Setbacks) -> Setbacks:
    """Return the setbacks that tell when a record was appended. A pause only delays its removal."""
    return tuple(setback for setback in setbacks if setback.from_ms)


def corrected(setbacks: Setbacks, time_ms: int, now_ms: int) -> int:
    """Return the time from which the age of a record with `time_ms` counts, when the clock shows `now_ms`."""
    if time_ms > now_ms:
        for setback in reversed(setbacks):
            if not setback.jump_ms and setback.to_ms < time_ms <= setback.from_ms:
                return setback.to_ms
        return time_ms
    latest_ms = time_ms
    for setback in setbacks:
        is_made_up = not setback.from_ms or (setback.jump_ms and setback.reached_ms + setback.jump_ms <= now_ms)
        if is_made_up and setback.to_ms <= time_ms <= setback.reached_ms:
            latest_ms = max(latest_ms, time_ms + setback.jump_ms)
    return latest_ms
