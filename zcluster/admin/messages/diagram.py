"""A recording as a sequence diagram, in text and in SVG. Pure.

Both forms have the same rows, one for each message or mark, in the order of time. The words stand beside the columns,
so that they need no abbreviations however many nodes there are.
"""

from __future__ import annotations

import math
import textwrap
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from zcluster.admin.messages.records import HEARTBEATS, Mark, Message
from zcluster.config import Settings
from zcluster.system.message_notes import CLIENTS
from zcluster.text import engine_words as words
from zcluster.text.formatting import plural
from zcluster.text.svg import LINE_HEIGHT, MARGIN, WIDTH, Picture, Place

ROWS_MAX: Final = 500
TEXT_WIDTH: Final = 80
COLUMN_WIDTH: Final = 6
TIMES_RIGHT, COLUMNS_LEFT, COLUMNS_RIGHT, WORDS_LEFT = 68, 104, 372, 408

BLUE, ORANGE, GREEN, PURPLE, PINK, GREY = range(6)
KEY: Final = "Pink: clients. Purple: election. Blue: replication. Green: disk. Orange: fault, or not on disk."
REPLICATION: Final = frozenset({"AppendRequest", "AppendReply", "Accept", "Accepted", "InstallSnapshot"})
SIGNS: Final = {
    "sync": ("■", GREEN),
    "checkpoint": ("■", GREEN),
    "buffer": ("□", ORANGE),
    "commit": ("●", BLUE),
    "role": ("◆", PURPLE),
}
FAULT_SIGN: Final = ("!", ORANGE)
STATES: Final = {"killed": "down", "died": "down", "paused": "paused", "resumed": "up", "replica_started": "up"}
LIFELINES: Final = {"down": " ", "paused": "┊"}
TIPS: Final = {"lost": "x", "unknown": "?"}


class _Row(NamedTuple):
    """`item` is None for folded heartbeats. `states` tells which nodes are down or paused from here on."""

    at_ms: float
    item: Message | Mark | None
    words: str
    states: Mapping[str, str]


class Diagram:
    """`roles` has each node's role at the beginning, or "down" or "paused". `faults` are the network's then."""

    def __init__(
        self,
        settings: Settings,
        roles: Mapping[str, str],
        messages: Sequence[Message],
        marks: Sequence[Mark],
        warnings: Sequence[str],
        heartbeats: bool,
        faults: Sequence[str] = (),
    ) -> None:
        self._engine = settings.engine
        self._is_paxos = settings.engine == words.PAXOS
        self._roles = roles
        self._heartbeat_ms = settings.heartbeat_ms
        self._columns = [CLIENTS, *roles]
        name = "Multi-Paxos" if self._is_paxos else "Raft"
        self._title = f"{name}, {plural(len(roles), 'node')}, durability {settings.durability}"
        notable = [f"{node} is {self._role(role)}" for node, role in roles.items() if role != "follower"]
        self._beginning = f"At first, {', '.join(notable) or 'no node leads'}."
        if faults:
            self._beginning += f" The network already has faults: {'; '.join(faults)}."
        self._notes = list(self._explain(messages, heartbeats))
        items: list[Message | Mark] = [*marks, *messages]
        items.sort(key=lambda item: item.at_ms)
        rows = list(_fold_repeats(self._fold(items, heartbeats)))
        self._rows = rows[:ROWS_MAX]
        self._times = [row.at_ms for row in self._rows]
        self._warnings = list(warnings)
        if len(rows) > ROWS_MAX:
            self._warnings.append(f"{len(rows) - ROWS_MAX:,} more rows are not drawn. The counts and JSON have them.")
        self._totals = [
            _total("messages", sorted((message.kind for message in messages), key=lambda kind: kind in HEARTBEATS)),
            _total("of which lost", [message.kind for message in messages if message.fate == "lost"]),
            _total("syncs", sorted(f"on {mark.node}" for mark in marks if mark.kind == "sync")),
        ]

    # -- rows and their words -----------------------------------------------------------------------------------------
    def _fold(self, items: Sequence[Message | Mark], heartbeats: bool) -> Iterator[_Row]:
        """Yield the rows. Folded heartbeats get one if they are all there is, fill a pause, or follow a read."""
        states = dict(self._roles)
        previous = ""
        for is_folded, group in groupby(items, lambda item: item.kind in HEARTBEATS and not heartbeats):
            if is_folded:
                folded = [item for item in group if isinstance(item, Message)]
                lost = sum(message.fate == "lost" for message in folded)
                text = plural(len(folded), "heartbeat message") + (f", {lost} lost" if lost else "")
                is_pause = previous and folded[-1].at_ms - folded[0].at_ms > 1.5 * self._heartbeat_ms
                if len(folded) == len(items) or is_pause or previous == "Read":
                    yield _Row(folded[0].at_ms, None, f"({text})", states)
                continue
            for item in group:
                if isinstance(item, Mark) and item.node and item.kind in STATES:
                    states = states | {item.node: STATES[item.kind]}
                text = self._mark_words(item) if isinstance(item, Mark) else self._message_words(item)
                yield _Row(item.at_ms, item, text, states)
                previous = item.kind

    def _explain(self, messages: Sequence[Message], heartbeats: bool) -> Iterator[str]:
        """Yield what the reader of a picture cannot tell from its rows."""
        leader, follower = self._role("leader"), self._role("follower")
        if not heartbeats and len(self._roles) > 1:
            yield f"Heartbeats are hidden (--heartbeats draws them). They also tell the {follower}s of commits."
        if len({one.receiver for one in messages if one.kind in ("AppendRequest", "Accept") and one.received_ms}) > 1:
            yield f"The {leader} may send an entry later to {follower}s that its quorum does not need, to save work."
        if self._is_paxos:
            yield "A ballot is a round and its proposer's number: ballot 3.2 is round 3, begun by replica 2."

    def _role(self, role: str) -> str:
        if role == "pre_candidate":
            return "asking if it could win"
        return words.role_word(self._engine, role)

    def _span(self, item: Message | Mark) -> str:
        one, many = ("slot", "slots") if self._is_paxos else ("index", "indexes")
        if item.index is None:
            return "" if item.first_index is None else f"{many} from {item.first_index}"
        if item.kind in ("PreVoteRequest", "VoteRequest", "TrialPrepare"):
            return f"last {one} {item.index}"
        if item.first_index in (None, item.index):
            return f"{one} {item.index}"
        return f"{many} {item.first_index}-{item.index}"

    def _message_words(self, message: Message) -> str:
        term = "" if message.term is None else words.term_phrase(self._engine, message.term)
        fate = {"arrived": "", "unknown": "no receipt"}.get(_fate(message), message.fate)
        if message.sent_ms is None and message.sender != CLIENTS:
            fate = f"read now, sent before {message.sender} recorded"
        facts = ", ".join(filter(None, [term, self._span(message), message.detail, fate]))
        return f"{message.kind}: {facts}" if facts else message.kind

    def _mark_words(self, mark: Mark) -> str:
        node, span = mark.node, self._span(mark)
        if mark.kind == "role" and mark.detail == "pre_candidate":
            return f"{node} first asks if it could win ({'trial' if self._is_paxos else 'pre-vote'})"
        if mark.kind == "role":
            term = f", {words.term_phrase(self._engine, mark.term)}" if mark.detail in ("candidate", "leader") else ""
            return f"{node} is now {self._role(mark.detail)}{term}"
        if mark.kind == "sync":
            vote = mark.detail and ("its promise" if self._is_paxos else "its term and vote")
            took = "" if mark.took_ms is None else f" in {mark.took_ms:.1f} ms"
            return f"{node} has synced {', '.join(filter(None, [vote, span])) or 'its log'}{took}"
        if mark.kind == "buffer":
            return f"{node} buffers {span or 'a record'}, not yet on disk"
        if mark.kind != "commit":
            return mark.detail
        if mark.detail != "leader":
            return f"{node} learns of the commit of {span}"
        if mark.disks == 0:
            return f"{node} commits {span}, which is on NO disk: a power cut now can lose it"
        return f"{node} commits {span}" + (f", which is on {plural(mark.disks, 'disk')}" if mark.disks else "")

    def _time(self, row: _Row) -> str:
        return f"{row.at_ms - self._times[0]:.2f}"

    # -- text ---------------------------------------------------------------------------------------------------------
    def text(self) -> str:
        names = "".join(node.ljust(COLUMN_WIDTH) for node in self._roles)
        lines = textwrap.wrap(f"{self._title}. {self._beginning}", TEXT_WIDTH)
        lines += ["", f"      ms clients {names}"]
        for row in self._rows:
            lifelines = (" " * (COLUMN_WIDTH - 1)).join(
                LIFELINES.get(row.states.get(name, ""), "│") for name in self._columns
            )
            left = f"{self._time(row):>8}   {self._draw_in(lifelines, row.item)}  "
            for part in textwrap.wrap(row.words, max(TEXT_WIDTH - len(left), 45)):
                lines.append(left + part)
                left = f"{lifelines}  ".rjust(len(left))
        lines.append("")
        for paragraph in [*self._totals, *(f"warning: {warning}" for warning in self._warnings)]:
            lines += textwrap.wrap(paragraph, TEXT_WIDTH, subsequent_indent="  ")
        return "\n".join(line.rstrip() for line in lines).replace("\N{NO-BREAK SPACE}", " ")

    def _draw_in(self, lifelines: str, item: Message | Mark | None) -> str:
        cells = list(lifelines)
        if isinstance(item, Message):
            start, end = (COLUMN_WIDTH * self._columns.index(name) for name in (item.sender, item.receiver))
            step = 1 if end > start else -1
            tip = TIPS.get(_fate(item))
            for place in range(start, end, step):
                cells[place] = "╌" if tip else "─"
            cells[start] = "├" if step > 0 else "┤"
            cells[end - step] = tip or (">" if step > 0 else "<")
        elif item is not None and item.node and item.node in self._roles:
            cells[COLUMN_WIDTH * self._columns.index(item.node)] = SIGNS.get(item.kind, FAULT_SIGN)[0]
        elif item is not None:
            cells[COLUMN_WIDTH:] = "═" * (len(cells) - COLUMN_WIDTH)
        return "".join(cells)

    # -- SVG ----------------------------------------------------------------------------------------------------------
    def svg(self) -> str:
        picture = Picture(self._title, self._beginning)
        picture.warn(self._warnings)
        picture.text(TIMES_RIGHT, picture.baseline, "ms", anchor="end")
        for name in self._columns:
            picture.text(self._x(name), picture.baseline, name, "" if name == CLIENTS else "name", GREY, "middle")
        picture.baseline += LINE_HEIGHT + 4
        levels = [self._write_row(picture, row, is_shaded=number % 2 == 0) for number, row in enumerate(self._rows)]
        for row, y in zip(self._rows, levels, strict=True):
            item = row.item
            if isinstance(item, Message):
                arrival = max(y, self._level(item.received_ms or 0, levels)) if item.sent_ms is not None else y
                _arrow(picture, item, (self._x(item.sender), y), (self._x(item.receiver), arrival))
            elif item is not None and item.node and item.node in self._roles:
                x = self._x(item.node)
                if item.took_ms:
                    picture.band(GREEN, (x - 5, self._level(item.at_ms - item.took_ms, levels)), (x + 5, y))
                picture.text(x, y + 4, SIGNS.get(item.kind, FAULT_SIGN)[0], "name", _colour(item), "middle")
            elif item is not None:
                picture.polyline(ORANGE, [(self._x(self._columns[1]) - 12, y), (COLUMNS_RIGHT + 12, y)])
        picture.baseline += 8
        for paragraph in [*self._totals, *self._notes, "Time runs down, not to scale."]:
            picture.write(paragraph)
        return picture.finish(KEY)

    def _write_row(self, picture: Picture, row: _Row, *, is_shaded: bool) -> float:
        """Add a row's time, words and lifelines, and return its level."""
        top = picture.baseline - 14
        picture.text(TIMES_RIGHT, picture.baseline, self._time(row), anchor="end")
        picture.write(row.words, "tinted", _colour(row.item), WORDS_LEFT)
        bottom = picture.baseline - 14
        if is_shaded:
            picture.band(GREY, (MARGIN / 2, top), (WIDTH - MARGIN / 2, bottom), name="faint")
        for name in self._columns:
            state = row.states.get(name)
            if state != "down":
                ends = [(self._x(name), top), (self._x(name), bottom)]
                picture.polyline(GREY, ends, "lifeline dashed" if state == "paused" else "lifeline")
        return top + LINE_HEIGHT / 2

    def _x(self, name: str) -> float:
        return COLUMNS_LEFT + (COLUMNS_RIGHT - COLUMNS_LEFT) * self._columns.index(name) / max(1, len(self._roles))

    def _level(self, at_ms: float, levels: Sequence[float]) -> float:
        """Return the level of a time, between those of the rows before and after it."""
        after = bisect_left(self._times, at_ms)
        if after in (0, len(levels)):
            return levels[max(0, after - 1)]
        share = (at_ms - self._times[after - 1]) / (self._times[after] - self._times[after - 1])
        return levels[after - 1] + share * (levels[after] - levels[after - 1])


def _fold_repeats(rows: Iterable[_Row]) -> Iterator[_Row]:
    """Yield one row for equal messages between two nodes, unless a fault or a new candidacy lies between them."""
    alike: dict[object, list[_Row]] = {}
    faults = 0
    candidacies: Counter[str | None] = Counter()
    for number, row in enumerate(rows):
        item = row.item
        key: object = number
        if isinstance(item, Mark):
            faults += item.kind not in SIGNS and item.kind != "peer_exited"
            candidacies[item.node] += item.detail == "pre_candidate"
        elif item is not None and item.kind not in HEARTBEATS and CLIENTS not in (item.sender, item.receiver):
            asker = item.receiver if item.kind in ("PreVoteReply", "TrialPromise") else item.sender
            key = (item.sender, item.receiver, row.words, faults, candidacies[asker])
        alike.setdefault(key, []).append(row)
    for first, *repeats in alike.values():
        more = f" ({len(repeats) + 1:,} times in {repeats[-1].at_ms - first.at_ms:,.0f} ms)" if repeats else ""
        yield first._replace(words=first.words + more)


def _total(heading: str, names: Sequence[str]) -> str:
    counts = (f"{count:,} {name}".replace(" ", "\N{NO-BREAK SPACE}") for name, count in Counter(names).items())
    return f"{heading}: {', '.join(counts) or 'none'}"


def _fate(message: Message) -> str:
    """Return the fate to draw. No client records, so a reply would always look doubtful."""
    return "arrived" if message.receiver == CLIENTS else message.fate


def _colour(item: Message | Mark | None) -> int:
    if isinstance(item, Mark):
        return ORANGE if item.disks == 0 else SIGNS.get(item.kind, FAULT_SIGN)[1]
    if item is None or item.kind in HEARTBEATS or _fate(item) == "lost":
        return GREY
    if CLIENTS in (item.sender, item.receiver):
        return PINK
    return BLUE if item.kind in REPLICATION else PURPLE


def _arrow(picture: Picture, message: Message, start: Place, end: Place) -> None:
    colour = _colour(message)
    x, y = end
    angle = math.atan2(y - start[1], x - start[0])
    if tip := TIPS.get(_fate(message)):
        picture.polyline(colour, [start, (x - 20 * math.cos(angle), y)], "thin dashed")
        picture.text(x - 14 * math.cos(angle), y + 3.5, tip, "name", ORANGE, "middle")
        return
    left, right = ((x - 8 * math.cos(angle + turn), y - 8 * math.sin(angle + turn)) for turn in (-0.45, 0.45))
    picture.polyline(colour, [start, end, left, end, right])
