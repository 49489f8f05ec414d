"""The router's socket for clients: decodes their messages for the dispatcher, and delivers its updates in order."""

import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from itertools import groupby
from typing import Any, Final

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, Nanoseconds
from zcluster.config import CLIENT
from zcluster.node.disk_thread import RepeatedJob
from zcluster.tasks import protocol as p
from zcluster.tasks import queries, shared_files
from zcluster.tasks.direct import CLIENT_NAME, listening_clients, remove_endpoint
from zcluster.tasks.hosting import RouterActors
from zcluster.tasks.router.actions import ToClient
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.backlog import OutputBacklog, find_segments
from zcluster.tasks.router.queries import Reporter
from zcluster.tasks.router.recovery import ORPHAN_NS
from zcluster.tasks.router.sockets import NO_BUFFERS, Common, Message, PeerSocket
from zcluster.transport import marks
from zcluster.transport.datagrams import remove_abandoned
from zcluster.transport.liveness import ProcessWatch

_CLIENT_KINDS: Final = frozenset({p.SUBMIT, p.CANCEL, p.OUTPUT_READ, p.RETIRE, p.PING, p.BYE, p.FAREWELL_READ})


class ClientPeer:
    """The process and connection of one client. A client is one pool, so a process may have several.

    Updates that the client cannot take now are buffered until it reads again or has gone.
    """

    __slots__ = ("granted", "id", "identity", "stalled_since", "unsent", "watch")

    def __init__(self, client_id: int, watch: ProcessWatch) -> None:
        self.id = client_id
        self.watch = watch
        self.identity = b""
        self.granted = -1  # the credit in the last update for this connection
        self.unsent: deque[Message] = deque()
        self.stalled_since: Nanoseconds = NEVER  # the time since which the client has refused messages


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
        # The `tap` replaces this. It looks for recordings, and then calls its argument.
        self.record_tasks: Callable[[Callable[[], object]], object] = lambda then: then()
        self.by_identity: dict[bytes, ClientPeer] = {}
        self._peers: dict[int, ClientPeer] = {}  # by client id
        self._sweep_at: Nanoseconds = 0
        self._workers_reported = 0
        self._sweep = RepeatedJob(self.disks.upkeep, self._plan_sweep, self._swept)
        self._listening: set[int] = set()  # the clients whose processes lived at the last sweep, even if suspended
        self._backlogs: dict[int, OutputBacklog] = {}  # by client id
        for start, client, path, size_bytes in find_segments(self.spec.path / "run"):
            self._backlog(client).inherit(path, start, size_bytes)
        self._backlog_bytes_max = p.PRIVATE_BACKLOG_BYTES_MAX if self.spec.ephemeral else p.BACKLOG_BYTES_MAX
        self._expects_until = time.monotonic_ns() + ORPHAN_NS  # until then, an earlier router's clients may return
        self._left: set[int] = set()  # the clients that have gone, but would otherwise be expected
        self._has_left = False
        self._farewells: set[int] = set()  # the clients that have yet to confirm theirs
        backend.on_output = self._keep_output

    # -- receiving ----------------------------------------------------------------------------------------------------
    def handle(self, identity: bytes, message: Message) -> bool:
        frame = message[0]
        if len(frame) == wire.HEAD_BYTES and frame[0] in (wire.STATUS, queries.QUERY):
            self._answer_queries(identity, message)
            return True
        kind, body = p.unpack(frame)
        peer = self.by_identity.get(identity)
        if self._has_left:  # any other message would contradict the farewell
            if kind in (p.FAREWELL_READ, p.BYE) and peer is not None:
                self._farewells.discard(peer.id)
        elif kind == p.HELLO:
            self._hello(identity, body)
        elif kind not in _CLIENT_KINDS:
            raise ValueError("not a client's message")
        elif peer is None:
            self.ask_who(identity)
        elif kind == p.SUBMIT:
            self._submit(peer, body, message)
        else:
            self._control(peer, kind, body)
        return True

    def _control(self, peer: ClientPeer, kind: int, body: Any) -> None:
        if kind == p.CANCEL:
            self.dispatcher.canceller.cancel(peer.id, body.numbers, body.running, body.cuts)
            self.dispatcher.canceller.pause_or_resume(peer.id, body.pause, body.resume)
        elif kind == p.OUTPUT_READ:
            self._backlogs[peer.id].acknowledge(body)
            self._send_waiting(peer)
        elif kind == p.PING:
            self.send(peer.identity, [p.pack(p.PONG)])
        elif kind == p.RETIRE:
            asked = " ".join(self._backend.retire(peer.id, body.program, body.join_threads))
            self._backlogs[peer.id].add([p.Output("", p.RETIRING, asked.encode())], time.monotonic_ns())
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
            watch = marks.watch(self.spec.path, hello.pid, hello.ticks, hello.namespace, self.disks.actors.start)
            if watch.dead:
                watch.close()
                return
            peer = self._peers[hello.client] = ClientPeer(hello.client, watch)
            self.reactor.watch_process(watch, lambda: self._gone(peer))
        self.by_identity.pop(peer.identity, None)
        peer.identity = identity
        self.by_identity[identity] = peer
        self.dispatcher.client_joined(peer.id, (hello.namespace, hello.pid))
        peer.granted = -1
        self._backlog(peer.id).sent = 0
        self._send_waiting(peer)

    def _gone(self, peer: ClientPeer) -> None:
        self.reactor.unwatch_process(peer.watch)
        peer.watch.close()
        self.by_identity.pop(peer.identity, None)
        self._peers.pop(peer.id, None)
        self._farewells.discard(peer.id)
        self._drop_backlog(peer.id)
        self._left.add(peer.id)
        self.dispatcher.client_gone(peer.id, time.monotonic_ns())
        self.disks.upkeep.start(partial(remove_endpoint, self.spec, peer.id))

    def _answer_queries(self, identity: bytes, message: Message) -> None:
        kind, request = wire.HEAD.unpack(message[0])
        asked = queries.decode(kind, message[1] if len(message) > 1 else b"")
        now = time.monotonic_ns()
        answer = self.reporter.status(self.dropped_garbage + self._backend.dropped_garbage, now)
        for query in asked:
            answer |= self.reporter.answer(query, {peer.id: peer.watch.pid for peer in self._peers.values()}, now)
        reply = [wire.pack_head(wire.RESULT, request), wire.encode(answer)]
        if any(isinstance(query, queries.RecordTasks) for query in asked):
            self.record_tasks(partial(self.send, identity, reply))
        else:
            self.send(identity, reply)

    # -- sending ------------------------------------------------------------------------------------------------------
    def deliver(self, share: ToClient) -> None:
        """Send a client its notices and its update of this loop iteration, after anything that is still buffered."""
        peer = self._peers[share.client]
        if share.output:
            self._backlogs[peer.id].add(share.output, time.monotonic_ns())
            self._send_waiting(peer)
            if share == ToClient(peer.id, peer.granted, output=share.output):
                return
        peer.granted = share.granted
        if share.held is not None:
            self._farewells.add(peer.id)
        update = self._update(share)
        if peer.unsent or not self.send(peer.identity, update):
            peer.unsent.append(update)
            self._send_waiting(peer)

    def report_workers(self) -> None:
        """Tell all clients if the number of workers has changed. Even an idle client needs it, to plan its next map."""
        if len(self._backend.peers) != self._workers_reported:
            self._workers_reported = len(self._backend.peers)
            for peer in self._peers.values():
                self.send(peer.identity, self._update(ToClient(peer.id, 0)))

    def _update(self, share: ToClient) -> Message:
        workers, after = len(self._backend.peers), self._backlogs[share.client].end
        of_tasks = share.results, share.cancelled, share.started
        update = p.Update(
            share.granted, workers, *of_tasks, after, share.cuts, self._incarnation, share.paused, share.held
        )
        return [p.pack(p.UPDATE, update), *share.buffers]

    def _send_waiting(self, peer: ClientPeer) -> bool:
        """Send a client the output that it has room for, and its unsent updates. Return False if it refuses some."""
        backlog = self._backlogs[peer.id]
        self._report_level(peer.id)
        while peer.unsent and self.send(peer.identity, peer.unsent[0]):
            peer.unsent.popleft()
        for printed in backlog.unsent():
            if not self.send(peer.identity, [p.pack(p.PRINTED, printed)]):
                return False
            backlog.sent = printed.end
        return not peer.unsent

    # -- backlogs of output -------------------------------------------------------------------------------------------
    def _backlog(self, client: int) -> OutputBacklog:
        if client not in self._backlogs:
            self._backlogs[client] = OutputBacklog(self.spec.path / "run", client, self.disks.output, self._on_backlog)
        return self._backlogs[client]

    def _on_backlog(self, client: int) -> None:
        """Pass a change of a backlog on to its client and the workers."""
        if client in self._peers:
            self._send_waiting(self._peers[client])
        elif client in self._backlogs:
            self._report_level(client)

    def _keep_output(self, output: list[p.ClientOutput], now: Nanoseconds) -> None:
        """Add a worker's output to the backlogs of the clients that are connected, or may be an earlier router's."""
        for client, pieces in groupby(output, lambda piece: piece.client):
            if client in self._peers or self._may_return(client, now):
                self._backlog(client).add([piece.output for piece in pieces], now)
                self._on_backlog(client)

    def _may_return(self, client: int, now: Nanoseconds) -> bool:
        """Return whether a client that is not connected may be one of an earlier router."""
        return (now < self._expects_until or client in self._listening) and client not in self._left

    def _drop_backlog(self, client: int) -> None:
        self._backlogs[client].drop()
        self._report_level(client)
        del self._backlogs[client]

    def _report_level(self, client: int) -> None:
        """While a client's backlog is full, start no task of its program, and have the workers stop its output."""
        is_full = self._backlogs[client].is_full(self._backlog_bytes_max)
        self._backend.set_unread(client, is_full)
        unread = self.dispatcher.queue.unread
        if is_full and client in self.dispatcher.clients:
            unread[client] = self.dispatcher.clients[client].process
        else:
            unread.pop(client, None)

    # -- timers -------------------------------------------------------------------------------------------------------
    def tick(self, now: Nanoseconds) -> None:
        """Retry unsent messages, and drop clients that have disconnected without BYE. Called once a second."""
        self.reporter.measure_rate(now)
        self._sweep.request()
        if now >= self._expects_until:
            self._left &= self._listening
            for client in self._backlogs.keys() - self._peers.keys() - self._listening:
                self._drop_backlog(client)
        for peer in list(self._peers.values()):
            if self._send_waiting(peer):
                peer.stalled_since = NEVER
            elif peer.stalled_since == NEVER:
                peer.stalled_since = now
            # A client that is still connected is only slow, and is kept.
            elif now - peer.stalled_since > self.GONE_NS and not self._is_connected(peer):
                self._gone(peer)

    def _plan_sweep(self) -> Callable[[], set[int]]:
        """Return the job that checks the processes of other containers, and removes the files of ended programs."""
        spec, connected, now = self.spec, set(self._peers), time.monotonic_ns()
        polled = self.reactor.polled_processes()
        sweeps_sockets = now >= self._sweep_at
        if sweeps_sockets:
            self._sweep_at = now + self.SWEEP_NS

        def sweep() -> set[int]:
            for watch in polled:
                watch.check()
            shared_files.sweep(spec.directory, spec.socket_directory, connected)
            if sweeps_sockets:
                remove_abandoned(spec.socket_directory, (CLIENT_NAME, "items-"))
            return listening_clients(spec.socket_directory)

        return sweep

    def _swept(self, listening: set[int]) -> None:
        self._listening = listening
        self.reactor.handle_exits()

    def _is_connected(self, peer: ClientPeer) -> bool:
        """Return whether a client is still connected, by trying to send it an empty update."""
        return self.is_connected(peer.identity, self._update(ToClient(peer.id, 0)))

    def awaits_confirmation(self) -> bool:
        """After the farewells, read only their confirmations. Return whether one is still missing.

        ZeroMQ drops the messages that a client has not read when its connection ends.
        """
        self._has_left = True
        self.receive()
        for client in self._farewells:
            self._send_waiting(self._peers[client])
        return bool(self._farewells)

    def close(self) -> None:
        super().close()
        for peer in self._peers.values():
            peer.watch.close()
