"""The injected network faults that are in force, and the problems that describe them."""

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import chain, combinations, product
from typing import NamedTuple

from msgspec import UNSET, Struct, UnsetType

from zcluster.admin.status.replies import FaultRule
from zcluster.base.problems import Problem

_SHARED = ("Heartbeat", "HeartbeatReply", "InstallSnapshot", "TimeoutNow")
MESSAGE_KINDS = {
    "raft": ("PreVoteRequest", "PreVoteReply", "VoteRequest", "VoteReply", "AppendRequest", "AppendReply", *_SHARED),
    "paxos": ("TrialPrepare", "TrialPromise", "Prepare", "Promised", "Accept", "Accepted", "Rejected", *_SHARED),
}

Link = tuple[str, str]
"""One direction between two nodes: (from, to)."""


class Flaky(NamedTuple):
    """The fractions of a node's messages that are lost and duplicated."""

    loss: float
    duplicate: float


class Drop(Struct):
    """What a link loses: messages of these `kinds`, and the entries from `from_index` on."""

    sender: str
    receiver: str
    kinds: list[str]
    from_index: int | None


class Network(Struct, kw_only=True):
    """The faults among the replicas.

    Attributes:
        cuts: pairs of nodes (from, to) whose link loses all messages, by a partition or by `drop`.
        drops: the links that lose only some.
        elections_held: whether `hold_elections` is in force.
        slow, flaky: node → delay in ms; node → `loss`, `duplicate`.
        seconds_left: the time until the network heals; None if there is no fault, or one without a time limit.
        persistent: kind of rule, such as `cut` → the nodes where it holds through restarts; absent if there are none.
    """

    cuts: list[Link] = []
    slow: dict[str, float] = {}
    flaky: dict[str, Flaky] = {}
    seconds_left: float | None = None
    persistent: dict[str, list[str]] | UnsetType = UNSET
    elections_held: bool = False
    drops: list[Drop] = []


def describe_network(names: Sequence[str], rules: Mapping[str, Sequence[FaultRule]]) -> Network:
    """Combine the rules that the nodes report, by name."""
    network = Network()
    losing: dict[Link, list[FaultRule]] = {}
    left: list[float | None] = []
    persistent: dict[str, list[str]] = {}
    for name in names:
        in_force = [rule for rule in rules.get(name, ()) if rule.peer in (None, *names)]  # a peer may be gone
        for kind in sorted({rule.kind for rule in in_force if rule.persistent}):
            persistent.setdefault(kind, []).append(name)
        for rule in in_force:
            left.append(rule.seconds_left)
            if rule.kind in ("cut", "drop"):
                for link in _cut_links(name, rule, names):
                    losing.setdefault(link, []).append(rule)
            elif rule.kind == "hold":
                network.elections_held = True
            elif rule.kind == "slow":
                network.slow[name] = max(network.slow.get(name, 0.0), rule.delay_ms)
            else:
                network.flaky[name] = Flaky(rule.loss, rule.duplicate)
    for link, own in sorted(losing.items()):
        if any(not rule.message and not rule.from_index for rule in own):
            network.cuts.append(link)
        else:
            first = min((rule.from_index for rule in own if rule.from_index), default=None)
            network.drops.append(Drop(*link, sorted({rule.message for rule in own if rule.message}), first))
    network.persistent = persistent or UNSET
    if None not in left:
        network.seconds_left = max((seconds for seconds in left if seconds is not None), default=None)
    return network


def _cut_links(name: str, rule: FaultRule, names: Sequence[str]) -> set[Link]:
    """Return the links that a rule of the node `name` cuts. A rule without a peer applies to all other nodes."""
    peers = [other for other in names if other != name and rule.peer in (other, None)]
    if rule.direction == "out":
        return {(name, peer) for peer in peers}
    return {(peer, name) for peer in peers}


def in_touch(names: Collection[str], cuts: Iterable[Sequence[str]], of: Collection[str] | None = None) -> int:
    """Return how many of `names` the best-connected node reaches in both directions, itself included.

    If `of` is given, only those nodes are candidates for the best-connected one.

    >>> cuts = [["n1", "n2"], ["n1", "n3"]]
    >>> in_touch(["n1", "n2", "n3"], cuts), in_touch(["n1", "n2", "n3"], cuts, ["n1"])
    (2, 1)
    """
    severed = {frozenset(link) for link in cuts}
    if of is None:
        of = names
    most = 0
    for centre in of:
        reached = [name for name in names if name == centre or frozenset((centre, name)) not in severed]
        most = max(most, len(reached))
    return most


def explain_network(network: Network, names: Sequence[str]) -> list[Problem]:
    """Describe the cut, slow and flaky links. Nodes with the same fault share one problem.

    >>> from zcluster.base.problems import text
    >>> cuts = [("n1", "n2"), ("n2", "n1"), ("n3", "n1")]
    >>> for problem in explain_network(Network(cuts=cuts, slow={"n2": 50}), ["n1", "n2", "n3"]):
    ...     print(text(problem))
    n1 | n2 cut off from each other
    n1 cannot receive from n3
    n2 slow: 50 ms each way
    """
    cuts = set(network.cuts)
    problems = _two_way_problems(cuts, names) + _one_way_problems(cuts, names)
    problems += [Problem("network_slow", tuple(nodes), {"delay_ms": ms}) for ms, nodes in _alike(network.slow)]
    for (loss, duplicate), nodes in _alike(network.flaky):
        facts = {"loss": loss, "duplicate": duplicate, "reason": _shares_text(loss, duplicate)}
        problems.append(Problem("network_flaky", tuple(nodes), facts))
    if network.elections_held:
        problems.append(Problem("network_hold"))
    for name in names:
        lost = {drop.receiver: lost_text(drop.kinds, drop.from_index) for drop in network.drops if drop.sender == name}
        problems += [Problem("network_drop", (name,), {"to": to, "what": what}) for what, to in _alike(lost)]
    return problems


def other_kinds(engine: str, kinds: Collection[str]) -> tuple[str, ...] | None:
    """Return the kinds of message that stay lost when these are allowed; None if no kind is given, which allows all."""
    return tuple(kind for kind in MESSAGE_KINDS[engine] if kind not in kinds) if kinds else None


def lost_text(kinds: Collection[str], from_index: int | None) -> str:
    """Name what a link loses.

    >>> lost_text([], None), lost_text(["VoteReply"], 7), lost_text(MESSAGE_KINDS["raft"][1:], None)
    ('all messages', 'VoteReply, entries from 7 on', 'all but PreVoteRequest')
    """
    parts = list(kinds)
    for known in MESSAGE_KINDS.values():
        others = [kind for kind in known if kind not in kinds]
        if set(kinds) <= set(known) and len(others) < len(kinds):
            parts = [f"all but {' and '.join(others)}" if others else "all messages"]
    if from_index:
        parts.append(f"entries from {from_index} on")
    return ", ".join(parts) or "all messages"


def _two_way_problems(cuts: set[Link], names: Sequence[str]) -> list[Problem]:
    """Describe the links that are cut in both directions: as one partition if they form one, or else pair by pair."""
    pairs = [(a, b) for a, b in combinations(names, 2) if (a, b) in cuts and (b, a) in cuts]
    involved = [name for name in names if any(name in pair for pair in pairs)]
    sides = _sides(involved, {frozenset(pair) for pair in pairs})
    if sides is None:
        return [Problem("network_cut", (a, b), {"sides": [[a], [b]]}) for a, b in pairs]
    return [Problem("network_cut", tuple(chain.from_iterable(sides)), {"sides": sides})]


def _one_way_problems(cuts: set[Link], names: Sequence[str]) -> list[Problem]:
    """Describe the nodes that can send to a peer but cannot receive from it."""
    one_way = sorted((sender, receiver) for sender, receiver in cuts if (receiver, sender) not in cuts)
    unheard_by = {}
    for name in names:
        unheard_by[name] = tuple(sender for sender, receiver in one_way if receiver == name)
    return [
        Problem("network_deaf", tuple(nodes), {"unheard": unheard}) for unheard, nodes in _alike(unheard_by) if unheard
    ]


def _shares_text(loss: float, duplicate: float) -> str:
    """Describe a flaky link.

    >>> _shares_text(0.05, 0.02), _shares_text(0, 0.02)
    ('5% lost, 2% twice', '2% twice')
    """
    return ", ".join(f"{100 * share:g}% {what}" for share, what in ((loss, "lost"), (duplicate, "twice")) if share)


def _alike[Fact](facts: Mapping[str, Fact]) -> list[tuple[Fact, list[str]]]:
    """Group the nodes that have equal values, as (value, nodes), in the mapping's order."""
    found: dict[Fact, list[str]] = {}
    for name, fact in facts.items():
        found.setdefault(fact, []).append(name)
    return list(found.items())


def _sides(names: Sequence[str], severed: Collection[frozenset[str]]) -> list[list[str]] | None:
    """Return the sides of the partition that cuts exactly the `severed` pairs, or None if there is none."""
    sides: list[list[str]] = []
    for name in names:
        for side in sides:
            if frozenset((name, side[0])) not in severed:
                side.append(name)
                break
        else:
            sides.append([name])
    between: set[frozenset[str]] = set()
    for one_side, other_side in combinations(sides, 2):
        between.update(frozenset(pair) for pair in product(one_side, other_side))
    if len(sides) > 1 and between == set(severed):
        return sides
    return None
