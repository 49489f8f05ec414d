"""Decides when a leader waits for more frames before it proposes an entry. Pure.

An entry costs a sync and a round of messages, however few frames it has. Busy writers that are answered together send
their next writes one after another. If the first of these writes got an entry at once, the writers would split into
alternating groups, and each group would pay that cost. So the leader delays frames in two cases:

* An entry is in flight. Small frames wait for that entry, and then share the next entry.
* An entry has just answered writers that sent their previous write promptly. Frames wait for the next writes of these
  writers, at most as long as that entry took, plus a short time per writer.

A single writer that awaits each answer before its next write is never delayed. No frame waits for a client that
always reads or sleeps between its writes.

Safety does not depend on these rules, because a delayed frame is equivalent to a frame that is still in transit.
"""

from collections.abc import Iterable
from typing import Final, NamedTuple

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.node.requests import Waiter

GATHERED_BYTES_MAX: Final = 64 << 10
"""Frames stop waiting for more frames once their total size reaches this, however few they are."""
SMALL_FRAME_BYTES: Final = 1 << 10
"""A larger frame comes from a client that batches its calls. It gains more from pipelining than from waiting."""
FRAMES_PER_DUE_WRITER: Final = 4
"""Frames stop waiting for writers once there are this many frames per missing writer.

The remaining writers then run while the entry is being replicated.
"""
CLIENTS_MAX: Final = 4096
"""Above this number of tracked clients, all are forgotten, so that clients that never return do not pile up."""


class GatheringLimits(NamedTuple):
    """The time limits and thresholds for delaying frames.

    Attributes:
        wait_per_writer: About the time that a writer needs to process its answer and send the next write.
        wait_max: The longest wait for writers.
        pause_per_writer: The loop ignores input for this long per missing writer, which saves a wake-up for each.
        pause_max: The longest such pause. A longer pause would delay reads, and overflow Linux's default queue of ten
            datagrams.
        follow_for: The longest time that small frames wait for an entry in flight. With this limit, a slow network
            still has several entries in flight at once.
        crowd: A number of writers. Larger frames wait only if at least this many writers are expected, and the loop
            pauses only while at least this many are missing.
    """

    wait_per_writer: Nanoseconds = MS // 8
    wait_max: Nanoseconds = 5 * MS
    pause_per_writer: Nanoseconds = MS // 25
    pause_max: Nanoseconds = MS // 2
    follow_for: Nanoseconds = 10 * MS
    crowd: int = 6


class Gathering:
    """Decides for one replica whether to delay its queued frames until more frames arrive.

    Attributes:
        due: When to call `holds` again, or NEVER if no frames are held.
        is_pausing: Whether the loop may ignore input until `due`.
    """

    def __init__(self, limits: GatheringLimits | None = None) -> None:
        self.due: Nanoseconds = NEVER
        self.is_pausing = False
        self._limits = limits or GatheringLimits()
        self._proposed_at: Nanoseconds = 0
        self._prompt_until: dict[bytes, Nanoseconds] = {}  # per answered writer, the deadline for a prompt next write
        self._prompt: set[bytes] = set()  # the writers that have written again before their deadline
        self._awaited: set[bytes] = set()
        self._wait_ends: Nanoseconds = 0
        self._awaits_crowd = False

    def proposed(self, now: Nanoseconds) -> None:
        self._proposed_at = now
        self._awaited.clear()

    def answered(self, waiters: Iterable[Waiter], now: Nanoseconds) -> None:
        """Record that these clients' writes were answered, and expect new writes from those that were prompt before."""
        clients, limits = {client for client, _ in waiters}, self._limits
        self._awaited = clients & self._prompt
        self._prompt -= clients
        self._awaits_crowd = len(self._awaited) >= limits.crowd
        self._wait_ends = now + min(now - self._proposed_at + limits.wait_per_writer * len(clients), limits.wait_max)
        if len(self._prompt_until) + len(self._prompt) > CLIENTS_MAX:
            self._prompt_until, self._prompt = {}, set()
        self._prompt_until.update(dict.fromkeys(clients, self._wait_ends))

    def returned(self, client: bytes, now: Nanoseconds, is_write: bool) -> None:
        """Record a client's request of any kind."""
        self._awaited.discard(client)
        if now < self._prompt_until.pop(client, 0) and is_write:
            self._prompt.add(client)

    def holds(self, is_in_flight: bool, frames: int, size_bytes: int, now: Nanoseconds) -> bool:
        """Return whether the queued frames must keep waiting."""
        self.due, self.is_pausing = NEVER, False
        if size_bytes >= GATHERED_BYTES_MAX:
            return False
        limits, are_small = self._limits, size_bytes < frames * SMALL_FRAME_BYTES
        if is_in_flight and are_small and now < self._proposed_at + limits.follow_for:
            self.due = self._proposed_at + limits.follow_for
            return True
        missing = len(self._awaited) - frames // FRAMES_PER_DUE_WRITER
        if missing <= 0 or now >= self._wait_ends or not (are_small or self._awaits_crowd):
            return False
        self.due, self.is_pausing = self._wait_ends, missing >= limits.crowd
        if self.is_pausing:
            self.due = min(self.due, now + min(missing * limits.pause_per_writer, limits.pause_max))
        return True

    def reset(self) -> None:
        """Record that no frame waits any more."""
        self.due, self.is_pausing = NEVER, False
