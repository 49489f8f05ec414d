"""Chooses, folds and words the rows of a recording of consensus, for `drawing`. Pure.

Each message and mark is in exactly one row, except for hidden heartbeats. A row has several if they are a broadcast,
say the same, or are folded.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Final, NamedTuple

from zcluster.admin.messages.drawing import BLUE, GREEN, GREY, ORANGE, PINK, PURPLE, Arrow, Drawing, Row, Sign, total
from zcluster.admin.messages.folding import ROWS_MAX, SHORT, fold
from zcluster.admin.messages.records import HEARTBEATS, Mark, Message
from zcluster.base.text import engine_words as words
from zcluster.base.text.formatting import plural
from zcluster.config import Settings
from zcluster.system.message_notes import CLIENTS

KEY: Final = "Pink: clients. Purple: election. Blue: replication. Green: disk. Orange: fault, or not on disk."
ENTRIES: Final = frozenset({"AppendRequest", "Accept"})
REPLICATION: Final = ENTRIES | {"AppendReply", "Accepted", "InstallSnapshot"}
CLIENT_ROUTINE: Final = {"Write", "Read", "KeepAlive", "Watch", "Fetch", "Result", "NotLeader", "Busy", "Failed"}
ROUTINE: Final = REPLICATION - {"InstallSnapshot"} | HEARTBEATS | CLIENT_ROUTINE | {"sync", "buffer", "commit"}
"""Any other kind of message or mark is rare."""
AFTER_WRITE: Final = REPLICATION | {"sync", "buffer", "commit", "Result"}
SIGNS: Final = {
    "sync": ("■", GREEN),
    "checkpoint": ("■", GREEN),
    "install": ("■", GREEN),
    "buffer": ("□", ORANGE),
    "commit": ("●", BLUE),
    "role": ("◆", PURPLE),
    "leader": ("◆", PURPLE),
    "membership": ("◆", PURPLE),
}
FAULT_SIGN: Final = ("!", ORANGE)
STATES: Final = {"killed": "down", "died": "down", "paused": "paused", "resumed": "up", "replica_started": "up"}
FATES: Final = {"lost": "lost", "unknown": "no receipt", "duplicate": "duplicate"}
TOGETHER_MS: Final = 4
"""A broadcast takes at most this long. That is shorter than a leader's delay for the followers it can spare."""
LATE_MS: Final = 20

Item = Message | Mark


class _Row(NamedTuple):
    """The `drawn` items have an arrow or a sign, and the words count the `counted` ones. A pause has only `hidden`."""

    at_ms: float
    words: str
    drawn: tuple[Item, ...] = ()
    counted: tuple[Item, ...] = ()
    hidden: tuple[Message, ...] = ()


class Diagram:
    """`roles` has each node's role at the beginning, or "down" or "paused". `faults` are the network's then.

    `answers` has the time of each write's result, by the time of the write.
    """

    def __init__(
        self,
        settings: Settings,
        roles: Mapping[str, str],
        messages: Sequence[Message],
        marks: Sequence[Mark],
        warnings: Sequence[str],
        heartbeats: bool,
        faults: Sequence[str] = (),
        answers: Mapping[float, float] = {},
    ) -> None:
        self._settings = settings
        self._engine = settings.engine
        self._is_paxos = settings.engine == words.PAXOS
        self._roles = roles
        self._messages = messages
        self._marks = marks
        self._warnings = warnings
        self._heartbeats = heartbeats
        self._faults = faults
        self._answers = answers
        self._first_commits: dict[int | None, Mark] = {}  # by term: an election is over when its winner commits
        for mark in marks:
            if mark.kind == "commit" and mark.detail == "leader":
                self._first_commits.setdefault(mark.term, mark)

    def drawing(self) -> Drawing:
        name = "Multi-Paxos" if self._is_paxos else "Raft"
        notable = [f"{node} is {self._role(role)}" for node, role in self._roles.items() if role != "follower"]
        opening = f"At first, {', '.join(notable) or 'no node leads'}."
        if self._faults:
            opening += f" The network already has faults: {'; '.join(self._faults)}."
        kinds = sorted((message.kind for message in self._messages), key=lambda kind: kind in HEARTBEATS)
        lost = [message.kind for message in self._messages if message.fate == "lost"]
        syncs = sorted(f"on {mark.node}" for mark in self._marks if mark.kind == "sync")
        rows, warnings = self._rows()
        return Drawing(
            title=f"{name}, {plural(len(self._roles), 'node')}, durability {self._settings.durability}",
            opening=opening,
            columns={CLIENTS: "up", **self._roles},
            rows=[self._finish(row) for row in rows],
            totals=[total("messages", kinds), total("of which lost", lost), total("syncs", syncs)],
            note=self._note(),
            warnings=[*self._warnings, *warnings],
            key=KEY,
        )

    def _note(self) -> str:
        shown = sum(self._heartbeats or message.kind not in HEARTBEATS for message in self._messages)
        syncs = sum(mark.kind == "sync" for mark in self._marks)
        hidden = " besides heartbeats" if shown < len(self._messages) else ""
        ballot = " Ballot 3.2 is round 3 of replica 2." if self._is_paxos else ""
        return f"{plural(syncs, 'sync')} and {plural(shown, 'message')}{hidden}. Time is not to scale.{ballot}"

    # -- the choice of rows -------------------------------------------------------------------------------------------
    def _rows(self) -> tuple[list[_Row], list[str]]:
        """Return the rows, and a warning if rare ones had to be folded. Then marks go before messages."""
        items: list[Item] = [*self._marks, *self._messages]
        items.sort(key=lambda item: item.at_ms)
        every = list(_join_pauses(_join_repeats(_join_broadcasts(self._word(items)))))
        writes = _writes(every, self._answers)
        for wanted in (self._is_rare, lambda item: isinstance(item, Mark) and self._is_rare(item)):
            rows = fold(every, partial(_draws, wanted), self._count, ROWS_MAX if self._heartbeats else SHORT, writes)
            folded = [item for row in rows if not row.drawn for item in row.counted if self._is_rare(item)]
            if not folded:
                return rows, []
        return rows, [total(f"To fit {ROWS_MAX} rows, these are folded too", (item.kind for item in folded)) + "."]

    def _is_rare(self, item: Item) -> bool:
        is_election = item.detail in ("no-op", "vote") or item is self._first_commits.get(item.term)
        return is_election or item.kind not in ROUTINE

    def _word(self, items: Sequence[Item]) -> Iterator[_Row]:
        """Yield a row for each item. Hidden heartbeats get one if they are alone, fill a pause, or follow a read."""
        previous = ""
        committed: dict[str | None, int] = {}
        for is_hidden, group in groupby(items, lambda item: item.kind in HEARTBEATS and not self._heartbeats):
            if is_hidden:
                hidden = _messages(group)
                is_pause = previous and hidden[-1].at_ms - hidden[0].at_ms > 1.5 * self._settings.heartbeat_ms
                if len(hidden) == len(items) or is_pause or previous == "Read":
                    yield _pause(hidden)
                continue
            for item in group:
                previous = item.kind
                if isinstance(item, Message):
                    yield _Row(item.at_ms, self._message_words(item, committed.get(item.sender, 0)), (item,))
                    continue
                if item.kind == "commit":
                    committed[item.node] = item.index or 0
                yield _Row(item.at_ms, self._mark_words(item), (item,))

    def _count(self, run: Sequence[_Row]) -> _Row:
        """Return the row that stands for a run of rows."""
        items = tuple(item for row in run for item in row.drawn + row.counted)
        messages = _messages(items)
        kinds = Counter(item.kind for item in items)
        writes = sum(message.writes or 1 for message in messages if message.kind == "Write")
        counts = {"write": writes, "read": kinds["Read"], "sync": kinds["sync"], "message": len(messages)}
        text = ", ".join(plural(count, noun) for noun, count in counts.items() if count) or plural(len(run), "row")
        commits = [item.index or 0 for item in items if item.kind == "commit"]
        reached = f"; commits up to {'slot' if self._is_paxos else 'index'} {max(commits)}" if commits else ""
        return _Row(run[0].at_ms, f"(folded: {text}{_losses(messages)}{reached})", counted=items)

    def _finish(self, row: _Row) -> Row:
        colour = min(map(_colour, row.drawn), default=GREY)  # grey is the last: only if all messages are lost
        mark = row.drawn[0] if row.drawn else None
        if isinstance(mark, Mark):
            node = mark.node if mark.node in self._roles else None
            sign = Sign(node, SIGNS.get(mark.kind, FAULT_SIGN)[0], mark.took_ms)
            states = {node: STATES[mark.kind]} if node and changes_state(mark) else {}
            if mark.kind == "power_cut":
                states = dict.fromkeys(self._roles, "down")
            return Row(row.at_ms, row.words, colour, signs=[sign], states=states)
        arrows = []
        for one in _messages(row.drawn):
            slopes = len(row.drawn) == 1 and (len(self._roles) <= 3 or _delay_ms(one) >= LATE_MS)  # or they tangle
            arrows.append(Arrow(one.sender, one.receiver, one.received_ms if slopes else None, _fate(one)))
        return Row(row.at_ms, _row_words(row), colour, arrows)

    # -- the words of one item ----------------------------------------------------------------------------------------
    def _role(self, role: str) -> str:
        if role == "pre_candidate":
            return "asking if it could win"
        return words.role_word(self._engine, role)

    def _span(self, item: Item) -> str:
        one, many = ("slot", "slots") if self._is_paxos else ("index", "indexes")
        if item.index is None:
            return "" if item.first_index is None else f"{many} from {item.first_index}"
        if item.kind in ("PreVoteRequest", "VoteRequest", "TrialPrepare"):
            return f"last {one} {item.index}"
        if item.kind == "InstallSnapshot":
            return f"checkpoint {item.index}{_size(item)}"
        span = (
            f"{one} {item.index}"
            if item.first_index in (None, item.index)
            else f"{many} {item.first_index}-{item.index}"
        )
        is_plain = item.writes == 1 and item.kind in ("sync", "buffer")
        return f"{span} ({plural(item.writes, 'write')})" if item.writes and not is_plain else span

    def _message_words(self, message: Message, committed: int) -> str:
        facts = ["" if message.term is None else words.term_phrase(self._engine, message.term), self._span(message)]
        facts.append(message.detail)
        if message.kind == "Write" and message.writes and message.writes > 1:
            facts.append(plural(message.writes, "write"))
        if message.kind in ENTRIES and message.first_index and (message.index or 0) <= committed:
            facts.append("already committed")
        if message.sent_ms is None and message.sender != CLIENTS:
            facts.append(f"read now, sent before {message.sender} recorded")
        return f"{message.kind}: {', '.join(filter(None, facts))}" if any(facts) else message.kind

    def _mark_words(self, mark: Mark) -> str:
        node, span = mark.node, self._span(mark)
        term = words.term_phrase(self._engine, mark.term)
        if mark.kind == "role" and mark.detail == "pre_candidate":
            return f"{node} first asks if it could win ({'trial' if self._is_paxos else 'pre-vote'})"
        if mark.kind == "role":
            return f"{node} is now {self._role(mark.detail)}" + (
                f", {term}" if mark.detail in ("candidate", "leader") else ""
            )
        if mark.kind == "sync":
            vote = mark.detail and ("its promise" if self._is_paxos else "its term and vote")
            took = "" if mark.took_ms is None else f" in {mark.took_ms:.1f} ms"
            return f"{node} has synced {', '.join(filter(None, [vote, span])) or 'its log'}{took}"
        if mark.kind == "buffer":
            return f"{node} buffers {span or 'a record'}, not yet on disk"
        if mark.kind == "discard":
            return f"{node} discards {span} of {term}, never committed"
        if mark.kind == "install":
            return f"{node} installs checkpoint {mark.index}{_size(mark)}, which replaces its log up to there"
        if mark.kind != "commit":
            return mark.detail + _size(mark)
        if mark.detail != "leader":
            return f"{node} learns of the commit of {span}"
        if mark.disks == 0:
            return f"{node} commits {span}, which is on NO disk: a power cut now can lose it"
        return f"{node} commits {span}" + (f", which is on {plural(mark.disks, 'disk')}" if mark.disks else "")


# -- rows of several items --------------------------------------------------------------------------------------------
def _join_broadcasts(rows: Iterable[_Row]) -> list[_Row]:
    """Return one row for each broadcast. Receivers may act before it is complete, so only its sender's rows end it."""
    joined: list[_Row] = []
    latest: dict[str | None, int] = {}  # the number of each node's last row
    for row in rows:
        node = next((item.sender if isinstance(item, Message) else item.node for item in row.drawn), None)
        if node in latest and node != CLIENTS and _continues(joined[latest[node]], row):
            earlier = joined[latest[node]]
            joined[latest[node]] = earlier._replace(drawn=earlier.drawn + row.drawn)
        else:
            latest[node] = len(joined)
            joined.append(row)
    return joined


def _continues(earlier: _Row, row: _Row) -> bool:
    receivers = [message.receiver for message in _messages(earlier.drawn + row.drawn)]
    is_together = row.at_ms - earlier.at_ms <= TOGETHER_MS
    return is_together and earlier.words == row.words and len(set(receivers)) == len(earlier.drawn) + 1


def _join_repeats(rows: Iterable[_Row]) -> Iterator[_Row]:
    """Draw equal messages between the same nodes once, unless a fault or a new candidacy lies between them.

    Each receiver counts by itself, because a leader repeats its requests to them at different times. Messages of
    clients are not repetitions, and share a row only if nothing lies between them.
    """
    joined: list[tuple[_Row, list[Item]]] = []
    repeats_of: dict[object, list[Item]] = {}
    faults = 0
    candidacies: Counter[str | None] = Counter()
    for number, (_, stretch) in enumerate(groupby(rows, lambda row: _ends(row) or object())):
        for row in stretch:
            drawn: list[Item] = []
            repeats: list[Item] = []
            for item in row.drawn:
                if isinstance(item, Mark):
                    faults += item.kind not in SIGNS and item.kind != "peer_exited"
                    candidacies[item.node] += item.detail == "pre_candidate"
                    drawn.append(item)
                    continue
                asker = item.receiver if item.kind in ("PreVoteReply", "TrialPromise") else item.sender
                is_routine = item.kind in HEARTBEATS or CLIENTS in (item.sender, item.receiver)
                period = number if is_routine else (faults, candidacies[asker])
                key = item.sender, item.receiver, _fate(item), row.words, period
                repeats_of.get(key, drawn).append(item)
                repeats_of.setdefault(key, repeats)
            if drawn or not row.drawn:
                joined.append((row._replace(drawn=tuple(drawn)), repeats))
    return (row._replace(counted=tuple(repeats)) for row, repeats in joined)


def _join_pauses(rows: Iterable[_Row]) -> Iterator[_Row]:
    """Yield one row for the pauses between repetitions, which have no rows of their own."""
    for _, (first, *others) in groupby(rows, lambda row: bool(row.hidden) or object()):
        yield _pause([one for row in (first, *others) for one in row.hidden]) if others else first


def _pause(hidden: Sequence[Message]) -> _Row:
    return _Row(hidden[0].at_ms, f"({plural(len(hidden), 'heartbeat message')}{_losses(hidden)})", hidden=(*hidden,))


def _writes(rows: Sequence[_Row], answers: Mapping[float, float]) -> list[range]:
    """Return the rows of each write: up to its result, and the replication that follows. Overlapping ones are one."""
    found: list[range] = []
    answered_ms = 0.0
    for number, row in enumerate(rows):
        kinds = {item.kind for item in row.drawn}
        if found and found[-1].stop == number and (row.at_ms <= answered_ms or kinds & AFTER_WRITE):
            found[-1] = range(found[-1].start, number + 1)
        elif "Write" in kinds:
            found.append(range(number, number + 1))
        if "Write" in kinds:
            answered_ms = max(answered_ms, *(answers.get(item.at_ms, 0) for item in row.drawn + row.counted))
    return found


def _ends(row: _Row) -> tuple[object, ...]:
    """Return what two rows of messages must share to be equal, or nothing for any other row."""
    messages = [one for one in _messages(row.drawn) if one.kind not in HEARTBEATS]
    return tuple((one.sender, one.receiver, _fate(one), row.words) for one in messages)


def _row_words(row: _Row) -> str:
    """Return a row's words, with what has become of its messages, and how often they were sent."""
    messages = _messages(row.drawn)
    facts = [row.words]
    for fate, said in FATES.items():
        if names := [one.receiver for one in messages if _fate(one) == fate]:
            facts.append(said if len(names) == len(messages) else f"{said} for {' '.join(names)}")
    late = [one for one in messages if _delay_ms(one) >= LATE_MS]
    if late:
        facts.append("read by " + ", ".join(f"{one.receiver} after {_delay_ms(one):,.0f} ms" for one in late))
    if not (messages and row.counted):
        return ", ".join(facts)
    span_ms = row.counted[-1].at_ms - row.at_ms
    within = f" in {span_ms:,.0f} ms" if span_ms >= 1 else ""
    times = Counter(one.receiver for one in _messages(row.drawn + row.counted)).values()
    return f"{', '.join(facts)} ({'up to ' * (min(times) < max(times))}{max(times):,} times{within})"


def _messages(items: Iterable[Item]) -> list[Message]:
    return [item for item in items if isinstance(item, Message)]


def _delay_ms(message: Message) -> float:
    return (message.received_ms or 0) - message.at_ms


def _draws(wanted: Callable[[Item], bool], row: _Row) -> bool:
    return any(map(wanted, row.drawn))


def _losses(messages: Iterable[Message]) -> str:
    lost = sum(message.fate == "lost" for message in messages)
    return f", {lost:,} lost" if lost else ""


def _size(item: Item) -> str:
    return "" if item.size_bytes is None else f" ({plural(item.size_bytes, 'byte')})"


def changes_state(mark: Mark) -> bool:
    """Return whether a node's lifeline changes. After any other signal than SIGKILL, it runs until it has exited."""
    return mark.kind in STATES and (mark.kind != "killed" or "SIGKILL" in mark.detail)


def _fate(message: Message) -> str:
    """Return the fate to draw. No client records, so a reply would always look doubtful."""
    return "arrived" if message.receiver == CLIENTS else message.fate


def _colour(item: Item) -> int:
    if isinstance(item, Mark):
        return ORANGE if item.disks == 0 else SIGNS.get(item.kind, FAULT_SIGN)[1]
    if item.kind in HEARTBEATS or _fate(item) == "lost":
        return GREY
    if CLIENTS in (item.sender, item.receiver):
        return PINK
    return BLUE if item.kind in REPLICATION else PURPLE
