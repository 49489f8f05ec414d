"""When the router splits a running chunk, and into which parts. Pure. `tasks.cuts` describes the whole exchange."""

from typing import Final

from zcluster.base.types import MS, Nanoseconds
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import calls_of, start_of, with_calls
from zcluster.tasks.router.outgoing import ActionBuffer
from zcluster.tasks.router.placement import WorkerIndex
from zcluster.tasks.router.queue import Queue
from zcluster.tasks.router.task import Client, PendingCancel, TaskRecord, WorkerRecord


class Divider:
    """Splits the chunks that run too long.

    If a worker is idle, a chunk is split early. Otherwise it is split only when it has run so long that the cost of a
    split no longer matters.
    """

    OVERDUE_NS: Final = 16 * MS
    """A chunk is overdue after this time, which is twice the duration that clients aim at.

    A part of a split chunk does not get this time, because the client's estimate has already proved wrong.
    """
    CALL_NS: Final = 2_000
    """The extra time that a chunk gets for each of its calls before it is overdue.

    The parts of a huge chunk are costly, and the chunk may be late only because the operating system delayed it.
    """
    BUSY_NS: Final = 100 * MS
    """While no worker is idle, a chunk or a part may run at least this long before it is split."""
    STARTS: Final = 10
    """While no worker is idle, a chunk may also run this many times as long as it took to start, up to BUSY_NS_MAX.

    The reason is that each part takes as long to start as the whole chunk did.
    """
    BUSY_NS_MAX: Final = 1_000 * MS
    PARTS: Final = 8
    """The number of parts that are sized by the measured speed of the calls, when no worker is idle.

    One last part gets all the remaining calls, because those may be quick again. Each time that this last part overruns
    too, the number of parts doubles, up to PARTS_MAX.
    """
    PARTS_MAX: Final = 256

    def __init__(self, placement: WorkerIndex, queue: Queue, out: ActionBuffer) -> None:
        self.overdue: dict[WorkerRecord, TaskRecord] = {}
        self._placement, self._queue, self._out = placement, queue, out

    def admit(self, chunk: TaskRecord, client: Client) -> None:
        """Give a new chunk the flag ENDS_AT_ERROR, unless a call of its map has already failed.

        A chunk does not say which map it belongs to. But a map that guesses its chunk sizes begins with single calls,
        so a single call is taken as the start of a map. `Client.map_began` is the task number of the latest such call.
        `Client.failed_map` is the function of a chunk that has failed since then.
        """
        if not calls_of(chunk.flags):
            client.map_began, client.failed_map = chunk.id.number, b""
        elif chunk.function != client.failed_map:
            chunk.flags |= p.ENDS_AT_ERROR

    def note_failure(self, chunk: TaskRecord) -> None:
        """Note that a call of a chunk has failed. The worker reports the failure before or with the chunk's result."""
        chunk.has_failed_call = True
        if chunk.client is not None and chunk.id.number >= chunk.client.map_began:
            chunk.client.failed_map = chunk.function

    def check(self, worker: WorkerRecord, chunk: TaskRecord, began: Nanoseconds, now: Nanoseconds) -> None:
        """Note that a DIVISIBLE chunk is overdue, or split it if it has run too long to wait for an idle worker."""
        patience_ns = 0 if chunk.flags & p.PART else self.OVERDUE_NS
        busy_ns = min(max(self.BUSY_NS, self.STARTS * (began - worker.progressed_at)), self.BUSY_NS_MAX)
        if now - began >= busy_ns:
            chunk.overruns += 1
            self._recall(worker, chunk)
        elif now - began >= patience_ns + self.CALL_NS * calls_of(chunk.flags):
            self.overdue[worker] = chunk

    def recall_overdue(self) -> None:
        """Recall the calls that the overdue chunks have not begun. Each run of a chunk is recalled at most once."""
        for worker, chunk in self.overdue.items():
            if chunk.worker is worker and chunk.flags & p.DIVISIBLE:
                self._recall(worker, chunk)
        self.overdue.clear()

    def _recall(self, worker: WorkerRecord, chunk: TaskRecord) -> None:
        if self._placement.may_divide():
            chunk.flags &= ~p.DIVISIBLE
            self._queue.recall(worker, [chunk.id])

    def divide(self, chunk: TaskRecord, made: int, has_ended: bool) -> list[TaskRecord]:
        """Shorten a chunk to the calls that its runner makes, tell its client, and return the rest as NEW tasks."""
        client = chunk.client
        rest = calls_of(chunk.flags) - made
        if client is None or made <= 0 or rest <= 0:
            return []
        start = start_of(chunk.flags)
        # Clear DIRECT, because a direct result could reach the client before the notice of the split.
        chunk.flags = with_calls(chunk.flags & ~(p.DIRECT | p.DIVISIBLE) | p.PART, start, made)
        lengths = self._lengths(chunk, rest, made, has_ended)
        client.out.cuts.append(p.Cut(chunk.id.number, made, lengths))
        self._out.mark_client(client)
        kept_flags = chunk.flags & ~p.ENDS_AT_ERROR if chunk.has_failed_call else chunk.flags
        parts = []
        offset = made
        for length in lengths:
            part_id = p.TaskId(client.id, chunk.id.number + offset)
            flags = with_calls(kept_flags, start + offset, length)
            part = TaskRecord(part_id, client, chunk.function, chunk.context, chunk.arguments, flags, chunk.buffers)
            part.arrival = chunk.arrival + offset
            if offset + length == made + rest:
                part.overruns = chunk.overruns
            if chunk.cancel >= PendingCancel.UNSTARTED_CALLS:
                part.cancel = chunk.cancel
            elif chunk.is_rest_cancelled:
                part.cancel = PendingCancel.UNSTARTED_CALLS
            if client.tasks.setdefault(part_id.number, part) is part:  # a resubmitted chunk's parts may exist already
                parts.append(part)
            offset += length
        return parts

    def _lengths(self, chunk: TaskRecord, rest: int, made: int, has_ended: bool) -> list[int]:
        """Return the lengths of the parts.

        * If a worker is idle: the calls that follow a slow call are often slow too. So each idle worker gets one of
          them as a part of its own, and the other calls are divided evenly.
        * If no worker is idle and the chunk has overrun: a part gets half as many calls as the chunk made within its
          time limit, so that the part is not split again. But there are at least PARTS parts, if there are enough
          calls, because the chunk's first calls may have been unusually quick.
        * If the chunk has ended at an error: the remaining calls stay together in one part.
        * If the chunk has ended early for another reason, its results were large. Each worker then gets a part with as
          many calls as the chunk made.
        """
        if has_ended and chunk.has_failed_call and chunk.flags & p.ENDS_AT_ERROR:
            return [rest]
        idle = self._placement.count_idle()
        if has_ended:
            first = [made] * min(idle + len(self._placement.occupied), rest // made)
            shares = 1
        elif chunk.overruns and not idle:
            length = max(1, min(made // 2, rest // self.PARTS))
            first = [length] * min(self.PARTS << (chunk.overruns - 1), self.PARTS_MAX, rest // length)
            shares = 1
        else:
            first = [1] * min(max(1, idle - self._queue.queued), rest)
            shares = len(first) + 1
        others = rest - sum(first)
        lengths = first + [(others + index) // shares for index in range(shares)]
        return [length for length in lengths if length]
