"""Functions, arguments, results and failures as bytes."""

from __future__ import annotations

import operator
import pickle
import types
from typing import Any

import pytest

from zcluster.errors import Unpicklable
from zcluster.tasks.protocol import (
    CHUNK,
    DONE,
    INLINE_BYTES_MAX,
    KEYWORDS,
    RAISED,
    RETURNED,
    SUBMIT,
    pack,
    split_buffers,
    unpack,
)
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.calls import run_call
from zcluster.tasks.shipping.payload import RemoteTraceback, dump, load


def outcome(function: Any, *args: Any, flags: int = 0) -> tuple[int, Any]:
    status, result, parts = run_call(function, *dump(args), flags)
    return status, load(result, parts) if status == RETURNED else payload.load_exception(result)


@pytest.mark.shows(mistake="large messages are copied, small ones are not")
def test_small_values_stay_inline_and_large_ones_become_buffers() -> None:
    assert dump((1, "x"))[1] is None
    large = b"x" * INLINE_BYTES_MAX
    data, buffers = dump([large])
    assert data == b""
    assert buffers is not None
    assert len(buffers) == 1
    assert load(data, buffers) == [large]
    data, buffers = dump(large)
    assert buffers is not None
    assert buffers[1:] == [large]
    assert load(data, buffers) == large


@pytest.mark.shows(mistake="large arguments are slow")
def test_large_buffers_travel_beside_the_pickle_and_arrive_writable() -> None:
    big = pickle.PickleBuffer(bytearray(b"a" * INLINE_BYTES_MAX))
    small = pickle.PickleBuffer(bytearray(b"b" * 10))
    data, buffers = dump([big, small])
    assert data == b""
    assert buffers is not None
    assert [len(part) for part in buffers[1:]] == [INLINE_BYTES_MAX]
    found = load(data, buffers)
    assert bytes(found[1]) == b"b" * 10
    found[0][0] = ord("c")
    assert bytes(found[0][:2]) == b"ca"


def test_running_keywords_and_chunks() -> None:
    status, result, parts = run_call(sorted, *dump((([1, 3, 2],), {"reverse": True})), KEYWORDS)
    assert (status, load(result, parts)) == (RETURNED, [3, 2, 1])
    status, value = outcome(operator.truediv, [(6, 2), (1, 0), (1, 1)], flags=CHUNK)
    assert status == RETURNED
    nanoseconds, results, failures = value
    assert nanoseconds > 0
    assert results == [3.0, None, 1.0]
    assert list(failures) == [1]
    assert isinstance(payload.load_exception(failures[1]), ZeroDivisionError)


def test_one_unpicklable_result_fails_alone() -> None:
    status, value = outcome(lambda n: (i for i in "x") if n == 1 else n, [(0,), (1,), (2,)], flags=CHUNK)
    assert status == RETURNED
    assert value[1] == [0, None, 2]
    assert isinstance(payload.load_exception(value[2][1]), Unpicklable)


def test_the_original_exception_comes_with_the_remote_traceback() -> None:
    status, error = outcome(lambda: list(range(0))[1])
    assert status == RAISED
    assert type(error) is IndexError
    assert isinstance(error.__cause__, RemoteTraceback)
    assert "IndexError" in str(error.__cause__)
    assert "zcluster/tasks/shipping/calls.py" not in str(error.__cause__)


class Stubborn(Exception):
    """Pickles, and cannot be unpickled."""

    def __reduce__(self) -> tuple[type[Stubborn], tuple[int, int]]:
        return Stubborn, (1, 2)

    def __init__(self) -> None:
        super().__init__("stubborn")


def test_an_exception_that_cannot_travel_is_told_about() -> None:
    def fail() -> None:
        raise Stubborn

    status, error = outcome(fail)
    assert status == RAISED
    assert isinstance(error, Unpicklable)
    assert "Traceback" in str(error.__cause__)


@pytest.mark.parametrize("raised", [SystemExit(3), KeyboardInterrupt(), MemoryError("x"), StopIteration(1)])
def test_whatever_is_raised_is_returned(raised: BaseException) -> None:
    def fail() -> None:
        raise raised

    status, error = outcome(fail)
    assert status == RAISED
    assert type(error) is type(raised)


@pytest.mark.shows(mistake="a result that cannot be pickled hangs")
def test_an_unpicklable_result_is_an_error() -> None:
    status, error = outcome(lambda: (i for i in "x"))
    assert status == RAISED
    assert isinstance(error, Unpicklable)
    assert "generator" in str(error)


def test_values_of_script_classes_come_back_as_the_same_class() -> None:
    module = types.ModuleType("__main__")
    exec("class Point:\n    def __init__(self, x): self.x = x", module.__dict__)
    data, buffers = dump(module.Point(3))
    found = load(data, buffers)
    assert found.x == 3
    assert type(found) is module.Point


@pytest.mark.parametrize(
    "frame", [b"", b"\0", b"\xff\x90", bytes([SUBMIT]), pack(SUBMIT, [1, 2]), pack(DONE, {"a": 1})]
)
def test_garbage_is_refused(frame: bytes) -> None:
    with pytest.raises(ValueError):
        unpack(frame)


def test_buffers_must_be_as_many_as_announced() -> None:
    assert split_buffers([0, 2, 1], [b"a", b"b", b"c"]) == [None, [b"a", b"b"], [b"c"]]
    for counts, parts in (([1], []), ([0], [b"a"]), ([-1], [b"a"]), ([2], [b"a"])):
        with pytest.raises(ValueError, match=r"buffers|negative"):
            split_buffers(counts, parts)


# -- the calls of a chunk share nothing -------------------------------------------------------------------------------
class FailsToLoad:
    def __reduce__(self) -> tuple[Any, ...]:
        return int, ("no number",)


def test_each_call_of_a_chunk_has_its_own_arguments_and_fails_alone() -> None:
    shared, large = [1, 2], pickle.PickleBuffer(bytearray(INLINE_BYTES_MAX))
    items = [(shared,), (FailsToLoad(),), (shared,), ([large, 3],)]
    _, (_, results, failures) = outcome(list.pop, payload.Separate(items, 1e9), flags=CHUNK)
    assert (results, list(failures)) == ([2, None, 2, 3], [1])


@pytest.mark.parametrize("size", [1, INLINE_BYTES_MAX])
def test_a_later_call_of_a_chunk_cannot_change_a_result(size: int) -> None:
    reused = bytearray(size)

    def fill(number: int) -> pickle.PickleBuffer:
        reused[0] = number
        return pickle.PickleBuffer(reused)

    _, (_, results, _) = outcome(fill, payload.Singles([1, 2, 3]), flags=CHUNK)
    assert [result[0] for result in results] == [1, 2, 3]
