"""A subclass in a result is encoded like its base."""

from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

import msgspec
import pydantic
import pytest

from zcluster.services.results import jsonable


class Box(msgspec.Struct):
    item: Any


@pytest.mark.parametrize(
    ("base", "args"),
    [
        (datetime, (2030, 1, 2, 3, 4, 5, 6, UTC)),
        (date, (2030, 1, 2)),
        (time, (3, 4)),
        (timedelta, (-1, 2, 3)),
        (Decimal, ("1.10",)),
        (UUID, ("1" * 32,)),
        *((type(value), (value,)) for value in (b"a", "a", 1, 1.5, (1,), frozenset([1]))),
    ],
)
def test_a_subclass_is_encoded_like_its_base(base, args):
    def encoded(value):
        return jsonable([value, {value: 1}, Box(value)])

    assert encoded(type("Subclass", (base,), {})(*args)) == encoded(base(*args))


def test_a_missing_time_is_null():
    assert jsonable(type("NotATime", (datetime,), {"__ne__": lambda *_: True})(1, 1, 1)) is None


def test_pydantic_encodes_a_subclass_in_a_model():
    model = pydantic.create_model("Model", span=(timedelta, ...))(span=type("Span", (timedelta,), {})(hours=1))
    assert jsonable(model) == model.model_dump(mode="json")
