"""Both engines evict entries from memory, and read them back from disk for the replicas that need them."""

from __future__ import annotations

from collections.abc import Sequence

import pytest

from tests.unit.consensus.solo import Solo, SoloPaxos, SoloRaft
from zcluster.base.types import NEVER, Configuration, Entry, SnapshotMeta, StoredEntry
from zcluster.consensus.api import CoreSettings, InstallSnapshot, Load, Prepare, Promised
from zcluster.consensus.log import ENTRY_OVERHEAD_BYTES

NewSolo = type[Solo]
NO_MEMORY = CoreSettings(memory_bytes_max=0, retained_bytes_max=0)
ENTRY_BYTES = 1 + ENTRY_OVERHEAD_BYTES


def meta_of(solo: Solo, index: int) -> SnapshotMeta:
    return SnapshotMeta(index, solo.core.term, Configuration((1, 2, 3)))


def on_disk(solo: Solo, load: Load) -> list[Entry]:
    written = {entry.index: entry for write in solo.writes for entry in write.entries}
    return [written[index] for index in range(load.first, load.stop)]


def answer(solo: Solo, load: Load, entries: Sequence[Entry]) -> bool:
    goes_on = bool(solo.core.loaded(load, entries))
    solo.pump()
    return goes_on


def stored(entries: Sequence[Entry]) -> list[Entry]:
    return [StoredEntry(entry.index, entry.epoch, entry.kind, b"", len(entry.data)) for entry in entries]


def commit(solo: Solo, count: int) -> None:
    for _ in range(count):
        solo.propose()
        solo.acknowledge(2)


def with_lagging_follower(new_solo: NewSolo, settings: CoreSettings = NO_MEMORY) -> Solo:
    """A leader that has committed 5 entries; replica 3 has restarted with only the first."""
    solo = new_solo(settings=settings)
    solo.lead()
    commit(solo, 4)
    solo.confirm(3, 1, incarnation=2)
    solo.take()
    solo.lacks(3, 2, incarnation=2)
    return solo


def test_only_committed_entries_on_own_disk_leave_memory(new_solo: NewSolo) -> None:
    solo = new_solo(settings=NO_MEMORY, auto=False, term=new_solo.term(1))
    solo.replicate(2, 1, solo.log(1, 1, 1), commit=2)
    assert solo.core.log.stored_index == 0
    solo.persist()
    solo.replicate(2, 1, solo.log(1, first=4), commit=2)
    assert solo.core.log.stored_index == 2


def test_log_in_memory_stays_within_its_limit(new_solo: NewSolo) -> None:
    solo = new_solo(settings=CoreSettings(memory_bytes_max=10 * ENTRY_BYTES))
    solo.lead()
    for _ in range(50):
        commit(solo, 1)
        assert solo.core.log.last_index - solo.core.log.stored_index <= 10
    assert solo.core.log.last_index - solo.core.log.stored_index >= 8
    assert not solo.loads


def test_lagging_follower_is_served_from_disk(new_solo: NewSolo) -> None:
    solo = with_lagging_follower(new_solo)
    assert (solo.loads, solo.take()) == ([Load(2, 6)], [])
    answer(solo, solo.loads[0], on_disk(solo, solo.loads[0]))
    assert list(solo.last(solo.values, to=3).entries) == on_disk(solo, Load(2, 6))
    assert solo.core.log.stored_index == 5


def test_follower_catches_up_within_a_window_of_bytes(new_solo: NewSolo) -> None:
    solo = with_lagging_follower(new_solo, CoreSettings(memory_bytes_max=0, batch_bytes_max=ENTRY_BYTES // 4))
    for index in (2, 3):
        answer(solo, solo.loads.pop(), on_disk(solo, Load(index, index + 1)))
        assert (solo.sent_values(), solo.loads) == ([(3, 1)], [])
        solo.acknowledge(3, index, incarnation=2)


@pytest.mark.parametrize("read", ["nothing", "another term", "another index"])
def test_checkpoint_replaces_unreadable_entries(new_solo: NewSolo, read: str) -> None:
    solo = with_lagging_follower(new_solo)
    results = {
        "nothing": (),
        "another term": solo.log(7, 7, 7, 7, first=2),
        "another index": on_disk(solo, Load(1, 5)),
    }
    assert answer(solo, solo.loads.pop(), results[read])
    assert (solo.take(), solo.loads, solo.core.checkpoint_needed) == ([], [], 2)
    solo.core.compacted(meta_of(solo, 5))
    solo.pump()
    assert solo.take() == [(3, InstallSnapshot(solo.core.term, meta_of(solo, 5)))]


def test_deposed_leader_forgets_the_entries_that_it_could_not_read(new_solo: NewSolo) -> None:
    solo = with_lagging_follower(new_solo, CoreSettings(memory_bytes_max=0))
    meta = meta_of(solo, 5)
    assert answer(solo, solo.loads.pop(), ())
    solo.follow(2, solo.term(9))
    solo.core.compacted(meta)
    assert (solo.core.is_leader, solo.core.log.base_index) == (False, 5)


def test_checkpoint_waits_until_a_silent_follower_answers(new_solo: NewSolo) -> None:
    solo = with_lagging_follower(new_solo)
    for _ in range(2):
        solo.wait(NO_MEMORY.election_timeout // 2)
        solo.confirm(2)
    solo.core.compacted(meta_of(solo, 5))
    assert answer(solo, solo.loads.pop(), ())
    assert not solo.said(InstallSnapshot)
    solo.wait(NO_MEMORY.heartbeat_interval)
    solo.confirm(3, incarnation=2)
    assert solo.last(InstallSnapshot, 3).meta == meta_of(solo, 5)


def test_follower_gets_checkpoint_if_files_were_trimmed(new_solo: NewSolo) -> None:
    solo = with_lagging_follower(new_solo, CoreSettings(memory_bytes_max=0))
    solo.core.compacted(meta_of(solo, 5))
    assert answer(solo, solo.loads.pop(), ())
    assert solo.take() == [(3, InstallSnapshot(solo.core.term, meta_of(solo, 5)))]


def test_backlog_waits_on_disk_until_driver_has_room(new_solo: NewSolo) -> None:
    solo = new_solo(settings=NO_MEMORY)
    solo.may_apply = False
    solo.replicate(2, 1, solo.log(1, 1), commit=2)
    solo.replicate(2, 1, solo.log(1, first=3), commit=2)
    assert (solo.committed, solo.loads, solo.core.log.stored_index, solo.core.has_committed) == ([], [], 2, True)
    solo.may_apply = True
    solo.pump()
    answer(solo, solo.loads.pop(), solo.log(1, 1))
    assert (solo.committed, solo.core.has_committed) == (list(solo.log(1, 1)), False)


def restarted(new_solo: NewSolo) -> Solo:
    """A follower that has recovered 3 entries, the first two without their data, and has asked for those."""
    log = new_solo.log(1, 1, 1)
    solo = new_solo(term=new_solo.term(1), log=[*stored(log[:2]), log[2]], chosen=2)
    solo.replicate(2, 1, solo.log(1, first=4), commit=3)
    assert (solo.committed, solo.loads) == ([], [Load(1, 3)])
    return solo


def test_recovered_entries_are_applied_from_disk(new_solo: NewSolo) -> None:
    solo = restarted(new_solo)
    assert answer(solo, solo.loads.pop(), solo.log(1, 1))
    assert solo.committed == list(solo.log(1, 1, 1))


def test_replica_stops_if_it_cannot_read_what_it_must_apply(new_solo: NewSolo) -> None:
    solo = restarted(new_solo)
    assert not answer(solo, solo.loads.pop(), ())
    assert solo.committed == []


@pytest.mark.parametrize(("room", "keeps_from"), [(3 * ENTRY_BYTES, 6), (3 * ENTRY_BYTES - 1, NEVER)])
def test_log_is_kept_behind_a_transfer(new_solo: NewSolo, room: int, keeps_from: int) -> None:
    settings = CoreSettings(memory_bytes_max=0, retained_bytes_max=0, catch_up_bytes_max=room)
    solo = with_lagging_follower(new_solo, settings)
    solo.core.compacted(meta_of(solo, 5))
    solo.core.loaded(solo.loads.pop(), ())
    solo.pump()
    assert solo.said(InstallSnapshot) == 1
    commit(solo, 3)
    solo.core.compacted(meta_of(solo, 8))
    assert solo.core.keeps_from == keeps_from
    solo.core.snapshot_status(3, True, solo.now)
    solo.acknowledge(3, 5, incarnation=2)
    assert solo.said(InstallSnapshot) == (2 if keeps_from == NEVER else 1)
    solo.acknowledge(3, 8, incarnation=2)
    commit(solo, 1)
    solo.acknowledge(3, incarnation=2)
    solo.core.compacted(meta_of(solo, 9))
    assert (solo.core.keeps_from, solo.core.log.base_index) == (NEVER, 9)


def test_raft_truncates_entries_that_are_only_on_disk() -> None:
    solo = SoloRaft(term=1, log=stored(SoloRaft.log(1, 1, 1)))
    solo.append(2, 2, (1, 1), *solo.log(2, first=2), commit=2)
    answer(solo, solo.loads.pop(), solo.log(1))
    assert solo.committed == list(solo.log(1, 2))


def acceptor(voters: tuple[int, ...] = (1, 2, 3)) -> SoloPaxos:
    """An acceptor without a leader, whose 3 chosen values have left memory."""
    log = SoloPaxos.log(1, 1, 1, 1)
    solo = SoloPaxos(1, voters, term=SoloPaxos.term(1), log=[*stored(log[:3]), log[3]], chosen=3)
    answer(solo, solo.loads.pop(), log[:3])
    return solo


def test_paxos_refuses_candidate_that_lacks_values_on_disk() -> None:
    solo = acceptor()
    assert not solo.ask(3, 2, last=2)
    assert not solo.ask_for_vote(3, 2, last=2)
    assert (solo.core.checkpoint_needed, solo.said(InstallSnapshot)) == (0, 0), "this replica will lead instead"
    assert solo.ask_for_vote(3, 2, last=3)
    assert solo.last(Promised).entries == solo.log(1, first=4)


@pytest.mark.parametrize(("held_index", "number", "granted"), [(3, 2, True), (2, 2, False), (3, 1, False)])
def test_paxos_promises_to_candidate_that_holds_those_values(held_index: int, number: int, granted: bool) -> None:
    log = SoloPaxos.log(1, 2, 2)
    solo = SoloPaxos(term=SoloPaxos.term(2), log=stored(log), chosen=3)
    solo.step(3, Prepare(solo.term(3, 3), 1, held_index, solo.term(number)))
    assert (solo.last(Promised).granted, solo.last(Promised).entries) == (granted, ())


def test_paxos_acceptor_that_cannot_lead_sends_a_checkpoint() -> None:
    solo = acceptor(voters=(2, 3))
    assert not solo.ask(3, 2, last=2)
    assert solo.core.checkpoint_needed == 3
    solo.core.compacted(meta_of(solo, 3))
    solo.ask(3, 2, last=2)
    assert solo.last(InstallSnapshot, to=3).meta.index == 3
