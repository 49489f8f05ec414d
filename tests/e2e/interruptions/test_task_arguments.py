"""A signal handler does not wait while the arguments of a task are pickled."""

import pytest

from tests.e2e.interruptions.calls import WAIT_S
from tests.e2e.interruptions.signalling import SignalsWhenPickled, interrupted_at_once


def test_submit(client):
    with interrupted_at_once(client):
        client.submit(str, SignalsWhenPickled())
    assert client.submit(str, SignalsWhenPickled()).result(WAIT_S) == "whole"


@pytest.mark.parametrize("container", [list, iter])
def test_map(client, container):
    with interrupted_at_once(client):
        client.map(str, container([1, SignalsWhenPickled()]))
