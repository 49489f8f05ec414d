"""Draws the nodes' logs as the Raft paper does: a row for each node, a column for each index, a box for each entry.

Where there is no room for all indexes, those stay at which some log ends or has its commit index, and then those at
which one changes its term. The newest others fill the remaining room. A column of dots stands for those left out.
"""

from collections.abc import Sequence
from typing import Final, NamedTuple

from zcluster.admin.entries import ENTRIES_MAX, LogEntry, NodeLog
from zcluster.base.text.engine_words import leader_word, term_phrase, term_text, term_word
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import width
from zcluster.base.text.svg import FONTS, MARGIN, Picture
from zcluster.base.types import PAXOS, Index

COLUMNS_MAX: Final = 16
LABEL_CHARACTERS_MAX: Final = 10
GREY: Final = 5
"""The last colour. The terms take turns with those before it."""
BOXES_LEFT, BOX_WIDTH_MIN, BOX_HEIGHT, GAP, PICTURE_WIDTH_MIN = 104, 48, 36, 8, 460
DOTS: Final = "…"
REPLACED: Final = "·"
COMMIT_MARK: Final = "┃"


class Box(NamedTuple):
    """What one log has at one index. `term` is None for what a checkpoint has replaced."""

    term: int | None
    label: str
    tooltip: str


UNREAD: Final = Box(None, DOTS, f"older than the last {ENTRIES_MAX:,} entries")


class LogPicture:
    """The logs of some nodes, from `first` on."""

    def __init__(self, logs: Sequence[NodeLog], engine: str, first: Index = 1) -> None:
        self._nodes = logs
        self._engine = engine
        self._first = first
        terms = sorted({entry.term for log in logs for entry in log.entries})
        # A term keeps its colour from picture to picture. Ballots leave gaps, so neighbours could get the same one.
        self._colours = {term: (rank if engine == PAXOS else term) % GREY for rank, term in enumerate(terms)}
        self._entries = {log.node: {entry.index: entry for entry in log.entries} for log in logs}
        indexes = {log.checkpoint_index for log in logs}.union(*self._entries.values())
        self._by_importance = sorted((index for index in indexes if index >= first), key=self._importance)

    def _importance(self, index: Index) -> tuple[bool, bool, Index]:
        is_end = any(index in (log.commit_index, log.entries and log.entries[-1].index) for log in self._nodes)
        rows = [[self._box(log, near) for near in (index - 1, index, index + 1)] for log in self._nodes]
        is_change = any(len({box and (box.term,) for box in row if box is not UNREAD}) > 1 for row in rows)
        return is_end, is_change, index

    def _box(self, log: NodeLog, index: Index) -> Box | None:
        entry = self._entries[log.node].get(index)
        if entry is not None:
            tooltip = f"index {index:,}, {term_phrase(self._engine, entry.term)}: {entry.kind} {', '.join(entry.keys)}"
            return Box(entry.term, _label(entry), tooltip.rstrip())
        if len(log.entries) == ENTRIES_MAX and index < log.entries[0].index:
            return UNREAD
        if index <= log.checkpoint_index:
            return Box(None, REPLACED, f"in the checkpoint at index {log.checkpoint_index:,}")
        return None

    def _columns(self, count: int) -> list[Index | None]:
        """Return the `count` most important indexes in order, with None for each gap before one."""
        columns: list[Index | None] = []
        for index in sorted(self._by_importance[-count:]):
            if index - 1 != (columns[-1] if columns else self._first - 1):
                columns.append(None)
            columns.append(index)
        return columns

    def _role(self, log: NodeLog) -> str:
        if log.leads:
            return leader_word(self._engine)
        return "" if log.state == "up" else log.state

    def _notes(self, columns: Sequence[Index | None]) -> list[str]:
        notes = [] if columns else [f"No log has an entry from index {self._first:,} on."]
        if any(log.state != "up" for log in self._nodes):
            notes.append("A node that does not run shows only the commits on its disk.")
        boxes = [self._box(log, index) for log in self._nodes for index in columns if index]
        if any(box and box.term is None and box.label == REPLACED for box in boxes):
            notes.append(f"A box with {REPLACED} is an entry that a checkpoint has replaced.")
        return notes

    # -- text ---------------------------------------------------------------------------------------------------------
    def text(self, width_max: int) -> str:
        """Return a line for each node, with as many indexes as fit into `width_max` characters, and a key."""
        for count in range(COLUMNS_MAX, 0, -1):
            columns = self._columns(count)
            lines = self._lines(columns)
            if max(map(width, lines)) <= width_max:
                break
        key = f"[{term_word(self._engine)} key]: an entry. {COMMIT_MARK}: the commit index, as that node knows it."
        return "\n".join([*lines, "", key, *self._notes(columns)])

    def _lines(self, columns: Sequence[Index | None]) -> list[str]:
        names = ["index", *(f"{log.node} {self._role(log)}" for log in self._nodes)]
        lines = [name.ljust(max(map(len, names)) + 1) for name in names]
        for index in columns:
            if index is None:
                lines = [f"{lines[0]}{DOTS} ", *(f"{line}  " for line in lines[1:])]
                continue
            boxes = [self._box(log, index) for log in self._nodes]
            room = max(len(f"{index:,}"), *(width(self._words(box)) for box in boxes if box))
            lines[0] += f" {index:,}".ljust(room + 3)
            for row, (log, box) in enumerate(zip(self._nodes, boxes, strict=True), 1):
                cell = " " * (room + 2)
                if box is not None:
                    words = self._words(box)
                    cell = f"[{words}{' ' * (room - width(words))}]"
                lines[row] += cell + (COMMIT_MARK if index == log.commit_index else " ")
        return [line.rstrip() for line in lines]

    def _words(self, box: Box) -> str:
        if box.term is None:
            return box.label
        return f"{term_text(self._engine, box.term)} {box.label}".rstrip()

    # -- SVG ----------------------------------------------------------------------------------------------------------
    def svg(self) -> str:
        """Return a picture with a colour for each term. A box's tooltip has its entry's kind and keys."""
        columns = self._columns(COLUMNS_MAX)
        edges: list[float] = [BOXES_LEFT]
        for index in columns:
            edges.append(edges[-1] + GAP + (self._box_width(index) if index else GAP * 2))
        title = f"The logs of {'Multi-Paxos' if self._engine == PAXOS else 'Raft'}"
        opening = f"Each box is an entry, with its {term_word(self._engine)} and its key."
        picture = Picture(title, opening, max(PICTURE_WIDTH_MIN, round(edges[-1]) + MARGIN))
        places = list(zip(columns, edges, edges[1:], strict=False))
        picture.text(MARGIN, picture.baseline, "index")
        for index, left, right in places:
            picture.text((left + right - GAP) / 2, picture.baseline, f"{index:,}" if index else DOTS, anchor="middle")
        for log in self._nodes:
            top = picture.baseline + GAP
            picture.baseline = top + BOX_HEIGHT
            picture.text(MARGIN, top + 22, log.node, "name", GREY)
            picture.text(MARGIN + 28, top + 22, self._role(log))
            for index, left, right in places:
                if index and (box := self._box(log, index)):
                    self._draw_box(picture, box, left, right - GAP, top)
                if index == log.commit_index:
                    corner, opposite = (right - GAP / 2 - 1.5, top - 3), (right - GAP / 2 + 1.5, top + BOX_HEIGHT + 3)
                    picture.band(GREY, corner, opposite, f"commit index {index:,}", "solid")
        picture.baseline += 26
        for note in ["The bar is the commit index, as that node knows it.", *self._notes(columns)]:
            picture.write(note)
        picture.baseline -= 16
        return picture.finish("")

    def _box_width(self, index: Index) -> float:
        texts = [f"{index:,}"]
        for log in self._nodes:
            if box := self._box(log, index):
                texts += [box.label, term_text(self._engine, box.term)]
        return max(BOX_WIDTH_MIN, GAP + max(map(FONTS[""].width, texts)))

    def _draw_box(self, picture: Picture, box: Box, left: float, right: float, top: float) -> None:
        colour = GREY if box.term is None else self._colours[box.term]
        middle = (left + right) / 2
        if box.term is not None:
            picture.text(middle, top + 15, term_text(self._engine, box.term), "name", colour, "middle")
        picture.text(middle, top + (22 if box.term is None else 30), box.label, "tinted", GREY, "middle")
        picture.band(colour, (left, top), (right, top + BOX_HEIGHT), box.tooltip)


def _label(entry: LogEntry) -> str:
    """Return an entry's first key, with "+" if it has more, or else its kind. Other writes are the cluster's own."""
    if not entry.keys:
        return "" if entry.kind == "write" else entry.kind
    key = escape(entry.keys[0])
    if len(key) > LABEL_CHARACTERS_MAX:
        key = DOTS + key[1 - LABEL_CHARACTERS_MAX :]  # keys tend to differ at their ends
    return key + ("+" if entry.keys[1:] else "")
