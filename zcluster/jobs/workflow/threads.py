"""The threads that go on after their step was cancelled or has timed out.

Such a thread could have its effect after the compensation that undoes it. So a run that leaves threads behind stores a
note, which the last of them deletes. Until then a saga is *held*: its next run does not begin, for at most PATIENCE_S.
Its compensations and a repeat of such a step wait without that limit.

A job whose process retires is held likewise for an abandoned call that occupies the only thread of a *shared* executor:
one that still exists after the run, and is not shut down. In the same process the job's next run would queue behind
that call, and programs rely on that. This holds also if another job is the reason for retiring. Such a note names no
functions, and causes no other wait.

    thread/ID          a NoteRecord. On the same host, the death of its owner makes the note void
    thread/ID/lease    exists while that process lives. It decides for other hosts, which cannot see the process

If that job has `overlap` and a `key`, the next jobs of the key that have `overlap` would queue there too, even after a
success. So a retired process stores the same note under `QueueKeys.holds`, where it outlives the job. No job owns that
note, so it expires: with the lease, or PATIENCE_S after its hold has begun. A held job counts as begun.

The hold:
* It begins when the next run is due, and happens once for each run that abandons steps. It ends no process.
* None of the job's own timeouts counts it: neither its `timeout`, nor those of asyncio or of a wait. A deadline outside
  the job does, such as that of a parent's `result(timeout=...)`. So does a date that the job compares with the clock.
* There is none if the run has not ended. A sleep may pass while another branch works, or be over from an earlier
  attempt.
* The executor of `sync_to_async` is shared and has only one thread. For such an executor, calls outside steps
  count too.
* An executor in a local variable also counts as shared while something keeps it alive, such as the traceback of an
  exception's cause. Shut it down with `wait=False` to avoid the hold.

A *repeat* is a step with the same name or the same function. Functions among the arguments, as with
`asyncio.to_thread`, must be the same too, while other arguments may differ. For a step inside another, the outermost
one counts. Its wait ends the run, so code outside steps runs again afterwards. Any other step goes on after the hold,
and the job logs one warning. A repeat within the same run, or in a job without compensations, can run beside the
abandoned call. An equal compensation still runs only once.

If a saga fails and has a retry left or a `concurrency`, its run first waits for its threads. It waits for at most 30
seconds, and for at most half of the time that the job's `timeout` leaves.

Which threads count:
* The threads of a step's `timeout`, `asyncio.to_thread` and `run_in_executor` do, but no others that a step starts. A
  thread that a successful step leaves in the background counts only if that run fails.
* A `run.step` that is itself called on a thread is not cancelled, so the next wait begins when its result is stored.
  After a failure, a saga gives it up to 30 seconds to store that result before a retry.
* Another host counts the step's process as ended after 30 seconds without contact with the store.
"""

from __future__ import annotations

import os
import socket
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from types import BuiltinFunctionType, FunctionType, MethodType
from typing import TYPE_CHECKING, Any, Final

from msgspec.structs import replace

from zcluster.base.types import SECOND
from zcluster.errors import Error
from zcluster.host import platform
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.model import records
from zcluster.jobs.model.records import NoteRecord, Owner
from zcluster.jobs.model.transitions import Suspended, Write
from zcluster.jobs.workflow import deadlines
from zcluster.jobs.workflow.journal import LOGGER, Journal, Suspend, enclosing_step, patiently
from zcluster.system.process import boot_id
from zcluster.tasks import interrupt
from zcluster.tasks.worker import runner
from zcluster.transport import liveness

if TYPE_CHECKING:
    from concurrent.futures import Executor, Future

    from zcluster.client.interface import StoreClient

PATIENCE_S: Final = 30.0
POLL_S: Final = 0.05
CHECK_S: Final = 1.0
LEASE: Final = "/lease"
BODY: Final = "(a call outside steps)"
_FUNCTIONS: Final = (FunctionType, MethodType, BuiltinFunctionType, partial)

_own_notes: Final[set[str]] = set()
_unheld: Final[dict[Future[Any], tuple[Journal, str, list[str]]]] = {}
"""Each blocking call that needs notes only if this process retires -> its run, its step, and the notes' prefixes."""


def _this_process() -> Owner:
    host = f"{boot_id()} {socket.gethostname()} {platform.pid_namespace()}"
    return Owner(host, os.getpid(), liveness.start_ticks(os.getpid()))


def follow(journal: Journal, call: Future[Any]) -> None:
    """Count a call that the current step has passed to a thread or an executor, until it has ended or is cancelled."""
    journal.threads[call] = enclosing_step.get()
    call.add_done_callback(journal.land)


def note_executor(journal: Journal, call: Future[Any], executor: Executor) -> None:
    """Remember a call until it has ended, if later calls of its executor must queue behind it."""
    if getattr(executor, "_max_workers", None) == 1:
        journal.single_file[call] = weakref.ref(executor)
        call.add_done_callback(journal.single_file.pop)


def _takes_calls(executor: Executor | None) -> bool:
    from concurrent.futures import ThreadPoolExecutor

    if type(executor) is not ThreadPoolExecutor:  # the `submit` of another class may block while it is full
        return executor is not None
    try:
        executor.submit(int).cancel()  # an executor has no public attribute that says whether it is shut down
    except RuntimeError:
        return False
    return True


def blocking_calls(journal: Journal) -> dict[Future[Any], str]:
    """Return the abandoned calls of an ended run that occupy the only thread of a shared executor, and their steps."""
    names = {call: step for call, step in list(journal.threads.items()) if step not in journal.returned}
    names |= {call: BODY for call, awaited in list(journal.body_calls.items()) if awaited.cancelled()}
    executors = list(journal.single_file.items())
    return {call: names[call] for call, executor in executors if call in names and _takes_calls(executor())}


def _function_name(function: Any) -> str:
    """Name a function together with those among its arguments, since `asyncio.to_thread` alone says nothing."""
    if type(function) is partial:
        passed = [value for value in (*function.args, *function.keywords.values()) if type(value) in _FUNCTIONS]
        return " ".join(map(_function_name, (function.func, *passed)))
    named = function if type(function) in _FUNCTIONS else getattr(function, "__wrapped__", type(function))
    name = f"{getattr(named, '__module__', '')}:{getattr(named, '__qualname__', '')}"
    return f"{name}:{named.__code__.co_firstlineno}" if type(named) is FunctionType and "<lambda>" in name else name


def is_saga(journal: Journal) -> bool:
    """Return whether the job of an ended run has a compensation."""
    may_have_steps = journal.before_wait is not None or journal.record.has_data  # other jobs need not ask the store
    return may_have_steps and journal.has_compensations()


def before_step(journal: Journal, step: str, function: object) -> None:
    """End the run in order to wait, if a step has the name or the function of one that an earlier run has abandoned."""
    if outer := journal.outermost.get(enclosing_step.get()):  # a wait here would cut the outer step short
        journal.outermost[step] = outer
        return
    name = _function_name(function)
    journal.outermost[step] = step, name
    if not journal.abandoned or interrupt.requested or journal.is_cancelled():
        return
    if step in journal.abandoned or name in journal.abandoned.values():
        LOGGER.warning("job %s waits before its step %r, until an abandoned call has ended", journal.id, step)
        journal.end(Suspend(_next_wait(journal)))
    journal.warn_once(
        "abandoned",
        f"job {journal.id} goes on with its step {step!r}, while the abandoned step {min(journal.abandoned)!r} may "
        "still run on a thread. A check for its effect can miss it, so that a repeat has that effect twice. Check "
        "inside the repeated step, or give the blocking call a timeout of its own",
    )


def _must_wait(journal: Journal, is_stopped: bool) -> bool:
    """Return whether a step is still to be stored, or the run has threads to wait for."""
    on_threads = set(journal.threads.values())
    if journal.in_flight or (is_stopped and on_threads):
        return True
    return journal.ending is None and journal.waits_after_failure and bool(on_threads)


def pauses(journal: Journal, is_stopped: bool = False) -> Iterator[float]:
    """Yield the seconds that a saga sleeps at the end of a run, so that the next run does not overlap its steps.

    A run that its job runner has stopped also waits for its threads, so that the job runner ends their process.
    """
    if not _must_wait(journal, is_stopped) or interrupt.requested or not journal.has_compensations():
        return
    seconds = PATIENCE_S
    if journal.timeout and not is_stopped:
        seconds = min(seconds, (journal.record.started + journal.timeout - time.time_ns()) / SECOND / 2)
    deadline = monotonic() + seconds
    while _must_wait(journal, is_stopped) and not interrupt.requested and monotonic() < deadline:
        yield POLL_S


def leave_behind(journal: Journal) -> None:
    """At the end of a run, store a note if its calls go on, and a compensation or another run may follow."""
    journal.has_failed = journal.raised is not None and journal.ending is None
    if not (journal.threads or journal.in_flight) or interrupt.requested:
        return
    compensates = journal.has_compensations()
    has_succeeded = journal.raised is None and journal.ending is None
    if compensates or not has_succeeded:
        note = _Note(journal, journal.data.threads)
        note.store(compensates)
        if journal.has_late_try and compensates and not has_succeeded:
            runner.before_exit = note.wait
    if journal.has_late_try:
        runner.exit_after_task()  # nothing else stops a thread, which may hold a lock that the next run needs


def hold_for_executors(journal: Journal) -> None:
    """After `leave_behind`, hold the next run for the `blocking_calls`, unless a saga's note holds it already."""
    has_succeeded = not journal.has_failed and journal.ending is None
    holds_job = not (has_succeeded or journal.has_noted_steps)
    if not (holds_job or journal.shares_key) or interrupt.requested:
        return
    calls = blocking_calls(journal)
    prefixes = [journal.keys.holds(journal.record.key)] if journal.shares_key else []
    if holds_job and calls and (journal.was_stopped or is_saga(journal)):
        _QueueNote(journal, journal.data.threads).hold(calls)
    elif holds_job:
        prefixes.append(journal.data.threads)
    for call, step in calls.items():
        _unheld[call] = journal, step, prefixes
        call.add_done_callback(lambda ended: _unheld.pop(ended, None))


def hold_other_jobs() -> None:
    """In a process that has retired, hold the jobs and keys whose next run would have queued behind their call here."""
    for call in list(_unheld):
        if entry := _unheld.pop(call, None):
            journal, step, prefixes = entry
            for prefix in prefixes:
                _QueueNote(journal, prefix).hold({call: step})


class _Note:
    """The note of one run. A thread that a successful step has left in the background counts only after a failure."""

    def __init__(self, journal: Journal, prefix: str) -> None:
        self._journal = journal
        self._kv = journal.connect().kv
        self._key = prefix + os.urandom(8).hex()
        self._ended = threading.Event()
        has_failed = journal.raised is not None and not isinstance(journal.ending, Suspend)
        self._in_background = set() if has_failed else set(journal.returned)

    def _is_needed(self) -> bool:
        return bool(self._journal.in_flight or set(self._journal.threads.values()) - self._in_background)

    def store(self, compensates: bool) -> None:
        if not self._is_needed():
            return
        journal = self._journal
        names = {*journal.threads.values(), *(getattr(call, "name", "") for call in list(journal.in_flight))}
        steps = dict(journal.outermost[name] for name in names - journal.returned if name in journal.outermost)
        self._put(steps if compensates else {})
        with self._journal.registering:
            self._journal.after_landing = self._maybe_delete
        self._maybe_delete()
        if runner.inside:  # a process of Dask or Ray is not ours to end
            with suppress(RuntimeError):  # without a further thread, the compensations wait without a limit
                threading.Thread(target=self._watch, args=(liveness.pool_task,), daemon=True).start()

    def _put(self, steps: dict[str, str]) -> None:
        self._journal.has_noted_steps = bool(steps)
        record = NoteRecord(_this_process(), steps)
        self._lease = patiently(self._kv.lease)
        _own_notes.add(self._key)
        patiently(lambda: self._kv.put(self._key + LEASE, b"", lease=self._lease))
        lease = None if self._key.startswith(self._journal.data.threads) else self._lease
        patiently(lambda: self._kv.put(self._key, records.encode(record), lease=lease))

    def _maybe_delete(self) -> None:
        if not self._is_needed():
            _own_notes.discard(self._key)
            with suppress(Error):  # the process is exiting
                patiently(lambda: self._journal.connect().kv.delete_prefix(self._key))
                self._lease.revoke()
            self._ended.set()

    def wait(self) -> None:
        if self._journal.after_landing is not None:
            self._ended.wait(PATIENCE_S + CHECK_S)  # `_watch` warns first

    def _watch(self, own_task: object) -> None:
        """End this process if the threads hold up their job after PATIENCE_S. A later task may finish first."""
        if self._ended.wait(PATIENCE_S):
            return
        while (job := self._journal.read_job()) is None or not records.waits_for_threads(job.record):
            if job is None or job.record.state == "done" or self._ended.wait(PATIENCE_S / 10):
                return
        LOGGER.warning(
            "job %s ends its process, because %s still runs on a thread, and a compensation or a repeat must not "
            "come before it. Give the blocking call a timeout of its own",
            self._journal.id,
            next((f"the step {name!r}" for name in list(self._journal.threads.values())), "a step"),
        )
        runner.exit_after_task()
        while True:
            task = liveness.pool_task
            if self._ended.wait(CHECK_S):
                return
            if task in (None, own_task) and liveness.pool_task == task:
                runner.flush_output()
                os._exit(1)


class _QueueNote(_Note):
    """The note of the abandoned calls that occupy the only thread of a shared executor."""

    def _is_needed(self) -> bool:
        return not all(call.done() for call in self._calls)

    def hold(self, calls: dict[Future[Any], str]) -> None:
        self._calls = calls
        self._put(dict.fromkeys(calls.values(), ""))
        for call in calls:
            call.add_done_callback(lambda _: self._maybe_delete())


class KeyNotes:
    """Reads the notes of a queue's keys. One listing serves all runs that were claimed before it began."""

    def __init__(self, keys: records.QueueKeys, connect: Callable[[], StoreClient]) -> None:
        self._keys = keys
        self._connect = connect
        self._reading = threading.Lock()
        self._begun = self._finished = 0  # the numbers of the latest listings
        self._notes: dict[str, bytes] = {}

    def reader(self, key: str) -> Callable[[], dict[str, bytes]]:
        """Return a blocking function that gives the notes of a key, as they are now or later."""
        return partial(self._read, self._keys.holds(key), self._begun)

    def _read(self, prefix: str, outdated: int) -> dict[str, bytes]:
        with self._reading:
            if self._finished <= outdated:
                self._begun += 1
                self._notes = patiently(lambda: self._connect().kv.list(self._keys.all_holds))
                self._finished = self._begun
            return {key: value for key, value in self._notes.items() if key.startswith(prefix)}


def wait_before_run(journal: Journal) -> Suspended | None:
    """Return the outcome of a run that must wait for an earlier run's step, or else note which steps go on.

    This comes before the stored steps are read, since those that go on may add some.
    """
    record, must_wait = journal.record, records.waits_for_threads(journal.record)
    stored = patiently(lambda: journal.connect().kv.list(journal.data.threads)) if record.has_data or must_wait else {}
    if journal.key_notes is not None:
        stored |= journal.key_notes()
    now, starts = time.time_ns(), []
    for key, value in stored.items():
        if key.endswith(LEASE) or not _goes_on(key, (note := records.decode_note(value)).owner, key + LEASE in stored):
            continue
        only_holds = "" in note.steps.values()
        if must_wait and not only_holds:
            return Suspended(_next_wait(journal))
        is_waiting = not note.held_at or abs(now - note.held_at) < PATIENCE_S * SECOND
        if note.steps and is_waiting and record.undoing is None:
            starts.append(note.held_at or now)
            if not note.held_at:
                _begin_hold(journal, key, value, replace(note, held_at=now))
        elif not only_holds:
            journal.abandoned |= note.steps
    return _hold(journal, max(starts)) if starts else None


def _begin_hold(journal: Journal, key: str, stored: bytes, note: NoteRecord) -> None:
    """Store a note with its `held_at`, unless its calls have just ended."""
    value = records.encode(note)

    def write_with_ttl() -> None:
        transaction = journal.transaction()
        transaction.compare(key, stored)
        transaction.put(key, value, ttl=PATIENCE_S)
        transaction.commit()

    if key.startswith(journal.data.threads):
        cause = f"its abandoned step {min(note.steps)!r}"
        journal.commit(Write(key, stored, value))
    else:
        cause = f"a call that a job with the key {journal.record.key!r} has abandoned"
        patiently(write_with_ttl)
    LOGGER.warning("job %s waits up to %g s for %s", journal.id, PATIENCE_S, cause)


def _hold(journal: Journal, start: int) -> Suspended:
    """Put a run off until the next look at the notes. The record keeps the wait from which the job has woken."""
    now = time.time_ns()
    until = min(now + round(CHECK_S * SECOND), start + round(PATIENCE_S * SECOND))
    deadlines.store_hold(journal, deadlines.Span(start, until))
    return Suspended(None, until)


def _next_wait(journal: Journal) -> records.Wait:
    wait = records.Wait(records.ABANDONED_STEP, until=time.time_ns() + round(CHECK_S * SECOND))
    journal.places.add(deadlines.place_of(wait))
    deadlines.keep_displaced(journal)
    return wait


def _goes_on(key: str, owner: Owner, has_lease: bool) -> bool:
    this = _this_process()
    if owner == this:
        return key in _own_notes
    life = platform.life(owner.pid, owner.start_ticks) if owner.host == this.host else platform.Life.UNKNOWN
    return has_lease if life is platform.Life.UNKNOWN else life is platform.Life.ALIVE
