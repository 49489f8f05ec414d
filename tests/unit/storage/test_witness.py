"""Which replicas are repaired, which go on together, and which are refused, when older copies are put back."""

from __future__ import annotations

import json
import os
import shutil
from itertools import permutations
from pathlib import Path
from random import Random

import msgspec
import pytest

from tests.polling import until
from tests.unit.storage.stores import entry
from zcluster.base.types import KIND_FRAMES, Entry, HardState, WriteBatch
from zcluster.config import NodeSpec, Settings
from zcluster.node import start
from zcluster.sim.world.disk import SimulatedDisk
from zcluster.sim.world.generation import spec_of
from zcluster.storage.checkpoint import replace_file
from zcluster.storage.disk import PosixDisk
from zcluster.storage.witness import Witness
from zcluster.storage.writer import InlineWriter


class Nodes:
    """Nodes on one disk, which was copied between two of their lives."""

    def __init__(self, count):
        self.disk = SimulatedDisk(Random(0))
        self.spec = spec_of("c", tuple(range(1, count + 1)), Settings(nodes=count, segment_bytes=4096))
        for _ in range(2):
            self.copy = self.disk.copy(Random(0))
            for number in range(1, count + 1):
                assert self.live(number) == "current"

    def put_back(self, *numbers):
        for number in numbers:
            self.disk.put_back(self.copy, self.spec.data_directory(f"n{number}"))

    def open(self, number, boot_id="b"):
        self.disk.kill()
        witness = start.witness_for(self.spec, f"n{number}", lambda name: self.disk)
        return start.open_node_store(self.disk, self.spec, f"n{number}", create=True, boot_id=boot_id, witness=witness)

    def live(self, number):
        """Start a node, let it vote and write, and return how it has started."""
        store = self.open(number)
        self.found = found = store.recovered
        writer = InlineWriter(store.wal, "fsync", lambda: None)
        term = start.take_incarnation(writer, lambda: None, found)
        writer.submit(WriteBatch(1, HardState(term, 1), entries=(entry(start.last_index(found) + 1, term),)))
        return "repair" if found.repair else "current" if found.suspect_after is None else "suspect"


def test_older_node_gets_its_vote_back_and_stays_in_repair():
    nodes = Nodes(3)
    nodes.put_back(2)
    assert nodes.live(2) == "repair"
    assert (nodes.found.hard_state, nodes.found.incarnation, nodes.found.older_copy) == (HardState(2, 1), 2, True)
    assert nodes.live(2) == "repair"


@pytest.mark.parametrize(
    ("count", "older", "outcome"),
    [(1, 1, "suspect"), (2, 1, "suspect"), (3, 2, "suspect"), (3, 3, "suspect"), (5, 2, "repair"), (5, 3, "suspect")],
)
def test_older_nodes_decide_alike_in_any_order(count, older, outcome):
    for order in permutations(range(1, older + 1)):
        nodes = Nodes(count)
        nodes.put_back(*order)
        assert [nodes.live(number) for number in order] == [outcome] * older


def install_sample(nodes, sample_name):
    for path in nodes.disk.paths(""):
        if "/witness/" in path:
            nodes.disk.lose(path)
    sample = json.loads((Path(__file__).parents[2] / "data" / sample_name).read_text())
    for name, content in sample.items():
        replace_file(nodes.disk, nodes.spec.path / "witness" / name, [bytes.fromhex(content)])


def test_stored_witnesses_of_format_1_complete_a_rollback():
    """The sample was taken when all three nodes had been put back, and n1 had started."""
    nodes = Nodes(3)
    nodes.put_back(1, 2, 3)
    nodes.live(1)
    install_sample(nodes, "witness-format-1.json")
    assert [nodes.live(2), nodes.live(3)] == ["suspect"] * 2
    nodes.put_back(1)
    with pytest.raises(start.DataLost):
        nodes.live(1)


def test_copy_from_before_the_cluster_grew_does_not_elect_itself():
    nodes = Nodes(1)
    nodes.spec = msgspec.structs.replace(nodes.spec, nodes=(*nodes.spec.nodes, NodeSpec("n2", 2)))
    nodes.put_back(1)
    assert nodes.live(1) == "repair"


def test_copy_from_before_a_rollback_is_refused_unless_all_go_back():
    nodes = Nodes(3)
    for _ in range(2):
        nodes.put_back(1, 2, 3)
        assert [nodes.live(number) for number in (1, 2, 3)] == ["suspect"] * 3
    nodes.put_back(2)
    with pytest.raises(start.DataLost, match="start n2 --wipe"):
        nodes.live(2)


@pytest.mark.parametrize("order", list(permutations((1, 2, 3))))
def test_all_can_go_back_after_a_rollback_that_spared_one(order):
    nodes = Nodes(3)
    nodes.put_back(1, 2)
    assert [nodes.live(number) for number in (1, 2, 3)] == ["suspect", "suspect", "current"]
    nodes.put_back(1, 2, 3)
    assert [nodes.live(number) for number in order] == ["suspect"] * 3


def test_later_copy_of_the_spared_node_does_not_join_abandoned_ones():
    nodes = Nodes(3)
    nodes.put_back(1, 2)
    for number in (1, 2, 3):
        nodes.live(number)
    nodes.put_back(1, 2)
    nodes.copy = nodes.disk.copy(Random(0))
    nodes.live(3)
    nodes.put_back(3)
    with pytest.raises(start.DataLost):
        nodes.live(1)
    assert nodes.live(3) == "repair"


@pytest.mark.parametrize(("left", "older", "outcome"), [(3, 3, "current"), (3, 2, "suspect"), (4, 4, "suspect")])
def test_bare_majority_of_former_members_does_not_wait_for_the_removed(left, older, outcome):
    nodes = Nodes(5)
    nodes.spec = msgspec.structs.replace(nodes.spec, nodes=nodes.spec.nodes[:left])
    nodes.put_back(*range(1, older + 1))
    for number in range(1, older + 1):
        assert (nodes.live(number), nodes.found.older_copy) == (outcome, True)


def test_intact_files_of_a_single_node_are_not_older_after_a_refused_start():
    nodes = Nodes(1)
    nodes.copy = nodes.disk.copy(Random(0))
    nodes.disk.flip(nodes.disk.paths(".wal")[0], 200, 0)
    for _ in range(2):
        assert nodes.open(1).recovered.repair
    nodes.put_back(1)
    assert (nodes.live(1), nodes.found.older_copy) == ("current", False)


@pytest.mark.parametrize("harm", [lambda disk, path: disk.lose(path), lambda disk, path: disk.flip(path, 20, 0)])
def test_lost_witness_raises_no_alarm_and_is_written_again(harm):
    nodes = Nodes(3)
    harm(nodes.disk, "/simulated/witness/2")
    assert nodes.live(2) == "current"
    nodes.put_back(2)
    assert nodes.live(2) == "repair"


def rolled_back():
    """Return nodes after a rollback. Their `copy` is of the history that they have given up."""
    nodes = Nodes(3)
    abandoned = nodes.disk.copy(Random(0))
    nodes.put_back(1, 2, 3)
    for number in (1, 2, 3):
        nodes.live(number)
    nodes.copy = abandoned
    return nodes


def copy_over(nodes, number):
    for path, inode in nodes.copy.current.items():
        if f"/n{number}/" in path:
            nodes.disk.current[path] = inode.copy()


def test_copy_over_all_nodes_undoes_a_rollback():
    nodes = rolled_back()
    for number in (1, 2, 3):
        copy_over(nodes, number)
    for number in (1, 2, 3):
        assert nodes.live(number) == "suspect"
        assert [found.epoch for found in nodes.found.entries] == [1, 2]


def test_abandoned_history_is_refused_also_if_copied_over_or_damaged():
    nodes = rolled_back()
    copy_over(nodes, 1)
    nodes.put_back(2)
    nodes.disk.flip(next(path for path in nodes.disk.paths(".wal") if "/n2/" in path), 200, 0)
    for number in (1, 2):
        with pytest.raises(start.DataLost):
            nodes.live(number)


def test_copies_from_both_sides_of_a_rollback_do_not_mix():
    nodes = rolled_back()
    later = nodes.disk.copy(Random(0))
    for number in (2, 3):
        nodes.live(number)
    nodes.put_back(1)
    nodes.copy = later
    nodes.put_back(2, 3)
    with pytest.raises(start.DataLost):
        nodes.live(1)


def live_copy(count, *, torn=(), damaged=(), current=(), same_inodes=False):
    """Return nodes whose files were copied before their last writes, and whose witnesses after them."""
    nodes = Nodes(count)
    later = nodes.disk.copy(Random(0))
    nodes.put_back(*(number for number in range(1, count + 1) if number not in current))
    for number in torn:
        nodes.disk.unpack(later, f"/n{number}/wal/proof")
    for number in damaged:
        nodes.disk.flip(next(path for path in nodes.disk.paths(".wal") if f"/n{number}/" in path), 100, 0)
    if same_inodes:  # the witnesses are also later than the watermarks
        copy, nodes.disk = nodes.disk, later
        for number in range(1, count + 1):
            if number not in current:
                nodes.live(number)
                nodes.disk.put_back(copy, nodes.spec.data_directory(f"n{number}"))
    else:
        nodes.disk.unpack(later, "/witness/")
    return nodes


@pytest.mark.parametrize(
    "faults", [{"torn": [1]}, {"torn": [1, 2]}, {"torn": [2], "current": [3]}, {"damaged": [1], "torn": [2]}]
)
def test_no_node_of_a_live_copy_waits_for_a_repair(faults):
    for order in permutations((1, 2, 3)):
        nodes = live_copy(3, **faults)
        assert [nodes.live(number) for number in order] == ["suspect"] * 3


@pytest.mark.parametrize("torn", [[1], [1, 2], [1, 2, 3]])
def test_live_copy_starts_with_the_inode_numbers_of_its_original(torn):
    for order in permutations((1, 2, 3)):
        nodes = live_copy(3, torn=torn, same_inodes=True)
        assert [(nodes.live(number), nodes.found.older_copy) for number in order] == [("suspect", True)] * 3


def test_torn_copy_of_one_node_is_repaired():
    assert live_copy(3, torn=[1], current=[2, 3], same_inodes=True).live(1) == "repair"


def test_damage_after_a_power_cut_is_not_taken_for_a_torn_copy():
    assert live_copy(3, torn=[1], same_inodes=True).open(1, boot_id="next").recovered.repair


def test_watermark_that_a_power_cut_left_behind_a_copied_witness_is_no_rollback():
    nodes = live_copy(3, current=[1, 2, 3])
    nodes.disk.unpack(nodes.copy, "/wal/proof")
    assert (nodes.live(1), nodes.found.older_copy) == ("suspect", False)


def test_crashes_before_the_watermarks_of_a_vote_and_a_start_are_not_taken_for_a_copy():
    nodes = Nodes(1)
    store = nodes.open(1)
    writer = InlineWriter(store.wal, "fsync", lambda: None)
    term = start.take_incarnation(writer, lambda: None, store.recovered)
    before = nodes.disk.copy(Random(0))
    writer.submit(WriteBatch(1, HardState(term, 1)))
    store = nodes.open(1)
    start.take_incarnation(InlineWriter(store.wal, "fsync", lambda: None), lambda: None, store.recovered)
    for part in ("/wal/proof", "/witness/"):
        nodes.disk.unpack(before, part)
    assert not nodes.open(1).recovered.unpacked_over


def test_copy_over_the_files_of_a_later_run_is_reported():
    nodes = Nodes(1)
    assert not nodes.found.unpacked_over
    for part in ("/wal/proof", "/witness/"):
        nodes.disk.unpack(nodes.copy, part)
    assert nodes.open(1).recovered.unpacked_over


@pytest.mark.parametrize(("count", "damaged"), [(1, [1]), (3, [1, 2])])
def test_live_copy_with_a_damaged_majority_elects_no_leader(count, damaged):
    for order in permutations(range(1, count + 1)):
        nodes = live_copy(count, damaged=damaged)
        assert "repair" in [nodes.live(number) for number in order]


@pytest.mark.parametrize(("has_note", "outcome"), [(True, "repair"), (False, "suspect")])
def test_stored_note_of_a_damaged_copy_keeps_a_second_one_from_voting(has_note, outcome):
    """The sample was taken when n1 had started. Its witnesses hold the inode number of the simulated disk."""
    nodes = live_copy(3, damaged=[1, 2])
    nodes.live(1)
    install_sample(nodes, "witness-with-inodes.json")
    witness = start.witness_for(nodes.spec, "n2", lambda name: nodes.disk)
    assert not witness.is_copied()
    if not has_note:
        nodes.disk.lose(str(witness.directory / "1.partial"))
    nodes.disk.unpack(nodes.disk.copy(Random(0)), "/witness/")
    assert nodes.live(2) == outcome


def test_older_nodes_of_a_copy_wait_for_a_node_whose_files_may_return():
    nodes = live_copy(3)
    nodes.disk.lose(str(nodes.spec.data_directory("n3") / "wal" / "proof"))
    assert [nodes.live(1), nodes.live(2)] == ["suspect"] * 2


def test_nodes_that_match_their_copied_witnesses_do_not_elect_without_the_third():
    """It may have been copied later than they and all witnesses, and have applied more."""
    nodes = live_copy(3, current=[1, 2, 3])
    for number in (1, 2):
        assert (nodes.live(number), nodes.found.older_copy) == ("suspect", False)


def test_short_logs_are_damage_unless_the_cluster_was_writing():
    nodes = live_copy(3, torn=[1, 2], current=[3])
    assert [nodes.live(number) for number in (3, 1, 2)] == ["suspect", "suspect", "repair"]


def test_copied_witness_counts_again_after_a_start():
    nodes = live_copy(3, current=[1, 2, 3])
    nodes.live(2)
    nodes.copy = nodes.disk.copy(Random(0))
    nodes.live(2)
    nodes.put_back(2)
    assert nodes.live(2) == "repair"


@pytest.mark.parametrize("how", ["moved", "copied with its times", "copied without them", "given another mode"])
def test_real_witness_knows_whether_it_was_copied(tmp_path, how):
    def witness_in(name):
        (tmp_path / name).mkdir()
        return Witness(disk=PosixDisk(), directory=tmp_path / name, replica=1, digest=b"", peers={}, election_quorum=1)

    original, other = witness_in("a"), witness_in("b")
    original.path.touch()
    original.adopt()
    assert not original.is_copied()
    if how == "moved":
        original.directory.replace(other.directory)
    elif how == "given another mode":
        other = original
        other.path.chmod(0o660)
    else:
        shutil.copyfile(original.path, other.path)
    if how in ("copied with its times", "given another mode"):  # file times are coarse
        os.utime(other.path, (1, 1))
    assert other.is_copied() == how.startswith("copied")
    other.adopt()
    assert not other.is_copied()


def test_power_cut_and_a_change_of_modes_are_not_taken_for_a_copy(tmp_path):
    spec = msgspec.structs.replace(spec_of("c", (1,), Settings(nodes=1, segment_bytes=4096)), directory=str(tmp_path))
    proof = spec.data_directory("n1") / "wal" / "proof"

    def open_node():
        witness = start.witness_for(spec, "n1", lambda name: PosixDisk())
        return start.open_node_store(PosixDisk(), spec, "n1", create=True, boot_id="b", witness=witness)

    store = open_node()
    writer = InlineWriter(store.wal, "fsync", lambda: None)
    start.take_incarnation(writer, lambda: None, store.recovered)
    synced = proof.read_bytes()
    for index in (1, 2, 3):
        writer.submit(WriteBatch(index, entries=(Entry(index, 0, KIND_FRAMES, bytes(1500)),)))
    writer.submit(WriteBatch(4, entries=(entry(4, 0),)))
    store.wal.close()
    store.close()
    proof.write_bytes(synced)
    written_ns = proof.stat().st_ctime_ns
    until(lambda: proof.chmod(0o660) or proof.stat().st_ctime_ns > written_ns)
    store = open_node()
    store.wal.close()
    store.close()
    found = store.recovered
    assert (len(found.entries), found.unpacked_over, found.older_copy) == (4, False, False)


def test_node_of_a_copy_is_repaired_if_the_voters_have_changed_since():
    nodes = live_copy(3, torn=[1])
    nodes.spec = msgspec.structs.replace(nodes.spec, nodes=nodes.spec.nodes[:2])
    assert nodes.live(1) == "repair"


def test_new_store_does_not_inherit_the_witness_of_a_deleted_one():
    nodes = Nodes(3)
    for path in nodes.disk.paths(""):
        if "/n1/" in path:
            nodes.disk.lose(path)
    found = nodes.open(1).recovered
    assert (found.fresh, found.older_copy, found.hard_state) == (True, False, HardState())


@pytest.mark.parametrize(
    ("noted", "present", "is_copied"),
    [
        ((7, 5), (7, 5), False),
        ((7, 5), (7, 6), True),
        ((7, 0), (7, 6), False),
        ((7, 5), (7, 0), False),
        ((7, 0), (8, 6), True),
    ],
)
def test_generation_tells_a_copy_with_the_old_inode_number_if_both_are_known(noted, present, is_copied):
    """Release 0.12.0 noted the generation 0, and so does portable mode."""
    nodes = Nodes(1)
    witness = start.witness_for(nodes.spec, "n1", lambda name: nodes.disk)
    inode = nodes.disk.current[str(witness.path)]
    inode.number = noted[0] | noted[1] << 64
    witness.adopt()
    inode.number = present[0] | present[1] << 64
    assert witness.is_copied() == is_copied


@pytest.mark.parametrize(("generation", "loss_term"), [(5, 0), (6, 2)])
def test_stored_witness_with_a_generation_tells_a_copy_from_the_original(generation, loss_term):
    """The sample was taken in term 2, from a witness with the inode number 7 and the generation 5."""
    nodes = Nodes(1)
    install_sample(nodes, "witness-with-generation.json")
    nodes.disk.current[str(nodes.spec.path / "witness" / "1")].number = 7 | generation << 64
    assert nodes.open(1).recovered.loss_term == loss_term
