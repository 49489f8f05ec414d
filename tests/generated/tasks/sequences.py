"""Draw a sequence of steps from a seed, and shorten it.

A sequence is a tree. A step that is undone later, such as a patch or an open client, encloses the steps in between.
"""

from __future__ import annotations

import itertools
import math
import random
import re
from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace

from tests.generated.tasks.project import DEFINITIONS, MODULE_FILES, SETTINGS, SLOTS, Holds, Slot

WEIGHTS = {
    "rebind": 6,
    "mutate": 8,
    "add": 12,
    "delete": 2,
    "patch": 5,
    "mock": 3,
    "code": 4,
    "defaults": 3,
    "define": 2,
    "reload": 2,
    "edit": 1,
    "setting": 2,
    "unpicklable": 1,
    "second-client": 1,
    "computed-name": 1,
    "pending": 1,
}
"""The kinds of steps. A weight counts only where its kind applies to the chosen slot."""
DEPTH_MAX = 2
VALUES = {
    Holds.DATA: ["{0} + VISITOR", '"text {0}"', "({0}, None)", "[{0}]", "None", "1", "1.0", "True", '"data 0"'],
    Holds.DICTIONARY: ['{{"key": {0}, "rows": [VISITOR]}}'],
    Holds.REGISTRY: ['{{"handle": lambda x: ({0}, VISITOR)}}', '{{"handle": shop.prices.currency}}'],
    Holds.FUNCTION: ["lambda x, shift=0, *, scale=0: ({0}, VISITOR, shift, scale)", "lambda x: ({0}, model.RATE)"],
    Holds.METHOD: ["lambda self, x, shift=0, *, scale=0: ({0}, VISITOR, shift, scale)"],
    Holds.CLASS_METHOD: ["classmethod(lambda cls, x: ({0}, cls.__name__))"],
    Holds.STATIC_METHOD: ["staticmethod(lambda x: {0})"],
    Holds.PROPERTY: ["property(lambda self: ({0}, self.unit))"],
}
MUTATIONS = {
    Holds.DICTIONARY: ['["key"] = {0}', '["rows"].append({0})', ".update(more={0})", '.pop("key", None)'],
    Holds.REGISTRY: ['["handle"] = lambda x: {0}', '["handle"] = shop.quote'],
}


@dataclass(frozen=True)
class Step:
    """Statements, the steps that follow them, and the statement that undoes them.

    If the last statement ends with a colon, the inner steps are its block. Each statement is a cell of a notebook.
    """

    kind: str
    statements: tuple[str, ...]
    inner: tuple[Step, ...] = ()
    undo: str = ""


Steps = tuple[Step, ...]


@dataclass(frozen=True)
class Place:
    """What the enclosing steps allow. A `reserved` slot is left alone, so that its change can be undone."""

    pools: tuple[str, ...] = ()
    reserved: tuple[Slot, ...] = ()
    depth: int = 0

    def inside(self, *reserved: Slot) -> Place:
        return Place(self.pools, self.reserved + reserved, self.depth + 1)


class Generator:
    """Draws one sequence. It keeps to a few slots and readers, because a stale value shows only at a second submit."""

    def __init__(self, seed: int, host: str, kinds: Sequence[str] = tuple(WEIGHTS)) -> None:
        self.random = random.Random(f"{host} {seed}")
        self.host = host
        self.numbers = itertools.count(1)
        self.kinds = self.random.sample(kinds, math.ceil(0.7 * len(kinds)))
        self.slots = self.random.choices(SLOTS, [2 + len(slot.readers) for slot in SLOTS], k=3)
        self.readers = {slot.path: self.random.choices(slot.readers, k=2) for slot in self.slots}
        self.setting = self.random.choice(SETTINGS)

    def sequence(self) -> Steps:
        steps: list[Step] = []
        for _ in range(self.random.choice([1, 1, 2])):
            steps += self.steps(Place(), self.random.randint(0, 2))
            place = Place(pools=("pool",))
            inner = [call for slot in self.slots for call in self.calls(slot, place)]
            inner += self.steps(place, self.random.randint(3, 7))
            steps.append(self.opened("pool", tuple(inner)))
        return tuple(steps)

    def opened(self, pool: str, inner: Steps) -> Step:
        opener, closer = self.random.choice([("connect", "close"), ("Executor", "shutdown")])
        if self.random.random() < 0.3:
            return Step("open", (f"with zcluster.{opener}(CLUSTER) as {pool}:",), inner)
        return Step("open", (f"{pool} = zcluster.{opener}(CLUSTER)",), inner, f"{pool}.{closer}()")

    def steps(self, place: Place, count: int) -> Steps:
        """Return up to `count` changes, most of them followed by calls that show them."""
        steps: list[Step] = []
        for _ in range(count):
            slot = self.random.choice(self.slots)
            kinds = [kind for kind in self.kinds if applies(kind, slot, place)]
            if not kinds:
                continue
            (kind,) = self.random.choices(kinds, [WEIGHTS[kind] for kind in kinds])
            steps.append(getattr(self, "draw_" + kind.replace("-", "_"))(slot, place))
            if kind == "setting":
                steps += self.call(self.setting.reader, place)
            elif self.random.random() < 0.85:
                steps += self.calls(slot, place)
        return tuple(steps)

    def enclosed(self, slot: Slot, place: Place) -> Steps:
        count = self.random.randint(0, 2) if place.depth < DEPTH_MAX else 0
        return self.calls(slot, place) + self.steps(place, count)

    def calls(self, slot: Slot, place: Place) -> Steps:
        readers = self.random.sample(self.readers[slot.path], self.random.randint(1, 2))
        if slot.holds is Holds.FUNCTION and slot.exists and slot not in place.reserved:
            readers.insert(self.random.randint(0, 1), slot.path)
        return tuple(step for reader in readers for step in self.call(reader, place))

    def call(self, reader: str, place: Place) -> Steps:
        if not place.pools:
            return ()
        kind = self.random.choice(["submit", "submit", "map"])
        return (Step(kind, (f"oracle.check_{kind}({self.random.choice(place.pools)}, {reader}, 3)",)),)

    def value(self, slot: Slot) -> str:
        return self.random.choice(VALUES[slot.holds]).format(next(self.numbers))

    def assignment(self, slot: Slot) -> str:
        if self.random.random() < 0.7:
            return f"{slot.path} = {self.value(slot)}"
        if slot.owner:
            return f'setattr({slot.owner}, "{slot.name}", {self.value(slot)})'
        return f"globals().update({slot.name}={self.value(slot)})"

    def draw_rebind(self, slot: Slot, place: Place) -> Step:
        if slot.holds is Holds.DATA and self.random.random() < 0.2:
            sweep = (Step("rebind", (f"{slot.path} = value",)), *self.calls(slot, place))
            return Step("rebind", ("for value in (1, 2, 1):",), sweep)
        return Step("rebind", (self.assignment(slot),))

    def draw_mutate(self, slot: Slot, place: Place) -> Step:
        return Step("mutate", (slot.path + self.random.choice(MUTATIONS[slot.holds]).format(next(self.numbers)),))

    def draw_add(self, slot: Slot, place: Place) -> Step:
        return Step("add", (self.assignment(slot),), self.enclosed(slot, place.inside(slot)), f"del {slot.path}")

    def draw_delete(self, slot: Slot, place: Place) -> Step:
        return Step("delete", (f"del {slot.path}",), self.enclosed(slot, place.inside(slot)), self.assignment(slot))

    def draw_patch(self, slot: Slot, place: Place) -> Step:
        return self.patched("patch", slot, self.value(slot), place)

    def draw_mock(self, slot: Slot, place: Place) -> Step:
        return self.patched("mock", slot, 'mock.MagicMock(return_value="mocked")', place)

    def patched(self, kind: str, slot: Slot, value: str, place: Place) -> Step:
        inner = self.enclosed(slot, place.inside(slot))
        patcher = f"patcher{next(self.numbers)}"
        if self.host == "pytest" and slot.owner and self.random.random() < 0.5:
            change = Step(kind, (f'{patcher}.setattr({slot.owner}, "{slot.name}", {value}, raising=False)',))
            return Step(kind, (f"with monkeypatch.context() as {patcher}:",), (change, *inner))
        create = "" if slot.exists else ", create=True"
        if slot.holds in MUTATIONS and self.random.random() < 0.5:
            patch = f"mock.patch.dict({slot.path}, {value})"
        elif not slot.owner:
            if not slot.exists:
                return Step(kind, (f"{slot.name} = {value}",), inner, f"del {slot.name}")
            return Step(kind, (f"{patcher} = {slot.name}", f"{slot.name} = {value}"), inner, f"{slot.name} = {patcher}")
        elif slot.owner in DEFINITIONS or self.random.random() < 0.5:
            patch = f'mock.patch.object({slot.owner}, "{slot.name}", {value}{create})'
        else:
            patch = f'mock.patch("{slot.path}", {value}{create})'
        if self.random.random() < 0.6:
            return Step(kind, (f"with {patch}:",), inner)
        return Step(kind, (f"{patcher} = {patch}", f"{patcher}.start()"), inner, f"{patcher}.stop()")

    def draw_code(self, slot: Slot, place: Place) -> Step:
        return Step("code", (f"{slot.path}.__code__ = (lambda *arguments: {next(self.numbers)}).__code__",))

    def draw_defaults(self, slot: Slot, place: Place) -> Step:
        change = self.random.choice(["__defaults__ = ({},)", '__kwdefaults__ = {{"scale": {}}}'])
        return Step("defaults", (f"{slot.path}.{change.format(next(self.numbers))}",))

    def draw_define(self, slot: Slot, place: Place) -> Step:
        used = " ".join([slot.path, *self.readers[slot.path]])
        name = self.random.choice([name for name in DEFINITIONS if name in used] or list(DEFINITIONS))
        return Step("define", (DEFINITIONS[name].replace("code 0", f"code {next(self.numbers)}"),))

    def edited(self, module: str) -> str:
        part = self.random.choice(["code", "code", "data"])
        return f'oracle.edit("{MODULE_FILES[module]}", "{part}", {next(self.numbers)} + VISITOR)'

    def draw_edit(self, slot: Slot, place: Place) -> Step:
        return Step("edit", (self.edited(module_of(slot)),))

    def draw_reload(self, slot: Slot, place: Place) -> Step:
        module = module_of(slot)
        if self.host == "ipython" and self.random.random() < 0.7:
            return Step("autoreload", (self.edited(module), "%autoreload"))
        return Step("reload", (self.edited(module), f"importlib.reload({module})"))

    def draw_setting(self, slot: Slot, place: Place) -> Step:
        number = self.random.randint(2, 7)
        if self.setting.context and self.random.random() < 0.5:
            header = f"with {self.setting.context.format(number)}:"
            return Step("setting", (header,), self.call(self.setting.reader, place))
        return Step("setting", (self.setting.statement.format(number),))

    def draw_unpicklable(self, slot: Slot, place: Place) -> Step:
        """Put an object that cannot be pickled beside the slot. No task uses it, so it must not matter."""
        owner = f"{module_of(slot)}." if slot.owner else ""
        return Step("unpicklable", (f"{owner}unused = (number for number in ())",))

    def draw_second_client(self, slot: Slot, place: Place) -> Step:
        pool = f"pool{next(self.numbers)}"
        return self.opened(pool, self.enclosed(slot, replace(place.inside(), pools=(*place.pools, pool))))

    def draw_computed_name(self, slot: Slot, place: Place) -> Step:
        """Read an attribute that no code names. The manual promises its current value only to a new client."""
        reader = f'lambda x: getattr({slot.owner}, "{slot.name[::-1]}"[::-1], None)'
        check = f"with zcluster.connect(CLUSTER) as fresh:\n    oracle.check_submit(fresh, {reader}, 3)"
        return Step("computed-name", (self.assignment(slot), check))

    def draw_pending(self, slot: Slot, place: Place) -> Step:
        header = f"with oracle.pending({self.random.choice(place.pools)}, {self.readers[slot.path][0]}, 3):"
        return Step("pending", (header,), self.steps(place.inside(), 1))


def applies(kind: str, slot: Slot, place: Place) -> bool:
    """Return whether a step of this kind can run without an error of the program's own."""
    is_free = slot not in place.reserved
    is_present = is_free and slot.exists
    is_function = slot.holds in (Holds.FUNCTION, Holds.METHOD)
    can_enclose = bool(place.pools) and place.depth < DEPTH_MAX
    conditions = {
        "rebind": is_present,
        "mutate": is_present and slot.holds in MUTATIONS,
        "add": is_free and not slot.exists,
        "delete": is_present,
        "patch": is_free,
        "mock": is_free and is_function,
        "code": is_present and is_function,
        "defaults": is_present and is_function,
        "define": not place.reserved,
        "reload": not place.reserved,
        "second-client": place.depth < DEPTH_MAX,
        "computed-name": is_present and slot.holds is Holds.DATA and bool(slot.owner),
        "pending": can_enclose,
    }
    return conditions.get(kind, True)


def module_of(slot: Slot) -> str:
    return slot.owner if slot.owner in MODULE_FILES else "model"


def walk(steps: Steps) -> Iterator[Step]:
    for step in steps:
        yield step
        yield from walk(step.inner)


def uses_pool(step: Step) -> bool:
    return any(re.search(r"[( ]pool\d*[,.]", statement) for statement in step.statements)


def without_steps(steps: Steps, positions: Collection[int]) -> Steps:
    """Drop the steps at these positions of `walk`, but keep what they enclose, and the clients that it needs."""
    counter = itertools.count()

    def prune(steps: Steps) -> Steps:
        kept: list[Step] = []
        for step in steps:
            is_dropped = next(counter) in positions
            inner = prune(step.inner)
            is_needed = step.kind == "open" and any(map(uses_pool, walk(inner)))
            if is_dropped and not is_needed:
                kept += inner
            else:
                kept.append(replace(step, inner=inner))
        return tuple(kept)

    return prune(steps)
