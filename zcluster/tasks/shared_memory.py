"""Three lock-free ways for the router, workers and runners to share memory. No process ever waits for another here.

    a word           an aligned 64-bit number, which the processor reads and writes atomically
    `SharedRecord`   several words that are read and written together (a seqlock)
    `Gate`           a revocation flag: two words that decide whether a process may begin a piece of work

Each word or record has one writer at a time, except for the totals of loaned tasks (`running`), which tolerate a race.
A writer may stop or die at any point. The only reordering on x86 is that a load may overtake an earlier store, so on
x86 only a `Gate` needs memory fences. Arm may reorder all accesses, so on Arm a `SharedRecord` needs fences too.

Two other kinds of file are shared, and neither needs a `SharedRecord`. The gauge of a service's replica consists of
independent words. In the change table (`cached_reads`), the slots are independent words too, and the cells have a
checksum because they have several writers.
"""

import mmap
from typing import Final

from zcluster.host import platform

WORD_BYTES: Final = 8
_BEING_WRITTEN: Final = 1 << 62
"""The stamp of an unfinished write."""
_READS_MAX: Final = 16


class SharedMemory:
    """A mapping of the start of a file, as `bytes` and as `words`.

    Raises:
        OSError: The file cannot be mapped.
        ValueError: The file is too short.
    """

    def __init__(self, descriptor: int, size: int, *, writable: bool = True) -> None:
        self.bytes = mmap.mmap(descriptor, size, access=mmap.ACCESS_WRITE if writable else mmap.ACCESS_READ)
        self.words = memoryview(self.bytes).cast("Q")

    def close(self) -> None:
        self.words.release()
        self.bytes.close()


def keep_order() -> None:
    """Keep this process's stores from being reordered with each other, and likewise its loads."""
    if platform.REORDERS_STORES:
        platform.fence()


class SharedRecord:
    """A seqlock: bytes that are read and written atomically, guarded by a word that each write changes (the *stamp*).

    The writer invalidates the stamp, writes the content, and sets the new stamp. So a reader that sees the same valid
    stamp before and after reading the content has the content of one complete write. If the writer dies in the middle
    of a write, readers find no record.

    Args:
        stamp_at, content_at: the positions of the stamp and the content in `memory`, counted in words.
    """

    def __init__(self, memory: SharedMemory, stamp_at: int, content_at: int) -> None:
        self._words = memory.words
        self._bytes = memory.bytes
        self._stamp_at = stamp_at
        self._start = content_at * WORD_BYTES

    def write(self, stamp: int, content: bytes) -> None:
        self._words[self._stamp_at] = _BEING_WRITTEN
        if platform.REORDERS_STORES:  # `keep_order`, without the cost of a call for each task
            platform.fence()
        self._bytes[self._start : self._start + len(content)] = content
        if platform.REORDERS_STORES:
            platform.fence()
        self._words[self._stamp_at] = stamp

    def read(self, size: int) -> tuple[int, bytes] | None:
        """Return the stamp and the content, or None while a write is unfinished. The stamp 0 means no content."""
        for _ in range(_READS_MAX):
            stamp = self._words[self._stamp_at]
            keep_order()
            content = self._bytes[self._start : self._start + size]
            keep_order()
            if stamp != _BEING_WRITTEN and self._words[self._stamp_at] == stamp:
                return stamp, content
        return None


class Gate:
    """A revocation flag, by which one process revokes the work that another has not begun, without needing a reply.

    Each piece of work has an increasing sequence number, its *ticket*. The pieces come in groups, and a group is
    identified by its first sequence number.

        enter:  reached = ticket;  fence;  begin only if closed < group
        close:  closed = group;    fence;  revoke the tickets above reached

    Each side writes its own word before it reads the other's, so at least one side sees the other's write (Dekker's
    algorithm). Hence no piece is both begun and revoked. If each side sees the other's write, the piece is neither
    begun nor revoked, and the two processes must resolve that with a message.

    Args:
        reached_at, closed_at: the positions of the words `reached` and `closed` in `memory`, counted in words.
    """

    def __init__(self, memory: SharedMemory, reached_at: int, closed_at: int) -> None:
        self.words = memory.words
        self.reached_at = reached_at
        self.closed_at = closed_at

    def enter(self, ticket: int, group: int) -> bool:
        """Record that the work with the sequence number `ticket` has been reached, and return whether it may begin."""
        if platform.REORDERS_STORES:  # a process that sees this ticket must also see all earlier writes
            platform.fence()
        self.words[self.reached_at] = ticket
        platform.fence()
        return self.words[self.closed_at] < group

    def close(self, group: int) -> int:
        """Forbid further work of this and all earlier groups. Return the last sequence number that may have begun."""
        self.words[self.closed_at] = group
        platform.fence()
        return self.reached()

    def reached(self) -> int:
        ticket = self.words[self.reached_at]
        keep_order()
        return ticket

    def closed(self) -> int:
        return self.words[self.closed_at]

    def reopen(self, reached: int) -> None:
        """Reset the flag for a new series of sequence numbers. Call this only while no process can call `enter`."""
        self.words[self.reached_at] = reached
        self.words[self.closed_at] = 0
