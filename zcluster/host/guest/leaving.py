"""Clean up when a program closes its last client or executor, or exits.

Each part of zcluster that holds something for the whole process registers a function that gives it up. Handles of
actors and services work without a client, and another thread may connect at any moment. So such a function leaves alone
what is in use, and its part starts again by itself at the next use.

The threads end a moment after the close. The next call of a handle makes the changes again. Connections to a service's
replicas stay open, and keep one `zcluster-channel` thread and ZeroMQ's threads.

The changes for signals stay in four cases: a thread other than the main one closes the last client, a handler closes it
in the middle of a call, the program uses gevent, or another library has replaced `_signal.signal` since.
"""

import atexit
import weakref
from collections.abc import Callable
from functools import cache
from typing import Final

_open_clients: Final[weakref.WeakSet[object]] = weakref.WeakSet()
_cleanups: Final[list[Callable[[], None]]] = []


def after_last_client(cleanup: Callable[[], None]) -> Callable[[], None]:
    """Register a function, as a decorator. The latest runs first, so a module's runs before those of its imports."""
    _cleanups.append(cleanup)
    return cleanup


@cache
def exit_handlers() -> list[Callable[[], None]]:
    """Return the list of functions to run at exit. The first call fixes their place among the program's handlers."""
    handlers: list[Callable[[], None]] = []

    @atexit.register
    def run() -> None:
        for handler in handlers:
            handler()

    return handlers


def note_opened(client: object) -> None:
    _open_clients.add(client)


def open_clients() -> list[object]:
    return list(_open_clients)


def forget(client: object) -> None:
    _open_clients.discard(client)


def note_closed(client: object) -> None:
    """Run the registered functions if no other client is open."""
    forget(client)
    if not _open_clients:
        for cleanup in reversed(_cleanups):
            cleanup()
