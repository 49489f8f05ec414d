"""The decisions of a job runner for one queue. Pure: changes, outcomes and the time in; writes, starts and stops out.

    watch --change--> Scheduler --plan--> one transaction --committed--> Scheduler --take_actions--> tasks
                          ^                                                                            |
                          '------------------------------- finished -----------------------------------'

The scheduler acts only while it is *in sync*: the watch has delivered its latest registration, and so everything that
was written before. Every transaction compares that registration. Whenever the scheduler is in doubt (a comparison has
failed, an outcome is unknown, the lease or the watch was lost), it registers again. That fences its transactions in
flight, and once the registration comes back, its copy shows what became of them.

Rules:
  * Each function is run by one job runner; see `records.owners`. The oldest one that is not draining is the *senior*,
    which also deletes expired jobs, takes back those of vanished job runners, and writes the summary.
  * A run starts only after its claim is stored, and ends only because the job's record no longer names this runner.
  * Limits and keys are computed from the records, so they count the runs of all job runners. A claim that depends on
    them also swaps the queue's `turn` key, so it fails if the scheduler has missed another such claim.
"""

from __future__ import annotations

import heapq
from collections import Counter
from collections.abc import Iterator, Mapping
from datetime import UTC, datetime
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from zcluster.jobs import rate, records, transitions
from zcluster.jobs.backlog import Backlog, Entry, Rank, ready_rank
from zcluster.jobs.definition import JobSpec
from zcluster.jobs.records import (
    FORMAT,
    DataKeys,
    JobRecord,
    Parent,
    QueueKeys,
    RunnerRecord,
    ScheduleRecord,
    schedule_key,
)
from zcluster.jobs.schedule import NEVER, Schedule
from zcluster.jobs.transitions import SUSPECT_INTERRUPTIONS, NotStarted, Outcome, Policy, Write
from zcluster.jobs.values import NO_ARGUMENTS
from zcluster.types import MS, SECOND

SLOT: Final = 8 * MS
"""The work that is claimed for each worker. A job counts as its function's measured duration, at most as this."""
WEIGHT_MIN: Final = SLOT // 256
STUCK: Final = 250 * MS
"""Jobs that were claimed ahead as short ones, and are still there after this long, are given back."""
HOUSEKEEPING_INTERVAL: Final = 500 * MS
"""The time between summaries, and between deletions of expired jobs."""
REFUSAL_PAUSE: Final = SECOND
REFUSED_MAX: Final = 64
"""Nothing is claimed while the store has no room for this many writes."""
PARENT_CHECK_MAX: Final = 600 * SECOND
BATCH_BYTES: Final = 512 << 10


class Deployed(NamedTuple):
    """A function that the job runner has. `priority` is that of the jobs of its schedule."""

    policy: Policy
    schedule: Schedule | None = None
    priority: int = 0

    @classmethod
    def of(cls, spec: JobSpec, queue: str) -> Deployed:
        """Return a function as the scheduler of a queue sees it. Its schedule belongs to its own queue."""
        interval = 0 if spec.rate is None else rate.start_interval(spec.rate)
        shared = {name: getattr(spec, name) for name in Policy._fields if name != "start_interval"}
        policy = Policy(start_interval=interval, **shared)
        return cls(policy, spec.schedule if spec.queue == queue else None, spec.priority)


class Actions(NamedTuple):
    """The tasks to submit and to cancel. A run in `recall` is cancelled only if it has not started."""

    start: list[Entry]
    stop: list[str]
    recall: list[str]


class Batch:
    """The writes of one transaction. `popped` has the jobs that left the backlog's heaps for it."""

    def __init__(self, operations_max: int, writes_max: int) -> None:
        self.writes: list[Write] = []
        self.popped: list[Entry] = []
        self.turn: Write | None = None
        self._operations_left = operations_max - 3  # the registration and the turn
        self._writes_max = writes_max
        self._bytes = 0

    @property
    def is_full(self) -> bool:
        if not self.writes:
            return False
        return self._operations_left < 7 or self._bytes > BATCH_BYTES or len(self.writes) >= self._writes_max

    def all_writes(self) -> list[Write]:
        return self.writes if self.turn is None else [*self.writes, self.turn]

    def add(self, write: Write) -> None:
        self.writes.append(write)
        self._operations_left -= 2 + len(write.others) + bool(write.delete_prefix)
        self._bytes += 2 * (len(write.key) + len(write.expected or b""))
        for _, value in write.others:
            self._bytes += len(value or b"")


class LocalRun(msgspec.Struct, gc=False):
    """A claim of this job runner, from its start until its outcome is stored or has become irrelevant."""

    function: str
    weight: int
    since: int
    outcome: Outcome | None = None
    stopped: bool = False
    recalled: bool = False
    is_short: bool = False


class HeldChildren:
    """Expired jobs that stay as long as their parent, and when to look for the parent again."""

    def __init__(self, check_at: int) -> None:
        self.entries: list[Entry] = []
        self.check_at = check_at
        self.interval = HOUSEKEEPING_INTERVAL


class Scheduler:
    """One job runner's view of one queue.

    Args:
        identity: the job runner's record.
        functions: the functions that it has, by name.
        operations_max: the comparisons and operations that one transaction may have.
        attempts_max: a job fails when its process has died this often in a row.
    Attributes:
        workers: the number of tasks that can run at once.
        registration: the value that the job runner's key must have; None if it must register again.
        runners: all job runners of the queue, by id.
        runs: this job runner's claims, by job id.
    """

    def __init__(
        self,
        queue: str,
        runner_id: str,
        identity: RunnerRecord,
        functions: Mapping[str, Deployed],
        *,
        workers: int,
        operations_max: int,
        attempts_max: int,
        skip_delays: bool = False,
    ) -> None:
        self.keys = QueueKeys(queue)
        self.id = runner_id
        self.key = self.keys.runners + runner_id
        self.workers = workers
        self.backlog = Backlog(skip_delays)
        self.registration: bytes | None = None
        self.in_sync = False
        self.runners: dict[str, RunnerRecord] = {}
        self.runs: dict[str, LocalRun] = {}
        self.owned: list[str] = []
        self.is_senior = False
        hidden = frozenset(name for name, deployed in functions.items() if deployed.policy.hide_arguments)
        self._identity = replace(identity, hidden=hidden, level=records.LEVEL)
        self._functions = functions
        self._operations_max = self._writes_max = operations_max
        self._attempts_max = attempts_max
        self._registrations = self._turns = 0
        self._values: dict[str, bytes] = {}  # the keys of the queue, except its jobs
        self._echoes: Counter[str] = Counter()  # own writes that the watch has yet to deliver
        self._touched: dict[str, None] = {}  # jobs whose record and local run may disagree
        self._finished: dict[str, LocalRun] = {}
        self._load = 0
        self._durations: dict[str, int] = {}
        self._paused: dict[str, int] = {}  # function -> no claim before this time
        self._passed_over: list[Entry] = []
        self._refused: dict[str, int] = {}  # key -> no write before this time
        self._dead_runners: set[str] = set()
        self._ended_orphans: dict[str, Entry] = {}
        self._held: dict[Parent, HeldChildren] = {}
        self._parentless: list[Entry] = []
        self._housekeeping_at = 0
        self._summary_is_stale = True
        self._is_housekeeping_due = self._recall_all = False

    # -- staying in sync ----------------------------------------------------------------------------------------------
    def register(self) -> bytes:
        """Return a new value for the job runner's key. Call `lose_sync` if the put does not succeed."""
        self._registrations += 1
        self.in_sync = False
        self.registration = records.encode(replace(self._identity, serial=self._registrations.to_bytes(8)))
        return self.registration

    def lose_sync(self) -> None:
        self.registration, self.in_sync = None, False

    def load(self, listing: Mapping[str, bytes]) -> None:
        """Replace the copy with a listing of the queue. The watch must begin before that listing."""
        self.lose_sync()
        self._echoes.clear()
        for key in [*self._values, *(self.keys.jobs + job_id for job_id in self.backlog.jobs)]:
            if key not in listing:
                self._apply(key, None)
        for key, value in listing.items():
            self._apply(key, value)

    def change(self, key: str, value: bytes | None) -> None:
        """Take a change from the watch."""
        if key in self._echoes:
            # The write compared this key, so no other change of it lies between the copy and the write.
            self._echoes[key] -= 1
            if not self._echoes[key]:
                del self._echoes[key]
            return
        self._apply(key, value)
        if key == self.key and value is not None and value == self.registration:
            self.in_sync = True
        elif key == self.key and self.in_sync:
            self.lose_sync()

    def _apply(self, key: str, value: bytes | None, record: JobRecord | None = None) -> None:
        keys = self.keys
        if key.startswith(keys.jobs):
            self._apply_job(key[len(keys.jobs) :], value, record)
            return
        if value is None:
            self._values.pop(key, None)
        else:
            self._values[key] = value
        if key.startswith(keys.signals):
            ref, _, name = key[len(keys.signals) :].partition("/")
            self.backlog.set_signal(ref, name, value is not None)
            self._summary_is_stale = True
        elif key.startswith(keys.runners):
            self._apply_runner(key[len(keys.runners) :], None if value is None else records.RUNNER.try_read(value))

    def _apply_job(self, job_id: str, value: bytes | None, record: JobRecord | None) -> None:
        """Update the backlog. A record that this release cannot read is left alone."""
        if value is not None and record is None:
            known = self.backlog.jobs.get(job_id)
            if known is not None and known.value == value:
                return
            record = records.JOB.try_read(value)
        if value is None or record is None:
            self.backlog.remove(job_id)
        else:
            self.backlog.put(job_id, value, record)
        if job_id in self.runs or (record is not None and record.runner == self.id):
            self._touched[job_id] = None
        self._summary_is_stale = True

    def _apply_runner(self, runner_id: str, record: RunnerRecord | None) -> None:
        if record is None:
            self.runners.pop(runner_id, None)
            self._dead_runners.discard(runner_id)
        else:
            self.runners[runner_id] = record
        runners = self.runners | {self.id: self._identity}
        owners = records.owners(runners)
        self.owned = [function for function in self._functions if owners.get(function) == self.id]
        ages = [(one.started, name) for name, one in runners.items() if not one.draining]
        self.is_senior = not self.draining and min(ages) == (self._identity.started, self.id)

    # -- inputs -------------------------------------------------------------------------------------------------------
    @property
    def draining(self) -> bool:
        return self._identity.draining

    def drain(self) -> None:
        """Hand all functions over, and give back the claims that have not started."""
        if not self.draining:
            self._identity = replace(self._identity, draining=True)
            self.owned, self.is_senior, self._recall_all = [], False, True
            self.lose_sync()

    def finished(self, job_id: str, outcome: Outcome, duration: int | None = None) -> None:
        """Take the outcome of a run whose task has ended. `duration` is the time that its function took."""
        run = self.runs[job_id]
        if run.outcome is None:
            self._load -= run.weight
        run.outcome = outcome
        self._finished[job_id] = run
        self._touched[job_id] = None
        if duration is not None:  # the estimate rises at once and falls slowly
            before = self._durations.get(run.function, duration)
            self._durations[run.function] = (
                (duration + before) // 2 if duration > before else (duration + 7 * before) // 8
            )
        if isinstance(outcome, NotStarted) and outcome.pause_until:
            self._paused[run.function] = outcome.pause_until

    def runner_died(self, runner_id: str) -> None:
        """Take the proof that another job runner is dead, so that its lease need not run out."""
        self._dead_runners.add(runner_id)

    def orphans(self) -> list[Entry]:
        """Return the jobs of vanished job runners, if it is this one's duty to take them back."""
        if not self.is_senior:
            return []
        return [entry for entry in self.backlog.active.values() if entry.record.runner not in self.runners]

    def orphan_ended(self, entry: Entry) -> None:
        """Note that the process of one of the `orphans` has ended, or that there is no way to tell."""
        self._ended_orphans[entry.id] = entry

    def parents_to_check(self, now: int) -> list[Parent]:
        """Return jobs, possibly of other queues, that have expired children here. Report those that are gone."""
        due = [parent for parent, held in self._held.items() if held.check_at <= now]
        for parent in due:
            held = self._held[parent]
            held.interval = min(2 * held.interval, PARENT_CHECK_MAX)
            held.check_at = now + held.interval
        return due

    def parent_gone(self, parent: Parent) -> None:
        self._parentless += self._held.pop(parent).entries

    # -- planning -----------------------------------------------------------------------------------------------------
    def plan(self, now: int) -> Batch | None:
        """Return the next transaction, if there is one. Answer with `committed`, `refused` or `rejected`."""
        if not self.in_sync:
            return None
        self.backlog.advance(now)
        if self._refused:
            self._refused = {key: until for key, until in self._refused.items() if until > now}
        batch = Batch(self._operations_max, self._writes_max)
        self._add_all(batch, self._settle(now))
        self._add_all(batch, self._recover(now))
        self._add_all(batch, self._run_schedules(now))
        if self._is_housekeeping_due and self.is_senior:
            self._keep_house(batch, now)
        self._claim(batch, now)
        # Housekeeping waits one turn, so that it does not delay a job that finds the job runner idle.
        self._is_housekeeping_due = now >= self._next_housekeeping()
        return batch if batch.writes else None

    def _keep_house(self, batch: Batch, now: int) -> None:
        """Summarize and sweep, in a part of the batch: neither these nor the claims may starve the other."""
        self._add_all(batch, self._summarize())
        before, share = len(batch.writes), max(1, self._operations_max // 6)
        self._add_all(batch, islice(self._sweep(batch, now), share))
        if not batch.is_full and len(batch.writes) - before < share:
            self._housekeeping_at = now + HOUSEKEEPING_INTERVAL

    def _next_housekeeping(self) -> int:
        if not self.is_senior:
            return NEVER
        has_work = self._summary_is_stale or self._parentless or self.backlog.unowned_signals
        return max(self._housekeeping_at, 0 if has_work else self.backlog.next_expiry())

    def _add_all(self, batch: Batch, writes: Iterator[Write]) -> None:
        while not batch.is_full and (write := next(writes, None)) is not None:
            if write.key not in self._refused:
                batch.add(write)

    def _settle(self, now: int) -> Iterator[Write]:
        for job_id, run in self._finished.items():
            entry = self.backlog.jobs.get(job_id)
            if entry is not None and entry.record.runner == self.id and run.outcome is not None:
                policy = self._functions[run.function].policy
                yield transitions.settle(self.keys, entry, run.outcome, policy, self._attempts_max, now)

    def _recover(self, now: int) -> Iterator[Write]:
        for runner_id in sorted(self._dead_runners & self.runners.keys()):
            key = self.keys.runners + runner_id
            yield Write(key, self._values[key], None)
        ended, self._ended_orphans = self._ended_orphans, {}
        for entry in ended.values():
            if entry.current and entry.record.runner not in self.runners:
                yield transitions.reclaim(self.keys, entry, self._attempts_max, now)
        if self.is_senior:
            for entry in self.backlog.replaced.values():
                if not entry.record.runner:
                    yield transitions.cancel(self.keys, entry, now, "a newer job with the same key has replaced it")

    def _schedules(self) -> Iterator[tuple[str, Schedule | None, ScheduleRecord | None]]:
        """Yield the owned functions that have a schedule, deployed or stored."""
        for function in self.owned:
            schedule, value = self._functions[function].schedule, self._values.get(self.keys.schedules + function)
            if schedule is not None or value is not None:
                yield function, schedule, None if value is None else records.SCHEDULE.try_read(value)

    def _run_schedules(self, now: int) -> Iterator[Write]:
        """Make a job for each schedule that is due and whose previous job has ended, and store its next time."""
        for function, schedule, stored in self._schedules():
            key = self.keys.schedules + function
            if schedule is None:
                yield Write(key, self._values[key], None)
                continue
            jobs: tuple[tuple[str, bytes], ...] = ()
            if stored is not None and (stored.text, stored.timezone) == (schedule.text, schedule.timezone):
                if stored.next > now or schedule_key(function) in self.backlog.lines:
                    continue
                jobs = self._scheduled_job(function, stored.next, now)
            following = ScheduleRecord(FORMAT, schedule.text, schedule.timezone, schedule.next_after(now))
            yield Write(key, self._values.get(key), records.encode(following), others=jobs)

    def _scheduled_job(self, function: str, time: int, now: int) -> tuple[tuple[str, bytes], ...]:
        moment = datetime.fromtimestamp(time // SECOND, UTC).replace(microsecond=time % SECOND // 1000, tzinfo=None)
        job_id, deployed = f"{function}@{moment.isoformat()}Z", self._functions[function]
        if job_id in self.backlog.jobs:
            return ()
        record = JobRecord(
            FORMAT, function, now, now, NO_ARGUMENTS, deployed.policy.keep, deployed.priority, schedule_key(function)
        )
        return ((self.keys.jobs + job_id, records.encode(replace(record, reserve=records.RESERVE))),)

    def _claim(self, batch: Batch, now: int) -> None:
        """Claim the most urgent jobs that the limits allow, until the workers have enough."""
        backlog = self.backlog
        while self._passed_over:
            backlog.offer(self._passed_over.pop())
        room = self.workers * SLOT - self._load
        if room <= 0 or len(self._refused) >= REFUSED_MAX:
            return
        firsts: list[tuple[Rank, Entry]] = []
        claimed: Counter[str] = Counter()
        for function in self.owned:
            self._push_first(firsts, function, 0, now)
        has_suspect = False
        while firsts and room > 0 and not batch.is_full:
            _, entry = heapq.heappop(firsts)
            record, policy = entry.record, self._functions[entry.record.function].policy
            backlog.pop_ready(entry)
            is_suspect = record.interruptions >= SUSPECT_INTERRUPTIONS
            has_suspect = has_suspect or (is_suspect and self._is_suspect_active())
            is_refused = bool(self._refused) and self.keys.jobs + entry.id in self._refused
            if entry.id in self.runs or is_refused or (is_suspect and has_suspect):
                self._passed_over.append(entry)
            else:
                batch.add(transitions.claim(self.keys, entry, self.id, policy, entry.timed_out, now))
                batch.popped.append(entry)
                room -= self._weight(record.function)
                claimed[record.function] += 1
                has_suspect = has_suspect or is_suspect
                if policy.start_interval:  # a little credit makes up for late turns
                    earliest = max(self._paused.get(record.function, 0), now - 2 * MS)
                    self._paused[record.function] = earliest + policy.start_interval
                if (policy.concurrency or record.key) and batch.turn is None:
                    batch.turn = self._next_turn()
            self._push_first(firsts, record.function, claimed[record.function], now)

    def _push_first(self, firsts: list[tuple[Rank, Entry]], function: str, claimed: int, now: int) -> None:
        """Add a function's next job to the candidates, if its limits allow one more than those `claimed` already."""
        entry = self.backlog.peek_ready(function)
        if entry is None or self._paused.get(function, 0) > now:
            return
        concurrency = self._functions[function].policy.concurrency
        if not concurrency or self.backlog.active_by_function[function] + claimed < concurrency:
            heapq.heappush(firsts, (ready_rank(entry), entry))

    def _is_suspect_active(self) -> bool:
        return any(entry.record.interruptions >= SUSPECT_INTERRUPTIONS for entry in self.backlog.active.values())

    def _next_turn(self) -> Write:
        self._turns += 1
        return Write(self.keys.turn, self._values.get(self.keys.turn), f"{self.id} {self._turns:016x}".encode())

    def _weight(self, function: str) -> int:
        policy = self._functions[function].policy
        if policy.start_interval or not policy.rerun:
            return SLOT
        if policy.overlap > 1:
            return -(-SLOT // policy.overlap)
        return max(WEIGHT_MIN, min(SLOT, self._durations.get(function, SLOT)))

    def _sweep(self, batch: Batch, now: int) -> Iterator[Write]:
        """Delete expired jobs, and the signals of jobs that are gone. A child stays as long as its parent."""
        while self._parentless:
            entry = self._parentless.pop()
            if entry.current:
                yield self._delete(batch, entry)
        for entry in self.backlog.pop_expired(now):
            parent = entry.record.parent
            if parent is None:
                yield self._delete(batch, entry)
            else:
                self._held.setdefault(replace(parent, step=""), HeldChildren(now)).entries.append(entry)
        for ref in list(self.backlog.unowned_signals):
            if self.backlog.job_of(ref) is not None:
                del self.backlog.unowned_signals[ref]
                continue
            data = DataKeys(self.keys.queue, ref).prefix
            for name in sorted(self.backlog.signals[ref]):
                key = self.keys.signal(ref, name)
                yield Write(key, self._values[key], None, delete_prefix=data)
                data = ""

    def _delete(self, batch: Batch, entry: Entry) -> Write:
        write = transitions.delete(self.keys, entry)
        self._refused.pop(write.key, None)  # a deletion needs no room
        batch.popped.append(entry)
        return write

    def _summarize(self) -> Iterator[Write]:
        if self._summary_is_stale:
            self._summary_is_stale = False
            stored, summary = self._values.get(self.keys.summary), records.encode(self.backlog.summary())
            if summary != stored:
                yield Write(self.keys.summary, stored, summary)

    # -- the fate of a transaction ------------------------------------------------------------------------------------
    def committed(self, batch: Batch) -> None:
        """Note that the transaction was applied."""
        for write in batch.all_writes():
            self._echoes[write.key] += 1
            self._apply(write.key, write.value, write.record)
        self._writes_max = min(2 * self._writes_max, self._operations_max)

    def rejected(self, batch: Batch) -> None:
        """Note that a comparison has failed, or that the transaction's fate is unknown."""
        self._restore(batch)
        self.lose_sync()

    def refused(self, batch: Batch, now: int) -> None:
        """Note that the store had no room for the transaction. Smaller ones follow, so that the rest gets through."""
        self._restore(batch)
        self._writes_max = max(1, len(batch.writes) // 2)
        if len(batch.writes) == 1:
            self._refused[batch.writes[0].key] = now + REFUSAL_PAUSE

    def _restore(self, batch: Batch) -> None:
        self._summary_is_stale = True
        for entry in batch.popped:
            if entry.record.ended:
                self.backlog.keep(entry)
            else:
                self.backlog.offer(entry)

    # -- runs ---------------------------------------------------------------------------------------------------------
    def take_actions(self, now: int) -> Actions:
        """Bring the local runs in line with the records, and return what that takes."""
        actions = Actions([], [], [])
        if not self.in_sync:
            return actions
        touched, self._touched = self._touched, {}
        for job_id in touched:
            entry, run = self.backlog.jobs.get(job_id), self.runs.get(job_id)
            is_mine = entry is not None and entry.record.runner == self.id
            is_wanted = entry is not None and is_mine and entry.record.state == "running"
            if run is None and entry is not None and is_mine:
                function = entry.record.function
                run = self.runs[job_id] = LocalRun(function, self._weight(function), now)
                run.is_short = run.weight < SLOT and self._functions[function].policy.overlap == 1
                self._load += run.weight
                if is_wanted and not self.draining:
                    actions.start.append(entry)
                else:
                    self.finished(job_id, NotStarted())
            elif run is not None and run.outcome is not None and not is_mine:
                del self.runs[job_id], self._finished[job_id]
            elif run is not None and run.outcome is None and not is_wanted and not run.stopped:
                run.stopped = True
                actions.stop.append(job_id)
        if self._recall_all or now >= self._stuck_at():
            actions.recall.extend(self._recall())
        return actions

    def _stuck_at(self) -> int:
        """Return the time at which the oldest job that was claimed as a short one is overdue."""
        for run in self.runs.values():
            if run.is_short and run.outcome is None:
                return run.since + STUCK
        return NEVER

    def _recall(self) -> Iterator[str]:
        for job_id, run in self.runs.items():
            if run.outcome is None and not run.recalled and (self._recall_all or run.is_short):
                self._load += SLOT - run.weight
                run.weight, run.recalled, run.is_short = SLOT, True, False
                self._durations.pop(run.function, None)
                yield job_id
        self._recall_all = False

    # -- time ---------------------------------------------------------------------------------------------------------
    def next_deadline(self, now: int) -> int:
        """Return when to call `plan` even if nothing happens, provided that it has just returned None."""
        if not self.in_sync:
            return NEVER
        if self._touched:
            return now
        times = [self.backlog.next_due(), self._stuck_at(), self._next_housekeeping(), *self._refused.values()]
        times += [until for until in self._paused.values() if until > now]
        times += [stored.next for _, _, stored in self._schedules() if stored is not None and stored.next > now]
        return min(times + [held.check_at for held in self._held.values()])

    def is_idle(self) -> bool:
        """Return whether no job runs here or waits for this job runner, provided that `plan` has just returned None."""
        paced = (function for function in self.owned if self._functions[function].policy.start_interval)
        return not self.runs and not self.orphans() and not any(map(self.backlog.peek_ready, paced))
