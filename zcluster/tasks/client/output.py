"""Showing the output of tasks before their results, without holding the channel's lock.

    PRINTED --> receive --> shown, a few lines at a time --> OUTPUT_READ, and the results that have waited for it

Showing output can run user code, so it happens outside the lock. While the program's reader is slow, the thread that
shows output returns to the channel after each SLICE_NS. So timeouts, cancellations and a change of router take their
usual time. Only a line that is longer than a pipe's atomic write can block that thread, because it is never cut.

After a restart, routers and workers send again whatever was not acknowledged. The serial numbers reveal the repeats.
"""

from collections import deque
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from msgspec.structs import replace

from zcluster.base.types import MS, SECOND, Nanoseconds
from zcluster.client.channel import Channel
from zcluster.client.shield import interruptible, run_deferred, suppress_own_errors
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.tasks.client.printing import room_in

ShowOutput = Callable[[str, int, bytes], None]
"""Takes a worker's name, a stream number and whole lines."""
SLICE_NS: Final = 20 * MS


class OutputOwner(Protocol):
    """The parts of a `RouterConnection` that its output queue uses."""

    channel: Channel
    closed: bool
    alarms: dict[Callable[[], None], Nanoseconds]
    on_output: ShowOutput | None

    def send(self, message: bytes) -> bool: ...
    def apply_held(self, update: p.Update, buffers: Iterable[p.Buffers]) -> None: ...
    def fail_writer(self, number: int, error: OSError) -> None: ...


class OutputQueue:
    """The output that one connection has received, and the results that wait for it. Methods need the channel's lock.

    Attributes:
        active: output is being shown.
        shown_at: when a task's output was last shown, or last waited for its reader.
    """

    def __init__(self, link: OutputOwner) -> None:
        self.active = False
        self.shown_at: Nanoseconds = 0
        self._link = link
        self._unshown: deque[p.Output | int] = deque()  # a number is the position behind the output before it
        self._offset = 0  # the bytes of the first output that have been shown
        self._position = 0  # everything before it has been shown
        self._serials: dict[str, int] = {}  # the last one of each worker
        self._held: deque[tuple[p.Update, Iterable[p.Buffers]]] = deque()

    def receive(self, printed: p.Printed) -> None:
        """Have output shown, unless it has been received before."""
        for output in printed.output:
            if output.serial > self._serials.get(output.worker, 0):
                self._serials[output.worker] = output.serial
                self._unshown.append(output)
        self._unshown.append(printed.end)
        if not self.active:
            self.active = True
            self._resume()

    def must_hold(self, update: p.Update) -> bool:
        """Return whether an update comes after output that has not been shown."""
        return update.after > self._position or bool(self._held)

    def hold(self, update: p.Update, buffers: Iterable[p.Buffers]) -> p.Update:
        """Keep the results of an update until the output before them has been shown. Return the rest of the update."""
        if self._held and not update.after:  # a new router has none of that output, so no more of it will come
            self.receive(p.Printed(max(held.after for held, _ in self._held), []))
        if update.results or update.paused:
            self._held.append((replace(update, started=[], cancelled=[], held=None), buffers))
        return replace(update, results=[], paused=None)

    def _resume(self) -> None:
        self._link.channel.after(self._show_slice)

    def _show_slice(self) -> None:
        """Without the lock, show output for SLICE_NS at most. Have the rest shown later, also after Ctrl-C."""
        link, unshown, until = self._link, self._unshown, monotonic_ns() + SLICE_NS
        try:
            while unshown and not link.closed and (left_ns := until - monotonic_ns()) > 0:
                if isinstance(first := unshown[0], int):
                    self._reach(first)
                else:
                    self._show_lines(first, left_ns)
        finally:
            with link.channel.lock:
                self.active = bool(unshown)
                if unshown:
                    link.alarms[self._resume] = monotonic_ns() + MS
                link.channel.kick(recheck=True)

    def _show_lines(self, output: p.Output, timeout_ns: Nanoseconds) -> None:
        """Show as many lines of the first output as its stream takes without blocking."""
        if output.stream < p.RETIRING:
            self.shown_at = monotonic_ns()
        lines, start = output.lines, self._offset
        room = room_in(output.stream, timeout_ns / SECOND)
        run_deferred()  # now, while a handler that raises costs no line
        if not room:
            return
        end = len(lines)
        if end - start > room:
            end = lines.rfind(b"\n", start, start + room) + 1 or lines.find(b"\n", start) + 1 or end
        self._offset = end
        if end == len(lines):
            self._offset = 0
            self._unshown.popleft()
        failure = None
        with suppress_own_errors():  # for example, the program has closed the stream
            try:
                if self._link.on_output is not None:
                    interruptible(self._link.on_output, output.worker, output.stream, lines[start:end])
            except OSError as error:
                failure = error.with_traceback(None)
        if failure is not None:
            self._link.fail_writer(output.task, failure)

    def _reach(self, position: int) -> None:
        """Acknowledge the output before a position, and apply the results that have waited for it."""
        with self._link.channel.lock:
            self._unshown.popleft()
            self._position = max(self._position, position)
            self._link.send(p.pack(p.OUTPUT_READ, position))
            while self._held and self._held[0][0].after <= self._position:
                self._link.apply_held(*self._held.popleft())
