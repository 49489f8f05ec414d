"""The contract between a replica and its state machine.

Every replica applies the same frames in the same order and must reach the same state. A machine therefore uses no clock
(its time is `log_time_ms`, from the log) and no randomness, and depends neither on the order of sets nor on hash seeds.
"""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final, NamedTuple, Protocol

from zcluster.base.owned_files import OwnedFile
from zcluster.machines.service import Service

SETBACKS_SINCE: Final = 8
HELD_MS_MAX: Final = 1_000


def next_log_time(log_time_ms: int, wall_ms: int, version: int) -> int:
    """Return the log time after an entry that its leader has written at `wall_ms`.

    Log time waits for a clock that is up to HELD_MS_MAX behind, and follows one that was set back further. Before the
    cluster version SETBACKS_SINCE, it always waits.
    """
    if version >= SETBACKS_SINCE and wall_ms < log_time_ms - HELD_MS_MAX:
        return max(0, wall_ms)
    return max(log_time_ms, wall_ms)


class Snapshot(Protocol):
    """A frozen view of a machine. It is taken quickly and read in bounded slices while the machine goes on."""

    @property
    def files(self) -> Sequence[OwnedFile]:
        """The files that the services owned at the time of the capture."""

    def chunks(self) -> Iterator[bytes]:
        """Yield the state as self-contained chunks of up to about 64 KiB; one large value may exceed that.

        Each chunk takes well under a millisecond. Exhausting or closing the iterator ends the view.
        """

    def digest(self) -> Iterator[str | None]:
        """Yield None after each short slice of work, and finally the digest of the state.

        The digest is equal on all replicas at the same index, in whatever order their keys were inserted. Call either
        this or `chunks`; both end the view.
        """


class Figures(NamedTuple):
    """Counts for metrics.

    Attributes:
        applied, queried: Operations since the machine was created or restored, by code.
        keys: The number of keys. While a capture is open, the number at the time of the capture.
        sessions: The number of sessions.
    """

    applied: Mapping[int, int]
    queried: Mapping[int, int]
    keys: int
    sessions: int


class Machine(Protocol):
    def apply(self, index: int, log_time_ms: int, frames: list[bytes]) -> list[bytes]:
        """Apply one log entry, and return one encoded result body for each frame (see `zcluster.base.wire`).

        Bad input gives an error result, never an exception. MemoryError and RecursionError stop the node.

        Raises:
            Unfinished: Only a slice of the entry is done. Call again with the same entry.
        """

    @property
    def version(self) -> int:
        """The cluster version in force (see `wire.VERSION`). It starts at 1 and is part of the state."""

    def upgrade(self, version: int) -> None:
        """Raise the cluster version in force. A version that is not newer changes nothing."""

    @property
    def services(self) -> Mapping[str, Service]:
        """The hosted services by name. `restore` replaces them with new objects."""

    def query(self, ops: list[Any]) -> bytes | None:
        """Run read-only operations on the applied state, and return the encoded result body.

        Return None if that would take too long at the moment; ask again after `maintain`.
        """

    def figures(self) -> Figures:
        """Return counts for metrics. They are not part of the state."""

    def capture(self) -> Snapshot:
        """Freeze the state after the last applied entry. At most one capture may be open at a time."""

    @property
    def is_merging(self) -> bool:
        """Whether `capture` would be slow until `maintain` has merged the writes made during the last capture."""

    def take_mark(self) -> bool:
        """Return whether an OP_MARK was applied since the last call."""

    def maintain(self) -> bool:
        """Do one bounded slice of background work, and return whether more remains."""

    def restore(self, chunks: Iterator[bytes]) -> None:
        """Replace the whole state with the output of `Snapshot.chunks`.

        Raises:
            FormatTooNew: A newer zcluster wrote the snapshot.
            ValueError: A chunk is damaged or missing.
        """

    def state_hash(self) -> str:
        """Hash the logical state, equally on all replicas at the same index. This is O(n), for checks only."""
