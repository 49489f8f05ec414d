"""An annotation may name a type that only type checkers import. It needs no quotes."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

SCRIPT = """
import zcluster

@zcluster.consumer("orders", group="billing")
def bill(batch: "Missing"): ...

@zcluster.job(every=60)
def report() -> "Missing": ...

@zcluster.service
class Model:
    def __init__(self, weights: "Missing" = None): ...

    @zcluster.batched(size=2)
    def embed(self, texts: list[str]) -> "Missing": ...
"""


@pytest.mark.small(guide="actors-and-services.md")
def test_decorators_accept_undefined_names(tmp_path: Path) -> None:
    script = SCRIPT.replace('"Missing"', "Missing")
    (tmp_path / "main.py").write_text(script)
    subprocess.run([sys.executable, tmp_path / "main.py"], check=True, timeout=120)


DEFINITIONS = """
import dataclasses, datetime, enum, functools, pickle, subprocess, sys, typing
from zcluster.adapters import calls
from zcluster.coordination import values
from zcluster.jobs.workflow import compensations
from zcluster.mapreduce.codec import Codec

type Days = list[datetime.date | Days]
Count = typing.NewType("Count", int)
class Columns[T: Missing]:
    day: datetime.date
    days: Days
    count: Count
    item: T
    following: Columns | None
    fee: Missing
    def scale(self, by: Missing, to: int = 1): ...
@dataclasses.dataclass
class Order:
    fee: Missing | None = None
class Row(typing.TypedDict):
    day: datetime.date
    fee: Missing
class Pair(typing.NamedTuple):
    fee: Missing
class Colour(enum.Enum):
    shade: Missing
    RED = 1
def release(name: str, fee: Missing = 2, *, unit: str = "kg") -> None: return name, fee, unit

def load_elsewhere(data, expression):
    code = f"import datetime, pickle, sys; value = pickle.load(sys.stdin.buffer); assert {expression}"
    subprocess.run([sys.executable, "-c", code], input=data, check=True)
"""
WAYS = {
    "adapter": """
def task():
    found = Columns.__annotations__
    assert (found["day"], found["following"], found["fee"]) == (datetime.date, Columns | None, "Missing")
    assert (found["days"], found["count"], found["item"]) == (Days, Count, *Columns.__type_params__)
    assert Columns.scale.__annotations__ == {"by": "Missing", "to": int}
    assert Row.__annotations__["day"] is datetime.date
    return Order().fee, Pair(1).fee, Colour.RED.value, release("a")
load_elsewhere(calls.dump_value(task), "value() == (None, 1, 1, ('a', 2, 'kg'))")
""",
    "stored": """
class Plain:
    day: datetime.date
    def scale(self, by: Missing): return by
data = values.dump((Plain(), Order(), release))
load_elsewhere(data, "(type(value[0]).__annotations__, value[0].scale(1)) == ({'day': 'datetime.date'}, 1)")
""",
    "compensation": "compensations.encode('release', functools.partial(release, 'hotel'))",
    "record": "load_elsewhere(Codec().dumps(release), 'value(1)')",
}


@pytest.mark.medium
@pytest.mark.parametrize("way", WAYS)
def test_annotations_are_read_and_pickled_despite_undefined_names(tmp_path: Path, way: str) -> None:
    (tmp_path / "main.py").write_text(DEFINITIONS + WAYS[way])
    subprocess.run([sys.executable, tmp_path / "main.py"], check=True, timeout=120)
