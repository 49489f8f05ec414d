"""The router's notes agree with the messages that the task simulation delivers, through all its faults."""

from __future__ import annotations

from collections import Counter, defaultdict
from unittest import mock

import pytest

from tests.depth import deep
from tests.unit.tasks.simulation.apart import apart, end_child  # noqa: F401
from tests.unit.tasks.simulation.kernel import kernel
from tests.unit.tasks.simulation.oracle import Oracle
from tests.unit.tasks.simulation.scenario import Scenario
from zcluster.tasks import protocol as p
from zcluster.tasks.router import tap

pytestmark = pytest.mark.medium

REASONS = ("died", "is stopped", "handed back by", "raised an exception on", "its process died on", "backoff")


def record(seed):
    """Return the notes with their routers, and each (worker, task) of the WORK that the workers have received."""
    notes, delivered = [], Counter()
    on_message = Oracle.on_message

    class Pipes:
        def __init__(self, *_):
            pass

        def find(self):
            return {}

        def adopt(self, found):
            pass

        def write(self, note):
            notes.append((kernel.current, note))

    def observe(oracle, receiver, frame):
        kind, body = p.unpack(frame)
        if kind == p.WORK:
            delivered.update((receiver.name, task.id.client, task.id.number) for task in body.tasks)
        on_message(oracle, receiver, frame)

    with mock.patch.object(tap, "Pipes", Pipes), mock.patch.object(Oracle, "on_message", observe):
        Scenario(seed).run()
    return notes, delivered


@apart
def reasons_of(seeds):
    reasons = set()
    for seed in seeds:
        notes, delivered = record(seed)
        noted = Counter((note.peer, note.client, note.number) for _, note in notes if note.kind == "Work")
        assert not delivered - noted, seed
        stories = defaultdict(str)
        for router, note in notes:
            if note.what == "requeue" or note.kind in ("Work", "Result"):
                stories[router, note.client, note.number] += (note.kind or "Queue")[0]
            if note.what == "requeue":
                reasons.add(note.detail)
        for key, story in stories.items():
            assert "WW" not in story and "QQ" not in story and "RQ" not in story, (seed, key, story)
    return reasons


def test_a_task_goes_to_another_worker_only_after_a_noted_return_to_the_queue():
    reasons = reasons_of(range(deep(60)))
    assert [wanted for wanted in REASONS if not any(wanted in reason for reason in reasons)] == []
    assert [reason for reason in reasons if "returned" in reason] == []
