"""Lending a worker to a client: small tasks go straight to the process that runs them, without router and worker.

    client --task--> home --ANSWER--> client          one after the other, and nobody else hears of them

Who submits one short task after the other, each when the last has ended, is lent the worker that ran them, for tasks of
that kind (`dispatcher.Loans`). The worker opens a socket for it, hands that to the home, and tells the client:

    router --WORK, loan--> worker --socket--> home
                                   --LOAN---> client

A loan hides nothing and takes nothing from others. To the router a worker that is lent is idle: it gets tasks when no
other one is, and its home takes those first. And a loaned task that is anything but short becomes one like every other:
its client *registers* it, that is, submits it to the router with the name of the worker that may have it. The router
assigns it to that worker, which looks where it is:

    what has become of the task      it is registered       the worker, when it hears of that
    it runs, or waits                after REGISTER_NS      has it from then on, like any that it gave the home
    it has ended, but its result     at once: REGISTER says passes on the result, which the home has given it
      is large, or behind output       so
    its process died under it        after REGISTER_NS      says so: the task is charged, and may run again
    nobody has it                    after REGISTER_NS      runs it
    its worker has died              after REGISTER_NS      (the router judges, as for all tasks of the dead)

    who ends a loan                  when
    worker: `HomeProcess.end_loan`   a task was registered; another program's home needs the place; the worker stops
    home, by its own end             the program's modules have changed, it has run all tasks that it may, it was killed
    client                           it has registered a task, is closed, or let the router forget what they refer to

The death of the router ends no loan. What must not run twice, has a time limit or may be retried is never loaned, nor
is anything where there are no short cuts (`direct`).

The client sends datagrams to a socket whose name is gone once it has connected.
"""

from __future__ import annotations

import os
from _socket import AF_UNIX, SOCK_CLOEXEC, SOCK_DGRAM, SOCK_NONBLOCK, socket  # as in `transport.datagrams`
from contextlib import suppress
from typing import TYPE_CHECKING, Final

import msgspec

from zcluster.tasks.protocol import TaskId
from zcluster.types import MS

if TYPE_CHECKING:
    from zcluster.tasks.client.connection import Call

TASK_BYTES_MAX: Final = 16 << 10
"""Arguments of a loaned task, at most."""
MESSAGE_BYTES_MAX: Final = TASK_BYTES_MAX + 64
REGISTER_NS: Final = 5 * MS
"""A loaned task that has no answer after so long is registered."""


class LoanedTask(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The datagram from a borrower to a runner. The loan supplies the function and the context."""

    id: TaskId
    flags: int
    arguments: bytes


_encode: Final = msgspec.msgpack.Encoder().encode
decode_task: Final = msgspec.msgpack.Decoder(LoanedTask).decode


def socket_path(sockets: str, worker: str) -> str:
    """Where a worker listens until the client has connected. `sockets`: the cluster's directory of sockets."""
    return f"{sockets}/{worker}.loan"


class Loan:
    """A client's side. Raises: OSError (it has ended already).

    Attributes:
        worker: its name.
        task: the one that is on its way, and `sent_at`.
    """

    __slots__ = ("_client", "_socket", "context", "function", "sent_at", "task", "worker")

    def __init__(self, path: str, client: int, worker: str, function: bytes, context: bytes) -> None:
        self._client = client
        self.worker = worker
        self.function = function
        self.context = context
        self.task: Call | None = None
        self.sent_at = 0
        self._socket = socket(AF_UNIX, SOCK_DGRAM | SOCK_NONBLOCK | SOCK_CLOEXEC)
        try:
            self._socket.connect(path)
        except OSError:
            self._socket.close()
            raise
        with suppress(OSError):
            os.unlink(path)

    def send(self, call: Call, flags: int, now: int) -> bool:
        """False: not sent, the loan has ended."""
        try:
            self._socket.send(_encode(LoanedTask(TaskId(self._client, call.number), flags, call.payload)))
        except OSError:
            return False
        self.task, self.sent_at = call, now
        return True

    def close(self) -> None:
        self._socket.close()

    def __del__(self) -> None:
        if hasattr(self, "_socket"):  # else there was no descriptor for it
            self.close()
