"""A recording's messages and marks. Times are milliseconds since it began, on the clock that all nodes share."""

from typing import Final, NamedTuple

import msgspec

HEARTBEATS: Final = frozenset({"Heartbeat", "HeartbeatReply"})


class Message(msgspec.Struct, frozen=True, rename={"sender": "from", "receiver": "to"}):
    """A message between two nodes, or between a node and a client.

    Attributes:
        kind: The protocol's name for it, such as "AppendRequest" or "Prepare".
        sender: A node, or "clients". So is `receiver`.
        sent_ms: None if the sender did not record. Clients never do.
        received_ms: When the receiver read it, or None.
        fate: "arrived", "lost", "duplicate" for a second copy, or "unknown" if the receiver did not record or run.
        term: The term or ballot.
        first_index: The first index or slot of a range.
        index: The last index or slot that it carries, acknowledges or reports.
        detail: A word such as "granted", "refused" or "no-op", or "".
        writes: The number of operations in a client's write, or in the entries that the message carries.
        size_bytes: The size of the checkpoint that it carries.
    """

    kind: str
    sender: str
    receiver: str
    sent_ms: float | None
    received_ms: float | None
    fate: str
    term: int | None = None
    first_index: int | None = None
    index: int | None = None
    detail: str = ""
    writes: int | None = None
    size_bytes: int | None = None

    @property
    def at_ms(self) -> float:
        """The first of its times that is known."""
        return self.sent_ms if self.sent_ms is not None else self.received_ms or 0.0


class Mark(msgspec.Struct, frozen=True):
    """Something that happened on a node, or to the network if `node` is None.

    Attributes:
        kind: "sync", "buffer" for a write without a sync, "commit", "role", "discard" for entries that leave the log
            uncommitted, "install" for a received checkpoint, "recording_ended", or the name of an event.
        at_ms: When it happened. For a sync, that is its end.
        detail: The node's role for "role" and "commit", "vote" for the sync of a term, vote or promise, or a sentence.
        took_ms: The duration of a sync.
        disks: For a leader's commit, the number of nodes that had synced `index` by then, if that is known.
        writes: The number of operations in the entries that are synced, buffered or discarded.
        size_bytes: The size of a checkpoint.
    """

    kind: str
    node: str | None
    at_ms: float
    term: int | None = None
    first_index: int | None = None
    index: int | None = None
    detail: str = ""
    took_ms: float | None = None
    disks: int | None = None
    writes: int | None = None
    size_bytes: int | None = None


class TaskMessage(Message, frozen=True):
    """A message to or from the router, or the part of one that concerns alike tasks. Only the router's time is known.

    Attributes:
        tasks: Their numbers, which count from 1 in each recording. So does that of their `client`.
        function: For "Submit", "Work" and "Loan", the function's name.
        calls: For "Submit" and "Work", how many calls the tasks make, if the router knows that to be more than one.
        took_ms: For "Done", the time that the tasks have run, together.
    """

    tasks: tuple[int, ...] = ()
    client: int = 1
    function: str | None = None
    calls: int | None = None
    took_ms: float | None = None


class TaskMark(Mark, frozen=True):
    """The router queues `tasks` again ("requeue") or as parts of a chunk ("cut"), or gives them up ("drop")."""

    tasks: tuple[int, ...] = ()


class Bypassed(NamedTuple):
    """How many tasks have run under loans, and how many of those have failed."""

    tasks: int
    failed: int
