"""A window of a history is drawn as text."""

from __future__ import annotations

from zcluster.checker.draw import draw_lanes
from zcluster.checker.history import Operation, parse_operation
from zcluster.checker.verdict import check_history


def operations(*texts: str) -> list[Operation]:
    """`CLIENT CALL RETURN OP VALUE`; "-" for RETURN: no answer."""
    found = []
    for line, text in enumerate(texts, 1):
        client, call, end, op, value = text.split()
        field = "output" if op == "get" else "value"
        status = '"unknown"' if end == "-" else f'"ok", "return": {end}'
        fields = (
            f'"client": {client}, "call": {call}, "op": "{op}", "key": "x", "{field}": "{value}", "status": {status}'
        )
        found.append(parse_operation(f"{{{fields}}}", line))
    return found


def picture(*texts: str) -> list[str]:
    window = check_history(operations(*texts)).window
    assert window is not None
    return draw_lanes(window)


def test_bars_stand_in_the_order_of_time() -> None:
    assert picture("1 0 9 put 2", "2 10 20 put 3", "1 21 30 get 2") == [
        'client 1                   ╞═ ✗ get: "2" ═╡',
        'client 2   ├─ 1 put "3" ─┤',
    ]


def test_operation_without_an_answer_runs_out_to_the_right() -> None:
    assert picture("1 0 9 put 1", "2 5 - put 2", "1 10 15 get 2", "3 16 20 get 1") == [
        'client 1     ├─ 1 get: "2" ─┤',
        'client 2   ├╌ put "2" ? ╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌╌',
        'client 3                      ╞═ ✗ get: "1" ═╡',
    ]


def test_operation_that_returns_at_the_moment_of_its_call_gets_a_whole_bar() -> None:
    assert picture("1 0 9 put 2", "2 10 10 put 3", "1 21 21 get 2") == [
        'client 1                   ╞═ ✗ get: "2" ═╡',
        'client 2   ├─ 1 put "3" ─┤',
    ]
