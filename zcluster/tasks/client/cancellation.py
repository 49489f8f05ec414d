"""Taking tasks back from the router: to cancel them, or to run them in the client (`reclaim`).

    a call that is not sent yet      is removed at once
    a call that the router has       CANCEL --> reply "cancelled": it has not started and never will
                                                reply "not cancelled", or a result: too late

Cancelling futures in a loop would cost a round trip each. So during a long series of cancellations the client asks the
router for short pauses, during which the router assigns none of the client's queued tasks to a worker. The client then
knows without asking that a queued task has not started:

    CANCEL(pause) --> `Paused` ... calls are cancelled without messages ... CANCEL(those calls, resume)

Calls that were cancelled during a pause are never resubmitted, so a replacement router cannot start them either.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Collection
from typing import TYPE_CHECKING, Final

from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.client.channel import Channel
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import Call, CallTable

if TYPE_CHECKING:
    from zcluster.tasks.client.sender import Sender

SERIES_MIN: Final = 32
SERIES_GAP_NS: Final = 5 * MS
"""Pauses begin after SERIES_MIN consecutive cancellations that were each less than SERIES_GAP_NS apart."""
PAUSE_NS: Final = 5 * MS
CONFIRM_NS: Final = 50 * MS
"""A pause ends PAUSE_NS after the router confirms it, or after CONFIRM_NS if no confirmation arrives."""
PROLONGED_NS: Final = 100 * MS
"""A prolonged pause ends at most this long after the router has confirmed it.

Cancelling a task that a worker already holds needs a round trip even during
a pause, and the pause is prolonged for that wait. Otherwise the workers would receive exactly the tasks that the
cancelling loop reaches next, and the loop would never overtake the workers."""


class CancelRequest:
    """One call of `RouterConnection.cancel`.

    Attributes:
        running: also end tasks that have started.
        in_event_loop: the caller runs an event loop, and must not wait.
        unanswered: number of replies that are still to come.
        returned: the caller has stopped waiting.
        taken: the calls that were taken back before the caller stopped waiting.
    """

    __slots__ = ("in_event_loop", "returned", "running", "taken", "unanswered")

    def __init__(self, running: bool) -> None:
        self.running = running
        self.in_event_loop = in_event_loop()
        self.unanswered = 0
        self.returned = False
        self.taken: list[Call] = []

    def is_abandoned(self) -> bool:
        """Return whether the caller timed out and was told that its tasks were not cancelled.

        A late reply from the router must then not cancel the tasks.
        """
        return self.returned and not (self.in_event_loop or self.running)


class Pause:
    """Asks the router to pause the queued tasks of one connection, and tracks the pause. Needs the channel's lock.

    Attributes:
        end_at: when the connection must call `end`; NEVER unless a pause has been asked for.
        cancelled: the numbers of the calls that were cancelled during pauses, until the router has replied for them.
    """

    def __init__(self, channel: Channel, sender: Sender) -> None:
        self.end_at: Nanoseconds = NEVER
        self.cancelled: set[int] = set()
        self._channel, self._sender = channel, sender
        self._number = 0  # the sequence number of the latest pause
        self._confirmed_at: Nanoseconds = 0
        # The tasks that workers may hold; None unless the router has confirmed the current pause.
        self._at_workers: set[int] | None = None

    def ask(self) -> None:
        """Before a cancellation's round trip, request a pause or prolong the current one.

        A router may ignore the request.
        """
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
        """After a round trip, shorten a prolonged pause so that it ends within PAUSE_NS."""
        if self._at_workers is not None and self.end_at > now + PAUSE_NS:
            self.end_at = now + PAUSE_NS
            self._channel.kick()

    def covers(self, number: int) -> bool:
        """Return whether the task is certain to stay in the router's queue until `end` is called."""
        at_workers = self._at_workers
        return at_workers is not None and number not in at_workers and not self._sender.loans.has_carried(number)

    def end(self) -> None:
        """End the pause with one message, which cancels the calls in `cancelled` and resumes the other tasks.

        The session calls this again after each reconnection, in case the message was lost.
        """
        self.end_at, self._at_workers = NEVER, None
        cancel = p.Cancel(list(self.cancelled), False, resume=True)
        if self._number and not self._sender.send_frame(p.pack(p.CANCEL, cancel)):
            self._sender.disconnect()


class Cancellations:
    """The cancellations of one connection. All methods but `wait` need the channel's lock.

    Attributes:
        pending: maps the number of each task whose CANCEL has no reply yet to its request, or to None if the task is
            being reclaimed.
    """

    def __init__(self, channel: Channel, table: CallTable, sender: Sender) -> None:
        self.pending: dict[int, CancelRequest | None] = {}
        self.pause = Pause(channel, sender)
        self._channel = channel
        self._table = table
        self._calls = table.unfinished
        self._sender = sender
        # The number of consecutive cancellations. A gap only halves it, since another thread may have caused the gap.
        self._series = 0
        self._series_until: Nanoseconds = 0
        self._last_number = 0  # the number of the newest call at the start of the series

    # -- asking -------------------------------------------------------------------------------------------------------
    def reclaim(self, call: Call, then: Callable[[Call], None], request: CancelRequest | None = None) -> None:
        """Take a call back unless it has started, and if that succeeds, call `then(call)`.

        Pass a `request` if the call is being cancelled, rather than taken back to run in the client.
        """
        if call.done() or call.number not in self._calls:
            return
        if self._take_unsent(call):
            then(call)
            return
        call.on_reclaimed = then
        self._ask([call.number], request)

    def cancel(self, calls: Collection[Call], running: bool, last_number: int) -> CancelRequest:
        """Take back the unsent calls, and ask the router to cancel the others. Pass the returned request to `wait`.

        Args:
            last_number: the number of the connection's newest call.
        """
        request = CancelRequest(running)
        # Cancelling a call that was submitted after the series began ends the series, so pauses cannot continue
        # forever.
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
        """Wait for the router's replies, and return the calls that were taken back.

        In an event loop, this method does not wait. Call it without the lock.
        """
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
        """Send CANCEL for these tasks. `request` is None if the tasks are being reclaimed rather than cancelled."""
        if not numbers:
            return
        self._sender.loans.register(numbers)
        for number in numbers:
            # The reply will go to the new request, so an earlier request must stop waiting for it.
            self.stop_waiting(number)
            self.pending[number] = request
        if request is not None:
            request.unanswered += len(numbers)
        self._send_cancel(numbers, request)

    # -- replies ------------------------------------------------------------------------------------------------------
    def stop_waiting(self, number: int) -> CancelRequest | None:
        """Stop expecting a reply for a task, and return the request that was waiting for the reply."""
        request = self.pending.pop(number, None)
        if request is not None:
            request.unanswered -= 1
        return request

    def on_reply(self, reply: p.CancelReply) -> None:
        """Apply the router's reply to a CANCEL for one task.

        A task that the router has handed back is passed to its `on_reclaimed` callback, or else added to its request.
        If `cancel` has already returned, the task is completed as cancelled here. If the task has no callback and its
        request is missing or abandoned, the task is submitted again.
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
    except KeyError, AttributeError, RuntimeError:  # the attribute is missing while another thread imports asyncio
        return False
    return True
