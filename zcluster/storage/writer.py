"""Group commit: writes batches to the log and acknowledges them, as `policy` decides.

`Writer` works in the event loop's own thread, and has a helper thread for background work. `InlineWriter` does the same
work without a helper thread, for tests and the simulator. A failed write or sync is never tried again: the error is in
`completed()`, and nothing is acknowledged or accepted afterwards. The node must stop.

A *job* is slow work that runs concurrently with the writes: deleting old checkpoints and, in mode `buffered`, every
sync and trim. Only one job runs at a time, so no two syncs of a file overlap.

    with the log's lock    begin_job   write   write   write   end_job
    without it                       [ perform ............. ]

Threads: `submit`, `pump`, `trim` and `close` belong to the event loop's thread; any thread may read `completed`.
The interpreter lock is released during the write and the sync.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from functools import partial
from queue import SimpleQueue
from typing import Protocol

import msgspec

from zcluster.base.types import NEVER, Index, Nanoseconds, WriteBatch
from zcluster.errors import Closed, StorageError
from zcluster.storage.policy import Durability, WriterPolicy
from zcluster.storage.wal import SyncPoint, Wal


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
        """Queue one batch. `Writer` never blocks here, but `InlineWriter` may write the batch at once.

        Raises:
            StorageError: An earlier write or sync has failed.
            Closed: Raised after `close`.
        """

    def completed(self) -> Completion: ...

    def next_deadline(self) -> Nanoseconds: ...

    def trim(self, clear: Callable[[], Index]) -> None: ...

    def close(self, clean: bool) -> None:
        """Write the queued batches, and close the log. A disk failure is not raised: see `completed().error`.

        Args:
            clean: Also sync, and write the record of a clean stop.
        """


class _Trim(msgspec.Struct):
    """A trim that waits until the batch `seq` is durable. `keep_from` stores the result of `clear`."""

    clear: Callable[[], Index]
    seq: int
    keep_from: Index = 0


class _Job(msgspec.Struct):
    """A sync or a trim that runs concurrently with the writes, and its outcome."""

    work: SyncPoint | _Trim
    began: Nanoseconds
    is_performed: bool = False
    error: Exception | None = None


class _Executor:
    """Carries out the policy's decisions on a log; the common part of both writers."""

    def __init__(self, wal: Wal, durability: str, notify: Callable[[], None], clock: Callable[[], int]) -> None:
        self.policy = WriterPolicy(Durability.parse(durability))
        self.completion = Completion(error=wal.failed)
        self.quiet = False  # suppresses `notify`, as in `pump`, whose caller reads the completion itself
        self.job: _Job | None = None
        self.watcher: Callable[[Completion, int], None] | None = None
        self._trims: deque[_Trim] = deque()
        self._wal = wal
        self.notify = notify
        self._clock = clock
        self._syncs = 0
        self._last_sync: Nanoseconds = 0
        self._max_sync: Nanoseconds = 0
        if wal.failed is None:
            wal.begin_mode(str(self.policy.durability))

    def next_deadline(self) -> Nanoseconds:
        """Return when the next sync is due, or NEVER if none is planned or none can begin now."""
        if self.completion.error is not None or (self.job is not None and self.policy.is_buffered):
            return NEVER
        return self.policy.sync_deadline()

    def may_write(self) -> bool:
        """Return whether batches are queued and may be written now."""
        policy = self.policy
        if not policy.waiting() or self.completion.error is not None:
            return False
        return not (policy.is_buffered and policy.holds_back(self._clock()))

    def run(self) -> None:
        """Write the queued batches that may be written, in groups. Then sync if due, except in mode `buffered`."""
        policy = self.policy
        while self.may_write():
            self._guard(self._write)
        if policy.unsynced_bytes and not policy.is_buffered and self.next_deadline() <= self._clock():
            self._guard(self._sync_and_publish)

    def fill_ahead(self) -> None:
        """Fill the log's segment with zeros ahead of the next writes; see `Wal.fill_ahead`."""
        self._guard(self._fill_ahead)

    def queue_trim(self, clear: Callable[[], Index]) -> None:
        self._trims.append(_Trim(clear, self.policy.submitted))

    def begin_job(self) -> _Job | None:
        """Begin and return the next job, if one is due and none is running.

        In mode `buffered`, this method makes no disk calls.
        """
        policy, now = self.policy, self._clock()
        is_trim_waiting = bool(self._trims) and self._trims[0].seq > policy.durable
        if policy.is_buffered:
            if is_trim_waiting or self._wal.unsynced_predecessor is not None:
                policy.hurry(now)
        elif is_trim_waiting and policy.unsynced_bytes:
            self._guard(self._sync_and_publish)
        if self.job is not None or self.completion.error is not None:
            return None
        if self._trims and self._trims[0].seq <= policy.durable:
            self.job = _Job(self._trims.popleft(), now)
        elif policy.is_buffered and policy.sync_deadline() <= now:
            policy.sync_began()
            self.job = _Job(self._wal.sync_point(), now)
        return self.job

    def perform(self, job: _Job) -> None:
        """Make a job's slow calls. Another thread may write meanwhile."""
        job.is_performed = True
        if self.completion.error is not None:
            return
        try:
            if isinstance(job.work, SyncPoint):
                self._wal.sync_to(job.work)
            elif self.policy.is_buffered:
                self._wal.trim(job.work.clear())
            else:
                job.work.keep_from = job.work.clear()
        except Exception as error:
            job.error = error

    def end_job(self, job: _Job) -> None:
        """Record and publish the outcome of a job that was performed."""
        self.job = None
        self._guard(partial(self._record, job))

    def run_with_jobs(self) -> None:
        """Do all writes and jobs that are due, in this thread."""
        self.run()
        while job := self.job or self.begin_job():
            if not job.is_performed:
                self.perform(job)
            self.end_job(job)
            self.run()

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
        self.run_with_jobs()
        if clean:
            self._guard(self._stop_cleanly)
        self._wal.close()

    def _write(self) -> None:
        policy = self.policy
        group = policy.take()
        size = self._wal.append(group)
        if policy.unsynced_bytes and not policy.is_buffered and self._wal.unsynced_bytes == size:
            policy.synced()  # the log has synced a full segment
        if policy.written(group, size, self._clock()) and not policy.is_buffered:
            self._sync()
        self._publish()

    def _sync(self) -> None:
        began = self._clock()
        self._wal.sync()
        self._count_sync(began)
        self.policy.synced()

    def _count_sync(self, began: Nanoseconds) -> None:
        self._last_sync = self._clock() - began
        self._max_sync = max(self._max_sync, self._last_sync)
        self._syncs += 1

    def _sync_and_publish(self) -> None:
        self._sync()
        self._publish()

    def _record(self, job: _Job) -> None:
        if job.error is not None:
            raise job.error
        if isinstance(job.work, SyncPoint):
            self._wal.note_synced(job.work)
            self._count_sync(job.began)
            self.policy.sync_ended()
            self._publish()
        elif not self.policy.is_buffered and self._wal.trim(job.work.keep_from):
            self._note_log_synced()

    def _fill_ahead(self) -> None:
        if self._wal.fill_ahead():
            self._note_log_synced()

    def _note_log_synced(self) -> None:
        """Publish that the log has synced itself, as it does to trim or to fill."""
        if self.policy.unsynced_bytes:
            self.policy.synced()
            self._publish()

    def _stop_cleanly(self) -> None:
        """Sync the log, append the record of a clean stop, and sync that too."""
        self._sync()
        self._wal.mark_clean_stop(self._clock())
        self._sync_and_publish()

    def _publish(self, error: StorageError | None = None) -> None:
        """Replace `completion` with the current progress, and notify the event loop."""
        policy = self.policy
        completion = Completion(
            policy.acknowledged,
            error,
            self._syncs,
            self._last_sync,
            self._max_sync,
            self._wal.bytes_written,
            policy.unsynced_since,
            policy.unsynced_bytes,
        )
        if watcher := self.watcher:
            watcher(completion, policy.durable)
        self.completion = completion
        if not self.quiet:
            self.notify()

    def _guard(self, action: Callable[[], object]) -> None:
        """Run a disk action. Any exception, even that of a bug, stops the writer: no action runs after it."""
        if self.completion.error is not None:
            return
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

    The event loop calls `pump` at the end of an iteration. `pump` writes and syncs the submitted batches in the calling
    thread, because a handoff to another thread and back costs half as much as a sync. A helper thread does the
    background work: zero-filling ahead, and trimming. While the helper holds the log's lock, `pump` returns at once,
    and the helper writes the batches that are submitted meanwhile. So `pump` never waits for anything but its own
    write and sync. In mode `buffered`, the helper makes all syncs and `pump` makes all writes, concurrently.

    Args:
        wal: the log, which the writer owns from now on.
        durability: "fsync" | "buffered[:MS]" | "interval:MS" | "none".
        notify: called by the helper thread when `completed()` or `next_deadline()` may have changed. `pump` does not
            call it, so the caller of `pump` must read `completed()` afterwards.
    """

    def __init__(
        self, wal: Wal, durability: str, notify: Callable[[], None], clock: Callable[[], int] = time.monotonic_ns
    ) -> None:
        self._executor = _Executor(wal, durability, notify, clock)
        self._wal = wal
        self._clock = clock
        self._disk = threading.Lock()  # the log's lock, which serializes the event loop and the helper thread
        self._commands: SimpleQueue[_Job | _FindJob | _FillAhead | _Close] = SimpleQueue()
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
        """Write the queued batches and sync if due, in this thread, unless the helper holds the log's lock."""
        executor = self._executor
        if not self._disk.acquire(blocking=False):
            return
        executor.quiet = True
        try:
            executor.run()
            if executor.policy.is_buffered and (job := executor.begin_job()):
                self._commands.put(job)
        finally:
            executor.quiet = False
            self._disk.release()
        if self._wal.needs_filling and not self._filling:
            self._filling = True
            self._commands.put(_FillAhead())

    def next_deadline(self) -> Nanoseconds:
        """Return when `pump` next has work, or 0 if it has work now.

        Work that waits for the helper does not count: `notify` is called when the helper is done.
        """
        if self._disk.locked():
            return NEVER
        return 0 if self._executor.may_write() else self._executor.next_deadline()

    def completed(self) -> Completion:
        return self._executor.completion

    def watch(self, watcher: Callable[[Completion, int], None] | None) -> None:
        """Call `watcher` with each completion and the last synced `seq`, before the event loop sees the completion."""
        self._executor.watcher = watcher

    def trim(self, clear: Callable[[], Index]) -> None:
        """Drop the log segments that hold only entries below the index that `clear` returns.

        `clear` is called in the helper thread, once everything submitted so far is synced. It may do slow disk work,
        because neither the event loop nor `pump` waits for it. An exception from `clear` stops the writer, as a failed
        write does.
        """
        self._executor.check_open(self._closed)
        self._executor.queue_trim(clear)
        self._commands.put(_FindJob())

    def close(self, clean: bool) -> None:
        """Write out what is queued, end the thread, close the log; see `LogWriter`."""
        if not self._closed:
            self._closed = True
            self._commands.put(_Close(clean))
            self._thread.join()

    def _run(self) -> None:
        """Run the helper thread: carry out each command, and the jobs that are due after it."""
        while not isinstance(command := self._commands.get(), _Close):
            job = self._carry_out(command)
            while job is not None:
                job = self._carry_out(job)
        with self._disk:
            self._executor.close(command.clean)

    def _carry_out(self, command: _Job | _FindJob | _FillAhead) -> _Job | None:
        """Carry out one command in the helper, and return the job that begins after it."""
        executor = self._executor
        writes = not executor.policy.is_buffered  # a steady flow of writes would starve the helper's syncs
        if isinstance(command, _Job):
            executor.perform(command)
        with self._disk:
            executor.quiet = not writes
            if writes:
                executor.run()
            if isinstance(command, _Job):
                executor.end_job(command)
            elif isinstance(command, _FillAhead):
                executor.fill_ahead()
                self._filling = False
            job = executor.begin_job()
            executor.quiet = False
        if writes:
            self._take_over()
        executor.notify()  # the event loop must ask for `next_deadline` again
        return job

    def _take_over(self) -> None:
        """Write the batches that `pump` could not write while the helper held the log's lock."""
        while self._executor.may_write() and self._disk.acquire(blocking=False):
            try:
                self._executor.run()
            finally:
                self._disk.release()


class _FillAhead(msgspec.Struct, frozen=True):
    """Fill the segment with zeros ahead of the next writes."""


class _FindJob(msgspec.Struct, frozen=True):
    """Begin a job if one is due."""


class _Close(msgspec.Struct, frozen=True):
    clean: bool


class InlineWriter:
    """A log writer without a thread, for tests and the simulator. It makes the same decisions as `Writer`.

    `submit` returns when the batch is acknowledged or has failed. With `immediate=False` nothing happens before `pump`,
    so that a simulator decides when the disk works. In mode `buffered`, `pump` then only begins a job, and
    `background_step` stands in for the helper thread.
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
        self._immediate = immediate
        self._has_new_trim = False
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

    def trim(self, clear: Callable[[], Index] | Index) -> None:
        """Drop the log segments below an index, given directly or returned by a function; see `Writer.trim`."""
        self._executor.check_open(self._closed)
        self._executor.queue_trim(clear if callable(clear) else lambda: clear)
        self._has_new_trim = True
        if self._immediate:
            self.pump()

    def pump(self) -> None:
        """Do everything that is queued or due, except what is left to `background_step`."""
        self._has_new_trim = False
        if self._executor.policy.is_buffered and not self._immediate:
            self._executor.run()
            self._executor.begin_job()
        else:
            self._executor.run_with_jobs()
            self._executor.fill_ahead()

    @property
    def has_background_work(self) -> bool:
        return self._executor.job is not None

    def background_step(self) -> None:
        """Advance the running job. The first call does its disk work, and the second ends it and calls `pump`."""
        job = self._executor.job
        if job is None:
            return
        if job.is_performed:
            self._executor.end_job(job)
            self.pump()
        else:
            self._executor.perform(job)

    def next_deadline(self) -> Nanoseconds:
        """Return when `pump` next has work, or 0 if it has work now."""
        return 0 if self._executor.may_write() or self._has_new_trim else self._executor.next_deadline()

    def close(self, clean: bool) -> None:
        """Write out what is queued, close the log; see `LogWriter`."""
        if not self._closed:
            self._closed = True
            self._executor.close(clean)
