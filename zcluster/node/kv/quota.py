"""Decides when a leader writes the store's quota into the log. Pure.

Replicas must refuse the same writes, so the quota in force is replicated state. Each leader compares it with the figure
that its own settings and memory give, and proposes OP_QUOTA if they differ.
"""

from collections.abc import Callable
from typing import Final

from zcluster.base.types import MS, Nanoseconds, Term
from zcluster.machines.kv.quota import Quota

CHECK_EVERY: Final[Nanoseconds] = 2_000 * MS
CHECK_BYTES: Final = 4 << 20
"""A leader recomputes the quota after CHECK_EVERY, or after the store has grown by CHECK_BYTES.

The reason is that memory limits can change while a process runs. An idle leader does not wake up for this check.
"""

QuotaOf = Callable[[int], int]
"""Maps the number of replicas on the machine to the quota in bytes. 0 means no quota."""


def no_quota(replicas: int) -> int:
    return 0


class QuotaCheck:
    """Limits how often `quota_of` is called, because it may read files."""

    def __init__(self, quota_of: QuotaOf) -> None:
        self._quota_of = quota_of
        self._term: Term = 0
        self._check_at: Nanoseconds = 0
        self._check_at_bytes = 0

    def change(self, usage: Quota, replicas: int, term: Term, now: Nanoseconds) -> int | None:
        """Return the quota to propose, or None if there is nothing to propose."""
        if term == self._term and now < self._check_at and usage.size_bytes < self._check_at_bytes:
            return None
        self._term, self._check_at, self._check_at_bytes = term, now + CHECK_EVERY, usage.size_bytes + CHECK_BYTES
        quota_bytes = self._quota_of(replicas)
        return None if quota_bytes == usage.quota_bytes else quota_bytes
