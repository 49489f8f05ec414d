"""The client's side of the router: calls on their way, what was granted, what to send again. Used by pools.

    put --> [ outbox ] --granted--> router ... --> settle
                 `------ calls: every unfinished one, with its payload, until its result is in hand ------'

A call is any object with the attributes of `Call`. State is guarded by the channel's lock; `settle` and `started` are
called with it held. When the router is replaced, its successor asks who we are (WHO): we say so and submit again,
marked as such, everything that was sent and has no result.

Tasks are sent at once while few are on the way; while the workers have plenty, what comes is gathered for a moment,
and for longer during a burst of submits: a message costs each process on its way as much as many small tasks do.
What they refer to, functions and contexts, is sent once (`Known`).
"""

from __future__ import annotations

import logging
import os
import queue
import random
import sys
import threading
import time
import weakref
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from itertools import repeat
from typing import TYPE_CHECKING, Any, Final, Protocol

from zcluster import errors
from zcluster.client import channel as channels
from zcluster.client.log import LOGGER
from zcluster.client.lookup import find_successor, why_silent
from zcluster.config import CLIENT, ClusterSpec, command
from zcluster.errors import Closed, Conflict, Error, Timeout
from zcluster.tasks import protocol as p
from zcluster.tasks.client.loan import REGISTER_NS, TASK_BYTES_MAX, Loan, socket_path
from zcluster.tasks.direct import answers_endpoint
from zcluster.tasks.shared_files import ClientFiles
from zcluster.tasks.shipping.payload import HANDED_OVER, load_if_urgent
from zcluster.tasks.shipping.pickler import SCATTERED
from zcluster.tasks.worker import runner
from zcluster.transport import liveness
from zcluster.transport.limits import prepare_client
from zcluster.transport.liveness import start_ticks
from zcluster.transport.sockets import Security
from zcluster.types import MS, NEVER, Nanoseconds

if TYPE_CHECKING:
    from zcluster.tasks.shipping.program import Ready

ROUTER: Final = 0
ANSWERS: Final = 1
TASKS_PER_FRAME: Final = 256
GATHER: Final = 64
GATHER_NS: Final = MS // 2
BURST: Final = 16
BURST_NS: Final = 4 * MS
"""For this long after BURST tasks have left together, further ones are gathered until a frame is full."""
FEW_PER_WORKER: Final = 4
LOANS_MAX: Final = 16
"""Each takes a descriptor, and one thread cannot keep more workers busy with short tasks."""
AHEAD_MAX: Final = 4096
AHEAD_NS: Final = 50 * MS
"""Who cancels one task after the other does not wait for the router each time: it is asked for more and more of the
next ones, too. Those that nobody has cancelled so long after the last one go out again; sooner, if they are few."""
FAREWELL_S: Final = 0.2
LARGE_BYTES: Final = 10_000_000
LARGE: Final = "%s, %.1f MB, goes to the workers again whenever it changes; `scatter` sends data once"
"""A warning, for definitions of LARGE_BYTES."""
LOOK_NS: Final = 1_000 * MS
"""While tasks are on the way: between two looks whether the cluster was made anew."""
HELLO_NS: Final = 1_000 * MS
"""The router answers a HELLO at once; after so long without an answer it is said again."""
ROUTER_S: Final = 30.0
"""A router restarts within a second or two; one that is away for so long is not waited for any more."""

Buffers = p.Buffers


class Call(Protocol):
    """One task on its way. Classes say what happens in the end, and let go then of what was only for the way."""

    number: int
    ready: Ready
    payload: bytes
    segments: Buffers
    flags: int
    sent: bool  # the router has it, or had it
    claim: Callable[[Any], None] | None  # what to do once the router has given the task back; see `Link.claim`

    def started(self) -> None:
        """A worker runs it. With the lock held."""

    def settle(self, status: int, data: bytes, buffers: Buffers) -> None:
        """The result. With the lock held."""

    def settle_error(self, error: BaseException) -> None:
        """There will be no result: `error` says why. With the lock held."""

    def settle_cancelled(self) -> None:
        """It was taken back, and will not be run. With the lock held."""

    def done(self) -> bool:
        """Cheap; any thread."""


NOT_READY: Final[Any] = None
"""In the place of `Call.ready` when the task is done: that holds all data of its context."""


CALLBACKS_IDLE_S: Final = 10.0
"""After so long without any the thread ends."""


class Callbacks:
    """Those of one connection's futures, in the order in which the futures were done; on a thread of their own, since
    they are the user's code, and may take as long as they like without holding up results or those who wait."""

    def __init__(self, channel: channels.Channel) -> None:
        self._channel = channel
        self._queue: queue.SimpleQueue[Callable[[], object]] = queue.SimpleQueue()  # gevent may replace it
        self._open = 0
        self._thread: threading.Thread | None = None
        self.here: list[Callable[[], object]] | None = None
        """Whoever holds the lock may have those that it causes itself, to call them on its own thread."""

    def put(self, call: Callable[[], object]) -> None:
        """Needs the channel's lock."""
        if self.here is not None:
            self.here.append(call)
            return
        self._open += 1
        self._queue.put(call)
        if self._thread is None:
            self._thread = threading.Thread(target=self._run, name="zcluster-callbacks", daemon=True)
            self._thread.start()

    def done(self) -> bool:
        """Have all ended, apart from the one that may be asking?"""
        return self._open <= (threading.current_thread() is self._thread)

    def _run(self) -> None:
        while True:
            try:
                call = self._queue.get(timeout=CALLBACKS_IDLE_S)
            except queue.Empty:
                with self._channel.lock:
                    if self._queue.empty():
                        self._thread = None
                        return
                continue
            try:
                call()
            except BaseException:  # sys.exit() among them: the callbacks of other futures are still to be called
                threading.excepthook(threading.ExceptHookArgs((*sys.exc_info(), threading.current_thread())))
            finally:
                del call  # it holds the future, and with it perhaps an executor that nobody else has any more
                with self._channel.lock:
                    self._open -= 1
                    if not self._open:
                        self._channel.kick(recheck=True)


class Known:
    """What the router has been sent and keeps for us: keys of definitions and contexts, and how large they are.

    When it becomes too much, those that were used the longest ago are forgotten, as far as no unfinished call needs
    them and no context that is kept names them. The program itself is never forgotten: its homes would end.
    """

    KEYS_MAX: Final = 4096
    BYTES_MAX: Final = 64 << 20

    def __init__(self) -> None:
        self.program: p.Definition | None = None
        self._sizes: OrderedDict[bytes, int] = OrderedDict()  # used last: last
        self._names: dict[bytes, tuple[bytes, ...]] = {}  # of contexts
        self._bytes = 0
        self._keys_max = self.KEYS_MAX
        self._bytes_max = self.BYTES_MAX

    def __contains__(self, key: bytes) -> bool:
        return key in self._sizes

    def __iter__(self) -> Iterator[bytes]:
        return iter(self._sizes)

    def use(self, ready: Ready, definitions: list[p.Definition], contexts: list[p.Context]) -> None:
        """A call that refers to `ready` is about to be sent. Adds to both lists what has to go with it."""
        context, function, sizes = ready.context.wire, ready.function, self._sizes
        if context.key in sizes:
            sizes.move_to_end(context.key)
        else:
            for definition in ready.context.definitions:
                self.add(definition, definitions)
                if definition.key == context.program:
                    self.program = definition
            sizes[context.key] = len(context.blob)
            self._bytes += len(context.blob)
            self._names[context.key] = (context.program, *context.needs)
            contexts.append(context)
        if function.key in sizes:
            sizes.move_to_end(function.key)
        else:
            self.add(function, definitions)

    def add(self, definition: p.Definition, definitions: list[p.Definition]) -> None:
        if definition.key not in self._sizes:
            self._sizes[definition.key] = len(definition.blob)
            self._bytes += len(definition.blob)
            definitions.append(definition)

    def remove(self, key: bytes) -> None:
        self._bytes -= self._sizes.pop(key)
        self._names.pop(key, None)

    def too_many(self) -> bool:
        return len(self._sizes) > self._keys_max or self._bytes > self._bytes_max

    def forget(self, calls: Iterable[Call]) -> list[bytes]:
        """Returns: keys that the router need not keep any more.

        Afterwards at most half of the bounds are in use, or what these calls need; at twice as much it is time again.
        """
        kept: set[bytes] = set() if self.program is None else {self.program.key}
        for ready in {id(call.ready): call.ready for call in calls}.values():
            kept.update((ready.function.key, ready.context.wire.key))
        for key in list(kept):
            kept.update(self._names.get(key, ()))
        used_bytes = sum(self._sizes.get(key, 0) for key in kept)
        for key in reversed(self._sizes):
            family = {key, *self._names.get(key, ())} - kept
            used_bytes += sum(self._sizes.get(one, 0) for one in family)
            if len(kept) + len(family) > self.KEYS_MAX // 2 or used_bytes > self.BYTES_MAX // 2:
                break
            kept |= family
        forgotten = [key for key in self._sizes if key not in kept]
        for key in forgotten:
            self.remove(key)
        self._keys_max = max(self.KEYS_MAX, 2 * len(self._sizes))
        self._bytes_max = max(self.BYTES_MAX, 2 * self._bytes)
        return forgotten


class _Cancellation:
    """One call of `Link.cancel`, and the answers that it waits for."""

    __slots__ = ("in_loop", "left", "over", "running", "taken")

    def __init__(self, running: bool, in_loop: bool) -> None:
        self.running = running
        self.in_loop = in_loop  # asked in an event loop, which is not to wait
        self.left = 0
        self.over = False  # nobody waits any more
        self.taken: list[Call] = []


class Link:
    """One client of the router.

    Attributes:
        room: tasks that may be put before `put` blocks.
        workers: how many there are, at least 1.
        calls: the unfinished ones by their numbers.
        on_output: called with (worker, stream, whole lines) for what tasks have written, without the lock, and before
            the results that came with it or later are told to anybody.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        self.spec = spec
        self.forks = liveness.forks
        self.id = random.SystemRandom().getrandbits(62) + 1
        self.calls: dict[int, Call] = {}
        self.outbox: deque[Call] = deque()  # may have cancelled ones, which are not in `calls` any more
        self.room = 0
        self.workers = 1
        self.closed = False
        self.refused: Error | None = None
        self.on_output: Callable[[str, int, bytes], None] | None = None
        self._connected = False
        self._welcome = False  # a router has granted something
        self._number = 0
        self._granted = 0
        self._submitted = 0
        self._cancelled_unsent = 0  # of those in `outbox`
        self._known = Known()
        self._flush_at: Nanoseconds = NEVER
        self._flush_count = GATHER  # tasks that are sent without waiting for `_flush_at`
        self._burst_until: Nanoseconds = 0
        self._alone_since = time.monotonic_ns()  # when the connection was lost
        self._give_up_at: Nanoseconds = NEVER  # waiting for the first router
        self._hello_again_at: Nanoseconds = NEVER  # waiting for the answer to our HELLO
        self._look_at: Nanoseconds = NEVER  # is it still the same cluster?
        self._asked: dict[int, _Cancellation | None] = {}  # CANCEL was sent, and not answered; None: for a claim
        self._returned: dict[int, Call] = {}  # came back though nobody has cancelled them, yet
        self._return_at: Nanoseconds = NEVER  # they go out again
        self._ahead = 0  # tasks that were asked for with the last one that was cancelled
        self._ahead_until: Nanoseconds = 0
        self._cancelled_last = 0
        self._late: deque[tuple[p.Update, Iterable[Buffers]]] = deque()  # behind output that is being handed on
        self._handing_on = False
        self._output_bytes = 0  # read since we have said so
        self._farewell = False
        self._may_retire = False  # a router has accepted this client, and RETIRE has not been sent to it yet
        self._refused_by_router = False  # `refused` lasts only until another router accepts this client
        self._incarnation = 0  # of the router that sent the last WHO
        self._direct = 0
        self._loans: dict[str, Loan] = {}  # by worker
        self._loaned: dict[int, Loan] = {}  # by the number of the task that is on its way there
        self._register_at: Nanoseconds = NEVER  # if a loaned task is old enough by then
        self._registered: dict[int, str] = {}  # numbers of loaned tasks that the router was told of -> their workers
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
            quick=self._quick,
        )
        self.callbacks = Callbacks(self.channel)
        self._listen()
        self.channel.kick()
        _links.add(self)

    def _next_deadline(self) -> Nanoseconds:
        return min(
            self._flush_at, self._give_up_at, self._hello_again_at, self._return_at, self._look_at, self._register_at
        )

    def _few(self) -> bool:
        """So few tasks are on the way that somebody probably waits for each."""
        return len(self.calls) <= self.workers

    def _quick(self) -> bool:
        """Is it worth looking for answers before sleeping? A loaned task is run on the processor that we leave."""
        return self._few() and not self._loaned

    def _listen(self) -> None:
        endpoint = answers_endpoint(self.spec, self.id)
        self._direct = 0
        if endpoint is not None:
            self.channel.remove(ANSWERS)
            with suppress(OSError):  # then answers come through the router
                self.channel.listen(ANSWERS, endpoint)
                self._direct = p.DIRECT

    # -- putting ------------------------------------------------------------------------------------------------------
    def wait_for_room(self) -> None:
        """Block while the router's queue is full. Raises: Closed, Conflict; Timeout, without a router for ROUTER_S."""
        while not self.channel.wait(lambda: self.room > 0 or self.refused is not None, ROUTER_S):
            if self.router_lost():
                raise self.no_router()

    def router_lost(self) -> bool:
        """Has there been no router for ROUTER_S?"""
        with self.channel.lock:
            if self._connected and not self._ping():
                self._lost_connection()
            return not self._connected and time.monotonic_ns() - self._alone_since >= ROUTER_S * 1e9

    def _ping(self) -> bool:
        """Return whether a router takes messages."""
        return self.channel.send(ROUTER, [p.pack(p.PING)])

    def is_loaded(self) -> bool:
        """So much data is on the way that further tasks should wait."""
        return self.files.is_much(len(self.calls), self.workers) and self.refused is None

    def no_router(self) -> Timeout:
        return Timeout(
            f"the router of {self.spec.name!r} has not answered for {ROUTER_S:g} s; the task was not submitted. "
            f"What is wrong, and what helps: {command(self.spec.path)} status"
        )

    def announce(self, program: p.Definition) -> None:
        """Tell of a program before its first call, so that workers can get ready for it."""
        with self.channel.lock:
            definitions: list[p.Definition] = []
            self._known.add(program, definitions)
            self._known.program = program
            if definitions and self._connected:  # else it is told when there is a connection
                self.channel.send(ROUTER, [p.pack(p.SUBMIT, p.Submit(definitions))])

    def put(self, call: Call, gather: bool = False) -> None:
        """Take over an unfinished call. Needs no lock; never blocks (see `wait_for_room`).

        gather: do not send yet, the caller will `flush`.
        """
        channel = self.channel
        with channel.lock:
            if self.closed or self.refused is not None:
                raise self.refused or Closed("this pool is closed")
            number = call.number = self._number = self._number + 1
            if self._look_at == NEVER:
                self._look_at = time.monotonic_ns() + LOOK_NS
                channel.kick()
            self.calls[number] = call
            if self._loans and not gather and len(self.calls) <= self.workers and self._send_loaned(call):
                return
            self.outbox.append(call)
            self.room -= 1
            if not self._welcome and self._give_up_at == NEVER:
                self._give_up_at = time.monotonic_ns() + int(ROUTER_S * 1e9)
                channel.kick()
            if gather or not self._connected:
                return
            if self._flush_at == NEVER:
                self._gather_or_flush()
            elif len(self.outbox) >= self._flush_count or time.monotonic_ns() >= self._flush_at:
                self._flush_gathered()

    def _gather_or_flush(self) -> None:
        now = time.monotonic_ns()
        if now < self._burst_until:
            self._flush_at, self._flush_count = now + BURST_NS, TASKS_PER_FRAME
        elif len(self.calls) - len(self.outbox) >= FEW_PER_WORKER * self.workers:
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
        """Send what is waiting, as far as it was granted."""
        with self.channel.lock:
            self._flush_at = NEVER
            while self.outbox and self._connected and self._granted > self._submitted:
                batch = self._next_batch(min(TASKS_PER_FRAME, self._granted - self._submitted))
                flag = self._direct if self._few() else 0
                if flag and not runner.inside and all(map(is_loanable, batch)):
                    flag |= p.LOANABLE
                if not self._send_calls(batch, flag):
                    self.outbox.extendleft(reversed(batch))
                    return
                self._submitted += len(batch)

    def _next_batch(self, count: int) -> list[Call]:
        outbox = self.outbox
        if not self._cancelled_unsent:
            return [outbox.popleft() for _ in range(min(count, len(outbox)))]
        batch: list[Call] = []
        while outbox and len(batch) < count:
            call = outbox.popleft()
            if call.number in self.calls:
                batch.append(call)
            else:
                self._cancelled_unsent -= 1
        return batch

    def _send_calls(self, batch: list[Call], flag: int, lender: str = "") -> bool:
        """False: not sent, there is no connection. `lender`: the worker that may have them."""
        if not batch:
            return True
        flag |= self.files.flag
        definitions: list[p.Definition] = []
        contexts: list[p.Context] = []
        tasks = []
        buffers: list[bytes] = []
        ready, function, context, extra = None, b"", b"", 0
        for call in batch:
            if call.ready is not ready:
                ready = call.ready
                function, context = ready.function.key, ready.context.wire.key
                self._known.use(ready, definitions, contexts)
                # Who may have another try must not hear of a failure from the worker, but from the router.
                extra = flag & ~p.DIRECT if ready.context.wire.options.retries else flag
            parts = call.segments
            if parts is None:
                tasks.append(p.Submission(call.number, function, context, call.payload, call.flags | extra))
            else:
                tasks.append(p.Submission(call.number, function, context, call.payload, call.flags | extra, len(parts)))
                buffers += parts
        forgotten = self._known.forget(self.calls.values()) if self._known.too_many() else []
        submit = p.Submit(definitions, contexts, forgotten, tasks, lender)
        if not self.channel.send(ROUTER, [p.pack(p.SUBMIT, submit), *buffers]):
            self._lost_connection()
            return False
        if definitions:
            self._warn_of_size(definitions)
        for call in batch:
            call.sent = True
        return True

    def _warn_of_size(self, definitions: list[p.Definition]) -> None:
        for definition in definitions:
            if len(definition.blob) >= LARGE_BYTES and definition.blob[0] != SCATTERED:
                self._log(logging.WARNING, LARGE, definition.name, len(definition.blob) / 1e6)

    def _log(self, level: int, text: str, *arguments: object) -> None:
        """Without the lock, soon."""
        if LOGGER.isEnabledFor(level):
            self.channel.after(LOGGER.log, level, text, *arguments)

    # -- loans (with the lock) -----------------------------------------------------------------------------------------
    def _send_loaned(self, call: Call) -> bool:
        """Send a task to an idle worker that we were lent for its kind. False: there is none."""
        function, context = call.ready.function.key, call.ready.context.wire.key
        for loan in self._loans.values():
            if loan.task is None and function == loan.function and context == loan.context:
                break
        else:
            return False
        if not is_loanable(call):
            return False
        now = time.monotonic_ns()
        known = function in self._known and context in self._known  # else the worker may have been told to forget it
        if not known or not loan.send(call, call.flags | self.files.flag | p.DIRECT, now):
            self._drop_loan(loan)
            return False
        call.sent = True
        self._loaned[call.number] = loan
        if self._register_at == NEVER:
            self._register_at = now + REGISTER_NS
            self.channel.kick()
        return True

    def _register_overdue(self, now: Nanoseconds) -> None:
        self._register_loaned([number for number, loan in self._loaned.items() if now >= loan.sent_at + REGISTER_NS])
        self._register_at = min((loan.sent_at + REGISTER_NS for loan in self._loaned.values()), default=NEVER)

    def _take_loan(self, worker: str, function: bytes, context: bytes) -> None:
        earlier = self._loans.get(worker)
        if self.closed or (earlier is not None and earlier.task is not None):
            return
        for loan in list(self._loans.values()):  # the router lends for one kind of task at a time
            if loan.task is None and (loan is earlier or (loan.function, loan.context) != (function, context)):
                self._drop_loan(loan)
        if len(self._loans) < LOANS_MAX:
            with suppress(OSError):
                path = socket_path(self.spec.socket_directory, worker)
                self._loans[worker] = Loan(path, self.id, worker, function, context)

    def _drop_loan(self, loan: Loan) -> None:
        del self._loans[loan.worker]
        loan.close()

    def _register_loaned(self, numbers: list[int]) -> None:
        """Submit those of the tasks that are loaned to the router as well, which ends their loans."""
        for number in numbers:
            loan = self._loaned.pop(number, None)
            if loan is None or loan.task is None:
                continue
            self._drop_loan(loan)
            self._registered = {number: worker for number, worker in self._registered.items() if number in self.calls}
            self._registered[number] = loan.worker
            if self._connected:  # else it is told when there is a connection
                self._send_calls([loan.task], p.RESUBMITTED | p.LOANED, loan.worker)

    # -- messages (with the lock) -------------------------------------------------------------------------------------
    def _on_message(self, key: int, parts: list[bytes], now: Nanoseconds) -> None:
        try:
            kind, body = p.unpack(parts[0])
            buffers: Iterable[Buffers] = repeat(None)
            if kind == p.UPDATE and len(parts) > 1:
                buffers = p.split_buffers([result.buffer_count for result in body.results], parts[1:])
        except ValueError:
            return  # not from our router
        if kind == p.UPDATE:
            self._on_update(body, buffers)
        elif kind == p.ANSWER:
            self._result(body, None)
        elif kind == p.LOAN:
            self._take_loan(body.worker, body.function, body.context)
        elif kind == p.REGISTER:
            self._register_loaned([body.number])
        elif kind == p.WHO:
            self._on_who(body)
        elif kind == p.REFUSED:
            self._on_refused(body)

    def _on_who(self, who: p.Who) -> None:
        is_same_router, self._incarnation = who.incarnation == self._incarnation, who.incarnation
        if self.closed:
            self._farewell = True
        elif self._refused_by_router and is_same_router:
            pass  # it would only refuse again
        elif self._hello_again_at == NEVER:  # otherwise the router asked before our HELLO had arrived
            self._introduce()

    def _on_refused(self, refused: p.Refused) -> None:
        self._hello_again_at = NEVER
        if self._follow():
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
        if not self._welcome or self._hello_again_at != NEVER:
            self._may_retire = True
        if self._refused_by_router:
            self.refused, self._refused_by_router = None, False
        self._welcome = True
        self._give_up_at = self._hello_again_at = NEVER
        self.workers = max(1, update.workers)
        if update.output or self._handing_on:
            self._late.append((update, buffers))
            if not self._handing_on:
                self._handing_on = True
                self.channel.after(self._hand_on)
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
        for result, parts in zip(update.results, buffers, strict=False):
            self._result(result, parts)
        for reply in update.cancelled:
            self._cancel_answered(reply.number, reply.cancelled)

    def _hand_on(self) -> None:
        """Pass on output, then its update, in order. Without the lock; on one thread at a time."""
        while True:
            with self.channel.lock:
                if not self._late:
                    self._handing_on = False
                    return
                update, buffers = self._late.popleft()
            printed = False
            try:
                self._print(update.output)
                printed = True
            finally:
                with self.channel.lock:
                    self._apply(update, buffers)
                    self._count_room()
                    self._output_bytes += sum(len(output.lines) for output in update.output)
                    if self._output_bytes >= p.OUTPUT_READ_BYTES:
                        self._output_bytes = 0
                        self.channel.send(ROUTER, [p.pack(p.OUTPUT_READ)])
                    self.channel.kick(recheck=True)
                    if not printed:  # Ctrl-C: what is left comes later
                        self.channel.after(self._hand_on)

    def _print(self, output: Iterable[p.Output]) -> None:
        for piece in output:
            if self.on_output is not None:
                with suppress(Exception):  # the result must not be lost with it
                    self.on_output(piece.worker, piece.stream, piece.lines)

    def _result(self, result: p.Result, buffers: Buffers) -> None:
        number, status, data = result.number, result.status, result.payload
        call = self.calls.pop(number, None)
        if call is None:  # it came before, from the worker
            return
        if self._asked:
            self._answered(number)
        if self._loaned and (loan := self._loaned.pop(number, None)) is not None:
            loan.task = None
        if status == p.RETURNED:
            if data[:1] == p.REFERENCE:
                self._settle_from_file(call, data)
                return
            if buffers is not None or len(data) > len(HANDED_OVER):
                buffers = load_if_urgent(data, buffers)
        call.settle(status, data, buffers)
        if status == p.UNPREPARED:
            self._break(data)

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

    def _break(self, reason: bytes) -> None:
        """The initializer failed: none of the others can be run either, and no later ones."""
        if numbers := [number for number, call in self.calls.items() if call.sent]:
            self.channel.send(ROUTER, [p.pack(p.CANCEL, p.Cancel(numbers, running=True))])
        self.refused = errors.InitializerFailed(reason.decode(errors="replace"))
        self._fail_all(self.refused)

    def _count_room(self) -> None:
        """With a connection, what was granted; without one, what the queue holds, since it is empty then."""
        waiting = len(self.outbox) - self._cancelled_unsent + len(self._returned)
        if self._connected:
            self.room = self._granted - self._submitted - waiting
        elif self._welcome:
            self.room = self.spec.settings.queue_max - waiting

    def _follow(self) -> bool:
        """If the cluster was removed and made anew, go on with that one."""
        successor = find_successor(self.spec)
        if successor is None:
            return False
        self.spec = successor
        self._log(logging.WARNING, "the cluster was removed, and another one made in its place")
        self._lost_connection()
        self.channel.use(Security.load(successor))
        self.channel.connect(ROUTER, successor.endpoint("router", CLIENT))  # it will ask who we are
        return True

    def _lost_connection(self) -> None:
        if self._connected:
            self._alone_since = time.monotonic_ns()
        self._connected = False
        self._count_room()

    def _introduce(self) -> None:
        """Somebody new is listening: say who we are, and what we still wait for."""
        self._listen()  # a cluster that was stopped has removed all sockets
        if self.spec.settings.transport == "ipc":
            self.files.open(self.spec.directory, self.spec.socket_directory)
        self._connected = True
        self._hello_again_at = time.monotonic_ns() + HELLO_NS
        self._granted = self._submitted = 0
        pid = os.getpid()
        hello = p.Hello(p.PROTOCOL, self.spec.cluster_id, self.id, p.PYTHON, pid, start_ticks(pid) or 0)
        if not self.channel.send(ROUTER, [p.pack(p.HELLO, hello)]):
            self._hello_again_at = NEVER
            self._lost_connection()
            return
        before, self._known = self._known, Known()
        if before.program is not None:  # its homes live on, even if nothing is on the way
            definitions: list[p.Definition] = []
            self._known.program = before.program
            self._known.add(before.program, definitions)
            self.channel.send(ROUTER, [p.pack(p.SUBMIT, p.Submit(definitions))])
        for one in self.calls.values():
            if one.segments is not None:
                one.payload, one.segments = self.files.renew(one.payload, one.segments)
        if self._welcome:
            self._log(logging.INFO, "the router was replaced; unfinished tasks, told again: %d", len(self.calls))
        for number, worker in self._registered.items():
            call = self.calls.get(number)
            if call is not None and call.sent and not self._send_calls([call], p.RESUBMITTED | p.LOANED, worker):
                return
        # A loaned task concerns no router until it is registered.
        again = [c for n, c in self.calls.items() if c.sent and n not in self._loaned and n not in self._registered]
        for start in range(0, len(again), TASKS_PER_FRAME):
            if not self._send_calls(again[start : start + TASKS_PER_FRAME], p.RESUBMITTED):
                return
        forgotten = [key for key in before if key not in self._known]
        if forgotten:  # should it be the same router
            self.channel.send(ROUTER, [p.pack(p.SUBMIT, p.Submit(forgotten=forgotten))])
        for running in (False, True):
            numbers = [n for n, who in self._asked.items() if running == (who is not None and who.running)]
            if numbers:
                self.channel.send(ROUTER, [p.pack(p.CANCEL, p.Cancel(numbers, running))])
        self._count_room()

    def _on_deadline(self, now: Nanoseconds) -> None:
        if now >= self._give_up_at:
            self._give_up_at = NEVER
            self._fail_all(self.no_router())
        if now >= self._look_at:
            self.files.sweep(self.calls)
            self._look_at = now + LOOK_NS if self.calls else NEVER
            if self.calls and not self._connected and self._hello_again_at == NEVER and self._ping():
                self._introduce()  # a router greets once, and the answer to that may have failed
            if not self._follow() and self.calls and self.router_lost() and (reason := why_silent(self.spec)):
                self._fail_all(Timeout(f"the task has no result: {reason}"))
        if now >= self._hello_again_at:
            self._introduce()
        if now >= self._register_at:
            self._register_overdue(now)
        if now >= self._return_at:
            self._return_at = NEVER
            self.outbox.extendleft(reversed(self._returned.values()))
            self._returned.clear()
        self._flush_gathered()

    # -- taking back --------------------------------------------------------------------------------------------------
    def claim(self, call: Call, then: Callable[[Call], None]) -> None:
        """Ask the router to give a task back if nobody has started it; then `then(call)` is called, with the lock."""
        with self.channel.lock:
            if call.done() or call.number not in self.calls:
                return
            if self._take_unsent(call):
                then(call)
                return
            call.claim = then
            self._ask([call.number], None)

    def cancel(self, calls: Iterable[Call], timeout_s: float, running: bool = False) -> list[Call]:
        """Take back tasks that nobody has started. Returns: those for which that worked; they will not be settled.

        In an event loop this does not wait: a task that is given back later gets `settle_cancelled`.

        Args:
            timeout_s: for the router's answers.
            running: end also those that have been started. They are settled: with ENDED, or what they came to before.
        """
        cancellation = _Cancellation(running, _in_event_loop())
        with self.channel.lock:
            numbers = []
            for call in calls:
                if call.done() or call.number not in self.calls:
                    continue
                if self._take_unsent(call):
                    cancellation.taken.append(call)
                else:
                    numbers.append(call.number)
            self._ask(numbers, cancellation)
            if len(numbers) == 1:
                self._ask_ahead(numbers[0])
            elif self._ahead:
                self._hold_returned()
            self._count_room()
        if cancellation.left and not cancellation.in_loop:
            self.channel.wait(lambda: cancellation.left <= 0, timeout_s)
        with self.channel.lock:
            cancellation.over = True
            return cancellation.taken

    def _take_unsent(self, call: Call) -> bool:
        """Take a call back that is still here."""
        if call.sent:
            return False
        del self.calls[call.number]
        if self._returned.pop(call.number, None) is not None:
            return True
        self._cancelled_unsent += 1
        if self._cancelled_unsent > GATHER + len(self.outbox) // 2:
            self.outbox = deque(call for call in self.outbox if call.number in self.calls)
            self._cancelled_unsent = 0
        return True

    def _ask(self, numbers: list[int], cancellation: _Cancellation | None) -> None:
        if not numbers:
            return
        self._register_loaned(numbers)
        for number in numbers:
            self._answered(number)  # who asked before need not wait any more: this answer is for us
            self._asked[number] = cancellation
        if cancellation is not None:
            cancellation.left += len(numbers)
        running = cancellation is not None and cancellation.running
        self.channel.send(ROUTER, [p.pack(p.CANCEL, p.Cancel(numbers, running))])

    def _ask_ahead(self, number: int) -> None:
        """One task is cancelled. If others were just before, ask for those that are probably next."""
        now = time.monotonic_ns()
        step = 1 if number > self._cancelled_last else -1
        self._cancelled_last = number
        self._ahead = min(2 * self._ahead + 1, AHEAD_MAX) if now < self._ahead_until else 0
        self._hold_returned()
        wanted = (self.calls.get(number + step * distance) for distance in range(1, self._ahead + 1))
        numbers = [
            c.number for c in wanted if c is not None and c.sent and c.claim is None and c.number not in self._asked
        ]
        self._ask(numbers, None)

    def _hold_returned(self) -> None:
        """Others may be cancelled next."""
        now = time.monotonic_ns()
        self._ahead_until = now + AHEAD_NS
        self._return_at = now + min(AHEAD_NS, (self._ahead + 10) * MS // 10) if self._returned else NEVER

    def _answered(self, number: int) -> _Cancellation | None:
        cancellation = self._asked.pop(number, None)
        if cancellation is not None:
            cancellation.left -= 1
        return cancellation

    def _cancel_answered(self, number: int, cancelled: bool) -> None:
        cancellation = self._answered(number)
        call = self.calls.get(number)
        if call is None:
            return
        then, call.claim = call.claim, None
        if not cancelled:
            return
        call.sent = False
        forgotten = cancellation is None or (cancellation.over and not (cancellation.in_loop or cancellation.running))
        if then is None and forgotten:
            self._returned[number] = call  # nobody wants it cancelled any more, or yet
            self._hold_returned()
            return
        del self.calls[number]
        if then is not None:
            then(call)
        elif cancellation is not None and not cancellation.over:
            cancellation.taken.append(call)
        else:
            call.settle_cancelled()
            self.channel.kick(recheck=True)

    # -- the end ------------------------------------------------------------------------------------------------------
    def _fail_all(self, error: BaseException) -> None:
        calls, self.calls = self.calls, {}
        self._loaned.clear()
        for loan in list(self._loans.values()):
            self._drop_loan(loan)
        self.outbox.clear()
        self._returned.clear()
        self._return_at = NEVER
        self._cancelled_unsent = 0
        for number in list(self._asked):
            self._answered(number)
        for call in calls.values():
            call.settle_error(error)
        self.channel.kick(recheck=True)

    def program_to_retire(self) -> bytes | None:
        """Return the key of the program, once, if its runners can be ended in order now; see `retirement`."""
        if self.closed or self.forks != liveness.forks:
            return None
        with self.channel.lock:
            retires, self._may_retire = self._may_retire, False
            program = self._known.program
            return program.key if retires and program is not None and not self.calls else None

    def send(self, message: bytes) -> bool:
        """Send a message of one frame to the router. False: there is no connection."""
        with self.channel.lock:
            return self._connected and self.channel.send(ROUTER, [message])

    def close(self) -> None:
        """Unfinished calls fail with Closed. Idempotent; harmless in a forked child."""
        if self.closed or self.forks != liveness.forks:
            return
        with self.channel.lock:
            self.closed = True
            self._hello_again_at = NEVER
            while self._late:  # these have results
                self._apply(*self._late.popleft())
            dropped = self.count_awaited()
            self._fail_all(Closed("the pool was closed before the task had finished"))
            said = self._connected and self.channel.send(ROUTER, [p.pack(p.BYE)])
        if said:
            try:
                self.channel.wait(lambda: self._farewell, FAREWELL_S)
            except Closed:
                pass
        self.channel.close()
        self.files.close()
        if isinstance(sys.exception(), SystemExit | None):  # any other exception tells the user enough
            _report_dropped(dropped, "the client was closed")

    def count_awaited(self) -> int:
        """Submitted tasks that are neither finished nor being cancelled. Chunks of a `map` do not count."""
        calls = list(self.calls.values())
        return sum(call.number not in self._asked and not hasattr(call, "parts") for call in calls)


_links: Final[weakref.WeakSet[Link]] = weakref.WeakSet()


@channels.close_at_exit
def _report_at_exit() -> None:
    own = [link for link in list(_links) if link.forks == liveness.forks]
    _report_dropped(sum(link.count_awaited() for link in own), "the program ended")


def _report_dropped(count: int, reason: str) -> None:
    if count:
        tasks = "1 unfinished task was" if count == 1 else f"{count} unfinished tasks were"
        with suppress(OSError, ValueError, AttributeError):  # there is no standard error any more
            sys.stderr.write(
                f"zcluster: {tasks} dropped because {reason}. Wait for the futures first (client.wait), or use "
                "zcluster.Executor, which finishes its tasks.\n"
            )


def is_loanable(call: Call) -> bool:
    """May it be run without the router's knowledge, if it is short?"""
    options = call.ready.context.wire.options
    watched = call.flags & (p.NO_RERUN | p.CHUNK) or options.timeout_ns or options.retries or options.extra
    return not watched and call.segments is None and len(call.payload) <= TASK_BYTES_MAX


def _in_event_loop() -> bool:
    """Does an event loop run in this thread? Without asyncio there is none."""
    asyncio: Any = sys.modules.get("asyncio")
    return asyncio is not None and asyncio._get_running_loop() is not None
