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
  * Every claim compares the queue's `paused` key, so no job begins after a pause, whatever the scheduler has seen.
  * Limits and keys are computed from the records, so they count the runs of all job runners. A claim that depends on
    them also swaps the queue's `turn` key, so it fails if the scheduler has missed another such claim.
  * `concurrency` and pauses also reach across queues; see `neighbours`.
  * Hosts that share a store also share the claims of a function without limits; see `sharing`. Its owner alone keeps
    its schedules and cancels its expired jobs. `versions` says which of the hosts may claim a job.
"""

import heapq
import math
from collections import Counter
from collections.abc import Iterator, Mapping
from itertools import islice
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.base.types import MS, SECOND
from zcluster.jobs.model import records, transitions
from zcluster.jobs.model.backlog import Backlog, Deadlines, Entry, Rank, ready_rank
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import JobRecord, QueueKeys, RunnerRecord
from zcluster.jobs.model.schedule import CLOCK_TOLERANCE, NEVER, Schedule
from zcluster.jobs.model.transitions import (
    SUSPECT_INTERRUPTIONS,
    Declined,
    NotStarted,
    Outcome,
    Policy,
    Suspended,
    Write,
)
from zcluster.jobs.runner.neighbours import Neighbours, QueueView, Usage
from zcluster.jobs.runner.sharing import ABSTENTION, Peers, bucket_of
from zcluster.jobs.runner.sweeper import Sweeper
from zcluster.jobs.runner.timetable import Declared, Timetable
from zcluster.jobs.runner.versions import Versions
from zcluster.jobs.runner.workload import SHARED, Actions, Workload
from zcluster.jobs.workflow import rate

HOUSEKEEPING_INTERVAL: Final = 500 * MS
"""The time between summaries, and between deletions of expired jobs."""
REFUSAL_PAUSE: Final = SECOND
PAUSE_MAX: Final = 10 * SECOND
"""A run pauses its function for no longer than this beyond its `rate`, even if it has read another clock."""
REFUSED_MAX: Final = 64
"""Nothing is claimed while the store has no room for this many writes."""
BATCH_BYTES: Final = 512 << 10
WRITE_OPERATIONS_MAX: Final = 8
"""A job's two comparisons and record, its traceback, attempt and `begun`, its parent's signal and its unique key."""


class Deployed(NamedTuple):
    """A function that the job runner has. `home` is its own queue, unless that is the scheduler's."""

    policy: Policy
    schedule: Schedule | None = None
    priority: int = 0
    home: str = ""

    @classmethod
    def of(cls, spec: JobSpec, queue: str) -> Deployed:
        """Return a function as the scheduler of a queue sees it. Its schedule belongs to its own queue."""
        interval = 0 if spec.rate is None else rate.start_interval(spec.rate)
        shared = {name: getattr(spec, name) for name in Policy._fields if name != "start_interval"}
        policy = Policy(start_interval=interval, **shared)
        if spec.queue == queue or spec.name.startswith(records.HOOK_PREFIX):  # a hook is at home in every queue
            return cls(policy, spec.schedule, spec.priority)
        return cls(policy, None, spec.priority, spec.queue)


class Batch:
    """The writes of one transaction. A job is written once in it at most.

    Args:
        write_operations_max: the most that one write may take.

    Attributes:
        popped, expired: the jobs that left the backlog's ready and expiring jobs for it.
        turn, unpaused: the conditions of its claims.
        conditions: further ones that concern other queues or hosts, by key.
    """

    def __init__(self, operations_max: int, writes_max: int, write_operations_max: int) -> None:
        self.writes: list[Write] = []
        self.popped: list[Entry] = []
        self.expired: list[Entry] = []
        self.keys: set[str] = set()
        self.turn: Write | None = None
        self.unpaused: Write | None = None
        self.conditions: dict[str, Write] = {}
        self.is_full = False
        self._operations_left = operations_max - 4 - write_operations_max  # the registration and the conditions
        self._writes_max = writes_max
        self._bytes = 0

    def all_writes(self) -> list[Write]:
        """Return the writes, followed by the conditions of the claims."""
        return [*self.writes, *filter(None, (self.turn, self.unpaused)), *self.conditions.values()]

    def maybe_require(self, conditions: list[Write]) -> bool:
        """Add the conditions of the next write. Return False if that write would then not fit."""
        new = {write.key: write for write in conditions if write.key not in self.conditions}
        operations = sum(1 if write.is_check else 2 for write in new.values())
        if self.writes and operations > self._operations_left:
            return False
        self._operations_left -= operations
        self.conditions |= new
        return True

    def add(self, write: Write) -> None:
        self.writes.append(write)
        self.keys.add(write.key)
        self._operations_left -= 3 if write.delete_prefix or write.absent else 2
        self._bytes += 2 * (len(write.key) + len(write.expected or b""))
        for _, value in write.others:
            self._operations_left -= 1
            self._bytes += len(value or b"")
        self.is_full = self._operations_left < 0 or self._bytes > BATCH_BYTES or len(self.writes) >= self._writes_max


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
        claimable: the functions whose jobs it claims: those that it owns, and those that it shares with their owner.
        site: as in its record.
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
        self._values: dict[str, bytes] = {}  # the keys of the queue, except its jobs
        policies = {name: one.policy for name, one in functions.items()}
        declared = {name: Declared(one.schedule, one.priority) for name, one in functions.items() if one.schedule}
        expires = {name: one.expires for name, one in policies.items() if one.expires}
        self.backlog = Backlog(skip_delays, expires, is_adopter=bool(identity.adopts))
        self.workload = Workload(runner_id, policies, self.backlog.jobs)
        self.sweeper = Sweeper(self.keys, self._values, self.backlog)
        self._timetable = Timetable(self.keys, policies, declared, self._values, self.backlog)
        self.registration: bytes | None = None
        self.in_sync = False
        self.runners: dict[str, RunnerRecord] = {}
        self.runs = self.workload.runs
        self.owned: list[str] = []
        self.claimable: list[str] = []
        self.site = identity.site
        self.is_senior = False
        hidden = frozenset(name for name, one in functions.items() if one.policy.hide_arguments)
        limited = frozenset(name for name, one in policies.items() if one.concurrency)
        paced = frozenset(name for name, one in policies.items() if one.start_interval)
        self._identity = replace(identity, hidden=hidden, level=records.LEVEL, limited=limited, paced=paced)
        self._versions = Versions(runner_id, identity.version if identity.site else "")
        self.backlog.is_for_others = self._versions.is_for_others
        self._peers = Peers(runner_id, self.backlog, self._versions)
        self._sites = {identity.site}  # of all job runners
        self._limit_keepers: dict[str, str] = {}  # limited function -> its owner, if that one has a limit too
        self._neighbours = Neighbours({})
        self._homes = {name: one.home for name, one in functions.items() if one.home}
        self._functions = functions
        self._operations_max = self._writes_max = operations_max
        self._attempts_max = attempts_max
        self._registrations = self._turns = 0
        self._echoes: dict[str, int] = {}  # own writes that the watch has yet to deliver
        self._hooks = sorted(name for name in functions if name.startswith(records.HOOK_PREFIX))
        self._unstartable: dict[str, str] = {}  # function -> why its latest run could not begin
        self._unpaused = transitions.unpaused(self.keys)
        self._not_before: dict[str, int] = {}  # function -> no claim before this time
        self._passed_over: list[Entry] = []
        self._refused: dict[str, int] = {}  # key -> no write before this time
        self._lean: set[str] = set()  # jobs whose latest write found no room
        self._expire_later: list[Entry] = []  # expired jobs whose cancellation was not stored
        self._dead_runners: set[str] = set()
        self._ended_orphans: dict[str, Entry] = {}
        self._own_summary: bytes | None = None
        self._housekeeping_at = 0
        self._summary_is_stale = True
        self._is_housekeeping_due = False

    # -- staying in sync ----------------------------------------------------------------------------------------------
    def register(self) -> bytes:
        """Return a new value for the job runner's key. Call `lose_sync` if the put does not succeed."""
        self._registrations += 1
        self.in_sync = False
        self.registration = records.encode(replace(self._identity, serial=self._registrations.to_bytes(8)))
        return self.registration

    def lose_sync(self) -> None:
        """Stop acting until a new registration has come back through the watch."""
        self.registration = None
        self.in_sync = False

    def load(self, listing: Mapping[str, bytes]) -> None:
        """Replace the copy with a listing of the queue. The watch must begin before that listing."""
        self.lose_sync()
        self._echoes.clear()
        for key in [*self._values, *(self.keys.jobs + job_id for job_id in self.backlog.jobs)]:
            if key not in listing:
                self._apply(key, None)
        self.backlog.is_loading = True
        for key, value in listing.items():
            self._apply(key, value)
        self.backlog.is_loading = False

    def change(self, key: str, value: bytes | None) -> None:
        """Apply a change from the watch, unless it only echoes a write that `committed` has applied already."""
        echoes = self._echoes.pop(key, 0)
        if echoes:
            # The write compared this key, so no other change of it lies between the copy and the write.
            if echoes > 1:
                self._echoes[key] = echoes - 1
            elif not self._echoes:
                self._peers.note_echo()
            return
        self._apply(key, value)
        if key == self.key and value is not None and value == self.registration:
            self.in_sync = True
        elif key == self.key and self.in_sync:
            self.lose_sync()

    def _apply(self, key: str, value: bytes | None) -> None:
        """Update the copy of the queue for one key. A value of None means that the key was deleted."""
        keys = self.keys
        if key.startswith(keys.jobs):
            self._apply_job(key[len(keys.jobs) :], value, None)
            return
        is_foreign_summary = key == keys.summary and value not in (self._own_summary, self._values.get(key))
        if is_foreign_summary:
            summary = records.SUMMARY.try_read(value or b"")
            if summary is not None:
                self.backlog.figures.adopt(summary.figures)
        if value is None:
            self._values.pop(key, None)
        else:
            self._values[key] = value
        if key.startswith(keys.signals):
            ref, _, name = key[len(keys.signals) :].partition("/")
            self.backlog.set_signal(ref, name, value is not None)
            self._summary_is_stale = True
        elif key.startswith(keys.stored_schedules):
            self._timetable.set_stored(key[len(keys.stored_schedules) :], value)
        elif key.startswith(keys.runners):
            self._apply_runner(key[len(keys.runners) :], None if value is None else records.RUNNER.try_read(value))

    def _apply_job(self, job_id: str, value: bytes | None, record: JobRecord | None) -> None:
        """Update the backlog. A record that this release cannot read is left alone."""
        if value is not None and record is None:
            known = self.backlog.jobs.get(job_id)
            if known is not None and known.value == value:
                return
            record = records.JOB.try_read(value)
        if self._peers.sharers:
            self._peers.note_change(job_id, record)
        if value is None or record is None:
            self.backlog.remove(job_id)
        else:
            if record.lacks_priority and record.function in self._functions:  # stored with the job's next change
                record = replace(record, priority=self._functions[record.function].priority, lacks_priority=False)
            self.backlog.put(job_id, value, record)
        if self._lean:
            self._lean.discard(self.keys.jobs + job_id)
        if job_id in self.runs or (record is not None and record.runner == self.id):
            self.workload.touched[job_id] = None
        self._summary_is_stale = True

    def _apply_runner(self, runner_id: str, record: RunnerRecord | None) -> None:
        """Record that a job runner has come, changed or gone. Work out again what this one owns, and who is senior."""
        if record is None:
            self.runners.pop(runner_id, None)
            self._dead_runners.discard(runner_id)
        else:
            self.runners[runner_id] = record
            self._peers.note_registration(runner_id)
        runners = self.runners | {self.id: self._identity}
        owners = records.owners(runners)
        self.owned = [function for function in self._functions if owners.get(function) == self.id]
        self._peers.set_runners(runners)
        if self.site and self._versions.set_runners(runners, self.backlog.now):
            self._route_again()
        self.claimable = list(dict.fromkeys([*self.owned, *sorted(self._peers.sharers)]))
        self._sites = {one.site for one in runners.values()}
        self._limit_keepers = {name: owner for name, owner in owners.items() if name in runners[owner].limited}
        ages = [(one.started, name) for name, one in runners.items() if not one.draining]
        self.is_senior = not self.draining and min(ages) == (self._identity.started, self.id)

    def _route_again(self) -> None:
        """Follow a change of the hosts that may claim each job."""
        self.backlog.offer_all()
        self._summary_is_stale = True

    # -- inputs -------------------------------------------------------------------------------------------------------
    @property
    def draining(self) -> bool:
        return self._identity.draining

    @property
    def is_paused(self) -> bool:
        return self.keys.paused in self._values

    def drain(self) -> None:
        """Hand all functions over, and give back the claims that have not started."""
        if not self.draining:
            self._identity = replace(self._identity, draining=True)
            self.owned = []
            self.claimable = []
            self.is_senior = False
            self.workload.drain()
            self.lose_sync()

    def finished(self, job_id: str, outcome: Outcome, duration: int | None = None) -> None:
        """Take the outcome of a run whose task has ended. `duration` is the time that its function took."""
        if isinstance(outcome, Declined):  # its duration says nothing about the function's
            duration = None
        run = self.workload.finish(job_id, outcome, duration)
        run.ended = self.backlog.now
        if duration is not None and self._unstartable:
            self._unstartable.pop(run.function, None)
        if isinstance(outcome, NotStarted) and outcome.pause_until:
            latest = self.backlog.now + self._functions[run.function].policy.start_interval + PAUSE_MAX
            self._not_before[run.function] = min(outcome.pause_until, latest)
            if outcome.reason:
                self._unstartable[run.function] = outcome.reason

    def set_neighbours(self, neighbours: Neighbours) -> None:
        """Take the latest views of the job runner's other queues."""
        self._neighbours = neighbours
        self.backlog.withhold({name for name, home in self._homes.items() if not neighbours.is_open(home)})

    def view(self) -> QueueView:
        """Return what the schedulers of the other queues must know of this one. Call it only while in sync."""
        usages = {}
        room = self.workload.room(self.workers)
        for function in self._identity.limited:
            owner = self._limit_keepers.get(function)
            can_claim = owner == self.id and not self.draining and not self.is_paused
            entry = None
            if can_claim and room[self.workload.pools[function]] > 0:
                entry = self.backlog.peek_ready(function)
            next_rank = None if entry is None else ready_rank(entry)
            turn = self._values.get(self.keys.turns + function)
            usages[function] = Usage(self.backlog.active_by_function[function], turn, owner, next_rank)
        return QueueView(self.is_paused, usages)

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
        if not self.site or self._peers.has_stopped(entry.record.runner, self.backlog.now):
            self._ended_orphans[entry.id] = entry

    def store_filled(self, fill: float, now: int) -> None:
        """Take the share of the store's quota that is in use."""
        if self.is_senior:
            self.sweeper.give_way(fill, now)

    # -- planning -----------------------------------------------------------------------------------------------------
    def plan(self, now: int) -> Batch | None:
        """Return the next transaction, if there is one. Answer with `committed`, `refused` or `rejected`."""
        if not self.in_sync or self._is_catching_up():
            return None
        self.set_time(now)
        self.backlog.advance(now)
        if self.site and self._versions.maybe_end_waits(now):
            self._route_again()
        if self._refused:
            self._refused = {key: until for key, until in self._refused.items() if until > now}
        batch = Batch(self._operations_max, self._writes_max, WRITE_OPERATIONS_MAX + 2 * len(self._hooks))
        self._add_all(batch, self._settle(now))
        self._add_all(batch, self._recover(now))
        self._restore_expired()
        self._add_all(batch, self._expire(batch, now))
        self._add_all(batch, (transitions.park(self.keys, entry) for entry in self.workload.claims_to_park()))
        self._add_all(batch, self._timetable.writes(self.owned, now))
        if self._is_housekeeping_due and self.is_senior:
            self._keep_house(batch, now)
        self._claim(batch, now)
        # Housekeeping waits one turn, so that it does not delay a job that finds the job runner idle.
        self._is_housekeeping_due = now >= self._next_housekeeping()
        if not batch.writes:
            return None
        return batch

    def _is_catching_up(self) -> bool:
        """Return whether the watch has yet to deliver the last transaction, and with it the peers' earlier claims."""
        return bool(self._peers.sharers and self._echoes)

    def _keep_house(self, batch: Batch, now: int) -> None:
        """Summarize and sweep, in a part of the batch: neither these nor the claims may starve the other."""
        self._add_all(batch, self._summarize())
        before = len(batch.writes)
        share = max(1, self._operations_max // 6)
        self._add_all(batch, islice(self.sweeper.writes(now), share))
        if not batch.is_full and len(batch.writes) - before < share:
            self._housekeeping_at = now + HOUSEKEEPING_INTERVAL

    def _next_housekeeping(self) -> int:
        """Return when the summary or a deletion is next due; NEVER unless this job runner is the senior."""
        if not self.is_senior:
            return NEVER
        work_at = 0 if self._summary_is_stale else self.sweeper.next_work()
        return max(self._housekeeping_at, work_at)

    def _add_all(self, batch: Batch, writes: Iterator[Write]) -> None:
        """Add writes until the batch is full. Skip keys that it has already, or that the store has just refused."""
        while not batch.is_full and (write := next(writes, None)) is not None:
            is_refused = write.key in self._refused and write.value is not None  # a deletion needs no room
            if not is_refused and write.key not in batch.keys:
                batch.add(write)

    def _settle(self, now: int) -> Iterator[Write]:
        """Yield the writes that store the outcomes of this job runner's finished runs."""
        for job_id, run in self.workload.finished.items():
            entry = self.backlog.jobs.get(job_id)
            if entry is not None and entry.record.runner == self.id and run.outcome is not None:
                policy = self._functions[run.function].policy
                # The end of a wait is by the run's clock, which may have been set back since.
                ended = run.ended if isinstance(run.outcome, Suspended) else now
                write = transitions.settle(
                    self.keys, entry, run.outcome, policy, self._attempts_max, ended, run.duration
                )
                if write.others or entry.record.undoing is not None:
                    write = self._complete(entry, write, now)
                yield write

    def _complete(self, entry: Entry, write: Write, now: int) -> Write:
        """Add the compensations or hooks of a job's end to its write, and leave out what a full store can spare."""
        if entry.record.undoing is None:
            has_any = self.backlog.has_signal(entry, records.UNDO_SIGNAL)
            write = transitions.with_compensations(self.keys, entry, write, has_any)
        if write.key in self._lean:
            write = transitions.without_attempt(self.keys, entry, write)
        return transitions.with_hooks(self.keys, entry.id, write, self._hooks, now)

    def _recover(self, now: int) -> Iterator[Write]:
        """Yield the writes that remove dead job runners, take back orphaned jobs, and cancel replaced jobs."""
        for runner_id in sorted(self._dead_runners & self.runners.keys()):
            key = self.keys.runners + runner_id
            yield Write(key, self._values[key], None)
        ended = self._ended_orphans
        self._ended_orphans = {}
        for entry in ended.values():
            if entry.current and entry.record.runner not in self.runners:
                yield self._complete(entry, transitions.reclaim(self.keys, entry, now), now)
        if self.is_senior:
            for entry in self.backlog.replaced.values():
                if not entry.record.runner or entry.record.parked:
                    write = transitions.cancel(self.keys, entry, now, "a newer job with the same key has replaced it")
                    yield self._complete(entry, write, now)

    def _expire(self, batch: Batch, now: int) -> Iterator[Write]:
        """Yield the writes that cancel the jobs which have not begun in time."""
        for function, expiring in self._expiring():
            while expiring.next_time() <= now:
                entry = expiring.pop()
                batch.expired.append(entry)
                write = transitions.expire(self.keys, entry, self._functions[function].policy.expires, now)
                if write.key in batch.keys or write.key in self._refused:
                    self._expire_later.append(batch.expired.pop())
                yield self._complete(entry, write, now)

    def _restore_expired(self) -> None:
        """Return to the backlog the expired jobs whose cancellation was not stored, for another try."""
        while self._expire_later:
            entry = self._expire_later.pop()
            if entry.current:
                self.backlog.expiring[entry.record.function].add(entry)

    def _expiring(self) -> Iterator[tuple[str, Deadlines]]:
        """Yield each function of this job runner that has had expiring jobs, with their deadlines."""
        expiring = self.backlog.expiring
        if not expiring:
            return
        for function in self.owned:
            if function in expiring:
                yield function, expiring[function]

    def _claim(self, batch: Batch, now: int) -> None:
        """Claim the most urgent jobs that the limits allow, until the workers have enough.

        A *suspect* is a job that has lost several job runners in a row. Only one suspect runs at a time.
        """
        backlog = self.backlog
        while self._passed_over:
            backlog.offer(self._passed_over.pop())
        self._peers.begin_round()
        if self.is_paused or len(self._refused) >= REFUSED_MAX:
            return
        firsts: list[tuple[Rank, Entry]] = []  # a heap with the next job of each function
        claimed: Counter[str] = Counter()
        pools = self.workload.pools
        room = self.workload.room(self.workers)
        for function in self.claimable:
            if room[pools[function]] > 0:
                self._push_first(firsts, function, 0, now)
        has_suspect = False
        while firsts and not batch.is_full:
            _, entry = heapq.heappop(firsts)
            record = entry.record
            policy = self._functions[record.function].policy
            if room[pools[record.function]] <= 0:
                continue
            is_left = self._peers.maybe_leave(entry, now)
            has_conditions = not is_left and (self._neighbours.views or record.key)
            if has_conditions and not batch.maybe_require(self._conditions(record)):
                return
            backlog.pop_ready(entry)
            is_suspect = record.interruptions >= SUSPECT_INTERRUPTIONS
            has_suspect = has_suspect or (is_suspect and self._is_suspect_active())
            key = self.keys.jobs + entry.id
            is_expired = (record.expires or policy.expires) and backlog.begin_by(record) <= now
            if is_left or entry.id in self.runs or key in self._refused or key in batch.keys or is_expired:
                self._passed_over.append(entry)
            elif is_suspect and record.interruptions > max(self._attempts_max, SUSPECT_INTERRUPTIONS):
                batch.add(self._complete(entry, transitions.give_up(self.keys, entry, policy, now), now))
                batch.popped.append(entry)
            elif is_suspect and has_suspect:
                self._passed_over.append(entry)
            else:
                self._add_claim(batch, entry, policy, now)
                room[pools[record.function]] -= self.workload.weight(record.function)
                claimed[record.function] += 1
                has_suspect = has_suspect or is_suspect
            self._push_first(firsts, record.function, claimed[record.function], now)

    def _conditions(self, record: JobRecord) -> list[Write]:
        """Return what the claim of a job must compare and swap because of other queues and hosts.

        With one turn key, hosts would fail each other's claims of unrelated keys, so they swap that of a key's bucket.
        Where job runners with and without a site meet, the later one sees the other, and swaps both keys.
        """
        conditions = self._conditions_across_queues(record) if self._neighbours.views else []
        if record.key and any(self._sites):
            conditions.append(self._next_turn(f"{self.keys.turn}-{bucket_of(record.key)}"))
        return conditions

    def _conditions_across_queues(self, record: JobRecord) -> list[Write]:
        """Return what the claim of a job must compare and swap because of the other queues."""
        function = record.function
        conditions = []
        if record.adoptable and function in self._homes:
            conditions.append(transitions.unpaused(QueueKeys(self._homes[function])))
        if function in self._identity.limited:
            conditions.append(self._next_turn(self.keys.turns + function))
            conditions += self._neighbours.conditions(function)
        return conditions

    def _add_claim(self, batch: Batch, entry: Entry, policy: Policy, now: int) -> None:
        """Add a job's claim to the batch, with its conditions: the queue is not paused, and no claim was missed."""
        record = entry.record
        routing = self._versions.routing_of_claim(record)
        batch.add(transitions.claim(self.keys, entry, self.id, policy, entry.timed_out, now, routing))
        batch.popped.append(entry)
        batch.unpaused = self._unpaused
        if policy.start_interval:  # a little credit makes up for late turns
            earliest = max(self._not_before.get(record.function, 0), now - 2 * MS)
            self._not_before[record.function] = earliest + policy.start_interval
        needs_turn = policy.concurrency or (record.key and "" in self._sites)
        if needs_turn and batch.turn is None:
            batch.turn = self._next_turn(self.keys.turn)

    def _push_first(self, firsts: list[tuple[Rank, Entry]], function: str, claimed: int, now: int) -> None:
        """Add a function's next job to the candidates, if its limits allow one more than those `claimed` already."""
        entry = self.backlog.peek_ready(function)
        if entry is None or self._not_before.get(function, 0) > now:
            return
        concurrency = self._functions[function].policy.concurrency
        rank = ready_rank(entry)
        if concurrency:
            share = self._neighbours.share(function, concurrency, rank, self.runners)
            if self.backlog.active_by_function[function] + claimed >= share:
                return
        heapq.heappush(firsts, (rank, entry))

    def _is_suspect_active(self) -> bool:
        """Return whether any job runner has a job that has lost several job runners in a row."""
        return any(entry.record.interruptions >= SUSPECT_INTERRUPTIONS for entry in self.backlog.active.values())

    def _next_turn(self, key: str) -> Write:
        """Return a swap of a turn key. It fails if another job runner has swapped it unseen."""
        self._turns += 1
        return Write(key, self._values.get(key), f"{self.id} {self._turns:016x}".encode())

    def _summarize(self) -> Iterator[Write]:
        """Yield the write of the queue's summary, if that has changed."""
        if self._summary_is_stale:
            self._summary_is_stale = False
            self.backlog.figures.retain(self.backlog.functions(), *(one.functions for one in self.runners.values()))
            summary = records.encode(replace(self.backlog.summary(), unstartable=self._stranded() | self._unstartable))
            stored = self._values.get(self.keys.summary)
            self._own_summary = summary
            if summary != stored:
                yield Write(self.keys.summary, stored, summary)

    def _stranded(self) -> dict[str, str]:
        """Return by function why jobs wait that only a host which does not claim them may be able to run."""
        reasons: dict[str, str] = {}
        for entry in self.backlog.declined.values():
            if entry.record.function not in reasons and self._versions.is_stranded(entry.record):
                reasons[entry.record.function] = (
                    f"job {entry.id} does not fit the code of the host that runs this function; deploy on all hosts"
                )
        return reasons

    # -- the fate of a transaction ------------------------------------------------------------------------------------
    def committed(self, batch: Batch) -> None:
        """Note that the transaction was applied."""
        echoes = self._echoes
        jobs = self.keys.jobs
        for write in batch.all_writes():
            if write.is_check:
                continue
            for key, value in write.others:
                if key.startswith(jobs):  # a new job of a schedule or a hook, on which the next plan depends
                    echoes[key] = echoes.get(key, 0) + 1
                    self._apply(key, value)
            echoes[write.key] = echoes.get(write.key, 0) + 1
            if write.record is None:
                self._apply(write.key, write.value)
            else:
                self._apply_job(write.key[len(jobs) :], write.value, write.record)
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
            write = batch.writes[0]
            if write.record is not None and write.key not in self._lean:
                self._lean.add(write.key)
            else:
                self._refused[write.key] = now + REFUSAL_PAUSE

    def _restore(self, batch: Batch) -> None:
        """Put back what was taken from the backlog and the sweeper for a transaction that did not go through."""
        self._summary_is_stale = True
        self._expire_later += batch.expired
        for entry in batch.popped:
            self.backlog.offer(entry)
        for write in batch.writes:
            self.sweeper.restore(write)

    # -- runs ---------------------------------------------------------------------------------------------------------
    def take_actions(self, now: int) -> Actions:
        """Bring the local runs in line with the records, and return what that takes."""
        if not self.in_sync:
            return Actions([], [], [])
        actions = self.workload.take_actions(now)
        if self.workload.parked:
            parked = (run.claim.record for run in self.workload.parked.values())
            is_held = self.is_paused or any(one.adoptable and one.function in self.backlog.withheld for one in parked)
            actions.recall.extend(self.workload.recall_parked(math.inf if is_held else self._top_priority(now)))
        if self.workload.parked and self._peers.sharers:
            for job_id in self._peers.recall_parked(self.workload.parked, now):
                actions.recall.append(job_id)
                self._not_before[self.runs[job_id].function] = now + ABSTENTION
        return actions

    def _top_priority(self, now: int) -> float:
        """Return the highest priority among the jobs that could have a worker if the parked claims were given back."""
        parked = [run.claim.record for run in self.workload.parked.values()]
        firsts: list[tuple[Rank, Entry]] = []
        for function in self.claimable:
            if self.workload.pools[function] != SHARED:
                continue
            entry = self.backlog.peek_ready(function)
            if entry is not None:
                freed = sum(one.function == function and one.priority < entry.record.priority for one in parked)
                self._push_first(firsts, function, -freed, now)
        if not firsts:
            return -math.inf
        _, most_urgent = firsts[0]
        return most_urgent.record.priority

    # -- time ---------------------------------------------------------------------------------------------------------
    def set_time(self, now: int) -> None:
        """Take the time of day, also before `load`, `change` and `finished`. A setback restarts all timers."""
        was_set_back = now < self.backlog.now - CLOCK_TOLERANCE
        self.backlog.now = now
        if was_set_back:
            self._not_before.clear()  # the runs keep their `rate` themselves
            self._refused.clear()
            self._housekeeping_at = 0
            self.backlog.restart_timers()
            self.workload.restart_timers(now)
            self.sweeper.restart_timers(now)
            self._peers.restart_timers()
            self._timetable.check_again()

    def next_deadline(self, now: int) -> int:
        """Return when to call `plan` even if nothing happens, provided that it has just returned None."""
        if not self.in_sync or self._is_catching_up():
            return NEVER
        times = [self.backlog.next_due(), self.workload.next_deadline(now), self._next_housekeeping()]
        times += [until for until in self._not_before.values() if until > now]
        times += [expiring.next_time() for _, expiring in self._expiring()]
        times += [self._timetable.next_time(self.owned, now), self.sweeper.next_parent_check()]
        return min(*times, self._peers.claimable_at, *self._refused.values())

    def is_idle(self) -> bool:
        """Return whether no job runs here or waits for this job runner, provided that `plan` has just returned None."""
        if self._is_catching_up() or self._peers.claimable_at != NEVER:
            return False
        paced = (function for function in self.owned if self._functions[function].policy.start_interval)
        if self.runs or self.orphans():
            return False
        return self.is_paused or not (any(map(self.backlog.peek_ready, paced)) or self.backlog.has_held(self.owned))
