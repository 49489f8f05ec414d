"""What a cluster's directory remembers of the history that it writes, so that it never continues another one.

There is one file for each target. It is synced before the target gets anything that it must vouch for.
"""

import hashlib
import zlib
from collections.abc import Sequence
from typing import Final

import msgspec

from zcluster.admin.archive.format import Head
from zcluster.base.types import KIND_FRAMES, Entry, Index

HASHED_BYTES: Final = 16 << 10


class Anchor(msgspec.Struct, frozen=True):
    """Identifies a log by the digests of its last entries, from `first` on.

    No-ops look alike, so it reaches back to an entry with frames, which has a time and session ids. It ignores epochs,
    since Paxos replicas may hold one entry under different ballots.
    """

    first: Index = 1
    digests: tuple[str, ...] = ()

    @property
    def last(self) -> Index:
        return self.first + len(self.digests) - 1

    def extended(self, entries: Sequence[Entry]) -> Anchor:
        """Return the anchor after the entries that follow this one."""
        digests: tuple[str, ...] = ()
        for entry in reversed(entries):
            digests = (entry_digest(entry), *digests)
            if entry.kind == KIND_FRAMES:
                return Anchor(entry.index, digests)
        return Anchor(self.first, self.digests + digests)


def entry_digest(entry: Entry) -> str:
    """Identify an entry. Of a large one, SHA-256 covers only the start, which has its time and a session id."""
    digest = hashlib.sha256(entry.data[:HASHED_BYTES]).hexdigest()
    return digest if len(entry.data) <= HASHED_BYTES else f"{digest}-{len(entry.data)}-{zlib.crc32(entry.data)}"


def has_digest(entry: Entry, digest: str) -> bool:
    """Compare an entry with a digest. Ledgers of 0.6.0 have the SHA-256 of the whole entry."""
    return digest == entry_digest(entry) or digest == hashlib.sha256(entry.data).hexdigest()


class Tip(msgspec.Struct, frozen=True):
    """An end of the history: its anchor, and the digest of the last log in its chain."""

    anchor: Anchor
    digest: str = ""


class Ledger(msgspec.Struct, kw_only=True):
    """The private notes of a history's writer.

    Attributes:
        owner: identifies the cluster's directory, and differs in a copy of it.
        tips: where the history may end: the last known end, then those of uploads whose outcome is unknown.
        write_index: of the last write that was fetched.
        running_ms: for how long archivers have run. Unlike the wall clock, this never jumps ahead.
        added_at: `running_ms` at which each base was added, by name. A base that was found damaged is left out.
        release: the versions of zcluster and of the cluster at the newest base.
        head: a recent copy, which replaces a lost one.
        damage: what was lost, until a new base has made up for it.
        reads_at: `running_ms` from which an audit may read objects back again.
        continues: see `Head`.
    """

    owner: str
    history: str
    started_ms: int
    tips: list[Tip] = []
    write_index: Index = 0
    running_ms: int = 0
    added_at: dict[str, int] = {}
    release: str = ""
    head: Head | None = None
    damage: str = ""
    reads_at: int = 0
    continues: tuple[str, ...] = ()
