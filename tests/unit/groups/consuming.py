"""Read and commit the batches of a consumer group."""

from __future__ import annotations

WATCHDOG_S = 30


def offsets(batch) -> list[int]:
    return [record.offset for record in batch]


def drain(group) -> list[int]:
    """Commit everything that is left, and return its offsets."""
    committed = []
    while group.lag():
        batch = group.next(WATCHDOG_S)
        batch.commit()
        committed += offsets(batch)
    return committed
