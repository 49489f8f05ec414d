"""Computes the next steps that lead from the current nodes to the desired nodes. Pure.

    desired       `settings.nodes` and the phase of each node, which are written to cluster.json before any action
    actual        the committed configuration in the replicated log
    in between    the processes and data directories, which follow the actual membership one step at a time

Every step can safely be repeated, and after each step the plan is recomputed from the current state. So the supervisor
can be killed at any moment: the next supervisor continues the change, or reverses it if the desired state has changed.

    a node to add           Create (FRESH) -> its process answers (JOINING) -> ADD_LEARNER -> PROMOTE (MEMBER)
    a node to remove        LEAVING -> REMOVE -> Drop: drain the workers, end the replica, erase the data, free the name
    a disk to be wiped      the node is removed as above; its name is then missing, so a new node is added as above

The order of the changes:
  * Dead members that are to be removed go before any node joins. Such a removal never costs the majority: 3 voters of
    which one is dead need both living voters, and so do the 2 voters that remain. Adding a fourth voter first would
    raise the majority to 3 of 4.
  * A disk is erased only after its replica has ceased to be a member. So if no majority can commit the removal, no data
    is lost.
  * Living members are removed when no node is ready to join, or when the leader has postponed all promotions.
  * If the leader has postponed a promotion or the removal of a living member, that change is retried after the others.
    So a learner that hangs or is partitioned delays neither the promotion of learners that have caught up, nor the
    removal of other nodes.

`reconcile` carries out the steps, and `consensus.leader` decides whether a learner has caught up.
"""

from collections.abc import Collection, Sequence
from typing import NamedTuple

import msgspec

from zcluster.base.problems import ChangeStep
from zcluster.base.types import NO_REPLICA, Configuration, ReplicaId
from zcluster.config import FRESH, JOINING, LEAVING, MEMBER, ClusterSpec, NodeSpec
from zcluster.consensus.api import ADD_LEARNER, PROMOTE, REMOVE, ConfigChange


class Create(NamedTuple):
    """Add a node to the cluster's spec, so that its processes start."""

    name: str
    replica_id: ReplicaId


class Enter(NamedTuple):
    """Record a node's next phase."""

    name: str
    phase: str


class Propose(NamedTuple):
    """Ask the leader for a membership change. `name` is the name of the affected node, for use in messages."""

    change: ConfigChange
    name: str


class Drop(NamedTuple):
    """The node is not a member: stop its processes, erase its data, and forget it."""

    name: str


Step = Create | Enter | Propose | Drop


class Plan(NamedTuple):
    """The result of `plan`: `steps` can be taken now, and `waits` are the conditions that the plan is waiting for.

    `steps` has at most one `Propose`. Both lists are empty when the desired state is reached.
    """

    steps: list[Step]
    waits: list[ChangeStep]


def number(node: NodeSpec) -> int:
    """Return the number in a node's name: 3 for n3."""
    return int(node.name.removeprefix("n"))


def is_settled(spec: ClusterSpec) -> bool:
    """Return whether the spec has the desired number of nodes, all of which are full members."""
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
        refused: the nodes whose changes the leader has postponed, in the order of the refusals.
    """
    members = {*configuration.voters, *configuration.learners}
    staying = sorted((node for node in spec.nodes if node.phase != LEAVING), key=number)
    wanted = staying[: spec.settings.nodes]
    surplus = staying[spec.settings.nodes :]
    steps: list[Step] = []
    # Remove surplus nodes only if a voter will remain.
    if any(node.replica_id in configuration.voters for node in wanted):
        steps += [Enter(node.name, LEAVING) for node in surplus]
    steps += _creations(spec)

    started = [node for node in staying if node.phase == FRESH and node.name in answering]
    promoted = [node for node in staying if node.phase == JOINING and node.replica_id in configuration.voters]
    removed = [node for node in spec.nodes if node.phase == LEAVING and node.replica_id not in members]
    steps += [Enter(node.name, JOINING) for node in started]
    steps += [Enter(node.name, MEMBER) for node in promoted]
    steps += [Drop(node.name) for node in removed]

    change, waits = _next_change(spec, configuration, answering, leader, refused)
    if change is not None:
        steps.append(change)
    waits += [ChangeStep("ending", (node.name,)) for node in removed]
    return Plan(steps, waits)


def _creations(spec: ClusterSpec) -> list[Step]:
    """Return a `Create` for each missing node among n1 .. nN. A leaving node's name is reused only once it is free."""
    taken = {node.name for node in spec.nodes}
    names = [f"n{position}" for position in range(1, spec.settings.nodes + 1)]
    missing = [name for name in names if name not in taken]
    highest_id = max(spec.replica_ids_used, *(node.replica_id for node in spec.nodes), 0)
    return [Create(name, replica_id) for replica_id, name in enumerate(missing, start=highest_id + 1)]


def _next_change(
    spec: ClusterSpec,
    configuration: Configuration,
    answering: Collection[str],
    leader: ReplicaId,
    refused: Sequence[ReplicaId],
) -> tuple[Propose | None, list[ChangeStep]]:
    """Return the membership change to ask for now, if there is one, and the conditions that the plan waits for.

    The module's docstring explains the order.
    """
    members = {*configuration.voters, *configuration.learners}
    removals = _removals(spec, members, leader)
    joining = [node for node in spec.nodes if node.phase != LEAVING and node.replica_id not in configuration.voters]
    ready = [node for node in joining if node.name in answering and node.phase != FRESH]
    waits = [ChangeStep("starting", (node.name,)) for node in joining if node.name not in answering]

    # 1. Remove dead members.
    for removal in removals:
        if removal.name not in answering:
            return removal, [*waits, ChangeStep("removing", (removal.name,))]

    # 2. Add all learners before any promotion, so that they catch up at the same time.
    for node in ready:
        if node.replica_id not in members:
            addition = Propose(ConfigChange(ADD_LEARNER, node.replica_id), node.name)
            return addition, [*waits, ChangeStep("adding", (node.name,))]

    # 3. Promote learners, then remove living members.
    candidates = [Propose(ConfigChange(PROMOTE, node.replica_id), node.name) for node in ready]
    candidates += removals[:1]
    if not candidates:
        return None, waits
    chosen = _least_recently_refused(candidates, refused)
    if chosen.change.action == PROMOTE:
        return chosen, [*waits, ChangeStep("catching_up", (chosen.name,))]
    return chosen, [*waits, ChangeStep("removing", (chosen.name,))]


def _removals(spec: ClusterSpec, members: Collection[ReplicaId], leader: ReplicaId) -> list[Propose]:
    """Return a removal for each member that is leaving or unknown: the newest first, and the leader last."""
    nodes = {node.replica_id: node for node in spec.nodes}
    removals = []
    for replica in sorted(members, key=lambda member: (member == leader, -member)):
        node = nodes.get(replica)
        if node is None:
            removals.append(Propose(ConfigChange(REMOVE, replica), f"replica {replica}"))
        elif node.phase == LEAVING:
            removals.append(Propose(ConfigChange(REMOVE, replica), node.name))
    return removals


def _least_recently_refused(candidates: list[Propose], refused: Sequence[ReplicaId]) -> Propose:
    """Return the first change that the leader has not refused, or else the least recently refused change."""
    for candidate in candidates:
        if candidate.change.replica not in refused:
            return candidate
    return min(candidates, key=lambda candidate: refused.index(candidate.change.replica))


def after(spec: ClusterSpec, step: Create | Enter | Drop) -> ClusterSpec:
    """Return the cluster's spec as it is after a step. The caller assigns the ports of a new node."""
    nodes = list(spec.nodes)
    ports = dict(spec.ports)
    if isinstance(step, Create):
        nodes.append(NodeSpec(step.name, step.replica_id, FRESH))
    elif isinstance(step, Enter):
        for position, node in enumerate(spec.nodes):
            if node.name == step.name:
                nodes[position] = NodeSpec(node.name, node.replica_id, step.phase)
    else:
        nodes = [node for node in nodes if node.name != step.name]
        ports = {socket: port for socket, port in ports.items() if socket.partition(".")[0] != step.name}
    highest_id = max(spec.replica_ids_used, *(node.replica_id for node in (*spec.nodes, *nodes)))
    return msgspec.structs.replace(
        spec, nodes=tuple(sorted(nodes, key=number)), replica_ids_used=highest_id, ports=ports
    )
