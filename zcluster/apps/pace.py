"""The recent batches of a consumer, summed up in a sentence that explains its lag. Pure."""

from collections import deque
from typing import Final, NamedTuple

from zcluster.base.text.formatting import age_text, plural, span_text

BATCHES_KEPT: Final = 10
LONG_S: Final = 2.0
"""A batch in hand is mentioned once it has taken this long, and longer than each recent one."""


class Batch(NamedTuple):
    records: int
    seconds: float
    error: str = ""


class Pace:
    def __init__(self) -> None:
        self._ended: deque[Batch] = deque(maxlen=BATCHES_KEPT)

    def add(self, batch: Batch) -> None:
        self._ended.append(batch)

    def describe(self, in_hand: list[Batch]) -> str:
        """Say how long the batches take, and why they fail. `in_hand` has the times of those that are running."""
        facts = []
        errors = [batch.error for batch in self._ended if batch.error]
        if errors:
            facts.append(f"{len(errors)} of {len(self._ended)} recent batches failed: {errors[-1]}")
        durations = [batch.seconds for batch in self._ended]
        oldest = max(in_hand, key=lambda batch: batch.seconds, default=None)
        if oldest is not None and oldest.seconds > max([LONG_S, *durations]):
            facts.append(f"a batch of {plural(oldest.records, 'record')} has run for {age_text(oldest.seconds)}")
        records = sum(batch.records for batch in self._ended)
        if records:
            per_batch = span_text(sum(durations) / len(durations))
            facts.append(f"recent batches took {per_batch} each, or {span_text(sum(durations) / records)} per record")
        return "; ".join(facts)
