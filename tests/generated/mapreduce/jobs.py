"""Generated jobs of `map_reduce`: their data, their functions, and the model, which is a dictionary of lists."""

from __future__ import annotations

import copy
import random
from collections import defaultdict
from dataclasses import dataclass
from functools import reduce
from pathlib import Path
from typing import Any

from zcluster.mapreduce import files, functions, job, result, shuffle

THRESHOLDS = (
    (job, "BUFFER_BYTES", 20_000),
    (files, "BLOCK_BYTES", 2_000),
    (functions, "GROUP_BYTES_MAX", 8_000),
    (functions, "PICKLES_BYTES_MAX", 3_000),
    (shuffle, "MERGE_BYTES", 10_000),
    (shuffle, "SEGMENTS_MAX", 3),
)
"""Each with a value that a few hundred items reach."""
REAL = tuple(getattr(module, name) for module, name, _ in THRESHOLDS)


class Thresholds(tuple):
    """Sets the thresholds of the process that unpickles it, so each task has those of its job."""

    def __reduce__(self):
        return _set_thresholds, (tuple(self),)


def _set_thresholds(values: tuple[int, ...]) -> Thresholds:
    for (module, name, _), value in zip(THRESHOLDS, values, strict=True):
        setattr(module, name, value)
    return Thresholds(values)


# -- values, by a number and a text -----------------------------------------------------------------------------------
@dataclass
class Sale:
    number: int
    text: str


class Visit:
    """Equal only to itself, with a set whose order differs between copies."""

    def __init__(self, number: int, text: str) -> None:
        self.number = number
        self.text = text
        self.marks = {LookupError(mark) for mark in range(3)}


MUTABLE = {
    "dict": lambda number, text: {"number": number, "text": text, "weight": float("nan")},
    "list": lambda number, text: [number, text],
    "nested": lambda number, text: (text, [number]),
    "dataclass": Sale,
    "object": Visit,
}
IMMUTABLE = {
    "small": lambda number, text: number,
    "around 128 bits": lambda number, text: 2**128 - 20 + number,
    "text": lambda number, text: f"{number} {text}",
    "bytes": lambda number, text: f"{number} {text}".encode(),
}


def number_of(value: Any) -> int:
    match value:
        case int():
            return value
        case str() | bytes():
            return int(value.split()[0])
        case {"number": number} | (str(), [number]) | [number, _]:
            return number
    return value.number


def edit(value: Any) -> Any:
    match value:
        case dict():
            value["number"] += 1_000_000
        case list():
            value[0] += 1_000_000
        case tuple():
            value[1][0] += 1_000_000
        case Sale() | Visit():
            value.number += 1_000_000
    return value


# -- reducers: each returns a list of values --------------------------------------------------------------------------
def edit_and_return(values):
    for value in values:
        edit(value)
    return values


def edit_the_first(values):
    edit(values[0])
    return list(values)


def gather_in_the_first(values):
    return [edit(values[0]), *values[1:]]


def find_nothing(values):
    return next(value for value in values if number_of(value) < 0)


SAFE = {
    "returns its values": lambda values: values,
    "reads twice": lambda values: [max(values, key=number_of), min(values, key=number_of)],
    "reads backwards": lambda values: [*reversed(values), values[len(values) // 2]],
    "edits in one pass": lambda values: [edit(value) for value in values],
    "edits by index": lambda values: [edit(values[index]) for index in range(len(values))],
    "edits in its last pass": lambda values: [copy.deepcopy(min(values, key=number_of)), *map(edit, values)],
    "edits a list": lambda values: edit_and_return(list(values)),
    "edits the first, and reads the others": gather_in_the_first,
}
LOSING = {
    "edits and returns": edit_and_return,
    "edits and reads again": lambda values: [max(edit_and_return(values), key=number_of)],
    "edits and reads the last": lambda values: [edit_and_return(values)[-1]],
    "edits the first, and reads all": edit_the_first,
}
"""These would lose their changes if the values are on disk, and may be refused."""
REDUCERS = {**SAFE, **LOSING, "raises StopIteration": find_nothing}


def join(first: list, second: list) -> list:
    first += second
    return first


@dataclass(frozen=True)
class Job:
    """A job whose items are the numbers up to `count`.

    Attributes:
        padding: the length of each value's text.
        shrinks_by: "fold" or "combine", which join lists of values; or "nothing".
        log: a file that gets a line for each call of the mapper or the reducer.
    """

    name: str
    count: int
    keys: int
    padding: int
    kind: str
    habit: str
    shrinks_by: str
    partitions: int | None
    thresholds: Thresholds
    log: Path | None = None

    def _note(self, call: str) -> None:
        if self.log is not None:
            with self.log.open("a") as file:
                file.write(f"{call}\n")

    def key_of(self, number: int) -> str:
        """Every other item has the same key."""
        return f"{self.name} key {number % 2 * (number // 2 % self.keys)}"

    def mapper(self, item: Any):
        if isinstance(item, dict):
            item = item["number"]
        number = int(item)
        self._note(f"map {number}")
        value = (MUTABLE | IMMUTABLE)[self.kind](number, "x" * self.padding)
        yield self.key_of(number), value if self.shrinks_by == "nothing" else [value]
        edit(value)  # the shuffle has its copy

    def reducer(self, key: str, values: Any) -> Any:
        self._note(f"reduce {key}")
        if self.shrinks_by != "nothing":
            values = reduce(join, values)
        return REDUCERS[self.habit](values)

    def options(self) -> dict[str, Any]:
        shrinking = {"fold": {"fold": join}, "combine": {"combine": lambda key, values: reduce(join, values)}}
        return {"partitions": self.partitions, **shrinking.get(self.shrinks_by, {})}

    def model(self) -> dict[str, list[int]]:
        """Return the numbers of each key's result, or raise what the reducer raises."""
        groups = defaultdict(list)
        for number in range(self.count):
            groups[self.key_of(number)].append((MUTABLE | IMMUTABLE)[self.kind](number, ""))
        return {key: list(map(number_of, REDUCERS[self.habit](values))) for key, values in groups.items()}


def generate_job(choose: random.Random, name: str) -> Job:
    thresholds = [choose.choice([low, low, 4 * low, real]) for (*_, low), real in zip(THRESHOLDS, REAL, strict=True)]
    count = choose.choice([0, 1, 2, 31, 33, 35, 120, 300])  # half of them have one key, and a fold takes 16 at once
    padding = choose.choice([0, 0, 40, 2_500])
    if choose.random() < 0.2:  # a frequent key or a result around its real threshold
        thresholds = list(REAL)
        count = 60
        threshold = choose.choice([result.IN_MEMORY_BYTES_MAX, 2 * functions.PICKLES_BYTES_MAX])
        padding = int(threshold * choose.uniform(0.8, 1.3) / count)
    return Job(
        name,
        count,
        choose.choice([1, 3, 100]),
        padding,
        choose.choice([*MUTABLE, *MUTABLE, *IMMUTABLE]),
        choose.choice(list(REDUCERS)),
        choose.choice(["nothing", "nothing", "nothing", "fold", "combine"]),
        choose.choice([None, 1, 3]),
        Thresholds(thresholds),
    )
