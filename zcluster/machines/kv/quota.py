"""The size of the store and its quota. Both follow from the log alone, so all replicas refuse the same writes."""

from collections.abc import Collection, Iterable
from typing import Any, Final

from zcluster.base.wire import E_LIMIT, STORE_IS_FULL
from zcluster.machines.kv.history import REVISION_BYTES
from zcluster.machines.kv.limits import how_to_raise

KEY_BYTES: Final = 160
"""Memory that a key takes besides its characters and its value: two objects, a revision, places in map and index."""
ENTRY_BYTES: Final = KEY_BYTES - REVISION_BYTES
"""The same, besides the *stored* value, which includes the revision."""
UNLIMITED: Final = 1 << 59


def size_of(key: str, stored: bytes | None) -> int:
    """Return the size that a key counts with this stored value. None or empty means that the key does not exist."""
    return len(key) + len(stored) + ENTRY_BYTES if stored else 0


def total_size(keys: Collection[str], stored: Iterable[bytes]) -> int:
    """The sum of `size_of` over keys that exist and their stored values."""
    return sum(map(len, keys)) + sum(map(len, stored)) + ENTRY_BYTES * len(keys)


class Quota:
    """The size of the stored data as the quota counts it, and the quota in force (0 means no limit)."""

    __slots__ = ("quota_bytes", "size_bytes")

    def __init__(self, size_bytes: int = 0, quota_bytes: int = 0) -> None:
        self.size_bytes = size_bytes
        self.quota_bytes = quota_bytes

    def refusal(self, growth_bytes: int, version: int) -> list[Any] | None:
        """Return the error of this cluster version for a write that would add this much, or None if it fits."""
        if growth_bytes <= 0 or not self.quota_bytes or self.size_bytes + growth_bytes <= self.quota_bytes:
            return None
        advice = how_to_raise("quota_bytes", version)
        advice = advice or ", or stop the cluster and start it with a higher quota_bytes (up --quota-bytes)"
        return [
            E_LIMIT,
            f"{STORE_IS_FULL}: it holds {self.size_bytes:,} bytes, this write adds {growth_bytes:,}, and the quota "
            f"is {self.quota_bytes:,}. Nothing was changed. Delete keys{advice}",
        ]
