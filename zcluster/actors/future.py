"""The future of a call to an actor of a cluster. A thread that waits for it drives the connections itself."""

from __future__ import annotations

import weakref
from typing import TYPE_CHECKING, Any, TypeVar

from zcluster.actors import unseen, waits
from zcluster.actors.backend import ActorFuture
from zcluster.actors.pickling import Arguments
from zcluster.client.shield import shielded
from zcluster.errors import Closed
from zcluster.tasks.client.callbacks import Callbacks
from zcluster.tasks.client.cancellation import in_event_loop
from zcluster.tasks.client.futures import CANCEL_WAIT_S
from zcluster.tasks.client.inputs import Dependencies
from zcluster.tasks.client.task_future import FINISHED
from zcluster.transport import liveness

if TYPE_CHECKING:
    from zcluster.actors.connection import CallContext
    from zcluster.actors.link import Link

T = TypeVar("T")


class CallFuture(ActorFuture[T]):
    """The future of one call.

    Args:
        keeps: stays alive until the call has ended.

    Attributes:
        inputs: waits for the futures among the arguments. None if there are none, or `arguments` has their results.
        size: the bytes that count against BYTES_MAX.
        is_alone, is_internal, context: see `Request`.
    """

    link: Link
    number = 0
    is_async = False
    is_alone = False
    is_internal = False
    context: CallContext | None = None
    inputs: Dependencies | None = None
    _report: weakref.finalize[..., Any] | None = None

    def __init__(self, method: str, arguments: Arguments, retries: int, keeps: object) -> None:
        ActorFuture.__init__(self)
        self.method = method
        self.arguments = arguments
        self.retries = retries
        self.keeps = keeps
        self.size = len(arguments.data) + sum(map(len, arguments.buffers or ()))

    @property
    def callbacks(self) -> Callbacks:
        return self.link.links.callbacks

    @property
    def relays(self) -> Callbacks:
        return self.link.links.relays

    def settle_items(self, items: T) -> None:
        """Take the iterator of a generator as the result. Needs the channel's lock."""
        self._result = items
        self._finish(FINISHED, False)

    def report_if_dropped(self, failure: bytes) -> None:
        """Have the method's exception logged, unless the program asks for it before the future is gone."""
        self._report = weakref.finalize(self, unseen.report, liveness.forks, self._describe(), failure)

    def _describe(self) -> str:
        return f"the call of {self.method}() on the actor {self.link.actor_id}"

    @shielded
    def _decode(self) -> None:
        if self._report is not None:
            self._report.detach()
        super()._decode()

    def _wait(self, timeout: float | None) -> None:
        if self.link.links.forks != liveness.forks:
            raise Closed("this future belongs to the parent process; wait for it there")
        if not waits.wait_for(self, self.link.channel, self.done, timeout):
            raise TimeoutError()

    @shielded
    def cancel(self, running: bool = False) -> bool:
        """Like `TaskFuture.cancel`. `running` stops only an async method; a plain one always runs to its end."""
        link = self.link
        if not self.done() and link.links.forks == liveness.forks:
            if link.channel.postpones(self.cancel, running):
                return False
            with link.channel.lock:
                link.cancel(self, running)
            if not in_event_loop():
                link.channel.wait(
                    lambda: self.done() or (self.has_started and not (running and self.is_async)), CANCEL_WAIT_S
                )
        return self.cancelled()

    def __repr__(self) -> str:
        return f"<ActorFuture of {self.method}() at {id(self):#x} state={self._state_word()}>"
