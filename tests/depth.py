"""How much the tests do, and which random choices they make.

A deep run (`bin/test --deep`, or any ZCLUSTER_TEST_DEPTH above 1) multiplies every loop over seeds, histories, crash
states or kills, puts ten times the load on clusters, and adds the variants that are marked `deep` (`tests.sizes`).

A commit runs the same tests on any day: whatever a test draws at random comes from `SEED`.
"""

from __future__ import annotations

import os
from typing import Final

DEPTH: Final = int(os.environ.get("ZCLUSTER_TEST_DEPTH", "1"))
SEED: Final = int(os.environ.get("ZCLUSTER_TEST_SEED", "1"))
PACE_S: Final = 0.03 if DEPTH == 1 else 0.003
"""The pause between the operations of a caller that keeps a cluster busy in the background of a test."""


def deep(count: int) -> int:
    """Scale `count`, the size of a loop in the default run, by the depth."""
    return count * DEPTH
