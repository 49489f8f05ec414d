"""A worker that leaves a task no time at SIGTERM, unless it must not run twice: so nobody has to wait to see that."""

from __future__ import annotations

import sys

from zcluster.tasks.worker import loop as worker

worker.DRAIN_NS = 0  # type: ignore[misc]

if __name__ == "__main__":
    sys.exit(worker.main(sys.argv[1:]))
