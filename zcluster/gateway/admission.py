"""The gateway's copy of the tokens, which a watch keeps current. It belongs to one event loop.

A request with a known token costs no trip to the store. An unknown token is looked up, because it may have been added a
moment ago. Removing a token interrupts the requests that wait with it.

The copy lags, so it never decides about a write. `commit_for` has the store compare the token in the write's own
transaction. Work outside the store follows `Caller.confirm`, a read that is never stale.
"""

import asyncio
import contextvars
import hmac
import logging
from collections.abc import Callable, Collection
from typing import Final

from zcluster.client.kv.aio import AsyncKV
from zcluster.client.kv.transaction import AsyncTransaction, TransactionResult
from zcluster.client.steps import CALL_S
from zcluster.errors import Closed, Error, Timeout, TooLarge
from zcluster.gateway import tokens
from zcluster.gateway.budget import Budget
from zcluster.gateway.problems import Outcome, Problem
from zcluster.gateway.stopping import StopWatcher
from zcluster.gateway.tokens import Rights, Token
from zcluster.services.handle import ServiceRef

RETRY_S: Final = 0.2
LOGGER: Final = logging.getLogger("zcluster.gateway")


class Caller:
    """The holder of one token.

    Attributes:
        stored: The value of the token's `key` in the store.
        waits: One function for each of its waiting reads, which ends that request with a problem.
        calls: The same for its running calls of services.
        services: Those that have answered it, by name. Making a handle takes a twentieth of a call's time.
    """

    def __init__(self, name: str, token: Token, stored: bytes, kv: AsyncKV, budget: Budget) -> None:
        self.name = name
        self.key = tokens.PREFIX + name
        self.stored = stored
        self.kv = kv
        self.budget = budget
        self.token = token
        self.readable = Rights((*token.read, *token.write))
        self.writable = Rights(token.write)
        self.is_removed = False
        self.waits: set[Callable[[Problem], None]] = set()
        self.calls: set[Callable[[Problem], None]] = set()
        self.services: dict[str, ServiceRef] = {}

    def require_read(self, resource: str) -> None:
        """Raise a Problem unless the token may read this resource."""
        if not self.readable.allows(resource):
            raise forbidden("read", resource)

    def require_write(self, resource: str) -> None:
        """Raise a Problem unless the token may write this resource."""
        if not self.writable.allows(resource):
            raise forbidden("write", resource)

    async def confirm(self) -> None:
        """Raise a Problem if the token was removed before this call."""
        if await self.kv.get(self.key, consistency="cached") != self.stored:
            raise unauthorized()


async def commit_for(
    callers: Collection[Caller], transaction: AsyncTransaction, timeout: float = CALL_S
) -> TransactionResult:
    """Commit a transaction on the condition that these callers' tokens still exist. Its `otherwise` must not write.

    Raises:
        Problem: A token was removed, and nothing was changed.
    """
    for caller in callers:
        try:
            transaction.compare(caller.key, caller.stored)
        except TooLarge:  # the request alone has as many parts as the store allows
            await caller.confirm()
    outcome = await transaction.commit(timeout)
    if not outcome.succeeded:
        for caller in callers:
            await caller.confirm()
    return outcome


def forbidden(action: str, resource: str) -> Problem:
    """Return the problem of a missing right."""
    return Problem(403, "NoPermission", f"this token may not {action} {resource!r}")


def unauthorized(outcome: Outcome = "not_applied") -> Problem:
    """Return the problem of a missing, wrong or removed token."""
    return Problem(401, "NoPermission", "send a valid token, in the header `Authorization: Bearer TOKEN`", outcome)


class Admission:
    """Finds the caller of a request. Create it in the running event loop."""

    def __init__(self, kv: AsyncKV, budget: Budget) -> None:
        self._kv = kv
        self._budget = budget
        self._callers: dict[str, Caller] = {}
        self._revision = -1  # the copy has all changes of tokens up to this one
        self._advanced = asyncio.Event()
        self._stop_watcher = StopWatcher(self.end_waits)
        self._follower = asyncio.create_task(self._follow(), context=contextvars.Context())

    async def admit(self, authorization: bytes) -> Caller:
        """Return the caller with this value of the header Authorization.

        Raises:
            Problem: There is no such token.
            Timeout: The store did not answer.
        """
        scheme, _, token = authorization.partition(b" ")
        token = token.strip()
        name = tokens.name_in(token)
        if name is None or scheme.lower() != b"bearer":
            raise unauthorized()
        digest = tokens.digest_of(token)
        caller = self._find(name, digest)
        if caller is None:
            await self._catch_up(name)
            caller = self._find(name, digest)
        if caller is None:
            raise unauthorized()
        self._stop_watcher.start()
        return caller

    def end_waits(self) -> None:
        """End the waiting reads of all callers."""
        for caller in self._callers.values():
            for end in list(caller.waits):
                end(Problem(503, "Closed", "the gateway is stopping; connect again"))

    def end_calls(self) -> None:
        """End the running calls of all callers."""
        for caller in self._callers.values():
            for end in list(caller.calls):
                end(Problem(504, "Unknown", "the gateway has stopped during the call", "unknown"))

    def _find(self, name: str, digest: str) -> Caller | None:
        caller = self._callers.get(name)
        if caller is not None and hmac.compare_digest(caller.token.digest, digest):
            return caller
        return None

    async def _catch_up(self, name: str) -> None:
        """Wait until the copy has the current token of this name, if there is one."""
        stored = await self._kv.get(tokens.PREFIX + name, meta=True)
        try:
            async with asyncio.timeout(CALL_S):
                while stored.value is not None and self._revision < stored.revision:
                    await self._advanced.wait()
        except TimeoutError:
            raise Timeout("the tokens could not be read in time") from None

    async def _follow(self) -> None:
        """Keep the copy current. Without a watch, as at `watchers_max`, this polls."""
        while True:
            try:
                revision = await self._kv.revision()
                stored = await self._kv.list(tokens.PREFIX)
                for key in {*stored, *(tokens.PREFIX + name for name in self._callers)}:
                    self._update(key, stored.get(key))
                self._advance(revision)
                async with self._kv.watch(tokens.PREFIX, since=revision) as changes:
                    async for change in changes:
                        self._update(change.key, change.value)
                        self._advance(change.revision)
            except Closed:
                for name in list(self._callers):
                    self._update(tokens.PREFIX + name, None)
                return
            except Error as error:
                LOGGER.debug("reading the tokens again after: %s", error)
            await asyncio.sleep(RETRY_S)

    def _update(self, key: str, value: bytes | None) -> None:
        name = key.removeprefix(tokens.PREFIX)
        token = tokens.decode(value)
        previous = self._callers.get(name)
        if previous is not None:
            if previous.stored == value:
                return
            del self._callers[name]
            previous.is_removed = True
            for end in list(previous.waits):
                end(unauthorized())
            for end in list(previous.calls):
                end(unauthorized("unknown"))
        if value is not None and token is not None:
            self._callers[name] = Caller(name, token, value, self._kv, self._budget)

    def _advance(self, revision: int) -> None:
        self._revision = revision
        self._advanced.set()
        self._advanced = asyncio.Event()
