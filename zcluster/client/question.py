"""A question: a standing request with one answer, which the leader may hold back for a bounded time. Pure.

The reads of streams are questions. The caller keeps the timeout, and withdraws the question when it stops waiting.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from zcluster.base import wire
from zcluster.base.types import Nanoseconds
from zcluster.client.session import ClientSession, make_error
from zcluster.client.standing import StandingRequest
from zcluster.errors import Error, NotSupported


class SingleReplyRequest(StandingRequest):
    """A request that is harmless to repeat, and whose answer is a list.

    Args:
        wait_ns: The longest time for which the leader holds it. Only silence beyond that is suspicious.
        receive: Gets the answer or the error, as a notice of the session.
    """

    __slots__ = ("_is_open", "_session", "_wait_ns", "receive")

    def __init__(self, kind: int, body: bytes, wait_ns: Nanoseconds, receive: Callable[[Any], None]) -> None:
        super().__init__(kind, body, 0)
        self.receive = receive
        self._wait_ns = wait_ns
        self._is_open = False

    def ask(self, session: ClientSession, now: Nanoseconds) -> None:
        """Send the question.

        Raises:
            Closed: The session has been closed.
        """
        self._session = session
        session.start(self, now)
        self._is_open = True

    def withdraw(self) -> None:
        """Stop asking, unless the question has ended."""
        if self._is_open:
            self._is_open = False
            self._session.standing.remove(self)

    def sent(self, now: Nanoseconds) -> None:
        super().sent(now)
        self.retry_at += self._wait_ns

    def is_valid_answer(self, answer: Any) -> bool:
        return type(answer) is list

    def handle_answer(self, answer: Any, number: int, now: Nanoseconds) -> None:
        self._end(answer)

    def handle_refusal(self, code: int, text: str, now: Nanoseconds) -> bool:
        self._end(NotSupported(text) if code == wire.E_BAD_REQUEST else make_error(code, text))
        return False

    def handle_error(self, error: Error) -> None:
        self._end(type(error)(*error.args))  # a copy each, since raising extends the traceback

    def _end(self, outcome: Any) -> None:
        self._is_open = False
        self._session.standing.notify(self, outcome)


# Former name, kept for released programs.
Question = SingleReplyRequest
