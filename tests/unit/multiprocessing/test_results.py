"""A result of `Pool` wakes its waiters, whenever its outcome arrives."""

import itertools
import multiprocessing
import sys
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from tests.polling import until
from zcluster.multiprocessing._pool import results

WAIT_S = 5


def new_result():
    feeder = SimpleNamespace(backend=SimpleNamespace(attend=id))
    pool = SimpleNamespace(_cache={}, _callbacks=results.Callbacks("results"), _feeder=feeder)
    return results.CallResult(pool, None, None)


def call_at_line(step, call, traced):
    """Return `traced()`, and make `call` before this one of the lines that it runs in `results`."""
    lines = itertools.count(1)

    def trace(frame, event, argument):
        if frame.f_code.co_filename != results.__file__:
            return None
        if event == "line" and next(lines) == step:
            call()
        return trace

    earlier = sys.gettrace()
    sys.settrace(trace)
    try:
        return traced()
    finally:
        sys.settrace(earlier)


def test_no_outcome_is_missed_just_before_a_wait():
    for step in itertools.count(1):
        result = new_result()
        try:
            value = call_at_line(step, lambda: result.receive(0, [(True, 7)]), lambda: result.get(0))  # noqa: B023
        except multiprocessing.TimeoutError:
            break
        assert value == 7
    assert step > 3  # the outcome has come only after the wait


@pytest.mark.parametrize("step", [1, 2, 3, 4])
def test_all_waiters_wake_however_their_first_waits_interleave(step):
    result = new_result()
    with ThreadPoolExecutor(2) as threads:
        second = []

        def wait_too():
            second.append(threads.submit(result.get, WAIT_S))
            until(lambda: result._awaited is not None and result._awaited._cond._waiters)

        first = threads.submit(call_at_line, step, wait_too, lambda: result.get(WAIT_S))
        until(lambda: result._awaited is not None and len(result._awaited._cond._waiters) == 2)
        result.receive(0, [(True, 7)])
        assert [first.result(), second[0].result()] == [7, 7]
