"""Answer reads of files, and fetch the files that are damaged or that a received checkpoint needs. Pure.

a read fails --> damaged --> fetched from a peer --> written --> the waiting reads are run again
                               +-- every peer's copy is damaged too --> lost: the waiting reads fail
"""

from collections import deque
from collections.abc import Callable, Collection, Sequence
from functools import partial
from typing import Final

from zcluster.base import wire
from zcluster.base.owned_files import NewFile, OwnedFile
from zcluster.base.types import MS, NEVER, Nanoseconds, ReplicaId
from zcluster.errors import Corrupt, StorageError
from zcluster.node.files.effects import FileRead
from zcluster.node.files.fetch import ABSENT, DAMAGED, INTACT, RETRY_AFTER, Fetcher, FileReply, FileRequest
from zcluster.node.files.local import LocalFiles
from zcluster.node.requests import Waiter
from zcluster.storage.files import file_name, read_whole

READS_MAX: Final = 1_000
ANSWERS_MAX: Final = 32
"""Clients' reads are refused while this many are under way, because each answer takes memory until it is sent."""
READ_WAITS: Final[Nanoseconds] = 1000 * MS
"""A read waits this long for a repair. Then its client gets BUSY with the reason, and retries."""
TRANSFER_WAITS: Final[Nanoseconds] = 60_000 * MS
"""A transfer is abandoned if nothing arrives for this long. Its sender will have timed out much earlier."""
TRANSFER_KEPT: Final[Nanoseconds] = 10_000 * MS
"""A transfer's files are kept for this long after it ends, because the next transfer needs most of them."""


class Transfer:
    """The files of a received checkpoint.

    Attributes:
        lacking: The files that are still to be fetched.
        skipped: The files of which no peer could send an intact copy.
        until: The time at which the transfer is abandoned or, if it has already ended, forgotten.
    """

    def __init__(
        self, files: Sequence[OwnedFile], progress: Callable[[Nanoseconds], None], ready: Callable[[], None]
    ) -> None:
        self.files = files
        self.progress = progress
        self.ready = ready
        self.lacking: set[OwnedFile] = set()
        self.skipped: list[OwnedFile] = []
        self.has_ended = False
        self.until: Nanoseconds = NEVER


class Repairs:
    """Answers reads of files, and fetches damaged files and the files of a received checkpoint from peers.

    Attributes:
        damaged: The files that the state refers to but that cannot be read here, each with the reason.
        lost: The damaged files of which no peer has an intact copy.
    """

    def __init__(self, local: LocalFiles, piece_bytes: int) -> None:
        loop = local.loop
        self.fetcher = Fetcher(loop.request_file, loop.peers, self._store, self._peers_failed, piece_bytes)
        self.damaged: dict[OwnedFile, str] = {}
        self.lost: set[OwnedFile] = set()
        self._local = local
        self._loop = loop
        self._waiting: deque[tuple[Nanoseconds, FileRead]] = deque()
        self._transfer: Transfer | None = None

    def next_deadline(self) -> Nanoseconds:
        waits_until = self._waiting[0][0] if self._waiting else NEVER
        return min(self.fetcher.next_deadline(), waits_until, self._transfer.until if self._transfer else NEVER)

    def turn(self, now: Nanoseconds) -> None:
        """Run the fetcher, answer BUSY to reads that have waited too long, and end or forget an overdue transfer."""
        self.fetcher.turn(now)
        while self._waiting and now >= self._waiting[0][0]:
            read = self._waiting.popleft()[1]
            self._refuse(read.waiter, f"{self.damaged[read.file]}; waiting for a copy from another node")
        if self._transfer is not None and now >= self._transfer.until:
            if self._transfer.has_ended:
                self._transfer = None
            else:
                self.end_transfer()

    # -- readers ------------------------------------------------------------------------------------------------------
    def read(self, read: FileRead) -> None:
        """Answer a client's request."""
        if self._local.reading >= ANSWERS_MAX or len(self._waiting) >= READS_MAX:
            self._refuse(read.waiter, "too many reads of files are waiting")
        else:
            self._local.read(read.file, read.answer, partial(self._answer, read))

    def serve(self, request: FileRequest, reply: Callable[[FileReply, bytes], None]) -> None:
        """Answer a peer's request."""

        def answer(data: bytes | StorageError) -> None:
            if isinstance(data, StorageError):
                reply(FileReply(request, DAMAGED if self.note_damage(request.file, data) else ABSENT), b"")
            else:
                reply(FileReply(request, INTACT), data)

        if request.is_valid and self._local.reading < READS_MAX:
            self._local.read(request.file, lambda read_at: read_at(request.offset, request.size), answer)
        else:
            reply(FileReply(request, ABSENT), b"")

    def _answer(self, read: FileRead, body: bytes | StorageError) -> None:
        """Send the result of a read. If the file is damaged, fetch it urgently and let the read wait for the repair."""
        if not isinstance(body, StorageError):
            self._send(read.waiter, wire.RESULT, body)
        elif self.note_damage(read.file, body):
            self.fetcher.want(read.file, urgent=True)
            self._waiting.append((self._loop.now() + READ_WAITS, read))
        else:
            self._refuse_dropped(read)

    def _take_waiting(self, file: OwnedFile) -> list[FileRead]:
        reads = [read for _, read in self._waiting if read.file == file]
        if reads:
            self._waiting = deque(waiting for waiting in self._waiting if waiting[1].file != file)
        return reads

    def _refuse_dropped(self, read: FileRead) -> None:
        self._refuse(read.waiter, "the data were deleted while they were being read")

    def _refuse(self, waiter: Waiter, reason: str) -> None:
        self._send(waiter, wire.BUSY, wire.encode([reason]))

    def _send(self, waiter: Waiter, kind: int, body: bytes) -> None:
        client, request = waiter
        self._loop.send_replies([(client, wire.pack_head(kind, request), body)])

    # -- damage -------------------------------------------------------------------------------------------------------
    def note_damage(self, file: OwnedFile, error: StorageError) -> bool:
        """Begin to repair a file that could not be read. Return False if the state does not refer to the file."""
        if not self._local.is_named(file):
            return False
        if file not in self.damaged:
            self.damaged[file] = str(error)
            self._loop.report("file_damaged", file=file_name(file), reason=str(error))
        self.fetcher.want(file)
        return True

    def note_intact(self, file: OwnedFile) -> None:
        """End the repair of a file, because the whole file has been read without an error."""
        if file in self.damaged:
            if not self._is_awaited(file):
                self.fetcher.forget(file)
            self._repaired(file)

    def note_missing(self, files: Sequence[OwnedFile]) -> None:
        for file in files:
            self.note_damage(file, Corrupt(self._local.directory.path_of(file), 0, "the file is missing or cut off"))

    def state_changed(self) -> None:
        """Stop repairing the files that the state has dropped, and start repairing those that a transfer skipped."""
        for file in [file for file in self.damaged if not self._local.is_named(file)]:
            del self.damaged[file]
            self.lost.discard(file)
            if not self._is_awaited(file):
                self.fetcher.forget(file)
            for read in self._take_waiting(file):
                self._refuse_dropped(read)
        if self._transfer is not None and self._transfer.has_ended:
            self.note_missing(self._transfer.skipped)
            self._transfer.skipped = []

    def answered(self, peer: ReplicaId, reply: FileReply, data: bytes) -> None:
        """Take a peer's answer to `FileLoop.request_file`."""
        if self.fetcher.answered(peer, reply, data, self._loop.now()) and self._is_awaited(reply.request.file):
            self._advance_transfer()

    def _store(self, new: NewFile) -> None:
        """Write a file that the fetcher has received, setting a damaged copy aside."""
        self._local.write(new, partial(self._stored, new.file), replace=new.file in self.damaged)

    def _stored(self, file: OwnedFile, error: StorageError | None) -> None:
        """End the repair or transfer of a fetched file once it is written. After an error, fetch it again later."""
        if error is not None:
            self.fetcher.retry(file, self._loop.now() + RETRY_AFTER)
            return
        self.fetcher.stored(file)
        self._repaired(file)
        if self._is_awaited(file):
            self._advance_transfer(without=file)

    def _repaired(self, file: OwnedFile) -> None:
        """Remove a file from `damaged` and `lost`, and run its waiting reads again."""
        self.lost.discard(file)
        if self.damaged.pop(file, None) is not None:
            self._loop.report("file_repaired", file=file_name(file))
        for read in self._take_waiting(file):
            self.read(read)

    def _peers_failed(self, file: OwnedFile, verdicts: Collection[int]) -> None:
        """Handle the case that no peer could send a piece of this file. The fetcher retries if the file is needed."""
        if self._transfer is not None and self._is_awaited(file) and DAMAGED in verdicts:
            # Skip the file, because waiting for a copy that may not exist would block the rest of the checkpoint too.
            self._transfer.skipped.append(file)
            self._advance_transfer(without=file)
        if file in self.damaged:  # the local copy may have been restored, or have been unreadable only for a while
            is_lost = all(verdict == DAMAGED for verdict in verdicts)
            self._local.read(file, partial(read_whole, file), partial(self._checked_again, file, is_lost))
        elif not self._is_awaited(file):
            self.fetcher.forget(file)

    def _checked_again(self, file: OwnedFile, is_lost: bool, error: StorageError | None) -> None:
        """Take the result of rereading a damaged file. If no copy is intact, mark it lost and fail its reads."""
        if file not in self.damaged:
            return
        if error is None:
            self.note_intact(file)
        elif is_lost:
            if file not in self.lost:
                self.lost.add(file)
                self._loop.report("file_lost", file=file_name(file))
            for read in self._take_waiting(file):
                text = (
                    f"{error}, and no other node has an intact copy; put the file back from a copy of the data "
                    f"directory, restore a backup, or {read.remedy}"
                )
                self._send(read.waiter, wire.FAILED, wire.encode([wire.E_DAMAGED, text]))

    # -- received checkpoints -----------------------------------------------------------------------------------------
    @property
    def transfer_files(self) -> Sequence[OwnedFile]:
        """The files that must be kept for the present or the next transfer."""
        return self._transfer.files if self._transfer is not None else ()

    def begin_transfer(self, transfer: Transfer, sender: ReplicaId) -> None:
        """Replace the current transfer, and fetch those of its files that are not on disk, from `sender` first."""
        self.end_transfer()
        self._transfer, self.fetcher.source = transfer, sender

        def compared(lacking: Sequence[OwnedFile] | StorageError) -> None:
            if not transfer.has_ended:
                for file in transfer.files if isinstance(lacking, StorageError) else lacking:
                    transfer.lacking.add(file)
                    self.fetcher.want(file)
                self._advance_transfer()

        self._local.writer.submit(partial(self._local.directory.lacking, transfer.files), compared)

    def end_transfer(self) -> None:
        """Stop fetching for the current transfer. Its files are safe from sweeps for another TRANSFER_KEPT."""
        transfer = self._transfer
        if transfer is not None and not transfer.has_ended:
            transfer.has_ended, transfer.until = True, self._loop.now() + TRANSFER_KEPT
            for file in transfer.lacking.difference(self.damaged):
                self.fetcher.forget(file)
            transfer.lacking.clear()

    def _advance_transfer(self, without: OwnedFile | None = None) -> None:
        """Remove `without` from the lacking files. Then report progress, or call `ready` if no file is lacking."""
        transfer, now = self._transfer, self._loop.now()
        assert transfer is not None
        if without is not None:
            transfer.lacking.remove(without)
        if transfer.lacking:
            transfer.until = now + TRANSFER_WAITS
            transfer.progress(now)
        else:
            transfer.until = NEVER
            transfer.ready()

    def _is_awaited(self, file: OwnedFile) -> bool:
        return self._transfer is not None and file in self._transfer.lacking
