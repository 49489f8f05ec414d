"""Apply a write once, whatever becomes of its connection.

Each write carries the writer's id and a serial number, which the server stores with its outcome. After a lost
connection the writer sends the same write again, and gets that outcome if the first one has committed. sharing.sql
explains how a batch gets into another writer's commit.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from typing import Final

from zcluster.adapters.postgres.connection import Parameter, Unavailable
from zcluster.adapters.postgres.requests import Request
from zcluster.adapters.postgres.session import Session
from zcluster.client.lookup import random_number
from zcluster.errors import Error, Unknown
from zcluster.host.platform.clock import monotonic

REPEAT_S_MAX: Final = 3_600.0
"""A write is repeated at most this long. The server keeps its outcome for at least a day."""
POSTED_BYTES_MAX: Final = 1 << 20
"""A larger batch is not posted, because it would be sent twice and lengthen another writer's turn."""
PAUSE_SHARE: Final = 0.05
"""A writer that has recently met others pauses for them, for this share of the time of its quickest recent write."""
PAUSE_MS_MAX: Final = 10
RECENT_WRITES: Final = 5


class Writer:
    """`recover` prepares for another attempt, and returns whether to make it. `on_write` is called after each write."""

    def __init__(
        self, session: Session, recover: Callable[[Unavailable], bool], on_write: Callable[[], object]
    ) -> None:
        self.serial = 0
        self._id = random_number()
        self._alone_from = 0  # the serial from which no recent write has met another writer
        self._write_times: deque[float] = deque(maxlen=RECENT_WRITES)
        self._session = session
        self._recover = recover
        self._on_write = on_write

    def write(self, requests: list[Request], function: str, parameters: list[Parameter]) -> list[int]:
        """Return the outcome of a write, which is empty if it was not applied.

        Raises:
            Unavailable: It was not applied.
            Unknown: All callers have given up, or the server cannot be asked any more.
        """
        may_share = self._session.shares_commits() and function == "write_batch"
        self.serial += 1
        _mark(requests, is_sent=True)
        outcome: list[int] | None
        try:
            if any(request.is_abandoned for request in requests):
                outcome = []
            elif may_share:
                outcome = self._share(parameters)
            else:
                outcome = self._session.write(function, self._id, self.serial, False, *parameters)
        except Unavailable as error:
            if error.sqlstate:
                _mark(requests, is_sent=False)
                raise
            outcome = self._repeat(error, requests, function, parameters)
        if not outcome:
            _mark(requests, is_sent=False)
        self._on_write()
        return outcome or []

    def _share(self, parameters: list[Parameter]) -> list[int] | None:
        pause_ms = 0
        if self.serial < self._alone_from and not self._session.open().is_in_transaction:
            pause_ms = min(PAUSE_MS_MAX, int(min(self._write_times, default=0) * 1000 * PAUSE_SHARE))
        size_bytes = sum(len(parameter) for parameter in parameters if isinstance(parameter, bytes))
        function = "offer_batch" if size_bytes <= POSTED_BYTES_MAX else "write_group"
        began = monotonic()
        outcome = self._session.write(function, pause_ms, self._id, self.serial, False, *parameters)
        if outcome is None:
            self._alone_from = self.serial + RECENT_WRITES
            outcome = self._await_posted(pause_ms, parameters)
        if outcome:
            self._write_times.append(monotonic() - began)
        return outcome

    def _await_posted(self, pause_ms: int, parameters: list[Parameter]) -> list[int] | None:
        """Wait for the turn. A refusal counts only once the copy is withdrawn, which another writer could apply."""
        try:
            return self._session.write("write_group", pause_ms, self._id, self.serial, True, *parameters)
        except (Unavailable, Error) as error:
            is_in_doubt = isinstance(error, Unavailable) and not error.sqlstate
            if is_in_doubt or self._withdraw():
                raise
            raise Unavailable("the server has refused it, but another writer may have taken its copy") from None

    def _withdraw(self) -> bool:
        try:
            if self._session.open().is_in_transaction:
                self._session.open().execute("rollback")
            return bool(self._session.call_in_turn("withdraw_batch", self._id, self.serial)[0])
        except Unavailable, Error:
            return False

    def _repeat(
        self, failure: Unavailable, requests: list[Request], function: str, parameters: list[Parameter]
    ) -> list[int] | None:
        give_up = monotonic() + REPEAT_S_MAX
        with suppress(Error):
            while monotonic() < give_up and self._recover(failure):
                if all(request.is_abandoned for request in requests):
                    break
                try:
                    return self._session.write(function, self._id, self.serial, True, *parameters)
                except Unavailable as error:
                    failure = error
        raise Unknown(f"PostgreSQL at {self._session.address.shown} may or may not have applied the write: {failure}")


def _mark(requests: list[Request], *, is_sent: bool) -> None:
    for request in requests:
        request.is_sent = is_sent
