"""Notice that the uvicorn server which runs the gateway is stopping.

uvicorn waits for open responses before it sends the lifespan's shutdown, and a mounted application gets no lifespan
events at all. So an event stream would keep it alive for good. The gateway only reads the server's `should_exit`.
"""

from __future__ import annotations

import asyncio
import contextvars
import gc
import signal
import sys
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from uvicorn import Server

LOOK_S: Final = 0.2


class StopWatcher:
    """Calls `end_waits` from a server's stop until its last connection has closed, because waits may still begin."""

    def __init__(self, end_waits: Callable[[], None]) -> None:
        self._end_waits = end_waits
        self._has_searched = False
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Watch the server of the current request, unless that has been tried."""
        if not self._has_searched:
            self._has_searched = True
            server = _find_server()
            if server is not None:
                self._task = asyncio.create_task(self._watch(server), context=contextvars.Context())

    async def _watch(self, server: Server) -> None:
        while not server.should_exit or server.server_state.connections:
            if server.should_exit:
                self._end_waits()
            await asyncio.sleep(LOOK_S)
        self._has_searched = False  # the event loop may run another server


def _find_server() -> Server | None:
    """Return the uvicorn server of the running event loop, if there is one."""
    if "uvicorn" not in sys.modules:
        return None
    from uvicorn import Server

    for candidate in _candidates(Server):
        if isinstance(candidate, Server) and asyncio.all_tasks() & candidate.server_state.tasks:
            return candidate
    return None


def _candidates(server_type: type[Server]) -> Iterator[object]:
    """Yield the owner of the handler of SIGTERM. A server outside the main thread has none, and needs a search."""
    yield getattr(signal.getsignal(signal.SIGTERM), "__self__", None)
    yield from gc.get_referrers(server_type, *server_type.__subclasses__())
