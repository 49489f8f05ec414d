"""The connection for the tasks of one event loop.

    a task calls        write / read  ->  session.write, a future; a loop iteration's first call schedules a flush
    the iteration ends  flush         ->  one frame for all of its calls, or one for every TURN_OPS  ->  send
    a socket is ready   receive       ->  session.received  ->  futures

A call is flushed at once if no other task is ready to run and no request is in flight, since no other call could share
its frame.

The connection uses raw sockets instead of zmq.asyncio, and a single timer instead of one timer for each operation.
"""

import asyncio
import weakref
from asyncio import Future
from collections.abc import AsyncGenerator, Callable
from logging import INFO
from typing import Any, Final

from zcluster.base.raising import copy_error
from zcluster.base.types import NEVER, Nanoseconds, ReplicaId
from zcluster.client.channel import close_at_exit
from zcluster.client.connection import Connection
from zcluster.client.question import SingleReplyRequest
from zcluster.client.requests import AtReplica, Consistency, Op, Ops, consistency_code, only_reads, timeout_ns
from zcluster.client.session import ClientSession, LogMessage
from zcluster.client.socket_set import SocketSet
from zcluster.config import ClusterSpec
from zcluster.host.platform.clock import monotonic_ns
from zcluster.transport import liveness

TURN_OPS: Final = 128
"""Flush after this many operations, without waiting for the end of the loop iteration.

The cluster can then work on these operations while the loop's other tasks produce more. With smaller frames, the extra
work for the nodes would outweigh that gain.
"""


class LoopConnection(Connection):
    """The connection of one event loop. Use it only in that loop's thread."""

    def __init__(self, spec: ClusterSpec, loop: asyncio.AbstractEventLoop, frames_in_flight: int) -> None:
        super().__init__(spec, frames_in_flight)
        self.loop = loop
        self.forks = liveness.forks
        self.closed = False
        self._queued = 0  # calls in this loop iteration; the first one calls `_begin_turn`
        self._receive_due = False
        self._timeout: float = 10  # the last call's timeout; most calls pass the same one, and skip its validation
        self._timeout_ns = timeout_ns(self._timeout)
        self._timer: asyncio.TimerHandle | None = None
        # The loop's time when the timer was set, if that clock was ahead of the real clock; otherwise 0.
        self._timer_set_at = 0.0
        self._timer_at: Nanoseconds = NEVER
        self.sockets = SocketSet(self, self._lookup.security, probe=True)
        self._open(self.sockets)
        self._guard = _close_with_loop(weakref.ref(self))
        _start(self._guard)
        _connections.add(self)
        self._flush(monotonic_ns())

    # -- calls --------------------------------------------------------------------------------------------------------
    def write(self, op: Op, size_bytes: int, timeout: float) -> Future[Any]:
        if timeout is not self._timeout:
            self._timeout, self._timeout_ns = timeout, timeout_ns(timeout)
        future: Future[Any] = Future(loop=self.loop)
        self.session.write(op, future, monotonic_ns() + self._timeout_ns, size_bytes)
        self._queued = queued = self._queued + 1
        if queued == 1:
            self._begin_turn()
        elif not queued % TURN_OPS:
            self._flush(monotonic_ns())
        return future

    def with_session(self, action: Callable[[ClientSession, Nanoseconds], None]) -> None:
        now = monotonic_ns()
        action(self.session, now)
        self._flush(now)

    def read(self, op: Op, consistency: Consistency | AtReplica, timeout: float) -> Future[Any]:
        code, bound_ms = consistency_code(consistency)
        if timeout is not self._timeout:
            self._timeout, self._timeout_ns = timeout, timeout_ns(timeout)
        future: Future[Any] = Future(loop=self.loop)
        self.session.read(op, future, monotonic_ns() + self._timeout_ns, code, bound_ms)
        self._queued = queued = self._queued + 1
        if queued == 1:
            self._begin_turn()
        elif not queued % TURN_OPS:
            self._flush(monotonic_ns())
        return future

    def run_all(self, ops: Ops, size_bytes: int, timeout: float) -> Future[Any]:
        future: Future[Any] = Future(loop=self.loop)
        deadline = monotonic_ns() + timeout_ns(timeout)
        if only_reads(ops):
            self.session.read_all(ops, future, deadline)
        else:
            self.session.write_all(ops, future, deadline, size_bytes)
        if not self._queued:
            self._queued = 1
            self._begin_turn()
        return future

    def _begin_turn(self) -> None:
        """Schedule a flush for the end of this loop iteration, or flush now if no other call could share the frame."""
        # Only asyncio's own loops expose their ready callbacks. With any other loop, assume that some are ready.
        if getattr(self.loop, "_ready", True) or self.session.awaits_answers():
            self.loop.call_soon(self._end_turn)
        else:
            self._end_turn()

    async def ask(self, kind: int, body: bytes, wait: float, timeout: float) -> Any:
        """See Backend.ask."""
        future: Future[Any] = Future(loop=self.loop)

        def settle(answer: Any) -> None:
            if not future.done():  # the future is already done if its task was cancelled
                future.set_result(answer)

        question = SingleReplyRequest(kind, body, int(wait * 1e9), settle)
        timer = self.loop.call_later(wait + timeout_ns(timeout) / 1e9, lambda: settle(self.session.read_timeout()))
        try:
            self.with_session(question.ask)
            answer = await future
        finally:
            timer.cancel()
            question.withdraw()
        if isinstance(answer, Exception):
            raise copy_error(answer)
        return answer

    def call_soon(self, function: Callable[..., object], *arguments: Any) -> None:
        self.loop.call_soon(function, *arguments)

    # -- the loop as the poller of the sockets ------------------------------------------------------------------------
    def register(self, descriptor: int, _: int) -> None:
        self.loop.add_reader(descriptor, self._on_readable, descriptor)

    def unregister(self, descriptor: int) -> None:
        if not self.loop.is_closed():
            self.loop.remove_reader(descriptor)

    # -- what the loop calls ------------------------------------------------------------------------------------------
    def _end_turn(self) -> None:
        self._queued = 0
        if not self.closed:
            self._flush(monotonic_ns())

    def _on_readable(self, descriptor: int) -> None:
        self.sockets.announced(descriptor)
        self._receive()

    def _receive(self) -> None:
        """Handle the messages that have arrived, at most MESSAGES_PER_TURN from each socket."""
        self._receive_due = False
        if self.closed:
            return
        sockets, session = self.sockets, self.session
        changed = False
        for key in sockets.take_unread():
            messages = sockets.receive(key)
            now = monotonic_ns()
            for message in messages:
                self._received(key, message, now)
            freed = key in sockets.blocked and sockets.is_freed(key)
            if freed:
                session.log_messages.append(LogMessage(INFO, "%s is connected", ReplicaId(key)))
                session.connected(key, now)
            changed = changed or freed or bool(messages)
        if changed:
            self._flush(monotonic_ns())
        elif sockets.unread:
            self._receive_soon()

    def _receive_soon(self) -> None:
        """Schedule a read of the unread sockets, whose edge-triggered descriptors will not signal again."""
        if not self._receive_due:
            self._receive_due = True
            self.loop.call_soon(self._receive)

    def _on_timer(self) -> None:
        self._timer, self._timer_at = None, NEVER
        if self.closed:
            return
        now = monotonic_ns()
        if self.session.next_deadline() <= now:
            self.session.deadline(now)
        self._carry_out(now)

    def _carry_out(self, now: Nanoseconds) -> None:
        """Send and deliver the session's output, schedule a read of the unread sockets, and update the timer."""
        super()._carry_out(now)
        if self.sockets.unread:
            self._receive_soon()
        due = self.session.next_deadline()
        if self._timer_set_at and self.loop.time() < self._timer_set_at:
            # The loop's clock has stepped backward, as when a test stops faking the time, so the timer would not fire.
            self._timer_at = NEVER
        if due < self._timer_at:  # the single timer is rescheduled only if it would fire too late
            if self._timer is not None:
                self._timer.cancel()
            self._timer_at = due
            loop_time = self.loop.time()
            self._timer_set_at = loop_time if loop_time > now / 1e9 + 1 else 0.0
            self._timer = self.loop.call_later(max(0, due - now) / 1e9, self._on_timer)

    def _deliver_results(self) -> None:
        results, self.session.results = self.session.results, []
        for future, value in results:
            if future.done():  # its task was cancelled
                continue
            if isinstance(value, Exception):
                future.set_exception(value)
            else:
                future.set_result(value)

    # -- the end ------------------------------------------------------------------------------------------------------
    def close(self) -> None:
        """Close the sockets. Pending calls fail with Closed or Unknown.

        Call this in the loop's thread, or after the loop is closed. A forked child leaves its parent's sockets alone.
        """
        if self.closed:
            return
        self.closed = True
        if self.forks != liveness.forks:
            _inherited.append(self)
            return
        if self._timer is not None:
            self._timer.cancel()
        self.session.close()
        if not self.loop.is_closed():
            self._deliver_results()
            self._deliver_notices()
        self.session.results = []
        self.sockets.close()
        _finish(self._guard)

    def close_from_anywhere(self) -> None:
        """Close the connection, in the loop's own thread if the loop is still running."""
        if self.closed:
            return
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            running = None
        if running is self.loop or not self.loop.is_running() or self.forks != liveness.forks:
            self.close()
            return
        try:
            self.loop.call_soon_threadsafe(self.close)
        except RuntimeError:  # the loop has just been closed
            self.close()


async def _close_with_loop(connection: weakref.ref[LoopConnection]) -> AsyncGenerator[None]:
    """Close a connection when its loop shuts down its async generators, as it does at the end of `asyncio.run`."""
    try:
        yield
    finally:
        alive = connection()
        if alive is not None:
            alive.close()


def _start(generator: AsyncGenerator[None]) -> None:
    """Advance a generator to its `yield`. This needs no await, and registers the generator with the running loop."""
    try:
        generator.__anext__().send(None)
    except StopIteration:
        pass


def _finish(generator: AsyncGenerator[None]) -> None:
    """Close a generator, unless it is running at this moment."""
    try:
        generator.aclose().send(None)
    except StopIteration, RuntimeError:
        pass


_connections: weakref.WeakSet[LoopConnection] = weakref.WeakSet()
_inherited: list[LoopConnection] = []
"""Connections inherited from a parent process, kept so that they are never finalized here."""


@close_at_exit
def _close_all() -> None:
    for connection in list(_connections):
        if connection.forks == liveness.forks:
            connection.close()
