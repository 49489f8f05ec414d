"""The revision at which a restored or recovered cluster begins. Pure.

Revisions are fencing tokens, so the new cluster must stay above all that the old one has issued, and no backup says how
many those are. A fixed jump would not do: two clusters restored from one backup would issue the same tokens. So the
revision comes from the wall clock, which advances faster than any cluster can change keys. Every earlier cluster began
at 0, or at an earlier reading of this clock, and has fallen behind it since.
"""

from __future__ import annotations

from typing import Final

EPOCH_MS: Final = 1_735_689_600_000
"""2025-01-01 UTC."""
REVISIONS_PER_MS: Final = 4_000
"""Several times the fastest cluster's rate. Revisions stay below 2**53, exact in every JSON reader, until 2096."""
JUMP: Final = 1 << 40
"""Used where the clock is wrong: four months of 100,000 changes a second."""


def first_revision(last_known: int, now_ms: int) -> int:
    """Return a revision above all of the old cluster, whose data end at `last_known`.

    >>> first_revision(7, EPOCH_MS + 86_400_000), first_revision(7, 0) - JUMP
    (345600000000, 7)
    """
    by_clock = (now_ms - EPOCH_MS) * REVISIONS_PER_MS
    return by_clock if by_clock > last_known else last_known + JUMP
