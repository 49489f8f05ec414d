"""The operations on single keys. Bad input gives the result `[code, text]`, never an exception."""

from typing import Any

from zcluster.base.wire import (
    COUNTER_MAX,
    E_BAD_ARGUMENTS,
    E_BAD_REQUEST,
    E_FULL,
    E_NOT_A_NUMBER,
    E_TOO_LARGE,
)
from zcluster.machines.kv.history import REVISION_BYTES
from zcluster.machines.kv.limits import LoggedLimits
from zcluster.machines.kv.operations import is_counter
from zcluster.machines.kv.state import (
    BAD_ARGUMENTS,
    REPLY_BYTES_MAX,
    StoreState,
)


class ValueOperations:
    """Handlers for put, get, delete, cas, append, increment and the quota."""

    def __init__(self, state: StoreState) -> None:
        self._state = state
        self._map = state.map

    def put(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not bytes:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        return (
            self._state.too_large(op[1], op[2]) or self._state.no_room(op[1], op[2]) or self._state.change(op[1], op[2])
        )

    def get(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if self._state.reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; ask for fewer keys at a time"]
        stored = self._map.stored(op[1])
        if stored is None:
            return None
        self._state.reply_bytes += len(stored)
        return stored[REVISION_BYTES:]

    def get_meta(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        value = self.get(op)
        return value if type(value) is list else [self._state.revision_of(op[1]), value]

    def delete(self, op: list[Any]) -> Any:
        if len(op) != 2 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if not self._map.exists(op[1]):
            return False
        self._state.change(op[1], None)
        return True

    def cas(self, op: list[Any]) -> Any:
        if len(op) != 4 or type(op[1]) is not str:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        _, key, expected, new = op
        if not (expected is None or type(expected) is bytes) or not (new is None or type(new) is bytes):
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if refused := self._state.too_large(key, new or b""):
            return refused
        if self._state.value(key) != expected:
            return False
        if new is not None and (refused := self._state.no_room(key, new)):
            return refused
        if new is not None or expected is not None:
            self._state.change(key, new)
        return True

    def append(self, op: list[Any]) -> Any:
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not bytes:
            return [E_BAD_REQUEST, BAD_ARGUMENTS]
        if self._state.reply_bytes >= REPLY_BYTES_MAX:
            return [E_FULL, "the answer would be too large; append to fewer keys at a time"]
        old = self._state.value(op[1]) or b""
        if len(old) + len(op[2]) > self._state.value_bytes_max:
            return [E_TOO_LARGE, self._state.large_value(len(old) + len(op[2]))]
        if refused := self._state.too_large(op[1], b""):
            return refused
        new = old + op[2]
        if refused := self._state.no_room(op[1], new):
            return refused
        self._state.change(op[1], new, stays_tied=True)
        self._state.reply_bytes += len(new)
        return new

    def increment(self, op: list[Any]) -> Any:
        """Add to a counter. It is stored as decimal text, so `get` can read it; a missing key counts as 0."""
        if len(op) != 3 or type(op[1]) is not str or type(op[2]) is not int:
            return [E_NOT_A_NUMBER, BAD_ARGUMENTS]
        _, key, by = op
        old = self._state.value(key)
        if old is None:
            if refused := self._state.too_large(key, b""):
                return refused
            old = b"0"
        elif not is_counter(old):
            return [E_NOT_A_NUMBER, "the value is not a whole number; put one, or delete the key"]
        new = int(old) + by
        if abs(new) > COUNTER_MAX:
            return [E_NOT_A_NUMBER, f"the number would be {new}; it must lie within {COUNTER_MAX} of 0"]
        data = b"%d" % new
        if len(data) > self._state.value_bytes_max:
            return [E_TOO_LARGE, self._state.large_value(len(data))]
        if refused := self._state.no_room(key, data):
            return refused
        self._state.change(key, data, stays_tied=True)
        return new

    def set_quota(self, op: list[Any]) -> Any:
        if list(map(type, op)) != [int] * 2 or op[1] < 0:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        self._state.usage.quota_bytes = op[1]
        return None

    def set_limits(self, op: list[Any]) -> Any:
        try:
            limits = LoggedLimits.parse(op[1:])
        except ValueError:
            return [E_BAD_ARGUMENTS, BAD_ARGUMENTS]
        self._state.set_limits(limits)
        return None
