"""One implementation for threads and event loops: a recipe is a generator of *steps*, which a driver carries out.

    step                              its result
    a function of the client's `kv`   the call's result; an event loop awaits it. The function also gets the seconds
                                      that the call may take
    Change(prefix, since, ...)        None, once the keys may have changed; the recipe reads them again
    Sleep(seconds, wakeup)            None

An exception during a step, including cancellation and Ctrl-C, is raised in the generator, which may then clean up.
Signal handlers run only while a step sleeps (`client.shield`), so the generator's own code is never interrupted.
"""

from __future__ import annotations

import math
import threading
import time
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

from zcluster.client.shield import ThreadWakeup, interruptible, shielded
from zcluster.errors import Busy, Compacted, LimitReached, NoQuorum, Timeout
from zcluster.host.platform.clock import monotonic

if TYPE_CHECKING:
    from zcluster.client.kv.aio import AsyncKV
    from zcluster.client.kv.blocking import KV

T = TypeVar("T")
CALL_S: Final = 10.0
CALL_S_MIN: Final = 1.0
"""The cluster gets this long to answer, even if the caller's timeout is shorter."""
POLL_S: Final = 0.2
"""Interval for retries, and for polling when the cluster has no room for a watch."""


def never() -> bool:
    return False


class Change(NamedTuple):
    """Wait until a key with this prefix changes after revision `since`. The wait may also end without a change.

    Attributes:
        removal: only deletions count.
        seconds: the longest wait.
        stop: ends the wait by returning true. Called every `stop_check_s` seconds; must not use the network.
        key_ahead: for a waiter in a queue, the key of the nearest waiter or holder before it in that queue, if any.
    """

    prefix: str
    since: int
    removal: bool = False
    seconds: float = math.inf
    stop: Callable[[], bool] = never
    stop_check_s: float = 1.0
    key_ahead: str = ""

    @property
    def check_s(self) -> float:
        """The longest sleep between two calls of `stop`."""
        return math.inf if self.stop is never else self.stop_check_s


class Sleep(NamedTuple):
    """Wait for `seconds`, or until `wakeup` is set: a `ThreadWakeup` or an `asyncio.Event`, to suit the driver."""

    seconds: float
    wakeup: Any = None


type EitherKV = KV | AsyncKV
"""The store that a driver gives to a step. The step returns a result untouched, since it may be an awaitable."""
Step = Callable[[EitherKV, float], Any] | Change | Sleep
Steps = Generator[Step, Any, T]


def is_outage(error: BaseException) -> bool:
    """Whether a call changed nothing, and may succeed once the cluster serves again."""
    return isinstance(error, Timeout | NoQuorum | Busy) and not isinstance(error, LimitReached)


def retrying[T](
    steps: Steps[T], stop: Callable[[], bool] = never, wait: Callable[[Change], Steps[None]] | None = None
) -> Steps[T]:
    """Run `steps`, repeating each call that fails in an outage until `stop()`. `wait` replaces each Change."""
    result = None
    while True:
        try:
            step = steps.send(result)
        except StopIteration as done:
            value: T = done.value
            return value
        if wait is not None and isinstance(step, Change):
            yield from wait(step)
            result = None
        else:
            result = yield from _retry(step, stop)


def _retry(step: Step, stop: Callable[[], bool]) -> Steps[Any]:
    while True:
        try:
            return (yield step)
        except Exception as error:
            if not is_outage(error) or stop():
                raise
        yield Sleep(POLL_S)


def current_revision() -> Steps[int]:
    return int((yield lambda kv, seconds: kv.revision(timeout=seconds)))


def next_state[T](prefix: str, read: Callable[[], Steps[T]], last: object) -> Steps[T]:
    """Return the result of `read` as soon as it differs from `last`. Waits through outages."""
    while True:
        revision = yield from retrying(current_revision())
        state = yield from retrying(read())
        if state != last:
            return state
        yield Change(prefix, revision)


def call_seconds(deadline: float) -> float:
    """The timeout of one call, for a recipe that should end at this monotonic time."""
    return CALL_S if deadline == math.inf else min(CALL_S, max(CALL_S_MIN, deadline - monotonic()))


@shielded
def run[T](kv: KV | None, steps: Steps[T], deadline: float = math.inf) -> T:
    """Carry out steps in this thread. `deadline`, in monotonic seconds, shortens the timeouts of the calls.

    `kv` is None for a recipe that never uses it, such as a call of a stream.
    """
    store: Any = kv
    try:
        step = next(steps)
        while True:
            try:
                result = None
                if callable(step):
                    result = step(store, call_seconds(deadline))
                else:
                    _wait(store, step)
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as done:
        value: T = done.value
        return value
    finally:
        steps.close()


def _wait(kv: KV, step: Change | Sleep) -> None:
    if isinstance(step, Change):
        try:
            _watch(kv, step)
        except LimitReached:
            interruptible(time.sleep, min(POLL_S, step.seconds))
    else:
        wakeup = step.wakeup or ThreadWakeup()
        interruptible(wakeup.wait, max(0.0, min(step.seconds, threading.TIMEOUT_MAX)))


def _watch(kv: KV, awaited: Change) -> None:
    """Block until a matching change, the time limit or `stop()`. A compacted history ends the wait too."""
    end = monotonic() + awaited.seconds
    with suppress(Compacted), kv.watch(awaited.prefix, since=awaited.since) as changes:
        while not awaited.stop() and (remaining := end - monotonic()) > 0:
            with suppress(Timeout):
                if changes.next(timeout=min(remaining, awaited.check_s)).value is None or not awaited.removal:
                    return


async def run_async[T](kv: AsyncKV | None, steps: Steps[T], deadline: float = math.inf) -> T:
    """`run` in an event loop; `kv` is that of `client.aio`."""
    store: Any = kv
    try:
        step = next(steps)
        while True:
            try:
                result = await (step(store, call_seconds(deadline)) if callable(step) else _wait_async(store, step))
            except GeneratorExit:  # the coroutine is being destroyed and cannot await a cleanup
                raise
            except BaseException as error:
                step = steps.throw(error)
            else:
                step = steps.send(result)
    except StopIteration as done:
        value: T = done.value
        return value
    finally:
        steps.close()


async def _wait_async(kv: AsyncKV, step: Change | Sleep) -> None:
    import asyncio  # only here, so that blocking callers do not load it

    if isinstance(step, Change):
        try:
            await _watch_async(kv, step)
        except LimitReached:
            await asyncio.sleep(min(POLL_S, step.seconds))
    else:
        with suppress(TimeoutError):
            async with asyncio.timeout(None if step.seconds == math.inf else step.seconds):
                await (step.wakeup or asyncio.Event()).wait()


async def _watch_async(kv: AsyncKV, awaited: Change) -> None:
    end = monotonic() + awaited.seconds
    with suppress(Compacted):
        async with kv.watch(awaited.prefix, since=awaited.since) as changes:
            while not awaited.stop() and (remaining := end - monotonic()) > 0:
                with suppress(Timeout):
                    change = await changes.next(timeout=min(remaining, awaited.check_s))
                    if change.value is None or not awaited.removal:
                        return
