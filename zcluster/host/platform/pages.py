"""Detect writes to pages of memory without reading them.

Linux 6.7 and later can write-protect pages and lift the protection at the first write, without a signal or a handler
(`userfaultfd` in asynchronous mode); the `PAGEMAP_SCAN` ioctl then lists the pages that were written.
"""

import ctypes
import functools
import struct
import threading
import weakref
from contextlib import suppress
from typing import Final, NamedTuple

from zcluster.host import platform
from zcluster.host.guest.leaving import after_last_client
from zcluster.host.guest.unfaked import fcntl, os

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


class _Descriptors(NamedTuple):
    faults: int
    pagemap: int


@functools.cache
def _descriptors() -> _Descriptors | None:
    """Open the kernel's interfaces, or return None if it cannot track writes."""
    number = None if platform.PORTABLE else _USERFAULTFD.get(os.uname().machine)
    faults = -1 if number is None else ctypes.CDLL(None).syscall(number, os.O_CLOEXEC | _USER_MODE_ONLY)
    if faults < 0:
        return None
    try:
        fcntl.ioctl(faults, _UFFDIO_API, bytearray(_API))
        return _Descriptors(faults, os.open("/proc/self/pagemap", os.O_RDONLY))
    except OSError:
        os.close(faults)
        return None


class Pages:
    """A range of whole pages that are write-protected."""

    def __init__(self, descriptors: _Descriptors, start: int, end: int) -> None:
        """Protect the pages from `start` to `end`.

        Raises:
            OSError: The kernel refuses to register or protect the range.
        """
        self._descriptors, self._start, self._end = descriptors, start, end
        self._written = False
        with _lock:
            for other in self._overlapping():  # protecting the pages again would hide earlier writes from these
                other._written = other.written()
            request = struct.pack("4Q", start, end - start, _MODE_WRITE_PROTECT, 0)
            fcntl.ioctl(descriptors.faults, _UFFDIO_REGISTER, bytearray(request))
            self._scan(_PROTECT_MATCHING, 0)
            _protected.add(self)

    def _overlapping(self) -> list[Pages]:
        return [one for one in _protected if one is not self and one._start < self._end and self._start < one._end]

    def _scan(self, flags: int, limit: int) -> int:
        """Count the ranges of written pages, up to `limit`. With _PROTECT_MATCHING, protect all of them instead."""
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
                self.unregister()

    def unregister(self) -> None:
        span = struct.pack("2Q", self._start, self._end - self._start)
        fcntl.ioctl(self._descriptors.faults, _UFFDIO_UNREGISTER, span)


_protected: Final[weakref.WeakSet[Pages]] = weakref.WeakSet()
_lock = threading.RLock()


def _after_fork() -> None:
    """Drop the inherited descriptors, which refer to the parent's memory."""
    global _lock
    _lock = threading.RLock()
    _protected.clear()
    _descriptors.cache_clear()


os.register_at_fork(after_in_child=_after_fork)


@after_last_client
def _unprotect_all() -> None:
    """Stop watching all pages. They count as written from now on."""
    with _lock:
        for pages in list(_protected):
            _protected.discard(pages)
            with suppress(OSError):  # unmapped already
                pages.unregister()


def protect(start: int, end: int) -> Pages | None:
    """Track writes to whole pages. Return None if the kernel cannot, or if other processes can write to them."""
    if (descriptors := _descriptors()) is None or (ranges := platform.mapped_ranges()) is None:
        return None
    if not any(one.start < end and start < one.end for one in ranges):
        with suppress(OSError):
            return Pages(descriptors, start, end)
    return None
