"""The owner of a lock: the thread, the task of an event loop, or the task of a pool that acquired it."""

import asyncio
import sys
import threading
from typing import Any

from zcluster.coordination.any_thread import ObjectOwner
from zcluster.transport import liveness

Owner = object


def calling_thread() -> Owner:
    """The calling thread, or the pool's task that it is running; under gevent, the calling greenlet."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched("threading"):
        greenlet = sys.modules["greenlet"].getcurrent()
        if greenlet.parent is not None:  # `threading` has only a dummy for it, which does not know when it ends
            return greenlet
    thread = threading.current_thread()
    if liveness.pool_task is not None and thread is threading.main_thread():
        return liveness.pool_task
    return thread


def calling_task() -> asyncio.Task[Any] | None:
    """The running task of an event loop, if there is one."""
    try:
        return asyncio.current_task()
    except RuntimeError:
        return None


def has_ended(owner: Owner) -> bool:
    """Return whether an owner has ended. The main thread and an `ObjectOwner` never do."""
    if isinstance(owner, ObjectOwner):
        return False
    if asyncio.isfuture(owner):
        return owner.done()
    if (dead := getattr(owner, "dead", None)) is not None:  # a greenlet
        return bool(dead)
    if not isinstance(owner, threading.Thread):
        return owner is not liveness.pool_task
    try:
        return owner is not threading.main_thread() and not owner.is_alive()
    except RuntimeError:  # a thread that was started outside Python has ended
        return True
