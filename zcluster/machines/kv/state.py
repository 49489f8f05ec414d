"""The store's state, and `change`, the step from which all its writes are built.

The revision counts changes of keys: every put, append and increment, and a delete or cas that changed something. A
*stored value* is the revision that wrote it, REVISION_BYTES long, followed by the value. Checkpoints before cluster
version 3 have no revisions, so older values count as written by the last revision before that version (`floor`).
"""

from collections.abc import Callable, Iterator
from operator import itemgetter
from struct import Struct
from typing import Any, Final, NamedTuple

from zcluster.base.wire import (
    COUNTER_MAX,
    E_TOO_LARGE,
    PREFIX_KEYS_MAX,
)
from zcluster.config import Settings
from zcluster.machines.kv.history import BYTES_MAX, BYTES_MIN, CHANGES_MAX, REVISION_BYTES, ChangeHistory
from zcluster.machines.kv.keymap import KeyMap
from zcluster.machines.kv.leases import LEASE_KEYS_MAX, LEASES_MAX, Leases, Tie
from zcluster.machines.kv.limits import LoggedLimits, how_to_raise
from zcluster.machines.kv.operations import COUNTER_DIGITS_MAX
from zcluster.machines.kv.quota import KEY_BYTES, Quota, size_of
from zcluster.machines.kv.scans import Scans
from zcluster.machines.kv.sections import REVISIONS_SINCE, new_map, read_sections
from zcluster.machines.service import (
    Section,
)

REPLY_BYTES_MAX: Final = 8 << 20
"""The size of keys and values in the answer to one frame. Later operations get E_FULL; the first is always answered."""
PAGE_KEYS: Final = 2_500
"""Keys in one page of a listing query. A page takes a few milliseconds if its keys are scattered in memory."""
DELETE_SLICE: Final = 2_000
"""Keys of a large prefix that are deleted in one turn."""
TRANSACTION_OPS_MAX: Final = 1_000
BAD_ARGUMENTS: Final = "wrong number or type of arguments"
QUOTA_SINCE: Final = 4
"""The cluster version that introduces the quota and the ttl clock."""
value_of: Final = itemgetter(slice(REVISION_BYTES, None))
"""Strip the revision from a stored value."""
revision_bytes: Final = Struct(">Q").pack
"""Encode a revision in REVISION_BYTES that sort in the order of the revisions."""


class StateLimits(NamedTuple):
    """Limits on the state other than keys and values. `machines.kv.limits` has those that replicas must share."""

    leases_max: int = LEASES_MAX
    lease_keys_max: int = LEASE_KEYS_MAX
    transaction_ops_max: int = TRANSACTION_OPS_MAX
    history_changes: int = CHANGES_MAX
    history_bytes: int = BYTES_MAX
    prefix_keys_max: int = PREFIX_KEYS_MAX
    page_keys: int = PAGE_KEYS  # this and the next change how work is sliced, never a result
    delete_slice: int = DELETE_SLICE
    sessions_max: int = Settings().sessions_max
    ttl_keys_max: int = 0  # only the log sets this one


DEFAULT_LIMITS: Final = StateLimits()


def limits_of(settings: Settings) -> StateLimits:
    return StateLimits(
        settings.leases_max,
        settings.lease_keys_max,
        settings.transaction_ops_max,
        settings.history_changes,
        max(BYTES_MIN, min(BYTES_MAX, settings.checkpoint_bytes)),
    )


class StoreState:
    """All data of the store, shared by the groups of operations.

    Attributes:
        jump_term: The term of the leader that has proposed the latest jump of the revision, or 0.
        undo: While a transaction runs, the previous stored value and tie of each changed key.
        reply_bytes: The size of the answer to the current frame so far.
        alone: Whether the current frame has only one operation.
    """

    def __init__(self, key_bytes_max: int, value_bytes_max: int, limits: StateLimits) -> None:
        self.limits = limits
        self._set_sizes(key_bytes_max, value_bytes_max)
        self.version = 1
        self.revision = 0
        self.jump_term = 0
        self.floor = b""
        self.map = KeyMap(new_map(), [])
        self.leases = Leases()
        self.changes = self.new_history(0)
        self.usage = Quota()
        self.scans = Scans()
        self.undo: list[tuple[str, bytes | None, Tie]] | None = None
        self.reply_bytes = 0
        self.alone = False

    def _set_sizes(self, key_bytes_max: int, value_bytes_max: int) -> None:
        self.key_bytes_max = key_bytes_max
        self.short_key = key_bytes_max // 4  # a character has at most four bytes
        self.value_bytes_max = value_bytes_max
        self.short_number = min(COUNTER_MAX, 10 ** min(value_bytes_max - 1, COUNTER_DIGITS_MAX) - 1)  # with its sign

    @property
    def logged_limits(self) -> LoggedLimits:
        """The limits in force."""
        limits = self.limits
        return LoggedLimits(
            self.key_bytes_max,
            self.value_bytes_max,
            limits.sessions_max,
            limits.transaction_ops_max,
            limits.leases_max,
            limits.lease_keys_max,
            limits.ttl_keys_max,
        )

    def set_limits(self, logged: LoggedLimits) -> None:
        """Put limits in force. Data that exceed them stay."""
        self._set_sizes(logged.key_bytes_max, logged.value_bytes_max)
        self.limits = self.limits._replace(
            sessions_max=logged.sessions_max,
            transaction_ops_max=logged.transaction_ops_max,
            leases_max=logged.leases_max,
            lease_keys_max=logged.lease_keys_max,
            ttl_keys_max=logged.ttl_keys_max,
        )

    def how_to_raise(self, setting: str) -> str:
        """Return the last sentence of an error about this limit."""
        return how_to_raise(setting, self.version)

    def load(self, version: int, sections: Iterator[Section]) -> None:
        """Fill an empty state from a checkpoint of that cluster version."""
        contents = read_sections(version, sections, self.new_history)
        self.version, self.revision = version, contents.revision
        self.jump_term = contents.jump_term
        self.map = KeyMap(contents.pairs, contents.keys)
        contents.changes.stored_now = self.map.stored
        self.leases, self.changes, self.usage = contents.leases, contents.changes, contents.usage
        if contents.limits is not None:
            self.set_limits(contents.limits)

    def set_version(self, version: int) -> None:
        """Convert the state for the cluster version that comes into force."""
        if self.version < QUOTA_SINCE <= version:
            self.leases.starts = self.revision  # above the serials that were revisions
        self.leases.has_clock = version >= QUOTA_SINCE
        if self.version < REVISIONS_SINCE <= version and self.revision:
            self.floor = revision_bytes(self.revision)
        self.version = version

    def value(self, key: str) -> bytes | None:
        stored = self.map.stored(key)
        return None if stored is None else stored[REVISION_BYTES:]

    def revision_of(self, key: str) -> int:
        """Return the revision that wrote a key, or 0 if the key does not exist."""
        stored = self.map.stored(key)
        return 0 if stored is None else int.from_bytes(max(stored[:REVISION_BYTES], self.floor))

    def change(self, key: str, value: bytes | None, *, stays_tied: bool = False) -> int:
        """Set a key, or delete an existing one if `value` is None, and return the new revision.

        Args:
            stays_tied: The key keeps its lease or ttl.
        """
        old = self.map.stored(key)
        if self.undo is not None:
            self.undo.append((key, old, self.leases.tie_of(key)))
        if self.scans and old:
            self.scans.preserve(key, old, deleted=value is None)
        self.revision += 1
        stored = b"" if value is None else revision_bytes(self.revision) + value
        self.usage.size_bytes += size_of(key, stored) - size_of(key, old)
        if value is None:
            self.map.remove(key)
        else:
            self.map.store(key, stored)
        if not stays_tied:
            self.leases.release(key)
        self.changes.latest += (key, stored)
        self.changes.replaced.append(old or b"")
        return self.revision

    def no_room(self, key: str, value: bytes) -> list[Any] | None:
        """Return the error if the quota has no room for this value. A transaction is checked at its end instead."""
        if self.undo is not None:
            return None
        return self.usage.refusal(len(key) + len(value) + KEY_BYTES - size_of(key, self.map.stored(key)), self.version)

    def too_large(self, key: str, value: bytes) -> list[Any] | None:
        """Return the error result if the key or the value exceeds its size limit, or else None."""
        if len(key) > self.short_key:
            size_bytes = len(key.encode())
            if size_bytes > self.key_bytes_max:
                text = f"the key has {size_bytes} bytes; key_bytes_max is {self.key_bytes_max}"
                return [E_TOO_LARGE, text + self.how_to_raise("key_bytes_max")]
        if len(value) > self.value_bytes_max:
            return [E_TOO_LARGE, self.large_value(len(value))]
        return None

    def large_value(self, size_bytes: int) -> str:
        text = f"the value would have {size_bytes} bytes; value_bytes_max is {self.value_bytes_max}"
        return text + self.how_to_raise("value_bytes_max")

    def items(self, *, as_in_checkpoints: bool = False) -> Iterator[tuple[str, bytes]]:
        """Yield all pairs in key order. This takes O(n log n) and is meant for checks."""
        form = self.checkpoint_form() if as_in_checkpoints else value_of
        for key in sorted({**self.map.base, **self.map.overlay}):
            stored = self.map.stored(key)
            if stored is not None:
                yield key, stored if form is None else form(stored)

    def checkpoint_form(self) -> Callable[[bytes], bytes] | None:
        """Return the function that converts a stored value to its checkpoint form, which is equal on all replicas."""
        if self.version < REVISIONS_SINCE:
            return value_of
        floor = self.floor
        if not floor:
            return None
        return lambda stored: stored if stored >= floor else floor + stored[REVISION_BYTES:]

    def new_history(self, revision: int) -> ChangeHistory:
        """Return an empty history that begins at `revision`."""
        return ChangeHistory(revision, self.limits.history_changes, self.limits.history_bytes, self.map.stored)
