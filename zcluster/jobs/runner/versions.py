"""Which host runs a job while the hosts have different versions of the code, as in a rolling deploy. Pure.

No version counts as newer than another, so the same rules hold for a rollback:

  * A run *declines* a job whose stored values do not fit its code, if another host has not tried the job yet. This uses
    no attempt. The last host cannot decline: it runs or fails the job as a single cluster does.
  * A job that has begun stays with its version while a host that claims its function has that version. A job without
    steps is free again after a failed attempt.
  * A host with another version still counts for ABSENCE_MAX after its job runner has left, as at a deploy or restart.
  * A host that does not claim the function, as with a limit, counts only during a rollout: for ROLLOUT_MAX after it has
    started with a version that no claimant has. Its jobs would otherwise wait forever.

A job runner declines a job at most once.

A job does not fit if the function or its annotations reject the arguments, or if a stored step or a child's result
cannot be read. While the hosts' code differs, it also does not fit if an argument's class lacks a stored field, or its
parameter has another name. A `retry` by hand or a `restart` frees a workflow from its version.

Hosts have the same version if the application's files that are imported at the start and define a function or class are
equal. ABSENCE_MAX is 30 seconds, so the jobs of a host with another version wait through its restart. Their takeover
after its loss is that much later.
"""

from collections.abc import Mapping
from typing import Final, NamedTuple

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.jobs.model import records
from zcluster.jobs.model.records import JobRecord, Routing, RunnerRecord

ABSENCE_MAX: Final = 30 * SECOND
ROLLOUT_MAX: Final = 30 * 60 * SECOND


class Absence(NamedTuple):
    """The last record of a job runner that has drained or vanished, and has no successor yet."""

    record: RunnerRecord
    since: int


def _as_host(record: RunnerRecord) -> RunnerRecord:
    """Return a record without its version, unless other hosts can share its store."""
    return record if record.site else replace(record, version="")


class Versions:
    """One job runner's knowledge of the code on each host."""

    def __init__(self, runner_id: str, version: str) -> None:
        self._id = runner_id
        self._version = version
        self._present: dict[str, RunnerRecord] = {}  # the job runners that are not draining
        self._absent: dict[str, Absence] = {}
        self._versions: dict[str, str] = {}  # of both kinds of job runners
        self._hosts: dict[str, list[str]] = {}  # function -> the job runner that has it on each host
        self._claimants: dict[str, list[str]] = {}
        self._rollouts: set[int] = set()  # the start times of the job runners that count only during a rollout

    def set_runners(self, runners: Mapping[str, RunnerRecord], now: int) -> bool:
        """Take the queue's job runners. Return whether that may change the `takers` of any job."""
        before = (self._hosts, self._claimants)
        present = {runner_id: _as_host(record) for runner_id, record in runners.items() if not record.draining}
        for runner_id, record in self._present.items():
            if runner_id not in present and record.version not in ("", self._version):
                self._absent[runner_id] = Absence(record, now)
        places = {(record.site, record.modules) for record in present.values()}
        self._present = present
        self._absent = {
            runner_id: absence
            for runner_id, absence in self._absent.items()
            if (absence.record.site, absence.record.modules) not in places and abs(now - absence.since) < ABSENCE_MAX
        }
        counted = present | {runner_id: absence.record for runner_id, absence in self._absent.items()}
        self._versions = {runner_id: record.version for runner_id, record in counted.items()}
        self._claimants = records.claimants(present)
        self._rollouts = set()
        self._hosts = {
            function: [runner_id for runner_id in runner_ids if self._note_host(function, runner_id, now)]
            for function, runner_ids in records.owners_by_site(counted).items()
        }
        return before != (self._hosts, self._claimants)

    def _note_host(self, function: str, runner_id: str, now: int) -> bool:
        """Return whether a job runner counts for a function, and note its rollout if that is the reason."""
        claimants = self._claimants.get(function, ())
        if runner_id in claimants or runner_id in self._absent:
            return True
        record = self._present[runner_id]
        has_other_code = record.version not in ("", *(self._versions[claimant] for claimant in claimants))
        if has_other_code and abs(now - record.started) < ROLLOUT_MAX:
            self._rollouts.add(record.started)
            return True
        return False

    def maybe_end_waits(self, now: int) -> bool:
        """Forget the hosts whose absence or rollout has lasted too long. Return as `set_runners` does."""
        is_due = any(abs(now - absence.since) >= ABSENCE_MAX for absence in self._absent.values())
        is_due = is_due or any(abs(now - started) >= ROLLOUT_MAX for started in self._rollouts)
        return is_due and self.set_runners(self._present, now)

    def takers(self, record: JobRecord) -> list[str]:
        """Return the job runners that may claim a job. There is none if it waits for a host that claims nothing."""
        claimants = self._claimants.get(record.function, [])
        routing = record.routing
        if routing is None:
            return claimants
        untried = self._untried(record)
        if untried:
            claimants = [runner_id for runner_id in claimants if runner_id not in routing.declined_by]
        if record.started and routing.version:
            candidates = [*claimants, *(runner_id for runner_id in untried if runner_id in self._absent)]
            same = [runner_id for runner_id in candidates if self._versions[runner_id] == routing.version]
            if same:
                return [runner_id for runner_id in same if runner_id not in self._absent]
        return claimants

    def is_for_others(self, record: JobRecord) -> bool:
        """Return whether these rules keep this job runner from a job of a function that it claims."""
        return self._id in self._claimants.get(record.function, ()) and self._id not in self.takers(record)

    def is_stranded(self, record: JobRecord) -> bool:
        """Return whether all claimants have declined a job, and it does not merely wait for an absent host."""
        is_temporary = any(runner_id in self._absent for runner_id in self._untried(record))
        return record.function in self._claimants and not self.takers(record) and not is_temporary

    def routing_of_claim(self, record: JobRecord) -> Routing | None:
        """Return the `routing` with which this job runner claims a job."""
        if not self._version:
            return None
        others = [runner_id for runner_id in self._untried(record) if runner_id != self._id]
        declined_by = () if record.routing is None else record.routing.declined_by
        return Routing(
            self._version,
            tuple(runner_id for runner_id in declined_by if runner_id in self._versions),
            may_decline=bool(others),
            has_other_version=any(self._versions[runner_id] != self._version for runner_id in others),
        )

    def _untried(self, record: JobRecord) -> list[str]:
        """Return the job runners, one for each host with the job's function, that have not declined the job."""
        hosts = self._hosts.get(record.function, [])
        if record.routing is None:
            return hosts
        return [runner_id for runner_id in hosts if runner_id not in record.routing.declined_by]
