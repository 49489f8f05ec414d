"""Watches: changes of keys as they happen, each once and in order, across leader changes.

    the reader takes an answer  -->  the feed is asked for the next  -->  that answer waits here for the reader

A reader may be arbitrarily slow. If the changes that it needs next have left the cluster's history, it gets
`Compacted`.
"""

import asyncio
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Generator, Iterator
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol

from zcluster.base.internals import HidesInternals
from zcluster.base.raising import copy_error
from zcluster.client.requests import TIMEOUT_S_MAX
from zcluster.client.shield import ThreadWakeup, interruptible, shielded, shielded_with_undo
from zcluster.errors import Closed, InvalidInput, NotSupported, Timeout
from zcluster.host.platform.clock import monotonic
from zcluster.transport import liveness

ENDED: Final = "this watch is closed; begin another one with kv.watch()"


class _ChangeFields(NamedTuple):
    key: str
    value: bytes | None
    revision: int


class Change(_ChangeFields, metaclass=HidesInternals):
    """One change of a key. It unpacks to `key, value, revision`.

    Attributes:
        value: The new value, or None if the key was deleted or has expired.
        revision: The store's revision, which increases by one with each change. In etcd, all changes of a transaction
            share one revision.
        previous: The value before the change, or None if the key was new. Always None without `previous=True`.
    """

    _INTERNAL = ("with_previous",)

    previous: bytes | None = None

    def with_previous(self, previous: bytes | None) -> Change:
        """Return the same change with its previous value."""
        change = Change(*self)
        change.previous = previous
        return change


def wait_seconds(timeout: float | None) -> float | None:
    """Check the timeout of a watch's `next`."""
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise InvalidInput(f"timeout: 0 or more seconds, or None to wait without a limit; not {timeout!r}")
    return min(timeout, TIMEOUT_S_MAX)


def no_change(prefix: str, timeout: float | None) -> Timeout:
    """Return the error for a `next` that has timed out."""
    return Timeout(
        f"no change of a key with the prefix {prefix!r} arrived within {timeout:g} s; the watch is still open"
    )


class Feed(Protocol):
    """The source of one watch's changes; a backend supplies it. A feed must hold its reader weakly."""

    def request(self, reader: Reader) -> None:
        """Fetch the changes after `reader.revision`, then advance that revision and call `reader.receive` once."""

    def end(self, reader: Reader) -> None:
        """Release the resources of a closed watch."""

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        """Add the remedy to an error that this feed has delivered. May block."""


class Reader(ABC, metaclass=HidesInternals):
    """The part of a watch that is the same for threads and event loops.

    Attributes:
        prefix: The prefix of the watched keys.
        revision: All changes up to this revision have been received.
        previous: Changes include the previous value.
        closed: The watch has ended.
    """

    _INTERNAL = ("receive",)

    def __init__(self, feed: Feed, prefix: str, revision: int, previous: bool = False) -> None:
        self._feed = feed
        self.previous = previous
        self._forks = liveness.forks
        self.prefix = prefix
        self.revision = revision
        self.closed = False
        self._changes: Iterator[Change] = iter(())

    @abstractmethod
    def receive(self, answer: Any) -> None:
        """Accept the feed's answer, which is a flat list of changes or an error.

        None means that the watch is closed.
        """

    def _ask(self) -> None:
        """Request the next answer."""
        try:
            self._feed.request(self)
        except Closed as error:  # reported after the changes already received
            self.receive(error)

    def _open(self, answer: Any) -> bool:
        """Make an answer's changes readable. Return False if the watch has ended.

        Raises:
            Exception: The answer is an error. The watch is closed, and the error is raised.
        """
        if answer is None or self.closed:
            return False
        if isinstance(answer, Exception):
            self.close()
            raise copy_error(answer)
        if self.previous:
            changes = map(Change, answer[1::4], answer[2::4], answer[::4])
            self._changes = map(Change.with_previous, changes, answer[3::4])
        else:
            self._changes = map(Change, answer[1::3], answer[2::3], answer[::3])
        if self.closed:  # another thread has just closed the watch
            self._changes = iter(())
        return not self.closed

    @shielded
    def close(self) -> None:
        """End the watch, and stop a reader that waits for a change. Idempotent."""
        if self.closed:
            return
        self.closed = True
        self._changes = iter(())
        self.receive(None)
        if self._forks == liveness.forks:  # a forked child leaves its parent's watch alone
            self._feed.end(self)


class Watch(Reader):
    """An iterator over changes, from `KV.watch()`. One thread at a time may read it, and any thread may `close` it.

    >>> for key, value, revision in client.kv.watch("jobs/"):  # doctest: +SKIP
    ...     print(key, value)
    """

    def __init__(self, feed: Feed, prefix: str, revision: int, previous: bool = False) -> None:
        super().__init__(feed, prefix, revision, previous)
        self._answers: deque[Any] = deque()
        self._arrived = ThreadWakeup()
        self._ask()

    def receive(self, answer: Any) -> None:
        self._answers.append(answer)
        self._arrived.set()

    def _put_back(self, change: Change) -> None:
        """Push a change back onto the iterator, because a signal handler raised before the caller received it."""
        self._changes = iter([change, *self._changes])

    def __iter__(self) -> Watch:
        return self

    @shielded_with_undo(_put_back)
    def __next__(self) -> Change:
        change = next(self._changes, None) or self._wait(None)
        if change is None:
            raise StopIteration
        return change

    @shielded_with_undo(_put_back)
    def next(self, timeout: float | None = None) -> Change:
        """Return the next change, waiting at most `timeout` seconds (None: no limit; 0: do not wait).

        Raises:
            Timeout: No change has come in time. The watch stays open and loses nothing.
            Closed: The watch is closed.
            Error: The watch has failed, as it can during iteration.
        """
        change = self._wait(wait_seconds(timeout))
        if change is None:
            raise Closed(ENDED)
        return change

    def _wait(self, timeout: float | None) -> Change | None:
        """Return the next change, or None if the watch is closed."""
        give_up = None if timeout is None else monotonic() + timeout
        while (change := next(self._changes, None)) is None:
            if self._forks != liveness.forks:
                raise Closed("this watch belongs to the parent process; a forked child begins its own")
            self._arrived.clear()
            if self.closed:
                return None
            if not self._answers:
                rest_s = None if give_up is None else max(0, give_up - monotonic())
                if not interruptible(self._arrived.wait, rest_s):
                    raise no_change(self.prefix, timeout)
                continue
            try:
                if not self._open(self._answers.popleft()):
                    return None
            except NotSupported as error:
                raise self._feed.explain(self, error) from None
            self._ask()
        return change

    def __enter__(self) -> Watch:
        return self

    @shielded
    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class AsyncWatch(Reader):
    """The Watch of `AsyncKV.watch()`, for `async for`. `await` it, or use `async with`, to wait for its start.

    >>> async for key, value, revision in client.aio.kv.watch("jobs/"):      # doctest: +SKIP
    ...     print(key, value)
    """

    def __init__(self, feed: Feed, prefix: str, since: int | asyncio.Future[Any], previous: bool = False) -> None:
        """Start after the revision `since`, which may be given as the future of a pending OP_INDEX read."""
        super().__init__(feed, prefix, since if isinstance(since, int) else 0, previous)
        self._answers: deque[Any] = deque()
        self._arrived = asyncio.Event()
        self._beginning: asyncio.Future[Any] | None = None
        if isinstance(since, int):
            self._ask()
        else:
            self._beginning = since
            since.add_done_callback(self._begin)

    def _begin(self, beginning: asyncio.Future[Any]) -> None:
        """Ask for the first changes once the read of the starting revision has ended, or pass its error on."""
        if (error := Closed(ENDED) if beginning.cancelled() else beginning.exception()) is not None:
            self.receive(error)
        elif not self.closed:
            _, self.revision = beginning.result()
            self._ask()

    def receive(self, answer: Any) -> None:
        self._answers.append(answer)
        self._arrived.set()

    def __await__(self) -> Generator[Any, None, AsyncWatch]:
        return self._begun().__await__()

    async def _begun(self) -> AsyncWatch:
        if self._beginning is not None:
            await asyncio.shield(self._beginning)
        return self

    def __aiter__(self) -> AsyncWatch:
        return self

    async def __anext__(self) -> Change:
        change = next(self._changes, None) or await self._wait(None)
        if change is None:
            raise StopAsyncIteration
        return change

    async def next(self, timeout: float | None = None) -> Change:
        """See Watch.next. A read that is cancelled loses nothing."""
        change = await self._wait(wait_seconds(timeout))
        if change is None:
            raise Closed(ENDED)
        return change

    async def _wait(self, timeout: float | None) -> Change | None:
        """Return the next change, or None if the watch is closed.

        There is no `await` between taking a change and returning it, so a cancellation loses no change.
        """
        give_up = None if timeout is None else asyncio.get_running_loop().time() + timeout
        while (change := next(self._changes, None)) is None and not self.closed:
            if not self._answers:
                await self._await_answer(give_up, timeout)
                continue
            if isinstance(self._answers[0], NotSupported):
                self._answers[0] = await asyncio.to_thread(self._feed.explain, self, self._answers[0])
            if self._open(self._answers.popleft()):
                self._ask()
        return change

    async def _await_answer(self, give_up: float | None, timeout: float | None) -> None:
        self._arrived.clear()
        # The feed holds this watch weakly, and the loop holds the waiting task weakly. This timer keeps both from being
        # garbage collected.
        anchor = asyncio.get_running_loop().call_later(TIMEOUT_S_MAX, self._arrived.set)
        try:
            async with asyncio.timeout_at(give_up):
                await self._arrived.wait()
        except TimeoutError:
            if not self._arrived.is_set():
                raise no_change(self.prefix, timeout) from None
        finally:
            anchor.cancel()

    async def __aenter__(self) -> AsyncWatch:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
