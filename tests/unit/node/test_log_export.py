"""A replica gives out committed entries from memory or from its files, and says when it has none or is busy."""

from __future__ import annotations

import shutil
from functools import partial
from types import SimpleNamespace

import msgspec
import pytest

from tests.crash.stream_cluster import StreamCluster
from zcluster.base import wire
from zcluster.base.types import NEVER
from zcluster.errors import StorageError
from zcluster.node.log_export import FREE_BYTES_MIN, READS_MAX, LogExport


class Exporter:
    """A single node with a disk thread that works only in `finish_reads`. Its checkpoint covers all `entries`."""

    def __init__(self, engine="raft"):
        self.cluster = cluster = StreamCluster(engine, nodes=1, segment_bytes=1 << 16).start()
        self.jobs, self.answers = [], []
        life = cluster.life(1)
        self.settings = SimpleNamespace(archive="/archive", segment_bytes=1 << 16)
        watch = SimpleNamespace(spec=SimpleNamespace(settings=self.settings))
        self.export = LogExport(life.replica, life.store, watch, self, self._send)
        cluster.run(wire.OP_PUT, "k", b"value")
        self.entries = self.ask(1)
        cluster.ask(wire.CHECKPOINT, b"")

    def submit(self, job, done):
        self.jobs.append((job, done))

    def _send(self, client, head, body):
        kind, _ = wire.HEAD.unpack(head)
        self.answers.append(msgspec.msgpack.decode(body, type=wire.Entries).entries if kind == wire.RESULT else kind)

    def request(self, first, hold_from=0):
        self.export.take((b"archiver", 1), wire.encode(wire.EntriesRequest(first, 1 << 20, hold_from)))

    def ask(self, first, hold_from=0):
        """Return the entries of the answer, or the kind of a refusal."""
        self.request(first, hold_from)
        self.finish_reads()
        return self.answers.pop()

    def finish_reads(self):
        while self.jobs:
            job, done = self.jobs.pop(0)
            done(job())


@pytest.mark.parametrize("engine", ["raft", "paxos"])
def test_entries_that_have_left_memory_come_from_the_files(engine):
    node = Exporter(engine)
    assert b"value" in node.entries[-1].data
    node.cluster.run(wire.OP_PUT, "k", b"still in memory")
    node.request(2)
    assert not node.answers, "the loop does not read files"
    node.finish_reads()
    assert node.answers == [node.entries[1:]]
    assert b"still in memory" in node.ask(len(node.entries) + 1)[-1].data


def test_readers_beyond_the_bound_are_told_to_ask_again():
    node = Exporter()
    for _ in range(READS_MAX + 1):
        node.request(1)
    assert node.answers == [wire.BUSY]
    node.finish_reads()
    assert node.answers[1:] == READS_MAX * [node.entries]
    assert node.ask(1) == node.entries


def test_unreadable_entries_are_reported_as_gone():
    node = Exporter()
    node.request(1)
    ((_, done),) = node.jobs
    done(StorageError("Input/output error"))
    assert node.answers == [None]


def test_files_are_not_trusted_below_a_received_checkpoint():
    node = Exporter()
    node.export.checkpoint_received()
    assert node.ask(len(node.entries)) is None


def test_malformed_request_is_refused():
    node = Exporter()
    node.export.take((b"archiver", 1), b"garbage")
    assert node.answers == [wire.FAILED]


def test_log_is_kept_for_the_archive_only_while_the_disk_has_room(monkeypatch):
    def usage(free, directory):
        return SimpleNamespace(free=free)

    node = Exporter()
    node.ask(1, hold_from=2)
    for free, kept_from in ((FREE_BYTES_MIN, 2), (FREE_BYTES_MIN - 1, NEVER)):
        monkeypatch.setattr(shutil, "disk_usage", partial(usage, free))
        assert node.export.keeps_from() == kept_from
