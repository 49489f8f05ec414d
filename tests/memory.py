"""Measure the memory of other processes."""

import sys
from pathlib import Path

import psutil


def peak_bytes(pid: int) -> int:
    """The most resident memory that a process has had. Only Linux records that; elsewhere, what it has now."""
    if sys.platform != "linux":
        return psutil.Process(pid).memory_info().rss
    return int(Path(f"/proc/{pid}/status").read_text().partition("VmHWM:")[2].split()[0]) << 10
