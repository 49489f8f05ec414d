"""Taking tasks back from the router: to cancel them, or to run them in the client (`reclaim`).

    a call that is not sent yet      is removed at once
    a call that the router has       CANCEL --> reply "cancelled": it has not started and never will
                                                reply "not cancelled", or a result: too late

Cancelling futures in a loop would cost a round trip each. So during a long series the client asks the router for short
pauses, in which its queued tasks stay where they are. It then knows without asking that such a task has not started:

    CANCEL(pause) --> `Paused` ... calls are cancelled without messages ... CANCEL(those calls, resume)

Those calls are never submitted again, so the next router cannot start them either.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.client.channel import Channel
from zcluster.platform.clock import monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import Call, CallTable

if TYPE_CHECKING:
    from zcluster.tasks.client.sender import Sender

SERIES_MIN: Final = 32
SERIES_GAP_NS: Final = 5 * MS
"""Pauses begin after SERIES_MIN cancellations, if the program has spent less than this between each and the next."""
PAUSE_NS: Final = 5 * MS
CONFIRM_NS: Final = 50 * MS
"""A pause ends PAUSE_NS after its confirmation, or after this time without one."""
PROLONGED_NS: Final = 100 * MS
"""A task that a worker has still costs a round trip. Such waits prolong a pause, but not beyond this length. Otherwise
the workers would get the very tasks that a loop reaches next, and the loop would never overtake them."""


class CancelRequest:
    """One call of `RouterConnection.cancel`.

    Attributes:
        running: also end tasks that have started.
        in_event_loop: the caller runs an event loop, and must not wait.
        unanswered: number of replies that are still to come.
        returned: the caller has stopped waiting.
        taken: the calls that were taken back before that.
    """

    __slots__ = ("in_event_loop", "returned", "running", "taken", "unanswered")

    def __init__(self, running: bool) -> None:
        self.running = running
        self.in_event_loop = in_event_loop()
        self.unanswered = 0
        self.returned = False
        self.taken: list[Call] = []

    def is_abandoned(self) -> bool:
        """Return whether the caller timed out and was told that the tasks go on, so a late reply must not cancel."""
        return self.returned and not (self.in_event_loop or self.running)


class Pause:
    """The pauses of one connection. Needs the channel's lock.

    Attributes:
        end_at: when the connection must call `end`; NEVER unless a pause has been asked for.
        cancelled: the numbers of the calls that were cancelled during pauses, until the router has replied for them.
    """

    def __init__(self, channel: Channel, sender: Sender) -> None:
        self.end_at: Nanoseconds = NEVER
        self.cancelled: set[int] = set()
        self._channel, self._sender = channel, sender
        self._number = 0  # of the latest pause
        self._confirmed_at: Nanoseconds = 0
        self._at_workers: set[int] | None = None  # None unless the router has confirmed the present pause

    def ask(self) -> None:
        """Before a round trip, ask for a pause or prolong the present one. A router may ignore it."""
        if self._at_workers is not None:
            self.end_at = max(self.end_at, self._confirmed_at + PROLONGED_NS)
        elif self.end_at == NEVER:
            self._number += 1
            self.end_at = monotonic_ns() + CONFIRM_NS
            self._sender.send_frame(p.pack(p.CANCEL, p.Cancel([], False, pause=self._number)))
            self._channel.kick()

    def on_paused(self, paused: p.Paused) -> None:
        if paused.pause == self._number and self.end_at != NEVER:
            self._at_workers = set(paused.at_workers)
            self._confirmed_at = monotonic_ns()
            self.end_at = self._confirmed_at + PAUSE_NS
            self._channel.kick()

    def end_soon(self, now: Nanoseconds) -> None:
        """After a round trip, let a prolonged pause go on for at most PAUSE_NS."""
        if self._at_workers is not None and self.end_at > now + PAUSE_NS:
            self.end_at = now + PAUSE_NS
            self._channel.kick()

    def covers(self, number: int) -> bool:
        """Return whether the task certainly waits in the router until `end`."""
        at_workers = self._at_workers
        return at_workers is not None and number not in at_workers and not self._sender.loans.has_carried(number)

    def end(self) -> None:
        """Cancel and resume in one message. Each new connection repeats it, in case it was lost."""
        self.end_at, self._at_workers = NEVER, None
        cancel = p.Cancel(list(self.cancelled), False, resume=True)
        if self._number and not self._sender.send_frame(p.pack(p.CANCEL, cancel)):
            self._sender.disconnect()


class Cancellations:
    """The cancellations of one connection. All methods but `wait` need the channel's lock.

    Attributes:
        pending: tasks whose CANCEL has no reply yet -> the request; None if reclaimed.
    """

    def __init__(self, channel: Channel, table: CallTable, sender: Sender) -> None:
        self.pending: dict[int, CancelRequest | None] = {}
        self.pause = Pause(channel, sender)
        self._channel = channel
        self._table = table
        self._calls = table.unfinished
        self._sender = sender
        self._series = 0  # cancellations in a row; a gap only halves it, since another thread may be the cause
        self._series_until: Nanoseconds = 0
        self._last_number = 0  # of the newest call at the start of the series

    # -- asking -------------------------------------------------------------------------------------------------------
    def reclaim(self, call: Call, then: Callable[[Call], None], request: CancelRequest | None = None) -> None:
        """Take a call back unless it has started, and then call `then(call)`. With a `request`, it is for good."""
        if call.done() or call.number not in self._calls:
            return
        if self._take_unsent(call):
            then(call)
            return
        call.on_reclaimed = then
        self._ask([call.number], request)

    def cancel(self, calls: Collection[Call], running: bool, last_number: int) -> CancelRequest:
        """Take back the unsent calls, and ask the router for the others. Pass the result to `wait`.

        Args:
            last_number: that of the connection's newest call.
        """
        request = CancelRequest(running)
        # Cancelling a call that is newer than the series ends the series, so the pauses always come to an end.
        if any(call.number > self._last_number for call in calls):
            self._series, self._series_until, self._last_number = 0, 0, last_number
        goes_on = monotonic_ns() < self._series_until
        self._series = min(self._series + 1, 4 * SERIES_MIN) if goes_on else self._series // 2
        numbers = []
        for call in calls:
            if call.done() or call.number not in self._calls:
                continue
            if self._take_unsent(call):
                request.taken.append(call)
            elif self.pause.covers(call.number) and call.number not in self.pending:
                self.pause.cancelled.add(call.number)
                del self._calls[call.number]
                request.taken.append(call)
            else:
                numbers.append(call.number)
        if numbers and goes_on and self._series >= SERIES_MIN:
            self.pause.ask()
        self._ask(numbers, request)
        return request

    def wait(self, request: CancelRequest, timeout_s: float) -> list[Call]:
        """Wait for the replies, unless in an event loop, and return the calls taken back. Call it without the lock."""
        if request.unanswered and not request.in_event_loop:
            self._channel.wait(lambda: request.unanswered <= 0, timeout_s)
        with self._channel.lock:
            request.returned = True
            now = monotonic_ns()
            self._series_until = now + SERIES_GAP_NS
            self.pause.end_soon(now)
            return request.taken

    def resend(self) -> None:
        """Repeat the unanswered CANCELs for a new router."""
        by_kind: dict[bool | None, list[int]] = {}
        for number, request in self.pending.items():
            by_kind.setdefault(None if request is None else request.running, []).append(number)
        for numbers in by_kind.values():
            self._send_cancel(numbers, self.pending[numbers[0]])

    def _send_cancel(self, numbers: list[int], request: CancelRequest | None) -> None:
        cancel = p.Cancel(numbers, False) if request is None else p.Cancel(numbers, request.running, cuts=True)
        self._sender.send_frame(p.pack(p.CANCEL, cancel))

    def _take_unsent(self, call: Call) -> bool:
        """Remove a call that is in the outbox. Return False if it has been sent."""
        if call.sent:
            return False
        self._table.remove_unsent(call)
        return True

    def _ask(self, numbers: list[int], request: CancelRequest | None) -> None:
        """Send CANCEL for these tasks. `request` is None if they are reclaimed."""
        if not numbers:
            return
        self._sender.loans.register(numbers)
        for number in numbers:
            self.stop_waiting(number)  # the reply goes to the latest request; an earlier one need not wait
            self.pending[number] = request
        if request is not None:
            request.unanswered += len(numbers)
        self._send_cancel(numbers, request)

    # -- replies ------------------------------------------------------------------------------------------------------
    def stop_waiting(self, number: int) -> CancelRequest | None:
        """Expect no reply for a task any longer, and return the request that was waiting for one."""
        request = self.pending.pop(number, None)
        if request is not None:
            request.unanswered -= 1
        return request

    def on_reply(self, reply: p.CancelReply) -> None:
        """Apply the router's reply for one task. A task that came back goes to its reclaimer or its request.

        It is sent again if neither wants it, and settled as cancelled here if `cancel` has stopped waiting.
        """
        self.pause.cancelled.discard(reply.number)
        request = self.stop_waiting(reply.number)
        call = self._calls.get(reply.number)
        if call is None:
            return
        then, call.on_reclaimed = call.on_reclaimed, None
        if not reply.cancelled:
            return
        call.sent = False
        if then is None and (request is None or request.is_abandoned()):
            self._table.outbox.append(call)
            return
        del self._calls[reply.number]
        if then is not None:
            then(call)
        elif request is not None and not request.returned:
            request.taken.append(call)
        else:
            call.settle_cancelled()
            self._channel.kick(recheck=True)

    def clear(self) -> None:
        """Release all waiting requests, because every call has failed."""
        for number in list(self.pending):
            self.stop_waiting(number)


def in_event_loop() -> bool:
    """Return whether an event loop is running in this thread, without importing asyncio."""
    try:
        sys.modules["asyncio"].get_running_loop()
    except (KeyError, AttributeError, RuntimeError):  # the attribute is missing while another thread imports asyncio
        return False
    return True
