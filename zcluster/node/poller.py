"""How a replica's process sleeps between two loop iterations."""

import select
import time
from collections.abc import Callable, Collection
from typing import Final

from zcluster.base.types import MS, SECOND, Nanoseconds
from zcluster.host import platform
from zcluster.transport.sockets import Inbox
from zcluster.transport.waiting import EVENTS_MAX, AdaptiveSpin

LATE: Final[Nanoseconds] = 100 * MS  # a wake-up that is this late means that the process or the machine was suspended
LONGEST_MS: Final = 3_600_000
CATCH_UP_MS: Final = 10


class Poller:
    """Puts the loop to sleep until a descriptor is readable, and notices when it has overslept.

    A process that was suspended (by SIGSTOP, or by swapping) wakes up late, with messages waiting. It must read these
    messages before it concludes from the clock that a peer has been silent.

    Args:
        sources: Returns the inboxes and other descriptors that may wake the loop. Called again when `stale` is set.
    """

    def __init__(self, sources: Callable[[], tuple[list[Inbox], list[int]]]) -> None:
        self.stale = True
        self._sources = sources
        self._poller = platform.open_poller()
        self._inboxes: list[Inbox] = []
        self._spin = AdaptiveSpin()

    def poll(self, due: Nanoseconds, *, spin: bool = False, pause: bool = False) -> tuple[Collection[int], Nanoseconds]:
        """Wait until a descriptor is readable, but no longer than `due`. With `spin`, poll briefly before sleeping.

        With `pause`, sleep until `due` even if input arrives, which leaves the processor to the senders.

        Return the readable descriptors and the delay of the wake-up. The delay is reported as 0 unless it exceeds LATE.
        """
        if self.stale:
            self._update()
        began = time.monotonic_ns()
        timeout_ms = 0 if due <= began else min(-((began - due) // MS), LONGEST_MS)
        if pause and timeout_ms:
            time.sleep((due - began) / SECOND)
            timeout_ms = 0
        ready: dict[int, int] = {}
        for inbox in self._inboxes:
            if inbox.used and inbox.is_unread():
                ready[inbox.fd], timeout_ms = select.POLLIN, 0
        if spin and timeout_ms:
            ready.update(self._spin.poll(self._poller, timeout_ms * MS, began))
        else:
            ready.update(self._poll(timeout_ms))
        overslept = time.monotonic_ns() - began - timeout_ms * MS
        if overslept <= LATE:
            return ready, 0
        ready.update(self._poll(CATCH_UP_MS))
        return ready, overslept

    def watch(self, descriptor: int) -> None:
        """Add a descriptor that `sources` now returns too. Its owner may close it without setting `stale`."""
        self._poller.register(descriptor, select.POLLIN)

    def close(self) -> None:
        self._poller.close()

    def _poll(self, timeout_ms: int) -> list[tuple[int, int]]:
        return self._poller.poll(timeout_ms / 1000, EVENTS_MAX)

    def _update(self) -> None:
        """Build a new poller, because a closed descriptor silently leaves the old one and its number may be reused."""
        self._poller.close()
        self._poller = platform.open_poller()
        self._inboxes, others = self._sources()
        for descriptor in (*(inbox.fd for inbox in self._inboxes), *others):
            self._poller.register(descriptor, select.POLLIN)
        self.stale = False
