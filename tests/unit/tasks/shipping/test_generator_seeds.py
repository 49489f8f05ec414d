"""The state of a `random.Random` shows whether it had a seed."""

from __future__ import annotations

import random

import pytest

from tests.depth import SEED, deep
from zcluster.tasks.shipping import script
from zcluster.tasks.shipping.pickling import generators


@pytest.fixture(autouse=True)
def without_source(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(script, "current", lambda: script.Script("", None))


@pytest.mark.medium
def test_any_seed_is_found_after_any_draws() -> None:
    choices = random.Random(SEED)
    for _ in range(deep(10)):
        number = choices.getrandbits(choices.choice((1, 32, 64, 128, 5000)))
        for seed in (number, str(number), choices.random(), choices.randbytes(choices.randrange(1000))):
            generator = random.Random(seed)
            words = choices.choice((0, 1, 623, 624, 625, choices.randrange(4000)))
            generator.randbytes(4 * words)
            assert not generators.lacks_seed(generator), (seed, words)


@pytest.mark.parametrize("words", [0, 1, 624, 2000])
def test_no_seed_is_found_in_system_entropy(words: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(generators, "BLOCKS_MAX", 10)
    generator = random.Random()
    generator.randbytes(4 * words)
    assert generators.lacks_seed(generator)
