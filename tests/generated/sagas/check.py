"""Putting a saga through its disturbances, on this code or beside a release."""

from __future__ import annotations

import itertools
import logging
import pickle
import random
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from tests.generated.sagas.program import generate
from tests.generated.sagas.world import DISTURBANCES, Trouble, World


def lives(seed: int, points_max: int, is_coarse: bool = False) -> Iterator[World]:
    """Yield a calm life, and one for each disturbance at each point, or at `points_max` of them."""
    saga, chance = generate(seed), random.Random(seed)
    calm = World(saga, Trouble(), is_coarse).live()
    yield calm
    for kind, manners in DISTURBANCES.items():
        points = chance.sample(range(1, calm.points + 1), min(points_max, calm.points))
        for point, manner in zip(points, itertools.cycle(chance.sample(manners, len(manners)))):
            yield World(saga, Trouble(kind, manner, point), is_coarse).live()


def faults(seed: int, points_max: int, tally: Counter[str]) -> Iterator[str]:
    for world in lives(seed, points_max):
        tally["lives"] += 1
        for fault in world.ledger.faults():
            yield f"{fault}, with {world.trouble} in {world.saga}"


def _is_lost(world: World) -> bool:
    """Return whether a saga has gone wrong, or needs to know which call has stored a step. 0.7.0 has not noted that."""
    booked = " ".join(world.ledger.effects())
    is_retried = bool(world.job().record.failures)
    if (
        "instalments" in world.saga.parts or "invoice" in booked
    ):  # 0.12.0 has shared the first, and kept no mark for the second
        return True
    return any(world.ledger.faults()) or "helper" in booked or ("card" in booked and is_retried)


def record(seed: int, points_max: int) -> None:
    """Write the ledgers of a saga, and its state between any two runs, for `differences` in another process."""
    logging.disable()
    output = sys.stdout.buffer
    ledgers = [(world.trouble, world.ledger) for world in lives(seed, points_max, is_coarse=True)]
    world, states = World(generate(seed), Trouble()), []
    while world.advance():
        if world.job().record.state == "waiting" and not world.threads.parked and not _is_lost(world):
            states.append((dict(world.data), world.seconds, list(world.ledger.entries)))
    pickle.dump((ledgers, states), output)


def differences(seed: int, points_max: int, release: Path, tally: Counter[str]) -> Iterator[str]:
    """Yield where this code departs from a release that was right, or cannot finish what the release has begun."""
    paths = [str(release), str(Path(__file__).parents[3])]
    code = f"import sys; sys.path[0] = {paths[0]!r}; import zcluster; sys.path[0] = {paths[1]!r}\n"
    code += f"import {__name__} as check; check.record({seed}, {points_max})"
    ledgers, states = pickle.loads(subprocess.check_output([sys.executable, "-c", code]))
    saga = generate(seed)
    for trouble, old in ledgers:
        new = World(saga, trouble, is_coarse=True).live().ledger
        yield from (f"{fault}, with {trouble}" for fault in new.faults())
        if fault := next(old.faults(), ""):
            tally[f"wrong on the release: {fault.partition(':')[0]}"] += 1
        elif old.effects() == new.effects():
            tally["equal"] += 1
        elif "instalments" in saga.parts or ("child" in " ".join(saga.parts) and ("end", "cancelled") in new.entries):
            tally["changed since 0.12.0"] += 1
        else:
            yield f"with {trouble} in {saga}, {old.effects()} has become {new.effects()}"
    for state in states:
        world = World(saga, Trouble())
        world.data, world.seconds, world.ledger.entries = state
        tally["taken over"] += 1
        yield from (f"{fault}, after the upgrade of {saga}" for fault in world.live().ledger.faults())
