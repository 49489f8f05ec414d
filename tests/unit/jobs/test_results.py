"""A finished job does not fail because it returns a special kind of dict, number or string."""

from __future__ import annotations

import typing
from collections import Counter, OrderedDict, defaultdict
from datetime import date, datetime
from typing import Any
from uuid import UUID
from zoneinfo import ZoneInfo

import numpy
import pytest

from zcluster.errors import WrongType
from zcluster.jobs.values import Converter

pytestmark = pytest.mark.medium

NOON = datetime(2027, 1, 4, 12, tzinfo=ZoneInfo("Asia/Tokyo"))


class Html(str):
    def __str__(self) -> str:
        return self


class Cents(int):
    pass


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Counter, Counter("aab")),
        (Counter[UUID] | None, Counter({UUID(int=1): -2})),
        (Counter[tuple[str, str]], Counter([("a", "b")])),
        (dict[str, Counter[date]], {"visits": Counter([NOON.date()])}),
        (OrderedDict[int, Counter[bytes]], OrderedDict({2: Counter([b"a"]), 1: Counter()})),
        (typing.OrderedDict[str, datetime], OrderedDict(lunch=NOON)),
    ],
)
def test_an_annotated_dict_comes_back_as_its_own_kind(annotation: Any, value: object) -> None:
    converter = Converter(annotation)
    data = converter.encode(value, "the value")
    assert repr(converter.decode(data)) == repr(converter.decode_again(data)) == repr(value)


@pytest.mark.parametrize(
    ("annotation", "value", "stored"),
    [
        (defaultdict[str, int], defaultdict(int, a=1), defaultdict(None, a=1)),
        (str, Html("<p>"), "<p>"),
        (int, Cents(5), 5),
        (float, numpy.mean([1, 2]), 1.5),
        (Any, {numpy.int64(1): [numpy.float32(0.5), numpy.True_]}, {1: [0.5, True]}),
        (Any, {numpy.uint8(1): NOON}, {1: NOON}),
    ],
)
def test_a_value_that_changes_is_a_result_but_no_argument(annotation: Any, value: object, stored: object) -> None:
    converter = Converter(annotation)
    data, change = converter.encode_loosely(value, "the result")
    assert repr(converter.decode(data)) == repr(stored)
    assert change
    with pytest.raises(WrongType, match="would come back different"):
        converter.encode(value, "the argument")


@pytest.mark.parametrize(
    ("annotation", "value"), [(Counter[int], Counter("a")), (Counter, ["a"]), (Any, numpy.timedelta64(1, "ns"))]
)
def test_a_result_whose_meaning_would_be_lost_is_refused(annotation: Any, value: object) -> None:
    with pytest.raises(WrongType):
        Converter(annotation).encode_loosely(value, "the result")
