"""An epoll object for programs that gevent has patched.

`gevent.monkey.patch_all()` makes threads greenlets and removes `select.epoll`, whose wait would stop all of them. An
epoll descriptor can itself be waited for, so a greenlet leaves the waiting to gevent and then reads the events.
"""

import os
import select
import sys
import threading
from collections.abc import Callable
from importlib import import_module
from typing import cast

from zcluster.errors import NotSupported
from zcluster.host.platform.common import Poller


def open_epoll() -> Poller:
    """Return an epoll object whose `poll` lets the program's other threads run.

    Raises:
        NotSupported: gevent is not loaded, so another library has removed `select.epoll`.
    """
    monkey = sys.modules.get("gevent.monkey")
    if monkey is None:
        raise removed("epoll")
    epoll: Poller = monkey.get_original("select", "epoll")()
    return cast("Poller", _GreenEpoll(epoll)) if monkey.is_module_patched("threading") else epoll


def removed(name: str) -> NotSupported:
    """Return the error for a program that has removed `select.<name>`."""
    return NotSupported(
        f"zcluster needs select.{name}, which this program has removed, as eventlet.monkey_patch() does. "
        "Use gevent (gunicorn -k gevent), threads (gunicorn -k gthread) or asyncio instead"
    )


class _GreenEpoll:
    def __init__(self, epoll: Poller) -> None:
        self._epoll = epoll
        self._pid = os.getpid()
        self._new_poll: Callable[[], select.poll] = import_module("gevent.select").poll
        self.fileno, self.close = epoll.fileno, epoll.close
        self.register, self.modify, self.unregister = epoll.register, epoll.modify, epoll.unregister

    def poll(self, timeout_s: float | None, events_max: int = -1) -> list[tuple[int, int]]:
        """Wait through gevent, and return the events. A greenlet that has survived a fork blocks for ever."""
        if timeout_s is None or timeout_s > 0:
            waiting = self._new_poll()
            waiting.register(self._epoll.fileno(), select.POLLIN)
            waiting.poll(None if timeout_s is None else timeout_s * 1000)
            if self._pid != os.getpid():  # unlike threads, greenlets survive a fork; the sockets are the parent's
                threading.Event().wait()
        return self._epoll.poll(0, events_max)
