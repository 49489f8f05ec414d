"""Lost and damaged objects, denied requests, and requests for a base, in virtual time and against a model."""

from __future__ import annotations

import pytest

from tests.depth import SEED, deep
from tests.unit.admin.archive.recorder import Recorder
from tests.unit.admin.archive.world import DAY, HOUR, KEEP, Killed, World, deny_everything, deny_nothing, deny_puts
from zcluster.admin.archive.format import decode_head, head_name, log_name
from zcluster.admin.archive.history import History, Moment, choose_history
from zcluster.admin.archive.inventory import Inventory, Known
from zcluster.admin.archive.pace import S3
from zcluster.admin.archive.reading import read_histories
from zcluster.errors import StorageError

pytestmark = pytest.mark.medium

AUDITED_MS = 70_000
PLACES = {"first log": ("/log/", 0), "middle log": ("/log/", 1), "last log": ("/log/", -1)}
PLACES |= {"base": ("/base/", 0), "head": ("/head", 0)}


def archive_writes(world, count):
    for _ in range(count):
        world.write()
        world.run(6000)


def started_world():
    world = World()
    world.run(2000)
    archive_writes(world, 3)
    return world


@pytest.fixture
def world():
    """A cluster with a base and three logs in its archive."""
    return started_world()


def name_of(world, place):
    part, number = PLACES[place]
    return sorted(name for name in world.target.stored if part in name)[number]


@pytest.mark.parametrize("how", ["delete", "truncate", "flip"])
@pytest.mark.parametrize("place", PLACES)
def test_damage_fails_the_status_until_a_new_base_is_there(world, place, how):
    world.run(AUDITED_MS)
    world.damage(name_of(world, place), how)
    world.target.denies = lambda method, name: method == "put" and name.endswith(".zb")
    world.run(AUDITED_MS)
    assert "damaged" in world.progress.error and (place == "head" or not world.progress.index)
    world.kill()
    world.step()
    assert "damaged" in world.progress.error

    world.target.denies = deny_nothing
    archive_writes(world, 2)
    assert world.is_archived() and not world.progress.error and len(world.histories()) == 1
    assert world.events.count("damage") == 1
    assert world.progress.gaps == len(world.head().losses) == (place != "head")
    lost = {"first log": {2, 3}, "middle log": {3}, "last log": set(), "base": {1, 2, 3}, "head": set()}[place]
    assert world.restorable() == set(range(1, len(world.log))) - lost


@pytest.mark.parametrize("how", ["delete", "truncate", "flip", "rot"])
@pytest.mark.parametrize("place", PLACES)
def test_a_stop_heals_before_it_reports_success(world, place, how):
    world.damage(name_of(world, place), how)
    assert world.stop() and world.restores_latest() and world.is_archived()


@pytest.mark.parametrize("denied", ["put", "list", "get"])
def test_a_stop_fails_if_it_cannot_check_or_heal(world, denied):
    world.damage(name_of(world, "middle log"), "flip")
    world.target.denies = lambda method, name: method == denied and "head" not in name
    assert not world.stop() and world.progress.error


def test_a_stop_finds_a_change_beyond_what_it_reads_back(world):
    world.write(9 << 20)
    world.run(AUDITED_MS)
    world.target.read_bytes = 0
    assert world.stop() and world.target.read_bytes < 1 << 20
    world.damage(name_of(world, "last log"), "flip")
    assert world.stop() and world.restores_latest()


@pytest.mark.parametrize("fault", [Killed, StorageError])
@pytest.mark.parametrize("place", ["middle log", "base", "head"])
def test_a_fault_at_any_step_of_healing_is_harmless(fault, place):
    def heal(step):
        world = started_world()
        before = world.hazards
        world.planned_faults[before + step] = fault("planned")
        world.damage(name_of(world, place), "delete")
        world.now += AUDITED_MS
        world.run()
        assert world.is_archived() and not world.progress.error and len(world.histories()) == 1
        return world.hazards - before

    for step in range(heal(0)):
        heal(step + 1)


def test_a_loss_before_the_newest_base_needs_no_base_and_expires(world):
    world.pass_days(1, world.write)
    world.damage(name_of(world, "middle log"), "delete")
    world.run(AUDITED_MS)
    assert (world.progress.gaps, world.bases_built) == (1, 2) and "archive_failed" not in world.events
    assert world.restore(2) == 2 and world.restore(3) is None
    world.pass_days(8, world.write)
    assert not world.progress.gaps and not world.head().losses and world.is_archived()


@pytest.mark.parametrize("stops", [False, True])
def test_a_loss_is_found_without_an_inventory(world, stops):
    world.inventory = {}
    world.damage(name_of(world, "middle log"), "delete")
    if stops:
        assert world.stop()
    else:
        world.run(AUDITED_MS)
    assert world.progress.gaps == 1 and world.is_archived()


def test_rot_is_found_within_a_day_or_at_once_after_a_report(world):
    world.run(AUDITED_MS)
    world.damage(name_of(world, "last log"), "rot")
    world.pass_days(1, world.upkeep)
    assert world.progress.gaps == 1 and world.is_archived()

    world.damage(name_of(world, "first log"), "rot")
    world.ask_for_base("a log is damaged")
    world.step()
    assert "a log is damaged" in world.progress.error
    world.run(1000)
    assert world.progress.served_request == 1 and not world.progress.error and world.is_archived()


def test_an_unreadable_log_brings_a_base_but_no_gap(world):
    name = name_of(world, "middle log")
    world.target.denies = lambda *request: request == ("get", name)
    world.run(AUDITED_MS)
    assert (world.progress.gaps, world.bases_built, world.progress.error) == (0, 2, "")


@pytest.mark.parametrize("stops", [False, True])
@pytest.mark.parametrize("place", ["first log", "middle log", "last log", "base"])
def test_a_listing_alone_proves_no_loss(world, place, stops):
    world.target.unlisted = {name_of(world, place)}
    if stops:
        assert world.stop()
    else:
        world.run(AUDITED_MS)
    assert not world.head().losses and world.restorable() == {1, 2, 3, 4}


@pytest.mark.parametrize("asks", [False, True])
@pytest.mark.parametrize("how", ["delete", "truncate"])
@pytest.mark.parametrize("place", ["first log", "middle log", "last log", "base"])
def test_a_lost_object_is_kept_and_taken_back(world, place, how, asks):
    world.damage(name_of(world, place), how)
    world.run(AUDITED_MS)
    world.kill()
    world.run()
    assert world.head().losses and not world.target.requests["delete"]
    world.undo()
    if asks:
        world.ask_for_base()
    world.run(1000 if asks else AUDITED_MS)
    assert world.restorable() == {1, 2, 3, 4} and not world.head().losses and not world.progress.gaps
    archive_writes(world, 1)
    assert world.is_archived() and len(world.histories()) == 1


def test_a_damaged_object_is_not_read_by_each_audit(world):
    name, reads = name_of(world, "base"), []
    world.damage(name, "flip")
    world.run(2 * AUDITED_MS)
    world.target.denies = lambda *request: reads.append(request)
    world.run(3 * AUDITED_MS)
    assert reads and ("get", name) not in reads


@pytest.mark.parametrize("asks", [False, True])
def test_content_that_returns_to_an_emptied_target_stays_restorable(world, asks):
    old, objects = world.progress.history, dict(world.target.stored)
    for name in objects:
        world.damage(name, "delete")
    if asks:
        world.ask_for_base()
    archive_writes(world, 2)
    world.undo()
    world.kill()
    world.run(AUDITED_MS)
    assert objects.items() <= world.target.stored.items() and world.is_archived()
    histories = [History(head, [], []) for head in (decode_head(head_name(old), objects[head_name(old)]), world.head())]
    assert choose_history(histories, Moment("")).name == world.progress.history != old
    assert choose_history(histories, Moment("", at_ms=world.log[3].wall_ms)).name == old
    assert choose_history(histories, Moment("", history=old)).name == old


def test_a_base_that_arrives_in_an_emptied_history_is_no_damage(tmp_path):
    old = Recorder(tmp_path)
    old.base()
    old.target.delete(head_name(old.head.history))
    new = Recorder(tmp_path, old.head.history[:-1] + "2")
    new.base()
    assert any(history.doubts for history in read_histories(new.target))
    new.update(continues=(old.head.history,))
    assert [bool(history.ranges() and not history.doubts) for history in read_histories(new.target)] == [True, True]


@pytest.mark.parametrize("stops", [False, True])
def test_an_unreadable_base_beyond_the_allowance_is_replaced(world, stops, monkeypatch):
    monkeypatch.setattr("zcluster.admin.archive.pace.S3", S3._replace(read_objects=0, final_bytes=0))
    world.kill()
    world.run()
    name = name_of(world, "base")
    world.target.denies = lambda *request: request == ("get", name)
    if stops:
        assert world.stop()
    else:
        world.now += HOUR
        world.run()
    assert (world.bases_built, world.progress.gaps, world.progress.error) == (2, 0, "")


def test_audits_cost_little(world):
    for _ in range(16):
        world.write(1 << 20)
        world.run(6000)
    world.run(AUDITED_MS)
    world.target.requests.clear()
    world.target.read_bytes = 0
    world.run(10 * 60_000)
    assert world.target.requests["list"] <= 20 and world.target.requests.total() <= 70
    assert 1 << 20 < world.target.read_bytes < 12 << 20


@pytest.mark.parametrize("denies", [deny_puts, deny_everything])
def test_denied_requests_are_repeated_ever_more_rarely(world, denies):
    world.target.denies = denies
    world.write()
    world.now += DAY  # a base is due
    world.target.requests.clear()
    world.run(60_000)
    assert world.target.requests.total() < 35 and "AccessDenied" in world.progress.error
    world.run(HOUR)
    assert world.target.requests.total() < 220 and world.bases_built <= 2
    world.target.denies = deny_nothing
    world.run(62_000)
    assert world.is_archived() and not world.progress.error and world.bases_built == 2


def test_a_refused_base_is_built_once(world):
    uploads = []
    world.target.denies = lambda method, name: name.endswith(".zb") and method == "put" and not uploads.append(name)
    world.ask_for_base()
    world.run(20 * 60_000)
    assert world.progress.failed_request == 1 and not world.progress.served_request
    assert world.bases_built == 2 and len(uploads) <= 12

    world.write()
    world.target.denies = deny_nothing
    world.ask_for_base()
    world.run(2000)
    assert (world.progress.served_request, world.progress.base_index) == (2, len(world.log) - 1)


def test_a_base_under_way_does_not_serve_a_later_request(world):
    store_base = world.store_base

    def store_and_ask_again(*arguments):
        base = store_base(*arguments)
        world.store_base = store_base
        world.write()
        world.ask_for_base()
        return base

    world.store_base = store_and_ask_again
    world.ask_for_base()
    world.run()
    world.kill()
    world.run()
    assert world.events.count("request") == 2
    assert (world.progress.served_request, world.progress.base_index) == (2, len(world.log) - 1)


def test_a_torn_inventory_keeps_its_other_lines(tmp_path):
    inventory = Inventory(tmp_path / "objects")
    inventory.replace([Known("a", 1), Known("b", 2)])
    inventory.add([Known("a", 3)])
    with open(tmp_path / "objects", "ab") as file:
        file.write(b'["c",\0\xff')
    assert inventory.load() == {"a": Known("a", 3), "b": Known("b", 2)}


def damage_something(world):
    chooser = world.random
    names = sorted(world.target.stored)
    if chooser.random() < 0.1:
        for name in names:
            world.damage(name, "delete")
    elif names := [name for name in names if chooser.choice(["/log/", "/log/", "/base/", "/head"]) in name]:
        for name in dict.fromkeys(chooser.choices(chooser.choice([names[-6:], names]), k=chooser.randint(1, 3))):
            world.damage(name, chooser.choice(["delete", "truncate", "flip"]))


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(6)))
def test_damage_and_changing_credentials_never_give_false_comfort(seed):
    world = World(seed)
    chooser = world.random
    actions = [world.write] * 4 + [world.upkeep, world.elect, world.compact, world.kill]
    for _ in range(25):
        world.fault_rate = chooser.choice([0, 0, 0.02])
        world.target.denies = chooser.choice([deny_nothing] * 4 + [deny_puts, deny_everything])
        for _ in range(chooser.randrange(6)):
            chooser.choice(actions)()
            world.now += chooser.choice([100, 5000, 5000, HOUR, DAY])
            world.step()
        for action, rate in [(world.lose_log, 0.05), (world.ask_for_base, 0.1), (lambda: damage_something(world), 0.6)]:
            if chooser.random() < rate:
                action()
        world.restore(chooser.randrange(len(world.log)))
        if chooser.random() < 0.3:
            assert not world.stop() or world.restores_latest()
        elif chooser.random() < 0.5:
            world.fault_rate = 0
            world.run(2000)
            world.now += AUDITED_MS
            world.run(5000)
            is_healthy = not world.progress.error and world.progress.index >= world.writes()[-1].entry.index
            assert not is_healthy or world.restores_latest()
    world.fault_rate, world.target.denies = 0, deny_nothing
    for _ in range(3):
        world.now += HOUR
        world.run()
    assert world.is_archived() and world.restores_latest() and not world.progress.error
    assert world.histories() <= {world.progress.history, *world.head().continues}
    assert all(world.restore(index) == index for index in chooser.choices(sorted(world.restorable()), k=3))


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(6)))
def test_damage_that_is_undone_costs_no_moment_within_the_retention(seed):
    world = World(seed)
    chooser, stored = world.random, world.target.stored
    actions = [world.write] * 5 + [world.upkeep, world.elect, world.compact, world.kill, world.ask_for_base]
    world.run(2000)
    for _ in range(4):
        before = world.restorable()
        for _ in range(8):
            world.fault_rate = chooser.choice([0, 0, 0.02])
            world.target.unlisted = {name for name in stored if chooser.random() < 0.1}
            for _ in range(chooser.randrange(6)):
                chooser.choice(actions)()
                world.now += chooser.choice([100, 5000, 5000, AUDITED_MS, AUDITED_MS, HOUR, DAY])
                world.step()
                world.step()
            if chooser.random() < 0.05:
                world.lose_log()
            end = log_name(world.progress.history, world.head().chains[-1].last_index)
            named = sorted(name for name in stored if "/base/" in name or ("/log/" in name and name <= end))
            for name in chooser.sample(named, min(len(named), chooser.choice([0, 1, 3, 30]))):
                world.damage(name, chooser.choice(["delete", "truncate", "flip"]))
            for name in [name for name in world.originals if chooser.random() < 0.3]:
                world.undo(name)
            world.restore(chooser.randrange(len(world.log)))
        world.fault_rate, world.target.unlisted = 0, set()
        world.undo()
        for _ in range(2):
            world.now += HOUR
            world.run(3000)
        kept = {index for index in before if world.log[index].true_ms > world.now - KEEP}
        assert kept <= world.restorable() and all(world.restore(index) == index for index in kept)
        assert world.is_archived() and not world.head().losses and not world.progress.error
