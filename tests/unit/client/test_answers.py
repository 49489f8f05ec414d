"""A reply, or the lack of one, becomes the right result or error for the waiting caller."""

from __future__ import annotations

import pytest

from zcluster.base import wire
from zcluster.client.requests import GONE, FrameBatch
from zcluster.client.session import outcome, timeout_error
from zcluster.errors import Error, NoQuorum, Timeout, TooLarge, Unknown


def batch(*tokens: object) -> FrameBatch:
    count = len(tokens)
    return FrameBatch([[i] for i in range(count)], list(tokens), list(range(count)), [1] * count, False)


def test_each_waiting_caller_gets_its_own_result() -> None:
    results, again = outcome(batch("a", GONE, "c"), [1, 2, [wire.E_TOO_LARGE, "too large"]])
    assert results[0] == ("a", 1)
    assert (results[1][0], type(results[1][1])) == ("c", TooLarge)
    assert (len(results), again) == (2, None)


def test_results_without_room_are_asked_for_again() -> None:
    full = [wire.E_FULL, "no room"]
    results, again = outcome(batch("a", "b", GONE, "d"), [full, 2, full, full])
    assert results == [("b", 2)]
    assert again is not None
    assert (again.tokens, again.ops, again.deadlines) == (["a", "d"], [[0], [3]], [0, 3])


def test_pipeline_result_holds_errors_in_place() -> None:
    pipeline = FrameBatch([[1], [2]], ["all"], [9], [2], pipeline=True)
    [(token, values)], again = outcome(pipeline, [5, [wire.E_TOO_LARGE, "too large"]])
    assert (token, values[0], type(values[1]), again) == ("all", 5, TooLarge, None)
    pipeline.tokens[0] = GONE
    assert outcome(pipeline, [5, 6]) == ([], None)


@pytest.mark.parametrize(
    ("kind", "maybe_applied", "error"),
    [(wire.READ, True, Timeout), (wire.WRITE, False, NoQuorum), (wire.WRITE, True, Unknown)],
)
def test_timeout_error_tells_whether_applied(kind: int, maybe_applied: bool, error: type[Error]) -> None:
    assert type(timeout_error(kind, maybe_applied=maybe_applied, advice="ask")) is error


def test_timeout_error_quotes_the_node() -> None:
    error = timeout_error(wire.WRITE, maybe_applied=False, advice="zcluster status", complaint="the disk is full")
    assert str(error).endswith("(a node said: the disk is full). What is wrong, and what helps: zcluster status")
