"""Whether a backlog shrinks or grows, from two readings. Job queues and consumer groups share this."""

from collections.abc import Callable
from typing import Final, Literal, NamedTuple

import msgspec

from zcluster.client.steps import Sleep, Steps
from zcluster.errors import InvalidInput

Direction = Literal["caught up", "catching up", "steady", "falling behind", "no progress"]

DEFAULT_S: Final = 5.0
SECONDS_MAX: Final = 86_400
STEADY_SHARE: Final = 0.05
"""A backlog is steady if it has changed by no more than this share of the work that was finished meanwhile."""


class Reading(NamedTuple):
    """A backlog at the monotonic time `at`. `finished` counts the work that has left it, from any start."""

    at: float
    backlog: int
    finished: int
    reason: str = ""


class Trend(msgspec.Struct, frozen=True, kw_only=True):
    """The change of a queue's or a consumer group's backlog.

    Attributes:
        backlog: the jobs that are due and wait, or the records that the group has not committed.
        seconds: the length of the measurement.
        change_per_s: the growth of the backlog; negative if it shrinks.
        finished_per_s: the jobs that have ended, or the records that were committed.
        seconds_left: the time until the backlog is gone at this rate; None unless it is catching up.
        reason: what is known about the cause of the backlog; empty without a backlog.
    """

    direction: Direction
    backlog: int
    seconds: float
    change_per_s: float
    finished_per_s: float
    seconds_left: float | None
    reason: str


def between(first: Reading, last: Reading) -> Trend:
    """Return the trend from one reading to a later one."""
    seconds = last.at - first.at
    change = last.backlog - first.backlog
    finished = max(0, last.finished - first.finished)  # a seek sets the count back
    direction = _direction(last.backlog, change, finished)
    return Trend(
        direction=direction,
        backlog=last.backlog,
        seconds=round(seconds, 3),
        change_per_s=round(change / seconds, 3),
        finished_per_s=round(finished / seconds, 3),
        seconds_left=round(last.backlog * seconds / -change, 1) if direction == "catching up" else None,
        reason=last.reason if last.backlog else "",
    )


def _direction(backlog: int, change: int, finished: int) -> Direction:
    if not backlog:
        return "caught up"
    if abs(change) > STEADY_SHARE * finished:
        return "falling behind" if change > 0 else "catching up"
    return "steady" if finished else "no progress"


def check_seconds(seconds: object) -> None:
    """Raise InvalidInput unless this is a valid length of a measurement."""
    if not isinstance(seconds, int | float) or not 0 < seconds <= SECONDS_MAX:
        raise InvalidInput(f"a trend is measured for more than 0 and at most {SECONDS_MAX:,} seconds, not {seconds!r}")


def measure(read: Callable[[], Steps[Reading]], seconds: float) -> Steps[Trend]:
    """Take two readings, `seconds` apart."""
    check_seconds(seconds)
    first = yield from read()
    yield Sleep(seconds)
    return between(first, (yield from read()))
