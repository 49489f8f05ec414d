"""Files are the same whichever library has checksummed them."""

import random
import zlib

import pytest

from zcluster.base.checksum import crc32


@pytest.mark.parametrize("size", [0, 1, 15, 16, 257, 70_001])
def test_checksum_is_that_of_zlib(size: int) -> None:
    data = random.Random(size).randbytes(size)
    assert crc32(data) == zlib.crc32(data)
    assert crc32(memoryview(data)[1:], 0xFFFF_FFFE) == zlib.crc32(data[1:], 0xFFFF_FFFE)
