"""In both engines, no message from a peer makes `step` raise or corrupt the replica's state."""

from __future__ import annotations

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.unit.consensus.garbage import messages, number
from tests.unit.consensus.solo import Solo, SoloPaxos, SoloRaft
from zcluster.base.types import MS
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
