"""Detect writes to a large buffer without reading it.

    memory = Memory(buffer)
    memory.unchanged(buffer)  about 20 µs for 100 MB

Linux 6.7 and later can write-protect pages and lift the protection at the first write, without a signal or a handler
(`userfaultfd` in asynchronous mode); the `PAGEMAP_SCAN` ioctl then lists the pages that were written. Where that is not
available (older kernels, containers that forbid `userfaultfd`), and for memory that other processes can write, the
buffer's checksum is compared instead.
"""

from __future__ import annotations

import ctypes
import fcntl
import functools
import mmap
import os
import struct
import threading
import weakref
from contextlib import suppress
from typing import Any, Final, NamedTuple

from zcluster.checksum import crc32

_USERFAULTFD: Final = {"x86_64": 323, "aarch64": 282}
_USER_MODE_ONLY: Final = 1  # needs no privilege
_API: Final = struct.pack("3Q", 0xAA, 1 << 15 | 1 << 13, 0)  # UFFD_FEATURE_WP_ASYNC, UFFD_FEATURE_WP_UNPOPULATED
_UFFDIO_API: Final = 0xC018AA3F
_UFFDIO_REGISTER: Final = 0xC020AA00
_UFFDIO_UNREGISTER: Final = 0x8010AA01
_MODE_WRITE_PROTECT: Final = 2
_PAGEMAP_SCAN: Final = 0xC0606610
_SCAN: Final = struct.Struct("12Q")
_PROTECT_MATCHING: Final = 1
_FAIL_IF_UNREGISTERED: Final = 2
_PAGE_IS_WRITTEN: Final = 2
_PY_BUFFER_WORDS: Final = 10


class _Descriptors(NamedTuple):
    faults: int
    pagemap: int


@functools.cache
def _descriptors() -> _Descriptors | None:
    """Open the kernel's interfaces, or return None if it cannot track writes."""
    number = _USERFAULTFD.get(os.uname().machine)
    faults = -1 if number is None else ctypes.CDLL(None).syscall(number, os.O_CLOEXEC | _USER_MODE_ONLY)
    if faults < 0:
        return None
    try:
        fcntl.ioctl(faults, _UFFDIO_API, bytearray(_API))
        return _Descriptors(faults, os.open("/proc/self/pagemap", os.O_RDONLY))
    except OSError:
        os.close(faults)
        return None


def address_of(view: memoryview) -> int:
    """Return the address at which a contiguous buffer begins."""
    described = (ctypes.c_void_p * _PY_BUFFER_WORDS)()
    ctypes.pythonapi.PyObject_GetBuffer(ctypes.py_object(view), described, 0)
    address: int = described[0] or 0
    ctypes.pythonapi.PyBuffer_Release(described)
    return address


class Mapped(NamedTuple):
    """A range of addresses that is backed by a file or shared with other processes."""

    start: int
    end: int
    shared: bool


def mapped_ranges() -> list[Mapped]:
    ranges = []
    with open("/proc/self/maps", "rb") as file:
        for line in file:
            span, permissions, _, _, inode, *_ = line.split()
            if inode != b"0":
                start, end = span.split(b"-")
                ranges.append(Mapped(int(start, 16), int(end, 16), permissions.endswith(b"s")))
    return ranges


class _Pages:
    """A range of whole pages that are write-protected."""

    def __init__(self, descriptors: _Descriptors, start: int, end: int) -> None:
        """Protect the pages from `start` to `end`. Raises: OSError."""
        self._descriptors, self._start, self._end = descriptors, start, end
        self._written = False
        with _lock:
            for other in self._overlapping():  # protecting the pages again would hide earlier writes from these
                other._written = other.written()
            request = struct.pack("4Q", start, end - start, _MODE_WRITE_PROTECT, 0)
            fcntl.ioctl(descriptors.faults, _UFFDIO_REGISTER, bytearray(request))
            self._scan(_PROTECT_MATCHING, 0)
            _protected.add(self)

    def _overlapping(self) -> list[_Pages]:
        return [one for one in _protected if one is not self and one._start < self._end and self._start < one._end]

    def _scan(self, flags: int, limit: int) -> int:
        region = (ctypes.c_uint64 * 3)()
        output = (ctypes.addressof(region) if limit else 0, limit, limit)
        where = (flags | _FAIL_IF_UNREGISTERED, self._start, self._end, 0)
        request = _SCAN.pack(_SCAN.size, *where, *output, 0, _PAGE_IS_WRITTEN, 0, _PAGE_IS_WRITTEN)
        return int(fcntl.ioctl(self._descriptors.pagemap, _PAGEMAP_SCAN, bytearray(request)))

    def written(self) -> bool:
        """Return whether a page was written. Also True if unknown: the memory was remapped, or this is a fork."""
        try:
            return self not in _protected or bool(self._scan(0, 1)) or self._written
        except OSError:
            return True

    def __del__(self) -> None:
        with suppress(Exception):  # unmapped already, or the interpreter is exiting
            if self._descriptors is _descriptors() and not self._overlapping():
                span = struct.pack("2Q", self._start, self._end - self._start)
                fcntl.ioctl(self._descriptors.faults, _UFFDIO_UNREGISTER, span)


_protected: Final[weakref.WeakSet[_Pages]] = weakref.WeakSet()
_lock = threading.RLock()


def _after_fork() -> None:
    """Drop the inherited descriptors, which refer to the parent's memory."""
    global _lock
    _lock = threading.RLock()
    _protected.clear()
    _descriptors.cache_clear()


os.register_at_fork(after_in_child=_after_fork)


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
        self._address = address = address_of(view)
        self._edges = _edges(view)
        self._pages: _Pages | None = None
        start, end = address + -address % mmap.PAGESIZE, (address + self._size) // mmap.PAGESIZE * mmap.PAGESIZE
        descriptors = _descriptors()
        if descriptors is not None and not any(one.start < end and start < one.end for one in mapped_ranges()):
            with suppress(OSError):
                self._pages = _Pages(descriptors, start, end)

    def unchanged(self, view: memoryview) -> bool:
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
