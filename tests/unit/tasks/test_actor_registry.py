"""The registry of actors: names, placement, restarts, and what a new router makes of the stored records."""

from __future__ import annotations

from typing import Any

import pytest

from zcluster.base.types import NEVER
from zcluster.tasks import hosting
from zcluster.tasks.actor_hosting import records as a
from zcluster.tasks.actor_hosting.records import ActorRecord
from zcluster.tasks.actor_hosting.registry import BACKOFF_NS, BACKOFF_NS_MAX, STEADY_NS, Registry
from zcluster.tasks.hosting import Hosted, Placement, ProcessId
from zcluster.tasks.protocol import NO_PROCESS

CREATOR, W1, W2 = ProcessId(10, 1), ProcessId(11, 1), ProcessId(12, 1)
WORKERS = {W1: "n1.w1", W2: "n1.w2"}


def wanted(actor_id: str = "a", **fields: Any) -> ActorRecord:
    return ActorRecord(id=actor_id, class_name="models:Model", creator=CREATOR, **fields)


def report(registry: Registry, phase: hosting.Phase, now: int = 0, pid: int = 99) -> ActorRecord:
    """Report on the current incarnation of actor "a" as its worker would, and return the new record."""
    record = registry.records["a"]
    assert record.worker_process is not None
    registry.reported(record.worker_process, [Hosted("a", record.incarnation, phase, pid, f"it {phase}", b"x")], now)
    return registry.changed["a"]


def running(**fields: Any) -> Registry:
    registry = Registry()
    registry.create(wanted(**fields))
    registry.place(WORKERS, 0)
    assert report(registry, hosting.SERVING).state == a.RUNNING
    return registry


def test_actors_wait_for_a_worker_and_are_spread_evenly() -> None:
    registry = Registry()
    for actor_id in "abcd":
        registry.create(wanted(actor_id))
    registry.place({}, 0)
    assert (registry.next_due(), registry.outdated) == (0, set())
    registry.place(WORKERS, 0)
    assert registry.placements(W1) == [Placement("a", 1), Placement("c", 1)]
    assert (registry.next_due(), registry.outdated) == (NEVER, {W1, W2})


def test_a_repeated_request_creates_nothing() -> None:
    registry = running()
    assert registry.create(wanted()).state == a.RUNNING
    assert registry.next_due() == NEVER


def test_a_name_has_one_actor_also_for_the_next_router_and_is_free_after_its_end() -> None:
    registry = Registry(running(name="model").changed.values())
    assert registry.create(wanted("b", name="model")).id == "a"
    assert registry.next_due() == NEVER
    registry.end("a", "it was ended")
    assert registry.create(wanted("c", name="model")).id == "c"


def test_an_ended_actor_is_not_restarted_and_keeps_the_cause() -> None:
    registry = running(restarts=3)
    registry.end("a", "it was ended")
    registry.end("a", "it was ended again")
    assert registry.placements(W1) == [Placement("a", 1, end=True)]
    assert report(registry, hosting.SERVING).state == a.ENDING
    record = report(registry, hosting.DIED)
    assert (record.state, record.cause) == (a.DEAD, "it was ended")
    assert (registry.placements(W1), registry.watched()) == ([], set())


def test_an_actor_that_is_ended_before_its_placement_never_starts() -> None:
    registry = Registry()
    registry.create(wanted())
    registry.end("a", "it was ended")
    registry.place(WORKERS, 0)
    assert (registry.changed["a"].state, registry.outdated) == (a.DEAD, set())


@pytest.mark.parametrize(("name", "state"), [("", a.ENDING), ("model", a.RUNNING)])
def test_only_a_named_actor_outlives_its_creator(name: str, state: str) -> None:
    registry = running(name=name)
    assert (CREATOR in registry.watched()) == (not name)
    registry.process_died(CREATOR, 0)
    assert registry.records["a"].state == state


def test_restarts_are_counted_and_come_ever_later_until_one_has_lasted() -> None:
    registry, now, waits = running(restarts=10), 0, []
    for lasts_ns in [0] * 9 + [STEADY_NS]:
        now += lasts_ns
        assert report(registry, hosting.DIED, now).state == a.RESTARTING
        waits.append(registry.next_due() - now)
        now = registry.next_due()
        registry.place(WORKERS, now - 1)
        assert not registry.records["a"].worker
        registry.place(WORKERS, now)
    assert waits == [min(BACKOFF_NS << step, BACKOFF_NS_MAX) for step in range(9)] + [BACKOFF_NS]
    assert report(registry, hosting.DIED, now).state == a.DEAD


def test_the_death_of_its_worker_moves_an_actor_and_late_reports_change_nothing() -> None:
    registry = running(restarts=2)
    registry.process_died(W1, 0)
    registry.place({W2: "n1.w2"}, BACKOFF_NS)
    moved = registry.records["a"]
    assert (moved.worker, moved.incarnation, moved.pid) == ("n1.w2", 2, 0)
    assert "n1.w1 was killed" in moved.cause
    registry.outdated.clear()
    registry.reported(W2, [Hosted("a", 1, hosting.DIED, 99), Hosted("unknown", 1, hosting.SERVING, 98)], 0)
    assert (registry.records["a"], registry.outdated) == (moved, {W2})


def test_only_the_first_exception_of_a_constructor_is_final() -> None:
    registry = Registry()
    registry.create(wanted(restarts=5))
    registry.place(WORKERS, 0)
    record = report(registry, hosting.RAISED)
    assert (record.state, record.exception) == (a.DEAD, b"x")
    registry = running(restarts=5)
    report(registry, hosting.DIED)
    registry.place(WORKERS, BACKOFF_NS)
    assert report(registry, hosting.RAISED).deaths == 2


def test_a_worker_that_stops_in_order_uses_up_no_restart() -> None:
    record = report(running(restarts=1), hosting.EVICTED)
    assert (record.state, record.deaths) == (a.RESTARTING, 0)
    assert report(running(), hosting.EVICTED).state == a.DEAD


def test_an_actor_that_a_stopping_worker_never_started_goes_to_another() -> None:
    registry = Registry()
    registry.create(wanted())
    registry.place(WORKERS, 0)
    assert report(registry, hosting.EVICTED, pid=0).state == a.STARTING
    successor = Registry(registry.changed.values())
    successor.place({W2: "n1.w2"}, 0)
    assert successor.placements(W2) == [Placement("a", 2)]


def test_actor_without_a_process_goes_to_another_worker_and_uses_no_restart() -> None:
    registry = Registry()
    registry.create(wanted())
    registry.place(WORKERS, 0)
    registry.reported(W1, [Hosted("a", registry.records["a"].incarnation, hosting.DIED, 0, NO_PROCESS)], 0)
    assert 0 < registry.next_due() < NEVER
    registry.place(WORKERS, registry.next_due())
    record = report(registry, hosting.SERVING)
    assert (record.state, record.worker_process, record.deaths) == (a.RUNNING, W2, 0)
