"""The jobs of one queue in memory, indexed by what they wait for. Pure.

    a new version of a job --> its delay or signal --> the line of its key --> ready, by function --> `pop_ready`
                           '-> ended --> `pop_deletable`

Everything here is derived from the stored records, so any job runner arrives at the same state. An `Entry` is one
version of a job. The heaps are not searched when a job changes: they skip entries that are no longer `current`.

After the clock was set back, some records are *misdated*: they were written in the future. It is unknown which time is
wrong, so they stay as they are. Each of their durations also gets a `Countdown`, and new jobs line up behind them.
"""

import heapq
from collections import Counter, defaultdict
from collections.abc import Callable, Container, Iterator, Mapping
from functools import partial
from itertools import islice
from typing import Final, Literal, NamedTuple

import msgspec

from zcluster.jobs.model.figures import Figures
from zcluster.jobs.model.records import (
    ABANDONED_STEP,
    ENDED,
    FORMAT,
    JobRecord,
    SummaryRecord,
    hooked_id,
    id_of,
    is_held,
    reference,
)
from zcluster.jobs.model.schedule import CLOCK_TOLERANCE, NEVER
from zcluster.jobs.model.transitions import begin_by

KEPT_MAX: Final = 100_000
"""The number of done and cancelled jobs in a queue above which those that expire first are deleted early."""
RECENT_FAILURES_MAX: Final = 20
UNDO_FAILURES_MIN: Final = 3
"""A job whose compensations have failed this often is named in the summary, with the beginning of its error."""
UNDO_ERROR_CHARACTERS_MAX: Final = 300

Rank = tuple[int, int, str]


class Entry(msgspec.Struct, eq=False, gc=False):
    """One version of a job.

    Attributes:
        value: the stored bytes of `record`.
        place: its position in the order. That is `record.queued`, unless it has arrived after a misdated job,
            or `Backlog.follows_arrival` has moved it.
        current: no newer version is known.
        timed_out: `record.due` has come.
        delayed: it waits for a time or a signal.
        offered: it is in a heap of ready jobs.
        overdue: a countdown has brought on its expiry or its deletion.
        ready_at: when it was first offered.
    """

    id: str
    value: bytes
    record: JobRecord
    place: int = 0
    current: bool = True
    timed_out: bool = False
    delayed: bool = False
    offered: bool = False
    overdue: bool = False
    ready_at: int = 0

    def __lt__(self, other: Entry) -> bool:
        return False  # versions of one job may have the same rank in a heap


class Countdown(NamedTuple):
    """A duration that begins at `written`, in the future, and is therefore counted from when that was noticed."""

    ends_at: int
    written: int
    kind: Literal["delay", "expiry", "keep"]
    entry: Entry


class Heap:
    """Entries by rank, lowest first. Outdated entries are dropped when they surface or become too many."""

    def __init__(self) -> None:
        self._items: list[tuple[int, int, str, Entry]] = []
        self._compact_at = 1024

    def push(self, first: int, second: int, entry: Entry) -> None:
        heapq.heappush(self._items, (first, second, entry.id, entry))
        if len(self._items) > self._compact_at:
            self._items = [item for item in self._items if item[3].current]
            heapq.heapify(self._items)
            self._compact_at = max(1024, 2 * len(self._items))

    def peek(self) -> Entry | None:
        """Return the current entry with the lowest rank, dropping the outdated ones before it."""
        items = self._items
        while items and not items[0][3].current:
            heapq.heappop(items)
        if not items:
            return None
        return items[0][3]

    def pop(self) -> None:
        heapq.heappop(self._items)


class Deadlines:
    """A set of current entries, in the order of a time that each has."""

    def __init__(self, time_of: Callable[[JobRecord], int]) -> None:
        self._time_of = time_of
        self._heap = Heap()
        self._members: dict[str, Entry] = {}

    def __len__(self) -> int:
        return len(self._members)

    def add(self, entry: Entry) -> None:
        """Add an entry, unless its time is NEVER or its job is a member already."""
        time = 0 if entry.overdue else self._time_of(entry.record)
        if time != NEVER and entry.id not in self._members:
            self._members[entry.id] = entry
            self._heap.push(time, entry.record.queued, entry)

    def make_overdue(self, entry: Entry) -> None:
        """Let the time of an entry come at once."""
        entry.overdue = True
        if self._members.pop(entry.id, None) is not None:
            self.add(entry)

    def discard(self, entry: Entry) -> None:
        self._members.pop(entry.id, None)

    def first(self) -> Entry | None:
        """Return the member with the earliest time. Discarded entries leave the heap only here."""
        while (entry := self._heap.peek()) is not None and entry.id not in self._members:
            self._heap.pop()
        return entry

    def next_time(self) -> int:
        entry = self.first()
        if entry is None:
            return NEVER
        return 0 if entry.overdue else self._time_of(entry.record)

    def pop(self) -> Entry:
        entry = self.first()
        assert entry is not None
        return self._members.pop(entry.id)

    def oldest(self, count: int) -> list[Entry]:
        """Return the `count` members that ended first."""
        return heapq.nsmallest(count, self._members.values(), key=lambda entry: entry.record.ended)


class Line:
    """The jobs with one key that have not ended, or whose process has not. A job that has begun goes first.

    Attributes:
        active: the number of those that have a job runner.
        replaceable: those that have not begun, by id.
        replaced_before: the place in the order of the newest job with `replace`.
        last_place: the highest place that any of them has had.
    """

    def __init__(self) -> None:
        self.size = 0
        self.active = 0
        self.waiting = Heap()
        self.replaceable: dict[str, Entry] = {}
        self.replaced_before = 0
        self.last_place = 0


def ready_rank(entry: Entry) -> Rank:
    """Return the sort key of ready jobs: the highest priority first, and then the oldest."""
    return -entry.record.priority, entry.place, entry.id


def _kept_until(record: JobRecord) -> int:
    """Return the time at which an ended job is to be deleted."""
    keep = record.keep_failed if record.state == "failed" else record.keep
    if keep is None:
        return NEVER
    return record.ended + keep


class Backlog:
    """A copy of a queue's jobs and signals.

    Args:
        skip_delays: treat every delay, back-off and sleep as over. Timeouts of waits for a signal still apply.
        expires: function -> its `expires`.
        is_adopter: only adoptable jobs become ready.

    Attributes:
        active: the jobs that have a job runner, by id.
        active_by_function: their numbers.
        replaced: waiting jobs that must be cancelled, because a newer one replaces them.
        signals: a job's reference (see `records.reference`) -> the names of the signals that it has been sent.
        unowned_signals: the references among those whose job may be gone.
        totals: the number of jobs that were seen to end, by state.
        history: the done and cancelled jobs, until they are taken for deletion.
        expiring: function -> its waiting jobs that must begin by some time.
        withheld: the functions whose adoptable jobs do not become ready.
        is_for_others: tells whether a job with a `routing` must not become ready here. See `offer_all`.
        declined: the waiting jobs that a host has declined, by id.
        now: the time of day, as last seen.
        is_loading: jobs are put in the order of a listing, and not in that of their arrival.
        follows_arrival: a job joins the end of its key's line, whatever its time. Listings must come from `arrival`.
    """

    def __init__(
        self, skip_delays: bool = False, expires: Mapping[str, int] | None = None, is_adopter: bool = False
    ) -> None:
        self.jobs: dict[str, Entry] = {}
        self.active: dict[str, Entry] = {}
        self.active_by_function: Counter[str] = Counter()
        self.lines: dict[str, Line] = {}
        self.replaced: dict[str, Entry] = {}
        self.signals: dict[str, set[str]] = {}
        self.unowned_signals: dict[str, None] = {}
        self.totals: Counter[str] = Counter()
        self.figures = Figures()
        self.history = Deadlines(_kept_until)
        self.expiring: defaultdict[str, Deadlines] = defaultdict(partial(Deadlines, self.begin_by))
        self.withheld: set[str] = set()
        self.is_for_others: Callable[[JobRecord], bool] = lambda record: False
        self.declined: dict[str, Entry] = {}
        self.now = NEVER
        self.is_loading = False
        self.follows_arrival = False
        self._countdowns: list[Countdown] = []  # a heap
        self._last_place = self._last_moved_place = 0
        self._is_adopter = is_adopter
        self._unadopted: Counter[str] = Counter()
        self._skip_delays = skip_delays
        self._expires = expires or {}
        self._counts: Counter[tuple[str, str]] = Counter()
        self._delayed = 0
        self._failed: dict[str, None] = {}
        self._failing_undos: dict[str, str] = {}
        self._ready: defaultdict[str, Heap] = defaultdict(Heap)
        self._timers = Heap()
        self._dead_letters = Deadlines(_kept_until)
        self._hooks: Counter[str] = Counter()  # the id of a failed job -> the jobs of its hooks that have not ended
        self._held_for_hooks: dict[str, Entry] = {}

    # -- changes ------------------------------------------------------------------------------------------------------
    def put(self, job_id: str, value: bytes, record: JobRecord) -> None:
        """Record a new version of a job, which replaces the previous one in all indexes."""
        entry = Entry(job_id, value, record)
        old = self.jobs.get(job_id)
        if old is not None and old.record.queued == record.queued:
            entry.place = old.place
        elif not record.ended:
            entry.place = self._next_place(record.queued)
            if self.follows_arrival and record.key in self.lines:
                entry.place = max(entry.place, self.lines[record.key].last_place + 1)
        self.jobs[job_id] = entry
        if old is not None:
            self._unindex(old)
            if record.state != old.record.state:
                if record.state != "running":
                    self.figures.count(old.record, record)
                if record.ended:
                    self.totals[record.state] += 1
        self._index(entry)
        if max(record.queued, record.due_set, record.ended) > self.now + CLOCK_TOLERANCE:
            self._start_countdowns(entry)
        if old is not None and old.record.key:
            self._advance_line(old.record.key)
        if old is not None and old.record.created != record.created:
            self._disown_signals(old)

    def remove(self, job_id: str) -> None:
        """Forget a job whose key was deleted. The next job in the line of its key may become ready."""
        old = self.jobs.pop(job_id, None)
        if old is not None:
            self._unindex(old)
            self._advance_line(old.record.key)
            self._disown_signals(old)

    def set_signal(self, ref: str, name: str, exists: bool) -> None:
        """Record that a signal for the job with this reference was stored or deleted. That may end its wait."""
        names = self.signals.setdefault(ref, set())
        if exists:
            names.add(name)
        else:
            names.discard(name)
        entry = self.job_of(ref)
        if not names:
            del self.signals[ref]
            self.unowned_signals.pop(ref, None)
        elif entry is None:
            self.unowned_signals[ref] = None
        if entry is not None:
            self._check_delay(entry)

    def has_signal(self, entry: Entry, name: str) -> bool:
        return name in self.signals.get(reference(entry.id, entry.record.created), ())

    def has_held(self, functions: Container[str]) -> bool:
        """Return whether a job of these functions waits for a step that it has abandoned, and so is still at work."""
        found = (one.record for one in self.jobs.values() if one.delayed and one.record.function in functions)
        return any(is_held(one) or (one.wait and one.wait.pending and one.wait.step == ABANDONED_STEP) for one in found)

    def job_of(self, ref: str) -> Entry | None:
        """Return the job with this reference. A later job with the same id does not count."""
        entry = self.jobs.get(id_of(ref))
        if entry is None or reference(entry.id, entry.record.created) != ref:
            return None
        return entry

    def advance(self, now: int) -> None:
        """End the delays that are over at `now`. NEVER ends all of them."""
        while (entry := self._timers.peek()) is not None and entry.record.due <= now:
            self._timers.pop()
            entry.timed_out = True
            self._check_delay(entry)
        while self._countdowns and self._countdowns[0].ends_at <= self.now:
            self._end_countdown(heapq.heappop(self._countdowns))

    def next_due(self) -> int:
        """Return the earliest end of a delay, a back-off, a sleep, a timeout or a countdown, or NEVER."""
        countdown_end = self._countdowns[0].ends_at if self._countdowns else NEVER
        entry = self._timers.peek()
        if entry is None:
            return countdown_end
        return min(entry.record.due, countdown_end)

    def _index(self, entry: Entry) -> None:
        """Add a version of a job to the counts, and to the indexes that its state calls for."""
        record = entry.record
        self._counts[record.function, record.state] += 1
        if record.undoing is not None and record.undoing.failures >= UNDO_FAILURES_MIN:
            self._failing_undos[entry.id] = record.undoing.error[:UNDO_ERROR_CHARACTERS_MAX]
        if record.runner:
            self.active[entry.id] = entry
            self.active_by_function[record.function] += 1
        if record.key and (record.runner or record.state == "waiting"):
            self._join_line(entry)
        if record.hidden and not record.ended:
            self._count_hook(entry, 1)
        if record.state == "waiting":
            if not record.adoptable:
                self._unadopted[record.function] += 1
            if record.routing is not None and record.routing.declined_by and not record.runner:
                self.declined[entry.id] = entry
            if record.expires or record.function in self._expires:
                self.expiring[record.function].add(entry)
            if record.due and self._skip_delays and not (_is_timeout(record) or is_held(record)):
                entry.timed_out = True
            elif record.due:
                self._timers.push(record.due, 0, entry)
            self._check_delay(entry)
        elif record.state == "failed":
            self._failed[entry.id] = None
            self._dead_letters.add(entry)
        elif not record.runner:
            self.history.add(entry)

    def _unindex(self, entry: Entry) -> None:
        """Undo `_index` for a version that is outdated. The heaps drop it later."""
        record = entry.record
        entry.current = False
        self._counts[record.function, record.state] -= 1
        self._delayed -= entry.delayed
        if record.undoing is not None:
            self._failing_undos.pop(entry.id, None)
        if record.runner:
            del self.active[entry.id]
            self.active_by_function[record.function] -= 1
        if record.key and (record.runner or record.state == "waiting"):
            line = self.lines[record.key]
            line.size -= 1
            line.active -= bool(record.runner)
            line.replaceable.pop(entry.id, None)
            self.replaced.pop(entry.id, None)
        if record.ended:
            self._failed.pop(entry.id, None)
            if record.state == "failed":
                self._dead_letters.discard(entry)
            else:
                self.history.discard(entry)
            return
        if not record.adoptable and record.state == "waiting":
            self._unadopted[record.function] -= 1
        if self.declined:
            self.declined.pop(entry.id, None)
        if record.function in self.expiring:
            self.expiring[record.function].discard(entry)
        if record.hidden:
            self._count_hook(entry, -1)

    def _count_hook(self, entry: Entry, change: int) -> None:
        """Count the job of a failure hook in (1) or out (-1). After its last hook, a failed job may be deleted."""
        job_id = hooked_id(entry.id, entry.record)
        if job_id is None:
            return
        self._hooks[job_id] += change
        if not self._hooks[job_id]:
            del self._hooks[job_id]
            failed = self._held_for_hooks.pop(job_id, None)
            if failed is not None and failed.current:
                self._dead_letters.add(failed)

    def _disown_signals(self, entry: Entry) -> None:
        """Mark the signals of a job that is gone, so that they can be deleted."""
        if not self.signals:
            return
        ref = reference(entry.id, entry.record.created)
        if ref in self.signals:
            self.unowned_signals[ref] = None

    def _check_delay(self, entry: Entry) -> None:
        """Work out whether a job waits for a time or a signal, and offer it if not."""
        record = entry.record
        if record.state != "waiting":
            return
        delayed = bool(record.due) and not entry.timed_out
        if record.wait is not None and (awaited := _awaited_signals(record)):
            present = self.signals.get(reference(entry.id, record.created))
            has_come = present is not None and not present.isdisjoint(awaited)
            delayed = not has_come and not entry.timed_out
        self._delayed += delayed - entry.delayed
        entry.delayed = delayed
        self.offer(entry)

    # -- misdated jobs ------------------------------------------------------------------------------------------------
    def restart_timers(self) -> None:
        """Start the countdowns again, after the clock was set back."""
        self._countdowns.clear()
        for entry in self.jobs.values():
            self._start_countdowns(entry)

    def _is_future(self, time: int) -> bool:
        return time > self.now + CLOCK_TOLERANCE

    def _next_place(self, queued: int) -> int:
        """Return the place of a job that joins the order."""
        if self.is_loading and self._is_future(self._last_moved_place):
            queued += self._last_moved_place  # after the known jobs, and in order among themselves
        if queued > self._last_place:
            self._last_place = queued
            return queued
        if self.is_loading or not (self._is_future(self._last_place) or queued <= self._last_moved_place):
            return queued
        if any(count and state not in ENDED for (_, state), count in self._counts.items()):
            self._last_place = self._last_moved_place = self._last_place + 1
        else:
            self._last_place, self._last_moved_place = queued, 0
        return self._last_place

    def _start_countdowns(self, entry: Entry) -> None:
        record = entry.record
        durations = []
        if record.ended:
            durations.append(Countdown(_kept_until(record), record.ended, "keep", entry))
        elif record.state == "waiting" and (record.due_set or not record.due):  # a date stays a date
            durations.append(Countdown(record.due or NEVER, record.due_set, "delay", entry))
            durations.append(Countdown(self.begin_by(record), record.queued, "expiry", entry))
        for stored in durations:
            if stored.ends_at != NEVER and self._is_future(stored.written):
                ends_at = self.now + stored.ends_at - stored.written
                heapq.heappush(self._countdowns, stored._replace(ends_at=ends_at))

    def _end_countdown(self, countdown: Countdown) -> None:
        """Act as if the stored time had come. If the clock has caught up meanwhile, that time counts instead."""
        entry = countdown.entry
        if not entry.current or countdown.written <= self.now:
            return
        if countdown.kind == "delay":
            entry.timed_out = True
            self._check_delay(entry)
        elif countdown.kind == "expiry":
            self.expiring[entry.record.function].make_overdue(entry)
        elif entry.record.state == "failed":
            self._dead_letters.make_overdue(entry)
        else:
            self.history.make_overdue(entry)

    # -- keys ---------------------------------------------------------------------------------------------------------
    def _join_line(self, entry: Entry) -> None:
        """Add a job to the line of its key, and note the waiting jobs there that a newer one replaces."""
        record = entry.record
        line = self.lines.get(record.key) or self.lines.setdefault(record.key, Line())
        line.size += 1
        line.last_place = max(line.last_place, entry.place)
        line.active += bool(record.runner)
        if record.state != "waiting":
            return
        line.waiting.push(not record.started, entry.place, entry)
        candidates = []
        if not record.started:
            line.replaceable[entry.id] = entry
            candidates = [entry]
        is_order_unknown = self.is_loading and not self.follows_arrival and self._is_future(record.queued)
        if record.replace and entry.place > line.replaced_before and not is_order_unknown:
            line.replaced_before = entry.place
            candidates = list(line.replaceable.values())
        for older in candidates:
            if older.place < line.replaced_before:
                self.replaced[older.id] = line.replaceable.pop(older.id)

    def _advance_line(self, key: str) -> None:
        """Offer the first waiting job of a key's line, or drop the line if it is empty."""
        line = self.lines.get(key)
        if line is None:
            return
        if not line.size:
            del self.lines[key]
            return
        first = line.waiting.peek()
        if first is not None:
            self.offer(first)

    # -- ready jobs ---------------------------------------------------------------------------------------------------
    def _can_start(self, entry: Entry) -> bool:
        """Return whether a job waits, is not delayed and, if it has a key, is first in a line with no active job."""
        record = entry.record
        if entry.delayed or record.runner or record.state != "waiting":
            return False
        is_withheld = record.function in self.withheld if record.adoptable else self._is_adopter
        if is_withheld or (record.routing is not None and self.is_for_others(record)):
            return False
        if not record.key:
            return True
        line = self.lines[record.key]
        return not line.active and line.waiting.peek() is entry and entry.id not in self.replaced

    def offer(self, entry: Entry) -> None:
        """Make a job ready if nothing holds it back. This also puts back a popped job that was not claimed."""
        if entry.current and not entry.offered and self._can_start(entry):
            entry.offered = True
            entry.ready_at = entry.ready_at or self.now
            self._ready[entry.record.function].push(-entry.record.priority, entry.place, entry)

    def withhold(self, functions: set[str]) -> None:
        """Set `withheld`, and offer the jobs that this releases."""
        released = self.withheld - functions
        self.withheld = functions
        if released and not released.isdisjoint(self.functions()):
            self.offer_all()

    def offer_all(self) -> None:
        """Offer every job. Call this when the answers of `is_for_others` may have changed."""
        for entry in self.jobs.values():
            self.offer(entry)

    def peek_ready(self, function: str) -> Entry | None:
        """Return the job of a function that should start next."""
        heap = self._ready.get(function)
        if heap is None:
            return None
        while (entry := heap.peek()) is not None and not self._can_start(entry):
            heap.pop()
            entry.offered = False
        return entry

    def begin_by(self, record: JobRecord) -> int:
        """Return the time at which a waiting job expires, by its own `expires` or its function's; or NEVER."""
        return begin_by(record, self._expires.get(record.function, 0))

    def pop_ready(self, entry: Entry) -> None:
        """Take the job that `peek_ready` has just returned."""
        self._ready[entry.record.function].pop()
        entry.offered = False

    # -- ended jobs ---------------------------------------------------------------------------------------------------
    def next_deletion(self) -> int:
        """Return the time at which the next ended job is to be deleted. 0 means at once."""
        if len(self.history) > KEPT_MAX:
            return 0
        return min(self.history.next_time(), self._dead_letters.next_time())

    def pop_deletable(self, now: int) -> Iterator[Entry]:
        """Take the ended jobs whose time is over. A failed one comes only once its hooks have ended."""
        while self._dead_letters.next_time() <= now:
            entry = self._dead_letters.pop()
            if entry.id in self._hooks:
                self._held_for_hooks[entry.id] = entry
            else:
                yield entry
        while len(self.history) > KEPT_MAX or self.history.next_time() <= now:
            yield self.history.pop()

    # -- counts -------------------------------------------------------------------------------------------------------
    def functions(self) -> set[str]:
        """Return the functions that have jobs."""
        return {function for (function, _), count in self._counts.items() if count}

    def summary(self) -> SummaryRecord:
        """Return the counts and figures that the senior job runner stores for readers of the queue."""
        self._counts = +self._counts  # drops the counts that are 0
        functions: dict[str, dict[str, int]] = {}
        for (function, state), count in sorted(self._counts.items()):
            functions.setdefault(function, {})[state] = count
        next_to_start = [*filter(None, map(self.peek_ready, functions))]
        next_to_start += [entry for entry in self.active.values() if entry.record.parked]
        due: dict[str, int] = {}
        for entry in next_to_start:
            record = entry.record
            due[record.function] = min(max(record.queued, record.due), due.get(record.function, NEVER))
        latest = [self.jobs[job_id] for job_id in islice(reversed(self._failed), 2_000)]
        failures = heapq.nlargest(RECENT_FAILURES_MAX, latest, key=lambda entry: entry.record.ended)
        totals = dict(sorted(self.totals.items()))
        failed_ids = [entry.id for entry in failures]
        oldest_due = min(due.values(), default=0)
        self._unadopted = +self._unadopted
        figures = self.figures.describe(due)
        return SummaryRecord(
            FORMAT,
            functions,
            self._delayed,
            oldest_due,
            failed_ids,
            totals,
            figures,
            unadopted=dict(self._unadopted),
            failing_undos=dict(heapq.nsmallest(RECENT_FAILURES_MAX, self._failing_undos.items())),
        )


def _is_timeout(record: JobRecord) -> bool:
    """Return whether a job is due at the timeout of a wait for a signal, and not at the end of a delay or a sleep."""
    wait = record.wait
    return wait is not None and wait.pending and bool(wait.signal or (wait.signals and wait.deadline))


def _awaited_signals(record: JobRecord) -> tuple[str, ...]:
    """Return the signals for which a waiting job was suspended. After a claim, the record only remembers the wait."""
    wait = record.wait
    if wait is None or not wait.pending:
        return ()
    return (wait.signal, *wait.signals) if wait.signal else wait.signals
