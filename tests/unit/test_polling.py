"""The retrying assertion waits for a late state, and hides no failure."""

import pytest

from tests.polling import eventually


def test_assertions_are_repeated_until_they_hold():
    readings = [[], ["first"], ["first", "second"], ["not read"]]
    for attempt in eventually():
        with attempt:
            assert readings.pop(0) == ["first", "second"]
    assert readings == [["not read"]]


def test_the_assertions_own_failure_is_raised_after_the_time_limit():
    lines = ["wrong"]
    with pytest.raises(AssertionError, match="'wrong' != 'right'"):
        for attempt in eventually(timeout_s=0.01):
            with attempt:
                assert lines == ["right"]


def test_another_error_is_raised_at_once():
    readings = [{}, {"state": "healthy"}]
    with pytest.raises(KeyError):
        for attempt in eventually():
            with attempt:
                assert readings.pop(0)["state"] == "healthy"
