"""Several schedulers under seeded faults, judged by the model in `world`. In the end every job must have ended."""

from __future__ import annotations

import random

import pytest

from tests.depth import SEED, deep
from tests.unit.jobs.world import DAY, HOOK, KEYS, Process, Runner, Transaction, World, function
from zcluster.base.types import SECOND
from zcluster.jobs.model.records import Parent, Wait
from zcluster.jobs.model.schedule import Schedule
from zcluster.jobs.model.transitions import Deferred, Lost, NotStarted, Outcome, Raised, Returned, Suspended

MS = SECOND // 1000
FUNCTIONS = {
    "plain": function(keep=50 * MS),
    "retried": function(retries=2, backoff=5 * MS),
    "limited": function(concurrency=2, keep=0),
    "single": function(concurrency=1),
    "paced": function(start_interval=3 * MS),
    "overlapping": function(overlap=3, retries=1, backoff=5 * MS, jitter=0.5, keep_failed=0),
    "expiring": function(expires=200 * MS, keep_failed=400 * MS),
    HOOK: function(keep=0, retries=1),
    "periodic": function(Schedule(every=100 * MS)),
}


class Storm:
    sites = ("",)

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.world = World(FUNCTIONS)
        self.delayed: list[Transaction] = []  # sent, given up by their job runner, and still under way
        self.enqueued: list[str] = []

    def live(self) -> list[Runner]:
        return [runner for runner in self.world.runners.values() if runner.alive]

    def step(self) -> None:
        actions = {self.turn: 40, self.end_run: 20, self.enqueue: 12, self.user: 6, self.fault: 4, self.pass_time: 6}
        actions[self.control] = 3
        self.random.choices(list(actions), list(actions.values()))[0]()

    def wrong_clock(self) -> None:
        """Go on for a while with a clock that is ahead or behind, and then correct it."""
        error = self.random.choice((-1, 1)) * self.random.choice((DAY // 24, 365 * DAY))
        for jump in (error, -error):
            self.world.set_clock(self.world.now + jump)
            for _ in range(self.random.choice((3, 50, 200))):
                self.step()

    def pass_time(self) -> None:
        self.world.now += self.random.choice((1, 10, 300, 600)) * MS

    def enqueue(self) -> None:
        world, chance = self.world, self.random.random
        job_id = f"j{len(self.enqueued)}"
        fields = {"priority": self.random.randrange(3), "due": world.now + 20 * MS if chance() < 0.2 else 0}
        if chance() < 0.4:
            fields |= {"key": self.random.choice("ab"), "replace": chance() < 0.15}
        elif chance() < 0.2 and world.processes and world.processes[0].id in world.jobs:
            parent = world.processes[0]
            fields["parent"] = Parent("q", parent.id, parent.record.created, job_id)
        if chance() < 0.2 and KEYS.uniques + (text := self.random.choice("xy")) not in world.store:
            fields["unique"] = text
        if chance() < 0.1:
            fields["expires"] = 20 * MS
        world.enqueue(job_id, self.random.choice(list(FUNCTIONS)[:-2]), **fields)
        self.enqueued.append(job_id)

    def user(self) -> None:
        if self.world.jobs:
            job_id = self.random.choice(list(self.world.jobs)[-12:])
            state = self.world.state(job_id)
            if state in ("failed", "cancelled") and self.random.random() < 0.7:
                self.world.retry(job_id)
            elif state in ("waiting", "running", "failed") and self.random.random() < 0.5:
                self.world.cancel(job_id)
            else:
                self.world.signal(job_id, "go")

    def control(self) -> None:
        world, chance, name = self.world, self.random.random(), self.random.choice("st")
        match self.random.choice(("pause", "schedule", "unschedule", "workers", "workers", "quota")):
            case "pause":
                world.pause(chance < 0.3)
            case "schedule":
                every, size = self.random.choice((70, 900)) * MS, self.random.choice((1, 2000))
                world.schedule(name, self.random.choice(("plain", "single")), Schedule(every=every), bytes(size))
            case "unschedule":
                world.change(KEYS.stored_schedules + name, None)
            case "workers":
                world.workers_are_busy = chance < 0.6
            case "quota":
                world.now += 61 * SECOND if chance < 0.3 else 0
                world.fill(0.95)

    def turn(self) -> None:
        if not self.live():
            self.add_runner()
        runner = self.random.choice(self.live())
        runner.read_watch(self.random.choice((0, 1, 3, None, None, None)))
        prepared = runner.prepare()
        if prepared is None:
            if runner.scheduler.draining and runner.scheduler.in_sync and not runner.scheduler.runs:
                runner.alive = False
            return
        if self.random.random() < 0.1:  # something else comes between the plan and its commit
            self.random.choice(
                (self.user, self.enqueue, self.control, self.end_run, lambda: self.world.expire_lease(runner))
            )()
        if self.random.random() < 0.08:
            runner.scheduler.rejected(prepared[0])
            self.delayed.append(prepared[1])
        else:
            runner.commit(*prepared)
        if self.delayed and self.random.random() < 0.5:
            self.world.apply(self.delayed.pop(self.random.randrange(len(self.delayed))))

    def end_run(self) -> None:
        if self.world.processes:
            process = self.random.choice(self.world.processes)
            if process.has_begun:
                self.world.end(process, self.outcome(process), self.random.choice((None, 10_000, 10_000, 50 * MS)))
            elif process.recalled and self.random.random() < 0.8:
                self.world.end(process, NotStarted())
            elif self.random.random() < 0.3:
                self.world.begin(process)

    def outcome(self, process: Process) -> Outcome:
        later = self.world.now + 30 * MS
        if process.stopping:
            return Lost("stopped", charged=False)
        outcomes = {
            Returned(b"%d" % self.random.getrandbits(40)): 12,
            Raised("ValueError", "builtins.ValueError", "Traceback"): 3,
            Suspended(Wait("nap", until=later)): 1,
            Suspended(Wait("ask", "go", self.random.choice((0, later)))): 1,
            Deferred(10 * MS, "Retry"): 1,
            Lost("killed", charged=True): 2,
            NotStarted(self.random.choice((0, later))): 1,
        }
        return self.random.choices(list(outcomes), list(outcomes.values()))[0]

    def add_runner(self) -> None:
        names = list(FUNCTIONS) if self.random.random() < 0.6 else self.random.sample(list(FUNCTIONS), 3)
        functions = {name: FUNCTIONS[name] for name in (*names, HOOK)}
        site = self.sites[len(self.world.runners) % len(self.sites)]
        self.world.add_runner(3, functions, operations_max=self.random.choice((18, 124)), site=site)

    def fault(self) -> None:
        if len(self.live()) < 3 and (not self.live() or self.random.random() < 0.5):
            self.add_runner()
            return
        world, runner = self.world, self.random.choice(self.live())
        match self.random.choice(("kill", "drain", "expire", "compact", "fill")):
            case "kill":
                runner.alive = False  # its runs go on for a while
            case "drain":
                runner.scheduler.drain()
            case "expire":
                world.expire_lease(runner)
            case "compact":
                runner.seen = len(world.history)
                self.user()  # the listing is newer than the start of the watch
                runner.scheduler.load(world.listing())
            case "fill":
                world.is_full = not world.is_full

    def let_runs_return(self) -> None:
        """End every run and every wait for a signal, and let a second pass."""
        world = self.world
        for job_id, record in list(world.jobs.items()):
            if record.state == "waiting" and record.wait is not None and not record.due:
                world.signal(job_id, "go")
        for process in list(world.processes):
            if process.has_begun or world.begin(process):
                world.end(process, Returned(b"1"))
        world.settle(1)

    def check_schedules_go_on(self) -> None:
        """End the faults, keep the job runners, and expect two new jobs from each schedule."""
        world = self.world
        world.is_full = world.workers_are_busy = False
        world.pause(False)
        world.add_runner(8)
        prefixes = ["periodic@", *(f"schedule:{name}@" for name in "st" if KEYS.stored_schedules + name in world.store)]
        known = {*world.jobs, *world.endings}
        for _ in range(300):
            self.let_runs_return()
            new = world.endings.keys() - known
            if all(sum(job_id.startswith(prefix) for job_id in new) >= 2 for prefix in prefixes):
                return
        raise AssertionError("a schedule has stalled")

    def calm(self) -> None:
        """End the faults, and let every run return."""
        world = self.world
        world.is_full = world.workers_are_busy = False
        world.pause(False)
        for name in "st":
            world.change(KEYS.stored_schedules + name, None)
        for runner in self.live():
            runner.scheduler.drain()
        world.add_runner(8, FUNCTIONS | {"periodic": function()})
        for _ in range(300):
            self.let_runs_return()
            if all(record.ended and not record.runner for record in world.jobs.values()):
                return
        raise AssertionError(f"jobs are stuck: {[job for job, record in world.jobs.items() if not record.ended]}")


class StormOnHosts(Storm):
    """No host can see another's deaths, so a dead job runner stays registered until its lease ends."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.sites = self.random.choice(("ab", "abc", "aab", ("a", "b", "")))
        for _ in range(3):
            self.add_runner()

    def fault(self) -> None:
        self.end_leases_of_the_dead()
        super().fault()
        for runner in self.world.runners.values():
            if not runner.alive:
                self.world.kill(runner)

    def let_runs_return(self) -> None:
        self.end_leases_of_the_dead()
        super().let_runs_return()

    def end_leases_of_the_dead(self) -> None:
        for runner in self.world.runners.values():
            if not runner.alive:
                self.world.expire_lease(runner)


@pytest.mark.medium
def test_promises_hold_on_several_hosts_under_faults() -> None:
    for seed in range(SEED * 100_000, SEED * 100_000 + deep(16)):
        print("seed", seed)
        storm = StormOnHosts(seed)
        for _ in range(900):
            storm.step()
        check_all_jobs_end_and_go(storm)


@pytest.mark.medium
@pytest.mark.parametrize("group", range(4))
def test_promises_hold_under_faults(group: int) -> None:
    for seed in range(SEED * 100_000 + group, SEED * 100_000 + deep(32), 4):
        print("seed", seed)
        storm = Storm(seed)
        for _ in range(900):
            storm.step()
        check_all_jobs_end_and_go(storm)


@pytest.mark.medium
def test_promises_hold_and_work_goes_on_after_the_clock_was_wrong() -> None:
    for seed in range(SEED * 100_000, SEED * 100_000 + deep(12)):
        print("seed", seed)
        run_with_wrong_clocks(seed)


def run_with_wrong_clocks(seed: int) -> None:
    storm = Storm(seed)
    for _ in range(100):
        storm.step()
    for _ in range(storm.random.choice((1, 2))):
        storm.wrong_clock()
    storm.check_schedules_go_on()
    check_all_jobs_end_and_go(storm)


def check_all_jobs_end_and_go(storm: Storm) -> None:
    storm.calm()
    world = storm.world
    assert world.endings.keys() >= set(storm.enqueued)

    for job_id in [job_id for job_id, record in world.jobs.items() if record.state == "failed"]:
        world.cancel(job_id)
    for _ in range(20):
        world.settle(2 * 86_400)
    left = [key for key in world.store if not key.startswith((KEYS.runners, KEYS.summary, KEYS.turn, KEYS.gave_way))]
    assert left == [], "expired jobs leave nothing behind"
