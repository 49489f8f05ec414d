"""Schedulers around a dictionary that stands for the store, and a model that judges every write and every start.

The model knows the promises of the manual, and nothing of how the scheduler keeps them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Mapping
from typing import Any

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import backlog, records, transitions
from zcluster.jobs.model.records import FORMAT, JobRecord, PauseRecord, QueueKeys, RunnerRecord, StoredSchedule
from zcluster.jobs.model.schedule import Schedule
from zcluster.jobs.model.transitions import (
    FRESH_CLAIM,
    NotStarted,
    Outcome,
    Policy,
    Returned,
    Version,
    Write,
    add_write,
)
from zcluster.jobs.runner.scheduler import Batch, Deployed, Scheduler
from zcluster.jobs.runner.sweeper import SPARED
from zcluster.jobs.values import NO_ARGUMENTS, NONE

KEYS = QueueKeys("q")
DAY = 86_400 * SECOND
START = 1_800_000_000 * SECOND
ATTEMPTS_MAX = 3
HOOK = records.HOOK_PREFIX + "alert"


def function(schedule=None, **policy: Any) -> Deployed:
    return Deployed(Policy(**{"keep": DAY} | policy), schedule)


class Transaction:
    def __init__(self) -> None:
        self.comparisons: list[tuple[str, bytes | None]] = []
        self.changes: list[tuple[str, bytes | None]] = []
        self.prefixes: list[str] = []

    def compare(self, key: str, value: bytes | None) -> None:
        self.comparisons.append((key, value))

    def put(self, key: str, value: bytes) -> None:
        self.changes.append((key, value))

    def delete(self, key: str) -> None:
        self.changes.append((key, None))

    def delete_prefix(self, prefix: str) -> None:
        self.prefixes.append(prefix)


class Process:
    """One run of a job. `fenced`: its job runner was replaced while alive, so it may overlap with the next run."""

    def __init__(self, runner: Runner, job_id: str, claim: bytes) -> None:
        self.runner = runner
        self.id = job_id
        self.claim = claim
        self.record = records.JOB.read(job_id, claim)
        self.stopping = self.recalled = self.fenced = False
        self.has_begun = not runner.world.workers_are_busy


class Runner:
    """A scheduler with the part of its loop that does not concern threads.

    The option `site` puts it on one of several hosts. `skew` sets that host's clock ahead; `version` names its code.
    """

    def __init__(self, world: World, name: str, functions: Mapping[str, Deployed], workers: int, **options: Any):
        self.site = options.pop("site", "")
        self.skew = options.pop("skew", 0)
        places = dict.fromkeys(functions, ("q", 0))
        identity = RunnerRecord(FORMAT, world.tick() + self.skew, 0, "", (), places, not self.site, site=self.site)
        identity = replace(identity, version=options.pop("version", "v1" if self.site else ""))
        options = {"operations_max": 1000, "attempts_max": ATTEMPTS_MAX} | options
        self.scheduler = Scheduler("q", name, identity, functions, workers=workers, **options)
        self.world = world
        self.id = name
        self.alive = True
        self.operations_max = options["operations_max"]
        self.seen = len(world.history)
        self.scheduler.set_time(self.now)
        self.scheduler.load(world.listing())

    @property
    def now(self) -> int:
        return self.world.now + self.skew

    def read_watch(self, count: int | None = None) -> None:
        changes = self.world.history[self.seen :][:count]
        self.seen += len(changes)
        self.scheduler.set_time(self.now)
        for key, value in changes:
            self.scheduler.change(key, value)

    def observe(self) -> None:
        scheduler, world = self.scheduler, self.world
        for name in list(scheduler.runners):
            if world.runners[name].site == self.site and not world.runners[name].alive:
                scheduler.runner_died(name)
        for entry in scheduler.orphans():
            owner = world.runners[entry.record.runner]
            is_running = any(run.runner is owner and run.id == entry.id for run in world.processes)
            if owner.site != self.site or owner.alive or not is_running:
                scheduler.orphan_ended(entry)
        for job_id in scheduler.workload.overdue(self.now):
            if any(run.runner is self and run.id == job_id and not run.has_begun for run in world.processes):
                scheduler.workload.not_begun(job_id)
        for parent in scheduler.sweeper.parents_to_check(self.now):
            if KEYS.jobs + parent.id not in world.store:
                scheduler.sweeper.parent_gone(parent)

    def prepare(self) -> tuple[Batch, Transaction] | None:
        scheduler = self.scheduler
        if scheduler.registration is None:
            self.world.change(scheduler.key, scheduler.register())
        if not scheduler.in_sync:
            return None
        self.act()
        self.observe()
        batch = scheduler.plan(self.world.tick() + self.skew)
        if batch is None:
            return None
        transaction = Transaction()
        transaction.compare(scheduler.key, scheduler.registration)
        for write in batch.all_writes():
            add_write(transaction, write)
        size = len(transaction.comparisons) + len(transaction.changes) + len(transaction.prefixes)
        assert size <= self.operations_max or len(batch.writes) == 1
        return batch, transaction

    def turn(self) -> bool:
        """Take one turn without faults, and return whether there is more to do."""
        self.read_watch()
        prepared = self.prepare()
        if prepared is None:
            return not self.scheduler.in_sync or self.scheduler.next_deadline(self.now) <= self.now
        self.commit(*prepared)
        return True

    def commit(self, batch: Batch, transaction: Transaction) -> None:
        if self.world.is_too_large(transaction):
            self.scheduler.refused(batch, self.now)
        elif self.world.apply(transaction):
            self.scheduler.committed(batch)
        else:
            self.scheduler.rejected(batch)
        self.act()

    def act(self) -> None:
        start, stop, recall = self.scheduler.take_actions(self.now)
        for entry in start:
            self.world.start(Process(self, entry.id, entry.value))
        for run in self.world.processes:
            if run.runner is self:
                run.stopping = run.stopping or run.id in stop
                run.recalled = run.recalled or run.id in recall


class World:
    def __init__(self, functions: Mapping[str, Deployed]) -> None:
        self.functions = functions
        self.now = START
        self.store: dict[str, bytes] = {}
        self.history: list[tuple[str, bytes | None]] = []
        self.runners: dict[str, Runner] = {}
        self.processes: list[Process] = []
        self.started: list[str] = []
        self.is_full = False
        self.workers_are_busy = False  # a run that is started waits until `begin`
        self.was_nearly_full = False
        self.jobs: dict[str, JobRecord] = {}
        self.endings: dict[str, JobRecord] = {}
        self.results: dict[tuple[str, int], bytes] = {}  # a job and its claim's serial -> what the run has returned
        self._failures: list[tuple[str, JobRecord]] = []
        self._claims_started: set[tuple[str, bytes]] = set()
        self._created: Counter[str] = Counter()
        self._set_back = 0  # the sum of the clock's steps back
        self._set_back_before: dict[str, int] = {}  # that sum when each job was made

    def set_clock(self, now: int) -> None:
        self._set_back += max(0, self.now - now)
        self.now = now

    def _now_for(self, job_id: str) -> int:
        """Return what the clock would show if it had not been set back since this job was made."""
        return self.now + self._set_back - self._set_back_before[job_id]

    def tick(self) -> int:
        self.now += 1000
        return self.now

    # -- the store ----------------------------------------------------------------------------------------------------
    def listing(self) -> dict[str, bytes]:
        return {key: value for key, value in sorted(self.store.items()) if key.startswith(KEYS.prefix)}

    def change(self, key: str, value: bytes | None) -> None:
        before = self.store.pop(key, None)
        if value is not None:
            self.store[key] = value
        if key.startswith(KEYS.prefix) and (value is not None or before is not None):
            self.history.append((key, value))
        if key.startswith(KEYS.jobs):
            self._judge_change(key.removeprefix(KEYS.jobs), before, value)

    def is_too_large(self, transaction: Transaction) -> bool:
        def size(key: str, value: bytes | None) -> int:
            return 0 if value is None else len(key) + len(value) + 160

        return self.is_full and sum(size(k, v) - size(k, self.store.get(k)) for k, v in transaction.changes) > 0

    def apply(self, transaction: Transaction) -> bool:
        assert len(dict(transaction.changes)) == len(transaction.changes), "etcd refuses a key that comes twice"
        if any(self.store.get(key) != value for key, value in transaction.comparisons):
            return False
        for prefix in transaction.prefixes:
            for key in [key for key in self.store if key.startswith(prefix)]:
                self.change(key, None)
        for key, value in transaction.changes:
            self.change(key, value)
        self._judge_transaction(transaction)
        return True

    def write(self, write: Write) -> None:
        transaction = Transaction()
        add_write(transaction, write)
        assert self.apply(transaction)

    # -- the model ----------------------------------------------------------------------------------------------------
    def _judge_change(self, job_id: str, before: bytes | None, value: bytes | None) -> None:
        old = self.jobs.pop(job_id, None)
        if value is None:
            assert old is not None
            self._judge_deletion(job_id, old)
            return
        new = self.jobs[job_id] = records.JOB.read(job_id, value)
        if new.ended:
            self.endings[job_id] = new
        if old is None:
            self._set_back_before[job_id] = self._set_back
            self._created[job_id] += 1
            assert self._created[job_id] == 1, f"{job_id} was made twice"
            return
        assert old.state != "done", "a job has one outcome"
        if new.state == "running":
            assert KEYS.paused not in self.store, "nothing begins in a paused queue"
            if old.state != "running" and not old.parked:
                self._judge_claim(job_id, old, new)
        elif new.state == "cancelled" and old.state != "cancelled" and new.error.startswith("it expired"):
            assert not old.started and self._expires_at(old) <= self._now_for(job_id), (
                "only a job that is late to begin expires"
            )
        elif new.state == "done":
            serials = (old.serial, old.serial - 1) if old.parked else (old.serial,)
            results = [self.results.get((job_id, serial)) for serial in serials]
            assert new.result in results, "the result is that of the last claim"
        elif new.state == "failed" and old.state != "failed":
            is_poison = new.deaths >= ATTEMPTS_MAX or new.interruptions > ATTEMPTS_MAX
            assert is_poison or new.failures == self.functions[new.function].policy.retries + 1
            self._failures.append((job_id, new))

    def _judge_transaction(self, transaction: Transaction) -> None:
        while self._failures:
            job_id, failed = self._failures.pop()
            if HOOK in self.functions and failed.function != HOOK:
                assert records.hook_id(job_id, failed, 0) in self.jobs, "a failure is stored together with its hook"
        for key, value in transaction.changes:
            record = self.jobs.get(job_id := key.removeprefix(KEYS.jobs))
            if value is not None and record is not None and record.unique:
                holds = (
                    self.store.get(KEYS.uniques + record.unique) == records.reference(job_id, record.created).encode()
                )
                assert holds == (not record.ended), "a job holds its unique text exactly until it ends"

    def _judge_deletion(self, job_id: str, old: JobRecord) -> None:
        assert old.ended and not old.runner, f"{job_id} was lost"
        assert old.parent is None or old.parent.id not in self.jobs, "a child is kept as long as its parent"
        if old.state == "failed":
            keep = self.functions[old.function].policy.keep_failed
            assert keep is not None and old.ended + keep <= self._now_for(job_id), "a failed job never gives way"
            hook = self.jobs.get(records.hook_id(job_id, old, 0))
            assert hook is None or hook.ended or hook.queued != hook.created, "a failed job stays for its hooks"
        elif len(self.endings) <= backlog.KEPT_MAX:
            assert old.ended + (min(old.keep, SPARED) if self.was_nearly_full else old.keep) <= self._now_for(job_id)

    def _expires_at(self, record: JobRecord) -> float:
        expires = record.expires or self.functions[record.function].policy.expires
        return max(record.queued, record.due) + expires if expires and not record.started else math.inf

    def _judge_claim(self, job_id: str, old: JobRecord, new: JobRecord) -> None:
        assert old.state == "waiting" and not old.runner, "only a waiting job is claimed"
        assert KEYS.runners + new.runner in self.store, "a job runner without its lease claims nothing"
        signal = old.wait.signal if old.wait is not None and old.wait.pending else ""
        is_signalled = signal and KEYS.signal(records.reference(job_id, old.created), signal) in self.store
        assert is_signalled or (old.due <= self._now_for(job_id) if old.due else not signal), (
            "a job does not start early"
        )
        assert new.started < self._expires_at(old), "an expired job is not claimed"
        others = [record for name, record in self.jobs.items() if name != job_id]
        limit = self.functions[new.function].policy.concurrency
        assert not limit or sum(bool(one.runner) and one.function == new.function for one in others) < limit
        for name, other in self.jobs.items():
            if name == job_id or not new.key or other.key != new.key:
                continue
            assert not other.runner, "jobs with one key run one at a time"
            if self._now_for(job_id) == self._now_for(name) == self.now:  # or else `queued` may not tell the order
                assert other.state != "waiting" or other.queued > new.queued, "jobs with one key run in order"

    def start(self, process: Process) -> None:
        assert (process.id, process.claim) not in self._claims_started, "a claim is started once"
        self._claims_started.add((process.id, process.claim))
        process.fenced = self.store.get(KEYS.jobs + process.id) != process.claim
        assert process.fenced or all(run.fenced for run in self.processes if run.id == process.id), "two runs at once"
        self.processes.append(process)
        overlap = self.functions[name := process.record.function].policy.overlap
        if overlap > 1:
            peers = [run for run in self.processes if run.runner is process.runner and run.record.function == name]
            assert len(peers) <= overlap * process.runner.scheduler.workers
        self.started.append(process.id)

    # -- actions ------------------------------------------------------------------------------------------------------
    def add_runner(self, workers: int = 2, functions: Mapping[str, Deployed] | None = None, **options: Any) -> Runner:
        name = f"r{len(self.runners):02}"
        self.runners[name] = Runner(self, name, self.functions if functions is None else functions, workers, **options)
        return self.runners[name]

    def enqueue(self, job_id: str, name: str = "f", **fields: Any) -> None:
        now, keep = self.tick(), self.functions[name].policy.keep if name in self.functions else DAY
        record = JobRecord(FORMAT, name, now, now, NO_ARGUMENTS, keep, reserve=records.RESERVE, **fields)
        if record.due and "due_set" not in fields:
            record = replace(record, due_set=now)
        if record.unique:
            self.change(KEYS.uniques + record.unique, records.reference(job_id, now).encode())
        self.change(KEYS.jobs + job_id, records.encode(record))

    def pause(self, is_paused: bool = True) -> None:
        self.change(KEYS.paused, records.encode(PauseRecord(FORMAT, self.now)) if is_paused else None)

    def schedule(self, name: str, function: str, schedule: Schedule, arguments: bytes = NO_ARGUMENTS) -> None:
        stored = StoredSchedule(FORMAT, function, arguments, *schedule, schedule.next_after(self.tick()))
        self.change(KEYS.stored_schedules + name, records.encode(stored))

    def fill(self, share: float) -> None:
        """Tell the job runners how full the store is."""
        self.was_nearly_full = self.was_nearly_full or share > 0.9
        for runner in self.runners.values():
            runner.scheduler.store_filled(share, self.now)

    def begin(self, process: Process) -> bool:
        """Give a worker to a run that has waited for one, as `execute` does. Return whether its function is called."""
        process.has_begun = True
        if self.now - process.record.started <= FRESH_CLAIM:
            return True
        write, transaction = None, Transaction()
        if process.id in self.jobs:
            write = transitions.confirm(KEYS, self.stored(process.id), process.record, self.tick())
        if write is not None:
            assert self.state(process.id) != "cancelled", "a cancelled job does not begin"
            add_write(transaction, transitions.unpaused(KEYS))
            add_write(transaction, write)
        if write is None or not self.apply(transaction):
            self.end(process, NotStarted())
            return False
        process.claim, process.record = write.value, write.record
        return True

    def stored(self, job_id: str) -> Version:
        return Version(job_id, self.store[KEYS.jobs + job_id], self.jobs[job_id])

    def cancel(self, job_id: str) -> None:
        self.write(transitions.cancel(KEYS, self.stored(job_id), self.tick()))

    def retry(self, job_id: str) -> None:
        self.write(transitions.retry(KEYS, self.stored(job_id), self.tick()))

    def signal(self, job_id: str, name: str) -> None:
        self.change(KEYS.signal(records.reference(job_id, self.jobs[job_id].created), name), b"")

    def expire_lease(self, runner: Runner) -> None:
        self.change(runner.scheduler.key, None)
        for process in self.processes:
            process.fenced = process.fenced or (process.runner is runner and runner.alive)

    def end(self, process: Process, outcome: Outcome, duration: int | None = None) -> None:
        self.processes.remove(process)
        if isinstance(outcome, Returned):
            self.results[process.id, process.record.serial] = outcome.result
        if process.runner.alive:
            process.runner.scheduler.set_time(process.runner.now)
            process.runner.scheduler.finished(process.id, outcome, duration)

    def finish(self, job_id: str, outcome: Outcome | None = None, duration: int | None = None) -> None:
        """End the run of a job, and let the job runners react."""
        (process,) = (run for run in self.processes if run.id == job_id)
        self.end(process, outcome or Returned(NONE), duration)
        self.settle()

    def kill(self, runner: Runner) -> None:
        """Kill a job runner together with its runs."""
        runner.alive = False
        self.processes = [process for process in self.processes if process.runner is not runner]

    def settle(self, seconds: float = 0) -> None:
        """Let time pass, and then let the job runners work until they have nothing to do."""
        self.now += round(seconds * SECOND)
        for _ in range(1000):
            live = [runner for runner in self.runners.values() if runner.alive]
            if not sum(runner.turn() for runner in live) and all(one.seen == len(self.history) for one in live):
                return
        raise AssertionError("the job runners do not come to rest")

    @property
    def running(self) -> list[str]:
        return [process.id for process in self.processes]

    def state(self, job_id: str) -> str:
        return self.jobs[job_id].state
