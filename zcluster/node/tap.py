"""Records a replica's messages and syncs as *notes* while `zcluster messages` runs (`system.message_notes`).

The tap only observes, and never waits or raises. Apart from the three `look` methods, the server calls the tap only
while `is_on` is true. The sender notes a message just before sending it, and the receiver notes it when its loop gets
it. So injected faults take effect between the two notes.

The tap runs in the event loop's thread, except that the log's helper thread reports its own syncs. A disk thread
looks for the pipes.
"""

import time
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import groupby
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Entry, Index, ReplicaId, SnapshotMeta, WriteBatch
from zcluster.consensus import api
from zcluster.node.disk_thread import DiskThread, RepeatedJob
from zcluster.node.effects import Addressed, NameOf
from zcluster.node.loop import LoopInputs
from zcluster.storage.writer import Completion, Writer
from zcluster.system.message_notes import PIPES, WHOLE_LOG, Note, Pipes

REQUESTS: Final = {
    wire.WRITE: "Write",
    wire.READ: "Read",
    wire.CHECKPOINT: "Checkpoint",
    wire.TRANSFER: "Transfer",
    wire.MEMBERSHIP: "Membership",
    wire.KEEP_ALIVE: "KeepAlive",
    wire.WATCH: "Watch",
    wire.WATCH_PREVIOUS: "Watch",
    wire.FETCH: "Fetch",
    wire.FETCH_JUMPS: "Fetch",
}
"""The kinds of request that are recorded. Others, such as HELLO, STATUS, UNWATCH and FAULTS, are left out."""
REPLIES: Final = {wire.RESULT: "Result", wire.NOT_LEADER: "NotLeader", wire.BUSY: "Busy", wire.FAILED: "Failed"}
REGISTRATION_BYTES_MAX: Final = 32

# Decoders for `wire.Payload` and `wire.Frame` that neither copy nor decode the contents.
_decode_payload = msgspec.msgpack.Decoder(tuple[int, int, list[memoryview]]).decode
_decode_frame = msgspec.msgpack.Decoder(tuple[int, int, int, list[msgspec.Raw]]).decode


class Tap:
    """Writes one replica's notes to all active recordings of its cluster."""

    def __init__(
        self,
        directory: Path,
        node: str,
        incarnation: int,
        core: api.Consensus,
        writer: Writer,
        name_of: NameOf,
        size_of: Callable[[SnapshotMeta], int | None],
        thread: DiskThread,
    ) -> None:
        self.is_on = False
        self._node = node
        self._incarnation = incarnation
        self._core = core
        self._writer = writer
        self._name_of = name_of
        self._size_of = size_of
        self._pipes = Pipes(directory, PIPES, self._switch, thread.start)
        self._search = RepeatedJob(thread, lambda: self._pipes.find, self._found)
        self._must_look = False
        self._state = core.status()
        self._completion = writer.completed()
        self._durable = 0
        # The log's uncommitted entries, which a later batch may discard. They are kept only during a recording.
        self._uncommitted: dict[Index, Entry] = {}

    def look(self, then: Callable[[], None] | None = None) -> None:
        """Join the recordings that have begun, and leave those that have ended. Call `then` when that is done."""
        self._search.request(then)

    def look_from_now(self) -> None:
        """Like `look`, but a recording also gets the notes that are made until it is found."""
        self._must_look = False
        if not self._pipes:
            self._begin()
        self._pipes.hold()
        self._present()
        self._search.request()

    def _found(self, found: dict[Path, int | None]) -> None:
        was_off = not self._pipes
        self._pipes.adopt(found)
        if was_off and self._pipes:
            self._begin()
        self._present()

    def _begin(self) -> None:
        self._state = self._core.status()
        self._completion = self._writer.completed()
        self._uncommitted = {entry.index: entry for entry in self._core.uncommitted()}

    def _present(self) -> None:
        self._switch()
        self._note("present", self._state.role, term=self._state.term, number=self._incarnation, detail=WHOLE_LOG)

    def look_soon(self, *_: object) -> None:
        """Check for recordings before the next input. This handles SIGCONT, because a paused node is not notified."""
        self._must_look = self.is_on = True

    def _switch(self) -> None:
        self.is_on = bool(self._pipes) or self._must_look
        self._writer.watch(self._log_advanced if self._pipes else None)
        if not self._pipes:
            self._uncommitted = {}

    def _note(self, what: str, kind: str = "", **fields: Any) -> None:
        self._pipes.write(Note(self._node, time.monotonic_ns(), what, kind, **fields))

    def inputs(self, inputs: LoopInputs) -> None:
        if self._must_look:
            self.look_from_now()
        for origin, message in inputs.peer_messages:
            self.message("received", origin.sender, message)
        for client, kind, number, body in inputs.requests:
            is_poll = number >= wire.POLLS_FROM and kind in (wire.READ, wire.FETCH, wire.FETCH_JUMPS)
            if kind in REQUESTS and not is_poll:
                detail = "opens a session" if kind == wire.WRITE and _is_registration(body) else ""
                writes = _writes_in([body]) if kind == wire.WRITE else None
                self._note("request", REQUESTS[kind], number=hash((client, number)), detail=detail, writes=writes)

    def message(self, what: str, peer: ReplicaId, message: api.AnyMessage) -> None:
        name = self._name_of(peer) or f"replica {peer}"
        size = self._size_of(message.meta) if isinstance(message, api.InstallSnapshot) else None
        self._note(what, type(message).__name__, term=message.term, peer=name, size_bytes=size, **_facts_of(message))

    def messages(self, messages: Iterable[Addressed]) -> None:
        self.state()
        for to, message in messages:
            self.message("sent", to, message)

    def replies(self, replies: Iterable[tuple[bytes, bytes, bytes]]) -> None:
        self.state()
        for client, head, _ in replies:
            kind, number = wire.HEAD.unpack(head)
            if kind in REPLIES:
                self._note("reply", REPLIES[kind], number=hash((client, number)))

    def batches(self, batches: Sequence[WriteBatch]) -> None:
        """Note the entries that leave and enter the log, and then any commit, which refers to the new entries."""
        self._note_role(self._core.status())
        for batch in batches:
            self._note_removals(batch)
            kind = "" if batch.hard_state is None else "vote"
            term = batch.entries[-1].epoch if batch.entries else self._core.term
            self._note("batch", kind, term=term, number=batch.seq, **_span_of(batch.entries))
        self.state()
        if batches:
            committed = self._state.commit_index
            self._uncommitted = {index: entry for index, entry in self._uncommitted.items() if index > committed}

    def _note_removals(self, batch: WriteBatch) -> None:
        held = self._uncommitted
        for run in find_discarded(held, batch):
            self._note("discard", term=run[0].epoch, **_span_of(run))
            for entry in run:
                del held[entry.index]
        held.update((entry.index, entry) for entry in batch.entries)
        if meta := batch.snapshot:
            self._note("install", term=meta.epoch, last=meta.index, size_bytes=self._size_of(meta))

    def state(self) -> None:
        """Note a change of role, and new commits."""
        state = self._core.status()
        self._note_role(state)
        first = self._state.commit_index + 1
        if state.commit_index >= first:
            self._note("commit", state.role, term=state.term, first=first, last=state.commit_index)
        self._state = state

    def _note_role(self, state: api.Status) -> None:
        before = self._state
        if state.role != before.role or (state.role == "candidate" and state.term != before.term):
            self._note("role", state.role, term=state.term)
            self._state = msgspec.structs.replace(state, commit_index=before.commit_index)

    def _log_advanced(self, completion: Completion, durable: int) -> None:
        before, self._completion = self._completion, completion
        if completion.syncs != before.syncs:
            self._note("synced", number=durable, took=completion.last_sync_ns)
        elif durable != self._durable:  # the log has synced itself, as it does when a segment is full
            self._note("synced", number=durable)
        self._durable = durable
        if completion.seq > max(before.seq, durable):
            self._note("written", number=completion.seq)


def find_discarded(held: Mapping[Index, Entry], batch: WriteBatch) -> list[list[Entry]]:
    """Return the `held` entries that a batch removes, grouped into runs of consecutive indexes with the same term.

    Raft truncates its log. Paxos overwrites single slots, and an entry does not count as removed if only its ballot
    changes.
    """
    new = {entry.index: entry for entry in batch.entries}
    if batch.truncate_after is not None:
        gone = [old for index, old in held.items() if index > batch.truncate_after and new.get(index) != old]
    else:
        gone = [held[index] for index, entry in new.items() if index in held and held[index].data != entry.data]
    gone.sort(key=lambda entry: entry.index)
    runs = groupby(enumerate(gone), lambda pair: (pair[1].index - pair[0], pair[1].epoch))
    return [[entry for _, entry in run] for _, run in runs]


def _writes_in(frames: Iterable[bytes | memoryview]) -> int | None:
    try:
        return sum(len(_decode_frame(frame)[3]) for frame in frames)
    except wire.DecodeError:
        return None


def _is_registration(frame: bytes) -> bool:
    try:
        return len(frame) <= REGISTRATION_BYTES_MAX and wire.decode_frame(frame).ops == [[wire.OP_REGISTER]]
    except wire.DecodeError:
        return False


def _span_of(entries: Sequence[Entry]) -> dict[str, Any]:
    if not entries:
        return {}
    detail = "no-op" if len(entries) == 1 and entries[0].kind == KIND_NOOP else ""
    payloads = (_decode_payload(entry.data) for entry in entries if entry.kind == KIND_FRAMES)
    writes = _writes_in(frame for group, _, frames in payloads if group == wire.GROUP_FRAMES for frame in frames)
    return {"first": entries[0].index, "last": entries[-1].index, "detail": detail, "writes": writes}


def _facts_of(message: api.AnyMessage) -> dict[str, Any]:
    """Return the fields of a message's note that depend on its kind."""
    match message:
        case api.AppendRequest():
            return _span_of(message.entries) or {"last": message.prev_index, "detail": "empty"}
        case api.Accept():
            return _span_of(message.entries) or {"last": message.first, "detail": "empty"}
        case api.AppendReply(success=True):
            return {"last": message.match_index}
        case api.AppendReply():
            return {"last": message.prev_index, "detail": "refused"}
        case api.Accepted():
            return {"last": message.last or message.through, "detail": "gap" if message.missing else ""}
        case api.PreVoteRequest() | api.VoteRequest() | api.TrialPrepare():
            return {"last": message.last_index}
        case api.PreVoteReply() | api.VoteReply() | api.TrialPromise():
            return {"detail": "granted" if message.granted else "refused"}
        case api.Prepare():
            return {"first": message.first}
        case api.Promised():
            return _span_of(message.entries) | {"detail": "granted" if message.granted else "refused"}
        case api.Heartbeat() | api.HeartbeatReply():
            return {"number": message.round}
        case api.InstallSnapshot():
            return {"last": message.meta.index}
    return {}
