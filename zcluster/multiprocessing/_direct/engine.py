"""The program's side. One thread owns the state, so Ctrl-C cannot interrupt a change of it.

Other threads only append to `waiting`, start a worker in an empty place, set a flag, and wake that thread.
"""

from __future__ import annotations

import marshal
import mmap
import os
import select
import signal
import socket
import threading
from array import array
from collections import deque
from contextlib import suppress
from multiprocessing.connection import Connection
from pickle import loads

from zcluster.host.guest.threads import now
from zcluster.host.primitives import keep_order, new_file
from zcluster.multiprocessing._direct import wire, worker
from zcluster.multiprocessing._direct.wire import BLOCK_BYTES, END, INLINE_BYTES, OUTCOME, RING_BYTES, TAKEN, ValueFile

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable, Iterable
    from multiprocessing.process import BaseProcess
    from typing import Any

    Call = tuple[Any, int, bytes | ValueFile, object]
    """A target and an index, which the subclass interprets; the pickle; and the original, which may own a proxy."""
    Outcome = tuple[Call, bool, Any]
    """A call, whether it has returned, and its result or exception."""

TOKENS_MAX = 2048 // wire.TOKEN_BYTES
CALL_BYTES = 32
"""The overhead that is added to each call's pickle when the unfinished bytes are counted."""
WATCH_S = 0.1
"""The time between two checks of busy workers. A `sentinel` misses a death while a fork of the worker lives on."""
_IN_FILE = -1
_WAKE = wire.BELL.pack(0, 0, 0)

_lifelines: set[Connection[Any, Any]] = set()
"""The pipes whose closing kills a pool's workers. Only the program may hold them open."""


def _close_lifelines() -> None:
    while _lifelines:
        _lifelines.pop().close()


os.register_at_fork(after_in_child=_close_lifelines)


def _new_pipe() -> tuple[Connection[Any, Any], Connection[Any, Any]]:
    """Return its ends as objects that every start method can pass to a child."""
    reader, writer = os.pipe()
    return Connection(reader), Connection(writer)


def _is_interruption(error: BaseException, repeat: Callable[[], object]) -> bool:
    """Return whether a signal's handler has raised this error, which then belongs to the caller and not to the call."""
    if threading.current_thread() is not threading.main_thread():
        return False
    if isinstance(error, KeyboardInterrupt):
        return True
    handlers = map(signal.getsignal, signal.valid_signals())
    if not any(callable(one) and one is not signal.default_int_handler for one in handlers):
        return False
    with suppress(type(error)):  # the pickler's own error comes again
        repeat()
        return True
    return False


class Place:
    """A worker's page, and its process. A replacement gets the same place."""

    def __init__(self, memory: mmap.mmap, number: int) -> None:
        self.number = number
        self.cells, self.ring = wire.split_page(memory, number)
        self.process: BaseProcess | None = None

    def has_exited(self) -> bool:
        try:
            return self.process is not None and self.process.exitcode is not None
        except ValueError:  # the program has closed the `Process`, which it can only after the exit
            return True

    def read_ring(self, end: int) -> bytes:
        if (size := end - self.cells[TAKEN]) <= 0:
            return b""
        start = self.cells[TAKEN] % RING_BYTES
        keep_order()
        data = b"".join((self.ring[start : start + size], self.ring[: max(0, start + size - RING_BYTES)]))
        keep_order()
        self.cells[TAKEN] = end
        return data


class Engine:
    """A subclass says what an outcome and the exit of a worker mean. Its methods `on_*` run in the engine's thread.

    Attributes:
        flying: the calls whose tokens were sent, by their tickets, each with its block.
        window: the most calls in flight. Beside a call in a file, `window_min` holds, so that `take_back` gets no file.
        is_closed: no further call will come; the workers exit after the last outcome.
        is_stopped: no further call begins; the workers get SIGTERM.
        error: what has ended the loop, if anything has. A method `on_*` raises to fail the pool.
    """

    is_executor = False
    wrap_error: worker.WrapError | None = None
    window = window_min = 4096

    def __init__(self, count: int, new_process: Callable[..., BaseProcess], setup: worker.Setup) -> None:
        self.count = count
        self.waiting: deque[Call] = deque()
        self.flying: dict[int, tuple[Call, int]] = {}
        self.is_closed = self.is_stopped = self.is_traced = False
        self.error: BaseException | None = None
        self.thread = threading.Thread(target=self._serve, name="zcluster-pool", daemon=not self.is_executor)
        self._new_process, self._setup, self._pid = new_process, setup, os.getpid()
        self._ticket = self._bytes_put = self._bytes_done = self._outcomes = 0
        self._is_hungry = self._is_ending = False
        # The calls in each block, and last those in files. A slow call can hold a block in each worker.
        self._users = [0] * (2 * count + 4 + 1)
        self._block = self._block_used = 0
        self._channel, self._far_end = socket.socketpair()
        for end in self._channel, self._far_end:
            end.setblocking(False)
        self._far_end.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 32 << 10)  # limits the descriptors in flight
        self._closing = threading.RLock()
        far_alarm, self._alarm = _new_pipe()
        os.set_blocking(self._alarm.fileno(), False)
        far_lifeline, self._lifeline = _new_pipe()
        _lifelines.add(self._lifeline)
        self._files = [Connection(os.dup(self._far_end.fileno())), far_alarm, Connection(new_file()), far_lifeline]
        os.ftruncate(self._files[2].fileno(), count * wire.PAGE_BYTES + len(self._users) * BLOCK_BYTES)
        self._memory = mmap.mmap(self._files[2].fileno(), 0, trackfd=False)
        self.places = [Place(self._memory, number) for number in range(count)]
        self._poll = select.poll()
        self._poll.register(self._channel, select.POLLIN)
        self._watched: dict[int, Place] = {}  # by their sentinels
        self._started: deque[Place] = deque()

    # -- for any thread -----------------------------------------------------------------------------------------------
    def pack(
        self, target: Any, index: int, function: Any, args: Any, keywords: Any, carrier: bytes, named: Any = None
    ) -> Call | BaseException:
        """Return a call, or the error in pickling it. In a trace, its span has the name of `named` or `function`."""
        if carrier:
            self.is_traced = True
            args = carrier, function if named is None else named, function, args, keywords
            function, keywords = wire.call_in_span, {}
        try:
            return target, index, wire.dump_call(function, args, keywords), (function, args, keywords)
        except BaseException as error:
            if _is_interruption(error, lambda: wire.dump_call(function, args, keywords)):
                raise
            return error

    def put(self, call: Call) -> None:
        self._bytes_put += len(call[2]) + CALL_BYTES
        self.waiting.append(call)
        if self._is_hungry:
            try:
                self._is_hungry = False
                self.wake()
            except BaseException:  # after Ctrl-C, no later call would wake the thread
                self.wake()
                raise

    def has_room(self, bytes_max: int) -> bool:
        """Return whether the unfinished calls are smaller than `bytes_max`, or too few to keep the workers busy."""
        if (size := self._bytes_put - self._bytes_done) < bytes_max:
            return True
        return len(self.waiting) + len(self.flying) <= (3 * self.count if size < 8 << 20 else self.count)

    def wake(self) -> None:
        if self._pid == os.getpid():
            with self._closing, suppress(OSError):  # the socket is full, or closed
                wire.send(self._far_end, _WAKE)

    def close(self) -> None:
        self.is_closed = True
        self.wake()

    def start_worker(self, place: Place) -> BaseProcess:
        """Start a process. Once the engine's thread runs, another thread must call `wake` afterwards."""
        assert place.process is None
        place.cells[wire.PHASE] = wire.STARTING
        arguments = self._files, place.number, self.wrap_error, self._setup
        process = self._new_process(target=worker.main, args=arguments)
        process.start()
        place.process = process
        self._started.append(place)
        return process

    # -- the loop -----------------------------------------------------------------------------------------------------
    def _serve(self) -> None:
        try:
            self._run()
        except BaseException as error:
            self._empty_queue()  # no call may begin after it has failed
            self.error = error
            self.on_error(error)
        finally:
            self.end()

    def _run(self) -> None:
        watch_at, wait_s = 0.0, None
        while not self.is_stopped:
            while self._started:
                place = self._started.popleft()
                assert place.process is not None
                self._watched[place.process.sentinel] = place
                self._poll.register(place.process.sentinel, select.POLLIN)
            if (self.waiting or self.flying or self._is_ending) and now() >= watch_at:
                watch_at = now() + WATCH_S
                for sentinel in [sentinel for sentinel, place in self._watched.items() if place.has_exited()]:
                    self._bury(sentinel)
                continue
            self.fill()
            if self.is_closed and not (self.waiting or self.flying or self._is_ending or self._started):
                self._dismiss(socket.SHUT_WR)
            if self._is_ending and not self._watched:
                return
            is_busy = bool(self.flying or self._is_ending)
            events = self._poll.poll(1000 * (wait_s or WATCH_S) if is_busy else None)
            self._outcomes = 0
            self._collect()
            self.on_turn(self._outcomes, is_quiet=not events and not self._outcomes)
            wait_s = wire.HOLD_S if events or self._outcomes else None
            for descriptor, _ in events:
                if descriptor in self._watched:
                    self._bury(descriptor)

    def _dismiss(self, how: int) -> None:
        """Let each worker find the end of the queue."""
        self._is_ending = True
        with suppress(OSError):  # macOS refuses a second time
            self._channel.shutdown(how)
        self._wake_workers(self.count)

    def _wake_workers(self, count: int) -> None:
        with suppress(BlockingIOError):  # enough bytes are left over
            os.write(self._alarm.fileno(), bytes(count))

    def _empty_queue(self) -> None:
        with suppress(BlockingIOError):
            while self._far_end.recv(1 << 16):
                pass

    def end(self) -> None:
        """End the remaining workers, and release everything. Another thread may, if the engine's has not started."""
        self.is_stopped = True
        self._empty_queue()
        processes = [place.process for place in self.places if place.process is not None]
        for process in processes:
            with suppress(ValueError):  # the program has closed it
                process.terminate()
        self._dismiss(socket.SHUT_RDWR)
        for process in processes:
            with suppress(ValueError):
                process.join()
        with self._closing:
            self._channel.close()
            self._far_end.close()
        _lifelines.discard(self._lifeline)
        for file in self._alarm, self._lifeline, *self._files:
            file.close()
        if self.error is None:
            self.unfinished()
        self.places, self._watched, self._started, self._setup = [], {}, deque(), (None, (), None)
        del self._memory

    def _bury(self, sentinel: int) -> None:
        self._poll.unregister(sentinel)
        place = self._watched.pop(sentinel)
        process = place.process
        assert process is not None
        while self._receive() is not None:
            pass
        self._deliver([(place, place.cells[END])])
        code = None
        with suppress(ValueError):
            process.join()
            code = process.exitcode
        place.process = None
        self._wake_workers(1)  # it may have taken a byte that was meant for a token
        if not (self._is_ending or self.is_stopped):
            self.on_exit(place, process, code)

    # -- sending ------------------------------------------------------------------------------------------------------
    def fill(self) -> None:
        """Send the waiting calls, as far as there is room."""
        while not self.is_stopped:
            # With more in flight, an outcome will wake this thread before a worker needs the next call.
            self._is_hungry = len(self.flying) <= 2 * self.count
            if not self.waiting:
                return
            self._is_hungry = False
            tokens, file = self._take()
            if not tokens:
                if self.waiting and self.flying:  # no room, so an outcome will come
                    return
                continue
            try:
                wire.send(self._channel, tokens.tobytes(), file)
            except BlockingIOError:
                self._put_back(tokens[::2])
                return
            if file is not None:
                file.close()
            self._wake_workers(min(self.count, len(tokens) // 2))

    def _take(self) -> tuple[array[int], ValueFile | None]:
        """Move calls into `flying`, and return their tokens. A call in a file travels alone."""
        tokens, waiting, flying, users = array("q"), self.waiting, self.flying, self._users
        room = min(TOKENS_MAX, (self.window_min if users[_IN_FILE] else self.window) - len(flying))
        while waiting and room > 0:
            data = waiting[0][2]
            is_large = (size := len(data)) > INLINE_BYTES
            if is_large and (tokens or len(flying) >= self.window_min):
                break
            if not is_large and self._block_used + size > BLOCK_BYTES:
                if 0 not in users[:_IN_FILE]:
                    break
                self._block, self._block_used = users.index(0), 0
            call = waiting.popleft()
            if self.is_executor and not self.may_start(call):
                self._bytes_done += size + CALL_BYTES
                continue
            ticket = self._ticket = self._ticket + 1
            block = _IN_FILE if is_large else self._block
            flying[ticket] = call, block
            users[block] += 1
            if is_large:
                try:
                    return array("q", [ticket, 0]), ValueFile([data]) if isinstance(data, bytes) else data
                except OSError as error:
                    self.finish([(self.land(ticket), False, error)])
                    continue
            start = self.count * wire.PAGE_BYTES + block * BLOCK_BYTES + self._block_used
            self._memory[start : start + size] = data  # type: ignore[assignment]  # a file is large
            self._block_used += size
            tokens.extend((ticket, start << 20 | size))
            room -= 1
        return tokens, None

    def take_back(self) -> None:
        """Let the calls that no worker has taken wait again. One read takes all their tokens, or a worker has them."""
        assert not self._users[_IN_FILE]
        with suppress(BlockingIOError):
            self._put_back(array("q", self._far_end.recv(wire.TOKEN_BYTES * len(self.flying)))[::2])

    def _put_back(self, tickets: Iterable[int]) -> None:
        calls = [self.land(ticket) for ticket in tickets]
        self._bytes_done -= sum(len(call[2]) + CALL_BYTES for call in calls)
        self.waiting.extendleft(reversed(calls))
        self.on_return(calls)

    # -- receiving ----------------------------------------------------------------------------------------------------
    def land(self, ticket: int) -> Call:
        call, block = self.flying.pop(ticket)
        self._users[block] -= 1
        self._bytes_done += len(call[2]) + CALL_BYTES
        return call

    def _collect(self) -> None:
        """Deliver the outcomes of all workers, each worker's in their order."""
        ends = [(place, end) for place in self.places if (end := place.cells[END]) != place.cells[TAKEN]]
        if not self._receive():  # otherwise further files may wait, which precede the ends
            self._deliver(ends)

    def _receive(self) -> bool | None:
        """Read bells, up to the first with a file. Return whether there was such a one, or None without a bell."""
        try:
            bells, rights, _, _ = self._channel.recvmsg(wire.BELL.size * 512, wire.ONE_FILE, wire.RECEIVING)
        except BlockingIOError:
            return None
        ends = []
        for number, end, verdict in wire.BELL.iter_unpack(bells):
            ends.append((self.places[number], end))
            if verdict:
                self._deliver(ends, {verdict: rights})
                return True
        return False

    def _deliver(self, ends: list[tuple[Place, int]], found: dict[int, Any] | None = None) -> None:
        """Read the rings up to these ends, and pass on their outcomes and those `found`, in the order of the calls."""
        found = found or {}
        for place, end in ends:
            data, offset = place.read_ring(end), 0
            while offset < len(data):
                verdict, size = OUTCOME.unpack_from(data, offset)
                offset += OUTCOME.size + size
                found[verdict] = data[offset - size : offset]
        outcomes: list[Outcome] = []
        self._outcomes += len(found)
        try:
            for verdict in sorted(found):
                data = found.pop(verdict)
                try:
                    if type(data) is not bytes:
                        value = wire.load_file(data)
                    else:
                        value = loads(data) if data[0] == wire.PICKLE_START else marshal.loads(data)
                except BaseException as error:
                    value, verdict = self.on_unloadable(error), verdict & ~1
                outcomes.append((self.land(verdict >> 1), verdict & 1 == 1, value))
        finally:
            self.finish(outcomes)

    def unfinished(self) -> list[Call]:
        """Remove and return all calls that have no outcome."""
        return [self.land(ticket) for ticket in list(self.flying)] + self.pop_waiting()

    def pop_waiting(self) -> list[Call]:
        """Remove and return the waiting calls. After an error, any thread may do that."""
        calls = []
        with suppress(IndexError):
            while True:
                calls.append(self.waiting.popleft())
        return calls

    # -- for subclasses -----------------------------------------------------------------------------------------------
    def finish(self, outcomes: list[Outcome]) -> None:
        raise NotImplementedError

    def on_unloadable(self, error: BaseException) -> BaseException:
        """Return the exception for a call whose outcome cannot be unpickled."""
        raise NotImplementedError

    def on_exit(self, place: Place, process: BaseProcess, code: int | None) -> None:
        """A worker has ended, and its place is empty. If its last ticket is still in flight, that call is lost."""
        raise NotImplementedError

    def on_error(self, error: BaseException) -> None:
        """The engine cannot go on. Fail the unfinished calls; the workers get SIGTERM afterwards."""
        raise NotImplementedError

    def on_turn(self, outcomes: int, is_quiet: bool) -> None:
        """The thread has looked for outcomes, and has delivered so many. `is_quiet`: nothing else happened either."""
        raise NotImplementedError

    def may_start(self, call: Call) -> bool:
        """Only asked of an executor."""
        return True

    def on_return(self, calls: list[Call]) -> None:
        """These calls wait again."""
