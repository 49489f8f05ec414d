"""Draw programs whose globals hold each other, and that change them between submits.

The generator runs each statement that it draws, so it can choose the objects for the next one from the live data.
"""

from __future__ import annotations

import collections
import functools
import random
import re
import textwrap
import types
from collections.abc import Iterator
from dataclasses import dataclass, replace
from pathlib import Path

POOLS = {
    "client": "zcluster.connect(CLUSTER)",
    "map": "zcluster.connect(CLUSTER)",
    "executor": "zcluster.Executor(CLUSTER{})",
    "fork": "zcluster.Executor(CLUSTER, mp_context=multiprocessing.get_context('fork'){})",
}
HOMES = ("script", "module", "both")
WRITERS = ("nobody", "tasks", "initializer")
PRELUDE = """
import collections, functools

class Box:
    def __init__(self, item):
        self.item = item

    def get(self):
        return self.item

class Slotted:
    __slots__ = ("item",)

    def __init__(self, item):
        self.item = item

def pick(item):
    return item

def closure(item):
    return lambda: item

def default(item):
    return lambda item=item: item
"""
MERGED = ("[{0}]", "[{0}, {1}]", "{{'a': {0}}}", "{{'a': {0}, 'b': {1}}}", "Box({0})", "[]", "Box(0)")
"""The shapes that a runner merges part by part. Around a task's change in any other, objects may stop being shared."""
SHAPES = (
    *MERGED * 2,
    *("({0}, {1})", "Slotted({0})", "collections.deque([{0}])", "collections.defaultdict(list, a={0})"),
    *("closure({0})", "default({0})", "functools.partial(pick, {0})", "Box({0}).get"),
    *("{{Box({0}): {1}}}", "{{Box({0})}}", "list(range(1100))", "[*range(2100), {0}]"),
    "{{'kind': type('Made', (), {{'item': {0}}})}}",
)
ARRAYS = ("numpy.arange(3)", "numpy.zeros(9000, int)") * 2
PATHS_MAX = 60


@dataclass(frozen=True)
class Step:
    """`place` is "script" or "module" for a statement there, or else "submit" or "wait"."""

    place: str
    text: str = ""
    is_at_top: bool = False


@dataclass(frozen=True)
class Program:
    pool: str
    home: str
    writer: str
    steps: tuple[Step, ...]
    initialized: tuple[str, ...]
    shapes: tuple[str, ...]

    def without(self, index: int) -> Program:
        return replace(self, steps=self.steps[:index] + self.steps[index + 1 :])

    def copies(self) -> tuple[str, ...]:
        """Return the titles of the objects that may arrive as several copies; see the limits in docs/task-state.md."""
        inherits_unnamed_class = self.pool == "fork" and any("'Made'" in step.text for step in self.steps)
        if inherits_unnamed_class or (self.writer == "tasks" and self.shapes != MERGED):
            return ("",)
        immutable = ("tuple", "partial", "code get", "code s", "code m", "code pick")
        return immutable if self.home == "script" else (*immutable, "code")

    def files(self) -> dict[str, str]:
        top = {"script": [], "module": []}
        functions, body = [], []
        for number, step in enumerate(self.steps):
            text = step.text.replace("store.", "") if step.place == "module" else step.text
            if step.is_at_top:
                top[step.place].append(text)
            elif step.place == "module":
                assigned = re.match(r"(\w+) = ", text)
                declared = f"    global {assigned[1]}\n" if assigned else ""
                functions.append(f"def step_{number}():\n{declared}    {text}\n")
                body.append(f"store.step_{number}()")
            else:
                body.append("checks.wait()" if step.place == "wait" else text)
        writes = [f"pictures.write({name}, 'first')" for name in self.initialized]
        pool = POOLS[self.pool].format(", initializer=prepare" if writes else "")
        numpy = "import numpy" if any("numpy" in step.text for step in self.steps) else ""  # it is slow to import
        script = [
            "import multiprocessing, os, pictures, zcluster" + ("" if self.home == "script" else ", store"),
            numpy,
            "CLUSTER = os.environ['ZCLUSTER_NAME']",
            PRELUDE,
            *top["script"],
            *(["def prepare():", *(f"    {line}" for line in writes)] if writes else []),
            "if __name__ == '__main__':",
            f"    with {pool} as pool:",
            f"        checks = pictures.Checks(pool, {self.pool == 'map'}, {self.copies()})",
            textwrap.indent("\n".join([*body, "checks.wait()"]), " " * 8),
        ]
        return {
            "main.py": "\n".join(script),
            "store.py": "\n".join([numpy, PRELUDE, *top["module"], *functions]),
            "pictures.py": Path(__file__).with_name("pictures.py").read_text(),
        }

    def describe(self) -> str:
        files = self.files()
        shown = ["main.py"] if self.home == "script" else ["store.py", "main.py"]
        return "\n".join(f"# {name}\n{files[name].replace(PRELUDE, '')}" for name in shown)


def parts_of(path: str, value: object) -> Iterator[tuple[str, bool]]:
    """Yield an expression for each part of an object, and whether a statement can assign to it."""
    kind = type(value)
    if kind in (list, tuple, collections.deque):
        ends = range(len(value)) if len(value) < 10 else (0, -1)
        yield from ((f"{path}[{index}]", kind is not tuple) for index in ends)
    elif issubclass(kind, dict):
        for index, key in enumerate(value):
            yield (f"{path}[{key!r}]", True) if type(key) is str else (f"list({path})[{index}]", False)
    elif kind is set:
        yield f"list({path})[0]", False
    elif kind is functools.partial:
        yield f"{path}.args[0]", False
    elif kind is types.MethodType:
        yield f"{path}.__self__", False
    elif kind is types.FunctionType:
        yield (
            (f"{path}.__closure__[0].cell_contents", True) if value.__closure__ else (f"{path}.__defaults__[0]", False)
        )
    elif hasattr(value, "item") and kind.__name__ != "ndarray":
        yield f"{path}.item", True


class Generator:
    def __init__(self, seed: int, pool: str | None = None, home: str | None = None, writer: str | None = None) -> None:
        import numpy

        self.random = random.Random(seed)
        self.pool = pool or list(POOLS)[seed % len(POOLS)]
        self.home = home or self.random.choice(HOMES)
        self.writer = writer or self.random.choice(WRITERS[:2] if self.pool in ("client", "map") else WRITERS)
        self.shapes = SHAPES + ARRAYS * (self.random.random() < 0.25)
        if self.writer == "tasks" and self.random.random() < 0.5:
            self.shapes = MERGED
        self.namespace = {"numpy": numpy, "store": types.SimpleNamespace()}
        exec(PRELUDE, self.namespace)
        self.names: list[str] = []
        self.steps: list[Step] = []
        self.initialized: list[str] = []
        self.fixed: set[str] = set()  # the names that are never assigned again

    def program(self) -> Program:
        for place in ("module", "script") if self.home == "both" else (self.home,):
            for number in range(self.random.randint(2, 3 if self.home == "both" else 5)):
                self.define(place, number)
        if self.writer == "initializer":
            kinds = {name: type(self.value(name)).__name__ for name in self.names}
            self.initialized = [name for name in self.names if kinds[name] in ("dict", "Box")]
            # The initializer's version of a module's attribute would win, as documented.
            marked = {id(self.value(name)) for name in self.initialized}
            self.fixed.update(name for name in self.names if "." in name and id(self.value(name)) in marked)
        initialized = tuple(self.initialized)
        for number in range(self.random.randint(4, 8)):
            for _ in range(self.random.choice((0, 1, 1, 2, 3))):
                self.change()
            self.submit(number)
            if self.random.random() < 0.7:
                self.steps.append(Step("wait"))
        return Program(self.pool, self.home, self.writer, tuple(self.steps), initialized, self.shapes)

    def value(self, path: str) -> object:
        return eval(path, self.namespace)

    def paths(self, place: str) -> dict[str, bool]:
        """Return the expressions for the data that code in this place can reach, and whether each can be assigned."""
        queue = [(name, False) for name in self.names if place == "script" or name.startswith("store.")]
        seen = set()
        for path, _ in queue:
            if id(value := self.value(path)) not in seen and len(queue) < PATHS_MAX:
                seen.add(id(value))
                queue += parts_of(path, value)
        return dict(queue)

    def expression(self, place: str, depth: int = 0) -> str:
        existing = [path for path in self.paths(place) if type(self.value(path)) is not int]
        draw = self.random.random()
        if existing and draw < (0.5 if depth else 0.3):
            return self.random.choice(existing[: self.random.choice((len(self.names), PATHS_MAX))])
        if depth == 2 or (depth and draw > 0.75):
            return str(self.random.randrange(3))
        return self.random.choice(self.shapes).format(*(self.expression(place, depth + 1) for _ in range(2)))

    def run(self, place: str, text: str, is_at_top: bool = False) -> None:
        exec(text, self.namespace)
        self.steps.append(Step(place, text, is_at_top))

    def define(self, place: str, number: int) -> None:
        name = f"{'m' if place == 'module' else 's'}{number}"
        value = self.expression(place)
        forms = [f"{name} = {value}"] * 5
        forms += [f"class {name}:\n    item = {value}", f"def {name}(item={value}):\n    return item"]
        self.run(place, form := self.random.choice(forms), is_at_top=True)
        if place == "module":
            setattr(self.namespace["store"], name, self.namespace.pop(name))
        self.names.append(f"store.{name}" if place == "module" else name)
        if form.startswith(("def", "class")) and (place == "module" or self.writer != "nobody"):
            self.fixed.add(self.names[-1])  # see the limit for a definition that loses its name

    def change(self) -> None:
        place = self.random.choice(("script", "module")) if self.home != "script" else "script"
        paths = self.paths(place)
        path = self.random.choice(list(paths))
        value, new = self.value(path), self.expression(place, self.random.choice((0, 1, 1)))
        if path.endswith("cell_contents"):
            new = f"[{new}]"  # a module's function that holds itself is taken for a decorator's
        choices = [f"{path} = {new}"] if paths[path] or (path in self.names and path not in self.fixed) else []
        if type(value) in (list, dict) and choices:
            choices.append(f"{path} = {path}.copy()")
        if type(value) in (list, collections.deque):
            choices += [f"{path}.append({new})"] * 2
            choices += [f"{path}.pop()", f"{path}.reverse()"] if value else []
        elif isinstance(value, dict):
            choices += [f"{path}[{self.random.choice('abc')!r}] = {new}"] * 2
            choices += [f"{path}.pop('a', 0)"]
        elif type(value).__name__ == "ndarray":
            choices += [f"{path}[1] += 1"] * 3
        if choices:
            text = self.random.choice(choices)
            self.run(place, text)
            self.initialized = [name for name in self.initialized if not text.startswith(f"{name} = ")]

    def submit(self, number: int) -> None:
        roots = self.random.sample(self.names, self.random.randint(1, len(self.names)))
        call, arguments = f"pictures.picture({', '.join(roots)})", ""
        if self.writer == "tasks" and self.random.random() < 0.6:
            call, arguments = f"{call[:-1]}, text=text, at={self.random.randint(1, 12)})", f", text='{number}'"
        elif kept := [index for index, name in enumerate(roots) if name in self.initialized]:
            arguments = f", {kept}"
        self.steps.append(Step("submit", f"checks.submit(lambda text: {call}{arguments})"))
