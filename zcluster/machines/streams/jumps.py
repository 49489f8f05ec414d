"""Where a stream ended at each jump of the revision, and the bookmarks that this protects. Pure.

    offsets    0  1  2 | 3  4 | 5        the stream ended at 3 when the revision jumped to A, and at 5 when it
    origin     0  0  0 | A  A | B        jumped to B

A rollback may lose a stream's last records, and new records then get their offsets. The *origin* of a record is the
revision of its stream's last jump before the append, or 0. Revisions and stream ids are never used twice. So an id, an
offset and an origin name one record, as an index and a term name one entry of Raft's log, and a stream that has that
record also has the same ones before it.

Clients import this module too.
"""

import re
from typing import Final, NamedTuple

_BOOKMARK: Final = re.compile(r"(-1|[0-9]{1,18}):([0-9]{1,18}):([0-9]{1,18})")


class Jump(NamedTuple):
    """The stream ended at `end` when the store went on from `revision`, at the log time `time_ms`."""

    end: int
    revision: int
    time_ms: int


Jumps = tuple[Jump, ...]
"""Oldest first, with rising ends."""


def with_jump(jumps: Jumps, jump: Jump, first: int) -> Jumps:
    """Add a jump, and drop those that are the origin of no record from `first - 1` on."""
    kept = [*(earlier for earlier in jumps if earlier.end < jump.end), jump]
    while len(kept) > 1 and kept[1].end < first:
        del kept[0]
    return tuple(kept)


def origin_of(jumps: Jumps, offset: int) -> int:
    """Return the origin of the record at an offset.

    >>> [origin_of((Jump(3, 700, 0), Jump(5, 900, 0)), offset) for offset in (-1, 2, 3, 4, 5)]
    [0, 0, 700, 700, 900]
    """
    for jump in reversed(jumps):
        if jump.end <= offset:
            return jump.revision
    return 0


class Bookmark(NamedTuple):
    """The position after one record. Its text is `Reader.position`, and the id of the gateway's events.

    Attributes:
        offset: That of the record, or -1 at the beginning of the stream.
    """

    offset: int
    stream_id: int
    origin: int

    def __str__(self) -> str:
        return f"{self.offset}:{self.stream_id}:{self.origin}"

    def is_lost(self, jumps: Jumps) -> bool:
        """Return whether a stream with these jumps has another record at this offset."""
        return origin_of(jumps, self.offset) != self.origin

    @classmethod
    def before(cls, offset: int, stream_id: int, jumps: Jumps) -> Bookmark:
        """Return the position from which a reader goes on at this offset."""
        return cls(offset - 1, stream_id, origin_of(jumps, offset - 1))

    @classmethod
    def parse(cls, text: str) -> Bookmark | None:
        """Return the bookmark with this text, or None if there is none."""
        match = _BOOKMARK.fullmatch(text)
        if match is None:
            return None
        return cls(*map(int, match.groups()))
