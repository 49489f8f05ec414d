"""From the nodes' notes to a diagram."""

from __future__ import annotations

from xml.etree import ElementTree

import pytest

from zcluster.admin.messages.diagram import Diagram
from zcluster.admin.messages.folding import ROWS_MAX
from zcluster.admin.messages.matching import find_marks, find_messages
from zcluster.admin.messages.records import Mark, Message
from zcluster.base.types import MS
from zcluster.config import Settings
from zcluster.system.message_notes import Note


@pytest.mark.parametrize(
    ("story", "expected"),
    [
        ("ssr", {(0, None, "lost"), (1, 2, "arrived")}),
        ("ssrr", {(0, 2, "arrived"), (1, 3, "arrived")}),
        ("srr", {(0, 1, "arrived"), (0, 2, "duplicate")}),
        ("rs", {(None, 0, "arrived"), (1, None, "unknown")}),
    ],
)
def test_equal_messages_are_paired_by_their_times(story: str, expected: set[object]) -> None:
    ends = {"s": ("n1", "sent", "n2"), "r": ("n2", "received", "n1")}
    steps = enumerate(map(ends.__getitem__, story))
    notes = [Note(node, time * MS, what, "Prepare", peer=peer) for time, (node, what, peer) in steps]
    assert {(one.sent_ms, one.received_ms, one.fate) for one in find_messages(notes, {"n2": MS})} == expected


def test_a_background_sync_does_not_cover_later_writes() -> None:
    notes = [
        Note("n1", 0, "present", "leader"),
        Note("n1", 1, "batch", term=1, first=7, last=7, number=1),
        Note("n1", 2, "batch", term=1, first=8, last=8, number=2),
        Note("n1", 3, "synced", number=1),
        *(Note("n1", 4, "commit", "leader", term=1, last=index) for index in (6, 7, 8)),
    ]
    marks = [(mark.kind, mark.index, mark.disks) for mark in find_marks(notes, counts_disks=True)]
    assert marks == [("sync", 7, None), ("commit", 6, None), ("commit", 7, 1), ("commit", 8, 0)]


def test_the_text_shows_losses_and_folds_heartbeats() -> None:
    messages = [
        *(Message("Heartbeat", "n2", "n1", time, None, "lost") for time in (11, 400)),
        Message("VoteRequest", "n2", "n1", 500, None, "lost", 2, index=5),
        Message("VoteRequest", "n2", "n3", 501, 502, "arrived", 2, index=5),
    ]
    marks = [Mark("killed", "n1", 10, detail="n1 is killed")]
    roles = dict.fromkeys(["n1", "n2", "n3"], "follower")
    assert Diagram(Settings(), roles, messages, marks, [], False).drawing().text().splitlines()[2:7] == [
        "      ms clients n1    n2    n3",
        "    0.00   │     !     │     │  n1 is killed",
        "    1.00   │           │     │  (2 heartbeat messages, 2 lost)",
        "  490.00   │      x╌╌╌╌┤     │  VoteRequest: term 2, last index 5, lost",
        "  491.00   │           ├────>│  VoteRequest: term 2, last index 5",
    ]


@pytest.mark.parametrize("nodes", [1, 5, 7])
@pytest.mark.medium
def test_a_long_diagram_says_what_it_leaves_out(nodes: int) -> None:
    roles = {f"n{number + 1}": "follower" for number in range(nodes)}
    messages = [Message("Read", "clients", f"n{nodes}", None, 1, "arrived")] * (ROWS_MAX + 3)
    diagram = Diagram(Settings(), roles, messages, [], [], False).drawing()
    for text in (diagram.text(), "".join(ElementTree.fromstring(diagram.svg()).itertext())):
        assert "3 more rows are not drawn" in text


def test_repeats_share_a_row_until_the_network_changes() -> None:
    messages = [Message("Prepare", "n1", "n2", time, time + 1, "arrived") for time in (1, 2, 3, 5)]
    messages.append(Message("Prepare", "n1", "n2", None, 0, "arrived"))
    roles = {"n1": "pre_candidate", "n2": "follower"}
    diagram = Diagram(
        Settings(engine="paxos"), roles, messages, [Mark("heal", None, 4, detail="healed")], [], False
    ).drawing()
    assert [line.rpartition("  ")[2] for line in diagram.text().split("\n\n")[1].splitlines()[1:]] == [
        "Prepare: read now, sent before n1 recorded",
        "Prepare (3 times in 2 ms)",
        "healed",
        "Prepare",
    ]
    assert "messages: 5 Prepare" in diagram.text()
    for said in ("n1 is asking", "Heartbeats are hidden", "A ballot is", "Pink", "Orange"):
        assert said in diagram.svg()
