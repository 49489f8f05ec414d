"""`Cluster`, the handle on a running cluster that the command line and users hold, and the handles on its parts.

A handle keeps nothing open and remembers nothing that may change: every property is asked afresh, in bounded time, so
a handle may be used from any thread, survives a fork, and never shows a dead process. What it does, the supervisor or
the replicas do for it.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import msgspec

from zcluster import config, events, wire
from zcluster.admin import selectors
from zcluster.admin.access import Access
from zcluster.admin.faults import DIRECTIONS, NetworkFaults, OneOrBoth, links_of_isolation, links_of_partition
from zcluster.admin.operations import Progress, look, resolve, transfer, wait_healthy
from zcluster.config import make_settings
from zcluster.errors import InvalidInput, NoQuorum, Timeout
from zcluster.status import ChangeStep, text
from zcluster.system import process as system
from zcluster.system import run_files
from zcluster.system.ask import ask
from zcluster.system.control import CHANGE_S

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.notebook import Live

RESTART_S: Final = 30.0
RESTART_LOOK_S: Final = 2.0

OnSteps = Callable[[tuple[ChangeStep, ...]], None]


class Cluster(Access):
    """A handle on the cluster in `directory`. Raises: NotRunning (there is none), FormatTooNew, InvalidInput."""

    def __eq__(self, other: object) -> bool:
        if not isinstance(other, Cluster) or self.spec.cluster_id != other.spec.cluster_id:
            return False
        return config.place_of(self.directory) == config.place_of(other.directory)  # not so of a copy

    def __hash__(self) -> int:
        return hash(self.spec.cluster_id)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} {self.name!r} in {self.directory}>"

    def _repr_html_(self) -> str:
        from zcluster.notebook import cluster_form

        return cluster_form(self.status, self.name)

    # -- looking ------------------------------------------------------------------------------------------------------
    @property
    def nodes(self) -> Nodes:
        return Nodes(self)

    @property
    def routers(self) -> Sequence[ProcessHandle]:
        """The running routers: one, or none while it restarts."""
        return self._of_kind("router")

    @property
    def workers(self) -> Sequence[ProcessHandle]:
        """The running workers of all nodes."""
        return self._of_kind("worker")

    def _of_kind(self, kind: str) -> list[ProcessHandle]:
        return [ProcessHandle(self, i) for i in self.control.processes().values() if i.kind == kind]

    @property
    def leader(self) -> Node | None:
        """The running node that leads in the highest term, asked afresh; None when there is none right now."""
        name = self.leader_name()
        return self.nodes[name] if name is not None else None

    def wait_leader(self, timeout: float = 30.0) -> Node:
        """The leader, as soon as there is one. Raises: Timeout (a TimeoutError)."""
        return self.nodes[self.wait_leader_name(timeout)]

    def status(self) -> dict[str, Any]:
        """What `status --json` prints; see `report`. Adopts a cluster whose supervisor is gone."""
        from zcluster.notebook import StatusReport

        return StatusReport(look(self, measured=True))

    def live(self, every: float = 1.0) -> Live:
        """Show the status in a notebook, and keep it up to date while the cluster exists, or until `stop()` of what is
        returned.

        Args:
            every: so many seconds lie between two looks.
        Raises: NotSupported (this is no notebook).
        """
        from zcluster.notebook import Live, status_form

        directory = self.directory  # not `self`: a LocalCluster ends when its program has dropped it
        return Live(str(directory), lambda: status_form(Cluster(directory).status()), every)

    def events(self, count: int | None = None) -> list[dict[str, Any]]:
        """What happened, the oldest first: the last `count` events, or all that are kept. See `zcluster.events`."""
        return events.read(self.directory, count)

    # -- choosing -----------------------------------------------------------------------------------------------------
    def resolve(self, selector: str, *, chooser: random.Random | None = None) -> list[str]:
        """Names that a selector stands for, without repetition; see `selectors`.

        Args:
            chooser: for `random`; a seeded one makes it repeatable.
        Raises: InvalidInput, NoQuorum (`leader` or `followers` without a leader), NotRunning (`random` or `followers`,
            none runs).
        """
        return resolve(self, selector, chooser=chooser)

    # -- acting -------------------------------------------------------------------------------------------------------
    def _call_on(self, selector: str, verb: str, **arguments: Any) -> list[str]:
        """Ask for what is selected. Returns: the names. Raises: InvalidInput, and what `resolve` and the verb raise.

        A node may go between the look at the names and the question, and even be back before the next look.
        """
        refusals = 0
        while True:
            names = self.resolve(selector)  # a name that is gone for good is an error here
            try:
                self.control.call(verb, targets=names, **arguments)
                return names
            except InvalidInput:
                refusals += 1
                if refusals == 10:
                    raise

    def kill(self, selector: str, signal_name: str = "SIGKILL") -> list[str]:
        """See `Node.kill`. Returns: the names."""
        name = signal_name.upper() if signal_name.upper().startswith("SIG") else f"SIG{signal_name.upper()}"
        if name not in system.signal_names():
            raise InvalidInput(f"no signal {signal_name!r}; for example KILL, TERM, INT, HUP, USR1")
        return self._call_on(selector, "kill", signal_name=name)

    def pause(self, selector: str) -> list[str]:
        """See `Node.pause`. Returns: the names of those that run; the dead cannot be paused."""
        return [name for name in self._call_on(selector, "pause") if self.identity(name) is not None]

    def resume(self, selector: str) -> list[str]:
        """See `Node.resume`. Returns: the names of those that run; the dead do not begin to."""
        return [name for name in self._call_on(selector, "resume") if self.identity(name) is not None]

    # -- the network among the replicas; see `network` for what these return ------------------------------------------
    def partition(
        self,
        *sides: str | Iterable[str],
        bridge: str | Iterable[str] = (),
        direction: OneOrBoth = "both",
        seconds: float | None = None,
    ) -> dict[str, Any]:
        """Cut the network between sides, instead of all cuts before. Clients still reach every node.

        Args:
            sides: selectors (see `resolve`) or names; the nodes on none of them form one side of their own.
            bridge: nodes that stay in touch with all sides.
            direction: of two sides, only what the first sends is cut ("out"), or only what it hears ("in").
            seconds: then it heals by itself; None: `heal` ends it. A restarted node is in touch with all again.
        Raises: InvalidInput, Conflict, Degraded.
        """
        self._network.check_peers()
        names = self._node_names(bridge)
        chosen = [self._node_names(side) for side in sides]
        nodes = [n.name for n in self.spec.nodes]
        _check_direction(direction)
        return self._network.cut(links_of_partition(nodes, chosen, names, direction), seconds)

    def isolate(
        self, selector: str | Iterable[str], *, direction: OneOrBoth = "both", seconds: float | None = None
    ) -> dict[str, Any]:
        """Cut each of these nodes off from all others: what it sends (out), what it hears (in), or both."""
        self._network.check_peers()
        nodes = [n.name for n in self.spec.nodes]
        _check_direction(direction)
        return self._network.cut(links_of_isolation(nodes, self._node_names(selector), direction), seconds)

    def slow(self, selector: str | Iterable[str], ms: float, *, seconds: float | None = None) -> dict[str, Any]:
        """Delay what these nodes send to their peers and hear from them, each way; 0 ends it."""
        return self._network.slow(self._node_names(selector), ms, seconds)

    def flaky(
        self,
        selector: str | Iterable[str],
        loss: float = 0.0,
        *,
        duplicate: float = 0.0,
        seconds: float | None = None,
    ) -> dict[str, Any]:
        """Lose or double shares (0 to 1) of what these nodes send to their peers and hear from them; 0 ends it."""
        return self._network.flaky(self._node_names(selector), loss, duplicate, seconds)

    def heal(self) -> dict[str, Any]:
        """End all faults of the network. Raises: Degraded (a paused node cannot be told; the others are healed)."""
        return self._network.heal()

    @property
    def _network(self) -> NetworkFaults:
        return NetworkFaults(self.spec, self.replicas)

    def _node_names(self, selector: str | Iterable[str]) -> list[str]:
        """Nodes only. Raises: InvalidInput."""
        parts = [selector] if isinstance(selector, str) else [str(getattr(part, "name", part)) for part in selector]
        names = list(dict.fromkeys(name for part in parts for name in self.resolve(part)))
        for name in names:
            if name not in self.nodes:
                raise InvalidInput(f"{name} is no node; the network among replicas has {', '.join(self.nodes)}")
        return names

    def stop(self, selector: str = "all", *, timeout: float = 10.0) -> list[str]:
        """Stop nodes cleanly, all by default; router and supervisor go on (`down` ends the cluster)."""
        return self._call_on(selector, "stop", timeout_s=timeout, timeout=timeout + 10)

    def start(self, selector: str = "all") -> list[str]:
        """Start nodes that are down; see `Node.start`."""
        return self._call_on(selector, "start", timeout_s=10, timeout=20)

    def restart(
        self,
        selector: str = "all",
        *,
        timeout: float = 10.0,
        progress: Callable[[str, float | None], None] = lambda name, seconds: None,
    ) -> list[str]:
        """Restart nodes one after the other: the next only when the last one answers and there is a leader. Those on
        their way out are not among "all".

        Args:
            timeout: seconds for a clean stop of each.
            progress: called with each name: before (None), and after, with the seconds that it took.
        Returns: the names.
        Raises: Timeout, when a node does not come back; the next ones are left running.
        """
        names = []
        selected = self.resolve(selector)
        self.control.take_over_from_other_installation()  # else a restart would not upgrade the node
        for name in selected:
            if selector == "all" and name not in self.staying:
                continue
            names.append(name)
            began = time.monotonic()
            progress(name, None)
            self.control.call("restart", targets=[name], timeout_s=timeout, timeout=timeout + 10)
            if name in self.nodes:
                self._wait_restarted(name)
                if self.status()["quorum"]:
                    self.wait_leader(30)
            progress(name, time.monotonic() - began)
        return names

    def _wait_restarted(self, node: str) -> None:
        """Until it answers. Raises: Timeout; without waiting it out, and with its reason, if it refuses to start."""
        give_up = time.monotonic() + RESTART_S
        see = f"See: {config.command(self.directory)} logs {node}"
        while time.monotonic() < give_up:
            with suppress(Timeout):
                return self.wait(node, timeout=RESTART_LOOK_S)
            for found in self.status()["nodes"]:
                if found["name"] == node and found["failure"] and not found.get("disk_full"):
                    raise Timeout(f"{node} does not start again: {found['failure']}. {see}")
        raise Timeout(f"{node} did not answer within {RESTART_S:g} s. {see}")

    def scale(
        self,
        nodes: int,
        *,
        timeout: float | None = None,
        progress: Callable[[str], None] | None = None,
        on_steps: OnSteps | None = None,
    ) -> dict[str, Any]:
        """Let the cluster have that many nodes, 1 to 9; the highest numbers go. Return when it is so.

        New nodes vote once they have caught up. Workers of a node that goes finish what they run, within 30 s unless it
        must not run twice. Whoever is killed meanwhile: the change goes on, and asking for the same again joins it.

        Args:
            timeout: seconds; None: 60, beside the time that running tasks take.
            progress: called with what is being waited for, in words.
            on_steps: the same for programs, as `zcluster.status.ChangeStep`s.
        Returns: `nodes` (names), `changed`, and `absent`: names of those that are kept down, and join once started.
        Raises: InvalidInput, NoQuorum (nothing changed), Conflict (another change runs), Timeout (whether it goes on),
            Degraded (a new node cannot start).
        """
        make_settings(nodes=nodes)
        wait_s, heard = (timeout or CHANGE_S) + 10, _heard_by(progress, on_steps)
        return self.control.call("scale", timeout=wait_s, progress=heard, nodes=nodes, timeout_s=timeout)

    def wipe(self, node: str, *, timeout: float = 60.0, progress: Callable[[str], None] | None = None) -> None:
        """See `Node.wipe`."""
        heard = _heard_by(progress, None)
        self.control.call("wipe", timeout=timeout + 10, progress=heard, node=node, timeout_s=timeout)

    def down(self, timeout: float = 10.0, *, purge: bool = False) -> bool:
        """Stop everything; `purge`: remove the cluster with its data. Returns: whether anything ran."""
        ran = self.control.down(timeout)
        if purge:
            run_files.remove_traces(self.directory, self.spec.socket_directory, everything=True)
        return ran

    def checkpoint(self, timeout: float = 30.0) -> dict[str, int]:
        """Have every answering replica write a checkpoint now. Returns: node -> index of its checkpoint."""
        answers = ask(self.spec, self.answering(), wire.CHECKPOINT, timeout_s=timeout)
        done = {name: wire.decode(body) for name, (kind, body) in answers.items() if kind == wire.RESULT}
        if not done:
            see = f"see: {config.command(self.directory)} status"
            raise NoQuorum(f"no node of {self.name!r} has written a checkpoint; {see}")
        return {name: body[0] for name, body in sorted(done.items()) if isinstance(body, list)}

    def backup(
        self, path: Path | str, *, node: str | None = None, force: bool = False, timeout: float = 30.0
    ) -> dict[str, Any]:
        """Write a consistent backup of all keys to a file, while the cluster serves; see `admin.backup`.

        Args:
            node: whose checkpoint it is made from; by default a follower's.
            force: replace an existing file.
        Returns: its manifest. Raises: Conflict (the file exists), NoQuorum, Timeout, InvalidInput, StorageError.
        """
        from zcluster.admin.backup import backup

        return msgspec.structs.asdict(backup(self, Path(path), node=node, force=force, timeout=timeout))

    def transfer(self, selector: str, timeout: float = 10.0) -> Node:
        """Let another node lead; return when it does. Raises: InvalidInput, Conflict (it cannot), Timeout."""
        return self.nodes[transfer(self, selector, timeout)]

    def verify(self, timeout: float = 30.0) -> dict[str, Any]:
        """Compare the states of all replicas at one index, beside service.

        Returns: {"index", "equal", "digests": node -> digest, "odd": those that differ, "missing": those not compared}.
        Raises: NoQuorum.
        """
        from zcluster.admin.inspect import verify

        return verify(self, timeout)

    def connect(self) -> Client:
        """A client of this cluster."""
        from zcluster.api import new_client

        self.control.take_over()
        return new_client(self.spec)

    # -- waiting ------------------------------------------------------------------------------------------------------
    def wait(self, for_: str, timeout: float = 30.0) -> None:
        """Until there is a `leader`, the cluster is `healthy`, or a node, named, answers. Raises: Timeout, Degraded."""
        if for_ in selectors.LEADERS:
            self.wait_leader(timeout)
        elif for_ == "healthy":
            self.wait_healthy(timeout)
        elif for_ in self.nodes:
            self.wait_node(for_, timeout)
        else:
            known = ", ".join((self.spec.leader_word, "healthy", *self.nodes))
            raise InvalidInput(f"wait for one of {known}; not {for_!r}")

    def wait_healthy(self, timeout: float = 30.0, progress: Progress | None = None) -> dict[str, Any]:
        """Until `status` says healthy. Returns: that status.

        Args:
            progress: called once each with "nodes", "leader", "workers" and what is known then, `seconds` since the
                one before included.
        Raises: Timeout, and Degraded as soon as it is certain that it will not become so by itself.
        """
        return wait_healthy(self, timeout, progress)


def _check_direction(direction: str) -> None:
    if direction not in DIRECTIONS:
        raise InvalidInput(f"direction {direction!r}: use {', '.join(DIRECTIONS)}")


def _heard_by(progress: Callable[[str], None] | None, on_steps: OnSteps | None) -> OnSteps:
    def heard(steps: tuple[ChangeStep, ...]) -> None:
        if progress is not None:
            progress("; ".join(map(text, steps)))
        if on_steps is not None:
            on_steps(steps)

    return heard


# -- its parts --------------------------------------------------------------------------------------------------------
class ProcessHandle:
    """One run of a worker or router process."""

    def __init__(self, cluster: Cluster, identity: system.Identity) -> None:
        self._cluster = cluster
        self._identity = identity
        self.name = identity.name
        self.pid = identity.pid

    @property
    def alive(self) -> bool:
        return system.living(self._identity) is not None

    def kill(self) -> None:
        """SIGKILL to its group; returns when it is dead. It is restarted at once. Does nothing to a dead one."""
        try:
            self._cluster.control.call("kill", targets=[self.name], pid=self.pid)
        except InvalidInput:  # its node is gone
            if self.alive:
                raise

    def pause(self) -> None:
        """SIGSTOP to its group."""
        self._cluster.control.call("pause", targets=[self.name])

    def resume(self) -> None:
        """SIGCONT to its group."""
        self._cluster.control.call("resume", targets=[self.name])

    def __repr__(self) -> str:
        return f"<{self._identity.kind} {self.name} pid {self.pid}{'' if self.alive else ' (dead)'}>"


class Node:
    """One machine in miniature: a replica and its workers, which live, stop and die together."""

    def __init__(self, cluster: Cluster, name: str) -> None:
        self._cluster = cluster
        self.name = name

    @property
    def replica_id(self) -> int:
        """Another one after `wipe`. Raises: InvalidInput (there is no such node any more)."""
        return self._cluster.spec.replica_id(self.name)

    @property
    def pid(self) -> int | None:
        """Of the replica; None when it is dead."""
        identity = self._cluster.identity(self.name)
        return identity.pid if identity is not None else None

    @property
    def alive(self) -> bool:
        return self.pid is not None

    @property
    def paused(self) -> bool:
        identity = self._cluster.identity(self.name)
        stat = system.living(identity) if identity is not None else None
        return stat is not None and stat.paused

    @property
    def workers(self) -> list[ProcessHandle]:
        """Its running workers."""
        mine = set(self._cluster.spec.worker_names(self.name))
        return [w for w in self._cluster.workers if w.name in mine]

    def kill(self, signal_name: str = "SIGKILL") -> None:
        """Send the signal before anything else; return when its processes are dead. It stays down until `start`.

        Does nothing to a dead node. Signals that do not end a process (SIGHUP, ...) are only sent.
        """
        self._cluster.kill(self.name, signal_name)

    def start(self) -> None:
        """Return when its processes run; never waits for a quorum. Does nothing to a running node."""
        self._cluster.start(self.name)

    def stop(self, timeout: float = 10.0) -> None:
        """Stop it cleanly (SIGKILL after `timeout` seconds). It stays down until `start`."""
        self._cluster.stop(self.name, timeout=timeout)

    def wipe(self, timeout: float = 60.0) -> None:
        """Empty its disk, and do what a lost disk needs; only while it is down. It stays down until `start`.

        First the others agree that its replica is no member any more, so nothing is erased where a majority might miss
        it. Its successor has the name and another replica id; once started it gets everything from the others, and
        votes when it has it. Raises: Conflict (it runs, or another change does), NoQuorum, Timeout.
        """
        self._cluster.wipe(self.name, timeout=timeout)

    def restart(self, timeout: float = 10.0) -> None:
        self._cluster.control.call("restart", targets=[self.name], timeout_s=timeout, timeout=timeout + 10)

    def pause(self) -> None:
        """Freeze its processes (SIGSTOP). Does nothing to a dead node."""
        self._cluster.pause(self.name)

    def resume(self) -> None:
        self._cluster.resume(self.name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Node) and (self.name, self._cluster) == (other.name, other._cluster)

    def __hash__(self) -> int:
        return hash((self.name, self._cluster))

    def __repr__(self) -> str:
        pid = self.pid
        return f"<node {self.name} {f'pid {pid}' if pid is not None else 'down'}>"


class Nodes(Mapping[str, Node]):
    """The nodes by name, in order of their numbers."""

    def __init__(self, cluster: Cluster) -> None:
        self._nodes = {n.name: Node(cluster, n.name) for n in cluster.spec.nodes}

    def __getitem__(self, name: str) -> Node:
        try:
            return self._nodes[name]
        except KeyError:
            raise KeyError(f"no node {name!r}; there are {', '.join(self._nodes)}") from None

    def __iter__(self) -> Iterator[str]:
        return iter(self._nodes)

    def __len__(self) -> int:
        return len(self._nodes)

    def __repr__(self) -> str:
        return f"<nodes {', '.join(map(repr, self._nodes.values()))}>"
