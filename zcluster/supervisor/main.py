"""`python -m zcluster.supervisor.main CLUSTER_DIRECTORY [--owner PID:STARTTICKS]`: keeps one cluster's processes.

One thread, one poll over pidfds, the control socket, signals and the owner; a timer only where something is due. An
idle cluster wakes it twice a minute, to bound the logs and to see that its directory is still there.

    ping · status · release · pause · resume  answered at once
    archive_variables                         likewise
    kill · stop · start · restart · down      answered when done; other requests are served meanwhile
    scale · wipe · configure                  likewise, by `reconcile`
    deploy · undeploy                         likewise, by `deploy`

What requests look like: see `requests`. SIGTERM: stop everything cleanly. SIGKILL: the children go on; the next
supervisor adopts them. The owner's death: SIGKILL to everything, and every file of an ephemeral cluster is removed.
The directory's removal: SIGKILL to everything. Its renaming: the same, and then everything starts again under the new
name.

If this supervisor cannot continue (its directory was renamed, or its socket removed), it starts a successor, which
adopts the live processes.
"""

from __future__ import annotations

import gc

if __name__ == "__main__":
    gc.disable()  # until the imports are done: they make no garbage, and looking for it costs a tenth of their time

import math
import os
import signal
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import __version__, config
from zcluster.base.types import MS, SECOND
from zcluster.config import ClusterSpec, load_spec, save_spec
from zcluster.errors import Conflict, Error, InvalidInput, StorageError
from zcluster.events import encode, new_event
from zcluster.release import keeping
from zcluster.release.starting import share_with_children
from zcluster.storage.disk import is_full
from zcluster.supervisor.children import GONE, Child, Fleet, Note
from zcluster.system import guests, log_streams, run_files
from zcluster.system import process as system
from zcluster.system.archive_control import is_complete
from zcluster.system.control import DEFAULT_COMMANDS, Commands, report_ready, spawn_supervisor
from zcluster.system.deployments import ARCHIVER, GATEWAY, JOBS, Deployment
from zcluster.system.entry import show_name
from zcluster.system.forking import Forked, Forker
from zcluster.system.process import Process
from zcluster.transport import marks
from zcluster.transport.limits import raise_open_files

if TYPE_CHECKING:
    from zcluster.supervisor.deploy import Deployer
    from zcluster.supervisor.reconcile import Reconciler
    from zcluster.supervisor.requests import Requests


class Supervisor:
    """The supervisor's event loop. `fleet` holds the child processes; this class decides when to act on them."""

    def __init__(self, spec: ClusterSpec, *, owner: str | None, commands: Commands, lock: int) -> None:
        self.spec = spec
        self.fleet = Fleet(spec, owner=owner, commands=commands)
        self.owner_fd = system.open_owner(owner) if owner is not None else None
        self.owned = owner is not None
        self.done = False
        self.successor_in: Path | None = None  # the directory in which a successor is to take over
        self._lock = lock
        self._creation: Any = None  # ask.Connections, until every replica has been seen up once
        self._creation_check = 0
        self._signals, self._signal_write = os.pipe()
        self.logs = Logs(spec.path / "logs")
        self.handlers: RequestHandlers | None = None  # once the control socket is open
        self.reconciler: Reconciler | None = None  # likewise

    # -- start and end ------------------------------------------------------------------------------------------------
    def begin(self, forker: Forker | None) -> None:
        """Adopt the live processes and start the missing ones. The slow imports follow while the children start.

        Raises:
            Forked: This process is a child that `forker` has started.
        """
        for number in (self._signals, self._signal_write):
            os.set_blocking(number, False)
        signal.set_wakeup_fd(self._signal_write, warn_on_full_buffer=False)
        for terminating in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(terminating, self._on_signal)
        if self.owned and self.owner_fd is None:
            self.abandon()
            return
        for child in self.fleet.adopt(time.monotonic_ns()):
            self.note("adopted", child)
        self.start_due(forker)

    def open_control(self) -> None:
        """Bind the control socket, and create the objects that handle its requests.

        Adopted processes whose sockets or Python have been removed are then replaced. For a new cluster, this also
        opens the connections that `check_creation` uses.

        Raises:
            InvalidInput: If its directory is not writable.
        """
        from zcluster.supervisor.reconcile import Reconciler
        from zcluster.supervisor.requests import Requests

        requests = Requests(self.spec)
        self.reconciler = Reconciler(self.fleet, requests, note=self.note, use=self.use)
        self.reconciler.wake_if_unsettled()
        self.handlers = RequestHandlers(self.fleet, requests, self.reconciler, note=self.note, start_due=self.start_due)
        if requests.sockets_were_gone:
            self._restart_unreachable([c for c in self.fleet.living() if c.process is not None and not c.process.own])
        self.mend_sockets()
        self._renew_workers()
        if not self.spec.created:
            from zcluster.system.ask import Connections

            names = [n.name for n in self.spec.nodes]
            self._creation = Connections(self.spec, names, context=requests.context)

    def close(self) -> None:
        """Close the supervisor's own sockets and its event log. The children are not affected."""
        signal.set_wakeup_fd(-1)
        if self._creation is not None:
            self._creation.close()
        if self.handlers is not None:
            self.handlers.requests.close()
        self.logs.close()

    def give_up(self) -> None:
        """End the processes that this supervisor started, because it cannot be reached. Adopted ones keep running."""
        for child in self.fleet.living():
            if child.process is not None and child.process.own:
                self.fleet.kill(child, signal.SIGKILL)

    def _on_signal(self, number: int, frame: object) -> None:
        """Do nothing. Python writes the signal's number to the wakeup pipe, where `turn` reads it."""

    def abandon(self) -> None:
        """Kill all processes, because the cluster's owner has exited."""
        self.note("owner_gone", None)
        if self.owner_fd is not None:
            os.close(self.owner_fd)
            self.owner_fd = None
        self.fleet.stop_all(0)

    def check_place(self) -> None:
        """React if the cluster's directory was renamed or removed.

        After a rename, restart all processes, since they use the old name. After a removal, exit without touching the
        path, which may hold another cluster.
        """
        if not self.fleet.displaced and not run_files.is_same(self.spec.path / "lock", self._lock):
            self.fleet.displaced = True
            if not self.owned and not self.fleet.closing:
                with suppress(OSError):  # removed
                    place = Path.cwd()
                    self.successor_in = place if run_files.is_same(place / "lock", self._lock) else None
            self.fleet.stop_all(0)

    def mend_sockets(self) -> None:
        """Restart the processes whose sockets a cleaner of /tmp has removed, the supervisor last."""
        if self.spec.settings.transport != "ipc" or self.fleet.closing:
            return
        pids = [os.getpid(), *(child.process.pid for child in self.fleet.living() if child.process is not None)]
        removed = {name.rpartition(".")[0] for name in system.removed_sockets(self.spec.socket_directory, pids)}
        if removed:
            self._restart_unreachable([c for c in self.fleet.living() if c.name in removed and not c.asked_to_die])
        if "supervisor" in removed:
            self.successor_in, self.done = self.spec.path, True

    def _restart_unreachable(self, children: list[Child]) -> None:
        """Kill these children, whose socket files are gone. The loop restarts them, and they bind new sockets."""
        assert self.handlers is not None
        for child in children:
            self.note("replaced", child, code="sockets_removed")
            self.handlers.kill_on_purpose([child], signal.SIGKILL)

    def _renew_workers(self) -> None:
        """Ask the adopted workers whose Python has been removed to exit, so that they restart on this one.

        A running task is finished first, so that deleting an old release interrupts no job.
        """
        for child in self.fleet.living():
            if child.kind == "worker" and child.process is not None and system.lacks_interpreter(child.process.pid):
                self.note("replaced", child, code="python_gone")
                from zcluster.tasks.running import FINISH

                self.fleet.ask_to_stop(child, None, FINISH)

    def clean(self) -> None:
        """After the last child has exited, remove the run files and sockets, or every file of an ephemeral cluster."""
        if not self.fleet.displaced:
            run_files.remove_run_file(self.spec.path, "supervisor")  # first, so that no client keeps waiting
        if self.spec.ephemeral:
            system.kill_all(self.spec.directory)  # also what a task has started in a session of its own
        with suppress(StorageError):  # no client is left to notify
            if self.fleet.displaced:
                if self.spec.place:  # no other directory has had these sockets while we work in this one
                    run_files.remove_sockets(self.spec.path, self.spec.socket_directory)
                elif not self.spec.path.exists():
                    run_files.remove_traces(self.spec.path, self.spec.socket_directory, everything=False)
                return
            run_files.remove_traces(self.spec.path, self.spec.socket_directory, everything=self.spec.ephemeral)

    # -- the loop -----------------------------------------------------------------------------------------------------
    def run(self) -> None:
        """Wait for events and call `turn`, until the cluster has stopped or a successor must take over."""
        import zmq

        assert self.handlers is not None and self.reconciler is not None
        while not self.done:
            poller = zmq.Poller()
            poller.register(self.handlers.requests.socket, zmq.POLLIN)
            poller.register(self._signals, zmq.POLLIN)
            if self.owner_fd is not None:
                poller.register(self.owner_fd, zmq.POLLIN)
            for child in self.fleet.living():
                assert child.process is not None
                poller.register(child.process.pidfd, zmq.POLLIN)
            if self._creation is not None:
                for socket, events in self._creation.interest():
                    poller.register(socket, events)
            for socket, events in self.reconciler.interest():
                poller.register(socket, events)
            ready = dict(poller.poll(self._timeout_ms()))
            self.turn(ready)

    def turn(self, ready: dict[Any, int]) -> None:
        """Run one round of the loop: handle signals, exits, requests and deadlines, and start children that are due.

        `ready` is the result of the poll. During a shutdown, `done` is set once the last child has exited and the
        waiting clients have their replies.
        """
        assert self.handlers is not None and self.reconciler is not None
        self.check_place()
        if self._signals in ready:
            numbers = os.read(self._signals, 64)
            if signal.SIGTERM in numbers or signal.SIGINT in numbers or (signal.SIGHUP in numbers and self.owned):
                self.note("down", None, code="signal")
                self.fleet.stop_all(0 if self.spec.ephemeral and not self.spec.settings.archive else 10)
        if self.owner_fd is not None and self.owner_fd in ready:
            self.abandon()
        self.collect_dead()
        if self.handlers.requests.socket in ready and self.successor_in is None:  # else that one is asked again
            self.serve()
            self.collect_dead()
        self.handlers.requests.answer_due()
        now = time.monotonic_ns()
        for child in self.fleet.living():
            if child.kill_at is not None and child.kill_at <= now:
                self.note("stop_overdue", child)
                self.handlers.kill_on_purpose([child], signal.SIGKILL)
        if not self.fleet.displaced:
            self.reconciler.turn(now)
        if self.handlers.deployer is not None:
            self.handlers.deployer.turn()
        self.start_due()
        self.handlers.requests.answer_due()
        self.check_creation(now)
        self.fleet.memory.sample(now)
        if now >= self.logs.next_look:
            self.logs.bound(now)
            self.fleet.mend_run_files()
            self.mend_sockets()
        waited_for = self.handlers.requests.pending and self.successor_in is None
        if self.fleet.closing and not self.fleet.living() and not waited_for:
            self.done = True

    def _timeout_ms(self) -> int:
        """Return the milliseconds until the earliest deadline, rounded up, for the next poll."""
        assert self.handlers is not None and self.reconciler is not None
        moments = [self.logs.next_look, self.reconciler.next_deadline(), *self.handlers.requests.deadlines()]
        moments.append(self.fleet.memory.due)
        if self.handlers.deployer is not None:
            moments.append(self.handlers.deployer.next_deadline())
        due = self.fleet.next_deadline()
        if due is not None:
            moments.append(due)
        if self._creation is not None:
            moments.append(self._creation_check)
        return max(0, -(-(min(moments) - time.monotonic_ns()) // MS))

    def collect_dead(self) -> None:
        """Reap the children that have exited, log each exit, and let a membership change in progress continue."""
        now = time.monotonic_ns()
        for child in self.fleet.living():
            if child.process is not None and child.process.exited():
                pid = child.process.pid
                reason = self.fleet.collect(child, now)
                self.note("died", child, pid, reason=reason, exit_code=child.exit_code)
                if self.reconciler is not None:
                    self.reconciler.look_again(now)

    def start_due(self, forker: Forker | None = None) -> None:
        """Start the children that are due. After an error, all that are still missing are tried again in a second."""
        now = time.monotonic_ns()
        try:
            self.fleet.start_due(now, forker, self._on_start)
        except (Error, OSError) as error:  # out of processes, memory or disk, say: try again soon, never give up
            self.note("start_failed", None, error=type(error).__name__, reason=str(error))
            for child in self.fleet.children.values():
                if child.process is None and self.fleet.wanted(child):
                    child.restart_at = now + SECOND
                    child.exit_text, child.exit_ms = f"cannot be started: {error}", time.time_ns() // MS

    def _on_start(self, child: Child) -> None:
        self.note("started", child)
        if child.kind == "replica" and self.reconciler is not None:
            self.reconciler.wake_if_unsettled()  # it may be the one that a change has given up

    def check_creation(self, now: int) -> None:
        """Mark a new cluster as `created` in cluster.json once every replica has answered.

        All stores exist by then, so from then on a missing store is an error, not a reason to create one.
        """
        if self._creation is None or self.fleet.displaced:
            return
        self._creation.pump(0.0)
        self._creation_check = now + SECOND  # one that was restarted meanwhile does not know us: greet it again
        if len(self._creation.announced) == len(self.spec.nodes):
            try:
                created = msgspec.structs.replace(load_spec(self.spec.directory), created=True)
                save_spec(created)
            except (Error, OSError) as error:  # a full disk, a damaged description: try again
                self.note("write_failed", None, error=type(error).__name__, reason=str(error))
                return
            self.use(created)
            self._creation.close()
            self._creation = None

    def use(self, spec: ClusterSpec) -> None:
        """Switch to a changed description of the cluster."""
        self.spec = self.fleet.spec = spec

    def serve(self) -> None:
        """Carry out one batch of the requests that wait on the control socket."""
        assert self.handlers is not None
        for client, verb, arguments in self.handlers.requests.take():
            self.handlers.carry_out(client, verb, arguments)

    def note(self, event: str, child: Child | None = None, pid: int | None = None, **facts: Any) -> None:
        """Write a line to the event log. `pid` identifies the process of a child that has already been reaped."""
        if child is None:
            self.logs.note(event, **facts)
        else:
            self.logs.note(event, child.name, child.process.pid if child.process is not None else pid, **facts)


# -- what each request does -------------------------------------------------------------------------------------------
DEADLY: Final = frozenset({"SIGKILL", "SIGTERM", "SIGINT", "SIGQUIT", "SIGABRT"})
WHILE_CLOSING: Final = frozenset({"ping", "status", "down"})
TIMEOUT_S_MAX: Final = 1e9


class RequestHandlers:
    """The handlers of the control socket's requests, each named after its verb. `client` is the address for the reply.

    Args:
        start_due: starts what should run and may start now.
    """

    def __init__(
        self,
        fleet: Fleet,
        requests: Requests,
        reconciler: Reconciler,
        *,
        note: Note,
        start_due: Callable[[], None],
    ) -> None:
        self.fleet = fleet
        self.requests = requests
        self.reconciler = reconciler
        self.note = note
        self.start_due = start_due
        self.deployer: Deployer | None = None  # imported at the first deploy

    def carry_out(self, client: bytes, verb: str, arguments: dict[str, Any]) -> None:
        """Carry out a request, and reply now or later. An invalid request gets its error as the reply."""
        try:
            handler = self._BY_NAME.get(verb)
            if handler is None:
                raise InvalidInput(
                    f"the supervisor does not know the request {verb!r}; is another zcluster version running?"
                )
            if self.fleet.closing and verb not in WHILE_CLOSING:
                raise Conflict(f"cluster {self.fleet.spec.name!r} is shutting down; try again when it has stopped")
            if arguments.get("timeout_s") is not None:
                arguments["timeout_s"] = _bounded_timeout(arguments["timeout_s"])
            handler(self, client, **arguments)
        except (Error, TypeError, msgspec.ValidationError) as error:
            self.requests.refuse(client, error)
        except OSError as error:
            self.requests.refuse(client, StorageError(f"{verb}: {error}; see: {config.program()} doctor"))

    def ping(self, client: bytes) -> None:
        self.requests.reply(
            client, {"pid": os.getpid(), "version": __version__, "cluster_id": self.fleet.spec.cluster_id}
        )

    def release(self, client: bytes) -> None:
        """Tell the client whether the installed zcluster has been replaced since this supervisor started.

        A private cluster always answers no, because it stays on its owner's release.
        """
        self.requests.reply(client, {"replaced": self.fleet.owner is None and keeping.is_replaced()})

    def status(self, client: bytes) -> None:
        """Reply with the state of all child processes and of any membership change. Also rewrite damaged run files."""
        fleet = self.fleet
        fleet.mend_run_files()
        body = {
            "pid": os.getpid(),
            "version": __version__,
            "processes": [
                fleet.describe(child)
                for child in fleet.children.values()
                if child.kind not in (JOBS, GATEWAY, ARCHIVER)
            ],
            "gateway": fleet.describe_gateway(),
            "archiver": fleet.describe(fleet.children[ARCHIVER]),
            "job_runners": [fleet.describe_job_runner(child) for child in fleet.job_runners()],
            "records_declarations": True,  # `deploy` replaces a supervisor that does not
            "expands_env": True,
            "extra_grace_s": fleet.extra_grace_s,
            "deployments_ignored": fleet.deployments_ignored,
            "change": self.reconciler.describe(),
            "workers_per_node": fleet.spec.settings.workers,
            "changes_settings": True,
        }
        self.requests.reply(client, body)

    def kill(
        self,
        client: bytes,
        targets: list[str],
        signal_name: str = "SIGKILL",
        pid: int | None = None,
        timeout_s: float = 10,
    ) -> None:
        """Send a signal to the named processes; with `pid`, only to the one that has this process id.

        After a signal in DEADLY, a killed node is kept down, and the reply waits until the processes have exited. Any
        other signal is answered at once.
        """
        if signal_name not in system.signal_names():
            raise InvalidInput(f"unknown signal {signal_name!r}; examples: SIGKILL, SIGTERM, SIGHUP")
        children = [c for c in self.fleet.resolve(targets) if pid is None or (c.process and c.process.pid == pid)]
        number = signal.Signals[signal_name]
        killed = [c.process for c in children if c.process is not None]
        deadly = signal_name in DEADLY
        if deadly:
            self.kill_on_purpose(children, number)
        else:
            for process in killed:
                process.signal(number)
        names = {c.name for c in children}
        for child in children:
            self.note("killed" if deadly else "signalled", child, signal=signal_name)
        if deadly:
            nodes = [c.name for c in children if c.kind == "replica" and c.name not in self.fleet.desired.down]
            if nodes:
                self.fleet.want_down(nodes, signal_name)
            self.requests.wait_until(client, timeout_s, f"{signal_name} to {', '.join(sorted(names))}", _gone(killed))
        else:
            self.requests.reply(client)

    def kill_on_purpose(self, children: list[Child], number: int) -> None:
        """Send a fatal signal on purpose, so that the tasks of killed workers are not blamed.

        The note for the router is written before a worker dies, in case the supervisor is delayed afterwards. Replicas
        are signalled at once.
        """
        from zcluster.tasks.running import mark_killed_on_purpose

        for child in sorted(children, key=lambda c: c.kind == "worker"):
            if child.kind == "worker" and child.process is not None:
                mark_killed_on_purpose(self.fleet.spec.path / "run", child.name, child.process.pid)
            self.fleet.kill(child, number)

    def pause(self, client: bytes, targets: list[str]) -> None:
        self._set_paused(targets, paused=True)
        self.requests.reply(client)

    def resume(self, client: bytes, targets: list[str]) -> None:
        self._set_paused(targets, paused=False)
        self.requests.reply(client)

    def _set_paused(self, targets: list[str], *, paused: bool) -> None:
        """Send SIGSTOP or SIGCONT to the named processes, and wait until it has taken effect.

        A worker's tasks and actors get the signal too. For nodes, the new state is saved for later supervisors.
        """
        from zcluster.actors.hosting.files import ActorFiles
        from zcluster.tasks.running import signal_runner

        children = [c for c in self.fleet.resolve(targets) if c.process is not None]
        frozen = set()
        for child in children:
            assert child.process is not None
            if (stat := child.process.stat()) is not None and stat.paused:
                frozen.add(child.name)
            number = signal.SIGSTOP if paused else signal.SIGCONT
            child.process.signal(number)
            if child.kind == "worker":  # its tasks and actors run in process groups of their own
                signal_runner(self.fleet.spec.path / "run", child.name, child.process.pid, number)
                ActorFiles(self.fleet.spec.path).signal_hosted(child.process.pid, number)
        nodes = [c.name for c in children if c.kind == "replica"]
        nodes += [n for n in targets if not paused and n in self.fleet.desired.paused and n not in nodes]
        if nodes:
            self.fleet.want_paused(nodes, paused=paused)
        for child in children:
            assert child.process is not None
            system.wait_paused(child.process, paused=paused)
            if paused:
                child.paused_at = child.paused_at or time.monotonic_ns()
                self.note("paused", child)
                continue
            since, child.paused_at = child.paused_at, None
            if child.name in frozen:
                span_ms = None if since is None else round((time.monotonic_ns() - since) / MS, 1)
                self.note("resumed", child, paused_ms=span_ms)

    def stop(self, client: bytes, targets: list[str], timeout_s: float = 10) -> None:
        """Send SIGTERM to the named processes, and SIGKILL after `timeout_s`. Reply once they have exited.

        A node then stays down until `start`. Any other process that is named by itself starts again at once.
        """
        children = self.fleet.resolve(targets)
        kill_at = time.monotonic_ns() + int(timeout_s * SECOND)
        stopped = [c.process for c in children if c.process is not None]
        for child in children:
            if child.process is not None:
                self.note("stop_asked", child)
            self.fleet.ask_to_stop(child, kill_at)
        nodes = [c.name for c in children if c.kind == "replica" and c.name not in self.fleet.desired.down]
        if nodes:
            self.fleet.want_down(nodes, "stopped")
        self.requests.wait_until(client, timeout_s + self.fleet.extra_grace_s + 5, "stop", _gone(stopped))

    def start(self, client: bytes, targets: list[str], timeout_s: float = 10) -> None:
        """Start the named processes, even after a failure, and reply once they run.

        One that is stopping starts after its exit. A paused node with a live replica stays paused.
        """
        children = self._that_stay(targets)
        self.fleet.want_up(c.name for c in children if c.kind == "replica")
        stalled = [c.name for c in children if c.process is None and c.name in self.fleet.desired.paused]
        if stalled:
            self._set_paused(stalled, paused=False)
        for child in children:
            if child.process is None:
                child.forget_failure()
                child.quick_deaths = 0
        self.start_due()
        self.reconciler.wake_if_unsettled()
        self.requests.wait_until(client, timeout_s, "start", self._running(children), _why_missing(children))

    def _that_stay(self, targets: list[str]) -> list[Child]:
        """Like `Fleet.resolve`, but without nodes that are no longer members and are ending.

        A node that is leaving but still a member stays, because its removal may need its vote.

        Raises:
            Conflict: If no node remains.
        """
        down = self.fleet.desired.down
        found = self.fleet.resolve(targets)
        staying = [child for child in found if child.node not in down or down[child.node].reason != GONE]
        if found and not staying:
            see = f"see: {config.command(self.fleet.spec.path)} status"
            raise Conflict(f"{', '.join(targets)}: removed from the cluster, and about to exit; {see}")
        return staying

    def restart(self, client: bytes, targets: list[str], timeout_s: float = 10, with_workers: bool = True) -> None:
        """Restart processes. Without `with_workers`, a node's name stands for its replica alone."""
        children = [child for child in self._that_stay(targets) if with_workers or child.name in targets]
        nodes = [c.name for c in children if c.kind == "replica"]
        self.fleet.want_up(nodes)
        self.fleet.want_paused(nodes, paused=False)
        old = [c.process for c in children if c.process is not None]
        kill_at = time.monotonic_ns() + int(timeout_s * SECOND)
        for child in children:
            child.forget_failure()
            self.note("restart_asked", child)
            self.fleet.ask_to_stop(child, kill_at)
        self.start_due()
        self.reconciler.wake_if_unsettled()
        gone, running = _gone(old), self._running(children)
        why = _why_missing(children)
        timeout_s += self.fleet.extra_grace_s
        self.requests.wait_until(client, timeout_s + 5, "restart", lambda: gone() and running(), why)

    def scale(
        self, client: bytes, nodes: int | None = None, timeout_s: float | None = None, workers: int | None = None
    ) -> None:
        self.reconciler.scale(client, nodes, timeout_s, workers)

    def configure(self, client: bytes, setting: str, value: Any, balance_paths: list[str] | None = None) -> None:
        self.reconciler.configure(setting, value, balance_paths)
        self.requests.reply(client)

    def archive_variables(self, client: bytes, variables: dict[str, str]) -> None:
        """Keep these variables of S3 in memory for the archiver's next start, and reply whether they are new."""
        changed = variables != self.fleet.archive_variables
        self.fleet.archive_variables = msgspec.convert(variables, dict[str, str])
        self.requests.reply(client, {"changed": changed})

    def wipe(self, client: bytes, node: str, timeout_s: float = 60) -> None:
        self.reconciler.wipe(client, node, timeout_s)

    def deploy(self, client: bytes, deployment: dict[str, Any], timeout_s: float = 60) -> None:
        self._deployer().deploy(client, msgspec.convert(deployment, Deployment), timeout_s)

    def undeploy(self, client: bytes, modules: list[str]) -> None:
        self._deployer().undeploy(client, modules)

    def _deployer(self) -> Deployer:
        from zcluster.supervisor.deploy import Deployer

        self.deployer = self.deployer or Deployer(self.fleet, self.requests, note=self.note)
        return self.deployer

    def down(self, client: bytes, timeout_s: float = 10) -> None:
        """Begin to stop the whole cluster, and reply once every child has exited. The supervisor then exits too."""
        self.note("down", None)
        self.fleet.stop_all(timeout_s)
        if self.fleet.spec.settings.archive:
            timeout_s *= 2
        timeout_s += self.fleet.extra_grace_s
        self.requests.wait_until(
            client,
            timeout_s + 10,
            "down",
            lambda: not self.fleet.living(),
            fields=lambda: {"archived": is_complete(self.fleet.spec)},
        )

    def _running(self, children: list[Child]) -> Callable[[], bool]:
        """Return a check that each child has a process that was not asked to end, or is not meant to run."""
        return lambda: all((c.process is not None and not c.asked_to_die) or not self.fleet.wanted(c) for c in children)

    _BY_NAME: Final[dict[str, Callable[..., None]]] = {
        "ping": ping,
        "status": status,
        "release": release,
        "kill": kill,
        "pause": pause,
        "resume": resume,
        "stop": stop,
        "start": start,
        "restart": restart,
        "scale": scale,
        "wipe": wipe,
        "configure": configure,
        "archive_variables": archive_variables,
        "deploy": deploy,
        "undeploy": undeploy,
        "down": down,
    }


def _bounded_timeout(seconds: float) -> float:
    """Return a request's time limit as a finite number, from which a deadline can be computed.

    Raises:
        InvalidInput: The time limit is NaN.
    """
    if math.isnan(seconds):
        raise InvalidInput("the timeout must be a number of seconds, not nan")
    return max(-TIMEOUT_S_MAX, min(seconds, TIMEOUT_S_MAX))


def _why_missing(children: list[Child]) -> Callable[[], str]:
    """Return a function that describes how those of the children that have no process last ended."""

    def why() -> str:
        reasons = dict.fromkeys(c.exit_text for c in children if c.process is None and c.exit_text)
        return "; ".join(reasons)

    return why


def _gone(processes: Iterable[Process]) -> Callable[[], bool]:
    """Return a check that all these processes have been reaped, which closes their pidfds."""
    waiting = list(processes)
    return lambda: all(p.pidfd < 0 for p in waiting)


# -- logs -------------------------------------------------------------------------------------------------------------
LOOK_S: Final = 30
GROWTH_BYTES: Final = 1 << 20
"""A log that grew by more than this since the last look is looked at again after a second."""


class Logs:
    """The log directory of one cluster. `next_look`: monotonic ns of the next time that `bound` is due."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.next_look = 0
        # Kept open: when the directory is removed and another made in its place, nothing is written there.
        self._events = os.open(directory / "events.jsonl", log_streams.APPEND, 0o600)
        self._event_log = log_streams.OpenLog(directory / "events.jsonl", (self._events,))
        self._sizes: dict[str, int] = {}

    def note(self, event: str, process: str | None = None, pid: int | None = None, **facts: Any) -> None:
        """Append an event to `events.jsonl`. Errors are ignored, because a full disk must not stop the supervisor."""
        about = {} if process is None else {"process": process, "pid": pid}
        owner = (process or "").partition(".")[0]
        node = owner if owner not in ("", "router", JOBS, GATEWAY, ARCHIVER) else None
        self._event_log.reopen_if_moved()
        with suppress(OSError):
            os.write(self._events, encode(new_event(event, node, about | facts)))

    def bound(self, now: int) -> None:
        """Rotate the logs that have grown too large, and set `next_look`: sooner while a log grows quickly."""
        busy = False
        for path in self.directory.glob("*.*"):
            if path.suffix not in (".log", ".jsonl"):
                continue
            with suppress(OSError):
                if run_files.rotate_log(path):
                    self.note("log_trimmed", file=path.name)
                size_bytes = path.stat().st_size
                busy = busy or size_bytes - self._sizes.get(path.name, size_bytes) > GROWTH_BYTES
                self._sizes[path.name] = size_bytes
        self.next_look = now + (1 if busy else LOOK_S) * SECOND

    def close(self) -> None:
        os.close(self._events)


# -- the process ------------------------------------------------------------------------------------------------------
def main(arguments: list[str], commands: Commands | None = None, *, may_fork: bool = False) -> int:
    """Take the cluster's lock and supervise it until it stops or a successor takes over. Return the exit code.

    The process that started this one learns through `--ready-fd` whether the start has succeeded.

    Raises:
        Forked: With `may_fork`, in a child.
    """
    if len(arguments) % 2 == 0:
        sys.stderr.write("this is an internal process of zcluster; use: zcluster up\n")
        return 2
    directory = str(Path(arguments[0]).absolute())
    options = dict(zip(arguments[1::2], arguments[2::2], strict=True))
    ready_fd = int(options.get("--ready-fd", -1))
    if ready_fd >= 0:
        os.set_inheritable(ready_fd, False)
    try:
        system.require_platform()
        forker = None
        if may_fork and ready_fd >= 0:  # a supervisor started by hand may have other options and signals than a child
            forker = Forker([ready_fd])
        raise_open_files()
        share_with_children()
        if "--commands" in options:
            commands = msgspec.json.decode(options["--commands"], type=Commands)
        spec = load_spec(directory)
        guests.require_owner(spec.path, "start a supervisor")
        held = run_files.lock(spec.path / "lock")
        marks.hold(directory)
        os.chdir(directory)
        owner_path = spec.path / "run" / "owner"
        owner = options.get("--owner") or (owner_path.read_text() if owner_path.exists() else None)
        if owner is not None:
            run_files.write_file(owner_path, owner.encode())
        supervisor = Supervisor(spec, owner=owner, commands=commands or DEFAULT_COMMANDS, lock=held)
        supervisor.begin(forker)
        show_name("supervisor")
        log_streams.follow_renames(spec.path, "supervisor")
        try:
            supervisor.open_control()
            run_files.write_run_file(spec.path, system.identify_self("supervisor"))
        except (Error, OSError):
            supervisor.give_up()
            raise
    except (Error, OSError) as problem:
        error = problem
        if isinstance(problem, OSError) and is_full(problem):
            error = run_files.unwritable(Path(directory), problem)
        report_ready(ready_fd, f"{type(error).__name__}: {error}")
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
        return error.exit_code if isinstance(error, Error) else 1
    report_ready(ready_fd)
    supervisor.run()
    if supervisor.successor_in is not None:
        supervisor.close()
        run_files.unlock(held)
        return hand_over(supervisor.successor_in, owner, commands)
    supervisor.clean()
    supervisor.close()
    run_files.unlock(held)
    return 0


def hand_over(directory: Path, owner: str | None, commands: Commands | None) -> int:
    """Start a successor. This supervisor exits only when the successor answers, so waiting clients can ask it."""
    try:
        spawn_supervisor(directory, owner=owner, commands=commands, successor=True)
    except (Error, OSError) as error:  # usually a command has started one first; otherwise the next command will
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
    return 0


def run_process(arguments: list[str]) -> None:
    """Run the supervisor and exit. In a child that it has forked, run the child's entry point instead."""
    try:
        sys.exit(main(arguments, may_fork=True))
    except Forked as forked:
        child = forked
    child.run()


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    run_process(sys.argv[1:])
