"""The files that services own, on simulated nodes: written, read, repaired, transferred, backed up and deleted."""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path

import pytest

from tests.crash.stream_cluster import STREAM, StreamCluster, fetch_body
from zcluster.base import wire
from zcluster.base.owned_files import OwnedFile
from zcluster.base.types import MS, NEVER
from zcluster.errors import Conflict, Corrupt, DamagedBackup, StorageError
from zcluster.machines.streams import operations
from zcluster.node.backup import SeedState, from_backup, manifest_of, open_for_backup, rebuild, seed_nodes
from zcluster.node.files.checks import CHECKS_MAX, SCRUB_EVERY
from zcluster.node.files.effects import FileRead
from zcluster.node.files.fetch import ABSENT, ANSWER_WITHIN, RETRY_LOST_AFTER, Fetcher, FileReply, FileRequest
from zcluster.node.files.local import FREE_BYTES_MIN, LocalFiles
from zcluster.node.files.repairs import ANSWERS_MAX, TRANSFER_WAITS
from zcluster.node.snapshots import Checkpoints
from zcluster.storage.backup_file import open_backup, stream_backup, write_backup
from zcluster.storage.checkpoint import list_checkpoints
from zcluster.storage.files import FileDirectory

both_engines = pytest.mark.parametrize("engine", ["raft", "paxos"])
BACKUP = Path("/backup.zb")


def filled(engine: str = "raft", nodes: int = 3, records: int = 22) -> StreamCluster:
    cluster = StreamCluster(engine, nodes).start()
    cluster.append(records)
    cluster.settle()
    return cluster


def flip(cluster: StreamCluster, replica: int, offset: int = 0, number: int = 0) -> None:
    cluster.disk(replica).flip(str(cluster.path(replica, number)), offset, 3)


def content(cluster: StreamCluster, replica: int, number: int = 0) -> bytes:
    return bytes(cluster.disk(replica).read(cluster.path(replica, number)))


def cut_off(cluster: StreamCluster, replica: int) -> None:
    disk = cluster.disk(replica)
    disk.truncate(disk.open(cluster.path(replica)), 700)


def fail_files(cluster: StreamCluster, replica: int, patch: pytest.MonkeyPatch) -> None:
    """Leave no room for another file of a service, as when the log is still reusing its own files."""
    disk = cluster.disk(replica)
    open_file = disk.open

    def open_unless_new(path: Path, *, create: bool = False, read_only: bool = False) -> int:
        if create and path.parent == cluster.directory(replica).path:
            raise OSError(errno.ENOSPC, "No space left on device")
        return int(open_file(path, create=create, read_only=read_only))

    patch.setattr(disk, "open", open_unless_new)


# -- writing ----------------------------------------------------------------------------------------------------------
def test_node_without_streams_has_no_directory_and_no_timer() -> None:
    cluster = StreamCluster(nodes=1).start()
    for number in range(20):
        cluster.run(wire.OP_PUT, f"k{number}", bytes(500))
    cluster.sleep(100)
    assert cluster.life(1).replica.checkpoints.index
    assert not cluster.directory(1).exists()
    assert (cluster.life(1).files.due, cluster.life(1).files.status()) == (NEVER, {})


def test_full_disk_pauses_writes_deletes_nothing_and_serves_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(nodes=1, records=12)
    replica, before = cluster.life(1).replica, cluster.directory(1).stored()
    replica.unwritten.bytes_max = 1500
    with monkeypatch.context() as patch:
        fail_files(cluster, 1, patch)
        cluster.append(4)
        assert cluster.read() == range(16), "the last segment is read from memory"
        checkpoint = cluster.ask(wire.CHECKPOINT, b"")
        assert checkpoint.kind == wire.FAILED and "free some space" in checkpoint.content[1]
        cluster.append(4)
        refusal = cluster.ask(wire.WRITE, cluster.append_frame())
        assert refusal.kind == wire.BUSY and "No space left on device; free some space" in refusal.content[0]
        cluster.sleep(20_000)
        assert cluster.directory(1).stored() == before
        assert cluster.events(1) == ["file_failed"]
    cluster.settle()
    cluster.append(10)
    assert cluster.read() == range(30)


def test_slow_disk_makes_writes_wait_and_refuses_none(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(nodes=1, records=4)
    unwritten = cluster.life(1).replica.unwritten
    unwritten.bytes_max = 3000
    write = LocalFiles.write
    monkeypatch.setattr(LocalFiles, "write", lambda *arguments: cluster.world.after(500 * MS, write, *arguments))
    for _ in range(20):
        cluster.append(1)
        assert len(unwritten.parts) <= 2
    assert cluster.read() == range(24)


def test_follower_that_cannot_write_stops_applying_and_catches_up(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(records=4)
    follower = cluster.followers[0]
    unwritten = cluster.life(follower).replica.unwritten
    unwritten.bytes_max = 1500
    with monkeypatch.context() as patch:
        fail_files(cluster, follower, patch)
        for _ in range(10):
            cluster.append(4)
            cluster.sleep(600)
        assert len(unwritten.parts) == 1
    cluster.settle()


def test_leader_that_cannot_write_files_hands_over(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(records=4)
    leader = cluster.leader
    cluster.life(leader).replica.unwritten.bytes_max = 1500
    fail_files(cluster, leader, monkeypatch)
    cluster.append(8)
    cluster.until(lambda: cluster.cluster.leader() not in (0, leader))
    cluster.append(4)
    assert cluster.read() == range(16)


def test_failed_look_at_the_free_space_does_not_end_the_refusal_of_appends(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: FileDirectory) -> int:
        looks.append(self)
        raise StorageError("Input/output error")

    cluster, looks = StreamCluster(nodes=1).start(), []
    monkeypatch.setattr(cluster.disk(1), "free_bytes", lambda directory: 0)
    cluster.append(4)
    cluster.until(lambda: cluster.life(1).replica.disk_is_low)
    monkeypatch.setattr(FileDirectory, "free_bytes", fail)
    cluster.until(lambda: len(looks) > 1)
    assert cluster.life(1).replica.disk_is_low


def test_low_disk_refuses_appends_until_a_trim_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = StreamCluster(nodes=1).start()
    stored = cluster.directory(1).stored
    monkeypatch.setattr(cluster.disk(1), "free_bytes", lambda directory: FREE_BYTES_MIN + 2 - len(stored()))
    cluster.append(12)
    cluster.sleep(100)
    ((code, text),) = cluster.ask(wire.WRITE, cluster.append_frame()).content
    assert code == wire.E_LIMIT and "disk is nearly full" in text
    assert cluster.read() == range(12)
    cluster.trim(12)
    cluster.until(lambda: not cluster.life(1).replica.disk_is_low)
    cluster.sleep(100)
    cluster.append(1)


# -- damage -----------------------------------------------------------------------------------------------------------
DAMAGE: dict[str, Callable[[StreamCluster, int], object]] = {
    "records": flip,
    "index": lambda cluster, replica: flip(cluster, replica, len(content(cluster, replica)) - 5),
    "checksum": lambda cluster, replica: flip(cluster, replica, len(content(cluster, replica)) - 1),
    "cut off": cut_off,
    "missing": lambda cluster, replica: cluster.disk(replica).unlink(cluster.path(replica)),
    "another file": lambda cluster, replica: cluster.disk(replica).rename(
        cluster.path(replica, 1), cluster.path(replica)
    ),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_reader_of_a_damaged_file_waits_for_the_repair(damage: str) -> None:
    cluster = filled(records=9)
    leader, intact = cluster.leader, content(cluster, cluster.leader)
    DAMAGE[damage](cluster, leader)
    assert cluster.fetch(0).kind == wire.RESULT
    assert cluster.events(leader) == ["file_damaged", "file_repaired"]
    assert content(cluster, leader) == intact
    assert cluster.disk(leader).exists(Path(f"{cluster.path(leader)}.damaged")) == (damage != "missing")
    assert cluster.read() == range(9)


def test_repair_passes_over_a_peer_that_is_down_or_damaged() -> None:
    cluster = filled(nodes=5, records=9)
    down, damaged, *_ = cluster.followers
    cluster.cluster.crash(down)
    flip(cluster, cluster.leader)
    flip(cluster, damaged, 900)
    busy = cluster.fetch(0)
    assert busy.kind == wire.BUSY and "waiting for a copy from another node" in busy.content[0]
    assert cluster.read() == range(9)
    cluster.until(lambda: "file_repaired" in cluster.events(damaged))


@pytest.mark.parametrize("nodes", [1, 3])
def test_file_that_no_node_has_is_an_error_until_it_is_put_back_or_trimmed(nodes: int) -> None:
    cluster = filled(nodes=nodes)
    leader = cluster.leader
    for replica in cluster.cluster.nodes:
        flip(cluster, replica, number=0)
        flip(cluster, replica, number=1)
    for offset in (0, 4):
        kind, (code, text) = cluster.fetch(offset)
        assert (kind, code) == (wire.FAILED, wire.E_DAMAGED) and "no other node has an intact copy" in text
        assert text.endswith(f"trimming stream {STREAM!r} before offset {offset + 4}")
    assert cluster.life(leader).files.status()["files"]["lost"] == 2
    flip(cluster, leader, number=1)
    cluster.trim(4)
    assert cluster.read() == range(4, 22)
    cluster.until(lambda: not any(life.files.status()["files"]["damaged"] for life in cluster.cluster.lives()))


def test_failed_reads_do_not_multiply_the_searches_for_a_lost_file(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(nodes=1)
    flip(cluster, 1)
    for _ in range(20):
        assert cluster.fetch(0).kind == wire.FAILED
        cluster.sleep(200)
    opened = []
    open_file = FileDirectory.open
    monkeypatch.setattr(FileDirectory, "open", lambda self, file: opened.append(file) or open_file(self, file))
    cluster.sleep(RETRY_LOST_AFTER // MS)
    assert 1 <= len(opened) <= 2, "one search, and perhaps one background read"


def test_crowd_of_readers_of_files_is_told_to_ask_again() -> None:
    cluster = filled(nodes=1)
    numbers = range(10_000, 10_000 + 2 * ANSWERS_MAX)
    for number in numbers:
        cluster.life(1).files.read(FileRead((b"crowd", number), cluster.named(1)[0], lambda _: wire.encode([]), ""))
    cluster.sleep(1000)
    assert [cluster.answers[n].kind for n in numbers] == ANSWERS_MAX * [wire.RESULT] + ANSWERS_MAX * [wire.BUSY]
    assert cluster.read() == range(22)


def test_start_reads_no_file_and_fetches_the_missing_ones(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled()
    follower = cluster.followers[0]
    cluster.ask(wire.CHECKPOINT, b"", follower)
    cluster.cluster.crash(follower)
    cluster.disk(follower).unlink(cluster.path(follower))
    opened = []
    open_file = FileDirectory.open
    monkeypatch.setattr(FileDirectory, "open", lambda self, file: opened.append(self.path) or open_file(self, file))
    cluster.cluster.start(follower)
    cluster.until(lambda: "file_repaired" in cluster.events(follower), seconds=2)
    assert opened and cluster.directory(follower).path not in opened


def test_damage_that_no_client_reads_is_found_in_the_background() -> None:
    cluster = filled(records=9)
    follower = cluster.followers[0]
    flip(cluster, follower)
    cluster.sleep(3 * SCRUB_EVERY // MS)
    assert cluster.events(follower) == ["file_damaged", "file_repaired"]


def test_repair_that_cannot_be_written_is_tried_again(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(records=9)
    leader, intact = cluster.leader, content(cluster, cluster.leader)
    flip(cluster, leader)
    with monkeypatch.context() as patch:
        fail_files(cluster, leader, patch)
        assert cluster.fetch(0).kind == wire.BUSY
        assert cluster.events(leader) == ["file_damaged", "file_failed"]
    cluster.until(lambda: "file_repaired" in cluster.events(leader))
    assert content(cluster, leader) == intact


def test_late_refusal_of_one_peer_is_not_counted_against_the_next() -> None:
    asked, failed = [], []
    fetcher = Fetcher(lambda *sent: asked.append(sent), lambda: [2, 3], pytest.fail, lambda *why: failed.append(why))
    fetcher.want(OwnedFile("segment", 100, 0))
    fetcher.turn(0)
    fetcher.turn(ANSWER_WITHIN)
    (slow, request), (second, _) = asked
    fetcher.answered(slow, FileReply(request, ABSENT), b"", ANSWER_WITHIN)
    assert not failed
    fetcher.answered(second, FileReply(request, ABSENT), b"", ANSWER_WITHIN)
    assert failed == [(request.file, {ABSENT})]


def test_request_beyond_the_end_of_a_file_is_not_taken_for_damage() -> None:
    cluster, replies = filled(nodes=1, records=4), []
    (file,) = cluster.named(1)
    request = FileRequest(file, file.size_bytes, 1)
    cluster.life(1).files.serve(request, lambda *reply: replies.append(reply))
    cluster.sleep(100)
    assert (replies, cluster.events(1)) == ([(FileReply(request, ABSENT), b"")], [])


def test_read_of_a_file_that_is_deleted_by_then_is_not_taken_for_damage() -> None:
    cluster = filled(nodes=1, records=9)
    file = cluster.named(1)[0]
    cluster.trim(4)
    cluster.settle()
    cluster.life(1).files.read(FileRead((b"late", 10_000), file, lambda read_at: read_at(0, 1), ""))
    cluster.sleep(100)
    assert cluster.answers[10_000] == (wire.BUSY, ["the data were deleted while they were being read"])
    assert cluster.events(1) == []


def test_missing_file_is_found_although_the_start_could_not_list_the_files(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(self: FileDirectory, files: object) -> None:
        raise StorageError("Input/output error")

    cluster = filled(records=9)
    follower = cluster.followers[0]
    cluster.ask(wire.CHECKPOINT, b"", follower)
    cluster.cluster.crash(follower)
    cluster.disk(follower).unlink(cluster.path(follower))
    monkeypatch.setattr(FileDirectory, "lacking", fail)
    cluster.cluster.start(follower)
    cluster.until(lambda: "file_repaired" in cluster.events(follower))
    assert content(cluster, follower) == content(cluster, cluster.leader)


def test_check_that_others_have_displaced_begins_again_and_counts_each_file_once() -> None:
    cluster = filled(nodes=1)
    check = cluster.life(1).files.check
    displaced = check(0)
    for number in range(1, CHECKS_MAX + 1):
        check(number)
    assert check(0) is not displaced
    cluster.sleep(1000)
    assert check(0).checked == check(0).files == 5


def test_read_that_a_trim_overtakes_is_asked_again() -> None:
    cluster = filled()
    for follower in cluster.followers:
        cluster.disk(follower).unlink(cluster.path(follower))
    cluster.cluster.crash(cluster.followers[0])
    flip(cluster, cluster.leader)
    request = cluster.send(wire.FETCH, fetch_body(0))
    cluster.until(lambda: cluster.events(cluster.leader))
    cluster.trim(8)
    assert cluster.answers[request].kind == wire.BUSY
    assert cluster.read() == range(8, 22)


# -- deleting ---------------------------------------------------------------------------------------------------------
@both_engines
def test_idle_cluster_frees_the_space_of_a_deleted_stream_also_across_a_kill(engine: str) -> None:
    cluster = filled(engine)
    follower = cluster.followers[0]
    assert cluster.run(operations.DELETE.code, STREAM) is True
    cluster.until(lambda: not cluster.named(follower))
    cluster.cluster.crash(follower)
    cluster.cluster.start(follower)
    cluster.settle()
    cluster.sleep(15_000)
    assert [life.files.due for life in cluster.cluster.lives()] == [NEVER] * 3


def test_older_checkpoint_keeps_its_files_and_replaces_a_damaged_one(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = filled(nodes=1)
    cluster.trim(12)
    cluster.ask(wire.CHECKPOINT, b"")
    monkeypatch.setattr(Checkpoints, "release", lambda *arguments: None)
    cluster.sleep(5_000)
    newest = list_checkpoints(cluster.disk(1), cluster.life(1).store.checkpoints)[0]
    cluster.cluster.crash(1)
    cluster.disk(1).flip(str(newest.path), 30, 0)
    cluster.start()
    assert cluster.read() == range(12, 22) and cluster.events(1) == []


# -- transfers --------------------------------------------------------------------------------------------------------
def lagging(engine: str = "raft", records: int = 80) -> tuple[StreamCluster, int]:
    """Return a cluster, and a follower that is down and will need a checkpoint."""
    cluster = filled(engine, records=9)
    follower = cluster.followers[0]
    cluster.cluster.crash(follower)
    cluster.append(records)
    cluster.ask(wire.CHECKPOINT, b"")
    return cluster, follower


def count_writes(cluster: StreamCluster, replica: int, patch: pytest.MonkeyPatch) -> list[object]:
    written, write = [], FileDirectory.write

    def counted(self: FileDirectory, file, *arguments, **keywords) -> None:
        write(self, file, *arguments, **keywords)
        if self.path == cluster.directory(replica).path:
            written.append(file)

    patch.setattr(FileDirectory, "write", counted)
    return written


@both_engines
def test_interrupted_transfer_continues_with_the_files_that_it_has(
    engine: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster, follower = lagging(engine)
    written = count_writes(cluster, follower, monkeypatch)
    for count in (5, 12):
        cluster.cluster.start(follower)
        cluster.until(lambda count=count: len(written) >= count)
        cluster.cluster.crash(follower)
    cluster.cluster.start(follower)
    cluster.settle()
    fetched = cluster.named(follower)[2:]
    assert sorted(file for file in written if file in fetched) == sorted(fetched)


@pytest.mark.medium
def test_slow_transfer_does_not_time_out_and_survives_a_trim() -> None:
    cluster, follower = lagging(records=160)
    leader = cluster.leader
    cluster.network.slow_nodes[follower] = 450 * MS
    cluster.cluster.start(follower)
    cluster.until(lambda: len(cluster.directory(follower).stored()) > 2)
    outgoing, began = cluster.life(leader).sending[follower], cluster.world.now
    cluster.trim(cluster.end)
    cluster.until(lambda: cluster.life(leader).sending.get(follower) is not outgoing)
    assert cluster.world.now - began > 5000 * MS
    assert set(cluster.directory(follower).stored()) == set(outgoing.files)
    cluster.settle()


def test_transfer_for_which_nothing_arrives_is_given_up() -> None:
    cluster, ready = filled(nodes=1, records=4), []
    files = cluster.life(1).files
    files.obtain([OwnedFile("unknown", 100, 0)], 2, lambda now: None, lambda: ready.append(True))
    cluster.sleep(TRANSFER_WAITS // MS - 100)
    assert files.status()["files"]["fetching_bytes"] == 100
    cluster.sleep(200)
    assert (files.status()["files"]["fetching_bytes"], ready) == (0, [])


def test_transfer_that_ends_before_it_has_looked_at_the_disk_fetches_nothing() -> None:
    cluster, calls = filled(nodes=1, records=4), []
    files = cluster.life(1).files
    files.obtain([OwnedFile("unknown", 100, 0)], 2, calls.append, lambda: calls.append("ready"))
    files.release()
    cluster.sleep(100)
    assert (files.status()["files"]["fetching_bytes"], calls) == (0, [])


def test_file_that_no_node_has_does_not_keep_the_others_from_a_follower() -> None:
    cluster, follower = lagging(records=30)
    for life in cluster.cluster.lives():
        flip(cluster, life.node.id, number=4)
    cluster.cluster.start(follower)
    cluster.until(lambda: "file_lost" in cluster.events(follower))
    assert cluster.named(follower) == cluster.named(cluster.leader)
    flip(cluster, cluster.leader, number=4)
    cluster.settle()


# -- backup and recovery ----------------------------------------------------------------------------------------------
def restored(seed: SeedState, **options) -> StreamCluster:
    cluster = StreamCluster("paxos", boot=2)
    seed_nodes(lambda name: cluster.disk(int(name[1:])), cluster.spec, seed, **options)
    return cluster.start()


def test_backup_keeps_its_files_while_they_are_trimmed() -> None:
    cluster = filled(nodes=1)
    disk, (index,) = cluster.disk(1), cluster.ask(wire.CHECKPOINT, b"").content
    with open_for_backup(disk, cluster.spec, "n1", index, "token") as (checkpoint, read_file):
        cluster.trim(22)
        cluster.sleep(10_000)
        assert not disk.exists(checkpoint.path)
        manifest = manifest_of(cluster.spec, "n1", checkpoint, zcluster="", created_ms=0)
        written = write_backup(disk, BACKUP, manifest, checkpoint, force=False, read_file=read_file)
        piped = bytearray()
        stream_backup(piped.extend, manifest, checkpoint, read_file=read_file)
    cluster.settle()
    assert (written.format, written.files, piped) == (2, 5, disk.read(BACKUP))
    with open_backup(disk, BACKUP) as backup:
        seed = from_backup(backup, cluster.spec.settings)
    copy = restored(seed)
    assert copy.read() == range(22) and not any(map(copy.events, (1, 2, 3)))
    disk.flip(str(BACKUP), len(piped) - 2000, 0)
    with pytest.raises(DamagedBackup, match=r"its copy of .*\.dat"), open_backup(disk, BACKUP):
        pass


@pytest.mark.parametrize("loss", ["conflict", "removed"])
def test_backup_takes_a_lost_hold_again_but_not_forever(loss: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def losing(self: FileDirectory, files, token):
        attempts.append(token)
        if len(attempts) > 1 and token == "second":
            return hold(self, files, token)
        if loss == "conflict":
            raise Conflict("the node has the lock")
        return nullcontext(lambda: False)

    cluster, attempts, hold = filled(nodes=1, records=4), [], FileDirectory.hold
    disk, (index,) = cluster.disk(1), cluster.ask(wire.CHECKPOINT, b"").content
    monkeypatch.setattr(FileDirectory, "hold", losing)
    with open_for_backup(disk, cluster.spec, "n1", index, "second"):
        assert any(name.startswith("second") for name in disk.listdir(cluster.directory(1).path))
    with (
        pytest.raises(StorageError, match="run the backup again"),
        open_for_backup(disk, cluster.spec, "n1", index, "never"),
    ):
        pass


def test_forced_recovery_keeps_no_file_that_the_log_has_dropped_again() -> None:
    cluster = StreamCluster(nodes=1, checkpoint_bytes=1 << 20).start()
    cluster.append(9)
    cluster.trim(4)
    named = cluster.named(1)
    cluster.cluster.crash(1)
    store = cluster.cluster.open_store(cluster.cluster.nodes[1], cluster.disk(1))
    assert list(rebuild(cluster.disk(1), store, cluster.spec).unwritten) == named != []


def test_hold_of_a_killed_backup_ends() -> None:
    cluster = filled(nodes=1)
    disk, (index,) = cluster.disk(1), cluster.ask(wire.CHECKPOINT, b"").content
    with ExitStack() as backup:
        backup.enter_context(open_for_backup(disk, cluster.spec, "n1", index, "token"))
        cluster.cluster.crash(1)  # the simulated disk drops the locks of all processes
        cluster.start().trim(22)
        cluster.settle()
        assert disk.listdir(cluster.directory(1).path) == []


def test_forced_recovery_takes_files_from_the_log_and_from_any_node() -> None:
    cluster = filled(records=16)
    cluster.ask(wire.CHECKPOINT, b"", 1)
    cluster.append(5)
    cluster.settle()
    directories, named = [cluster.directory(replica) for replica in (1, 2)], cluster.named(1)
    flip(cluster, 1, number=1)
    for replica in (1, 2):
        flip(cluster, replica, number=0)
        cluster.disk(replica).unlink(cluster.path(replica, -1))
    cluster.cluster.crash(1)
    store = cluster.cluster.open_store(cluster.cluster.nodes[1], cluster.disk(1))
    seed = rebuild(cluster.disk(1), store, cluster.spec).seed(directories)
    with pytest.raises(Corrupt, match="no other node has an intact copy"):
        restored(seed)
    lost = []
    copy = restored(seed, lost=lost.append)
    assert lost == named[:1]
    assert copy.fetch(0).content[0] == wire.E_DAMAGED
    copy.trim(4)
    assert copy.read() == range(4, 21)
