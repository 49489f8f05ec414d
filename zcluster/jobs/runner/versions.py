"""Which host runs a job while the hosts have different versions of the code, as in a rolling deploy. Pure.

No version counts as newer than another, so the same rules hold for a rollback:

  * A run *declines* a job whose stored values do not fit its code, if another host has not tried the job yet. This uses
    no attempt. The last host cannot decline: it runs or fails the job as a single cluster does.
  * A job that has begun stays with its version while a host that claims its function has that version. A job without
    steps is free again after a failed attempt.

A job runner declines a job at most once. One of release 0.6.0 never declines, and drops a job's `Routing`.
"""

from __future__ import annotations

from collections.abc import Mapping

from zcluster.jobs.model import records
from zcluster.jobs.model.records import JobRecord, Routing, RunnerRecord


class Versions:
    """One job runner's knowledge of the code on each host."""

    def __init__(self, runner_id: str, version: str) -> None:
        self._id = runner_id
        self._version = version
        self._versions: dict[str, str] = {}  # by job runner
        self._hosts: dict[str, list[str]] = {}  # function -> the job runner that has it on each host
        self._claimants: dict[str, list[str]] = {}

    def set_runners(self, runners: Mapping[str, RunnerRecord]) -> bool:
        """Take the queue's job runners. Return whether that may change the `takers` of any job."""
        before = (self._hosts, self._claimants)
        self._versions = {runner_id: record.version for runner_id, record in runners.items()}
        self._hosts = records.owners_by_site(runners)
        self._claimants = records.claimants(runners)
        return before != (self._hosts, self._claimants)

    def takers(self, record: JobRecord) -> list[str]:
        """Return the job runners that may claim a job. There is none if only a host that stands by has not tried it."""
        claimants = self._claimants.get(record.function, [])
        routing = record.routing
        if routing is None:
            return claimants
        if self._untried(record):
            claimants = [runner_id for runner_id in claimants if runner_id not in routing.declined_by]
        if record.started and routing.version:
            return [runner_id for runner_id in claimants if self._versions[runner_id] == routing.version] or claimants
        return claimants

    def is_for_others(self, record: JobRecord) -> bool:
        """Return whether these rules keep this job runner from a job of a function that it claims."""
        return self._id in self._claimants.get(record.function, ()) and self._id not in self.takers(record)

    def is_stranded(self, record: JobRecord) -> bool:
        """Return whether a job has been declined by all job runners that claim its function."""
        return record.function in self._claimants and not self.takers(record)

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
