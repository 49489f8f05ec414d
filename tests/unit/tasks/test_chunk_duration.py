"""A map learns how long a chunk took without unpickling its results."""

import pytest

from zcluster.shipping import payload
from zcluster.shipping.calls import ChunkResult
from zcluster.tasks.client.chunks import MapHistory, duration_in


@pytest.mark.parametrize("duration_ns", [0, 255, 256, 70_000, 2**31, 10**15])
@pytest.mark.parametrize("result", [1, bytes(1 << 20), lambda: 1], ids=["small", "large", "code"])
def test_the_duration_is_read_from_the_start_of_the_pickle(duration_ns, result):
    data, buffers = payload.dump(tuple(ChunkResult(duration_ns, [result], {})))
    assert duration_in(buffers[0] if buffers else data) == duration_ns


def test_a_small_map_is_shared_out_only_after_four_quick_maps_of_its_function():
    history = MapHistory()
    assert history.share(b"f", 2, 2, None) == 1
    for _ in range(4):
        assert history.share(b"f", 15, 2, None) == 0
        history.add(b"f", 1_000)
    assert [history.share(b"f", length, 2, None) for length in (15, 33)] == [8, 0]
    assert [history.share(b"f", 15, 2, fixed) for fixed in (1, 7, 8, 100)] == [0, 0, 8, 100]
    assert history.share(b"g", 15, 2, None) == 0
    history.add(b"f", 2_000_000)
    history.add(b"f", 1_000)
    assert history.share(b"f", 15, 2, None) == 0
