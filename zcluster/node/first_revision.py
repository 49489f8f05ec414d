"""The revision at which a restored or recovered cluster begins, and from which one goes on after a rollback. Pure.

Revisions are fencing tokens, so the new cluster's revisions must exceed all revisions that the old cluster has issued.
A backup does not tell how far the old cluster got after it. A fixed jump would not be enough, because two clusters
restored from one backup would issue the same tokens. So the first revision is derived from the wall clock, at a rate
that is faster than any cluster can change keys. Every earlier cluster began at 0 or at an earlier reading of this
clock, so its revision is below the current reading.
"""

from typing import Final

EPOCH_MS: Final = 1_735_689_600_000
"""2025-01-01 UTC."""
REVISIONS_PER_MS: Final = 4_000
"""Several times the fastest cluster's rate. Until 2096, revisions stay below 2**53, so JSON readers keep them exact."""
JUMP: Final = 1 << 40
"""The jump if the clock gives no revision above the last known one: four months of 100,000 changes a second."""


def first_revision(last_known: int, now_ms: int) -> int:
    """Return a revision above all revisions of the old cluster. `last_known` is the last revision in its data.

    If the wall clock has been set back, the result is only certain to exceed `last_known`.

    >>> first_revision(7, EPOCH_MS + 86_400_000), first_revision(7, 0) - JUMP
    (345600000000, 7)
    """
    by_clock = (now_ms - EPOCH_MS) * REVISIONS_PER_MS
    return by_clock if by_clock > last_known else last_known + JUMP
