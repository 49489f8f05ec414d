"""Evidence outside a data directory, by which a replica notices that its files are an older copy.

    <cluster>/witness/<replica id>            a copy of the replica's sync watermark, which its log keeps up to date,
                                              and after it the file's own inode number
    <cluster>/witness/<replica id>.together   the witnesses of the peers that were put back together with it
    <cluster>/witness/<replica id>.partial    the same, if its files in a copy of the cluster were damaged
    <cluster>/witness/<replica id>.loss       its last incarnation before the cluster may have given up committed writes

An older copy is consistent in itself, but lacks votes and entries that the replica has acknowledged. The witness gives
the vote back. The entries must come from a leader, so the replica starts in repair mode.

If so many replicas were put back that the others cannot elect a leader, nothing would ever repair them. They then start
as *suspect*, as after a power cut: the next election needs every voter, and so finds whatever any disk still holds.
The first of them to start ceases to look older. So it leaves a note, by which the others reach the same decision.

A copy from before such a loss may hold commits that the cluster has since replaced. No repair would remove them, so it
is refused, unless all replicas are put back from before it.

A witness in its place is never ahead of the log. One that is behind, missing or damaged proves less, and nothing false.

**A witness that was itself copied** may be ahead or behind, because a running cluster is copied file by file. It proves
of no replica that it is complete. So none waits for a repair, and each one without a clean stop starts as suspect. That
is also safe if the witness only looks copied, as after a remount that changes inode numbers: a suspect vote decides no
election that leaves out a voter.

Only the inode number shows that a witness was copied. A file's times prove nothing, because containers change the owner
or mode of every file at each start.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from zcluster.base.types import ReplicaId, Term
from zcluster.errors import StorageError
from zcluster.storage.checkpoint import replace_file
from zcluster.storage.disk import Disk
from zcluster.storage.record import WATERMARK_BYTES, SyncWatermark, WalState, encode_watermark
from zcluster.storage.wal import read_watermark

WITNESSES: Final = "witness"
_INODE_BYTES: Final = 16


class ForkedCopy(StorageError):
    """The files may belong to a history that the cluster has left."""

    REASON: Final = "its files are a copy from before a rollback or a power cut, and may hold abandoned writes"


def is_behind(found: SyncWatermark, witnessed: SyncWatermark) -> bool:
    """Return whether a log that ends at `found` lacks something that its replica had synced."""
    position = (found.state.incarnation, found.segment_id, found.end)
    return position < (witnessed.state.incarnation, witnessed.segment_id, witnessed.end)


class _Copy(NamedTuple):
    """A replica's older files, which end in `term`. `loss_term` is that of a loss which they predate."""

    witnessed: SyncWatermark
    term: Term
    loss_term: Term | None


def _share_history(copies: list[_Copy]) -> bool:
    """Return whether no copy is from after a loss that another one predates.

    A replica that kept its files during a rollback has noted no loss. Its term tells: a new history needs an election.
    """
    term = max((copy.term for copy in copies if copy.loss_term is None), default=0)
    return all(copy.loss_term is None or term <= copy.loss_term for copy in copies)


class Witness(msgspec.Struct, frozen=True, kw_only=True):
    """One replica's view of its cluster's witnesses.

    Attributes:
        digest: identifies the cluster.
        peers: the disk and the log's directory of every other voter.
        election_quorum: how many voters an election needs.
    """

    disk: Disk
    directory: Path
    replica: ReplicaId
    digest: bytes
    peers: Mapping[ReplicaId, tuple[Disk, Path]]
    election_quorum: int

    @property
    def path(self) -> Path:
        return self.directory / str(self.replica)

    def read(self) -> SyncWatermark | None:
        return read_watermark(self.disk, self.directory, self.digest, self.path.name)

    def is_copied(self) -> bool:
        """Return whether the witness's file was copied since the replica last ran. Release 0.8.0 noted no inode."""
        return self._noted_inode() not in (b"", self._inode())

    def adopt(self) -> None:
        """Note that the witness's file is the original from now on. The start's first watermark syncs that."""
        handle = self.disk.open(self.path)
        try:
            self.disk.pwritev(handle, [self._inode()], WATERMARK_BYTES)
        finally:
            self.disk.close(handle)

    def _inode(self) -> bytes:
        return self.disk.inode(self.path).to_bytes(_INODE_BYTES, "little")

    def _noted_inode(self) -> bytes:
        return self.disk.read(self.path)[WATERMARK_BYTES:]

    def is_in_whole_copy(self) -> bool:
        """Return whether the witness was copied, and all voters can join the first election."""
        return self.is_copied() and all(read_watermark(disk, wal, self.digest) for disk, wal in self.peers.values())

    def decide_live_copy(self, witnessed: SyncWatermark, end: SyncWatermark | None) -> bool:
        """Return whether the cluster was writing while it was copied. This replica's files end at `end`."""
        differs = end is not None and end != witnessed
        if not (differs or any(map(self._copy_if_older, self.peers)) or self._count_in_notes(witnessed)):
            return False
        self._tell_peers("together")
        return True

    def decide_damaged_copy(self, witnessed: SyncWatermark) -> bool:
        """Return whether a damaged replica of a copy may vote, because enough others have all older writes."""
        self._tell_peers("partial")  # first: a peer may be deciding too
        own = encode_watermark(witnessed, self.digest)
        return sum(own not in self._note_of(peer, "partial") for peer in self.peers) >= self.election_quorum

    def _tell_peers(self, kind: str) -> None:
        """Leave a note that holds for each peer until it has started, which changes its witness."""
        of_peers = [mark for mark in map(self._witness_of, self.peers) if mark is not None]
        self._write(self._note_path(self.replica, kind), of_peers)

    def note_loss(self, state: WalState) -> None:
        """Record that the replica starts as suspect, from this hard state."""
        self._write(self.path.with_suffix(".loss"), [SyncWatermark(0, 0, state)])

    def predates_loss(self, state: WalState) -> bool:
        """Return whether a hard state of this replica is from before its last start as suspect."""
        return self._loss_after(self.replica, state) is not None

    def decide_rollback(self, witnessed: SyncWatermark, state: WalState, voters: Collection[ReplicaId]) -> int:
        """Return how many replicas go on from older copies, this one among them; or 0 if this one must not.

        Args:
            witnessed: its own witness.
            state: the hard state in its files, which are older.
            voters: those that its files know. An election among them must not leave out one of today's voters.
        """
        if not all(peer in voters for peer in self.peers):
            return 0
        own = _Copy(witnessed, state.term, self._loss_after(self.replica, state))
        older = [copy for peer in self.peers if (copy := self._copy_if_older(peer)) is not None]
        if len(older) < len(self.peers) or not _share_history([own, *older]):
            older = [copy for copy in older if copy.loss_term is None]
            if own.loss_term is not None or len(self.peers) - len(older) >= self.election_quorum:
                return self._count_in_notes(witnessed)  # read last: a peer may have just started
        self._write(self._note_path(self.replica), [copy.witnessed for copy in older])
        return max(1 + len(older), self._count_in_notes(witnessed))

    def _count_in_notes(self, witnessed: SyncWatermark) -> int:
        own = encode_watermark(witnessed, self.digest)
        return max((1 + len(note) // len(own) for note in map(self._note_of, self.peers) if own in note), default=0)

    def _loss_after(self, replica: ReplicaId, state: WalState) -> Term | None:
        """Return the term of a replica's last start as suspect, if its hard state `state` is from before that."""
        disk = self.disk if replica == self.replica else self.peers[replica][0]
        loss = read_watermark(disk, self.directory, self.digest, f"{replica}.loss")
        return loss.state.term if loss is not None and state.incarnation <= loss.state.incarnation else None

    def _write(self, path: Path, marks: list[SyncWatermark]) -> None:
        replace_file(self.disk, path, [b"".join(encode_watermark(mark, self.digest) for mark in marks)])

    def _witness_of(self, peer: ReplicaId) -> SyncWatermark | None:
        disk, _ = self.peers[peer]
        return read_watermark(disk, self.directory, self.digest, str(peer))

    def _copy_if_older(self, peer: ReplicaId) -> _Copy | None:
        disk, wal = self.peers[peer]
        witnessed = self._witness_of(peer)  # first: a running peer writes it last
        found = read_watermark(disk, wal, self.digest)
        if witnessed is None or found is None or not is_behind(found, witnessed):
            return None
        return _Copy(witnessed, found.state.term, self._loss_after(peer, found.state))

    def _note_of(self, peer: ReplicaId, kind: str = "together") -> bytes:
        disk, _ = self.peers[peer]
        path = self._note_path(peer, kind)
        return disk.read(path) if disk.exists(path) else b""

    def _note_path(self, replica: ReplicaId, kind: str = "together") -> Path:
        return self.directory / f"{replica}.{kind}"
