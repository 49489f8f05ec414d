"""The times at which a periodic job is due. Pure.

Cron lines are evaluated by `cronsim`, which follows Debian's cron when the clocks change: a fixed time that is skipped
comes right after the change, and one that is repeated counts once.
"""

from __future__ import annotations

from datetime import UTC, datetime, tzinfo
from typing import Final, NamedTuple

from zcluster.errors import InvalidInput
from zcluster.types import SECOND

NEVER: Final = 2**63 - 1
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
        from cronsim import CronSim

        start = datetime.fromtimestamp(time // SECOND, _zone(self.timezone))
        times = (int(moment.timestamp()) * SECOND for moment in CronSim(_ALIASES.get(self.cron, self.cron), start))
        # During a repeated hour, cronsim may first name a time in the hour's earlier pass.
        return next((later for later in times if later > time), NEVER)


def cron_schedule(line: object, timezone: object) -> Schedule:
    """Check a cron line and a time zone. Raises: InvalidInput."""
    from cronsim import CronSimError

    expected = 'five fields (minute, hour, day, month, weekday), such as "30 2 * * *"'
    if not isinstance(line, str):
        raise InvalidInput(f"cron must be a string of {expected}, not {line!r}")
    if not isinstance(timezone, str):
        timezone = getattr(timezone, "key", "UTC" if timezone is UTC else timezone)
    try:
        _zone(str(timezone))
    except (KeyError, ValueError, OSError):
        raise InvalidInput(f'there is no time zone {timezone!r}; give a name such as "Europe/Berlin"') from None
    schedule = Schedule(" ".join(line.split()), str(timezone))
    try:
        first = schedule.next_after(0)
    except CronSimError as error:
        raise InvalidInput(f"cron={line!r}: {str(error).lower()}; it needs {expected}") from None
    if first == NEVER:
        raise InvalidInput(f"cron={line!r} matches no date; it needs {expected}")
    return schedule


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo

    return UTC if name == "UTC" else ZoneInfo(name)
