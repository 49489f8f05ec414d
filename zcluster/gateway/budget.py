"""The budget of the receipts, which all gateways of a store share.

A gateway reserves room in the ledger (`system.receipt_ledger`) before it stores receipts, and reserves ahead for a busy
token. So a write rarely touches the ledger, and a gateway that dies leaves too much counted, never too little.

A token gets only a share of the room that the other tokens leave, so it cannot lock them out.
"""

import asyncio
import math
import time
from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, NamedTuple

import msgspec

from zcluster.api import AsyncClient
from zcluster.client.steps import CALL_S
from zcluster.config import Settings, load_spec
from zcluster.errors import Error, LimitReached, Timeout, Unknown
from zcluster.gateway.memory import BODIES_MAX, Memory
from zcluster.host.platform.clock import monotonic
from zcluster.services.http_calls import JSON_BYTES_MAX
from zcluster.system import receipt_ledger
from zcluster.system.ask import ask_status
from zcluster.system.settings_watch import SettingsWatch

SHARE: Final = 0.9
SHARE_FOR_DELETES: Final = 0.95
PERIODS: Final = 24
"""The rows of the ledger that one retention spans."""
AHEAD_BYTES_MAX: Final = 512 << 10
BURST_S: Final = 1.0
"""An allowance that is used up within this time doubles. Otherwise it grows by a quarter."""
REFUSAL_S: Final = 1.0
"""A token's refusal is repeated for this long without a look at the ledger."""
STATUS_S: Final = 2.0


class Terms(NamedTuple):
    """The settings that limit a gateway's receipts, uploads and memory."""

    receipts_bytes_max: int
    receipt_seconds: int
    upload_bytes_max: int

    @property
    def period_s(self) -> int:
        return math.ceil(self.receipt_seconds / PERIODS)

    @property
    def memory_bytes(self) -> int:
        return BODIES_MAX * max(self.upload_bytes_max, JSON_BYTES_MAX)


@dataclass
class Allowance:
    """One token's room in this gateway, for one period.

    Attributes:
        available_bytes: The room that is reserved and not used yet.
        refused_bytes: Requests of this size or more are refused until the monotonic time `refused_until`.
    """

    reserved_bytes: int = 0
    reserved_at: float = 0.0
    available_bytes: int = 0
    refused_bytes: int = 0
    refused_until: float = 0.0


class Budget:
    """One event loop's access to the budget. `overrides` replace the cluster's settings."""

    def __init__(self, client: AsyncClient, overrides: dict[str, int]) -> None:
        self._client = client
        self._overrides = overrides
        self._watch: SettingsWatch | None = None
        spec = client.systems.store.spec or client.systems.tasks.spec
        if spec is not None:
            self._watch = SettingsWatch(spec)
        self._terms: Terms | None = None
        self._period: tuple[Terms, int] | None = None
        self._allowances: defaultdict[tuple[str, float], Allowance] = defaultdict(Allowance)
        self._reserving = asyncio.Lock()
        self._responsive_node = ""
        self.spooled_bytes = 0  # of the answers that wait in files
        self.bodies = Memory(lambda: self.terms().memory_bytes)
        self.answers = Memory(lambda: self.terms().memory_bytes)

    def terms(self) -> Terms:
        """Return the current settings. The requests of one turn of the event loop share a look at their file."""
        if self._terms is None:
            settings = Settings()
            if self._watch is not None:
                with suppress(Error, OSError):  # the last valid settings stay
                    self._watch.refresh()
                settings = self._watch.spec.settings
            terms = Terms(settings.receipts_bytes_max, settings.receipt_seconds, settings.upload_bytes_max)
            self._terms = terms._replace(**self._overrides)
            asyncio.get_running_loop().call_soon(self._forget_terms)
        return self._terms

    def _forget_terms(self) -> None:
        self._terms = None

    async def take(self, token_name: str, size_bytes: int, share: float, terms: Terms) -> Allowance:
        """Take room for a receipt, and return the allowance to which unused room goes back.

        Raises:
            LimitReached: The token has used up its share, or the store is full.
            Timeout: The store did not answer.
        """
        period = int(time.time() // terms.period_s)
        if self._period != (terms, period):
            self._period = (terms, period)
            self._allowances.clear()
        allowance = self._allowances[token_name, share]
        if allowance.available_bytes < size_bytes:
            try:
                async with asyncio.timeout(CALL_S), self._reserving:
                    while allowance.available_bytes < size_bytes:
                        await self._reserve(allowance, token_name, size_bytes, share, terms)
            except TimeoutError, Unknown:  # only the ledger may have changed
                raise Timeout("no room for a receipt could be reserved in time") from None
        allowance.available_bytes -= size_bytes
        return allowance

    async def _reserve(
        self, allowance: Allowance, token_name: str, size_bytes: int, share: float, terms: Terms
    ) -> None:
        """Try once to raise an allowance to this size. Another gateway may change the ledger first."""
        if size_bytes >= allowance.refused_bytes and monotonic() < allowance.refused_until:
            raise _used_up()
        rows = await self._client.kv.list(receipt_ledger.PREFIX)
        used = receipt_ledger.bytes_by_token(rows.values())
        budget_bytes = terms.receipts_bytes_max or await asyncio.to_thread(self._default_budget, used.total())
        others_bytes = used.total() - used[token_name]
        free_bytes = int(share * (budget_bytes - others_bytes)) - used[token_name]
        needed_bytes = max(0, size_bytes - allowance.available_bytes)
        if needed_bytes > free_bytes:
            allowance.refused_bytes = size_bytes
            allowance.refused_until = monotonic() + REFUSAL_S
            raise _used_up()
        ahead_bytes = allowance.reserved_bytes
        if monotonic() - allowance.reserved_at > BURST_S:
            ahead_bytes //= 4
        ahead_bytes = min(ahead_bytes, budget_bytes // 100, AHEAD_BYTES_MAX)
        granted_bytes = min(needed_bytes + ahead_bytes, free_bytes)

        period, elapsed_s = divmod(int(time.time()), terms.period_s)
        key = f"{receipt_ledger.PREFIX}{terms.receipt_seconds}/{period}"
        row = receipt_ledger.bytes_by_token([rows.get(key, b"{}")])
        row[token_name] += granted_bytes
        transaction = self._client.kv.transaction()
        transaction.compare(key, rows.get(key))
        transaction.put(key, msgspec.json.encode(row), ttl=terms.receipt_seconds + terms.period_s - elapsed_s)
        if await transaction.commit():
            allowance.reserved_at = monotonic()
            allowance.reserved_bytes += granted_bytes
            allowance.available_bytes += granted_bytes

    def _default_budget(self, receipts_bytes: int) -> int:
        """Ask a node how full the store is, and return the budget that follows. This blocks."""
        spec = self._client.systems.store.spec
        if spec is None:
            return receipt_ledger.default_budget(receipts_bytes)
        spec = load_spec(spec.path)
        for node in sorted(spec.nodes, key=lambda node: node.name != self._responsive_node):
            status = ask_status(spec, [node.name], timeout_s=STATUS_S).get(node.name)
            if status is not None:
                self._responsive_node = node.name
                quota_bytes = spec.settings.quota_bytes or status.get("quota_bytes") or 0
                return receipt_ledger.default_budget(receipts_bytes, status.get("store_bytes") or 0, quota_bytes)
        raise Timeout("no node has reported the size of the store")


def _used_up() -> LimitReached:
    return LimitReached(
        "this token has no room for the receipt of another Idempotency-Key, so nothing was changed. Room returns as "
        "receipts expire. The cluster's owner can raise receipts_bytes_max, or lower receipt_seconds for new receipts"
    )
