"""Brings the cluster to its desired state by carrying out the steps of `plan` in the supervisor's loop.

    wake() --> connect to all replicas --> SHOW --> plan --> steps: save, start, erase ... and at most one change
                                            ^                                                   |
                                            +----------- RESULT, BUSY, NOT_LEADER, timeout <----+     until there is
                                                                                                      nothing to do

This module keeps no essential state. All of that is in cluster.json and in the replicated log, so a new supervisor
continues an unfinished change. Only one thread uses this module.

Waiting clients (`PendingChange`) get progress reports, and an error after their time limit:

    requested --`begin`, once a majority has answered--> saved in cluster.json --done--> answered
      |                                                    |
      +--timeout or no leader: nothing has changed         +--timeout: the client is told that the change continues

A change that affects only the workers needs no majority, and is saved at once. A worker is removed permanently when its
node is removed, or when the settings ask for fewer workers. Such a worker takes no new tasks, and finishes its running
task (`drain`):

    FINISH --> no task is running: the worker exits by itself, within the time limit of a `stop`
          `--> a task still runs after DRAIN_NS --it may run again--> the worker is stopped, and the task runs elsewhere
                                                `--it must not------> the worker waits for the task without a limit
"""

import itertools
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any, Final, NamedTuple

import msgspec
import zmq

from zcluster import config
from zcluster.base import wire
from zcluster.base.problems import ChangeStep, details, steps_text, text
from zcluster.base.text.formatting import plural
from zcluster.base.types import MS, NEVER, SECOND, Configuration, Index, ReplicaId, Term
from zcluster.config import LEAVING, ClusterSpec, NodeSpec, save_spec
from zcluster.consensus.api import ConfigChange
from zcluster.errors import Conflict, Degraded, Error, NoQuorum, StorageError, Timeout
from zcluster.node.requests import SHOW, decode_configuration, encode_change
from zcluster.supervisor import plan as membership
from zcluster.supervisor.children import GONE, Child, ChildProcesses, Note
from zcluster.supervisor.plan import Create, Drop, Enter, Propose
from zcluster.supervisor.requests import Requests
from zcluster.supervisor.settings import with_setting
from zcluster.system import node_data, ports
from zcluster.system.ask import Connections
from zcluster.system.control import CHANGE_S
from zcluster.tasks.protocol import MUST_FINISH, NO_RERUN
from zcluster.tasks.running import FINISH, flags_of_running, signal_runner
from zcluster.transport.faults import STORED_ORDER

ANSWER_NS: Final = 3 * SECOND
"""A leader that has not answered within this time counts as unreachable. The reconciler then continues from the
committed configuration, without the answer."""
AGAIN_NS: Final = 20 * MS
AGAIN_SLOWLY_NS: Final = 250 * MS
QUORUM_NS: Final = 5 * SECOND
"""A client's change that has not begun is refused after this long without an answer from a leader."""
DRAIN_NS: Final = 30_000 * MS
STOP_NS: Final = 10_000 * MS
"""The time between SIGTERM and SIGKILL, which is the same as the default of `stop`."""
STATUS_REQUEST: Final = 1 << 31
"""The request id of every status request to a joining node. The ids of requests to the leader count up from 2."""


class Asked(NamedTuple):
    """A request in flight to the leader, with the `term` of that leader and the request's deadline (monotonic ns)."""

    request: int
    leader: str
    term: Term
    deadline: int
    change: ConfigChange


class Reconciler:
    """Carries out membership changes, one step of `plan` at a time. The module's docstring has a diagram.

    Args:
        use: switches the supervisor to a new spec, after that spec has been saved.
    """

    def __init__(
        self, fleet: ChildProcesses, requests: Requests, *, note: Note, use: Callable[[ClusterSpec], None]
    ) -> None:
        self.fleet = fleet
        self.requests = requests
        self.waits: list[ChangeStep] = []
        self.problem: ChangeStep | None = None  # the reason why the change is stuck, if it is
        self._note = note
        self._use = use
        self._pending = PendingChanges(requests, note)
        self._pending_workers = PendingChanges(requests, note)  # changes that affect only the workers
        self._worker_waits: list[ChangeStep] = []
        self._workers_at = 0  # when the surplus workers are checked next
        self._links: Connections | None = None
        self._configuration: Configuration | None = None
        self._asked: Asked | None = None
        self._refused: dict[ReplicaId, ChangeStep] = {}  # the replicas whose changes were postponed, with the reasons
        self._fetching: dict[str, int] = {}  # for each joining node, the bytes of stream segments that it still lacks
        self._received: dict[str, int] = {}  # for each joining node, the most checkpoint bytes that it has reported
        self._fetching_asked_at = 0
        self._request = 1
        self._next_at = NEVER
        self._answered_at = 0  # when a leader last answered; 0 if none has answered since `wake`
        self._woken_at = 0

    # -- being asked --------------------------------------------------------------------------------------------------
    def scale(self, client: bytes, nodes: int | None, timeout_s: float | None, workers: int | None = None) -> None:
        """Change the number of nodes, the number of workers per node, or both.

        A count of None stays unchanged. If `timeout_s` is None, the default `CHANGE_S` applies.

        Raises:
            InvalidInput: A count is out of range, or does not fit the accept quorum.
            Conflict: A client is waiting for a different change.
            StorageError: cluster.json cannot be written.
        """
        counts = {name: count for name, count in (("nodes", nodes), ("workers", workers)) if count is not None}
        config.make_settings(**counts)
        spec = self.fleet.spec
        config.check_accept_quorum(msgspec.structs.replace(spec.settings, **counts))
        what = _scale_text(nodes, workers)
        # Check for other changes first: this drops the changes of disconnected clients, so that they never begin, and
        # rejects this request if a client still waits for a different change.
        self._refuse_another(what)

        def begin() -> None:
            settings = msgspec.structs.replace(self.fleet.spec.settings, **counts)
            self._save(msgspec.structs.replace(self.fleet.spec, settings=settings))
            self.fleet.fit_workers()

        def done() -> bool:
            return self._is_complete() and (workers is None or self._workers_are_settled())

        if nodes is not None and (self._pending or not membership.is_settled(spec) or spec.settings.nodes != nodes):
            self._wait_for(client, what, begin, done, timeout_s)
        elif workers is not None and (workers != spec.settings.workers or not self._workers_are_settled()):
            begin()
            self._pending_workers.append(PendingChange(client, what, None, self._workers_are_settled, timeout_s))
            self._note("change_asked", what=what)
        else:
            self.requests.reply(client, self._outcome(changed=False))

    def configure(self, setting: str, value: Any, balance_paths: list[str] | None) -> None:
        """Save a setting's new value in cluster.json, with a list of the processes to restart. Restart nothing.

        Raises:
            InvalidInput: The value is out of range, or contradicts another setting.
            Conflict: A running cluster cannot make this change.
            StorageError: cluster.json cannot be written.
        """
        previous = self.fleet.spec
        spec = with_setting(previous, setting, value, self.fleet.living())
        if balance_paths is not None:
            spec = msgspec.structs.replace(spec, balance_paths=tuple(balance_paths))
        self._save(spec)
        if spec.settings != previous.settings:
            self._note("setting_changed", setting=setting, value=value, previous=getattr(previous.settings, setting))

    def wipe(self, client: bytes, node: str, timeout_s: float) -> None:
        """Begin to replace a stopped node by an empty node with the same name and a new replica id. Reply later.

        Raises:
            InvalidInput: There is no such node.
            Conflict: The node is running, or a client is waiting for a different change.
            NoQuorum: The cluster has only one or two nodes, so the others cannot commit the removal.
        """
        spec = self.fleet.spec
        what = f"wipe {node}"
        if node not in [n.name for n in spec.nodes] and node in [f"n{i + 1}" for i in range(spec.settings.nodes)]:
            # An earlier request has already erased the node, and a new replica is about to get its name.
            self._refuse_another(what)
            self._wait_for(
                client, what, lambda: None, lambda: any(n.name == node for n in self.fleet.spec.nodes), timeout_s
            )
            return
        old = spec.node(node)
        self._check_down(node)
        begun = old.phase == LEAVING  # a repeated request, for example after the supervisor was killed
        if not begun and sum(n.phase != LEAVING for n in spec.nodes) <= 2:
            raise NoQuorum(_too_few(spec, node, config.command(spec.path)))
        self._refuse_another(what)

        def begin() -> None:
            if old in self.fleet.spec.nodes:
                self._check_down(node)  # the node may have been started while there was no leader
                self._save(membership.after(self.fleet.spec, Enter(node, LEAVING)))
                # The replica is down because it has failed to start; prevent further attempts.
                if node not in self.fleet.desired.down:
                    self.fleet.want_down([node], "wiped")

        def done() -> bool:
            now = self.fleet.spec
            replaced = any(n.name == node for n in now.nodes) or membership.number(old) > now.settings.nodes
            return replaced and all(n.replica_id != old.replica_id for n in now.nodes)

        self._wait_for(client, what, begin, done, timeout_s)

    def _check_down(self, node: str) -> None:
        """Raise `Conflict` if the node is running."""
        # Check only the replica: if it refuses to start, its workers may still be running.
        if self.fleet.children[node].process is not None:
            raise Conflict(f"{node} is running; stop it first: {config.command(self.fleet.spec.path)} stop {node}")

    def _outcome(self, *, changed: bool) -> dict[str, Any]:
        """Build the reply to a change. `absent` lists the nodes that are kept down, and will join once started."""
        nodes = self.fleet.spec.nodes
        absent = [n.name for n in nodes if n.phase != config.MEMBER]
        workers = self.fleet.spec.settings.workers
        return {"nodes": [n.name for n in nodes], "workers": workers, "changed": changed, "absent": absent}

    def _refuse_another(self, what: str) -> None:
        """Raise `Conflict` if a client is waiting for a different change.

        A change that no client is waiting for any longer can be superseded.
        """
        self._tell()
        self._pending_workers.tell(self._worker_waits)
        for pending in (*self._pending, *self._pending_workers):
            if pending.what != what:
                waits = self.describe_waits() if self._pending else steps_text(self._worker_waits)
                raise Conflict(
                    f"another change is running: {pending.what} ({waits}); try again when it is done, "
                    f"see: {config.command(self.fleet.spec.path)} status"
                )

    def _wait_for(
        self, client: bytes, what: str, begin: Callable[[], None], done: Callable[[], bool], timeout_s: float | None
    ) -> None:
        """Register a client's change as pending, and wake the reconciler. This does not block; see `PendingChange`."""
        self._pending.append(PendingChange(client, what, begin, done, timeout_s))
        self._note("change_asked", what=what)
        self.wake()

    def wake(self) -> None:
        """Begin to reconcile, because the desired state may have changed."""
        now = time.monotonic_ns()
        if self._links is None:
            self._woken_at, self._answered_at = now, 0
        self._next_at = now
        self._configuration = None

    def look_again(self, now: int) -> None:
        """If a change is in progress, make its next step due now. This is called when a process has exited."""
        if self._links is not None:
            self._next_at = now

    def wake_if_unsettled(self) -> None:
        """Begin to reconcile if the number of nodes is not the desired one, or a node is joining or leaving."""
        if not membership.is_settled(self.fleet.spec):
            self.wake()

    # -- telling ------------------------------------------------------------------------------------------------------
    def describe(self) -> dict[str, Any] | None:
        """Describe the change in progress for `status`, or return None if there is no change."""
        spec = self.fleet.spec
        if membership.is_settled(spec) and not self._pending:
            return None
        return {
            "nodes": spec.settings.nodes,
            "requests": [p.what for p in self._pending],
            "waits": [text(step) for step in self.waits],
            "problem": text(self.problem) if self.problem else None,
            "text": self.describe_waits(),
            "steps": details(self.steps),
        }

    @property
    def steps(self) -> list[ChangeStep]:
        """Return the steps that the change is waiting for."""
        fetching = [
            ChangeStep("fetching", (name,), {"megabytes": -(-size_bytes // 1_000_000)})
            for name, size_bytes in self._fetching.items()
            if size_bytes
        ]
        workers = [step for step in self._worker_waits if step not in self.waits]
        return [self.problem] if self.problem else [*self.waits, *fetching, *workers] or [ChangeStep("beginning")]

    def describe_waits(self) -> str:
        return steps_text(self.steps)

    def _tell(self) -> None:
        """Send progress to the waiting clients. The change continues even if clients have disconnected."""
        self._pending.tell(self.steps)

    # -- the loop's part ----------------------------------------------------------------------------------------------
    def interest(self) -> list[tuple[zmq.Socket[bytes], int]]:
        """Return the sockets to the replicas, with the events to poll for. The list is empty while no change runs."""
        return self._links.interest() if self._links is not None else []

    def next_deadline(self) -> int:
        """Return the monotonic time, in nanoseconds, at which `turn` is next due."""
        moments = [self._workers_at, *(p.deadline for p in self._pending)]
        moments.append(self._next_at if self._asked is None else self._asked.deadline)
        if self._links is not None:
            moments.append(int(self._links.next_greeting * SECOND))
        return min(moments)

    def turn(self, now: int) -> None:
        """Handle the replies that have arrived and take the possible steps, without blocking."""
        self._advance_nodes(now)
        self._advance_workers(now)

    def _advance_workers(self, now: int) -> None:
        """Drain the surplus workers, and answer the clients whose change affects only the workers."""
        fleet, pending = self.fleet, self._pending_workers
        if fleet.closing:
            pending.close()
        surplus = [] if fleet.closing else [worker for worker in fleet.workers() if fleet.is_surplus(worker)]
        tasks = drain(fleet, surplus, now)
        if tasks:
            pending.grant_time(now)
            self._pending.grant_time(now)
        self._worker_waits = tasks or [ChangeStep("ending", (worker.name,)) for worker in surplus]
        if pending:
            pending.answer_done(now, lambda: self._outcome(changed=True))
            pending.expire(now, None, steps_text(self._worker_waits) or "workers are restarting", fleet.spec)
            pending.tell(self._worker_waits)
        self._workers_at = now + AGAIN_SLOWLY_NS if surplus or pending else NEVER

    def _workers_are_settled(self) -> bool:
        """Whether no worker is surplus or about to exit.

        If the settings ask for a draining worker again, that worker is restarted after its task. Until then it counts
        as an ordinary busy worker.
        """
        return not any(
            self.fleet.is_surplus(worker) or (worker.asked_to_die and _running_flags(self.fleet, worker) is None)
            for worker in self.fleet.workers()
            if worker.process is not None
        )

    def _advance_nodes(self, now: int) -> None:
        """Continue a membership change: read the replies, take the next step, and time out waiting clients."""
        if self._next_at == NEVER and self._links is None:
            return
        if self.fleet.closing:
            self._pending.close()
            self._rest()
            return
        if self._links is None:
            names = [n.name for n in self.fleet.spec.nodes]
            self._links = Connections(self.fleet.spec, names, context=self.requests.context)
        self._links.pump(0.0)
        for name in list(self._links.announced):
            if self.fleet.children[name].process is None:
                del self._links.announced[name]
        self._ask_joining(now)
        self._take_answers(now)
        if self._asked is not None and (now >= self._asked.deadline or self._is_lost(self._asked)):
            self._asked, self._next_at = None, now
        if self._asked is None and now >= self._next_at:
            self._advance(now)
        heard_at = self._answered_at if self._configuration is None else None
        self._pending.expire(now, heard_at, self.describe_waits(), self.fleet.spec)

    def _is_lost(self, asked: Asked) -> bool:
        """Whether the replica that received the request has died, or a leader of a later term is known.

        In either case the response may never come, so the reconciler stops waiting for it.
        """
        assert self._links is not None
        child = self.fleet.children.get(asked.leader)
        later = any(leader and term > asked.term for leader, term in self._links.announced.values())
        return child is None or child.process is None or later

    def _advance(self, now: int) -> None:
        """Ask the leader for the configuration if it is unknown. Otherwise begin pending changes, and follow the plan.

        An error becomes the reported `problem`, and the step is tried again in a second.
        """
        self._next_at = now + AGAIN_NS
        # Wait until `created` is saved, because a node that joins later is initialized differently from the initial
        # nodes.
        if not self.fleet.spec.created:
            self.waits = [ChangeStep("creating")]
            return
        try:
            if self._configuration is None:
                self._ask(now, ConfigChange(SHOW, 0))
                return
            self._pending.begin()
            self._follow_plan(now)
            self.problem = None
        except (Error, OSError) as error:
            self.problem = ChangeStep("failed", facts={"reason": str(error)})
            self._next_at = now + SECOND

    def _follow_plan(self, now: int) -> None:
        """Carry out the plan's steps, answer the clients whose change is done, and become idle if nothing is left."""
        assert self._configuration is not None and self._links is not None
        _, leader = self._leader()
        plan = membership.plan(self.fleet.spec, self._configuration, self._links.announced, leader, [*self._refused])
        self.waits = plan.waits
        for step in plan.steps:
            if isinstance(step, Propose):
                # While the leader postpones this change, report the leader's reason as the condition to wait for.
                if step.change.replica in self._refused:
                    self.waits = [self._refused[step.change.replica]]
                self._ask(now, step.change, self._configuration.index)
            elif isinstance(step, Drop):
                self._drop(step, now)
            else:
                self._write(step)
                self._next_at = now  # plan again at once
        self._pending.answer_done(now, lambda: self._outcome(changed=True))
        if not plan.steps and not self._pending and not any(self._may_come(node) for node in self.fleet.spec.nodes):
            self._rest()
        elif self._next_at > now and all(isinstance(step, Drop) for step in plan.steps):
            # Polling can be slow, because every exit of a process calls `look_again`.
            self._next_at = now + AGAIN_SLOWLY_NS
        if self._pending:
            self._tell()

    def _is_complete(self) -> bool:
        """Return whether all desired nodes exist and are voters, apart from nodes that the user keeps down.

        Raises:
            Degraded: A node cannot start, and the change is otherwise complete.
        """
        spec = self.fleet.spec
        if len(spec.nodes) != spec.settings.nodes or any(n.phase == LEAVING or self._may_come(n) for n in spec.nodes):
            return False
        absent = [self.fleet.children[n.name] for n in spec.nodes if n.phase != config.MEMBER]
        if failed := [f"{child.name} cannot start: {child.failure}" for child in absent if child.failure]:
            raise Degraded(f"{'; '.join(failed)}. See: {config.command(spec.path)} status")
        return True

    def _may_come(self, node: NodeSpec) -> bool:
        """Whether a node is not a full member yet, and is running or about to start.

        The change does not wait for a node that the user keeps down.
        """
        return node.phase != config.MEMBER and self.fleet.wanted(self.fleet.children[node.name])

    def _rest(self) -> None:
        """Become idle: there is nothing to do, or nothing can be done without the user."""
        if self._links is not None:
            self._links.close()
        self._links, self._asked, self._configuration, self._next_at = None, None, None, NEVER
        self._refused.clear()
        self._fetching.clear()
        self._received.clear()

    # -- joining nodes ------------------------------------------------------------------------------------------------
    def _ask_joining(self, now: int) -> None:
        """Poll the joining nodes for their progress once a second, because large streams take minutes to copy."""
        assert self._links is not None
        if now - max(self._fetching_asked_at, self._woken_at) < SECOND:
            return
        self._fetching_asked_at = now
        joining = [node.name for node in self.fleet.spec.nodes if node.phase == config.JOINING]
        self._fetching = {name: size for name, size in self._fetching.items() if name in joining}
        for name in joining:
            self._links.ask(name, wire.STATUS, STATUS_REQUEST, b"")

    def _take_status(self, name: str, status: dict[str, Any], now: int) -> None:
        """Note how many bytes a joining node still lacks. Progress restarts the clients' default time limits."""
        lacking_bytes = status.get("files", {}).get("fetching_bytes", 0)
        if lacking_bytes < self._fetching.get(name, 0):
            self._pending.grant_time(now)
        self._fetching[name] = lacking_bytes
        received_before = self._received.get(name, 0)
        self._received[name] = max(received_before, status.get("received_bytes", 0))
        is_loading = status.get("loading_checkpoint") and not status.get("receive_failure")
        if self._received[name] > received_before or is_loading:
            self._pending.grant_time(now)

    # -- the leader ---------------------------------------------------------------------------------------------------
    def _leader(self) -> tuple[Term, ReplicaId]:
        """Return (term, replica id) of the newest leader that any replica has reported, or (0, 0)."""
        assert self._links is not None
        return max(((term, leader) for leader, term in self._links.announced.values() if leader), default=(0, 0))

    def _ask(self, now: int, change: ConfigChange, at: Index | None = None) -> None:
        """Send a membership request to the leader, if it is reachable.

        `at` is the log index of the configuration that the change applies to.
        """
        assert self._links is not None
        term, leader = self._leader()
        name = self.fleet.spec.node_name(leader) if leader else None
        self._request += 1
        body = encode_change(change, at)
        if name is not None and self._links.ask(name, wire.MEMBERSHIP, self._request, body):
            self._asked = Asked(self._request, name, term, now + ANSWER_NS, change)
        elif now - max(self._answered_at, self._woken_at) > SECOND:
            self.waits = [ChangeStep("no_leader", facts={"role": self.fleet.spec.leader_word})]

    def _take_answers(self, now: int) -> None:
        """Handle the replies that have arrived: the status of joining nodes, and the answer to the request in flight.

        That answer is the committed configuration, the name of another leader, a postponement or a refusal. After any
        answer other than the configuration, the configuration counts as unknown and is requested again.
        """
        assert self._links is not None
        answers, self._links.answers = self._links.answers, []
        for name, kind, request, body in answers:
            if request == STATUS_REQUEST and kind == wire.RESULT:
                self._take_status(name, wire.decode(body), now)
            if self._asked is None or request != self._asked.request:
                continue
            change = self._asked.change
            self._asked, self._configuration, self._next_at = None, None, now + AGAIN_NS
            self._refused.pop(change.replica, None)
            whom = self.fleet.spec.node_name(change.replica) or f"replica {change.replica}"
            if kind == wire.RESULT:
                self._answered_at = self._next_at = now
                self._configuration = decode_configuration(body)
            elif kind == wire.NOT_LEADER:
                leader, term = wire.decode(body)
                self._links.announced[name] = (leader, term)
            elif kind == wire.BUSY:
                self._answered_at = now
                step = _told(whom, wire.decode(body))
                self.waits, self._refused[change.replica] = [step], step
                self._tell()
            else:
                facts = {"by": name, "action": change.action, "reason": str(wire.decode(body)[1])}
                self.problem = ChangeStep("refused", (whom,), facts)
                self._next_at = now + SECOND

    # -- steps --------------------------------------------------------------------------------------------------------
    def _write(self, step: Create | Enter) -> None:
        """Save a new node, or a node's next phase, in cluster.json. For a new node, also add a `Child` per process."""
        spec = membership.after(self.fleet.spec, step)
        if isinstance(step, Create) and spec.settings.transport == "tcp":
            spec = msgspec.structs.replace(spec, ports=ports.add(spec, step.name))
        self._save(spec)
        if isinstance(step, Create):
            self.fleet.add_node(step.name)
            self._relink()
            self._note("node_created", self.fleet.children[step.name], replica_id=step.replica_id)
        else:
            self._note("node_phase", self.fleet.children[step.name], phase=step.phase)

    def _drop(self, step: Drop, now: int) -> None:
        """Remove a node: its workers finish their tasks, its replica ends last, and then its data are erased.

        Each call takes the next step without waiting. The plan repeats the `Drop` step until the node is gone.
        """
        fleet, node = self.fleet, step.name
        if node not in fleet.desired.down:
            fleet.want_down([node], GONE)
        living = [child for child in fleet.of_node(node) if child.process is not None]
        workers = [child for child in living if child.kind == "worker"]
        if tasks := drain(fleet, workers, now):
            self.waits += tasks
            self._pending.grant_time(now)
        if living and not workers and not living[0].asked_to_die:
            # The replica is no longer a member, so it has no leadership to hand over and no data to preserve.
            fleet.kill(living[0], signal.SIGKILL)
        if living:
            return
        kept = node_data.place_of_kept_files(fleet.spec, node)
        node_data.erase(fleet.spec, node)
        # A node whose number is within the desired count is only being wiped, and its name will be reused.
        if is_for_good := membership.number(NodeSpec(node, 0)) > fleet.spec.settings.nodes:
            for persistent_fault in fleet.spec.path.glob(STORED_ORDER.format(node=node, kind="*")):
                persistent_fault.unlink(missing_ok=True)
        self._save(membership.after(fleet.spec, step))
        self._note("node_removed", fleet.children[node], kept=kept and str(kept))
        fleet.remove_node(node)
        if fleet.desired.down[node].reason == GONE or is_for_good:
            del fleet.desired.down[node]
            fleet.save_desired()
        self._relink()
        self._next_at = now

    def _relink(self) -> None:
        """Replace the connections to the replicas, after a node has been added or removed."""
        if self._links is not None:
            self._links.close()
        self._links = Connections(
            self.fleet.spec, [n.name for n in self.fleet.spec.nodes], context=self.requests.context
        )

    def _save(self, spec: ClusterSpec) -> None:
        """Write the spec to cluster.json, and switch the supervisor to it. Raise `StorageError` if the write fails."""
        numbers = {worker.name: self.fleet.spec.worker_number(worker.name) for worker in self.fleet.workers()}
        spec = with_worker_numbers(spec, numbers)
        try:
            save_spec(spec)
        except OSError as error:
            raise StorageError(f"cannot write {spec.path / 'cluster.json'}: {error.strerror or error}") from None
        self._use(spec)


def _scale_text(nodes: int | None, workers: int | None) -> str:
    if workers is None:
        return f"scale to {nodes}"
    return f"scale to {'' if nodes is None else plural(nodes, 'node') + ' and '}{plural(workers, 'worker')} per node"


def with_worker_numbers(spec: ClusterSpec, taken: dict[str, int]) -> ClusterSpec:
    """Number the workers: the existing ones keep their numbers in `taken`, and new ones get the lowest free numbers."""
    free = (number for number in itertools.count() if number not in taken.values())
    names = [name for node in spec.nodes for name in spec.worker_names(node.name)]
    numbers = taken | {name: next(free) for name in names if name not in taken}
    regular = msgspec.structs.replace(spec, worker_numbers={})
    exceptions = {name: number for name, number in numbers.items() if number != regular.worker_number(name)}
    return msgspec.structs.replace(spec, worker_numbers=exceptions)


def _told(whom: str, answer: list[Any]) -> ChangeStep:
    """Parse the BUSY reply with which a leader postpones a request: [text], or [text, code, nodes, facts]."""
    if len(answer) < 4:
        return ChangeStep("reported", (whom,), {"reason": str(answer[0])})
    return ChangeStep(answer[1], tuple(answer[2]), answer[3])


def _too_few(spec: ClusterSpec, node: str, command: str) -> str:
    """Return the message that refuses to wipe a node in a cluster of one or two nodes."""
    if sum(n.phase != LEAVING for n in spec.nodes) == 1:
        return (
            f"{node} is the only node, so wiping it would lose all data. Add other nodes first: {command} start "
            f"{node}, then {command} scale 3. If it is damaged, save what is still readable: {command} down, then "
            f"{command} recover. To delete all data and start over: {command} down --purge"
        )
    return (
        f"a cluster of two nodes needs both: while {node} is down nothing can be committed, including its removal. "
        f"Add other nodes first: {command} start {node}, then {command} scale 3; or, if its data is permanently lost: "
        f"{command} down, then {command} recover"
    )


# -- waiting clients --------------------------------------------------------------------------------------------------
class PendingChange:
    """A change of the nodes or workers that a client has requested and is waiting for.

    Args:
        begin: saves the desired state. It is called once a majority has answered, and is then set to None.
        done: returns whether the change is complete, or raises an `Error` if the change can never complete.
        timeout_s: the time limit, counted from now. With None, the default CHANGE_S applies.
    """

    __slots__ = ("asked_at", "begin", "client", "deadline", "done", "patient", "told", "what")

    def __init__(
        self,
        client: bytes,
        what: str,
        begin: Callable[[], None] | None,
        done: Callable[[], bool],
        timeout_s: float | None,
    ) -> None:
        self.client = client
        self.what = what
        self.asked_at = time.monotonic_ns()
        self.begin = begin
        self.done = done
        self.patient = timeout_s is None
        self.deadline = self.asked_at + int((CHANGE_S if timeout_s is None else timeout_s) * SECOND)
        self.told: list[ChangeStep] = []


class PendingChanges:
    """The pending changes, in the order of their requests. All times are monotonic ns."""

    def __init__(self, requests: Requests, note: Note) -> None:
        self._requests = requests
        self._note = note
        self._changes: list[PendingChange] = []

    def __iter__(self) -> Iterator[PendingChange]:
        return iter(self._changes)

    def __bool__(self) -> bool:
        return bool(self._changes)

    def append(self, change: PendingChange) -> None:
        self._changes.append(change)

    def tell(self, steps: list[ChangeStep]) -> None:
        """Send progress to the waiting clients, and drop the clients that have disconnected."""
        there = []
        for change in self._changes:
            if self._requests.progress(change.client, steps if steps != change.told else []):
                change.told = steps
                there.append(change)
        self._changes = there

    def grant_time(self, now: int) -> None:
        """Restart the default time limits. This is called while tasks are finishing or data is copied to a new node."""
        for change in self._changes:
            if change.patient:
                change.deadline = now + int(CHANGE_S * SECOND)

    def begin(self) -> None:
        """Save the desired state of each change that has not begun. Refuse a change if its `begin` raises."""
        for change in list(self._changes):
            if change.begin is not None:
                try:
                    change.begin()
                except Error as error:
                    self._refuse(change, error)
                    self._changes.remove(change)
                change.begin = None

    def answer_done(self, now: int, outcome: Callable[[], dict[str, Any]]) -> None:
        """Reply with `outcome()` for each completed change, and with the error for each change that cannot complete."""
        for change in list(self._changes):
            try:
                if not change.done():
                    continue
            except Error as error:
                self._refuse(change, error)
            else:
                self._note("change_done", what=change.what, seconds=round((now - change.asked_at) / SECOND, 3))
                self._requests.reply(change.client, outcome())
            self._changes.remove(change)

    def expire(self, now: int, heard_at: int | None, text: str, spec: ClusterSpec) -> None:
        """Send an error to the clients whose time limit has passed, or whose change cannot begin for lack of a leader.

        Args:
            heard_at: when a leader last answered; None if the committed configuration is currently known.
            text: the condition that the change waits for.
        """
        kept, leader, see = [], spec.leader_word, f"See: {config.command(spec.path)} status"
        for change in self._changes:
            silent = heard_at is not None and now - max(heard_at, change.asked_at) >= QUORUM_NS
            if change.begin is not None and silent:
                why = f"no {leader} answers, so there is no quorum for the change; nothing was changed"
                self._refuse(change, NoQuorum(f"{change.what}: {why}. {see}"))
            elif now < change.deadline:
                kept.append(change)
            elif change.begin is not None:
                why = f"no {leader} has answered yet; nothing was changed"
                self._refuse(change, Timeout(f"{change.what}: {why}. {see}"))
            elif silent:
                why = f"no {leader} answers; the change continues as soon as there is one"
                self._refuse(change, NoQuorum(f"{change.what}: {why}. {see}"))
            else:
                self._refuse(change, Timeout(f"{change.what} is not done yet ({text}); it continues. {see}"))
        self._changes = kept

    def close(self) -> None:
        """Tell every waiting client what becomes of its change, because the cluster is going down."""
        for change in self._changes:
            then = "continues at the next start" if change.begin is None else "had not started: nothing was changed"
            self._refuse(change, Conflict(f"the cluster is shutting down; {change.what} {then}"))
        self._changes = []

    def _refuse(self, change: PendingChange, error: Error) -> None:
        self._note("change_not_done", what=change.what, error=type(error).__name__, reason=str(error))
        self._requests.refuse(change.client, error)


# -- workers that are removed permanently -----------------------------------------------------------------------------
def drain(fleet: ChildProcesses, workers: Iterable[Child], now: int) -> list[ChangeStep]:
    """Take the next step in retiring each of these living workers; the module's docstring has a diagram.

    Returns:
        One `ChangeStep` for each worker that is still running a task.
    """
    waits = []
    for worker in workers:
        assert worker.process is not None
        if not worker.asked_to_die:
            fleet.ask_to_stop(worker, None, FINISH)
            # Send SIGCONT, in case the worker's runner is paused.
            signal_runner(fleet.spec.path / "run", worker.name, worker.process.pid, signal.SIGCONT)
            worker.drained_at = now + DRAIN_NS
            continue
        flags = _running_flags(fleet, worker)
        once = flags is not None and bool(flags & (NO_RERUN | MUST_FINISH))
        if flags is not None:
            waits.append(ChangeStep("finishing_once" if once else "finishing_task", (worker.name,)))
        if worker.kill_at is None and not once and (flags is None or now >= worker.drained_at):
            fleet.ask_to_stop(worker, now + STOP_NS)
    return waits


def _running_flags(fleet: ChildProcesses, worker: Child) -> int | None:
    """Return the flags of the task that a worker is running, or None if it is idle."""
    assert worker.process is not None
    return flags_of_running(fleet.spec.path / "run", worker.name, worker.process.pid)
