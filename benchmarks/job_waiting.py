"""The job that overlaps. It has a module of its own, so that a baseline without `overlap` can run the other jobs."""

from __future__ import annotations

import zcluster
from benchmarks import job_probe


@zcluster.job(retries=3, overlap=job_probe.OVERLAP)
async def waiting(path: str) -> None:
    await job_probe.wait_and_probe(path)
