"""Running an `async def` task to completion."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


def complete(coroutine: Coroutine[Any, Any, T]) -> T:
    """Run a coroutine in an event loop of its own, as `asyncio.run` does. Raises: its exception."""
    import asyncio  # slow to import, and most programs have no such tasks

    if asyncio._get_running_loop() is None:
        return asyncio.run(coroutine)
    # A coroutine blocks on a nested task, and runs that task itself. A thread has one running loop at most.
    from concurrent.futures import ThreadPoolExecutor

    with ThreadPoolExecutor(1) as thread:
        return thread.submit(asyncio.run, coroutine).result()
