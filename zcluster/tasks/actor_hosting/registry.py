"""The registry of actors: their names, which worker hosts each, and what follows a death. Pure.

Rules:
  * A name belongs to at most one living actor. An actor without a name ends with its creator.
  * A new incarnation is placed only after the worker has reported the exit of the previous one, or has died.
  * A death uses up one of the actor's `restarts`. A clean shutdown of its worker uses up none. But an actor without the
    option `restarts` still ends with its worker, because its state is lost.
  * An exception in the first construction ends the actor permanently. An exception in a later construction counts as a
    death, since its cause may be temporary.
  * A kept actor whose last restart fails in its imports or its constructor becomes dormant.
  * An actor that keeps dying waits longer before each restart.
  * If the system refuses a process, other workers are tried. Only REFUSALS_MAX refusals in a row count as a death.

`records` has the states. Files, sockets and the evidence of deaths belong to `router`.
"""

from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import msgspec

from zcluster.base.types import MS, NEVER, SECOND, Nanoseconds
from zcluster.tasks import hosting
from zcluster.tasks.actor_hosting import records as a
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.hosting import Hosted, Placement, ProcessId
from zcluster.tasks.protocol import NO_PROCESS

BACKOFF_NS: Final = 50 * MS
BACKOFF_NS_MAX: Final = 5 * SECOND
REFUSALS_MAX: Final = 20
REFUSED_PAUSE_NS: Final = 250 * MS
STEADY_NS: Final = 10 * SECOND
"""The restart backoff is reset when an incarnation has lasted this long."""


class Registry:
    """All actors that are dormant or not DEAD, starting with the `records` that an earlier router has left.

    Attributes:
        records: the records of the actors that are not DEAD, by id.
        changed: the updated records, including DEAD ones, by id. The caller stores them and removes them from here.
        outdated: the workers whose `placements` have changed. The caller sends HOST to them and removes them from here.
    """

    def __init__(self, records: Iterable[ActorRecord] = ()) -> None:
        records = list(records)
        self._dormant = {record.id: record for record in records if record.dormant}
        self.records = {record.id: record for record in records if record.state != a.DEAD}
        self.changed: dict[str, ActorRecord] = {}
        self.outdated: set[ProcessId] = set()
        # For each actor without a worker, the time from which it may be placed.
        self._due = {record.id: 0 for record in self.records.values() if record.worker_process is None}
        self._placed_at: dict[str, Nanoseconds] = {}
        self._backoff_ns: dict[str, Nanoseconds] = {}  # the pause before each actor's latest restart
        self._refused_by: dict[str, list[ProcessId]] = {}

    # -- requests -----------------------------------------------------------------------------------------------------
    def create(self, record: ActorRecord) -> ActorRecord:
        """Register an actor and return its record. If a living actor already has the name, return that one's record."""
        if record.id in self.records:  # the request was repeated
            return self.records[record.id]
        for other in self.records.values() if record.name else ():
            if other.name == record.name and other.alive:
                return other
        for dormant in list(self._dormant.values()):
            if dormant.name == record.name:
                self.end(dormant.id, "another actor has taken its name")
        self._due[record.id] = 0
        return self._update(record)

    def end(self, actor_id: str, cause: str) -> None:
        """End an actor permanently, unless it has already ended."""
        if actor_id in self._dormant:
            self._bury(self._dormant.pop(actor_id), cause)
        record = self.records.get(actor_id)
        if record is None or not record.alive:
            return
        if record.worker_process is None:
            self._bury(record, cause)
        else:
            self.outdated.add(record.worker_process)
            self._update(record, state=a.ENDING, cause=cause)

    # -- events -------------------------------------------------------------------------------------------------------
    def watched(self) -> set[ProcessId]:
        """Return the processes whose death must be passed to `process_died`."""
        records = self.records.values()
        workers = {record.worker_process for record in records if record.worker_process is not None}
        return workers | {record.creator for record in records if not record.name and record.alive}

    def process_died(self, process: ProcessId, now: Nanoseconds) -> None:
        """Handle a process's death. A worker's actors die with it, and a creator's unnamed actors are ended."""
        for record in list(self.records.values()):
            if record.worker_process == process:
                cause = f"its worker {record.worker} was killed or has crashed"
                self._exited(record, Hosted(record.id, record.incarnation, hosting.DIED, record.pid, cause), now)
            elif record.creator == process and not record.name:
                self.end(record.id, f"its creator, process {process.pid}, has exited")

    def reported(self, worker: ProcessId, reports: Iterable[Hosted], now: Nanoseconds) -> None:
        """Update the records from a worker's HOSTED message, which has the state of each of its incarnations."""
        for report in reports:
            record = self.records.get(report.id)
            if record is None or record.worker_process != worker or record.incarnation != report.incarnation:
                self.outdated.add(worker)  # the next HOST makes the worker drop this stale incarnation
            elif report.exited:
                self._exited(record, report, now)
            else:
                state = a.RUNNING if report.phase == hosting.SERVING and record.alive else record.state
                if (state, report.pid) != (record.state, record.pid):
                    self._update(record, state=state, pid=report.pid)

    def _exited(self, record: ActorRecord, report: Hosted, now: Nanoseconds) -> None:
        """Handle the exit of an incarnation: mark the actor DEAD, or schedule its next incarnation."""
        assert record.worker_process is not None
        self.outdated.add(record.worker_process)
        refused_by = [*self._refused_by.pop(record.id, ()), record.worker_process]
        if record.state == a.ENDING:
            self._bury(record, record.cause)
        elif report.cause.startswith(NO_PROCESS) and len(refused_by) < REFUSALS_MAX:
            self._refused_by[record.id] = refused_by
            self._place_again(record, now + REFUSED_PAUSE_NS)
        elif report.phase == hosting.EVICTED and not report.pid:  # the actor's process had not started
            self._place_again(record, 0)
        elif report.phase == hosting.EVICTED and record.restarts:
            self._place_again(record, 0, state=a.RESTARTING, cause=report.cause)
        elif record.deaths >= record.restarts or (report.phase == hosting.RAISED and record.state == a.STARTING):
            failed_to_return = record.state != a.RUNNING and record.incarnation > 1
            self._bury(record, report.cause, report.exception, dormant=record.is_kept and failed_to_return)
        else:
            due = now + self._next_backoff(record.id, now)
            self._place_again(record, due, state=a.RESTARTING, cause=report.cause, deaths=record.deaths + 1)

    def _next_backoff(self, actor_id: str, now: Nanoseconds) -> Nanoseconds:
        """Return and remember the pause before a restart.

        The pause doubles up to BACKOFF_NS_MAX, and is reset if the incarnation has lasted STEADY_NS.
        """
        was_steady = now - self._placed_at.get(actor_id, now) >= STEADY_NS
        previous_ns = 0 if was_steady else self._backoff_ns.get(actor_id, 0)
        backoff_ns = self._backoff_ns[actor_id] = min(max(BACKOFF_NS, 2 * previous_ns), BACKOFF_NS_MAX)
        return backoff_ns

    # -- placing ------------------------------------------------------------------------------------------------------
    def next_due(self) -> Nanoseconds:
        """Return the earliest time at which `place` has an actor to place, or NEVER."""
        return min(self._due.values()) if self._due else NEVER

    def place(self, workers: Mapping[ProcessId, str], now: Nanoseconds) -> None:
        """Assign a worker to each actor that is due. `workers` maps the usable workers' processes to their names.

        The worker that has refused the actor least often is chosen. Among equals, it is the one with the fewest actors.
        """
        counts = Counter(record.worker_process for record in self.records.values())
        for actor_id, due in list(self._due.items()) if workers else ():
            if due <= now:
                refusals = Counter(self._refused_by.get(actor_id, ()))
                worker = min(workers, key=lambda one: (refusals[one], counts[one], workers[one]))
                counts[worker] += 1
                del self._due[actor_id]
                self._placed_at[actor_id] = now
                self.outdated.add(worker)
                self._update(self.records[actor_id], worker=workers[worker], worker_process=worker)

    def placements(self, worker: ProcessId) -> list[Placement]:
        """Return the incarnations that a worker is to run or to end: the body of its HOST message."""
        hosted = (record for record in self.records.values() if record.worker_process == worker)
        return [Placement(record.id, record.incarnation, end=not record.alive) for record in hosted]

    # -- changing records ---------------------------------------------------------------------------------------------
    def _update(self, record: ActorRecord, **changes: Any) -> ActorRecord:
        record = self.records[record.id] = self.changed[record.id] = msgspec.structs.replace(record, **changes)
        return record

    def _place_again(self, record: ActorRecord, due: Nanoseconds, **changes: Any) -> None:
        """Take the actor off its worker, and let its next incarnation wait for `place` until `due`."""
        self._due[record.id] = due
        self._update(record, incarnation=record.incarnation + 1, worker="", worker_process=None, pid=0, **changes)

    def _bury(self, record: ActorRecord, cause: str, exception: bytes = b"", *, dormant: bool = False) -> None:
        """Record the actor as DEAD in `changed`, and drop it from `records`. A dormant actor is remembered."""
        dead = self._update(
            record, state=a.DEAD, cause=cause, exception=exception, worker_process=None, pid=0, dormant=dormant
        )
        if dormant:
            self._dormant[record.id] = dead
        for table in (self.records, self._due, self._placed_at, self._backoff_ns, self._refused_by):
            table.pop(record.id, None)
