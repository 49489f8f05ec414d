"""Which ended jobs of a queue are deleted, and when. Pure.

A job goes when its `keep` or `keep_failed` is over, or earlier if it is done or cancelled and the store is nearly full.
In either case a child stays as long as its parent, and a failed job until its `on_failure` hooks have ended.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from zcluster.base.types import MS, SECOND
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.backlog import Backlog, Entry
from zcluster.jobs.model.records import FORMAT, DataKeys, GaveWayRecord, Parent, QueueKeys
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import Write

PARENT_CHECK_MIN: Final = 500 * MS
PARENT_CHECK_MAX: Final = 600 * SECOND
NEARLY_FULL: Final = 0.9
ROOMY: Final = 0.8
"""Above the first share of the store's quota, history gives way until about the second is reached."""
SPARED: Final = 60 * SECOND
"""A job does not give way for this long after its end, because a program may be about to read its result."""


class HeldChildren:
    """Expired jobs that stay as long as their parent, and when to look for the parent again."""

    def __init__(self, check_at: int) -> None:
        self.entries: list[Entry] = []
        self.check_at = check_at
        self.interval = PARENT_CHECK_MIN


class Sweeper:
    """The deletions of the senior job runner.

    Args:
        values: the scheduler's copy of the queue's keys.
    """

    def __init__(self, keys: QueueKeys, values: Mapping[str, bytes], backlog: Backlog) -> None:
        self._keys = keys
        self._values = values
        self._backlog = backlog
        self._held: dict[Parent, HeldChildren] = {}
        self._doomed: list[Entry] = []  # they have left the backlog's deadlines, and nothing holds them
        self._gave_way_at = 0  # not stored yet

    def give_way(self, fill: float, now: int) -> None:
        """Choose the oldest history for deletion, if more than NEARLY_FULL of the store's quota is in use.

        The sizes of data keys are unknown here. So the same share of the jobs goes as the store has to lose, which is
        too little if other data fills it. The next call then takes more.
        """
        if fill <= NEARLY_FULL or self._doomed:
            return
        history = self._backlog.history
        for entry in history.oldest(math.ceil(len(history) * (1 - ROOMY / fill))):
            if entry.record.ended + SPARED <= now:
                history.discard(entry)
                self._doom(entry, now)
        if self._doomed:
            self._gave_way_at = now

    def parents_to_check(self, now: int) -> list[Parent]:
        """Return the parents of held children that are due for a look, and double the time until their next.

        The caller looks them up in the store, and calls `parent_gone` for those that no longer exist.
        """
        due = [parent for parent, held in self._held.items() if held.check_at <= now]
        for parent in due:
            held = self._held[parent]
            held.interval = min(2 * held.interval, PARENT_CHECK_MAX)
            held.check_at = now + held.interval
        return due

    def restart_timers(self, now: int) -> None:
        """Look for all parents at `now`, after the clock was set back."""
        for held in self._held.values():
            held.check_at = now

    def parent_gone(self, parent: Parent) -> None:
        """Release the held children of a parent that no longer exists, so that `writes` deletes them."""
        self._doomed += self._held.pop(parent).entries

    def next_parent_check(self) -> int:
        return min((held.check_at for held in self._held.values()), default=NEVER)

    def next_work(self) -> int:
        """Return the time from which `writes` has something to yield."""
        if self._doomed or self._gave_way_at or self._backlog.unowned_signals:
            return 0
        return self._backlog.next_deletion()

    def writes(self, now: int) -> Iterator[Write]:
        """Yield the deletions of jobs and of ownerless signals. Call `restore` for each that is not committed."""
        backlog, expired = self._backlog, self._backlog.pop_deletable(now)
        while True:
            if self._doomed:
                if (entry := self._doomed.pop()).current:
                    yield transitions.delete(self._keys, entry)
            elif (due := next(expired, None)) is not None:
                self._doom(due, now)
            else:
                break
        if self._gave_way_at:
            value, self._gave_way_at = records.encode(GaveWayRecord(FORMAT, self._gave_way_at)), 0
            yield Write(self._keys.gave_way, self._values.get(self._keys.gave_way), value)
        for ref in list(backlog.unowned_signals):
            if backlog.job_of(ref) is not None:
                del backlog.unowned_signals[ref]
                continue
            data = DataKeys(self._keys.queue, ref).prefix
            for name in sorted(backlog.signals[ref]):
                key = self._keys.signal(ref, name)
                yield Write(key, self._values[key], None, delete_prefix=data)
                data = ""

    def restore(self, write: Write) -> None:
        """Queue a job's deletion or the `gave_way` note again, after its transaction failed. Ignore other writes."""
        if write.key == self._keys.gave_way and write.value is not None:
            self._gave_way_at = records.GAVE_WAY.read(write.key, write.value).at
        elif write.value is None and write.key.startswith(self._keys.jobs):
            self._doomed.append(self._backlog.jobs[write.key[len(self._keys.jobs) :]])

    def _doom(self, entry: Entry, now: int) -> None:
        """Queue a job for deletion. A child is held instead, until its parent is found to be gone."""
        parent = entry.record.parent
        if parent is None:
            self._doomed.append(entry)
        else:
            self._held.setdefault(replace(parent, step=""), HeldChildren(now)).entries.append(entry)
