"""The futures of a `ProcessPoolExecutor`, which end as the standard ones do, and the backend that breaks the pool.

    a call is lost, or an outcome cannot be unpickled --> break_pool: submits are refused
        --> a thread takes all calls back, and stops the running ones --> each fails with BrokenProcessPool

The calls are not failed at once, because the results of those that had finished may still be on their way.
"""

from __future__ import annotations

import threading
from concurrent.futures import Future
from concurrent.futures.process import EXTRA_QUEUED_CALLS, BrokenProcessPool
from contextlib import suppress
from itertools import islice
from traceback import format_exception
from typing import TYPE_CHECKING, Any, Final, Literal, TypeVar, cast

from zcluster.client.shield import shielded, start_thread
from zcluster.config import ClusterSpec
from zcluster.errors import Closed, Error, Unpicklable
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.futures import ClusterFuture, cancel_calls
from zcluster.tasks.client.task_future import PENDING, TaskFuture, standard_traceback
from zcluster.tasks.protocol import ENDED, RAISED, RETURNED, Buffers
from zcluster.tasks.shipping import payload

if TYPE_CHECKING:
    from zcluster.tasks.shipping.basic import BasicProgram

T = TypeVar("T")

LAST_RESULTS_S: Final = 1.0
"""How long a broken pool waits for the outcomes of the calls that had begun."""
# Programs compare these two texts of the standard pool.
_LOST: Final = "A process in the process pool was terminated abruptly while the future was running or pending."
_REFUSED: Final = "A child process terminated abruptly, the process pool is not usable anymore"


class PortedFuture(ClusterFuture[T]):
    backend: PortedBackend

    def __reduce__(self) -> tuple[Any, ...]:
        """Refuse to be pickled, with the standard future's error, instead of standing for the result."""
        return object, (), vars(Future())

    def running(self) -> bool:
        return super().running() or (self._state is PENDING and self.number in self.backend.first_in_line())

    def cancel(self, running: bool = False) -> bool:
        if self._state is not PENDING or (not running and self.running()):
            return self.cancelled()
        return super().cancel(running)

    def settle(self, status: int, data: bytes, buffers: list[Any] | None) -> None:
        if status in (RETURNED, RAISED, ENDED):
            TaskFuture.settle(self, status, data, buffers)
        else:
            super().settle_error(self.backend.break_pool(payload.outcome(status, data, buffers)[1]))

    def settle_error(self, error: BaseException) -> None:
        is_lost = self.number and not isinstance(error, Closed)
        super().settle_error(self.backend.break_pool(error) if is_lost else error)

    def settle_cancelled(self) -> None:
        if self.backend.broken is None:
            super().settle_cancelled()
        else:
            super().settle_error(self.backend.broken)

    def _load_outcome(self, status: int, data: bytes, buffers: Buffers) -> tuple[Any, BaseException | None]:
        value, error = payload.outcome(status, data, buffers)
        if error is None:
            return value, None
        if status == RETURNED:
            return None, self.backend.break_pool(error.__cause__)
        shown, traceback = payload.exception_texts(data)
        if type(error) is Unpicklable and not shown.startswith("Unpicklable("):  # it replaces the call's exception
            return None, self.backend.break_pool(error)
        error.__cause__, error.__context__ = standard_traceback(traceback), None
        return None, error


class PortedBackend(ClusterTaskBackend):
    """The connection of one `ProcessPoolExecutor`.

    Attributes:
        broken: the exception of the unfinished calls, once the pool is broken.
        refusal: the text with which a broken pool refuses a submit.
        has_ended_cleanly: the backend was closed without a call or a failure, so another pool can use its cluster.
    """

    future_class = PortedFuture

    def __init__(self, spec: ClusterSpec, program: BasicProgram | None) -> None:
        super().__init__(spec, program)
        self.broken: BrokenProcessPool | None = None
        self.refusal: str | Literal[False] = False
        self.has_ended_cleanly = False

    @shielded
    def first_in_line(self) -> list[int]:
        """Return the numbers of the calls that the standard pool would have passed on to its workers' queue."""
        link = self._live_link()
        if link is None:
            return []
        return list(islice(link.calls, link.sender.workers + EXTRA_QUEUED_CALLS))

    def failed_future(self, error: Exception) -> ClusterFuture[Any]:
        """Return a future that has failed with the pickler's own exception."""
        if isinstance(error.__cause__, Exception):
            error = error.__cause__
        error.__cause__ = standard_traceback("".join(format_exception(error)))
        return super().failed_future(error)

    @shielded
    def cancel(self, running: bool) -> None:
        link = self._live_link()
        if link is None or link.channel.postpones(self.cancel, running):
            return
        with link.channel.lock:
            calls = list(link.calls.values())[0 if running else len(self.first_in_line()) :]
        cancel_calls(link, calls, running)

    @shielded
    def break_pool(self, cause: BaseException | None) -> BrokenProcessPool:
        """Break the pool, unless it is broken already. Return the exception for its unfinished calls."""
        assert self.link is not None
        with self.link.channel.lock:
            if self.broken is None:
                self.broken, self.refusal = BrokenProcessPool(_LOST), _REFUSED
                self.broken.__cause__ = cause
                self.link.session.refused = cast("Error", BrokenProcessPool(_REFUSED))
                start_thread(threading.Thread(target=self._end_calls, name="zcluster-executor", daemon=True))
            return self.broken

    def _end_calls(self) -> None:
        link = self._live_link()
        if link is None or self.broken is None:
            return
        with link.channel.lock:
            calls = list(link.calls.values())
        with suppress(Closed):
            for call in link.cancel(calls, LAST_RESULTS_S, running=True):
                with link.channel.lock:
                    call.settle_cancelled()
            link.channel.wait(link.is_idle, LAST_RESULTS_S)
        with link.channel.lock:
            link.fail_all(self.broken)

    @shielded
    def close(self, graceful: bool = False) -> None:
        if (link := self._live_link()) is not None:
            self.has_ended_cleanly = self.broken is None and link.is_idle()
        super().close(graceful)
