"""Small histories with known verdicts, and the functions that build their operations."""

from __future__ import annotations

from dataclasses import replace

from zcluster.checker.history import Kind, Operation, Output, Status

Times = tuple[int, int | None]


def operation(kind: Kind, times: Times, output: Output = None, **fields: str | None) -> Operation:
    """Without a return it is unknown. The client matters to no answer."""
    call, returned = times
    status: Status = "unknown" if returned is None else "ok"
    value, expect = fields.get("value"), fields.get("expect")
    return Operation(0, kind, "k", call, returned, status, value, expect, output)


def put(value: str, call: int, returned: int | None) -> Operation:
    return operation("put", (call, returned), value=value)


def get(output: str | None, call: int, returned: int) -> Operation:
    return operation("get", (call, returned), output)


def cas(
    expect: str | None, value: str | None, call: int, returned: int | None, output: bool | None = None
) -> Operation:
    return operation("cas", (call, returned), output, expect=expect, value=value)


def append(value: str, call: int, returned: int | None, output: str | None = None) -> Operation:
    return operation("append", (call, returned), output, value=value)


def delete(call: int, returned: int | None, output: bool | None = None) -> Operation:
    return operation("delete", (call, returned), output)


GOOD = {
    "nothing": [],
    "read before any write": [get(None, 0, 1)],
    "read of either of two running writes": [put("1", 0, 9), put("2", 0, 9), get("1", 3, 4), get("2", 5, 6)],
    "equal times run together": [put("1", 0, 5), get(None, 5, 6)],
    "unknown that took effect late": [put("1", 0, None), get(None, 5, 6), get("1", 7, 8)],
    "unknown that never took effect": [put("1", 0, None), get(None, 5, 6), get(None, 7, 8)],
    "unknown delete": [put("1", 0, 1), delete(2, None), get("1", 3, 4), get(None, 5, 6)],
    "unknown cas, then one that depends on it": [cas(None, "1", 0, None), cas("1", "2", 1, 9, True), get("2", 10, 11)],
    "unknown append": [append("a", 0, None), append("b", 1, 2, "b"), append("c", 3, 4, "bac")],
    "deletes": [delete(0, 1, False), put("1", 2, 3), delete(4, 5, True), delete(6, 7, False)],
    "delete that tells nothing": [put("1", 0, 1), delete(2, 3), get(None, 4, 5)],
    "cas deletes": [put("1", 0, 1), cas("1", None, 2, 3, True), get(None, 4, 5)],
    "cas false because of a running write": [put("1", 0, 1), put("2", 2, 9), cas("1", "3", 3, 4, False)],
    "append to the absent and to the empty": [append("", 0, 1, ""), append("a", 2, 3, "a"), get("a", 4, 5)],
    "append without an answer": [append("a", 0, 9), append("b", 0, 9), get("ba", 10, 11)],
    "a write that returns is still the last": [put("2", 2, 9), put("1", 1, 5), get("1", 10, 11)],
    "a put is buried by what comes back to the state before it": [
        put("1", 0, 2),
        put("2", 1, 8),
        get("11", 3, 10),
        delete(4, 14, True),
        cas("2", None, 5, 6, True),
        put("7", 7, 11),
        append("11", 9, 13, "11"),
        get("11", 12, 15),
    ],
    "the same by an unknown operation": [
        cas("3", None, 0, None),
        put("3", 1, 5),
        cas("7", "11", 2, 7, True),
        cas(None, "7", 3, 4, True),
        cas("11", "16", 6, 8, True),
    ],
    "buried under a delete that changes nothing": [append("b", 3, 7), delete(2, 6), append("c", 2, 4), get("c", 9, 10)],
}
BAD = {
    "stale read": [put("1", 0, 1), put("2", 2, 3), get("1", 4, 5)],
    "reads go back": [put("1", 0, 1), put("2", 2, 9), get("2", 3, 4), get("1", 5, 6)],
    "lost update": [put("0", 0, 1), cas("0", "1", 2, 9, True), cas("0", "2", 2, 9, True)],
    "two take the same lock": [cas(None, "a", 0, 9, True), cas(None, "b", 0, 9, True)],
    "append applied twice": [append("a", 0, 1, "a"), get("aa", 2, 3)],
    "append lost": [append("a", 0, 1, "a"), append("b", 2, 3, "b")],
    "appended value does not end with what was added": [append("a", 0, 1, "b")],
    "unknown that took effect before its call": [get("1", 0, 1), put("1", 2, None)],
    "unknown that took effect and was undone": [put("1", 0, None), get("1", 1, 2), get(None, 3, 4)],
    "unknown used twice": [put("1", 0, None), put("2", 0, 1), get("1", 2, 3), put("3", 4, 5), get("1", 6, 7)],
    "value that nobody wrote": [put("1", 0, 1), get("9", 2, 3)],
    "deleted twice": [put("1", 0, 1), delete(2, 9, True), delete(2, 9, True)],
    "delete of a present key says absent": [put("1", 0, 1), delete(2, 3, False)],
    "cas true with another value there": [put("1", 0, 1), cas("2", "3", 2, 3, True)],
    "cas false with the value there": [put("1", 0, 1), cas("1", "2", 2, 3, False)],
    "failed write is read": [replace(put("1", 0, 1), status="fail"), get("1", 2, 3)],
}


def numbered(history: list[Operation]) -> list[Operation]:
    return [replace(operation, line=number, client=number % 3) for number, operation in enumerate(history, 1)]
