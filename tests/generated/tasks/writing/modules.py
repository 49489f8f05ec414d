"""Draw the source of one module from the tables of idioms.py.

Every module has the task `work(x)`, which returns a pair: numbers from the data that tasks write, and `setting()`,
which is made from the data that they only read.

    data that tasks write        note(x) adds to it, noted() reads it, take() reads and empties it
    data that they only read     configure(x) adds to it, configured() reads it, reset() reads and empties it
"""

from __future__ import annotations

import random
import re
from collections.abc import Collection
from dataclasses import dataclass, field
from textwrap import indent

from tests.generated.tasks.hosts import block, words
from tests.generated.tasks.writing.idioms import ACCESSES, CONTAINERS, HOMES, IDIOMS, READING_WORK, WORK, Container

SORTS = {"written": 10, "idiom": 4, "read": 2, "named": 2}
"""The weights of the sorts of modules. Tasks write the data of a `named` one too, but it is assigned from outside."""
LIBRARIES = (
    *("array", "bisect", "collections", "contextlib", "copy", "dataclasses", "functools", "heapq", "itertools", "os"),
    *("json", "threading", "types"),
)
NAMES = ("lines", "_lines", "counts", "_counts", "items", "_pending")
"""They are few, so that a name often means written data in one module and something else in another."""
TABLES = (
    ('{f"word {number}": number for number in range(5000)}', 'TABLE["word 7"]'),
    ('[f"word {number}" for number in range(5000)]', "TABLE[7]"),
    ('{f"word {number}" for number in range(5000)}', '"word 7" in TABLE'),
)
PRICES = "PRICES = {number: 0 for number in range(5000)}"
REVISIONS = (
    "def revise(x):\n    PRICES[7] = x",
    "def revise(x):\n    PRICES.update({7: x})",
    "def revise(x):\n    for key in PRICES:\n        PRICES[key] += x",
    "def revise(x):\n    prices = PRICES\n    prices[7] = x",
    "def revise(x):\n    global PRICES\n    PRICES = PRICES | {7: x}",
)
"""Changes that keep the length of a long table."""
MERGE = "def merge(numbers):\n    for number in numbers:\n        note(number)"
PEEK = "def peek(x):\n    return noted(), setting()"


@dataclass(frozen=True)
class Data:
    name: str
    container: Container
    home: str

    @property
    def path(self) -> str:
        owner = HOMES[self.home].owner
        return f"{owner}.{self.name}" if owner else self.name


@dataclass
class Module:
    """`calls` are what the program may call, with `{}` for a number."""

    name: str
    sort: str
    source: str = ""
    written: Data | None = None
    read: Data | None = None
    calls: list[str] = field(default_factory=list)
    is_silent: bool = True


class ModuleWriter:
    def __init__(self, name: str, chance: random.Random, features: Collection[str]) -> None:
        self.random = chance
        self.allowed = features
        sorts = [sort for sort in SORTS if sort in features]
        self.module = Module(name, chance.choices(sorts, [SORTS[sort] for sort in sorts])[0])
        self.data: list[Data] = []
        self.methods: dict[str, list[str]] = {home: [] for home in HOMES}
        self.functions: list[str] = []
        self.setting_parts: list[str] = []

    def choose(self, features: Collection[str]) -> str:
        """Return one of these features. The first is the plainest, and stands in if none is allowed."""
        return self.random.choice([each for each in features if each in self.allowed] or [next(iter(features))])

    def happens(self, feature: str, probability: float) -> bool:
        return self.random.random() < probability and feature in self.allowed

    def draw(self) -> Module:
        module = self.module
        names = self.random.sample(NAMES, 2)
        home = "global" if self.random.random() < 0.35 else self.choose(HOMES)
        if module.sort == "named" and HOMES[home].owner != "State":
            home = "global"  # In a field, tasks see the changes of both sides.
        if module.sort in ("written", "named"):
            module.written = self.draw_data(names[0], home, "note", "noted", "take")
            self.functions += [WORK[self.choose(WORK)], PEEK, MERGE]
            if module.sort == "written":
                module.calls += ["note({})", "note({})", "work({})", "take()"]
                module.is_silent = False
        elif module.sort == "idiom":
            idiom = IDIOMS[self.choose(IDIOMS)]
            self.functions.append(idiom.source)
            module.calls += idiom.calls
            module.is_silent = idiom.is_silent
            self.setting_parts += filter(None, [idiom.setting])
        else:
            self.functions.append(self.random.choice(READING_WORK))
        self.draw_setting(names[1], self.random.choice([home, home, "global"]))
        body = "\n\n".join([*self.homes(), *dict.fromkeys(self.functions)])
        module.source = "".join(f"import {name}\n" for name in LIBRARIES if name in words(body)) + body
        return module

    def draw_setting(self, name: str, home: str) -> None:
        parts = self.setting_parts
        if self.module.sort == "read" or self.happens("setting", 0.6):
            self.module.read = self.draw_data(name, home, "configure", "configured", "reset")
            self.module.calls += ["configure({})", "configure({})", "reset()"]
            parts.append("configured()")
        if self.happens("table", 0.15):
            table, look_up = self.random.choice(TABLES)
            self.functions.append(f"TABLE = {table}")
            parts.append(look_up)
        if self.happens("revised-table", 0.1):
            self.functions += [PRICES, self.random.choice(REVISIONS)]
            self.module.calls.append("revise({})")
            parts.append("PRICES[7]")
        self.functions.append(f"def setting():\n    return [{', '.join(parts)}]")

    def draw_data(self, name: str, home: str, add: str, read: str, take: str) -> Data:
        """Draw data, and the functions of these names."""
        container = CONTAINERS[self.choose(CONTAINERS)]
        data = Data(name, container, home)
        self.data.append(data)
        addition = self.random.choice(container.additions)
        empty = container.empty.replace("{", "{{").replace("}", "}}")
        removal = self.random.choice([*container.removals, "{0} = " + empty])
        self.define(data, add, "x", addition)
        if self.happens("changed-copy", 0.15):
            change = addition.replace("{0}", "copied")
            self.define(data, read, "", f"x, copied = 1, copy.deepcopy({{0}})\n{change}\nreturn {container.numbers}")
        else:
            self.define(data, read, "", f"return {container.numbers}")
        if self.happens("swap", 0.25):
            self.define(data, take, "", f"taken, {{0}} = {{0}}, {empty}\nreturn {container.numbers.format('taken')}")
        else:
            self.define(data, take, "", f"taken = {container.numbers}\n{removal}\nreturn taken")
        return data

    def define(self, data: Data, name: str, parameter: str, body: str) -> None:
        """Define a function whose body has `{0}` for the data."""
        home = HOMES[data.home]
        accesses = ["direct"] if rebinds(body) else ["direct", "alias", "getter", "parameter"]
        accesses += ["owner-parameter", "owner-getter"] if home.owner else []
        accesses += ["method", "method"] if home.receiver else []
        if home.receiver and "." not in home.owner:  # The method of an inner object would get a copy of it.
            accesses.append("bound-method")
        access = self.choose(accesses)
        lines = [body.format(data.path)]
        if access == "direct" and rebinds(body) and not home.owner:
            lines.insert(0, f"global {data.name}")
        elif access == "alias":
            lines = [f"target = {data.path}", body.format("target")]
        elif access == "getter":
            self.functions.append(f"def get_{data.name}():\n    return {data.path}")
            lines = [body.format(f"get_{data.name}()")]
        elif access == "owner-getter":
            self.functions.append(f"def get_state():\n    return {home.owner}")
            lines = [body.format(f"get_state().{data.name}")]
        elif access in ("parameter", "owner-parameter"):
            given, inside = (data.path, "target") if access == "parameter" else (home.owner, f"target.{data.name}")
            self.functions.append(block(f"def {name}_in({listed('target', parameter)}):", [body.format(inside)]))
            lines = [f"return {name}_in({listed(given, parameter)})"]
        elif access in ("method", "bound-method"):
            header = f"def {name}({listed(home.receiver, parameter)}):"
            method = block(header, [body.format(f"{home.receiver}.{data.name}")])
            self.methods[data.home].append(f"@classmethod\n{method}" if home.receiver == "cls" else method)
            lines = [f"return {home.owner}.{name}({parameter})"]
        if access == "bound-method":
            self.functions.append(f"{name} = {home.owner}.{name}")
        else:
            self.functions.append(block(f"def {name}({parameter}):", lines))

    def homes(self) -> list[str]:
        sources = []
        for name, home in HOMES.items():
            fields = [
                home.field.format(name=data.name, value=data.container.empty) for data in self.data if data.home == name
            ]
            if fields:
                methods = "".join(f"\n{indent(method, '    ')}\n" for method in self.methods[name])
                sources.append(home.source.format(fields="\n".join(fields), methods=methods).rstrip())
        return sources


def rebinds(code: str) -> bool:
    """Return whether this code assigns to the name of the data, which is `{0}`."""
    return bool(re.search(r"\{0\} [-+|]?= ", code))


def without_unused(source: str, used_elsewhere: set[str]) -> str:
    """Drop the functions of a module that nothing names."""
    parts = source.split("\n\n")
    for part in parts:
        defined = re.match(r"def (\w+)", part)
        rest = "\n\n".join(other for other in parts if other is not part)
        if defined and defined[1] not in used_elsewhere | words(rest):
            return without_unused(rest, used_elsewhere)
    return source


def listed(*arguments: str) -> str:
    return ", ".join(filter(None, arguments))


MODULE_FEATURES = (
    *SORTS,
    *CONTAINERS,
    *HOMES,
    *ACCESSES,
    *WORK,
    *IDIOMS,
    *("setting", "table", "revised-table", "changed-copy", "swap"),
)
