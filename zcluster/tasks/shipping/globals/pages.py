"""Detect writes to a large buffer without reading it.

    memory = Memory(buffer)
    memory.unchanged(buffer)  about 20 µs for 100 MB

Where the kernel cannot track writes (`platform.pages`), and for memory that other processes can write, the buffer's
checksum is compared instead.
"""

import ctypes
import mmap
from typing import Any, Final

from zcluster.base.checksum import crc32
from zcluster.host.platform.pages import protect

_PY_BUFFER_WORDS: Final = 10


def address_of(view: memoryview) -> int:
    """Return the address at which a contiguous buffer begins."""
    described = (ctypes.c_void_p * _PY_BUFFER_WORDS)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), described, 0)
    address: int = described[0] or 0
    ctypes.pythonapi.PyBuffer_Release(described)
    return address


class Memory:
    """Remembers the content of a buffer of several pages. Keeps neither the buffer nor a copy.

    Args:
        checksum: read the buffer even if writes are tracked, so that equal content at another address, or content that
            was written again, counts as the same.
    """

    __slots__ = ("_address", "_checksum", "_edges", "_pages", "_size")

    def __init__(self, view: memoryview, checksum: bool = True) -> None:
        self._size = view.nbytes
        self._protect(view)
        self._checksum = crc32(view) if checksum or self._pages is None else None

    def _protect(self, view: memoryview) -> None:
        """Note the buffer's address and edges, and start tracking writes to the whole pages inside it."""
        self._address = address = address_of(view)
        self._edges = _edges(view)
        start, end = address + -address % mmap.PAGESIZE, (address + self._size) // mmap.PAGESIZE * mmap.PAGESIZE
        self._pages = protect(start, end)

    def unchanged(self, view: memoryview) -> bool:
        """Return whether `view` has the remembered content. A change in the tracked pages is final once seen."""
        if view.nbytes != self._size or _edges(view) != self._edges:
            return False
        pages = self._pages
        if pages is None or address_of(view) != self._address:
            return crc32(view) == self._checksum
        if not pages.written():
            return True
        self._protect(view)  # before the checksum, so that no later write is missed
        if crc32(view) == self._checksum:
            return True
        self._size = -1
        return False


def _edges(view: Any) -> bytes:
    """Return the bytes that may share a page with other data."""
    return bytes(view[: mmap.PAGESIZE]) + bytes(view[-mmap.PAGESIZE :])
