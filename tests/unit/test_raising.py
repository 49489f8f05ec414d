"""A copy of an error says all that the error says, and tracebacks are dropped along the whole chain."""

from __future__ import annotations

import dataclasses
import pickle

import pytest

from zcluster import errors, task_errors
from zcluster.base.raising import copy_error, drop_traceback, drop_tracebacks

KINDS = [
    kind
    for module in (errors, task_errors)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, errors.Error) and kind.__module__.startswith("zcluster")
]
ARGUMENTS = {errors.Compacted: (7, "gone", 3, 9), errors.Corrupt: ("/file", 12, "a checksum")}


def raised(error: BaseException) -> BaseException:
    try:
        raise error
    except BaseException as caught:
        return caught


@pytest.mark.parametrize("kind", sorted(set(KINDS), key=repr), ids=lambda kind: kind.__name__)
def test_copy_differs_only_in_its_traceback(kind: type[errors.Error]) -> None:
    error = raised(kind(*ARGUMENTS.get(kind, ("a reason",))))
    error.add_note("a note")
    error.__cause__ = OSError("a cause")
    copy = copy_error(error)
    assert (type(copy), str(copy), vars(copy), copy.__cause__) == (kind, str(error), vars(error), error.__cause__)
    assert pickle.dumps(copy) == pickle.dumps(error)
    assert copy.__traceback__ is None
    assert error.__traceback__ is not None


def test_other_exceptions_are_not_copied() -> None:
    error = KeyError("key")
    assert copy_error(error) is error


@dataclasses.dataclass(frozen=True)
class Frozen(Exception):
    pass


def test_all_origins_lose_their_tracebacks() -> None:
    member, cause, context = raised(Frozen()), raised(OSError()), raised(KeyError())
    group = raised(BaseExceptionGroup("several", [member]))
    group.__cause__ = cause
    cause.__context__ = context
    context.__context__ = group
    drop_tracebacks(group)
    assert [error.__traceback__ for error in (group, member, cause, context)] == [None] * 4


def test_a_user_s_exception_keeps_the_tracebacks_of_its_origins():
    with pytest.raises(KeyError) as cause:
        {}["key"]
    with pytest.raises(ValueError, match="outer") as caught:
        raise ValueError("outer") from cause.value
    drop_traceback(caught.value)
    assert caught.value.__traceback__ is None
    assert caught.value.__cause__.__traceback__ is not None
