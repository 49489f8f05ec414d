"""The job that `jobs.py` gives to every queue. The job only notes its start, in a file that is not synced."""

from __future__ import annotations

import asyncio
import os
import struct
import time
from pathlib import Path
from typing import NamedTuple

_NOTE = struct.Struct("<qq")
PATIENCE_S = 60.0
OVERLAP, WAIT_S = 100, 0.05


class Start(NamedTuple):
    pid: int
    at_ns: int  # on the monotonic clock, which all processes share


def probe(path: str, hold: bool = False) -> None:
    """Note the start in the file `path`. With `hold`, run until killed."""
    notes = os.open(path, os.O_WRONLY | os.O_APPEND)
    os.write(notes, _NOTE.pack(os.getpid(), time.monotonic_ns()))
    os.close(notes)
    if hold:
        time.sleep(3600)


async def wait_and_probe(path: str) -> None:
    """Stand for a job that calls another service."""
    await asyncio.sleep(WAIT_S)
    probe(path)


class Starts:
    """Reads the notes of the jobs that were given `path`."""

    def __init__(self, directory: Path) -> None:
        self._file = directory / "starts"
        self._file.touch()
        self.path = str(self._file)

    def count(self) -> int:
        return self._file.stat().st_size // _NOTE.size

    def read(self) -> list[Start]:
        return [Start(*fields) for fields in _NOTE.iter_unpack(self._file.read_bytes())]

    def per_s(self, begin_ns: int, seconds: float) -> float:
        """Return the rate of the starts in a stretch of time."""
        return sum(0 <= start.at_ns - begin_ns < seconds * 1e9 for start in self.read()) / seconds

    def reach(self, count: int, seconds: float) -> bool:
        """Wait until `count` jobs have started, and return whether they did so within `seconds`."""
        give_up = time.monotonic() + seconds
        while self.count() < count and time.monotonic() < give_up:
            time.sleep(0.02)
        return self.count() >= count

    def require(self, count: int) -> None:
        if not self.reach(count, PATIENCE_S):
            raise RuntimeError(f"only {self.count()} of {count} jobs started within {PATIENCE_S:.0f} s")
