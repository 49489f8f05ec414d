"""A consumer's pace explains its lag."""

from __future__ import annotations

from zcluster.apps.pace import BATCHES_KEPT, Batch, Pace


def test_slow_first_batch_shows_before_it_ends() -> None:
    assert Pace().describe([Batch(100, 0.1)]) == ""
    assert Pace().describe([Batch(1, 0.1), Batch(100, 12)]) == "a batch of 100 records has run for 12s"


def test_error_is_named_only_while_it_is_recent() -> None:
    pace = Pace()
    pace.add(Batch(4, 2, "KeyError"))
    assert pace.describe([]).startswith("1 of 1 recent batches failed: KeyError")
    for _ in range(BATCHES_KEPT):
        pace.add(Batch(4, 2))
    assert pace.describe([]) == "recent batches took 2.0s each, or 500ms per record"
