"""The budget of a gateway's memory. A token gets only a share of what the others leave, so it cannot lock them out.

Bodies and unread answers each have a `Memory`, so that a read never waits for running calls. A `Holding` counts one
request's bytes in either: the body so far and its decoded form, or the answer.

    it grows --> the token's share has room ------------------------------------> go on
                 otherwise: queue, while TCP holds the sender back --> a promise --> go on to its expected size

Half-arrived bodies can fill the share. Promises come from a second pool, so those bodies still finish in turn. While
requests queue, slow senders and stalled readers lose their promises, and then their requests.

The answer of a call exists before its size is known, so it cannot wait for room. Without room, it goes to a file
(see `sending`). If unread answers still exceed the budget, as streams can, calls of their methods are held back.

For a caller, this means:
* Up to 64 KiB, a body or an answer never waits for room. A larger body or read waits for its turn when its token's
  share is full. Only an upload gives up, with 429 after 30 s.
* The files of answers take at most half of their disk's free space. If none can be written, the answer stays in memory.
* A generator's items stay in memory. While its token has many calls open, a new one runs only 64 KiB or one item ahead.
* If a token's unread answers, apart from the largest, still exceed the budget, new calls wait for each method that
  holds an eighth of it. Transactions count as one method.
* Only while requests wait, slow callers lose theirs, and the log says so. A sender gets 408 if 64 KiB take it 3 s. A
  reader is disconnected if its connection takes nothing for 20 s.
"""

import asyncio
import bisect
import logging
import math
from collections import Counter
from collections.abc import Awaitable, Callable
from typing import Final, NamedTuple, TypeVar

from zcluster.host.platform.clock import monotonic

T = TypeVar("T")
LOGGER: Final = logging.getLogger("zcluster.gateway")
BODIES_MAX: Final = 8
"""The budget of memory holds this many bodies of the largest size."""
SMALL_BYTES: Final = 64 << 10
"""A request that holds no more is not counted, and so never waits."""
OVERTAKING_S: Final = 10.0
"""In the queue, a request overtakes those of the largest size that came up to this much earlier."""
STEP_BYTES: Final = 64 << 10
SLOW_S: Final = 3.0
"""A sender is slow if it takes this long for STEP_BYTES."""
STALLED_S: Final = 20.0
"""The same for a reader. Its progress shows only in bursts, because kernels free their buffers by the megabyte."""
LOG_S: Final = 60.0
CHECK_S: Final = 0.1
RELEASED_MAX: Final = 8
"""The held calls of a method that go on at one check. Their answers count only once they exist."""


class _Pool:
    """Bytes by token."""

    def __init__(self) -> None:
        self.by_token: Counter[str] = Counter()
        self.total = 0

    def add(self, token_name: str, size_bytes: int) -> None:
        self.total += size_bytes
        self.by_token[token_name] += size_bytes
        if not self.by_token[token_name]:
            del self.by_token[token_name]

    def share(self, token_name: str, budget_bytes: int) -> int:
        """Return half of what the other tokens leave of a budget."""
        return max(0, budget_bytes - self.total + self.by_token[token_name]) // 2

    def fits(self, token_name: str, more_bytes: int, budget_bytes: int) -> bool:
        return self.by_token[token_name] + more_bytes <= self.share(token_name, budget_bytes)


class _Waiter(NamedTuple):
    """A queued request."""

    turn: float
    holding: Holding
    size_bytes: int
    expected_bytes: int
    granted: asyncio.Future[None]


def _remove[K, T](queues: dict[K, list[T]], name: K, waiter: T) -> None:
    queues[name].remove(waiter)
    if not queues[name]:
        del queues[name]


class Holding:
    """One request's part of the memory. `hold(0)` gives it back.

    Attributes:
        source: The route and the method that make its answer.
        promised_bytes: It may grow to this size without waiting.
        turn: Its place in the queue, once it has had to wait.
        is_sending: Its transfers are those of an answer.
        is_evicted: It was too slow, and its request must end.
    """

    source = ""
    size_bytes = 0
    promised_bytes = 0
    turn: float | None = None
    is_sending = False
    is_evicted = False
    _moved_bytes = 0
    _step_s = 0.0
    _transfer_began = 0.0

    def __init__(self, memory: Memory, token_name: str) -> None:
        self._memory = memory
        self.token_name = token_name

    def hold(self, size_bytes: int) -> None:
        """Count this many bytes from now on, even if they do not fit. The rest of a promise lapses."""
        if size_bytes <= SMALL_BYTES:
            size_bytes = 0
        if size_bytes or self.size_bytes:
            self._memory.record(self, size_bytes, min(self.promised_bytes, size_bytes))
            self._memory.admit_waiters()

    def try_grow(self, size_bytes: int, expected_bytes: int = 0) -> bool:
        """Grow to this size if there is room now. `expected_bytes` is the most that a body can still reach."""
        return size_bytes <= SMALL_BYTES or self._memory.try_grow(self, size_bytes, max(size_bytes, expected_bytes))

    async def grow(self, size_bytes: int, expected_bytes: int = 0) -> None:
        """Like `try_grow`, but wait for room."""
        if not self.try_grow(size_bytes, expected_bytes):
            await self._memory.wait(self, size_bytes, max(size_bytes, expected_bytes))

    async def transfer(self, step: Awaitable[T], timeout_s: float | None = None) -> T:
        """Wait for the caller to send or to read.

        Raises:
            TimeoutError: The time has passed, or the holding `is_evicted`.
        """
        self._transfer_began = monotonic()
        try:
            async with asyncio.timeout(timeout_s) as scope:
                if self.size_bytes:
                    self._memory.transfers[self] = scope
                result = await step
        finally:
            self._memory.transfers.pop(self, None)
            self._step_s += monotonic() - self._transfer_began
        if self.is_evicted:
            raise TimeoutError
        return result

    def note_moved(self, size_bytes: int) -> None:
        """Note that the caller has sent or read these bytes."""
        self._moved_bytes += size_bytes
        if self._moved_bytes >= STEP_BYTES:
            self._moved_bytes = 0
            self._step_s = 0.0

    def is_slow(self) -> bool:
        """Return whether the current step has taken too long. Only the time within transfers counts."""
        return self._step_s + monotonic() - self._transfer_began >= (STALLED_S if self.is_sending else SLOW_S)


class Memory:
    """The holdings of one event loop.

    Attributes:
        held: The sizes of the holdings. Without a promise, they grow only within the budget.
        promised: Their promises, which have a budget of the same size.
        transfers: The counted holdings that wait for their callers, each with the scope that can end that wait.
    """

    def __init__(self, budget_bytes: Callable[[], int]) -> None:
        self._budget_bytes = budget_bytes
        self.held = _Pool()
        self.promised = _Pool()
        self.transfers: dict[Holding, asyncio.Timeout] = {}
        self._queues: dict[str, list[_Waiter]] = {}
        self._by_source = _Pool()
        self._held_back: dict[tuple[str, str], list[asyncio.Future[None]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._logged_at = -math.inf

    def record(self, holding: Holding, size_bytes: int, promised_bytes: int) -> None:
        """Set a holding's size and promise."""
        self.held.add(holding.token_name, size_bytes - holding.size_bytes)
        self._by_source.add(holding.source, size_bytes - holding.size_bytes)
        self.promised.add(holding.token_name, promised_bytes - holding.promised_bytes)
        holding.size_bytes = size_bytes
        holding.promised_bytes = promised_bytes

    def try_grow(self, holding: Holding, size_bytes: int, expected_bytes: int, *, has_turn: bool = False) -> bool:
        """Let a holding grow within its promise, within its token's share, or with a new promise."""
        name = holding.token_name
        promised_bytes = holding.promised_bytes
        if size_bytes > max(promised_bytes, holding.size_bytes):
            budget_bytes = self._budget_bytes()
            if not self.held.fits(name, size_bytes - holding.size_bytes, budget_bytes):
                is_behind = name in self._queues and not has_turn
                if is_behind or not self._can_promise(holding, expected_bytes, budget_bytes):
                    return False
                promised_bytes = expected_bytes
        self.record(holding, size_bytes, promised_bytes)
        return True

    def _can_promise(self, holding: Holding, expected_bytes: int, budget_bytes: int) -> bool:
        """While half of a token's share is free, one promise may exceed it. Else the densest JSON would never fit."""
        share_bytes = self.promised.share(holding.token_name, budget_bytes)
        others_bytes = self.promised.by_token[holding.token_name] - holding.promised_bytes
        is_half_free = 2 * others_bytes <= share_bytes and self.promised.total <= budget_bytes
        return is_half_free or others_bytes + expected_bytes <= share_bytes

    async def wait(self, holding: Holding, size_bytes: int, expected_bytes: int) -> None:
        """Queue until a holding has grown."""
        name = holding.token_name
        budget_bytes = self._budget_bytes()
        if holding.promised_bytes:  # no waiter keeps a promise, so no two wait for each other
            holding.turn = -math.inf
            self.record(holding, holding.size_bytes, 0)
        elif holding.turn is None:
            holding.turn = monotonic() + OVERTAKING_S * min(1, expected_bytes * BODIES_MAX / budget_bytes)
        waiter = _Waiter(holding.turn, holding, size_bytes, expected_bytes, asyncio.get_running_loop().create_future())
        bisect.insort(self._queues.setdefault(name, []), waiter, key=lambda waiter: waiter.turn)
        self.admit_waiters()
        self._check_later()
        try:
            await asyncio.shield(waiter.granted)
        finally:
            if not waiter.granted.done():
                _remove(self._queues, name, waiter)
                self.admit_waiters()

    def is_overdrawn(self, name: str, source: str = "") -> bool:
        """Return whether a token exceeds the budget by more than one transfer, and a source holds much of it."""
        excess_bytes = self.held.by_token[name] - self._budget_bytes() if name in self.held.by_token else 0
        if excess_bytes <= 0 or self._by_source.by_token[source] * BODIES_MAX <= self._budget_bytes():
            return False
        return not any(holding.token_name == name and holding.size_bytes >= excess_bytes for holding in self.transfers)

    async def hold_back(self, name: str, source: str) -> None:
        """Wait until a token is no longer overdrawn by a source."""
        released = asyncio.get_running_loop().create_future()
        self._held_back.setdefault((name, source), []).append(released)
        self._check_later()
        try:
            await asyncio.shield(released)
        finally:
            if not released.done():
                _remove(self._held_back, (name, source), released)

    def admit_waiters(self) -> None:
        """Let each token's first waiters go on, as far as there is room."""
        for name, queue in list(self._queues.items()):
            while queue and self.try_grow(
                queue[0].holding, queue[0].size_bytes, queue[0].expected_bytes, has_turn=True
            ):
                queue[0].granted.set_result(None)
                _remove(self._queues, name, queue[0])

    def _check_later(self) -> None:
        if self._timer is None and (self._queues or self._held_back):
            self._timer = asyncio.get_running_loop().call_later(CHECK_S, self._check)

    def _check(self) -> None:
        """Take memory from slow callers, if others need it, and let held calls go on."""
        self._timer = None
        self._check_later()
        self.admit_waiters()  # the setting may have changed
        for name in {*self._queues, *(name for name, _ in self._held_back)}:
            self._make_room(name)
        for key, calls in list(self._held_back.items()):
            for released in [] if self.is_overdrawn(*key) else calls[:RELEASED_MAX]:
                released.set_result(None)
                _remove(self._held_back, key, released)

    def _make_room(self, name: str) -> None:
        """Serve a token's waiters at the cost of its slow requests, and of those of tokens that hold more."""
        held = self.held.by_token
        slow = [holding for holding in self.transfers if holding.is_slow() and held[holding.token_name] >= held[name]]
        for holding in slow:
            holding.hold(holding.size_bytes)
        slow_bytes = sum(holding.size_bytes for holding in slow)
        for holding in sorted(slow, key=lambda holding: -holding.size_bytes):
            is_held_back = any(self.is_overdrawn(*key) for key in self._held_back if key[0] == name)
            if name not in self._queues and not is_held_back:
                return
            if 4 * slow_bytes <= self.promised.share(name, self._budget_bytes()):
                return  # the slow requests are not the cause
            slow_bytes -= holding.size_bytes
            self._evict(holding)

    def _evict(self, holding: Holding) -> None:
        if monotonic() - self._logged_at >= LOG_S:
            self._logged_at = monotonic()
            LOGGER.warning(
                "cut off a %s of the token %r, because other requests waited for its memory; raise upload_bytes_max "
                "for more memory. Further cuts are not logged for %g s",
                "stalled reader" if holding.is_sending else "slow sender",
                holding.token_name,
                LOG_S,
            )
        holding.is_evicted = True
        scope = self.transfers.pop(holding)
        if not scope.expired():
            scope.reschedule(0)
        holding.hold(0)
