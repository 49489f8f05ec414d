"""Which ended jobs of a queue are deleted, and when. Pure.

A job goes when its `keep` or `keep_failed` is over, or earlier if it is done or cancelled and the store is nearly full.
In either case a child stays while `retention.needs_child` says so, and a failed job until its `on_failure` hooks have
ended. A child may follow its parent in the same transaction, so a chain does not take a transaction for each link.

The options with which a job last ran decide. A child stays while its parent exists and is not done. After that it stays
for the parent's `keep`, unless it is purged or room is needed.
"""

import heapq
import math
from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from msgspec.structs import replace

from zcluster.base.types import MS, SECOND
from zcluster.jobs.model import records, retention, transitions
from zcluster.jobs.model.backlog import Backlog, Entry
from zcluster.jobs.model.records import FORMAT, DataKeys, GaveWayRecord, JobRecord, Parent, QueueKeys
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import Write

PARENT_CHECK_MIN: Final = 500 * MS
PARENT_CHECK_MAX: Final = 600 * SECOND
PARENT_CHECKS_MAX: Final = 100
"""The parents that are looked up in one turn of the loop, during which no job starts."""
NEARLY_FULL: Final = 0.9
ROOMY: Final = 0.8
"""Above the first share of the store's quota, history gives way until about the second is reached."""
SPARED: Final = 60 * SECOND
"""A job does not give way for this long after its end, because a program may be about to read its result."""


class HeldChildren:
    """Jobs that stay only for their parent, and when to look for the parent again.

    Attributes:
        is_early: one of them is to go before its `keep` is over.
        gave_way_at: when one of them was last chosen to make room, or 0.
    """

    def __init__(self, parent: Parent, check_at: int) -> None:
        self.parent = parent
        self.entries: list[Entry] = []
        self.check_at = check_at
        self.interval = PARENT_CHECK_MIN
        self.is_early = False
        self.gave_way_at = 0

    def __lt__(self, other: HeldChildren) -> bool:
        return self.check_at < other.check_at


class Sweeper:
    """The deletions of the senior job runner.

    Args:
        values: the scheduler's copy of the queue's keys.

    Attributes:
        leftovers: the REFs of deleted jobs whose keys the caller must delete outside a transaction; see `retention`.
    """

    def __init__(self, keys: QueueKeys, values: Mapping[str, bytes], backlog: Backlog) -> None:
        self._keys = keys
        self._values = values
        self._backlog = backlog
        self.leftovers: set[str] = set()
        self._held: dict[tuple[str, str], dict[Parent, HeldChildren]] = {}  # by the parent's queue and id
        self._checks: list[HeldChildren] = []  # a heap; those without entries are outdated
        self._following: list[Entry] = []  # children that may go if their parent's deletion is committed
        self._bulky: set[str] = set()  # the keys of jobs that may have too much data for a transaction
        self._doomed: list[Entry] = []  # they have left the backlog's deadlines, and nothing holds them
        self._gave_way_at = 0  # not stored yet

    def give_way(self, fill: float, now: int) -> None:
        """Choose the oldest history for deletion, if more than NEARLY_FULL of the store's quota is in use.

        The sizes of data keys are unknown here. So the same share of the jobs goes as the store has to lose, which is
        too little if other data fills it. The next call then takes more.
        """
        if fill <= NEARLY_FULL or self._doomed or self._following:
            return
        history = self._backlog.history
        for entry in history.oldest(math.ceil(len(history) * (1 - ROOMY / fill))):
            if entry.record.ended + SPARED <= now:
                history.discard(entry)
                self._doom(entry, now, gives_way=True)
        if self._doomed:
            self._gave_way_at = now

    def parents_to_check(self, now: int) -> list[Parent]:
        """Return some parents of held children that are due for a look, and double the time until their next.

        The caller looks them up, and calls `parent_gone` for those that no longer exist or need their children.
        """
        due: list[Parent] = []
        while len(due) < PARENT_CHECKS_MAX and self.next_parent_check() <= now:
            held = heapq.heappop(self._checks)
            held.interval = min(2 * held.interval, PARENT_CHECK_MAX)
            held.check_at = now + held.interval
            heapq.heappush(self._checks, held)
            due.append(held.parent)
        return due

    def is_needed_by(self, parent: Parent, record: JobRecord, now: int) -> bool:
        """Return whether the children of one of the `parents_to_check` must stay, given the record under its id."""
        is_early = self._held[parent.queue, parent.id][parent].is_early
        return retention.needs_child(record, parent, NEVER if is_early else now)

    def restart_timers(self, now: int) -> None:
        """Look for all parents at `now`, after the clock was set back."""
        for held in self._checks:
            held.check_at = now

    def parent_gone(self, parent: Parent) -> None:
        """Release the held children of a parent, so that `writes` deletes them."""
        self._doomed += self._release(parent)

    def _release(self, parent: Parent) -> list[Entry]:
        with_id = self._held[parent.queue, parent.id]
        held = with_id.pop(parent)
        if not with_id:
            del self._held[parent.queue, parent.id]
        self._gave_way_at = max(self._gave_way_at, held.gave_way_at)
        entries, held.entries = held.entries, []
        return entries

    def next_parent_check(self) -> int:
        while self._checks and not self._checks[0].entries:
            heapq.heappop(self._checks)
        return self._checks[0].check_at if self._checks else NEVER

    def next_work(self) -> int:
        """Return the time from which `writes` has something to yield."""
        if self._doomed or self._following or self._gave_way_at or self._backlog.unowned_signals:
            return 0
        return self._backlog.next_deletion()

    def writes(self, now: int) -> Iterator[Write]:
        """Yield the deletions of jobs and of ownerless signals, for one transaction.

        Call `restore` for each if that is not committed.
        """
        backlog = self._backlog
        yield from self._deletions(now)
        if self._gave_way_at:
            value, self._gave_way_at = records.encode(GaveWayRecord(FORMAT, self._gave_way_at)), 0
            yield Write(self._keys.gave_way, self._values.get(self._keys.gave_way), value)
        for ref in list(backlog.unowned_signals):
            if backlog.job_of(ref) is not None:
                del backlog.unowned_signals[ref]
                continue
            if retention.DELETED in backlog.signals[ref]:
                self.leftovers.add(ref)
                continue
            data = DataKeys(self._keys.queue, ref).prefix
            for name in sorted(backlog.signals[ref]):
                key = self._keys.signal(ref, name)
                yield Write(key, self._values[key], None, delete_prefix=data)
                data = ""

    def _deletions(self, now: int) -> Iterator[Write]:
        """Yield the deletions of jobs, each parent before its children."""
        expired = self._backlog.pop_deletable(now)
        deleted: set[str] = set()
        while True:
            if self._doomed:
                entry = self._doomed.pop()
            elif (due := next(expired, None)) is not None:
                parent = due.record.parent
                if parent is None or parent.queue != self._keys.queue or parent.id not in deleted:
                    self._doom(due, now)
                    continue
                entry = due
            elif self._following:
                entry = self._following.pop()
                if self._is_parent_staying(entry, deleted):
                    self._doom(entry, now)
                    continue
            else:
                return
            is_bulky = self._keys.jobs + entry.id in self._bulky
            self._bulky.discard(self._keys.jobs + entry.id)
            if entry.current:
                deleted.add(entry.id)
                for life in list(self._held.get((self._keys.queue, entry.id), ())):
                    self._following += self._release(life)
                write = transitions.delete(self._keys, entry)
                yield retention.leaving_data(self._keys, write) if is_bulky else write

    def _is_parent_staying(self, child: Entry, deleted: set[str]) -> bool:
        """Return whether a job of this queue has the id of a child's parent, and is not among the `deleted`."""
        parent = child.record.parent
        assert parent is not None
        return parent.queue == self._keys.queue and parent.id in self._backlog.jobs and parent.id not in deleted

    def too_large(self, writes: Iterable[Write]) -> None:
        """Note that a transaction may have had too many data keys. Its jobs are then deleted before their data."""
        self._bulky.update(one.key for one in writes if one.delete_prefix and one.key.startswith(self._keys.jobs))

    def restore(self, write: Write) -> None:
        """Queue a job's deletion or the `gave_way` note again, after its transaction failed. Ignore other writes."""
        if write.key == self._keys.gave_way and write.value is not None:
            self._gave_way_at = records.GAVE_WAY.read(write.key, write.value).at
        elif write.value is None and write.key.startswith(self._keys.jobs):
            entry = self._backlog.jobs[write.key[len(self._keys.jobs) :]]
            (self._doomed if entry.record.parent is None else self._following).append(entry)

    def _doom(self, entry: Entry, now: int, gives_way: bool = False) -> None:
        """Queue a job for deletion. A child is held instead, until its parent is found not to need it."""
        parent = entry.record.parent
        if parent is None:
            self._doomed.append(entry)
            return
        parent = replace(parent, step="")
        with_id = self._held.setdefault((parent.queue, parent.id), {})
        if parent not in with_id:
            with_id[parent] = HeldChildren(parent, now)
            heapq.heappush(self._checks, with_id[parent])
        held = with_id[parent]
        held.entries.append(entry)
        record = entry.record
        if record.state != "failed" and not entry.overdue and now < record.ended + record.keep:
            held.is_early = True
        if gives_way:
            held.gave_way_at = now
