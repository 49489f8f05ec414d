"""Seeded annotations with JSON values that fit them or nearly do, and a replica's way of taking such a call."""

import dataclasses
import enum
import inspect
from collections import OrderedDict
from collections.abc import Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from pathlib import Path
from typing import Annotated, Any, Literal, NamedTuple, NewType
from uuid import UUID

import pydantic
from annotated_types import Ge, Len, MultipleOf
from pydantic import Field
from typing_extensions import TypedDict

import zcluster
from zcluster.actors.connection import AS_JSON
from zcluster.services.http_calls import HttpCall, Parameters

REQUIRED = inspect.Parameter.empty


class Colour(enum.Enum):
    RED = "red"


class Level(enum.IntEnum):
    LOW = 1


class Order(pydantic.BaseModel):
    count: int = Field(gt=0)
    day: date | None = Field(None, alias="Day")


class Closed(pydantic.BaseModel, extra="forbid"):
    name: str


@dataclasses.dataclass
class Point:
    x: int
    y: float = 0.5


class Options(TypedDict):
    size: int


class Span(NamedTuple):
    start: int
    end: int = 9


SCALARS = [
    (int, [3, "12", -5, 2.0, 2**70]),
    (float, [1.5, 3, "1e3"]),
    (str, ["tea", "12", '"a"']),
    (bool, [True, "yes", "off", 1]),
    (bytes, ["dGVh"]),
    (Decimal, ["1.10", 1.5]),
    (date, ["2030-01-02", "2030-02-30"]),
    (datetime, ["2030-01-02T03:04:05Z", "2030-01-02T03:04", "2030-01-02T03:04:05+02:00", 1_900_000_000_000]),
    (time, ["03:04:05"]),
    (timedelta, ["PT90S", 90]),
    (UUID, [str(UUID(int=1)), UUID(int=1).hex]),
    (Colour, ["red", "RED"]),
    (Level, [1, "1", 2]),
    (Literal["a", "b"], ["a", "c"]),
    (NewType("UserId", int), [7, "7"]),
    (pydantic.StrictInt, [3, "3"]),
    (pydantic.HttpUrl, ["https://example.org", "example"]),
    (Annotated[int, Field(gt=0)], [1, 0, -5, "4"]),
    (Annotated[int, Ge(2), MultipleOf(2)], [2, 3, 0]),
    (Annotated[str, Len(1, 3)], ["tea", "cake", '"tea"']),
    (Annotated[str, Field(pattern="^t"), pydantic.AfterValidator(str.upper)], ["tea", "cake"]),
]
LEAVES = [
    *SCALARS,
    (Any, [{"a": [1]}]),
    (dict, [{"a": 1}]),
    (Path, ["a/b"]),
    (Order, [{"count": 2}, {"count": -5}, {"count": "2", "Day": "2030-01-02", "gift": True}]),
    (Closed, [{"name": "a"}, {"name": "a", "other": 1}]),
    (Point, [{"x": 1}, {"x": "1", "y": 2}, {"y": 1}, {"x": 1, "z": 1}]),
    (Options, [{"size": 1}, {"size": "1", "other": 2}]),
    (Span, [[1], [1, "2"], [1, 2, 3]]),
]
STRAYS = [None, True, 0, 1, -1.5, "", "x", "1", "true", "null", [], [1], {}, {"a": 1}]


def draw(random, depth=2):
    """Return an annotation, and a function that draws a value for it."""
    annotation, draw_near = _draw_nested(random, depth) if depth and random.random() < 0.5 else _draw_leaf(random)
    return annotation, lambda: random.choice(STRAYS) if random.random() < 0.15 else draw_near()


def _draw_leaf(random):
    annotation, values = random.choice(LEAVES)
    return annotation, lambda: random.choice(values)


def _draw_nested(random, depth):
    first, draw_first = draw(random, depth - 1)
    second, draw_second = draw(random, depth - 1)

    def draw_list():
        return [draw_first() for _ in range(random.randrange(3))]

    return random.choice(
        [
            (list[first], draw_list),
            (Sequence[first], draw_list),
            (tuple[first, ...], draw_list),
            (frozenset[int], lambda: [1, random.choice([1, "1", "x"])]),
            (Annotated[list[first], Field(min_length=1)], draw_list),
            (tuple[first, second], lambda: [draw_first(), draw_second()]),
            (dict[str, first], lambda: {"a": draw_first()}),
            (OrderedDict[str, first], lambda: {"a": draw_first()}),
            (dict[int, first], lambda: {random.choice("1a"): draw_first()}),
            (first | None, draw_first),
            (first | second, lambda: random.choice([draw_first(), draw_second()])),
        ]
    )


def parameter(name, annotation, default=REQUIRED):
    return inspect.Parameter(name, inspect.Parameter.POSITIONAL_OR_KEYWORD, annotation=annotation, default=default)


def method_with(*parameters, is_batched=False):
    def method(*args, **kwargs): ...

    method.__signature__ = inspect.Signature([parameter("self", REQUIRED), *parameters])
    return zcluster.batched(method) if is_batched else method


class Receiver:
    """Takes the gateway's calls of one method."""

    def __init__(self, method, validate=True):
        self._method = method
        instance = type("Shop", (), {"take": method})()
        self.parameters = Parameters(instance, "take", validate)

    def __call__(self, args=(), kwargs=None, encoding=AS_JSON, context=None):
        """Return the value that each parameter gets, or raise RejectedCall."""
        args, kwargs = HttpCall(self.parameters, encoding, context).arguments(args, kwargs or {})
        bound = inspect.signature(self._method).bind(None, *args, **kwargs)
        bound.apply_defaults()
        return {name: value for name, value in bound.arguments.items() if name != "self"}
