"""The injected network faults that are in force, and the problems that describe them."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import NamedTuple, TypeVar

from msgspec import Struct

from zcluster.base.problems import Problem
from zcluster.status.replies import FaultRule

Link = tuple[str, str]
"""One direction between two nodes: (from, to)."""
_Fact = TypeVar("_Fact")


class Flaky(NamedTuple):
    """The fractions of a node's messages that are lost and duplicated."""

    loss: float
    duplicate: float


class Network(Struct, kw_only=True):
    """The faults among the replicas.

    Attributes:
        slow: node -> the delay of its messages, in milliseconds.
        seconds_left: until the last fault ends; None if there is no fault, or one that only `heal` ends.
    """

    cuts: list[Link] = []
    slow: dict[str, float] = {}
    flaky: dict[str, Flaky] = {}
    seconds_left: float | None = None


def describe_network(names: Sequence[str], rules: Mapping[str, Sequence[FaultRule]]) -> Network:
    """Combine the rules that the nodes report, by name."""
    network = Network()
    cuts: set[Link] = set()
    left: list[float | None] = []
    for name in names:
        for rule in rules.get(name, ()):
            left.append(rule.seconds_left)
            if rule.kind == "cut":
                peers = [rule.peer] if rule.peer is not None else [other for other in names if other != name]
                cuts |= {(name, peer) if rule.direction == "out" else (peer, name) for peer in peers}
            elif rule.kind == "slow":
                network.slow[name] = max(network.slow.get(name, 0.0), rule.delay_ms)
            else:
                network.flaky[name] = Flaky(rule.loss, rule.duplicate)
    network.cuts = sorted(cuts)
    if None not in left:
        network.seconds_left = max((seconds for seconds in left if seconds is not None), default=None)
    return network


def in_touch(names: Collection[str], cuts: Iterable[Sequence[str]], of: Collection[str] | None = None) -> int:
    """The largest number of `names` that one of them (or one of `of`) reaches both ways, itself included.

    >>> cuts = [["n1", "n2"], ["n1", "n3"]]
    >>> in_touch(["n1", "n2", "n3"], cuts), in_touch(["n1", "n2", "n3"], cuts, ["n1"])
    (2, 1)
    """
    severed = {frozenset(link) for link in cuts}
    centres = names if of is None else of
    return max((sum(a == b or frozenset((a, b)) not in severed for b in names) for a in centres), default=0)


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
    two_way = [(a, b) for i, a in enumerate(names) for b in names[i + 1 :] if {(a, b), (b, a)} <= cuts]
    problems = []
    if two_way:
        involved = [name for name in names if any(name in pair for pair in two_way)]
        sides = _sides(involved, {frozenset(pair) for pair in two_way})
        for group in [sides] if sides is not None else [[[a], [b]] for a, b in two_way]:
            problems.append(Problem("network_cut", tuple(name for side in group for name in side), {"sides": group}))
    deaf = {b: tuple(a for a, listener in sorted(cuts) if listener == b and (b, a) not in cuts) for b in names}
    problems += [
        Problem("network_deaf", tuple(nodes), {"unheard": unheard}) for unheard, nodes in _alike(deaf) if unheard
    ]
    problems += [Problem("network_slow", tuple(nodes), {"delay_ms": ms}) for ms, nodes in _alike(network.slow)]
    for (loss, duplicate), nodes in _alike(network.flaky):
        facts = {"loss": loss, "duplicate": duplicate, "reason": _shares_text(loss, duplicate)}
        problems.append(Problem("network_flaky", tuple(nodes), facts))
    return problems


def _shares_text(loss: float, duplicate: float) -> str:
    """Describe a flaky link.

    >>> _shares_text(0.05, 0.02), _shares_text(0, 0.02)
    ('5% lost, 2% twice', '2% twice')
    """
    return ", ".join(f"{100 * share:g}% {what}" for share, what in ((loss, "lost"), (duplicate, "twice")) if share)


def _alike(facts: Mapping[str, _Fact]) -> list[tuple[_Fact, list[str]]]:
    """Group the nodes that share a fact, in name order."""
    found: dict[_Fact, list[str]] = {}
    for name, fact in facts.items():
        found.setdefault(fact, []).append(name)
    return list(found.items())


def _sides(names: Sequence[str], severed: Collection[frozenset[str]]) -> list[list[str]] | None:
    """The sides of a partition, if cutting exactly between them gives `severed`; None if there are no such sides."""
    sides: list[list[str]] = []
    for name in names:
        for side in sides:
            if frozenset((name, side[0])) not in severed:
                side.append(name)
                break
        else:
            sides.append([name])
    between = {frozenset((a, b)) for s in sides for t in sides if s is not t for a in s for b in t}
    return sides if len(sides) > 1 and between == set(severed) else None
