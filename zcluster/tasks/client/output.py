"""Showing the output of tasks before their results, without holding the channel's lock.

Showing output can block and can run user code, so it happens outside the lock. A router update that carries output is
applied only after that output has been shown, and all later updates are queued behind that update.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable

from zcluster.client.channel import Channel
from zcluster.client.shield import interruptible, suppress_own_errors
from zcluster.tasks import protocol as p

ShowOutput = Callable[[str, int, bytes], None]
"""Takes a worker's name, a stream number and whole lines."""


class OutputQueue:
    """The updates of one connection that wait for output to be shown.

    Args:
        show: called without the lock, in one thread at a time.
        apply: applies an update and the buffers of its results; called with the lock.
        send: sends one frame to the router.

    Attributes:
        active: output is being shown, so every update must go through `put`.
        on_active: called with the lock, before a waiting thread is asked to show output.
    """

    def __init__(
        self,
        channel: Channel,
        show: ShowOutput,
        apply: Callable[[p.Update, Iterable[p.Buffers]], None],
        send: Callable[[bytes], bool],
    ) -> None:
        self.active = False
        self.on_active: Callable[[], None] = lambda: None
        self._channel = channel
        self._show = show
        self._apply = apply
        self._send = send
        self._updates: deque[tuple[p.Update, Iterable[p.Buffers]]] = deque()
        self._unacknowledged_bytes = 0  # the bytes of output shown since the last OUTPUT_READ

    def put(self, update: p.Update, buffers: Iterable[p.Buffers]) -> None:
        """Show the update's output and then apply it, after all earlier ones. Needs the lock."""
        self._updates.append((update, buffers))
        if not self.active:
            self.active = True
            self.on_active()
            self._channel.after(self._drain)

    def apply_all(self) -> None:
        """Apply the waiting updates without showing their output, so that closing loses no result. Needs the lock."""
        while self._updates:
            self._apply(*self._updates.popleft())

    def _drain(self) -> None:
        """Show the output of each queued update without the lock, and then apply the update with the lock held."""
        channel = self._channel
        while True:
            with channel.lock:
                if not self._updates:
                    self.active = False
                    return
                update, buffers = self._updates.popleft()
            shown = False
            try:
                for output in update.output:
                    with suppress_own_errors():  # a failure to print must not lose the results
                        interruptible(self._show, output.worker, output.stream, output.lines)
                shown = True
            finally:
                with channel.lock:
                    self._apply(update, buffers)
                    self._acknowledge(update.output)
                    channel.kick(recheck=True)
                    if not shown:  # Ctrl-C: continue with the other updates later
                        channel.after(self._drain)

    def _acknowledge(self, shown: list[p.Output]) -> None:
        """Count the output that was shown, and send OUTPUT_READ after every OUTPUT_READ_BYTES."""
        self._unacknowledged_bytes += sum(len(output.lines) for output in shown)
        if self._unacknowledged_bytes >= p.OUTPUT_READ_BYTES:
            self._unacknowledged_bytes = 0
            self._send(p.pack(p.OUTPUT_READ))
