"""Draw a program whose tasks write module data, and write its files."""

from __future__ import annotations

import itertools
import random
import re
from collections.abc import Collection
from dataclasses import dataclass, field, replace

from tests.generated.tasks.hosts import CELL_BORDER, IPYTHON, PYTEST, block, statements, words
from tests.generated.tasks.sequences import Step, Steps
from tests.generated.tasks.writing.idioms import ROUTES
from tests.generated.tasks.writing.modules import MODULE_FEATURES, Module, ModuleWriter, rebinds, without_unused

HOSTS = ("runpy", "script", "ipython", "pytest")
STEP_FEATURES = (
    *("early-call", "map", "queue", "loop", "hand-back", "peek", "later-pool", "second-pool", "initializer"),
    *("assigned-setting", "other-appends"),
)
ASSIGNMENTS = ("assign", "setattr", "patch", "other-assigns")
FEATURES = (*MODULE_FEATURES, *ROUTES, *STEP_FEATURES, *ASSIGNMENTS)
MODULE_NAMES = ("audit", "metrics", "scoring")


@dataclass
class Program:
    """`definitions` are those of the script, and `sources` those of the modules, both by name."""

    modules: list[Module]
    steps: Steps = ()
    definitions: dict[str, str] = field(default_factory=dict)
    sources: dict[str, str] = field(default_factory=dict)

    def files(self, host: str, seed: int) -> dict[str, str]:
        """Return the files that the steps need, by name. The first holds the steps."""
        body = statements(self.steps)
        needed = words("\n".join(body))
        definitions = [source for name, source in self.definitions.items() if name in needed]
        needed |= words("\n".join(definitions))
        imported = [name for name in ("array", "collections", "functools", "observed", *self.sources) if name in needed]
        head = [f"import {name}" for name in imported] + definitions
        modules = {f"{name}.py": source for name, source in self.sources.items() if name in needed}
        if host == "ipython":
            return {"notebook.ipy": CELL_BORDER.join(["\n".join(head), *body]), **modules, "main.py": IPYTHON}
        if host == "pytest":
            return {"test_page.py": "\n".join([*head, block("def test_page():", body)]), **modules, "main.py": PYTEST}
        if seed % 2:
            head.append(block("def main():", body))
            body = ["main()"]
        return {"main.py": "\n".join([*head, block('if __name__ == "__main__":', body)]), **modules}

    def without_unused_functions(self) -> Program:
        files = self.files("script", seed=0)
        sources = dict(self.sources)
        for module in self.modules:
            others = "\n".join(source for name, source in files.items() if name != f"{module.name}.py")
            sources[module.name] = without_unused(module.source, set(re.findall(r"\w+", others)))
        return replace(self, sources=sources)


class Generator:
    """Draws one program. It keeps to a few modules and routes, because most faults show only at a second submit."""

    def __init__(self, seed: int, features: Collection[str] = FEATURES) -> None:
        self.random = random.Random(f"writing {seed}")
        self.features = features
        self.numbers = itertools.count(1)
        names = MODULE_NAMES[: self.random.randint(1, len(MODULE_NAMES))]
        self.modules = [ModuleWriter(name, self.random, features).draw() for name in names]
        self.program = Program(self.modules, sources={module.name: module.source for module in self.modules})
        routes = [route for route in ROUTES if route in features] or ["plain"]
        self.routes = {name: self.random.choices(routes, k=self.random.randint(1, 2)) for name in names}
        self.pools: dict[str, str] = {}
        self.has_writer: set[str] = set()

    def happens(self, feature: str, probability: float) -> bool:
        return self.random.random() < probability and feature in self.features

    def draw(self) -> Program:
        steps: list[Step] = []
        for _ in range(2 if self.happens("later-pool", 0.25) else 1):
            if self.happens("early-call", 0.4):
                for module in self.random.choices(self.modules, k=2):
                    steps += self.program_call(module)
            steps.append(self.draw_pools())
        for module in self.modules:
            if module.sort == "written":
                steps.append(Step("look", (f'observed.program("{module.name}", {module.name}.noted())',)))
        self.program.steps = tuple(steps)
        return self.program

    def draw_pools(self) -> Step:
        """Pools that are open together share a runner, as the manual says. So each module keeps to one of them."""
        self.has_writer.clear()
        self.pools = {module.name: "pool" for module in self.modules}
        has_second = len(self.modules) > 1 and self.happens("second-pool", 0.15)
        if has_second:
            self.pools[self.modules[-1].name] = "pool2"
        inner = tuple(step for _ in range(self.random.randint(3, 6)) for step in self.draw_stretch())
        return self.opened("pool", (self.opened("pool2", inner),) if has_second else inner)

    def opened(self, pool: str, inner: Steps) -> Step:
        opener = self.random.choice(["Executor", "Executor", "connect"])
        arguments = f'"{opener}"'
        first = self.modules[0]
        has_named = any(module.sort == "named" for module in self.modules)  # An initializer makes tasks' changes win.
        if opener == "Executor" and first.sort == "written" and not has_named and self.happens("initializer", 0.1):
            arguments += f", initializer={first.name}.note, initargs=({next(self.numbers)},)"
        if opener == "connect" or self.random.random() < 0.5:
            return Step("open", (f"with observed.pool({arguments}) as {pool}:",), inner)
        return Step("open", (f"{pool} = observed.pool({arguments})",), inner, f"{pool}.shutdown()")

    def draw_stretch(self) -> Steps:
        is_queued = self.happens("queue", 0.3)
        steps: list[Step] = []
        for module in self.random.choices(self.modules, k=self.random.randint(1, 3)):
            if module.sort == "named":
                steps += self.program_call(module)
                steps.append(self.assignment_and_task(module, is_queued))
                continue
            steps.append(self.task(module, is_queued))
            if self.random.random() < 0.7:
                steps += self.program_call(module)
        has_assignment = any(step.kind in ASSIGNMENTS for step in steps)  # Each must assign a new value.
        if self.happens("loop", 0.2) and not has_assignment:
            steps = [Step("loop", ("for _ in range(3):",), tuple(steps))]
        if is_queued:
            return (Step("queue", ("queued = []",), tuple(steps), "for call in queued:\n    call.result()"),)
        return tuple(steps)

    def program_call(self, module: Module) -> Steps:
        if module.read and self.happens("assigned-setting", 0.1):
            value = module.read.container.filled.format(next(self.numbers))
            return (Step("call", (f"{module.name}.{module.read.path} = {value}",)),)
        if not module.calls:
            return ()
        call = self.random.choice(module.calls).format(next(self.numbers))
        return (Step("call", (f"{module.name}.{call}",)),)

    def routed(self, module: Module, function: str) -> str:
        """Return a task that calls this function of the module, with all its arguments but the last."""
        name = self.random.choice(self.routes[module.name])
        route = ROUTES[name]
        relay = f"{module.name}_{function}_{name.replace('-', '_')}"
        names = {"m": module.name, "f": function, "r": relay}
        task = route.task.format(**names)
        if route.relay:
            self.program.sources[relay] = route.relay.format(**names)
        if route.definition:
            (defined,) = [word for word in words(task) if word.startswith(relay)]
            self.program.definitions[defined] = route.definition.format(**names)
        return task

    def appending(self, module: Module) -> str | None:
        """Return a task of another module that changes this module's data in place, if that can be done."""
        assert module.written
        additions = [addition for addition in module.written.container.additions if not rebinds(addition)]
        if not additions:
            return None
        other = f"{module.name}_plugin"
        first_name = module.written.path.partition(".")[0]
        head, path = f"import {module.name}", f"{module.name}.{module.written.path}"
        if first_name != module.written.name and self.random.random() < 0.5:
            head, path = f"{head}\nfrom {module.name} import {first_name}", module.written.path
        body = [self.random.choice(additions).format(path), f"return {module.name}.peek(x)"]
        self.program.sources.setdefault(other, f"{head}\nimport bisect, heapq\n\n{block('def work(x):', body)}")
        return f"{other}.work"

    def task(self, module: Module, is_queued: bool) -> Step:
        """Draw a submit or a map. A task that only reads written data comes after one that writes it."""
        only_reads = module.sort == "written" and module.name in self.has_writer and self.happens("peek", 0.2)
        self.has_writer.add(module.name)
        role, function = ("reader", "peek") if only_reads else ("writer", "work")
        task, pool, number = self.routed(module, function), self.pools[module.name], next(self.numbers)
        if role == "writer" and module.sort == "written" and self.happens("other-appends", 0.05):
            task = self.appending(module) or task
        if self.happens("map", 0.3):
            first, *others = task.split(", ")
            columns = [f"[{other}] * 3" for other in others] + [f"range({number}, {number + 3})"]
            pending = f"{pool}.map({first}, {', '.join(columns)})"
        else:
            pending = f"{pool}.submit({task}, {number})"
        kept = f", {module.name}.noted()" if module.sort == "written" else ""
        call = f'observed.{role}("{module.name}", {pending}, {module.name}.setting(){kept})'
        if not is_queued and module.sort == "written" and self.happens("hand-back", 0.25):
            return Step("hand-back", (f"{module.name}.merge({call}.result())",))
        return Step("task", (awaited(call, is_queued),))

    def assignment_and_task(self, module: Module, is_queued: bool) -> Step:
        """Assign a new value from outside the module. The next task must give what a direct call gives."""
        assert module.written
        path = f"{module.name}.{module.written.path}"
        owner, _, name = path.rpartition(".")
        value = module.written.container.filled.format(1000 * next(self.numbers))
        pending = f"{self.pools[module.name]}.submit({self.routed(module, 'work')}, 3)"
        task = awaited(f'observed.follower("{module.name}", {pending}, {module.name}.work(3))', is_queued)
        kind = self.random.choice([kind for kind in ASSIGNMENTS if kind in self.features] or ["assign"])
        if kind == "patch":
            return Step(kind, ("from unittest import mock", block(f'with mock.patch("{path}", {value}):', [task])))
        if kind == "other-assigns":
            other = f"{module.name}_admin"
            self.program.sources[other] = f"import {module.name}\n\ndef replace(value):\n    {path} = value"
            return Step(kind, (f"{other}.replace({value})", task))
        return Step(kind, (f"{path} = {value}" if kind == "assign" else f'setattr({owner}, "{name}", {value})', task))


def awaited(call: str, is_queued: bool) -> str:
    return f"queued.append({call})" if is_queued else f"{call}.result()"
