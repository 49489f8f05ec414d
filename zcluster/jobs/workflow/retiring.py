"""A process in which a saga's abandoned thread goes on takes no new job, and stays until that thread has ended.

A later job could wait for a lock or an executor that the thread holds, and its timeout would end the thread halfway.
Each retired process holds one of the marks 1 to PROCESSES_MAX, so that hanging calls cannot fill the host's memory.
A new process is expensive, so one whose threads end within SETTLE_S returns to service.

* A job counts as a saga if it has a compensation when its run ends, from that run or an earlier one.
* Any other job keeps its process, since its retry and later jobs may rely on the locks and the state there.
* The exception is an overlapping coroutine that its job's `timeout` or a cancellation stops, while its call occupies
  the only thread of a shared executor (see `threads`), as with `sync_to_async`. Every later call of that executor would
  wait. Without `overlap`, the same stop ends the process.
* In an overlapping coroutine, calls outside steps count too. No process of Dask or Ray retires.
* The jobs that are in a retired process finish. Its replacement costs a start, including the hooks of `on_start`.
* During SETTLE_S (0.25 seconds) the process takes no new job. On a worker, the job's result waits too. A job whose
  `timeout` leaves less than a second does not wait, and its process retires.
* Beyond PROCESSES_MAX (16) in a cluster, a process goes on taking jobs, and logs a warning. Those jobs share the step's
  locks and executor, and their timeouts can end it halfway.
* After a try of a plain function has exceeded its `timeout`, a worker's process ends with the run. If the job has
  compensations and has not succeeded, it stays for up to 30 seconds, so that the try can finish.
* If the step still holds up a repeat or a compensation 30 seconds after its run, its process is ended. Other jobs that
  are still in a job runner's own process, such as overlapping ones, are interrupted.
* A retired process ends with its job runner, for example at a deploy, and does not wait for the step then. With
  `client.jobs.run`, a worker's process belongs to the program instead, and ends when that closes its clients.
"""

import os
import threading
import time
from contextlib import suppress
from typing import Final

from zcluster.base.types import SECOND
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.model.presence import Presence
from zcluster.jobs.workflow import threads
from zcluster.jobs.workflow.journal import LOGGER, Journal
from zcluster.tasks import interrupt
from zcluster.tasks.worker import runner

PROCESSES_MAX: Final = 16
COMMON_MARK: Final = PROCESSES_MAX + 1
"""All retired processes hold this mark too."""
STAY_S: Final = 3600
SETTLE_S: Final = 0.25
SETTLE_POLL_S: Final = 0.005

causes: Final[list[Journal]] = []
"""The runs for whose threads this process has retired."""
_marks: Final[list[tuple[Presence, int]]] = []
_changing: Final = threading.Lock()


def _has_step(journal: Journal) -> bool:
    return bool(journal.in_flight or set(journal.threads.values()) - journal.returned)


def _has_call(journal: Journal) -> bool:
    return any(awaited.cancelled() for awaited in list(journal.body_calls.values()))


def _has_threads() -> bool:
    return any(_has_step(journal) or _has_call(journal) for journal in causes)


def may_have_retired(journal: Journal, presence: Presence | None) -> bool:
    """Return False if no process that shares this job's store is retired. That spares the job a read."""
    if presence is None or journal.record.routing is not None:  # marks say nothing of other hosts
        return True
    return presence.is_set(COMMON_MARK)


def after_run(journal: Journal, presence: Presence | None, *, shares_loop: bool) -> None:
    """Retire this process if a run has left an abandoned thread that calls for it.

    Args:
        presence: None in a process of Dask or Ray.
        shares_loop: no later job's timeout would replace the process, so calls outside steps count too.
    """
    _maybe_retire(journal, presence, shares_loop=shares_loop)
    if causes:
        threads.hold_other_jobs()


def _maybe_retire(journal: Journal, presence: Presence | None, *, shares_loop: bool) -> None:
    has_thread = _has_step(journal) or (shares_loop and _has_call(journal))
    if not has_thread or presence is None or not runner.inside or interrupt.requested:
        return
    if not threads.is_saga(journal) and not (journal.was_stopped and threads.blocking_calls(journal)):
        return
    with _changing:
        if not causes:
            mark = next((mark for mark in range(1, PROCESSES_MAX + 1) if not presence.is_set(mark)), None)
            if mark is None:
                LOGGER.warning(
                    "job %s leaves a thread in a process that takes further jobs, because %d processes already wait "
                    "for such threads. Give the blocking call a timeout of its own",
                    journal.id,
                    PROCESSES_MAX,
                )
                return
            for held in (mark, COMMON_MARK):
                presence.set(held)
                _marks.append((presence, held))
        causes.append(journal)


def settle() -> bool:
    """Wait up to SETTLE_S for the abandoned threads. If they end, take the retirement back, and return True."""
    deadline = monotonic() + SETTLE_S
    while monotonic() < deadline:
        with _changing:
            if not _has_threads():
                causes.clear()
                while _marks:
                    presence, mark = _marks.pop()
                    presence.clear(mark)
                return True
        time.sleep(SETTLE_POLL_S)
    return False


def after_task() -> None:
    """Have a worker replace this process if it has retired. The job's result waits for `settle`, if it has the time."""
    if not causes or (journal := causes[-1]).has_late_try:  # for that, `threads.leave_behind` has set a shorter time
        return
    has_time = not journal.timeout or journal.record.started + journal.timeout - time.time_ns() > SECOND
    if not (has_time and settle()):
        runner.before_exit = stay
        runner.exit_after_task()


def stay() -> None:
    """Wait for the abandoned threads until the program closes. The process ends within STAY_S, whatever they do."""
    if causes:
        timer = threading.Timer(STAY_S, os._exit, (1,))
        timer.daemon = True
        with suppress(RuntimeError):  # the system refuses a further thread
            timer.start()
    while _has_threads() and not runner.is_hurried():
        time.sleep(threads.POLL_S)
