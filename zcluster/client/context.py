"""The one ZeroMQ context of a client process.

The context is created with the first socket, and terminated after the last client has closed.
"""

import errno
import os
import threading
import weakref
from typing import Final

import zmq

from zcluster.errors import LimitReached
from zcluster.host.guest.leaving import after_last_client
from zcluster.transport.limits import CONNECTION_DESCRIPTORS, check_descriptors
from zcluster.transport.sockets import MESSAGE_BYTES_MAX, Security, made_sockets, make_socket, open_context

SOCKETS_MAX: Final = 16_384
"""The size of ZeroMQ's socket table. A client needs one socket for each node, and one for tasks."""


_contexts: dict[int, zmq.Context[zmq.Socket[bytes]]] = {}
"""One context for each process id. A forked child keeps its parent's context but never uses it."""
_connecting: Final[list[int]] = []
"""The threads that are creating a socket, which is not in `made_sockets` yet."""


def process_context() -> zmq.Context[zmq.Socket[bytes]]:
    """Return this process's ZeroMQ context.

    Raises:
        LimitReached: There are too few free descriptors or threads to create it.
    """
    pid = os.getpid()
    context = _contexts.get(pid)
    if context is not None:
        return context
    # If two threads race here, only one context is kept. A lock would be unsafe: it could be held across a fork.
    created = open_context(SOCKETS_MAX)
    kept = _contexts.setdefault(pid, created)
    if kept is not created:
        created.term()
    return kept


def connect_dealer(
    endpoint: str, security: Security | None, *, probe: bool, message_bytes_max: int = MESSAGE_BYTES_MAX
) -> zmq.Socket[bytes]:
    """Return a connected DEALER socket of this process's context.

    Raises:
        LimitReached: The process has run out of descriptors, threads or ZeroMQ sockets.
    """
    _connecting.append(threading.get_ident())
    try:
        return make_socket(
            process_context(),
            zmq.DEALER,
            connect=endpoint,
            security=security,
            probe=probe,
            message_bytes_max=message_bytes_max,
        )
    except zmq.ZMQError as error:
        if error.errno not in (errno.EMFILE, errno.ENFILE):
            raise
        check_descriptors(CONNECTION_DESCRIPTORS)
        raise LimitReached(
            f"this program has as many connections to clusters as it can, {SOCKETS_MAX:,}: let threads share one client"
        ) from None
    finally:
        _connecting.remove(threading.get_ident())


@after_last_client
def end_context() -> None:
    """End ZeroMQ's threads, unless a socket is open, for which that would wait."""
    context = _contexts.pop(os.getpid(), None)  # removed first, so that no other thread can start to use it
    if context is None:
        return
    if _connecting or any(socket.context is context and not socket.closed for socket in living(made_sockets)):
        _contexts.setdefault(os.getpid(), context)
    else:
        context.term()


def living[T](objects: weakref.WeakValueDictionary[int, T]) -> list[T]:
    """Return the values that are still alive. This is safe even while another thread adds entries."""
    return [value for reference in objects.valuerefs() if (value := reference()) is not None]
