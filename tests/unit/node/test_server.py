"""The node's event loop runs with its real components, except for a log writer that the test controls."""

from __future__ import annotations

import errno
import gc
import os
import shutil
import tempfile
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest
import zmq

from tests.polling import until
from tests.unit.node.recording import Recording
from zcluster import events as event_log
from zcluster.base import wire
from zcluster.base.types import KIND_NOOP, MS, NEVER, Configuration, Divergence, Entry, Index, SnapshotMeta, WriteBatch
from zcluster.config import CLIENT, ClusterSpec, NodeSpec, make_settings, save_spec
from zcluster.consensus.api import Heartbeat, InstallSnapshot, Load
from zcluster.errors import StorageError
from zcluster.host.platform import Wakeup
from zcluster.host.platform.clock_identity import clock_id
from zcluster.machines.host import ClusterMachine
from zcluster.node import __main__ as node_main
from zcluster.node import server as server_module
from zcluster.node import start
from zcluster.node.disk_thread import DiskThread
from zcluster.node.histories import Diverged
from zcluster.node.kv.watches import SILENT_MAX
from zcluster.node.replica import Effects
from zcluster.node.server import Server
from zcluster.node.snapshot_transfer import Installed
from zcluster.node.start import new_replica, open_node_store
from zcluster.storage.disk import PosixDisk
from zcluster.storage.writer import Completion
from zcluster.transport.links import Envelope
from zcluster.transport.liveness import start_ticks
from zcluster.transport.sockets import make_socket

TURNS_MAX = 1000


class HandWriter:
    """A log writer whose disk is instant, and works only in `pump`."""

    def __init__(self) -> None:
        self.queue: list[WriteBatch] = []
        self.completion = Completion()
        self.trims: list[Callable[[], Index]] = []

    def submit(self, batch: WriteBatch) -> None:
        self.queue.append(batch)

    def next_deadline(self) -> int:
        return 0 if self.queue else NEVER

    def pump(self) -> None:
        while self.queue:
            self.completion = Completion(seq=self.queue.pop(0).seq)

    def completed(self) -> Completion:
        return self.completion

    def trim(self, clear: Callable[[], Index]) -> None:
        self.trims.append(clear)

    def watch(self, watcher: object) -> None:
        pass

    def close(self, clean: bool) -> None:
        pass


@pytest.fixture
def directory() -> Iterator[Path]:
    """Short enough for socket paths."""
    path = Path(tempfile.mkdtemp(dir="/tmp"))
    yield path
    shutil.rmtree(path)


@pytest.fixture
def writer() -> HandWriter:
    return HandWriter()


@pytest.fixture
def spec(directory: Path) -> ClusterSpec:
    return ClusterSpec(
        format=1,
        name="c",
        cluster_id="c-1",
        settings=make_settings(nodes=1),
        nodes=(NodeSpec("n1", 1),),
        socket_directory=str(directory),
        directory=str(directory),
    )


@pytest.fixture
def server(spec: ClusterSpec, writer: HandWriter) -> Iterator[Server]:
    """The only node of a new cluster."""
    disk = PosixDisk()
    store = open_node_store(disk, spec, "n1", create=True, boot_id="boot-1")
    machine = ClusterMachine(64, 1024, 16)
    made = Server(
        spec,
        "n1",
        disk=disk,
        store=store,
        writer=writer,  # type: ignore[arg-type]
        wakeup=Wakeup(),
        me=Envelope(wire.PROTOCOL, "c-1", 1, 1, 0, 1, 1),
        make_replica=lambda verify, name_of, now: new_replica(spec, store, machine, 1, verify, now, name_of=name_of),
        new_machine=lambda: ClusterMachine(64, 1024, 16),
    )
    yield made
    made._close()
    store.wal.close()


def run_until(server: Server, condition: Callable[[], bool]) -> None:
    for _ in range(TURNS_MAX):
        if condition():
            return
        server._turn()
    raise AssertionError("that never happens")


def finish_jobs(server: Server, thread: DiskThread) -> None:
    """Run the loop until it has the results of the jobs that a disk thread has now."""
    ended = []
    thread.after_jobs(lambda: ended.append(True))
    until(lambda: server._turn(0) or ended)


@pytest.mark.parametrize("is_captured", [False, True])
def test_a_received_checkpoint_frees_the_state_that_it_replaces(server, monkeypatch, request, is_captured) -> None:
    replica, arrived = server.replica, []

    def receive():
        meta = SnapshotMeta(replica.applied.index + 1, 1, replica.applied.configuration)
        arrived.append(Installed(2, 1, InstallSnapshot(1, meta), ClusterMachine(64, 1024, 16)))
        server.feed_events(0)
        for duty in replica.duties:
            duty.end_turn(replica)

    monkeypatch.setattr(server._receiver, "installed", arrived.pop)
    monkeypatch.setattr(
        replica, "install", lambda _, __, sent, machine, now: replica._replace_state(machine, sent.meta)
    )
    monkeypatch.setattr(replica, "_checkpoint_complete", lambda meta: None)
    receive()  # the fixture holds the first state
    keys = weakref.ref(replica.applied.machine.first._map)
    server._meter.describe(replica.applied.machine)
    if is_captured:
        server.work_out_digest(1, replica.applied.machine.capture())
    gc.freeze()  # as the start does
    request.addfinalizer(gc.freeze)  # as tests/conftest.py does
    receive()
    until(lambda: server.work_between_turns() and keys() is None)


def test_loop_never_sleeps_on_unwritten_batch(server: Server, writer: HandWriter) -> None:
    """What follows from a write may be another write: here the no-op of a leader whose own vote was the last needed."""
    look = server._poller._poll
    slept_on: list[int] = []

    def watched(timeout_ms: int) -> list[int]:
        if timeout_ms and writer.queue:
            slept_on.append(timeout_ms)
            timeout_ms = 0
        return look(timeout_ms)

    server._poller._poll = watched  # type: ignore[method-assign]
    run_until(server, lambda: server.replica.core.commit_index >= 1)
    assert not slept_on


@pytest.mark.shows(mistake="the clock is read before the batch")
def test_clock_is_read_after_last_message(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    """A process may be stopped between two messages; a lease must be judged by the time after that."""
    run_until(server, lambda: server.replica.core.commit_index >= 1)
    clock = [server_module.monotonic()]
    judged: list[int] = []
    receive, turn = server._clients.receive, server._loop.turn

    def receive_and_stop(limit: int) -> Any:
        requests = receive(limit)
        clock[0] += 3_600_000 * MS
        return requests

    def watched(inputs: Any) -> bool:
        if inputs.requests:
            judged.append(inputs.now)
        return turn(inputs)

    monkeypatch.setattr(server_module, "monotonic", lambda: clock[0])
    monkeypatch.setattr(server._clients, "receive", receive_and_stop)
    monkeypatch.setattr(server._loop, "turn", watched)
    before = clock[0]
    client = make_socket(server._connections.context, zmq.DEALER, connect=server._spec.endpoint("n1", CLIENT))
    client.setsockopt(zmq.SNDTIMEO, 20_000)
    client.send_multipart((wire.pack_head(wire.READ, 1), wire.encode((wire.LEASE, 0, [(wire.OP_GET, "k")]))))
    run_until(server, lambda: bool(judged))
    client.close()
    assert judged[0] >= before + 3_600_000 * MS


@pytest.mark.parametrize("turn", ["turn", "turn_during_sync"])
@pytest.mark.parametrize("overslept", [0, 5000 * MS])
def test_turn_gets_the_time_after_its_wait_and_the_length_of_a_pause(server, turn, overslept, monkeypatch) -> None:
    woken, given = [], []

    def poll(due, **_):
        woken.append(time.monotonic_ns())
        return [], overslept

    monkeypatch.setattr(server._poller, "poll", poll)
    monkeypatch.setattr(server._loop, turn, given.append)
    for _ in range(2):
        getattr(server, f"_{turn}")()
        inputs = given.pop()
        assert woken.pop() <= inputs.now <= server._loop._clock() <= server.now() <= time.monotonic_ns()
        assert (inputs.overslept, inputs.is_plain) == (overslept, not overslept)
    assert abs(server.wall_ms() / 1000 - time.time()) < 600


def test_loop_goes_on_during_a_stalled_sync_and_counts_nothing_as_durable(server, writer, monkeypatch) -> None:
    run_until(server, lambda: server.replica.applied.machine.version == wire.VERSION)
    server._turn(0)
    committed, has_turned = server.replica.core.commit_index, threading.Event()
    turn = server._loop.turn_during_sync

    def stall() -> None:
        server._wakeup.set()
        assert has_turned.wait(30)

    monkeypatch.setattr(server._loop, "turn_during_sync", lambda inputs: (turn(inputs), has_turned.set()))
    monkeypatch.setattr(writer, "pump", stall)
    server.replica.client_message(b"", wire.WRITE, 1, wire.leader_frame([[wire.OP_REGISTER]]), 0)
    server._turn(0)
    assert has_turned.is_set()
    assert server.replica.core.commit_index == committed


@pytest.mark.parametrize("is_dead", [False, True])
@pytest.mark.parametrize("shares_clock", [False, True])
def test_replica_hears_the_truth_about_a_peers_clock_and_death(server, shares_clock, is_dead, monkeypatch) -> None:
    ticks = start_ticks(os.getpid()) - is_dead  # the dead one had this pid before
    peer = Envelope(wire.PROTOCOL, "c-1", 2, 5, 1, os.getpid(), ticks, 3, clock=clock_id() if shares_clock else "other")
    met, lost = [], []
    monkeypatch.setattr(server._poller, "poll", lambda due, **_: ([server._peers.inbox.fd], 0))
    monkeypatch.setattr(server._peers, "receive", lambda limit: [(peer, Heartbeat(1, 0, 1))])
    monkeypatch.setattr(server.replica, "meet_peer", lambda *who, shares_clock: met.append((*who, shares_clock)))
    monkeypatch.setattr(server.replica, "peer_lost", lambda *facts: lost.append(facts))
    inputs = server._wait(0)
    server.feed_events(inputs.now)
    assert not inputs.is_plain
    assert met == [(2, 3, shares_clock and bool(clock_id()))]
    assert lost == [(2, 5, inputs.now)] * is_dead
    assert server.replica._verify_death(2, 5) == is_dead


def test_process_names_itself_and_counts_its_predecessors_promises_from_its_lock(spec, monkeypatch) -> None:
    moments = []
    lock, recovered_core = PosixDisk.lock, start.recovered_core

    def note_lock(disk, path):
        moments.append(time.monotonic_ns())
        return lock(disk, path)

    def note_end_of_predecessor(recovered, initial, locked_at):
        moments.append(locked_at)
        return recovered_core(recovered, initial, locked_at)

    monkeypatch.setattr(PosixDisk, "lock", note_lock)
    monkeypatch.setattr(start, "recovered_core", note_end_of_predecessor)
    monkeypatch.setattr(node_main, "_resume_garbage_collection", gc.enable)
    for name in ("sys.setswitchinterval", "raise_open_files", "marks.hold"):
        monkeypatch.setattr(f"{node_main.__name__}.{name}", lambda *_: None)
    for incarnation in (1, 2):
        server = node_main.prepare(spec, "n1", create=incarnation == 1)
        server._writer.close(clean=False)
        server._close()
        me = server._me
        assert (me.pid, me.start_ticks, me.clock) == (os.getpid(), start_ticks(os.getpid()), clock_id())
        assert me.incarnation == server.replica.core.incarnation == incarnation
        assert not server.replica._verify_death(2, 1)
    assert len(moments) == 4
    assert moments == sorted(moments)


def test_lone_write_is_synced_and_answered_before_the_upkeep(
    server: Server, writer: HandWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    run_until(server, lambda: server.replica.applied.machine.version == wire.VERSION)
    server._turn(0)
    steps: list[str] = []

    def record(owner: object, name: str) -> None:
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *arguments: (steps.append(name), method(*arguments))[1])

    record(writer, "pump")
    record(server, "send_replies")
    record(server.replica, "finish_turn")
    server.replica.client_message(b"", wire.WRITE, 1, wire.leader_frame([[wire.OP_REGISTER]]), 0)
    server._turn(0)
    assert steps == ["pump", "send_replies", "finish_turn"]


def test_old_checkpoints_are_pruned_outside_the_loop(
    server: Server, writer: HandWriter, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A directory's sync may take as long as a stalled disk likes."""
    run_until(server, lambda: server.replica.core.commit_index >= 1)

    def stalled(directory: Path) -> None:
        raise AssertionError("the loop would wait here")

    monkeypatch.setattr(server._disk, "fsync_directory", stalled)
    pruned = []
    monkeypatch.setattr("zcluster.node.loop.prune", lambda *_, **__: pruned.append(True) or 0)
    out = Effects()
    out.compacted = SnapshotMeta(1, 1, Configuration((1,)))
    server._loop._carry_out(out)
    assert not pruned
    assert [clear() for clear in writer.trims] == [1]


def test_new_member_is_connected_once_the_description_has_it(server: Server) -> None:
    run_until(server, lambda: server.replica.core.commit_index >= 1)
    out = Effects()
    out.configuration = Configuration((1,), (2,))
    server._loop._carry_out(out)  # there is no description (yet): it goes on, and looks again
    finish_jobs(server, server._lookups)
    assert set(server._peers._outbound) == set()
    assert server._addresses.refresh_at < NEVER
    save_spec(msgspec.structs.replace(server._spec, nodes=(NodeSpec("n1", 1), NodeSpec("n2", 2))))
    server._loop._carry_out(out)
    finish_jobs(server, server._lookups)
    assert set(server._peers._outbound) == {2}
    assert server._addresses.refresh_at == NEVER


def test_preferred_leader_follows_new_replica_id(server: Server, monkeypatch: pytest.MonkeyPatch) -> None:
    run_until(server, lambda: server.replica.core.commit_index >= 1)
    assert server.replica.core.is_leader
    assert server._spec.preferred_replica() == 0
    settings = make_settings(preferred_leader="n2")
    nodes = (NodeSpec("n1", 1), NodeSpec("n2", 7))
    save_spec(msgspec.structs.replace(server._spec, settings=settings, nodes=nodes))
    preferred: list[int] = []
    finish_jobs(server, server._lookups)
    monkeypatch.setattr(server._settings_look, "request", lambda: None)
    monkeypatch.setattr(server.replica, "prefer", preferred.append)
    out = Effects()
    out.configuration = Configuration((1,), (7,))
    server._loop._carry_out(out)
    finish_jobs(server, server._lookups)
    assert preferred == [7]


def test_description_of_successor_is_ignored(server: Server) -> None:
    """It was removed, and has not been told yet."""
    save_spec(msgspec.structs.replace(server._spec, nodes=(NodeSpec("n1", 5), NodeSpec("n2", 2))))
    out = Effects()
    out.configuration = Configuration((1, 2))
    server._loop._carry_out(out)
    finish_jobs(server, server._lookups)
    assert server._spec.replica_id("n1") == 1


def test_leader_is_logged_in_engine_words(server: Server, capfd: pytest.CaptureFixture[str]) -> None:
    server.announce(1, 2)
    server._addresses.spec = msgspec.structs.replace(server._spec, settings=make_settings(nodes=1, engine="paxos"))
    server.announce(1, (1 << 16) + 1)
    raft, paxos = capfd.readouterr().err.splitlines()
    assert raft.endswith(" n1 leader is n1, term 2")
    assert paxos.endswith(" n1 proposer is n1, ballot 1.1")


# -- requests and reports ----------------------------------------------------------------------------------------------
@pytest.fixture
def client(server: Server) -> Iterator[zmq.Socket[bytes]]:
    """A client of the server, which leads and has nothing left to write."""
    run_until(server, lambda: server.replica.applied.machine.version == wire.VERSION)
    server._turn(0)
    with make_socket(server._connections.context, zmq.DEALER, connect=server._spec.endpoint("n1", CLIENT)) as socket:
        socket.setsockopt(zmq.SNDTIMEO, 20_000)
        yield socket


def ask(server: Server, client: zmq.Socket[bytes], kind: int, body: bytes) -> tuple[int, Any]:
    """Return the kind and the content of the answer."""
    client.send_multipart((wire.pack_head(kind, 77), body))
    while True:
        until(lambda: server._turn(0) or client.poll(0))
        head, content = client.recv_multipart()
        answer, number = wire.HEAD.unpack(head)
        if number == 77:
            return answer, wire.decode(content)


@pytest.fixture
def events(directory: Path) -> Callable[[str], list[dict[str, Any]]]:
    """A function that returns the events of one name, once their thread has written any."""
    (directory / event_log.FILE).parent.mkdir()

    def written(name: str) -> list[dict[str, Any]]:
        def named() -> list[dict[str, Any]]:
            return [event for event in event_log.read(directory) if event["event"] == name]

        until(named)
        return named()

    return written


def test_status_describes_the_log_only_on_request(server, client) -> None:
    assert "log" not in ask(server, client, wire.STATUS, b"")[1]
    _, status = ask(server, client, wire.STATUS, wire.LOG_QUESTION.pack(1))
    last = status["last_index"]
    assert status["log"] == {"first": 1, "last": last, "durable": last, "runs": [[last, last, status["term"]]]}


def test_malformed_check_of_files_is_refused(server, client) -> None:
    kind, (code, _) = ask(server, client, wire.CHECK_FILES, wire.encode("all"))
    assert (kind, code) == (wire.FAILED, wire.E_BAD_REQUEST)


def test_recording_shows_a_write_from_its_request_to_its_reply(server, client, directory) -> None:
    with closing(Recording(directory)) as recording:
        assert "quorum_time" in ask(server, client, wire.STATUS, wire.MESSAGES)[1]
        assert ask(server, client, wire.WRITE, wire.encode((5, 0, 0, [[wire.OP_REGISTER]])))[0] == wire.RESULT
        assert recording.take() == [("present",), ("request",), ("batch",), ("commit",), ("reply",)]
        recording.path.unlink()
        ask(server, client, wire.STATUS, wire.MESSAGES)
        ask(server, client, wire.READ, wire.encode((wire.EVENTUAL, 0, [(wire.OP_GET, "k")])))
        assert recording.take() == []


def test_recording_has_the_size_of_a_checkpoint_unless_that_is_gone(server, client, directory) -> None:
    _, (index,) = ask(server, client, wire.CHECKPOINT, b"")
    (path,) = server._store.checkpoints.iterdir()
    with closing(Recording(directory)) as recording:
        ask(server, client, wire.STATUS, wire.MESSAGES)
        for sent in (index, index + 1):
            server.send_snapshot(2, SnapshotMeta(sent, server.replica.core.term, Configuration((1,))))
        finish_jobs(server, server._transfer_thread)
        assert recording.take("last", "size_bytes")[1:] == [
            ("sent", index, path.stat().st_size),
            ("sent", index + 1, None),
        ]
        recording.path.unlink()
        ask(server, client, wire.STATUS, wire.MESSAGES)


@pytest.mark.parametrize("to", [1, 9], ids=["checkpoint-is-gone", "unknown-replica"])
def test_transfer_that_cannot_begin_is_reported_to_consensus(server, to, monkeypatch) -> None:
    told = []
    monkeypatch.setattr(server.replica, "snapshot_status", lambda to, ok, now: told.append((to, ok)))
    server.send_snapshot(to, SnapshotMeta(5, 1, Configuration((1,))))
    finish_jobs(server, server._transfer_thread)
    assert told == [(to, False)]


def test_failed_checkpoint_is_reported_and_the_next_one_succeeds(server, client, events, monkeypatch) -> None:
    def fail(*_, **__):
        raise OSError(errno.EIO, "Input/output error")

    with monkeypatch.context() as patch:
        patch.setattr(server._disk, "rename", fail)
        assert ask(server, client, wire.CHECKPOINT, b"")[0] == wire.FAILED
    (event,) = events("checkpoint_failed")
    assert "Input/output error" in event["reason"]
    assert server.replica.checkpoints.index == 0
    assert ask(server, client, wire.CHECKPOINT, b"") == (wire.RESULT, [server.replica.checkpoints.index])


def test_handover_is_an_event_with_its_reason(server, events) -> None:
    out = Effects()
    out.hands_over = "preferred_leader", "the preferred leader has caught up"
    server.prepare(out)
    assert [(event["code"], event["why"]) for event in events("hands_over")] == [out.hands_over]


@pytest.mark.parametrize("is_readable", [True, False])
def test_entries_are_read_back_in_a_thread_and_a_failure_is_logged(server, is_readable, monkeypatch, capfd) -> None:
    entries, loaded = (Entry(1, 1, KIND_NOOP, b""), Entry(2, 1, KIND_NOOP, b"")), []
    if is_readable:
        server._store.wal.append([WriteBatch(1, entries=entries)])
    monkeypatch.setattr(server.replica, "loaded", lambda load, result: loaded.append(result))
    server.load_entries(Load(2, 3))
    assert not loaded
    until(lambda: server.feed_events(0) or loaded)
    (result,) = loaded
    assert (result == [entries[1]]) if is_readable else isinstance(result, StorageError)
    assert ("cannot read the log from entry 2 on" in capfd.readouterr().err) != is_readable


def watchers_max(server: Server, client: zmq.Socket[bytes]) -> int:
    return ask(server, client, wire.STATUS, b"")[1]["limits"]["watchers_max"]


def test_unreadable_description_leaves_the_settings_in_force(server, client, directory, capfd) -> None:
    save_spec(msgspec.structs.replace(server._spec, settings=make_settings(nodes=1, watchers_max=7)))
    until(lambda: watchers_max(server, client) == 7)
    (directory / "cluster.json").write_text("{")
    until(lambda: watchers_max(server, client) and "keeps its settings" in capfd.readouterr().err)
    finish_jobs(server, server._lookups)
    assert watchers_max(server, client) == 7


def test_watch_of_a_client_that_has_gone_makes_room_for_another(server, client) -> None:
    save_spec(msgspec.structs.replace(server._spec, settings=make_settings(nodes=1, watchers_max=1)))
    until(lambda: watchers_max(server, client) == 1)
    watches = next(duty.watches for duty in server.replica.duties if wire.WATCH in duty.request_kinds)
    with make_socket(server._connections.context, zmq.DEALER, connect=server._spec.endpoint("n1", CLIENT)) as gone:
        gone.setsockopt(zmq.SNDTIMEO, 20_000)
        gone.send_multipart((wire.pack_head(wire.WATCH, 1), wire.encode([1, "gone", 0])))
        until(lambda: server._turn(0) or watches.asked)
        assert ask(server, client, wire.WATCH, wire.encode([1, "next", 0]))[0] == wire.FAILED

    def has_room() -> bool:
        client.send_multipart((wire.pack_head(wire.WATCH, 78), wire.encode([1, "next", 0])))
        server._turn(0)
        return [watch.prefix for watch in watches.asked.values()] == ["next"]

    until(has_room, timeout_s=SILENT_MAX / 2e9)


def test_sync_that_is_overdue_counts_as_waiting_for_the_disk(server, writer) -> None:
    server._settings_at_start = make_settings(nodes=1, durability="interval:100")
    writer.completion = Completion(unsynced_since=1000 * MS, unsynced_bytes=1)
    assert [server.describe(ms * MS)["disk_wait_ms"] for ms in (1100, 1350)] == [0, 250]


def run_into(error: Exception, server: Server, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Let the first turn of `run` raise an error. Return whether the server was closed."""

    def fail(inputs: object) -> None:
        raise error

    closed = []
    with monkeypatch.context() as patch:
        patch.setattr("signal.signal", lambda *_: None)
        patch.setattr("signal.set_wakeup_fd", lambda *_, **__: None)
        patch.setattr(server._loop, "turn", fail)
        patch.setattr(server, "_close", lambda: closed.append(True))
        with pytest.raises(type(error)):
            server.run()
    return bool(closed)


def test_replica_that_stops_for_its_history_records_where_it_differs(server, events, monkeypatch) -> None:
    server.replica.histories.divergence = Divergence(4, server.replica.histories.own)
    assert run_into(Diverged("at entry 4"), server, monkeypatch)
    (event,) = events("history_diverged")
    assert event["index"] == 4 and any("n1" in fix for fix in event["fix"])


def test_loop_goes_on_while_its_history_is_stored_and_counts_nothing_as_durable(server, client) -> None:
    disk_works, committed = threading.Event(), server.replica.core.commit_index
    server._files.writer.start(lambda: disk_works.wait(60))
    server.replica.histories.needs_storing = True
    ask(server, client, wire.STATUS, b"")
    server.replica.client_message(b"", wire.WRITE, 1, wire.leader_frame([[wire.OP_REGISTER]]), 0)
    until(lambda: server._turn(0) or server.replica.core.log.last_index > committed)
    seen = ask(server, client, wire.STATUS, b"")[1]["last_index"], server.replica.core.commit_index
    disk_works.set()
    assert seen == (committed + 1, committed)
    until(lambda: server._turn(0) or server.replica.core.commit_index > committed)


def test_replica_without_memory_does_not_try_to_close(server, monkeypatch) -> None:
    assert not run_into(MemoryError(), server, monkeypatch)
