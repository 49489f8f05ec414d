"""A random generator inside a script's object differs between processes if it has no seed, or else gets a notice."""

from __future__ import annotations

from pathlib import Path

from tests.integration.tasks.scripts import script

LIBRARY = """
import random
shared, lazy = random.Random(), None
def begin(number): shared.seed(number)
def set_state(state): shared.setstate(state)
class Die:
    def __init__(self, generator=shared): self.generator = generator
    def roll(self): return self.generator.random()
def lazy_die():
    global lazy
    lazy = lazy or random.Random()
    return Die(lazy)
"""
HEAD = """
import random, warnings
sys.path.append("site-packages")
import dice
sys.stderr = sys.stdout
warnings.simplefilter("error")
def in_two_processes(function):
    first = run(function)
    runner.close()
    return first, run(function)
"""


def noticed(directory: Path, text: str) -> list[str]:
    """Run a script beside the library `dice`. Return the global that each notice names."""
    (directory / "site-packages").mkdir()
    (directory / "site-packages/dice.py").write_text(LIBRARY)
    lines = [line.removeprefix(" " * 8) for line in text.splitlines()]
    output = script(directory, HEAD + "\n".join(lines))
    return [line.removeprefix("zcluster: the global ").split()[0] for line in output.splitlines()]


def test_a_shared_generator_is_the_runners_own_until_the_program_seeds_it(tmp_path: Path) -> None:
    text = """
        die, late = dice.Die(), dice.lazy_die()
        def roll(): return die.roll(), late.roll()
        def roll_from(number):
            dice.begin(number)
            return die.roll()
        first, second = in_two_processes(roll)
        assert first[0] != second[0] and first[1] != second[1]
        assert run(roll_from, 3) == random.Random(3).random()
        dice.begin(4)
        first, second = in_two_processes(roll)
        assert first[0] == second[0] == random.Random(4).random()
    """
    assert noticed(tmp_path, text) == []


def test_a_restored_state_is_copied(tmp_path: Path) -> None:
    text = """
        die = dice.Die()
        if __name__ == "__main__": dice.set_state(random.Random().getstate())
        assert run(lambda: die.roll()) == die.roll()
    """
    assert noticed(tmp_path, text) == []


def test_a_copied_generator_without_a_seed_gets_one_notice_unless_an_initializer_makes_it(tmp_path: Path) -> None:
    text = """
        from zcluster.tasks.shipping.program import Program
        used, own, unread, mended = dice.Die(), *(dice.Die(random.Random()) for _ in range(3))
        def make():
            global mended
            mended = dice.Die(random.Random())
        for _ in range(2):
            used.roll()
            run(lambda: used.roll())
            run(lambda: own.roll())
            runner.close()
            runner.program = Program(initializer=make)
        assert len(set(in_two_processes(lambda: mended.roll()))) == 2
    """
    assert noticed(tmp_path, text) == ["used", "own"]


def test_a_generator_that_each_task_seeds_needs_no_notice(tmp_path: Path) -> None:
    text = """
        die = dice.Die(random.Random())
        def roll(number):
            die.generator.seed(number)
            return die.roll()
        assert run(roll, 1) == random.Random(1).random()
    """
    assert noticed(tmp_path, text) == []


def test_only_numpy_generators_that_would_repeat_get_a_notice(tmp_path: Path) -> None:
    text = """
        import numpy as np
        shared = dice.Die(np.random.random.__self__)
        unseeded, seeded = dice.Die(np.random.default_rng()), dice.Die(np.random.default_rng(1))
        jumped = dice.Die(np.random.Generator(np.random.PCG64(1).jumped()))
        legacy = dice.Die(np.random.RandomState(1))
        child = dice.Die(np.random.default_rng().spawn(1)[0])
        several = [dice.Die(np.random.default_rng()) for _ in range(2)]
        unseeded.roll()
        def roll(): return [die.roll() for die in (shared, unseeded, seeded, jumped, legacy, child, *several)]
        first, second = in_two_processes(roll)
        assert first[0] != second[0] and first[1:] == second[1:] == roll()[1:]
    """
    assert noticed(tmp_path, text) == ["unseeded"]
