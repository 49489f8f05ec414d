"""The router's answers to status requests and to the queries of `tasks.queries`, which documents their fields."""

import os
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple, assert_never

from zcluster.base.types import MS, Nanoseconds
from zcluster.tasks import queries
from zcluster.tasks.hosting import RouterActors
from zcluster.tasks.protocol import PROTOCOL
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.task import TaskRecord
from zcluster.tasks.router.timeline import Timeline

Answer = dict[str, Any]
Pids = Mapping[int, int]
"""Process ids by client id."""


class _Run(NamedTuple):
    worker: str
    task: TaskRecord
    elapsed_ns: Nanoseconds


class Reporter:
    """Builds the answers from the dispatcher's state and the workers' running-task records."""

    RATE_NS: Final = 500 * MS
    """Minimum interval over which the task rate is measured."""

    def __init__(self, dispatcher: Dispatcher, backend: Backend, actors: RouterActors, now: Nanoseconds) -> None:
        self._dispatcher = dispatcher
        self._backend = backend
        self._actors = actors
        self.describe_policy: Callable[[], Answer | None] = lambda: None  # replaced if there is a user's policy
        self._rate = 0.0
        self._rate_done = 0
        self._rate_at = now

    def measure_rate(self, now: Nanoseconds) -> None:
        """Update the number of tasks finished per second.

        Loaned tasks are counted first, or they would add to the rate of a later interval.
        """
        for peer in self._backend.peers.values():
            self._backend.count_loaned(peer)
        span_ns = now - self._rate_at
        if span_ns >= self.RATE_NS:
            self._rate = (self._dispatcher.done_total - self._rate_done) * 1e9 / span_ns
            self._rate_done, self._rate_at = self._dispatcher.done_total, now

    def status(self, dropped_garbage: int, now: Nanoseconds) -> Answer:
        """Return the fields that every answer has."""
        peers = self._backend.peers
        self.measure_rate(now)
        workers = [
            {
                "name": worker.name,
                "pid": peers[worker.id].pid,
                "running": min(1, len(worker.assigned)),
                "queued": max(0, len(worker.assigned) - 1),
                "done": worker.done,
            }
            for worker in sorted(self._dispatcher.workers.values(), key=lambda worker: worker.name)
            if worker.id in peers  # any other worker is dead, and the router has yet to decide on its tasks
        ]
        return {
            "name": "router",
            "pid": os.getpid(),
            queries.PROTOCOL_FIELD: PROTOCOL,
            "can_record": True,  # a documented field of `zcluster tasks --json`
            "workers": workers,
            **self._dispatcher.describe(),
            "tasks_per_s": round(self._rate, 1),
            "dropped_garbage": dropped_garbage,
            "policy": self.describe_policy(),
        }

    def answer(self, query: queries.Query, pids: Pids, now: Nanoseconds) -> Answer:
        """Return the fields that one query adds to the status."""
        match query:
            case queries.ListTasks():
                return self._list_tasks(query.count, pids, now)
            case queries.CancelTask():
                return self._cancel_task(query.id, pids)
            case queries.GetAccounts():
                return self._accounts(now)
            case queries.GetTimeline():
                return {"timeline": self._timeline(query.after, pids, now)}
            case queries.CreateActor():
                return {"actor": self._actors.create(query.record)}
            case queries.EndActor():
                self._actors.end(query.id, query.cause)
                return {"actor": query.id}
            case queries.RecordTasks():  # the frontend does that, and then answers
                return {}
            case _:
                assert_never(query)

    def _list_tasks(self, count: int, pids: Pids, now: Nanoseconds) -> Answer:
        running: dict[str, Answer] = {
            run.worker: self._describe(run.task, pids) | {"seconds": round(run.elapsed_ns / 1e9, 3)}
            for run in self._runs(now)
        }
        queued = [self._describe(task, pids) for task in self._dispatcher.queue.first(min(count, queries.LISTED_MAX))]
        unfinished: Counter[int | None] = Counter()
        for client in self._dispatcher.clients.values():
            unfinished[pids.get(client.id)] += len(client.tasks)
        started: Counter[int | None] = Counter(task["client_pid"] for task in running.values())
        programs = [
            {"pid": pid, "waiting": total - started[pid], "running": started[pid]}
            for pid, total in (unfinished | started).most_common()
        ]
        order = self._backend.spec.settings.queue_order
        return {"tasks": running, "queue": queued, "programs": programs, "queue_order": order}

    def _cancel_task(self, label: int, pids: Pids) -> Answer:
        task = self._dispatcher.labelled(label)
        if task is None:
            return {"cancelled": None}
        description = self._describe(task, pids)
        self._dispatcher.canceller.cancel_by_operator(task)
        return {"cancelled": description}

    def _accounts(self, now: Nanoseconds) -> Answer:
        accounts, counts = self._dispatcher.accounts, self._dispatcher.describe()
        running: Counter[str] = Counter()
        for run in self._runs(now):
            running[accounts.name_of(run.task.function)] += run.elapsed_ns
        return {
            "functions": accounts.functions(running),
            "metrics": accounts.describe(counts["done_total"], counts["failed_total"]),
        }

    def _timeline(self, after: int, pids: Pids, now: Nanoseconds) -> Answer:
        """Return the timeline, and start recording it if this is the first request."""
        backend = self._backend
        if backend.timeline is None:
            backend.timeline = Timeline(now)
        shown = [peer.record.running_since() for peer in backend.peers.values() if peer.record is not None]
        running = [(task_id, began) for task_id, began in shown if task_id is not None]
        loaned = {peer.name: self._dispatcher.loans.describe(peer.id) for peer in backend.peers.values()}
        answer = backend.timeline.answer(after, self._dispatcher, pids, running, now)
        return answer | {"loaned": loaned, "failures": backend.failures.describe()}

    def _runs(self, now: Nanoseconds) -> Iterator[_Run]:
        """Yield the assigned tasks that are running, according to the workers' records."""
        for worker_id, peer in self._backend.peers.items():
            worker, record = self._dispatcher.workers.get(worker_id), peer.record
            if worker is not None and record is not None and (run := record.run()) is not None:
                task = worker.assigned.get(run.id)
                if task is not None:
                    yield _Run(peer.name, task, max(0, now - run.began))

    def _describe(self, task: TaskRecord, pids: Pids) -> Answer:
        return {
            "id": self._dispatcher.label(task),
            "function": self._dispatcher.cache.name(task),
            "client_pid": pids.get(task.client.id) if task.client is not None else None,
            "attempt": task.attempt,
        }
