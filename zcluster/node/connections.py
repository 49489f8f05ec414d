"""All sockets of a replica process. They are opened together and closed together.

    peers                  messages among replicas; while faults are injected, the messages pass through `network`
    clients                requests, answers, announcements
    senders, receiver      checkpoints to and from replicas that are too far behind, in pieces
    file_links             requests for the files that services own, to the peers' receivers

Checkpoints have sockets of their own, so that a transfer delays no other messages, especially no heartbeats:

    leader   DEALER --> [envelope][term, meta, size, offset][bytes]      at most WINDOW pieces unanswered
    follower ROUTER --> [index, epoch, next offset, verdict]

    any      DEALER --> [envelope][file, offset, size]                   see `files.fetch`
    peer     ROUTER --> [request, verdict][bytes]

The module `snapshot_transfer` decides which piece to send next and which pieces to accept. Consensus learns of a
checkpoint only after its file is complete and verified, and a state machine has been restored from it.

Only the event loop's thread (`server`) uses the sockets. A disk thread reads and writes the pieces, and a separate
thread verifies and restores a received checkpoint.
"""

import threading
from collections import deque
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec
import zmq

from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId, SnapshotMeta
from zcluster.config import CLIENT, PEER, SNAPSHOT, ClusterSpec
from zcluster.consensus.api import AnyMessage, InstallSnapshot
from zcluster.errors import StorageError
from zcluster.machines.api import Machine
from zcluster.node.disk_thread import DiskThread
from zcluster.node.files.fetch import FETCHING_MAX, PIECE_BYTES, FileReply, FileRequest
from zcluster.node.files.keeper import NodeFiles
from zcluster.node.observe import log
from zcluster.node.peers import InjectedFaults
from zcluster.node.replica import NameOf
from zcluster.node.snapshot_transfer import (
    CHUNK_BYTES,
    DONE,
    KEEP_ALIVE_EVERY,
    LOAD_MAX,
    LOAD_MAX_PER_BYTE,
    MORE,
    REFUSED,
    SILENCE_MAX,
    SNAPSHOT_BYTES_MAX,
    WINDOW,
    Admits,
    FileSource,
    IncomingTransfer,
    Installed,
    OutgoingTransfer,
    Piece,
    PieceReply,
    open_outgoing,
    reply_to,
)
from zcluster.storage.disk import Disk
from zcluster.transport.limits import Admission
from zcluster.transport.links import ClientSocket, Envelope, PeerLinks
from zcluster.transport.sockets import Inbox, Security, make_socket, serve_authentication

Context = zmq.Context[zmq.Socket[bytes]]

WAITING_PIECES_MAX: Final = 16
"""So many received pieces may wait for the disk. That is the window of several senders."""

_decode_piece = msgspec.msgpack.Decoder(Piece).decode
_decode_reply = msgspec.msgpack.Decoder(PieceReply).decode
_decode_file_request = msgspec.msgpack.Decoder(FileRequest).decode
_decode_file_reply = msgspec.msgpack.Decoder(FileReply).decode
_decode_envelope = msgspec.msgpack.Decoder(Envelope).decode


class Connections:
    """Opens and closes all sockets of one replica process.

    Args:
        node: The name of this node.
        me: The identity of this replica, as its messages carry it.
        checkpoints: The directory that checkpoints are sent from and received into.
        thread: Reads and writes the pieces of checkpoints, and removes the sockets of dead clients. `close` closes it.
        files: Fetches the files of a received checkpoint, and answers requests for files.
        new_machine: Creates the empty state machine into which a received checkpoint is restored.
        notify: Wakes the loop when a received checkpoint has been restored.
        name_of, faults_ended: See `name_of` and `ended` of `InjectedFaults`.
    """

    def __init__(
        self,
        spec: ClusterSpec,
        node: str,
        me: Envelope,
        disk: Disk,
        checkpoints: Path,
        *,
        thread: DiskThread,
        files: NodeFiles,
        admits: Admits,
        new_machine: Callable[[], Machine],
        notify: Callable[[], None],
        name_of: NameOf,
        faults_ended: Callable[..., object],
    ) -> None:
        self._me = me
        self._thread = thread
        security = Security.load(spec)
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self._authentication = serve_authentication(self.context, security)
        self.peers: PeerLinks[AnyMessage] = PeerLinks(
            self.context,
            bind=spec.endpoint(node, PEER),
            me=me,
            decode=msgspec.msgpack.Decoder(AnyMessage).decode,
            security=security,
        )
        self.network: InjectedFaults[AnyMessage] = InjectedFaults(me, self.peers.send, name_of, faults_ended)
        is_cut = self.network.faults.is_cut
        self.clients = ClientSocket(
            self.context,
            bind=spec.endpoint(node, CLIENT),
            security=security,
            admission=Admission(spec.path, node),
            start_job=thread.start,
        )
        self.senders = SnapshotSender(self.context, disk, checkpoints, security, thread, is_cut=is_cut)
        self.file_links = FileLinks(self.context, security, me, files, is_cut)
        self.receiver = SnapshotReceiver(
            self.context,
            disk,
            checkpoints,
            bind=spec.endpoint(node, SNAPSHOT),
            security=security,
            node=node,
            me=me,
            thread=thread,
            files=files,
            admits=admits,
            new_machine=new_machine,
            notify=notify,
            is_cut=is_cut,
        )

    def connect(self, spec: ClusterSpec) -> None:
        """Connect to every other node in `spec`, even if it is not a member yet, and drop all other links."""
        others = {n.replica_id: n.name for n in spec.nodes if n.replica_id != self._me.sender}
        self.peers.connect({replica: spec.endpoint(name, PEER) for replica, name in others.items()})
        self.file_links.connect({replica: spec.endpoint(name, SNAPSHOT) for replica, name in others.items()})

    def counters(self) -> dict[str, int]:
        """Return the numbers of dropped and unsent messages, and of those that injected faults have affected."""
        return {
            "peer_dropped": self.peers.dropped,
            "peer_unsent": self.peers.unsent,
            "client_dropped": self.clients.dropped,
            "client_unsent": self.clients.unsent,
            "snapshot_dropped": self.receiver.dropped,
            **self.network.counters(),
        }

    def close(self) -> None:
        self.senders.close()
        self.file_links.close()
        self.receiver.close()
        self._thread.close()
        self.peers.close()
        self.clients.close()
        self.network.close()
        if self._authentication is not None:
            self._authentication.stop()
        self.context.destroy(linger=0)


class _Sending:
    """The transfer of one checkpoint to one replica: its socket, and the jobs that open and read its file.

    Attributes:
        outgoing: None until the file is open.
        verdict: True if the checkpoint is delivered, False if the transfer has failed, None while it is under way.
    """

    def __init__(self, socket: zmq.Socket[bytes], envelope: bytes, thread: DiskThread) -> None:
        self.socket = socket
        self.inbox = Inbox(socket)
        self.outgoing: OutgoingTransfer | None = None
        self.verdict: bool | None = None
        self._envelope = envelope
        self._thread = thread
        self._unsent: tuple[Piece, bytes] | None = None
        self._is_reading = False

    def open(self, job: Callable[[], OutgoingTransfer | None]) -> None:
        def open_and_read() -> tuple[Piece, bytes] | None:
            self.outgoing = job()
            return None if self.outgoing is None else self.outgoing.next_piece()

        self._is_reading = True
        self._thread.submit(open_and_read, self._piece_read)

    def _piece_read(self, following: tuple[Piece, bytes] | StorageError | None) -> None:
        if isinstance(following, tuple):
            self._unsent = following
        elif self.verdict is None:
            self.verdict = False

    def advance(self, now: Nanoseconds) -> None:
        """Take the replies, send the piece that was read, and have the next one read if the window allows."""
        replies = self.inbox.receive(WINDOW + 1)
        outgoing = self.outgoing
        if outgoing is None:
            return
        for parts in replies:
            with suppress(*wire.DecodeError):
                if self.verdict is None:
                    self.verdict = outgoing.answered(_decode_reply(parts[0]), now)
        if self.verdict is not None:
            return
        if self._unsent is not None:
            self._send(outgoing, *self._unsent, now)
        if self._unsent is None and not self._is_reading and outgoing.has_next:
            self._is_reading = True
            self._thread.submit(outgoing.next_piece, self._piece_read)
        if now >= self.silent_at():
            self.verdict = False

    def _send(self, outgoing: OutgoingTransfer, piece: Piece, data: bytes, now: Nanoseconds) -> None:
        if self._is_reading:
            self._is_reading, outgoing.heard = False, now
        self.inbox.used = True
        with suppress(zmq.Again):
            self.socket.send_multipart((self._envelope, wire.encode(piece), data), zmq.DONTWAIT)
            outgoing.sent(len(data))
            self._unsent = None

    def silent_at(self) -> Nanoseconds:
        """Return when the follower counts as silent. The time that this node's disk takes is not the follower's."""
        if self.outgoing is None or self._is_reading:
            return NEVER
        return self.outgoing.heard + SILENCE_MAX + MS

    def close(self) -> None:
        self.socket.close()
        self._thread.start(self._close_file)  # closing the file of a pruned checkpoint frees its space

    def _close_file(self) -> None:
        if self.outgoing is not None:
            self.outgoing.close()


class SnapshotSender:
    """The outgoing checkpoint transfers, at most one per replica. Only the event loop uses this object.

    Args:
        is_cut: Returns whether an injected partition separates this replica from a peer. A partition ends the transfer
            to that peer.
    """

    def __init__(
        self,
        context: Context,
        disk: Disk,
        checkpoints: Path,
        security: Security | None,
        thread: DiskThread,
        *,
        is_cut: Callable[[ReplicaId], bool] = lambda replica: False,
    ) -> None:
        self._is_cut = is_cut
        self._context = context
        self._disk = disk
        self._checkpoints = checkpoints
        self._security = security
        self._thread = thread
        self._sending: dict[ReplicaId, _Sending] = {}

    def start(self, to: ReplicaId, endpoint: str, envelope: Envelope, term: int, meta: SnapshotMeta, now: int) -> bool:
        """Start or restart a transfer. Return False if `is_cut(to)` is true. `receive` reports any other failure."""
        self.stop(to)
        if self._is_cut(to):
            return False
        socket = make_socket(
            self._context,
            zmq.DEALER,
            connect=endpoint,
            security=self._security,
            high_water=WINDOW + 1,
            # The first chunks may be queued before the connection exists; a timeout ends a transfer without replies.
            immediate=False,
        )
        self._sending[to] = _Sending(socket, wire.encode(envelope), self._thread)
        self._sending[to].open(partial(open_outgoing, self._disk, self._checkpoints, meta, term, now))
        return True

    def stop(self, to: ReplicaId) -> None:
        sending = self._sending.pop(to, None)
        if sending is not None:
            sending.close()

    def files(self) -> Iterator[OwnedFile]:
        """Yield the files that the checkpoints in transfer refer to."""
        for sending in self._sending.values():
            if sending.outgoing is not None:
                yield from sending.outgoing.files

    def inboxes(self) -> list[Inbox]:
        return [sending.inbox for sending in self._sending.values()]

    def receive(self, now: Nanoseconds) -> list[tuple[ReplicaId, bool]]:
        """Read replies and send more pieces. Return (replica, whether delivered) for each transfer that has ended.

        Call this also after the disk thread has delivered.
        """
        if not self._sending:
            return []
        ended: list[tuple[ReplicaId, bool]] = []
        for replica, sending in list(self._sending.items()):
            sending.advance(now)
            if sending.verdict is not None or self._is_cut(replica):
                self.stop(replica)
                ended.append((replica, bool(sending.verdict)))
        return ended

    def next_deadline(self) -> Nanoseconds:
        if not self._sending:
            return NEVER
        return min(sending.silent_at() for sending in self._sending.values())

    def close(self) -> None:
        for replica in list(self._sending):
            self.stop(replica)


class FileLinks:
    """The sockets by which this replica asks its peers for files. Each is opened by its first request.

    Attributes:
        is_open: Whether any socket has been opened.
    """

    def __init__(
        self,
        context: Context,
        security: Security | None,
        me: Envelope,
        files: NodeFiles,
        is_cut: Callable[[ReplicaId], bool],
    ) -> None:
        self.is_open = False
        self.endpoints: dict[ReplicaId, str] = {}
        self._context = context
        self._security = security
        self._me = me
        self._files = files
        self._is_cut = is_cut
        self._links: dict[ReplicaId, tuple[zmq.Socket[bytes], Inbox]] = {}

    def connect(self, endpoints: dict[ReplicaId, str]) -> None:
        """Set the peers' endpoints, and close the sockets of peers that were removed or have a new endpoint."""
        for peer in [peer for peer in self._links if endpoints.get(peer) != self.endpoints[peer]]:
            self._links.pop(peer)[0].close()
        self.endpoints = endpoints

    def request(self, peer: ReplicaId, request: FileRequest) -> bool:
        """Send a request, which is lost if the peer is unreachable. Return whether a socket was opened for it."""
        if peer not in self.endpoints or self._is_cut(peer):
            return False
        is_new = peer not in self._links
        if is_new:
            socket = make_socket(
                self._context,
                zmq.DEALER,
                connect=self.endpoints[peer],
                security=self._security,
                message_bytes_max=2 * PIECE_BYTES,
                high_water=2 * FETCHING_MAX,
                immediate=False,
            )
            self._links[peer], self.is_open = (socket, Inbox(socket)), True
        socket, inbox = self._links[peer]
        inbox.used = True
        envelope = wire.encode(msgspec.structs.replace(self._me, receiver=peer))
        with suppress(zmq.Again):
            socket.send_multipart((envelope, wire.encode(request)), zmq.DONTWAIT)
        return is_new

    def receive(self, ready: Collection[int]) -> None:
        """Pass on the answers that have arrived at the `ready` descriptors."""
        for peer, (_, inbox) in list(self._links.items()):
            for parts in inbox.receive(FETCHING_MAX) if inbox.fd in ready else ():
                try:
                    header, data = parts
                    reply = _decode_file_reply(header)
                except (ValueError, *wire.DecodeError):
                    continue
                if not self._is_cut(peer):
                    self._files.answered(peer, reply, data)

    def inboxes(self) -> list[Inbox]:
        return [inbox for _, inbox in self._links.values()]

    def close(self) -> None:
        self.connect({})


class SnapshotReceiver:
    """The follower's end of checkpoint transfers. It receives one checkpoint at a time.

    A thread then verifies and restores the checkpoint. The same socket also receives the peers' requests for files.
    """

    def __init__(
        self,
        context: Context,
        disk: Disk,
        checkpoints: Path,
        *,
        bind: str,
        security: Security | None,
        node: str,
        me: Envelope,
        thread: DiskThread,
        files: FileSource,
        admits: Admits,
        new_machine: Callable[[], Machine],
        notify: Callable[[], None],
        is_cut: Callable[[ReplicaId], bool] = lambda replica: False,
    ) -> None:
        self._is_cut = is_cut
        self.socket = make_socket(
            context, zmq.ROUTER, bind=bind, security=security, message_bytes_max=2 * CHUNK_BYTES, high_water=100
        )
        self.inbox = Inbox(self.socket)
        self._incoming = IncomingTransfer(disk, checkpoints, me.cluster_id, new_machine, files, admits)
        self._files = files
        self._disk_thread = thread
        self._pieces: deque[tuple[bytes, Envelope, Piece, bytes]] = deque()  # they wait for the piece before them
        self._is_storing = False
        self._leader: ReplicaId = NO_REPLICA
        self._now: Nanoseconds = 0  # as of the last call of `receive` or `keep_alive`
        self._node = node
        self._me = me
        self._notify = notify
        self._thread: threading.Thread | None = None
        self._result: tuple[bytes, Envelope, Piece, Machine | None] | None = None
        self._loading: tuple[bytes, Piece] | None = None
        self._keep_alive_at: Nanoseconds = 0
        self._hung_at: Nanoseconds = NEVER
        self.dropped = 0

    @property
    def failure(self) -> str | None:
        return self._incoming.failure

    @property
    def is_loading(self) -> bool:
        return self._loading is not None

    @property
    def received_bytes(self) -> int:
        return self._incoming.offset

    def keep_alive(self, now: Nanoseconds) -> Nanoseconds:
        """Keep the sender from timing out while its checkpoint is being loaded. Return when to call this again."""
        self._now = now
        if self._loading is None or now >= self._hung_at:
            self._loading = None
            return NEVER
        if now >= self._keep_alive_at:
            identity, piece = self._loading
            self._answer(identity, piece, MORE)
            self._keep_alive_at = now + KEEP_ALIVE_EVERY
            self._hung_at = min(self._hung_at, now + LOAD_MAX + LOAD_MAX_PER_BYTE * piece.size)
        return self._keep_alive_at

    def receive(self, limit: int, leader: ReplicaId, now: Nanoseconds) -> None:
        """Handle at most `limit` checkpoint pieces and file requests. `leader` is the replica that this one follows."""
        self._leader, self._now = leader, now
        for parts in self.inbox.receive(limit):
            if len(parts) == 3:
                self._take_file_request(*parts)
                continue
            try:
                identity, raw_envelope, raw_piece, data = parts
                envelope, piece = _decode_envelope(raw_envelope), _decode_piece(raw_piece)
            except (ValueError, *wire.DecodeError):
                self.dropped += 1
                continue
            if (
                not envelope.is_for(self._me)
                or not 0 < piece.size <= SNAPSHOT_BYTES_MAX
                or self._is_cut(envelope.sender)
                or len(self._pieces) >= WAITING_PIECES_MAX
            ):
                self.dropped += 1
                continue
            self._pieces.append((identity, envelope, piece, data))
            self._take_pieces()

    def _take_file_request(self, identity: bytes, raw_envelope: bytes, raw_request: bytes) -> None:
        try:
            envelope, request = _decode_envelope(raw_envelope), _decode_file_request(raw_request)
        except wire.DecodeError:
            self.dropped += 1
            return
        if envelope.is_for(self._me) and not self._is_cut(envelope.sender):
            self._files.serve(request, lambda reply, data: self._send(identity, wire.encode(reply), data))
        else:
            self.dropped += 1

    def _take_pieces(self) -> None:
        """Judge the waiting pieces in order, up to one that the disk thread must store."""
        incoming = self._incoming
        while self._pieces and not self._is_storing:
            identity, envelope, piece, data = self._pieces.popleft()
            sender, incarnation = envelope.sender, envelope.incarnation
            verdict = incoming.judge(identity, sender, incarnation, piece, leader=self._leader, now=self._now)
            if verdict is not None:
                self._answer(identity, piece, verdict)
                continue
            self._is_storing = True
            stored = partial(self._stored, identity, envelope, piece)
            self._disk_thread.submit(partial(incoming.store, piece, data), stored)

    def _stored(self, identity: bytes, envelope: Envelope, piece: Piece, error: StorageError | None) -> None:
        """Answer a piece. After the last one, fetch the checkpoint's files and then start `_finish`."""
        self._is_storing = False
        verdict = self._incoming.stored(error, self._now)
        if verdict is not None:
            self._answer(identity, piece, verdict)
        else:
            keep_alive = partial(self._answer, identity, piece, MORE)
            self._incoming.gather(keep_alive, partial(self._begin_finish, identity, envelope, piece))
        self._take_pieces()

    def _begin_finish(self, identity: bytes, envelope: Envelope, piece: Piece) -> None:
        self._loading = (identity, piece)
        self._hung_at = NEVER
        arguments = (identity, envelope, piece)
        self._thread = threading.Thread(target=self._finish, args=arguments, name="install", daemon=True)
        self._thread.start()

    def _finish(self, identity: bytes, envelope: Envelope, piece: Piece) -> None:
        """Verify and restore the checkpoint in the install thread, and wake the loop, which calls `installed`."""
        machine: Machine | None = None
        reason: Exception | None = None
        try:
            machine = self._incoming.finish()
        except MemoryError:
            raise  # ends the replica (`memory_exit`), which would otherwise be sent this checkpoint again and again
        except Exception as error:  # after any error, the leader must learn that the transfer has failed
            reason = error
            self._incoming.failure = repr(error)
        if machine is None:
            log(self._node, f"checkpoint {piece.meta.index} not installed: {reason!r}")
        self._result = (identity, envelope, piece, machine)
        self._notify()

    def installed(self) -> Installed | None:
        """If `_finish` has ended, answer the sender and return the restored checkpoint, once. Otherwise return None.

        The result is also None if the checkpoint was invalid. The caller installs a returned checkpoint in the replica.
        """
        if self._result is None:
            return None
        identity, envelope, piece, machine = self._result
        self._result = self._loading = None
        if self._thread is not None:
            self._thread.join()
        self._thread = None
        self._incoming.finished()
        self._answer(identity, piece, REFUSED if machine is None else DONE)
        if machine is None:
            return None
        message = InstallSnapshot(piece.term, piece.meta)
        return Installed(envelope.sender, envelope.incarnation, message, machine, piece.size)

    def _answer(self, identity: bytes, piece: Piece, verdict: int) -> None:
        self._send(identity, wire.encode(reply_to(piece, self._incoming.offset, verdict)))

    def _send(self, *parts: bytes) -> None:
        self.inbox.used = True
        try:
            self.socket.send_multipart(parts, zmq.DONTWAIT)
        except zmq.ZMQError:
            self.dropped += 1

    def close(self) -> None:
        if self._thread is not None:
            self._thread.join()
        else:
            self._disk_thread.start(self._incoming.abort)
        self.socket.close()
