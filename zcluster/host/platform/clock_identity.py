"""Whether two processes read the same monotonic clock."""

import ctypes
import sys
import time
from types import BuiltinFunctionType

from zcluster.host import platform
from zcluster.host.guest.unfaked import os


def clock_id() -> str:
    """Name the clock behind `time.monotonic_ns` by its boot and its time namespace; empty if it may be faked."""
    try:
        if not isinstance(time.monotonic_ns, BuiltinFunctionType) or _is_interposed():  # noqa: TID251
            return ""
        has_namespace = sys.platform == "linux" and "time" in os.listdir("/proc/self/ns")
        return f"{platform.boot_id()}/{os.stat('/proc/self/ns/time').st_ino if has_namespace else 0}"
    except OSError:
        return ""


def _is_interposed() -> bool:
    """Return whether a preloaded library, such as libfaketime, may stand in for the C library's clock."""
    if sys.platform != "linux":
        return bool(os.environ.get("DYLD_INSERT_LIBRARIES") or os.environ.get("LD_PRELOAD"))
    used, real = (ctypes.cast(ctypes.CDLL(name).clock_gettime, ctypes.c_void_p) for name in (None, "libc.so.6"))
    return used.value != real.value
