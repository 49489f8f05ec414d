"""The module that `hosts.py` deploys on each host."""

from __future__ import annotations

import time
from typing import Any

import zcluster
from benchmarks.job_probe import probe

PARTITIONS = 2


@zcluster.job
def nap(path: str, seconds: float) -> None:
    probe(path)
    time.sleep(seconds)


@zcluster.consumer("paths", group="notes", partitions=PARTITIONS)
def note(batch: Any) -> None:
    for record in batch:
        probe(record.value.decode())
