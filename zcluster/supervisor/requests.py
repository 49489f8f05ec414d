"""The supervisor's end of the control socket: it receives requests, and sends immediate or deferred replies.

    request    [verb, {argument: value}]                          MessagePack, one frame from a DEALER
    progress   [None, text, [ChangeStep]]                         any number of them, before the reply
    reply      [True, {...}]  or  [False, [error class, text]]

A reply can be deferred until a condition holds: `wait_until` stores the reply, and `answer_due` checks the condition.
`handlers.RequestHandlers` carries out the requests. Only one thread uses this module.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

import zmq

from zcluster import config
from zcluster.base import wire
from zcluster.base.problems import ChangeStep, details, text
from zcluster.base.types import SECOND
from zcluster.config import ClusterSpec
from zcluster.errors import Error, Timeout
from zcluster.transport.sockets import Security, make_socket, serve_authentication

BATCH: Final = 64
"""The most requests that are read in one iteration, so that a flood of requests cannot delay the handling of
children."""


class PendingReply(NamedTuple):
    """A reply that is deferred until `holds()` is true."""

    client: bytes
    holds: Callable[[], bool]
    deadline: int
    what: str
    why: Callable[[], str]
    fields: Callable[[], dict[str, Any]]


class Requests:
    """The bound socket, and the clients that wait for a response.

    `sockets_were_gone` is true if the socket directory had to be recreated, for example because a /tmp cleaner had
    removed it.

    Raises:
        Error: The socket cannot be bound.
        InvalidInput: The directory of the sockets belongs to another user.
    """

    def __init__(self, spec: ClusterSpec) -> None:
        security = Security.load(spec)
        sockets = Path(spec.socket_directory)
        self.sockets_were_gone = spec.settings.transport == "ipc" and not sockets.exists()
        if self.sockets_were_gone:
            config.make_socket_directory(sockets, spec.settings.group)
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._authentication = serve_authentication(self.context, security)
        endpoint = spec.endpoint("supervisor", config.CONTROL)
        try:
            self.socket = make_socket(self.context, zmq.ROUTER, bind=endpoint, security=security)
        except zmq.ZMQError as error:
            raise Error(f"cannot listen on {endpoint}: {error.strerror}") from None
        self.socket.linger = 1000  # the reply to `down` is the supervisor's last message
        self.pending: list[PendingReply] = []

    def close(self) -> None:
        self.socket.close()
        if self._authentication is not None:
            self._authentication.stop()
        self.context.term()

    def take(self) -> Iterator[tuple[bytes, str, dict[str, Any]]]:
        """Yield (client, verb, arguments) for up to BATCH waiting requests. Malformed messages are dropped."""
        for _ in range(BATCH):
            try:
                parts = self.socket.recv_multipart(zmq.NOBLOCK)
            except zmq.Again:
                return
            try:
                client, body = parts
                verb, arguments = wire.decode(body)
                arguments = {str(name): value for name, value in arguments.items()}
            except (ValueError, TypeError, AttributeError, *wire.DecodeError):
                continue
            yield client, verb if isinstance(verb, str) else repr(verb), arguments

    def reply(self, client: bytes, fields: dict[str, Any] | None = None) -> None:
        self._send(client, [True, fields or {}])

    def refuse(self, client: bytes, error: BaseException) -> None:
        self._send(client, [False, [type(error).__name__, str(error)]])

    def progress(self, client: bytes, steps: list[ChangeStep]) -> bool:
        """Send a client the steps that its request is waiting for. Return False if the client has disconnected.

        An empty list of steps only tells the client that the request is still in progress.
        """
        return self._send(client, [None, "; ".join(map(text, steps)), details(steps)])

    def _send(self, client: bytes, body: list[Any]) -> bool:
        try:
            self.socket.send_multipart([client, wire.encode(body)], zmq.NOBLOCK)
        except zmq.ZMQError:  # the client has disconnected
            return False
        return True

    def wait_until(
        self,
        client: bytes,
        timeout_s: float,
        what: str,
        holds: Callable[[], bool],
        why: Callable[[], str] = lambda: "",
        fields: Callable[[], dict[str, Any]] = dict,
    ) -> None:
        """Defer the reply until `holds()` is true, without blocking. `answer_due` sends it, with `fields()`.

        After `timeout_s`, the client gets a `Timeout` that names `what` and includes the text of `why()`.
        """
        deadline = time.monotonic_ns() + int(timeout_s * SECOND)
        self.pending.append(PendingReply(client, holds, deadline, what, why, fields))

    def answer_due(self) -> None:
        """Send each deferred reply whose condition now holds, and a `Timeout` for each whose deadline has passed."""
        now = time.monotonic_ns()
        waiting, self.pending = self.pending, []
        for one in waiting:
            if one.holds():
                self.reply(one.client, one.fields())
            elif now >= one.deadline:
                why = one.why()
                reason = f" ({why})" if why else ""
                self.refuse(one.client, Timeout(f"{one.what} took too long{reason}; it is still in progress"))
            else:
                self.pending.append(one)

    def deadlines(self) -> list[int]:
        """Return the deadline of each deferred reply, in monotonic nanoseconds."""
        return [one.deadline for one in self.pending]
