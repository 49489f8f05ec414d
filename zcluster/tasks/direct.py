"""Direct results: a runner sends a small result straight to the client, which saves two hops.

    client --SUBMIT--> router --WORK--> worker --> runner --ANSWER--> client       at once
                         ^ <----DONE------' <--------'
                         '----------UPDATE--------------------------> client       the same, milliseconds later

Except on a loan (`client.loan`), a direct result is only an early copy. The router sends the result again a little
later, batched with others. So no guarantee depends on the copy. A client asks for direct results (`protocol.DIRECT`)
while it has so few tasks in flight that a caller is probably waiting for each one.

The client receives datagrams on a socket named after its id, in the cluster's socket directory. Clusters that use tcp,
or another balancing policy than `auto`, have no direct results. An `Answers` object belongs to one thread.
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
"""Larger results go only through the router, because the copy would cost more time than it saves.

A task that may lead to a loan can have the flag MEDIUM, which raises the limit to MEDIUM_BYTES_MAX.
"""


CLIENT_NAME: Final = "client-"


def answers_endpoint(spec: ClusterSpec, client: int) -> str | None:
    """Return the endpoint for a client's direct results, or None if the cluster has none."""
    from zcluster.config import ipc_endpoint  # imported late: runners only send, and start faster without it

    if spec.settings.transport != "ipc":
        return None
    try:
        return ipc_endpoint(spec.socket_directory, f"{CLIENT_NAME}{client:x}")
    except PathTooLong:
        return None


def remove_endpoint(spec: ClusterSpec, client: int) -> None:
    """Remove the socket file that a killed client leaves behind."""
    endpoint = answers_endpoint(spec, client)
    if endpoint is not None:
        with suppress(OSError):
            os.unlink(endpoint.removeprefix("ipc://"))


def listening_clients(sockets: str) -> set[int]:
    """Return the clients that have a socket file in the cluster's directory of sockets."""
    clients = set()
    with suppress(OSError):
        for name in os.listdir(sockets):
            if name.startswith(CLIENT_NAME):
                with suppress(ValueError):
                    clients.add(int(name.removeprefix(CLIENT_NAME), 16))
    return clients


class Answers:
    """Sends answers to the clients of one cluster.

    Args:
        sockets: the cluster's directory of sockets.

    Raises:
        OSError: The process is out of file descriptors.
    """

    def __init__(self, sockets: str) -> None:
        self._names = f"{sockets}/{CLIENT_NAME}"
        self._sender = DatagramSender()

    def send(self, client: int, number: int, status: int, payload: bytes, flags: int = 0) -> bool:
        """Send a result. Return False if it is too large, if the client has gone, or if the client's socket is full."""
        if len(payload) > (p.MEDIUM_BYTES_MAX if flags & p.MEDIUM else ANSWER_BYTES_MAX):
            return False
        return self._sender.send(f"{self._names}{client:x}", p.pack(p.ANSWER, p.Result(number, status, payload)))

    def tell(self, client: int, message: bytes) -> bool:
        """Send a packed message about a loaned runner: a worker's LOAN offer, or a runner's REGISTER request.

        Return False if it was not sent.
        """
        return self._sender.send(f"{self._names}{client:x}", message)

    def close(self) -> None:
        self._sender.close()
