"""Measure the memory of other processes, and find the large values that only the garbage collector would free."""

import gc
import sys
from collections import Counter
from pathlib import Path
from types import FrameType

import psutil

LARGE_BYTES = 50_000


def peak_bytes(pid: int) -> int:
    """The most resident memory that a process has had. Only Linux records that; elsewhere, what it has now."""
    if sys.platform != "linux":
        return psutil.Process(pid).memory_info().rss
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10


def watch_garbage() -> None:
    """Free this process's garbage. From now on, the collector saves what it finds for `large_garbage`."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)


def large_garbage() -> dict[str, int]:
    """Stop watching. Count the large values that reference cycles have kept, by what has held them."""
    gc.collect()
    gc.set_debug(0)
    garbage = gc.garbage.copy()
    gc.garbage.clear()
    holders: Counter[str] = Counter()
    for holder in garbage:
        pending = gc.get_referents(holder)
        while pending:
            value = pending.pop()
            if isinstance(value, bytes | bytearray | str) and len(value) >= LARGE_BYTES:
                holders[repr(holder) if isinstance(holder, FrameType) else type(holder).__name__] += 1
            elif not gc.is_tracked(value):  # the collector does not list a tuple of plain values, for example
                pending += gc.get_referents(value)
    return dict(holders)
