"""Subscribing a generic pydantic model gives the same class as the program's, in arguments and in results."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.integration.tasks.scripts import check

pytestmark = pytest.mark.medium

PAGE = """
import pydantic
class Page[T](pydantic.BaseModel):
    items: list[T]
"""
PROGRAM = """
class Item(pydantic.BaseModel):
    children: "Page[Item] | None" = None
class Numbers(Page[int]): pass
KINDS = ["int", "str", "Page[int]", "Item", "list[int] | None"]
Page[bytes].limit = 3

def make(kind): return Page[eval(kind)](items=[])
def judge(kind, page): return type(page) is Page[eval(kind)]
def judge_others(item): return isinstance(item.children, Page[Item]), issubclass(Numbers, Page[int]), Page[bytes].limit
if __name__ == "__main__":
    page = Page[float](items=[1])
    assert run(lambda page: (isinstance(page, Page[float]), page), page) == (True, page)
    assert type(run(lambda: Page[bool](items=[]))) is Page[bool]  # the runner makes it first
    known = Page[complex]
    before = dict(vars(known))
    assert type(run(lambda: Page[complex](items=[]))) is known and vars(known) == before  # both have made it
    for kind in KINDS:
        assert judge(kind, run(make, kind)) and run(judge, kind, make(kind)) and judge(kind, run(make, kind)), kind
    assert run(judge_others, Item(children={"items": [{}]})) == (True, True, 3)
    assert run(lambda: Page[int](items=["1"]).items) == Page[int](items=["1"]).items == [1]
"""


@pytest.mark.parametrize("home", ["script", "module"])
def test_subscribed_model_is_the_same_class_on_both_sides(tmp_path: Path, home: str) -> None:
    head = PAGE if home == "script" else "import pydantic\nfrom pages import Page"
    check(tmp_path, head + PROGRAM, pages=PAGE)
