"""An error about a record names the field, also if the record is stored as an array."""

from collections import namedtuple
from dataclasses import dataclass
from typing import Annotated, Any, NamedTuple

import msgspec
import pytest

from zcluster.errors import WrongType
from zcluster.jobs.packing import pack
from zcluster.jobs.values import Converter, Signature


class Page(NamedTuple):
    number: int
    headlines: tuple[str]


class Site(NamedTuple):
    pages: list[Page]


@dataclass
class Crawl:
    front: Page | None


class Row(msgspec.Struct, array_like=True, tag=True):
    number: int
    title: str


class Other(msgspec.Struct, array_like=True, tag=True):
    size: int


BAD = Page(1, ("a", "b"))


@pytest.mark.parametrize(
    ("annotation", "value", "path"),
    [
        (Page, BAD, "$.headlines"),
        (Page, Page(1, (2,)), "$.headlines[0]"),
        (Site, Site([Page(1, ("a",)), BAD]), "$.pages[1].headlines"),
        (Crawl, Crawl(BAD), "$.front.headlines"),
        (dict[str, Page], {"a": BAD}, "$[...].headlines"),
        (tuple[int, Annotated[Page, msgspec.Meta(title="page")]], (1, BAD), "$[1].headlines"),
        (Row, Row(1, 2), "$.title"),
        (Row | Other, Other("large"), "$[1]"),
        (list[int], [1, "a"], "$[1]"),
    ],
)
def test_a_mismatch_names_the_field(annotation: Any, value: object, path: str) -> None:
    with pytest.raises(WrongType) as caught:
        Converter(annotation).encode(value, "it")
    assert str(caught.value).endswith(f"at `{path}`")


def test_stored_arguments_and_results_name_the_field() -> None:
    def scrape(page: Page) -> Page:
        return page

    signature = Signature(scrape)
    for arguments in (([BAD], {}), ([], {"page": BAD})):
        with pytest.raises(WrongType, match=r"\$\.headlines"):
            signature.decode_arguments(pack(arguments))
    for in_workflow in (False, True):
        with pytest.raises(WrongType, match=r"\$\.headlines"):
            signature.decode_result(pack(BAD), in_workflow=in_workflow)


def test_a_field_that_would_change_is_named() -> None:
    point = namedtuple("Point", "name place")
    with pytest.raises(WrongType, match=r"Point\.place: a tuple becomes a list"):
        Converter(point).encode(point("a", (1, 2)), "it")
