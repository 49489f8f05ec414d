"""Each effect of a generated saga stands or is undone. `python -m tests.generated.sagas` checks more."""

from __future__ import annotations

from collections import Counter

import pytest

from tests.depth import deep
from tests.generated.sagas import check, program

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("seed", range(deep(len(program.BLOCKING + program.ASYNC))))
def test_the_ledger_is_right(seed: int) -> None:
    """The first saga is disturbed at each of its points."""
    assert next(check.faults(seed, 4 if seed else 10_000, Counter()), "") == ""
