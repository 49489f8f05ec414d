"""Jobs of `map_reduce` that share a client give what a dictionary of lists gives, or refuse to lose a change."""

import pytest

import zcluster
from tests.depth import SEED, deep
from tests.generated.mapreduce.programs import check_seed

pytestmark = pytest.mark.medium


@pytest.fixture(scope="module")
def client():
    with zcluster.LocalCluster(nodes=1, workers=2) as cluster, cluster.connect() as connected:
        yield connected


@pytest.mark.parametrize("number", range(deep(8)))
def test_generated_jobs_agree_with_their_model(client, number, tmp_path):
    assert check_seed(client, SEED * 100_000 + number, tmp_path) == []
