"""The schedules of one queue: those that functions declare, and those that were stored at run time. Pure.

A schedule's record holds its next time. One write moves that time on and stores the job, so each time makes one job at
most. The job runner that runs the function does this, and only once the schedule's previous job has ended.
"""

from __future__ import annotations

import heapq
from collections.abc import Collection, Iterator, Mapping
from datetime import UTC, datetime
from typing import NamedTuple

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs import records, transitions
from zcluster.jobs.backlog import Backlog
from zcluster.jobs.records import FORMAT, JobRecord, QueueKeys, ScheduleRecord, StoredSchedule
from zcluster.jobs.schedule import NEVER, Schedule
from zcluster.jobs.transitions import Policy, Write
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

    def set_stored(self, name: str, value: bytes | None) -> None:
        """Record that a stored schedule has changed, or was deleted (None). Ignore a record that cannot be read."""
        old = self._stored.pop(name, None)
        if old is not None:
            self._due.get(old.function, {}).pop(name, None)
        if value is not None:
            record = records.STORED_SCHEDULE.try_read(value)
            if record is not None:
                self._stored[name] = record
                heapq.heappush(self._times, (record.next, name))
        if len(self._times) > 2 * len(self._stored) + 64:  # most of the heap is outdated
            self._times = sorted((record.next, name) for name, record in self._stored.items())

    def writes(self, owned: Collection[str], now: int) -> Iterator[Write]:
        """Yield a write for each schedule of these functions that is due, new, changed or no longer declared."""
        yield from self._declared_writes(owned, now)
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
            job_id = "" if stored is None else stored.job
            job = transitions.NO_KEYS
            if stored is not None and (stored.text, stored.timezone) == (schedule.text, schedule.timezone):
                if stored.next > now or line in self._backlog.lines:
                    continue
                job_id = _job_id(function, stored.next)
                priority = self._schedules[function].priority
                record = JobRecord(FORMAT, function, now, now, NO_ARGUMENTS, 0, priority, line, adoptable=True)
                job = self._job(job_id, record)
            following = ScheduleRecord(FORMAT, schedule.text, schedule.timezone, schedule.next_after(now), job_id)
            yield Write(key, self._values.get(key), records.encode(following), others=job)

    def _stored_write(self, name: str, now: int) -> Write | None:
        """Return the write that makes the job of a stored schedule. Return None while that job must wait."""
        stored = self._stored[name]
        line = records.stored_schedule_key(name)
        if stored.next > now or line in self._backlog.lines:
            return None
        try:
            following = Schedule(stored.cron, stored.timezone, stored.every).next_after(now)
        except Exception:  # such as a time zone that this program lacks; the schedule stays overdue
            return None
        key = self._keys.stored_schedules + name
        job_id = _job_id(name, stored.next, "schedule:")
        record = JobRecord(FORMAT, stored.function, now, now, stored.arguments, 0, stored.priority, line)
        record = replace(record, adoptable=stored.adoptable, lacks_priority=stored.lacks_priority)
        job = self._job(job_id, replace(record, hidden=stored.hidden, texts=stored.texts))
        return Write(key, self._values[key], records.encode(replace(stored, next=following, job=job_id)), others=job)

    def _job(self, job_id: str, record: JobRecord) -> transitions.Keys:
        """Return the keys and values that store a new job, or none if a job with this id exists."""
        if job_id in self._backlog.jobs:
            return transitions.NO_KEYS
        policy = self._policies[record.function]
        record = replace(record, keep=policy.keep, hidden=record.hidden or policy.hide_arguments)
        return transitions.new_job(self._keys, job_id, record)


def _job_id(name: str, time: int, prefix: str = "") -> str:
    moment = datetime.fromtimestamp(time // SECOND, UTC).replace(microsecond=time % SECOND // 1000, tzinfo=None)
    return f"{prefix}{name}@{moment.isoformat()}Z"
