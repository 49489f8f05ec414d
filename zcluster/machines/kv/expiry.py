"""The operations on leases and ttls. `leases` holds their records, and `node.kv.leases` counts their time."""

from collections.abc import Iterable
from types import NoneType
from typing import Any

from zcluster.base.wire import (
    E_BAD_ARGUMENTS,
    E_LIMIT,
    E_NO_LEASE,
    KEY_IS_LEASED,
    OP_IDLE,
    TTL_MS_MAX,
    TTL_MS_MIN,
)
from zcluster.machines.kv.leases import OWN
from zcluster.machines.kv.limits import LIMITS_SINCE
from zcluster.machines.kv.state import (
    BAD_ARGUMENTS,
    QUOTA_SINCE,
    StoreState,
)
from zcluster.machines.kv.values import ValueOperations


class ExpiryOperations:
    """Handlers for keys that expire."""

    def __init__(self, state: StoreState, values: ValueOperations) -> None:
        self._state = state
        self._map = state.map
        self._values = values

    def grant(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 3 or not (0 < op[1] < 1 << 63 and _is_ttl(op[2])):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        if op[1] not in self._state.leases.ttls:
            refused = self._no_more_leases()
            if refused:
                return refused
        return self._state.leases.grant(op[1], op[2])

    def _no_more_leases(self) -> list[Any] | None:
        """Return the error result if the limit allows no further lease, or else None."""
        return self._no_more(self._state.leases.lease_count, "leases")

    def _no_more_ttls(self) -> list[Any] | None:
        """Return the error result if the limit allows no further key with a ttl, or else None."""
        count = self._state.leases.ttl_key_count
        if self._state.version < LIMITS_SINCE:
            return self._no_more(count, "keys with a ttl")
        most = self._state.limits.ttl_keys_max
        if not most or count < most:
            return None
        return self._refusal(f"there are {count} keys with a ttl", "ttl_keys_max")

    def _no_more(self, count: int, what: str) -> list[Any] | None:
        most = self._state.limits.leases_max
        if self._state.version < QUOTA_SINCE:  # both kinds share the limit
            count = len(self._state.leases.ttls)
            what = "leases and keys with a ttl"
        if count < most:
            return None
        if self._state.version < LIMITS_SINCE:
            count = most  # the text of those versions
        return self._refusal(f"there are {count} {what}", "leases_max")

    def _refusal(self, usage: str, setting: str) -> list[Any]:
        return [E_LIMIT, f"{usage}; {setting}, a setting, allows no more{self._state.how_to_raise(setting)}"]

    def put_lease(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, bytes, int]:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, value, lease = op
        refused = self._state.too_large(key, value)
        if refused:
            return refused
        if lease not in self._state.leases.ttls:
            return [E_NO_LEASE, "there is no such lease, or no longer; nothing was changed"]
        most = self._state.limits.lease_keys_max
        if len(self._state.leases.keys_of(lease)) >= most and self._state.leases.owner.get(key) != lease:
            return self._refusal(f"the lease has {most} keys", "lease_keys_max")
        refused = self._state.no_room(key, value)
        if refused:
            return refused
        revision = self._state.change(key, value)
        self._state.leases.bind(key, lease)
        return revision

    def put_ttl(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str, bytes, int] or not _is_ttl(op[3]):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, value, ttl_ms = op
        refused = self._state.too_large(key, value)
        if refused:
            return refused
        if key not in self._state.leases.ttls:
            refused = self._no_more_ttls()
            if refused:
                return refused
        refused = self._state.no_room(key, value)
        if refused:
            return refused
        revision = self._state.change(key, value)
        self._start_ttl(key, ttl_ms)
        return revision

    def _start_ttl(self, key: str, ttl_ms: int) -> None:
        """Give a ttl to a key that has neither a ttl nor a lease."""
        if self._state.version < QUOTA_SINCE:
            self._state.leases.limit(key, ttl_ms, self._state.revision)
        else:
            self._state.leases.starts += 1
            self._state.leases.limit(key, ttl_ms, self._state.leases.starts)

    def increment_ttl(self, op: list[Any]) -> Any:
        """Increment a counter, and give it the ttl only if it has neither a ttl nor a lease yet."""
        if list(map(type, op)) != [int, str, int, int] or not _is_ttl(op[3]):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        untied = op[1] not in self._state.leases.owner
        if untied:
            refused = self._no_more_ttls()
            if refused:
                return refused
        number = self._values.increment(op[:3])
        if untied and type(number) is int:
            self._start_ttl(op[1], op[3])
        return number

    def renew(self, op: list[Any]) -> Any:
        """Restart a key's ttl. The key does not change, so there is no new revision and watchers hear nothing."""
        if list(map(type, op)) not in ([int, str, int], [int, str, NoneType]) or not (op[2] is None or _is_ttl(op[2])):
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        _, key, ttl_ms = op
        stored = self._map.stored(key)
        owner = self._state.leases.owner.get(key)
        if stored is None:
            return False
        if owner is None and ttl_ms is None:
            return [E_BAD_ARGUMENTS, "the key has no ttl to start again; give it one: renew(key, ttl=SECONDS)"]
        if owner not in (None, OWN):
            return [E_BAD_ARGUMENTS, f"{KEY_IS_LEASED}; to give it a ttl instead, put it with one"]
        if owner is None:
            refused = self._no_more_ttls()
            if refused:
                return refused
        if self._state.undo is not None:
            self._state.undo.append((key, stored, self._state.leases.tie_of(key)))
        ttl_ms = ttl_ms or self._state.leases.ttls[key][0]
        self._state.leases.release(key)
        self._start_ttl(key, ttl_ms)
        return True

    def ttl(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int, str]:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self._state.leases.left_ms(op[1])

    def tick(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 4 or not op[1] < op[2] < 1 << 62:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        self._state.leases.tick(*op[1:])
        return None

    def mark_lease(self, op: list[Any]) -> Any:
        """Mark a lease as idle (OP_IDLE), or remove that mark and restart its ttl (OP_RESUME)."""
        if list(map(type, op)) != [int] * 2:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        if op[0] == OP_IDLE:
            self._state.leases.mark_idle(op[1])
        else:
            self._state.leases.resume(op[1])
        return None

    def revoke(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 2:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self._end(op[1], 0)

    def expire(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) not in (int, str) or type(op[2]) is not int:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        return self._end(op[1], op[2])

    def _end(self, lease: int | str, serial: int) -> bool:
        """Delete the keys of a lease, or the key whose ttl started with that serial."""
        _, current = self._state.leases.ttls.get(lease, (0, None))
        if current != serial:
            return False
        keys: Iterable[int | str] = [lease]
        if type(lease) is int:
            keys = self._state.leases.end(lease)
        for key in keys:
            self._state.change(str(key), None)
        return True


def _is_ttl(ttl_ms: int) -> bool:
    return TTL_MS_MIN <= ttl_ms <= TTL_MS_MAX
