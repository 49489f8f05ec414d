"""The steps of a run whose SQL writes are not committed yet.

A step that has written inside a transaction which outlasts it does not count as done. It is stored when that
transaction commits, so that a rollback, by an exception or a crash, lets the step run again. A wait usually rolls the
transaction back too, and would repeat the step on every waking. That fails the job, with advice.

A plain driver reports no commit, and neither does Django with autocommit turned off. There, a step that returns with
uncommitted writes is rolled back, and the job halts. Of a driver's connections, only the step's arguments are seen.
Steps that use one connection side by side are judged when the last of them ends, and the stored ones are then deleted.
"""

import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Final, NamedTuple

from zcluster.errors import Conflict
from zcluster.jobs.databases import driver_writes, watching
from zcluster.jobs.databases.driver_writes import DriverTransaction
from zcluster.jobs.databases.writes import Block, LeftUncommitted
from zcluster.jobs.databases.writes import Write as SqlWrite
from zcluster.jobs.model.transitions import Write
from zcluster.jobs.values import NONE
from zcluster.jobs.workflow.journal import ENDINGS, LOGGER, Journal, Suspend, Unfit, patiently, step_write

NAMES_MAX: Final = 5


class WaitInTransaction(Conflict):
    """A workflow has waited while the rows of its steps were not committed."""

    __module__ = "zcluster.jobs.uncommitted"  # part of the `error_type` of a job that fails with it


class Step(NamedTuple):
    """A step that has returned. `record` stores it, once all of `sql_writes` are committed."""

    record: Write
    sql_writes: set[SqlWrite]

    def is_rolled_back(self) -> bool:
        return any(write.is_rolled_back() for write in list(self.sql_writes))


class UncommittedSteps:
    """Stores the results of a run's steps, each as soon as its writes are committed."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self._steps: dict[str, Step] = {}
        self._open_at_wait: list[str] = []
        self._in_use: list[tuple[str, DriverTransaction]] = []  # by the steps that are being called
        self._of_drivers: list[tuple[str, DriverTransaction]] = []  # of the steps that have returned with open writes
        self._taken_back: list[str] = []
        self._repeats: dict[str, int] = {}
        self._lock = threading.Lock()  # steps and commits may come from several threads

    def store(self, name: str, record: Write, block: Block) -> None:
        """Store a step's result, now or after the commit of what it has written in `block`."""
        with self._lock:
            sql_writes = {write for write in block.writes if not write.is_committed}
            if sql_writes:
                step = self._steps[name] = Step(record, sql_writes)
                for write in sql_writes:
                    write.on_commit.append(partial(self._on_commit, name, step, write))
                return
        self._journal.commit_effect(record)

    @contextmanager
    def calling(self, name: str, arguments: Iterable[object]) -> Iterator[list[DriverTransaction]]:
        """Surround a step's call, and halt the job if it leaves a driver's writes uncommitted. Yield those to check."""
        transactions = driver_writes.watch(arguments)
        in_use = [(name, one) for one in transactions]
        with self._lock:
            self._in_use += in_use
        try:
            yield transactions
            written = [(name, one) for one in transactions if driver_writes.has_written(one)]
            with self._lock:
                self._of_drivers += written
        finally:
            with self._lock:
                self._in_use = [entry for entry in self._in_use if entry not in in_use]
            if self._of_drivers:
                self._refuse_open_writes(name, transactions)

    def _refuse_open_writes(self, name: str, transactions: list[DriverTransaction]) -> None:
        """Judge the connections of a step that has ended, except those that a step beside it still uses."""
        chain = self._with_enclosing(name)
        with self._lock:
            busy = [one.connection for step, one in self._in_use if step not in chain]
            free = [one.connection for one in transactions if one.connection not in busy]
            due = [(step, one) for step, one in self._of_drivers if one.connection in free]
            self._of_drivers = [entry for entry in self._of_drivers if entry not in due]
        still_open = [(step, one) for step, one in reversed(due) if driver_writes.is_open(one)]
        if not still_open:
            return
        for _, transaction in still_open:
            with suppress(Exception):  # or else a `finally` could commit the rows, and the retry repeat them
                transaction.roll_back()
        names = sorted({step for step, _ in still_open})
        self._taken_back += names
        refusal = LeftUncommitted(
            f"the SQL transaction was still open at the end of {_listed(names)}, so a later rollback would have lost "
            "the rows of a done step. It is rolled back. Begin and commit the transaction inside the step; then "
            "deploy, and retry the job"
        )
        self._journal.halt(refusal, Unfit)

    def _with_enclosing(self, name: str) -> list[str]:
        names = [name]
        while outer := self._journal.enclosures.get(names[-1]):
            names.append(outer)
        return names

    def _on_commit(self, name: str, step: Step, write: SqlWrite) -> None:
        """Note that one SQL write of a step is committed. After its last one, store the step."""
        with self._lock:
            step.sql_writes.discard(write)
            if step.sql_writes or self._steps.get(name) is not step:
                return
            del self._steps[name]
        with suppress(*ENDINGS):  # the journal raises them again; the library must finish its commit first
            self._journal.commit_effect(step.record)

    def allow_repeat(self, name: str) -> bool:
        """Return whether this run may use a step's name again, because a rollback has undone the step.

        Each repeat is stored. A later run finds the step done, but may go through the same loop of transactions.
        """
        journal = self._journal
        number = self._repeats.get(name, 0) + 1
        repeat = f"repeat {number} {name}"
        with self._lock:
            step = self._steps.get(name)
            is_rolled_back = step is not None and step.is_rolled_back()
            if is_rolled_back:
                del self._steps[name]
        if not is_rolled_back and not (name in journal.steps and repeat in journal.outcomes):
            return False
        if repeat not in journal.outcomes:
            journal.commit(step_write(journal.data.outcomes + repeat, "repeat", NONE))
        self._repeats[name] = number
        return True

    def note_wait(self) -> None:
        """Note that the run is about to end in order to wait."""
        with self._lock:
            self._open_at_wait = [name for name, step in self._steps.items() if not step.is_rolled_back()]

    def _take_back(self, name: str) -> None:
        """Delete a step, if it is stored."""
        data, transaction = self._journal.data, self._journal.transaction()
        for key in (data.steps + name, f"{data.outcomes}exact {name}", f"{data.outcomes}call {name}"):
            transaction.delete(key)
        transaction.commit()

    @contextmanager
    def checking(self) -> Iterator[None]:
        """Surround the job's function and its hooks, which may still commit while a wait leaves them.

        Raises:
            WaitInTransaction: the run has ended by a wait, and thereby lost the writes of a step.
        """
        watching.listen()
        try:
            yield
        except BaseException as error:
            self._finish(error)
            raise
        self._finish(None)

    def _finish(self, error: BaseException | None) -> None:
        """At the end of the job's function, drop the steps that are still uncommitted, and log a warning.

        If the run has ended by a wait that lost such a step, cancel that wait. WaitInTransaction is then raised, unless
        `error` is an ordinary exception.
        """
        self._of_drivers.clear()  # a connection that the job has dropped must close now, and free its locks
        for name in self._taken_back:  # only now, because another thread may have been storing it
            for step in self._with_enclosing(name):
                patiently(partial(self._take_back, step))
        if not self._steps:
            return
        with self._lock:
            names = list(self._steps)
            self._steps.clear()
        journal = self._journal
        lost_by_wait = [name for name in self._open_at_wait if name in names]
        if lost_by_wait and isinstance(journal.ending, Suspend):
            journal.ending = None
            if not isinstance(error, Exception):  # otherwise a commit may have failed, which a retry can mend
                raise self._refusal(lost_by_wait, error)
        LOGGER.warning(
            "job %s has not committed the SQL writes of %s. Such a step does not count as done, and runs again if the "
            "job does. To keep its work, begin and commit the transaction inside the step",
            journal.id,
            _listed(names),
        )

    def _refusal(self, names: list[str], wait: BaseException | None) -> WaitInTransaction:
        """Return the error for a wait inside an SQL transaction, and mark it as one that no retry can help."""
        refusal = WaitInTransaction(
            f"the job waits inside an SQL transaction, which rolls back the writes of {_listed(names)}. "
            "Begin and commit the transaction inside the step, not around the wait; then deploy, and retry the job"
        )
        self._journal.final_error = refusal
        refusal.__cause__ = wait  # its traceback shows the line that waits
        return refusal


def transactions_without_autocommit(name: str, block: Block) -> list[DriverTransaction]:
    """Return the drivers' transactions in which a step has written through Django, with autocommit turned off."""
    found = []
    for connection in block.unwatched:
        found += driver_writes.watch([connection.connection], has_begun=True)
        if connection.vendor not in ("postgresql", "sqlite"):
            LOGGER.warning(
                "step %r counts as done, but has written to the database %s with autocommit turned off. "
                "Unless the step has committed, a rollback loses its rows; use transaction.atomic instead",
                name,
                connection.alias,
            )
    return found


def _listed(names: list[str]) -> str:
    text = ", ".join(f"step {name!r}" for name in names[:NAMES_MAX])
    if len(names) > NAMES_MAX:
        text += f" and {len(names) - NAMES_MAX} more"
    return text
