"""The next steps from the current nodes to the desired ones. Pure.

    desired       `settings.nodes`, and the phase of each node: in cluster.json, written before anything is done
    truth         the committed configuration, in the log
    in between    processes and data directories, which follow the truth one step at a time

Every step can be repeated, and after each the plan is recomputed from the current state. So a kill at any moment is
harmless: the next planner continues from there, forwards or, if the desired state has changed, back.

    a node to add           Create (FRESH) -> its process answers (JOINING) -> ADD_LEARNER -> PROMOTE (MEMBER)
    a node to remove        LEAVING -> REMOVE -> Drop: workers drain, the replica ends, the data go, the name is free
    a disk to be wiped      LEAVING, so all of the second line; then the name is missing, so all of the first

Order. Dead members go before any node joins: that never takes a majority away (of 3 voters with one dead, and of the 2
that stay, both living ones are needed), while a fourth voter beside a dead one would ask for 3 of 4. And a disk is
erased only when its replica is no longer a member: where no majority can agree to that, nothing is lost. Living members
go when no node is ready to join. A refused node waits behind the others: a learner that hangs, or is cut off,
must hold up neither those that have caught up nor those that go.

Does not live here: carrying out (`reconcile`), whether a learner has caught up (`consensus.leader`).
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from zcluster.base.problems import ChangeStep
from zcluster.base.types import NO_REPLICA, Configuration, ReplicaId
from zcluster.config import FRESH, JOINING, LEAVING, MEMBER, ClusterSpec, NodeSpec
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange


class Create(NamedTuple):
    """Add a node to the cluster's description, so that its processes start."""

    name: str
    replica_id: ReplicaId


class Enter(NamedTuple):
    """Record a node's next phase."""

    name: str
    phase: str


class Propose(NamedTuple):
    """Ask the leader for a membership change. `name`: the node that it concerns, for messages."""

    change: ConfigChange
    name: str


class Drop(NamedTuple):
    """The node is not a member: stop its processes, erase its data, and forget it."""

    name: str


Step = Create | Enter | Propose | Drop


class Plan(NamedTuple):
    """The `steps` that can be taken now, with at most one `Propose`, and the conditions that the plan `waits` for.

    Both are empty when the desired state is reached.
    """

    steps: list[Step]
    waits: list[ChangeStep]


def number(node: NodeSpec) -> int:
    return int(node.name.removeprefix("n"))


def is_settled(spec: ClusterSpec) -> bool:
    """Return whether the recorded state leaves nothing to do."""
    return len(spec.nodes) == spec.settings.nodes and all(n.phase == MEMBER for n in spec.nodes)


def plan(
    spec: ClusterSpec,
    configuration: Configuration,
    answering: Collection[str],
    leader: ReplicaId = NO_REPLICA,
    refused: Sequence[ReplicaId] = (),
) -> Plan:
    """Return the next steps.

    Args:
        configuration: the committed configuration.
        answering: the names of the nodes whose replicas answer.
        leader: the leader, if known. It is removed last, so leadership moves once, and to a node that stays.
        refused: the nodes whose changes the leader has postponed, the latest last.
    """
    members = {*configuration.voters, *configuration.learners}
    staying = sorted((n for n in spec.nodes if n.phase != LEAVING), key=number)
    steps: list[Step] = []
    if any(
        n.replica_id in configuration.voters for n in staying[: spec.settings.nodes]
    ):  # otherwise no member would be left
        steps += [Enter(n.name, LEAVING) for n in staying[spec.settings.nodes :]]
    steps += _creations(spec)
    steps += [Enter(n.name, JOINING) for n in staying if n.phase == FRESH and n.name in answering]
    steps += [Enter(n.name, MEMBER) for n in staying if n.phase == JOINING and n.replica_id in configuration.voters]
    dropped = [n.name for n in spec.nodes if n.phase == LEAVING and n.replica_id not in members]
    steps += [Drop(name) for name in dropped]
    change, waits = _next_change(spec, configuration, answering, leader, refused)
    steps += [change] if change is not None else []
    return Plan(steps, waits + [ChangeStep("ending", (name,)) for name in dropped])


def _creations(spec: ClusterSpec) -> list[Step]:
    """Return the missing nodes among n1 .. nN. The name of a leaving node is reused only once it is free."""
    taken = {n.name for n in spec.nodes}
    names = [name for i in range(spec.settings.nodes) if (name := f"n{i + 1}") not in taken]
    used = max(spec.replica_ids_used, *(n.replica_id for n in spec.nodes), 0)
    return [Create(name, used + i + 1) for i, name in enumerate(names)]


def _next_change(
    spec: ClusterSpec,
    configuration: Configuration,
    answering: Collection[str],
    leader: ReplicaId,
    refused: Sequence[ReplicaId],
) -> tuple[Propose | None, list[ChangeStep]]:
    """The change to ask for now, if any can be made, and what is waited for."""
    members = {*configuration.voters, *configuration.learners}
    known = {n.replica_id: n for n in spec.nodes}
    going = {
        replica: known[replica].name if replica in known else f"replica {replica}"
        for replica in sorted(members, key=lambda member: (member == leader, -member))
        if replica not in known or known[replica].phase == LEAVING
    }
    coming = [n for n in spec.nodes if n.phase != LEAVING and n.replica_id not in configuration.voters]
    ready = [n for n in coming if n.name in answering and n.phase != FRESH]
    waits = [ChangeStep("starting", (n.name,)) for n in coming if n.name not in answering]
    dead = [replica for replica, name in going.items() if name not in answering]
    outside = [n for n in ready if n.replica_id not in members]
    if dead:
        return _removal(dead[0], going), [*waits, ChangeStep("removing", (going[dead[0]],))]
    if outside:  # before any promotion, so that all of them catch up at the same time
        change = Propose(ConfigChange(ADD_LEARNER, outside[0].replica_id), outside[0].name)
        return change, [*waits, ChangeStep("adding", (outside[0].name,))]
    changes = [Propose(ConfigChange(PROMOTE, n.replica_id), n.name) for n in ready]
    changes += [_removal(replica, going) for replica in list(going)[:1]]
    if not changes:
        return None, waits
    change = min(changes, key=lambda c: refused.index(c.change.replica) if c.change.replica in refused else -1)
    code = "catching_up" if change.change.action == PROMOTE else "removing"
    return change, [*waits, ChangeStep(code, (change.name,))]


def _removal(replica: ReplicaId, names: dict[ReplicaId, str]) -> Propose:
    return Propose(ConfigChange(REMOVE, replica), names[replica])


def after(spec: ClusterSpec, step: Create | Enter | Drop) -> ClusterSpec:
    """Return the description after a step. The caller assigns the ports of a new node."""
    if isinstance(step, Create):
        nodes = (*spec.nodes, NodeSpec(step.name, step.replica_id, FRESH))
    elif isinstance(step, Enter):
        nodes = tuple(NodeSpec(n.name, n.replica_id, step.phase) if n.name == step.name else n for n in spec.nodes)
    else:
        nodes = tuple(n for n in spec.nodes if n.name != step.name)
    return msgspec.structs.replace(
        spec,
        nodes=tuple(sorted(nodes, key=number)),
        replica_ids_used=max(spec.replica_ids_used, *(n.replica_id for n in (*spec.nodes, *nodes))),
        ports={
            socket: p
            for socket, p in spec.ports.items()
            if not isinstance(step, Drop) or socket.partition(".")[0] != step.name
        },
    )
