"""The short cut of a small answer: from the process that ran the task straight to the client, two hops less.

    client --SUBMIT--> router --WORK--> worker --> home --ANSWER--> client       at once
                         ^ <----DONE------' <-------'
                         '----------UPDATE------------------------> client       the same again, milliseconds later

It is only ever a copy that comes early. The router decides and remembers as if there were no short cut, and tells the
client again, many results in one message; whatever becomes of the copy, no guarantee hangs on it. A client asks for it
(`protocol.DIRECT`) while it has so few tasks on the way that somebody probably waits for each.

The client receives datagrams at a name made of its id, in the cluster's directory of sockets: nobody connects to it.
With tcp there is no short cut. Threads: an `Answers` belongs to one.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zcluster.errors import PathTooLong
from zcluster.tasks import protocol as p
from zcluster.transport.datagrams import DatagramSender

if TYPE_CHECKING:
    from zcluster.config import ClusterSpec

ANSWER_BYTES_MAX: Final = 4096
"""Larger results go through the router alone: the copy would cost more than the hop."""


CLIENT_NAME: Final = "client-"


def answers_endpoint(spec: ClusterSpec, client: int) -> str | None:
    """Where a client takes answers; None where there is no short cut."""
    from zcluster.config import ipc_endpoint  # not needed by those who only answer

    if spec.settings.transport != "ipc":
        return None
    try:
        return ipc_endpoint(spec.socket_directory, f"{CLIENT_NAME}{client:x}")
    except PathTooLong:
        return None


def remove_endpoint(spec: ClusterSpec, client: int) -> None:
    """What a client that was killed leaves behind."""
    endpoint = answers_endpoint(spec, client)
    if endpoint is not None:
        with suppress(OSError):
            os.unlink(endpoint.removeprefix("ipc://"))


class Answers:
    """Sends answers to the clients of one cluster. Raises: OSError (no descriptor).

    Args:
        sockets: the cluster's directory of sockets.
    """

    def __init__(self, sockets: str) -> None:
        self._names = f"{sockets}/{CLIENT_NAME}"
        self._sender = DatagramSender()

    def send(self, client: int, number: int, status: int, payload: bytes) -> bool:
        """False: not sent. It is large, or the client is gone, or has no room for it."""
        if len(payload) > ANSWER_BYTES_MAX:
            return False
        return self._sender.send(f"{self._names}{client:x}", p.pack(p.ANSWER, p.Result(number, status, payload)))

    def tell(self, client: int, message: bytes) -> bool:
        """Something else than an answer. False: not sent."""
        return self._sender.send(f"{self._names}{client:x}", message)

    def close(self) -> None:
        self._sender.close()
