"""The actions that a replica asks its loop to carry out, and the messages that must wait for its disk. Pure."""

from collections import deque
from collections.abc import Callable, Sequence
from typing import Any

from zcluster.base import wire
from zcluster.base.owned_files import FileChanges
from zcluster.base.problems import ChangeStep, text
from zcluster.base.types import Configuration, Index, ReplicaId, SnapshotMeta, Term, WriteBatch
from zcluster.consensus.api import AnyMessage, AppendReply, Load
from zcluster.errors import Busy, InvalidInput, NotLeader
from zcluster.machines.api import Snapshot
from zcluster.node.files.effects import FileRead
from zcluster.node.requests import Waiter

Addressed = tuple[ReplicaId, AnyMessage]
NameOf = Callable[[ReplicaId], str | None]
"""Maps a replica id to the current name of its node, or to None if that is unknown."""


def unnamed(replica: ReplicaId) -> str | None:
    return None


class Effects:
    """The actions that the loop must carry out, in this order. Without `writes`, replies precede messages.

    Args:
        name_of: Supplies the names of nodes for error messages.

    Attributes:
        hands_over: The code and text of the reason, if this replica starts to transfer its leadership.
        configuration: The new members, which must be reachable from here on.
        messages: Messages to peers that may leave at once.
        writes: Batches for the log writer, in the order of their `seq`.
        replies: (client, head, body) of each reply.
        announce: The leader and its term, to be sent to all clients.
        snapshot_sends: Checkpoints that other replicas need. Call `snapshot_status` afterwards.
        loads: Read these entries from the log's files, then call `loaded`.
        compacted: The newest durable checkpoint. Older checkpoints may be deleted, and so may the entries that it
            covers if they are below `core.keeps_from`.
        capture: Write this checkpoint, then call `checkpoint_done`.
        digest: Compute this digest in slices, then call `digest_done`.
        file_changes: Write the created files, then call `file_written` for each. Dropped files may be deleted.
        file_reads: Answer these requests from files.
    """

    __slots__ = (
        "_name_of",
        "announce",
        "capture",
        "compacted",
        "configuration",
        "digest",
        "file_changes",
        "file_reads",
        "hands_over",
        "loads",
        "messages",
        "replies",
        "snapshot_sends",
        "writes",
    )

    def __init__(self, name_of: NameOf = unnamed) -> None:
        self._name_of = name_of
        self.hands_over: tuple[str, str] | None = None
        self.configuration: Configuration | None = None
        self.messages: list[tuple[ReplicaId, AnyMessage]] = []
        self.writes: list[WriteBatch] = []
        self.snapshot_sends: list[tuple[ReplicaId, SnapshotMeta]] = []
        self.replies: list[tuple[bytes, bytes, bytes]] = []
        self.announce: tuple[ReplicaId, Term] | None = None
        self.capture: tuple[SnapshotMeta, Snapshot] | None = None
        self.digest: tuple[Index, Snapshot] | None = None
        self.file_changes: list[FileChanges] = []
        self.file_reads: list[FileRead] = []
        self.compacted: SnapshotMeta | None = None
        self.loads: tuple[Load, ...] = ()

    # -- answers ------------------------------------------------------------------------------------------------------
    def reply(self, waiter: Waiter, kind: int, body: bytes) -> None:
        client, request = waiter
        self.replies.append((client, wire.pack_head(kind, request), body))

    def result(self, waiter: Waiter, content: Any) -> None:
        self.reply(waiter, wire.RESULT, wire.encode(content))

    def refuse(self, waiter: Waiter, error: NotLeader | Busy | InvalidInput) -> None:
        """Refuse a request that changed nothing. The error says whether to ask another node, retry or give up."""
        if isinstance(error, NotLeader):
            self.reply(waiter, wire.NOT_LEADER, wire.encode([error.leader, error.term]))
            return
        told: list[Any] = [str(error)]
        if error.code:  # consensus reports replica ids, but users know the names of nodes
            nodes = tuple(self._name_of(replica) or f"replica {replica}" for replica in error.replicas)
            step = ChangeStep(error.code, nodes, error.facts)
            told = [text(step), step.code, step.nodes, step.facts]
        if isinstance(error, Busy):
            self.reply(waiter, wire.BUSY, wire.encode(told))
        else:
            self.reply(waiter, wire.FAILED, wire.encode([wire.E_BAD_REQUEST, *told]))

    def fail(self, waiter: Waiter, reason: str, code: int = wire.E_BAD_REQUEST) -> None:
        self.reply(waiter, wire.FAILED, wire.encode([code, reason]))


class AfterPersistQueue:
    """Messages that wait for the disk. Each message is released once the write that it reports is persisted.

    Messages are released in the order of the writes (`seq` never decreases), and in sending order within one write.
    While the disk stalls, a leader that gets no answer asks again at every heartbeat. So among the messages that wait
    for one write, only the newest of each kind to each receiver is kept; receivers cope with lost messages anyway. As
    an exception, an acknowledgement never replaces an earlier one with a higher match index.
    """

    def __init__(self) -> None:
        self._persisted = 0
        self._waiting: deque[tuple[int, dict[tuple[ReplicaId, type], Addressed]]] = deque()

    def __len__(self) -> int:
        return sum(len(messages) for _, messages in self._waiting)

    def add(self, seq: int, messages: Sequence[Addressed]) -> Sequence[Addressed]:
        """Keep `messages` until everything up to `seq` is persisted. Return those that may leave at once."""
        if seq <= self._persisted:
            return messages
        if not self._waiting or self._waiting[-1][0] != seq:
            assert not self._waiting or self._waiting[-1][0] < seq, "messages for a write before the last one"
            self._waiting.append((seq, {}))
        kept = self._waiting[-1][1]
        for to, message in messages:
            key = to, type(message)
            earlier = kept.pop(key, None)
            if earlier is not None and _says_more(earlier[1], message):
                kept[key] = earlier
            else:
                kept[key] = (to, message)
        return ()

    def persisted(self, seq: int) -> list[Addressed]:
        """Record that everything up to `seq` is persisted, and return the messages that may leave."""
        self._persisted = seq
        free: list[Addressed] = []
        while self._waiting and self._waiting[0][0] <= seq:
            free += self._waiting.popleft()[1].values()
        return free


def _says_more(earlier: AnyMessage, later: AnyMessage) -> bool:
    """Return whether both messages acknowledge entries in the same term, and `earlier` has the higher match index."""
    if type(earlier) is not AppendReply or type(later) is not AppendReply or earlier.term != later.term:
        return False
    return earlier.success and later.success and earlier.match_index > later.match_index
