"""A workflow's stored value is restored even if its class's validation would now reject it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Annotated, Generic, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import attrs
import msgspec
import pydantic
import pytest

from zcluster.jobs.difference import difference
from zcluster.jobs.packing import pack
from zcluster.jobs.values import Converter

T = TypeVar("T")
MOMENT = datetime(2027, 7, 1, 12, tzinfo=ZoneInfo("Europe/Berlin"))


@dataclass(frozen=True, slots=True)
class Upload:
    path: Path
    at: datetime = MOMENT
    size: int = field(init=False, default=0)

    def __post_init__(self) -> None:
        object.__setattr__(self, "size", self.path.stat().st_size)


@attrs.define
class Attached:
    path: Path = attrs.field(validator=lambda _, __, path: path.stat())


class Scan(msgspec.Struct, tag=True, rename="upper", frozen=True):
    path: Path

    def __post_init__(self) -> None:
        self.path.stat()


class Photo(msgspec.Struct, tag=True, rename="upper"):
    path: Path


class Page(pydantic.BaseModel):
    path: pydantic.FilePath | None = pydantic.Field(alias="file")


class Book(pydantic.BaseModel):
    pages: list[Page]
    at: datetime
    url: pydantic.HttpUrl = pydantic.HttpUrl("https://example.org/")


@dataclass
class Box(Generic[T]):
    items: list[T]


class Pair(NamedTuple):
    upload: Upload
    copies: int


class Entry(TypedDict):
    upload: Upload


SAMPLES = [
    (Upload, Upload),
    (Upload | None, Upload),
    (Annotated[Upload, "a note"], Upload),
    (Sequence[Upload | None], lambda path: [None, Upload(path)]),
    (tuple[int, Upload], lambda path: (1, Upload(path))),
    (frozenset[Upload], lambda path: frozenset({Upload(path)})),
    (Mapping[int, tuple[Upload, ...]], lambda path: {7: (Upload(path),)}),
    (Box[Upload], lambda path: Box([Upload(path)])),
    (Pair, lambda path: Pair(Upload(path), 2)),
    (Entry, lambda path: {"upload": Upload(path)}),
    (Attached, Attached),
    (Photo | Scan, Scan),
    (Book, lambda path: Book(pages=[Page(file=path)], at=MOMENT)),
]


@pytest.fixture
def path(tmp_path: Path) -> Path:
    (tmp_path / "scan").write_text("12345")
    return tmp_path / "scan"


@pytest.mark.parametrize(("annotation", "make"), SAMPLES)
def test_a_value_comes_back_after_its_file_is_gone(annotation, make, path: Path, caplog) -> None:
    converter = Converter(annotation)
    value = make(path)
    data = converter.encode(value, "the value")
    path.unlink()
    with pytest.raises((FileNotFoundError, msgspec.ValidationError)):
        converter.decode(data)
    copy = converter.decode_again(data)
    assert difference(value, copy, "") == ""
    assert pack(copy) == data
    assert "no longer passes the checks" in caplog.text


def test_a_computed_field_keeps_its_stored_value(path: Path) -> None:
    data = pack(Upload(path))
    path.write_text("longer than before")
    assert Converter(Upload).decode_again(data).size == 5


def test_a_date_may_have_passed() -> None:
    model = pydantic.create_model("Reminder", at=(pydantic.FutureDatetime, ...))
    yesterday = datetime.now(UTC) - timedelta(days=1)
    assert Converter(model).decode_again(pack(model.model_construct(at=yesterday))).at == yesterday


def test_a_hook_still_converts_fields_and_sets_attributes() -> None:
    def normalize(self) -> None:
        self.address = self.address.lower()
        self.domain = self.address.partition("@")[2]

    fields = [("address", str), ("added", list, field(default_factory=list))]
    kind = make_dataclass("Mail", fields, namespace={"__post_init__": normalize})
    mail = Converter(kind).decode_again(pack({"address": "Ada@Example.org"}))
    assert vars(mail) == {"address": "ada@example.org", "added": [], "domain": "example.org"}


@pytest.mark.parametrize("stored", [{"path": 3}, {}, [1]])
def test_a_value_of_another_shape_is_still_refused(stored) -> None:
    with pytest.raises(msgspec.ValidationError):
        Converter(Upload).decode_again(pack(stored))


def test_a_model_that_needs_its_validators_is_not_rebuilt_wrongly(path: Path) -> None:
    class Invoice(pydantic.BaseModel):
        path: pydantic.FilePath
        euros: Annotated[int, pydantic.AfterValidator(lambda cents: cents // 100), pydantic.PlainSerializer(to_cents)]

    data = pack(Invoice(path=path, euros=500))
    path.unlink()
    with pytest.raises(msgspec.ValidationError):
        Converter(Invoice).decode_again(data)


def to_cents(euros: int) -> int:
    return euros * 100
