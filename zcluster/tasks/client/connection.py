"""`Link`: a client's connection to the router. It submits calls, settles them, and survives a change of router.

    put --> outbox --flush, as far as the router has granted credit--> SUBMIT ... UPDATE --> Call.settle
       `--> calls: every unfinished call, with its payload, until its result has arrived

A new router asks each connection who it is (WHO). The link then sends HELLO and resubmits its unfinished calls.

While few tasks are in flight, each is sent at once. While the workers have plenty, tasks are gathered for a moment, and
for longer during a burst of submits, because one message costs each process as much as many small tasks do.

The channel's lock guards all state, including that of the link's parts: `call` (the unfinished calls),
`waiting` (those that wait for inputs), `sent_definitions`, `cancellation`, `loan`, `output` and `callbacks`.
"""

from __future__ import annotations

import logging
import random
import sys
import time
import weakref
from collections.abc import Callable, Iterable
from contextlib import suppress
from itertools import repeat
from typing import Final

from zcluster import errors
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.client import channel as channels
from zcluster.client.log import LOGGER
from zcluster.client.lookup import find_successor, why_silent
from zcluster.config import CLIENT, ClusterSpec, command
from zcluster.errors import Closed, Conflict, Error, Timeout
from zcluster.system import guests
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import Call, CallTable
from zcluster.tasks.client.callbacks import Callbacks
from zcluster.tasks.client.cancellation import Cancellations
from zcluster.tasks.client.loan import Loans, is_loanable
from zcluster.tasks.client.output import OutputQueue, ShowOutput
from zcluster.tasks.client.sent_definitions import SentDefinitions
from zcluster.tasks.client.waiting import Dependant, WaitingCalls
from zcluster.tasks.direct import answers_endpoint
from zcluster.tasks.protocol import Buffers
from zcluster.tasks.shared_files import ClientFiles
from zcluster.tasks.shipping.definitions import Kind
from zcluster.tasks.shipping.payload import HANDED_OVER, load_if_urgent
from zcluster.tasks.worker import runner
from zcluster.transport import liveness, marks
from zcluster.transport.limits import prepare_client
from zcluster.transport.sockets import Security

ROUTER: Final = 0
ANSWERS: Final = 1
"""Keys of the channel's two sockets."""
TASKS_PER_FRAME: Final = 256
PLENTY_PER_WORKER: Final = 4
GATHER: Final = 64
GATHER_NS: Final = MS // 2
"""With PLENTY_PER_WORKER tasks in flight, up to GATHER further ones are gathered for at most this long."""
BURST: Final = 16
BURST_NS: Final = 4 * MS
"""For this long after BURST tasks were sent together, further ones are gathered until a frame is full."""
BYE_S: Final = 0.2
"""Time for the router to confirm BYE."""
LARGE_BYTES: Final = 10_000_000
LARGE_WARNING: Final = "%s, %.1f MB, goes to the workers again whenever it changes; `scatter` sends data once"
CHECK_CLUSTER_NS: Final = 1_000 * MS
"""While tasks are in flight: the interval between checks whether the cluster is gone or was replaced."""
HELLO_NS: Final = 1_000 * MS
"""HELLO is repeated after this time without a reply."""
ROUTER_S: Final = 30.0
"""Maximum time to wait for a router. A restart takes a second or two."""


class Link:
    """One client of the router.

    Attributes:
        room: number of calls that may be put before the caller should `wait_for_room`.
        workers: number of workers in the cluster; at least 1.
        calls, outbox: see `CallTable`.
        waiting: the calls that wait for their inputs. They are not in `calls`, have no number, and take no room.
        relays: hands results to the dependants on other connections. No done-callback can delay it.
        refused: if set, `put` raises this error.
        on_output: receives the output of tasks, without the lock, before any result that came with it or after it.
    """

    def __init__(self, spec: ClusterSpec, is_forked: bool = False) -> None:
        self.spec = spec
        self._is_forked = is_forked  # see `Hello`
        self.forks = liveness.forks
        self.id = random.SystemRandom().getrandbits(62) + 1
        self._table = CallTable()
        self.calls = self._table.unfinished
        self.outbox = self._table.outbox
        self.waiting = WaitingCalls()
        self.room = 0
        self.workers = 1
        self.closed = False
        self.refused: Error | None = None
        self.on_output: ShowOutput | None = None
        self._connected = False
        self._accepted = False  # some router has sent an update
        self._last_number = 0
        self._granted = 0
        self._submitted = 0
        self._definitions = SentDefinitions()
        self._flush_at: Nanoseconds = NEVER
        self._flush_count = GATHER  # this many gathered tasks are sent without waiting for `_flush_at`
        self._burst_until: Nanoseconds = 0
        self._released_at: Nanoseconds = 0  # when a dependant was last submitted without waiting
        self._disconnected_at = time.monotonic_ns()
        self._give_up_at: Nanoseconds = NEVER  # set while waiting for the first router
        self._hello_again_at: Nanoseconds = NEVER  # set while waiting for the reply to HELLO
        self._check_cluster_at: Nanoseconds = NEVER
        self._bye_confirmed = False
        self._may_retire = False  # a router has accepted this client, and RETIRE has not been sent to it yet
        self._refused_by_router = False  # `refused` lasts only until another router accepts this client
        self._incarnation = 0  # of the router that sent the last WHO
        self._direct_flag = 0  # DIRECT if this client can receive direct answers
        prepare_client(spec.path, ["router"])
        self.files = ClientFiles(self.id)
        self.channel = channels.Channel(
            {ROUTER: spec.endpoint("router", CLIENT)},
            Security.load(spec),
            self._on_message,
            self._on_deadline,
            self._next_deadline,
            on_writable=lambda _: None,
            probe=True,
            message_bytes_max=p.MESSAGE_BYTES_MAX,
            quick=self._should_spin,
        )
        self.callbacks = Callbacks(self.channel)
        self.relays = Callbacks(self.channel)
        self._loans = Loans(self.id, self.channel, self.calls, self._submit_loaned)
        self._cancellations = Cancellations(self.channel, self._table, self._send_frame, self._loans.register)
        self._output = OutputQueue(self.channel, self._show_output, self._apply_delayed, self._send_frame)
        self._listen()
        self.channel.kick()
        _links.add(self)

    def _next_deadline(self) -> Nanoseconds:
        return min(
            self._flush_at,
            self._give_up_at,
            self._hello_again_at,
            self._check_cluster_at,
            self._cancellations.unpark_at,
            self._loans.register_at,
            self.waiting.release_at,
        )

    def _few_in_flight(self) -> bool:
        """Return whether so few tasks are in flight that the program is probably waiting for each."""
        return len(self.calls) <= self.workers

    def _should_spin(self) -> bool:
        """Return whether to poll briefly before sleeping. Not for a loaned task: it runs on the CPU that we free."""
        return self._few_in_flight() and not self._loans.in_flight

    def _listen(self) -> None:
        """Open the socket for direct answers, if the cluster has them."""
        endpoint = answers_endpoint(self.spec, self.id)
        self._direct_flag = 0
        if endpoint is not None:
            self.channel.remove(ANSWERS)
            with suppress(OSError):  # then answers come through the router
                self.channel.listen(ANSWERS, endpoint)
                self._direct_flag = p.DIRECT

    # -- submitting ---------------------------------------------------------------------------------------------------
    def wait_for_room(self) -> None:
        """Block while the router's queue is full. Raises: Closed; Timeout after ROUTER_S without a router."""
        while not self.channel.wait(lambda: self.room > 0 or self.refused is not None, ROUTER_S):
            if self.router_lost():
                raise self.no_router()

    def router_lost(self) -> bool:
        """Return whether there has been no router for ROUTER_S."""
        with self.channel.lock:
            if self._connected and not self._ping():
                self._lost_connection()
            return not self._connected and time.monotonic_ns() - self._disconnected_at >= ROUTER_S * 1e9

    def _ping(self) -> bool:
        """Return whether a router takes messages."""
        return self._send_frame(p.pack(p.PING))

    def _send_frame(self, frame: bytes) -> bool:
        return self.channel.send(ROUTER, [frame])

    def is_loaded(self) -> bool:
        """Return whether so much data is in flight that further tasks should wait."""
        return self.files.is_much(len(self.calls), self.workers) and self.refused is None

    def no_router(self) -> Timeout:
        return Timeout(
            f"the router of {self.spec.name!r} has not answered for {ROUTER_S:g} s; the task was not submitted. "
            f"What is wrong, and what helps: {command(self.spec.path)} status"
        )

    def announce(self, program: p.Definition) -> None:
        """Send a program's definition ahead of its first call, so that workers can start runners for it."""
        with self.channel.lock:
            definitions: list[p.Definition] = []
            self._definitions.add(program, definitions)
            self._definitions.program = program
            if definitions and self._connected:  # otherwise `_introduce` sends it
                self._send_frame(p.pack(p.SUBMIT, p.Submit(definitions)))

    def put(self, call: Call, gather: bool = False) -> None:
        """Number a call and submit it. Needs no lock, and never blocks (see `wait_for_room`).

        Args:
            gather: do not send yet; the caller will `flush`.
        """
        channel = self.channel
        with channel.lock:
            if self.closed or self.refused is not None:
                raise self.refused or Closed("this pool is closed")
            number = call.number = self._last_number = self._last_number + 1
            if self._check_cluster_at == NEVER:
                self._check_cluster_at = time.monotonic_ns() + CHECK_CLUSTER_NS
                channel.kick()
            self.calls[number] = call
            may_loan = self._loans.by_worker and not gather and len(self.calls) <= self.workers
            if may_loan and self._loans.maybe_send(call, self.files.flag, self._definitions):
                return
            self.outbox.append(call)
            self.room -= 1
            if not self._accepted and self._give_up_at == NEVER:
                self._give_up_at = time.monotonic_ns() + int(ROUTER_S * 1e9)
                channel.kick()
            if gather or not self._connected:
                return
            if self._flush_at == NEVER:
                self._gather_or_flush()
            elif len(self.outbox) >= self._flush_count or time.monotonic_ns() >= self._flush_at:
                self._flush_gathered()

    def hold(self, dependant: Dependant, call: Call, has_foreign_input: bool) -> None:
        """Keep a call until `release`. Needs no lock, and never blocks."""
        with self.channel.lock:
            if self.closed or self.refused is not None:
                raise self.refused or Closed("this pool is closed")
            self.waiting.add(call, dependant, has_foreign_input)
            if self._check_cluster_at == NEVER:
                self._check_cluster_at = time.monotonic_ns() + CHECK_CLUSTER_NS
                self.channel.kick()

    def release(self, dependant: Dependant, later: bool) -> None:
        """Submit a call that has all its inputs, or fail one whose input has failed. Needs no lock.

        Args:
            later: leave it to the end of the channel's turn, for a caller that is settling another call.
        """
        with self.channel.lock:
            if later:
                self.waiting.make_due(dependant)
                self.channel.kick()
                return
            # While a loop builds a graph, the workers keep up with it, so `put` alone would send each task singly.
            before, self._released_at = self._released_at, time.monotonic_ns()
            if self.calls and self._flush_at == NEVER and self._released_at < before + GATHER_NS:
                self._flush_at, self._flush_count = self._released_at + BURST_NS, TASKS_PER_FRAME
                self.channel.kick()
            self._release(dependant, gather=False)

    def release_due(self) -> None:
        """Release the calls that are due, and those that become due by that. Needs the lock; the caller flushes."""
        due = self.waiting.due
        gather = len(due) > 1
        while due:
            self._release(due.popleft(), gather)
        self.waiting.release_at = NEVER

    def _release(self, dependant: Dependant, gather: bool) -> None:
        call, failure, on_release = dependant.call, dependant.inputs.failure, dependant.on_release
        if call is None:  # cancelled meanwhile
            return
        if failure is None:
            try:
                dependant.complete(call, dependant.inputs.results)
                self.put(call, gather)
            except Error as error:
                failure = error
        if failure is None:
            if call.flags & p.AHEAD and self.outbox and self.outbox[-1] is call:
                self.outbox.rotate()
        elif isinstance(failure, BaseException):
            call.settle_error(failure)
        elif failure.status == p.ENDED:
            call.settle_cancelled()
        else:
            call.settle(*failure)
        self.waiting.remove(call)  # last, so that a waiter without the lock finds the call in one of the tables
        if failure is not None:
            self.channel.kick(recheck=True)
        elif on_release is not None:
            on_release(call)

    def own_files(self) -> ClientFiles:
        """Return `files`, with its directory made even if no router has answered yet."""
        with self.channel.lock:
            if not self.files.flag and not self.closed:
                self._open_files()
        return self.files

    def _open_files(self) -> None:
        # The router removes the files of clients that it cannot see.
        if self.spec.settings.transport == "ipc" and not guests.is_unseen_by(self.spec.path, "router"):
            self.files.open(self.spec.directory, self.spec.socket_directory)

    def _gather_or_flush(self) -> None:
        now = time.monotonic_ns()
        if now < self._burst_until:
            self._flush_at, self._flush_count = now + BURST_NS, TASKS_PER_FRAME
        elif len(self.calls) - len(self.outbox) >= PLENTY_PER_WORKER * self.workers:
            self._flush_at, self._flush_count = now + GATHER_NS, GATHER
        else:
            self.flush()
            return
        self.channel.kick()

    def _flush_gathered(self) -> None:
        is_burst = len(self.outbox) >= BURST
        self.flush()
        self._burst_until = time.monotonic_ns() + BURST_NS if is_burst else 0

    def flush(self) -> None:
        """Send the calls in the outbox, as far as the router has granted credit."""
        with self.channel.lock:
            self._flush_at = NEVER
            while self.outbox and self._connected and self._granted > self._submitted:
                batch = self._table.pop_batch(min(TASKS_PER_FRAME, self._granted - self._submitted))
                flag = self._direct_flag if self._few_in_flight() else 0
                if flag and not runner.inside and all(map(is_loanable, batch)):
                    flag |= p.LOANABLE
                if not self._send_calls(batch, flag):
                    self.outbox.extendleft(reversed(batch))
                    return
                self._submitted += len(batch)

    def _send_calls(self, batch: list[Call], flag: int, lender: str = "") -> bool:
        """Send one SUBMIT; return False if there is no connection. `lender`: the worker that may have the calls."""
        if not batch:
            return True
        flag |= self.files.flag
        definitions: list[p.Definition] = []
        contexts: list[p.Context] = []
        tasks = []
        buffers: list[bytes] = []
        prepared, function, context, added_flags = None, b"", b"", 0
        for call in batch:
            if call.prepared is not prepared:
                prepared = call.prepared
                function, context = prepared.function.key, prepared.context.wire.key
                self._definitions.use(prepared, definitions, contexts)
                # No direct answer for a task with retries: only the router knows whether a failure is final.
                added_flags = flag & ~p.DIRECT if prepared.context.wire.options.retries else flag
            call_buffers = call.buffers
            if call_buffers is None:
                tasks.append(p.Submission(call.number, function, context, call.payload, call.flags | added_flags))
            else:
                tasks.append(
                    p.Submission(
                        call.number, function, context, call.payload, call.flags | added_flags, len(call_buffers)
                    )
                )
                buffers += call_buffers
        forgotten = self._definitions.forget(self.calls.values()) if self._definitions.is_over_limit() else []
        submit = p.Submit(definitions, contexts, forgotten, tasks, lender)
        if not self.channel.send(ROUTER, [p.pack(p.SUBMIT, submit), *buffers]):
            self._lost_connection()
            return False
        if definitions:
            self._warn_of_size(definitions)
        for call in batch:
            call.sent = True
        return True

    def _submit_loaned(self, call: Call, worker: str) -> None:
        if self._connected:  # otherwise `_introduce` sends it
            self._send_calls([call], p.RESUBMITTED | p.LOANED, worker)

    def _warn_of_size(self, definitions: list[p.Definition]) -> None:
        for definition in definitions:
            if len(definition.blob) >= LARGE_BYTES and definition.blob[0] != Kind.SCATTERED:
                self._log(logging.WARNING, LARGE_WARNING, definition.name, len(definition.blob) / 1e6)

    def _log(self, level: int, text: str, *arguments: object) -> None:
        """Log a message once the lock has been released."""
        if LOGGER.isEnabledFor(level):
            self.channel.after(LOGGER.log, level, text, *arguments)

    # -- messages (with the lock) -------------------------------------------------------------------------------------
    def _on_message(self, key: int, frames: list[bytes], now: Nanoseconds) -> None:
        try:
            kind, body = p.unpack(frames[0])
            buffers: Iterable[Buffers] = repeat(None)
            if kind == p.UPDATE and len(frames) > 1:
                buffers = p.split_buffers([result.buffer_count for result in body.results], frames[1:])
        except ValueError:
            return  # not from a router of this protocol
        if kind == p.UPDATE:
            self._on_update(body, buffers)
        elif kind == p.ANSWER:
            self._on_result(body, None)
        elif kind == p.LOAN and not self.closed:
            self._loans.accept(body, self.spec.socket_directory)
        elif kind == p.REGISTER:
            self._loans.register([body.number])
        elif kind == p.WHO:
            self._on_who(body)
        elif kind == p.REFUSED:
            self._on_refused(body)

    def _on_who(self, who: p.Who) -> None:
        is_same_router, self._incarnation = who.incarnation == self._incarnation, who.incarnation
        if self.closed:
            self._bye_confirmed = True
        elif self._refused_by_router and is_same_router:
            pass  # it would only refuse again
        elif self._hello_again_at == NEVER:  # otherwise the router asked before our HELLO had arrived
            self._introduce()

    def _on_refused(self, refused: p.Refused) -> None:
        self._hello_again_at = NEVER
        if self._follow_successor():
            return
        text = refused.text
        if refused.protocol < p.PROTOCOL:  # the text of an older router names a harsher remedy
            text = (
                "the cluster runs an older version of zcluster, which cannot run this program's tasks; "
                f"upgrade it node by node: {command(self.spec.path)} restart"
            )
        if self.refused is None or self._refused_by_router:
            self.refused, self._refused_by_router = Conflict(text), True
        self._fail_all(self.refused)

    def _on_update(self, update: p.Update, buffers: Iterable[Buffers]) -> None:
        self._granted = max(self._granted, update.granted)
        if not self._accepted or self._hello_again_at != NEVER:
            self._may_retire = True
        if self._refused_by_router:
            self.refused, self._refused_by_router = None, False
        self._accepted = True
        self._give_up_at = self._hello_again_at = NEVER
        self.workers = max(1, update.workers)
        if update.output or self._output.active:
            self._output.put(update, buffers)
        else:
            self._apply(update, buffers)
        if self.outbox and (self._flush_at == NEVER or self._flush_count == GATHER):  # not during a burst
            self.flush()
        self._count_room()

    def _apply(self, update: p.Update, buffers: Iterable[Buffers]) -> None:
        """Apply a router update: started tasks, results, cancel replies."""
        for number in update.started:
            if (call := self.calls.get(number)) is not None:
                call.started()
        for result, result_buffers in zip(update.results, buffers, strict=False):
            self._on_result(result, result_buffers)
        for reply in update.cancelled:
            self._cancellations.on_reply(reply)

    def _apply_delayed(self, update: p.Update, buffers: Iterable[Buffers]) -> None:
        self._apply(update, buffers)
        self._count_room()

    def _show_output(self, worker: str, stream: int, lines: bytes) -> None:
        if self.on_output is not None:
            self.on_output(worker, stream, lines)

    def _on_result(self, result: p.Result, buffers: Buffers) -> None:
        number, status, data = result.number, result.status, result.payload
        call = self.calls.pop(number, None)
        if call is None:  # a direct answer has settled it already
            return
        if self._cancellations.pending:
            self._cancellations.stop_waiting(number)
        if self._loans.in_flight:
            self._loans.on_result(number)
        if status == p.RETURNED:
            if data[:1] == p.REFERENCE:
                self._settle_from_file(call, data)
                return
            if buffers is not None or len(data) > len(HANDED_OVER):
                buffers = load_if_urgent(data, buffers)
        call.settle(status, data, buffers)
        if status == p.UNPREPARED:
            self._on_initializer_failure(data)

    def _settle_from_file(self, call: Call, reference: bytes) -> None:
        try:
            buffers = self.files.take(reference)
        except FileNotFoundError as error:  # the cluster was stopped meanwhile
            if call.flags & p.NO_RERUN:
                call.settle(p.LOST, f"its result is gone: {error}".encode(), None)
            else:
                call.sent = False
                self.calls[call.number] = call
                self.outbox.append(call)
        except OSError as error:
            call.settle(p.LOST, f"its result cannot be read: {error}".encode(), None)
        else:
            call.settle(p.RETURNED, b"", load_if_urgent(b"", buffers))

    def _on_initializer_failure(self, reason: bytes) -> None:
        """Fail all unfinished and future calls, because none can run without the initializer."""
        if numbers := [number for number, call in self.calls.items() if call.sent]:
            self._send_frame(p.pack(p.CANCEL, p.Cancel(numbers, running=True)))
        self.refused = errors.InitializerFailed(reason.decode(errors="replace"))
        self._fail_all(self.refused)

    def _count_room(self) -> None:
        """Update `room`: the unused credit; without a connection, the capacity of the next router's empty queue."""
        waiting = self._table.count_unsent() + len(self._cancellations.parked)
        if self._connected:
            self.room = self._granted - self._submitted - waiting
        elif self._accepted:
            self.room = self.spec.settings.queue_max - waiting

    # -- reconnecting, and deadlines ---------------------------------------------------------------------------------
    def _follow_successor(self) -> bool:
        """If the cluster was removed and created again, connect to the new one and return True."""
        successor = find_successor(self.spec)
        if successor is None:
            return False
        self.spec = successor
        self._log(logging.WARNING, "the cluster was removed, and another one made in its place")
        self._lost_connection()
        self.channel.use(Security.load(successor))
        self.channel.connect(ROUTER, successor.endpoint("router", CLIENT))  # the router will send WHO
        return True

    def _lost_connection(self) -> None:
        if self._connected:
            self._disconnected_at = time.monotonic_ns()
        self._connected = False
        self._count_room()

    def _introduce(self) -> None:
        """Register with a new router and resubmit unfinished tasks."""
        self._listen()  # a cluster that was stopped has removed all sockets
        self._open_files()
        self._connected = True
        self._hello_again_at = time.monotonic_ns() + HELLO_NS
        self._granted = self._submitted = 0
        pid, ticks, namespace = marks.own_id()
        if guests.is_unseen_by(self.spec.path, "router"):
            marks.hold(self.spec.path)
        hello = p.Hello(p.PROTOCOL, self.spec.cluster_id, self.id, p.PYTHON, pid, ticks, self._is_forked, namespace)
        if not self._send_frame(p.pack(p.HELLO, hello)):
            self._hello_again_at = NEVER
            self._lost_connection()
            return
        previous, self._definitions = self._definitions, SentDefinitions()
        if previous.program is not None:  # keep its runners alive, even if no task is in flight
            definitions: list[p.Definition] = []
            self._definitions.program = previous.program
            self._definitions.add(previous.program, definitions)
            self._send_frame(p.pack(p.SUBMIT, p.Submit(definitions)))
        for call in self.calls.values():
            if call.buffers is not None:
                call.payload, call.buffers = self.files.renew(call.payload, call.buffers)
        if self._accepted:
            self._log(logging.INFO, "the router was replaced; unfinished tasks resubmitted: %d", len(self.calls))
        if not self._resubmit():
            return
        forgotten = [key for key in previous if key not in self._definitions]
        if forgotten:  # in case it is the same router
            self._send_frame(p.pack(p.SUBMIT, p.Submit(forgotten=forgotten)))
        self._cancellations.resend()
        self._count_room()

    def _resubmit(self) -> bool:
        """Send again all calls that were sent and have no result. Return False if the connection is lost."""
        loans = self._loans
        for number, worker in loans.registered.items():
            call = self.calls.get(number)
            if call is not None and call.sent and not self._send_calls([call], p.RESUBMITTED | p.LOANED, worker):
                return False
        # The router need not know a loaned task until it is registered.
        calls = [
            call
            for number, call in self.calls.items()
            if call.sent and number not in loans.in_flight and number not in loans.registered
        ]
        for start in range(0, len(calls), TASKS_PER_FRAME):
            if not self._send_calls(calls[start : start + TASKS_PER_FRAME], p.RESUBMITTED):
                return False
        return True

    def _on_deadline(self, now: Nanoseconds) -> None:
        if now >= self._give_up_at:
            self._give_up_at = NEVER
            self._fail_all(self.no_router())
        if now >= self._check_cluster_at:
            self.files.sweep(self.calls)
            self._check_cluster_at = NEVER if self.is_idle() else now + CHECK_CLUSTER_NS
            if self.calls and not self._connected and self._hello_again_at == NEVER and self._ping():
                self._introduce()  # a router sends WHO only once, and our HELLO may have failed
            if not self._follow_successor() and self.calls and self.router_lost() and (reason := why_silent(self.spec)):
                self._fail_all(Timeout(f"the task has no result: {reason}"))
        if now >= self._hello_again_at:
            self._introduce()
        if now >= self._loans.register_at:
            self._loans.register_overdue(now)
        if now >= self._cancellations.unpark_at:
            self._cancellations.unpark()
        if now >= self.waiting.release_at:
            self.release_due()
        self._flush_gathered()

    # -- taking tasks back --------------------------------------------------------------------------------------------
    def reclaim(self, call: Call, then: Callable[[Call], None]) -> None:
        """Take a task back from the router unless it has started. If that works, call `then(call)` with the lock."""
        with self.channel.lock:
            self._cancellations.reclaim(call, then)

    def drop(self, call: Call) -> None:
        """Take back a task that has no waiter any more, unless it has started. It is not settled."""
        with self.channel.lock:
            if not self.waiting.remove(call):
                self._cancellations.reclaim(call, lambda _: None)

    def cancel(self, calls: Iterable[Call], timeout_s: float, running: bool = False) -> list[Call]:
        """Take back tasks that have not started, and return them. The link does not settle those.

        In an event loop this does not wait: a task that the router gives back later gets `settle_cancelled`.

        Args:
            timeout_s: maximum time to wait for the router's replies.
            running: also end tasks that have started. They are settled with ENDED, or with an earlier result.
        """
        with self.channel.lock:
            calls = list(calls)
            waiting = [call for call in calls if self.waiting.remove(call)]
            request = self._cancellations.cancel(calls, running)
            request.taken += waiting
            self._count_room()
        return self._cancellations.wait(request, timeout_s)

    # -- closing ------------------------------------------------------------------------------------------------------
    def _fail_all(self, error: BaseException) -> None:
        calls = self._table.pop_all() + self.waiting.pop_all()
        self._loans.end_all()
        self._cancellations.clear()
        for call in calls:
            call.settle_error(error)
        self.channel.kick(recheck=True)

    def program_to_retire(self) -> bytes | None:
        """Return the key of the program, once, if its runners can be ended in order now; see `retirement`."""
        if self.closed or self.forks != liveness.forks:
            return None
        with self.channel.lock:
            retires, self._may_retire = self._may_retire, False
            program = self._definitions.program
            return program.key if retires and program is not None and self.is_idle() else None

    def is_idle(self) -> bool:
        """Return whether no call is unfinished. Safe without the lock."""
        return not self.waiting.calls and not self.calls

    def send(self, message: bytes) -> bool:
        """Send a message of one frame to the router. Return False if there is no connection."""
        with self.channel.lock:
            return self._connected and self._send_frame(message)

    def close(self) -> None:
        """Close the link, and fail unfinished calls with Closed. Idempotent; does nothing in a forked child."""
        if self.closed or self.forks != liveness.forks:
            return
        with self.channel.lock:
            self.closed = True
            self._hello_again_at = NEVER
            self._output.apply_all()
            dropped = self.count_awaited()
            self._fail_all(Closed("the pool was closed before the task had finished"))
            sent_bye = self._connected and self._send_frame(p.pack(p.BYE))
        if sent_bye:
            with suppress(Closed):
                self.channel.wait(lambda: self._bye_confirmed, BYE_S)
        self.channel.close()
        self.files.close()
        if isinstance(sys.exception(), SystemExit | None):  # any other exception tells the user enough
            _report_dropped(dropped, "the client was closed")

    def count_awaited(self) -> int:
        """Count the submitted tasks that are neither finished nor being cancelled, without the chunks of a `map`."""
        calls = [*self.calls.values(), *self.waiting.calls]
        return sum(call.number not in self._cancellations.pending and not hasattr(call, "parts") for call in calls)


_links: Final[weakref.WeakSet[Link]] = weakref.WeakSet()


@channels.close_at_exit
def _report_at_exit() -> None:
    own = [link for link in list(_links) if link.forks == liveness.forks]
    _report_dropped(sum(link.count_awaited() for link in own), "the program ended")


def _report_dropped(count: int, reason: str) -> None:
    if count:
        tasks = "1 unfinished task was" if count == 1 else f"{count} unfinished tasks were"
        with suppress(OSError, ValueError, AttributeError):  # stderr is closed or gone
            sys.stderr.write(
                f"zcluster: {tasks} dropped because {reason}. Wait for the futures first (client.wait), or use "
                "zcluster.Executor, which finishes its tasks.\n"
            )
