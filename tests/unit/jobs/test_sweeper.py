"""Chains of children go in few transactions, and never before a parent that is retried."""

from __future__ import annotations

import pytest

from tests.unit.jobs.world import DAY, KEYS, World, function
from zcluster.base.types import SECOND
from zcluster.jobs.model import records
from zcluster.jobs.model.records import Parent
from zcluster.jobs.model.retention import needs_child


def chain(links: int, keep: int, state: str = "cancelled") -> World:
    world = World({"f": function(keep=keep)})
    parent = None
    for number in range(links):
        job_id = f"j{number:04}"
        world.enqueue(job_id, parent=parent, state=state, ended=world.tick(), has_data=True)
        parent = Parent("q", job_id, world.jobs[job_id].created, "next")
    return world


@pytest.mark.medium
def test_an_expired_chain_goes_at_once() -> None:
    world = chain(2000, keep=0)
    world.add_runner(operations_max=124)
    for _ in range(3):
        world.settle(1)
    assert not world.jobs


@pytest.mark.medium
def test_a_chain_gives_way_and_says_so() -> None:
    world = chain(1000, keep=DAY)
    world.add_runner()
    world.settle(120)
    for left in (799, 640):
        world.change(KEYS.gave_way, None)
        world.settle()
        world.fill(1.0)
        world.settle(1)
        world.settle(1)
        assert abs(len(world.jobs) - left) <= 1 and KEYS.gave_way in world.store


@pytest.mark.parametrize("links", [5, 100])
def test_a_retry_during_the_deletion_saves_the_whole_chain(links: int) -> None:
    world = chain(links, keep=SECOND)
    world.pause()
    runner = world.add_runner(operations_max=124)
    world.settle()
    world.now += 2 * SECOND
    prepared = None
    while prepared is None:  # housekeeping waits one turn
        prepared = runner.prepare()
    batch, transaction = prepared
    assert KEYS.jobs + "j0001" in batch.keys
    world.retry("j0000")
    runner.commit(batch, transaction)
    for _ in range(3):
        world.settle(1)
    assert len(world.jobs) == links


def test_a_done_parent_keeps_its_children_only_for_its_own_keep() -> None:
    parent = Parent("q", "j", 1, "step")
    done = records.JobRecord(records.FORMAT, "f", 1, 1, b"", keep=10, state="done", ended=100)
    assert [needs_child(done, parent, 109), needs_child(done, parent, 110)] == [True, False]
    assert not needs_child(done, parent)
    assert not needs_child(done, Parent("q", "j", 0, "step"), 109)
