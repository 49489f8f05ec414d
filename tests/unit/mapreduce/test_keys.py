"""Keys have the same encoding exactly if they are equal."""

from __future__ import annotations

import enum
import ipaddress
import itertools
import uuid
from collections import namedtuple
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta, timezone, tzinfo
from decimal import Decimal
from fractions import Fraction
from pathlib import Path, PurePosixPath

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from zcluster.errors import WrongType
from zcluster.mapreduce.keys import encode_key

pytestmark = pytest.mark.medium

Pair = namedtuple("Pair", "left right")
Colour = enum.Enum("Colour", "RED GREEN")
Light = enum.Enum("Light", "RED GREEN")
Level = enum.IntEnum("Level", "ONE TWO")
Letter = enum.StrEnum("Letter", {"A": "a"})
Mode = enum.Flag("Mode", "READ WRITE")
EAST = timezone(timedelta(hours=2))
NAN = float("nan")


class Name(str):
    def __str__(self):
        return "something else"


@dataclass(frozen=True)
class Point:
    x: object
    label: str = field(default="", compare=False)


@dataclass(frozen=True, slots=True)
class Spot:
    x: object


class ClocksGoBack(tzinfo):
    def utcoffset(self, moment):
        return timedelta(hours=1 if moment.fold else 2)


CHANGING = ClocksGoBack()

GROUPS = [
    [
        1,
        1.0,
        True,
        Decimal("1.00"),
        Fraction(1),
        1 + 0j,
        np.int8(1),
        np.float32(1),
        np.True_,
        np.longdouble(1),
        Level.ONE,
    ],
    [0, -0.0, False, Decimal("-0")],
    [-1],
    [0.5, Decimal("0.5"), Fraction(1, 2), np.float16(0.5)],
    [0.1, np.float64(0.1)],
    [Decimal("0.1"), Fraction(1, 10)],
    [2**53, float(2**53), np.uint64(2**53)],
    [2**53 + 1],
    [10**5000],
    [NAN, float("-nan"), Decimal("NaN"), np.float32("nan")],
    [float("inf"), Decimal("Infinity")],
    [float("-inf")],
    [1j, np.complex64(1j)],
    ["a", Name("a"), np.str_("a"), Letter.A],
    ["1"],
    [""],
    ["\udcff"],
    ["\xff"],
    [b"a", np.bytes_(b"a")],
    [None],
    [()],
    [(1, "a"), (1.0, Name("a")), Pair(True, "a")],
    [("ab", "c")],
    [("a", "bc")],
    [((1,), 2)],
    [((1, 2),)],
    [(NAN,), (float("nan"),)],
    [frozenset([0, 8, "a"]), frozenset(["a", 8.0, 0])],
    [frozenset()],
    [date(2026, 1, 2)],
    [
        datetime(2026, 1, 2),
        datetime(2026, 1, 2, fold=1),
        np.datetime64("2026-01-02"),
        np.datetime64("2026-01-02", "ns"),
    ],
    [np.datetime64("2026-01-02T00:00:00.000000001")],
    [datetime(2026, 1, 2, tzinfo=UTC), datetime(2026, 1, 2, 2, tzinfo=EAST)],
    [datetime(2026, 1, 2, 2, tzinfo=CHANGING), datetime(2026, 1, 2, 2, tzinfo=CHANGING, fold=1)],
    [time(10)],
    [time(10, tzinfo=UTC), time(12, tzinfo=EAST)],
    [timedelta(days=1), timedelta(hours=24), np.timedelta64(1, "D")],
    [Colour.RED, Colour(1)],
    [Colour.GREEN],
    [Light.RED],
    [Mode.READ | Mode.WRITE, Mode(3)],
    [Point(1), Point(1.0, "ignored")],
    [Point(2)],
    [Spot(1)],
    [uuid.UUID(int=1)],
    [Path("a"), PurePosixPath("./a")],
    [ipaddress.ip_address("10.0.0.1")],
    [ipaddress.ip_address("::1"), ipaddress.ip_address("0::0:1")],
    [ipaddress.ip_network("10.0.0.1/32")],
    [int],
    [Colour],
]


def test_equal_keys_have_one_encoding_and_unequal_keys_differ() -> None:
    encodings = [{encode_key(key) for key in group} for group in GROUPS]
    assert [number for number, each in enumerate(encodings) if len(each) > 1] == []
    assert len(set().union(*encodings)) == len(GROUPS)


ATOMS = st.sampled_from([0, 1, 1.0, True, 0.5, None, "", "1", "1:", "i1", b"", b"1", b"\xffi1"])
KEYS = st.recursive(ATOMS, lambda parts: st.lists(parts, max_size=2).map(tuple) | st.frozensets(parts, max_size=2))


@settings(max_examples=15)
@given(st.lists(KEYS, min_size=10, max_size=20))
def test_nested_keys_are_encoded_alike_exactly_if_they_are_equal(keys: list[object]) -> None:
    for one, other in itertools.combinations(keys, 2):
        assert (encode_key(one) == encode_key(other)) == (one == other)


class AnyCase(str):
    def __eq__(self, other):
        return self.lower() == other.lower()

    def __hash__(self):
        return hash(self.lower())


@dataclass(frozen=True)
class Rounded:
    x: float

    def __eq__(self, other):
        return round(self.x) == round(other.x)

    def __hash__(self):
        return round(self.x)


@dataclass(unsafe_hash=True)
class Movable:
    x: int


@pytest.mark.parametrize(
    ("key", "advice"),
    [
        ([1], "a list cannot be a key.*use a tuple"),
        ((1, {}), "a dict cannot be a key"),
        (object(), "cannot tell which of them are equal"),
        (AnyCase("A"), "AnyCase cannot be a key"),
        (np.zeros(2), "ndarray cannot be a key"),
        (Rounded(1.1), "without an __eq__ of its own"),
        (Movable(1), "frozen=True"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_key_whose_equality_is_unknown_is_refused(key: object, advice: str) -> None:
    with pytest.raises(WrongType, match=advice):
        encode_key(key)
