"""The schedules of one queue: those that functions declare, and those that were stored at run time. Pure.

A schedule's record holds its next time. One write moves that time on and stores the job, so each time makes one job at
most. The job runner that runs the function does this, and only once the schedule's previous job has ended.

If the clock is set back past several times of a schedule, the schedule is *rewound*: it goes on by the new clock. It
remembers where it was, so that no job is made only because a clock that was behind jumps forward again.
"""

import heapq
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from typing import NamedTuple

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.backlog import Backlog
from zcluster.jobs.model.records import FORMAT, JobRecord, QueueKeys, ScheduleRecord, StoredSchedule
from zcluster.jobs.model.schedule import CLOCK_TOLERANCE, NEVER, Schedule
from zcluster.jobs.model.transitions import Policy, Write
from zcluster.jobs.values import NO_ARGUMENTS


class Declared(NamedTuple):
    """A function's own schedule, and the priority of its jobs."""

    schedule: Schedule
    priority: int


class Timetable:
    """Turns the schedules that are due into writes.

    Args:
        policies, declared: by function.
        values: the scheduler's copy of the queue's keys.
    """

    def __init__(
        self,
        keys: QueueKeys,
        policies: Mapping[str, Policy],
        declared: Mapping[str, Declared],
        values: Mapping[str, bytes],
        backlog: Backlog,
    ) -> None:
        self._keys = keys
        self._policies = policies
        self._schedules = declared
        self._values = values
        self._backlog = backlog
        self._stored: dict[str, StoredSchedule] = {}
        self._times: list[tuple[int, str]] = []  # a heap; an item is outdated if its schedule has another time
        self._due: dict[str, dict[str, None]] = {}  # function -> the names of stored schedules
        self._unchecked: dict[str, None] = {}  # the stored schedules that may have to be rewound
        self._checked: dict[str, ScheduleRecord] = {}  # function -> a record that need not be

    def check_again(self) -> None:
        """Note that the clock was set back."""
        self._unchecked = dict.fromkeys(self._stored)
        self._checked.clear()

    def set_stored(self, name: str, value: bytes | None) -> None:
        """Record that a stored schedule has changed, or was deleted (None). Ignore a record that cannot be read."""
        old = self._stored.pop(name, None)
        self._unchecked.pop(name, None)
        if old is not None:
            self._due.get(old.function, {}).pop(name, None)
        if value is not None:
            record = records.STORED_SCHEDULE.try_read(value)
            if record is not None:
                self._stored[name] = record
                self._unchecked[name] = None
        if len(self._times) > 2 * len(self._stored) + 64:  # most of the heap is outdated
            self._times = sorted((record.next, name) for name, record in self._stored.items())

    def writes(self, owned: Collection[str], now: int) -> Iterator[Write]:
        """Yield a write for each schedule of these functions that is due, new, changed or no longer declared."""
        yield from self._declared_writes(owned, now)
        while self._unchecked:
            name, _ = self._unchecked.popitem()
            stored = self._stored[name]
            heapq.heappush(self._times, (stored.next, name))
            with suppress(Exception):  # see `_stored_write`
                if _must_rewind(_schedule_of(stored), stored.next, now):
                    self._due.setdefault(stored.function, {})[name] = None
        while self._times and self._times[0][0] <= now:
            time, name = heapq.heappop(self._times)
            record = self._stored.get(name)
            if record is not None and record.next == time:
                self._due.setdefault(record.function, {})[name] = None
        if not self._due:
            return
        for function in owned:
            for name in self._due.get(function, ()):
                write = self._stored_write(name, now)
                if write is not None:
                    yield write

    def next_time(self, owned: Collection[str], now: int) -> int:
        """Return the first time after `now` at which a schedule may be due."""
        times = [stored.next for _, _, stored in self._declared(owned) if stored is not None and stored.next > now]
        if self._times:
            times.append(self._times[0][0])
        else:
            times.append(NEVER)
        return min(times)

    def _declared(self, owned: Collection[str]) -> Iterator[tuple[str, Schedule | None, ScheduleRecord | None]]:
        """Yield each function that declares a schedule or once did, with that schedule and its stored record."""
        for function in owned:
            declared = self._schedules.get(function)
            value = self._values.get(self._keys.schedules + function)
            if declared is None and value is None:
                continue
            schedule = None if declared is None else declared.schedule
            stored = None if value is None else records.SCHEDULE.try_read(value)
            yield function, schedule, stored

    def _declared_writes(self, owned: Collection[str], now: int) -> Iterator[Write]:
        """Yield the writes for declared schedules. A new or changed schedule gets its next time, but no job yet."""
        for function, schedule, stored in self._declared(owned):
            key = self._keys.schedules + function
            line = records.schedule_key(function)  # the `key` option that all jobs of this schedule share
            if schedule is None:
                yield Write(key, self._values[key], None)
                continue
            if stored is None or (stored.text, stored.timezone) != (schedule.text, schedule.timezone):
                job_id = "" if stored is None else stored.job
                first = ScheduleRecord(FORMAT, schedule.text, schedule.timezone, schedule.next_after(now), job_id)
                yield Write(key, self._values.get(key), records.encode(first))
                continue
            if stored.next > now and self._checked.get(function) == stored:
                continue
            following = _following(function, schedule, stored, line in self._backlog.lines, now)
            if following is None:
                self._checked[function] = stored
                continue
            job = transitions.NO_KEYS
            if following.job != stored.job:
                priority = self._schedules[function].priority
                record = JobRecord(FORMAT, function, now, now, NO_ARGUMENTS, 0, priority, line, adoptable=True)
                job = self._job(following.job, record)
            yield Write(key, self._values[key], records.encode(following), others=job)

    def _stored_write(self, name: str, now: int) -> Write | None:
        """Return the write that moves a stored schedule on, with its job. Return None while it must wait."""
        stored = self._stored[name]
        line = records.stored_schedule_key(name)
        try:
            following = _following(f"schedule:{name}", _schedule_of(stored), stored, line in self._backlog.lines, now)
        except Exception:  # such as a time zone that this program lacks; the schedule stays overdue
            return None
        if following is None:
            return None
        job = transitions.NO_KEYS
        if following.job != stored.job:
            record = JobRecord(FORMAT, stored.function, now, now, stored.arguments, 0, stored.priority, line)
            record = replace(record, adoptable=stored.adoptable, lacks_priority=stored.lacks_priority)
            record = replace(record, hidden=stored.hidden, texts=stored.texts, parameters=stored.parameters)
            job = self._job(following.job, record)
        key = self._keys.stored_schedules + name
        return Write(key, self._values[key], records.encode(following), others=job)

    def _job(self, job_id: str, record: JobRecord) -> transitions.Keys:
        """Return the keys and values that store a new job, or none if a job with this id exists."""
        if job_id in self._backlog.jobs:
            return transitions.NO_KEYS
        policy = self._policies[record.function]
        record = replace(record, keep=policy.keep, hidden=record.hidden or policy.hide_arguments)
        return transitions.new_job(self._keys, job_id, record)


def _schedule_of(stored: StoredSchedule) -> Schedule:
    return Schedule(stored.cron, stored.timezone, stored.every)


def _must_rewind(schedule: Schedule, next_time: int, now: int) -> bool:
    """Return whether waiting for `next_time` would leave out several times. A single one has just had its job."""
    first = schedule.next_after(now + CLOCK_TOLERANCE)
    return first < next_time and schedule.next_after(first) < next_time


def _following[Progress: (ScheduleRecord, StoredSchedule)](
    name: str, schedule: Schedule, stored: Progress, is_held: bool, now: int
) -> Progress | None:
    """Return the next record of a schedule, or None if it must wait. If its `job` is new, that job is to be made.

    Args:
        is_held: the schedule's latest job has not ended.
    """
    if stored.next > now:
        if not _must_rewind(schedule, stored.next, now):
            return None
        return replace(stored, next=schedule.next_after(now), rewound_from=stored.next)
    if is_held:
        return None
    next_time = schedule.next_after(now)
    job_id = _job_id(name, stored.next)
    if not stored.rewound_from:
        return replace(stored, next=next_time, job=job_id)
    is_back = next_time >= stored.rewound_from
    if is_back and schedule.next_after(stored.next) < stored.rewound_from:  # by a jump
        return replace(stored, next=stored.rewound_from, rewound_from=0)
    job_id += f"-{stored.rewound_from:x}"  # this time may have had a job before the setback
    return replace(stored, next=next_time, job=job_id, rewound_from=0 if is_back else stored.rewound_from)


def _job_id(name: str, time: int) -> str:
    moment = datetime.fromtimestamp(time // SECOND, UTC).replace(microsecond=time % SECOND // 1000, tzinfo=None)
    return f"{name}@{moment.isoformat()}Z"
