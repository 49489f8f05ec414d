"""A cached value stays valid only until a replica records a change to it in the change table."""

from __future__ import annotations

from itertools import count

import pytest

from zcluster.base import wire
from zcluster.config import NODES_MAX, Settings
from zcluster.node.features import machine_for
from zcluster.transport.cached_reads import cells, table
from zcluster.transport.cached_reads.copies import COPY_BYTES, Copies
from zcluster.transport.cached_reads.publishing import Publisher
from zcluster.transport.cached_reads.table import LISTED_PREFIX, Column, row_of


class Table:
    """A table in memory, with one client's copies."""

    def __init__(self, **options):
        self.memory = bytearray(table.TABLE_BYTES)
        self.columns = [Column(memoryview(self.memory), number) for number in range(table.COLUMNS)]
        self.copies = Copies(self.read, **options)

    def read(self, size, offset):
        return bytes(self.memory[offset : offset + size])

    def keep(self, key, value=b"v"):
        op = (wire.OP_GET, key)
        self.copies.keep(op, self.copies.prepare(op), value)

    def has(self, key):
        return self.copies.find((wire.OP_GET, key)) is not None


def new_machine(version=wire.VERSION, **settings):
    machine = machine_for(Settings(**settings))
    machine.upgrade(version)
    return machine


def put(key):
    return [wire.OP_PUT, key, b"1"]


def test_the_layout_is_that_of_cluster_version_7():
    assert table.COLUMNS == NODES_MAX
    assert (table.TABLE_BYTES, row_of("greeting"), row_of("größe")) == (3_276_872, 9387, 10633)


@pytest.mark.parametrize("column", range(table.COLUMNS))
def test_a_change_on_any_node_ends_the_copy_of_its_key_alone(column):
    shared = Table()
    shared.keep("größe")
    shared.keep("other", None)
    shared.columns[column].raise_keys(["größe"], 0)
    assert not shared.has("größe")
    assert shared.has("other")


def test_a_follower_that_catches_up_ends_no_copy_until_it_is_ahead():
    shared = Table()
    shared.columns[0].raise_keys(["a", "a"], 0)
    shared.keep("a")
    for revision in (0, 1):
        shared.columns[1].raise_keys(["a"], revision)
        assert shared.has("a")
    shared.columns[1].raise_keys(["a"], 2)
    assert not shared.has("a")


def test_a_change_during_the_read_ends_its_copy():
    shared = Table()
    op = (wire.OP_GET, "a")
    copy = shared.copies.prepare(op)
    shared.columns[0].raise_keys(["a"], 0)
    shared.copies.keep(op, copy, b"old")
    assert not shared.has("a")


@pytest.mark.parametrize("how", ["retired", "cut short"])
def test_a_table_that_was_left_vouches_for_nothing(how):
    shared = Table()
    shared.keep("a")
    if how == "retired":
        shared.columns[4].raise_all(table.RETIRED)
    else:
        shared.memory = bytearray()
    assert not shared.has("a")
    assert shared.copies.prepare((wire.OP_GET, "a")) is None


def test_a_row_that_changes_between_two_looks_is_not_trusted():
    revisions = count(1)
    copies = Copies(lambda size, offset: next(revisions).to_bytes(size, "little"))
    assert copies.prepare((wire.OP_GET, "a")) is None


def test_copies_are_bounded_and_those_in_use_stay():
    shared = Table(bytes_max=100 * (COPY_BYTES + 1000))
    shared.keep("hot")
    for number in range(1000):
        shared.keep(f"{number:04}", bytes(996))
        assert shared.has("hot")
    shared.keep("large", bytes(20_000))
    assert not shared.has("large")
    kept = [number for number in reversed(range(1000)) if shared.has(f"{number:04}")]
    assert 45 <= len(kept) <= 100
    assert min(kept) >= 900


def test_only_listings_of_services_are_kept_and_any_registration_ends_them():
    shared = Table()
    assert shared.copies.prepare((wire.OP_LIST, "zcluster/", None, 10)) is None
    assert shared.copies.prepare((wire.OP_TTL, "a")) is None
    op = (wire.OP_LIST, LISTED_PREFIX + "web/", None, 10)
    shared.copies.keep(op, shared.copies.prepare(op), [[], False])
    shared.columns[0].raise_keys(["a", "zcluster/lock/a"], 0)
    assert shared.copies.find(op) is not None
    shared.columns[0].raise_keys(["a", LISTED_PREFIX + "web/first", "b"], 2)
    assert shared.copies.find(op) is None


def test_changes_in_several_blocks_of_the_history_get_their_own_revisions():
    shared = Table()
    machine = new_machine()
    publisher = Publisher(lambda: shared.columns[2], machine)
    keys = [f"key{number}" for number in range(2_500)]
    for start in range(0, len(keys), 100):
        machine.kv.apply([put(key) for key in keys[start : start + 100]])
        if start in (0, 2_300, 2_400):
            publisher.publish(machine)
    expected = [0] * table.ROWS
    for revision, key in enumerate(keys, 1):
        expected[row_of(key)] = revision
    assert memoryview(shared.memory)[: table.CELLS_OFFSET].cast("Q")[2 :: table.COLUMNS].tolist() == expected


def test_changes_that_have_left_the_history_end_all_copies():
    shared = Table()
    machine = new_machine(history_changes=8)
    publisher = Publisher(lambda: shared.columns[0], machine)
    shared.keep("first")
    for key in ["first", *["later"] * 50]:
        machine.kv.apply([put(key)])
    assert machine.kv.changes.first > 1
    publisher.publish(machine)
    assert not shared.has("first")


def test_no_table_is_asked_for_while_older_nodes_may_run():
    asked = []
    machine = new_machine(table.SINCE_VERSION - 1)
    publisher = Publisher(lambda: asked.append(machine.version), machine)
    machine.kv.apply([put("a")])
    publisher.publish(machine)
    machine.upgrade(table.SINCE_VERSION)
    publisher.publish(machine)
    publisher.publish(machine)
    assert asked == [table.SINCE_VERSION]


# -- cells ------------------------------------------------------------------------------------------------------------
GET = (wire.OP_GET, "a")
GET_META = (wire.OP_GET_META, "a")


class Published(Table):
    """A table that one replica writes, and a client that has copies of the key "a" and may use the cells."""

    def __init__(self):
        super().__init__()
        self.machine = new_machine()
        self.publisher = Publisher(lambda: self.columns[0], self.machine)
        self.keep("a", None)
        self.copies.keep(GET_META, self.copies.prepare(GET_META), [0, None])
        self.copies.keep_revision([0, 0])

    def apply(self, *ops, **options):
        self.machine.kv.apply(list(ops))
        self.publisher.publish(self.machine, **options)


def test_a_small_change_renews_copies_from_its_cell():
    shared = Published()
    for revision, value in enumerate([b"", bytes(450)], 1):
        shared.apply([wire.OP_PUT, "a", value])
        assert shared.copies.find(GET).result == value
        assert shared.copies.find(GET_META).result == [revision, value]
    shared.apply([wire.OP_DELETE, "a"])
    assert shared.copies.find(GET).result is None
    assert shared.copies.find(GET_META).result == [0, None]


@pytest.mark.parametrize("size_bytes", [cells.CELL_BYTES - 10, cells.CELL_BYTES + 1])
def test_a_large_value_has_no_cell(size_bytes):
    shared = Published()
    shared.apply([wire.OP_PUT, "a", bytes(size_bytes)])
    assert not shared.has("a")


def test_a_part_of_an_entry_has_no_cells():
    shared = Published()
    shared.apply(put("a"), is_unfinished=True)
    assert not shared.has("a")


def test_the_cell_of_another_key_or_revision_is_not_used():
    neighbour = next(key for key in map(str, count()) if row_of(key) == row_of("a"))
    shared = Published()
    shared.apply(put("a"), put(neighbour))
    assert not shared.has("a")
    shared.apply(put("a"))
    shared.columns[0].write_cells(["a"], [b"of a later round"], 2 + cells.CELLS)
    assert not shared.has("a")


def test_a_torn_cell_is_not_used():
    shared = Published()
    shared.apply([wire.OP_PUT, "a", b"whole"])
    shared.memory[shared.memory.index(b"whole")] = ord("W")
    assert not shared.has("a")


def test_a_value_that_its_own_transaction_has_replaced_is_never_shown():
    shared = Published()
    shared.columns[0].raise_keys(["a"], 0)  # the client's first look falls between the two changes

    def finish_before_the_cell_is_read(size, offset):
        if offset >= table.CELLS_OFFSET:
            shared.apply([wire.OP_PUT, "a", b"half"], [wire.OP_PUT, "a", b"whole"])
        return shared.read(size, offset)

    shared.copies._read_bytes = finish_before_the_cell_is_read
    assert not shared.has("a")


def test_a_replayed_change_from_before_the_table_is_not_taken_for_news():
    shared = Table()
    shared.keep("a", b"written at revision 9")
    shared.columns[1].raise_keys(["a"], 4)
    shared.columns[1].write_cells(["a"], [b"older"], 4)
    assert not shared.has("a")
    assert shared.copies.needs_revision
    shared.copies.keep_revision([30, 9])
    assert not shared.has("a")
    assert not shared.copies.needs_revision
