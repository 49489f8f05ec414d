"""A replica's gauge: a small file that it maps into memory and writes, and that its callers map and read.

    | load u64 | SLOTS marks, u64 each |

`load` is the number of unanswered calls, so that callers in different processes can balance together. A mark names a
call that has begun, and stays at least until the answer has left the process. So after a replica's death, a caller
knows exactly which of its calls have not begun, without a message for each start.

The file lies beside the actor's socket file, and the router removes both. A caller's mapping outlasts that.
"""

from __future__ import annotations

import mmap
import os
import sys
from typing import Final

from zcluster.base.permissions import share
from zcluster.tasks.protocol import LOST

HANDED_BACK: Final = LOST
"""The status of the reply to a call that a draining replica has not accepted."""
SLOTS: Final = 4095
_BYTES: Final = 8 * (1 + SLOTS)


def path_of(socket_directory: str, actor_id: str) -> str:
    """See `actor_files.remove_sockets`."""
    return f"{socket_directory}/actor-{actor_id}-gauge"


def mark_of(pid: int, number: int) -> int:
    """Name a call. Should two calls ever get one mark, the one that has not begun counts as begun, which is safe."""
    return (pid & 0xFFFFFF) << 40 | number & 0xFFFFFFFFFF


class GaugeFile:
    """The mapping of a gauge. `words` is the load, followed by the marks. Raises: OSError."""

    def __init__(self, path: str, *, create: bool = False) -> None:
        with open(path, "w+b" if create else "rb") as file:
            if create:
                file.write(bytes(_BYTES))  # a sparse file would crash the process on a full disk
                file.flush()
                share(path)
            elif os.fstat(file.fileno()).st_size < _BYTES:
                raise FileNotFoundError(f"{path} is incomplete")
            self._map = mmap.mmap(file.fileno(), _BYTES, access=mmap.ACCESS_WRITE if create else mmap.ACCESS_READ)
        self.words = memoryview(self._map).cast("Q")

    def load(self) -> int:
        return self.words[0]

    def has_begun(self, mark: int) -> bool:
        pattern, offset = mark.to_bytes(8, sys.byteorder), 7
        while (offset := self._map.find(pattern, offset + 1)) > 0:
            if offset % 8 == 0:
                return True
        return False
