"""When a leader waits for more frames before it proposes an entry. Pure.

An entry costs a sync and a round of messages, however few frames it has. Busy writers that are answered together come
back one after another. If the first of them got an entry at once, they would split into groups that take turns, and
each group would pay that cost. So frames wait in two cases:

    for an entry in flight    small frames then share the next one
    for writers               those that an entry has just answered, if they came back promptly the time before;
                              at most as long as that entry took, plus a little for each of them

A single writer never waits, and no frame waits for a client that reads or sleeps between its writes.

Safety does not depend on any of this: a waiting frame is like one that is still on its way.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.node.requests import Waiter

GATHERED_BYTES_MAX: Final = 64 << 10
"""Frames of this total size are worth an entry, however few they are."""
SMALL_FRAME_BYTES: Final = 1 << 10
"""A larger frame comes from a client that batches its calls. Its entries gain more from being in flight together."""
FRAMES_PER_DUE_WRITER: Final = 4
"""More frames do not wait for each writer that is due. The last writers then run while the entry is replicated."""
CLIENTS_MAX: Final = 4096
"""Clients that never return are forgotten beyond this number."""


class GatheringLimits(NamedTuple):
    """The numbers of the rule.

    Attributes:
        wait_per_writer: About the time that a writer needs to take its answer and call again.
        wait_max: The longest wait for writers.
        pause_per_writer: The loop ignores input for this long per missing writer, which saves a wake-up for each.
        pause_max: A long pause delays reads, and overflows a queue of ten datagrams, Linux's default.
        follow_for: Small frames wait this long at most for an entry in flight, so a slow network gets several at once.
        crowd: Larger frames wait only for so many writers, and the loop pauses only while so many are missing.
    """

    wait_per_writer: Nanoseconds = MS // 8
    wait_max: Nanoseconds = 5 * MS
    pause_per_writer: Nanoseconds = MS // 25
    pause_max: Nanoseconds = MS // 2
    follow_for: Nanoseconds = 10 * MS
    crowd: int = 6


class Gathering:
    """Decides for one replica whether its waiting frames wait for more.

    Attributes:
        due: When to call `holds` again, or NEVER if no frames are held.
        is_pausing: The loop may ignore input until then.
    """

    def __init__(self, limits: GatheringLimits | None = None) -> None:
        self.due: Nanoseconds = NEVER
        self.is_pausing = False
        self._limits = limits or GatheringLimits()
        self._proposed_at: Nanoseconds = 0
        self._prompt_until: dict[bytes, Nanoseconds] = {}  # for each answered writer
        self._prompt: set[bytes] = set()  # those that have written again in time
        self._awaited: set[bytes] = set()
        self._wait_ends: Nanoseconds = 0
        self._awaits_crowd = False

    def proposed(self, now: Nanoseconds) -> None:
        self._proposed_at = now
        self._awaited.clear()

    def answered(self, waiters: Iterable[Waiter], now: Nanoseconds) -> None:
        """Expect the prompt ones back among the clients whose writes were just answered."""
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
        """Return whether the waiting frames must wait on."""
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
