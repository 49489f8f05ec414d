"""Send a large array that many calls share to each worker only once, yet give each call a private copy.

A worker keeps the data in a file in memory. Each call maps that file copy-on-write.
"""

import pickle
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from zcluster.host import platform
from zcluster.host.guest.unfaked import os
from zcluster.tasks.shared_files import private_copy, write_parts
from zcluster.tasks.shipping.pickling import arrays


@dataclass
class _Sighting:
    array: weakref.ref[Any]
    task: int
    handle: Any = None


class RepeatedArrays:
    """Detects arrays that are passed to several tasks. Such an array must not change while this object lives.

    Args:
        scatter: sends a value to the workers once and returns its handle.
        bytes_min: smaller arrays travel with each task.
    """

    def __init__(self, scatter: Callable[[Any], Any], bytes_min: float) -> None:
        self._scatter = scatter
        self._bytes_min = bytes_min
        self._sightings: dict[int, _Sighting] = {}

    def reduce(self, task: int, array: Any) -> Any:
        """Return the pickle reduction of an array among the arguments of task number `task`."""
        if array.nbytes <= self._bytes_min or array.dtype.hasobject:
            return arrays.reduce_copy(array)
        sightings, key = self._sightings, id(array)
        sighting = sightings.get(key)
        if sighting is None:
            sighting = sightings[key] = _Sighting(weakref.ref(array, lambda _: sightings.pop(key, None)), task)
        if sighting.task == task:
            return arrays.reduce_copy(array)
        order = "F" if array.flags.f_contiguous else "C"
        if sighting.handle is None:
            sighting.handle = self._scatter(_Outgoing(array.ravel(order).view("u1").data))
        return _open_array, (sighting.handle, array.shape, array.dtype, order)


class _Outgoing:
    """Wraps an array's data for sending. Unpickling it produces a `_MemoryFile` with that data."""

    def __init__(self, data: memoryview) -> None:
        self._data = data

    def __reduce__(self) -> tuple[Any, ...]:
        return _MemoryFile, (pickle.PickleBuffer(self._data),)


class _MemoryFile:
    def __init__(self, data: bytes | bytearray) -> None:
        self.descriptor = platform.memory_file("zcluster-array")
        weakref.finalize(self, os.close, self.descriptor).atexit = False
        (self.size,) = write_parts(self.descriptor, [data])


def _open_array(file: _MemoryFile, shape: tuple[int, ...], dtype: Any, order: Any) -> Any:
    import numpy

    return numpy.ndarray(shape, dtype, private_copy(file.descriptor, file.size), order=order)
