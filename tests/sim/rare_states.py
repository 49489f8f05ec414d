"""The rare states that the ordinary seeds must reach. Each is one line of the production code."""

from __future__ import annotations

import inspect
import sys
from collections import Counter
from functools import wraps

from zcluster.consensus.paxos import Paxos
from zcluster.consensus.proposer import Phase1
from zcluster.consensus.raft import Raft
from zcluster.consensus.slots import Slots
from zcluster.node import start
from zcluster.node.handover import HandoverPolicy
from zcluster.node.snapshots import Checkpoints
from zcluster.storage import recover, salvage
from zcluster.storage.recover import _Recovery
from zcluster.storage.replay import Replay
from zcluster.storage.witness import Witness

BOTH = {
    "the newest segment is missing": (recover, "assemble", "the newest one, is missing"),
    "a repair was interrupted": (recover, "assemble", "a repair has unlinked it"),
    "a covered segment is missing": (recover, "assemble", "[*pending, segment]"),
    "a checkpoint replaces a conflicting log": (Replay, "install", "self.entries = {}"),
    "the vote is lost": (_Recovery, "_wiped", "wiped=True"),
    "a checkpoint contradicts the log": (_Recovery, "_choose", "position += 1"),
    "a checkpoint is ahead of the term": (start, "hard_state", "return HardState("),
    "covered damage is skipped": (salvage, "_begin_with", "filler = "),
    "an older copy is repaired": (_Recovery, "_compare_with_witness", "chain.lost = True"),
    "older copies start together": (Witness, "decide_rollback", "return max(1 + len(older)"),
    "a copy of a running cluster starts": (_Recovery, "_compare_with_witness", "repair=False"),
    "a suspect voter gets a new term": (HandoverPolicy, "strained", '"suspect_voter"'),
    "a copy from before a loss is refused": (start, "open_node_store", "error.REASON"),
    "a running replica loses its checkpoint": (Checkpoints, "end_check", "self.is_lost = True"),
}
STATES = {
    "raft": {
        **BOTH,
        "a change before the first commit": (Raft, "propose_config", "no_commit_yet"),
        "a change during a change": (Raft, "propose_config", "change_pending"),
        "a checkpoint of a deposed leader": (Raft, "_handle_install_snapshot", " return\n"),
        "a checkpoint that the log already holds": (Raft, "_handle_install_snapshot", "self.log.compact("),
    },
    "paxos": {
        **BOTH,
        "a change before the first commit": (Paxos, "propose_config", "no_commit_yet"),
        "a change before the seal": (Paxos, "propose_config", "change_pending"),
        "values behind a recovered change": (Slots, "part_at", "self.scattered.update("),
        "a hole is filled with a no-op": (Phase1, "values", "KIND_NOOP"),
        "a mark covers a value that lost": (Replay, "choose", "self._skipped[slot] = "),
    },
}
"""By engine and name: the owner and name of a function, and text that only one of its lines has."""
ENOUGH = 10
"""Tracing is slow, so it ends once a function's states were reached this often."""


def watch(engine, monkeypatch) -> Counter[str]:
    """Return a counter that follows how often each of the engine's rare states is reached."""
    reached = Counter(dict.fromkeys(STATES[engine], 0))
    places = {}
    for state, (owner, name, text) in STATES[engine].items():
        lines, first = inspect.getsourcelines(getattr(owner, name))
        (number,) = [first + offset for offset, line in enumerate(lines) if text in line]
        places.setdefault((owner, name), {})[number] = state
    for (owner, name), states in places.items():
        function = getattr(owner, name)
        traced = _traced(function, states, reached)
        monkeypatch.setattr(owner, name, traced)
        for message, handler in getattr(owner, "handlers", {}).items():
            if handler is function:
                monkeypatch.setitem(owner.handlers, message, traced)
    return reached


def _traced(function, states, reached):
    def trace(frame, event, argument):
        if frame.f_code is not function.__code__:
            return None
        if event == "line" and frame.f_lineno in states:
            reached[states[frame.f_lineno]] += 1
        return trace

    @wraps(function)
    def call(*arguments, **keywords):
        if all(reached[state] >= ENOUGH for state in states.values()):
            return function(*arguments, **keywords)
        before = sys.gettrace()
        sys.settrace(trace)
        try:
            return function(*arguments, **keywords)
        finally:
            sys.settrace(before)

    return call
