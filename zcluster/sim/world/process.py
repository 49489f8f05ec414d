"""The processes of a world: their state, and the loop that drives each replica.

    Node                  a data directory, and the process that serves from it: plain state
    Life                  one process, from its start to its end, and what has arrived for its next turn
    Driver                drives the `node.loop` of each process, over the clock, the links and the disks of a world
    CheckpointTransfer    what `node.connections` does with sockets and threads, by `node.snapshot_transfer`'s rules
    SimulatedFileLoop     the same for the files that services own, with a `SimulatedDiskThread` for each thread

A node that is busy takes what arrives meanwhile in its next turn. A sync takes time: a fast one blocks the process, and
during a slow one turns go on, as the server's watchdog runs them. Checkpoints and their transfers run beside the turns.
`cluster` starts and ends the processes.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from random import Random
from typing import TYPE_CHECKING, Any, Final, NamedTuple, TypeVar

import msgspec

from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.staging import Cue
from zcluster.base.types import MS, NEVER, Entry, Index, Nanoseconds, ReplicaId, SnapshotMeta, Term
from zcluster.config import ClusterSpec
from zcluster.consensus.api import AnyMessage, CoreSettings, HeartbeatReply, InstallSnapshot, Load, TimeoutNow
from zcluster.consensus.core import Core
from zcluster.consensus.raft import Raft
from zcluster.errors import Busy, NotLeader, StorageError
from zcluster.machines.api import Machine, Snapshot
from zcluster.node import snapshot_transfer as transfer
from zcluster.node import start
from zcluster.node.effects import Effects
from zcluster.node.files.effects import UNWRITTEN_BYTES_MAX
from zcluster.node.files.fetch import FileReply, FileRequest
from zcluster.node.files.keeper import NodeFiles
from zcluster.node.invariants import check_invariants
from zcluster.node.loop import Loop, LoopInputs, Request
from zcluster.node.replica import Replica
from zcluster.node.stage import take_step, without_entries
from zcluster.sim.checkers.recovery import LogModel
from zcluster.sim.checkers.replicas import Checkers
from zcluster.sim.world import Violation, World
from zcluster.sim.world.change_table import SimulatedTableWriter
from zcluster.sim.world.disk import SimulatedDisk
from zcluster.sim.world.network import Network
from zcluster.storage.checkpoint import CheckpointWriter
from zcluster.storage.files import FileDirectory
from zcluster.storage.policy import BUFFERED
from zcluster.storage.recover import Store
from zcluster.storage.writer import Completion, InlineWriter

if TYPE_CHECKING:
    from zcluster.consensus import EngineClass

AMPLE_BYTES: Final = 16 << 20
"""More than any simulated log has."""
SLOW_SYNC: Final[Nanoseconds] = 15 * MS
SLOW_SHARE: Final = 0.3
"""Of the syncs that take less than SLOW_SYNC, those during which turns go on all the same."""
OVERDUE_TURNS_MAX: Final = 2000
"""A process spins if so many turns in a row apply nothing and leave its deadline in the past."""

T = TypeVar("T")
Received = tuple[ReplicaId, int, bytes]


class Options(msgspec.Struct, kw_only=True):
    """The construction and speed of a world's nodes.

    Attributes:
        service: the time from one turn of a node to the next.
        disk: the shortest and longest time of one write with its sync.
        drift: by replica, the nanoseconds that its clock gains in a second.
        notices_lost: the share of notices of exits that are lost.
        upgraded_at: processes that start earlier run older code, which knows the cluster versions up to `old_version`.
        cached_reads: the replicas write the change table.
    """

    spec: ClusterSpec
    core: CoreSettings
    core_class: EngineClass = Raft
    new_machine: Callable[[ClusterSpec], Machine] = start.new_machine
    service: Nanoseconds = MS // 10
    disk: tuple[Nanoseconds, Nanoseconds] = (MS // 10, MS // 2)
    chunk_bytes: int = 2048
    unwritten_bytes_max: int = UNWRITTEN_BYTES_MAX
    sector: int = 512
    drift: dict[ReplicaId, int] = {}
    notices_lost: float = 0.0
    upgraded_at: Nanoseconds = 0
    old_version: int = 1
    cached_reads: bool = False


class Capture:
    """A checkpoint being written."""

    __slots__ = ("chunks", "files", "meta", "size_bytes", "writer")

    def __init__(self, meta: SnapshotMeta, chunks: Iterator[bytes], files: Sequence[OwnedFile]) -> None:
        self.files = files
        self.meta = meta
        self.chunks = chunks
        self.writer: CheckpointWriter | None = None
        self.size_bytes = 0


class Life:
    """One process. Its lists hold the inputs of the next turn."""

    loop: Loop
    files: NodeFiles
    file_loop: SimulatedFileLoop

    def __init__(self, node: Node, store: Store, writer: InlineWriter, incarnation: int, replica: Replica) -> None:
        self.node = node
        self.store = store
        self.writer = writer
        self.incarnation = incarnation
        self.replica = replica
        self.received: list[Received] = []
        self.requests: list[Request] = []
        self.pieces: list[tuple[Any, ReplicaId, int, transfer.Piece, bytes]] = []
        self.events: list[Callable[[Nanoseconds], None]] = []
        self.file_inputs: list[Callable[[], None]] = []
        self.installing: tuple[Any, ReplicaId, int, transfer.Piece] | None = None
        self.watched: dict[ReplicaId, int] = {}
        self.clients: dict[bytes, None] = {}
        self.sending: dict[ReplicaId, transfer.OutgoingTransfer] = {}
        self.incoming: transfer.IncomingTransfer | None = None
        self.capture: Capture | None = None
        self.table_writer: SimulatedTableWriter | None = None
        self.is_syncing = False  # between `Loop.turn` and `Loop.after_sync`
        self.is_blocked = False  # by that sync
        self.is_helper_busy = False
        self.has_input = False
        self.due: Nanoseconds = 0  # by its own clock
        self.overdue_turns = 0
        self.applied_before = 0  # the index before this turn
        self.errors = node.disk.errors
        self.turn_pending = False
        self.free_at: Nanoseconds = 0
        self.wake_at: Nanoseconds = NEVER


class Copy(NamedTuple):
    """A copy of a node's disk, and the last incarnation that had started from it."""

    disk: SimulatedDisk
    incarnation: int


class Node:
    """A data directory and its process.

    Attributes:
        out: the reason why it never starts again.
        joined: it was added after the cluster's creation.
        idle_since: when its process stopped or was paused, and so ceased to sync.
        boot: the machine's boot in which its last process started.
    """

    def __init__(self, replica: ReplicaId, name: str, disk: SimulatedDisk, *, joined: bool = False) -> None:
        self.id = replica
        self.name = name
        self.disk = disk
        self.life: Life | None = None
        self.log_model = LogModel(name)
        self.copies: list[Copy] = []
        self.boot = 0
        self.created = False
        self.joined = joined
        self.paused = False
        self.damaged_files: set[str] = set()  # paths of owned files that a fault has damaged or removed
        self.rotten = False  # a file was damaged under a running process
        self.idle_since: Nanoseconds = NEVER
        self.out = ""
        self.crash_keeps: str | None = None  # of the unsynced data, in a crash in the middle of a call
        self.wall_offset_ms = 0
        self.late: Nanoseconds = 0
        self.slow_disk: Nanoseconds = 0
        self.slow_install: Nanoseconds = 0
        self.drift = 0
        self.trimmed: Index = 0  # each of its processes forgets the log up to here


# -- the loop ---------------------------------------------------------------------------------------------------------


WALL_MS: Final = 1_800_000_000_000

_decode = msgspec.msgpack.Decoder(AnyMessage).decode
_encode = msgspec.msgpack.Encoder().encode


def core_of(life: Life) -> Core:
    core = life.replica.core
    assert isinstance(core, Core)
    return core


class _Origin(NamedTuple):
    sender: ReplicaId
    incarnation: int


class _Environment:
    """The `node.loop.LoopEnvironment` of one process."""

    def __init__(self, world: World, driver: Driver, life: Life) -> None:
        self._world = world
        self._driver = driver
        self._life = life

    def wall_ms(self) -> int:
        return WALL_MS + self._world.now // MS + self._life.node.wall_offset_ms

    def answer(self, request: Request, now: Nanoseconds) -> bool:
        client, kind, number, body = request
        if kind == wire.STAGE:
            with suppress(Busy, NotLeader):
                take_step(self._life.replica, msgspec.msgpack.decode(body, type=Cue), (client, number), now)
        return kind == wire.STAGE

    def feed_events(self, now: Nanoseconds) -> None:
        events, self._life.events = self._life.events, []
        for event in events:
            event(now)

    def work_between_turns(self) -> Nanoseconds:
        return NEVER

    def prepare(self, out: Effects) -> None:
        for batch in out.writes:
            self._driver.checkers.submitted(self._life.node.id, batch)
            self._life.node.log_model.submitted(batch)

    def observe(self, now: Nanoseconds, completion: Completion, overslept: Nanoseconds) -> None:
        self._driver.on_turn(self._life)

    def report_handover(self, code: str, why: str) -> None:
        self._world.trace.add(self._world.now, self._life.node.id, code)

    def exports_from(self) -> Index:
        return NEVER

    def send_messages(self, messages: list[tuple[ReplicaId, AnyMessage]]) -> None:
        driver, life, me = self._driver, self._life, self._life.node.id
        encoded, body = None, b""
        for to, message in messages:
            lost_kinds, lost_from = driver.network.dropped(me, to)
            message = without_entries(message, lost_from)
            if message is not encoded:
                encoded, body = message, _encode(message)
            if type(message) is HeartbeatReply:
                driver.checkers.answered_at[me, to] = self._world.now
            elif type(message) is TimeoutNow:
                driver.checkers.handed_over[me] = core_of(life), message.term
            driver.checkers.sent(me, to, message)
            if type(message).__name__ not in lost_kinds:
                driver.network.send(me, to, driver.peer_arrived, to, (me, life.incarnation, body))

    def send_replies(self, replies: list[tuple[bytes, bytes, bytes]]) -> None:
        for client, head, body in replies:
            self._driver.on_reply(client, self._life.node.id, head, body)

    def announce(self, leader: ReplicaId, term: Term) -> None:
        head, body = wire.pack_head(wire.LEADER, 0), wire.encode([leader, term])
        for client in self._life.clients:
            self._driver.on_reply(client, self._life.node.id, head, body)

    def send_snapshot(self, to: ReplicaId, meta: SnapshotMeta) -> None:
        lost_kinds, lost_from = self._driver.network.dropped(self._life.node.id, to)
        now = self._driver.local_time(self._life.node)
        if InstallSnapshot.__name__ in lost_kinds or meta.index >= lost_from:
            self._life.replica.core.snapshot_status(to, False, now)
        else:
            self._driver.transfers.send(self._life, to, meta, now)

    def load_entries(self, load: Load) -> None:
        self._driver.schedule_load(self._life, load)

    def write_checkpoint(self, meta: SnapshotMeta, snapshot: Snapshot) -> None:
        self._driver.begin_capture(self._life, Capture(meta, snapshot.chunks(), snapshot.files))

    def work_out_digest(self, index: Index, snapshot: Snapshot) -> None:
        *_, digest = snapshot.digest()
        self._life.replica.digest_done(index, digest)


class Driver:
    """Drives the loops of all nodes.

    Attributes:
        guard: runs code of a process, and handles a crash in it.
        on_reply: called with every answer to a client.
        on_turn: called after every whole turn.
        is_held: elections are held.
        exited: (replica, incarnation) of each process whose exit the kernel knows.
        old_code: the processes that run older code, each with the newest cluster version that it knows.
        loss_terms: the loss term in each process's envelope.
    """

    def __init__(
        self,
        world: World,
        network: Network,
        checkers: Checkers,
        options: Options,
        nodes: Mapping[ReplicaId, Node],
        guard: Callable[..., None],
        draw: Random,
    ) -> None:
        self.on_reply: Callable[[bytes, ReplicaId, bytes, bytes], None] = _nothing
        self.on_turn: Callable[[Life], None] = _nothing
        self.exited: dict[tuple[ReplicaId, int], None] = {}
        self.old_code: dict[tuple[ReplicaId, int], int] = {}
        self.loss_terms: dict[tuple[ReplicaId, int], Term] = {}
        self.is_held = False
        self.guard = guard
        self._world = world
        self.network = network
        self.checkers = checkers
        self._options = options
        self.nodes = nodes
        self._random = draw
        self._stalls = world.random("stalls")
        self.transfers = CheckpointTransfer(world, network, nodes, options, self, draw)

    def local_time(self, node: Node) -> Nanoseconds:
        """Return the time on the node's own clock."""
        now = self._world.now
        return now + now * node.drift // 1_000_000_000 if node.drift else now

    def add_files(self, life: Life) -> None:
        """Give a new process the keeper of its services' files."""
        world, store, options = self._world, life.store, self._options
        life.replica.unwritten.bytes_max = options.unwritten_bytes_max
        life.file_loop = SimulatedFileLoop(world, self, life)
        writer, reader = (SimulatedDiskThread(world, self, life, partial(self._disk_time, life.node)) for _ in "wr")
        directory = FileDirectory(life.node.disk, store.directory)
        life.files = NodeFiles(
            life.replica, directory, store.checkpoints, life.file_loop, writer, reader, options.chunk_bytes
        )

    def begin(self, life: Life) -> None:
        """Run the first turn of a process that has just started."""
        environment, clock = _Environment(self._world, self, life), partial(self.local_time, life.node)
        life.loop = Loop(life.replica, life.store, life.writer, life.files, environment, clock)
        life.files.start()
        if self.is_held:
            core_of(life).hold(True, clock())
        core_of(life).trim(life.node.trimmed)
        self.guard(life, self._turn, life)

    def hold(self, is_held: bool) -> None:
        """Hold elections, or end the hold. Each process learns of that in its next turn."""
        if is_held != self.is_held:
            self.is_held = is_held
            for life in [node.life for node in self.nodes.values() if node.life is not None]:
                life.events.append(partial(core_of(life).hold, is_held))
                self.poke(life)

    # -- turns --------------------------------------------------------------------------------------------------------

    def poke(self, life: Life) -> None:
        """Schedule a turn for a new input: now, or when the previous turn is over."""
        life.has_input = True
        if life.turn_pending or life.node.paused or life.is_blocked:
            return
        if self._world.now >= life.free_at:
            self.guard(life, self._turn, life)
        else:
            life.turn_pending = True
            self._world.at(life.free_at, self._late_turn, life)

    def _late_turn(self, life: Life) -> None:
        life.turn_pending = False
        if life.node.life is life:
            self.poke(life)

    def _turn(self, life: Life) -> None:
        inputs = self._take_inputs(life)
        self.checkers.check_read_index(life.node.id, core_of(life), inputs.now)
        life.free_at = self._world.now + self._options.service
        if life.is_syncing:
            life.loop.turn_during_sync(inputs)
        elif life.loop.turn(inputs):
            self._begin_sync(life)
        self._end_turn(life)

    def _take_inputs(self, life: Life) -> LoopInputs:
        """Read what has arrived, as `node.server` does."""
        is_plain = not (life.file_inputs or life.pieces or life.events)
        while life.file_inputs:
            life.file_inputs.pop(0)()
        if life.pieces:
            self.transfers.take_pieces(life)
        messages: list[tuple[_Origin, AnyMessage]] = []
        for sender, incarnation, body in life.received:
            messages.append((_Origin(sender, incarnation), _decode(body)))
            if incarnation > life.watched.get(sender, -1):
                life.watched[sender], is_plain = incarnation, False
                version = self.old_code.get((sender, incarnation), wire.VERSION)
                life.replica.meet_peer(sender, version, shares_clock=not self._options.drift)
                life.replica.jumps.note_loss(self.loss_terms[sender, incarnation])
                if (sender, incarnation) in self.exited:
                    life.events.append(partial(life.replica.peer_lost, sender, incarnation))
        inputs = LoopInputs(self.local_time(life.node), messages, life.requests, 0, is_plain)
        life.received, life.requests, life.has_input = [], [], False
        return inputs

    def _end_turn(self, life: Life) -> None:
        """Run the checkers, and let the process sleep until its next deadline."""
        node = life.node
        self.checkers.stepped(node.id, core_of(life))
        check_invariants(life.replica)
        if life.is_blocked:
            return
        life.due = life.loop.next_deadline(is_syncing=life.is_syncing)
        if life.replica.gathering.is_pausing:
            life.free_at = max(life.free_at, self._world.now + life.due - self.local_time(node))
        is_spinning = life.due <= self.local_time(node) and life.replica.applied.index == life.applied_before
        life.applied_before = life.replica.applied.index
        life.overdue_turns = life.overdue_turns + 1 if is_spinning else 0
        if life.overdue_turns > OVERDUE_TURNS_MAX:
            raise Violation("busy loop", f"the deadline of {node.name} stays in the past")
        self._schedule_wake(life)

    def _schedule_wake(self, life: Life) -> None:
        """Schedule the process's next wake-up. At most one is pending, and an early one schedules the next."""
        node, due = life.node, life.due
        if node.drift:
            due = due * 1_000_000_000 // (1_000_000_000 + node.drift) + 1
        if node.late and due > self._world.now:
            due += self._random.randrange(node.late)
        if due < life.wake_at:
            life.wake_at = due
            self._world.at(due, self._wake, life, due)

    def _wake(self, life: Life, due: Nanoseconds) -> None:
        if life.node.life is not life or due != life.wake_at:
            return
        life.wake_at = NEVER
        if life.node.paused or life.is_blocked:
            return
        if self.local_time(life.node) >= life.due:
            self._world.trace.add(self._world.now, life.node.id, "deadline")
            self.poke(life)
        else:
            self._schedule_wake(life)

    # -- what arrives -------------------------------------------------------------------------------------------------

    def peer_arrived(self, to: ReplicaId, received: Received) -> None:
        life = self.nodes[to].life
        if life is not None:
            self._world.trace.add(self._world.now, to, "message", received[2])
            life.received.append(received)
            self.poke(life)

    def client_arrived(self, to: ReplicaId, request: Request) -> None:
        life = self.nodes[to].life
        if life is not None:
            self._world.trace.add(self._world.now, to, "request", request[3])
            life.clients[request[0]] = None
            life.requests.append(request)
            self.poke(life)

    # -- the disk -----------------------------------------------------------------------------------------------------

    def _disk_time(self, node: Node) -> Nanoseconds:
        low, high = self._options.disk
        span = low + self._random.randrange(high - low + 1)
        return span + self._random.randrange(node.slow_disk) if node.slow_disk else span

    def schedule_load(self, life: Life, load: Load) -> None:
        """Read entries back from the log's files, after the time that the disk takes."""
        self._world.after(self._disk_time(life.node), self._load, life, load)

    def _load(self, life: Life, load: Load) -> None:
        if life.node.life is not life:
            return
        self._world.trace.add(self._world.now, life.node.id, "load")
        result: list[Entry] | StorageError
        try:
            result = life.store.log_reader.read(load.first, load.stop)
        except StorageError as error:
            result = error
            harmed = life.node.disk.errors != life.errors or life.node.rotten
            covered = life.replica.checkpoints.index  # the files may be trimmed up to here
            if not harmed and covered < load.first and core_of(life).log.loads.awaits(load):
                raise Violation("storage", f"{life.node.name} cannot read its own log: {error}") from error
        life.events.append(lambda now: life.replica.loaded(load, result))
        self.poke(life)

    def _begin_sync(self, life: Life) -> None:
        """Let the log writer work, after the time that this takes. A buffered one leaves the disk to its helper."""
        is_buffered = self._options.spec.settings.durability.startswith(BUFFERED)
        span = self._options.service if is_buffered else self._disk_time(life.node)
        life.is_syncing = True
        life.is_blocked = span < SLOW_SYNC and self._stalls.random() >= SLOW_SHARE
        self._world.after(span, self._when_awake, life, self._end_sync)

    def _when_awake(self, life: Life, action: Callable[[Life], None]) -> None:
        if life.node.life is not life:
            return
        if life.node.paused:
            self._world.after(ASLEEP, self._when_awake, life, action)
        else:
            self.guard(life, action, life)

    def _end_sync(self, life: Life) -> None:
        self._world.trace.add(self._world.now, life.node.id, "disk")
        life.writer.pump()
        self._writer_worked(life)
        if not life.is_blocked and self._stalls.random() < SLOW_SHARE:
            self._turn(life)  # the watchdog's last turn sees the result first
        life.is_syncing = life.is_blocked = False
        life.loop.after_sync()
        self._end_turn(life)
        if life.has_input:
            self.poke(life)

    def _writer_worked(self, life: Life) -> None:
        """Tell the checkers what the log writer reports, and schedule the next step of its helper thread."""
        completion = life.writer.completed()
        self.checkers.persisted(life.node.id, completion.seq)
        life.node.log_model.acknowledged(completion.seq, all_synced=not completion.unsynced_bytes)
        if life.writer.has_background_work and not life.is_helper_busy:
            life.is_helper_busy = True
            self._world.after(self._disk_time(life.node), self._when_awake, life, self._step_helper)

    def _step_helper(self, life: Life) -> None:
        self._world.trace.add(self._world.now, life.node.id, "background sync")
        life.is_helper_busy, before = False, life.writer.completed()
        life.writer.background_step()
        self._writer_worked(life)
        if life.writer.completed() is not before or not life.writer.has_background_work:
            life.events.append(_nothing)  # the helper wakes the loop
            self.poke(life)

    def begin_capture(self, life: Life, capture: Capture) -> None:
        life.capture = capture
        self._world.after(self._random.randrange(MS), self._capture_step, life, capture)

    def _capture_step(self, life: Life, capture: Capture) -> None:
        if life.node.life is not life or life.capture is not capture:
            return
        if life.node.paused:
            self._world.after(ASLEEP, self._capture_step, life, capture)
        else:
            self.guard(life, self._write_checkpoint, life, capture)

    def _write_checkpoint(self, life: Life, capture: Capture) -> None:
        """Write one slice of a checkpoint. A disk failure aborts only the checkpoint."""
        error: Exception | None = None
        try:
            if capture.writer is None:
                capture.writer = CheckpointWriter(
                    life.node.disk, life.store.checkpoints, capture.meta, self._options.spec.cluster_id, capture.files
                )
            chunk = next(capture.chunks, None)
            if chunk is not None:
                capture.writer.write(chunk)
                capture.size_bytes += len(chunk)
                self._world.after(self._random.randrange(2 * MS), self._capture_step, life, capture)
                return
            _check_files_are_durable(life, capture.files)
            capture.writer.finish()
        except StorageError as failed:
            if life.node.disk.errors == life.errors:
                raise
            error = failed
            if capture.writer is not None:
                capture.writer.abort()
        close = getattr(capture.chunks, "close", None)
        if close is not None:
            close()
        life.capture = None
        self._world.trace.add(self._world.now, life.node.id, "checkpoint")
        life.events.append(partial(life.replica.checkpoint_done, capture.meta, error, size_bytes=capture.size_bytes))
        self.poke(life)


def _check_files_are_durable(life: Life, files: Iterable[OwnedFile]) -> None:
    """Check the files that a checkpoint names, just before it is published.

    Raises:
        Violation: One of them is not durable.
    """
    node = life.node
    for path in map(str, map(FileDirectory(node.disk, life.store.directory).path_of, files)):
        if path not in node.disk.durable and path not in node.damaged_files:
            raise Violation("files", f"{node.name} publishes a checkpoint before {path} is durable")


def _nothing(*_: Any) -> None:
    """Ignore an event."""


# -- checkpoints on their way -----------------------------------------------------------------------------------------


ASLEEP: Final[Nanoseconds] = 10 * MS  # a paused process is looked at again after so long


class CheckpointTransfer:
    """The checkpoint transfers of all nodes of a world."""

    def __init__(
        self,
        world: World,
        network: Network,
        nodes: Mapping[ReplicaId, Node],
        options: Options,
        driver: Driver,
        draw: Random,
    ) -> None:
        self._world = world
        self._network = network
        self._nodes = nodes
        self._options = options
        self._driver = driver
        self._random = draw

    def send(self, life: Life, to: ReplicaId, meta: SnapshotMeta, now: Nanoseconds) -> None:
        """Begin to send a checkpoint to a peer, in place of any transfer to it that is under way."""
        former = life.sending.pop(to, None)
        if former is not None:
            former.close()
        outgoing = transfer.open_outgoing(
            life.node.disk, life.store.checkpoints, meta, life.replica.core.term, now, self._options.chunk_bytes
        )
        if outgoing is None:
            life.replica.snapshot_status(to, False, now)
            return
        life.sending[to] = outgoing
        self._push(life, to, outgoing)
        self._world.after(transfer.SILENCE_MAX + MS, self._check_silence, life, to, outgoing)

    def _push(self, life: Life, to: ReplicaId, outgoing: transfer.OutgoingTransfer) -> None:
        """Send as many pieces as the transfer allows now. A read error ends the transfer as failed."""
        try:
            while (following := outgoing.next_piece()) is not None:
                piece, data = following
                self._network.stream(life.node.id, to, self._piece_arrived, life, to, piece, data, outgoing)
                outgoing.sent(len(data))
        except StorageError:
            self._end_sending(life, to, outgoing, False)

    def _end_sending(self, life: Life, to: ReplicaId, outgoing: transfer.OutgoingTransfer, ok: bool) -> None:
        if life.sending.get(to) is outgoing:
            del life.sending[to]
            outgoing.close()
            life.events.append(partial(life.replica.snapshot_status, to, ok))

    def _check_silence(self, life: Life, to: ReplicaId, outgoing: transfer.OutgoingTransfer) -> None:
        """End a transfer as failed if its receiver has been silent for too long, or else look again later."""
        if life.node.life is not life or life.sending.get(to) is not outgoing:
            return
        if outgoing.is_silent(self._driver.local_time(life.node)):
            self._end_sending(life, to, outgoing, False)
            self._driver.poke(life)
        else:
            left = outgoing.heard + transfer.SILENCE_MAX - self._driver.local_time(life.node)
            self._world.after(left + MS, self._check_silence, life, to, outgoing)

    def _piece_arrived(
        self, sender: Life, to: ReplicaId, piece: transfer.Piece, data: bytes, outgoing: transfer.OutgoingTransfer
    ) -> None:
        life = self._nodes[to].life
        if life is not None:
            self._world.trace.add(self._world.now, to, "piece", data)
            life.pieces.append(((sender, outgoing), sender.node.id, sender.incarnation, piece, data))
            self._driver.poke(life)

    def take_pieces(self, life: Life) -> None:
        """Hand the pieces that have arrived to the receiving side, and answer them or begin the installation."""
        pieces, life.pieces = life.pieces, []
        incoming = life.incoming
        assert incoming is not None
        leader, now = life.replica.core.leader, self._driver.local_time(life.node)
        for source, sender, incarnation, piece, data in pieces:
            verdict = incoming.take(source, sender, incarnation, piece, data, leader=leader, now=now)
            if verdict is not None:
                self._answer(life, source, piece, incoming.offset, verdict)
            else:
                keep_alive = partial(self._answer, life, source, piece, piece.size, transfer.MORE)
                incoming.gather(keep_alive, partial(self._begin_install, life, (source, sender, incarnation, piece)))

    def _begin_install(self, life: Life, installing: tuple[Any, ReplicaId, int, transfer.Piece]) -> None:
        life.installing = installing
        self._world.after(self._random.randrange(MS, 5 * MS + life.node.slow_install), self._finish_install, life)

    def _answer(self, life: Life, source: Any, piece: transfer.Piece, offset: int, verdict: int) -> None:
        sender, outgoing = source
        answer = transfer.reply_to(piece, offset, verdict)
        self._network.stream(life.node.id, sender.node.id, self._answer_arrived, sender, life.node.id, outgoing, answer)

    def _answer_arrived(
        self, life: Life, to: ReplicaId, outgoing: transfer.OutgoingTransfer, answer: transfer.PieceReply
    ) -> None:
        if life.node.life is not life or life.sending.get(to) is not outgoing:
            return
        if life.node.paused:
            self._world.after(ASLEEP, self._answer_arrived, life, to, outgoing, answer)
            return
        self._world.trace.add(self._world.now, life.node.id, "answer")
        verdict = outgoing.answered(answer, self._driver.local_time(life.node))
        if verdict is None:
            self._driver.guard(life, self._push, life, to, outgoing)
        else:
            self._end_sending(life, to, outgoing, verdict)
        if life.node.life is life and life.events:
            self._driver.poke(life)

    def _finish_install(self, life: Life) -> None:
        if life.node.life is not life:
            return
        if life.node.paused:
            self._world.after(ASLEEP, self._finish_install, life)
        else:
            self._driver.guard(life, self._install, life)

    def _install(self, life: Life) -> None:
        """Complete a received checkpoint and answer its sender. If it is valid, the replica installs it in its next
        turn.
        """
        assert life.installing is not None and life.incoming is not None
        source, sender, incarnation, piece = life.installing
        life.installing = None
        machine = life.incoming.finish()
        life.incoming.finished()
        verdict = transfer.REFUSED if machine is None else transfer.DONE
        self._answer(life, source, piece, life.incoming.offset, verdict)
        self._world.trace.add(self._world.now, life.node.id, "installed" if machine is not None else "not a checkpoint")
        if machine is not None:
            message = InstallSnapshot(piece.term, piece.meta)
            life.events.append(partial(life.replica.install, sender, incarnation, message, machine))
            self._driver.poke(life)


# -- the files that services own --------------------------------------------------------------------------------------


class SimulatedDiskThread:
    """A `node.files.local.DiskQueue`. A job runs as one event after `duration`; the disk may end the process in it."""

    def __init__(self, world: World, driver: Driver, life: Life, duration: Callable[[], Nanoseconds]) -> None:
        self._world = world
        self._driver = driver
        self._life = life
        self._duration = duration
        self._jobs: deque[tuple[Callable[[], Any], Callable[[Any], None]]] = deque()

    def submit(self, job: Callable[[], T], done: Callable[[T | StorageError], None]) -> None:
        self._jobs.append((job, done))
        if len(self._jobs) == 1:
            self._world.after(self._duration(), self._step)

    def _step(self) -> None:
        life = self._life
        if life.node.life is not life:
            return
        if life.node.paused:
            self._world.after(ASLEEP, self._step)
            return
        self._world.trace.add(self._world.now, life.node.id, "file")
        self._driver.guard(life, self._run)
        if life.node.life is life:
            self._driver.poke(life)

    def _run(self) -> None:
        job, done = self._jobs.popleft()
        try:
            self._life.file_inputs.append(partial(done, job()))
        except StorageError as error:
            self._life.file_inputs.append(partial(done, error))
        if self._jobs:
            self._world.after(self._duration(), self._step)


class SimulatedFileLoop:
    """The `node.files.local.FileLoop` of one process. `events` holds its reports."""

    def __init__(self, world: World, driver: Driver, life: Life) -> None:
        self.events: list[tuple[str, dict[str, Any]]] = []
        self._world = world
        self._driver = driver
        self._life = life

    def now(self) -> Nanoseconds:
        return self._driver.local_time(self._life.node)

    def peers(self) -> Sequence[ReplicaId]:
        return [node.id for node in self._driver.nodes.values() if node is not self._life.node and not node.out]

    def request_file(self, peer: ReplicaId, request: FileRequest) -> None:
        self._driver.network.stream(self._life.node.id, peer, self._request_arrived, peer, request)

    def files_in_transfer(self) -> Iterable[OwnedFile]:
        return [file for outgoing in self._life.sending.values() for file in outgoing.files]

    def send_replies(self, replies: list[tuple[bytes, bytes, bytes]]) -> None:
        for client, head, body in replies:
            self._driver.on_reply(client, self._life.node.id, head, body)

    def report(self, event: str, **facts: Any) -> None:
        self._world.trace.add(self._world.now, self._life.node.id, event)
        self.events.append((event, facts))

    def _request_arrived(self, peer: ReplicaId, request: FileRequest) -> None:
        server = self._driver.nodes[peer].life
        if server is not None:
            send = partial(self._driver.network.stream, peer, self._life.node.id, self._reply_arrived, peer)
            server.file_inputs.append(partial(server.files.serve, request, send))
            self._driver.poke(server)

    def _reply_arrived(self, peer: ReplicaId, reply: FileReply, data: bytes) -> None:
        life = self._life
        if life.node.life is life:
            life.file_inputs.append(partial(life.files.answered, peer, reply, data))
            self._driver.poke(life)
