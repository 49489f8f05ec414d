"""`Keeper`: the part of a deployed program that keeps the replicas of one service alive.

    launched --its constructor returns--> ready --no longer needed--> draining --no call is left--> ended
        '------------------- it dies: another is launched -----------------------'

After a deploy or an undeploy, the ready replicas first retire, and serve only their own release; see `release`.

One thread does everything, in steps: read the replicas' probes, decide on their number, launch and drain, publish. It
sleeps while the service has no calls. A second thread follows the callers' reports of waiting calls.
"""

from __future__ import annotations

import logging
import math
import os
import re
import threading
import time
from collections import deque
from concurrent.futures import Future, wait
from contextlib import suppress
from typing import TYPE_CHECKING, Final, Literal

from zcluster.apps.parts import Host, Part
from zcluster.base.backoff import backoff
from zcluster.base.types import SECOND
from zcluster.client import steps
from zcluster.errors import Closed, Error
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.processes import NotReady
from zcluster.services import records
from zcluster.services.backend import Blueprint, Launcher, Question, Reading, ReplicaRef
from zcluster.services.figures import History
from zcluster.services.publishing import Publisher
from zcluster.services.records import MethodCounts, ServiceFigures, ServiceRecord
from zcluster.services.release import UNUSED, Usage, release_of
from zcluster.services.scaling import Scaler
from zcluster.tasks.actor_hosting.records import replica_label
from zcluster.tasks.shipping.payload import RemoteTraceback

if TYPE_CHECKING:
    from zcluster.services.definition import Service

STEP_S: Final = 0.25
IDLE_STEP_S: Final = 5.0
ANSWER_S: Final = 0.02
"""A step waits this long for its probes. A later answer counts in the next step."""
DRAIN_S: Final = 10.0
"""`drain` waits this long for a replica that is too busy to answer."""
PROGRESS_S: Final = 5.0
SILENT_S: Final = 60.0
"""A replica that has not answered a probe for this long is a problem."""
RESUME_S: Final = 2.0
"""An idle replica gets this much longer than its timeout to answer, because a pause may just have ended."""
STEADY_S: Final = 10.0
"""Failures count as a series until a replica has lasted this long."""
SERIES: Final = 3
"""So many deaths in a series are a problem."""
PAUSE_S: Final = 0.1
PAUSE_S_MAX: Final = 10.0
RETIRED_PAUSE_S: Final = 1.0

LOGGER: Final = logging.getLogger("zcluster.services")


class _Replica:
    """A replica that has not been ended.

    Attributes:
        number: for `replica_number`.
        reading: its latest; None until the constructor has returned.
        mean_load: between its last two readings.
    """

    def __init__(self, reference: ReplicaRef, number: int, now: float) -> None:
        self.reference = reference
        self.number = number
        self.state: Literal["launched", "ready", "draining"] = "launched"
        self.since = self.asked_at = now
        self.question: Question = "now"
        self.probe: Future[Reading] | None = None
        self.reading: Reading | None = None
        self.mean_load = 0.0
        self.answer_by: float | None = None  # the end of RESUME_S; infinite during a pause
        self.is_closed = False  # it has confirmed that it begins no more calls from outside its release

    @property
    def load(self) -> int:
        return 0 if self.reading is None else self.reading.load


class Keeper(Part):
    """Runs one service.

    Raises:
        NotSupported: The client's systems cannot host services.
    """

    def __init__(self, cls: type, service: Service, host: Host) -> None:
        super().__init__()
        self._service = service
        self._idle_step_s = min(IDLE_STEP_S, max(STEP_S, service.timeout_s / 10)) if service.timeout_s else IDLE_STEP_S
        self._host = host
        self._id = os.urandom(6).hex()
        self._release = release_of(host.application_id)
        self._release.report(service.name, None)
        shipped = cls if host.program is None else None
        blueprint = Blueprint(
            service.name,
            shipped,
            host.application_id,
            host.set_up,
            host.grace_s,
            service.max_ongoing,
            service.threads,
            validate=service.validate,
        )
        self._launcher: Launcher = host.client.service_backend.launcher(cls, blueprint, host)
        self._wake = threading.Event()
        self._kv = host.client.service_backend.open_store()  # this host's, even if the client's data is shared
        self._publisher = Publisher(self._kv, self._id, self._wake.set)
        self._scaler = Scaler(service.scaling, 0, monotonic())
        self._replicas: list[_Replica] = []
        self._endings: list[threading.Thread] = []
        self._is_trial = True
        self._is_draining = self._is_stopped = False
        self._is_finished = False  # it is draining, and its release needs it no longer
        self._has_drained = threading.Event()
        self._reports: dict[str, int] = {}  # of waiting calls, by the end of their keys
        self._unserved: deque[dict[str, MethodCounts]] = deque()  # the callers' reports, for the next step
        self._seen_reports: set[str] = set()
        self._history = History()
        self._restarts = 0
        self._failures = 0  # in a row
        self._failure: NotReady | None = None  # the latest
        self._has_started = False  # the replica of that failure
        self._launch_at = 0.0

    # -- the part -----------------------------------------------------------------------------------------------------
    def prepare(self) -> None:
        """Start the replicas on trial, and wait until all are ready. Raise NotReady at the first failure."""
        name = self._service.name
        previous = records.current(self._publisher.read_records(), name)
        count = 1
        if previous is not None:  # the new code gets the present load
            count = max(1, len(previous.replicas))
        self._scaler = Scaler(self._service.scaling, count, monotonic())
        began = noted_at = monotonic()
        while not self._is_stopped:
            self._step()
            if monotonic() - noted_at >= PROGRESS_S:
                noted_at = monotonic()
                LOGGER.info("the constructor of the service %s has been running for %.0f s", name, noted_at - began)
            if self._failure is not None:
                raise NotReady(f"the service {name} cannot start: {self._failure}", self._failure.traceback)
            if len(self._in_state("ready")) == self._scaler.count:
                self._publisher.check()
                return
            self._wake.wait(STEP_S)
        raise Closed(f"the service {name} was stopped before it had started")

    def run(self) -> None:
        """Publish the service, and keep its replicas until `stop`, or until it has drained and none is left."""
        self._is_trial = False
        self._scaler.restart_idle_time(monotonic())
        self._publish(monotonic())  # before a launch, which may be slow, so that callers know of the service
        threading.Thread(target=self._follow_waiting, name="zcluster-service-load", daemon=True).start()
        while not self._is_stopped:
            self._step()
            if self._publisher.has_record and (self._in_state("ready") or not self._in_state("launched")):
                self.serving.set()
            if self._is_finished and not self._replicas:
                return
            self._wake.wait(STEP_S if self._is_active() else self._idle_step_s)

    def drain(self) -> None:
        """Make the replicas retire, and wait up to DRAIN_S until all have confirmed that. Their calls may still run."""
        self._is_draining = True
        self._wake.set()
        self._has_drained.wait(DRAIN_S)

    def stop(self) -> None:
        self._is_stopped = True
        self._wake.set()

    def close(self) -> None:
        """End all replicas, remove the records from the store, and wait up to DRAIN_S for the replicas to end."""
        self._is_stopped = True
        self._has_drained.set()
        self._release.report(self._service.name, UNUSED)
        for replica in list(self._replicas):
            self._end(replica, "its program was stopped")
        self._publisher.close()
        self._kv.close()
        give_up_at = monotonic() + DRAIN_S
        for ending in self._endings:
            ending.join(max(0.0, give_up_at - monotonic()))
        self._launcher.close()

    # -- one step -----------------------------------------------------------------------------------------------------
    def _step(self) -> None:
        self._wake.clear()
        self._read_probes()
        now = monotonic()
        if not self._is_trial:
            if self._in_state("launched"):
                self._scaler.restart_idle_time(now)
            self._scaler.observe(self._waiting + sum(replica.mean_load for replica in self._in_state("ready")), now)
        if self._is_draining:
            self._resize(self._count_while_retired(now), now)
        else:
            self._resize(self._scaler.count, now)
        self._send_probes(now)
        self._publish(now)

    def _count_while_retired(self, now: float) -> int:
        """Report the usage to the release, and return the number of replicas that its running calls may need."""
        started = [replica for replica in self._replicas if replica.reading is not None]
        ready = self._in_state("ready")
        if not all(replica.is_closed for replica in started):
            return len(ready)
        self._has_drained.set()
        calls = self._waiting + sum(replica.load for replica in started)
        earlier = sum(replica.reading.earlier for replica in started if replica.reading is not None)
        self._release.report(self._service.name, Usage(calls, earlier))
        self._is_finished = self._release.is_finished(now)
        if self._is_finished:
            return 0
        if not ready:
            return min(1, self._waiting)
        busy = [replica for replica in ready if replica.load]
        self._replicas.sort(key=lambda replica: not replica.load)  # `_resize` drains the last ones
        return min(len(ready), len(busy) + 1)

    @property
    def _waiting(self) -> int:
        """The calls that wait in their callers for this keeper's replicas."""
        program = self._host.application_id if self._is_draining else ""
        return sum(count for key, count in self._reports.items() if key.rpartition("/")[0] == program)

    def _in_state(self, state: str) -> list[_Replica]:
        return [replica for replica in self._replicas if replica.state == state]

    def _is_active(self) -> bool:
        """Return whether the next step must come soon, even if nothing wakes the thread."""
        is_settled = len(self._replicas) == self._scaler.count == self._service.scaling.fewest
        is_quiet = all(replica.probe is not None and replica.question == "when called" for replica in self._replicas)
        return self._is_draining or not (is_settled and is_quiet and self._publisher.is_current and not self._waiting)

    def _send_probes(self, now: float) -> None:
        """Send each replica the question that its state calls for, if one is due, and wait briefly for the answers."""
        asked = []
        for replica in self._replicas:
            if replica.state == "draining" and replica.question != "drain":
                replica.probe = None
                replica.question = "drain"
            elif replica.state == "ready" and self._is_draining and replica.question != "retire":
                replica.probe = None
                replica.question = "retire"
            elif replica.probe is not None and replica.question == "when called":
                if now < replica.asked_at + self._idle_step_s:
                    continue
                replica.question = "now"  # a frozen process is as silent as an idle one
            elif replica.probe is not None or (replica.reading is not None and now < replica.asked_at + STEP_S):
                continue
            elif replica.state == "ready" and not self._is_draining:
                replica.question = "now" if replica.mean_load or self._failures else "when called"
            replica.probe = replica.reference.probe(replica.question)
            replica.asked_at = now
            replica.probe.add_done_callback(lambda _: self._wake.set())
            if replica.state != "launched" and replica.question != "when called":
                asked.append(replica.probe)
        wait(asked, ANSWER_S)  # so that one step reads all their answers

    def _read_probes(self) -> None:
        """Take the answers that have arrived. A replica that has died or is past a time limit counts as failed."""
        now = monotonic()
        limit_s = self._service.start_timeout_s
        for replica in list(self._replicas):
            probe = replica.probe
            if probe is not None and probe.done():
                replica.probe = None
                error = probe.exception()
                if error is None:
                    self._take_reading(replica, probe.result(), now)
                elif _was_evicted(replica, error, self._service.name):
                    self._end(replica, "its worker was stopped")
                else:
                    self._on_failure(replica, *_explain(error, self._service.name))
            elif replica.state == "launched" and 0 < limit_s < now - replica.since:
                self._on_failure(replica, f"its constructor has not returned within start_timeout={limit_s:g} s")
            elif replica.state != "launched" and self._is_overdue(replica, now):
                self._on_failure(replica, f"a call has run for more than timeout={self._service.timeout_s:g} s")

    def _is_overdue(self, replica: _Replica, now: float) -> bool:
        """Return whether a replica has been silent for too long. An idle one may be paused until a call needs it."""
        if not 0 < self._service.timeout_s < self._silence_s(replica, now):
            return False
        state = replica.reference.idle_state()
        was_idle = state is not None or replica.answer_by is not None  # after a pause, a call may overtake the probe
        if not was_idle or replica.state == "draining" or self._is_draining:
            return True
        if state == "paused":
            replica.answer_by = math.inf
            return any(key.startswith(f"{replica.reference.address}/") for key in self._reports)
        replica.answer_by = min(replica.answer_by or math.inf, now + RESUME_S)
        return now > replica.answer_by

    def _silence_s(self, replica: _Replica, now: float) -> float:
        """Return for how long a probe is overdue. Compiled code that holds the interpreter's lock delays it."""
        if replica.probe is None or replica.question == "when called":
            return 0.0
        return now - replica.asked_at

    def _take_reading(self, replica: _Replica, reading: Reading, now: float) -> None:
        """Update a replica's state and load from its answer. End it if it has drained, or a call has run too long."""
        previous = replica.reading
        replica.reading = reading
        replica.answer_by = None
        if previous is None:
            replica.state = "ready"
            replica.since = now
            if not self._has_started and not self._in_state("launched"):
                self._failures = 0
                self._launch_at = 0.0
        elif replica.question == "when called":
            replica.mean_load = reading.load
        else:
            replica.mean_load = (reading.load_ns - previous.load_ns) / max(1, reading.at_ns - previous.at_ns)
        if now - replica.since >= STEADY_S and now >= self._launch_at + STEADY_S and not self._in_state("launched"):
            self._failures = 0
        if reading.is_leaving and replica.state == "ready":  # its successor starts while it finishes its calls
            replica.state = "draining"
        replica.is_closed = replica.question in ("retire", "drain")
        limit_s = self._service.timeout_s
        if replica.question == "drain" and not reading.load:
            self._end(replica, "it was no longer needed")
        elif 0 < limit_s < reading.longest_ns / SECOND:
            self._on_failure(replica, f"a call of {reading.longest}() has run for more than timeout={limit_s:g} s")

    def _on_failure(self, replica: _Replica | None, reason: str, traceback: str = "") -> None:
        """Count a replica that has died or must be ended, or that could not be launched."""
        if replica is not None:
            self._end(replica, reason)
        if self._is_stopped or self._is_draining:
            self._launch_at = monotonic() + RETIRED_PAUSE_S
            return
        self._restarts += 1
        self._failures += 1
        self._failure = NotReady(reason, traceback)
        self._has_started = replica is not None and replica.reading is not None
        pause_s = 0.0
        if self._failures > 1:
            pause_s = backoff(PAUSE_S, self._failures - 2, PAUSE_S_MAX)
        self._launch_at = monotonic() + pause_s
        if not self._is_trial:
            text = f"{replica_label(self._service.name)} has failed: {reason}\n{self._failure.traceback}"
            LOGGER.error("%s", text.rstrip())

    def _resize(self, count: int, now: float) -> None:
        """Launch or drain replicas. Those that have not started go first, and then the newest."""
        serving = [*self._in_state("ready"), *self._in_state("launched")]
        for replica in serving[count:]:
            if replica.state == "launched":
                self._end(replica, "it was no longer needed")
            else:
                replica.state = "draining"
        if now < self._launch_at:
            return
        for _ in range(count - len(serving)):
            number = self._free_number()
            try:
                self._replicas.append(_Replica(self._launcher.launch(number), number, now))
            except Closed:
                raise
            except Error as error:
                self._on_failure(None, str(error))
                return

    def _free_number(self) -> int:
        """Return the lowest number that no replica has, or else that of one which is about to end."""
        taken = {replica.number for replica in self._replicas if replica.state != "draining"}
        draining = {replica.number for replica in self._in_state("draining")}
        free = [number for number in range(self._service.scaling.most) if number not in taken]
        return min(free, key=lambda number: number in draining)

    def _end(self, replica: _Replica, cause: str) -> None:
        """Remove a replica from the list, keep its counts, and end it in a background thread."""

        def end() -> None:
            with suppress(Error, OSError):  # it then ends with this program
                replica.reference.end(cause)

        self._replicas.remove(replica)
        if replica.reading is not None:
            self._history.add_final(replica.reading.methods)
        self._endings = [ending for ending in self._endings if ending.is_alive()]
        self._endings.append(threading.Thread(target=end, name="zcluster-end-replica", daemon=True))
        self._endings[-1].start()

    # -- the store ----------------------------------------------------------------------------------------------------
    def _publish(self, now: float) -> None:
        service = self._service
        ready = self._in_state("ready")
        readings = [replica.reading for replica in self._replicas if replica.reading is not None]
        problem = self._problem(now)
        while self._unserved:
            self._history.add_final(self._unserved.popleft())
        methods = self._history.observe((reading.methods for reading in readings), now)
        record = ServiceRecord(
            name=service.name,
            module=self._host.module,
            program=self._host.application_id,
            keeper=self._id,
            state="trial" if self._is_trial else "draining" if self._is_draining else "serving",
            rank=0,
            interface=service.interface,
            replicas=tuple(replica.reference.address for replica in ready),
            problem="" if ready else problem,
            serves_own=self._is_draining and not self._is_finished,
            reads_charsets=True,
        )
        figures = ServiceFigures(
            keeper=self._id,
            replicas_min=service.scaling.fewest,
            replicas_max=service.scaling.most,
            starting=len(self._in_state("launched")),
            pids=tuple(replica.reading.pid for replica in ready if replica.reading is not None),
            load=self._waiting + sum(reading.load for reading in readings),
            restarts=self._restarts,
            counts=self._history.service.total,
            recent=self._history.service.recent,
            methods=methods,
            problem=problem,
        )
        self._publisher.publish(record, figures, now)

    def _problem(self, now: float) -> str:
        is_short = len(self._in_state("ready")) < self._scaler.count
        if self._failures and not self._has_started and (is_short or not self._replicas):
            return f"a replica cannot start: {self._failure}"
        if self._failures >= SERIES and self._has_started and self._scaler.count:
            return f"its replicas keep dying; the latest: {self._failure}"
        for replica in self._in_state("ready"):
            if replica.reading is not None and self._silence_s(replica, now) > SILENT_S:
                return f"its replica in process {replica.reading.pid} has not answered for over {SILENT_S:g} s"
        return ""

    def _follow_waiting(self) -> None:
        while not self._is_stopped:
            try:
                steps.run(self._kv, self._read_waiting())
            except Closed:
                return
            except Error:
                time.sleep(steps.POLL_S)

    def _read_waiting(self) -> steps.Steps[None]:
        """Read the callers' reports of waiting and unserved calls, wake the keeper, and wait for a change."""
        prefix = records.waiting_prefix(self._service.name)
        revision = yield from steps.current_revision()
        reports = yield lambda kv, seconds: kv.list(prefix, timeout=seconds)
        self._reports = {key.removeprefix(prefix): int(count) for key, count in reports.items() if count.isdigit()}
        new = [value for key, value in reports.items() if key not in self._seen_reports]
        self._unserved.extend(records.decode_all(new, dict[str, MethodCounts]))
        self._seen_reports = set(reports)
        self._wake.set()
        yield steps.Change(prefix, revision, stop=lambda: self._is_stopped, stop_check_s=IDLE_STEP_S)


def _was_evicted(replica: _Replica, error: BaseException, service: str) -> bool:
    """Return whether a replica has ended with a worker that was stopped. One that was starting could not say so."""
    if replica.reading is not None and replica.reading.is_leaving:
        return True
    reason, _ = _explain(error, service)
    return re.match(r"its worker \S+ was stopped", reason) is not None


def _explain(error: BaseException, service: str) -> tuple[str, str]:
    """Return why a replica has died, and the traceback of its constructor if that has raised."""
    cause: BaseException | None = error
    while cause is not None and not isinstance(cause, RemoteTraceback):
        cause = cause.__cause__
    reason = str(error).removeprefix(f"{replica_label(service)} is dead: ")
    return reason, "" if cause is None else str(cause)
