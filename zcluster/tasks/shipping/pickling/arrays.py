"""Pickle NumPy arrays, as private copies or as views of their memory-mapped files.

                                     a `memmap` that writes to its file    any other array
    global                           the same file, mapped again           the same if it maps a file, else a copy
    argument of an initializer       the same file, mapped again           a writable copy
    argument of a task               the same file, read-only              a writable copy
    argument of an actor's method    a read-only copy                      a writable copy
    result; argument in a port       a writable copy                       a writable copy

A task that changes such a `memmap` may mean the file or a private copy, so the change fails. While a process holds a
read-only argument, its errors and its death explain that (`tasks.hints`).

A `policy` overrides the rows of arguments and results; the joblib backend sets one. NumPy is used only if the program
has loaded it.

A global array over a `multiprocessing.Array` or a `SharedMemory` stays shared too. A global view of an anonymous `mmap`
is copied, with a warning.
"""

import mmap
import os
import sys
import warnings
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any, Final, NamedTuple

from zcluster.host import platform
from zcluster.tasks import hints

policy: Final[ContextVar[Callable[[Any], Any] | None]] = ContextVar("array policy", default=None)
"""A reducer for the arrays in arguments and results, which replaces the rules above."""

READ_ONLY: Final = (
    "An argument is a numpy.memmap of {}, which arrives read-only. If the code needs a writable array, pass "
    "numpy.array(values) for a private copy. To write to the file, pass its name and open it there"
)
NAMES_SHOWN_MAX: Final = 3
UNKNOWN_FILE: Final = (
    "this system does not tell which file is behind a memory-mapped array, so tasks get a copy and their writes are "
    "lost. Use numpy.memmap with the name of a file that exists"
)


class MappedFile(NamedTuple):
    """The file behind a shared mapping. `origin` is the address that the file's first byte has, or would have."""

    path: str
    inode: int
    origin: int
    writable: bool


_files: Final[weakref.WeakKeyDictionary[mmap.mmap, MappedFile | None]] = weakref.WeakKeyDictionary()
_read_only: Final[dict[int, str]] = {}
"""The names of the files of the read-only arguments that this process holds, by the `id` of `_owner_of` each."""


def reduce_copy(array: Any) -> Any:
    """Reduce an array to a writable copy. Protocol 5 alone would keep a read-only array read-only."""
    if not array.flags.writeable:
        array = array.copy(order="K")
    return array.__reduce_ex__(5)


def reduce_result(array: Any) -> Any:
    """Reduce an array in a task's result to a copy, unless a `policy` is set."""
    return (policy.get() or reduce_copy)(array)


def reduce_argument(array: Any) -> Any:
    """Reduce an array in a task's arguments like a result, but a `memmap` that writes to its file as read-only."""
    if policy.get() is not None or not (name := _guarded_name(array)):
        return reduce_result(array)
    file = mapped_file(array, warns=False)
    if file is None:
        return reduce_method_argument(array)
    return open_read_only, (reduce_mapped(array, file._replace(writable=False))[1], name)


def reduce_method_argument(array: Any) -> Any:
    """Like `reduce_argument`, but always copy, because an actor may keep its argument and must not see it change."""
    name = _guarded_name(array)
    return (hold_read_only, (array.copy(order="K"), name)) if name else reduce_copy(array)


def reduce_initializer_argument(array: Any) -> Any:
    """Reduce a `memmap` that writes to its file like a global, and any other array to a copy."""
    file = mapped_file(array) if _guarded_name(array) else None
    return reduce_copy(array) if file is None else reduce_mapped(array, file)


@contextmanager
def reducing_with(reducer: Callable[[Any], Any]) -> Iterator[None]:
    """Make `reducer` the `policy` for a block, unless one is set."""
    token = policy.set(policy.get() or reducer)
    try:
        yield
    finally:
        policy.reset(token)


def _guarded_name(array: Any) -> str:
    """Name the file of a `memmap` that writes to it, or that has arrived read-only. Return "" for any other array."""
    if type(array) is not sys.modules["numpy"].memmap or not array.size:
        return ""
    if array.flags.writeable and getattr(array, "mode", None) in ("r+", "w+"):
        return str(array.filename or "a file without a name")
    return _read_only.get(id(_owner_of(array)), "")


def _owner_of(array: Any) -> Any:
    """Return the object that a `memmap` shares with its views: the mapping, or the first array of a copy."""
    while type(array.base) is type(array):
        array = array.base
    mapping = getattr(array, "_mmap", None)
    return array if mapping is None else mapping


def open_read_only(view: tuple[Any, ...], name: str) -> Any:
    """Load a task's argument, given the arguments of `open_mapped`."""
    return hold_read_only(open_mapped(*view), name)


def hold_read_only(array: Any, name: str) -> Any:
    """Make a loaded argument read-only, and keep the hint about it for as long as it or a view of it exists."""
    array.flags.writeable = False
    owner, is_new = _owner_of(array), name not in _read_only.values()
    _read_only[id(owner)] = name
    weakref.finalize(owner, _forget_read_only, id(owner)).atexit = False
    if is_new:
        _update_hint()
    return array


def _forget_read_only(key: int) -> None:
    if _read_only.pop(key) not in _read_only.values():
        _update_hint()


def _update_hint() -> None:
    names = sorted(set(_read_only.copy().values()))[:NAMES_SHOWN_MAX]
    hints.replace(READ_ONLY.format(" and ".join(names)) if names else "")


def reduce_global(array: Any) -> Any:
    """Reduce an array in a global: to the same view if it maps a file, or else as NumPy does."""
    file = mapped_file(array)
    if file is None:
        return array.__reduce_ex__(5)
    return reduce_mapped(array, file)


def mapped_file(array: Any, *, warns: bool = True) -> MappedFile | None:
    """Return the file whose shared mapping holds the array's data, if another process can open it.

    Args:
        warns: warn if writes were meant to be shared, and the system does not tell the file.
    """
    owner = _mapping_of(array.base)
    if owner is None or not array.size or array.dtype.hasobject:
        return None
    known = _files.get(owner)
    is_replaced = known is not None and _inode(known.path) != known.inode
    if owner not in _files or is_replaced:
        _files[owner] = _find_file(array, warns)
    return _files[owner]


def _mapping_of(owner: Any) -> mmap.mmap | None:
    """Follow the owners of a view's data to a mapping. A `ctypes` object keeps its buffer among its `_objects`."""
    while owner is not None and not isinstance(owner, mmap.mmap):
        if hasattr(type(owner), "_b_base_"):
            kept = owner._objects.values() if type(owner._objects) is dict else [owner._objects]
            buffer = next((one for one in kept if type(one) is memoryview), None)
            owner = buffer if owner._b_base_ is None else owner._b_base_
        elif type(owner) is memoryview:
            owner = owner.obj
        else:
            owner = getattr(owner, "base", None)
    return owner


def loses_sharing(value: Any) -> bool:
    """Return whether a global is a writable view of shared memory, of which a task would get a copy."""
    if hasattr(type(value), "_b_base_"):  # of `ctypes`; `multiprocessing` wraps those that it can send
        if _mapping_of(value) is None or hasattr(value, "_wrapper"):
            return False
        ranges = platform.mapped_ranges()
        if ranges is None:
            return True
        address = sys.modules["ctypes"].addressof(value)
        return any(one.shared and one.writable and one.start <= address < one.end for one in ranges)
    if type(value) is not getattr(sys.modules.get("numpy"), "ndarray", None) or _mapping_of(value.base) is None:
        return False
    if not value.flags.writeable or mapped_file(value) is not None:
        return False
    address = value.__array_interface__["data"][0]
    ranges = platform.mapped_ranges() or []  # without them, `mapped_file` has warned
    return any(one.shared and one.name.startswith("/dev/zero") and one.start <= address < one.end for one in ranges)


def _inode(path: str) -> int | None:
    try:
        return os.stat(path).st_ino
    except OSError:
        return None


def _find_file(array: Any, warns: bool) -> MappedFile | None:
    """Ask the kernel, which also knows files that were renamed, deleted or opened by descriptor."""
    address = array.__array_interface__["data"][0]
    ranges = platform.mapped_ranges()
    if ranges is None:
        return _file_of_memmap(array, warns)
    for mapped in ranges:
        if mapped.start <= address < mapped.end and mapped.shared:
            path = platform.path_of_mapping(mapped)
            inode = _inode(path)
            if inode is not None:
                return MappedFile(path, inode, mapped.start - mapped.offset, mapped.writable)
    return None


def _file_of_memmap(array: Any, warns: bool) -> MappedFile | None:
    """Ask the `numpy.memmap` that an array is a view of."""
    root = array
    while hasattr(root.base, "base"):
        root = root.base
    mode = getattr(root, "mode", "r+" if root.flags.writeable else "r")
    path = getattr(root, "filename", None)
    if mode != "c" and path is not None:  # "c" is copy-on-write, which shares no writes
        inode = _inode(path)
        if inode is not None and _is_open(path):
            origin = root.__array_interface__["data"][0] - root.offset
            return MappedFile(os.fspath(path), inode, origin, writable=mode != "r")
    if warns and mode not in ("c", "r"):
        warnings.warn(UNKNOWN_FILE, RuntimeWarning, stacklevel=1)
    return None


def _is_open(path: str) -> bool:
    """Whether this process has a file open, as `mmap` does. If not, the name has been given to another file."""
    for descriptor in os.listdir(platform.DESCRIPTORS):
        with suppress(OSError):
            if os.path.samestat(os.fstat(int(descriptor)), os.stat(path)):
                return True
    return False


def reduce_mapped(array: Any, file: MappedFile) -> Any:
    """Reduce an array to the same view of the same file."""
    first = array.__array_interface__["data"][0] - file.origin
    reaches = [(length - 1) * stride for length, stride in zip(array.shape, array.strides, strict=True)]
    start = first + sum(reach for reach in reaches if reach < 0)
    size = sum(map(abs, reaches)) + array.itemsize
    mode = "r+" if file.writable and array.flags.writeable else "r"
    layout = array.shape, array.dtype, first - start, array.strides
    return open_mapped, (type(array), file.path, file.inode, mode, start, size, layout)


def open_mapped(kind: Any, path: str, inode: int, mode: Any, start: int, size: int, layout: tuple[Any, ...]) -> Any:
    """Map the view that `reduce_mapped` described.

    Raises:
        FileNotFoundError: The file does not exist.
    """
    import numpy

    if _inode(path) != inode:
        raise FileNotFoundError(
            f"the memory-mapped file {path} is gone; keep it until the tasks that use it have ended"
        )
    region = numpy.memmap(path, numpy.uint8, mode, start, size)
    shape, dtype, offset, strides = layout
    array = numpy.ndarray.__new__(kind, shape, dtype, region, offset, strides)
    if kind is numpy.memmap:
        vars(array).update(vars(region))  # the file's name, the mode and the mapping
    return array
