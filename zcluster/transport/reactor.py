"""The event loop's core for the router, workers, zygotes and job runners: wait for descriptors and call their handlers.

A process keeps its own deadlines, and passes the nearest one to `wait_until`. Only one thread may use a reactor.
"""

from __future__ import annotations

import select
from collections.abc import Callable
from typing import TYPE_CHECKING

from zcluster.base.types import NEVER, SECOND, Nanoseconds
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic_ns
from zcluster.transport.waiting import AdaptiveSpin

if TYPE_CHECKING:
    from zcluster.transport.liveness import ProcessWatch

Handler = Callable[[], object]


class _ForkSafePoller:
    """A `platform.Poller` that uses poll(2), which has no kernel state. Forked children would share an epoll set."""

    def __init__(self) -> None:
        self._poll = select.poll()
        self.register = self._poll.register
        self.modify = self._poll.modify
        self.unregister = self._poll.unregister

    def poll(self, timeout_s: float | None, events_max: int = -1, /) -> list[tuple[int, int]]:
        """Wait for events. Where the platform limits the length of one wait, wait several times."""
        longest_s = platform.HANG_UP_WAIT_S_MAX
        while longest_s and (timeout_s is None or timeout_s > longest_s):
            events = self._poll.poll(longest_s * 1000)
            if events:
                return events
            if timeout_s is not None:
                timeout_s -= longest_s
        if timeout_s is None:
            return self._poll.poll(None)
        return self._poll.poll(timeout_s * 1000)

    def fileno(self) -> int:
        raise OSError("poll(2) has no descriptor")

    def close(self) -> None:
        """There is nothing to release."""


class Reactor:
    """Calls a handler when its descriptor is ready, or when its process has exited.

    Args:
        fork_safe: set this if the process forks children that continue without exec. The reactor then uses poll(2),
            whose cost grows with the number of descriptors.
    """

    def __init__(self, *, fork_safe: bool = False) -> None:
        self._poller: platform.Poller = _ForkSafePoller() if fork_safe else platform.open_poller()
        self._handlers: dict[int, Handler] = {}
        self._without_descriptor: dict[ProcessWatch, Handler] = {}
        self._spin = AdaptiveSpin()

    def watch(self, descriptor: int, handler: Handler, events: int = select.POLLIN) -> None:
        self._handlers[descriptor] = handler
        self._poller.register(descriptor, events)

    def unwatch(self, descriptor: int) -> None:
        """Stop watching a descriptor, if it is watched. Call this before closing it."""
        if self._handlers.pop(descriptor, None) is not None:
            self._poller.unregister(descriptor)

    def watch_process(self, process: ProcessWatch, on_exit: Handler) -> None:
        if process.fd >= 0:
            self.watch(process.fd, on_exit)
        else:
            self._without_descriptor[process] = on_exit

    def unwatch_process(self, process: ProcessWatch) -> None:
        self._without_descriptor.pop(process, None)
        self.unwatch(process.fd)

    def polled_processes(self) -> list[ProcessWatch]:
        """Return the watched processes that have no descriptor, such as those of other containers, to check them."""
        return list(self._without_descriptor)

    def handle_exits(self) -> None:
        """Call the handlers of the `polled_processes` whose last check has found them dead."""
        for process in self.polled_processes():
            if process.dead and process in self._without_descriptor:
                self._without_descriptor.pop(process)()

    def wait(self, timeout_s: float | None) -> bool:
        """Handle the next events.

        Returns:
            False if there were none within the timeout.
        """
        if timeout_s is not None:
            timeout_s = max(0.0, timeout_s)
        return self._handle(self._poller.poll(timeout_s))

    def wait_until(self, deadline: Nanoseconds, *, spin: bool = False) -> bool:
        """Like `wait`, but until a monotonic time or NEVER. With `spin`, busy-poll briefly first, for lower latency."""
        now = monotonic_ns()
        if spin and now < deadline < NEVER:
            return self._handle(self._spin.poll(self._poller, deadline - now, now))
        if deadline >= NEVER:
            return self._handle(self._poller.poll(None))
        return self._handle(self._poller.poll(max(0, deadline - now) / SECOND))

    def _handle(self, events: list[tuple[int, int]]) -> bool:
        handlers = self._handlers
        for descriptor, handler in [(descriptor, handlers.get(descriptor)) for descriptor, _ in events]:
            # An earlier handler may have closed the descriptor, and opened another file with its number.
            if handler is not None and handlers.get(descriptor) is handler:
                handler()
        return bool(events)

    def close(self) -> None:
        self._poller.close()
