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

Only the event loop's thread (`server`) uses the sockets. A separate thread verifies and restores a received checkpoint.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Collection, Iterator
from contextlib import suppress
from functools import partial
from pathlib import Path

import msgspec
import zmq

from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER, Nanoseconds, ReplicaId, SnapshotMeta
from zcluster.config import CLIENT, PEER, SNAPSHOT, ClusterSpec
from zcluster.consensus.api import AnyMessage, InstallSnapshot
from zcluster.errors import StorageError
from zcluster.machines.api import Machine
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
        files: NodeFiles,
        admits: Admits,
        new_machine: Callable[[], Machine],
        notify: Callable[[], None],
        name_of: NameOf,
        faults_ended: Callable[..., object],
    ) -> None:
        self._me = me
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
            self.context, bind=spec.endpoint(node, CLIENT), security=security, admission=Admission(spec.path, node)
        )
        self.senders = SnapshotSender(self.context, disk, checkpoints, security, is_cut=is_cut)
        self.file_links = FileLinks(self.context, security, me, files, is_cut)
        self.receiver = SnapshotReceiver(
            self.context,
            disk,
            checkpoints,
            bind=spec.endpoint(node, SNAPSHOT),
            security=security,
            node=node,
            me=me,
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
        self.peers.close()
        self.clients.close()
        self.network.close()
        if self._authentication is not None:
            self._authentication.stop()
        self.context.destroy(linger=0)


class _Sending:
    """The transfer of one checkpoint to one replica, together with its socket."""

    def __init__(
        self, context: Context, endpoint: str, security: Security | None, envelope: bytes, outgoing: OutgoingTransfer
    ) -> None:
        self.socket = make_socket(
            context,
            zmq.DEALER,
            connect=endpoint,
            security=security,
            high_water=WINDOW + 1,
            # The first chunks may be queued before the connection exists; a timeout ends a transfer without replies.
            immediate=False,
        )
        self.inbox = Inbox(self.socket)
        self.outgoing = outgoing
        self._envelope = envelope

    def push(self) -> None:
        """Send as much as the window allows."""
        self.inbox.used = True
        while (following := self.outgoing.next_piece()) is not None:
            piece, data = following
            try:
                self.socket.send_multipart((self._envelope, wire.encode(piece), data), zmq.DONTWAIT)
            except zmq.Again:
                return
            self.outgoing.sent(len(data))

    def receive(self, now: Nanoseconds) -> bool | None:
        """Read the replies and send more pieces. Return True if delivered, False if refused, None if under way."""
        verdict: bool | None = None
        for parts in self.inbox.receive(WINDOW + 1):
            try:
                received = _decode_reply(parts[0])
            except wire.DecodeError:
                continue
            verdict = self.outgoing.answered(received, now)
            if verdict is not None:
                break
        self.push()
        return verdict

    def close(self) -> None:
        self.socket.close()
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
        *,
        is_cut: Callable[[ReplicaId], bool] = lambda replica: False,
    ) -> None:
        self._is_cut = is_cut
        self._context = context
        self._disk = disk
        self._checkpoints = checkpoints
        self._security = security
        self._sending: dict[ReplicaId, _Sending] = {}

    def start(self, to: ReplicaId, endpoint: str, envelope: Envelope, term: int, meta: SnapshotMeta, now: int) -> bool:
        """Start or restart a transfer. Return False if the checkpoint cannot be read or `is_cut(to)` is true."""
        self.stop(to)
        if self._is_cut(to):
            return False
        outgoing = open_outgoing(self._disk, self._checkpoints, meta, term, now)
        if outgoing is None:
            return False
        sending = _Sending(self._context, endpoint, self._security, wire.encode(envelope), outgoing)
        self._sending[to] = sending
        try:
            sending.push()
        except StorageError:
            self.stop(to)
            return False
        return True

    def stop(self, to: ReplicaId) -> None:
        sending = self._sending.pop(to, None)
        if sending is not None:
            sending.close()

    def files(self) -> Iterator[OwnedFile]:
        """Yield the files that the checkpoints in transfer refer to."""
        for sending in self._sending.values():
            yield from sending.outgoing.files

    def inboxes(self) -> list[Inbox]:
        return [sending.inbox for sending in self._sending.values()]

    def receive(self, now: Nanoseconds) -> list[tuple[ReplicaId, bool]]:
        """Read replies and send more pieces. Return (replica, whether delivered) for each transfer that has ended."""
        if not self._sending:
            return []
        ended: list[tuple[ReplicaId, bool]] = []
        for replica, sending in list(self._sending.items()):
            try:
                verdict = sending.receive(now)
            except StorageError:
                verdict = False
            if verdict is None and (sending.outgoing.is_silent(now) or self._is_cut(replica)):
                verdict = False
            if verdict is not None:
                self.stop(replica)
                ended.append((replica, verdict))
        return ended

    def next_deadline(self) -> Nanoseconds:
        if not self._sending:
            return NEVER
        return min(sending.outgoing.heard + SILENCE_MAX + MS for sending in self._sending.values())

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
            ):
                self.dropped += 1
                continue
            self._take(identity, envelope, piece, data, leader, now)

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

    def _take(
        self, identity: bytes, envelope: Envelope, piece: Piece, data: bytes, leader: ReplicaId, now: Nanoseconds
    ) -> None:
        """Store and answer one piece. After the last one, fetch the checkpoint's files and then start `_finish`."""
        sender = envelope.sender
        verdict = self._incoming.take(identity, sender, envelope.incarnation, piece, data, leader=leader, now=now)
        if verdict is not None:
            self._answer(identity, piece, verdict)
        else:
            keep_alive = partial(self._answer, identity, piece, MORE)
            self._incoming.gather(keep_alive, partial(self._begin_finish, identity, envelope, piece))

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
        return Installed(envelope.sender, envelope.incarnation, InstallSnapshot(piece.term, piece.meta), machine)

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
            self._incoming.abort()
        self.socket.close()
