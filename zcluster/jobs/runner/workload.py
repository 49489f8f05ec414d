"""The runs of one job runner in one queue: how many more the workers can take, and which to start or give back. Pure.

A run follows its job's record. It starts once the record names this job runner, and is stopped when it no longer does.
`RunState` names the states of a run, and `TRANSITIONS` lists the events that change them.
"""

from collections.abc import Iterator, Mapping
from typing import Final, Literal, NamedTuple

import msgspec

from zcluster.base.types import MS
from zcluster.jobs.model.backlog import Entry
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import FRESH_CLAIM, NotStarted, Outcome, Policy

SLOT: Final = 8 * MS
"""The work that is claimed for each worker. A job counts as its function's measured duration, at most as this."""
AHEAD_MAX: Final = 80 * MS
"""Where a commit takes longer than SLOT, short jobs are claimed for the time of a commit, up to this."""
WEIGHT_MIN: Final = SLOT // 256
STUCK: Final = 250 * MS
"""Jobs that were claimed ahead as short ones, and are still there after this long, are given back."""
PARK_AFTER: Final = FRESH_CLAIM + 10 * MS
SHARED: Final = ""
"""The pool of the workers. A function with `overlap` has processes of its own, and so a pool with its name."""

RunState = Literal["submitted", "recalled", "stopped", "recalled and stopped", "finished"]
"""The state of a run in its job runner.

    submitted              its task waits for a worker, or runs
    recalled               its task is being cancelled unless it has begun, so that the claim can be given back
    stopped                its task is being cancelled in any case, because the job's record no longer wants it
    recalled and stopped   both were requested, and the stop decides the outcome
    finished               it has an outcome, and stays until the job's record no longer names this job runner
"""
RunEvent = Literal["recall", "stop", "finish"]

TRANSITIONS: Final[Mapping[RunState, Mapping[RunEvent, RunState]]] = {
    "submitted": {"recall": "recalled", "stop": "stopped", "finish": "finished"},
    "recalled": {"stop": "recalled and stopped", "finish": "finished"},
    "stopped": {"recall": "recalled and stopped", "finish": "finished"},
    "recalled and stopped": {"finish": "finished"},
    "finished": {},
}
"""State -> event -> next state. Each event happens to a run at most once."""


class Actions(NamedTuple):
    """The tasks to submit and to cancel. A run in `recall` is cancelled only if it has not started."""

    start: list[Entry]
    stop: list[str]
    recall: list[str]


class LocalRun(msgspec.Struct, gc=False):
    """A claim of this job runner, from its start until its outcome is stored or has become irrelevant."""

    function: str
    weight: int
    since: int
    claim: Entry
    state: RunState = "submitted"
    outcome: Outcome | None = None  # set once it is finished
    duration: int = 0
    ended: int = 0

    def allows(self, event: RunEvent) -> bool:
        return event in TRANSITIONS[self.state]

    def apply(self, event: RunEvent) -> None:
        """Move to the next state. The present one must allow the event."""
        self.state = TRANSITIONS[self.state][event]


class Workload:
    """A job runner's claims.

    Parking is a state of the job's record, and can go with any state of an unfinished run. A run that waits for a
    worker passes through `overdue`, `not_begun` and `claims_to_park`, and is in `parked` once its record says so.

    Args:
        jobs: the backlog's.

    Attributes:
        runs: by job id, oldest first.
        finished: an index of the finished runs.
        parked: an index of the unfinished runs whose claim is parked.
        touched: the jobs whose record and run may disagree.
        pools: function -> its pool.
    """

    def __init__(self, runner_id: str, policies: Mapping[str, Policy], jobs: Mapping[str, Entry]) -> None:
        self.runs: dict[str, LocalRun] = {}
        self.finished: dict[str, LocalRun] = {}
        self.parked: dict[str, LocalRun] = {}
        self.touched: dict[str, None] = {}
        self.pools = {name: name if policy.overlap > 1 else SHARED for name, policy in policies.items()}
        self._loads = dict.fromkeys(self.pools.values(), 0)
        self._ahead = SLOT
        self._runner_id = runner_id
        self._policies = policies
        self._never_ahead = {
            name for name, policy in policies.items() if policy.start_interval or not policy.rerun or policy.overlap > 1
        }
        self._jobs = jobs
        self._durations: dict[str, int] = {}
        self._unchecked: dict[str, LocalRun] = {}  # runs that may not have begun, oldest first
        self._not_begun: dict[str, LocalRun] = {}  # runs whose claim is to be parked
        self._is_draining = self._recall_all = False

    def weight(self, function: str) -> int:
        """Return the nanoseconds of a worker that one claim of this function counts as, from WEIGHT_MIN to SLOT.

        A function that is known to be short weighs less, so several of its jobs are claimed for each worker.
        """
        duration = self._durations.get(function, SLOT)
        if duration >= SLOT or function in self._never_ahead:
            return SLOT
        weight = duration * SLOT // self._ahead
        return weight if weight > WEIGHT_MIN else WEIGHT_MIN

    def adapt_to_commit(self, duration: int) -> int:
        """Take the time that a commit of the store needs, and return how long the next may wait for short runs."""
        self._ahead = min(max(duration, SLOT), AHEAD_MAX)
        return self._ahead - SLOT

    def has_short_runs(self) -> bool:
        return self._stuck_at() != NEVER

    def room(self, workers: int) -> dict[str, int]:
        """Return the weight that each pool can still take."""
        return {
            pool: workers * SLOT * (1 if pool == SHARED else self._policies[pool].overlap) - load
            for pool, load in self._loads.items()
        }

    def drain(self) -> None:
        """Start no more runs, and give back those that have not begun."""
        self._is_draining = self._recall_all = True

    def restart_timers(self, now: int) -> None:
        """Count the time of each run from `now`, after the clock was set back."""
        for run in self.runs.values():
            run.since = now

    def finish(self, job_id: str, outcome: Outcome, duration: int | None = None) -> LocalRun:
        """Record a run's outcome, free its share of the pool, and update its function's estimated duration.

        The run stays in `runs` until its job's record no longer names this job runner.
        """
        run = self.runs[job_id]
        if run.allows("finish"):  # or else an error replaces an outcome that the store has refused
            run.apply("finish")
            self._loads[self.pools[run.function]] -= run.weight
            self._unchecked.pop(job_id, None)
        run.outcome = outcome
        self.finished[job_id] = run
        self.touched[job_id] = None
        if duration is not None:  # the estimate rises at once and falls slowly
            run.duration = duration
            before = self._durations.get(run.function, duration)
            self._durations[run.function] = (
                (duration + before) // 2 if duration > before else (duration + 7 * before) // 8
            )
        return run

    def take_actions(self, now: int) -> Actions:
        """Bring the runs in line with the records, and return what that takes."""
        actions = Actions([], [], [])
        touched, self.touched = self.touched, {}
        for job_id in touched:
            entry, run = self._jobs.get(job_id), self.runs.get(job_id)
            if entry is not None and entry.record.runner != self._runner_id:
                entry = None
            is_wanted = entry is not None and (entry.record.state == "running" or entry.record.parked)
            if entry is not None and entry.record.parked and run is not None and run.state != "finished":
                self.parked[job_id] = run
            elif self.parked:
                self.parked.pop(job_id, None)
            if run is None and entry is not None:
                self._add(entry, now)
                if is_wanted and not self._is_draining:
                    actions.start.append(entry)
                else:
                    self.finish(job_id, NotStarted())
            elif run is not None and run.state == "finished" and entry is None:
                del self.runs[job_id], self.finished[job_id]
            elif run is not None and not is_wanted and run.allows("stop"):
                run.apply("stop")
                actions.stop.append(job_id)
        if self._recall_all or now >= self._stuck_at():
            actions.recall.extend(self._recall())
        return actions

    def _add(self, entry: Entry, now: int) -> None:
        """Create the run of a new claim, and add its weight to its pool."""
        function = entry.record.function
        pool, weight = self.pools[function], self.weight(function)
        self.runs[entry.id] = run = LocalRun(function, weight, now, entry)
        self._loads[pool] += weight
        if pool == SHARED:
            self._unchecked[entry.id] = run

    def next_deadline(self, now: int) -> int:
        """Return when `take_actions` or `overdue` next has something to do."""
        return now if self.touched else min(self._stuck_at(), self._next_check())

    # -- short jobs that turn out long --------------------------------------------------------------------------------
    def _stuck_at(self) -> int:
        """Return the time at which the oldest job that was claimed as a short one is overdue."""
        for run in self.runs.values():
            if run.weight < SLOT and run.state != "finished":
                return run.since + STUCK
        return NEVER

    def _recall(self) -> Iterator[str]:
        """Yield the ids of the runs to give back: all after `drain`, and else those that were claimed as short.

        Each counts as a full SLOT from now on, and the estimated duration of its function is forgotten.
        """
        for job_id, run in self.runs.items():
            if run.allows("recall") and (self._recall_all or run.weight < SLOT):
                self._loads[self.pools[run.function]] += SLOT - run.weight
                run.weight = SLOT
                run.apply("recall")
                self._durations.pop(run.function, None)
                yield job_id
        self._recall_all = False

    # -- runs that wait for a worker ----------------------------------------------------------------------------------
    def overdue(self, now: int) -> list[str]:
        """Return the jobs that were claimed PARK_AFTER ago, each only once.

        The caller checks them, and calls `not_begun` for those that still wait for a worker.
        """
        overdue = []
        while self._next_check() <= now:
            overdue.append(next(iter(self._unchecked)))
            del self._unchecked[overdue[-1]]
        return overdue

    def _next_check(self) -> int:
        return next(iter(self._unchecked.values())).since + PARK_AFTER if self._unchecked else NEVER

    def not_begun(self, job_id: str) -> None:
        """Take the proof that a run has not begun, and will confirm its claim when it does."""
        self._not_begun[job_id] = self.runs[job_id]

    def claims_to_park(self) -> list[Entry]:
        """Return the claims of the runs that wait for a worker. Forget those that have changed or ended since."""
        waiting = self._not_begun.items()
        self._not_begun = {job_id: run for job_id, run in waiting if run.claim.current and run.state != "finished"}
        return [run.claim for run in self._not_begun.values()]

    def recall_parked(self, priority: float) -> list[str]:
        """Give back the parked claims below this priority, and those that stand before a more urgent run."""
        recalled = []
        for job_id, run in reversed(self.runs.items()):
            if run.allows("recall") and self.pools[run.function] == SHARED:
                if job_id in self.parked and run.claim.record.priority < priority:
                    run.apply("recall")
                    recalled.append(job_id)
                priority = max(priority, run.claim.record.priority)
        return recalled[::-1]
