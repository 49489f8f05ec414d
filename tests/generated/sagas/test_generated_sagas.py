"""Each effect of a generated saga stands or is undone. `python -m tests.generated.sagas` checks more."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.depth import deep
from tests.generated.sagas import check, program


@pytest.mark.parametrize("seed", range(deep(len(program.KINDS))))
@pytest.mark.medium(only=["0", "11", "13", "14", "18", "20", "21", "22", "23", "3", "5", "7", "9"])
def test_the_ledger_is_right(seed: int) -> None:
    """The first saga is disturbed at each of its points."""
    kind = program.KINDS[seed % len(program.KINDS)]
    points = 2 if kind in program.ABANDONING + program.CHECKING else 12 if kind in program.GUARDED else 4
    assert next(check.faults(seed, points if seed else 10_000, Counter()), "") == ""
