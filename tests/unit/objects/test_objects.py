"""The promises of replicated objects, on streams and keys in memory. Each handle stands for another program."""

from __future__ import annotations

import collections
import dataclasses
import functools
import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.depth import SEED, deep
from tests.unit.groups import memory
from zcluster import objects
from zcluster.errors import (
    Conflict,
    InvalidInput,
    NoQuorum,
    NotSupported,
    Timeout,
    TooLarge,
    Unknown,
    Unpicklable,
    WrongType,
)
from zcluster.objects import Diverged, Replicated, caller, reads, storage
from zcluster.objects.digest import digest_of

pytestmark = pytest.mark.medium

STREAM = "zcluster/objects/o"


class Tickets:
    def __init__(self):
        self.names = []

    def take(self, name):
        self.names.append(name)
        return len(self.names)

    def everything(self):
        return self.names

    def refuse(self):
        self.names.append("half done")
        raise KeyError(self.names)

    @reads
    def count(self):
        return len(self.names)

    @reads
    def each(self):
        yield from self.names

    @property
    def last(self):
        return self.names[-1]


@pytest.fixture
def open_(store):
    """Open the object as a new program would."""
    return lambda cls=Tickets: Replicated(memory.Client(store, memory.SeparateStreams), "o", cls)


def backend_of(handle):
    return handle._caller.storage.client.stream_backend


def test_every_program_sees_every_call_and_reads_are_not_stored(store, open_):
    first, second = open_(), open_()
    assert (first.take("ada"), second.take(name="bob"), first.count()) == (1, 2, 2)
    assert (second.names, second.last, list(open_().each())) == (["ada", "bob"], "bob", ["ada", "bob"])
    assert len(store.logs[STREAM].records) == 2


def test_a_read_catches_up_over_several_pages(store, open_):
    store.page_records = 1
    writer, reader = open_(), open_()
    assert (writer.take("ada"), writer.take("bob"), reader.count()) == (1, 2, 2)


def test_the_only_writer_reads_only_before_its_first_call(store, open_):
    tickets = open_()
    assert ([tickets.take(name) for name in "abc"], store.fetches) == ([1, 2, 3], 1)


def test_threads_of_several_programs_get_each_number_once_while_snapshots_are_stored(store, open_, monkeypatch):
    monkeypatch.setattr(caller, "SNAPSHOT_COST_MIN", 1_000)
    store.page_records = 3
    handles = [open_(), open_()]

    def take(name):
        number = handles[name % 2].take(name)
        assert handles[1 - name % 2].count() >= number
        return number

    with ThreadPoolExecutor(6) as pool:
        numbers = list(pool.map(take, range(deep(200))))
    names = open_().names
    assert [names[number - 1] for number in numbers] == list(range(deep(200)))
    assert len({key.rpartition("/")[0] for key in store.data if "/chunk/" in key}) == 1


def test_an_exception_reaches_only_its_caller_and_every_copy_keeps_the_same_changes(open_):
    first, second = open_(), open_()
    with pytest.raises(KeyError) as caught:
        first.refuse()
    caught.value.args[0].append("mine")
    with pytest.raises(TypeError):
        first.take()
    assert (second.take("ada"), first.names) == (2, ["half done", "ada"])


def test_arguments_and_results_share_nothing_with_the_state(open_):
    tickets, argument = open_(), {"seats": {(1, "a")}, "queue": collections.deque([1.0])}
    tickets.take(argument)
    argument["seats"].clear()
    for result in (tickets.everything(), tickets.names, tickets.last["queue"]):
        result.clear()
    iterator = tickets.each()
    tickets.take("later")
    assert list(iterator) == [{"seats": {(1, "a")}, "queue": collections.deque([1.0])}]


class Unloadable:
    def __reduce__(self):
        return int, ("not a number",)


class Forgetful:
    def __init__(self):
        self.value = 1

    def __setstate__(self, state):
        self.value = 0


@pytest.mark.parametrize("argument", [threading.Lock(), Unloadable(), Forgetful(), object()])
def test_an_argument_that_would_not_come_back_is_refused_before_it_is_stored(store, open_, argument):
    with pytest.raises(Unpicklable, match="an argument of take"):
        open_().take([argument])
    assert store.logs[STREAM].records == []


def test_a_call_that_is_too_large_is_refused(open_):
    with pytest.raises(TooLarge, match="record_bytes_max"):
        open_().take(bytes(2 << 20))


def test_a_subclass_of_dict_keeps_its_items_and_operators(open_):
    class Stock(dict):
        pass

    stock = open_(Stock)
    stock["tea"] = 2
    stock.update(milk=1)
    objects.snapshot(stock)
    other = open_(Stock)
    assert (len(other), "tea" in other, list(other), other.items()) == (
        2,
        True,
        ["tea", "milk"],
        [("tea", 2), ("milk", 1)],
    )


def test_slots_and_references_to_the_object_survive_a_snapshot(open_):
    @dataclasses.dataclass(slots=True)
    class Ring:
        links: list = dataclasses.field(default_factory=list)

        def close(self):
            self.links.append(self)

        @reads
        def is_closed(self):
            return self.links[0] is self

    ring = open_(Ring)
    ring.close()
    objects.snapshot(ring)
    assert open_(Ring).is_closed()


def test_no_way_of_calling_changes_only_a_copy(open_):
    class Fluent(Tickets):
        take_ada = functools.partialmethod(Tickets.take, "ada")

        def __init__(self):
            super().__init__()
            self.append = self.names.append

        def add(self, name):
            self.take(name)
            return self

        def take_all(self, names):
            return map(self.take, names)

        @functools.singledispatchmethod
        def take_any(self, name):
            return self.take(name)

    fluent = open_(Fluent)
    fluent.take_ada()
    fluent.take_any("bob")
    fluent.add("cy").add("di")
    assert list(fluent.take_all(["eve"])) == [5]
    with pytest.raises(WrongType, match="only a copy"):
        fluent.append("lost")
    assert fluent.names == open_(Fluent).names == ["ada", "bob", "cy", "di", "eve"]


def test_a_handle_compares_and_prints_as_its_class_says(open_):
    @dataclasses.dataclass
    class Point:
        x: int = 0

        def __str__(self):
            return f"at {self.x}"

    point = open_(Point)
    assert (point == Point(), point != Point(), point == Point(1), str(point)) == (True, False, False, "at 0")
    assert point in {point}


def test_a_method_cannot_call_another_object_which_each_copy_would_repeat(store, open_):
    audit = Replicated(memory.Client(store), "audit", Tickets)

    class Audited(Tickets):
        def note(self):
            audit.take("noted")

    with pytest.raises(NotSupported, match="method note"):
        open_(Audited).note()
    assert (open_(Audited).count(), audit.count()) == (0, 0)


def test_a_lock_is_refused_unless_the_class_leaves_it_out_of_its_state(open_):
    class Locked(Tickets):
        def __init__(self):
            super().__init__()
            self.lock = threading.RLock()

    class Portable(Locked):
        def __getstate__(self):
            return {"names": self.names}

        def __setstate__(self, state):
            vars(self).update(state, lock=threading.RLock())

    with pytest.raises(Unpicklable, match="RLock"):
        open_(Locked)
    (portable := open_(Portable)).take("ada")
    objects.snapshot(portable)
    assert open_(Portable).take("bob") == 2


def test_the_state_cannot_be_assigned(open_):
    with pytest.raises(AttributeError, match="only by its methods"):
        open_().names = []
    assert not hasattr(open_(), "missing")


def test_classes_that_cannot_be_replicated_are_refused(store, open_):
    class NeedsArguments:
        def __init__(self, size): ...

    class Awaits:
        async def take(self): ...

    class Yields:
        def take(self):
            yield

    for cls in (NeedsArguments, Awaits, Yields, Tickets()):
        with pytest.raises(WrongType):
            open_(cls)
    with pytest.raises(InvalidInput):
        open_(type("Odd", (), {"version": "1.0"}))
    with pytest.raises(WrongType, match="to_thread"):
        Replicated(memory.AsyncClient(store), "o", Tickets)
    assert store.logs == {}


# -- determinism ------------------------------------------------------------------------------------------------------
class Careless(Tickets):
    shared = collections.Counter()  # noqa: RUF012
    place = "here"
    serial = 0

    def number(self):
        Careless.serial += 1
        return Careless.serial

    def roll(self):
        self.names.append(random.random())

    def stamp(self):
        self.names.append(time.perf_counter_ns())

    def tally(self):
        self.shared["calls"] += 1

    def lock(self):
        self.names.append(threading.Lock())

    def locate(self):
        self.names.append(Careless.place)

    @reads
    def peek(self):
        return self.names.pop()


@pytest.mark.parametrize(
    ("method", "error"),
    [("roll", Diverged), ("stamp", Diverged), ("tally", Diverged), ("number", Diverged), ("lock", Unpicklable)],
)
def test_an_obvious_mistake_is_refused_and_leaves_the_object_working(open_, method, error):
    careless = open_(Careless)
    with pytest.raises(error, match=f"Careless.{method}"):
        getattr(careless, method)()
    assert (careless.take("ada"), open_(Careless).count()) == (1, 1)


def test_relying_on_the_order_of_a_set_is_refused_and_sorting_it_is_not(open_):
    class Seats:
        def __init__(self):
            self.free = {f"seat {number}" for number in range(30)}
            self.queue = []

        def line_up(self):
            self.queue = list(self.free)

        def take(self):
            return self.free.pop()

        def admit(self, guests):
            self.queue += guests

        def line_up_sorted(self):
            self.queue = sorted(self.free)

    seats = open_(Seats)
    for call in (seats.line_up, seats.take, lambda: seats.admit(seats.free)):
        with pytest.raises(Diverged, match="not made"):
            call()
    seats.line_up_sorted()
    assert len(open_(Seats).queue) == 30


def test_a_read_that_changes_the_state_is_undone(open_):
    careless = open_(Careless)
    careless.take("ada")
    with pytest.raises(Diverged, match=r"Careless\.peek"):
        careless.peek()
    assert careless.names == ["ada"]


@pytest.mark.parametrize("entries", [0, 2_000])
def test_copies_that_differ_raise_until_a_new_version_settles_the_matter(open_, monkeypatch, entries):
    here = open_(Careless)
    here.take(list(range(entries)))
    here.locate()
    for _ in range(1 + entries // 10):
        here.take(0)
    monkeypatch.setattr(Careless, "place", "there")
    there = open_(Careless)
    for _ in range(2):
        with pytest.raises(Diverged, match=r"Careless\.locate.* not deterministic"):
            there.count()
    with pytest.raises(Diverged):
        there.take("never stored")

    class Careful(Tickets):
        version = 1
        previous_class = Careless

    assert open_(Careful).count() == 3 + entries // 10


def test_programs_that_make_one_call_each_notice_that_their_copies_differ(store, open_, monkeypatch):
    """As with `set.pop()` under different hash seeds, trial runs in one program agree."""
    with pytest.raises(Diverged, match=r"Careless\.locate"):
        for place in "abc":
            monkeypatch.setattr(Careless, "place", place)
            open_(Careless).locate()
    assert len(store.logs[STREAM].records) == 2


def test_an_interrupted_method_leaves_no_half_applied_call(open_):
    interrupts = []

    class Slow(Tickets):
        def take_twice(self):
            self.take(1)
            if os.environ.get("INTERRUPT") and not interrupts:
                interrupts.append(1)
                raise KeyboardInterrupt
            self.take(2)

    slow = open_(Slow)
    slow.take_twice()
    with pytest.MonkeyPatch.context() as patch, pytest.raises(KeyboardInterrupt):
        patch.setenv("INTERRUPT", "1")
        slow.take_twice()
    assert slow.names == [1, 2, 1, 2]


def test_the_digest_ignores_sharing_and_the_order_of_sets_but_not_that_of_dicts():
    text, pair = "a" * 50, (1, [2])
    assert digest_of([text, text, pair, pair]) == digest_of([text, "".join(text), pair, (1, [2])])
    assert list({0, 8}) != list({8, 0})
    assert digest_of({0, 8}) == digest_of({8, 0})
    values = [{1: 2, 3: 4}, {3: 4, 1: 2}, [1], (1,), [True], [[1]], collections.deque([1]), collections.deque([2])]
    assert len({digest_of(value).checksum for value in values}) == len(values)


def test_a_graph_has_one_digest_wherever_its_nodes_lie():
    class Node:
        pass

    def graph():
        nodes = [Node() for _ in range(8)]
        for number, node in enumerate(nodes):
            node.number, node.neighbours = number, set(nodes) - {node}
        return nodes

    assert len(set(map(digest_of, [graph() for _ in range(10)]))) == 1


def test_the_digest_is_part_of_the_stored_format():
    tickets = Tickets()
    tickets.names = [1, 2.5, "ü", b"", None, {"a": {1, 2}}, (True,)]
    assert digest_of(tickets) == (bytes.fromhex("38e698137102ccd8"), 130)


# -- snapshots --------------------------------------------------------------------------------------------------------
def test_a_large_snapshot_replaces_the_calls_once_they_are_old(store, open_, monkeypatch):
    tickets, idle = open_(), open_()
    for _ in range(5):
        tickets.take(bytes(500_000))
    assert store.logs[STREAM].first == 0
    monkeypatch.setattr(storage, "KEEP_S", 1e-9)
    objects.snapshot(tickets)
    objects.snapshot(tickets)
    assert store.logs[STREAM].first == 5
    assert sum(len(stored.value) for stored in store.data.values()) < 2_600_000
    assert (idle.take("ada"), open_().count()) == (6, 6)


def test_a_call_that_a_snapshot_has_overtaken_is_unknown(store, open_, monkeypatch):
    slow, fast = open_(), open_()
    slow.take("cy")
    fast.take("bob")
    fetch = backend_of(slow).fetch

    def overtaken(*request):
        objects.snapshot(fast)
        store.logs[STREAM].first = 3
        return fetch(*request)

    monkeypatch.setattr(backend_of(slow), "fetch", overtaken)
    with pytest.raises(Unknown, match="overtaken"):
        slow.take("ada")
    assert slow.names == ["cy", "bob", "ada"]


def test_only_a_call_that_was_not_stored_raises_an_error_that_invites_a_retry(open_, monkeypatch):
    tickets = open_()
    tickets.take("cy")
    open_().take("bob")

    def time_out(*request):
        raise Timeout

    monkeypatch.setattr(backend_of(tickets), "fetch", time_out)
    with pytest.raises(Unknown, match="do not repeat"):
        tickets.take("ada")
    with pytest.raises(NoQuorum, match="not made"):
        tickets.everything()


def test_records_that_no_snapshot_covers_are_never_skipped(store, open_):
    open_().take("ada")
    store.logs[STREAM].first = 1
    with pytest.raises(Conflict, match="trimmed"):
        open_().count()


def test_a_deleted_object_leaves_nothing_and_its_handles_do_not_write_to_its_successor(store, open_):
    old = open_()
    assert objects.delete(memory.Client(store), "o")
    assert (store.data, store.logs) == ({}, {})
    new = open_()
    for call in (old.count, lambda: old.take("ada")):
        with pytest.raises(Conflict, match="deleted"):
            call()
    assert new.count() == 0


def test_a_handle_from_before_a_restore_stops_and_disturbs_no_other(store, open_, monkeypatch):
    stale = open_()
    stale.take("ada")
    stale.take("lost")
    del store.logs[STREAM].records[1:]
    monkeypatch.setattr(memory.SeparateStreams, "cluster_id", lambda self: "restored")
    fresh = open_()
    fresh.take("bob")
    with pytest.raises(Unknown, match="do not repeat"):
        stale.take("cy")
    for call in (stale.count, lambda: stale.take("never stored")):
        with pytest.raises(Conflict, match="restored"):
            call()
    assert fresh.names == ["ada", "bob", "cy"]


# -- versions ---------------------------------------------------------------------------------------------------------
class Sum:
    def __init__(self):
        self.total = 0

    def add(self, number):
        self.total += number
        return self.total


class CountedSum:
    version = 1
    previous_class = Sum

    def __init__(self):
        self.total = 0
        self.calls = 0
        self.migrated_from = None

    def add(self, number):
        self.total += number
        self.calls += 1
        return self.total

    def migrate(self, version):
        self.migrated_from = (version, self.total)


def test_a_higher_version_migrates_once_and_stops_older_code(open_):
    old = open_(Sum)
    old.add(1)
    old.add(2)
    new = open_(CountedSum)
    for call in (lambda: old.add(100), lambda: old.total, lambda: open_(Sum)):
        with pytest.raises(Conflict, match="version 1"):
            call()
    assert (new.add(4), new.calls, open_(CountedSum).migrated_from) == (7, 1, (0, 3))


@pytest.mark.parametrize("remedy", ["snapshot", "previous_class"])
@pytest.mark.parametrize("calls", [1, 2])  # no checksum follows the last call
def test_old_calls_keep_their_old_meaning(open_, calls, remedy):
    class Doubled:
        version = 1
        __init__ = Sum.__init__

        def add(self, number):
            self.total += 2 * number

    old = open_(Sum)
    for _ in range(calls):
        old.add(1)
    with pytest.raises(Conflict, match="previous_class"):
        open_(Doubled)
    assert old.add(1) == calls + 1
    if remedy == "snapshot":
        objects.snapshot(old)
    else:
        Doubled.previous_class = Sum
    assert open_(Doubled).total == calls + 1


def test_a_repair_fails_if_a_snapshot_has_kept_a_call_that_it_should_skip(open_, store, monkeypatch):
    def append_after_a_snapshot(*arguments, append=storage.Storage.append):
        objects.snapshot(handle)
        return append(*arguments)

    handle = open_(Sum)
    handle.add(1)
    monkeypatch.setattr(storage.Storage, "append", append_after_a_snapshot)
    with pytest.raises(Conflict, match=r"offsets \[0\] keep their effect"):
        objects.repair(memory.Client(store), "o", Sum, skip=[0])
    assert handle.total == 1


def test_a_base_class_replays_its_own_calls(open_):
    class Doubled(Sum):
        version = 1

        def add(self, number):
            self.total += 2 * number

    open_(Sum).add(1)
    assert open_(Doubled).total == 1


def test_a_migration_that_fails_leaves_the_old_version_working(open_):
    class Broken(CountedSum):
        def migrate(self, version):
            raise ZeroDivisionError

    old = open_(Sum)
    with pytest.raises(ZeroDivisionError):
        open_(Broken)
    assert old.add(1) == 1


def test_a_changed_class_without_a_new_version_is_refused(open_):
    class Extended(Sum):
        def reset(self):
            self.total = 0

    old = open_(Sum)
    with pytest.raises(Conflict, match="version = 1"):
        open_(Tickets)
    open_(Extended).reset()
    with pytest.raises(Conflict, match="no such method"):
        _ = old.total


@pytest.mark.parametrize("seed", range(SEED, SEED + deep(10)))
def test_programs_that_die_at_any_write_lose_no_call(store, open_, monkeypatch, seed):
    """Creation, snapshots and the upgrade are cut short at random writes."""
    chance = random.Random(seed)
    monkeypatch.setattr(caller, "SNAPSHOT_COST_MIN", 256)
    monkeypatch.setattr(storage, "CHUNK_BYTES", 64)
    monkeypatch.setattr(storage, "KEEP_S", 1e-9)
    total = 0
    for cls in [Sum] * 8 + [CountedSum] * 8:
        client = memory.Client(store)

        def write(*request, write=client.kv.backend.write):
            if chance.random() < 0.1:
                raise NoQuorum
            result = write(*request)
            if chance.random() < 0.1:
                raise Unknown
            return result

        client.kv.backend.write = write
        try:
            handle = Replicated(client, "o", cls)
        except NoQuorum, Unknown:
            continue
        for _ in range(chance.randrange(4)):
            total += 1
            assert handle.add(1) == total
    last = open_(CountedSum)
    for _ in range(2):  # the second removes what dead programs wrote beside the first
        objects.snapshot(last)
    assert last.total == total
    assert len({key.rpartition("/")[0] for key in store.data if "/chunk/" in key}) == 1
