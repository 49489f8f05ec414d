"""The handlers of requests to the supervisor. The module `requests` describes the format of the messages.

ping · status · release · pause · resume  answered at once
archive_variables · configure · undeploy  answered at once
kill · stop · start · restart · down      answered when done; other requests are served meanwhile
scale · wipe                              answered when done, by `reconcile`
deploy                                    answered when done, by `deploy`
"""

from __future__ import annotations

import math
import os
import signal
import time
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import __version__, config
from zcluster.base.types import MS, SECOND
from zcluster.errors import Conflict, Error, InvalidInput, StorageError
from zcluster.host.release import keeping
from zcluster.supervisor.children import GONE, Child, ChildProcesses, Note
from zcluster.system import process as system
from zcluster.system.archive_control import is_complete
from zcluster.system.deployments import ARCHIVER, GATEWAY, JOBS, Deployment
from zcluster.system.process import Process

if TYPE_CHECKING:
    from zcluster.supervisor.deploy import Deployer
    from zcluster.supervisor.reconcile import Reconciler
    from zcluster.supervisor.requests import Requests

DEADLY: Final = frozenset({"SIGKILL", "SIGTERM", "SIGINT", "SIGQUIT", "SIGABRT"})
WHILE_CLOSING: Final = frozenset({"ping", "status", "down"})
TIMEOUT_S_MAX: Final = 1e9


class RequestHandlers:
    """The handlers of the control socket's requests, each named after its verb. `client` is the address for the reply.

    Args:
        start_due: starts every child that should be running, unless it is still waiting for its restart delay.
    """

    def __init__(
        self,
        fleet: ChildProcesses,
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
            "extra_grace_s": fleet.extra_grace_s,
            "deployments_ignored": fleet.deployments_ignored,
            "change": self.reconciler.describe(),
            "workers_per_node": fleet.spec.settings.workers,
            # A command of 0.12.0 replaces a supervisor that lacks these fields.
            "records_declarations": True,
            "expands_env": True,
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
        """Send a signal to the named processes. With `pid`, send it only to the process that has this id.

        After a signal in DEADLY, a killed node is kept down, and the reply waits until the processes have exited. For
        any other signal, the reply is sent at once.
        """
        if signal_name not in system.signal_names():
            raise InvalidInput(f"unknown signal {signal_name!r}; examples: SIGKILL, SIGTERM, SIGHUP")
        children = [c for c in self.fleet.resolve(targets) if pid is None or (c.process and c.process.pid == pid)]
        number = signal.Signals[signal_name]
        killed = [c.process for c in children if c.process is not None]
        deadly = signal_name in DEADLY
        for child in children:  # log first, so that the event precedes its consequences in the log
            self.note("killed" if deadly else "signalled", child, signal=signal_name)
        if deadly:
            self.kill_on_purpose(children, number)
        else:
            for process in killed:
                process.signal(number)
        names = {c.name for c in children}
        if deadly:
            nodes = [c.name for c in children if c.kind == "replica" and c.name not in self.fleet.desired.down]
            if nodes:
                self.fleet.want_down(nodes, signal_name)
            self.requests.wait_until(client, timeout_s, f"{signal_name} to {', '.join(sorted(names))}", _gone(killed))
        else:
            self.requests.reply(client)

    def kill_on_purpose(self, children: list[Child], number: int) -> None:
        """Send a fatal signal, and record that it was deliberate, so that the tasks of killed workers are not blamed.

        The record, which the router reads, is written before the worker is signalled. Otherwise a delay of the
        supervisor could let the router see the death first. Workers are signalled last, so that writing the records
        does not delay the signals to replicas.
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
        from zcluster.tasks.actor_hosting.files import ActorFiles
        from zcluster.tasks.running import signal_runner

        children = [c for c in self.fleet.resolve(targets) if c.process is not None]
        for child in children:
            assert child.process is not None
            if not paused and (stat := child.process.stat()) is not None and stat.paused:
                since = child.paused_at
                span_ms = None if since is None else round((time.monotonic_ns() - since) / MS, 1)
                # Log before signalling, so that the event precedes its consequences in the log.
                self.note("resumed", child, paused_ms=span_ms)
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
            else:
                child.paused_at = None

    def stop(self, client: bytes, targets: list[str], timeout_s: float = 10) -> None:
        """Send SIGTERM to the named processes, and SIGKILL after `timeout_s`. Reply once they have exited.

        Workers, job runners and the gateway also get the deployments' extra grace period before SIGKILL. A stopped node
        stays down until `start`. Any other process, such as a single worker, is restarted at once.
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

    def start(self, client: bytes, targets: list[str], timeout_s: float = 10, *, unless_down: bool = False) -> None:
        """Start the named processes, even after a failure, and reply once they run.

        A process that is stopping is started again after its exit. A paused node with a live replica stays paused. With
        `unless_down`, a node that a user has taken down stays down.
        """
        children = self._that_stay(targets)
        if unless_down:
            children = [child for child in children if child.node not in self.fleet.desired.down]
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
        """Like `ChildProcesses.resolve`, but omit the nodes that are no longer members and are about to exit.

        A node that is leaving but is still a member is included, because its vote may be needed to commit its removal.

        Raises:
            Conflict: All targets have been removed from the cluster.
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
        """Keep these S3 environment variables in memory for the archiver's next start. Reply whether they changed."""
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
        """Return a predicate: each child either has a process that was not asked to exit, or is not meant to run."""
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
    """Return a function that describes the last exit of each of these children that has no process."""

    def why() -> str:
        reasons = dict.fromkeys(c.exit_text for c in children if c.process is None and c.exit_text)
        return "; ".join(reasons)

    return why


def _gone(processes: Iterable[Process]) -> Callable[[], bool]:
    """Return a predicate that is true once all these processes have been reaped, which closes their pidfds."""
    waiting = list(processes)
    return lambda: all(p.pidfd < 0 for p in waiting)
