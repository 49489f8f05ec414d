"""uvloop as the base of a `JobLoop`. Only a program that has installed uvloop imports this module."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextvars import Context
from typing import TYPE_CHECKING, TypeVarTuple

from zcluster.host.platform.clock import monotonic

if TYPE_CHECKING:
    from asyncio import SelectorEventLoop as Loop  # uvloop's stubs disagree with asyncio's signatures
else:
    from uvloop import Loop

Ts = TypeVarTuple("Ts")


class Uvloop(Loop):
    """uvloop with asyncio's conventions: `call_later` goes through `call_at`, and the clock is not rounded."""

    def time(self) -> float:
        return monotonic()

    def call_later(
        self, delay: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return self.call_at(self.time() + delay, callback, *args, context=context)

    def call_at(
        self, when: float, callback: Callable[[*Ts], object], *args: *Ts, context: Context | None = None
    ) -> asyncio.TimerHandle:
        return super().call_later(when - self.time(), callback, *args, context=context)

    def _timer_handle_cancelled(self, handle: asyncio.TimerHandle) -> None:
        """Do nothing. `asyncio.TimerHandle.cancel` calls this, and uvloop does not implement it."""
