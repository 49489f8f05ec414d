"""Actors and services get copies of values that their libraries share through `multiprocessing`."""

from __future__ import annotations

from multiprocessing.reduction import ForkingPickler

import pytest

from zcluster.actors.pickling import dump_arguments, load_arguments
from zcluster.tasks.shipping import payload


class Tensor:
    def __reduce_ex__(self, protocol):
        return str, ("a copy",)


class Handle:
    pass


class Refusing:
    def __reduce__(self):
        raise TypeError("only multiprocessing can send this")


@pytest.fixture(autouse=True)
def registered(monkeypatch) -> None:
    for kind in (Tensor, Handle, Refusing):
        monkeypatch.setitem(ForkingPickler._extra_reducers, kind, lambda value: (str, ("shared",)))


def test_an_actor_gets_a_copy_unless_the_type_cannot_pickle_itself() -> None:
    data, buffers, _ = dump_arguments("method", (Tensor(), Handle(), Refusing()), {})
    assert load_arguments(data, buffers) == (("a copy", "shared", "shared"), {})


def test_a_task_shares_as_the_process_pool_does() -> None:
    assert payload.load(*payload.dump([Tensor()])) == ["shared"]
