"""A map's chunks grow with the pool, because the router must keep up with all workers."""

from itertools import count

import pytest

from zcluster.base.types import MS
from zcluster.tasks.client.chunks import Chunker


@pytest.mark.parametrize(("workers", "calls"), [(1, 8), (4, 8), (32, 48), (500, 50)])
def test_chunk_of_calls_of_a_millisecond(workers: int, calls: int) -> None:
    chunker = Chunker(count(), None, 1_000_000)
    chunker.read(100, [])
    chunker.measured(100 * MS, 100)
    assert chunker.next_size(workers, None) == calls


@pytest.mark.parametrize("workers", [1, 12, 500])
def test_chunks_of_a_generator_do_not_grow_with_the_pool(workers: int) -> None:
    chunker = Chunker(count(), None)
    chunker.read(100, [])
    chunker.measured(100 * MS, 100)
    assert chunker.next_size(workers, None) == 8
