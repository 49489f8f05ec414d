"""Write an archive from a state machine in this process, and remember the state after each entry."""

from __future__ import annotations

import tempfile
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from zcluster.admin.archive import format as layout
from zcluster.admin.archive.target import open_target
from zcluster.base import wire
from zcluster.base.types import KIND_FRAMES, KIND_NOOP, Configuration, Entry, SnapshotMeta
from zcluster.config import Settings
from zcluster.machines.streams.operations import APPEND, LIMITS
from zcluster.node.backup import apply_whole
from zcluster.node.features import machine_for
from zcluster.node.replica import Applied
from zcluster.storage.backup_file import Manifest, stream_backup
from zcluster.storage.checkpoint import CheckpointReader, CheckpointWriter
from zcluster.storage.disk import PosixDisk
from zcluster.storage.files import reader_of

START_MS = 1_700_000_000_000
HISTORY = f"{'c1' * 16}/20270105-140300-00000001"


class Recorder:
    """`hashes` and `times` have the state's hash and the time after each entry, and `files` each segment's content."""

    def __init__(self, root: Path, history: str = HISTORY, segment_bytes: int = 300) -> None:
        root.mkdir(exist_ok=True)
        self.root = root
        self.target = open_target(str(root))
        self.head = layout.Head(history=history, cluster="shop")
        self.machine = machine_for(Settings())
        self.applied = Applied(self.machine, SnapshotMeta(0, 0, Configuration()))
        self.now_ms = START_MS
        self.hashes, self.times, self.files, self.unsent = {}, {}, {}, []
        self._add(KIND_FRAMES, wire.encode_version(self.now_ms, wire.VERSION))
        registration = wire.encode_payload(wire.GROUP_FRAMES, self.now_ms, [wire.leader_frame([[wire.OP_REGISTER]])])
        (self._session,) = wire.decode(self.applied.apply(Entry(2, 1, KIND_FRAMES, registration))[0])
        self._add_frame(wire.leader_frame([[LIMITS.code, 10, 1 << 40, segment_bytes, False]]))
        self.gap()

    def write(self, *ops: list[Any], after_ms: int = 10) -> None:
        self.now_ms += after_ms
        index = self.applied.index
        self._add_frame(wire.encode([self._session, index, index, ops]))

    def work(self, logs: int = 1, record_bytes: int = 100) -> None:
        """Archive logs of keys and records. Each begins in the millisecond in which the one before it has ended."""
        for _ in range(logs):
            self.write([wire.OP_PUT, "last", b"%d" % self.applied.index], after_ms=0)
            self._add(KIND_NOOP, b"")
            self.write([APPEND.code, "orders", wire.encode([None, [bytes(record_bytes)]]), 1, None, 0])
            self.log()

    def log(self) -> None:
        *earlier, chain = self.head.chains
        data = layout.encode_log(layout.Log(history=self.head.history, previous=chain.digest, entries=self.unsent))
        self._store(layout.log_name(self.head.history, self.unsent[0].index), data)
        self.update(chains=(*earlier, chain.extended(self.unsent, layout.log_digest(data))))
        self.unsent = []

    def gap(self) -> None:
        self.unsent = []
        index = self.applied.index
        self.update(chains=(*self.head.chains, layout.Chain(first_index=index + 1, last_index=index)))

    def base(self) -> Path:
        snapshot, meta, pieces = self.machine.capture(), self.applied.meta, []
        manifest = Manifest(
            zcluster="0",
            cluster="shop",
            cluster_id="c1",
            engine="raft",
            node="n1",
            created_ms=self.now_ms + 1,
            index=meta.index,
            epoch=1,
            revision=self.machine.kv.revision,
            keys=self.machine.figures().keys,
            log_time_ms=meta.log_time_ms,
            deployments=[],
        )
        with tempfile.TemporaryDirectory() as directory:
            writer = CheckpointWriter(PosixDisk(), Path(directory), meta, "c1", snapshot.files)
            for chunk in snapshot.chunks():
                writer.write(chunk)
            writer.finish()
            with CheckpointReader(PosixDisk(), next(Path(directory).iterdir())) as checkpoint:
                manifest = stream_backup(
                    pieces.append, manifest, checkpoint, read_file=lambda file: reader_of(self.files[file])
                )
        base = layout.Base.of(manifest)
        self.update(bases=(*self.head.bases, base))
        return self._store(layout.base_name(self.head.history, base), b"".join(pieces))

    def update(self, **fields: Any) -> None:
        self.head = replace(self.head, **fields)
        self._store(layout.head_name(self.head.history), layout.encode_head(self.head))

    def _store(self, name: str, data: bytes) -> Path:
        path = self.root / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(data)
        return path

    def _add_frame(self, frame: bytes) -> None:
        self._add(KIND_FRAMES, wire.encode_payload(wire.GROUP_FRAMES, self.now_ms, [frame]))

    def _add(self, kind: int, data: bytes) -> None:
        entry = Entry(self.applied.index + 1, 1, kind, data)
        for changes in apply_whole(self.applied, entry):
            self.files.update(changes.created)
        self.unsent.append(entry)
        self.hashes[entry.index] = self.machine.state_hash()
        self.times[entry.index] = self.applied.meta.log_time_ms
