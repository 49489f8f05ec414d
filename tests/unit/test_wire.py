"""The encodings of `zcluster.base.wire` that are written by hand."""

from __future__ import annotations

import pytest

from zcluster.base import wire


@pytest.mark.parametrize("sizes", [[], [0], [65_535], [65_536], [1 << 20], [65_536, 65_536]], ids=str)
def test_entry_has_the_bytes_of_plain_messagepack(sizes: list[int]) -> None:
    frames = [bytes(size) for size in sizes]
    assert wire.encode_payload(0, 1 << 41, frames) == wire.encode((0, 1 << 41, frames))
