"""Arguments and results come back as they were given, or are refused."""

from __future__ import annotations

import enum
import math
import pickle
import threading
import weakref
from collections import OrderedDict
from dataclasses import dataclass
from datetime import UTC, datetime, time, timedelta, timezone
from decimal import Decimal
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import httpx
import msgspec
import pydantic
import pytest

from zcluster.errors import WrongType
from zcluster.jobs.model.exceptions import describe
from zcluster.jobs.packing import MARK
from zcluster.jobs.replay import dump_exception, load_exception
from zcluster.jobs.values import DEPTH_MAX, NONE, UNTYPED, Converter, Signature, shown, shown_arguments, signature_of

pytestmark = pytest.mark.medium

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


class Attachment(pydantic.BaseModel):
    content: bytes


class Token(pydantic.BaseModel):
    secret: pydantic.SecretStr


@dataclass
class Price:
    amount: int

    def __post_init__(self) -> None:
        self.amount *= 100


class Percent(msgspec.Struct, frozen=True):
    share: float

    def __post_init__(self) -> None:
        msgspec.structs.force_setattr(self, "share", self.share / 100)


class Masked(pydantic.BaseModel):
    account: str
    token: str = pydantic.Field("", exclude=True)
    _session: int = 0

    @pydantic.field_serializer("account")
    def mask(self, value: str) -> str:
        return value[-4:]


def with_private() -> Masked:
    value = Masked(account="")
    value._session = 1
    return value


class Address(pydantic.BaseModel, extra="forbid", strict=True):
    city: str | None = None
    since: datetime | None = None


class Patch(pydantic.BaseModel):
    name: str | None = None
    id: UUID = pydantic.Field(default_factory=uuid4)
    addresses: dict[str, list[Address]] = {}


@dataclass(frozen=True)
class Meeting:
    times: tuple[datetime, ...]
    data: bytes = b"\xff"


def nested(depth: int) -> list[Any]:
    value: list[Any] = []
    for _ in range(depth - 1):
        value = [value]
    return value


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
        (Attachment, Attachment(content=b"\xff")),
        (float, 3),
        (Any, nested(DEPTH_MAX)),
        (tuple[str, bytes], (MARK, MARK.encode())),
    ],
)
def test_a_value_comes_back_equal(annotation: Any, value: object) -> None:
    converter = Converter(annotation)
    assert converter.decode(converter.encode(value, "it")) == value


@pytest.mark.parametrize(
    "moment",
    [
        datetime(2027, 1, 1, tzinfo=ZoneInfo("Europe/London")),
        datetime(2027, 7, 1, tzinfo=ZoneInfo("Europe/London")),
        datetime(2027, 10, 31, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin")),
        datetime(2027, 3, 28, 2, 30, tzinfo=ZoneInfo("Europe/Berlin")),  # skipped by the clocks
        datetime(2027, 1, 1, 0, 0, 0, 1, tzinfo=timezone(timedelta(hours=-3, minutes=-30))),
    ],
    ids=str,
)
def test_a_datetime_keeps_its_time_zone(moment: datetime) -> None:
    for annotation, value in [
        (Any, {"at": [moment, NOON]}),
        (datetime | None, moment),
        (dict[datetime, Meeting], {moment: Meeting((moment, NOON, NOON.replace(tzinfo=None)))}),
    ]:
        converter = Converter(annotation)
        assert repr(converter.decode(converter.encode(value, "it"))) == repr(value)
    converter = Converter(Patch)
    patch = converter.decode(converter.encode(Patch(addresses={"a": [Address(since=moment)]}), "it"))
    since = patch.addresses["a"][0].since
    assert (since.isoformat(), getattr(since.tzinfo, "key", 0)) == (
        moment.isoformat(),
        getattr(moment.tzinfo, "key", 0),
    )


def test_a_model_keeps_its_defaults_and_which_fields_were_set() -> None:
    patch = Patch(addresses={"home": [Address(), Address(city=None)]})
    for annotation, value in [
        (Patch, patch),
        (pydantic.RootModel[list[Patch]], pydantic.RootModel[list[Patch]]([patch])),
    ]:
        converter = Converter(annotation)
        data = converter.encode(value, "it")
        copy = converter.decode(data)
        assert (copy, copy.model_dump(exclude_unset=True)) == (value, value.model_dump(exclude_unset=True))
        assert shown(data) == Converter(dict | list).decode(data) == value.model_dump(mode="json")


def test_the_stored_forms_of_zones_and_unset_fields_stay_readable() -> None:
    moment = Converter().decode(b"\xc7\x2d\x01\x00zcluster2027-07-01T09:00:00+09:00 Asia/Tokyo")
    assert repr(moment) == repr(datetime(2027, 7, 1, 9, tzinfo=ZoneInfo("Asia/Tokyo")))
    notes = {"": ["city", "removed"], "since": "Asia/Tokyo", "removed": {0: "UTC"}}
    stored = msgspec.msgpack.encode({"city": "Kobe", "since": "2027-07-01T09:00:00+09:00", "\0zcluster": notes})
    address = Converter(Address).decode(stored)
    assert (address.city, repr(address.since), address.model_fields_set) == ("Kobe", repr(moment), {"since"})


def test_any_stored_value_can_be_shown() -> None:
    args, kwargs = shown_arguments(msgspec.msgpack.encode(([1, nested(520)], {"b": msgspec.Raw(b"\x81\x80\x00")})))
    assert (args[0], "levels deep" in args[1], "cannot be decoded" in kwargs["b"]) == (1, True, True)
    assert "cannot be decoded" in shown_arguments(b"\xc1")[0][0]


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
        (time, time(9, tzinfo=ZoneInfo("Asia/Tokyo")), "loses its time zone"),
        (Price, Price(5), "type int changes"),
        (set[Percent], {Percent(0.5)}, "type float changes"),
        (Masked, Masked(account="12345678"), r"Masked\.account: a value of type str changes"),
        (Masked, Masked(account="", token="abc"), r"Masked\.token"),
        (Masked, with_private(), r"Masked\._session"),
        (Any, {MARK: 1}, "loses some of its items"),
        (Any, nested(DEPTH_MAX + 1), "more than 100 levels"),
        (list, nested(100_000), "more than 100 levels"),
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
    assert "Response: no\n" in describe(Response("no"), skipped_frames=0).traceback  # Python 3.13 adds a remark
    assert describe(Unprintable()).error.startswith("Unprintable: <")
    replayed = load_exception(dump_exception(FileNotFoundError(2, "No such file", "a.txt")))
    assert (type(replayed), replayed.filename) == (FileNotFoundError, "a.txt")
    replayed = load_exception(dump_exception(ValueError(bytes(1 << 20))))
    assert (type(replayed), len(str(replayed)) < 1000) == (ValueError, True)


class Refused(OSError):
    __slots__ = ("code",)

    def __init__(self, code: int, *, lock: object = None) -> None:
        super().__init__(111, f"refused with {code}")
        self.code, self.details = code, {"lock": lock, "tries": 3}


def replay(error: Exception) -> Any:
    return load_exception(dump_exception(error))


def test_a_replayed_exception_has_its_members_and_causes(caplog: pytest.LogCaptureFixture) -> None:
    error = KeyError("order")
    error.__cause__ = Refused(7)
    error.add_note("while paying")
    copy = replay(ExceptionGroup("steps", [error])).exceptions[0]
    assert (repr(copy), copy.__notes__, str(copy.__cause__)) == (repr(error), ["while paying"], str(Refused(7)))
    assert (copy.__cause__.errno, copy.__cause__.code) == (111, 7)
    with pytest.raises(pydantic.ValidationError) as caught:
        Address(city=1)
    assert replay(caught.value).errors() == caught.value.errors()
    assert not caplog.records


@pytest.mark.parametrize("size_bytes", [70_000, 2_000_000])
def test_a_replayed_exception_keeps_what_fits(size_bytes: int, caplog: pytest.LogCaptureFixture) -> None:
    response = httpx.Response(502, content=bytes(size_bytes), request=httpx.Request("GET", "http://127.0.0.1/"))
    with pytest.raises(httpx.HTTPStatusError) as caught:
        response.raise_for_status()
    copy = replay(caught.value)
    assert (str(copy), copy.response.status_code, copy.request.method) == (str(caught.value), 502, "GET")
    assert "response._content" in caplog.text if size_bytes > 1 << 20 else copy.response.content == response.content


def test_a_part_that_cannot_be_replayed_is_named(caplog: pytest.LogCaptureFixture) -> None:
    assert replay(Refused(7, lock=threading.Lock())).details == {"tries": 3}
    assert "without Refused.details.lock" in caplog.text


@pytest.mark.parametrize("pickled", [KeyError("a"), (KeyError, ("a",), {})])
def test_the_exceptions_of_the_previous_release_are_replayed(pickled: object) -> None:
    assert repr(load_exception(msgspec.msgpack.encode(("text", pickle.dumps(pickled))))) == "KeyError('a')"


@dataclass(frozen=True)
class Size:
    width: int
    height: int = 2


@pytest.mark.parametrize("is_replay", [False, True])
def test_a_returned_argument_has_the_defaults_that_its_sender_left_out(is_replay: bool) -> None:
    def echo(sizes: dict[str, list[Size]]) -> dict[str, list[Size]]:
        return sizes

    signature = Signature(echo)
    sent = UNTYPED.encode_arguments([{"a": [{"width": 1}, {"width": 1, "height": 3}]}], {})
    (sizes,), _ = signature.decode_arguments(sent, lambda: is_replay)
    stored = signature.result.encode(sizes, "the result")
    assert shown(stored) == {"a": [{"width": 1, "height": 2}, {"width": 1, "height": 3}]}
