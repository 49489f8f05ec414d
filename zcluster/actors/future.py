"""The future of a call to an actor of a cluster. A thread that waits for it drives the connections itself."""

from __future__ import annotations

import sys
from concurrent.futures import CancelledError, Future
from typing import TYPE_CHECKING, Any, Final, TypeVar

from zcluster.actors import waits
from zcluster.actors.backend import ActorFuture
from zcluster.actors.pickling import Arguments
from zcluster.client.channel import Shield
from zcluster.errors import Closed, Error
from zcluster.tasks.client.callbacks import Callbacks
from zcluster.tasks.client.futures import CANCEL_WAIT_S
from zcluster.tasks.protocol import ENDED, RETURNED
from zcluster.tasks.shipping import payload
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.actors.link import Link

T = TypeVar("T")

_NOT_DECODED: Final = Error("stands for the exception until a thread asks for it")


class CallFuture(ActorFuture[T]):
    """The future of one call. The outcome is unpickled by the first thread that asks for it, without any lock.

    Args:
        keeps: stays alive until the call has ended.

    Attributes:
        missing: the number of futures among the arguments whose results are not in `arguments` yet.
        size: the bytes that count against BYTES_MAX.
    """

    link: Link
    number = 0
    has_started = False
    is_async = False
    _outcome: tuple[int, bytes, Any] | None = None

    def __init__(self, method: str, arguments: Arguments, retries: int, keeps: object) -> None:
        super().__init__()
        self.method = method
        self.arguments = arguments
        self.retries = retries
        self.keeps = keeps
        self.missing = len(arguments.inputs)
        self.size = len(arguments.data) + sum(map(len, arguments.buffers or ()))

    @property
    def relays(self) -> Callbacks:
        """See `when_done`."""
        return self.link.links.relays

    # -- completion, with the channel's lock held ---------------------------------------------------------------------
    def settle(self, status: int, data: bytes = b"", buffers: Any = None) -> None:
        if status == ENDED:
            Future.cancel(self)
            self.set_running_or_notify_cancel()
            return
        self._outcome = (status, data, buffers)
        if status == RETURNED:
            self.set_result(None)  # type: ignore[arg-type]
        else:
            self.set_exception(_NOT_DECODED)

    def _invoke_callbacks(self) -> None:
        if self._done_callbacks:
            self.link.links.callbacks.put(super()._invoke_callbacks)  # type: ignore[misc]

    # -- queries ------------------------------------------------------------------------------------------------------
    def done(self) -> bool:
        return self._state != "PENDING"

    def running(self) -> bool:
        """Return whether the actor has reported the call as started, which it does for calls that take long."""
        return self.has_started and not self.done()

    def exception(self, timeout: float | None = None) -> BaseException | None:
        if not self.done():
            self._wait(timeout)
        if self.cancelled():
            raise CancelledError()
        encoded = self._outcome
        if encoded is not None:
            decoded = payload.outcome(*encoded)
            with self._condition:  # the first thread wins, so that all threads get the same object
                if self._outcome is not None:
                    self._result, self._exception = decoded
                    self._outcome = None
        return self._exception

    def result(self, timeout: float | None = None) -> T:
        if self.exception(timeout) is None:
            return self._result  # type: ignore[return-value]
        try:
            raise self._exception  # type: ignore[misc]
        finally:
            del self  # breaks a cycle with the traceback

    def _wait(self, timeout: float | None) -> None:
        if self.link.links.forks != liveness.forks:
            raise Closed("this future belongs to the parent process; wait for it there")
        if not waits.wait_for(self, self.link.channel, self.done, timeout):
            raise TimeoutError()

    def cancel(self, running: bool = False) -> bool:
        """Like `TaskFuture.cancel`. `running` stops only an async method; a plain one always runs to its end."""
        link = self.link
        if not self.done() and link.links.forks == liveness.forks:
            with Shield(), link.channel.lock:
                link.cancel(self, running)
            asyncio = sys.modules.get("asyncio")
            if asyncio is None or asyncio._get_running_loop() is None:
                link.channel.wait(
                    lambda: self.done() or (self.has_started and not (running and self.is_async)), CANCEL_WAIT_S
                )
        return self.cancelled()

    def __repr__(self) -> str:
        state = "running" if self.running() else self._state.lower().split("_")[0]
        return f"<ActorFuture of {self.method}() at {id(self):#x} state={state}>"
