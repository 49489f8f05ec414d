"""Brings the cluster to its desired state: carries out the steps of `plan`, in the supervisor's loop.

    wake() --> links to all replicas --> SHOW --> plan --> steps: write down, start, erase ... and at most one change
                                          ^                                                     |
                                          +------------- RESULT, BUSY, NOT_LEADER, silence <----+     until there is
                                                                                                      nothing to do
This module keeps no essential state: the description and the log have all of it, so a new supervisor continues an
unfinished change. One thread.

Waiting clients (`PendingChange`) get progress reports, and an error after their time limit:

    asked --begin, once a majority has answered--> written down --done--> answered
      |                                                 |
      +--too long, or no leader: nothing changed     +--too long: it goes on without them, and they are told so

A change of the workers alone needs no majority, and is written down at once. Workers that go for good, with their node
or because the settings have fewer, take nothing new and finish what they run (`drain`):

    FINISH --> no task runs any more: it ends by itself, within the time that a `stop` gives
          `--> DRAIN_NS later, a task still runs --may run again--> stopped as by `stop`; it is run elsewhere
                                                 `--must not------> it has all the time that it needs
"""

from __future__ import annotations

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
from zcluster.text.formatting import plural
from zcluster.transport.faults import STORED_ORDER

ANSWER_NS: Final = 3 * SECOND
"""A leader that has not answered by then is unreachable, so the request's outcome is looked up."""
AGAIN_NS: Final = 20 * MS
AGAIN_SLOWLY_NS: Final = 250 * MS
QUORUM_NS: Final = 5 * SECOND
"""A request that has not started is refused after this long without a leader."""
DRAIN_NS: Final = 30_000 * MS
STOP_NS: Final = 10_000 * MS
"""From SIGTERM to SIGKILL, as for `stop`."""
STATUS_REQUEST: Final = 1 << 31
"""The number of every request for a joining node's status. Those to the leader count up from 2."""


class Asked(NamedTuple):
    """A request in flight: its receiver, the `term` in which that replica leads, and its deadline (monotonic ns)."""

    request: int
    leader: str
    term: Term
    deadline: int
    change: ConfigChange


class Reconciler:
    """Carries out membership changes, one step of `plan` at a time. The module's docstring has a diagram.

    Args:
        use: takes over a description that has been written.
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
        self._pending_workers = PendingChanges(requests, note)  # changes of the workers alone
        self._worker_waits: list[ChangeStep] = []
        self._workers_at = 0  # when the surplus workers are checked next
        self._links: Connections | None = None
        self._configuration: Configuration | None = None
        self._asked: Asked | None = None
        self._refused: dict[ReplicaId, ChangeStep] = {}  # whose changes were put off, and why
        self._fetching: dict[str, int] = {}  # joining node -> the bytes of stream segments that it still lacks
        self._received: dict[str, int] = {}  # joining node -> the most bytes of a checkpoint that it has had
        self._fetching_asked_at = 0
        self._request = 1
        self._next_at = NEVER
        self._answered_at = 0  # when a leader last answered; 0: not since `wake`
        self._woken_at = 0

    # -- being asked --------------------------------------------------------------------------------------------------
    def scale(self, client: bytes, nodes: int | None, timeout_s: float | None, workers: int | None = None) -> None:
        """Change the nodes, the workers per node, or both; None keeps a count. `timeout_s`: see `CHANGE_S`.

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
        self._refuse_another(what)  # first, so that a waiting change counts and one whose client has gone never begins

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
        """Save a new value of a setting in cluster.json, with the restarts that it needs. No process is restarted here.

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
        """Begin to replace a node that is down by an empty one with the same name and a new replica id. Reply later.

        Raises:
            InvalidInput: There is no such node.
            Conflict: The node is running, or a client is waiting for a different change.
            NoQuorum: The cluster has only one or two nodes, so the others cannot commit the removal.
        """
        spec = self.fleet.spec
        what = f"wipe {node}"
        if node not in [n.name for n in spec.nodes] and node in [f"n{i + 1}" for i in range(spec.settings.nodes)]:
            # It was asked for before, and is erased by now; the name is about to be another replica's.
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
                if node not in self.fleet.desired.down:  # its replica refuses to start: it is not to be tried again
                    self.fleet.want_down([node], "wiped")

        def done() -> bool:
            now = self.fleet.spec
            replaced = any(n.name == node for n in now.nodes) or membership.number(old) > now.settings.nodes
            return replaced and all(n.replica_id != old.replica_id for n in now.nodes)

        self._wait_for(client, what, begin, done, timeout_s)

    def _check_down(self, node: str) -> None:
        """Raise `Conflict` if the node is running."""
        if self.fleet.children[node].process is not None:  # workers of a replica that refuses to start may run
            raise Conflict(f"{node} is running; stop it first: {config.command(self.fleet.spec.path)} stop {node}")

    def _outcome(self, *, changed: bool) -> dict[str, Any]:
        """Build the reply to a change. `absent` names the nodes that are kept down, and join when they are started."""
        nodes = self.fleet.spec.nodes
        absent = [n.name for n in nodes if n.phase != config.MEMBER]
        workers = self.fleet.spec.settings.workers
        return {"nodes": [n.name for n in nodes], "workers": workers, "changed": changed, "absent": absent}

    def _refuse_another(self, what: str) -> None:
        """Raise Conflict if a client is waiting for another change. A change without a waiting client is superseded."""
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
        """Make the next step due now if a change is in progress. Called when a process has exited."""
        if self._links is not None:
            self._next_at = now

    def wake_if_unsettled(self) -> None:
        """Begin to reconcile if the number of nodes is not the desired one, or a node is joining or leaving."""
        if not membership.is_settled(self.fleet.spec):
            self.wake()

    # -- telling ------------------------------------------------------------------------------------------------------
    def describe(self) -> dict[str, Any] | None:
        """The change in progress, for `status`; None without one."""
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
        """Send progress to the waiting clients. The change continues without those that have gone."""
        self._pending.tell(self.steps)

    # -- the loop's part ----------------------------------------------------------------------------------------------
    def interest(self) -> list[tuple[zmq.Socket[bytes], int]]:
        """Return the sockets to the replicas with their events, for the supervisor's poll; none while idle."""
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
        """Drain the surplus workers, and answer the clients that wait for a change of the workers alone."""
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

        A draining worker that is wanted again is restarted after its task. Until then it counts as a busy worker.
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
        """Whether the queried replica has died, or a later term has a leader.

        The response may then never come, so the request's outcome is looked up instead.
        """
        assert self._links is not None
        child = self.fleet.children.get(asked.leader)
        later = any(leader and term > asked.term for leader, term in self._links.announced.values())
        return child is None or child.process is None or later

    def _advance(self, now: int) -> None:
        """Ask the leader for the configuration or, if it is known, begin the pending changes and follow the plan.

        An error becomes the reported `problem`, and the step is tried again in a second.
        """
        self._next_at = now + AGAIN_NS
        if not self.fleet.spec.created:  # that is written down first: a node that joins later is made in another way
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
                if step.change.replica in self._refused:  # as long as it is refused, that is what is waited for
                    self.waits = [self._refused[step.change.replica]]
                self._ask(now, step.change, self._configuration.index)
            elif isinstance(step, Drop):
                self._drop(step, now)
            else:
                self._write(step)
                self._next_at = now  # and plan again
        self._pending.answer_done(now, lambda: self._outcome(changed=True))
        if not plan.steps and not self._pending and not any(self._may_come(node) for node in self.fleet.spec.nodes):
            self._rest()
        elif self._next_at > now and all(isinstance(step, Drop) for step in plan.steps):
            self._next_at = now + AGAIN_SLOWLY_NS  # every exit of a process leads to `look_again`
        if self._pending:
            self._tell()

    def _is_complete(self) -> bool:
        """Return whether all desired nodes exist, and all vote except those that the user keeps down.

        Raises:
            Degraded: If one cannot start and the others are complete.
        """
        spec = self.fleet.spec
        if len(spec.nodes) != spec.settings.nodes or any(n.phase == LEAVING or self._may_come(n) for n in spec.nodes):
            return False
        absent = [self.fleet.children[n.name] for n in spec.nodes if n.phase != config.MEMBER]
        if failed := [f"{child.name} cannot start: {child.failure}" for child in absent if child.failure]:
            raise Degraded(f"{'; '.join(failed)}. See: {config.command(spec.path)} status")
        return True

    def _may_come(self, node: NodeSpec) -> bool:
        """Whether a node that is no voter yet runs, or is about to; one that the user keeps down is not waited for."""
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
        """Ask the joining nodes how far they are, once a second. Gigabytes of streams take minutes to copy."""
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
        """Send a membership request to the leader, if reachable. `at`: the index of the configuration to change."""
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

        That answer is the committed configuration, the name of another leader, a postponement or a refusal. After all
        but the first, the configuration counts as unknown and is asked for again.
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
        """Save a new node, or a node's next phase, in cluster.json. A new node also gets its process slots."""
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

        Each call takes the next step without waiting. The plan repeats it until the node is gone.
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
            fleet.kill(living[0], signal.SIGKILL)  # it is no member: there is nothing to hand over, or to keep
        if living:
            return
        kept = node_data.place_of_kept_files(fleet.spec, node)
        node_data.erase(fleet.spec, node)
        if is_for_good := membership.number(NodeSpec(node, 0)) > fleet.spec.settings.nodes:  # else it is wiped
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
        """Write the description to cluster.json, or raise `StorageError`, and switch the supervisor to it."""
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
    """Parse a leader's refusal of a premature request: [text], or [text, code, nodes, facts]."""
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


# -- those who asked --------------------------------------------------------------------------------------------------
class PendingChange:
    """A change of the nodes or workers that a client has requested and is waiting for.

    Args:
        begin: records the desired state; called once a majority has answered, then None.
        done: whether the change is complete; an Error means that it cannot be.
        timeout_s: from now; None: see CHANGE_S.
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
        """Send progress to the waiting clients, and drop those that have gone."""
        there = []
        for change in self._changes:
            if self._requests.progress(change.client, steps if steps != change.told else []):
                change.told = steps
                there.append(change)
        self._changes = there

    def grant_time(self, now: int) -> None:
        """Restart the default time limits while tasks are being finished or data copied to a new node."""
        for change in self._changes:
            if change.patient:
                change.deadline = now + int(CHANGE_S * SECOND)

    def begin(self) -> None:
        """Call the `begin` of each change that has not begun, which saves its desired state. Refuse one that raises."""
        for change in list(self._changes):
            if change.begin is not None:
                try:
                    change.begin()
                except Error as error:
                    self._refuse(change, error)
                    self._changes.remove(change)
                change.begin = None

    def answer_done(self, now: int, outcome: Callable[[], dict[str, Any]]) -> None:
        """Send the `outcome` for completed changes, and the error for impossible ones."""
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
        """Refuse the clients whose time limit has passed.

        Args:
            heard_at: when a leader last answered; None if its configuration is known.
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


# -- workers that go for good -----------------------------------------------------------------------------------------
def drain(fleet: ChildProcesses, workers: Iterable[Child], now: int) -> list[ChangeStep]:
    """Take the next step in retiring each of these living workers; the module's docstring has a diagram.

    Returns:
        Which tasks are waited for.
    """
    waits = []
    for worker in workers:
        assert worker.process is not None
        if not worker.asked_to_die:
            fleet.ask_to_stop(worker, None, FINISH)
            signal_runner(fleet.spec.path / "run", worker.name, worker.process.pid, signal.SIGCONT)  # if it is paused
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
