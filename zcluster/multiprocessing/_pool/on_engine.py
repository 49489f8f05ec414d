"""A port's `Pool` on the direct engine: a dead worker is replaced, and only its running call fails."""

from __future__ import annotations

from contextlib import suppress
from multiprocessing import pool as standard

from zcluster.base.text.notices import notify
from zcluster.host.guest import children
from zcluster.host.guest.threads import join_checking_signals
from zcluster.multiprocessing._direct import wire
from zcluster.multiprocessing._direct.engine import Engine

TYPE_CHECKING = False
if TYPE_CHECKING:
    from collections.abc import Callable
    from multiprocessing.process import BaseProcess
    from typing import Any

    from zcluster.multiprocessing._direct.engine import Call, Outcome, Place
    from zcluster.multiprocessing._direct.worker import Setup
    from zcluster.multiprocessing._pool.results import Receiver

EXPORT_S = 2.0
"""How long `terminate` lets idle workers export their spans."""


class EngineBackend(Engine):
    """A `Backend`. The target of a call is its receiver.

    Raises:
        InitializerFailed: The fork server cannot import the script, or a worker with large arguments cannot.
    """

    def __init__(self, count: int, new_process: Callable[..., Any], setup: Setup, on_room: Callable[[], None]) -> None:
        super().__init__(count, new_process, setup)
        self.processes: list[Any] = []
        self._on_room = on_room
        self._killed_starts = 0
        try:
            for place in self.places:
                self._start(place, attempts=1)
        except BaseException:
            self.end()
            raise
        self.thread.start()

    def _start(self, place: Place, attempts: int) -> None:
        for _ in range(attempts):
            with suppress(EOFError, ConnectionError):  # the process has ended before it had read its arguments
                self.processes.append(self.start_worker(place))
                return
        raise _start_failure("a worker or the fork server has ended")

    def prepare(self, function: Callable[..., Any]) -> Any:
        return function

    def attend(self, is_over: Callable[[], bool]) -> None:
        pass

    def send(
        self, receiver: Receiver, index: int, function: Callable[..., Any], args: Any, keywords: Any, named: Any = None
    ) -> None:
        try:
            call = self.pack(receiver, index, function, args, keywords, receiver.carrier, named)
        except BaseException:  # from a signal handler. If this is a chunk, the input thread sends it again
            vars(receiver)["sent"] = index
            raise
        if isinstance(call, BaseException):
            receiver.receive(index, [(False, call)])
            return
        self.put(call)
        if self.error is not None:
            self._fail_all(self.pop_waiting())

    def send_chunk(
        self, receiver: Receiver, index: int, function: Callable[..., Any], items: tuple[Any, ...], are_tuples: bool
    ) -> None:
        mapper = vars(standard)["starmapstar" if are_tuples else "mapstar"]
        self.send(receiver, index, mapper, ((function, items),), {}, function)

    def has_room(self, bytes_max: int) -> bool:
        return self.error is not None or super().has_room(bytes_max)

    def abandon(self) -> None:
        self.is_stopped = True
        self.wake()

    def terminate(self) -> None:
        if self.is_traced and not (self.waiting or self.flying):
            self.close()
            self.thread.join(EXPORT_S)
        self.abandon()
        self.join()

    def end(self) -> None:
        super().end()
        self.processes = []  # each holds descriptors, and only a full collection frees this object

    def join(self) -> None:
        join_checking_signals(self.thread)

    def finish(self, outcomes: list[Outcome]) -> None:
        run: list[tuple[bool, Any]] = []  # of consecutive calls of one receiver
        receiver, first = None, 0
        for call, is_success, value in outcomes:
            if call[0] is not receiver or call[1] != first + len(run):
                if receiver is not None and not self.is_stopped:
                    receiver.receive(first, run)
                receiver, first, run = call[0], call[1], []
            run.append((is_success, value))
        if receiver is not None and not self.is_stopped:
            receiver.receive(first, run)

    def on_turn(self, outcomes: int, is_quiet: bool) -> None:
        self._on_room()

    def on_unloadable(self, error: BaseException) -> BaseException:
        from zcluster.errors import Unpicklable

        failure = Unpicklable(f"the call's result or exception cannot be unpickled: {error!r}")
        failure.__cause__ = error
        return failure

    def on_exit(self, place: Place, process: BaseProcess, code: int | None) -> None:
        ticket = place.cells[wire.TICKET]
        self.processes.remove(process)
        is_starting = place.cells[wire.PHASE] == wire.STARTING
        self._killed_starts = self._killed_starts + 1 if is_starting else 0
        if ticket in self.flying or is_starting:
            from zcluster.errors import WorkerDied
            from zcluster.system.process import describe_exit

            how = describe_exit(code)
            if ticket in self.flying:
                self.finish([(self.land(ticket), False, WorkerDied(f"the worker {process.name} has ended ({how})"))])
            elif (code or 0) >= 0 or self._killed_starts >= self.count + children.KILLED_STARTS_MAX:
                raise _start_failure(f"a worker has ended ({how})")
        self._start(place, children.KILLED_STARTS_MAX)
        self._on_room()

    def on_error(self, error: BaseException) -> None:
        notify(f"the pool has failed, because {error}")
        self._fail_all(self.unfinished())
        self._on_room()

    def _fail_all(self, calls: list[Call]) -> None:
        for receiver, index, *_ in calls:
            receiver.receive(index, [(False, self.error)])


def _start_failure(what: str) -> Exception:
    from zcluster.errors import InitializerFailed

    text = f"{what} in the script's import or in the initializer. If it has raised an error, that is above"
    return InitializerFailed(f"{text}. {children.GUARD}")
