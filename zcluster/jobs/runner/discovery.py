"""The thread of a job runner that stores its `declarations`, drains the `outbox`, and keeps adopters for `adoption`."""

from __future__ import annotations

import queue
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zcluster.client import steps
from zcluster.errors import Closed, LimitReached, NoPermission, StorageError, TooLarge
from zcluster.host.platform.clock import monotonic
from zcluster.jobs.calls import declarations, outbox
from zcluster.jobs.model.definition import JobSpec
from zcluster.jobs.model.records import HOOK_PREFIX
from zcluster.jobs.runner.adoption import SEARCH_S, Search
from zcluster.jobs.runner.board import Board
from zcluster.jobs.runner.loop import OUTAGES, RETRY_S, QueueLoop

if TYPE_CHECKING:
    from zcluster.client.kv.blocking import KV

OUTBOX_POLL_S: Final = 0.1


class Discovery:
    """Call `run` in a thread of its own. The other methods are for any thread.

    Args:
        specs, modules, served, directory: as for a `Search`.
        own, parameters: as for `declarations.store`.
        start_adopter: starts a loop in a queue, which adopts the given functions.

    Attributes:
        adopters: the loops that it has started, by queue. The dictionary is replaced, and never changed.
        has_begun: it has tried to store the declarations.
    """

    def __init__(
        self,
        kv: KV,
        specs: Mapping[str, JobSpec],
        modules: Collection[str],
        own: Collection[str],
        parameters: Mapping[str, str],
        served: Collection[str],
        directory: str,
        board: Board,
        start_adopter: Callable[[str, frozenset[str]], QueueLoop],
    ) -> None:
        self.adopters: dict[str, QueueLoop] = {}
        self.has_begun = self.is_stopped = False
        self._kv = kv
        self._undeclared = [spec for name, spec in specs.items() if not name.startswith(HOOK_PREFIX)]
        self._adopted: dict[str, frozenset[str]] = {}  # the functions of each queue's latest adopter
        self._modules = modules
        self._own = own
        self._parameters = parameters
        self._search = Search(specs, modules, served, directory)
        self._board = board
        self._start_adopter = start_adopter
        self._requests: queue.SimpleQueue[threading.Event | None] = queue.SimpleQueue()

    def search_now(self) -> threading.Event:
        """Ask for a search, and return an event that is set after it."""
        done = threading.Event()
        self._requests.put(done)
        return done

    def stop(self) -> None:
        """Start no more adopters. Safe in a signal handler."""
        self.is_stopped = True
        self._requests.put(None)

    def run(self) -> None:
        """Search every SEARCH_S, until `stop` is called or the client is closed."""
        waiters: list[threading.Event] = []
        search_at = 0.0
        while not self.is_stopped:
            pause_s = SEARCH_S if self._kv.backend.outbox is None else OUTBOX_POLL_S
            try:
                is_search_due = bool(waiters) or self._kv.backend.outbox is None or monotonic() >= search_at
                if is_search_due:
                    self._declare()
                has_more = self._drain_outbox(only_if_new=not is_search_due)
                if is_search_due:
                    self._visit(steps.run(self._kv, self._search.queues_to_visit(monotonic())))
                    search_at = monotonic() + SEARCH_S
                if has_more:
                    continue
            except Closed:
                return
            except OUTAGES:  # the loops report them
                pause_s = RETRY_S
            else:
                while waiters:
                    waiters.pop().set()
            with suppress(queue.Empty):
                waiter = self._requests.get(timeout=pause_s)
                if waiter is not None:
                    waiters.append(waiter)
                    self._search.forget()

    def _drain_outbox(self, *, only_if_new: bool) -> bool:
        """Return whether more may be left. A refusal must not stop the jobs that are stored already."""
        try:
            return steps.run(self._kv, outbox.drain_some(only_if_new=only_if_new))
        except (LimitReached, NoPermission, StorageError) as error:
            outbox.report_once(f"the job runner cannot drain the outbox, and keeps trying: {error}")
            return False

    def _declare(self) -> None:
        """Store the declarations, unless that is done. Jobs must also run in a store that has no room for them."""
        if self._undeclared:
            with suppress(*OUTAGES, TooLarge):
                steps.run(self._kv, declarations.store(self._undeclared, self._own, self._parameters, self._modules))
                self._undeclared = []
        self.has_begun = True

    def _visit(self, wanted: Mapping[str, frozenset[str]]) -> None:
        """Start an adopter in each of these queues that has none, and drain those that are no longer as wanted."""
        self.adopters = {name: loop for name, loop in self.adopters.items() if not loop.has_ended}
        for name in sorted(wanted.keys() - self.adopters.keys()):
            if not self.is_stopped:
                self._adopted[name] = wanted[name]
                self.adopters = self.adopters | {name: self._start_adopter(name, wanted[name])}
        for name, loop in self.adopters.items():
            is_outdated = wanted.get(name) != self._adopted[name]
            if is_outdated or self.is_stopped:  # an adopter may have started just after the others were drained
                loop.drain()
        self._board.all_have_joined()
