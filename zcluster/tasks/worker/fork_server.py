"""The fork server: a copy of the program from which its runners are forked, for `mp_context=get_context("fork")`.

    program
      `- fork server      forked when the executor is created; runs no code of the program
           `- runner      one for each worker; a replacement after a timeout or a crash starts from the same state

    worker --request--> zygote --> template --the same request and descriptors--> fork server

For an executor, workers request these runners from the zygote like any other runner, and the program's template
forwards the requests to the fork server (see `zygote`). The server accepts requests only from processes of the same
user.

The server exits when the executor closes it, or when the program exits for any reason. Before it exits, the server
kills the process groups of its runners.
"""

from __future__ import annotations

import atexit
import gc
import os
import signal
import socket
import sys
import threading
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from functools import partial
from typing import TYPE_CHECKING, NoReturn

import msgspec

from zcluster.errors import LimitReached
from zcluster.host import platform
from zcluster.host.guest import modules
from zcluster.host.platform import peers
from zcluster.tasks.shipping import payload
from zcluster.tasks.worker import runner, zygote
from zcluster.tasks.worker.spares import Purpose, Spare, SpareRequest, purpose_of

if TYPE_CHECKING:
    from zcluster.tasks.shipping.program import Program


class ForkServer:
    """The program's handle of its fork server. Creating it forks the program.

    Args:
        inherits: whether the runners need the program's memory. If this is false, then in portable mode each runner
            execs a new interpreter.

    Raises:
        LimitReached: If the system refuses the fork.
    """

    def __init__(self, program: Program, *, inherits: bool = True) -> None:
        self._owner = os.getpid()
        self._closing = threading.Lock()
        address = peers.new_address("fork")
        program.before_fork(address)
        runner.flush_output()  # otherwise each runner would write the buffered text again
        try:
            with ExitStack() as opened, ExitStack() as on_error:
                listener = opened.enter_context(peers.listen(address))
                owner = platform.open_process(self._owner)
                opened.callback(os.close, owner)
                self._stop = platform.Wakeup()
                on_error.callback(self._stop.close)
                self._orders, orders = socket.socketpair()
                opened.enter_context(orders)
                on_error.enter_context(self._orders)
                # The program's signal handlers must never run in the server.
                mask = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
                opened.callback(signal.pthread_sigmask, signal.SIG_SETMASK, mask)
                self._pid = platform.fork()
                if not self._pid:
                    self._orders.close()
                    _serve(partial(_Server, listener, orders, owner, self._stop, mask, inherits))
                on_error.pop_all()
                peers.hand_over(listener, self._pid)
        except OSError as error:
            raise LimitReached(
                f"the program cannot be forked: {error}. Free memory, processes or open files, or leave out mp_context."
                ' A Pool needs context=multiprocessing.get_context("spawn") for that'
            ) from None

    def order_spares(self, order: SpareRequest) -> None:
        """Ask the server to start spares. The server accepts only one such request."""
        with suppress(OSError):  # if the server has died, the first request for a runner reports that
            self._orders.sendall(msgspec.msgpack.encode(order))
            self._orders.shutdown(socket.SHUT_WR)

    def is_alive(self) -> bool:
        """Return whether the server has neither been closed nor killed."""
        with suppress(ChildProcessError):
            return bool(self._pid) and not platform.child_has_exited(self._pid)
        return False

    def close(self) -> None:
        """End the server and its runners, and wait until they have exited. Idempotent; a no-op in a forked child."""
        if os.getpid() != self._owner:
            return
        with self._closing:
            if self._pid:
                pid, self._pid = self._pid, 0
                self._stop.set()
                self._stop.close()
                self._orders.close()
                with suppress(ChildProcessError):  # the program may reap all of its children itself
                    os.waitpid(pid, 0)


def _serve(make_server: Callable[[], _Server]) -> NoReturn:
    """Run the server in the child, without ever returning into the program's code or running its exit handlers."""
    try:
        os.setsid()  # leave the terminal's session: Ctrl-C should reach only the program, which then ends its tasks
        gc.freeze()  # the program's garbage is not finalized a second time, and its pages stay shared
        atexit._clear()
        modules.forget_unfinished()
        signal.set_wakeup_fd(-1)  # the wakeup descriptor belongs to the program's event loop
        make_server().run()
    except BaseException:
        sys.excepthook(*sys.exc_info())
    finally:
        os._exit(1)


class _Server(zygote.Forker):
    """The loop of the fork server. It exits when the process `owner` has exited, or `stop` is set."""

    def __init__(
        self,
        listener: socket.socket,
        orders: socket.socket,
        owner: int,
        stop: platform.Wakeup,
        mask: Iterable[int],
        inherits: bool,
    ) -> None:
        super().__init__(inherits=inherits)
        self._listener = listener
        self._owner, self._stop = owner, stop
        self._mask = mask
        self._orders = orders
        self._spares: list[Spare] = []
        self._templates: set[socket.socket] = set()
        # If SIGCHLD were ignored, exit codes would be lost.
        self._sigchld_handler = signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    def run(self) -> None:
        self._reactor.watch(self._listener.fileno(), self._accept)
        self._reactor.watch(self._orders.fileno(), self._take_order)
        for descriptor in (self._owner, self._stop.fd):
            self._reactor.watch(descriptor, self._exit)
        while True:
            self._reactor.wait(zygote.IDLE_S)

    def _accept(self) -> None:
        template = peers.accept(self._listener)
        if template is not None:
            self._templates.add(template)
            self._reactor.watch(template.fileno(), partial(self._request, template))

    def _request(self, template: socket.socket) -> None:
        if not self._fork_runner(template):
            self._reactor.unwatch(template.fileno())
            self._templates.remove(template)
            template.close()

    def _take_order(self) -> None:
        self._reactor.unwatch(self._orders.fileno())
        with suppress(msgspec.DecodeError, OSError):  # the program has ended, or a fork was refused
            with self._orders.makefile("rb") as stream:
                order = msgspec.msgpack.decode(stream.read(), type=SpareRequest)
            for purpose in order.purposes:
                self._fork_spare(purpose, order.preparation)

    def _fork_spare(self, purpose: Purpose, preparation: bytes) -> None:
        server_end, spare_end = peers.message_pair()

        def run() -> None:
            server_end.close()
            self._leave_parent()
            prepare = payload.load(preparation, None)
            prepare()
            with spare_end:
                received = zygote.receive_request(spare_end)
            if received is not None:
                request, descriptors = received
                self._become(request, peers.message_socket(descriptors.connection), descriptors)

        with spare_end:
            pid, pidfd = zygote.fork_child(run)
        spare = Spare(purpose, pid, pidfd, server_end)
        self._spares.append(spare)
        self._reactor.watch(pidfd, partial(self._end_spare, spare))

    def _start_runner(
        self, request: zygote.Request, end: socket.socket, descriptors: zygote.Descriptors
    ) -> tuple[int, int]:
        """Forward the request to a spare that has the matching purpose, or else fork a runner."""
        for spare in self._spares:
            if spare.purpose == purpose_of(descriptors.record):
                with suppress(OSError):  # the spare has just died
                    zygote.request_runner(spare.requests, request, descriptors)
                    self._forget_spare(spare)
                    return spare.pid, spare.pidfd
        return super()._start_runner(request, end, descriptors)

    def _forget_spare(self, spare: Spare) -> None:
        self._spares.remove(spare)
        self._reactor.unwatch(spare.pidfd)
        spare.requests.close()

    def _end_spare(self, spare: Spare) -> None:
        self._forget_spare(spare)
        os.close(spare.pidfd)
        zygote.kill_child(spare.pid)
        zygote.reap_child(spare.pid)

    def _exit(self) -> None:
        for spare in list(self._spares):
            self._end_spare(spare)
        self._kill_runners()
        peers.hand_over(self._listener, os.getpid())
        self._listener.close()
        os._exit(0)

    def _enter_child(self) -> None:
        for connection in (self._listener, self._orders, *self._templates):
            connection.close()
        for spare in self._spares:
            spare.requests.close()
        os.close(self._owner)
        self._stop.close()
        if self._sigchld_handler is not None:
            signal.signal(signal.SIGCHLD, self._sigchld_handler)
        signal.pthread_sigmask(signal.SIG_SETMASK, self._mask)
