"""Pipelines that the tasks of an event loop execute in the same iteration travel as one.

A client has only a few pipelines in flight, so thousands of tasks that join a queue or release at once would otherwise
need a round trip for every few of them.
"""

import asyncio
from typing import Any, Final

from zcluster.client.steps import CALL_S
from zcluster.errors import Unknown

BATCH_OPS: Final = 96


class UnderWay(Unknown):
    """A caller's time is up, but its batch goes on. A later pipeline follows that batch; a single call may pass it."""


class Merger:
    """Hands out pipelines that share one real pipeline until it is sent or full. Use it in one event loop."""

    def __init__(self, kv: Any) -> None:
        self._kv = kv
        self._open: _Batch | None = None

    def pipeline(self) -> _Share:
        """A pipeline that must be filled and executed without awaiting anything else in between."""
        if self._open is None or self._open.is_sent or len(self._open.pipeline) >= BATCH_OPS:
            self._open = _Batch(self._kv.pipeline())
        return _Share(self._open)


class _Batch:
    def __init__(self, pipeline: Any) -> None:
        self.pipeline = pipeline
        self.is_sent = False
        self.seconds = CALL_S  # at least, so that a hasty caller's revoke does not expire behind its put
        self.task: asyncio.Task[list[Any]] | None = None

    async def send(self) -> list[Any]:
        self.is_sent = True
        return list(await self.pipeline.execute(self.seconds))


class _Share:
    """One caller's part of a batch, with the calls of a pipeline."""

    def __init__(self, batch: _Batch) -> None:
        self._batch = batch
        self._start = len(batch.pipeline)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._batch.pipeline, name)

    async def execute(self, seconds: float) -> list[Any]:
        """Send the batch unless it is under way, and return the results of this caller's operations.

        A caller that is cancelled, or has a shorter timeout, leaves the batch running for the others.
        """
        batch, end = self._batch, len(self._batch.pipeline)
        batch.seconds = max(batch.seconds, seconds)
        if batch.task is None:
            batch.task = asyncio.create_task(batch.send(), name="zcluster-locks-batch")
            batch.task.add_done_callback(self._finished)
        await asyncio.wait([batch.task], timeout=seconds)
        if not batch.task.done() or batch.task.cancelled():
            raise UnderWay(f"the cluster did not answer within {seconds:g} s")
        return batch.task.result()[self._start : end]

    def _finished(self, task: asyncio.Task[list[Any]]) -> None:
        self._batch.is_sent = True
        if not task.cancelled():
            task.exception()  # all callers may have left; asyncio would log an exception that was never retrieved
