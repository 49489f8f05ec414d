"""Checks of the names, numbers and times that users pass to jobs. Each raises InvalidInput or WrongType."""

import re
from datetime import datetime, timedelta
from typing import Final

from zcluster.base.types import SECOND
from zcluster.errors import InvalidInput, WrongType

NAME_LENGTH_MAX: Final = 200
SECONDS_MAX: Final = 1e9
_QUEUE: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.:-]{0,63}\Z")
_RATE: Final = re.compile(r"\s*(\d{1,9})\s*/\s*(\d{1,6}(?:\.\d+)?)?\s*(s|sec|second|m|min|minute|h|hour|d|day)s?\s*\Z")
_UNIT_SECONDS: Final = {"s": 1, "m": 60, "h": 3600, "d": 86_400}

Duration = float | timedelta


def checked_name(what: str, value: object) -> str:
    """Check an id, a key, or the name of a function, a step or a signal."""
    if not isinstance(value, str):
        raise WrongType(f"{what} must be a string, not {type(value).__name__}")
    if not 0 < len(value) <= NAME_LENGTH_MAX:
        raise InvalidInput(f"{what} must have 1 to {NAME_LENGTH_MAX} characters, not {len(value)}")
    if not value.isprintable():
        raise InvalidInput(f"{what} must have only printable characters, unlike {value!r}")
    return str.__str__(value)


def checked_queue(value: object) -> str:
    if not isinstance(value, str) or not _QUEUE.match(value):
        raise InvalidInput(
            f"the name of a queue has 1 to 64 letters, digits and characters of '_.:-', unlike {value!r}"
        )
    return str.__str__(value)


def checked_flag(what: str, value: object) -> bool:
    if not isinstance(value, bool):
        raise WrongType(f"{what} must be True or False, not {value!r}")
    return value


def checked_integer(what: str, value: object, lowest: int = -(2**31)) -> int:
    if isinstance(value, bool) or not isinstance(value, int) or not lowest <= value < 2**31:
        raise InvalidInput(f"{what} must be a whole number from {lowest} to {2**31 - 1}, not {value!r}")
    return int(value)


def checked_duration(what: str, value: object) -> int:
    """Convert seconds or a timedelta to nanoseconds."""
    seconds = value.total_seconds() if isinstance(value, timedelta) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 <= seconds <= SECONDS_MAX:
        raise InvalidInput(f"{what} must be a timedelta or seconds, from 0 to {SECONDS_MAX:.0f}, not {value!r}")
    return round(seconds * SECOND)


def checked_fraction(what: str, value: object) -> float:
    if not isinstance(value, int | float) or not 0 <= value <= 1:
        raise InvalidInput(f"{what} must be a number from 0 to 1, not {value!r}")
    return float(value)


def checked_exceptions(what: str, value: object) -> tuple[type[BaseException], ...]:
    """Convert an exception class, or a collection of them, to a tuple."""
    kinds = tuple(value) if isinstance(value, tuple | list | set | frozenset) else (value,)
    if not all(isinstance(kind, type) and issubclass(kind, BaseException) for kind in kinds):
        raise WrongType(f"{what} must be exception classes, such as (OSError,), not {value!r}")
    return kinds


def checked_limit(what: str, value: object) -> int:
    """Convert a duration above 0 to nanoseconds, and None to 0."""
    limit = 0 if value is None else checked_duration(what, value)
    if value is not None and not limit:
        raise InvalidInput(f"{what} must be more than 0 seconds; leave it out for no limit")
    return limit


def checked_time(what: str, value: object) -> int:
    """Convert a datetime with a time zone, or seconds since the epoch, to nanoseconds since the epoch."""
    if isinstance(value, datetime) and value.utcoffset() is None:
        raise InvalidInput(f"{what} needs a time zone; for local time, pass {what}=your_datetime.astimezone()")
    seconds = value.timestamp() if isinstance(value, datetime) else value
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not abs(seconds) < 9e9:
        raise InvalidInput(f"{what} must be a datetime or seconds since 1970, before the year 2255, not {value!r}")
    return max(0, round(seconds * SECOND))


def checked_rate(value: object) -> tuple[int, int]:
    """Convert a rate such as "10/s" or "3/5m" to a number of starts and a period in nanoseconds."""
    match = _RATE.match(value) if isinstance(value, str) and not value.strip().endswith("ms") else None
    if match is not None:
        starts, period = int(match[1]), round(float(match[2] or 1) * _UNIT_SECONDS[match[3][0]] * SECOND)
        if starts and 0 < period <= SECONDS_MAX * SECOND:
            return starts, period
    raise InvalidInput(f'rate must be starts per s, m, h or d, such as "10/s" or "3/5m", not {value!r}')
