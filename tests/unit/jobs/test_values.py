"""Arguments and results come back as they were given, or are refused."""

from __future__ import annotations

import enum
import math
import weakref
from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

from zcluster.errors import WrongType
from zcluster.jobs.exceptions import describe, dump_exception, load_exception
from zcluster.jobs.values import NONE, UNTYPED, Converter, Signature, signature_of

if TYPE_CHECKING:
    from collections.abc import Hashable


class Colour(enum.IntEnum):
    RED = 1


@dataclass
class Box:
    content: Any


class BigBox(Box):
    pass


@dataclass(frozen=True)
class Label:
    text: str


@dataclass
class Checked:
    size: int

    def __post_init__(self) -> None:
        assert self.size >= 0


def spoiled() -> Checked:
    value = Checked(1)
    value.size = -1
    return value


class Point(NamedTuple):
    x: int
    y: int


class User(pydantic.BaseModel):
    user_id: UUID = pydantic.Field(alias="id")


class Token(pydantic.BaseModel):
    secret: pydantic.SecretStr


NOON = datetime(2027, 1, 1, 12, tzinfo=UTC)


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Any, {"a": [1, 2.5, None, True, b"\xff", "ü"], 7: {}}),
        (Any, NOON),
        (datetime, NOON.replace(tzinfo=None)),
        (timedelta, timedelta(days=1, microseconds=1)),
        (tuple[int, ...], (1, 2)),
        (set[str], {"a", "b"}),
        (Colour, Colour.RED),
        (list[Box] | None, [Box([1])]),
        (Point, Point(1, 2)),
        (Decimal, Decimal("1.10")),
        (Path, Path("a/b")),
        (dict[str, User], {"ada": User(id=UUID(int=1))}),
        (float, 3),
    ],
)
def test_a_value_comes_back_equal(annotation: Any, value: object) -> None:
    converter = Converter(annotation)
    assert converter.decode(converter.encode(value, "it")) == value


def test_nan_can_be_stored() -> None:
    assert math.isnan(Converter().decode(Converter().encode([math.nan], "it"))[0])


def circle() -> list[Any]:
    items: list[Any] = []
    items.append(items)
    return items


@pytest.mark.parametrize(
    ("annotation", "value", "reason"),
    [
        (Any, {"a": (1, 2)}, "a tuple becomes a list"),
        (Any, Box(1), "a Box becomes a dict"),
        (Any, Colour.RED, "a Colour becomes"),
        (Any, OrderedDict(a=1), "becomes a dict"),
        (Box, Box({1}), "a set becomes a list"),
        (Box, BigBox(1), "a BigBox becomes a Box"),
        (datetime, NOON.astimezone(ZoneInfo("Asia/Tokyo")), "loses its time zone"),
        (Token, Token(secret="key"), "would come back different"),
        (dict[Label, int], {Label("a"): 1}, "keys of a dict"),
        (Checked, spoiled(), "has raised AssertionError"),
        (Box | Label, Box(1), "annotation cannot be used .*union"),
        (int, "1", "does not match its annotation"),
        (float, 2**53 + 1, "would come back different"),
        (Any, 2**64, "cannot be stored"),
        (Any, "\udcff", "cannot be stored"),
        (Any, object(), "cannot be stored"),
        (Any, circle(), "cannot be stored"),
    ],
    ids=lambda value: type(value).__name__,
)
def test_a_value_that_would_change_is_refused(annotation: Any, value: object, reason: str) -> None:
    with pytest.raises(WrongType, match=reason):
        Converter(annotation).encode(value, "it")


def pack(box: Box, unresolved: Hashable = 0, *points: Point, colour: Colour, **paths: Path) -> None: ...


def test_each_kind_of_parameter_is_converted() -> None:
    signature, args, kwargs = Signature(pack), [Box(1), 2, Point(3, 4)], {"colour": Colour.RED, "box2": Path("p")}
    decoded = signature.decode_arguments(signature.encode_arguments(args, kwargs))
    assert repr(decoded) == repr((args, kwargs))


def test_a_bad_value_is_refused_after_good_ones_of_its_type() -> None:
    def resize(width: Annotated[int, msgspec.Meta(gt=0)], height: int) -> None: ...

    signature = Signature(resize)
    signature.encode_arguments([1, 1], {})
    with pytest.raises(WrongType, match="argument 'width'"):
        signature.encode_arguments([0, 1], {})
    UNTYPED.encode_arguments([1], {})
    with pytest.raises(WrongType, match="argument 1 of the job cannot be stored"):
        UNTYPED.encode_arguments([2**64], {})


def test_plain_values_from_another_program_are_converted() -> None:
    stored = UNTYPED.encode_arguments([{"content": 1}], {"colour": 1})
    assert repr(Signature(pack).decode_arguments(stored)) == repr(([Box(1)], {"colour": Colour.RED}))
    with pytest.raises(WrongType, match="stored argument 'colour' of pack"):
        Signature(pack).decode_arguments(UNTYPED.encode_arguments([], {"colour": 9}))


def test_the_error_names_the_argument() -> None:
    with pytest.raises(WrongType, match=r"missing a required .*'colour'"):
        Signature(pack).encode_arguments([Box(1)], {})
    with pytest.raises(WrongType, match="argument 'box' of pack does not match"):
        Signature(pack).encode_arguments([1], {"colour": Colour.RED})


def test_an_annotation_that_cannot_be_resolved_is_named() -> None:
    with pytest.raises(WrongType, match=r"annotation cannot be used .*'Hashable'"):
        Signature(pack).encode_arguments([Box(1), (1, 2)], {"colour": Colour.RED})


def test_none_is_accepted_as_a_default_and_as_a_result() -> None:
    def find(box: Box = None) -> int: ...

    signature = Signature(find)
    for args in ([None], [Box(1)]):
        assert signature.decode_arguments(signature.encode_arguments(args, {})) == (args, {})
    assert signature.decode_result(NONE) is None


def test_the_closure_of_a_step_is_not_kept() -> None:
    def step() -> None: ...

    assert signature_of(step) is signature_of(step)
    reference = weakref.ref(step)
    del step
    assert reference() is None


class Unprintable(Exception):
    def __str__(self) -> str:
        raise RuntimeError


class Response(Exception):
    def __getattr__(self, name: str) -> object:
        raise KeyError(name)


def test_any_exception_can_be_described_and_replayed() -> None:
    assert describe(Response("no"), skipped_frames=0).traceback.endswith("Response: no\n")
    assert describe(Unprintable()).error.startswith("Unprintable: <")
    replayed = load_exception(dump_exception(FileNotFoundError(2, "No such file", "a.txt")))
    assert (type(replayed), replayed.filename) == (FileNotFoundError, "a.txt")
    replayed = load_exception(dump_exception(ValueError(bytes(1 << 20))))
    assert (type(replayed), len(str(replayed)) < 1000) == (ValueError, True)
