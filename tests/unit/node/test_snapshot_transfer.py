"""A transfer never mixes the pieces of two checkpoints, and every failure gets a reply."""

from __future__ import annotations

import os
import shutil
import tempfile
import threading
from collections.abc import Iterator
from pathlib import Path
from queue import SimpleQueue
from types import SimpleNamespace

import pytest
import zmq

from tests.polling import until
from tests.unit.held_disk import HeldDisk
from tests.unit.node.no_files import NoFiles
from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import NEVER, Configuration, SnapshotMeta
from zcluster.errors import StorageError
from zcluster.machines.api import Machine
from zcluster.machines.host import ClusterMachine
from zcluster.node.connections import WAITING_PIECES_MAX, FileLinks, SnapshotReceiver, SnapshotSender
from zcluster.node.files.fetch import ABSENT, INTACT, FileReply, FileRequest
from zcluster.node.snapshot_transfer import (
    CHUNK_BYTES,
    DONE,
    LOAD_MAX,
    MORE,
    REFUSED,
    SILENCE_MAX,
    WINDOW,
    Installed,
    Piece,
    PieceReply,
)
from zcluster.storage.checkpoint import CheckpointFile, CheckpointWriter, checkpoint_name, list_checkpoints
from zcluster.storage.disk import PosixDisk
from zcluster.transport.links import Envelope
from zcluster.transport.sockets import make_socket

WATCHDOG_S = 20
CLUSTER = "c-1"


def machine() -> ClusterMachine:
    return ClusterMachine(64, 1024, 16)


class Bench:
    """A receiver, leaders that send to it whatever the test wants, and one directory each."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.disk = PosixDisk()
        self.thread = HeldDisk()
        self.context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        self.endpoint = f"ipc://{directory}/s"
        self.finished = threading.Event()
        self.made: Machine = machine()
        self.checkpoints = directory / "checkpoints"
        self.checkpoints.mkdir()
        self.receiver = SnapshotReceiver(
            self.context,
            self.disk,
            self.checkpoints,
            bind=self.endpoint,
            security=None,
            node="n1",
            me=Envelope(wire.PROTOCOL, CLUSTER, 1, 1, 0, 1, 1),
            thread=self.thread,
            files=NoFiles(),
            admits=lambda sender, incarnation, meta: self.admits,
            new_machine=lambda: self.made,
            notify=self.finished.set,
            is_cut=lambda replica: replica in self.cut,
        )
        self.cut: set[int] = set()
        self.sockets: list[zmq.Socket[bytes]] = []
        self.admits = True
        self.follows = 0
        self.now = 0

    def leader(self) -> zmq.Socket[bytes]:
        socket = make_socket(self.context, zmq.DEALER, connect=self.endpoint)
        socket.setsockopt(zmq.SNDTIMEO, WATCHDOG_S * 1000)
        socket.setsockopt(zmq.RCVTIMEO, WATCHDOG_S * 1000)
        self.sockets.append(socket)
        return socket

    def checkpoint(self, value: bytes, index: int = 7, epoch: int = 2) -> tuple[SnapshotMeta, bytes]:
        """Meta and bytes of a checkpoint in which key "k" is `value`."""
        source = machine()
        source.apply(1, 1, [wire.encode((1, 0, 0, [(wire.OP_REGISTER,)]))])
        session = next(iter(source.sessions.items()))[0]
        source.apply(index, 1, [wire.encode((session, 1, 1, [(wire.OP_PUT, "k", value)]))])
        meta = SnapshotMeta(index, epoch, Configuration((1, 2, 3)))
        elsewhere = self.directory / "elsewhere"
        elsewhere.mkdir(exist_ok=True)
        writer = CheckpointWriter(self.disk, elsewhere, meta, CLUSTER)
        for chunk in source.capture().chunks():
            writer.write(chunk)
        return meta, writer.finish().read_bytes()

    def say(
        self,
        leader: zmq.Socket[bytes],
        meta: SnapshotMeta,
        data: bytes,
        part: slice,
        *,
        sender: int = 2,
        incarnation: int = 1,
    ) -> None:
        envelope = Envelope(wire.PROTOCOL, CLUSTER, sender, incarnation, 1, 1, 1)
        piece = Piece(3, meta, len(data), part.start or 0)
        leader.send_multipart((wire.encode(envelope), wire.encode(piece), data[part]))
        assert self.receiver.socket.poll(WATCHDOG_S * 1000)
        self.receiver.receive(8, self.follows, self.now)
        self.thread.deliver()

    def finish(self) -> Installed | None:
        assert self.finished.wait(WATCHDOG_S)
        self.finished.clear()
        return self.receiver.installed()

    def close(self) -> None:
        self.receiver.close()
        self.thread.close()
        for socket in self.sockets:
            socket.close()
        self.context.term()


@pytest.fixture
def bench() -> Iterator[Bench]:
    directory = Path(tempfile.mkdtemp(dir="/tmp"))
    bench = Bench(directory)
    yield bench
    bench.close()
    shutil.rmtree(directory)


def answer(leader: zmq.Socket[bytes]) -> tuple[int, int]:
    """Return the verdict and the next offset of the receiver's reply."""
    decoded = PieceReply(*wire.decode(leader.recv()))
    return decoded.verdict, decoded.next_offset


def value_of(installed: Installed | None) -> bytes:
    assert installed is not None
    (value,) = wire.decode(installed.machine.query([[wire.OP_GET, "k"]]))
    assert isinstance(value, bytes)
    return value


def test_sender_hears_from_a_follower_that_loads_but_not_forever(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    bench.say(leader, meta, data, slice(0, None))
    now = 0
    while (due := bench.receiver.keep_alive(now)) != NEVER:
        assert answer(leader) == (MORE, len(data))
        assert bench.receiver.is_loading and now < due < min(now + SILENCE_MAX, 2 * LOAD_MAX)
        now = due
        bench.receiver.socket.poll(0)  # as the node's loop does; in quick sends alone, ZeroMQ overlooks freed room
    assert now >= LOAD_MAX and not bench.receiver.is_loading
    assert value_of(bench.finish()) == b"one"


def test_checkpoint_of_another_history_gets_no_name_that_a_start_would_find(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    bench.admits = False
    bench.say(leader, meta, data, slice(0, None))
    assert answer(leader) == (REFUSED, 0) and not list(bench.checkpoints.iterdir())


def test_pieces_in_order_become_checkpoint(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    bench.say(leader, meta, data, slice(0, 50))
    assert answer(leader) == (MORE, 50)
    bench.say(leader, meta, data, slice(50, None))
    installed = bench.finish()
    assert value_of(installed) == b"one"
    assert answer(leader)[0] == DONE
    assert [info.path.read_bytes() for info in list_checkpoints(bench.disk, bench.checkpoints)] == [data]


def test_pieces_wait_for_a_stalled_disk_in_order_and_in_bounded_number(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    bench.thread.is_stalled = True
    for offset in range(WAITING_PIECES_MAX + 2):
        bench.say(leader, meta, data, slice(offset, offset + 1))
    assert (leader.poll(0), bench.receiver.dropped, list(bench.checkpoints.iterdir())) == (0, 1, [])
    bench.thread.is_stalled = False
    bench.thread.deliver()
    stored = WAITING_PIECES_MAX + 1
    assert [answer(leader) for _ in range(stored)] == [(MORE, offset + 1) for offset in range(stored)]
    bench.say(leader, meta, data, slice(stored, None))
    assert value_of(bench.finish()) == b"one"


@pytest.mark.shows(mistake="pieces of two snapshots are mixed")
def test_new_leaders_transfer_replaces_old_one(bench: Bench) -> None:
    """Two checkpoints of the same index and size, as two leaders would send them."""
    old, new = bench.leader(), bench.leader()
    meta, data = bench.checkpoint(b"one")
    other_meta, other = bench.checkpoint(b"two", epoch=3)
    assert len(data) == len(other)
    bench.say(old, meta, data, slice(0, 50))
    assert answer(old) == (MORE, 50)
    bench.follows = 3
    bench.say(new, other_meta, other, slice(0, 50), sender=3)
    assert answer(new) == (MORE, 50)
    bench.say(old, meta, data, slice(50, None))
    assert answer(old)[0] == REFUSED
    bench.say(new, other_meta, other, slice(50, None), sender=3)
    installed = bench.finish()
    assert value_of(installed) == b"two"
    assert installed is not None and (installed.sender, installed.message.meta) == (3, other_meta)


def test_second_offer_waits_until_first_is_silent(bench: Bench) -> None:
    """Nobody leads. Were each to take the other's place whenever it offers again, neither would come to its end."""
    one, two = bench.leader(), bench.leader()
    meta, data = bench.checkpoint(b"one")
    other_meta, other = bench.checkpoint(b"two", index=8)
    bench.say(one, meta, data, slice(0, 50))
    assert answer(one) == (MORE, 50)
    bench.say(two, other_meta, other, slice(0, 50), sender=3)
    assert answer(two)[0] == REFUSED
    bench.now = SILENCE_MAX
    bench.say(one, meta, data, slice(50, 80))
    assert answer(one) == (MORE, 80)
    bench.now = 2 * SILENCE_MAX
    bench.say(two, other_meta, other, slice(0, 50), sender=3)
    assert answer(two)[0] == REFUSED
    bench.now += 1
    bench.say(two, other_meta, other, slice(0, None), sender=3)
    assert value_of(bench.finish()) == b"two"


@pytest.mark.shows(mistake="pieces of two snapshots are mixed")
@pytest.mark.parametrize("what", ["incarnation", "sender", "meta", "offset", "size"])
def test_out_of_order_piece_is_refused(bench: Bench, what: str) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    other_meta, _ = bench.checkpoint(b"two", epoch=3)
    bench.say(leader, meta, data, slice(0, 50))
    assert answer(leader) == (MORE, 50)
    if what == "incarnation":
        bench.say(leader, meta, data, slice(50, 80), incarnation=2)
    elif what == "sender":
        bench.say(leader, meta, data, slice(50, 80), sender=3)
    elif what == "meta":
        bench.say(leader, other_meta, data, slice(50, 80))
    elif what == "offset":
        bench.say(leader, meta, data, slice(51, 80))
    else:
        bench.say(leader, meta, data + b"x", slice(50, 80))
    assert answer(leader)[0] == REFUSED
    bench.say(leader, meta, data, slice(50, None))
    assert value_of(bench.finish()) == b"one", "the transfer itself was disturbed"


def test_damaged_transfer_is_refused_and_removed(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    broken = data[:-30] + bytes([data[-30] ^ 1]) + data[-29:]
    bench.say(leader, meta, broken, slice(0, None))
    assert bench.finish() is None
    assert answer(leader)[0] == REFUSED
    assert list(bench.checkpoints.iterdir()) == []


def test_failed_restore_is_refused_and_next_transfer_accepted(bench: Bench) -> None:
    class Broken(ClusterMachine):
        def restore(self, chunks: Iterator[bytes]) -> None:
            raise RecursionError

    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    bench.made = Broken(64, 1024, 16)
    bench.say(leader, meta, data, slice(0, None))
    assert bench.finish() is None
    assert answer(leader)[0] == REFUSED
    bench.made = machine()
    bench.say(leader, meta, data, slice(0, None))
    assert value_of(bench.finish()) == b"one"


def test_restore_without_memory_reaches_the_hook_that_ends_the_replica(
    bench: Bench, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Starved(ClusterMachine):
        def restore(self, chunks: Iterator[bytes]) -> None:
            raise MemoryError

    failures: SimpleQueue[type[BaseException]] = SimpleQueue()
    monkeypatch.setattr(threading, "excepthook", lambda failure: failures.put(failure.exc_type))
    bench.made = Starved(64, 1024, 16)
    bench.say(bench.leader(), *bench.checkpoint(b"one"), slice(0, None))
    assert failures.get(timeout=WATCHDOG_S) is MemoryError


def test_pieces_for_somebody_else_are_dropped(bench: Bench) -> None:
    leader = bench.leader()
    meta, data = bench.checkpoint(b"one")
    piece = wire.encode(Piece(3, meta, len(data), 0))
    for cluster, receiver in (("c-2", 1), (CLUSTER, 3)):
        leader.send_multipart((wire.encode(Envelope(wire.PROTOCOL, cluster, 2, 1, receiver, 1, 1)), piece, data))
    leader.send_multipart((b"garbage", piece, data))
    while bench.receiver.dropped < 3:
        assert bench.receiver.socket.poll(WATCHDOG_S * 1000)
        bench.receiver.receive(8, 0, 0)
    assert list(bench.checkpoints.iterdir()) == []


# -- the sender --------------------------------------------------------------------------------------------------------
FILE = OwnedFile("segment", 100, 0)
PEER = Envelope(wire.PROTOCOL, CLUSTER, 2, 1, 1, 1, 1)


class Sending:
    """The sender of replica 2, with a checkpoint that is larger than the window, and a socket that plays replica 1."""

    def __init__(self, bench: Bench) -> None:
        self.meta = SnapshotMeta(7, 2, Configuration((1, 2, 3)))
        self.endpoint = f"ipc://{bench.directory}/f"
        self.follower = make_socket(bench.context, zmq.ROUTER, bind=self.endpoint)
        self.follower.setsockopt(zmq.RCVTIMEO, WATCHDOG_S * 1000)
        bench.sockets.append(self.follower)
        writer = CheckpointWriter(bench.disk, bench.directory, self.meta, CLUSTER, files=[FILE])
        writer.write(bytes(WINDOW * CHUNK_BYTES))
        self.path = writer.finish()
        self.thread = bench.thread
        is_cut = bench.cut.__contains__
        self.sender = SnapshotSender(bench.context, bench.disk, bench.directory, None, self.thread, is_cut=is_cut)

    def start(self) -> bool:
        """Return whether a transfer has begun, and has filled its window."""
        is_begun = self.sender.start(1, self.endpoint, PEER, 3, self.meta, 0)
        while self.thread.jobs and not self.thread.is_stalled:
            if self.turn() == [(1, False)]:
                return False
        return is_begun

    def turn(self, now: int = 0) -> list[tuple[int, bool]]:
        self.thread.deliver()
        return self.sender.receive(now)

    def outcome_of(self, *replies: bytes) -> list[tuple[int, bool]]:
        """Answer the first piece, and wait for the end of the transfer."""
        identity = self.follower.recv_multipart()[0]
        for reply in replies:
            self.follower.send_multipart((identity, reply))
        ended = []
        until(lambda: ended.extend(self.turn()) or ended)
        return ended


@pytest.fixture
def sending(bench: Bench) -> Iterator[Sending]:
    made = Sending(bench)
    yield made
    made.sender.close()


def test_sender_gives_up_on_a_silent_follower_and_releases_the_files(sending: Sending) -> None:
    assert sending.start()
    assert sending.sender.receive(SILENCE_MAX) == []
    assert list(sending.sender.files()) == [FILE]
    assert sending.sender.receive(sending.sender.next_deadline()) == [(1, False)]
    assert (list(sending.sender.files()), sending.sender.next_deadline()) == ([], NEVER)


def test_senders_own_slow_disk_does_not_count_as_the_followers_silence(sending: Sending) -> None:
    sending.thread.is_stalled = True
    assert sending.start()
    assert (sending.turn(9 * SILENCE_MAX), sending.sender.next_deadline()) == ([], NEVER)
    sending.thread.is_stalled = False
    assert sending.turn(9 * SILENCE_MAX) == sending.turn(18 * SILENCE_MAX) == []
    assert [wire.decode(sending.follower.recv_multipart()[2])[3] for _ in range(WINDOW)] == [0, CHUNK_BYTES]
    assert sending.turn(20 * SILENCE_MAX) == [(1, False)]


def test_transfer_that_ends_while_its_file_is_opened_closes_the_file(sending: Sending, monkeypatch) -> None:
    closed, close = [], CheckpointFile.close
    monkeypatch.setattr(CheckpointFile, "close", lambda file: closed.append(close(file)))
    sending.thread.is_stalled = True
    assert sending.start()
    sending.sender.stop(1)
    sending.thread.is_stalled = False
    assert (sending.turn(), len(closed)) == ([], 1)


def test_cut_network_ends_a_transfer_and_lets_none_begin(bench: Bench, sending: Sending) -> None:
    assert sending.start()
    bench.cut.add(1)
    assert sending.sender.receive(0) == [(1, False)]
    assert not sending.start()


def test_closed_sender_leaves_no_socket_open(sending: Sending) -> None:
    assert sending.start()
    (inbox,) = sending.sender.inboxes()
    sending.sender.close()
    assert inbox._socket.closed and not sending.sender.inboxes()


@pytest.mark.parametrize("is_replaced", [False, True])
def test_only_the_checkpoint_that_consensus_names_is_sent(sending: Sending, is_replaced: bool) -> None:
    if is_replaced:
        sending.path.rename(sending.path.with_name(checkpoint_name(8, 2)))
    sending.meta = SnapshotMeta(8, 2, sending.meta.configuration)
    assert not sending.start()
    assert not sending.sender.inboxes()


def test_sender_ignores_malformed_replies_and_those_about_another_checkpoint(sending: Sending) -> None:
    assert sending.start()
    replies = [wire.encode(PieceReply(*fields)) for fields in ((6, 2, 0, DONE), (7, 1, 0, DONE), (7, 2, 0, REFUSED))]
    assert sending.outcome_of(b"garbage", *replies) == [(1, False)]


def test_unreadable_checkpoint_starts_no_transfer(sending: Sending, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(*_: object) -> bytes:
        raise StorageError("Input/output error")

    monkeypatch.setattr(CheckpointFile, "read_at", fail)
    assert not sending.start()
    assert not sending.sender.inboxes()


def test_checkpoint_that_is_cut_off_during_its_transfer_fails_only_the_transfer(sending: Sending) -> None:
    assert sending.start()
    os.truncate(sending.path, CHUNK_BYTES)
    assert sending.outcome_of(wire.encode(PieceReply(7, 2, CHUNK_BYTES, MORE))) == [(1, False)]


# -- requests for files, on the same sockets ---------------------------------------------------------------------------
REQUEST = FileRequest(FILE, 0, 4)


def test_only_well_formed_requests_of_reachable_members_get_a_file(bench: Bench) -> None:
    peer = bench.leader()
    bench.cut.add(3)
    stranger, cut_off = Envelope(wire.PROTOCOL, "c-2", 2, 1, 1, 1, 1), Envelope(wire.PROTOCOL, CLUSTER, 3, 1, 1, 1, 1)
    other = FileRequest(FILE, 4, 4)
    for envelope, request in ((stranger, other), (cut_off, other), (PEER, "garbage"), (PEER, REQUEST)):
        peer.send_multipart((wire.encode(envelope), wire.encode(request)))
    until(lambda: bench.receiver.receive(8, 0, 0) or peer.poll(0))
    assert peer.recv_multipart() == [wire.encode(FileReply(REQUEST, ABSENT)), b""]
    assert bench.receiver.dropped == 3


def test_no_file_passes_a_cut_network_and_malformed_answers_are_dropped(bench: Bench, sending: Sending) -> None:
    answers, looks = [], []
    files = SimpleNamespace(answered=lambda *answer: answers.append(answer))
    links = FileLinks(bench.context, None, PEER, files, lambda peer: looks.append(peer) or peer in bench.cut)
    links.connect({1: sending.endpoint})
    try:
        bench.cut.add(1)
        assert not links.request(1, REQUEST) and not links.request(9, REQUEST) and not links.is_open
        bench.cut.clear()
        assert links.request(1, REQUEST)
        identity, (inbox,) = sending.follower.recv_multipart()[0], links.inboxes()
        reply = FileReply(REQUEST, INTACT)
        bench.cut.add(1)
        looks.clear()
        sending.follower.send_multipart((identity, wire.encode(reply), b"lost"))
        until(lambda: links.receive([inbox.fd]) or looks)
        bench.cut.clear()
        for parts in ([b"one part"], [b"garbage", b"data"], [wire.encode(reply), b"data"]):
            sending.follower.send_multipart((identity, *parts))
        until(lambda: links.receive([inbox.fd]) or answers)
        assert answers == [(1, reply, b"data")]
    finally:
        links.close()
