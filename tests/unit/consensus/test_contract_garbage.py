"""In both engines, no message from a peer makes `step` raise or corrupt the replica's state."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.consensus.garbage import messages, number
from tests.unit.consensus.solo import Solo, SoloPaxos, SoloRaft
from zcluster.base.types import KIND_CONFIG, MS, Entry
from zcluster.consensus import api

NewSolo = type[Solo]

verbs = st.one_of(
    st.tuples(st.just("step"), st.one_of(st.integers(2, 3), number), number, messages),
    st.tuples(st.just("wait"), st.integers(0, 900)),
    st.tuples(st.just("lost"), number, number),
    st.tuples(st.just("status"), number, st.booleans()),
)


@pytest.mark.medium
@pytest.mark.parametrize("solo_class", [SoloRaft, SoloPaxos])
@settings(max_examples=150)
@given(st.booleans(), st.lists(verbs, max_size=25))
def test_garbage_is_survived(solo_class: NewSolo, leading: bool, story: list[tuple[object, ...]]) -> None:
    solo = solo_class(term=solo_class.term(2), log=solo_class.log(1, 1, 2))
    if leading:
        solo.lead()
    else:
        solo.replicate(2, 2, solo.log(2, first=4), commit=2)
    committed = list(solo.committed)
    for verb, *arguments in story:
        if verb == "step":
            sender, incarnation, message = arguments
            solo.core.step(sender, incarnation, message, solo.now)
        elif verb == "wait":
            solo.now += arguments[0] * MS
            solo.core.deadline(solo.now)
        elif verb == "lost":
            solo.core.peer_lost(*arguments, solo.now)
        else:
            solo.core.snapshot_status(*arguments, solo.now)
        solo.pump()  # checks the invariants
    assert solo.committed[: len(committed)] == committed
    for _, message in solo.sent:
        msgspec.msgpack.encode(message)


def test_rejection_after_acknowledgement_starts_no_storm(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    solo.take()
    for _ in range(10):
        for first in (1, 2):
            solo.lacks(2, first)
    assert not solo.sent


@pytest.mark.shows(mistake="messages are queued for connections that do not exist, and arrive stale")
def test_messages_of_unknown_own_and_old_senders_are_dropped(new_solo: NewSolo) -> None:
    solo = new_solo(term=new_solo.term(1))
    for sender, incarnation in ((1, 1), (0, 1), (-1, 1), (1 << 16, 1), (2, -1)):
        solo.core.step(sender, incarnation, api.Heartbeat(solo.term(9, max(sender, 0)), 1, 0), solo.now)
    solo.core.step(2, 5, api.Heartbeat(solo.term(1), 1, 0), solo.now)
    solo.core.step(2, 4, api.Heartbeat(solo.term(9), 1, 0), solo.now)
    assert solo.core.term == solo.term(1)


@pytest.mark.parametrize(("sender", "incarnation"), [(3, 1), (2, 2)], ids=["another replica", "another start"])
def test_second_leader_of_a_term_is_not_followed(sender: int, incarnation: int) -> None:
    solo = SoloRaft()
    solo.follow(2, 1)
    solo.take()
    solo.step(sender, api.AppendRequest(1, 0, 0, 1, solo.log(1)), incarnation=incarnation)
    assert (solo.sent, solo.core.log.last_index) == ([], 0)


def test_reply_to_a_round_that_was_never_sent_confirms_no_read(new_solo: NewSolo) -> None:
    solo = new_solo()
    solo.lead()
    assert not solo.read(1)
    solo.confirm(2, solo.last(api.Heartbeat).round + 1)
    assert 1 not in solo.reads
    solo.confirm(2)
    assert 1 in solo.reads


@pytest.mark.parametrize(("commit_index", "opening"), [(-1, 0), (1 << 63, 0), (0, -1), (0, 1 << 63)])
def test_accept_with_an_impossible_slot_is_dropped(commit_index: int, opening: int) -> None:
    solo = SoloPaxos()
    solo.step(2, api.Accept(solo.term(1), 1, commit_index, solo.log(1), opening))
    assert (solo.sent, solo.held(), solo.core.term) == ([], [], 0)


def test_promise_with_an_unreadable_configuration_does_not_count() -> None:
    solo = SoloPaxos(term=SoloPaxos.term(1))
    solo.prepare()
    solo.promised(2, Entry(1, solo.term(1), KIND_CONFIG, b"garbage"))
    assert not solo.core.is_leader
    solo.promised(3)
    assert solo.core.is_leader
