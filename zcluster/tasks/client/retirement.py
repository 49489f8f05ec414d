"""Shutting a program's runners down gracefully, so that queues are flushed and clean-up handlers finish.

    client --RETIRE--> router --RETIRE_FOR--> workers: ask the program's runners to exit
           <--RETIRING, the workers asked--'     |
           <--the runners' last output, RETIRED--'

The router keeps no state for this. The client repeats its request every second, and each answer replaces the client's
list of workers to wait for, so a worker that has died or is stopped drops out. Runners that another client of the
program uses keep running. The answers queue behind the program's output, so a slow reader of that output suspends all
time limits.
"""

import sys
from contextlib import suppress
from typing import Final

from zcluster.base.text.notices import notify
from zcluster.errors import Closed
from zcluster.host.platform.clock import monotonic, monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.tasks.client.connection import RouterConnection
from zcluster.transport import liveness

REPEAT_S: Final = 1.0
UNANSWERED_MAX: Final = 3
"""The client gives up after this many consecutive requests without an answer from the router."""
NOTICE_S: Final = 10.0
_CAUSE: Final = "A task may have put more into a multiprocessing queue than was read"


class _Answers:
    """Collects the answers to RETIRE, which arrive among the connection's task output."""

    def __init__(self, link: RouterConnection) -> None:
        self.asked: set[str] | None = None
        self.retired: set[str] = set()
        self.unanswered = 0
        self._show = link.on_output

    def on_output(self, worker: str, stream: int, data: bytes) -> None:
        if stream == p.RETIRING:
            self.asked, self.unanswered = set(data.decode().split()), 0
        elif stream == p.RETIRED:
            self.retired.add(worker)
        elif self._show is not None:
            self._show(worker, stream, data)

    def complete(self) -> bool:
        return self.asked is not None and self.asked <= self.retired


def retire(link: RouterConnection, *, unlimited: bool, briefly: bool = False) -> None:
    """End the runners of a connection's program, and wait for them. Does nothing while any call is unfinished.

    Args:
        unlimited: wait as `ProcessPoolExecutor` does, also for the threads and processes that tasks have started.
            Otherwise wait NOTICE_S at most.
        briefly: wait only REPEAT_S, and give no notice.
    """
    program = link.program_to_retire()
    if program is not None:
        _ask(link, program, unlimited, briefly)


def wait_for_output(link: RouterConnection) -> None:
    """Wait until the output that has reached the router has been shown, unless Ctrl-C is ending the program."""
    if link.forks == liveness.forks and not link.closed and not link.channel.is_entered() and not _is_interrupted():
        _ask(link, b"", False, False)  # no worker has such a program, so only the router answers


def _is_interrupted() -> bool:
    uncaught = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)  # at a prompt it may be an old one
    return isinstance(sys.exception() or uncaught, KeyboardInterrupt)


def _ask(link: RouterConnection, program: bytes, unlimited: bool, briefly: bool) -> None:
    answers = _Answers(link)
    link.on_output = answers.on_output
    notice_at = monotonic() + NOTICE_S
    request = p.pack(p.RETIRE, p.Retire(program, unlimited))
    with suppress(Closed):
        while answers.unanswered < UNANSWERED_MAX:
            answers.unanswered += 1
            waited_at = monotonic_ns()
            if not link.send(request) or link.channel.wait(answers.complete, REPEAT_S) or briefly:
                return
            # The router's answer is still behind output. A clean-up that prints without end gets no further time.
            while answers.unanswered and link.output.shown_at > waited_at and not _is_interrupted():
                waited_at, answers.unanswered, notice_at = monotonic_ns(), 1, notice_at + REPEAT_S
                if link.channel.wait(answers.complete, REPEAT_S):
                    return
            if monotonic() >= notice_at:
                notice_at = float("inf")
                _notify(", ".join(sorted((answers.asked or set()) - answers.retired)), unlimited)
                if not unlimited:
                    return


def _notify(workers: str, unlimited: bool) -> None:
    if unlimited:
        text = f"waiting for the clean-up on {workers}. {_CAUSE}, or left a thread or process running. Ctrl-C ends it"
    else:
        text = f"the clean-up on {workers} is cut short after {NOTICE_S:g} s. {_CAUSE}"
    notify(text)
