"""The content of an upload is never taken for the name of a file."""

import dataclasses
import os
from pathlib import Path, PurePosixPath
from typing import IO, Annotated, BinaryIO, Generic, NamedTuple, NewType, TypeVar

import msgspec
import pydantic
import pytest
from typing_extensions import TypeAliasType, TypedDict

from tests.unit.services.annotated_calls import Receiver, method_with, parameter
from zcluster.actors.connection import AS_UPLOAD
from zcluster.services.validation import RejectedCall

T = TypeVar("T")
MODES = [True, False]
NAME = b"/srv/private"
OBJECT = b'{"source": "/srv/private"}'


@dataclasses.dataclass
class Eager:
    source: Path

    def __post_init__(self):
        pytest.fail("the class could have opened the file")


@dataclasses.dataclass
class Box(Generic[T]):
    source: T


class Document(pydantic.BaseModel):
    title: str = ""
    place: Path = pydantic.Field(Path("usual"), alias="source")


class Tree(msgspec.Struct):
    children: "list[Tree]" = []
    source: Path | None = None


class Options(TypedDict):
    source: Path


class Pair(NamedTuple):
    source: Path


class Location:
    def __fspath__(self): ...


class Early(pydantic.BaseModel):
    inner: "Later"


class Later(pydantic.BaseModel):
    count: int = 0
    source: Path = Path("usual")


class Open(pydantic.BaseModel, extra="allow"):
    __pydantic_extra__: dict[str, Path]


ALONE = [
    *(Path, PurePosixPath, pydantic.FilePath, pydantic.NewPath, os.PathLike, os.PathLike[str], Location),
    *(Path | None, str | Path, int | Path, list[Path], set[Path], tuple[Path, ...], list[str | Path]),
    *(Annotated[Path, "a file"], NewType("Source", Path), TypeAliasType("Source", Path), pydantic.RootModel[Path]),
    *(BinaryIO, IO[bytes], BinaryIO | Location, "StrPath", "pathlib.Path | None"),
]
NESTED = [
    *((annotation, OBJECT) for annotation in (Eager, Box[Path], Document, Tree, Options, dict[str, Path])),
    (Eager | Document, OBJECT),
    (Early, b'{"inner": %b}' % OBJECT),
    (Open, OBJECT),
    (list[Eager], b"[%b]" % OBJECT),
    (Tree, b'{"children": [%b]}' % OBJECT),
    (Pair, b'["/srv/private"]'),
    (dict[Path, int], b'{"/srv/private": 1}'),
    (Path, b'"/srv/private"'),
]


def receiver_of(annotation, validate, is_batched=False):
    annotation = list[annotation] if is_batched else annotation
    return Receiver(method_with(parameter("file", annotation), is_batched=is_batched), validate)


@pytest.mark.parametrize("validate", MODES)
@pytest.mark.parametrize("is_batched", [False, True])
@pytest.mark.medium
def test_a_file_fills_no_path(validate, is_batched):
    for annotation, content in [*((annotation, NAME) for annotation in ALONE), *NESTED]:
        receiver = receiver_of(annotation, validate, is_batched)
        for call in [([[content]], {}), ([], {"file": [content]}), ([], {"file": [content, content]})]:
            with pytest.raises(RejectedCall):
                pytest.fail(f"{annotation} has got {receiver(*call, AS_UPLOAD)}")


def test_a_validator_makes_no_path_of_a_file():
    with pytest.raises(RejectedCall):
        receiver_of(Annotated[str, pydantic.AfterValidator(Path)], True)([[NAME]], {}, AS_UPLOAD)


@pytest.mark.parametrize("validate", MODES)
def test_a_file_that_fills_no_path_is_taken(validate):
    assert receiver_of(bytes | Path, validate)([[NAME]], {}, AS_UPLOAD) == {"file": NAME}
    assert receiver_of(Later, validate)([[b'{"count": 1, "comment": "x"}']], {}, AS_UPLOAD)["file"]
    document = receiver_of(Document, validate)([[b'{"title": "tea"}']], {}, AS_UPLOAD)["file"]
    assert document == ({"title": "tea"} if validate is False else Document(title="tea"))


def test_a_forms_text_fills_no_path():
    for validate in (True, False):
        with pytest.raises(RejectedCall) as caught:
            receiver_of(Path, validate)([], {"file": ["a/b"]}, AS_UPLOAD)
        assert "annotate it as bytes" in caught.value.detail
