"""After any sequence of faults, exactly those messages arrive that a plain model lets through.

The orders, their files and the replicas' filters are real. Only the sockets, the processes and the clock are not.
"""

from __future__ import annotations

import math
import random
from dataclasses import dataclass
from itertools import permutations
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from tests.depth import SEED, deep
from zcluster import events
from zcluster.admin import faults
from zcluster.admin.access import Seen
from zcluster.admin.faults import NetworkFaults, links_between, links_of_isolation, links_of_partition, stored_rules
from zcluster.admin.status.network import MESSAGE_KINDS, describe_network
from zcluster.admin.status.replies import FaultRule
from zcluster.base import wire
from zcluster.base.types import SECOND, Entry
from zcluster.cli.dashboard.replay import Past
from zcluster.config import ClusterSpec, NodeSpec, make_settings
from zcluster.consensus.api import AppendRequest
from zcluster.node.peers import InjectedFaults
from zcluster.transport.links import Envelope

pytestmark = pytest.mark.medium

NAMES = ["n1", "n2", "n3", "n4"]
LINKS = list(permutations(NAMES, 2))
KINDS = MESSAGE_KINDS["raft"]
MESSAGES = {kind: type(kind, (), {})() for kind in KINDS}
INDEXES = range(1, 6)
STEPS = ["partition", "isolate", "isolate", "drop", "drop", "allow", "allow", "time", "time", "kill", "start", "heal"]


@dataclass
class Loss:
    """The model: one fault's effect on one link. `lost` has kinds of message, and indexes of entries."""

    link: tuple[str, str]
    lost: set[str | int]
    is_cut: bool
    until: float = math.inf


class Replicas:
    def __init__(self, directory: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.spec = ClusterSpec(
            format=1,
            name="c",
            cluster_id="0",
            settings=make_settings(nodes=len(NAMES), workers=0),
            nodes=tuple(NodeSpec(name, number) for number, name in enumerate(NAMES, 11)),
            socket_directory="/s",
            directory=str(directory / "c"),
        )
        (self.spec.path / "run").mkdir(parents=True)
        self.now = SECOND
        self.events: list[dict[str, Any]] = []
        self.running: dict[str, InjectedFaults[Any]] = {}
        self._sent: list[int] = []
        monkeypatch.setattr(faults, "monotonic_ns", lambda: self.now)
        monkeypatch.setattr(faults, "wait_out_confirmation", lambda: None)
        monkeypatch.setattr(faults, "ask", self._ask)
        monkeypatch.setattr(events, "record", lambda path, event, node, **facts: self.record(event, **facts))
        for name in NAMES:
            self.start(name)

    @property
    def network(self) -> NetworkFaults:
        return NetworkFaults(
            self.spec, lambda: {name: Seen("up" if name in self.running else "down") for name in NAMES}
        )

    def record(self, event: str, **facts: Any) -> None:
        given = {name: fact for name, fact in facts.items() if fact is not None}
        self.events.append({"event": event, "monotonic_ns": self.now, **given})

    def _ask(self, spec: object, names: Any, kind: int, bodies: Any, **limits: Any) -> dict[str, Any]:
        return {name: (self.running[name].order(bodies[name], self.now)[0], wire.encode([])) for name in names}

    def _name_of(self, replica_id: int) -> str | None:
        return self.spec.node_name(replica_id)

    def _envelope(self, name: str) -> Envelope:
        return Envelope(1, "c", self.spec.replica_id(name), 1, 1, 1, 1)

    def start(self, name: str) -> None:
        self.running[name] = InjectedFaults(
            self._envelope(name), lambda to, _: self._sent.append(to), self._name_of, dict
        )
        self.running[name].load(self.spec.path, name, self.now)

    def wipe(self, name: str) -> None:
        old, new = self.spec.replica_id(name), max(node.replica_id for node in self.spec.nodes) + 1
        nodes = tuple(replace(node, replica_id=new) if node.name == name else node for node in self.spec.nodes)
        self.spec = replace(self.spec, nodes=nodes)
        self.network.pass_on(old, new)

    def lost(self, sender: str, receiver: str) -> set[str | int]:
        """Send each kind of message, and a request with entries."""
        near, far, to = self.running[sender], self.running[receiver], self.spec.replica_id(receiver)
        near.faults.inward([], self.now)
        found: set[str | int] = set()
        for kind, message in MESSAGES.items():
            self._sent.clear()
            near.faults.outward(to, b"", self.now, kind)
            if not (self._sent and far.faults.inward([(self._envelope(sender), message)], self.now)):
                found.add(kind)
        request: Any = near.shortened(to, AppendRequest(1, 0, 0, 0, tuple(Entry(at, 1, 0, b"") for at in INDEXES)))
        return found | set(INDEXES) - {entry.index for entry in request.entries}

    def shown(self) -> Any:
        rules = stored_rules(self.spec)
        for name, replica in self.running.items():
            rules[name] = msgspec.convert(replica.describe(self.now), list[FaultRule])
        return describe_network(NAMES, rules)


def take_step(draw: random.Random, replicas: Replicas, model: list[Loss]) -> list[Loss]:
    """Take a random step on the replicas, and return the model after it."""
    step, seconds = draw.choice(STEPS), draw.choice([None, 1, 2, 4])
    until = replicas.now + (seconds or math.inf) * SECOND
    some, others = draw.sample(NAMES, draw.randint(1, 2)), draw.sample(NAMES, draw.randint(2, 4))
    chosen = [(a, b) for a, b in LINKS if a in some and b in others]
    kinds = draw.sample(KINDS[:3], draw.randint(0, 2))
    direction: Any = draw.choice(["both", "both", "in", "out"])
    outward = [(a, b) for a, b in LINKS if a in some and (step == "isolate" or b not in some)]
    cut = {"out": outward, "in": [(b, a) for a, b in outward]}
    cuts = [Loss(link, set(KINDS), True, until) for way in cut if direction in (way, "both") for link in cut[way]]
    print(step, some, others, kinds, direction, seconds)
    match step:
        case "partition":
            replicas.network.cut(links_of_partition(NAMES, [some], direction=direction), seconds)
            return [loss for loss in model if not loss.is_cut] + cuts
        case "isolate":
            replicas.network.cut(links_of_isolation(NAMES, some, direction), seconds, adds=True)
            return model + cuts
        case "drop":
            first = draw.choice([None, None, 2, 4])
            replicas.network.drop(links_between(some, others), kinds, first)
            lost = {*kinds, *(INDEXES[first - 1 :] if first else ())} or set(KINDS)
            return model + [Loss(link, set(lost), False) for link in chosen]
        case "allow":
            replicas.network.allow(links_between(some, others), kinds)
            for loss in model:
                loss.lost -= set(kinds or loss.lost) if loss.link in chosen else set()
        case "time":
            replicas.now += SECOND
            replicas.record("checkpoint")
        case "kill":
            replicas.running.pop(some[0], None)
            if seconds == 1:
                replicas.wipe(some[0])
        case "start":
            for name in others:  # which restarts a running one
                replicas.start(name)
        case "heal":
            replicas.network.heal()
            return []
    return [loss for loss in model if loss.until > replicas.now]


@pytest.mark.parametrize("seed", range(deep(12)))
def test_links_deliver_and_are_shown_as_the_model_says(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    draw, replicas = random.Random(f"{SEED}.{seed}"), Replicas(tmp_path, monkeypatch)
    past = Past([], {"nodes": [{"name": name, "condition": "follower"} for name in NAMES]}, "raft")
    model: list[Loss] = []
    for _ in range(40):
        model = take_step(draw, replicas, model)
        expected = {link: set().union(*(loss.lost for loss in model if loss.link == link)) for link in LINKS}
        for link in permutations(replicas.running, 2):
            assert replicas.lost(*link) == expected[link], link

        shown = replicas.shown()
        assert set(shown.cuts) == {loss.link for loss in model if loss.lost == set(KINDS)}
        for drop in shown.drops:
            indexes = INDEXES[drop.from_index - 1 :] if drop.from_index else ()
            assert {*drop.kinds, *indexes} == expected[drop.sender, drop.receiver]
        assert len(shown.cuts) + len(shown.drops) == sum(map(bool, expected.values()))

        while replicas.events:
            past.apply(replicas.events.pop(0))
        replayed = past.describe()["network"]
        assert replayed["cuts"] == [list(link) for link in shown.cuts]
        assert [drop[:2] for drop in replayed["drops"]] == [[drop.sender, drop.receiver] for drop in shown.drops]
