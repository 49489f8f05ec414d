"""A request is either parsed completely or refused with a reason. No write gets the result of another entry."""

from __future__ import annotations

from typing import Any

import pytest

from zcluster.base import wire
from zcluster.base.types import KIND_CONFIG, KIND_FRAMES, KIND_NOOP, Configuration, Entry
from zcluster.consensus.api import ADD_LEARNER
from zcluster.errors import InvalidInput
from zcluster.node.admin_requests import check_hello
from zcluster.node.requests import (
    BOUND_MS_MAX,
    IN_FLIGHT_MAX,
    MembershipRequest,
    Proposals,
    decode_number,
    decode_read,
)

OPS = [[wire.OP_GET, "k"]]


@pytest.mark.parametrize("asked", [(wire.LINEARIZABLE, 0), (wire.LEASE, 0), (wire.EVENTUAL, 0), (wire.BOUNDED, 50)])
def test_read_decodes_consistency(asked: tuple[int, int]) -> None:
    assert decode_read(wire.encode((*asked, OPS))) == (*asked, OPS)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ((wire.BOUNDED, -1, OPS), "unknown consistency"),
        ((wire.BOUNDED, BOUND_MS_MAX + 1, OPS), "unknown consistency"),
        ((99, 0, OPS), "unknown consistency 99"),
        ((wire.LEASE, OPS), "not a read request"),
    ],
)
def test_invalid_read_is_refused(body: Any, reason: str) -> None:
    with pytest.raises(InvalidInput, match=reason):
        decode_read(wire.encode(body))


def test_hello_checks_cluster_and_protocol() -> None:
    check_hello(wire.encode((wire.PROTOCOL, "c-1")), "c-1")
    with pytest.raises(InvalidInput, match="belongs to cluster c-1, not 'c-2'"):
        check_hello(wire.encode((wire.PROTOCOL, "c-2")), "c-1")
    with pytest.raises(InvalidInput, match="you speak 99"):
        check_hello(wire.encode((99, "c-1")), "c-1")


def test_invalid_number_names_the_request() -> None:
    assert decode_number(wire.encode([7]), "a request to verify") == 7
    with pytest.raises(InvalidInput, match="not a request to verify"):
        decode_number(b"\xc1", "a request to verify")


# -- what became of a proposal -----------------------------------------------------------------------------------------
WHO = [(b"a", 1), (b"b", 7)]
MEMBERS = Configuration((1, 2, 3))
PAYLOAD = wire.encode_payload(0, 5, [b"x"])
OTHER = wire.encode_payload(0, 6, [b"x"])


@pytest.mark.parametrize(
    ("entry", "ours"),
    [
        (Entry(4, 3, KIND_FRAMES, PAYLOAD), True),
        (Entry(4, 9, KIND_FRAMES, PAYLOAD), True),  # proposed again by another, under its own ballot
        (Entry(4, 9, KIND_FRAMES, OTHER), False),
        (Entry(4, 9, KIND_NOOP, b""), False),
        (Entry(4, 9, KIND_CONFIG, PAYLOAD), False),
    ],
)
def test_frames_succeeded_if_their_entry_was_applied(entry: Entry, ours: bool) -> None:
    proposals = Proposals()
    proposals.add_frames(4, 3, PAYLOAD, WHO)
    proposal = proposals.take(4)
    assert proposal is not None
    assert proposal.waiting == WHO
    assert proposal.is_done_by(entry, MEMBERS) is ours
    assert proposals.take(4) is None, "nobody is answered twice"


@pytest.mark.parametrize(("committed", "so"), [(MEMBERS, False), (Configuration((1, 2, 3), (4,), 4), True)])
def test_change_succeeded_if_committed_members_match(committed: Configuration, so: bool) -> None:
    proposals = Proposals()
    proposals.add_change(4, 3, MembershipRequest(ADD_LEARNER, 4), WHO[0])
    proposal = proposals.take(4)
    assert proposal is not None
    assert proposal.is_done_by(Entry(4, 9, KIND_NOOP, b""), committed) is so


def test_newest_proposal_at_index_wins() -> None:
    proposals = Proposals()
    proposals.add_frames(4, 3, PAYLOAD, WHO)
    proposals.add_frames(4, 5, OTHER, WHO[:1])
    proposal = proposals.take(4)
    assert proposal is not None
    assert not proposal.is_done_by(Entry(4, 3, KIND_FRAMES, PAYLOAD), MEMBERS)


def test_window_counts_current_term_only() -> None:
    proposals = Proposals()
    assert proposals.ahead_by(3, 0) < IN_FLIGHT_MAX
    for index in range(1, IN_FLIGHT_MAX + 1):
        assert proposals.ahead_by(3, 0) < IN_FLIGHT_MAX
        proposals.add_frames(index, 3, PAYLOAD, WHO)
    assert proposals.ahead_by(3, 0) == IN_FLIGHT_MAX
    assert proposals.ahead_by(3, 1) == IN_FLIGHT_MAX - 1
    assert proposals.ahead_by(4, 0) == 0, "what an older leadership proposed may have been cut off"
    proposals.add_change(IN_FLIGHT_MAX + 1, 3, MembershipRequest(ADD_LEARNER, 4), WHO[0])
    assert proposals.ahead_by(3, 1) == IN_FLIGHT_MAX - 1, "a change of the members is not in the way of frames"


def test_what_a_checkpoint_covers_is_forgotten() -> None:
    proposals = Proposals()
    for index in (4, 5, 6):
        proposals.add_frames(index, 3, PAYLOAD, WHO)
    proposals.forget(5)
    assert [index for index in (4, 5, 6) if proposals.take(index) is not None] == [6]
