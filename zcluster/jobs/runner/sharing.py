"""How the job runners of several hosts share the jobs of one function. Pure.

Any of them may claim any job, and the store lets one win. But a lost comparison fails a whole transaction, so they
avoid wanting the same jobs. A hash gives each job an order of job runners. A job runner goes through the ready jobs,
the most urgent first, and leaves one to a *peer* that comes earlier in that order:

  * while the job is new, since every idle job runner sees it at the same moment;
  * if that peer has just claimed more such jobs than have been left to it, since it is likely to keep its pace; or
  * if that peer has just lost a transaction.

So a peer that is busy or lost delays a job only briefly, and a slow one gets fewer jobs. No promise depends on these
rules. They need no writes, and each job runner measures their times by its own clock.

A claimed job that waits half a second for a worker is given back for the other hosts. An election in etcd restarts the
wait before a lost host's jobs and partitions are taken over. If the store itself is absent for 7 to 10 seconds, at the
default `job_lease_seconds`, every host stops its jobs.
"""

from collections import Counter, defaultdict, deque
from collections.abc import Iterator, Mapping
from functools import partial
from hashlib import blake2b
from typing import Final
from zlib import crc32

from zcluster.base.types import MS, SECOND
from zcluster.jobs.model import records
from zcluster.jobs.model.backlog import Backlog, Entry
from zcluster.jobs.model.records import JobRecord, RunnerRecord
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.runner.versions import Versions
from zcluster.jobs.runner.workload import PARK_AFTER, LocalRun

FIRST_REFUSAL: Final = 50 * MS
"""A new job is left to each earlier peer for this long, or for two round trips to a slow store."""
RECENT: Final = 250 * MS
"""Each claim of a peer reserves one more job for it, for this long or for ten round trips."""
ROUND_TRIP_MAX: Final = 200 * MS
RESERVED_MAX: Final = 248
"""The most jobs of one function that are left to one peer at a time."""
BUCKETS: Final = 1024
"""Jobs are hashed into this many buckets, those with a key by that key. Each bucket has a turn key of its own."""
ABSTENTION: Final = SECOND
"""A job runner that has given a parked job to its peers claims none of that function for this long."""
STOPPING_TIME: Final = 2 * SECOND
"""The jobs of a vanished job runner are taken back after this long. One that is cut off has killed its runs by then."""


def bucket_of(text: str) -> int:
    return crc32(text.encode()) % BUCKETS


class Peers:
    """One job runner's knowledge of those on other hosts.

    Attributes:
        sharers: function -> the job runners that claim its jobs, if those are this one and others.
        claimable_at: the time at which a job that was left to a peer in this round may be claimed.
    """

    def __init__(self, runner_id: str, backlog: Backlog, versions: Versions) -> None:
        self.sharers: dict[str, list[str]] = {}
        self.claimable_at = NEVER
        self._id = runner_id
        self._round_began = self._round_trip = 0
        self._backlog = backlog
        self._versions = versions
        self._earlier: dict[tuple[str, int], list[str]] = {}  # function and bucket -> the peers before this one
        # These two are by job runner and function. The latest time comes first.
        self._claimed_at: dict[tuple[str, str], deque[int]] = defaultdict(partial(deque, maxlen=RESERVED_MAX))
        self._left: Counter[tuple[str, str]] = Counter()
        self._given_back: dict[str, int] = {}  # job id -> how often
        self._vanished_at: dict[str, int] = {}  # by job runner

    def set_runners(self, runners: Mapping[str, RunnerRecord]) -> None:
        sharers = {name: ids for name, ids in records.claimants(runners).items() if self._id in ids and len(ids) > 1}
        if sharers != self.sharers:
            self.sharers = sharers
            self._earlier.clear()
            self._claimed_at.clear()
        self._vanished_at = {name: time for name, time in self._vanished_at.items() if name not in runners}

    def note_change(self, job_id: str, record: JobRecord | None) -> None:
        """Take a job's new record; None if it was deleted."""
        if record is None or record.ended:
            self._given_back.pop(job_id, None)
        elif record.state == "running":
            self._claimed_at[record.runner, record.function].appendleft(self._backlog.now)

    def note_registration(self, runner_id: str) -> None:
        """Make way for a peer that has registered again, as it does after a lost transaction."""
        for function in self.sharers:
            self._claimed_at[runner_id, function].extendleft([self._backlog.now] * RESERVED_MAX)

    def note_echo(self) -> None:
        """Note that the watch has delivered the last round's transaction."""
        measured = min(self._backlog.now - self._round_began, ROUND_TRIP_MAX)
        self._round_trip = max(0, (self._round_trip + measured) // 2)

    def restart_timers(self) -> None:
        """Forget all times, after the clock was set back."""
        self._claimed_at.clear()
        self._vanished_at.clear()

    # -- ready jobs ---------------------------------------------------------------------------------------------------
    def begin_round(self) -> None:
        """Prepare for one pass through the ready jobs."""
        self.claimable_at = NEVER
        self._round_began = self._backlog.now
        self._left.clear()

    def maybe_leave(self, entry: Entry, now: int) -> bool:
        """Leave the next ready job to a peer if that one is about to claim it. Return whether it was left."""
        function = entry.record.function
        if function not in self.sharers:
            return False
        first_refusal = max(FIRST_REFUSAL, 2 * self._round_trip)
        recent = max(RECENT, 10 * self._round_trip)
        for position, peer in enumerate(self._earlier_peers(entry), start=1):
            claimant = (peer, function)
            until = entry.ready_at + position * first_refusal if entry.ready_at <= now else 0
            claimed_at = self._claimed_at[claimant]
            if self._left[claimant] < len(claimed_at):
                until = max(until, claimed_at[self._left[claimant]] + recent)
            if until > now:
                self._left[claimant] += 1
                self.claimable_at = min(self.claimable_at, until)
                return True
        return False

    def _earlier_peers(self, entry: Entry) -> list[str]:
        """Return the peers that come before this job runner in a job's order, by rendezvous hashing."""
        function = entry.record.function
        bucket = bucket_of(entry.record.key or entry.id)
        if (function, bucket) not in self._earlier:
            order = sorted(self.sharers[function], key=lambda name: blake2b(f"{name} {bucket}".encode()).digest())
            self._earlier[function, bucket] = order[: order.index(self._id)]
        if entry.record.routing is None:
            return self._earlier[function, bucket]
        takers = self._versions.takers(entry.record)
        return [peer for peer in self._earlier[function, bucket] if peer in takers]

    # -- claimed jobs -------------------------------------------------------------------------------------------------
    def recall_parked(self, parked: Mapping[str, LocalRun], now: int) -> Iterator[str]:
        """Give back the claims that wait for a worker here, if a peer has none that do. Yield the ids of their jobs.

        That peer's workers may be just as busy. So a job keeps its place in the line twice as long each time.
        """
        blocked = {entry.record.runner for entry in self._backlog.active.values() if entry.record.parked}
        for job_id, run in parked.items():
            count = self._given_back.get(job_id, 0)
            has_free_peer = run.function in self.sharers and not blocked.issuperset(self._next_takers(run))
            if has_free_peer and run.allows("recall") and now >= run.since + PARK_AFTER * 2**count:
                self._given_back[job_id] = count + 1
                run.apply("recall")
                yield job_id

    def _next_takers(self, run: LocalRun) -> list[str]:
        """Return the job runners that could claim a parked job once it is given back."""
        return self._versions.takers(self._backlog.jobs.get(run.claim.id, run.claim).record)

    def has_stopped(self, runner_id: str, now: int) -> bool:
        """Return whether STOPPING_TIME has passed since this was first asked about a vanished job runner."""
        return now >= self._vanished_at.setdefault(runner_id, now) + STOPPING_TIME
