"""The contract of replicated state machines: pure and deterministic.

Every replica applies the same frames in the same order and must reach the same state. So: no clock (time is
`log_time_ms`, from the log), no randomness, no iteration over sets, no dependence on hash seeds.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple, Protocol

from zcluster.machines.service import Service


class Snapshot(Protocol):
    """A frozen view of a machine, taken in O(1), read out in bounded slices while the machine goes on."""

    def chunks(self) -> Iterator[bytes]:
        """The state as self-contained chunks of at most ~64 KiB (one big value may exceed it), each made in well
        under a millisecond. Exhausting or closing the iterator ends the view."""

    def digest(self) -> Iterator[str | None]:
        """None after each slice of work, well under a millisecond long, then the digest of the state: the same on all
        replicas at equal index, whatever order their keys came in. In place of `chunks`; ends the view."""


class Figures(NamedTuple):
    """Operations that were applied and queried since the machine was made, by their codes; the keys that it has (while
    its state is frozen: that it had then), and sessions."""

    applied: Mapping[int, int]
    queried: Mapping[int, int]
    keys: int
    sessions: int


class Machine(Protocol):
    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        """Apply one log entry. Returns one encoded result body per frame (see zcluster.wire). Never raises for bad
        input: that is a result. MemoryError and RecursionError stop the node. Raises: Unfinished."""

    @property
    def version(self) -> int:
        """The cluster version in force (`wire.VERSION`); 1 at first, later part of the state."""

    def upgrade(self, version: int) -> None:
        """Apply what that version knows from now on; with an older one than that in force, nothing changes."""

    @property
    def services(self) -> Mapping[str, Service]:
        """The hosted services by name. `restore` replaces them with new objects."""

    def query(self, ops: list[Any]) -> bytes | None:
        """Encoded result body of read-only operations on the applied state. None: that would take too long now; ask
        again after `maintain`."""

    def figures(self) -> Figures:
        """For people; no part of the state."""

    def capture(self) -> Snapshot:
        """Freeze the state after the last applied entry, in O(1). At most one capture at a time."""

    @property
    def is_merging(self) -> bool:
        """Whether `capture` would take long before `maintain` has done more: much was written during the last one."""

    def take_mark(self) -> bool:
        """Whether an OP_MARK was applied since this was last asked."""

    def maintain(self) -> bool:
        """One bounded slice of background work: merging the overlay back, keeping the keys in order for listings. True
        while there is more to do."""

    def restore(self, chunks: Iterator[bytes]) -> None:
        """Replace the whole state by what `Snapshot.chunks` gave. Raises: FormatTooNew, ValueError (damaged)."""

    def state_hash(self) -> str:
        """Hash over the logical state, equal on all replicas at equal index; O(n), for checks only."""
