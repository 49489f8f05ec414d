"""When the router cuts a running chunk, and into which parts. Pure. `tasks.cuts` describes the whole exchange."""

from __future__ import annotations

from typing import Final

from zcluster.base.types import MS, Nanoseconds
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import calls_of, start_of, with_calls
from zcluster.tasks.router.outgoing import ActionBuffer
from zcluster.tasks.router.placement import WorkerIndex
from zcluster.tasks.router.queue import Queue
from zcluster.tasks.router.task import Client, PendingCancel, TaskRecord, WorkerRecord


class Divider:
    """Cuts the chunks that take too long: soon if a worker is idle, and otherwise once the cost no longer matters."""

    OVERDUE_NS: Final = 16 * MS
    """Twice the time that clients aim at. A part gets no such patience, since that guess has proved wrong."""
    CALL_NS: Final = 2_000
    """Further patience for each call. Parts of a huge chunk are costly, and the system may only have delayed it."""
    BUSY_NS: Final = 100 * MS
    """The patience with any chunk or part while no worker is idle."""
    STARTS: Final = 10
    """That patience is at least this many times what the chunk took to start, since each part takes as long."""
    BUSY_NS_MAX: Final = 1_000 * MS
    PARTS: Final = 8
    """So many parts follow the measured pace, and a last one has all other calls: those may be quick again. Each time
    that the last one overruns too, the number doubles."""
    PARTS_MAX: Final = 256

    def __init__(self, placement: WorkerIndex, queue: Queue, out: ActionBuffer) -> None:
        self.overdue: dict[WorkerRecord, TaskRecord] = {}
        self._placement, self._queue, self._out = placement, queue, out

    def admit(self, chunk: TaskRecord, client: Client) -> None:
        """Let a new chunk end at an error, unless its map has had one.

        A chunk does not name its map. But a map that guesses its sizes begins with single calls, so `map_began` is the
        number of the latest such call, and `failed_map` is the function of a chunk that has failed since then.
        """
        if not calls_of(chunk.flags):
            client.map_began, client.failed_map = chunk.id.number, b""
        elif chunk.function != client.failed_map:
            chunk.flags |= p.ENDS_AT_ERROR

    def note_failure(self, chunk: TaskRecord) -> None:
        """Note that a call of a chunk has failed. Its worker reports that no later than the result."""
        chunk.has_failed_call = True
        if chunk.client is not None and chunk.id.number >= chunk.client.map_began:
            chunk.client.failed_map = chunk.function

    def check(self, worker: WorkerRecord, chunk: TaskRecord, began: Nanoseconds, now: Nanoseconds) -> None:
        """Note that a DIVISIBLE chunk is overdue, or cut it if it has run too long to wait for an idle worker."""
        patience_ns = 0 if chunk.flags & p.PART else self.OVERDUE_NS
        busy_ns = min(max(self.BUSY_NS, self.STARTS * (began - worker.progressed_at)), self.BUSY_NS_MAX)
        if now - began >= busy_ns:
            chunk.overruns += 1
            self._recall(worker, chunk)
        elif now - began >= patience_ns + self.CALL_NS * calls_of(chunk.flags):
            self.overdue[worker] = chunk

    def recall_overdue(self) -> None:
        """Ask for the calls that the overdue chunks have not begun, once for each run."""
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
        # A direct result could overtake the news of the cut.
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
            if client.tasks.setdefault(part_id.number, part) is part:  # a resubmitted chunk may meet its own parts
                parts.append(part)
            offset += length
        return parts

    def _lengths(self, chunk: TaskRecord, rest: int, made: int, has_ended: bool) -> list[int]:
        """Return the lengths of the parts.

        The neighbours of a slow call are often slow too, so each idle worker gets one of them, and then a share of the
        others. If no worker is idle, a part gets half as many calls as fitted into the patience, so that it is not cut
        again. But there are at least PARTS parts, because the calls that were made may have begun with quick ones.
        The calls after an error stay together. Any other chunk that has ended early had large results, so each worker
        gets as many calls as that one made.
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
