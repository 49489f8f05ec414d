"""The limits that decide the results of the store's operations and of the session table.

All replicas must apply an entry under the same limits, also when they replay it after a restart. A machine therefore
starts with the limits that its cluster was created with (`ClusterSpec.initial_settings`), and only `wire.OP_LIMITS`
changes them. Checkpoints hold the limits in force. `node.kv.duties.LimitsDuty` proposes the changes.
"""

from typing import Any, Final, NamedTuple

from zcluster.config import Settings

LIMITS_SINCE: Final = 6
"""The cluster version from which on the log changes these limits, and `leases_max` no longer bounds keys with a ttl."""
LIMIT_MAX: Final = 1 << 50


class LoggedLimits(NamedTuple):
    """The settings of these names, in the order of OP_LIMITS and of a checkpoint's header."""

    key_bytes_max: int
    value_bytes_max: int
    sessions_max: int
    transaction_ops_max: int
    leases_max: int
    lease_keys_max: int
    ttl_keys_max: int

    @classmethod
    def of(cls, settings: Settings) -> LoggedLimits:
        """Return the limits that `settings` ask for."""
        return cls(*(getattr(settings, name) for name in cls._fields))

    @classmethod
    def parse(cls, numbers: list[Any]) -> LoggedLimits:
        """Read the limits from an operation or a checkpoint.

        Raises:
            ValueError: A number is missing or out of range. Only `ttl_keys_max` may be 0.
        """
        if len(numbers) != len(cls._fields) or any(type(number) is not int for number in numbers):
            raise ValueError("limits of the wrong type")
        limits = cls(*numbers)
        if min(limits[:-1]) < 1 or limits.ttl_keys_max < 0 or max(limits) > LIMIT_MAX:
            raise ValueError("a limit is out of range")
        return limits


def how_to_raise(setting: str, version: int) -> str:
    """Return the last sentence of an error about a limit. It is replicated state, so older versions have none.

    >>> how_to_raise("leases_max", 6), how_to_raise("leases_max", 5)
    ('. To raise the limit: zcluster config set leases_max N', '')
    """
    if version < LIMITS_SINCE:
        return ""
    return f". To raise the limit: zcluster config set {setting} N"
