"""The router's socket for clients: decodes their messages for the dispatcher, and delivers its updates in order."""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Iterable
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.config import CLIENT
from zcluster.tasks import protocol as p
from zcluster.tasks import queries, shared_files
from zcluster.tasks.direct import CLIENT_NAME, remove_endpoint
from zcluster.tasks.hosting import RouterActors
from zcluster.tasks.router.actions import ToClient
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.queries import Reporter
from zcluster.tasks.router.sockets import NO_BUFFERS, Common, Message, PeerSocket
from zcluster.transport import marks
from zcluster.transport.datagrams import remove_abandoned
from zcluster.transport.liveness import ProcessWatch

_CLIENT_KINDS: Final = frozenset({p.SUBMIT, p.CANCEL, p.OUTPUT_READ, p.RETIRE, p.PING, p.BYE})


class ClientPeer:
    """The process and connection of one client. A client is one pool, so a process may have several.

    Messages that the client cannot take now are buffered until it reads again or has gone. Task output has a separate
    buffer, which drops its oldest output when it is full. Buffered output is sent before the results that came after
    it.
    """

    OUTPUT_BYTES_MAX: Final = 1 << 20
    """The size of the output buffer. Output is sent only while at most half this amount is unacknowledged."""

    __slots__ = (
        "id",
        "identity",
        "lost_bytes",
        "output",
        "output_bytes",
        "stalled_since",
        "unread_bytes",
        "unsent",
        "watch",
    )

    def __init__(self, client_id: int, watch: ProcessWatch) -> None:
        self.id = client_id
        self.watch = watch
        self.identity = b""
        self.unsent: deque[Message] = deque()
        self.output: deque[p.Output] = deque()
        self.output_bytes = 0
        self.lost_bytes = 0  # the amount that was dropped from the front of `output`
        self.unread_bytes = 0  # output sent since the client's last OUTPUT_READ
        self.stalled_since: Nanoseconds = NEVER  # the time since which `unsent` has not been empty

    def keep(self, output: Iterable[p.Output]) -> None:
        """Queue output for sending, and drop the oldest output while the buffer exceeds OUTPUT_BYTES_MAX."""
        for piece in output:
            self.output.append(piece)
            self.output_bytes += len(piece.lines)
        while self.output_bytes > self.OUTPUT_BYTES_MAX:
            lost = len(self.output.popleft().lines)
            self.output_bytes -= lost
            self.lost_bytes += lost

    def kept(self) -> list[p.Output]:
        """Return the output to send, preceded by a notice if some was dropped."""
        if not self.lost_bytes:
            return list(self.output)
        text = f"[{self.lost_bytes:,} bytes that tasks wrote were dropped: this program did not take them in time]\n"
        return [p.Output("zcluster", 2, text.encode()), *self.output]

    def output_sent(self) -> None:
        self.unread_bytes += self.output_bytes
        self.output.clear()
        self.output_bytes = self.lost_bytes = 0

    def is_reading(self) -> bool:
        """Return whether so little of the client's output is unacknowledged that more may be sent."""
        return self.unread_bytes <= self.OUTPUT_BYTES_MAX // 2


class Frontend(PeerSocket):
    """The connections of all clients. Status requests and queries arrive here too."""

    GONE_NS: Final = 10_000 * MS
    """A disconnected client whose messages have been waiting this long counts as closed."""
    SWEEP_NS: Final = 5_000 * MS
    """The socket files of programs that have ended without closing their clients are removed this often."""

    def __init__(self, common: Common, backend: Backend, actors: RouterActors) -> None:
        super().__init__(CLIENT, common)
        self._backend = backend
        self._incarnation = common.incarnation
        self.reporter = Reporter(self.dispatcher, backend, actors, time.monotonic_ns())
        self.by_identity: dict[bytes, ClientPeer] = {}
        self._peers: dict[int, ClientPeer] = {}  # by client id
        self._sweep_at: Nanoseconds = 0
        self._workers_reported = 0

    # -- receiving ----------------------------------------------------------------------------------------------------
    def handle(self, identity: bytes, message: Message) -> None:
        frame = message[0]
        if len(frame) == wire.HEAD_BYTES and frame[0] in (wire.STATUS, queries.QUERY):
            self._answer_queries(identity, message)
            return
        kind, body = p.unpack(frame)
        peer = self.by_identity.get(identity)
        if kind == p.HELLO:
            self._hello(identity, body)
        elif kind not in _CLIENT_KINDS:
            raise ValueError("not a client's message")
        elif peer is None:
            self.ask_who(identity)
        elif kind == p.SUBMIT:
            self._submit(peer, body, message)
        else:
            self._control(peer, kind, body)

    def _control(self, peer: ClientPeer, kind: int, body: Any) -> None:
        if kind == p.CANCEL:
            self.dispatcher.canceller.cancel(peer.id, body.numbers, body.running, body.cuts)
            self.dispatcher.canceller.pause_or_resume(peer.id, body.pause, body.resume)
        elif kind == p.OUTPUT_READ:
            peer.unread_bytes = 0
            self._send_waiting(peer)
        elif kind == p.PING:
            self.send(peer.identity, [p.pack(p.PONG)])
        elif kind == p.RETIRE:
            asked = " ".join(self._backend.retire(peer.id, body.program, body.join_threads))
            peer.keep([p.Output("", p.RETIRING, asked.encode())])
            self._send_waiting(peer)
        elif kind == p.BYE:
            self._gone(peer)
            self.ask_who(peer.identity)  # confirms that the router has forgotten the client

    def _submit(self, peer: ClientPeer, body: p.Submit, message: Message) -> None:
        buffers: Iterable[p.Buffers] = NO_BUFFERS
        if len(message) > 1:
            buffers = p.split_buffers([task.buffer_count for task in body.tasks], message[1:])
        if body.definitions or body.contexts:
            self.dispatcher.distributor.add_definitions(peer.id, body.definitions, body.contexts)
        self.dispatcher.submit(peer.id, body.tasks, buffers, body.lender)
        lender = self.dispatcher.loans.lender(body.lender)
        if lender is not None:  # the loaned task may be late because its worker is stopped
            self._backend.check_stopped(lender, time.monotonic_ns())
        if body.forgotten:
            self.dispatcher.distributor.forget_definitions(peer.id, body.forgotten)

    def _hello(self, identity: bytes, hello: p.Hello) -> None:
        """Admit a new client and watch its process, or move a known client to its new connection."""
        if self.maybe_refuse(identity, hello):
            return
        if self._backend.timeline is not None:
            self._backend.timeline.programs[hello.client] = hello.pid
        peer = self._peers.get(hello.client)
        if peer is None:
            watch = marks.watch(self.spec.path, hello.pid, hello.ticks, hello.namespace)
            if watch.dead:
                watch.close()
                return
            peer = self._peers[hello.client] = ClientPeer(hello.client, watch)
            self.reactor.watch_process(watch, lambda: self._gone(peer))
        self.by_identity.pop(peer.identity, None)
        peer.identity = identity
        self.by_identity[identity] = peer
        self.dispatcher.client_joined(peer.id, (hello.namespace, hello.pid))
        peer.unread_bytes = 0
        self._send_waiting(peer)

    def _gone(self, peer: ClientPeer) -> None:
        self.reactor.unwatch_process(peer.watch)
        peer.watch.close()
        self.by_identity.pop(peer.identity, None)
        self._peers.pop(peer.id, None)
        self.dispatcher.client_gone(peer.id, time.monotonic_ns())
        remove_endpoint(self.spec, peer.id)

    def _answer_queries(self, identity: bytes, message: Message) -> None:
        kind, request = wire.HEAD.unpack(message[0])
        asked = queries.decode(kind, message[1] if len(message) > 1 else b"")
        now = time.monotonic_ns()
        answer = self.reporter.status(self.dropped_garbage + self._backend.dropped_garbage, now)
        for query in asked:
            answer |= self.reporter.answer(query, {peer.id: peer.watch.pid for peer in self._peers.values()}, now)
        self.send(identity, [wire.pack_head(wire.RESULT, request), wire.encode(answer)])

    # -- sending ------------------------------------------------------------------------------------------------------
    def deliver(self, share: ToClient) -> None:
        """Send a client its update of this loop iteration, after any output and messages that are still buffered."""
        peer = self._peers[share.client]
        if share.output:
            peer.keep(share.output)
            self._send_waiting(peer)
        update = self._update(share, [])
        if peer.unsent or peer.output or not self.send(peer.identity, update):
            peer.unsent.append(update)
            self._send_waiting(peer)

    def report_workers(self) -> None:
        """Tell all clients if the number of workers has changed. Even an idle client needs it, to plan its next map."""
        if len(self._backend.peers) != self._workers_reported:
            self._workers_reported = len(self._backend.peers)
            for peer in self._peers.values():
                self.send(peer.identity, self._update(ToClient(peer.id, 0), []))

    def _update(self, share: ToClient, output: list[p.Output]) -> Message:
        workers = len(self._backend.peers)
        of_tasks = share.results, share.cancelled, share.started
        update = p.Update(
            share.granted, workers, *of_tasks, output, share.cuts, self._incarnation, share.paused, share.held
        )
        return [p.pack(p.UPDATE, update), *share.buffers]

    def _send_waiting(self, peer: ClientPeer) -> None:
        """Send a client's buffered output, and then its unsent updates. No update is sent while output is waiting."""
        if peer.output:
            if not peer.is_reading() or not self.send(peer.identity, self._update(ToClient(peer.id, 0), peer.kept())):
                return
            peer.output_sent()
        while peer.unsent and self.send(peer.identity, peer.unsent[0]):
            peer.unsent.popleft()

    def tick(self, now: Nanoseconds) -> None:
        """Retry unsent messages, and drop clients that have disconnected without BYE. Called once a second."""
        self.reporter.measure_rate(now)
        self.reactor.check_processes()
        shared_files.sweep(self.spec.directory, self.spec.socket_directory, self._peers)
        if now >= self._sweep_at:
            self._sweep_at = now + self.SWEEP_NS
            remove_abandoned(self.spec.socket_directory, (CLIENT_NAME, "items-"))
        for peer in list(self._peers.values()):
            self._send_waiting(peer)
            if not peer.unsent:
                peer.stalled_since = NEVER
            elif peer.stalled_since == NEVER:
                peer.stalled_since = now
            # A client that is still connected is only slow, and is kept.
            elif now - peer.stalled_since > self.GONE_NS and not self._is_connected(peer):
                self._gone(peer)

    def _is_connected(self, peer: ClientPeer) -> bool:
        """Return whether a client is still connected, by trying to send it an empty update."""
        return self.is_connected(peer.identity, self._update(ToClient(peer.id, 0), []))

    def close(self) -> None:
        super().close()
        for peer in self._peers.values():
            peer.watch.close()
