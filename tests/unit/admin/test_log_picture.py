"""The nodes' logs side by side, as text and as SVG."""

from __future__ import annotations

import random
import re
from xml.etree import ElementTree

import pytest

from tests.depth import deep
from zcluster.admin.entries import ENTRIES_MAX, LogEntry, NodeLog
from zcluster.admin.log_picture import LogPicture
from zcluster.base.text.formatting import width


def log_of(node: str, terms: list[int], commit: int, *, first: int = 1, key: str = "", state: str = "up") -> NodeLog:
    """`terms` begin at index 1. A checkpoint has replaced the entries before `first`."""
    entries = [LogEntry(i, term, "write", [key] if key else [], i <= commit) for i, term in enumerate(terms, 1)]
    return NodeLog(node, state, node == "n1", commit, first - 1, entries[first - 1 :][-ENTRIES_MAX:])


def rows(logs: list[NodeLog], engine: str = "raft", width_max: int = 100, first: int = 1) -> list[str]:
    return LogPicture(logs, engine, first).text(width_max).partition("\n\n")[0].splitlines()


def test_a_row_for_each_node_and_a_box_for_each_entry() -> None:
    logs = [
        log_of("n1", [1, 1, 3], 2, key="x"),
        log_of("n2", [1, 1, 2, 2], 1, state="down"),
        log_of("n3", [1, 1], 2, first=3),
        log_of("n4", [], 0),
    ]
    assert rows(logs) == [
        "index      1     2     3     4",
        "n1 leader [1 x] [1 x]┃[3 x]",
        "n2 down   [1  ]┃[1  ] [2  ] [2]",
        "n3        [·  ] [·  ]┃",
        "n4",
    ]
    assert rows(logs, first=4)[:3] == ["index      4", "n1 leader", "n2 down   [2]"]
    assert "No log has an entry from index 5 on." in LogPicture(logs, "raft", 5).text(100)


def test_paxos_has_ballots_and_holes() -> None:
    entries = [LogEntry(1, (7 << 16) + 2, "no-op", [], True), LogEntry(3, (8 << 16) + 1, "write", ["a", "b"], False)]
    logs = [NodeLog("n1", "up", True, 1, 0, entries), log_of("n2", [(7 << 16) + 2] * 2, 0)]
    assert rows(logs, "paxos")[1:] == ["n1 proposer [7.2 no-op]┃      [8.1 a+]", "n2          [7.2      ] [7.2]"]


@pytest.mark.medium
def test_a_long_log_shows_where_its_term_changes_and_its_newest_entries() -> None:
    header, row = rows([log_of("n1", [1] * 500 + [2] * 400, 900)], width_max=60)
    assert header.split() == ["index", "1", "…", "500", "501", "…", "896", "897", "898", "899", "900"]
    assert re.findall(r"\[(\d)", row) == list("11222222")


@pytest.mark.parametrize("seed", range(deep(10)))
def test_shortened_logs_keep_each_end_and_commit_index_and_show_true_terms(seed: int) -> None:
    chooser = random.Random(seed)
    logs = []
    for node in ("n1", "n2", "n3"):
        terms = sorted(chooser.choices(range(1, 40), k=chooser.randint(1, 90)))
        logs.append(log_of(node, terms, chooser.randint(1, len(terms))))

    header, *lines = rows(logs, width_max=70)

    columns = {found.start(): int(found[0]) for found in re.finditer(r"\d+", header)}
    for log, line in zip(logs, lines, strict=True):
        boxes = {columns[box.start(1)]: box for box in re.finditer(r"\[(\d+) *\](┃?)", line)}
        assert [int(box[1]) for box in boxes.values()] == [log.entries[index - 1].term for index in boxes]
        assert [index for index, box in boxes.items() if box[2]] == [log.commit_index]
        assert max(boxes) == len(log.entries)
        assert width(line) <= 70


@pytest.mark.medium
def test_entries_before_the_last_thousand_are_not_drawn_as_missing() -> None:
    _, ahead, behind = rows([log_of("n1", [1] * 1500, 1500), log_of("n2", [1] * 3, 3)])
    assert ahead[behind.rindex("[") :].startswith("[…]")


@pytest.mark.medium
def test_the_first_of_the_last_thousand_entries_is_not_drawn_as_a_beginning() -> None:
    header, row = rows([log_of("n1", [1] * 1500, 1500, key="customers/1099")], width_max=50)
    assert header.split() == ["index", "…", "1,499", "1,500"]
    assert row.endswith("[1 …mers/1099]┃")


def test_successive_ballots_differ_in_colour() -> None:
    picture = LogPicture([log_of("n1", [(1 << 16) + 2, (2 << 16) + 1], 0)], "paxos").svg()
    assert len(set(re.findall(r'class="band (\w+)"', picture))) == 2


@pytest.mark.parametrize("key", ["</text><script>", "&\"'", "\x1b[2J\n\x00", "\u202e", "日本語" * 50])
def test_keys_stay_text(key: str) -> None:
    logs = [log_of("n1", [1, 1], 2, key=key), log_of("n2", [1, 1], 2)]
    _, one, other = rows(logs)
    assert one.isprintable() and width(one) == width(other)

    picture = ElementTree.fromstring(LogPicture(logs, "raft").svg().encode())
    assert {part.tag.partition("}")[2] for part in picture.iter()} == {"svg", "style", "rect", "text", "title"}
    assert not key.isprintable() or f"index 1, term 1: write {key}" in picture.itertext()
