"""The archiver's rules, in virtual time and against a model."""

from __future__ import annotations

import hashlib
from concurrent.futures import ThreadPoolExecutor

import msgspec
import pytest

from tests.depth import SEED, deep
from tests.unit.admin.archive.world import DAY, HOUR, KEEP, Killed, World
from zcluster.admin.archive.format import LOG_BYTES, base_name, head_name
from zcluster.admin.archive.ledger import Anchor, Tip
from zcluster.errors import StorageError


@pytest.fixture
def world():
    """A cluster with a base and a log in its archive."""
    world = World()
    world.run()
    world.write()
    world.run()
    return world


def disturb(world, *, clock_jumps):
    chance = world.random.random
    for action, rate in [(world.write, 0.5), (world.upkeep, 0.3), (world.elect, 0.05), (world.compact, 0.2)]:
        if chance() < rate:
            action()
    if chance() < 0.02:
        world.lose_log()
    if chance() < 0.1:
        world.target.is_down = chance() < 0.2
        world.are_jobs_stuck = chance() < 0.2
        world.cut_off_at = max(0, len(world.log) - 3) if chance() < 0.2 else None
    if clock_jumps and chance() < 0.02:
        world.wall_offset += world.random.randint(-30 * DAY, 30 * DAY)
    world.now += world.random.choice([100, 1000, 5000, 5000, HOUR, DAY])


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(8)))
@pytest.mark.medium
def test_weeks_of_faults_leave_one_true_history(seed):
    world = World(seed)
    world.fault_rate = 0.02
    clock_jumps = seed % 2 == 0
    before = set()
    for _ in range(300):
        disturb(world, clock_jumps=clock_jumps)
        world.step()
        restorable = world.restorable()
        for dropped in before - restorable:
            assert world.log[dropped + 1].true_ms <= world.now - KEEP
        before = restorable
        for write in world.writes():
            if write.entry.index > max(restorable, default=0):
                assert write.entry.index > world.progress.index
                assert clock_jumps or write.wall_ms > world.progress.complete_ms
        if restorable and not clock_jumps:
            for chain in world.head().chains:
                assert all(w.wall_ms > chain.until_ms for w in world.writes() if w.entry.index > chain.last_index)
    world.fault_rate, world.cut_off_at = 0, None
    world.target.is_down = world.are_jobs_stuck = False
    world.run(60_000)
    assert world.is_archived() and not world.progress.error
    assert len(world.histories()) == 1
    assert clock_jumps or "archive_trimmed" in world.events


def live_through_everything(world):
    """Go through a first base, logs, a gap, daily bases and retention."""
    for action in (world.upkeep, world.lose_log, world.elect):
        world.write()
        action()
        world.run()
        assert world.is_archived()
        world.now += KEEP


@pytest.mark.parametrize("fault", [Killed, StorageError])
@pytest.mark.medium
def test_a_fault_at_any_step_is_harmless(fault):
    undisturbed = World()
    live_through_everything(undisturbed)
    assert {"first", "gap", "age", "archive_trimmed"} <= set(undisturbed.events)
    for step in range(undisturbed.hazards):
        world = World()
        world.planned_faults[step + 1] = fault("planned")
        live_through_everything(world)
        assert len(world.histories()) == 1 and world.events.count("archive_gap") <= 1


def test_logs_do_not_wait_for_a_base(world):
    world.are_jobs_stuck = True
    world.now += DAY
    for _ in range(5):
        world.write()
        world.run(6000)
        assert world.jobs and world.is_archived()


@pytest.mark.medium
def test_a_backlog_is_uploaded_in_bounded_logs(world):
    for _ in range(40):
        world.write(LOG_BYTES // 16)
    world.run()
    assert world.is_archived()
    assert max(map(len, world.target.stored.values())) < 1.25 * LOG_BYTES


@pytest.mark.medium
def test_uploads_in_threads_keep_their_order_through_failures(monkeypatch):
    monkeypatch.setattr("zcluster.admin.archive.archiver.LOG_BYTES", 500)
    world = World()
    with ThreadPoolExecutor(2) as hashing, ThreadPoolExecutor(1) as storing:
        world.new_executor = {2: hashing, 1: storing}.get
        world.run()
        world.planned_faults = {world.hazards + step: StorageError("planned") for step in (9, 30, 31, 70)}
        for _ in range(200):
            world.write(200)
        world.run(60_000)
    assert "archive_failed" in world.events and world.restorable() == set(range(1, len(world.log)))


def test_a_ledger_with_the_digest_of_a_whole_entry_continues_its_history(world):
    world.write(100_000)
    world.run()
    world.kill()
    ledger, last = world.load_ledger(), world.log[-1].entry
    ledger.tips = [Tip(Anchor(last.index, (hashlib.sha256(last.data).hexdigest(),)), world.head().chains[-1].digest)]
    world.save_ledger(ledger)
    world.write()
    world.run()
    assert len(world.histories()) == 1 and world.is_archived()


def test_an_outage_within_the_held_log_leaves_no_gap(world):
    world.target.is_down = True
    for _ in range(3):
        world.write()
        world.elect()
        world.run()
        world.compact()
    assert "down" in world.progress.error and not world.is_archived()
    world.target.is_down = False
    world.run()
    assert world.restorable() == set(range(1, len(world.log)))
    assert world.events[-2:] == ["archive_failed", "archive_resumed"]


@pytest.mark.medium
def test_an_idle_cluster_adds_no_objects_and_stays_restorable(world):
    world.pass_days(1, world.upkeep)
    names = set(world.target.stored)
    for action in (world.upkeep, world.elect, world.kill):
        world.pass_days(10, action)
        assert set(world.target.stored) <= names and world.is_archived()
        assert world.head().chains[-1].until_ms >= world.wall_ms() - 60_000


def test_without_a_leader_writes_are_archived_but_nothing_is_called_complete(world):
    world.write()
    world.cut_off_at = len(world.log) - 1
    world.write()
    world.archiver.finish()
    world.run()
    assert max(world.restorable()) == world.cut_off_at
    assert world.progress.complete_ms < world.log[-1].wall_ms
    assert not world.archiver.is_finished and world.archiver.failures


def test_finishing_waits_for_the_base_after_a_gap(world):
    world.write()
    world.lose_log()
    world.are_jobs_stuck = True
    world.archiver.finish()
    world.run()
    assert not world.archiver.is_finished
    world.are_jobs_stuck = False
    world.run(300)
    assert world.archiver.is_finished and world.is_archived() and world.progress.gaps == 1


def test_an_upgrade_brings_a_base(world):
    world.version += 1
    world.run()
    assert world.events.count("upgrade") == 1 and len(world.head().bases) == 2


def test_settings_keep_their_times_through_an_outage(world):
    world.target.is_down = True
    changes = []
    for settings in ({"workers": 1}, {}, {"workers": 2}):
        world.settings = settings
        changes.append(world.setup())
        world.run()
    world.target.is_down = False
    world.run()
    assert list(world.head().setups[1:]) == changes


@pytest.mark.medium
def test_retention_keeps_a_week_and_deletes_the_rest(world):
    world.pass_days(30, world.write)
    assert KEEP <= world.now - world.log[min(world.restorable())].true_ms < KEEP + 2 * DAY
    assert len(world.target.stored) <= 18


def test_retention_has_its_turn_if_a_base_is_always_due(world):
    store_base = world.store_base

    def store_slowly(target, history, purpose):
        base = store_base(target, history, purpose)
        world.write()
        world.now += KEEP
        world.archiver.step()
        return base

    world.store_base = store_slowly
    world.now += DAY
    for _ in range(30):
        world.step()
    assert world.events.count("age") > 5
    assert sum(name.endswith(".zb") for name in world.target.stored) <= 3


def test_a_clock_that_jumps_ahead_removes_nothing(world):
    world.pass_days(3, world.write)
    world.wall_offset += 365 * DAY
    world.pass_days(2, world.write)
    assert 1 in world.restorable()


def test_a_damaged_base_replaces_nothing(world):
    world.pass_days(1, world.write)
    world.pass_days(6, world.upkeep)
    world.now += DAY - HOUR
    world.run()
    world.damage(base_name(world.progress.history, world.head().bases[1]), "rot")
    world.now += 2 * HOUR
    world.run()
    world.pass_days(3, world.upkeep)
    assert 1 in world.restorable() and "archive_damaged" in world.events


@pytest.mark.parametrize("removed", ["", ".zb"])
def test_an_emptied_target_gets_a_new_base(world, removed):
    objects = world.target.stored
    for name in [name for name in objects if name.endswith(removed)]:
        del objects[name]
    world.run(70_000)
    assert objects[base_name(world.progress.history, world.head().bases[-1])] == world.log[-1].state
    assert "archive_damaged" in world.events


def copy_the_directory(world):
    world.kill()
    world.owner = "copy"


def copy_the_directory_back(world):
    ledger, log = world.ledger, list(world.log)
    world.write()
    world.run()
    world.kill()
    world.ledger, world.log = ledger, log
    world.write()
    world.write()
    world.lose_log()


def copy_the_directory_back_and_lose_the_head(world):
    copy_the_directory_back(world)
    world.damage(head_name(world.progress.history), "truncate")


def lose_the_last_entry(world):
    world.log.pop()
    world.term += 1


def replace_a_write_before_an_equal_no_op(world):
    world.write()
    world.elect()
    world.run()
    world.kill()
    del world.log[-2:]
    world.write()
    world.elect()


def damage_the_head_without_a_copy(world):
    world.kill()
    world.ledger = msgspec.json.encode(msgspec.structs.replace(world.load_ledger(), head=None))
    world.target.stored[head_name(world.progress.history)] = b"{}"


@pytest.mark.parametrize(
    "fork",
    [
        copy_the_directory,
        copy_the_directory_back,
        lose_the_last_entry,
        replace_a_write_before_an_equal_no_op,
        damage_the_head_without_a_copy,
        copy_the_directory_back_and_lose_the_head,
    ],
)
@pytest.mark.medium
def test_a_fork_begins_a_new_history_and_leaves_the_old_one_alone(world, fork):
    fork(world)
    history, objects = world.progress.history, dict(world.target.stored)
    world.run()
    world.pass_days(10, world.write)
    assert len(world.histories()) == 2 and world.is_archived()
    assert {name: data for name, data in world.target.stored.items() if name.startswith(history)} == objects
