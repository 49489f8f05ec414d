"""The reader's end of a recording: see `system.message_notes`.

A thread empties the pipe at intervals, since waking for each note would take the processor from the nodes.
"""

from __future__ import annotations

import secrets
import threading
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Final, Self

import msgspec

from zcluster import config, events, platform
from zcluster.admin.access import ANSWER_S, Access
from zcluster.admin.messages import matching
from zcluster.admin.messages.diagram import Diagram
from zcluster.admin.messages.drawing import Drawing
from zcluster.admin.messages.records import HEARTBEATS, Mark, Message
from zcluster.base import problems, wire
from zcluster.base.types import MS, NEVER, SECOND, Nanoseconds
from zcluster.errors import Conflict, NotRunning, NotSupported, StorageError
from zcluster.guest.unfaked import os
from zcluster.platform.clock import monotonic_ns
from zcluster.status.network import Network, describe_network, explain_network
from zcluster.status.replies import FaultRule
from zcluster.system import guests
from zcluster.system.ask import ask
from zcluster.system.message_notes import CLIENTS, PIPES, Note
from zcluster.text.formatting import natural_key

NOTES_MAX: Final = 100_000
PIPE_BYTES: Final = 1 << 20
READ_EVERY_S: Final = 0.01
ASK_EVERY_S: Final = 0.05
IN_FLIGHT: Final[Nanoseconds] = 100 * MS
"""A message counts as lost if its receiver ran this much later, beyond any injected delay, and did not have it."""
ELECTIONS_MAX: Final = 8
"""After its block, a recording goes on for at most this many election timeouts."""
ONLY_EVENTS: Final = "from here on, only faults and other events are recorded"

Statuses = dict[str, dict[str, Any]]


class Messages:
    """The recording that `Cluster.messages` returns. It is filled when its `with` block ends.

    `print` shows its sequence diagram, and a notebook shows the picture.

    Attributes:
        messages: The messages, in the order of sending.
        marks: The syncs, commits, changes of role, checkpoints and faults, in order.
        counts: The number of messages of each kind, heartbeats included.
        syncs: The number of syncs of each node's log.
        warnings: What the recording lacks, in sentences. It is empty if the recording is complete.
    """

    def __init__(self, cluster: Access, *, heartbeats: bool, settle: bool) -> None:
        self.messages: list[Message] = []
        self.marks: list[Mark] = []
        self.counts: Counter[str] = Counter()
        self.syncs: Counter[str] = Counter()
        self.warnings: list[str] = []
        self._cluster = cluster
        self._heartbeats = heartbeats
        self._settle = settle
        self._settings = cluster.spec.settings
        self._patience: Nanoseconds = ELECTIONS_MAX * self._settings.election_timeout_ms * MS
        self._path = cluster.directory / PIPES.replace("*", secrets.token_hex(6))
        self._data = bytearray()
        self._stop = threading.Event()
        self._reader = threading.Thread(target=self._read, name="zcluster-messages", daemon=True)
        self._cut_by = ""  # why the recording has ended early
        self._delay: Nanoseconds = 0  # the longest injected one, from node to node
        self._unrecorded: set[str] = set()
        self._roles: dict[str, str] = {}  # at the beginning
        self._faults: list[str] = []  # of the network, at the beginning
        self._all: list[Message] = []

    def __enter__(self) -> Self:
        cluster = self._cluster
        command = config.command(cluster.directory)
        guests.require_owner(cluster.directory, "record its messages")
        if self._reader.ident is not None:
            raise Conflict("this recording has been used; call messages() again for a new one")
        if not cluster.running:
            raise NotRunning(f"cluster {cluster.name!r} is stopped; start it: {command} up")
        self._open()
        try:
            self._roles = cluster.conditions()
            statuses = self._ask()
            if statuses and self._unrecorded.issuperset(statuses):
                raise NotSupported(f"the nodes run an older release, which cannot record; run: {command} restart")
        except BaseException:
            self._close()
            raise
        self._unrecorded.update(name for name, role in self._roles.items() if role == "up" and name not in statuses)
        self._roles.update({name: status["role"] for name, status in statuses.items()})
        names = list(self._roles)
        self._faults = [problems.text(fault) for fault in explain_network(_network(names, statuses), names)]
        self._earlier_event = events.recent(cluster.directory)[-1:]
        self._began = monotonic_ns()
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        ended = NEVER
        try:
            if self._settle and kind is None:
                self._wait_until_settled()
            ended = monotonic_ns()
            self._ask()
            self._stop.wait(min(IN_FLIGHT + self._delay, self._patience) / SECOND)
            self._ask()
        finally:
            self._close()
            self._assemble(min(ended, monotonic_ns()) - self._began)

    def svg(self) -> str:
        """Return the sequence diagram as the text of an SVG file."""
        return self._drawing().svg()

    def to_json(self) -> dict[str, Any]:
        """Return the fields that `zcluster messages --json` prints."""
        return {
            "engine": self._settings.engine,
            "durability": self._settings.durability,
            "nodes": list(self._roles),
            "messages": msgspec.to_builtins(self.messages),
            "marks": msgspec.to_builtins(self.marks),
            "counts": dict(self.counts),
            "syncs": dict(self.syncs),
            "warnings": self.warnings,
        }

    def __str__(self) -> str:
        return self._drawing().text()

    def _repr_svg_(self) -> str:
        return self.svg()

    def _drawing(self) -> Drawing:
        return Diagram(
            self._settings, self._roles, self._all, self.marks, self.warnings, self._heartbeats, self._faults
        ).drawing()

    # -- the pipe -----------------------------------------------------------------------------------------------------
    def _open(self) -> None:
        unseen = self._path.with_suffix(".new")  # a node would remove a pipe that has no reader yet
        try:
            os.mkfifo(unseen, 0o600)
            self._pipe = os.open(unseen, os.O_RDONLY | os.O_NONBLOCK)
            os.rename(unseen, self._path)
        except OSError as error:
            raise StorageError(f"a recording needs a named pipe in {unseen.parent}: {error.strerror}") from None
        platform.grow_pipe(self._pipe, PIPE_BYTES)
        self._reader.start()

    def _read(self) -> None:
        count, is_last = 0, False
        while not is_last and not self._cut_by:
            is_last = self._stop.wait(READ_EVERY_S)
            if not os.path.exists(self._path):
                self._cut_by = "the cluster was stopped, or its nodes wrote faster than this process could read"
            with suppress(BlockingIOError):
                data = os.read(self._pipe, PIPE_BYTES)
                self._data += data
                count += data.count(b"\n")
            if count >= NOTES_MAX:
                self._cut_by = "the recording was full"
        self._stop.set()
        with suppress(OSError):
            os.unlink(self._path)
        os.close(self._pipe)

    def _close(self) -> None:
        self._stop.set()
        self._reader.join()

    # -- the nodes ----------------------------------------------------------------------------------------------------
    def _ask(self) -> Statuses:
        """Have the running nodes look for the pipe, and return their statuses."""
        cluster = self._cluster
        names = cluster.answering()
        answers = ask(cluster.spec, names, wire.STATUS, wire.MESSAGES, timeout_s=ANSWER_S, still=cluster.answering)
        statuses = {name: wire.decode(body) for name, (kind, body) in answers.items() if kind == wire.RESULT}
        for name, status in statuses.items():
            if "quorum_time" not in status:
                self._unrecorded.add(name)
            for rule in status.get("faults", ()):
                self._delay = max(self._delay, round(2 * rule["delay_ms"] * MS))
        return statuses

    def _wait_until_settled(self) -> None:
        """Wait until a quorum has confirmed a leader again, all it reaches have its commits, and all have synced."""
        since = monotonic_ns()
        give_up = since + self._patience
        statuses: Statuses = {}

        def wait(missing: Callable[[], Sequence[str]], otherwise: str) -> bool:
            nonlocal statuses
            while names := missing():
                if monotonic_ns() > give_up:
                    self.warnings.append(f"The recording ended before {otherwise.format(', '.join(names))}.")
                    return False
                time.sleep(ASK_EVERY_S)  # also after an early end, since events still tell of an election
                if not self._cluster.answering():
                    return False
                statuses = self._ask()
            return True

        def leaders() -> list[str]:
            return [name for name, status in statuses.items() if _serves(status, since)]

        if not wait(lambda: [] if leaders() else [self._cluster.spec.leader_word], "the cluster had a {}"):
            return
        leader = leaders()[0]
        index = max(status["commit_index"] for status in statuses.values())
        wait(lambda: find_lagging(self._cluster.answering(), statuses, leader, index), "{} had caught up")
        if self._settings.durability != "none":
            syncs = {name: status["syncs"] for name, status in statuses.items() if status.get("unsynced_bytes")}
            wait(lambda: [name for name in statuses if statuses[name]["syncs"] == syncs.get(name)], "{} had synced")

    # -- the result ---------------------------------------------------------------------------------------------------
    def _assemble(self, length: Nanoseconds) -> None:
        decode = msgspec.json.Decoder(Note).decode
        notes = [decode(line) for line in self._data.split(b"\n")[:-1]]
        self._data.clear()
        notes = [msgspec.structs.replace(note, at=note.at - self._began) for note in notes]
        notes.sort(key=lambda note: note.at)
        last = max(0, notes[-1].at) if notes else 0
        whole = length
        if self._cut_by and last < length:
            left_out = f"The last {(length - last) / SECOND:.2f} s of {length / SECOND:.2f} s are left out"
            self.warnings.append(f"{left_out}: {self._cut_by}.")
            length = last
        running = {name for name, role in self._roles.items() if role not in ("down", "paused")}
        self._unrecorded |= running - {note.node for note in notes}
        if self._unrecorded:
            self.warnings.append(
                f"Not recorded: {' '.join(sorted(self._unrecorded))} (silent, or of an older release, which cannot "
                "record). Their messages appear as the other nodes saw them."
            )
        self.warnings += matching.find_gaps(notes)
        happened = events.read(self._cluster.directory)
        if self._earlier_event and self._earlier_event[0] in happened:
            del happened[: happened.index(self._earlier_event[0])]
        marks = [*matching.find_marks(notes, counts_disks=not self._unrecorded)]
        if length < whole:
            marks.append(Mark("recording_ended", None, round(length / MS, 3), detail=ONLY_EVENTS))
        marks += matching.event_marks(happened, self._began, noted=length)
        messages = matching.find_messages(notes, self._lost_before(notes))
        self.marks = sorted((mark for mark in marks if 0 <= mark.at_ms <= whole / MS), key=lambda mark: mark.at_ms)
        self._all = sorted((one for one in messages if 0 <= one.at_ms <= length / MS), key=lambda one: one.at_ms)
        self.messages = [one for one in self._all if self._heartbeats or one.kind not in HEARTBEATS]
        self.counts = Counter(one.kind for one in self._all)
        self.syncs = Counter(mark.node for mark in self.marks if mark.kind == "sync" and mark.node)
        names = {name for note in notes for name in (note.node, note.peer)}.union(self._roles) - {CLIENTS}
        self._roles = {name: self._roles.get(name, "down") for name in sorted(names, key=natural_key)}

    def _lost_before(self, notes: list[Note]) -> dict[str, Nanoseconds]:
        """Return for each node the time before which a message must have been sent, for its absence to be a loss."""
        margin = IN_FLIGHT + self._delay
        times = {note.node: note.at - margin for note in notes}
        for name, condition in self._cluster.conditions().items():
            if condition == "down":
                times[name] = max(times.values(), default=0) if self._cut_by else NEVER
        return {name: at for name, at in times.items() if name not in self._unrecorded}


def _network(names: Sequence[str], statuses: Statuses) -> Network:
    rules = {name: msgspec.convert(status.get("faults", []), list[FaultRule]) for name, status in statuses.items()}
    return describe_network(names, rules)


def find_lagging(running: Sequence[str], statuses: Statuses, leader: str, index: int) -> list[str]:
    """Return the running nodes that have not reported the commit of `index`, unless they are cut off from `leader`."""
    cuts = _network(running, statuses).cuts
    reached = [name for name in running if (leader, name) not in cuts and (name, leader) not in cuts]
    return [name for name in reached if name not in statuses or statuses[name]["commit_index"] < index]


def _serves(status: dict[str, Any], since: Nanoseconds) -> bool:
    """Return whether a node leads, and a quorum has confirmed that after `since`. An older node does not tell when."""
    is_confirmed = len(status["voters"]) == 1 or status.get("quorum_time", NEVER) > since
    return bool(status["role"] == "leader" and is_confirmed)
