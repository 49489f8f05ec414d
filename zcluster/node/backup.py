"""Export the state of a cluster, and seed a new cluster with it.

    BARRIER, asked of the leader  ->  index I covers every acknowledged write
    the node writes a checkpoint at I or later (`wire.CHECKPOINT`)
    open_for_backup, manifest_of  ->  `storage.backup_file.write_backup`

    a backup file (`from_backup`) or one replica's data (`rebuild`)  ->  SeedState  ->  the same store on every node

A backup is verified before its file gets the final name, or before its first byte is written to a pipe. A *restore*
seeds a new cluster from a backup. A *forced recovery* seeds a new cluster from a node's checkpoint and log, including
uncommitted entries. In both cases the new directory appears through one atomic rename.

The new cluster is distinct from the old one: the old clients' sessions end, and the new log starts in FIRST_EPOCH. A
running replica only answers the barrier and writes the checkpoint. The caller (`admin.backups.backup`) decides which
node to ask, when, and how to handle a refusal.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Final

import msgspec

from zcluster.base import wire
from zcluster.base.owned_files import FileChanges, OwnedFile, ReadAt, ReadFile
from zcluster.base.types import Configuration, Entry, Identity, Index, SnapshotMeta, Term
from zcluster.config import FORMAT, ClusterSpec, Settings, to_stored
from zcluster.errors import Conflict, Corrupt, StorageError
from zcluster.machines.host import ClusterMachine
from zcluster.machines.service import Unfinished
from zcluster.machines.snapshot import SnapshotSummary, summary_of
from zcluster.node.features import machine_for
from zcluster.node.replica import Applied
from zcluster.storage.backup_file import Backup, Manifest, Progress, no_files
from zcluster.storage.checkpoint import CheckpointReader, list_checkpoints, read_checkpoint, verify
from zcluster.storage.disk import Disk, storage_error
from zcluster.storage.files import FileDirectory, read_any_copy, reader_of
from zcluster.storage.recover import CHECKPOINTS, Store, seed_store

BARRIER: Final = wire.encode([wire.LINEARIZABLE, 0, [[wire.OP_INDEX]]])
"""The body of a read barrier request. Its answer, [[index, revision]], covers all writes acknowledged earlier."""
_LOOKS: Final = 5
"""The number of attempts to open a checkpoint, which may be pruned between being listed and being opened."""
FIRST_EPOCH: Final = 1
"""The epoch in which the new log starts, regardless of the old log's epoch. It is below every proposer's ballot."""


def open_covering(disk: Disk, checkpoints: Path, node: str, covering: Index) -> CheckpointReader:
    """Open the newest checkpoint of a node, which must cover the index `covering`.

    The checkpoint stays readable while it is open, even if it is pruned meanwhile.

    Raises:
        StorageError: No checkpoint covers the index, or the checkpoints cannot be listed or opened.
    """
    for look in range(_LOOKS):
        try:
            newest = list_checkpoints(disk, checkpoints)[:1]
        except OSError as error:  # the node's data directory may have been removed meanwhile
            raise storage_error("list", checkpoints, error) from error
        for info in newest:
            if info.index >= covering:
                try:
                    return CheckpointReader(disk, info.path)
                except StorageError:
                    if look + 1 == _LOOKS or disk.exists(info.path):
                        raise
    raise StorageError(f"{checkpoints}: no checkpoint at index {covering} or later, although {node} has written one")


@contextmanager
def open_for_backup(
    disk: Disk, spec: ClusterSpec, node: str, covering: Index, token: str
) -> Iterator[tuple[CheckpointReader, ReadFile]]:
    """Open a checkpoint as `open_covering` does, and keep the node from deleting the files that it refers to.

    Yield the checkpoint and a reader of its files. If this node's copy of a file is damaged, the reader falls back to
    the other nodes' copies.

    Args:
        token: Identifies this hold on the files. Backups that may run at the same time need different tokens.
    """
    directory = spec.data_directory(node)
    for _ in range(_LOOKS):
        with ExitStack() as stack:
            checkpoint = stack.enter_context(open_covering(disk, directory / CHECKPOINTS, node, covering))
            if checkpoint.files:
                try:
                    is_held = stack.enter_context(FileDirectory(disk, directory).hold(checkpoint.files, token))
                except Conflict:
                    continue
                if not (is_held() and disk.exists(checkpoint.path)):
                    continue
            yield checkpoint, partial(read_any_copy, file_directories(disk, spec, node))
            return
    raise StorageError(f"{node} replaces its checkpoints faster than they can be opened; run the backup again")


def file_directories(disk: Disk, spec: ClusterSpec, first: str) -> list[FileDirectory]:
    """Return the directories of owned files of all nodes, beginning with that of `first`."""
    names = [first, *(node.name for node in spec.nodes if node.name != first)]
    return [FileDirectory(disk, spec.data_directory(name)) for name in names]


def manifest_of(
    spec: ClusterSpec, node: str, checkpoint: CheckpointReader, *, zcluster: str, created_ms: int
) -> Manifest:
    """Build the manifest of a backup that is taken from `node`. `zcluster` is the version of this program.

    Raises:
        StorageError: The checkpoint is unreadable or damaged.
    """
    meta, summary = checkpoint.meta, _summary(checkpoint)
    return Manifest(
        zcluster=zcluster,
        cluster=spec.name,
        cluster_id=spec.cluster_id,
        engine=spec.settings.engine,
        node=node,
        created_ms=created_ms,
        index=meta.index,
        epoch=meta.epoch,
        revision=summary.revision,
        keys=summary.keys,
        log_time_ms=meta.log_time_ms,
        settings=to_stored(spec.settings),
    )


def _summary(checkpoint: CheckpointReader) -> SnapshotSummary:
    """Summarize a checkpoint from its first and last chunk, to save processor time. `inspect` reads all of it."""
    try:
        first, last = None, b""
        for last in checkpoint.chunks():
            first = first or last
        return summary_of(first or b"", last)
    except ValueError as error:
        raise StorageError(f"{checkpoint.path}: {error}; back up another node with --node") from None


# -- the state of a dead cluster ---------------------------------------------------------------------------------------
class Rebuilt(msgspec.Struct, frozen=True, kw_only=True):
    """The state that `rebuild` has reconstructed from one replica's data.

    Attributes:
        index, epoch: The index and epoch of the last applied entry, or 0 if none was applied.
        lost: The reason why the log was truncated, or None if it was not.
        left_out: The number of entries that were read but cannot be applied, because an earlier entry is missing. Paxos
            chooses values out of order.
        unwritten: The content of the files that the entries after the checkpoint have created.
    """

    machine: ClusterMachine
    index: Index
    epoch: Term
    log_time_ms: int
    checkpoint_index: Index
    lost: str | None
    left_out: int = 0
    unwritten: dict[OwnedFile, Sequence[bytes]] = {}

    def seed(self, directories: Sequence[FileDirectory]) -> SeedState:
        """Return the state for a new cluster. Its files are read from `directories`, or recreated from the log."""

        def read_file(file: OwnedFile) -> ReadAt:
            return reader_of(self.unwritten[file]) if file in self.unwritten else read_any_copy(directories, file)

        return SeedState(self.machine, self.index, self.log_time_ms, read_file)


def rebuild(disk: Disk, store: Store, spec: ClusterSpec, machine: ClusterMachine | None = None) -> Rebuilt:
    """Rebuild the state from one replica's data, applying its log up to the first gap, committed or not.

    Use this only to seed a new cluster after the old one has lost its majority. Any entry in the log may have been
    committed and acknowledged, and no replica is left that could tell which. So all entries are treated as committed.

    `machine` is an empty state machine to fill. By default, a new one is built.

    Raises:
        StorageError: Nothing can be read.
        FormatTooNew: A newer zcluster wrote the replica's data.
    """
    recovered = store.recovered
    machine = machine or machine_for(spec.initial_settings)
    meta, path = recovered.checkpoint, recovered.checkpoint_path
    if recovered.wiped:  # the whole log is lost, but a checkpoint may be left
        for info in list_checkpoints(disk, store.checkpoints):
            try:
                meta, path = verify(disk, info.path, spec.cluster_id), info.path
                break
            except Corrupt:
                continue
        else:
            raise StorageError(f"{store.directory}: neither the log nor a checkpoint can be read ({recovered.damage})")
    if path is not None:
        try:
            machine.restore(read_checkpoint(disk, path))
        except ValueError as error:
            raise StorageError(f"{path}: {error}") from None
    last = meta or SnapshotMeta(0, 0, Configuration())
    entries = [] if recovered.wiped else [entry for entry in recovered.entries if entry.index > last.index]
    applied = Applied(machine, last)
    unwritten: dict[OwnedFile, Sequence[bytes]] = {}
    for entry in entries:
        if entry.index != applied.index + 1:
            break  # a hole in the log: later entries may have been chosen, but the state before them is unknown
        for created, dropped in apply_whole(applied, entry):
            unwritten.update(created)
            for file in dropped:
                unwritten.pop(file, None)
    return Rebuilt(
        machine=machine,
        index=applied.index,
        epoch=applied.epoch,
        log_time_ms=applied.meta.log_time_ms,
        checkpoint_index=last.index,
        lost=str(recovered.damage or "an earlier start found its log incomplete") if recovered.repair else None,
        left_out=sum(entry.index > applied.index for entry in entries),
        unwritten=unwritten,
    )


def apply_whole(applied: Applied, entry: Entry) -> list[FileChanges]:
    """Apply the next entry completely, and return the files that the services have created and dropped."""
    while applied.index < entry.index:
        with suppress(Unfinished):
            applied.apply(entry)
    return [service.files.take_changes() for service in applied.machine.services.values() if service.files.changed]


# -- a new cluster -----------------------------------------------------------------------------------------------------
class SeedState(msgspec.Struct, frozen=True):
    """The initial state of a new cluster.

    Attributes:
        index: The index of the last entry that `machine` has applied. The new log continues after it.
        log_time_ms: The log time at that entry.
        read_file: Reads the files that the machine's services own.
    """

    machine: ClusterMachine
    index: Index
    log_time_ms: int
    read_file: ReadFile = no_files

    @property
    def files(self) -> list[OwnedFile]:
        return [file for service in self.machine.services.values() for file in service.files]


def from_backup(backup: Backup, settings: Settings) -> SeedState:
    """Load a backup for a cluster with these settings.

    Raises:
        DamagedBackup: The file is truncated or modified.
        FormatTooNew: A newer release has written it.
        ValueError: Its state is malformed.
    """
    machine = machine_for(settings)
    machine.restore(backup.chunks())
    return SeedState(machine, backup.manifest.index, backup.manifest.log_time_ms, backup.read_file)


def seed_nodes(
    disk_of: Callable[[str], Disk],
    spec: ClusterSpec,
    seed: SeedState,
    *,
    progress: Progress = lambda done, size: None,
    lost: Callable[[OwnedFile], None] | None = None,
) -> SnapshotMeta:
    """Create and sync the stores of all nodes of a new cluster, with the same state in each.

    Args:
        disk_of: Returns the disk of a node, given its name. The nodes' data directories must be absent or empty.
        progress: Called with the progress of copying the files.
        lost: If given, it is called with each damaged file, and the file is left out. The state still refers to that
            file, so reading the file fails.

    Returns:
        The position at which the new log begins. As a side effect, the sessions in `seed.machine` have ended.

    Raises:
        Conflict: A node's data directory is in use, or is not empty.
        StorageError: A store cannot be written, or a file is damaged and `lost` is not given.
    """
    machine, settings = seed.machine, spec.settings
    machine.start_new_cluster(spec.cluster_id)
    voters = tuple(sorted(node.replica_id for node in spec.nodes))
    configuration = Configuration(voters, accept_quorum=settings.accept_quorum)
    meta = SnapshotMeta(max(1, seed.index), FIRST_EPOCH, configuration, seed.log_time_ms)
    files, targets = seed.files, []
    for node in spec.nodes:
        identity = Identity(FORMAT, spec.cluster_id, node.replica_id, settings.engine, voters, settings.accept_quorum)
        chunks = machine.capture().chunks()
        directory = spec.data_directory(node.name)
        disk = disk_of(node.name)
        seed_store(disk, directory, identity, meta, chunks, files=files, segment_bytes=settings.segment_bytes)
        targets.append(FileDirectory(disk, directory))
    done, size_bytes = 0, sum(file.size_bytes for file in files)
    for file in files:
        try:
            for target in targets:
                target.write(file, seed.read_file(file))
        except Corrupt:
            if lost is None:
                raise
            lost(file)
        done += file.size_bytes
        progress(done, size_bytes)
    return meta
