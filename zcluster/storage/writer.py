"""Group commit: writes batches to the log and acknowledges them, as `policy` decides.

`Writer` works in the event loop's own thread, with a helper thread for what can wait; `InlineWriter` is the same
without a helper, for tests and the simulator. A failed write or sync is never tried again: the error is in
`completed()`, and nothing is acknowledged or accepted afterwards. The node must stop.

Threads: `submit`, `pump`, `trim` and `close` belong to the event loop's thread; any thread may read `completed`.
The interpreter lock is released during the write and the sync.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Protocol

import msgspec

from zcluster.base.types import NEVER, Index, Nanoseconds, WriteBatch
from zcluster.errors import Closed, StorageError
from zcluster.storage.policy import Durability, WriterPolicy
from zcluster.storage.wal import Wal


class Completion(msgspec.Struct, frozen=True):
    """The writer's progress. It is replaced as a whole, so any thread may read it.

    Attributes:
        seq: All batches up to this number are as durable as the durability mode requires.
        error: The failure that has stopped the writer for good, or None.
        unsynced_since: When the oldest acknowledged but unsynced batch was written, or 0 if there is none. A power cut
            may lose the batches since then.
    """

    seq: int = 0
    error: StorageError | None = None
    syncs: int = 0
    last_sync_ns: Nanoseconds = 0
    max_sync_ns: Nanoseconds = 0
    bytes_written: int = 0
    unsynced_since: Nanoseconds = 0
    unsynced_bytes: int = 0


class LogWriter(Protocol):
    """The interface through which a node writes its log. `Writer` and `InlineWriter` implement it."""

    def submit(self, batch: WriteBatch) -> None:
        """Queue one batch; never blocks.

        Raises:
            StorageError: An earlier write or sync has failed.
            Closed: Raised after `close`.
        """

    def completed(self) -> Completion: ...

    def close(self, clean: bool) -> None:
        """Write the queued batches, and close the log. A disk failure is not raised: see `completed().error`.

        Args:
            clean: Also sync, and write the mark of a clean stop.
        """


class _Executor:
    """Carries out the policy's decisions on a log; the common part of both writers."""

    def __init__(self, wal: Wal, durability: str, notify: Callable[[], None], clock: Callable[[], int]) -> None:
        self.policy = WriterPolicy(Durability.parse(durability))
        self.completion = Completion(error=wal.failed)
        self.quiet = False  # no notification: the caller of `pump` looks at the completion itself
        self._wal = wal
        self.notify = notify
        self._clock = clock
        self._syncs = 0
        self._last_sync: Nanoseconds = 0
        self._max_sync: Nanoseconds = 0
        if wal.failed is None:
            wal.begin_mode(str(self.policy.durability))

    def run(self) -> None:
        """Write everything that waits, a group at a time."""
        while self.completion.error is None and (group := self.policy.take()):
            self._guard(partial(self._write, group))

    def tick(self, now: Nanoseconds) -> None:
        """Sync if it is due."""
        if self.completion.error is None and self.policy.sync_deadline() <= now:
            self._guard(self._sync_and_publish)

    def fill_ahead(self) -> None:
        """Fill the log's segment with zeros ahead of the next writes; see `Wal.fill_ahead`."""
        if self.completion.error is None:
            self._guard(self._wal.fill_ahead)

    def trim(self, keep_from: Index | Exception) -> None:
        """Delete the segments below an index, or fail the writer with the exception that was raised in finding it."""
        if self.completion.error is None:
            self._guard(partial(self._trim, keep_from))

    def check_open(self, closed: bool) -> None:
        """Check that the writer still accepts work.

        Raises:
            StorageError: An earlier write or sync has failed.
            Closed: `closed` is true.
        """
        if self.completion.error is not None:
            raise self.completion.error
        if closed:
            raise Closed("the log writer is closed")

    def close(self, clean: bool) -> None:
        self.run()
        if clean and self.completion.error is None:
            self._guard(self._stop_cleanly)
        self._wal.close()

    def _write(self, group: list[WriteBatch]) -> None:
        size = self._wal.append(group)
        if self.policy.written(group, size, self._clock()):
            self._sync()
        self._publish()

    def _sync(self) -> None:
        before = self._clock()
        self._wal.sync()
        self._last_sync = self._clock() - before
        self._max_sync = max(self._max_sync, self._last_sync)
        self._syncs += 1
        self.policy.synced()

    def _sync_and_publish(self) -> None:
        self._sync()
        self._publish()

    def _trim(self, keep_from: Index | Exception) -> None:
        if isinstance(keep_from, Exception):
            raise keep_from
        self._wal.trim(keep_from)

    def _stop_cleanly(self) -> None:
        """Sync the log, append the mark of a clean stop, and sync that too."""
        self._sync()
        self._wal.mark_clean_stop(self._clock())
        self._sync_and_publish()

    def _publish(self, error: StorageError | None = None) -> None:
        """Replace `completion` with the current progress, and notify the event loop."""
        policy = self.policy
        self.completion = Completion(
            policy.acknowledged,
            error,
            self._syncs,
            self._last_sync,
            self._max_sync,
            self._wal.bytes_written,
            policy.unsynced_since,
            policy.unsynced_bytes,
        )
        if not self.quiet:
            self.notify()

    def _guard(self, action: Callable[[], object]) -> None:
        """Run a disk action. Any exception, even that of a bug, stops the writer for good."""
        try:
            action()
        except StorageError as error:
            self._publish(error)
        except Exception as error:
            failure = StorageError(f"{self._wal.active_path}: the log writer failed: {error!r}")
            failure.__cause__ = error
            self._publish(failure)


class Writer:
    """The log writer of a node.

    `pump`, called at the end of a turn, writes and syncs what was submitted in the calling thread: handing it to
    another thread and back costs half as much as a sync. A helper thread does the work that no write waits for
    (zero-filling ahead, trimming); while it has the disk, `pump` returns at once and the helper writes what is
    submitted meanwhile. So no call ever waits for more than its own write.

    Args:
        wal: owned from here on.
        durability: "fsync" | "interval:MS" | "none".
        notify: called whenever `completed()` has changed, in whichever thread changed it.
    """

    def __init__(
        self, wal: Wal, durability: str, notify: Callable[[], None], clock: Callable[[], int] = time.monotonic_ns
    ) -> None:
        self._executor = _Executor(wal, durability, notify, clock)
        self._wal = wal
        self._clock = clock
        self._disk = threading.Lock()  # its holder may touch the log
        self._commands: SimpleQueue[_FillAhead | _Trim | _Close] = SimpleQueue()
        self._filling = False
        self._closed = False
        self._thread = threading.Thread(target=self._run, name="zcluster-log-helper", daemon=True)
        self._thread.start()

    def submit(self, batch: WriteBatch) -> None:
        """Queue one batch for the next `pump`.

        Raises:
            StorageError: An earlier write or sync has failed.
            Closed: Raised after `close`.
        """
        self._executor.check_open(self._closed)
        self._executor.policy.submit(batch)

    def pump(self) -> None:
        """Write and sync what waits or is due, in this thread; or leave it to the helper if that has the disk."""
        policy = self._executor.policy
        now = self._clock()
        while (policy.waiting() or policy.sync_deadline() <= now) and self._executor.completion.error is None:
            if not self._disk.acquire(blocking=False):
                return
            self._executor.quiet = True
            try:
                self._work()
            finally:
                self._executor.quiet = False
                self._disk.release()
        if self._wal.needs_filling and not self._filling:
            self._filling = True
            self._commands.put(_FillAhead())

    def next_deadline(self) -> Nanoseconds:
        """Return when `pump` next has work, or 0 if it has work now.

        While the helper has the disk, the answer is NEVER, and `notify` is called when the helper releases it.
        """
        if self._disk.locked():
            return NEVER
        policy = self._executor.policy
        return 0 if policy.waiting() else policy.sync_deadline()

    def completed(self) -> Completion:
        return self._executor.completion

    def trim(self, clear: Callable[[], Index]) -> None:
        """Let the log forget whole segments below the index that `clear` returns.

        `clear` is called in the helper, once everything submitted so far is written, and may use the disk as long as it
        likes: neither the loop nor `pump` waits for it. What it raises ends the writer as a failed write does.
        """
        self._executor.check_open(self._closed)
        self._commands.put(_Trim(clear))

    def close(self, clean: bool) -> None:
        """Write out what is queued, end the thread, close the log; see `LogWriter`."""
        if not self._closed:
            self._closed = True
            self._commands.put(_Close(clean))
            self._thread.join()

    def _work(self) -> None:
        """Write the waiting batches, and sync if that is due. The caller holds `_disk`."""
        self._executor.run()
        self._executor.tick(self._clock())

    def _clear(self, command: _Trim) -> Index | Exception:
        """Call a trim's `clear` function in the helper, and return its index or its exception."""
        with self._disk:  # an installed checkpoint must be in the log before older ones may go
            self._work()
        self._take_over()
        try:
            return command.clear()
        except Exception as error:
            return error

    def _run(self) -> None:
        """Run the helper thread: carry out each command, then write what was submitted meanwhile."""
        while True:
            command = self._commands.get()
            keep_from = self._clear(command) if isinstance(command, _Trim) else 0
            with self._disk:
                if isinstance(command, _Close):
                    self._executor.close(command.clean)
                    return
                self._work()
                if isinstance(command, _Trim):
                    self._executor.trim(keep_from)
                else:
                    self._executor.fill_ahead()
                    self._filling = False
            self._take_over()

    def _take_over(self) -> None:
        """Write the batches that `pump` had to leave while the helper held the disk."""
        while (
            self._executor.policy.waiting()
            and self._executor.completion.error is None
            and self._disk.acquire(blocking=False)
        ):
            try:
                self._work()
            finally:
                self._disk.release()
        self._executor.notify()  # the event loop must ask for `next_deadline` again


class _FillAhead(msgspec.Struct, frozen=True):
    """Fill the segment with zeros ahead of the next writes."""


class _Trim(msgspec.Struct, frozen=True):
    clear: Callable[[], Index]


class _Close(msgspec.Struct, frozen=True):
    clean: bool


class InlineWriter:
    """A log writer without a thread, for tests and the simulator. It makes the same decisions as `Writer`.

    `submit` returns when the batch is acknowledged or has failed. With `immediate=False` nothing happens before `pump`,
    so that a simulator decides when the disk works.
    """

    def __init__(
        self,
        wal: Wal,
        durability: str,
        notify: Callable[[], None],
        clock: Callable[[], int] = time.monotonic_ns,
        *,
        immediate: bool = True,
    ) -> None:
        self._executor = _Executor(wal, durability, notify, clock)
        self._clock = clock
        self._immediate = immediate
        self._trims: list[Index] = []
        self._closed = False

    def submit(self, batch: WriteBatch) -> None:
        """Queue one batch.

        Raises:
            StorageError: An earlier write or sync has failed.
            Closed: Raised after `close`.
        """
        self._executor.check_open(self._closed)
        self._executor.policy.submit(batch)
        if self._immediate:
            self.pump()

    def completed(self) -> Completion:
        return self._executor.completion

    def trim(self, keep_from: Index) -> None:
        """Let the log forget whole segments below `keep_from`, after everything submitted so far."""
        self._executor.check_open(self._closed)
        self._trims.append(keep_from)
        if self._immediate:
            self.pump()

    def pump(self) -> None:
        """Do everything that is queued or due."""
        self._executor.run()
        trims, self._trims = self._trims, []
        for keep_from in trims:
            self._executor.trim(keep_from)
        self._executor.tick(self._clock())
        self._executor.fill_ahead()

    def next_deadline(self) -> Nanoseconds:
        """Return when `pump` must be called for a sync even if nothing is submitted, or NEVER."""
        return self._executor.policy.sync_deadline()

    def close(self, clean: bool) -> None:
        """Write out what is queued, close the log; see `LogWriter`."""
        if not self._closed:
            self._closed = True
            self._executor.close(clean)
