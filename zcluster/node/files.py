"""The life of owned files on one node: write, read, check, repair and delete them (see `zcluster.owned_files`).

    created by an entry --> unwritten, read from memory --> durable --> dropped --> deleted by a sweep
                                                            |     ^
                                        missing or damaged  v     |  written again
                                                        fetched from a peer (`file_fetch`)

Rules:
1. A checkpoint is written only when the files that it names are durable (`Replica`); a received one is installed only
   when they have been fetched (`obtain`). Later files are made again from the log.
2. A file is deleted only when no state, checkpoint, transfer or backup names it.
3. A file that is missing or damaged is never taken for empty. Its readers wait for the repair, or get an error.

Everything here runs in the event loop, in the server and the simulator alike. The disk is touched by two threads: one
writes and deletes, in order, and the other reads.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final, Protocol, TypeVar

import msgspec

from zcluster import wire
from zcluster.errors import Corrupt, StorageError
from zcluster.node.file_effects import FileRead
from zcluster.node.file_fetch import ABSENT, DAMAGED, INTACT, PIECE_BYTES, Fetcher, FileReply, FileRequest
from zcluster.node.replica import Replica
from zcluster.node.requests import Waiter
from zcluster.owned_files import FileChanges, NewFile, OwnedFile, ReadAt
from zcluster.storage.files import FileDirectory, Swept, file_name, read_whole, reader_of
from zcluster.types import MS, NEVER, Nanoseconds, ReplicaId

READS_MAX: Final = 1_000
READ_WAITS: Final[Nanoseconds] = 1000 * MS
"""A read waits this long for a repair. Then its client is told why, and asks again."""
REWRITE_AFTER: Final[Nanoseconds] = 1000 * MS
SWEEP_AFTER: Final[Nanoseconds] = 300 * MS
SWEEP_AGAIN: Final[Nanoseconds] = 3000 * MS
"""The wait after a start, and while unused files stay. A transfer that continues an earlier one begins in this time."""
SCRUB_EVERY: Final[Nanoseconds] = 10_000 * MS
"""One file is read whole at this interval, so that damage is repaired although no client reads it."""
MEASURE_EVERY: Final[Nanoseconds] = 1000 * MS
FREE_BYTES_MIN: Final = 256 << 20
"""With less free space the disk counts as low. The rest is for the log, and for the checkpoints that a trim needs."""
CHECKS_MAX: Final = 4
NAMES_MAX: Final = 20

T = TypeVar("T")


class DiskQueue(Protocol):
    """A `DiskThread`, or the simulator's substitute for one."""

    def submit(self, job: Callable[[], T], done: Callable[[T | StorageError], None]) -> None: ...


class FileLoop(Protocol):
    """The services of the loop that `NodeFiles` uses."""

    def now(self) -> Nanoseconds: ...

    def peers(self) -> Sequence[ReplicaId]:
        """Return the other replicas that may have files."""

    def request_file(self, peer: ReplicaId, request: FileRequest) -> None: ...

    def files_in_transfer(self) -> Iterable[OwnedFile]:
        """Return the files of the checkpoints that are being sent to peers."""

    def send_replies(self, replies: list[tuple[bytes, bytes, bytes]]) -> None: ...

    def report(self, event: str, **facts: Any) -> None: ...


class Check(msgspec.Struct):
    """The progress of reading all files, which answers `wire.CHECK_FILES`.

    Attributes:
        files, size_bytes: The files that the state named when the check began.
        checked, checked_bytes: Those that have been read.
        damaged: How many of them were missing or damaged.
        unrepaired, lost: How many files are still being fetched, and of how many no node has an intact copy.
        names: The first few that are unrepaired or lost.
    """

    files: int
    size_bytes: int
    checked: int = 0
    checked_bytes: int = 0
    damaged: int = 0
    unrepaired: int = 0
    lost: int = 0
    names: list[str] = []


class _Obtaining:
    """The files of a received checkpoint. `lacking` is None until the directory has been compared with them."""

    def __init__(
        self, files: Sequence[OwnedFile], progress: Callable[[Nanoseconds], None], ready: Callable[[], None]
    ) -> None:
        self.files = frozenset(files)
        self.lacking: set[OwnedFile] | None = None
        self.progress = progress
        self.ready = ready
        self.ended_at: Nanoseconds = NEVER


class NodeFiles:
    """See above. Call `turn` before the replica's turn, once `due` has come.

    Attributes:
        due: The time at which `turn` has work to do.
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
        self.due: Nanoseconds = NEVER
        self._failing = False
        self._replica = replica
        self._directory = directory
        self._checkpoints = checkpoints
        self._loop = loop
        self._writer = writer
        self._reader = reader
        self._fetcher = Fetcher(loop.request_file, loop.peers, self._store_fetched, self._give_up, piece_bytes)
        self._damaged: dict[OwnedFile, str] = {}  # named by the state; the reason
        self._lost: dict[OwnedFile, None] = {}
        self._obtaining: _Obtaining | None = None
        self._reading = 0
        self._waiting: deque[tuple[Nanoseconds, FileRead]] = deque()
        self._rewrites: list[NewFile] = []
        self._checks: dict[int, Check] = {}
        self._to_scrub: list[OwnedFile] = []
        self._sweeping = False
        self._rewrite_at = self._sweep_at = self._scrub_at = self._measure_at = NEVER

    def start(self) -> None:
        """Look in the background for missing files, and for those that the last process left behind."""
        files = self._state_files()
        if files:
            self._writer.submit(partial(self._directory.lacking, files), self._found_lacking)
        if files or self._directory.exists():
            self._sweep_within(SWEEP_AGAIN)
            self._measure_at = 0
            self._begin_scrubbing()

    def turn(self, now: Nanoseconds) -> None:
        """Do what is due by the clock."""
        self._fetcher.turn(now)
        while self._waiting and now >= self._waiting[0][0]:
            read = self._waiting.popleft()[1]
            damage = self._damaged.get(read.file, "a file was damaged")
            self._reply(read.waiter, wire.BUSY, [f"{damage}; waiting for a copy from another node"])
        if now >= self._rewrite_at:
            rewrites, self._rewrites, self._rewrite_at = self._rewrites, [], NEVER
            for new in rewrites:
                self._write(new)
        if now >= self._sweep_at:
            self._sweep(now)
        if now >= self._scrub_at:
            self._scrub(now)
        if now >= self._measure_at:
            self._measure_at = NEVER
            self._reader.submit(self._directory.free_bytes, self._measured)
        self._plan()

    def status(self) -> dict[str, Any]:
        """Return the fields for the node's status; none if it has no files."""
        files, unwritten = self._state_files(), self._replica.unwritten
        if not files and not self._fetcher.wanted:
            return {}
        return {
            "files": {
                "count": len(files),
                "bytes": sum(file.size_bytes for file in files),
                "unwritten_bytes": unwritten.size_bytes,
                "fetching": len(self._fetcher.wanted),
                "fetching_bytes": sum(file.size_bytes for file in self._fetcher.wanted),
                "damaged": len(self._damaged),
                "lost": len(self._lost),
                "failure": unwritten.failure,
                "disk_is_low": self._replica.disk_is_low,
            }
        }

    def _plan(self) -> None:
        waits_until = self._waiting[0][0] if self._waiting else NEVER
        timers = self._rewrite_at, self._sweep_at, self._scrub_at, self._measure_at
        self.due = min(self._fetcher.next_deadline(), waits_until, *timers)

    def _state_files(self) -> list[OwnedFile]:
        return [file for service in self._replica.applied.machine.services.values() for file in service.files]

    def _in_state(self, file: OwnedFile) -> bool:
        return any(file in service.files for service in self._replica.applied.machine.services.values())

    # -- writing ------------------------------------------------------------------------------------------------------
    def change(self, changes: FileChanges) -> None:
        """Carry out `Effects.file_changes`."""
        for new in changes.created:
            self._write(new)
        for file in changes.dropped:
            self._forget(file)
        if changes.dropped:
            self._sweep_within(SWEEP_AFTER)
        self._begin_scrubbing()

    def _write(self, new: NewFile) -> None:
        self._writer.submit(partial(self._write_job, new), partial(self._written, new))

    def _write_job(self, new: NewFile, *, keep_damaged: bool = False) -> int:
        self._directory.write(new.file, reader_of(new.parts), keep_damaged=keep_damaged)
        return self._directory.free_bytes()

    def _written(self, new: NewFile, free_bytes: int | StorageError) -> None:
        now = self._loop.now()
        if isinstance(free_bytes, StorageError):
            self._write_failed(new.file, free_bytes)
            self._rewrites.append(new)
            self._rewrite_at = min(self._rewrite_at, now + REWRITE_AFTER)
            self._measure_at = 0
            self._replica.file_failed(free_bytes, now)
        else:
            self._failing = False
            self._measured(free_bytes)
            self._replica.file_written(new.file)
        self._plan()

    def _write_failed(self, file: OwnedFile, error: StorageError) -> None:
        if not self._failing:
            self._failing = True
            self._loop.report("file_failed", file=file_name(file), error=type(error).__name__, reason=str(error))

    def _measured(self, free_bytes: int | StorageError) -> None:
        if not isinstance(free_bytes, StorageError):
            is_low = free_bytes < FREE_BYTES_MIN
            if is_low and not self._replica.disk_is_low:
                self._loop.report("disk_low", free_bytes=free_bytes)
            self._replica.disk_is_low = is_low
        if self._replica.disk_is_low:
            self._measure_at = self._loop.now() + MEASURE_EVERY
        self._plan()

    # -- reading ------------------------------------------------------------------------------------------------------
    def read(self, read: FileRead) -> None:
        """Carry out one of `Effects.file_reads`."""
        if self._reading + len(self._waiting) >= READS_MAX:
            self._reply(read.waiter, wire.BUSY, ["too many reads of files are waiting"])
        else:
            self._submit_read(read.file, read.answer, partial(self._answer_read, read))

    def serve(self, request: FileRequest, reply: Callable[[FileReply, bytes], None]) -> None:
        """Answer a peer's request for a piece of a file."""
        file = request.file

        def answer(data: bytes | StorageError) -> None:
            if isinstance(data, StorageError):
                reply(FileReply(request, DAMAGED if self._note_damage(file, data) else ABSENT), b"")
            else:
                reply(FileReply(request, INTACT), data)

        if request.is_valid and self._reading < READS_MAX:
            self._submit_read(file, lambda read_at: read_at(request.offset, request.size), answer)
        else:
            reply(FileReply(request, ABSENT), b"")

    def _submit_read(
        self, file: OwnedFile, use: Callable[[ReadAt], T], done: Callable[[T | StorageError], None]
    ) -> None:
        """Let the reader call `use` on a file, which may still be in memory."""
        parts = self._replica.unwritten.parts.get(file)
        expected = parts is not None or self._in_state(file)

        def job() -> T:
            if parts is not None:
                return use(reader_of(parts))
            with self._directory.open(file) as read_at:
                return use(read_at)

        def ended(outcome: T | StorageError) -> None:
            self._reading -= 1
            if isinstance(outcome, StorageError) and not expected and self._in_state(file):
                self._submit_read(file, use, done)  # created meanwhile, so its absence was no damage
            else:
                done(outcome)

        self._reading += 1
        self._reader.submit(job, ended)

    def _answer_read(self, read: FileRead, body: bytes | StorageError) -> None:
        if not isinstance(body, StorageError):
            self._send(read.waiter, wire.RESULT, body)
        elif self._note_damage(read.file, body, urgent=True):
            self._waiting.append((self._loop.now() + READ_WAITS, read))
            self._plan()
        else:
            self._reply(read.waiter, wire.BUSY, ["the data were deleted while they were being read"])

    def _take_waiting(self, file: OwnedFile) -> list[FileRead]:
        reads = [read for _, read in self._waiting if read.file == file]
        if reads:
            self._waiting = deque(waiting for waiting in self._waiting if waiting[1].file != file)
        return reads

    def _reply(self, waiter: Waiter, kind: int, content: list[Any]) -> None:
        self._send(waiter, kind, wire.encode(content))

    def _send(self, waiter: Waiter, kind: int, body: bytes) -> None:
        client, request = waiter
        self._loop.send_replies([(client, wire.pack_head(kind, request), body)])

    # -- repairing ----------------------------------------------------------------------------------------------------
    def answered(self, peer: ReplicaId, reply: FileReply, data: bytes) -> None:
        """Take a peer's answer to `FileLoop.request_file`."""
        if self._fetcher.answered(peer, reply, data, self._loop.now()) and self._is_awaited(reply.request.file):
            assert self._obtaining is not None
            self._obtaining.progress(self._loop.now())
        self._plan()

    def _found_lacking(self, lacking: list[OwnedFile] | StorageError) -> None:
        for file in () if isinstance(lacking, StorageError) else lacking:  # scrubbing finds them later
            self._note_damage(file, Corrupt(self._directory.path_of(file), 0, "the file is missing or cut off"))

    def _note_damage(self, file: OwnedFile, error: StorageError, *, urgent: bool = False) -> bool:
        """Begin to repair a file that could not be read. Return False if the state does not name it."""
        if not self._in_state(file):
            return False
        if file not in self._damaged:
            self._damaged[file] = str(error)
            self._loop.report("file_damaged", file=file_name(file), reason=str(error))
        self._fetcher.want(file, urgent=urgent)
        self._plan()
        return True

    def _store_fetched(self, new: NewFile) -> None:
        job = partial(self._write_job, new, keep_damaged=new.file in self._damaged)
        self._writer.submit(job, partial(self._stored, new.file))

    def _stored(self, file: OwnedFile, free_bytes: int | StorageError) -> None:
        if isinstance(free_bytes, StorageError):
            self._write_failed(file, free_bytes)
            self._fetcher.retry(file, self._loop.now() + REWRITE_AFTER)
            self._plan()
            return
        self._failing = False
        self._fetcher.stored(file)
        self._measured(free_bytes)
        self._repaired(file)
        if self._is_awaited(file):
            assert self._obtaining is not None and self._obtaining.lacking is not None
            self._obtaining.lacking.remove(file)
            self._continue_transfer(self._obtaining)
        elif not self._in_state(file):
            self._sweep_within(SWEEP_AGAIN)

    def _repaired(self, file: OwnedFile) -> None:
        self._lost.pop(file, None)
        if self._damaged.pop(file, None) is not None:
            self._loop.report("file_repaired", file=file_name(file))
        for read in self._take_waiting(file):
            self.read(read)

    def _give_up(self, file: OwnedFile) -> None:
        """No peer has an intact copy. Fail the reads, unless the copy here was only unreadable for a while."""
        if file in self._damaged:
            self._submit_read(file, partial(read_whole, file), partial(self._checked_again, file))
        else:
            self._note_loss(file)

    def _checked_again(self, file: OwnedFile, outcome: StorageError | None) -> None:
        if file not in self._damaged:
            return
        if outcome is None:
            self._fetcher.forget(file)
            self._repaired(file)
            return
        self._note_loss(file)
        text = (
            f"{self._damaged[file]}, and no other node has an intact copy; put the file back from a copy of the data "
            "directory, restore a backup, or trim the stream past these records"
        )
        for read in self._take_waiting(file):
            self._reply(read.waiter, wire.FAILED, [wire.E_DAMAGED, text])

    def _note_loss(self, file: OwnedFile) -> None:
        if file not in self._lost:
            self._lost[file] = None
            self._loop.report("file_lost", file=file_name(file))

    def _forget(self, file: OwnedFile) -> None:
        """Stop repairing a file that the state has dropped."""
        self._damaged.pop(file, None)
        if not self._is_awaited(file):
            self._lost.pop(file, None)
            self._fetcher.forget(file)

    # -- received checkpoints -----------------------------------------------------------------------------------------
    def obtain(
        self,
        files: Sequence[OwnedFile],
        sender: ReplicaId,
        progress: Callable[[Nanoseconds], None],
        ready: Callable[[], None],
    ) -> None:
        """Make the files of a received checkpoint durable, and keep them until `release`.

        `progress` is given the time whenever a piece arrives or a file is stored, and `ready` once at the end.
        """
        self.release()
        self._obtaining = obtaining = _Obtaining(files, progress, ready)
        self._fetcher.source = sender

        def compared(lacking: list[OwnedFile] | StorageError) -> None:
            if obtaining.ended_at == NEVER:
                missing = files if isinstance(lacking, StorageError) else lacking
                obtaining.lacking = set(missing)
                for file in missing:
                    self._fetcher.want(file)
                self._continue_transfer(obtaining)

        if files:
            self._writer.submit(partial(self._directory.lacking, files), compared)
        else:
            compared([])

    def release(self) -> None:
        """End `obtain`. Its files stay for a while, because the next transfer will need most of them."""
        obtaining = self._obtaining
        if obtaining is None or obtaining.ended_at != NEVER:
            return
        obtaining.ended_at = self._loop.now()
        for file in obtaining.lacking or ():
            if file not in self._damaged:
                self._forget(file)
        if self._directory.exists():
            self._sweep_within(SWEEP_AGAIN)
            self._begin_scrubbing()

    def _continue_transfer(self, obtaining: _Obtaining) -> None:
        if obtaining.lacking:
            obtaining.progress(self._loop.now())
        else:
            obtaining.ready()
        self._plan()

    def _is_awaited(self, file: OwnedFile) -> bool:
        obtaining = self._obtaining
        return obtaining is not None and obtaining.ended_at == NEVER and file in (obtaining.lacking or ())

    # -- deleting -----------------------------------------------------------------------------------------------------
    def checkpoint_added(self) -> None:
        """Look soon for files that only an older checkpoint, or a state that was replaced, has named."""
        for file in [file for file in self._damaged if not self._in_state(file)]:
            self._forget(file)
        if self._sweep_at != NEVER or self._sweeping:
            self._sweep_within(SWEEP_AFTER)

    def _sweep_within(self, delay: Nanoseconds) -> None:
        self._sweep_at = min(self._sweep_at, self._loop.now() + delay)
        self._plan()

    def _sweep(self, now: Nanoseconds) -> None:
        replica = self._replica
        self._sweep_at = now + SWEEP_AGAIN
        if self._sweeping or replica.core.status().repair:  # a state that was lost may come back and need its files
            return
        if not replica.checkpoints.index:
            replica.checkpoints.release(0, now)
            return
        self._sweep_at = NEVER
        if self._obtaining is not None and now - self._obtaining.ended_at >= SWEEP_AGAIN:
            self._obtaining = None
        state = set(self._state_files())
        in_transit = {*replica.captured_files, *self._loop.files_in_transfer()}
        if self._obtaining is not None:
            in_transit |= self._obtaining.files
        self._sweeping = True
        job = partial(self._directory.sweep, state | in_transit, self._checkpoints)
        self._writer.submit(job, partial(self._swept, not in_transit <= state))

    def _swept(self, spared: bool, swept: Swept | StorageError) -> None:
        self._sweeping = False
        if isinstance(swept, StorageError) or spared or swept.left:
            self._sweep_within(SWEEP_AGAIN)
        if not isinstance(swept, StorageError) and swept.checkpointed_bytes:
            self._replica.checkpoints.release(swept.checkpointed_bytes, self._loop.now())

    # -- checking -----------------------------------------------------------------------------------------------------
    def check(self, number: int) -> Check:
        """Return the progress of the check with this number. A new number begins to read all files."""
        check = self._checks.get(number)
        if check is None:
            if len(self._checks) >= CHECKS_MAX:
                del self._checks[next(iter(self._checks))]
            files = self._state_files()
            check = self._checks[number] = Check(len(files), sum(file.size_bytes for file in files))
            self._check_next(number, files)
        check.lost = sum(file in self._lost for file in self._damaged)
        check.unrepaired = len(self._damaged) - check.lost
        check.names = [file_name(file) for file in list(self._damaged)[:NAMES_MAX]]
        return check

    def _check_next(self, number: int, files: list[OwnedFile]) -> None:
        check = self._checks.get(number)
        if check is None or not files:
            return
        file = files.pop()

        def checked(error: StorageError | None) -> None:
            check.checked += 1
            check.checked_bytes += file.size_bytes
            check.damaged += error is not None and self._note_damage(file, error)
            self._check_next(number, files)

        self._submit_read(file, partial(read_whole, file), checked)

    def _begin_scrubbing(self) -> None:
        self._scrub_at = min(self._scrub_at, self._loop.now() + SCRUB_EVERY)
        self._plan()

    def _scrub(self, now: Nanoseconds) -> None:
        self._to_scrub = self._to_scrub or self._state_files()
        if not self._to_scrub:
            self._scrub_at = NEVER
            return
        self._scrub_at, self._measure_at = now + SCRUB_EVERY, 0
        file = self._to_scrub.pop()

        def checked(error: StorageError | None) -> None:
            if error is not None:
                self._note_damage(file, error)

        self._submit_read(file, partial(read_whole, file), checked)
