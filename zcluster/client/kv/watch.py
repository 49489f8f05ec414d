"""Watches: changes of keys as they happen, each once and in order, across changes of leader.

    reader takes an answer  -->  the next one is asked for  -->  waits here, at most one ahead of the reader

A reader may be as slow as it likes. If it falls further behind than the cluster's history reaches, it gets `Compacted`.
"""

from __future__ import annotations

import asyncio
import queue
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Generator, Iterator
from types import TracebackType
from typing import Any, Final, NamedTuple, Protocol

from zcluster.client.requests import TIMEOUT_S_MAX
from zcluster.errors import Closed, InvalidInput, NotSupported, Timeout
from zcluster.transport import liveness

ENDED: Final = "this watch is closed; begin another one with kv.watch()"


class _ChangeFields(NamedTuple):
    key: str
    value: bytes | None
    revision: int


class Change(_ChangeFields):
    """One change of a key. It unpacks to `key, value, revision`.

    Attributes:
        value: None if the key was deleted, or expired.
        revision: of the store; it rises by one with each change.
        previous: the value before the change, or None if the key was new. Always None without `previous=True`.
    """

    previous: bytes | None = None

    def with_previous(self, previous: bytes | None) -> Change:
        """Return the same change with its previous value."""
        change = Change(*self)
        change.previous = previous
        return change


def wait_seconds(timeout: float | None) -> float | None:
    """Check the timeout of a watch's `next`. Raises: InvalidInput."""
    if timeout is None:
        return None
    if isinstance(timeout, bool) or not isinstance(timeout, int | float) or not timeout >= 0:
        raise InvalidInput(f"timeout: seconds, a number from 0 on, or None to wait without a limit; not {timeout!r}")
    return min(timeout, TIMEOUT_S_MAX)


def no_change(prefix: str, timeout: float | None) -> Timeout:
    """Make the error of a watch's `next` whose time is over."""
    return Timeout(
        f"no change of a key with the prefix {prefix!r} arrived within {timeout:g} s; the watch is still open"
    )


class Feed(Protocol):
    """The source of one watch's changes; a backend supplies it. A feed must hold its reader weakly."""

    def request(self, reader: Reader) -> None:
        """Fetch the changes after `reader.revision`, then raise that revision and call `reader.receive` once."""

    def end(self, reader: Reader) -> None:
        """Release the resources of a closed watch."""

    def explain(self, reader: Reader, error: NotSupported) -> NotSupported:
        """Add the remedy to an error that this feed has delivered. May block."""


class Reader(ABC):
    """What watches of threads and of event loops have in common.

    Attributes:
        prefix: of the keys.
        revision: changes up to this one were received.
        previous: changes come with the value before them.
        closed: it has ended.
    """

    def __init__(self, feed: Feed, prefix: str, revision: int, previous: bool = False) -> None:
        self._feed = feed
        if hasattr(feed, "tell_session"):
            self._feed = __import__("zcluster.client.kv.standing", fromlist=["x"]).SessionFeed(feed.tell_session)
        self.previous = previous
        self._forks = liveness.forks
        self.prefix = prefix
        self.revision = revision
        self.closed = False
        self._changes: Iterator[Change] = iter(())

    @abstractmethod
    def receive(self, answer: Any) -> None:
        """Changes as the cluster sends them, or an error; None: there is nothing more."""

    def _ask(self) -> None:
        """For the next answer."""
        try:
            self._feed.request(self)
        except Closed as error:  # told after the changes that are there
            self.receive(error)

    def _open(self, answer: Any) -> bool:
        """Let the changes of an answer be read. Returns: False if it has ended. Raises: the answer's error."""
        if answer is None or self.closed:
            return False
        if isinstance(answer, Exception):
            self.close()
            raise answer
        if self.previous:
            changes = map(Change, answer[1::4], answer[2::4], answer[::4])
            self._changes = map(Change.with_previous, changes, answer[3::4])
        else:
            self._changes = map(Change, answer[1::3], answer[2::3], answer[::3])
        if self.closed:  # at this moment, by another thread
            self._changes = iter(())
        return not self.closed

    def close(self) -> None:
        """End it; who waits for a change stops. Idempotent."""
        if self.closed:
            return
        self.closed = True
        self._changes = iter(())
        self.receive(None)
        if self._forks == liveness.forks:  # else it is the parent's
            self._feed.end(self)


class Watch(Reader):
    """Made by `KV.watch()`. An iterator, for one thread at a time; any thread may `close` it.

    >>> for key, value, revision in client.kv.watch("jobs/"):  # doctest: +SKIP
    ...     print(key, value)
    """

    def __init__(self, feed: Feed, prefix: str, revision: int, previous: bool = False) -> None:
        super().__init__(feed, prefix, revision, previous)
        self._answers: queue.SimpleQueue[Any] = queue.SimpleQueue()  # looked up now: gevent may have replaced it
        self._ask()

    def receive(self, answer: Any) -> None:
        self._answers.put(answer)

    def __iter__(self) -> Watch:
        return self

    def __next__(self) -> Change:
        change = next(self._changes, None) or self._wait(None)
        if change is None:
            raise StopIteration
        return change

    def next(self, timeout: float | None = None) -> Change:
        """Return the next change, waiting at most `timeout` seconds (None: without a limit, 0: not at all).

        Raises: Timeout, after which the watch goes on and has lost nothing; Closed, if the watch is closed; else as
            the iteration.
        """
        change = self._wait(wait_seconds(timeout))
        if change is None:
            raise Closed(ENDED)
        return change

    def _wait(self, timeout: float | None) -> Change | None:
        """Returns: None if the watch is closed."""
        give_up = None if timeout is None else time.monotonic() + timeout
        while (change := next(self._changes, None)) is None:
            if self._forks != liveness.forks:
                raise Closed("this watch belongs to the parent process; a forked child begins its own")
            rest_s = None if give_up is None else max(0, give_up - time.monotonic())
            try:
                if self.closed or not self._open(self._answers.get(timeout=rest_s)):
                    return None
            except queue.Empty:
                raise no_change(self.prefix, timeout) from None
            except NotSupported as error:
                raise self._feed.explain(self, error) from None
            self._ask()
        return change

    def __enter__(self) -> Watch:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


class AsyncWatch(Reader):
    """Made by `AsyncKV.watch()`, for `async for`. `await` it, or use `async with`, to know that it has begun.

    >>> async for key, value, revision in client.aio.kv.watch("jobs/"):      # doctest: +SKIP
    ...     print(key, value)
    """

    def __init__(self, feed: Feed, prefix: str, since: int | asyncio.Future[Any], previous: bool = False) -> None:
        """Start after the revision `since`, or after the one that a pending read of OP_INDEX returns."""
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
        """Returns: None if the watch is closed. No `await` lies between taking a change and returning it."""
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
        try:
            async with asyncio.timeout_at(give_up):
                await self._arrived.wait()
        except TimeoutError:
            if not self._arrived.is_set():
                raise no_change(self.prefix, timeout) from None

    async def __aenter__(self) -> AsyncWatch:
        return await self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
