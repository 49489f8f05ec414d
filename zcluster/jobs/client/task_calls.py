"""A Django task as the argument of `enqueue` and `enqueue_many`, which store its calls under its job's name."""

from collections.abc import Mapping, Sequence
from typing import Any

from zcluster.jobs.model.request import Options
from zcluster.jobs.workflow.children import ChildCall, child_call


class TaskCalls:
    """Converts the calls of one task as its backend does, and sends Django's `task_enqueued` for them afterwards."""

    def __init__(self, task: object, chosen: Options) -> None:
        self._task = task
        self._chosen = chosen
        self._calls: list[ChildCall] = []
        self.name, _, _, self.options, _ = child_call(task, (), {}, chosen)

    def add(self, args: Sequence[Any], kwargs: Mapping[str, Any]) -> ChildCall:
        self._calls.append(child_call(self._task, args, kwargs, self._chosen))
        return self._calls[-1]

    def add_tuple(self, args: Sequence[Any]) -> Sequence[Any]:
        """Convert an item of `enqueue_many`, which itself refuses anything but a tuple."""
        return tuple(self.add(args, {}).args) if isinstance(args, tuple) else args

    def announce(self, jobs: Sequence[Any]) -> None:
        for call, job in zip(self._calls, jobs, strict=True):
            assert call.announce is not None
            call.announce(job.id)

    async def announce_async(self, jobs: Sequence[Any]) -> None:
        from asgiref.sync import sync_to_async

        await sync_to_async(self.announce)(jobs)  # the receivers may use the ORM
