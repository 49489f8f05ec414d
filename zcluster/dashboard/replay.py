"""The last events again, step by step: after each, who led, who was down, and what was cut. Pure.

Events say what has changed, not what was so before. So the beginning is made up from them: who is started first was
down, who is resumed was paused, and the first new leader says who led before. Of whom they say nothing, what is true
now was true then.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Final

from zcluster.dashboard.view import Language, describe_network, tell
from zcluster.events import Event
from zcluster.status.network import Flaky, Network
from zcluster.status.plain import Json
from zcluster.text import engine_words as words

_BEFORE: Final[Mapping[str, str]] = {"started": "down", "replica_started": "down", "resumed": "paused"}
"""In which condition a node was before the first event of its own; after others: it followed."""
_OWN: Final = frozenset({*_BEFORE, "adopted", "died", "killed", "paused", "election", "leader", "stepped_down"})


class Past:
    """The cluster as it was; `apply` goes on by one event.

    Args:
        now: as `view.describe` has it; without a cluster the events alone tell who there was.
    """

    def __init__(self, events: Sequence[Event], now: Json, engine: str) -> None:
        self._engine = engine
        self.term: int | None = None
        self.nodes: dict[str, Json] = {}
        self.cuts: set[tuple[str, str]] = set()
        self.slow: dict[str, float] = {}
        self.flaky: dict[str, Flaky] = {}
        for node in now.get("nodes") or ():
            condition = "down" if node["condition"] == "down" else "follower"
            self._become(node["name"], condition, node["role"] if condition == "down" else "")
        for event in reversed(events):  # the first one about a node counts
            name = _node(event)
            if event["event"] == "node_removed" and name:
                self._become(name, "follower")
            elif event["event"] == "node_created":
                self.nodes.pop(name, None)
            elif event["event"] in _OWN and name:
                self._become(name, _BEFORE.get(event["event"], "follower"))
        first = next((event for event in events if event["event"] == "leader" and _node(event)), None)
        leader = now.get("leader") if first is None else first.get("previous")
        if leader in self.nodes and self.nodes[leader]["condition"] == "follower":
            self._become(leader, "leader")

    def _become(self, name: str, condition: str, role: str = "", term: int | None = None) -> None:
        """`role`: in words; by default that of the condition."""
        told = words.term_phrase(self._engine, term) if term is not None else ""
        self.nodes[name] = {
            "name": name,
            "condition": condition,
            "role": role or words.role_word(self._engine, condition),
            "term": told or self.nodes.get(name, {}).get("term", ""),
        }

    def apply(self, event: Event) -> None:
        """Apply one event. An event that is not understood changes nothing."""
        kind, name = event["event"], _node(event)
        if kind in ("partition", "slow", "flaky", "heal", "network_over"):
            self._apply_to_network(kind, name, event)
        elif kind == "node_created" and name:
            self._become(name, "down", "new")
        elif kind == "node_removed":
            self.nodes.pop(name, None)
        elif name in self.nodes:
            self._apply_to_node(kind, name, event)

    def _apply_to_node(self, kind: str, name: str, event: Event) -> None:
        term = event["term"] if type(event.get("term")) is int else None
        if kind in ("killed", "died"):
            killed = kind == "killed" or str(event.get("reason", "")).startswith("SIG")
            self._become(name, "down", "killed" if killed else "stopped" if event.get("exit_code") == 0 else "down")
            self._forget_network(name)
        elif kind in ("started", "replica_started", "adopted", "resumed"):
            self._become(name, "follower")
        elif kind == "paused":
            self._become(name, "paused")
        elif kind == "election":
            self.term = term
            self._become(name, "other", words.role_word(self._engine, "candidate"), term)
        elif kind == "stepped_down":
            self._become(name, "follower")
        elif kind == "leader":
            self.term = term
            for other in [n["name"] for n in self.nodes.values() if n["condition"] in ("leader", "other")]:
                self._become(other, "follower")
            self._become(name, "leader", term=term)

    def _apply_to_network(self, kind: str, name: str, event: Event) -> None:
        nodes = [node for node in event.get("nodes") or () if node in self.nodes]
        if kind == "partition":
            self.cuts = {(a, b) for a, b in event.get("cuts") or ()}
        elif kind == "slow":
            self.slow = {n: ms for n, ms in self.slow.items() if n not in nodes}
            if event.get("delay_ms"):
                self.slow |= dict.fromkeys(nodes, event["delay_ms"])
        elif kind == "flaky":
            self.flaky = {n: share for n, share in self.flaky.items() if n not in nodes}
            if event.get("loss") or event.get("duplicate"):
                self.flaky |= dict.fromkeys(nodes, Flaky(event.get("loss", 0.0), event.get("duplicate", 0.0)))
        elif kind == "heal":
            self.cuts, self.slow, self.flaky = set(), {}, {}
        elif not event.get("left"):
            self._forget_network(name)

    def _forget_network(self, name: str) -> None:
        """Its rules are over, and those of others against it."""
        self.cuts = {link for link in self.cuts if name not in link}
        self.slow.pop(name, None)
        self.flaky.pop(name, None)

    def describe(self) -> Json:
        """As `view.describe` does, as far as it is known."""
        nodes = [self.nodes[name] for name in sorted(self.nodes, key=lambda n: (len(n), n))]
        network = Network(cuts=sorted(self.cuts), slow=self.slow, flaky=self.flaky)
        return {
            "leader": next((node["name"] for node in nodes if node["condition"] == "leader"), None),
            "term": words.term_phrase(self._engine, self.term) if self.term is not None else "",
            "nodes": [{**node, "commit_index": None, "lag": None} for node in nodes],
            "network": describe_network(network, [node["name"] for node in nodes]),
        }


def _node(event: Event) -> str:
    """Which node it is about; empty: none, but a worker, the router, or the whole cluster."""
    name = event.get("process") or event.get("node")
    return name if isinstance(name, str) and name != "router" and "." not in name else ""


def replay(events: Sequence[Event], now: Json, engine: str, language: Language) -> list[Json]:
    """One step an event, the oldest first: as `view.tell`, and `then`, how things were after it."""
    past = Past(events, now, engine)
    steps = []
    for event, told in zip(events, tell(events, engine, language), strict=True):
        try:
            past.apply(event)
        except (TypeError, ValueError, KeyError, AttributeError):  # a foreign line: any program may write to the file
            pass
        steps.append(told | {"then": past.describe()})
    return steps
