"""Notices about work on copies: each task loads its own functions.

    program   `Observer` puts `Probes` into the job, and turns the tasks' observations into notices, each once
    task      `Watch` reads the probes, and returns the step's value inside an `Observed`

The probes are plain data. Only a job that has them gets an `Observed`.
"""

from __future__ import annotations

import pickle
import posix
import random
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import MethodType
from typing import Any, Final, NamedTuple, TypeVar

from zcluster.base.text.notices import notify
from zcluster.tasks.shipping.pickling.generators import is_generator
from zcluster.tasks.shipping.pickling.plain import Evaluated

T = TypeVar("T")

SLOW_LOAD_S: Final = 0.1
"""Functions are slow to load if each task takes this long for it."""

Probes = tuple[Any, tuple[Any, ...], Any, list[Any]]
"""The time before loading, the functions, the time after loading, and the random generators that the functions hold."""


class Observed(NamedTuple):
    """The value of a task's step, with what the task has observed.

    Attributes:
        drawn: the positions of the generators from which it has drawn without seeding them.
    """

    value: Any
    load_s: float
    drawn: list[int]


class Watch:
    """Observes one task's copy of the functions."""

    def __init__(self, probes: Probes | None) -> None:
        self._probes = probes
        self._states: dict[int, bytes] = {}  # by the position of each generator that the task has not seeded
        if probes is None:
            return
        for position, generator in enumerate(probes[3]):
            self._states[position] = _state(generator)
            if isinstance(generator, random.Random):  # its state does not show a new seed
                for name in ("seed", "setstate"):
                    method = getattr(generator, name)
                    if type(method) is MethodType:  # a subclass may keep its seed under that name
                        vars(generator)[name] = partial(_seed, self._states, position, method)

    def finish(self, value: T) -> T | Observed:
        """Return the task's result for the value of its step."""
        if self._probes is None:
            return value
        began, _, ended, generators = self._probes
        drawn = [position for position, state in self._states.items() if _state(generators[position]) != state]
        return Observed(value, ended.elapsed - began.elapsed, drawn)


def _seed[T](states: dict[int, bytes], position: int, method: Callable[..., T], /, *args: Any, **kwargs: Any) -> T:
    """Seed a generator, and stop watching it. A method of `Watch` would tie the functions' data to a cycle."""
    states.pop(position, None)
    return method(*args, **kwargs)


def _state(generator: Any) -> bytes:
    if isinstance(generator, random.Random):  # its class may have no importable name
        return pickle.dumps(generator.getstate())
    return pickle.dumps(generator)


class Observer:
    """Gives the notices about one job."""

    def __init__(self, functions: tuple[Any, ...], workers: int) -> None:
        # A test may have mocked `os.times`.
        self.probes: Probes = (Evaluated(posix.times), functions, Evaluated(posix.times), _generators_in(functions))
        self._workers = workers
        self._loads = 0
        self._load_s_min = float("inf")  # a runner's first load includes imports
        self._draws: Counter[int] = Counter()
        self._given: set[str] = set()

    def accept(self, result: Any) -> Any:
        """Return the step's value in a task's result."""
        if not isinstance(result, Observed):
            return result
        self._draws.update(result.drawn)
        if any(self._draws[position] > 1 for position in result.drawn):
            self._notify(
                "draws",
                "the functions of map_reduce hold a random generator. Each task gets the same copy, so tasks that "
                "do not seed it repeat each other's numbers. Make a generator for each item or key, as in "
                "random.Random(item), or call the functions of the module random",
            )
        self._loads += 1
        self._load_s_min = min(self._load_s_min, result.load_s)
        if self._loads > 2 * self._workers and self._load_s_min >= SLOW_LOAD_S:
            self._notify(
                "load",
                f"each task of map_reduce spends {self._load_s_min:.1f} s or more on loading its own copy of the "
                "functions and their data. Let them load large data through a top-level function with "
                "@functools.cache, so that each worker loads it once",
            )
        return result.value

    def _notify(self, kind: str, text: str) -> None:
        if kind not in self._given:
            self._given.add(kind)
            notify(text)


def _generators_in(functions: tuple[Any, ...]) -> list[Any]:
    """Return the random generators in the pickle of the functions. That leaves out those of their globals."""
    from zcluster.tasks.shipping.pickling.pickler import FINGERPRINT, Pickler  # slow to import

    found = []

    def visit(pickler: Pickler, value: Any) -> Any:
        if is_generator(type(value)):
            found.append(value)
        return pickler.reduce(value)

    with suppress(Exception):  # the submit reports it
        Pickler(FINGERPRINT, keep=lambda buffer: False, lenient=True, override=visit).dumps(functions)
    return found
