"""A map learns how long a chunk took without unpickling its results."""

import pytest

from zcluster.tasks.client.chunks import duration_in, is_small_map
from zcluster.tasks.shipping import payload
from zcluster.tasks.shipping.calls import ChunkResult


@pytest.mark.parametrize("duration_ns", [0, 255, 256, 70_000, 2**31, 10**15])
@pytest.mark.parametrize("result", [1, bytes(1 << 20), lambda: 1], ids=["small", "large", "code"])
def test_the_duration_is_read_from_the_start_of_the_pickle(duration_ns, result):
    data, buffers = payload.dump(tuple(ChunkResult(duration_ns, [result], {})))
    assert duration_in(buffers[0] if buffers else data) == duration_ns


def test_a_map_is_small_if_each_worker_gets_at_most_one_chunk():
    assert [is_small_map(length, 2, None) for length in (1, 2, 3)] == [True, True, False]
    assert [is_small_map(15, 2, fixed) for fixed in (1, 7, 8, 100)] == [False, False, True, True]
