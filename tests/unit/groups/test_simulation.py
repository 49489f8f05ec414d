"""Group members keep their guarantees under seeded faults, interleaved step by step on a virtual clock.

Each commit also appends its records' offsets to the stream "output", so that stream is the history that is checked.
"""

from __future__ import annotations

import itertools
import math
import random
from collections import Counter
from contextlib import suppress

import pytest

from tests.depth import SEED, deep
from tests.unit.groups import memory
from zcluster.client.kv import lease
from zcluster.client.steps import Sleep, run
from zcluster.errors import Conflict, Error, NoQuorum, Timeout, Unknown
from zcluster.machines.streams.records import NewRecords
from zcluster.streams.groups import admin, balance, blame
from zcluster.streams.groups.layout import Keys
from zcluster.streams.groups.member import SLOW_S, Member, Options

pytestmark = pytest.mark.medium

KEYS = Keys("input", "group")
RECORDS = 120
GOOD, RAISES, KILLS = b"good", b"raises", b"kills"


class Streams(memory.Streams):
    def _call(self, function, wait=0.0):
        """Wait on the virtual clock."""
        result = yield from super()._call(function)
        if wait and not result.records:
            yield Sleep(wait)
        return result


class Host(blame.Host):
    """The machine of all consumers, or one on which the others cannot be seen."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.consumer = str(world.random.random())

    def is_alive(self, consumer: str) -> bool:
        return self.world.is_one_machine and any(each.host.consumer == consumer for each in self.world.consumers)

    def time_ms(self) -> int:
        return round(1000 * self.world.now)


class Consumer:
    """A process that runs one member. `leases` are those that it has taken."""

    def __init__(self, world: World) -> None:
        self.client = memory.Client(world.store, Streams)
        backend = self.client.kv.backend
        write = backend.write
        backend.write = lambda *request: world.deliver(lambda: write(*request))
        self.leases = backend.held
        self.leaving = False
        self.wake_at = world.now
        self.rests_until = 0.0
        self.host = Host(world)
        options = world.options._replace(retry=world.retries[next(world.serials) % len(world.retries)])
        self.member = Member(self.client, KEYS, options, lambda: world.now, self.host)
        self.steps = self._run(world, self.member)
        self.step = next(self.steps)

    def stop(self) -> None:
        self.leaving = True
        self.member.wakeup.set()

    def _run(self, world: World, member: Member):
        while delivery := (yield from member.next_batch(math.inf, lambda: self.leaving)):
            values = {record.value for record in delivery.records}
            world.deliveries.update(record.offset for record in delivery.records)
            if world.random.random() < world.slow_rate:
                yield Sleep(SLOW_S * 1.01)
                yield from member.report_if_slow()
                yield Sleep(world.random.random())
            yield Sleep(world.random.random() / 20)
            if KILLS in values:
                return
            if RAISES in values:
                delivery.error = ValueError("a bad record")
                continue
            for _ in range(2):  # a consumer may repeat a commit whose outcome is unknown
                try:
                    commit = member.begin(delivery)
                    offsets = [b"%d" % record.offset for record in delivery.records]
                    self.client.stream_backend.append_in(commit.transaction, "output", NewRecords(None, offsets), None)
                    yield from member.finish(delivery, commit, 10)
                    world.acknowledged += [record.offset for record in delivery.records]
                    break
                except Error as error:
                    assert not isinstance(error, Conflict)
                    delivery.error = error
        yield from member.leave(None)


class World:
    def __init__(self, seed: int, monkeypatch: pytest.MonkeyPatch, attempts: int = 3) -> None:
        self.random = random.Random(seed)
        monkeypatch.setattr(lease, "random_number", lambda: self.random.randrange(1, 1 << 62))
        self.store = memory.Store()
        self.store.page_records = self.random.choice([3, 20, 1000])
        self.client = memory.Client(self.store, Streams)
        self.options = Options(None, attempts, "dead", batch_size=self.random.choice([1, 4, 50]), ttl=1)
        self.retries = ["single"]  # the consumers take them in turn
        self.serials = itertools.count()
        self.now = 0.0
        self.is_one_machine = True
        self.fault_rate = self.slow_rate = 0.0
        self.consumers: list[Consumer] = []
        self.timers: list[tuple[float, object]] = []
        self.deliveries: Counter[int] = Counter()
        self.acknowledged: list[int] = []
        self.repartition(self.random.randint(1, 6))

    def repartition(self, partitions: int) -> None:
        run(self.client.kv, admin.open_group(self.client.stream_backend, KEYS, partitions))

    def info(self):
        return self.client.stream("input").group("group").info()

    def append(self, value: bytes) -> None:
        offset = len(self.store.log("input").records)
        self.client.stream("input").append(value, key=self.random.choice([None, *"abcdefg"]) if offset else None)

    def later(self, seconds: float, action) -> None:
        self.timers.append((self.now + seconds, action))

    def deliver(self, write):
        """Apply a write, lose it, lose its answer, or apply it long after its caller has given up."""
        if self.random.random() >= self.fault_rate:
            return write()
        fault = self.random.choice(["refused", "lost", "unanswered", "late"])
        if fault == "refused":
            raise NoQuorum
        if fault != "lost":
            self.later(0 if fault == "unanswered" else self.random.random() * 2, write)
        raise Unknown

    def kill(self, consumer: Consumer) -> None:
        self.consumers.remove(consumer)
        consumer.steps.close()
        for held in consumer.leases:
            self.later(1, held.expire)

    def disturb(self) -> None:
        consumer = self.random.choice(self.consumers)
        fault = self.random.choice(["kill", "leave", "pause", "join"])
        if fault == "kill":
            self.kill(consumer)
        elif fault == "leave":
            consumer.stop()
        elif fault == "join" and len(self.consumers) < 5:
            self.consumers.append(Consumer(self))
        elif fault == "pause":  # the member learns of its lease's end only after it has run again
            consumer.wake_at = self.now + 3
            for held in consumer.leases:
                self.later(1, lambda held=held: self.store.end(held.id))
                self.later(3.5, held.expire)

    def turn(self) -> None:
        """Advance the clock to the next consumer, and carry out one of its steps."""
        consumer = min(self.consumers, key=lambda consumer: consumer.wake_at)
        self.now = max(self.now, consumer.wake_at)
        due = [action for at, action in self.timers if at <= self.now]
        self.timers = [(at, action) for at, action in self.timers if at > self.now]
        for action in due:
            with suppress(Error):
                action()
        consumer.wake_at = self.now + self.random.random() / 50
        if self.now < consumer.rests_until and not consumer.member.wakeup.is_set():
            return
        consumer.rests_until = 0
        try:
            try:
                if self.random.random() < self.fault_rate / 4 and not isinstance(consumer.step, Sleep):
                    raise Timeout
                result = None if isinstance(consumer.step, Sleep) else consumer.step(consumer.client.kv, 10)
            except Error as error:
                consumer.step = consumer.steps.throw(error)
            else:
                consumer.step = consumer.steps.send(result)
        except StopIteration:
            self.kill(consumer)
        if isinstance(consumer.step, Sleep) and consumer.step.wakeup is not None:
            consumer.rests_until = self.now + consumer.step.seconds
        elif isinstance(consumer.step, Sleep):
            consumer.wake_at += consumer.step.seconds

    def run_until(self, done, members: int = 1, seconds: float = 600) -> None:
        deadline = self.now + seconds
        while not done():
            assert self.now < deadline, self.info()
            while len(self.consumers) < members:
                self.consumers.append(Consumer(self))
            self.turn()

    def stop_all(self) -> None:
        while self.consumers:
            self.kill(self.consumers[0])
        for lease_id in list(self.store.leases):
            self.store.end(lease_id)

    def output(self) -> list[int]:
        return [int(record.value) for record in self.store.log("output").records]

    def is_finished(self) -> bool:
        return len(self.output()) + len(self.store.log("dead").records) >= len(self.store.log("input").records)


def check_history(world: World) -> None:
    records, output = world.store.log("input").records, world.output()
    assert sorted(output) == [record.offset for record in records if record.value == GOOD]
    assert set(world.acknowledged) <= set(output)
    dead = Counter((record.key, record.value) for record in world.store.log("dead").records)
    assert dead == Counter((record.key, record.value) for record in records if record.value != GOOD)
    for key in "abcdefg":
        offsets = [offset for offset in output if records[offset].key == key]
        assert offsets == sorted(offsets)
    assert world.info().lag == 0


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(15)))
def test_each_record_is_processed_once_and_keys_stay_in_order_under_faults(seed, monkeypatch):
    world = World(seed, monkeypatch, attempts=1_000)  # so that faults alone send no record to the dead letters
    world.fault_rate, world.slow_rate, world.is_one_machine = 0.1, 0.05, bool(seed % 2)
    world.retries = ["single", "split"][: 1 + seed % 3]
    log = world.store.log("input")

    def step() -> bool:
        if len(log.records) < RECORDS and world.random.random() < 0.2:
            world.append(GOOD)
        if world.consumers and world.random.random() < 0.01:
            world.disturb()
        if world.random.random() < 0.002:
            world.stop_all()
            world.repartition(world.random.randint(1, 6))
        if world.random.random() < 0.05:
            log.first = max(log.first, min(log.holds.values()))  # until_consumed
            assert world.info().lag == len(log.records) - len(world.output())
        return len(log.records) == RECORDS and world.is_finished()

    world.run_until(step, members=2)
    check_history(world)


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(15)))
def test_only_bad_records_go_to_the_dead_letters_and_after_their_attempts(seed, monkeypatch):
    world = World(seed, monkeypatch, attempts=1 + seed % 3)
    for _ in range(40):
        world.append(world.random.choices([GOOD, RAISES, KILLS], [12, 1, 1])[0])

    world.run_until(world.is_finished, members=world.random.randint(1, 3))

    check_history(world)
    for record in world.store.log("input").records:
        if record.value != GOOD:  # once more if it had to be singled out, or shared a batch with another bad record
            assert world.options.attempts - 1 <= world.deliveries[record.offset] <= world.options.attempts + 1


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(12)))
def test_members_that_split_give_up_only_bad_records_also_beside_others(seed, monkeypatch):
    world = World(seed, monkeypatch, attempts=1 + seed % 3)
    world.options = world.options._replace(batch_size=50)
    world.retries = ["split", "single"][: 1 + seed % 2]
    for _ in range(RECORDS):
        world.append(world.random.choices([GOOD, RAISES, KILLS], [40, 1, 1])[0])

    def step() -> bool:
        if world.consumers and world.random.random() < 0.005:
            world.random.choice(world.consumers).stop()
        return world.is_finished()

    world.run_until(step, members=world.random.randint(1, 3))
    check_history(world)


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(4)))
def test_members_reach_even_shares_and_then_keep_them(seed, monkeypatch):
    world = World(seed, monkeypatch)
    world.repartition(partitions := world.random.choice([1, 4, 7, 40]))

    def holders():
        return run(world.client.kv, admin.read_state(KEYS)).holders

    for members in (1, 3, 4, 2):
        while len(world.consumers) > members:
            world.kill(world.consumers[0])
        settled_at = world.now + 5
        world.run_until(lambda settled_at=settled_at: world.now > settled_at, members)
        before = holders()
        assert None not in before
        assert max(Counter(before).values()) == math.ceil(partitions / members)
        assert len(set(before)) == min(members, partitions)
        world.run_until(lambda settled_at=settled_at, before=before: world.now > settled_at + 3 or holders() != before)
        assert holders() == before


def holders_of(world: World) -> list[int | None]:
    return run(world.client.kv, admin.read_state(KEYS)).holders


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(2)))
@pytest.mark.parametrize("is_running", [False, True])
def test_balancing_takes_each_member_a_few_listings_however_many_there_are(seed, monkeypatch, is_running):
    """With `is_running`, one member holds all partitions before the others start."""
    members = 60
    world = World(seed, monkeypatch)
    world.repartition(members)
    world.run_until(lambda: not is_running or world.now > 1)
    listings = []
    monkeypatch.setattr(admin, "_list", lambda prefix, list_keys=admin._list: listings.append(0) or list_keys(prefix))

    world.run_until(lambda: sum(bool(one.member._held.partitions) for one in world.consumers) == members, members, 5)
    assert len(listings) <= 6 * members
    assert len(set(holders_of(world))) == members


class LowestFirst(balance.Balancer):
    """Takes the lowest free partitions, as the members of 0.12.0 do."""

    def plan(self, me, requests, holders, now):
        plan = super().plan(me, requests, holders, now)
        share = balance.shares(len(holders), {member: holders.count(member) for member in requests})[me]
        missing = max(0, share - holders.count(me))
        take = [number for number, holder in enumerate(holders) if holder is None][:missing]
        return balance.Plan(take, plan.give_up, ask=missing > len(take))


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(4)))
def test_members_reach_even_shares_beside_those_of_0_12_0(seed, monkeypatch):
    world = World(seed, monkeypatch)
    world.repartition(12)
    for members in (2, 6):
        while len(world.consumers) < members:
            world.consumers.append(Consumer(world))
        for consumer in world.consumers[::2]:
            consumer.member._balancer = LowestFirst()
        settled_at = world.now + 4
        world.run_until(lambda settled_at=settled_at: world.now > settled_at)
        assert Counter(holders_of(world)) == {one.leases[0].id: 12 // members for one in world.consumers}


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(6)))
def test_slow_batches_make_no_record_come_twice(seed, monkeypatch):
    world = World(seed, monkeypatch)
    world.repartition(6)
    world.slow_rate = 0.3
    for _ in range(RECORDS):
        world.append(GOOD)

    world.run_until(world.is_finished, members=3)

    check_history(world)
    assert set(world.deliveries.values()) == {1}


def test_partitions_do_not_wait_for_a_member_that_is_busy(monkeypatch):
    world = World(SEED, monkeypatch)
    world.repartition(6)
    world.run_until(lambda: world.now > 5, members=3)
    busy, leaving, working = world.consumers
    busy.wake_at = math.inf
    leaving.stop()

    def held_by_working() -> int:
        return run(world.client.kv, admin.read_state(KEYS)).holders.count(working.leases[0].id)

    world.run_until(lambda: held_by_working() == 4, seconds=5)
    world.run_until(lambda: world.now > 30 or held_by_working() != 4)
    assert held_by_working() == 4


def is_asleep(world: World) -> bool:
    return all(each.rests_until == math.inf and not each.member.wakeup.is_set() for each in world.consumers)


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(6)))
def test_members_fall_asleep_only_when_nothing_is_left_to_do(seed, monkeypatch):
    """Events arrive at any point of falling asleep. A lost wake-up leaves a record or a partition unserved."""
    world = World(seed, monkeypatch, attempts=1_000)
    world.repartition(partitions := world.random.randint(1, 6))
    world.fault_rate = 0.02
    for _ in range(15):
        event_at = world.now + world.random.random() * 3
        world.run_until(lambda event_at=event_at: world.now > event_at, members=2)
        world.disturb() if world.random.random() < 0.4 else world.append(GOOD)
        if world.random.random() < 0.5:
            world.run_until(lambda: len(world.consumers) >= 2 and not world.timers and is_asleep(world), 2, seconds=60)
            check_history(world)
            shares = Counter(run(world.client.kv, admin.read_state(KEYS)).holders)
            assert None not in shares
            assert max(shares.values()) == math.ceil(partitions / len(world.consumers))
