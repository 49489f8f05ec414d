"""The record of which call has stored a step's result."""

import msgspec

from zcluster.jobs.workflow.journal import Journal


class Success(msgspec.Struct, frozen=True, array_like=True):
    """Which call has stored the result of a step. This is a stored format. See `steps.Call` for most fields.

    Attributes:
        cancelled_after: the seconds after which an earlier call was cancelled, if one was.
    """

    digest: bytes
    epoch: str
    tries: str
    first: int
    cancelled_after: float | None


def success_of(journal: Journal, name: str) -> Success | None:
    stored = journal.outcomes.get(f"call {name}")
    return None if stored is None else msgspec.msgpack.decode(stored.value, type=Success)
