"""A starting replica loads its state from its data directory, and refuses data that it cannot use."""

from __future__ import annotations

import errno
import os
import random
from pathlib import Path

import msgspec
import pytest

from tests.unit.storage.faulty_disk import FaultyDisk
from zcluster.base.types import KIND_FRAMES, MS, NEVER, Configuration, Entry, HardState, SnapshotMeta, WriteBatch
from zcluster.config import FRESH, ClusterSpec, NodeSpec, make_settings, save_spec
from zcluster.consensus.api import CoreSettings
from zcluster.consensus.raft import Raft
from zcluster.errors import StorageError
from zcluster.machines.host import ClusterMachine
from zcluster.node import __main__ as process
from zcluster.node.start import (
    DataLost,
    Refused,
    check_usable,
    drop_covered,
    hard_state,
    new_replica,
    open_node_store,
    recovered_core,
    take_incarnation,
)
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.disk import storage_error
from zcluster.storage.recover import RecoveredStore, Store
from zcluster.storage.writer import InlineWriter

SPEC = ClusterSpec(
    format=1,
    name="c",
    cluster_id="c-1",
    settings=make_settings(nodes=3),
    nodes=(NodeSpec("n1", 1), NodeSpec("n2", 2), NodeSpec("n3", 3)),
    socket_directory="/nowhere",
    directory="/cluster",
)


def caused_by(code: int) -> StorageError:
    """Return the error that storage raises for this errno."""
    error = OSError(code, os.strerror(code))
    wrapped = storage_error("write", Path("/wal"), error)
    wrapped.__cause__ = error
    return wrapped


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (caused_by(errno.ENOSPC), 73),
        (caused_by(errno.EDQUOT), 73),
        (OSError(errno.ENOSPC, "of a call that storage does not wrap"), 73),
        (caused_by(errno.EIO), 74),
        (Refused("data are missing"), 78),
    ],
)
def test_exit_codes_tell_full_failed_and_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, error: Exception, code: int
) -> None:
    """There may be no room to say more than the exit code does."""

    def prepare(*_: object, **__: object) -> None:
        raise error

    monkeypatch.setattr(process, "prepare", prepare)
    save_spec(msgspec.structs.replace(SPEC, directory=str(tmp_path)))
    assert process.main([str(tmp_path), "n1"]) == code


def open_store(disk: FaultyDisk, spec: ClusterSpec = SPEC, *, create: bool = False) -> Store:
    return open_node_store(disk, spec, "n1", create=create, boot_id="boot-1")


def core(store: Store, spec: ClusterSpec = SPEC) -> Raft:
    replica = new_replica(spec, store, ClusterMachine(16, 1024, 16), 1, lambda replica, incarnation: False, 0)
    assert isinstance(replica.core, Raft)
    return replica.core


def close(store: Store) -> None:
    store.wal.close()
    store.close()


def test_initial_configuration_is_fixed_at_creation() -> None:
    disk = FaultyDisk()
    store = open_store(disk, create=True)
    assert core(store).membership.current == Configuration((1, 2, 3))
    close(store)
    disk.power_cut()
    grown = msgspec.structs.replace(SPEC, nodes=(*SPEC.nodes, NodeSpec("n4", 4), NodeSpec("n5", 5)))
    assert core(open_store(disk, grown), grown).membership.current == Configuration((1, 2, 3))


def test_restart_holds_votes_first_start_does_not() -> None:
    disk = FaultyDisk()
    store = open_store(disk, create=True)
    assert not core(store).stickiness.binds(0)
    store.wal.append([WriteBatch(seq=0, incarnation=1)])
    store.wal.sync()
    close(store)
    assert core(open_store(disk)).stickiness.binds(0)


def test_how_long_a_restart_holds_its_vote() -> None:
    timeout, now = SPEC.settings.election_timeout_ms * MS, 1 << 50
    promised = RecoveredStore(incarnation=1, same_boot=True)
    for found, until in (
        (promised, now + timeout),
        (msgspec.structs.replace(promised, clean_stop=True, stopped_at=now - 5), now - 5 + timeout),
        (msgspec.structs.replace(promised, clean_stop=True), now + timeout),
        (msgspec.structs.replace(promised, same_boot=False, clean_stop=True, stopped_at=now - 5), timeout),
        (msgspec.structs.replace(promised, fresh=True), 0),
    ):
        settings = CoreSettings(election_timeout=timeout)
        core = Raft(1, 2, settings, recovered_core(found, Configuration((1, 2, 3))), random.Random(1), now)
        assert core.stickiness.until == until


def test_damaged_lone_voter_is_refused() -> None:
    for nodes, refused in ((SPEC.nodes[:1], True), (SPEC.nodes, False)):
        spec = msgspec.structs.replace(SPEC, nodes=nodes)
        store = open_store(FaultyDisk(), spec, create=True)
        store.recovered = msgspec.structs.replace(store.recovered, repair=True)
        if refused:
            with pytest.raises(Refused, match="no peer to repair it from"):
                check_usable(store, spec, "n1")
        else:
            check_usable(store, spec, "n1")


def test_damaged_first_node_is_repaired_by_later_members() -> None:
    """The entries that tell of them may be what is damaged."""
    disk, alone = FaultyDisk(), msgspec.structs.replace(SPEC, nodes=SPEC.nodes[:1])
    store = open_store(disk, alone, create=True)
    store.recovered = msgspec.structs.replace(store.recovered, repair=True)
    check_usable(store, SPEC, "n1")
    repaired = core(store)
    repaired.deadline(repaired.next_deadline())
    assert repaired.status().role == "follower", "it does not stand, although it knows of nobody else"
    joining = msgspec.structs.replace(SPEC, nodes=(*alone.nodes, NodeSpec("n2", 2, FRESH)))
    with pytest.raises(Refused, match="no peer to repair it from"):
        check_usable(store, joining, "n1")


def received(disk: FaultyDisk, *, term: int, epoch: int) -> Store:
    """A store in `term` beside which a leader's checkpoint of a later term is whole, when the power went."""
    store = open_store(disk, create=True)
    store.wal.append([WriteBatch(seq=0, incarnation=1, hard_state=HardState(term, 2))])
    store.wal.sync()
    writer = CheckpointWriter(disk, store.checkpoints, SnapshotMeta(40, epoch, Configuration((1, 2, 3)), 5), "c-1")
    writer.write(b"state")
    writer.finish()
    close(store)
    disk.power_cut()
    return open_store(disk)


def test_checkpoint_ahead_of_confirmed_log_is_accepted() -> None:
    """The vote of term 3 is proven to be the last one, so in term 5 none was given."""
    store = received(FaultyDisk(), term=3, epoch=5)
    check_usable(store, SPEC, "n1")
    assert hard_state(store.recovered) == HardState(5, 0)
    restored = core(store)
    assert (restored.term, restored.voted_for, restored.commit_index) == (5, 0, 40)
    writer = InlineWriter(store.wal, "fsync", lambda: None, lambda: 1, immediate=False)
    assert take_incarnation(writer, lambda: None, store.recovered) == 2
    writer.close(False)
    store.close()


def test_unconfirmed_log_behind_checkpoint_is_refused() -> None:
    disk = FaultyDisk()
    store = received(disk, term=3, epoch=5)
    close(store)
    disk.unlink(store.directory / "wal" / "proof")
    store = open_store(disk)
    with pytest.raises(DataLost):
        check_usable(store, SPEC, "n1")


def test_vote_survives_checkpoint_of_same_term() -> None:
    assert hard_state(received(FaultyDisk(), term=5, epoch=5).recovered) == HardState(5, 2)


def test_joining_node_starts_with_empty_configuration() -> None:
    grown = msgspec.structs.replace(SPEC, nodes=(NodeSpec("n1", 4, FRESH), *SPEC.nodes[1:]))
    joining = core(open_store(FaultyDisk(), grown, create=True), grown)
    assert joining.membership.current == Configuration()
    assert joining.next_deadline() == NEVER


@pytest.mark.parametrize("count", [1, 3])
def test_lost_data_error_depends_on_other_copies(count: int) -> None:
    spec = msgspec.structs.replace(SPEC, nodes=SPEC.nodes[:count])
    with pytest.raises(Refused) as refused:
        open_store(FaultyDisk(), spec)
    assert isinstance(refused.value, DataLost) == (count > 1)


def test_votes_are_held_from_when_the_directory_was_locked() -> None:
    found = RecoveredStore(incarnation=1, same_boot=True)
    recovered = recovered_core(found, Configuration((1, 2, 3)), locked_at=5 * MS)
    assert (recovered.hold_votes, recovered.stopped_at) == (True, 5 * MS)


@pytest.mark.parametrize(("retained", "first"), [(0, 6), (25_000, 4), (1 << 20, 1)])
def test_few_entries_behind_the_checkpoint_stay_in_memory(retained: int, first: int) -> None:
    entries = [Entry(index, 1, KIND_FRAMES, bytes(10_000)) for index in range(1, 10)]
    found = RecoveredStore(entries=entries, checkpoint=SnapshotMeta(6, 1, Configuration((1,))))
    drop_covered(found, retained)
    assert [entry.index for entry in found.entries] == list(range(first, 10))


def test_start_ends_if_its_incarnation_cannot_be_synced() -> None:
    disk = FaultyDisk()
    store = open_store(disk, create=True)
    writer = InlineWriter(store.wal, "fsync", lambda: None)
    disk.fail("fdatasync")
    with pytest.raises(StorageError, match="Input/output error"):
        take_incarnation(writer, lambda: pytest.fail("it would wait forever"), store.recovered)
