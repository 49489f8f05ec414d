"""A replica's records of the files that its services own: unwritten files, and requests to read files. Pure.

The loop performs these writes and reads through `keeper.NodeFiles`.
"""

from collections.abc import Callable, Iterable, Sequence
from typing import Final, NamedTuple

from zcluster.base.owned_files import NewFile, OwnedFile, ReadAt
from zcluster.errors import Busy
from zcluster.node.requests import Waiter

UNWRITTEN_BYTES_MAX: Final = 32 << 20
"""While more than this many bytes wait to be written, the replica applies no entries and refuses writes.

Above half of this limit, a leader delays new writes, and a follower leaves committed entries unapplied in its log.
Because of this backpressure, the limit is reached only if the disk fails, or if the entries that were already in flight
are large.
"""


class FileRead(NamedTuple):
    """A request whose answer comes from a file.

    Attributes:
        answer: Returns the encoded result. It runs in another thread, and runs again if the file had to be repaired. So
            it must use nothing but its argument and immutable values.
        remedy: Advice on how to continue without the file. It is appended to the error message if no node has an intact
            copy.
    """

    waiter: Waiter
    file: OwnedFile
    answer: Callable[[ReadAt], bytes]
    remedy: str


class UnwrittenFiles:
    """The files that applied entries have created and that are not durable yet.

    Attributes:
        parts: The content of each file.
        is_behind: Whether the files' total size exceeds half of `bytes_max`.
        is_full: Whether their total size exceeds `bytes_max`.
        failure: The reason why the last write failed. A successful write clears it.
    """

    def __init__(self, bytes_max: int = UNWRITTEN_BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self.parts: dict[OwnedFile, Sequence[bytes]] = {}
        self.size_bytes = 0
        self.is_behind = self.is_full = False
        self.failure: str | None = None

    def add(self, created: Iterable[NewFile]) -> None:
        for file, parts in created:
            if file not in self.parts:
                self.parts[file] = parts
                self._count(file.size_bytes)

    def written(self, file: OwnedFile) -> None:
        """Release the content of a file that is durable now, and clear `failure`."""
        self.failure = None
        if self.parts.pop(file, None) is not None:
            self._count(-file.size_bytes)

    def refusal(self) -> Busy:
        """Return the error for a write that arrives while `is_full`."""
        if self.failure is not None:
            return Busy(f"writes are paused, because the node cannot write its files: {self.failure}")
        return Busy(f"the disk is behind: {self.size_bytes >> 20} MiB of records are waiting to be written")

    def _count(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        self.is_behind = 2 * self.size_bytes > self.bytes_max
        self.is_full = self.size_bytes > self.bytes_max
