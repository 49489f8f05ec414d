"""Chooses, folds and words the rows of a recording of consensus, for `drawing`. Pure."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import groupby
from typing import Final, NamedTuple

from zcluster.admin.messages.drawing import BLUE, GREEN, GREY, ORANGE, PINK, PURPLE, Arrow, Drawing, Row, Sign, total
from zcluster.admin.messages.folding import ROWS_MAX
from zcluster.admin.messages.records import HEARTBEATS, Mark, Message
from zcluster.config import Settings
from zcluster.system.message_notes import CLIENTS
from zcluster.text import engine_words as words
from zcluster.text.formatting import plural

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


class _Row(NamedTuple):
    """`item` is None for folded heartbeats."""

    at_ms: float
    item: Message | Mark | None
    words: str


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
        self._warnings = list(warnings)
        if len(rows) > ROWS_MAX:
            self._warnings.append(f"{len(rows) - ROWS_MAX:,} more rows are not drawn. The counts and JSON have them.")
        self._totals = [
            total("messages", sorted((message.kind for message in messages), key=lambda kind: kind in HEARTBEATS)),
            total("of which lost", [message.kind for message in messages if message.fate == "lost"]),
            total("syncs", sorted(f"on {mark.node}" for mark in marks if mark.kind == "sync")),
        ]

    # -- rows and their words -----------------------------------------------------------------------------------------
    def _fold(self, items: Sequence[Message | Mark], heartbeats: bool) -> Iterator[_Row]:
        """Yield the rows. Folded heartbeats get one if they are all there is, fill a pause, or follow a read."""
        previous = ""
        for is_folded, group in groupby(items, lambda item: item.kind in HEARTBEATS and not heartbeats):
            if is_folded:
                folded = [item for item in group if isinstance(item, Message)]
                lost = sum(message.fate == "lost" for message in folded)
                text = plural(len(folded), "heartbeat message") + (f", {lost} lost" if lost else "")
                is_pause = previous and folded[-1].at_ms - folded[0].at_ms > 1.5 * self._heartbeat_ms
                if len(folded) == len(items) or is_pause or previous == "Read":
                    yield _Row(folded[0].at_ms, None, f"({text})")
                continue
            for item in group:
                text = self._mark_words(item) if isinstance(item, Mark) else self._message_words(item)
                yield _Row(item.at_ms, item, text)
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

    def drawing(self) -> Drawing:
        return Drawing(
            title=self._title,
            opening=self._beginning,
            columns={CLIENTS: "up", **self._roles},
            rows=[self._finish(row) for row in self._rows],
            totals=self._totals,
            notes=[*self._notes, "Time runs down, not to scale."],
            warnings=self._warnings,
            key=KEY,
        )

    def _finish(self, row: _Row) -> Row:
        item = row.item
        plain = Row(row.at_ms, row.words, _colour(item))
        if isinstance(item, Message):
            return plain._replace(arrows=[Arrow(item.sender, item.receiver, item.received_ms, _fate(item))])
        if item is None:
            return plain
        node = item.node if item.node in self._roles else None
        states = {node: STATES[item.kind]} if node and item.kind in STATES else {}
        return plain._replace(signs=[Sign(node, SIGNS.get(item.kind, FAULT_SIGN)[0], item.took_ms)], states=states)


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
