"""The producer's side of a generator, in an actor or a task: send its items, and stay only a little ahead."""

from collections.abc import AsyncGenerator, Callable, Generator
from contextlib import aclosing, closing
from functools import partial
from typing import Any

from zcluster.actors.connection import AHEAD_BYTES, AHEAD_ITEMS, Connection, Item, Taken, process_channel, size_of
from zcluster.actors.items import wake_future
from zcluster.actors.pickling import dump_standalone
from zcluster.errors import Unpicklable
from zcluster.tasks import interrupt
from zcluster.tasks.forks import exit_fork
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.setup import log_channel
from zcluster.tasks.worker.runner import flush_output
from zcluster.transport import liveness


def flush_before_sending() -> None:
    """Flush pending log records and printed output, so that they leave before a result or an item.

    Raises:
        Interrupted: The process is being ended, even if the user's code has caught that.
    """
    if interrupt.requested:
        raise interrupt.Interrupted
    if log_channel.unconfirmed:
        log_channel.flush()
    flush_output()


class Sender:
    """Runs one generator for the consumer at the other end of a connection.

    Args:
        name: of the generator's function, for messages.

    Attributes:
        sent: the number of items so far.
        is_closed: the consumer wants no more items.
        resume: called once, with the channel's lock, when `may_continue` has become true.
        convert: applied to each item before it is pickled.
    """

    def __init__(self, name: str, number: int, connection: Connection) -> None:
        self.name = name
        self.sent = 0
        self.ahead_bytes_max = AHEAD_BYTES
        self.is_closed = False
        self.resume: Callable[[], object] | None = None
        self.convert: Callable[[Any], Any] | None = None
        self._number = number
        self._connection = connection
        self._lock = process_channel().lock
        self._forks = liveness.forks
        self._ahead_items = self._ahead_bytes = 0
        self._cancel_step: Callable[[], object] | None = None

    # -- the consumer's messages, with the channel's lock -------------------------------------------------------------
    def on_taken(self, taken: Taken) -> None:
        self._ahead_items -= taken.items
        self._ahead_bytes -= taken.size
        self._resume_if_possible()

    def close(self) -> None:
        """Make the generator end: at once if it is paused or awaits something, and otherwise at its next `yield`."""
        self.is_closed = True
        if self._cancel_step is not None:
            cancel, self._cancel_step = self._cancel_step, None
            cancel()
        self._resume_if_possible()

    def may_continue(self) -> bool:
        return self.is_closed or (self._ahead_items < AHEAD_ITEMS and self._ahead_bytes < self.ahead_bytes_max)

    def _resume_if_possible(self) -> None:
        if self.resume is not None and self.may_continue():
            resume, self.resume = self.resume, None
            resume()

    # -- running the generator ----------------------------------------------------------------------------------------
    def steps(self, generator: Generator[Any, None, Any]) -> Generator[None, None, Any]:
        """Send one item in each step, and return the generator's value. Take a step only if `may_continue`."""
        with closing(generator):
            while not self.is_closed:
                try:
                    item = next(generator)
                except StopIteration as end:
                    return end.value
                self._send(item)
                del item  # it may be large
                yield

    async def run(self, generator: Generator[Any, None, Any] | AsyncGenerator[Any]) -> Any:
        """Send all items from the current asyncio task, so that the generator keeps its context and its scopes."""
        if isinstance(generator, Generator):
            with closing(self.steps(generator)) as steps:
                while True:
                    try:
                        next(steps)
                    except StopIteration as end:
                        return end.value
                    await self._pause()
        async with aclosing(generator):
            while not self.is_closed:
                try:
                    self._send(await self._next(generator))
                except StopAsyncIteration:
                    break
                await self._pause()
        return None

    async def _next(self, generator: AsyncGenerator[Any]) -> Any:
        """Return the next item. `close` cancels the wait for it.

        Raises:
            StopAsyncIteration: The generator has ended.
        """
        import asyncio

        task, is_waiting = asyncio.current_task(), True
        assert task is not None

        def cancel() -> None:
            if is_waiting:  # or else it would interrupt the generator's clean-up
                task.cancel()

        try:
            with self._lock:
                if self.is_closed:
                    raise StopAsyncIteration
                self._cancel_step = partial(task.get_loop().call_soon_threadsafe, cancel)
            return await anext(generator)
        except asyncio.CancelledError:
            if self.is_closed:
                raise StopAsyncIteration from None
            raise
        finally:
            with self._lock:
                is_waiting, self._cancel_step = False, None

    async def _pause(self) -> None:
        """Let the loop's other tasks run, and wait until `may_continue`."""
        import asyncio

        with self._lock:
            room = None if self.may_continue() else asyncio.get_running_loop().create_future()
            if room is not None:
                self.resume = partial(wake_future, room)
        await (asyncio.sleep(0) if room is None else room)

    def _send(self, item: object) -> None:
        """Pickle one item and send it to the consumer.

        Raises:
            Unpicklable: The item cannot be pickled.
            Interrupted: The process is being ended, even if the user's code has caught that.
        """
        if self._forks != liveness.forks:
            exit_fork()  # or it would send the remaining items a second time
        if self.convert is not None:
            item = self.convert(item)
        try:
            data, buffers = payload.dump(item, dump_standalone)
        except Exception as error:
            kind = type(item).__name__
            raise Unpicklable(f"an item of {self.name}() (a {kind}) cannot be pickled: {error}") from error
        flush_before_sending()
        message = Item(self._number, data, [len(buffer) for buffer in buffers or ()])
        with self._lock:
            if not self.is_closed:
                self.sent += 1
                self._ahead_items += 1
                self._ahead_bytes += size_of(message)
                self._connection.send(message, buffers)
