"""A deployed consumer skips no record in silence, whatever its function does (see `zcluster.consumer`)."""

import pytest

from tests.depth import SEED, deep
from tests.generated.consumers.oracle import check_seed

HANDLERS_PER_TEST = 25


@pytest.mark.medium
@pytest.mark.parametrize("part", range(deep(4)))
def test_generated_handlers_skip_no_record_in_silence(part):
    first = SEED * 100_000 + part * HANDLERS_PER_TEST
    for seed in range(first, first + HANDLERS_PER_TEST):
        assert check_seed(seed) == []
