"""A worker that gives a task no time after SIGTERM, unless it must not run twice, so that tests need not wait."""

from __future__ import annotations

import sys

from zcluster.tasks.actor_hosting.worker import Actors
from zcluster.tasks.worker import loop as worker

worker.DRAIN_NS = 0  # type: ignore[misc]

if __name__ == "__main__":
    sys.exit(worker.main(sys.argv[1:], Actors))
