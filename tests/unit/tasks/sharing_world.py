"""Simulated programs and workers around a real dispatcher, on a virtual clock. `sharing_model` judges each turn."""

from __future__ import annotations

import heapq
import random
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import count
from typing import Any

from tests.unit.tasks.sharing_model import Call, Model
from zcluster.base.types import MS, NEVER, SECOND
from zcluster.tasks import protocol as p
from zcluster.tasks.router.actions import ToWorker
from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.invariants import check_invariants
from zcluster.tasks.router.policy import make_policy

PRIORITIES = (-1, 0, 1)
FUNCTIONS = (b"f", b"g")
IDLE_NS_MAX = 15 * MS
"""A worker may idle for this long while another one holds a task that it has not started."""


@dataclass
class Client:
    program: int
    unsent: deque[Call] = field(default_factory=deque)
    granted: int = 0
    sent: int = 0


@dataclass
class Worker:
    key: int
    latency_ns: int  # of each message
    inbox: list[Call] = field(default_factory=list)
    running: Call | None = None
    is_blocked: bool = False
    needed_since: int = NEVER


class World:
    def __init__(self, seed: int, balance: str, order: str, queue_max: int = 100_000) -> None:
        rng = random.Random(seed)
        self.dispatcher = Dispatcher(
            make_policy(balance, rng),
            make_policy(balance, rng),
            queue_max=queue_max,
            attempts_max=100,
            is_auto=balance == "auto",
            takes_turns=order == "turns",
        )
        self.model = Model(order == "turns")
        self.now = 0
        self.recalls = 0
        self.clients: dict[int, Client] = {}
        self.workers: dict[int, Worker] = {}
        self.calls: dict[p.TaskId, Call] = {}
        self.started: list[Call] = []
        self._answered: set[p.TaskId] = set()
        self._arrived: list[Call] = []
        self._events: list[tuple[int, int, Callable[..., object], tuple[Any, ...]]] = []
        self._serials = count(1)
        self._has_news = False

    def after(self, delay_ns: int, action: Callable[..., object], *arguments: Any) -> None:
        heapq.heappush(self._events, (self.now + delay_ns, next(self._serials), action, arguments))

    def run(self, duration_ns: int) -> None:
        """Let time pass. As in the router, the dispatcher gets a turn only after a message or at its deadline."""
        end = self.now + duration_ns
        while True:
            while self._events and self._events[0][0] <= self.now:
                _, _, action, arguments = heapq.heappop(self._events)
                action(*arguments)
            if self._has_news or self.dispatcher.next_deadline() <= self.now:
                self._turn()
            self._advance_workers()
            if self.now == end:
                break
            self.now = min(self._events[0][0] if self._events else NEVER, self.dispatcher.next_deadline(), end)
        check_invariants(self.dispatcher)

    def finish(self) -> None:
        """Run to the end. Each task of a living client must have its result, and each worker must be free."""
        self.run(600 * SECOND)
        running = [(worker.running, worker.running.awaited) for worker in self.workers.values() if worker.running]
        assert not running, f"these run for ever: {running}"
        assert all(call.is_dropped or call.id in self._answered for call in self.calls.values())

    def _turn(self) -> None:
        self._has_news = False
        if self.dispatcher.next_deadline() <= self.now:
            self.dispatcher.deadline(self.now)
        actions = self.dispatcher.take(self.now)
        assert self.dispatcher.next_deadline() > self.now, "the router spins"
        self.model.hand_out({to.worker: [self.calls[t.id] for t in to.tasks] for to in actions.workers if to.tasks})
        for share in actions.workers:
            worker = self.workers[share.worker]
            self.after(worker.latency_ns, self._receive, worker, share)
        for reply in actions.clients:
            assert all(result.status == p.RETURNED for result in reply.results)
            self._answered.update(p.TaskId(reply.client, result.number) for result in reply.results)
            self.clients[reply.client].granted = reply.granted
            self.after(MS // 20, self._send, reply.client)

    # -- clients ------------------------------------------------------------------------------------------------------
    def connect(self, program: int) -> int:
        client = next(self._serials)
        self.clients[client] = Client(program)
        self.dispatcher.client_joined(client, ("process", program))
        key = b"%d" % program
        definitions = [p.Definition(key + name, b"", name.decode()) for name in (b"", *FUNCTIONS)]
        contexts = [p.Context(b"%d:%d" % (program, n), key, (), b"", p.Options(priority=n)) for n in PRIORITIES]
        self.dispatcher.learn(client, definitions, contexts)
        self._has_news = True
        return client

    def submit(
        self, client: int, duration_ns: int, priority: int = 0, function: bytes = b"f", looks_back: int = 0
    ) -> Call:
        task_id, sender = p.TaskId(client, next(self._serials)), self.clients[client]
        call = Call(task_id, sender.program, priority, function, duration_ns, self.now, looks_back)
        self.calls[task_id] = call
        sender.unsent.append(call)
        self.after(0, self._send, client)
        return call

    def _send(self, client: int) -> None:
        sender = self.clients.get(client)
        submissions = []
        while sender and sender.unsent and sender.sent < sender.granted:
            call = sender.unsent.popleft()
            sender.sent += 1
            call.arrival = len(self._arrived)
            # A task that awaits a lower priority could block it in any order.
            if 0 < call.looks_back <= call.arrival and self._arrived[-call.looks_back].priority >= call.priority:
                call.awaited = self._arrived[-call.looks_back]
            self._arrived.append(call)
            self.model.waiting.add(call)
            function, context = b"%d%s" % (call.program, call.function), b"%d:%d" % (call.program, call.priority)
            submissions.append(p.Submission(call.id.number, function, context, b"", 0))
        if submissions:
            self.dispatcher.submit(client, submissions, [None] * len(submissions))
            self._has_news = True

    def close(self, client: int) -> None:
        del self.clients[client]
        self.dispatcher.client_gone(client, self.now)
        self._has_news = True
        for call in self.calls.values():
            if call.id.client == client:
                call.is_dropped = call.is_over = True
                self.model.waiting.discard(call)

    # -- workers ------------------------------------------------------------------------------------------------------
    def add_worker(self, latency_ns: int = MS // 20) -> None:
        key = next(self._serials)
        self.workers[key] = Worker(key, latency_ns)
        self.model.held[key] = []
        self.dispatcher.worker_joined(key, f"n1.w{key}", [], self.now)
        self._has_news = True

    def kill_worker(self, position: int) -> None:
        """Kill a worker, if there is one. Another one replaces it soon."""
        if not self.workers:
            return
        worker = self.workers.pop(list(self.workers)[position % len(self.workers)])
        self.dispatcher.worker_lost(worker.key, worker.running and worker.running.id, True, self.now)
        self._has_news = True
        worker.running = None
        for call in list(self.model.held[worker.key]):
            self.model.take_back(worker.key, call)
        del self.model.held[worker.key]
        self.after(10 * MS, self.add_worker, worker.latency_ns)

    def _receive(self, worker: Worker, share: ToWorker) -> None:
        worker.inbox += [self.calls[task.id] for task in share.tasks]
        replies = [p.RecallReply(task, self.calls[task] in worker.inbox) for task in dict.fromkeys(share.recall)]
        if replies:
            self.recalls += 1
            worker.inbox = [call for call in worker.inbox if call.id not in share.recall]
            self.after(worker.latency_ns, self._report, worker, p.Done(0, recalled=replies))
        if worker.running and worker.running.id in share.end:
            self._end_run(worker, worker.running, p.ENDED)

    def _advance_workers(self) -> None:
        workers = self.workers.values()
        while ready := [w for w in workers if w.is_blocked and w.running.awaited.is_over]:
            self._end_run(ready[0], ready[0].running, p.RETURNED)
        for worker in workers:
            assert self.now - worker.needed_since <= IDLE_NS_MAX, "a worker idles while another one holds tasks"
            if worker.running is None and worker.inbox:
                call = worker.running = worker.inbox.pop(0)
                call.started_at = self.now
                self.started.append(call)
                self.after(call.duration_ns, self._computed, worker, call)
        has_work = any(worker.inbox for worker in workers)
        for worker in workers:
            worker.needed_since = min(worker.needed_since, self.now) if has_work and not worker.running else NEVER

    def _computed(self, worker: Worker, call: Call) -> None:
        if worker.running is call and call.awaited:
            worker.is_blocked = True
        elif worker.running is call:
            self._end_run(worker, call, p.RETURNED)

    def _end_run(self, worker: Worker, call: Call, status: int) -> None:
        worker.running, worker.is_blocked, call.is_over = None, False, True
        result = p.RunResult(call.id, status, b"", self.now - call.started_at)
        self.after(worker.latency_ns, self._report, worker, p.Done(0, [result]))

    def _report(self, worker: Worker, done: p.Done) -> None:
        if worker.key not in self.workers:
            return
        self.dispatcher.done(worker.key, done, [None], self.now)
        self._has_news = True
        for result in done.results:
            self.model.held[worker.key].remove(self.calls[result.id])
        for reply in done.recalled:
            if reply.returned:
                self.model.take_back(worker.key, self.calls[reply.id])
