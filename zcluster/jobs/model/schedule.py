"""The times at which a periodic job is due. Pure.

`cronsim` finds the wall-clock times that match a cron line. This module turns them into instants, as Debian's cron does
when the clocks change, with or without a field for seconds:

                                        a skipped time           a repeated time
    fixed minute and hour               comes at the change      counts once, in its first pass
    minute or hour begins with a star   is left out              counts in both passes
"""

from bisect import bisect_left
from datetime import UTC, datetime, timedelta, tzinfo
from typing import Final, NamedTuple

from zcluster.base.types import SECOND
from zcluster.errors import InvalidInput

NEVER: Final = 2**63 - 1
CLOCK_TOLERANCE: Final = 2 * SECOND
"""If something was written further in the future than this, the clock has been set back since."""
_YEARS_AHEAD_MAX: Final = 50
_TODAYS_RULES: Final = 1_800_000_000 * SECOND
"""A time in 2027, from which a line is tried out. Zones had other rules in 1970."""
_ALIASES: Final = {
    "@hourly": "0 * * * *",
    "@daily": "0 0 * * *",
    "@weekly": "0 0 * * 0",
    "@monthly": "0 0 1 * *",
    "@yearly": "0 0 1 1 *",
}


class Schedule(NamedTuple):
    """Either a cron line with its time zone, or the multiples of `every` nanoseconds since the epoch."""

    cron: str = ""
    timezone: str = "UTC"
    every: int = 0

    @property
    def text(self) -> str:
        return self.cron or f"every {self.every / SECOND:.12g} s"

    def next_after(self, time: int) -> int:
        """Return the first time of the schedule after `time`, in nanoseconds since the epoch; NEVER if it has none."""
        if self.every:
            return (time // self.every + 1) * self.every
        line, zone, after = _ALIASES.get(self.cron, self.cron), _zone(self.timezone), time // SECOND
        now = datetime.fromtimestamp(after, zone)
        wall = now.replace(tzinfo=None, fold=0)
        # In the first pass of a repeated hour, the wall-clock times just behind us will come again.
        repeated = timedelta(seconds=now.replace(fold=1).timestamp() - after)
        found = [_first_instant(line, zone, start, after) for start in {wall, wall - repeated}]
        return min((instant * SECOND for instant in found if instant is not None), default=NEVER)


def _first_instant(line: str, zone: tzinfo, wall: datetime, after: int) -> int | None:
    """Go through the matching wall-clock times after `wall`, and return their first instant after `after`."""
    from cronsim import CronSim

    is_fixed = not any(field.startswith("*") for field in line.split()[-5:-3])
    last_year, matches = wall.year + _YEARS_AHEAD_MAX, CronSim(line, wall)
    while (match := next(matches, None)) is not None and match.year <= last_year:
        first, second = (int(match.replace(tzinfo=zone, fold=fold).timestamp()) for fold in (0, 1))
        if first > second:  # the clocks skip this time; see PEP 495
            change = _clock_change(zone, second, first)
            if is_fixed and change > after:
                return change
            matches = CronSim(line, datetime.fromtimestamp(change, zone).replace(tzinfo=None) - timedelta(seconds=1))
        elif first > after:
            return first
        elif second > after and not is_fixed:
            return second
    return None


def _clock_change(zone: tzinfo, before: int, after: int) -> int:
    """Return the instant between two others at which the zone's offset changes."""
    offset = datetime.fromtimestamp(after, zone).utcoffset()
    instants = range(before, after + 1)
    return instants[bisect_left(instants, True, key=lambda at: datetime.fromtimestamp(at, zone).utcoffset() == offset)]


def cron_schedule(line: object, timezone: object) -> Schedule:
    """Check a cron line and a time zone.

    Raises:
        InvalidInput: The line is malformed or matches no date, or the time zone is unknown.
    """
    from cronsim import CronSimError

    expected = 'five fields (minute, hour, day, month, weekday), such as "30 2 * * *"'
    if not isinstance(line, str):
        raise InvalidInput(f"cron must be a string of {expected}, not {line!r}")
    if not isinstance(timezone, str):
        timezone = getattr(timezone, "key", "UTC" if timezone is UTC else timezone)
    try:
        _zone(str(timezone))
    except KeyError, ValueError, OSError:
        raise InvalidInput(f'there is no time zone {timezone!r}; give a name such as "Europe/Berlin"') from None
    schedule = Schedule(" ".join(line.split()), str(timezone))
    try:
        first = schedule.next_after(_TODAYS_RULES)
    except CronSimError as error:
        raise InvalidInput(f"cron={line!r}: {str(error).lower()}; it needs {expected}") from None
    if first == NEVER:
        raise InvalidInput(f"cron={line!r} matches no date; it needs {expected}")
    return schedule


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    return UTC if name == "UTC" else ZoneInfo(name)
