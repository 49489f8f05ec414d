"""A short summary of a log's content, by which two replicas find out that they hold different entries. Pure.

A leader proposes only one entry for an index, so two logs can part only where a leadership begins. A `History`
therefore keeps the checksums of each entry without frames, such as a leader's no-op, and of the entry after it, which
carries that leader's wall time.

    index    1      2  3  4  5      6  7
    n1       no-op  a  .  .  no-op  x  .
    n3       no-op  a  .  .  .      .        n3 has no checksum at 5, so its entry there is not a no-op

A checksum covers no term: two histories may use the same term, and Paxos holds one value under several ballots.

Not here: what a replica does about a difference (`node.histories`).
"""

from collections.abc import Iterable
from typing import Final

from zcluster.base.checksum import crc32
from zcluster.base.types import CHECKSUM, KIND_FRAMES, NEVER, Entry, History, Index, SnapshotMeta, StoredEntry

CHECKSUMS_MAX: Final = 128


def history_of(checkpoint: SnapshotMeta | None) -> History:
    """Return a checkpoint's history. If it has none, it is also unknown whether the next entry needs a checksum."""
    if checkpoint is None or not checkpoint.index:
        return History(1, 0)
    return checkpoint.history or History(checkpoint.index + 2, checkpoint.index)


def extended(history: History, entries: Iterable[Entry], up_to: Index = NEVER) -> History:
    """Return the history after those of the ascending `entries` that continue it without a gap."""
    first, last, checksums = history.first, history.last, history.checksums
    previous_kind = CHECKSUM.unpack(checksums[-CHECKSUM.size :])[1] if checksums else KIND_FRAMES
    for entry in entries:
        if entry.index != last + 1 or last >= up_to:
            continue
        last = entry.index
        if entry.kind != KIND_FRAMES or previous_kind != KIND_FRAMES:
            previous_kind = entry.kind
            checksum = entry.checksum if isinstance(entry, StoredEntry) else crc32(entry.data)
            checksums += CHECKSUM.pack(last, entry.kind, checksum)
            if len(checksums) > CHECKSUMS_MAX * CHECKSUM.size:
                first = CHECKSUM.unpack_from(checksums)[0] + 1
                checksums = checksums[CHECKSUM.size :]
    return History(first, last, checksums)


def first_difference(one: History, other: History) -> Index:
    """Return the first index that both histories cover and at which they differ, or 0."""
    if one.checksums == other.checksums:
        return 0
    covered = range(max(one.first, other.first), min(one.last, other.last) + 1)
    unmatched = set(CHECKSUM.iter_unpack(one.checksums)) ^ set(CHECKSUM.iter_unpack(other.checksums))
    return min((index for index, _, _ in unmatched if index in covered), default=0)
