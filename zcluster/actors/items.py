"""The consumer's side of a generator that runs in an actor or a task. `sender` is the other side.

    Item, ..., Reply --> Inbox --> Items, the program's iterator
       Taken, Close <--'

The connection refers only to the inbox. So the iterator can be garbage collected, which closes the generator.
"""

from __future__ import annotations

import weakref
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NoReturn, Self

from zcluster.actors import waits
from zcluster.actors.connection import (
    AHEAD_BYTES,
    AHEAD_ITEMS,
    Close,
    Connection,
    Item,
    Reply,
    Taken,
    process_channel,
    size_of,
)
from zcluster.base.internals import HidesInternals
from zcluster.base.raising import copy_error
from zcluster.client.shield import reentered, run_users_code, shielded, shielded_with_undo
from zcluster.errors import Closed, Unpicklable
from zcluster.tasks.protocol import RETURNED
from zcluster.tasks.shipping import payload
from zcluster.transport import liveness

if TYPE_CHECKING:
    import asyncio

    from zcluster.tasks.client.task_future import TaskFuture

Received = tuple[Item | Reply, list[bytearray] | None]


class Inbox:
    """The items that have arrived and were not taken yet. Methods need the channel's lock.

    Args:
        name: of the generator's function, for messages.
        number: of the call that has made the generator.
        keeps: stays alive until the generator has ended.

    Attributes:
        has_ended: the generator has ended, or its process has.
        has_failed: it has ended with an error.
        is_closed: the consumer takes nothing more.
        on_end: called when the generator has ended.
        on_arrival: called once, when there is something to take.
        task: the future of the task that runs the generator, if it is not an actor's.
    """

    task: TaskFuture[Any] | None = None
    ahead_bytes_max = AHEAD_BYTES

    def __init__(self, name: str, number: int, connection: Connection | None, keeps: object) -> None:
        self.name = name
        self.number = number
        self.connection = connection
        self.keeps = keeps
        self.channel = process_channel()
        self.forks = liveness.forks
        self.has_ended = self.has_failed = self.is_closed = False
        self.on_end: list[Callable[[], object]] = []
        self.on_arrival: list[Callable[[], object]] = []
        self._entries: deque[Received | BaseException] = deque()
        self._taken_items = self._taken_bytes = 0  # since the last `Taken`

    def add(self, entry: Received | BaseException) -> None:
        """Append an item, or the end: the generator's reply, or the reason why there will be none."""
        if self.has_ended:
            return
        if not self.is_closed:
            self._entries.append(entry)
        if isinstance(entry, BaseException):
            self._end(has_failed=not self.is_closed)
        elif type(entry[0]) is Reply:
            self._end(has_failed=entry[0].status != RETURNED and not self.is_closed)
        _call_once(self.on_arrival)

    def close_with(self, error: BaseException) -> None:
        """Close the inbox, and leave an error for the next read. Do nothing if it is closed already."""
        if not self.is_closed:
            self.close()
            self._entries.append(error)

    def _end(self, has_failed: bool) -> None:
        self.has_ended, self.has_failed = True, has_failed
        self.connection = self.keeps = None
        _call_once(self.on_end)

    def is_ready(self) -> bool:
        """Return whether the consumer need not wait."""
        return bool(self._entries) or self.has_ended or self.is_closed

    def take(self) -> Received | BaseException | None:
        """Remove and return the next entry, if there is one. Report when half of the generator's lead is used up."""
        if not self._entries:
            return None
        entry = self._entries.popleft()
        if self.connection is not None and not isinstance(entry, BaseException):
            self._taken_items += 1
            self._taken_bytes += size_of(entry[0])
            if 2 * self._taken_items >= AHEAD_ITEMS or 2 * self._taken_bytes >= self.ahead_bytes_max:
                self.connection.send(Taken(self.number, self._taken_items, self._taken_bytes))
                self._taken_items = self._taken_bytes = 0
        return entry

    def put_back(self, entry: Received) -> None:
        """Undo `take`, because a signal handler has raised while the entry was being unpickled."""
        if not self.is_closed:
            self._entries.appendleft(entry)
            self._taken_items -= 1  # taking it again counts it again
            self._taken_bytes -= size_of(entry[0])
            _call_once(self.on_arrival)
            self.channel.kick(recheck=True)

    def close(self) -> None:
        """Discard the items, and have the generator closed."""
        if self.is_closed:
            return
        self.is_closed = True
        self._entries.clear()
        if self.connection is not None:
            self.connection.send(Close(self.number))
        _call_once(self.on_arrival)
        self.channel.kick(recheck=True)


def _call_once(callbacks: list[Callable[[], object]]) -> None:
    while callbacks:
        callbacks.pop(0)()


class Items[T](metaclass=HidesInternals):
    """The items of a generator that runs in another process, for `for` and `async for`.

    The generator's exception is raised after the items that came before it. Closing or dropping the iterator closes the
    generator. If several threads or coroutines share the iterator, each item goes to one of them.

    The generator stays at most 32 items or 8 MiB ahead, and only the calling process can read it. Cancelling an `async
    for` closes it too, and so does the caller's death. It ends at its next `yield` or `await`. The option `retries`
    never repeats an actor's generator that has begun.
    """

    _INTERNAL = ("abandon",)

    def __init__(self, inbox: Inbox) -> None:
        self._inbox = inbox
        self._unseen: list[T] = []  # taken, but a signal handler raised before the caller had it
        weakref.finalize(self, _drop, inbox).atexit = False

    def __iter__(self) -> Self:
        return self

    def _put_back(self, item: T) -> None:
        """Keep an item for the next read, because a signal handler raised before `__next__` could return it."""
        self._unseen.append(item)

    @shielded_with_undo(_put_back)
    def __next__(self) -> T:
        while True:
            self.wait()
            if taken := self._take():
                return taken[0]

    def wait(self, timeout: float | None = None) -> bool:
        """Wait until the next item or the end has arrived. Return False after `timeout` seconds."""
        inbox = self._own_inbox()
        return bool(self._unseen) or inbox.is_ready() or waits.wait_for(inbox, inbox.channel, inbox.is_ready, timeout)

    def __aiter__(self) -> AsyncFor[T]:
        return AsyncFor(self.__anext__, self.abandon)

    async def __anext__(self) -> T:
        while True:
            await self._wait_in_loop()
            try:
                if taken := self._take():
                    return taken[0]
            except StopIteration:
                raise StopAsyncIteration from None

    async def _wait_in_loop(self) -> None:
        """Like `wait`. Suspends even if an item is there, so that a fast generator does not starve the loop."""
        import asyncio  # blocking programs never load it

        inbox = self._own_inbox()
        if inbox.is_ready():
            await asyncio.sleep(0)
            return
        arrival: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        wake = partial(wake_future, arrival)
        with inbox.channel.lock:
            if inbox.is_ready():
                return
            inbox.on_arrival.append(wake)
        waits.noted[arrival] = inbox, None
        try:
            await arrival
        finally:
            del waits.noted[arrival]
            with inbox.channel.lock, suppress(ValueError):
                inbox.on_arrival.remove(wake)

    @shielded
    def _take(self) -> tuple[T] | None:
        """Return the next item, or None if another consumer was quicker.

        Raises:
            StopIteration: The generator has ended.
            BaseException: The generator's own exception, or the reason why it was lost.
        """
        inbox = self._inbox
        if inbox.channel.is_entered():
            raise reentered("taking an item")
        with inbox.channel.lock:
            if self._unseen and not inbox.is_closed:
                return (self._unseen.pop(),)
            entry = inbox.take()
            if entry is None and inbox.is_ready():
                raise StopIteration
        if entry is None:
            return None
        if isinstance(entry, BaseException):
            raise copy_error(entry)
        try:
            value, error = run_users_code(self._decode, entry)
        except BaseException:
            with inbox.channel.lock:
                inbox.put_back(entry)
            raise
        if type(entry[0]) is Reply:
            try:
                raise StopIteration(value) if error is None else error
            finally:
                del error  # breaks a cycle with the traceback
        if error is not None:
            self.close()
            raise Unpicklable(f"an item of {inbox.name}() cannot be unpickled here: {error}") from error
        return (value,)

    @staticmethod
    def _decode(entry: Received) -> tuple[Any, BaseException | None]:
        """Unpickle an item or the generator's end. Return (value, None) or (None, exception)."""
        message, buffers = entry
        if type(message) is Reply:
            return payload.outcome(message.status, message.data, buffers)  # type: ignore[arg-type]
        try:
            return payload.load(message.data, buffers), None
        except Exception as error:
            return None, error

    def _own_inbox(self) -> Inbox:
        if self._inbox.forks != liveness.forks:
            raise Closed("this iterator belongs to the parent process; read it there")
        return self._inbox

    @shielded
    def close(self) -> None:
        """End the iteration, and close the generator. Does not wait for its `finally` blocks."""
        if self._inbox.forks == liveness.forks and not self._inbox.channel.postpones(self.close):
            with self._inbox.channel.lock:
                self._inbox.close()

    async def aclose(self) -> None:
        """Like `close`, for `contextlib.aclosing`."""
        self.close()

    @shielded
    def abandon(self) -> None:
        """Close the generator so that a later read raises Closed, and does not pass for the end of the items."""
        inbox = self._own_inbox()
        with inbox.channel.lock:
            inbox.close_with(
                Closed(f"{inbox.name}() was closed, because an `async for` over it was cancelled or closed")
            )

    def __reduce__(self) -> NoReturn:
        raise TypeError(
            f"the items of {self._inbox.name}() can be read only by the process that has asked for them; pass a list "
            "of them, or let the receiver make the call"
        )

    def __repr__(self) -> str:
        return f"<zcluster.Items of {self._inbox.name}()>"


class AsyncFor[T]:
    """The iterator of one `async for`. As with a local generator, cancelling its wait closes the generator.

    A web server relies on that when a client has gone. A bare `anext` can be cancelled without harm.
    """

    def __init__(self, get_next: Callable[[], Awaitable[T]], abandon: Callable[[], None]) -> None:
        self._get_next = get_next
        self._abandon = abandon

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> T:
        import asyncio

        try:
            return await self._get_next()
        except asyncio.CancelledError:
            self._abandon()
            raise

    async def aclose(self) -> None:
        self._abandon()


def wake_future(future: asyncio.Future[None]) -> None:
    """Complete an asyncio future from any thread, unless it is done."""

    def complete() -> None:
        if not future.done():
            future.set_result(None)

    with suppress(RuntimeError):  # its loop is closed
        future.get_loop().call_soon_threadsafe(complete)


# -- dropped iterators ------------------------------------------------------------------------------------------------
dropped: Final[deque[Inbox]] = deque()
"""The inboxes that `close_dropped` has yet to close."""
liveness.after_fork(dropped.clear)


def _drop(inbox: Inbox) -> None:
    """Leave the closing for later, because the garbage collector may have interrupted a write to the connection."""
    if inbox.forks == liveness.forks and not inbox.has_ended:
        if inbox.task is not None:
            inbox.task.is_unwanted = True  # at once, since the client may be closed next
        dropped.append(inbox)
        inbox.channel.after(close_dropped)


def close_dropped() -> None:
    """Close the generators whose iterators were dropped. A new call does this first, so that it finds them closed."""
    with process_channel().lock:
        while dropped:
            dropped.popleft().close()
