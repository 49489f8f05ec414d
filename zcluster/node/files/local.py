"""Access to this node's owned files, through two disk threads. Pure.

One thread writes and deletes files, so writes and deletions happen in the order of the calls. The other thread reads.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final, Protocol, TypeVar

from zcluster.base.owned_files import NewFile, OwnedFile, ReadAt
from zcluster.base.types import MS, NEVER, Nanoseconds, ReplicaId
from zcluster.errors import StorageError
from zcluster.node.files.fetch import FileRequest
from zcluster.node.replica import Replica
from zcluster.storage.files import FileDirectory, file_name, reader_of

FREE_BYTES_MIN: Final = 256 << 20
"""The disk counts as low below this much free space. The reserve is for the log and the checkpoints that trim it."""
MEASURE_EVERY: Final[Nanoseconds] = 1000 * MS

T = TypeVar("T")


class DiskQueue(Protocol):
    """A `DiskThread`, or the simulator's substitute for one."""

    def submit(self, job: Callable[[], T], done: Callable[[T | StorageError], None]) -> None: ...


class FileLoop(Protocol):
    """The services of the event loop that this package uses."""

    def now(self) -> Nanoseconds: ...

    def peers(self) -> Sequence[ReplicaId]:
        """Return the other replicas that may have files."""

    def request_file(self, peer: ReplicaId, request: FileRequest) -> None: ...

    def files_in_transfer(self) -> Iterable[OwnedFile]:
        """Return the files of the checkpoints that are being sent to peers."""

    def send_replies(self, replies: list[tuple[bytes, bytes, bytes]]) -> None: ...

    def report(self, event: str, **facts: Any) -> None:
        """Record an event (see docs/reference/events.md)."""


class LocalFiles:
    """Reads and writes this node's owned files in disk threads. Each `done` callback is called later, in the loop.

    Attributes:
        reading: The number of reads that have not ended.
        failure: The reason why the last write failed. A successful write clears it.
        measure_at: The time at which `measure` is due. The measurement is repeated while free space is low.
    """

    def __init__(
        self, replica: Replica, directory: FileDirectory, loop: FileLoop, writer: DiskQueue, reader: DiskQueue
    ) -> None:
        self.replica = replica
        self.directory = directory
        self.loop = loop
        self.writer = writer
        self.reading = 0
        self.failure: str | None = None
        self.measure_at: Nanoseconds = NEVER
        self._reader = reader
        self._replacements = 0

    def named(self) -> list[OwnedFile]:
        """Return the files that the applied state refers to."""
        return [file for service in self.replica.applied.machine.services.values() for file in service.files]

    def is_named(self, file: OwnedFile) -> bool:
        return any(file in service.files for service in self.replica.applied.machine.services.values())

    def write(self, new: NewFile, done: Callable[[StorageError | None], None], *, replace: bool = False) -> None:
        """Make a file durable. With `replace`, an existing damaged file of the same name is set aside."""

        def job() -> int:
            self.directory.write(new.file, reader_of(new.parts), keep_damaged=replace)
            return self.directory.free_bytes()

        def ended(outcome: int | StorageError) -> None:
            if isinstance(outcome, StorageError):
                self._failed(new.file, outcome)
                done(outcome)
                return
            self.failure = None
            self._replacements += replace
            self._measured(outcome)
            done(None)

        self.writer.submit(job, ended)

    def read(self, file: OwnedFile, use: Callable[[ReadAt], T], done: Callable[[T | StorageError], None]) -> None:
        """Call `use` on a file's content, which may still be in memory.

        A read error that is passed to `done` counts as corruption if the state refers to the file.
        """
        parts = self.replica.unwritten.parts.get(file)
        was_named, replacements = self.is_named(file), self._replacements

        def job() -> T:
            if parts is not None:
                return use(reader_of(parts))
            with self.directory.open(file) as read_at:
                return use(read_at)

        def ended(outcome: T | StorageError) -> None:
            self.reading -= 1
            is_outdated = replacements != self._replacements or (not was_named and self.is_named(file))
            if isinstance(outcome, StorageError) and is_outdated:  # the file may have been written meanwhile
                self.read(file, use, done)
            else:
                done(outcome)

        self.reading += 1
        self._reader.submit(job, ended)

    def measure(self) -> None:
        """Bring `Replica.disk_is_low` up to date."""
        self.measure_at = NEVER
        self._reader.submit(self.directory.free_bytes, self._measured)

    def _measured(self, free_bytes: int | StorageError) -> None:
        if not isinstance(free_bytes, StorageError):
            is_low = free_bytes < FREE_BYTES_MIN
            if is_low and not self.replica.disk_is_low:
                self.loop.report("disk_low", free_bytes=free_bytes)
            self.replica.disk_is_low = is_low
        if self.replica.disk_is_low:
            self.measure_at = self.loop.now() + MEASURE_EVERY

    def _failed(self, file: OwnedFile, error: StorageError) -> None:
        """Record a failed write, report it unless the previous one failed too, and make `measure` due at once."""
        if self.failure is None:
            self.loop.report("file_failed", file=file_name(file), error=type(error).__name__, reason=str(error))
        self.failure, self.measure_at = str(error), 0
