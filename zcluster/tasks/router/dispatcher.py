"""The task dispatcher: which task goes where, and what becomes of it. Pure: events in, `Actions` out, `now` handed in.

    submit --> [ queue ] --credit, policy--> worker's hands --result--> client
        ^         ^   \\                        |      |
        |         |    `-- cancelled, client    |      |-- failed, and retries are left: rests, then queued again
        |         |        gone: dropped        |      `-- given back before it was started: front of the queue
        |         |                             `-- worker died:
        |         `-------- front of the queue <----- not started, or may be run again
   awaiting_reports                                   charged `attempts_max` times, or NO_RERUN --> LOST
   (resubmitted after a router restart: waits for the reports of the workers)

The usual path of a task: `submit` --> `Queue.append`; `take` --> `Queue.hand_out` --> `Worker.out`; then `done` -->
`Outgoing.finish` --> `Client.out`, with the next `take`.

    who has a task             it comes there by                          it leaves by
    Client.tasks               submit                                     Outgoing.finish, cancel, client_gone
    Queue                      submit, _take_back                         hand_out; dropped ones are skipped, or swept
    Worker.assigned            hand_out, worker_joined (its report)       done, _take_from, worker_lost
    RouterRecovery             submit, worker_joined after a restart      see there
    what tasks refer to
    Library                    learn                                      forget, client_gone
    Worker.known               hand_out                                   with the entry in Library, worker_joined

Rules:
  * A client may have as many tasks on the way as it was granted (`Grants`).
  * Higher priorities first; within one, in the order in which they came.
  * A worker holds one task; more only of kinds measured to be short (`Durations`, `Placement`, `Queue`).
  * When a worker dies, only the task it was running is charged, and only if nobody meant to kill it (`worker_death`).
  * The first result of a task counts; later ones, and results nobody waits for, are dropped.
  * What must not run twice (NO_RERUN) does not, whatever else was asked for.
  * After a restart tasks are joined, not started again (`router_recovery`).
  * Functions and contexts are sent to a worker once, and kept as long as a client knows them (`Library`).
  * A worker may be lent to a client, which submits short tasks to it directly (`loan`, `Loans`). It counts as idle
    here, though others that are go first; a loaned task is unknown here until its client claims it:

      claimed, and its worker lives     assigned to that worker, which says what has become of it
               its worker has died      charged if it ran, by `worker_lost` or after it; queued
               its worker is unknown    after a restart: waits for its report as all do; else queued

Not here: sockets, proofs of death, who is silent, what a worker's running-task record says (`router`).
"""

from __future__ import annotations

import heapq
from bisect import insort
from collections import OrderedDict, deque
from collections.abc import Container, Iterable, Mapping
from itertools import chain, islice
from typing import Any, Final

import msgspec

from zcluster.tasks.protocol import (
    ANSWERED,
    CHUNK,
    DIED,
    ENDED,
    LOANABLE,
    LOANED,
    LOST,
    NO_RERUN,
    RESUBMITTED,
    RETURNED,
    UNPREPARED,
    Assignment,
    Buffers,
    CancelReply,
    ClientOutput,
    Context,
    Definition,
    Loan,
    Output,
    RecallReply,
    Result,
    RunResult,
    Submission,
    TaskId,
)
from zcluster.tasks.router.accounts import Accounts
from zcluster.tasks.router.policy import LeastLoaded, Policy
from zcluster.tasks.router.recovery import RouterRecovery
from zcluster.tasks.router.worker_death import judge_process_death, judge_worker_death
from zcluster.types import MS, NEVER, Nanoseconds

CANCELLED_BY_OTHERS: Final = b"somebody has cancelled the task"


# -- records ----------------------------------------------------------------------------------------------------------
class ToWorker(msgspec.Struct):
    """One worker's share of a turn. `tasks` as in protocol.Work; `buffers`: their extra frames in order."""

    worker: int
    definitions: list[Definition] = []
    contexts: list[Context] = []
    forgotten: list[bytes] = []
    tasks: list[Assignment] = []
    buffers: list[bytes] = []
    recall: list[TaskId] = []
    end: list[TaskId] = []
    loan: Loan | None = None


class ToClient(msgspec.Struct):
    """One client's share of a turn. `granted`: tasks it may have submitted in all since it joined."""

    client: int
    granted: int
    results: list[Result] = []
    buffers: list[bytes] = []
    cancelled: list[CancelReply] = []
    started: list[int] = []
    output: list[Output] = []


class Actions(msgspec.Struct):
    """What a turn asks for."""

    workers: list[ToWorker] = []
    clients: list[ToClient] = []


class Client:
    """What the dispatcher knows about one client."""

    __slots__ = ("dirty", "granted", "id", "in_a_row", "kind", "known", "out", "submitted", "tasks")

    def __init__(self, number: int) -> None:
        self.id = number
        self.tasks: dict[int, Task] = {}
        self.known: set[bytes] = set()  # keys of definitions and contexts that it relies on
        self.granted = 0
        self.submitted = 0
        self.kind = (b"", b"")  # function and context of its last task
        self.in_a_row = 0  # tasks of this kind; see `Loans`
        self.dirty = False
        self.out = ToClient(number, 0)


class Task:
    """One task that is not finished. `client` is None when nobody waits for it, or only a worker's report has told us
    about it; then `context` is None as well."""

    __slots__ = (
        "attempt",
        "buffers",
        "cancel",
        "client",
        "context",
        "deaths",
        "due",
        "expected",
        "flags",
        "function",
        "label",
        "lender",
        "number",
        "payload",
        "rest_ns",
        "retried",
        "started",
        "worker",
    )

    def __init__(
        self,
        client: Client | None,
        number: int,
        function: bytes,
        context: Context | None,
        payload: bytes,
        flags: int,
        buffers: Buffers,
    ) -> None:
        self.client = client
        self.number = number
        self.function = function
        self.context = context
        self.payload = payload
        self.flags = flags
        self.buffers = buffers
        self.worker: Worker | None = None
        self.expected = 0
        self.attempt = 1
        self.label = 0  # what people call it; see `Dispatcher.label`
        self.deaths = 0  # processes that have died under it
        self.retried = 0
        self.rest_ns = 0  # before it may run again
        self.due: Nanoseconds = 0  # it rests until then
        self.cancel = 0  # 1: its client wants it back; 2: or ended; 3: somebody else wants its end
        self.started = False  # its client has been told
        self.lender = ""  # name of the worker that may have it from its client

    def retry(self) -> bool:
        """Use up one of the retries that were asked for, if any is left."""
        if self.context is None or self.flags & NO_RERUN:
            return False
        options = self.context.options
        if self.retried >= options.retries:
            return False
        self.rest_ns = options.backoff_after(self.retried)
        self.retried += 1
        self.attempt = max(self.attempt, self.retried + 1)
        return True


class Worker:
    """What the dispatcher knows about one run of a worker process."""

    __slots__ = (
        "assigned",
        "dirty",
        "done",
        "heard",
        "inherited",
        "key",
        "known",
        "leaving",
        "lent",
        "name",
        "out",
        "recalling",
        "silent",
        "work",
    )

    def __init__(self, key: int, name: str, now: Nanoseconds) -> None:
        self.key = key
        self.name = name
        self.assigned: dict[TaskId, Task] = {}
        self.known: set[bytes] = set()  # keys of definitions and contexts
        self.inherited: set[bytes] = set()  # what it says that it knows; it is sent anew when needed
        self.work = 0  # expected nanoseconds of `assigned`
        self.heard = now
        self.done = 0
        self.silent = False
        self.leaving = False
        self.recalling = False
        self.lent = 0  # the client that may submit to it
        self.dirty = False
        self.out = ToWorker(key)


# -- what tasks refer to ----------------------------------------------------------------------------------------------
class Library:
    """Definitions and contexts by their keys, which clients share; each is kept while a client relies on it, or a
    context that is kept names it."""

    def __init__(self) -> None:
        self.definitions: dict[bytes, Definition] = {}
        self.contexts: dict[bytes, Context] = {}
        self._users: dict[bytes, int] = {}  # clients that rely on it, and contexts that name it

    def has(self, key: bytes) -> bool:
        return key in self._users

    def name(self, task: Task) -> str | None:
        """What people call its function; None of one whose client has gone, or that an earlier router gave out."""
        if task.context is not None and task.context.options.name:
            return task.context.options.name
        function = self.definitions.get(task.function)
        return function.name if function is not None else None

    def add(self, client: Client, definitions: Iterable[Definition], contexts: Iterable[Context]) -> None:
        """What a client has sent. A context that names what is not here is left out; its tasks will be refused."""
        for definition in definitions:
            self.definitions.setdefault(definition.key, definition)
            self._use(client, definition.key)
        for context in contexts:
            names = (context.program, *context.needs)
            if context.key not in self.contexts:
                if not all(name in self.definitions for name in names):
                    continue
                self.contexts[context.key] = context
                for name in names:
                    self._users[name] += 1
            self._use(client, context.key)

    def _use(self, client: Client, key: bytes) -> None:
        if key not in client.known:
            client.known.add(key)
            self._users[key] = self._users.get(key, 0) + 1

    def release(self, client: Client, keys: Iterable[bytes]) -> list[bytes]:
        """A client does not rely on these any more. Returns: what is gone with that."""
        gone: list[bytes] = []
        for key in keys:
            if key in client.known:
                client.known.remove(key)
                self._drop(key, gone)
        return gone

    def _drop(self, key: bytes, gone: list[bytes]) -> None:
        self._users[key] -= 1
        if self._users[key]:
            return
        del self._users[key]
        gone.append(key)
        self.definitions.pop(key, None)
        context = self.contexts.pop(key, None)
        if context is not None:
            for name in (context.program, *context.needs):
                self._drop(name, gone)

    def missing(self, worker: Worker, context: Context, function: bytes) -> None:
        """Send a worker what it lacks for running `function` in `context`."""
        known, out = worker.known, worker.out
        if context.key not in known:
            for name in (context.program, *context.needs):
                if name not in known:
                    known.add(name)
                    out.definitions.append(self.definitions[name])
            known.add(context.key)
            out.contexts.append(context)
        if function not in known:
            known.add(function)
            out.definitions.append(self.definitions[function])


class Durations:
    """How long tasks of one kind take, in nanoseconds: a running mean per function, single calls and chunks apart."""

    SHORT_NS: Final = 1 * MS
    """Tasks below it are handed out several at a time; unknown ones count as this long, thus as not short."""
    KINDS_MAX: Final = 4096

    def __init__(self) -> None:
        self._calls: dict[bytes, int] = {}
        self._chunks: dict[bytes, int] = {}

    def expected(self, task: Task) -> int:
        return (self._chunks if task.flags & CHUNK else self._calls).get(task.function, self.SHORT_NS)

    def measure(self, task: Task, nanoseconds: int) -> None:
        kind = self._chunks if task.flags & CHUNK else self._calls
        before = kind.get(task.function)
        if before is None:
            if len(kind) >= self.KINDS_MAX:
                kind.clear()
            kind[task.function] = nanoseconds
        else:
            kind[task.function] = before + (nanoseconds - before >> 3)

    def forget(self, function: bytes) -> None:
        self._calls.pop(function, None)
        self._chunks.pop(function, None)


# -- credits ----------------------------------------------------------------------------------------------------------
class Grants:
    """How many tasks each client may have submitted, so that queue and open grants stay within a bound.

    Counts since a client joined: `Client.granted` only grows, `Client.submitted` follows it.

    Args:
        queue_max: tasks in the queue and grants not used yet, together, at most.
    """

    GRANT_MAX: Final = 4096

    def __init__(self, queue_max: int) -> None:
        self._queue_max = queue_max
        self._open = 0  # granted and not yet submitted, all clients together
        self._thirsty: OrderedDict[int, Client] = OrderedDict()

    def joined(self, client: Client) -> None:
        """On a new connection the counts begin anew."""
        self._open -= client.granted - client.submitted
        client.granted = client.submitted = 0
        self._thirsty[client.id] = client

    def submitted(self, client: Client, count: int, clients: int) -> None:
        """`count` tasks came; `clients`: how many there are."""
        client.submitted += count
        self._open -= count
        if client.granted - client.submitted < self._share(clients) // 2 + 1:
            self._thirsty[client.id] = client

    def gone(self, client: Client) -> None:
        self._thirsty.pop(client.id, None)
        self._open -= client.granted - client.submitted

    def give(self, queued: int, clients: int) -> list[Client]:
        """Grant more, as far as there is room; those that asked first come first. Returns: who got something."""
        if not self._thirsty:
            return []
        given = []
        share = self._share(clients)
        free = self._queue_max - queued - self._open
        for client in list(self._thirsty.values()):
            left = client.granted - client.submitted
            more = min(share - left, free)
            if more <= 0:
                if left > 0 or client.tasks:
                    continue
                more = 1  # a client with nothing on the way is never shut out
            client.granted += more
            self._open += more
            free -= more
            given.append(client)
            if left + more > share // 2:
                del self._thirsty[client.id]
        return given

    def _share(self, clients: int) -> int:
        return max(1, min(self.GRANT_MAX, self._queue_max // (2 * max(1, clients))))


# -- what is to be sent -----------------------------------------------------------------------------------------------
class Outgoing:
    """What is to be sent at the end of a turn: one share for each worker and client that something happened to.

        finish, answer_cancel, ...  --> Client.out --+
        recall, end, work (`Queue`) --> Worker.out --+--take--> Actions

    What a client has probably got already (see `direct`), and what is only good to know, waits for company, REPEAT_NS
    at most.

    Attributes:
        done_total: tasks that have ended; failed_total: of these, those that raised or were lost.
        repeat_at: when `repeat` is due.
    """

    REPEAT_NS: Final = 5 * MS

    def __init__(self) -> None:
        self.done_total = 0
        self.failed_total = 0
        self.repeat_at: Nanoseconds = NEVER
        self._workers: list[Worker] = []
        self._clients: list[Client] = []
        self._patient: dict[int, Client] = {}  # those for whom there is only what may wait

    def finish(self, task: Task, status: int, payload: bytes, parts: Buffers, known: bool = False) -> None:
        """A task ends, and its client gets this answer. No worker holds it any more.

        known: the client has probably got the result already, so that telling it may wait for company.
        """
        client = task.client
        assert client is not None and task.worker is None
        del client.tasks[task.number]
        task.client = None
        task.payload, task.buffers = b"", None
        if task.cancel:
            client.out.cancelled.append(CancelReply(task.number, False))
        if parts is None:
            client.out.results.append(Result(task.number, status, payload, 0))
        else:
            client.out.results.append(Result(task.number, status, payload, len(parts)))
            client.out.buffers += parts
        self.done_total += 1
        self.failed_total += status != RETURNED
        if not known:
            self.mark_client(client)
        elif not client.dirty:
            self._patient[client.id] = client

    def finish_unknown(self, task: Task) -> None:
        """What it refers to is not here: it was submitted without that, or that was forgotten too early."""
        self.finish(task, LOST, b"its function or context was never sent to the router", None)

    def answer_cancel(self, client: Client, number: int, cancelled: bool) -> None:
        client.out.cancelled.append(CancelReply(number, cancelled))
        self.mark_client(client)

    def tell_started(self, task: Task) -> None:
        if task.client is not None and not task.started:
            task.started = True
            task.client.out.started.append(task.number)
            if not task.client.dirty:
                self._patient[task.client.id] = task.client

    def mark_client(self, client: Client) -> None:
        """There is something to tell it."""
        if not client.dirty:
            client.dirty = True
            self._clients.append(client)

    def recall(self, worker: Worker, task_ids: Iterable[TaskId]) -> None:
        """Ask for tasks back that it has not started."""
        worker.out.recall += task_ids
        self.mark_worker(worker)

    def end(self, worker: Worker, task_id: TaskId) -> None:
        """Ask for a task back, or for the end of its run."""
        worker.out.end.append(task_id)
        self.mark_worker(worker)

    def mark_worker(self, worker: Worker) -> None:
        if not worker.dirty:
            worker.dirty = True
            self._workers.append(worker)

    def repeat(self) -> None:
        """`repeat_at` has passed."""
        self.repeat_at = NEVER
        for client in self._patient.values():
            self.mark_client(client)

    def take(self, workers: Container[int], clients: Container[int], now: Nanoseconds) -> Actions:
        """All shares, of those that are still there."""
        actions = Actions()
        for worker in self._workers:
            worker.dirty = False
            if worker.key in workers:
                actions.workers.append(worker.out)
            worker.out = ToWorker(worker.key)
        for client in self._clients:
            client.dirty = False
            self._patient.pop(client.id, None)
            if client.id in clients:
                client.out.granted = client.granted
                actions.clients.append(client.out)
            client.out = ToClient(client.id, 0)
        self._workers, self._clients = [], []
        if not self._patient:
            self.repeat_at = NEVER
        elif self.repeat_at == NEVER:
            self.repeat_at = now + self.REPEAT_NS
        return actions


# -- who gets what ----------------------------------------------------------------------------------------------------
class Placement:
    """Which workers may take a task now, and how much: the idle ones, those that may hold more, those that sit on many.

    A worker holds one task; more only while what it holds is worth PREFETCH_NS at most. The choice among those that may
    is a policy's (see `policy`); but of two that have nothing to do, one that has a home for the program already is
    better than one that has to make it first.

    Workers that are lent to a client come last among those that hold nothing.

    Args: a policy over the workers that hold nothing, one over those that may hold more.
    """

    PREFETCH_NS: Final = 2 * MS
    PREFETCH_MAX: Final = 128
    STUCK_NS: Final = 5 * MS
    """A worker that holds several tasks and has been silent for so long has met one that is longer than expected."""
    RUNNERS_ASKED: Final = 16

    def __init__(self, idle: Policy, busy: Policy) -> None:
        self.idle, self.busy = idle, busy
        self._lent = LeastLoaded()  # idle workers that are lent
        self.occupied: set[int] = set()  # keys of workers that hold something
        self.fresh: set[int] = set()  # of these, those that may run something that nobody has been told of
        self.deep: dict[int, Worker] = {}  # those that hold more than one
        self._place: dict[int, Policy] = {}
        self._runners: dict[bytes, dict[int, None]] = {}  # program -> workers, the one used the longest ago first

    def settle(self, worker: Worker) -> None:
        """Put a worker where it belongs after its load, or whether it is silent, has changed."""
        key, load = worker.key, len(worker.assigned)
        if load:
            self.occupied.add(key)
            self.fresh.add(key)
        else:
            self.occupied.discard(key)
            self.fresh.discard(key)
        if load > 1:
            self.deep[key] = worker
        else:
            self.deep.pop(key, None)
        place: Policy | None = None
        if not worker.silent:
            if load == 0:
                place = self._lent if worker.lent else self.idle
            elif load < self.PREFETCH_MAX and worker.work < self.PREFETCH_NS:
                place = self.busy
        before = self._place.get(key)
        if before is not place:
            self._unplace(key)
            if place is not None:
                place.add(key, load)
                self._place[key] = place
        elif place is not None:
            place.update(key, load)

    def remove(self, key: int) -> None:
        self._unplace(key)
        self.deep.pop(key, None)
        self.occupied.discard(key)
        self.fresh.discard(key)

    def _unplace(self, key: int) -> None:
        place = self._place.pop(key, None)
        if place is not None:
            place.remove(key)

    def pick_idle(self, program: bytes) -> int | None:
        key = self.idle.pick()
        runners = self._runners.get(program)
        if key is None:
            return self._lent.pick()
        if not runners or key in runners:
            return key
        for other in islice(runners, self.RUNNERS_ASKED):
            if self._place.get(other) is self.idle:
                runners[other] = runners.pop(other)
                return other
        return key

    def add_runner(self, program: bytes, key: int) -> None:
        self._runners.setdefault(program, {})[key] = None

    def remove_runners(self, worker: Worker, programs: Iterable[bytes]) -> None:
        """These are among what the worker has forgotten; others than programs are ignored."""
        for program in programs:
            runners = self._runners.get(program)
            if runners is not None:
                runners.pop(worker.key, None)
                if not runners:
                    del self._runners[program]

    def room(self, worker: Worker, nanoseconds: int) -> int:
        """Tasks of such a length that a worker may be given, beside what it holds."""
        return min(self.PREFETCH_MAX - len(worker.assigned), (self.PREFETCH_NS - worker.work) // max(nanoseconds, 1000))

    def _all_busy(self) -> bool:
        return self.idle.pick() is None and self._lent.pick() is None

    def stuck(self, now: Nanoseconds) -> list[Worker]:
        """Workers that should share, since somebody has nothing to do while they sit on several tasks."""
        if not self.deep or self._all_busy():
            return []
        return [w for w in self.deep.values() if not w.recalling and now - w.heard >= self.STUCK_NS]

    def next_stuck(self) -> Nanoseconds:
        """When to ask `stuck` again if nothing happens."""
        if not self.deep or self._all_busy():
            return NEVER
        return min((w.heard + self.STUCK_NS for w in self.deep.values() if not w.recalling), default=NEVER)


class Queue:
    """The queue, and how it is handed out: to idle workers one task each, of short ones several at a time.

    When much is queued a worker gets several, when little is, one: so nobody ends up with the last ones. What turns out
    to be stuck behind a surprisingly long task is recalled as soon as another worker has nothing to do.

    Attributes:
        waiting: tasks that can be handed out now.
        resting: those that are to run again only after a while.
    """

    DROPPED_MAX: Final = 1000

    def __init__(
        self, workers: Mapping[int, Worker], place: Placement, durations: Durations, out: Outgoing, library: Library
    ) -> None:
        self.waiting = 0
        self.resting = 0
        # Tasks that were dropped or finished meanwhile have no client: they are skipped.
        self._lines: dict[int, deque[Task]] = {}  # by priority
        self._priorities: list[int] = []  # those of `_lines`, the highest last
        self._rests: list[tuple[Nanoseconds, int, Task]] = []  # a heap
        self._rested = 0
        self._dropped = 0  # since `_sweep`; at least as many as are still in lines and heap
        self._workers, self._place, self._durations = workers, place, durations
        self._out, self._library = out, library

    def _line(self, task: Task) -> deque[Task]:
        assert task.context is not None
        priority = task.context.options.priority
        line = self._lines.get(priority)
        if line is None:
            line = self._lines[priority] = deque()
            insort(self._priorities, priority)
        return line

    def append(self, task: Task) -> None:
        self._line(task).append(task)
        self.waiting += 1

    def put_back(self, tasks: list[Task]) -> None:
        """To the front, in this order."""
        for task in reversed(tasks):
            self._line(task).appendleft(task)
        self.waiting += len(tasks)

    def rest(self, task: Task, now: Nanoseconds) -> None:
        """It is to run again when its `rest_ns` are over."""
        task.due, task.rest_ns = now + task.rest_ns, 0
        self._rested += 1
        heapq.heappush(self._rests, (task.due, self._rested, task))
        self.resting += 1

    def next_due(self) -> Nanoseconds:
        """When the next one has rested."""
        while self._rests and self._rests[0][2].client is None:
            heapq.heappop(self._rests)
        return self._rests[0][0] if self._rests else NEVER

    def first(self, count: int) -> list[Task]:
        """Those that are next, at most `count`."""
        lines = (self._lines[priority] for priority in reversed(self._priorities))
        return list(islice((task for line in lines for task in line if task.client is not None), count))

    def drop(self, task: Task) -> None:
        """A task that is here is about to lose its client, and not to be handed out."""
        self._dropped += 1
        if task.due:
            self.resting -= 1
        else:
            self.waiting -= 1

    def _sweep(self) -> None:
        """Forget what was dropped behind tasks that still wait: while all workers are busy nobody gets to it."""
        self._dropped = 0
        for priority, line in self._lines.items():
            self._lines[priority] = deque(task for task in line if task.client is not None)
        self._rests = [rest for rest in self._rests if rest[2].client is not None]
        heapq.heapify(self._rests)

    def hand_out(self, now: Nanoseconds) -> None:
        """Give workers what they may take; recall what they should share."""
        if self._dropped > self.DROPPED_MAX + self.waiting + self.resting:
            self._sweep()
        if self._rests:
            while self.next_due() <= now:
                task = heapq.heappop(self._rests)[2]
                task.due = 0
                self.resting -= 1
                self.put_back([task])
        if self.waiting:
            self._dispatch()
        else:
            self._next()  # forget those that were dropped
        if not self.waiting:
            self._recall_stuck(now)

    def _next(self) -> Task | None:
        priorities = self._priorities
        while priorities:
            line = self._lines[priorities[-1]]
            while line:
                if line[0].client is not None:
                    return line[0]
                line.popleft()
            if len(priorities) == 1:  # probably needed again
                break
            del self._lines[priorities.pop()]
        return None

    def _dispatch(self) -> None:
        place, library, short_ns = self._place, self._library, self._durations.SHORT_NS
        while (task := self._next()) is not None:
            context = task.context
            assert context is not None
            if task.function not in library.definitions or context.key not in library.contexts:
                self._line(task).popleft()
                self.waiting -= 1
                self._out.finish_unknown(task)
                continue
            nanoseconds = self._durations.expected(task)
            key = place.pick_idle(context.program)
            if key is None:
                if nanoseconds >= short_ns:
                    return
                key = place.busy.pick()
                if key is None:
                    return
            worker = self._workers[key]
            count = 1
            if nanoseconds < short_ns:
                count = max(1, min(place.room(worker, nanoseconds), self.waiting // (2 * len(self._workers))))
            self._assign(worker, count, task, nanoseconds)

    def _assign(self, worker: Worker, count: int, first: Task, nanoseconds: int) -> None:
        """Give up to `count` tasks from the front, all of one kind, to a worker."""
        line = self._line(first)
        function, context = first.function, first.context
        assert context is not None
        self._place.add_runner(context.program, worker.key)
        self._library.missing(worker, context, function)
        while count and line:
            task = line[0]
            if task.client is not None:
                if task.function != function or task.context is not context:
                    break
                self._hand(worker, task, nanoseconds)
                self.waiting -= 1
                count -= 1
            line.popleft()
        self._out.mark_worker(worker)
        self._place.settle(worker)

    def _hand(self, worker: Worker, task: Task, nanoseconds: int, flag: int = 0) -> None:
        client, context, parts = task.client, task.context, task.buffers
        assert client is not None and context is not None
        task.worker = worker
        task.expected = nanoseconds
        worker.work += nanoseconds
        task_id = TaskId(client.id, task.number)
        worker.assigned[task_id] = task
        count = len(parts) if parts else 0
        flags = task.flags | flag
        worker.out.tasks.append(Assignment(task_id, task.function, context.key, task.payload, flags, count))
        if parts:
            worker.out.buffers += parts

    def claim(self, worker: Worker, task: Task) -> None:
        """A loaned task, for the worker that may have it."""
        assert task.context is not None
        self._library.missing(worker, task.context, task.function)
        self._hand(worker, task, self._durations.expected(task), LOANED)
        worker.lent = 0
        worker.silent = worker.leaving  # if it is stopped, we shall hear again whether it has started this
        self._out.mark_worker(worker)
        self._place.settle(worker)

    def _recall_stuck(self, now: Nanoseconds) -> None:
        """Somebody has nothing to do while another one sits on several tasks: share."""
        for worker in self._place.stuck(now):
            held = list(worker.assigned)
            self._out.recall(worker, held[-(len(held) // 2) :])
            worker.recalling = True


# -- loans -------------------------------------------------------------------------------------------------------------
class Loans:
    """Who is lent a worker: a client that has submitted IN_A_ROW short tasks of one kind, each with nothing else on the
    way. It is offered the worker that has run the last one; whether it accepts is not told."""

    IN_A_ROW: Final = 8

    def __init__(self, place: Placement, out: Outgoing) -> None:
        self._place, self._out = place, out

    def answered(self, client: Client, task: Task, worker: Worker, nanoseconds: int) -> None:
        """A worker has answered a task to its client itself."""
        if not task.flags & LOANABLE or nanoseconds >= Durations.SHORT_NS or task.context is None:
            client.in_a_row = 0
            return
        kind = (task.function, task.context.key)
        client.in_a_row = client.in_a_row + 1 if kind == client.kind else 1
        client.kind = kind
        if client.in_a_row >= self.IN_A_ROW and not worker.silent:
            client.in_a_row = 0
            worker.lent = client.id
            worker.out.loan = Loan(client.id, *kind)
            self._out.mark_worker(worker)

    def client_gone(self, client: Client, workers: Iterable[Worker]) -> None:
        for worker in workers:
            if worker.lent == client.id:
                worker.lent = 0
                self._place.settle(worker)


# -- the whole --------------------------------------------------------------------------------------------------------
class Dispatcher:
    """See the head of this module.

    Args:
        idle: policy over the workers that hold nothing.
        busy: policy over those that may hold more.
        queue_max: tasks waiting here, at most.
        attempts_max: processes that may die under one task.
    """

    STARTED_NS: Final = 5 * MS
    """Clients are told of tasks that have run for so long."""
    CLEAN_NS: Final = 10_000 * MS
    """The clients of an earlier router have so long to say that they are still there."""

    def __init__(self, idle: Policy, busy: Policy, *, queue_max: int, attempts_max: int) -> None:
        self.clients: dict[int, Client] = {}
        self.workers: dict[int, Worker] = {}
        self.library = Library()
        self.accounts = Accounts()
        self._place = Placement(idle, busy)
        self._attempts_max = attempts_max
        self._grants = Grants(queue_max)
        self._durations = Durations()
        self._recovery = RouterRecovery()
        self._out = Outgoing()
        self._queue = Queue(self.workers, self._place, self._durations, self._out, self.library)
        self._loans = Loans(self._place, self._out)
        self._look_at: Nanoseconds = NEVER
        self._last_label = 0
        self._clean_at: Nanoseconds = NEVER  # what workers know from the time of an earlier router

    @property
    def queued(self) -> int:
        """Tasks that wait for a worker."""
        return self._queue.waiting

    @property
    def done_total(self) -> int:
        """Tasks that have ended, however."""
        return self._out.done_total

    @property
    def occupied(self) -> int:
        """Workers that hold something."""
        return len(self._place.occupied)

    # -- clients ------------------------------------------------------------------------------------------------------
    def client_joined(self, number: int) -> None:
        """A client introduced itself, for the first time or on a new connection: its grants begin anew."""
        client = self.clients.get(number)
        if client is None:
            client = self.clients[number] = Client(number)
            client.out.output += self._recovery.claim_output(number)
        self._grants.joined(client)
        self._out.mark_client(client)

    def learn(self, number: int, definitions: Iterable[Definition], contexts: Iterable[Context]) -> None:
        """What a client's tasks will refer to. A program that comes alone has no task yet: see `_announce`."""
        self.library.add(self.clients[number], definitions, contexts)
        self.accounts.learn(definitions)
        if not contexts:
            for definition in definitions:
                if not definition.name:
                    self._announce(definition)

    def _announce(self, program: Definition) -> None:
        """Let one worker of each node make a home for it. What it imports, the others' homes have from the start."""
        told = {worker.name.partition(".")[0] for worker in self.workers.values() if program.key in worker.known}
        for worker in self.workers.values():
            node = worker.name.partition(".")[0]
            if node not in told and not worker.silent:
                told.add(node)
                worker.known.add(program.key)
                worker.out.definitions.append(program)
                self._place.add_runner(program.key, worker.key)
                self._out.mark_worker(worker)

    def forget(self, number: int, keys: Iterable[bytes]) -> None:
        """No task of this client will refer to these any more."""
        self._forgotten(self.library.release(self.clients[number], keys))

    def workers_to_retire(self, number: int, program: bytes) -> list[Worker]:
        """Return the responsive workers that may have a home of a program; none while another client uses it."""
        if any(program in client.known for client in self.clients.values() if client.id != number):
            return []
        return [w for w in self.workers.values() if not w.silent and (program in w.known or program in w.inherited)]

    def _clean(self) -> None:
        """What we have from the time of an earlier router is forgotten, as far as no client has asked for it."""
        self._clean_at = NEVER
        self._recovery.forget_output()
        inherited = {key for worker in self.workers.values() for key in worker.inherited}
        self._forgotten([key for key in inherited if not self.library.has(key)])
        for worker in self.workers.values():
            worker.known |= worker.inherited
            worker.inherited.clear()

    def _forgotten(self, gone: list[bytes]) -> None:
        if not gone:
            return
        for key in gone:
            self._durations.forget(key)
        for worker in self.workers.values():
            forgotten = [key for key in gone if key in worker.known or key in worker.inherited]
            if forgotten:
                worker.known.difference_update(forgotten)
                worker.inherited.difference_update(forgotten)
                self._place.remove_runners(worker, forgotten)
                worker.out.forgotten += forgotten
                self._out.mark_worker(worker)

    def submit(
        self,
        number: int,
        tasks: Iterable[Submission],
        buffers: Iterable[Buffers],
        lender: str = "",
    ) -> None:
        """Tasks of a client, as in protocol.Submit. One that refers to something unknown is refused as LOST."""
        client = self.clients[number]
        known, queue = client.tasks, self._queue
        definitions, contexts = self.library.definitions, self.library.contexts
        new = 0
        for one, parts in zip(tasks, buffers, strict=False):
            task_number, function, key, payload, flags = one.number, one.function, one.context, one.arguments, one.flags
            new += not flags & RESUBMITTED
            if task_number in known:
                continue
            context = contexts.get(key)
            task = Task(client, task_number, function, context, payload, flags & ~(RESUBMITTED | LOANED), parts)
            if flags & LOANED:
                task.lender = lender
            known[task_number] = task
            if context is None or function not in definitions:
                self._out.finish_unknown(task)
            elif flags & RESUBMITTED:
                self._resubmit(client, task)
            else:
                queue.append(task)
        self._grants.submitted(client, new, len(self.clients))

    def _resubmit(self, client: Client, task: Task) -> None:
        """Join what is known about the task; only when nothing can be known any more it is queued."""
        key = TaskId(client.id, task.number)
        worker = self._recovery.unclaimed.pop(key, None)
        orphan = self._recovery.claim_orphan(key)
        if worker is not None:
            worker.assigned[key] = task
            task.worker = worker
            worker.silent = worker.leaving  # if it is stopped, we shall hear again what of this it has not started
        elif orphan is not None:
            status, payload, parts = orphan
            if status != RETURNED and task.retry():
                self._queue.put_back([task])
            else:
                self._out.finish(task, status, payload, parts)
        elif self._lender(task) is None and self._recovery.may_be_reported(key):
            self._recovery.awaiting_reports[key] = task
        else:
            self._run_unknown(task)

    def _lender(self, task: Task) -> Worker | None:
        """The worker that may have it from its client."""
        return next((w for w in self.workers.values() if w.name == task.lender), None) if task.lender else None

    def _run_unknown(self, task: Task) -> None:
        """No worker has reported this task, that an earlier router had, or nobody but its client."""
        lender, task.lender = self._lender(task), ""
        assert task.client is not None
        dead = self._recovery.claim_death(TaskId(task.client.id, task.number))
        if lender is not None and dead is None:
            self._queue.claim(lender, task)
        elif dead is not None and (why := judge_process_death(task, self._attempts_max, dead, "it was killed")):
            self._out.finish(task, LOST, why.encode(), None)
        elif task.flags & NO_RERUN:
            self._out.finish(
                task, LOST, b"the router was restarted; the task may have run, and must not run again", None
            )
        elif task.cancel:
            self._answer_taken_back(task)
        else:
            self._queue.put_back([task])

    def cancel(self, number: int, numbers: Iterable[int], running: bool = False) -> None:
        """Take tasks back that have not been started. Each gets an answer, at the latest with its result.

        running: end also those that have been started.
        """
        client = self.clients[number]
        for one in numbers:
            task = client.tasks.get(one)
            if task is None:
                self._out.answer_cancel(client, one, False)
            elif TaskId(number, one) in self._recovery.awaiting_reports:
                task.cancel = max(task.cancel, 1 + running)  # it may be running: asked for once that is known
            elif task.worker is None:
                self._drop(task)
                self._out.answer_cancel(client, one, True)
            elif running and task.cancel < 2:
                task.cancel = 2
                self._out.end(task.worker, TaskId(number, one))
            elif not task.cancel:
                task.cancel = 1
                self._out.recall(task.worker, [TaskId(number, one)])

    def cancel_task(self, task: Task) -> None:
        """Somebody else than its client wants the end of a task, also if it runs: its client gets ENDED."""
        task.cancel = 3
        if task.worker is not None:
            task_id = next(task_id for task_id, found in task.worker.assigned.items() if found is task)
            self._out.end(task.worker, task_id)
        elif task.client is not None and TaskId(task.client.id, task.number) not in self._recovery.awaiting_reports:
            self._queue.drop(task)
            self._out.finish(task, ENDED, CANCELLED_BY_OTHERS, None)

    def client_gone(self, number: int) -> None:
        """Proof that the client is dead, or its farewell. Its queued tasks are dropped, running ones not stopped."""
        client = self.clients.pop(number, None)
        if client is None:
            return
        self._grants.gone(client)
        self._loans.client_gone(client, self.workers.values())
        for task in list(client.tasks.values()):
            if task.worker is None:
                self._drop(task)
            else:
                task.client = None
                task.payload, task.buffers = b"", None
                self._out.recall(task.worker, [TaskId(number, task.number)])
        client.tasks.clear()
        self._forgotten(self.library.release(client, list(client.known)))
        self._recovery.client_gone(number)

    def _drop(self, task: Task) -> None:
        """Forget a task that no worker holds."""
        assert task.worker is None and task.client is not None
        del task.client.tasks[task.number]
        if self._recovery.awaiting_reports.pop(TaskId(task.client.id, task.number), None) is None:
            self._queue.drop(task)
        task.client = None  # the queue skips it
        task.payload, task.buffers = b"", None

    # -- workers ------------------------------------------------------------------------------------------------------
    def expect(self, name: str, running: TaskId | None, now: Nanoseconds) -> None:
        """A worker of an earlier router lives: resubmitted tasks wait for its report."""
        self._recovery.expect(name, running, now)

    def expected_gone(self, name: str) -> None:
        """That worker is dead, or has reported."""
        for task in self._recovery.reported(name):
            self._run_unknown(task)

    def worker_joined(
        self, key: int, name: str, held: Iterable[TaskId], now: Nanoseconds, known: Iterable[bytes] = ()
    ) -> None:
        """A worker reports what it runs and holds: a new one, or one that lost its connection (to us, or to an earlier
        router). What we thought it had and it does not know, it never received.

        known: keys of definitions and contexts. Those that no client needs are forgotten after a while.
        """
        worker = self.workers.get(key)
        is_new = worker is None
        if worker is None:
            worker = self.workers[key] = Worker(key, name, now)
        worker.heard = now
        worker.silent, worker.recalling = worker.leaving, False
        self._place.remove_runners(worker, worker.known)
        worker.known.clear()
        worker.inherited = set(known)
        if worker.inherited:
            self._clean_at = min(self._clean_at, now + self.CLEAN_NS)
        worker.out = ToWorker(key)
        before, worker.assigned, worker.work = worker.assigned, {}, 0
        for task_id in dict.fromkeys(held):  # it may have finished one, and hold it again
            # One that is queued again meanwhile stays there: its first result counts.
            task = before.pop(task_id, None) or self._recovery.awaiting_reports.pop(task_id, None)
            if task is None:
                task = Task(None, task_id.number, b"", None, b"", 0, None)
                if is_new and self._find(task_id) is None:
                    self._recovery.unclaimed[task_id] = worker
            task.worker = worker
            worker.assigned[task_id] = task
            worker.work += task.expected
            if task.cancel and task.client is not None:  # what we asked may have been lost with the connection
                if task.cancel > 1:
                    self._out.end(worker, task_id)
                else:
                    self._out.recall(worker, [task_id])
        for task_id in before:
            self._recovery.unclaimed.pop(task_id, None)
        self._take_back(list(before.values()), now)
        self._place.settle(worker)
        self.expected_gone(name)

    def _find(self, task_id: TaskId) -> Task | None:
        client = self.clients.get(task_id.client)
        return client.tasks.get(task_id.number) if client is not None else None

    def done(
        self,
        key: int,
        results: Iterable[RunResult],
        buffers: Iterable[Buffers],
        recalled: Iterable[RecallReply],
        now: Nanoseconds,
        output: Iterable[ClientOutput] = (),
    ) -> None:
        """Results of a worker (as in protocol.Done), its answers to recalls, and what its tasks have written."""
        worker = self.workers[key]
        worker.heard = now
        for piece in output:
            client_id, lines = piece.client, piece.output
            client = self.clients.get(client_id)
            if client is not None:
                client.out.output.append(lines)
                self._out.mark_client(client)
            elif self._clean_at < NEVER:
                self._recovery.keep_output(client_id, lines)
        for result, parts in zip(results, buffers, strict=False):
            status, payload, nanoseconds = result.status, result.payload, result.duration_ns
            known, status = bool(status & ANSWERED), status & ~ANSWERED
            task = worker.assigned.pop(result.id, None)
            if task is not None:
                worker.done += 1
                worker.work -= task.expected
                task.worker = None
                if task.function:
                    self._durations.measure(task, nanoseconds)
                    self.accounts.add(task.function, nanoseconds)
            if task is None or task.client is None:
                self._late_result(result.id, status, payload, parts, now)
            elif status == RETURNED or known:
                if known:
                    self._loans.answered(task.client, task, worker, nanoseconds)
                self._out.finish(task, status, payload, parts, known)
            else:
                self._failed(task, status, payload, parts, worker.name, now)
        for reply in recalled:
            self._recalled(worker, reply.id, reply.returned, now)
        worker.silent = worker.leaving
        self._place.settle(worker)

    def loaned_ended(self, key: int, ended: int, failed: int) -> None:
        """So many more loaned tasks that nobody has claimed have ended at a worker."""
        self.workers[key].done += ended
        self._out.done_total += ended
        self._out.failed_total += failed

    def _failed(self, task: Task, status: int, payload: bytes, parts: Buffers, worker: str, now: Nanoseconds) -> None:
        """A run has not given a result: there may be another one."""
        if status == DIED:
            why = judge_process_death(task, self._attempts_max, worker, payload.decode(errors="replace"))
            if why is not None:
                self._out.finish(task, LOST, why.encode(), None)
                return
        elif status in (ENDED, LOST, UNPREPARED) or task.cancel > 1 or not task.retry():
            self._out.finish(task, status, payload, parts)
            return
        self._take_back([task], now)

    def _late_result(self, task_id: TaskId, status: int, payload: bytes, parts: Buffers, now: Nanoseconds) -> None:
        """The result of a task that this worker does not have by our books."""
        task = self._find(task_id)
        if task is None:
            if self._recovery.unclaimed.pop(task_id, None) is not None:
                self._recovery.keep_orphan(task_id, status, payload, parts, now)
            return
        if status != RETURNED:
            return  # it was given to somebody else meanwhile, or will be: who may have more luck
        worker = task.worker
        if worker is not None:  # who will be late
            self._take_from(worker, [task_id])
        elif self._recovery.awaiting_reports.pop(task_id, None) is None:
            self._queue.drop(task)
        self._out.finish(task, status, payload, parts)

    def _recalled(self, worker: Worker, task_id: TaskId, returned: bool, now: Nanoseconds) -> None:
        worker.recalling = False
        task = worker.assigned.get(task_id)
        if task is None:
            return
        if not returned:
            if task.cancel == 1 and task.client is not None:
                task.cancel = 0
                self._out.answer_cancel(task.client, task.number, False)
            return
        del worker.assigned[task_id]
        worker.work -= task.expected
        self._recovery.unclaimed.pop(task_id, None)
        self._take_back([task], now)

    def worker_silent(self, key: int, running: TaskId | None, now: Nanoseconds) -> None:
        """A worker is stopped or does not answer. It gets nothing new; what it holds and has not started goes to
        others (and is recalled, should it wake up); what must not run twice stays with it."""
        worker = self.workers.get(key)
        if worker is None or worker.silent:
            return
        worker.silent = True
        moved = [
            task_id
            for task_id, task in worker.assigned.items()
            if task_id != running and not task.flags & NO_RERUN and task.client is not None
        ]
        self._take_back(self._take_from(worker, moved), now)

    def worker_leaving(self, key: int, running: TaskId | None, now: Nanoseconds) -> None:
        """A worker finishes `running`, if anything, and ends: whatever it says, it gets nothing new any more."""
        self.worker_silent(key, running, now)
        self.workers[key].leaving = True

    def worker_heard(self, key: int, now: Nanoseconds) -> None:
        worker = self.workers[key]
        worker.heard = now
        if worker.silent and not worker.leaving:
            worker.silent = False
            self._place.settle(worker)

    def worker_lost(self, key: int, running: TaskId | None, charged: bool, now: Nanoseconds) -> None:
        """Proof that a worker is dead; see `worker_death` for the arguments."""
        worker = self.workers.pop(key, None)
        if worker is None:
            return
        worker.silent = True
        self._place.remove(key)
        self._place.remove_runners(worker, worker.known)
        held, worker.assigned, worker.out = worker.assigned, {}, ToWorker(key)
        if charged and running is not None and running not in held:
            self._recovery.keep_death(running, worker.name)
        for task_id in held:
            self._recovery.unclaimed.pop(task_id, None)
        again: list[Task] = []
        judged = judge_worker_death(held, running, charged=charged, attempts_max=self._attempts_max, worker=worker.name)
        for task, why in judged:
            task.worker = None
            if why is None:
                again.append(task)
            else:
                self._out.finish(task, LOST, why.encode(), None)
        self._take_back(again, now)

    # -- common -------------------------------------------------------------------------------------------------------
    def _take_from(self, worker: Worker, task_ids: list[TaskId]) -> list[Task]:
        """Others have these tasks, or their results, from now on. The worker is told, in case it has not begun them."""
        taken = [worker.assigned.pop(task_id) for task_id in task_ids]
        for task in taken:
            task.worker = None
            worker.work -= task.expected
        if taken:
            self._out.recall(worker, task_ids)
        self._place.settle(worker)
        return taken

    def _take_back(self, tasks: list[Task], now: Nanoseconds) -> None:
        """Tasks that no worker will go on with: to the front of the queue, unless nobody wants them any more."""
        again: list[Task] = []
        for task in tasks:
            task.worker = None
            if task.client is None:
                continue
            if task.cancel:
                self._answer_taken_back(task)
            elif task.rest_ns:
                self._queue.rest(task, now)
            else:
                again.append(task)
        self._queue.put_back(again)

    def _answer_taken_back(self, task: Task) -> None:
        """A task that its client wanted back, and that is nowhere any more."""
        if task.cancel == 3:
            self._out.finish(task, ENDED, CANCELLED_BY_OTHERS, None)
            return
        client, task.client = task.client, None
        assert client is not None
        del client.tasks[task.number]
        self._out.answer_cancel(client, task.number, True)

    # -- a turn's end -------------------------------------------------------------------------------------------------
    def take(self, now: Nanoseconds) -> Actions:
        """Hand out what can be handed out, and give everything that is to be sent."""
        self._queue.hand_out(now)
        for client in self._grants.give(self._queue.waiting + self._queue.resting, len(self.clients)):
            self._out.mark_client(client)
        if self._look_at == NEVER and self._place.fresh:
            self._look_at = now + self.STARTED_NS
        return self._out.take(self.workers, self.clients, now)

    # -- time ---------------------------------------------------------------------------------------------------------
    def deadline(self, now: Nanoseconds) -> None:
        """`next_deadline()` has passed; `take` does what is due except for this."""
        if now >= self._out.repeat_at:
            self._out.repeat()
        if now >= self._clean_at:
            self._clean()
        if now >= self._recovery.deadline:
            for task in self._recovery.overdue(now):
                self._run_unknown(task)

    def next_deadline(self) -> Nanoseconds:
        """When to call `deadline` and `take` even if nothing happens."""
        due = min(self._recovery.deadline, self._out.repeat_at, self._clean_at)
        if self._queue.resting:
            due = min(due, self._queue.next_due())
        return due if self.queued else min(due, self._place.next_stuck())

    # -- what runs ----------------------------------------------------------------------------------------------------
    def next_look(self) -> Nanoseconds:
        """When to ask `unannounced`."""
        return self._look_at

    def unannounced(self) -> list[int]:
        """Workers that may run a task for long, without its client knowing: look what they run, and tell `runs`."""
        self._look_at = NEVER
        return list(self._place.fresh)

    def runs(self, key: int, running: TaskId, began: Nanoseconds, now: Nanoseconds) -> None:
        """By its own record a worker has been running this task since `began`."""
        worker = self.workers.get(key)
        if worker is None or now - began < self.STARTED_NS:
            return
        task = worker.assigned.get(running)
        if task is not None:
            self._place.fresh.discard(key)
            self._out.tell_started(task)
        else:  # a loaned task that is not short, of a client that does not move: nobody is to wait behind it
            self.worker_silent(key, running, now)

    # -- for people ---------------------------------------------------------------------------------------------------
    def next_tasks(self, count: int) -> list[Task]:
        """The beginning of the queue."""
        return self._queue.first(count)

    def function_name(self, function: bytes) -> str:
        """For people; see `Accounts.name_of`."""
        return self.accounts.name_of(function)

    def label(self, task: Task) -> int:
        """A number for people by which the task can be cancelled, given when first asked for."""
        if not task.label:
            self._last_label += 1
            task.label = self._last_label
        return task.label

    def labelled(self, label: int) -> Task | None:
        """The task that was given this label, if it has not ended."""
        held = (task for worker in self.workers.values() for task in worker.assigned.values())
        others = (task for client in self.clients.values() for task in client.tasks.values())
        return next((task for task in chain(held, others) if task.label == label), None) if label else None

    def describe(self) -> dict[str, Any]:
        """Counts for STATUS."""
        return {
            "queued": self._queue.waiting + self._queue.resting + len(self._recovery.awaiting_reports),
            "running": self.occupied,
            "done_total": self.done_total,
            "failed_total": self._out.failed_total,
            "clients": len(self.clients),
        }
