"""A workflow keeps the order of its branches in a program that has installed uvloop."""

from __future__ import annotations

from pathlib import Path

import pytest

import zcluster
from tests.e2e.cli.commands import z

MODULE = """
import asyncio
import uvloop
import zcluster

asyncio.set_event_loop_policy(uvloop.EventLoopPolicy())

@zcluster.job
async def race():
    run = zcluster.current_job()
    has_ordered = asyncio.Event()

    async def offer(name):
        if name == "slow":
            await has_ordered.wait()
        return name

    offers = [asyncio.create_task(run.step(name, offer, name)) for name in ("slow", "fast")]
    winner = await next(iter(asyncio.as_completed(offers)))
    run.step(f"order {winner}", str)
    has_ordered.set()
    await asyncio.gather(*offers)
    await run.sleep("pause", 0.1)
    try:
        async with asyncio.timeout(0.2):
            await run.sleep("long", 3600)
    except TimeoutError:
        return [winner, isinstance(asyncio.get_running_loop(), uvloop.Loop)]
"""


def test_a_replay_has_the_same_winner_and_a_timeout_ends_a_sleep(tmp_path: Path) -> None:
    pytest.importorskip("uvloop")
    (tmp_path / "offers.py").write_text(MODULE)
    with zcluster.LocalCluster(nodes=1, workers=1) as cluster, cluster.connect() as client:
        z("-c", str(cluster.directory), "deploy", "offers", "--directory", str(tmp_path))
        job = client.jobs.enqueue("offers:race")
        assert job.result(60) == ["fast", True]
        assert job.info().steps == ["fast", "order fast", "slow", "pause"]
