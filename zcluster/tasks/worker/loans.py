"""The worker's side of loans: letting a client send tasks straight to a runner. `client.loan` describes the protocol.

The worker sees nothing of a loaned task that is answered directly. For any other loaned task it keeps the result until
the client has registered the task with the router.
"""

from __future__ import annotations

from collections import OrderedDict
from contextlib import suppress
from typing import Final, NamedTuple

from zcluster import platform
from zcluster.tasks import protocol as p
from zcluster.tasks.direct import Answers
from zcluster.tasks.running import RunningTask
from zcluster.tasks.worker.inbox import Inbox, Task
from zcluster.tasks.worker.outbox import Outbox
from zcluster.tasks.worker.output import OutputRelay
from zcluster.tasks.worker.runner_process import Ending, Outcome, RunnerProcess
from zcluster.tasks.worker.runner_protocol import loan_socket_path
from zcluster.tasks.worker.runners import Runners

UNREGISTERED_MAX: Final = 16
"""Number of clients for which a result is kept. One result is enough: a loan has one task in flight."""


class _Unregistered(NamedTuple):
    program: bytes
    outcome: Outcome


class Loans:
    """Opens and ends the loans of one worker, and turns registered tasks into ordinary ones.

    Attributes:
        requested: the loan that the router has asked for. The loop calls `maybe_lend` while there is one.
    """

    def __init__(
        self, worker: str, record: RunningTask, inbox: Inbox, outbox: Outbox, runners: Runners, relay: OutputRelay
    ) -> None:
        self.requested: p.Loan | None = None
        self._worker = worker
        self._record = record
        self._inbox = inbox
        self._outbox = outbox
        self._runners = runners
        self._relay = relay
        can_lend = runners.socket_directory and platform.CAN_SHUT_DATAGRAMS
        self._answers = Answers(runners.socket_directory) if can_lend else None
        self._unregistered: OrderedDict[int, _Unregistered] = OrderedDict()  # by client, oldest first

    def maybe_lend(self, loan: p.Loan) -> None:
        """Lend the current runner once it is idle. If that fails, the client keeps submitting through the router."""
        runner = self._runners.current
        if runner is not None and runner.loan.borrower:
            runner.loan.shut()  # the client has changed its function or context, or it is another client's turn
        if runner is None or runner.busy or self._inbox.tasks or self._answers is None:
            return
        self.requested = None
        context = self._inbox.contexts.get(loan.context)
        if context is None or self._runners.active.get(context.program) is not runner:
            return
        with suppress(OSError):
            if not runner.lend(loan, loan_socket_path(self._runners.socket_directory, self._worker)):
                return
            offer = p.pack(p.LOAN, p.LoanOffer(self._worker, loan.function, loan.context, p.MEDIUM_BYTES_MAX))
            if not self._answers.tell(loan.client, offer):
                runner.loan.shut()

    def end_all(self) -> None:
        self.requested = None
        for runner in self._runners.all():
            runner.loan.shut()

    def register(self, task: Task) -> None:
        """Take a loaned task that its client has also submitted to the router. This ends the loan."""
        task_id = task.assignment.id
        lent = next((runner for runner in self._runners.all() if runner.loan.borrower == task_id.client), None)
        if lent is not None:
            lent.loan.shut()
        kept = self._unregistered.get(task_id.client)
        if kept is not None and kept.outcome.result.id == task_id:
            del self._unregistered[task_id.client]
            self._outbox.add_result(self._record.uncount_loaned(kept.outcome.result), kept.outcome.buffers)
            self._outbox.flush_within(0)
        elif lent is not None and not lent.loan.withdraw(task_id):
            lent.register(task)
        else:
            self._inbox.tasks[task_id] = task

    def keep_results(self, runner: RunnerProcess) -> None:
        """Keep a runner's `unregistered` results until their tasks are registered, and pass on their output."""
        if output := runner.output.read(partial=True):
            self._relay.forward(runner.output, output, runner.loan.placeholder or runner.likely_writer())
        for outcome in runner.loan.unregistered:
            client = outcome.result.id.client
            self._unregistered.pop(client, None)
            self._unregistered[client] = _Unregistered(runner.program.key, outcome)
        runner.loan.unregistered = []
        if len(self._unregistered) > UNREGISTERED_MAX:
            self._unregistered.popitem(last=False)

    def on_runner_exit(self, runner: RunnerProcess, ending: Ending) -> None:
        """If the runner died in an unregistered loaned task, keep that as the task's result."""
        running = self._record.running()
        if runner is not self._runners.current or running is None:
            return
        if running.client == runner.loan.borrower and running not in runner.held:
            runner.loan.unregistered.append(Outcome(p.RunResult(running, ending.status, ending.text.encode())))
            self.keep_results(runner)

    def forget(self, keys: list[bytes]) -> None:
        """Drop the kept results of the programs among `keys`."""
        for client, kept in list(self._unregistered.items()):
            if kept.program in keys:
                del self._unregistered[client]
