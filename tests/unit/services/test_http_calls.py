"""A replica converts the gateway's arguments only by the parameters that get them."""

import functools
from pathlib import Path

from zcluster.actors.connection import AS_JSON
from zcluster.services.http_calls import HttpCall, Parameters


def inserting(*inserted):
    def decorate(method):
        return functools.wraps(method)(lambda self, *args: method(self, *inserted, *args))

    return decorate


class Files:
    @inserting(Path("/srv"))
    def read(self, root: Path, name: str): ...

    @inserting()
    def remove(self, path: Path): ...


def test_arguments_that_a_decorator_shifts_stay_plain():
    shifted = HttpCall(Parameters(Files(), "read"), AS_JSON)
    assert shifted.arguments(["notes"], {}) == (("notes",), {})
    assert "send kwargs" in shifted.mismatch

    passed_on = HttpCall(Parameters(Files(), "remove"), AS_JSON)
    assert passed_on.arguments(["notes"], {}) == ((Path("notes"),), {})
    assert not passed_on.mismatch
