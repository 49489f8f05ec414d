"""The waits for calls, room and items that are under way in this process. The waiting code notes them itself."""

import threading
from collections.abc import Callable
from typing import Final

from zcluster.client.channel import Channel
from zcluster.client.shield import shielded

noted: Final[dict[object, tuple[object, float | None]]] = {}
"""(target, time limit in seconds) by waiter, which is the id of a thread or an asyncio future."""


@shielded
def wait_for(target: object, channel: Channel, done: Callable[[], bool], timeout_s: float | None = None) -> bool:
    """Do `Channel.wait`, and note meanwhile that this thread waits for `target`."""
    thread = threading.get_ident()
    interrupted_wait = noted.get(thread)  # set if a signal handler makes this call
    try:
        noted[thread] = target, timeout_s
        return channel.wait(done, timeout_s)
    finally:
        if interrupted_wait is None:
            noted.pop(thread, None)
        else:
            noted[thread] = interrupted_wait
