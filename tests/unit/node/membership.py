"""Take a replica with a scripted core through the steps of a membership change."""

from __future__ import annotations

from typing import Any

import msgspec

from tests.unit.node.scripted import A, ScriptedCore, effects
from zcluster.base import wire
from zcluster.base.types import KIND_CONFIG, Configuration, Entry
from zcluster.consensus.api import Ready
from zcluster.node.replica import Replica
from zcluster.node.requests import MembershipRequest


def ask(replica: Replica, action: str, who: int, *, client: bytes = A, request: int = 1, at: int | None = None) -> None:
    body = wire.encode(MembershipRequest(action, who, at))
    replica.client_message(client, wire.MEMBERSHIP, request, body, 0)


def confirm(replica: Replica, core: ScriptedCore, token: int = 1) -> dict[str, Any]:
    """Let the barrier that the request waits for be confirmed."""
    assert effects(replica) == {}
    core.readys.append(Ready(seq=0, reads=[(token, replica.applied.index)]))
    return effects(replica)


def config_entry(index: int, term: int, voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> Entry:
    return Entry(index, term, KIND_CONFIG, msgspec.msgpack.encode(Configuration(voters, learners, index)))


def commit(core: ScriptedCore, entry: Entry) -> None:
    core.commit_index = entry.index
    core.readys.append(Ready(seq=0, committed=(entry,)))


def in_force(index: int, voters: tuple[int, ...], learners: tuple[int, ...] = ()) -> bytes:
    return wire.encode([index, voters, learners, 0])
