"""The dispatcher in a seeded simulation: clients, workers, loans, deaths, cancels, retries, restarts.

Messages travel in order and take their time; a restart of the router loses some. Every submitted task must end exactly
once, in a way that is allowed for it, and nothing may be left in any table at the end.
"""

from __future__ import annotations

import random
from collections import Counter, OrderedDict, deque
from collections.abc import Callable
from typing import Any

import pytest

from tests.depth import deep
from zcluster.base.types import MS, NEVER
from zcluster.config import NAMED_BALANCERS
from zcluster.tasks import protocol as p
from zcluster.tasks.router.actions import ToClient
from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.invariants import check_invariants
from zcluster.tasks.router.loans import Loans
from zcluster.tasks.router.policy import make_policy

ATTEMPTS_MAX = 3
PROGRAMS = [p.Definition(b"program%d" % n, b"") for n in range(2)]
FUNCTIONS = [p.Definition(b"function%d" % n, b"") for n in range(4)]
DATA = [p.Definition(b"data%d" % n, b"") for n in range(3)]
CONTEXTS = [
    p.Context(
        b"context%d" % n,
        PROGRAMS[n % 2].key,
        tuple(data.key for data in DATA[: n % 4]),
        b"",
        p.Options(retries=n % 3, backoff_ns=(n % 5) * MS, priority=n % 4),
    )
    for n in range(12)
]
DEFINITIONS = {definition.key: definition for definition in (*PROGRAMS, *FUNCTIONS, *DATA)}


class SimulatedClient:
    """What a `Link` does."""

    def __init__(self, world: World, number: int) -> None:
        self.world, self.number = world, number
        self.calls: dict[int, dict[str, Any]] = {}
        self.to_router: deque[tuple[Any, ...]] = deque()
        self.inbox: deque[ToClient | str] = deque()
        self.known: set[bytes] = set()
        self.ended: dict[int, Any] = {}
        self.again: set[int] = set()  # submitted again: their results may come twice
        self.last = 0
        self.gone = False
        self.lender: SimulatedWorker | None = None
        self.loan: p.Loan | None = None
        self.loaned = 0  # the task that the lender has

    def submit(self) -> None:
        rng = self.world.rng
        self.last += 1
        call = {
            "number": self.last,
            "function": rng.choice(FUNCTIONS).key,
            "context": rng.choice(CONTEXTS),
            "flags": p.NO_RERUN if rng.random() < 0.2 else 0,
            "cancel": 0,
        }
        self.calls[self.last] = call
        loan = self.loan
        if loan and not self.loaned and {loan.function, loan.context} <= self.known and rng.random() < 0.8:
            context = next(context for context in CONTEXTS if context.key == loan.context)
            call |= {"function": loan.function, "context": context, "flags": 0}
            assert self.lender is not None
            self.lender.loaned.append(p.TaskId(self.number, self.last))
            self.loaned = self.last
            return
        if not call["flags"] and not call["context"].options.retries:
            call["flags"] = p.LOANABLE
        self.send([call], 0)

    def register(self) -> None:
        if self.loaned:
            assert self.lender is not None
            call, name = self.calls[self.loaned], self.lender.name
            self.again.add(self.loaned)
            self.loaned, self.loan = 0, None
            self.send([call], p.RESUBMITTED | p.LOANED, name)

    def send(self, calls: list[dict[str, Any]], flag: int, lender: str = "") -> None:
        names: list[bytes] = []
        for call in calls:
            names += [call["context"].program, *call["context"].needs, call["function"]]
        new = [key for key in dict.fromkeys(names) if key not in self.known]
        contexts = list({id(call["context"]): call["context"] for call in calls}.values())
        contexts = [context for context in contexts if context.key not in self.known]
        self.known.update(new, (context.key for context in contexts))
        tasks = [p.Submission(c["number"], c["function"], c["context"].key, b"args", c["flags"] | flag) for c in calls]
        self.to_router.append(("submit", [DEFINITIONS[key] for key in new], contexts, tasks, lender))

    def forget(self) -> None:
        """What no unfinished call needs."""
        needed: set[bytes] = set()
        for call in self.calls.values():
            context = call["context"]
            needed.update((context.key, context.program, *context.needs, call["function"]))
        gone = sorted(self.known - needed)
        self.known -= set(gone)
        self.to_router.append(("forget", gone))

    def cancel(self) -> None:
        rng = self.world.rng
        self.register()
        chosen = rng.sample(sorted(self.calls), min(3, len(self.calls)))
        running = rng.random() < 0.5
        for number in chosen:
            self.calls[number]["cancel"] = max(self.calls[number]["cancel"], 1 + running)
        self.to_router.append(("cancel", chosen, running))

    def receive(self) -> None:
        message = self.inbox.popleft()
        if isinstance(message, str):  # WHO
            self.known.clear()
            self.to_router.clear()
            self.to_router.append(("hello",))
            again = [call for number, call in self.calls.items() if number != self.loaned]
            self.again.update(call["number"] for call in again)
            if again:
                self.send(again, p.RESUBMITTED)
            for running in (False, True):
                asked = [n for n, call in self.calls.items() if call["cancel"] == 1 + running]
                self.to_router.append(("cancel", asked, running))
            return
        for result in message.results:
            self.end(result.number, result.status)
        for reply in message.cancelled:
            if reply.cancelled:
                self.end(reply.number, "cancelled")

    def end(self, number: int, outcome: Any) -> None:
        if number in self.again and number in self.ended:
            return
        call = self.calls.pop(number)
        self.ended[number] = outcome
        if number == self.loaned:
            self.loaned = 0
        runs = self.world.runs[p.TaskId(self.number, number)]
        once, retries = call["flags"] & p.NO_RERUN, call["context"].options.retries
        assert not (once and runs > 1)
        if outcome == "cancelled":
            assert call["cancel"]
            assert not (once and runs)
        elif outcome == p.ENDED:
            assert call["cancel"] == 2
        elif outcome == p.RAISED:
            assert once or call["cancel"] == 2 or runs > retries
        elif outcome == p.LOST:
            assert once or runs >= max(ATTEMPTS_MAX, 1 + retries)
        else:
            assert outcome == p.RETURNED
            assert runs


class SimulatedWorker:
    """What a worker does, with its runners."""

    def __init__(self, world: World, name: str) -> None:
        self.world, self.name = world, name
        self.key = 0  # as the router has it; 0: it has not reported
        self.inbox: deque[tuple[Any, ...]] = deque()
        self.to_router: deque[tuple[Any, ...]] = deque()
        self.known: set[bytes] = set()
        self.held: OrderedDict[p.TaskId, p.Assignment] = OrderedDict()
        self.running: p.TaskId | None = None
        self.results: list[p.RunResult] = []
        self.unacknowledged: deque[tuple[Any, ...]] = deque()
        self.sequence = 0
        self.stopped = False
        self.loaned: deque[p.TaskId] = deque()  # from clients, not begun
        self.unregistered: dict[p.TaskId, int] = {}  # loaned ones that have ended -> status

    def receive(self) -> None:
        message = self.inbox.popleft()
        kind = message[0]
        if kind in ("who", "who again"):
            if kind == "who":
                self.to_router.clear()
            finished = [result.id for done in self.unacknowledged for result in done[2]]
            held = [*finished, *(result.id for result in self.results), *self.held]
            self.to_router.append(("report", held, sorted(self.known)))
            self.to_router.extend(self.unacknowledged)
        elif kind == "work":
            while self.unacknowledged and self.unacknowledged[0][1] <= message[1]:
                self.unacknowledged.popleft()
            share = message[2]
            assert self.known >= set(share.forgotten)
            self.known -= set(share.forgotten)
            self.known.update(thing.key for thing in (*share.definitions, *share.contexts))
            if share.loan is not None:
                self.lend(share.loan)
            for task in share.tasks:
                status = self.unregistered.pop(task.id, None) if task.flags & p.LOANED else None
                if status is not None:
                    self.results.append(p.RunResult(task.id, status, b"", MS))
                    continue
                self.held[task.id] = task
                if task.id in self.loaned:
                    self.loaned.remove(task.id)
                context = next(context for context in CONTEXTS if context.key == task.context)
                assert self.known >= {task.function, context.key, context.program, *context.needs}
            recalled = []
            for task_id in share.recall:
                free = task_id != self.running and task_id in self.held
                if free:
                    del self.held[task_id]
                recalled.append(p.RecallReply(task_id, free))
            for task_id in share.end:
                if task_id == self.running:
                    self.finish(p.ENDED)
                elif self.held.pop(task_id, None) is not None:
                    recalled.append(p.RecallReply(task_id, True))
            if recalled:
                self.flush(recalled)

    def lend(self, loan: p.Loan) -> None:
        client = self.world.clients[loan.client]
        if not client.gone and not client.loaned and self.world.rng.random() < 0.8:
            client.lender, client.loan = self, loan
            self.world.loans += 1

    def step(self) -> None:
        """Begin a task, or end the one that runs."""
        if self.running is not None:
            self.finish(self.world.rng.choices([p.RETURNED, p.RAISED, p.DIED], [6, 2, 1])[0])
        elif self.held or self.loaned:
            self.running = next(iter(self.held)) if self.held else self.loaned.popleft()
            self.world.runs[self.running] += 1
        if self.running is None and (not self.held or self.world.rng.random() < 0.5):
            self.flush([])

    def finish(self, status: int) -> None:
        assert self.running is not None
        rng, client = self.world.rng, self.world.clients[self.running.client]
        if self.running not in self.held:
            if status != p.DIED and not client.gone and rng.random() < 0.8:
                client.end(self.running.number, status)
            else:
                self.unregistered[self.running] = status
        else:
            del self.held[self.running]
            answered = p.ANSWERED if status == p.RETURNED and rng.random() < 0.3 else 0
            self.results.append(p.RunResult(self.running, status | answered, b"", rng.choice([MS // 10, 9 * MS])))
        self.running = None

    def flush(self, recalled: list[Any]) -> None:
        if self.results or recalled:
            self.sequence += 1
            done = ("done", self.sequence, self.results, recalled)
            self.results = []
            self.unacknowledged.append(done)
            self.to_router.append(done)


class World:
    """All of them, and a router around the dispatcher."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 1_000 * MS
        self.runs: Counter[p.TaskId] = Counter()
        self.clients = {number: SimulatedClient(self, number) for number in (1, 2, 3)}
        self.workers = {f"w{n}": SimulatedWorker(self, f"w{n}") for n in (1, 2, 3)}
        self.last_key = 0
        self.loans = 0
        self.calm = False
        self.verdicts: list[tuple[int, SimulatedWorker, bool]] = []
        self.start_router()

    # -- the router ---------------------------------------------------------------------------------------------------
    def start_router(self) -> None:
        """The first one, or the next. What was on its way is lost, or not."""
        policy = self.rng.choice(["auto", self.rng.choice(NAMED_BALANCERS)])
        make = [make_policy(policy, self.rng) for _ in range(2)]
        self.dispatcher = Dispatcher(*make, queue_max=40, attempts_max=ATTEMPTS_MAX, is_auto=policy == "auto")
        self.sequences: dict[int, int] = {}
        self.joined: set[int] = set()
        self.verdicts.clear()
        for worker in self.workers.values():
            worker.key = 0
            worker.to_router.clear()
            if self.rng.random() < 0.5:
                worker.inbox.clear()
            worker.inbox.append(("who",))
            if self.rng.random() < 0.3:  # it said something before its report had arrived
                worker.inbox.append(("who again",))
            self.dispatcher.expect(worker.name, worker.running, self.now)
        for client in self.clients.values():
            client.to_router.clear()
            if self.rng.random() < 0.5:
                client.inbox.clear()
            if not client.gone:
                client.inbox.append("who")

    def hear_client(self, client: SimulatedClient) -> None:
        kind, *rest = client.to_router.popleft()
        if kind == "hello":
            self.dispatcher.client_joined(client.number)
            self.joined.add(client.number)
        elif client.number not in self.joined:
            pass  # it will be asked who it is
        elif kind == "submit":
            self.dispatcher.learn(client.number, rest[0], rest[1])
            self.dispatcher.submit(client.number, rest[2], [None] * len(rest[2]), rest[3])
        elif kind == "forget":
            self.dispatcher.forget(client.number, rest[0])
        else:
            self.dispatcher.cancel(client.number, *rest)

    def hear_worker(self, worker: SimulatedWorker) -> None:
        kind, *rest = worker.to_router.popleft()
        if kind == "report":
            if worker.key:
                return  # as the router does: it was asked twice
            self.last_key += 1
            worker.key = self.last_key
            self.sequences[worker.key] = 0
            self.dispatcher.worker_joined(worker.key, worker.name, rest[0], self.now, rest[1])
        elif worker.key and rest[0] > self.sequences[worker.key]:
            self.sequences[worker.key] = rest[0]
            self.dispatcher.done(worker.key, p.Done(*rest), [None] * len(rest[1]), self.now)

    def take(self) -> None:
        dispatcher = self.dispatcher
        for key in dispatcher.workers_to_poll() if dispatcher.next_poll() <= self.now else ():
            running = next(w.running for w in (*self.workers.values(), *self.dying()) if w.key == key)
            if running is not None:
                dispatcher.runs(key, running, self.now - 9 * MS, self.now)
        if dispatcher.next_deadline() <= self.now:
            dispatcher.deadline(self.now)
        actions = dispatcher.take(self.now)
        waiting = dispatcher.queue.first(1)
        for share in actions.workers:
            for task in share.tasks:
                if task.flags & p.LOANED:
                    continue  # it may have been begun
                context = next(context for context in CONTEXTS if context.key == task.context)
                assert all(context.options.priority >= t.context.options.priority for t in waiting if t.context)
            worker = next((w for w in self.workers.values() if w.key == share.worker), None)
            if worker is not None:
                worker.inbox.append(("work", self.sequences[share.worker], share))
        for update in actions.clients:
            self.clients[update.client].inbox.append(update)

    def dying(self) -> list[SimulatedWorker]:
        return [worker for _, worker, _ in self.verdicts]

    # -- what happens -------------------------------------------------------------------------------------------------
    def kill_worker(self, worker: SimulatedWorker) -> None:
        """Kill the worker and start it again."""
        if worker.key:
            self.dispatcher.worker_leaving(worker.key, worker.running, self.now)
            self.verdicts.append((self.now + 20 * MS, worker, self.rng.random() < 0.7))
        else:
            self.dispatcher.stop_expecting(worker.name)
        fresh = self.workers[worker.name] = SimulatedWorker(self, worker.name)
        fresh.inbox.append(("who",))

    def judge(self) -> None:
        while self.verdicts and self.verdicts[0][0] <= self.now:
            _, worker, charged = self.verdicts.pop(0)
            self.dispatcher.worker_lost(worker.key, worker.running, charged, self.now)

    def end_client(self, client: SimulatedClient) -> None:
        client.gone = True
        client.calls.clear()
        client.to_router.clear()
        client.inbox.clear()
        self.joined.discard(client.number)
        self.dispatcher.client_gone(client.number)

    def pause(self, worker: SimulatedWorker) -> None:
        worker.stopped = not worker.stopped
        if worker.key and worker.stopped:
            self.dispatcher.worker_silent(worker.key, worker.running, self.now)
        elif worker.key:
            self.dispatcher.worker_heard(worker.key, self.now)

    def step(self) -> None:
        rng, clients = self.rng, [client for client in self.clients.values() if not client.gone]
        workers = list(self.workers.values())
        happenings: list[tuple[float, Callable[[], Any]]] = [
            (12, lambda: [client.receive() for client in clients if client.inbox]),
            (12, lambda: [self.hear_client(client) for client in clients if client.to_router]),
            (12, lambda: [w.receive() for w in workers if w.inbox and not w.stopped]),
            (12, lambda: [self.hear_worker(w) for w in (*workers, *self.dying()) if w.to_router]),
            (12, lambda: [w.step() for w in workers if not w.stopped and rng.random() < 0.7]),
            (3, lambda: [client.register() for client in clients if rng.random() < 0.5]),
        ]
        if self.calm:
            for _, what in happenings:
                what()
        else:
            happenings += [
                (4, lambda: [client.submit() for client in clients for _ in range(rng.choice([1, 1, 9]))]),
                (2, lambda: [client.cancel() for client in clients if client.calls]),
                (1, lambda: [client.forget() for client in clients]),
                (0.7, lambda: self.kill_worker(rng.choice(workers))),
                (0.7, lambda: self.pause(rng.choice(workers))),
                (0.2, self.start_router),
                (0.05, lambda: self.end_client(rng.choice(clients)) if len(clients) > 1 else None),
            ]
            rng.choices([what for _, what in happenings], [weight for weight, _ in happenings])[0]()
        self.now += rng.choice([0, MS // 10, MS, 4 * MS])
        self.judge()
        if rng.random() < 0.7:
            self.take()
        check_invariants(self.dispatcher)

    def settle(self) -> None:
        """No more trouble: everything must come to its end."""
        self.calm = True
        for worker in self.workers.values():
            if worker.stopped:
                self.pause(worker)
        for _ in range(10_000):
            self.step()
            if not any(client.calls for client in self.clients.values()):
                return
        raise AssertionError({number: client.calls for number, client in self.clients.items()})


def left_over(dispatcher: Dispatcher) -> dict[str, Any]:
    """What the dispatcher still keeps about tasks and clients."""
    queue, place, out = dispatcher.queue, dispatcher.placement, dispatcher._out
    recovery, cache = dispatcher.recovery, dispatcher.cache
    tables = {
        "clients": dispatcher.clients,
        "assigned": {task_id for worker in dispatcher.workers.values() for task_id in worker.assigned},
        "known": {key for worker in dispatcher.workers.values() for key in worker.known},
        "queue": (queue.queued, queue.in_backoff, queue._lines._lines, queue._backoffs),
        "abandoned": dispatcher._abandoned,
        "place": (place.occupied, place.unannounced, place.prefetching, place._runners),
        "out": (out._deferred, out._workers, out._clients),
        "recovery": (recovery.reported, recovery.awaiting_reports, recovery._orphans, recovery._orphan_bytes),
        "cache": (cache.definitions, cache.contexts, cache._users),
    }
    return {name: table for name, table in tables.items() if (any(table) if isinstance(table, tuple) else bool(table))}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(deep(4)))
def test_every_task_ends_once_and_nothing_is_left(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Loans, "IN_A_ROW", 1)
    monkeypatch.setattr(Loans, "IN_A_ROW_AGAIN", 1)
    world = World(seed)
    for _ in range(3_000):
        world.step()
    world.settle()
    assert world.loans
    for client in world.clients.values():
        assert client.gone or sorted(client.ended) == list(range(1, client.last + 1))
        if not client.gone:
            world.end_client(client)
    for _ in range(2_000):  # recalls are answered, what nobody waits for ends
        world.step()
    world.now += 120_000 * MS
    world.take()
    assert left_over(world.dispatcher) == {}
    assert world.dispatcher.next_deadline() == NEVER
