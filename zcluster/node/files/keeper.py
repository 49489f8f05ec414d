"""`NodeFiles` carries out a replica's effects on files. It is the loop's entry point to this package. Pure."""

from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from zcluster.base.owned_files import FileChanges, NewFile, OwnedFile
from zcluster.base.types import MS, NEVER, Nanoseconds, ReplicaId
from zcluster.errors import StorageError
from zcluster.node.files.checkpoint_check import check_checkpoint
from zcluster.node.files.checks import Checks
from zcluster.node.files.fetch import PIECE_BYTES
from zcluster.node.files.local import DiskQueue, FileLoop, LocalFiles
from zcluster.node.files.repairs import Repairs, Transfer
from zcluster.node.files.sweeper import LATER, SOON, Sweeper
from zcluster.node.replica import Replica
from zcluster.storage.files import FileDirectory

REWRITE_AFTER: Final[Nanoseconds] = 1000 * MS


class NodeFiles:
    """The owned files of one replica. Once the time `due` has come, call `turn` before the replica's iteration.

    Attributes:
        read: Carries out one of `Effects.file_reads`.
        serve: Handles a peer's request for a piece of a file.
        answered: Handles a peer's answer to `FileLoop.request_file`.
        check: Answers `wire.CHECK_FILES`.
        writer: The thread that writes files.
    """

    def __init__(
        self,
        replica: Replica,
        directory: FileDirectory,
        checkpoints: Path,
        loop: FileLoop,
        writer: DiskQueue,
        reader: DiskQueue,
        piece_bytes: int = PIECE_BYTES,
    ) -> None:
        self._replica = replica
        self.writer = writer
        self._local = local = LocalFiles(replica, directory, loop, writer, reader)
        self._repairs = repairs = Repairs(local, piece_bytes)
        self._sweeper = Sweeper(local, checkpoints)
        self._checks = Checks(local, repairs)
        self._check_checkpoint = partial(check_checkpoint, local, reader, checkpoints)
        self._rewrites: list[NewFile] = []
        self._rewrite_at: Nanoseconds = NEVER
        self._in_use = False  # while this is False, `due` skips the timers, so a node without files saves that work
        self.read, self.serve, self.answered = repairs.read, repairs.serve, repairs.answered
        self.check = self._checks.check

    def start(self) -> None:
        """Search in the background for missing files, and for unused files that the previous process left behind."""
        local = self._local
        if files := local.named():
            local.writer.submit(partial(local.directory.lacking, files), self._compared)
        if files or local.directory.exists():
            self._begin_upkeep()
            self._sweeper.sweep_within(LATER)
            local.measure()

    @property
    def due(self) -> Nanoseconds:
        check_due = self._replica.checkpoints.check_due
        if not self._in_use:
            return check_due
        timers = self._rewrite_at, self._sweeper.due, self._checks.scrub_at, self._local.measure_at
        return min(self._repairs.next_deadline(), check_due, *timers)

    def turn(self, now: Nanoseconds) -> None:
        """Do what is due: repairs, another attempt at failed writes, a sweep, checks, and measuring free space."""
        if now >= self._replica.checkpoints.check_due:
            self._check_checkpoint()
        self._repairs.turn(now)
        if now >= self._rewrite_at:
            rewrites, self._rewrites, self._rewrite_at = self._rewrites, [], NEVER
            for new in rewrites:
                self._write(new)
        if now >= self._sweeper.due:
            self._sweeper.sweep(now, self._repairs.transfer_files)
        if now >= self._checks.scrub_at:
            self._checks.scrub(now)
        if now >= self._local.measure_at:
            self._local.measure()

    def change(self, changes: FileChanges) -> None:
        """Carry out one of `Effects.file_changes`."""
        self._begin_upkeep()
        for new in changes.created:
            self._write(new)
        if changes.dropped:
            self._repairs.state_changed()
            self._sweeper.sweep_within(SOON)

    def checkpoint_added(self) -> None:
        """Take note that a checkpoint was written or installed, and that an older one is being removed."""
        self._repairs.state_changed()
        self._sweeper.checkpoint_added()

    def obtain(
        self,
        files: Sequence[OwnedFile],
        sender: ReplicaId,
        progress: Callable[[Nanoseconds], None],
        ready: Callable[[], None],
    ) -> None:
        """Make the files of a received checkpoint durable, and keep them until `release`.

        `progress` is called with the current time whenever a piece arrives or a file is stored. `ready` is called once,
        when no file remains to be fetched.
        """
        if files:
            self._begin_upkeep()
            self._sweeper.sweep_within(LATER)
            self._repairs.begin_transfer(Transfer(files, progress, ready), sender)
        else:
            ready()

    def release(self) -> None:
        """Release the files of `obtain`, because their checkpoint is about to be installed or was abandoned."""
        self._repairs.end_transfer()
        if self._in_use:
            self._begin_upkeep()
            self._sweeper.sweep_within(LATER)

    def status(self) -> dict[str, Any]:
        """Return the fields for the node's status, or an empty dict if the node has no files and enough free space."""
        files, wanted = self._local.named(), self._repairs.fetcher.wanted
        if not files and not wanted and not self._replica.disk_is_low:
            return {}
        return {
            "files": {
                "count": len(files),
                "bytes": sum(file.size_bytes for file in files),
                "unwritten_bytes": self._replica.unwritten.size_bytes,
                "fetching": len(wanted),
                "fetching_bytes": sum(file.size_bytes for file in wanted),
                "damaged": len(self._repairs.damaged),
                "lost": len(self._repairs.lost),
                "failure": self._local.failure,
                "disk_is_low": self._replica.disk_is_low,
            }
        }

    def _begin_upkeep(self) -> None:
        """Enable the timers that `due` considers, and schedule the background reading of files."""
        self._in_use = True
        self._checks.begin_scrubbing()

    def _compared(self, lacking: list[OwnedFile] | StorageError) -> None:
        """Start repairing the files that `start` has found missing."""
        if not isinstance(lacking, StorageError):  # after an error, the background reads will find the missing files
            self._repairs.note_missing(lacking)

    def _write(self, new: NewFile) -> None:
        self._local.write(new, partial(self._written, new))

    def _written(self, new: NewFile, error: StorageError | None) -> None:
        """Tell the replica the outcome of a write, and retry a failed write later. Sweep if the file was dropped."""
        now = self._local.loop.now()
        if error is not None:
            self._rewrites.append(new)
            self._rewrite_at = min(self._rewrite_at, now + REWRITE_AFTER)
            self._replica.file_failed(error, now)
            return
        self._replica.file_written(new.file)
        if not self._local.is_named(new.file):
            self._sweeper.sweep_within(SOON)
