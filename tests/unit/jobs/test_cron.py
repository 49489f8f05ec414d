"""Cron lines around the changes of clocks, compared with a model that looks at every minute."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest

from zcluster.base.types import SECOND
from zcluster.errors import InvalidInput
from zcluster.jobs.model.schedule import cron_schedule

CHANGES = [
    ("Europe/Berlin", "2027-03-28"),
    ("Europe/Berlin", "2027-10-31"),
    ("Australia/Lord_Howe", "2027-04-03"),  # by half an hour
    ("Australia/Lord_Howe", "2027-10-02"),
    ("Pacific/Chatham", "2027-04-03"),  # at a quarter to the hour
    ("Pacific/Chatham", "2027-09-25"),
    ("America/Santiago", "2027-04-04"),  # at midnight
    ("America/Santiago", "2027-09-05"),
    ("Antarctica/Troll", "2027-10-31"),  # by two hours
    ("Pacific/Apia", "2011-12-30"),  # by a day
]
MINUTES = {"0": {0}, "15,50": {15, 50}, "*/20": {0, 20, 40}}
HOURS = {"0": {0}, "2": {2}, "3": {3}, "1-3": {1, 2, 3}, "23": {23}, "*": set(range(24)), "*/3": set(range(0, 24, 3))}


def model(walls: dict[int, datetime], minute: str, hour: str) -> list[int]:
    """Return the instants at which a cron daemon that wakes each minute would run the line."""
    instants, latest = [], min(walls.values())
    for instant, wall in walls.items():
        due = [wall]
        if "*" not in minute + hour:
            due = [latest + timedelta(minutes=step + 1) for step in range((wall - latest) // timedelta(minutes=1))]
        latest = max(latest, wall)
        if any(time.minute in MINUTES[minute] and time.hour in HOURS[hour] for time in due):
            instants.append(instant)
    return instants


@pytest.mark.parametrize(("zone", "day"), CHANGES)
@pytest.mark.medium
def test_five_and_six_fields_follow_one_rule_when_the_clocks_change(zone: str, day: str) -> None:
    start = int(datetime.fromisoformat(day).replace(tzinfo=UTC).timestamp()) - 6 * 3600 + 60
    end = start + 36 * 3600
    moments = {instant: datetime.fromtimestamp(instant, ZoneInfo(zone)) for instant in range(start, end, 60)}
    assert len({moment.utcoffset() for moment in moments.values()}) == 2
    walls = {instant: moment.replace(tzinfo=None) for instant, moment in moments.items()}
    for minute in MINUTES:
        for hour in HOURS:
            expected = model(walls, minute, hour)
            for line in (f"{minute} {hour} * * *", f"0 {minute} {hour} * * *"):
                schedule = cron_schedule(line, zone)
                for time in (*expected[:-1], *range(start, max(expected, default=start), 2_917)):
                    later = next(instant for instant in expected if instant > time)
                    assert schedule.next_after(time * SECOND) == later * SECOND, (line, time)


def test_a_line_with_every_second_goes_on_through_a_repeated_hour() -> None:
    change = int(datetime(2027, 10, 31, 1, tzinfo=UTC).timestamp())
    schedule = cron_schedule("* * * * * *", "Europe/Berlin")
    for time in (change - 2, change - 1, change, change + 3599):
        assert schedule.next_after(time * SECOND) == (time + 1) * SECOND


def test_a_line_whose_times_are_all_skipped_is_refused() -> None:
    with pytest.raises(InvalidInput, match="matches no date"):
        cron_schedule("* * 2 * 3 0L", "Europe/Berlin")
