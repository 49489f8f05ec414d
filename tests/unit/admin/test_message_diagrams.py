"""From the nodes' notes to a diagram."""

from __future__ import annotations

import random
import re
from collections import Counter
from pathlib import Path
from xml.etree import ElementTree

import pytest

import zcluster
from zcluster.admin.messages.diagram import Diagram
from zcluster.admin.messages.drawing import Drawing, Row
from zcluster.admin.messages.folding import ROWS_MAX, fold
from zcluster.admin.messages.matching import EVENTS, event_marks, find_answers, find_marks, find_messages
from zcluster.admin.messages.nodes import find_lagging
from zcluster.admin.messages.records import Mark, Message
from zcluster.base.text.escaping import escape
from zcluster.base.text.svg import markup
from zcluster.base.types import MS
from zcluster.config import Settings
from zcluster.system.message_notes import Note

RARE_MARKS = ("killed", "partition", "heal", "membership", "checkpoint", "install", "discard", "role", "new_event")
RARE_MESSAGES = ("VoteRequest", "Promised", "InstallSnapshot", "TimeoutNow")


def draw(messages: list[Message], marks: list[Mark], nodes: int = 3, engine: str = "raft") -> Drawing:
    roles = {f"n{number + 1}": "follower" for number in range(nodes)}
    return Diagram(Settings(engine=engine), roles, messages, marks, [], False).drawing()


def broadcast(kind: str, at_ms: float, nodes: int, index: int) -> list[Message]:
    receivers = [f"n{number}" for number in range(2, nodes + 1)]
    return [Message(kind, "n1", name, at_ms, at_ms + 0.1, "arrived", 1, index, index) for name in receivers]


def generate(seed: int, nodes: int) -> tuple[list[Message], list[Mark], list[float]]:
    """Return a load of writes with some rare things in it, and the times of those."""
    chance = random.Random(seed)
    messages, marks, rare = [], [], []
    for index in range(1, chance.randrange(60, 200)):
        at = 10.0 * index
        write = Message("Write", "clients", "n1", None, at, "arrived", writes=chance.randint(1, 3))
        messages += [write] * chance.randint(1, 3)
        messages += broadcast("AppendRequest", at + 1, nodes, index) * chance.randint(1, 2)
        messages.append(Message("AppendReply", "n2", "n1", at + 3, None, chance.choice(["lost", "unknown"]), 1, index))
        marks += [Mark("sync", "n1", at + 2, 1, index, index), Mark("commit", "n1", at + 4, 1, index, index, "leader")]
        if chance.random() < 0.03:
            marks.append(Mark(chance.choice(RARE_MARKS), "n2", at + 5, 1, index, index, "candidate"))
            rare.append(at + 5)
        if chance.random() < 0.03:
            messages += broadcast(chance.choice(RARE_MESSAGES), at + 6, nodes, index)
            rare.append(at + 6)
    return messages, marks, rare


def number(pattern: str, words: str, otherwise: int = 0) -> int:
    found = re.search(rf"([\d,]+) {pattern}", words)
    return int(found[1].replace(",", "")) if found else otherwise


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
    marks = [Mark("killed", "n1", 10, detail="n1 is killed with SIGKILL")]
    assert draw(messages, marks).text().splitlines()[2:6] == [
        "      ms clients n1    n2    n3",
        "    0.00   │     !     │     │  n1 is killed with SIGKILL",
        "    1.00   │           │     │  (2 heartbeat messages, 2 lost)",
        "  490.00   │      x╌╌╌╌┼────>│  VoteRequest: term 2, last index 5, lost for n1",
    ]


@pytest.mark.parametrize("seed", range(6))
def test_what_is_rare_is_never_left_out(seed: int) -> None:
    messages, marks, rare = generate(seed, nodes=3 + 2 * (seed % 3))
    rows = draw(messages, marks, nodes=7).rows
    drawn = {row.at_ms for row in rows if row.arrows or row.signs}
    assert rare and len(rows) <= ROWS_MAX
    assert any("folded" in row.words for row in rows)
    assert drawn >= {*rare, *(at // 10 * 10 + 4 for at in rare)}  # with the commit before each


@pytest.mark.parametrize("seed", range(6))
def test_folded_counts_add_up(seed: int) -> None:
    messages, marks, _ = generate(seed, nodes=3 + 2 * (seed % 3))
    said: Counter[str] = Counter()
    for row in draw(messages, marks, nodes=7).rows:
        times = number("times", row.words, 1)
        if row.words.startswith("(folded"):
            said.update({noun: number(noun, row.words) for noun in ("write", "sync", "message", "lost")})
        said["message"] += times * len(row.arrows)
        said["lost"] += times * sum(arrow.fate == "lost" for arrow in row.arrows)
        said["write"] += times * number("write", row.words, 1) * row.words.startswith("Write")
        said["sync"] += "has synced" in row.words
    assert said == {
        "message": len(messages),
        "lost": sum(message.fate == "lost" for message in messages),
        "write": sum(message.writes or 0 for message in messages),
        "sync": sum(mark.kind == "sync" for mark in marks),
    }


@pytest.mark.parametrize(("rows", "every"), [(100, 1000), (101, 1000), (5000, 100), (5000, 21), (5000, 2), (501, 1)])
def test_folding_keeps_the_order_and_the_bound(rows: int, every: int) -> None:
    def is_rare(row: list[int]) -> bool:
        return row[0] % every == 0

    folded = fold([[number] for number in range(rows)], is_rare, lambda run: [row[0] for row in run])
    assert [number for row in folded for number in row] == list(range(rows))
    assert len(folded) <= ROWS_MAX and (len(folded) == rows) == (rows <= 100)
    hidden = [number for row in folded[: ROWS_MAX - 1] if len(row) > 1 for number in row]
    assert not any(is_rare([number]) for number in hidden)


def test_too_many_elections_keep_their_marks_and_say_what_is_folded() -> None:
    messages = [one for index in range(ROWS_MAX + 3) for one in broadcast("VoteRequest", 10 * index, 2, index)]
    drawing = draw(messages, [Mark("killed", "n1", 10 * ROWS_MAX, detail="n1 is killed")])
    drawn = sum(len(row.arrows) for row in drawing.rows)
    assert "n1 is killed" in [row.words for row in drawing.rows]
    assert number("VoteRequest", drawing.warnings[0].replace("\N{NO-BREAK SPACE}", " ")) == len(messages) - drawn


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_a_broadcast_takes_one_row_and_the_picture_grows(engine: str) -> None:
    widths = []
    for nodes in (3, 5, 7, 9):
        messages = [*broadcast("Accept", 1, nodes, 123_456), Message("Heartbeat", "n1", "n2", 0, 1, "arrived")]
        drawing = draw(messages, [], nodes, engine)
        (row,) = drawing.rows
        assert len(row.arrows) == drawing.text().count(">") == nodes - 1
        assert max(map(len, drawing.text().splitlines())) <= 80
        picture = ElementTree.fromstring(drawing.svg())
        widths.append(int(picture.attrib["width"]))
        texts = [text.text or "" for text in picture.iterfind("{*}text")]
        assert row.words.endswith(texts[-3]) and texts[-2:] == [drawing.note, drawing.key]
    assert widths == sorted(set(widths))


def test_a_later_sending_has_its_own_row_and_a_slow_receiver_is_named() -> None:
    first = [Message("Accept", "n1", name, 1, at, "arrived", None, 5, 5) for name, at in (("n2", 2), ("n3", 101))]
    later = Message("Accept", "n1", "n4", 9, 10, "arrived", None, 5, 5, writes=12)
    rows = draw([*first, later], [Mark("commit", "n1", 3, index=5)], nodes=4).rows
    assert [row.words for row in rows if row.arrows] == [
        "Accept: index 5, read by n3 after 100 ms",
        "Accept: index 5 (12 writes), already committed",
    ]


def test_equal_messages_far_apart_are_no_broadcast() -> None:
    messages = [Message("Accept", "n1", name, at, at, "arrived") for name, at in (("n2", 1), ("n3", 6))]
    assert [row.at_ms for row in draw(messages, []).rows] == [1, 6]


def test_the_first_commit_of_a_new_leader_stays() -> None:
    marks = [Mark("commit", "n1", index, 1 + index // 150, index, index, "leader") for index in range(300)]
    assert "n1 commits index 150" in [row.words for row in draw([], marks).rows]


def test_long_names_of_columns_stand_above_their_lifelines() -> None:
    names = ["client 1", "client 2", "router", *(f"n{number}.w1" for number in range(6)), "9 others"]
    words = {"title": "", "opening": "", "note": "", "key": "", "totals": (), "warnings": ()}
    lines = Drawing(columns=dict.fromkeys(names, "up"), rows=[Row(0, "a row")], **words).text().splitlines()
    lifelines = [found.start() for found in re.finditer("│", next(line for line in lines if "a row" in line))]
    assert [max(line.find(name) for line in lines) for name in names[1:]] == lifelines[1:]


def test_repeats_share_a_row_until_the_network_changes() -> None:
    messages = [Message("Prepare", "n1", "n2", time, time + 1, "arrived") for time in (1, 2, 3, 5)]
    messages.append(Message("Prepare", "n1", "n2", None, 0, "arrived"))
    roles = {"n1": "pre_candidate", "n2": "follower"}
    marks = [Mark("heal", None, 4, detail="healed")]
    drawing = Diagram(Settings(engine="paxos"), roles, messages, marks, [], False).drawing()
    assert [row.words for row in drawing.rows] == [
        "Prepare: read now, sent before n1 recorded",
        "Prepare (3 times in 2 ms)",
        "healed",
        "Prepare",
    ]
    assert "messages: 5 Prepare" in drawing.text()
    for said in ("n1 is asking", "5 messages", "Ballot 3.2 is", "Pink", "Orange"):
        assert said in drawing.svg()


def test_lost_requests_share_a_row_however_they_are_grouped_and_spaced() -> None:
    sendings = {0: "n2 n3", 400: "n3", 800: "n2", 1200: "n2 n3", 1600: "n3"}
    messages = [Message("Accept", "n1", to, at, None, "lost") for at, names in sendings.items() for to in names.split()]
    messages += [Message("Heartbeat", "n1", "n2", at, None, "lost") for at in range(10, 1600, 40)]
    rows = draw(messages, []).rows
    assert [row.words for row in rows] == [
        "Accept, lost (up to 4 times in 1,600 ms)",
        "(40 heartbeat messages, 40 lost)",
    ]
    assert [arrow.receiver for arrow in rows[0].arrows] == ["n2", "n3"]


def test_each_event_of_a_node_has_a_row() -> None:
    source = "".join(path.read_text() for path in Path(zcluster.__file__).with_name("node").rglob("*.py"))
    recorded = set(re.findall(r'\.(?:record|report)\(\s*"(\w+)"', source))
    told_by_other_rows = {"election", "stepped_down", "checkpoint_received", "slow_sync", "stopped"}
    assert recorded - EVENTS.keys() == told_by_other_rows


def test_events_fill_in_only_what_the_notes_lack() -> None:
    events = [
        {"event": "leader", "node": "n1", "monotonic_ns": 1 * MS},
        {"event": "checkpoint_sent", "node": "n1", "to": "n2", "delivered": True, "monotonic_ns": 2 * MS},
        {"event": "checkpoint_sent", "node": "n1", "to": "n2", "delivered": False, "monotonic_ns": 3 * MS},
        {"event": "heal", "took_ms": 2, "monotonic_ns": 6 * MS},
        {"event": "leader", "node": "n2", "monotonic_ns": 9 * MS},
    ]
    marks = [(mark.kind, mark.at_ms) for mark in event_marks(events, 0, noted=8 * MS)]
    assert marks == [("checkpoint_sent", 3), ("heal", 4), ("leader", 9)]


@pytest.mark.parametrize(
    ("fault", "awaited"), [("slow", ["n2", "n3"]), ("flaky", ["n2", "n3"]), ("cut", ["n3"]), ("drop", ["n3"])]
)
def test_a_recording_awaits_each_node_that_the_leader_reaches(fault: str, awaited: list[str]) -> None:
    rule = {"kind": fault, "direction": "in", "peer": "n1", "delay_ms": 100, "loss": 0, "duplicate": 0}
    rule["from_index"] = 6 * (fault == "drop")
    statuses = {"n1": {"commit_index": 6}, "n2": {"commit_index": 5, "faults": [rule | {"seconds_left": None}]}}
    assert find_lagging(["n1", "n2", "n3"], statuses, "n1", 6) == awaited


def writes_in_a_row(seed: int, overlap_share: float) -> tuple[list[Note], list[Mark]]:
    """Return the notes of 60 writes, with reads and faults among their steps. Write n has the times from 10 n ms."""
    chance = random.Random(seed)
    notes, faults = [], []
    for index in range(1, 61):
        at, answer_ms = 10 * index, 17 if chance.random() < overlap_share else 5
        notes += [
            Note("n1", at * MS, "request", "Write", number=index, writes=1),
            Note("n1", (at + 1) * MS, "sent", "AppendRequest", 1, index, index, peer="n2"),
            Note("n1", (at + 3) * MS, "commit", "follower", 1, index, index),
            Note("n1", int((at + answer_ms) * MS), "reply", "Result", number=index),
            Note("n1", (at + 6) * MS, "sent", "AppendRequest", 1, index, index, peer="n3", detail="late"),
        ]
        if chance.random() < 0.5:
            notes.append(Note("n1", (at + 2) * MS, "request", "Read", number=-index))
        if chance.random() < 0.05:
            faults.append(Mark("checkpoint", "n3", at + chance.choice([2.5, 4.5, 8])))
    return sorted(notes, key=lambda note: note.at), faults


@pytest.mark.parametrize("overlap_share", [0, 0.3, 1])
@pytest.mark.parametrize("seed", range(3))
def test_a_write_is_folded_whole_or_not_at_all(seed: int, overlap_share: float) -> None:
    notes, faults = writes_in_a_row(seed, overlap_share)
    messages, marks = [*find_messages(notes, {})], [*find_marks(notes, counts_disks=False), *faults]
    diagram = Diagram(Settings(), {"n1": "leader"}, messages, marks, [], False, answers=find_answers(notes))
    drawn = {row.at_ms for row in diagram.drawing().rows if row.arrows or row.signs}
    results = {note.number: note.at / MS for note in notes if note.kind == "Result"}
    steps = [{10 * index, 10 * index + 1, 10 * index + 3, 10 * index + 6, at} for index, at in results.items()]
    assert all(times <= drawn or times.isdisjoint(drawn) for times in steps)
    assert drawn >= {fault.at_ms for fault in faults}
    assert not steps[30] | steps[45] | steps[59] <= drawn
    assert steps[0] <= drawn or overlap_share == 1


def test_no_node_has_a_lifeline_after_a_power_cut() -> None:
    (mark,) = event_marks([{"event": "power_cut"}], 0, 0)
    assert draw([], [mark]).rows[0].states == {"n1": "down", "n2": "down", "n3": "down"}


@pytest.mark.medium
def test_no_character_breaks_a_picture() -> None:
    text = "".join(map(chr, [*range(0x100), *range(0xD7F0, 0xE010), *range(0xFDC0, 0x10010), 0x10FFFF]))
    shown = escape(text).replace("\ufffe\uffff", r"\ufffe\uffff")
    assert ElementTree.fromstring(f"<text>{markup(text)}</text>".encode()).text == shown
    odd = "a\x00\x1b<&\ud800\ufffe\uffff"
    words = dict.fromkeys(["title", "opening", "note", "key"], odd)
    drawing = Drawing(columns={"clients": "up", odd: "up"}, rows=[Row(0, odd)], totals=(), warnings=[odd], **words)
    assert r"\ufffe\uffff" in "".join(ElementTree.fromstring(drawing.svg().encode()).itertext())
