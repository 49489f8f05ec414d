"""Connects the registry of actors to their files, to the workers, and to the evidence that a process has died.

    queries, HOSTED, pidfds --> Registry --> the changed records are stored --> HOST to the workers concerned

A worker is told of a placement only after the placement is stored. So a restarted router continues from the files
alone, without waiting for any worker, and never starts an incarnation a second time. A disk thread stores the records.
"""

import os
import signal
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from functools import partial
from typing import Final

import msgspec

from zcluster.base.types import MS, SECOND, Nanoseconds
from zcluster.host import platform
from zcluster.node.disk_thread import RepeatedJob
from zcluster.tasks import hosting
from zcluster.tasks import protocol as p
from zcluster.tasks.actor_hosting import records as a
from zcluster.tasks.actor_hosting.files import ActorFiles, remove_sockets
from zcluster.tasks.actor_hosting.kept import KeptActors
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.actor_hosting.registry import Registry
from zcluster.tasks.hosting import ProcessId
from zcluster.tasks.router.backend import Backend, WorkerPeer
from zcluster.transport import marks
from zcluster.transport.liveness import ProcessWatch

DEAD_KEPT: Final = 200
"""The records of this many dead actors are kept, to tell their callers the cause."""
RETRY_NS: Final = 100 * MS
"""The retry interval while no worker is usable, a service's replica is ending, or a record cannot be stored."""
SWEEP_NS: Final = 60 * SECOND


class Actors:
    """The router's part in hosting actors: the `RouterActors` of its loop.

    Attributes:
        due: when the loop must call `turn`.
    """

    def __init__(self, backend: Backend) -> None:
        self.due: Nanoseconds = 0
        self._backend = backend
        self._files = ActorFiles(backend.spec.path)
        records = self._files.read_all()
        self._kept = KeptActors(backend.spec.path)
        restored = self._kept.restore(records)
        restored_ids = {record.id for record in restored}
        records = [record for record in records if record.id not in restored_ids]
        self._registry = Registry([*records, *restored])
        self._registry.changed |= {record.id: record for record in restored}
        self._dead = deque(record.id for record in records if record.state == a.DEAD and not record.dormant)
        self._watches: dict[ProcessId, ProcessWatch] = {}
        self._died: set[ProcessId] = set()
        self._sweep_at: Nanoseconds = 0
        backend.on_joined, backend.on_hosted = self._on_joined, self._on_hosted
        self._thread = backend.disks.actors
        self._storing = RepeatedJob(self._thread, self._plan_store, self._on_stored)
        self._sweep = RepeatedJob(self._thread, self._plan_sweep)
        self._retry_at: Nanoseconds = 0
        self._refused: list[ActorRecord] = []  # the records that the last job could not write
        self._on_stored(self._plan_store()())

    # -- events -------------------------------------------------------------------------------------------------------
    def create(self, fields: object) -> str:
        """Register an actor, and return its id. If a living actor already has the name, return that actor's id.

        Raises:
            ValueError: `fields` does not describe an actor.
        """
        try:
            record = msgspec.convert(fields, ActorRecord)
        except msgspec.ValidationError as error:
            raise ValueError(str(error)) from None
        self.due = 0
        if record.id in self._dead or record.id in self._registry.changed:  # the request was repeated
            return record.id
        return self._registry.create(record).id

    def end(self, actor_id: str, cause: str) -> None:
        self.due = 0
        self._registry.end(actor_id, cause)

    def _on_joined(self, peer: WorkerPeer) -> None:
        if self._registry.placements(peer.process):  # the last HOST may have been lost
            self._registry.outdated.add(peer.process)
            self.due = 0

    def _on_hosted(self, peer: WorkerPeer, reports: list[hosting.Hosted], now: Nanoseconds) -> None:
        self.due = 0
        self._registry.reported(peer.process, reports, now)

    def _on_death(self, process: ProcessId) -> None:
        """Note a process's death. `turn` handles it later, after the last messages of a worker have been read."""
        self.due = 0
        self._died.add(process)

    # -- the end of a loop iteration ----------------------------------------------------------------------------------
    def turn(self, now: Nanoseconds) -> None:
        """Do the work of one loop iteration: apply deaths, place the waiting actors, and store and send the changes."""
        registry = self._registry
        while self._died:
            registry.process_died(self._died.pop(), now)
        if registry.next_due() <= now:
            registry.place(self._usable_workers(), now)
        if not self._storing.is_running:
            self._store_or_send(now)
        ending = [record for record in registry.records.values() if record.service and record.state == a.ENDING]
        for record in ending:
            _kill_if_paused(record)
        is_stuck = ending or registry.changed or registry.next_due() <= now
        self._update_watches()
        if now >= self._sweep_at:  # after `_update_watches`, since a new watch must see its process's liveness lock
            self._sweep_at = now + SWEEP_NS
            self._sweep.request()
        self.due = now + RETRY_NS if is_stuck else min(self._sweep_at, registry.next_due())

    def _plan_sweep(self) -> Callable[[], None]:
        known = set(self._registry.records)

        def sweep() -> None:
            self._files.remove_unclaimed_recipes(known)
            marks.remove_dead(self._backend.spec.path)

        return sweep

    def _usable_workers(self) -> dict[ProcessId, str]:
        workers = self._backend.dispatcher.workers
        return {
            peer.process: peer.name
            for key, peer in self._backend.peers.items()
            if not workers[key].leaving and not peer.is_stopped()
        }

    def _store_or_send(self, now: Nanoseconds) -> None:
        """Have the changed records stored. Send HOST once only those are left that the disk has refused."""
        changed = list(self._registry.changed.values())
        if changed == self._refused:
            self._send()
        if changed != self._refused or (changed and now >= self._retry_at):
            self._retry_at = now + RETRY_NS
            self._storing.request()

    def _plan_store(self) -> Callable[[], list[tuple[ActorRecord, bool]]]:
        """Return the job that writes the changed records in order. It returns each with the result of `_write`."""
        records = list(self._registry.changed.values())
        return lambda: [(record, self._write(record)) for record in records]

    def _write(self, record: ActorRecord) -> bool:
        """Store a record, in the disk thread. Return False if that must be repeated, for example on a full disk."""
        if not record.alive or (record.state == a.RUNNING and not record.restarts):
            self._files.remove_recipe(record.id)
        try:
            self._kept.update(record)
            self._files.write(record)
        except OSError:
            if record.alive:
                return False
            self._files.remove(record.id)  # a missing record also tells callers that the actor is dead
        if record.state in (a.RESTARTING, a.DEAD):
            remove_sockets(self._backend.spec.socket_directory, record.id)
            with suppress(OSError):
                self._files.sources_path(record.id).unlink()
        return True

    def _on_stored(self, outcomes: list[tuple[ActorRecord, bool]]) -> None:
        self.due = 0
        changed = self._registry.changed
        self._refused = [record for record, is_stored in outcomes if not is_stored]
        for record, is_stored in outcomes:
            if is_stored and changed.get(record.id) is record:
                del changed[record.id]
                if record.state == a.DEAD and not record.dormant:
                    self._dead.append(record.id)
        while len(self._dead) > DEAD_KEPT:
            self._thread.start(partial(self._files.remove, self._dead.popleft()))

    def _send(self) -> None:
        """Send HOST to each worker whose placements have changed. A disconnected worker gets HOST when it joins."""
        registry = self._registry
        unstored = {record.worker_process for record in registry.changed.values()}
        for peer in self._backend.peers.values():
            if peer.process in registry.outdated and peer.process not in unstored:
                self._backend.send(peer.identity, [p.pack(p.HOST, registry.placements(peer.process))])
        registry.outdated &= unstored

    def _update_watches(self) -> None:
        """Watch exactly the processes of `Registry.watched`. One that is already dead is handled by the next `turn`."""
        reactor, wanted = self._backend.reactor, self._registry.watched()
        for process in self._watches.keys() - wanted:
            watch = self._watches.pop(process)
            reactor.unwatch_process(watch)
            watch.close()
        for process in wanted - self._watches.keys():
            watch = self._watches[process] = marks.watch(
                self._backend.spec.path, process.pid, process.ticks, process.namespace, self._thread.start
            )
            if watch.dead:
                self._on_death(process)
            else:
                reactor.watch_process(watch, partial(self._on_death, process))

    def close(self) -> None:
        """Have the last changes stored, and stop watching processes. The actors continue to run."""
        if self._registry.changed:
            self._thread.start(self._plan_store())
        for watch in self._watches.values():
            watch.close()


def _kill_if_paused(record: ActorRecord) -> None:
    """Kill a service's paused replica if its worker is paused too, and so cannot end it.

    Only the replica's death lets its callers know which of their calls will never begin.
    """
    worker = record.worker_process
    if worker is not None and record.pid > 1 and _is_paused(worker.pid) and _is_paused(record.pid):
        with suppress(ProcessLookupError, PermissionError):
            os.killpg(record.pid, signal.SIGKILL)


def _is_paused(pid: int) -> bool:
    with closing(platform.StopProbe(pid)) as probe:
        return probe.is_stopped()
