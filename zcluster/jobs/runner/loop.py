"""The I/O of a job runner for one queue: the lease, the watch, the transactions and the tasks of its `Scheduler`.

    the watch ------- changes ---.
    task callbacks -- futures ----> inbox --> the loop's thread: plan, commit, start and stop tasks
    JobRunner ------- requests --'

Only the loop's thread touches the scheduler. It commits one transaction at a time, so whatever arrives during a commit
shares the next one.
"""

from __future__ import annotations

import queue
import threading
import time
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import CancelledError
from contextlib import suppress
from functools import partial
from itertools import groupby
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.client.kv.watch import Change, Reader
from zcluster.errors import (
    Busy,
    Closed,
    Compacted,
    Error,
    LeaseExpired,
    LimitReached,
    NoQuorum,
    NotRunning,
    OverMemory,
    TaskTimeout,
    Timeout,
    TooLarge,
    Unknown,
    WorkerDied,
)
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.execute import AttemptFailed, decode_report, unstartable
from zcluster.jobs.model import records, retention
from zcluster.jobs.model.backlog import Entry
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.model.presence import Presence, run_mark, runner_mark
from zcluster.jobs.model.records import Parent, QueueKeys
from zcluster.jobs.model.schedule import NEVER
from zcluster.jobs.model.transitions import Lost, NotStarted, Outcome, Raised, Write, add_write
from zcluster.jobs.processes import Displaced
from zcluster.jobs.retries import outcome_of
from zcluster.jobs.runner.arrival import Listing, RevisionLister, list_by_arrival
from zcluster.jobs.runner.board import Board
from zcluster.jobs.runner.launch import Launcher
from zcluster.jobs.runner.scheduler import Batch, Scheduler
from zcluster.jobs.workflow import logs, stacks
from zcluster.jobs.workflow.journal import LOGGER
from zcluster.tasks.client.futures import stop_tasks
from zcluster.tasks.protocol import AFTER_EARLIER_TASKS, NO_PROCESS, STOPPED_ON_PURPOSE

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV
    from zcluster.client.kv.lease import Lease
    from zcluster.tasks.client.backend import TaskFuture

SLEEP_MAX_S: Final = 1.0
"""The loop looks at its lease and at the time of day this often."""
RUNNER_POLL_S: Final = 0.2
ORPHAN_POLL_S: Final = 0.02
CALLBACKS_MAX: Final = 16
TASK_POLL_S: Final = 0.004
TASK_POLL_FOR_S: Final = 0.2
"""More tasks than CALLBACKS_MAX in one turn are polled, at this interval and for this long."""
RETRY_S: Final = 0.1
LIST_TIMEOUT_S: Final = 120.0
WARNING_INTERVAL_S: Final = 30.0
OUTAGES: Final = (Timeout, NoQuorum, Unknown, Busy, LeaseExpired, NotRunning)
CUT_OFF: Final = "the host was cut off from the store"
WATCH_ERRORS: Final = (Compacted, *OUTAGES)


class InboxWatch(Reader):
    """A watch that hands its answers to a callback, so that no thread has to wait for it."""

    def __init__(self, kv: KV, prefix: str, revision: int, deliver: Callable[[InboxWatch, object], None]) -> None:
        super().__init__(kv.backend.new_feed(), prefix, revision)
        self._deliver = deliver
        self._is_asking = False

    def receive(self, answer: object) -> None:
        self._deliver(self, answer)

    def ask(self) -> None:
        """Request the next answer, unless that has been done."""
        if not self._is_asking and not self.closed:
            self._is_asking = True
            self._ask()

    def changes(self, answer: object) -> Iterator[Change]:
        """Return the changes of an answer.

        Raises:
            Exception: The error that the answer reports. It closes the watch.
        """
        self._is_asking = False
        return self._changes if self._open(answer) else iter(())


class QueueLoop:
    """Call `run` in a thread of its own. The other public methods are for any thread.

    Args:
        presence: the job runner's, if the cluster's directory can prove deaths.
        count_workers: returns the current number of workers.
        board: shared by the loops of one job runner.
        lease_s: a job runner that gives no sign of life for this long is replaced, even without proof of its death.

    Attributes:
        registered: set once the loop has been in sync.
        commits: the number of transactions that have changed jobs.
    """

    def __init__(
        self,
        kv: KV,
        scheduler: Scheduler,
        launchers: Mapping[str, Launcher],
        presence: Presence | None,
        count_workers: Callable[[], int],
        board: Board,
        lease_s: float,
    ) -> None:
        self.registered = threading.Event()
        self.has_ended = False
        self.commits = 0
        self._kv = kv
        self._scheduler = scheduler
        self._launchers = launchers
        self._presence = presence
        self._count_workers = count_workers
        self._board = board
        self._lease_s = lease_s
        self._gather_until = 0.0
        self._inbox: queue.SimpleQueue[tuple[Callable[..., None], tuple[Any, ...]]] = queue.SimpleQueue()
        self._futures: dict[str, TaskFuture[bytes]] = {}
        self._polled: list[Entry] = []  # the jobs among those whose futures have no callback
        self._alone: set[str] = set()  # jobs whose next run gets a new process, to find out whether they are to blame
        self._repeatable: dict[str, TaskFuture[bytes]] = {}  # the runs that another host would start again
        self._cut_off: set[TaskFuture[bytes]] = set()  # those that were stopped for that reason
        self._lease: Lease | None = None
        self._watch: InboxWatch | None = None
        self._eraser: threading.Thread | None = None
        self._after_sync: list[Callable[[], None]] = []
        self._idle_waiters: list[threading.Event] = []
        self._commits_at_sync = -1
        self._claimable: list[str] = []
        self._workers_at = self._warn_at = self._poll_until = 0.0
        self._interrupting = self._abandoned = False
        board.join(scheduler.keys.queue, self._wake)

    # -- requests -----------------------------------------------------------------------------------------------------
    @property
    def running(self) -> int:
        return len(self._futures)

    def drain(self) -> None:
        """Ask the loop to claim no more jobs, and to end when its runs have. Does not wait."""
        self._inbox.put((self._scheduler.drain, ()))

    def interrupt(self) -> None:
        """Drain, and stop the running jobs. Their tasks are cancelled from here, because the loop may be blocked."""
        self._interrupting = True
        self.drain()
        _cancel(list(self._futures.values()), running=True)

    def abandon(self) -> None:
        """End the loop without waiting for the store. A successor takes back the jobs that are left."""
        self._abandoned = True
        self.drain()

    def store_filled(self, fill: float) -> None:
        """Tell the scheduler which share of the store's quota is in use, so that it can delete old jobs early."""
        self._inbox.put((self._scheduler.store_filled, (fill, time.time_ns())))

    def skip_delays(self, done: threading.Event) -> None:
        """Ask the loop to end all pending delays once it has seen all earlier writes, and then to set `done`."""

        def skip() -> None:
            self._scheduler.backlog.advance(NEVER)
            done.set()

        self._inbox.put((self._sync_then, (skip,)))

    def notify_when_idle(self, idle: threading.Event) -> None:
        """Ask the loop to set `idle` once it has seen all earlier writes, and no job runs or can start."""
        self._inbox.put((self._sync_then, (partial(self._idle_waiters.append, idle),)))

    def _wake(self) -> None:
        self._inbox.put((lambda: None, ()))

    def _sync_then(self, action: Callable[[], None]) -> None:
        """Call `action` once the scheduler has seen everything that was written before now."""
        self._after_sync.append(action)
        self._scheduler.lose_sync()

    # -- the loop -----------------------------------------------------------------------------------------------------
    def run(self) -> None:
        """Serve the queue until it has drained or is abandoned.

        Raises:
            Closed: The job runner's client has been closed.
            Exception: Errors that no retry can mend.
        """
        scheduler, sleep_s = self._scheduler, 0.0
        try:
            while not self._abandoned and not self._has_drained():
                self._receive(sleep_s)
                try:
                    sleep_s = self._turn()
                except OUTAGES as error:
                    self._warn(f"cannot reach its store, and keeps trying: {error}")
                    scheduler.lose_sync()
                    sleep_s = 0.0
                    time.sleep(RETRY_S)
        finally:
            self._leave()
            self._board.leave(scheduler.keys.queue)
            self.has_ended = True

    def _has_drained(self) -> bool:
        """Return whether the loop may end: it is draining, and has neither a run nor a claim in doubt."""
        scheduler = self._scheduler
        if not scheduler.draining or scheduler.runs:
            return False
        return scheduler.in_sync or not self.registered.is_set()  # in doubt, there may be claims without a run

    def _receive(self, timeout_s: float) -> None:
        """Wait up to `timeout_s` for the inbox, and handle all that it holds. Then look at the polled tasks."""
        inbox = self._inbox
        if self._watch is not None:
            self._watch.ask()
        with suppress(queue.Empty):
            handle, arguments = inbox.get(timeout=min(timeout_s, TASK_POLL_S) if self._polled else timeout_s)
            self._scheduler.set_time(time.time_ns())
            handle(*arguments)
            for _ in range(inbox.qsize()):
                handle, arguments = inbox.get_nowait()
                handle(*arguments)
        if self._polled:
            self._poll_tasks()

    def _turn(self) -> float:
        """Do what is due, and return the seconds until more is."""
        scheduler = self._scheduler
        if self._lease is None or not self._lease.alive:
            scheduler.lose_sync()
        if scheduler.registration is None:
            self._register()
        if not scheduler.in_sync:
            return SLEEP_MAX_S
        while self._after_sync:
            self._after_sync.pop(0)()
        scheduler.set_neighbours(self._board.neighbours(scheduler.keys.queue))
        self._act()
        poll_s = self._observe()
        self.registered.set()
        gather_s = self._gather_until - monotonic()
        if gather_s > 0 and scheduler.workload.has_short_runs():  # a slow commit would store only the first of them
            return gather_s
        batch = scheduler.plan(time.time_ns())
        if batch is not None:
            self._commit(batch)
            if self._lease is not None and self._lease.alive:  # after a long pause, the claims may have been taken back
                self._act()
            commit_ns = int(self._kv.backend.commit_seconds() * SECOND)
            self._gather_until = monotonic() + scheduler.workload.adapt_to_commit(commit_ns) / SECOND
            self._maybe_publish()
            return 0.0
        if self._maybe_publish():  # a neighbour may have changed before it could know that this queue waits
            return 0.0
        if self._idle_waiters and scheduler.is_idle():
            self._report_idle()
        now = time.time_ns()
        return 0.0 if not scheduler.in_sync else max(0.0, min(poll_s, (scheduler.next_deadline(now) - now) / SECOND))

    def _maybe_publish(self) -> bool:
        """Show the queue to the other loops. Return whether they see a change."""
        scheduler = self._scheduler
        return scheduler.in_sync and self._board.maybe_publish(scheduler.keys.queue, scheduler.view())

    def _report_idle(self) -> None:
        """Set the events of `notify_when_idle`. If a commit has followed the last registration, sync again first."""
        if self._commits_at_sync != self.commits:  # a commit may have made jobs ready by keys that are still under way
            self._scheduler.lose_sync()
            return
        while self._idle_waiters:
            self._idle_waiters.pop().set()

    def _warn(self, text: str) -> None:
        """Log a warning, unless this loop has logged any within the last WARNING_INTERVAL_S."""
        if monotonic() >= self._warn_at:
            self._warn_at = monotonic() + WARNING_INTERVAL_S
            LOGGER.warning("the job runner of queue %r %s", self._scheduler.keys.queue, text)

    def _leave(self) -> None:
        """At the end of `run`, cancel the remaining tasks, close the watch, and revoke the job runner's lease."""
        _cancel(list(self._futures.values()), running=True)
        if self._watch is not None:
            self._watch.close()
        if self._lease is not None:
            with suppress(Error):
                self._lease.revoke(timeout=1)

    # -- the store ----------------------------------------------------------------------------------------------------
    def _register(self) -> None:
        """Write a new value to the job runner's key. The scheduler is in sync once the watch delivers that value.

        Without a watch, this first lists the queue and opens one. Without a live lease, it gets a new one.
        """
        scheduler, kv = self._scheduler, self._kv
        if self._watch is None:
            revision, listing = self._list_queue()
            scheduler.set_time(time.time_ns())
            scheduler.load(listing)
            self._watch = InboxWatch(kv, scheduler.keys.prefix, revision, self._post_changes)
            self._watch.ask()
        if self._lease is None or not self._lease.alive:
            self._lease = kv.lease(self._lease_s)
            self._lease.on_lost(self._stop_if_cut_off)
        self._commits_at_sync = self.commits
        try:
            kv.put(scheduler.key, scheduler.register(), lease=self._lease)
        except LeaseExpired:
            self._lease = None
            raise
        except LimitReached:
            self._make_room()
            raise

    def _list_queue(self) -> Listing:
        kv, scheduler = self._kv, self._scheduler
        if scheduler.site and isinstance(kv.backend, RevisionLister):
            scheduler.backlog.follows_arrival = True
            return list_by_arrival(kv.backend, scheduler.keys, LIST_TIMEOUT_S)
        revision = kv.revision()
        return Listing(revision, kv.list(scheduler.keys.prefix, timeout=LIST_TIMEOUT_S))

    def _stop_if_cut_off(self) -> None:
        """Without a lease, stop the runs that another host may take over. For any thread: the loop may be blocked."""
        lease = self._lease
        if lease is not None and lease.alive:
            return
        futures = list(self._repeatable.values())
        if futures:
            self._cut_off.update(futures)
            LOGGER.warning("queue %r: stopping the running jobs: %s", self._scheduler.keys.queue, CUT_OFF)
            _cancel(futures, running=True)

    def _make_room(self) -> None:
        """In a full store, delete the keys of dead job runners, so that this one's fits."""
        for runner_id in self._dead_runners():
            self._kv.delete(self._scheduler.keys.runners + runner_id)

    def _post_changes(self, watch: InboxWatch, answer: object) -> None:
        self._inbox.put((self._on_changes, (watch, answer)))

    def _on_changes(self, watch: InboxWatch, answer: object) -> None:
        """Pass an answer of the watch to the scheduler. If the watch has failed, the next turn lists the queue."""
        try:
            changes = watch.changes(answer)
        except WATCH_ERRORS as error:
            if not isinstance(error, Compacted):
                self._warn(f"cannot watch its keys, and keeps trying: {error}")
                time.sleep(SLEEP_MAX_S)
            self._watch = None
            self._scheduler.lose_sync()
            return
        if self._futures:  # an idle job runner asks after its turn, so that a new job starts sooner
            watch.ask()
        for key, value, _ in changes:
            self._scheduler.change(key, value)

    def _commit(self, batch: Batch) -> None:
        """Send a batch as one transaction, and tell the scheduler whether it was committed, refused or rejected."""
        scheduler = self._scheduler
        try:
            transaction = self._kv.transaction()
            transaction.compare(scheduler.key, scheduler.registration)
            for write in batch.all_writes():
                add_write(transaction, write)
            succeeded = transaction.commit().succeeded
        except (LimitReached, TooLarge) as error:
            scheduler.refused(batch, time.time_ns())
            if isinstance(error, TooLarge):
                scheduler.sweeper.too_large(batch.writes)
            if len(batch.writes) == 1:
                self._on_refusal(batch.writes[0], error)
            return
        except Busy:  # too many keys under the prefixes of one transaction, or a full queue in the leader
            scheduler.refused(batch, time.time_ns())
            scheduler.sweeper.too_large(batch.writes)
            return
        except BaseException as error:
            if isinstance(error, Unknown):  # a failure had better be logged twice than not at all
                logs.report_writes(scheduler.keys, batch.writes, scheduler.runs)
            scheduler.rejected(batch)
            raise
        self.commits += batch.writes[0].key != scheduler.keys.summary
        if succeeded:
            logs.report_writes(scheduler.keys, batch.writes, scheduler.runs)
            scheduler.committed(batch)
        else:
            scheduler.rejected(batch)

    def _on_refusal(self, write: Write, error: Error) -> None:
        """Deal with a single write that the store does not take."""
        scheduler = self._scheduler
        job_id = write.key.removeprefix(scheduler.keys.jobs)
        if isinstance(error, TooLarge) and write.delete_prefix:
            if write.key.startswith(scheduler.keys.signals):  # the data of a job must never go before its record
                self._kv.delete_prefix(write.delete_prefix)
        elif isinstance(error, TooLarge) and job_id in scheduler.runs:
            scheduler.finished(job_id, describe(error, final=True))
        elif write.key != scheduler.keys.summary:
            self._warn(f"cannot write {write.key!r}, and keeps trying: {error}")

    def _observe(self) -> float:
        """Tell the scheduler the facts that the watch does not bring. Return the seconds until the next look."""
        scheduler, presence = self._scheduler, self._presence
        if scheduler.claimable != self._claimable:
            self._claimable = scheduler.claimable
            LOGGER.info("queue %r: running %s", scheduler.keys.queue, ", ".join(self._claimable) or "no new jobs")
        if monotonic() >= self._workers_at:
            self._workers_at = monotonic() + 2 * SLEEP_MAX_S
            scheduler.workers = max(1, self._count_workers())
        for parent in scheduler.sweeper.parents_to_check(time.time_ns()):
            if not self._needs_children(parent):
                scheduler.sweeper.parent_gone(parent)
        if scheduler.sweeper.leftovers:
            self._maybe_erase()
        for runner_id in self._dead_runners():
            scheduler.runner_died(runner_id)
        for job_id in scheduler.workload.overdue(time.time_ns()):
            if self._waits_for_worker(job_id):
                scheduler.workload.not_begun(job_id)
        orphans = scheduler.orphans()
        for entry in orphans:
            runner_id = entry.record.runner
            # The run of a job runner that is alive but silent could go on for ever. Its writes are fenced.
            if (
                presence is None
                or presence.is_set(runner_mark(runner_id))
                or not presence.is_set(run_mark(runner_id, scheduler.keys.jobs + entry.id))
            ):
                scheduler.orphan_ended(entry)
        return ORPHAN_POLL_S if orphans else RUNNER_POLL_S if len(scheduler.runners) > 1 else SLEEP_MAX_S

    def _waits_for_worker(self, job_id: str) -> bool:
        """Return whether a run is proven not to have begun. A run sets its mark before it looks at its claim's age."""
        scheduler, future = self._scheduler, self._futures.get(job_id)
        if self._presence is None or future is None:
            return False
        has_mark = self._presence.is_set(run_mark(scheduler.id, scheduler.keys.jobs + job_id))
        return not (has_mark or future.running() or future.done())

    def _dead_runners(self) -> list[str]:
        """Return the ids of the other job runners whose mark of presence is gone, which proves their death."""
        presence, scheduler = self._presence, self._scheduler
        if presence is None:
            return []
        runners = scheduler.runners.items()
        return [name for name, record in runners if name != scheduler.id and presence.proves_dead(name, record)]

    def _needs_children(self, parent: Parent) -> bool:
        """Return whether a parent still holds its children. An unreadable record does."""
        scheduler = self._scheduler
        entry = scheduler.backlog.jobs.get(parent.id) if parent.queue == scheduler.keys.queue else None
        value = self._kv.get(QueueKeys(parent.queue).jobs + parent.id) if entry is None else entry.value
        if value is None:
            return False
        record = records.JOB.try_read(value)
        return record is None or scheduler.sweeper.is_needed_by(parent, record, time.time_ns())

    def _maybe_erase(self) -> None:
        """Start a thread that deletes the sweeper's leftovers, so that no job waits for that, unless one is running."""
        if self._eraser is None or not self._eraser.is_alive():
            sweeper = self._scheduler.sweeper
            refs, sweeper.leftovers = sweeper.leftovers, set()
            self._eraser = threading.Thread(target=self._erase, args=(refs,), name="zcluster-erase", daemon=True)
            self._eraser.start()

    def _erase(self, refs: set[str]) -> None:
        with suppress(Error):  # the signals go last, so the sweeper finds the rest again
            for ref in refs:
                for prefix in retention.leftover_prefixes(self._scheduler.keys, ref):
                    self._kv.delete_prefix(prefix)

    # -- tasks --------------------------------------------------------------------------------------------------------
    def _act(self) -> None:
        """Submit and cancel the tasks that the scheduler asks for, and arrange to learn when the new ones end."""
        start, stop, recall = self._scheduler.take_actions(time.time_ns())
        for function, entries in groupby(start, lambda entry: entry.record.function):
            self._start(function, list(entries))
        submitted = [entry for entry in start if entry.id in self._futures]
        if len(submitted) > CALLBACKS_MAX:
            self._polled += submitted[:-1]
            self._poll_until = monotonic() + TASK_POLL_FOR_S
            del submitted[:-1]
        self._add_callbacks(submitted)
        if start:  # the lease may have ended meanwhile
            self._stop_if_cut_off()
        if start and self._interrupting:  # `interrupt` may have missed them
            stop = list(self._futures)
        for job_ids, running in ((stop, True), (recall, False)):
            futures = [self._futures[job_id] for job_id in job_ids if job_id in self._futures]
            if futures:  # each cancellation waits for the router
                threading.Thread(target=_cancel, args=(futures, running), name="zcluster-cancel", daemon=True).start()

    def _start(self, function: str, entries: list[Entry]) -> None:
        """Submit the claimed jobs of one function. Those that cannot be submitted are finished as not started."""
        launcher = self._launchers[function]
        try:
            for (is_alone, priority), group in groupby(
                entries, lambda one: (one.id in self._alone, one.record.priority)
            ):
                claims = [(entry.id, entry.value) for entry in group]
                submit = launcher.submit_alone if is_alone else launcher.submit
                for (job_id, _), future in zip(claims, submit(claims, priority), strict=True):
                    self._futures[job_id] = future
                    if self._scheduler.site and launcher.spec.rerun:
                        self._repeatable[job_id] = future
        except Exception as error:
            if _is_client_closed(error):
                raise
            for entry in entries:
                if entry.id not in self._futures:
                    self._scheduler.finished(entry.id, self._unstartable(entry, error))

    def _poll_tasks(self) -> None:
        """Look for the end of tasks that were submitted in bulk. A callback would cost as much as such a task."""
        polled, self._polled = self._polled, []
        for entry in polled:
            if self._futures[entry.id].done():
                self._on_task_end(entry)
            else:
                self._polled.append(entry)
        if monotonic() > self._poll_until:
            self._add_callbacks(self._polled)
            self._polled = []

    def _add_callbacks(self, entries: list[Entry]) -> None:
        for entry in entries:
            self._futures[entry.id].add_done_callback(partial(self._post_task_end, entry))

    def _post_task_end(self, entry: Entry, future: object) -> None:
        self._inbox.put((self._on_task_end, (entry,)))

    def _on_task_end(self, entry: Entry) -> None:
        """Give the scheduler the outcome of a run whose task has ended: its report, or what its error means."""
        future, duration = self._futures.pop(entry.id), None
        try:
            outcome, duration = decode_report(future.result())
        except AttemptFailed as failure:
            outcome, duration = decode_report(failure.report)
        except BaseException as error:
            if _is_client_closed(error):
                raise
            outcome = Lost(CUT_OFF, charged=False) if future in self._cut_off else self._explain(entry, error)
        self._repeatable.pop(entry.id, None)
        self._cut_off.discard(future)
        del future  # breaks a cycle with the traceback of its exception
        if self._alone and not isinstance(outcome, Lost | NotStarted):
            self._alone.discard(entry.id)
        self._scheduler.finished(entry.id, outcome, duration)

    def _explain(self, entry: Entry, error: BaseException) -> Outcome:
        """Return the outcome of a run whose task has no result."""
        run, launcher = self._scheduler.runs[entry.id], self._launchers[entry.record.function]
        launcher.check()
        if isinstance(error, TaskTimeout):
            text, _, stack = str(error).partition("\n")
            outcome = outcome_of(TaskTimeout(text), launcher.spec)
            assert isinstance(outcome, Raised)
            return replace(outcome, traceback=stacks.as_traceback(stack, outcome.error))
        if isinstance(error, OverMemory) and not str(error).endswith(AFTER_EARLIER_TASKS):
            return outcome_of(error, launcher.spec)
        if isinstance(error, OverMemory | Displaced):
            if not isinstance(error, Displaced) or error.is_suspect:
                self._alone.add(entry.id)
            return Lost(str(error), charged=False)
        if isinstance(error, WorkerDied) and NO_PROCESS not in str(error):
            return Lost(str(error), charged=not str(error).endswith(STOPPED_ON_PURPOSE))
        if not isinstance(error, CancelledError):
            return self._unstartable(entry, error)
        if run.state in ("stopped", "recalled and stopped") or self._interrupting:
            return Lost("stopped", charged=False)
        if run.state == "recalled":
            return NotStarted()
        if run.outcome is not None:  # `_on_refusal` has already failed the run
            return run.outcome
        return Raised("CancelledError: its task was cancelled", "concurrent.futures.CancelledError", final=True)

    def _unstartable(self, entry: Entry, error: BaseException) -> NotStarted:
        """Log a warning about a run that could not begin, and return the outcome that puts its job back."""
        outcome = unstartable(error)
        self._warn(f"puts the jobs of {entry.record.function} back, because {outcome.reason}")
        return outcome


def _is_client_closed(error: BaseException) -> bool:
    """Tell a closed client from an absent Dask scheduler, whose errors are of two kinds at once."""
    return isinstance(error, Closed) and not isinstance(error, NotRunning | WorkerDied)


def _cancel(futures: list[TaskFuture[bytes]], running: bool) -> None:
    """Cancel tasks, the last one first, so that none moves up to a worker. Dask and Ray can do only some of this."""
    if running:
        with suppress(Error):
            stop_tasks(futures)  # those of a cluster, with one message
    for future in reversed(futures):
        with suppress(Error):
            future.cancel(running)
