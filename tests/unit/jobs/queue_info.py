"""The description of a queue, for the tests of a status."""

from __future__ import annotations

from typing import Any

from zcluster.jobs.model.info import QueueInfo, RunnerInfo


def queue(waiting: int = 0, running: int = 0, runners: tuple[Any, ...] = (), **undeployed: int) -> QueueInfo:
    return QueueInfo(
        name="default",
        counts={"waiting": waiting, "running": running},
        runners=[
            RunnerInfo(id="r", pid=1, host="", modules=[], functions=[], started_at=0, state=state) for state in runners
        ],
        undeployed=undeployed,
        functions={},
        delayed=0,
        oldest_due_at=None,
        schedules=[],
        problems=[],
        recent_failures=[],
        totals={},
        exact=True,
    )
