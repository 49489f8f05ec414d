"""`ConsumerPart`: keeps the members of one consumer alive, and knows their state.

On a cluster, each member is a process of the program's own (`jobs.processes`). Without a cluster there are no such
processes, so each member is a thread, which cannot be interrupted.

`apps.application` drives one part for each consumer of a module, and `testing.consumers` does so in tests:

    prepare   checks that the consumer can start
    run       starts the members, and replaces those that die; it returns when all have ended after `drain` or `stop`
    drain     lets each member finish its batch; `stop` interrupts the batches instead
    close     ends the processes

The members call back from other threads: `_on_note` with their progress, and `_on_end` at their end. The condition
`_changed` guards the slots, and wakes `run`.
"""

from __future__ import annotations

import math
import pickle
import threading
from collections.abc import Callable
from concurrent.futures import CancelledError, Future
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, Any, Final

from zcluster.apps import consuming
from zcluster.apps.consuming import LOGGER, MemberLoop, Note
from zcluster.apps.pace import Batch, Pace
from zcluster.apps.parts import Host, Part, on_thread
from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.types import SECOND
from zcluster.client import steps
from zcluster.client.steps import is_outage
from zcluster.config import ClusterSpec
from zcluster.errors import Closed, Conflict, Error, InvalidInput, NotRunning, NotSupported
from zcluster.host.platform.clock import monotonic
from zcluster.jobs import host as job_host
from zcluster.jobs.processes import NotReady, OwnProcesses, Plan
from zcluster.streams.groups import admin, blame
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.partition import backoff_s
from zcluster.system import deployments
from zcluster.system.deployments import ConsumerReport, Deployment
from zcluster.tasks.shipping.program import Program

if TYPE_CHECKING:
    from zcluster.apps.consumers import Consumer

HANDOVER_S: Final = 30.0
"""The least time that a batch in hand gets after a deploy. The successor cannot serve its partition meanwhile."""
SLOW_S: Final = 60.0
"""A batch that takes longer is reported, unless the consumer has a timeout."""
DEATHS_MIN: Final = 3
"""A member that has died this often in a row, without a commit or a quiet period between, is reported."""
TICK_S: Final = 1.0
RELEASE_S: Final = 5.0


@dataclass(eq=False)
class _Slot:
    """One member and its successors. Times are monotonic.

    Attributes:
        life: the future of the current member; None between two members.
        leave, interrupt: end the current member after its batch, or at once.
        began_at: the start of the batch in hand, which is at `place`.
        records, taken_at: the size and start of the latest batch. They stay while it is being committed.
        name: the latest member's name in the group's keys.
        start_at: the earliest start of the next member, after the back-off.
        deaths: the members that have died in a row, without a commit or a quiet period between.
        problem: why the member cannot work at present; empty if it can.
        is_open, is_leaving: the member has joined its group, or has begun to leave it.
        is_overdue: the member was interrupted because its batch exceeded the timeout.
    """

    life: Future[Any] | None = None
    leave: Callable[[], object] = lambda: None
    interrupt: Callable[[], object] = lambda: None
    start_at: float = 0.0
    began_at: float = math.inf
    place: str = ""
    records: int = 0
    taken_at: float = 0.0
    name: str = ""
    deaths: int = 0
    problem: str = ""
    is_open: bool = False
    is_leaving: bool = False
    is_overdue: bool = False

    def batch(self, error: str = "") -> Batch:
        """Describe the latest batch as if it ended now."""
        return Batch(self.records, monotonic() - self.taken_at, error)


class ConsumerPart(Part):
    """The part of an application that runs one consumer, with a `_Slot` for each of its members.

    Raises:
        NotSupported: The consumer has a timeout, and there is no cluster.
    """

    def __init__(self, consumer: Consumer, function: Callable[..., object], host: Host) -> None:
        super().__init__()
        self.consumer = consumer
        self._function = function
        self._host = host
        self._spec: ClusterSpec | None = host.client.systems.tasks.spec
        self._slots = [_Slot() for _ in range(consumer.members)]
        self._changed = threading.Condition()
        self._is_draining = False
        self._give_up_at = math.inf
        self._restarts = self._failures = 0
        self._last_error = ""
        self._pace = Pace()
        self._warnings: tuple[str, ...] = ()
        self._deploy_id = host.application_id
        self._interrupted: list[str] = []
        self._processes: OwnProcesses | None = None
        if self._spec is not None:
            target = function if host.program is None else host.module
            serve = partial(consuming.serve, pickle.dumps(host.client.for_jobs()), consumer, target, host.set_up)
            plan = Plan(serve, {consumer.name: 0}, lambda: consumer.members, runs_max=1)
            self._processes = OwnProcesses(self._spec, host.program or Program.current(), plan)
        elif consumer.timeout:
            raise NotSupported(f"the consumer {consumer.name} has a timeout, which needs a cluster; leave it out")

    # -- starting -----------------------------------------------------------------------------------------------------
    def prepare(self) -> None:
        """Check that the consumer can start, by setting up one process, or this one if the members are threads."""
        self._check_partitions()
        if self._processes is None:
            self._host.set_up()
            return
        try:
            self._processes.submit([None])[0].result()
        except NotReady as error:
            raise InvalidInput(f"the consumer {self.consumer.name} cannot start: {error}") from error

    def _check_partitions(self) -> None:
        """Check that the group can have the number of partitions that the consumer asks for.

        Raises:
            Conflict: The number is to change, but the group has members that a deploy does not end.
        """
        consumer = self.consumer
        wanted = consumer.options.partitions
        if wanted is None or self._deployment() is not None:
            return
        try:
            group = self._host.client.stream(consumer.stream).group(consumer.group).info()
        except Error as error:
            if is_outage(error) or isinstance(error, NotRunning):
                return
            raise
        if group.members and len(group.partitions) != wanted:
            raise Conflict(
                f"the consumer {consumer.name} has partitions={wanted}, but its group has {len(group.partitions)} and "
                f"these members: {', '.join(group.members)}; stop them, or keep the number"
            )

    def _deployment(self) -> Deployment | None:
        """Return the cluster's deployment that has this consumer."""
        deployed = () if self._spec is None else deployments.read_valid(self._spec.path)
        for deployment in deployed:
            if f"consumer {self.consumer.name}" in deployment.declared.exclusive():
                return deployment
        return None

    def _start(self, slot: _Slot) -> None:
        """Start a member in an empty slot, as a process or else as a thread."""
        slot.is_leaving = slot.is_overdue = False
        if self._processes is None:
            loop = MemberLoop(
                self._host.client, self.consumer, self._function, partial(self._on_note, slot), self._deploy_id
            )
            slot.life = on_thread(loop.run)
            slot.leave = loop.leave
            slot.interrupt = partial(self._abandon, slot)
        else:
            request = job_host.Start(self.consumer.name, "member", self._deploy_id.encode())
            run = self._processes.submit_lasting(request, lambda data: self._on_note(slot, consuming.decode_note(data)))
            slot.life = run.future
            slot.leave = run.ask_to_end
            slot.interrupt = partial(run.future.cancel, running=True)
        slot.life.add_done_callback(partial(self._on_end, slot))

    # -- keeping the members alive ------------------------------------------------------------------------------------
    def run(self) -> None:
        """Keep a member in each slot. Return once all members have ended after `drain` or `stop`."""
        deployment = self._deployment()
        if deployment is not None:
            self._deploy_id = f"{deployment.number}.{deployment.deployed_ms}"
        with self._changed:
            while not self._is_draining or any(slot.life is not None for slot in self._slots):
                now = monotonic()
                due = min([self._tend(slot, now) for slot in self._slots])
                longest_s = TICK_S if self._is_draining else threading.TIMEOUT_MAX
                self._changed.wait(min(due - now, longest_s))

    def _tend(self, slot: _Slot, now: float) -> float:
        """Start or interrupt a slot's member if that is due. Return the time at which to look at the slot again."""
        if slot.life is None:
            if self._is_draining:
                return math.inf
            if now < slot.start_at:
                return slot.start_at
            self._start(slot)
        timeout_s = self.consumer.timeout / SECOND or math.inf
        interrupt_at = min(slot.began_at + timeout_s, self._give_up_at)
        if now < interrupt_at:
            return min(interrupt_at, now + timeout_s)  # the start of a batch does not wake `run`
        slot.is_overdue = now >= slot.began_at + timeout_s
        slot.interrupt()
        if slot.life is None:
            return now
        return now + TICK_S

    def _abandon(self, slot: _Slot) -> None:
        """Stop waiting for a member that is a thread, since it cannot be interrupted.

        A member without a batch gets TICK_S more, because it is about to give up its partitions.
        """
        if slot.began_at < math.inf or monotonic() > self._give_up_at + TICK_S:
            slot.life = None

    def _on_note(self, slot: _Slot, note: Note) -> None:
        """Update a slot from a note that its member has sent, such as at the start and the end of a batch."""
        with self._changed:
            if note.event == "leaving":
                slot.is_leaving = True
                self._changed.notify_all()
            elif note.event == "opened":
                slot.is_open = True
                slot.name = note.text
                self.serving.set()
            elif note.event == "warnings":
                self._warnings = tuple(note.text.splitlines())
            elif note.event == "problem":
                if note.text != slot.problem:
                    LOGGER.warning("consumer %s keeps trying: %s", escape(self.consumer.name), escape(note.text))
                slot.problem = note.text
            else:
                slot.problem = ""
                if note.event == "began":
                    slot.began_at = slot.taken_at = monotonic()
                    slot.records = note.records
                    slot.place = note.text
                else:
                    slot.began_at = math.inf
                    slot.place = ""
                if note.event in ("committed", "failed"):
                    self._pace.add(slot.batch(error=note.text))
                if note.event == "failed":
                    self._failures += 1
                    self._last_error = note.text
                elif note.event in ("committed", "idle"):
                    slot.deaths = 0

    def _on_end(self, slot: _Slot, life: Future[Any]) -> None:
        """Empty the slot of a member that has ended, and set the time at which its successor may start."""
        with self._changed:
            error = None if life.cancelled() else life.exception()
            if not self._is_draining and not isinstance(error, Closed):
                self._count_death(slot, error)
            elif isinstance(error, CancelledError) and slot.name and not slot.is_overdue:
                self._interrupted.append(slot.name)
            slot.life = None
            slot.began_at = math.inf
            slot.place = ""
            slot.is_open = False
            slot.start_at = monotonic() + backoff_s(slot.deaths)
            self._changed.notify_all()

    def _count_death(self, slot: _Slot, error: BaseException | None) -> None:
        """Count and log the unexpected end of a member."""
        reason = str(error)
        if slot.is_overdue:
            reason = f"its batch took more than {self.consumer.timeout / SECOND:g} s"
        if slot.place:  # the member had a batch in hand
            reason += f" at {slot.place}"
            self._pace.add(slot.batch(error=reason))
            self._failures += 1
        self._last_error = reason
        self._restarts += 1
        is_halving = slot.place and slot.records > 1 and self.consumer.options.retry == "split"
        if not (is_halving and slot.deaths):  # halving does not lengthen the pause
            slot.deaths += 1
        traceback = ""
        if isinstance(error, NotReady):
            slot.problem = f"a member cannot start: {error}"
            traceback = error.traceback
        text = f"{reason}\n{traceback}".rstrip()
        LOGGER.warning("consumer %s starts a member again: %s", escape(self.consumer.name), escape_lines(text))

    # -- ending -------------------------------------------------------------------------------------------------------
    def drain(self) -> None:
        """Ask the members to end after their batches, and wait until each has begun to leave."""
        with self._changed:
            self._end_by(monotonic() + max(HANDOVER_S, self._host.grace_s, self.consumer.timeout / SECOND))
            self._changed.wait_for(lambda: all(slot.life is None or slot.is_leaving for slot in self._slots))

    def stop(self) -> None:
        """Have `run` interrupt the members at once."""
        with self._changed:
            self._end_by(monotonic())

    def _end_by(self, moment: float) -> None:
        """Ask the members to leave, and start no more. `run` interrupts those that remain at `moment`."""
        self._is_draining = True
        self._give_up_at = min(self._give_up_at, moment)
        for slot in self._slots:
            if slot.life is not None:
                slot.leave()
        self._changed.notify_all()

    def close(self) -> None:
        """End the processes, and try to free the partitions of the members that had to be killed."""
        if self._processes is not None:
            self._processes.close()
            self._processes.wait_closed()
        if self._interrupted:
            with suppress(Error):
                self._leave_for_interrupted()

    def _leave_for_interrupted(self) -> None:
        """Leave the group for the members that were killed before they could, as in a long call into C."""
        client = self._host.client
        keys = Keys(self.consumer.stream, self.consumer.group)
        deadline = monotonic() + RELEASE_S
        for name in self._interrupted:
            steps.run(client.kv, admin.release_for(keys, name), deadline)
        steps.run(client.kv, admin.remove_dead_members(blame.Host.of(client), keys), deadline)

    # -- reporting ----------------------------------------------------------------------------------------------------
    def report(self) -> ConsumerReport:
        consumer = self.consumer
        function = self._function
        with self._changed:
            return ConsumerReport(
                stream=consumer.stream,
                group=consumer.group,
                function=f"{function.__module__}:{function.__qualname__}",
                members=consumer.members,
                dead_letters=consumer.options.dead_letters,
                running=sum(slot.is_open for slot in self._slots),
                restarts=self._restarts,
                failures=self._failures,
                last_error=self._last_error,
                problem=next(filter(None, map(self._problem, self._slots)), ""),
                warnings=self._warnings,
                pace=self._pace.describe([slot.batch() for slot in self._slots if slot.place]),
            )

    def _problem(self, slot: _Slot) -> str:
        """Return a sentence about the trouble in a slot, or an empty string if there is none."""
        if slot.problem:
            return slot.problem
        if slot.deaths >= DEATHS_MIN:
            return f"a member keeps dying: {self._last_error}"
        if not self.consumer.timeout and monotonic() - slot.began_at > SLOW_S:
            return f"the batch at {slot.place} has taken more than {SLOW_S:g} s; to limit that, set timeout="
        return ""
