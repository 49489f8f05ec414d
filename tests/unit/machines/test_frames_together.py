"""An entry of single puts is applied at once, and leaves the very bytes that one frame after another would."""

from __future__ import annotations

import random

import pytest

from zcluster.base import wire
from zcluster.machines.host import PUT_RESULT_BYTES_MAX, ClusterMachine
from zcluster.machines.kv.state import DEFAULT_LIMITS


class OneByOne(ClusterMachine):
    def _apply_together(self, frames):
        return None


class Counting(ClusterMachine):
    entries_together = 0

    def _apply_together(self, frames):
        results = super()._apply_together(frames)
        self.entries_together += results is not None
        assert all(len(result) <= PUT_RESULT_BYTES_MAX for result in results or ())
        return results


def draw_operation(rng, scale):
    key = f"key{rng.randrange(12)}"
    value = rng.randbytes(scale * rng.choice([0, 3, 300, 1100]))  # the last exceeds the limit
    rare = [
        [wire.OP_PUT, "k" * 100, value],
        [wire.OP_PUT, "\0" * 1100 * scale, b""],
        [wire.OP_PUT, key, bytes(rng.choice([5, 200_000]))],
        [wire.OP_PUT_TTL, key, b"expiring", 60_000],
        [wire.OP_DELETE, key],
        [wire.OP_PUT, key, 7],
    ]
    return rng.choice(rare) if rng.random() < 0.04 else [wire.OP_PUT, key, value]


def draw_frames(rng, last_ids, scale):
    """Return the next frames of some sessions; a few are repeated, skip an id, or keep an old floor."""
    frames = []
    for session in rng.sample(sorted(last_ids), rng.randint(2, 6)):
        last_ids[session] += 1 + (rng.random() < 0.01)
        floor = last_ids[session] - (rng.random() < 0.01)
        ops = [draw_operation(rng, scale) for _ in range(1 + (rng.random() < 0.01))]
        frames += [wire.encode((session, last_ids[session], floor, ops))] * (1 + (rng.random() < 0.01))
    return frames


def checkpoint_bytes(view):
    return b"".join(view.chunks())


@pytest.mark.parametrize("scale", [1, 14], ids=["small", "medium"])
@pytest.mark.parametrize("version", [1, 3, wire.VERSION])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.medium
def test_replicas_of_any_release_get_the_same_answers_and_checkpoints(seed, version, scale):
    rng = random.Random(seed)
    limits = DEFAULT_LIMITS._replace(history_changes=rng.choice([16, 90, 100_000]))
    machines = fast, slow = Counting(64, 1024 * scale, 100, limits), OneByOne(64, 1024 * scale, 100, limits)
    registrations = [wire.encode((nonce, 0, 0, [[wire.OP_REGISTER]])) for nonce in range(1, 9)]
    quota = wire.leader_frame([[wire.OP_QUOTA, rng.choice([0, 2_500 * scale])]])
    for machine in machines:
        machine.upgrade(version)
        answers = machine.apply(1, 0, [quota, *registrations])
    last_ids = {wire.decode(answer)[0]: 0 for answer in answers[1:]}
    views = []
    for index in range(2, 400):
        frames = draw_frames(rng, last_ids, scale)
        assert fast.apply(index, index, frames) == slow.apply(index, index, frames)
        if index % 50 == 20 and not (fast.is_merging or slow.is_merging):
            views = [machine.capture() for machine in machines]
        if index % 50 == 30 and views:
            assert checkpoint_bytes(views.pop()) == checkpoint_bytes(views.pop())
        for machine in machines:
            machine.maintain()
        assert fast.kv.changes.blocks(0) == slow.kv.changes.blocks(0)
        assert fast.kv.changes.capacity == slow.kv.changes.capacity
    assert fast.state_hash() == slow.state_hash()
    assert fast.figures() == slow.figures()
    assert fast.entries_together > 100
