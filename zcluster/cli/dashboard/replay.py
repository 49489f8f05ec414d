"""Reconstruct the cluster's state after each recent event, for the page's replay. This module is pure.

Events record changes, not states, so the initial state is inferred from them. A node whose first event is a start was
down, and one whose first event is a resume was paused. The first leader event names the previous leader. A node without
events is assumed to have been as it is now. No event tells a follower's term, so a follower is given that of the latest
leader or candidate as soon as it can hear that node.
"""

import math
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec.structs import replace

from zcluster.admin.status import network
from zcluster.admin.status.plain import Json
from zcluster.admin.status.replies import FaultRule
from zcluster.base.text import engine_words as words
from zcluster.base.types import MS, NEVER, SECOND
from zcluster.cli.dashboard.view import Language, describe_network, tell
from zcluster.events import Event
from zcluster.transport.faults import ALL_PEERS, Opening, Order, Rule, describe_faults, drop_rules

_BEFORE: Final[Mapping[str, str]] = {"started": "down", "replica_started": "down", "resumed": "paused"}
"""A node's condition before its first event, by the kind of that event. Before any other kind it was a follower."""
_NODE_EVENTS: Final = frozenset({*_BEFORE, "adopted", "died", "killed", "paused", "election", "leader", "stepped_down"})


class Past:
    """The cluster's state at a past moment. It starts before the first event, and `apply` advances it.

    Args:
        events: The events that will be applied, oldest first.
        now: The current state from `view.describe`. Without a cluster, only the events tell which nodes existed.
        engine: The consensus engine, whose terms are used.
    """

    def __init__(self, events: Sequence[Event], now: Json, engine: str) -> None:
        self._engine = engine
        self._term = "" if any(event["event"] in ("election", "leader") for event in events) else now.get("term", "")
        self._term_holder = _initial_leader(events, now)  # the latest leader or candidate
        self.nodes: dict[str, Json] = {}
        self._rules: dict[tuple[str, str | None], list[Rule]] = {}  # by sender and receiver; None is all peers
        self._now = 0
        for node in now.get("nodes") or ():
            if node["condition"] == "down":
                self._set_node(node["name"], "down", node["role"])
            else:
                self._set_node(node["name"], "follower")
        for event in reversed(events):  # the first one about a node counts
            name = _node(event)
            if event["event"] == "node_removed" and name:
                self._set_node(name, "follower")
            elif event["event"] == "node_created":
                self.nodes.pop(name, None)
            elif event["event"] in _NODE_EVENTS and name:
                self._set_node(name, _BEFORE.get(event["event"], "follower"))
        if self._condition(self._term_holder) == "follower":
            self._set_node(self._term_holder, "leader", term=self._term)

    def _condition(self, name: str) -> str:
        return str(self.nodes.get(name, {}).get("condition", ""))

    def _set_node(self, name: str, condition: str, role: str = "", term: str = "") -> None:
        """Set a node's state. `role` defaults to the engine's word for the condition, and `term` to the last one."""
        self.nodes[name] = {
            "name": name,
            "condition": condition,
            "role": role or words.role_word(self._engine, condition),
            "term": term or self.nodes.get(name, {}).get("term", ""),
        }

    def apply(self, event: Event) -> None:
        """Apply one event. An event that is not understood changes nothing."""
        kind, name = event["event"], _node(event)
        self._now = max(self._now, event["monotonic_ns"])
        self._apply_to_network(kind, event)
        if kind == "node_created" and name:
            self._set_node(name, "down", "new")
        elif kind == "power_cut":
            for node in self.nodes:
                self._set_node(node, "down", "no power")
        elif kind == "node_removed":
            self.nodes.pop(name, None)
            self._rules = {ends: rules for ends, rules in self._rules.items() if name not in ends}
        elif name in self.nodes:
            self._apply_to_node(kind, name, event)
        self._spread_term()

    def _spread_term(self) -> None:
        """Give the latest term to the followers that hear its node. It is unknown to which a `drop` lets it through."""
        if self._condition(self._term_holder) not in ("leader", "other"):
            return
        faults = self._network(list(self.nodes))
        lossy = {(drop.sender, drop.receiver) for drop in faults.drops}
        for name, node in self.nodes.items():
            link = (self._term_holder, name)
            if node["condition"] == "follower" and node["term"] != self._term and link not in faults.cuts:
                node["term"] = "" if link in lossy else self._term

    def _apply_to_node(self, kind: str, name: str, event: Event) -> None:
        if kind in ("election", "leader") and type(event.get("term")) is int:
            self._term, self._term_holder = words.term_phrase(self._engine, event["term"]), name
        if kind in ("killed", "died"):
            self._set_node(name, "down", _why_down(event))
            for ends, rules in self._rules.items():
                rules[:] = [rule for rule in rules if rule.persistent or name not in ends]
        elif kind in ("started", "replica_started", "resumed") or (kind, self._condition(name)) == ("adopted", "down"):
            self._set_node(name, "follower")
        elif kind == "stopped":
            self._set_node(name, "down", "stopped")
        elif kind == "paused":
            self._set_node(name, "paused")
        elif kind == "election":
            self._set_node(name, "other", words.role_word(self._engine, "candidate"), self._term)
        elif kind == "stepped_down":
            self._set_node(name, "follower")
        elif kind == "leader":
            for other in [n["name"] for n in self.nodes.values() if n["condition"] in ("leader", "other")]:
                self._set_node(other, "follower")
            self._set_node(name, "leader", term=self._term)

    def _apply_to_network(self, kind: str, event: Event) -> None:
        """Change the rules as the nodes have. Each link's rules are kept for its sender only."""
        until = event.get("until_ns") or self._now + event.get("seconds", math.inf) * SECOND  # 0.12.0 has only seconds
        cut = Rule("cut", "out", until=int(min(until, NEVER)), persistent=bool(event.get("persistent")))
        if kind in ("heal", "down", "power_cut"):
            self._rules.clear()
        elif kind == "partition":
            self._order(list(self._rules), Order(() if event.get("adds") else ("cut",)))
            self._order(event["cuts"], Order((), (cut,)))
        elif kind == "drop":
            self._order(event["links"], Order((), drop_rules(ALL_PEERS, event["kinds"], event.get("from_index"))))
        elif kind == "allow":
            still_lost = network.other_kinds(self._engine, event["kinds"])
            self._order(event["links"], Order((), (), (Opening("out", ALL_PEERS, still_lost),)))
        elif kind == "staged" and event.get("holds"):
            self._order(_own(self.nodes), Order((), (Rule("hold", "out", persistent=True),)))
        elif kind == "slow":
            rule = replace(cut, kind="slow", delay=round(event["delay_ms"] * MS))
            self._order(_own(event["nodes"]), Order(("slow",), (rule,) if rule.delay else ()))
        elif kind == "flaky":
            rule = replace(cut, kind="flaky", loss=event.get("loss", 0.0), duplicate=event.get("duplicate", 0.0))
            self._order(_own(event["nodes"]), Order(("flaky",), (rule,) if rule.loss or rule.duplicate else ()))

    def _order(self, links: Iterable[Sequence[Any]], order: Order) -> None:
        for sender, receiver in links:
            self._rules[sender, receiver] = order.applied_to(self._rules.get((sender, receiver), ()))

    def _network(self, names: Sequence[str]) -> network.Network:
        found: dict[str, list[FaultRule]] = {}
        for (sender, receiver), rules in self._rules.items():
            for facts in describe_faults(str, rules, self._now):
                found.setdefault(sender, []).append(replace(FaultRule(**facts), peer=receiver))
        return network.describe_network(names, found)

    def describe(self) -> Json:
        """Return the state in the format of `view.describe`, with the fields that events reveal."""
        names = sorted(self.nodes, key=lambda n: (len(n), n))
        nodes = [self.nodes[name] for name in names]
        return {
            "leader": next((node["name"] for node in nodes if node["condition"] == "leader"), None),
            "term": self._term,
            "nodes": [{**node, "commit_index": None, "lag": None} for node in nodes],
            "network": describe_network(self._network(names), names),
        }


def _own(nodes: Iterable[str]) -> list[tuple[str, None]]:
    """Return the keys of the rules that these nodes have about all their peers."""
    return [(node, None) for node in nodes]


def _initial_leader(events: Sequence[Event], now: Json) -> str:
    """Return the name of the leader before the first event, or ""."""
    for event in events:
        if event["event"] == "leader" and _node(event):
            return str(event.get("previous") or "")
    return str(now.get("leader") or "")


def _why_down(event: Event) -> str:
    """Return the word that the page shows for a node after a `killed` or `died` event."""
    if event["event"] == "killed" or str(event.get("reason", "")).startswith("SIG"):
        return "killed"
    if event.get("exit_code") == 0:
        return "stopped"
    return "down"


def _node(event: Event) -> str:
    """Return the node that an event is about, or "" if it is about a worker, the router or the whole cluster."""
    name = event.get("process") or event.get("node")
    if isinstance(name, str) and name != "router" and "." not in name:
        return name
    return ""


def replay(events: Sequence[Event], now: Json, engine: str, language: Language) -> list[Json]:
    """Return the events as `view.tell` does, oldest first, each with the cluster's state after it in `then`."""
    past = Past(events, now, engine)
    steps = []
    for event, told in zip(events, tell(events, engine, language), strict=True):
        try:
            past.apply(event)
        except TypeError, ValueError, KeyError, AttributeError:  # a foreign line: any program may write to the file
            pass
        steps.append(told | {"then": past.describe()})
    return steps
