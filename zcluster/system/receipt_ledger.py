"""The ledger of the room that gateways have reserved for receipts, and the budget that limits it. Pure.

    zcluster/gateway/ledger/RETENTION/PERIOD     JSON: a token's name -> the bytes reserved for it in that period

A row expires with the last receipt of its period. `gateway.budget` writes the rows, and a status adds them up.
"""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

import msgspec

PREFIX: Final = "zcluster/gateway/ledger/"
BUDGET_WITHOUT_QUOTA: Final = 256 << 20
"""For a store on a server. It is an eighth of etcd's default quota."""


def bytes_by_token(rows: Iterable[bytes]) -> Counter[str]:
    """Add up rows of the ledger. A damaged row counts as empty."""
    total: Counter[str] = Counter()
    for row in rows:
        with suppress(msgspec.MsgspecError, UnicodeDecodeError):
            total.update(msgspec.json.decode(row, type=dict[str, int]))
    return total


def default_budget(receipts_bytes: int, store_bytes: int = 0, quota_bytes: int = 0) -> int:
    """Return half of the room that the other data leaves, so that receipts never fill a store.

    >>> default_budget(receipts_bytes=100, store_bytes=700, quota_bytes=1000)
    200
    """
    if not quota_bytes:
        return BUDGET_WITHOUT_QUOTA
    other_bytes = max(0, store_bytes - receipts_bytes)
    return max(1, (quota_bytes - other_bytes) // 2)
