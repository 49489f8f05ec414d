"""The base of locks, semaphores and elections: `Holder` for threads, `AsyncHolder` for tasks of event loops."""

from __future__ import annotations

import asyncio
import math
import os
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import TYPE_CHECKING, Any, ClassVar, Final

from zcluster.client.kv.lease import ttl_ms
from zcluster.client.kv.operations import checked_revision
from zcluster.client.requests import text
from zcluster.client.shield import ThreadWakeup, reentered, shielded
from zcluster.client.steps import Steps, run, run_async
from zcluster.coordination.acquiring import Acquisition, Taken, describe_holders
from zcluster.coordination.arguments import HasKV, check_blocking, check_callback, check_client, checked_timeout
from zcluster.coordination.holdings import Holding, Holdings, holdings_of
from zcluster.coordination.owners import Owner, calling_task, calling_thread
from zcluster.coordination.queue import Entry, Queue, SemaphoreQueue
from zcluster.errors import Closed, Conflict, Error, LeaseExpired, Timeout
from zcluster.host.platform.clock import monotonic, monotonic_ns
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.client.kv.transaction import AsyncTransaction, Transaction

MERGED_VALUE_MAX: Final = 1_000
"""A longer value travels in a pipeline of its own, since a pipeline's size is limited."""


class HeldByCaller(Conflict, Timeout):
    """A caller asked, with a timeout, for a lock that it holds through another object: the wait could only time out."""


def holder_name(who: str | None) -> str:
    """The name under which others see a holder: `who`, or the program and its process id."""
    if who is not None:
        return who
    program = os.path.basename(sys.argv[0]) if sys.argv else ""
    return f"{program.encode(errors='replace').decode() or 'python'} (pid {os.getpid()})"


class _Claims[Guarded]:
    """The turns that were acquired through one object. Each thread or task has its own; objects may be shared."""

    _in_loop: ClassVar[bool] = False
    _advice_on_threads: ClassVar[str] = ""

    def __init__(
        self, client: HasKV, queue: Queue, ttl: float, who: str | None = None, timeout: float | None = None
    ) -> None:
        check_kind(client, type(self).__name__, in_loop=self._in_loop)
        ttl_ms(ttl)
        self._client = client
        self._queue = queue
        self._ttl = ttl
        self._who = None if who is None else text(who, "who")
        self._timeout = checked_timeout(timeout)
        self._turns: dict[tuple[int, Owner], list[Holding]] = {}  # by process too: a fork copies them

    def __getstate__(self) -> dict[str, Any]:
        """Make a copy, such as one sent to a task, hold nothing."""
        return {**self.__dict__, "_turns": {}}

    def _caller(self) -> Owner:
        if self._in_loop:
            return calling_task()
        return calling_thread()

    def _holdings(self) -> Holdings:
        if self._in_loop:
            return holdings_of(self._client, asyncio.get_running_loop())
        return holdings_of(self._client, None)

    @property
    def held(self) -> bool:
        """Whether the caller is the holder. False as soon as another could be, even if the cluster is unreachable."""
        holding = self._find(self._caller())
        return holding is not None and holding.held

    def _seconds_left(self) -> float:
        """How long the caller's turn is certain to last if the cluster stops answering; 0 if it is not held."""
        holding = self._find(self._caller())
        if holding is None or not holding.held:
            return 0.0
        return max(0.0, float(holding.claim.lease.valid_until - monotonic_ns()) / 1e9)

    @shielded
    def on_lost(self, callback: Callable[[], object]) -> None:
        """Call `callback`, possibly in another thread, if the caller's turn is lost before it is released.

        Raises:
            Conflict: If the caller is not the holder.
        """
        check_callback(callback)
        self._holding(self._caller()).on_lost(callback)

    def transaction(self) -> Guarded:
        """Return a `kv.transaction()` that commits only while the caller is still the holder.

        Once another holder may have had a turn, it changes nothing and its result is false.

        Raises:
            Conflict: If the caller is not the holder.
        """
        claim = self._holding(self._caller()).claim
        return self._guarded(claim.key, claim.token)

    def _guarded(self, key: str, token: int) -> Guarded:
        transaction: Any = self._client.kv.transaction()
        transaction.compare_revision(key, token)
        guarded: Guarded = transaction
        return guarded

    def _guarded_for(self, token: int) -> Steps[Guarded]:
        """Return a transaction that commits only while the holder with this token holds, or raise LeaseExpired."""
        checked_revision(token)
        for entry in (yield from self._queue.holders()):
            if entry.token == token:
                return self._guarded(entry.key, token)
        raise LeaseExpired(f"{self._queue.name} is no longer held by the holder with token {token}")

    @shielded
    def _find(self, owner: Owner) -> Holding | None:
        """The owner's turn. One whose own object no longer exists passes to this object of the same name."""
        turns = self._turns.get((os.getpid(), owner))
        if turns:
            return turns[0]
        if owner is None:
            return None
        try:
            owned = self._holdings().of(owner, self._queue.prefix)
        except Closed:
            return None
        return next((one for one in owned if one.handle() is None), None)

    def _holding(self, owner: Owner) -> Holding:
        holding = self._find(owner)
        if holding is None:
            raise Conflict(
                f"{self._queue.name} is not held here: a turn belongs to the thread or task that called acquire, "
                f"and ends with it{self._advice_on_threads}"
            )
        return holding

    def _forget(self, holding: Holding) -> None:
        key = os.getpid(), holding.owner
        remaining = [other for other in self._turns.pop(key, ()) if other is not holding]
        if remaining:
            self._turns[key] = remaining

    def _deadline(self, timeout: float | None, blocking: bool) -> float:
        """Check the arguments of `acquire`.

        Returns:
            When to give up, in monotonic seconds.
        """
        check_blocking(blocking, timeout)
        if not blocking:
            return monotonic()
        return monotonic() + self._seconds(timeout)

    def _seconds(self, timeout: float | None) -> float:
        if timeout is None:
            return self._timeout
        return checked_timeout(timeout)

    def _check_deadlock(self, holdings: Holdings, deadline: float) -> None:
        """Refuse to wait for a lock that the caller holds.

        Raises:
            Conflict: The running thread or task would wait for itself.
        """
        queue = self._queue
        own: list[Holding] = []
        for prefix in {queue.prefix, *queue.rivals}:
            own += holdings.of(self._caller(), prefix)
        same_object = any(one.handle() is self for one in own)
        holds_every_place = bool(own)
        if isinstance(queue, SemaphoreQueue):
            holds_every_place = len(own) >= queue.capacity
        if same_object or holds_every_place:
            error = Conflict if same_object or deadline == math.inf else HeldByCaller
            raise error(
                f"{own[0].queue.name} is held by this thread or task already; release it first{self._advice_on_threads}"
            )

    def _acquire(
        self, owner: Owner, value: str, timeout: float | None, blocking: bool, deadline: float
    ) -> Steps[int | None]:
        """Wait for a turn, and record that `owner` holds it.

        Returns:
            The fencing token, or None if the lock is taken and the call is not blocking.
        """
        holdings = self._holdings()
        queue = self._queue
        line = holdings.line(queue)
        try:
            self._check_deadlock(holdings, deadline)
        except Conflict:
            if blocking:
                raise
            return None
        pipelines = holdings.pipelines
        if len(value) > MERGED_VALUE_MAX:
            pipelines = holdings.kv
        wakeup = asyncio.Event() if self._in_loop else ThreadWakeup()
        try:
            claim = yield from Acquisition(pipelines, queue, line, wakeup, deadline).steps(value, self._ttl)
        except Taken:
            if not blocking:
                return None
            holders = yield from describe_holders(queue, line)
            raise Timeout(f"{queue.name} was not free within {self._seconds(timeout):g} s{holders}") from None
        holding = Holding(holdings, queue, line, claim, owner, self)
        holdings.add(holding)
        key = os.getpid(), owner
        self._turns[key] = [*(earlier for earlier in self._turns.get(key, ()) if earlier.held), holding]
        return claim.token

    def _release(self, holding: Holding) -> Steps[None]:
        """End a turn. If it was lost, call `on_lost` unless the turn had already ended, and raise LeaseExpired."""
        self._forget(holding)
        ended_before = holding.ended
        if (yield from holding.holdings.release([holding])):
            return
        if not ended_before:
            holding.report_loss()
        raise LeaseExpired(
            f"{self._queue.name} was lost before it was released, because its ttl ran out, its key was deleted or its "
            "client was closed: others may have held it meanwhile. Write through its transaction(), which is refused "
            "then"
        )


def check_kind(client: HasKV, name: str, *, in_loop: bool) -> None:
    """Check that the class with this name got its kind of client: `client.aio` if `in_loop`, else a blocking one.

    Raises:
        WrongType: The client is of the other kind, or is not a client.
    """
    twin = f"Async{name}"
    if in_loop:
        twin = name.removeprefix("Async")
    check_client(client, name, in_loop=in_loop, twin=twin)


_in_line: Final[set[tuple[int, str]]] = set()
"""(thread, prefix of the queue) for each blocking `acquire` and `release` that is under way."""
liveness.after_fork(_in_line.clear)


@contextmanager
def _marked_as_in_line(queue: Queue) -> Iterator[None]:
    """Refuse the call of a signal handler that would wait behind the call which it has interrupted."""
    thread = threading.get_ident()
    if any((thread, prefix) in _in_line for prefix in (queue.prefix, *queue.rivals)):
        raise reentered(f"using {queue.name}")
    try:
        _in_line.add((thread, queue.prefix))
        yield
    finally:
        _in_line.discard((thread, queue.prefix))


class Holder(_Claims["Transaction"]):
    """The base of the classes for threads."""

    def transaction_for(self, token: int) -> Transaction:
        """Return a `transaction` for a thread, process or task that works for the holder with this token.

        Raises:
            LeaseExpired: If that holder's turn is over.
        """
        return run(self._client.kv, self._guarded_for(token))

    def _holders(self, timeout: float = math.inf) -> list[Entry]:
        return run(self._client.kv, self._queue.holders(), monotonic() + timeout)

    def _take(self, value: str, timeout: float | None, blocking: bool) -> int | None:
        return self._take_until(self._deadline(timeout, blocking), value, timeout, blocking)

    def _take_until(self, deadline: float, value: str, timeout: float | None, blocking: bool) -> int | None:
        steps = self._acquire(self._caller(), value, timeout, blocking, deadline)
        with _marked_as_in_line(self._queue):
            return run(self._client.kv, steps, deadline if blocking else math.inf)

    def _give_back(self) -> None:
        holding = self._holding(self._caller())
        with _marked_as_in_line(self._queue):
            run(holding.holdings.kv, self._release(holding))

    def _undo_take(self, token: int | None) -> None:
        """Release a turn whose token has not reached the caller, because a signal handler has raised."""
        if token is not None:
            with suppress(Error):
                self._give_back()


class AsyncHolder(_Claims["AsyncTransaction"]):
    """For the tasks of event loops; the client is a `client.aio`.

    `owner` is the task that made the call. It differs from the running one under `asyncio.wait_for`, `shield`, `gather`
    and `create_task`, which run the call in a task of its own.
    """

    _in_loop = True

    async def transaction_for(self, token: int) -> AsyncTransaction:
        """See Holder.transaction_for."""
        return await run_async(self._client.kv, self._guarded_for(token))

    async def _holders(self) -> list[Entry]:
        return await run_async(self._client.kv, self._queue.holders())

    async def _take(self, owner: Owner, value: str, timeout: float | None, blocking: bool) -> int | None:
        deadline = self._deadline(timeout, blocking)
        steps = self._acquire(owner or self._caller(), value, timeout, blocking, deadline)
        return await run_async(self._client.kv, steps, deadline if blocking else math.inf)

    async def _give_back(self, owner: Owner) -> None:
        holding = self._holding(owner or self._caller())
        await run_async(holding.holdings.kv, self._release(holding))
