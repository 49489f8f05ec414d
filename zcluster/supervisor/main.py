"""`python -m zcluster.supervisor.main CLUSTER_DIRECTORY [--owner PID:STARTTICKS]`: keeps one cluster's processes.

The supervisor's single thread polls the children's pidfds, the control socket, a pipe for signals, and the pidfd of the
cluster's owner. The loop has no fixed tick, and sleeps until the next deadline. In an idle cluster it samples the
replicas' memory use every two seconds (`oom`), and checks the sizes of the logs twice a minute. Each iteration also
checks that the cluster's directory still exists.

`handlers` carries out the requests. Other events have these effects:

    SIGTERM                              the supervisor stops all children cleanly, or with SIGKILL if the cluster is
                                         ephemeral and has no archive
    SIGKILL                              the children keep running, and the next supervisor adopts them
    the owner dies                       all children get SIGKILL, and every file of an ephemeral cluster is removed
    the directory or `lock` is removed   all children get SIGKILL
    the directory is renamed             all children get SIGKILL; a cluster without an owner restarts at the new path
    another file is deleted              the supervisor rewrites the file if it knows the content (`mend_files`)

If this supervisor cannot continue (its directory was renamed, or its socket removed), it starts a successor, which
adopts the live processes.
"""

from __future__ import annotations

import gc

if __name__ == "__main__":
    gc.disable()  # until the imports are done: they create no garbage, and collections take a tenth of their time

import fcntl
import os
import signal
import sys
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster.base.types import MS, SECOND
from zcluster.config import ClusterSpec, load_spec, save_spec
from zcluster.errors import Error, StorageError
from zcluster.host import platform
from zcluster.host.release.starting import share_with_children
from zcluster.storage.disk import is_full
from zcluster.supervisor.children import Child, ChildProcesses
from zcluster.supervisor.handlers import RequestHandlers
from zcluster.supervisor.logs import Logs
from zcluster.system import deployments, log_streams, outsiders, run_files
from zcluster.system import process as system
from zcluster.system.control import DEFAULT_COMMANDS, Commands, report_ready, spawn_supervisor
from zcluster.system.entry import show_name
from zcluster.system.forking import Forked, Forker
from zcluster.transport import marks
from zcluster.transport.limits import raise_open_files

if TYPE_CHECKING:
    from zcluster.supervisor.reconcile import Reconciler

MEND_AFTER: Final = SECOND


class Supervisor:
    """The supervisor's event loop. `fleet` holds the child processes; this class decides when to act on them."""

    def __init__(self, spec: ClusterSpec, *, owner: str | None, commands: Commands, lock: int) -> None:
        self.spec = spec
        self.fleet = ChildProcesses(spec, owner=owner, commands=commands)
        self.owner_fd = system.open_owner(owner) if owner is not None else None
        self.owned = owner is not None
        self.done = False
        self.successor_in: Path | None = None  # the directory in which a successor is to take over
        self._lock = lock
        self._kept: list[int] = []  # see `keep_directories`
        self._creation: Any = None  # an `ask.Connections` to a new cluster's replicas, until all have answered
        self._creation_check = 0
        self._failures: dict[str, str] = {}  # maps an event to the reason that was last logged for it
        self._mend_at: dict[str, int] = {}  # maps a missing file to the time at which it is rewritten
        self._signals, self._signal_write = os.pipe()
        self.logs = Logs(spec.path / "logs")
        self.handlers: RequestHandlers | None = None  # set once the control socket is open
        self.reconciler: Reconciler | None = None  # set once the control socket is open

    # -- start and end ------------------------------------------------------------------------------------------------
    def begin(self, forker: Forker | None) -> None:
        """Adopt the live processes, and start the missing ones.

        The supervisor's slow imports are left to `open_control`, so that they overlap with the start of the children.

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

        Adopted processes whose sockets have been removed are then replaced, and so are adopted workers whose Python has
        been removed. For a new cluster, this also opens the connections that `check_creation` uses.

        Raises:
            InvalidInput: The socket directory belongs to another user.
        """
        from zcluster.supervisor.reconcile import Reconciler
        from zcluster.supervisor.requests import Requests

        requests = Requests(self.spec)
        self.keep_directories()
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
        while self._kept:
            os.close(self._kept.pop())

    def give_up(self) -> None:
        """Kill the processes that this supervisor started, because clients cannot reach the supervisor.

        Adopted processes keep running.
        """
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

        After a rename, all processes are killed, because they still use the old path; if the cluster has no owner, a
        successor restarts them. After a removal, the supervisor exits without touching the path, because another
        cluster may have been created there.
        """
        if not self.fleet.displaced and not run_files.is_same(self.spec.path / "lock", self._lock):
            self.fleet.displaced = True
            if not self.owned and not self.fleet.closing:
                with suppress(OSError):  # the directory has been removed
                    place = Path.cwd()
                    self.successor_in = place if run_files.is_same(place / "lock", self._lock) else None
            self.fleet.stop_all(0)

    def mend_files(self, now: int) -> None:
        """Rewrite each deleted file if this supervisor knows its content. Call `check_place` first.

        A file is rewritten only after it has been missing for MEND_AFTER, because someone may be in the middle of
        removing the whole directory.
        """
        repairs = {} if self.fleet.displaced else self._repairs()
        self._mend_at = {
            name: self._mend_at.get(name, now + MEND_AFTER) for name in repairs if not (self.spec.path / name).exists()
        }
        for name in [name for name, moment in self._mend_at.items() if moment <= now]:
            del self._mend_at[name]
            with suppress(Error, OSError):  # a later iteration tries again
                repairs[name]()
            self.logs.next_look = 0  # the other run files and the sockets may be gone too

    def _repairs(self) -> dict[str, Callable[[], object]]:
        """Map the names of files to the functions that write them."""
        path, fleet = self.spec.path, self.fleet
        repairs: dict[str, Callable[[], object]] = {
            **dict.fromkeys(("logs", "run"), lambda: run_files.make_directories(path, self.spec.settings.group)),
            "run/supervisor.json": lambda: run_files.write_run_file(path, system.identify_self("supervisor")),
        }
        if fleet.desired.down or fleet.desired.paused:
            repairs["run/wishes"] = fleet.save_desired
        if (owner := fleet.owner) is not None:
            repairs["run/owner"] = lambda: run_files.write_file(path / "run" / "owner", owner.encode())
        if fleet.deployments:
            repairs[deployments.FILE] = lambda: deployments.save(path, fleet.deployments)
        if (path / "data").exists():
            repairs["cluster.json"] = lambda: save_spec(self.spec)
        return repairs

    def keep_directories(self) -> None:
        """Keep systemd-tmpfiles from removing the cluster's old files and sockets, which may lie in /tmp.

        The cleaner skips a directory on which another process has a `flock`; see "Age" in tmpfiles.d(5). By itself it
        spares only the sockets that it finds in /proc/net/unix, where a renamed socket has its first name. The locks
        are renewed periodically, because a directory may have been made again, or been locked by the cleaner.
        """
        earlier, self._kept = self._kept, []
        for directory in (self.spec.directory, self.spec.socket_directory):
            with suppress(OSError):
                self._kept.append(os.open(directory, os.O_RDONLY | os.O_DIRECTORY))
                fcntl.flock(self._kept[-1], fcntl.LOCK_SH | fcntl.LOCK_NB)
        for descriptor in earlier:
            os.close(descriptor)

    def mend_sockets(self) -> None:
        """Restart the processes whose socket files were removed, as by a /tmp cleaner. The supervisor restarts last."""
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
        """Ask adopted workers to exit if their Python was removed, so that they restart on the supervisor's Python.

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
            # Remove this file first, so that no client keeps waiting for the supervisor.
            run_files.remove_run_file(self.spec.path, "supervisor")
        if self.spec.ephemeral:
            system.kill_all(self.spec.directory)  # also the zygotes and runners, which no run file names
        with suppress(StorageError):  # no client is left to notify
            if self.fleet.displaced:
                # The sockets are tied to the directory's inode, which no other directory can reuse while it is this
                # process's working directory.
                if self.spec.place:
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
        """Run one loop iteration: handle signals, exits, requests and deadlines, and start the children that are due.

        `ready` is the result of the poll. During a shutdown, `done` is set once the last child has exited and the
        waiting clients have their replies.
        """
        assert self.handlers is not None and self.reconciler is not None
        self.check_place()
        self.mend_files(time.monotonic_ns())
        if self._signals in ready:
            numbers = os.read(self._signals, 64)
            if signal.SIGTERM in numbers or signal.SIGINT in numbers or (signal.SIGHUP in numbers and self.owned):
                self.mend_files(time.monotonic_ns() + MEND_AFTER)  # the last chance to rewrite deleted files
                self.note("down", None, code="signal")
                self.fleet.stop_all(0 if self.spec.ephemeral and not self.spec.settings.archive else 10)
        if self.owner_fd is not None and self.owner_fd in ready:
            self.abandon()
        self.collect_dead()
        # If a successor takes over, clients repeat their requests to the successor.
        if self.handlers.requests.socket in ready and self.successor_in is None:
            self.serve()
            self.collect_dead()
        self.handlers.requests.answer_due()
        now = time.monotonic_ns()
        for child in self.fleet.living():
            if child.kill_at is not None and child.kill_at <= now and not child.is_overdue:
                child.is_overdue = True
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
            self.keep_directories()
            self.fleet.mend_run_files()
            self.mend_sockets()
        waited_for = self.handlers.requests.pending and self.successor_in is None
        if self.fleet.closing and not self.fleet.living() and not waited_for:
            self.done = True

    def _timeout_ms(self) -> int:
        """Return the milliseconds until the earliest deadline, rounded up, for the next poll."""
        assert self.handlers is not None and self.reconciler is not None
        moments = [self.logs.next_look, self.reconciler.next_deadline(), *self.handlers.requests.deadlines()]
        moments += [self.fleet.memory.due, *self._mend_at.values()]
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
        """Start the children that are due. After an error, retry all missing children in a second."""
        now = time.monotonic_ns()
        try:
            self.fleet.start_due(now, forker, self._on_start)
        except (Error, OSError) as error:  # such as a lack of processes, memory or disk space: always retry
            self._note_failure("start_failed", error)
            for child in self.fleet.children.values():
                if child.process is None and self.fleet.wanted(child):
                    child.restart_at = now + SECOND

    def _note_failure(self, event: str, error: Exception) -> None:
        """Log the failure of a retried action, unless the same failure has been logged since a child last started."""
        if self._failures.get(event) != str(error):
            self._failures[event] = str(error)
            self.note(event, None, error=type(error).__name__, reason=str(error))

    def _on_start(self, child: Child) -> None:
        self._failures.clear()
        self.note("started", child)
        if child.kind == "replica" and self.reconciler is not None:
            self.reconciler.wake_if_unsettled()  # a membership change may have stopped waiting for this replica

    def check_creation(self, now: int) -> None:
        """Mark a new cluster as `created` in cluster.json once every replica has answered.

        By then every replica has created its store. From then on, a replica treats a missing store as an error, instead
        of creating a new store.
        """
        if self._creation is None or self.fleet.displaced:
            return
        self._creation.pump(0.0)
        # A replica that has restarted meanwhile does not know this connection, and must be greeted again.
        self._creation_check = now + SECOND
        if len(self._creation.announced) == len(self.spec.nodes):
            try:
                created = msgspec.structs.replace(load_spec(self.spec.directory), created=True)
                save_spec(created)
            except (Error, OSError) as error:  # the disk is full or cluster.json is damaged; try again later
                self._note_failure("write_failed", error)
                return
            self.use(created)
            self._creation.close()
            self._creation = None

    def use(self, spec: ClusterSpec) -> None:
        """Switch to a changed `ClusterSpec`."""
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


# -- the process ------------------------------------------------------------------------------------------------------
def main(arguments: list[str], commands: Commands | None = None, *, may_fork: bool = False) -> int:
    """Take the cluster's lock, and supervise the cluster until it stops or a successor takes over.

    Return the exit code.

    The process that started the supervisor learns through `--ready-fd` whether the start has succeeded. `may_fork`
    means that the process runs nothing but this function. The supervisor may then fork its first children, and the
    supervisor of an ephemeral cluster may exit the process instead of returning.

    Raises:
        Forked: This process is a forked child. This happens only with `may_fork`.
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
        # A supervisor that was started by hand does not fork, because its interpreter options and signal settings may
        # differ from those that a child needs.
        if may_fork and ready_fd >= 0:
            forker = Forker([ready_fd])
        raise_open_files()
        share_with_children()
        if "--commands" in options:
            commands = msgspec.json.decode(options["--commands"], type=Commands)
        spec = load_spec(directory)
        outsiders.require_owner(spec.path, "start a supervisor")
        held = run_files.lock(spec.path / "lock")
        run_files.make_directories(spec.path, spec.settings.group)
        marks.hold(directory)
        os.chdir(directory)
        owner = _record_owner(spec, options.get("--owner"))
        supervisor = Supervisor(spec, owner=owner, commands=commands or DEFAULT_COMMANDS, lock=held)
        supervisor.begin(forker)
        show_name("supervisor")
        log_streams.follow_renames(spec.path, "supervisor")
        try:
            supervisor.open_control()
            run_files.write_run_file(spec.path, system.identify_self("supervisor"))
        except Error, OSError:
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
    # Portable mode needs a normal exit, at which it removes its sockets.
    if may_fork and spec.ephemeral and not platform.PORTABLE:
        os._exit(0)  # skip the interpreter's slow exit: the owner is waiting, and no file is left to write to
    return 0


def _record_owner(spec: ClusterSpec, given: str | None) -> str | None:
    """Record and return the cluster's owner: the given one, or else the one that an earlier supervisor recorded."""
    path = spec.path / "run" / "owner"
    owner = given or (path.read_text("utf-8") if path.exists() else None)
    if owner is not None:
        run_files.write_file(path, owner.encode())
    return owner


def hand_over(directory: Path, owner: str | None, commands: Commands | None) -> int:
    """Start a successor, and return only once it answers, so that waiting clients can repeat their requests to it."""
    try:
        spawn_supervisor(directory, owner=owner, commands=commands, successor=True)
    except (Error, OSError) as error:  # usually a command has started a supervisor first, or the next command will
        sys.stderr.write(f"{type(error).__name__}: {error}\n")
    return 0


def run_process(arguments: list[str]) -> None:
    """Run the supervisor and exit. In a child that the supervisor has forked, run the child's entry point instead."""
    try:
        sys.exit(main(arguments, may_fork=True))
    except Forked as forked:
        child = forked
    child.run()


if __name__ == "__main__":
    gc.freeze()
    gc.enable()
    run_process(sys.argv[1:])
