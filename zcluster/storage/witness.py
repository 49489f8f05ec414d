"""Evidence outside a data directory, by which a replica notices that its files are an older copy.

    <cluster>/witness/<replica id>            a copy of the replica's sync watermark, which its log keeps up to date,
                                              followed by the witness file's own inode number and generation
    <cluster>/witness/<replica id>.together   the witnesses of the peers that were restored together with this replica
    <cluster>/witness/<replica id>.partial    the peers' witnesses, if this replica is damaged in a copied cluster
    <cluster>/witness/<replica id>.loss       the replica's last incarnation before a possible loss of committed writes
    <cluster>/witness/<replica id>.jump       the replica's term before its last power cut, rollback or copy
                                              (`node.jumps`)

An older copy is consistent in itself, but lacks votes and entries that the replica has acknowledged. Recovery restores
the vote from the witness. The entries must come from a leader, so the replica starts in repair mode.

If so many replicas were restored from older copies that the others cannot elect a leader, no leader would ever repair
them. This case is a *rollback*. The restored replicas then start as *suspect*, as after a power cut. The next election
needs every voter, and so finds every entry that any disk still holds. Once a restored replica has started, its files no
longer look older than its witness. So it leaves a note (`.together`), from which the other restored replicas reach the
same decision.

A copy from before a rollback or a power cut may hold commits that the cluster has since replaced. No repair would
remove those commits, so such a copy is refused, unless all replicas are restored from before that loss.

A witness that was not copied is never ahead of the log that its replica has written. A witness that is stale, missing
or damaged proves less, but never leads to a false conclusion.

**A witness that was itself copied** may be ahead of the log or behind it, because a running cluster is copied file by
file. Such witnesses cannot prove that any replica's log is complete. So a replica does not wait for a repair just
because it is behind its witness. Instead, if all voters were copied, each replica without a clean stop starts as
suspect. A damaged replica does so only if an election quorum of its peers reports no damage. Starting as suspect is
also safe if the witness only appears to be copied, as after a remount that changes inode numbers, because a suspect's
vote counts only in an election in which every voter takes part.

Only the inode shows that a witness was copied: its number, and its generation, which differs when a copy gets the
number of the deleted original. A file's times prove nothing, because containers change the owner or mode of every file
at each start.
"""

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
_NUMBER_BYTES: Final = 8


class ForkedCopy(StorageError):
    """The files may belong to a history that the cluster has abandoned."""

    REASON: Final = "its files are a copy from before a rollback or a power cut, and may hold abandoned writes"


def is_behind(found: SyncWatermark, witnessed: SyncWatermark) -> bool:
    """Return whether a log that ends at `found` lacks something that its replica had synced."""
    position = (found.state.incarnation, found.segment_id, found.end)
    return position < (witnessed.state.incarnation, witnessed.segment_id, witnessed.end)


class _Copy(NamedTuple):
    """An older copy of a replica's files.

    `term` is the last term in the copy. If the copy predates a loss of writes, `loss_term` is the term of that loss.
    """

    witnessed: SyncWatermark
    term: Term
    loss_term: Term | None


def _share_history(copies: list[_Copy]) -> bool:
    """Return whether the copies share one history: no loss of writes lies between any two of them.

    A replica that kept its files during a rollback has recorded no loss. So its term is compared instead: a new history
    begins with an election, and therefore has a higher term.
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
        """Return whether the witness's file was copied since the replica last ran.

        Release 0.8.0 stored no inode, and the releases up to 0.12.0 no generation.
        """
        noted, present = self._noted_inode(), self._inode()
        has_generations = any(noted[_NUMBER_BYTES:]) and any(present[_NUMBER_BYTES:])
        size_bytes = _INODE_BYTES if has_generations else _NUMBER_BYTES
        return noted[:size_bytes] not in (b"", present[:size_bytes])

    def adopt(self) -> None:
        """Store the witness file's inode number in the file, so that it counts as the original from now on.

        The number becomes durable when this start of the replica syncs its first watermark.
        """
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
        """Return whether a damaged replica of a copy may vote: an election quorum of peers must report no damage."""
        self._tell_peers("partial")  # write before reading, because a peer may be deciding at the same time
        own = encode_watermark(witnessed, self.digest)
        return sum(own not in self._note_of(peer, "partial") for peer in self.peers) >= self.election_quorum

    def _tell_peers(self, kind: str) -> None:
        """Write a note that lists the peers' witnesses. It applies to a peer until that peer's witness changes."""
        of_peers = [mark for mark in map(self._witness_of, self.peers) if mark is not None]
        self._write(self._note_path(self.replica, kind), of_peers)

    def note_loss(self, state: WalState) -> None:
        """Record that the replica starts from this hard state after a possible loss of writes."""
        self._write(self.path.with_suffix(".loss"), [SyncWatermark(0, 0, state)])

    def loss_term(self) -> Term:
        """Return the highest term that `note_loss_term` has recorded, or 0."""
        note = read_watermark(self.disk, self.directory, self.digest, f"{self.replica}.jump")
        return 0 if note is None else note.state.term

    def note_loss_term(self, term: Term) -> None:
        """Record that the cluster may have lost writes of the terms up to this one."""
        if term > self.loss_term():
            self._write(self.path.with_suffix(".jump"), [SyncWatermark(0, 0, WalState(term))])

    def predates_loss(self, state: WalState) -> bool:
        """Return whether a hard state of this replica predates the last loss that `note_loss` has recorded."""
        return self._loss_after(self.replica, state) is not None

    def decide_rollback(self, witnessed: SyncWatermark, state: WalState, voters: Collection[ReplicaId]) -> int:
        """Return how many replicas, including this one, continue from older copies, or 0 if this one must not.

        Args:
            witnessed: this replica's witness.
            state: the hard state in this replica's older files.
            voters: the voters according to those files. They must include all current voters, so that an election among
                them leaves none out.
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
        """Return the term of a replica's last recorded loss if its hard state `state` predates that loss, else None."""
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
        witnessed = self._witness_of(peer)  # read before the watermark, because a running peer writes it last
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
