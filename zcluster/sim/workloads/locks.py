"""Callers that take turns by the lock of `coordination`, and write under it.

    lease --> Queue.join, wait --> holds the lock --> writes with its token, the last time perhaps too late --> leaves

The lock's logic is production code, a generator of steps. This module runs the steps on the session of a simulated
client, as `client.steps.run` does on that of a program.

    one holder       no two callers believe at once that they hold the lock
    tokens rise      with every holder
    fencing          nothing that an earlier holder writes is applied after a write of a later holder
"""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, Final, NamedTuple

from zcluster.base import wire
from zcluster.base.types import MS
from zcluster.client.kv.operations import decode
from zcluster.client.steps import CALL_S, Change, Sleep, Step, Steps
from zcluster.coordination.queue import Claim, Queue
from zcluster.errors import Compacted, Error, LeaseExpired, NotSupported
from zcluster.sim.checkers.applied import READS, KeyValueModel
from zcluster.sim.checkers.promises import PASSING, Op, Promises
from zcluster.sim.workloads.clients import Ask, SimulatedClient
from zcluster.sim.workloads.tenants import CALLER, Holder, SimulatedLease, SimulatedWatch
from zcluster.sim.world import Violation, World

GUARDED: Final = f"{PASSING}/guarded"
"""The key that holders write under the lock. Its value has the token and the holder."""
CONTENDERS_MAX: Final = 4
TTLS_S: Final = (0.3, 1, 3)
CLOCK_ERRORS_MS: Final = (1, 1, 2_000, 60_000)
"""Errors of the wall clock, which names a waiter's key. A wrong clock must not admit two holders."""


class Request(NamedTuple):
    """A pending call of a client's `kv`. `value_of` converts its answer."""

    ask: Ask
    value_of: Callable[[Any], Any]


class Store:
    """As much of a client's `kv` as the steps use. Calls return a Request; the revision is taken from the log."""

    def __init__(self, model: KeyValueModel) -> None:
        self._model = model

    def list(self, prefix: str, *, after: str | None, limit: int, timeout: float) -> Request:
        return _read((wire.OP_LIST, prefix, after, limit), _pairs)

    def revision(self, *, timeout: float) -> int:
        return self._model.revision

    def pipeline(self) -> Pipeline:
        return Pipeline()


class Pipeline:
    """A pipeline whose `execute` returns a Request."""

    def __init__(self) -> None:
        self._ops: list[Op] = []
        self._values_of: list[Callable[[Any], Any]] = []

    def add(self, op: Op, value_of: Callable[[Any], Any]) -> None:
        self._ops.append(op)
        self._values_of.append(value_of)

    def put(self, key: str, value: bytes, *, lease: SimulatedLease) -> None:
        self.add((wire.OP_PUT_LEASE, key, value, lease.id), int)

    def get(self, key: str, *, meta: bool) -> None:
        assert meta
        op = (wire.OP_GET_META, key)
        self.add(op, lambda result: decode(op, result))

    def list(self, prefix: str, *, after: str | None = None, limit: int) -> None:
        self.add((wire.OP_LIST, prefix, after, limit), _pairs)

    def execute(self, timeout: float) -> Request | deque[Request]:
        """Return the pipeline as one request or, if it only reads and includes a listing, as one request per read.

        The checker judges a listing on its own, and the lock's queue must not depend on these reads being one step.
        """
        only_reads = all(op[0] in READS for op in self._ops)
        if only_reads and any(op[0] == wire.OP_LIST for op in self._ops):
            return deque(map(_read, self._ops, self._values_of))
        return Request(Ask(tuple(self._ops), program=True, only_reads=only_reads), self._values)

    def _values(self, answers: Sequence[Any]) -> Sequence[Any]:
        """Convert each operation's answer to its value. An error stays in the place of its operation."""
        found = []
        for value_of, answer in zip(self._values_of, answers, strict=True):
            try:
                found.append(answer if isinstance(answer, Exception) else value_of(answer))
            except Error as error:
                found.append(error)
        return found


def _read(op: Op, value_of: Callable[[Any], Any]) -> Request:
    return Request(Ask((op,), only_reads=True, level=wire.LINEARIZABLE), value_of)


def _pairs(page: Any) -> dict[str, bytes]:
    return dict(zip(page[0][::2], page[0][1::2], strict=True))


class Contender(Holder):
    """A caller that takes the lock again and again.

    Attributes:
        claim: its place in the lock's queue.
        turns: how often it has held the lock.
        refused: its writes that came too late.
    """

    def __init__(self, world: World, client: SimulatedClient, promises: Promises, others: Sequence[Contender]) -> None:
        super().__init__(world, client, promises, b"%s-%d" % (client.identity, len(others)), TTLS_S)
        self.claim: Claim | None = None
        self.turns = self.refused = 0
        self._others = others
        self._queue = Queue("lock", "simulated")
        self._watch: SimulatedWatch | None = None

    @property
    def holds(self) -> bool:
        """Return whether this caller believes that it holds the lock."""
        lease, claim = self.lease, self.claim
        return lease is not None and claim is not None and lease is claim.lease and lease.alive

    def _forget(self) -> None:
        lease, self.claim = self.lease, None
        super()._forget()
        if lease is not None:
            lease.give_up()  # mark it as ended for those that still refer to it; this calls no `on_lost` callback

    def _take(self, lease: SimulatedLease) -> None:
        """Begin to queue for the lock. The lease is requested in the same pipeline that joins the queue."""
        pipeline = Pipeline()
        asked_at = self._world.now
        pipeline.add(tuple(lease.request()), lambda _: self._leaves or self._hold(lease, asked_at))
        steps = self._turn(pipeline, lease)
        self._advance(lease, steps, partial(next, steps))

    def _turn(self, pipeline: Pipeline, lease: SimulatedLease) -> Steps[Claim]:
        """Yield the steps that join the lock's queue, wait until it is this caller's turn, and take the lock."""
        clock_ns = self._world.now + self._random.choice(CLOCK_ERRORS_MS) * MS
        ticket = yield from self._queue.join(pipeline, lease, self._value().decode(), clock_ns)
        if not ticket.admitted:
            yield from self._queue.wait(ticket)
        return (yield from self._queue.take(ticket))

    def _advance(self, lease: SimulatedLease, steps: Steps[Claim], resume: Callable[[], Step]) -> None:
        """Run the lock's steps until one of them has to wait."""
        if self._leaves:
            return
        try:
            step = resume()
        except StopIteration as done:
            self._enter(done.value)
        except Error:  # the queue is left, and entered anew
            self._leave_lease()
        else:
            if isinstance(step, Change):
                self._await(lease, steps, step)
            else:
                assert not isinstance(step, Sleep)
                store: Any = Store(self.model)  # stands in for a KV
                request = step(store, CALL_S)
                if isinstance(request, Request):
                    self._client.ask(request.ask, CALLER, then=partial(self._answered, lease, steps, request))
                elif isinstance(request, deque):
                    self._read_in_turn(lease, steps, request, [])
                else:
                    self._advance(lease, steps, partial(steps.send, request))

    def _read_in_turn(
        self, lease: SimulatedLease, steps: Steps[Claim], requests: deque[Request], results: list[Any]
    ) -> None:
        """Send the reads one after the other, and resume the steps with all results or with the first error."""

        def answered(answer: Any) -> None:
            if isinstance(answer, Exception):
                self._advance(lease, steps, partial(steps.throw, answer))
            else:
                self._read_in_turn(lease, steps, requests, [*results, requests.popleft().value_of(answer)])

        if requests and not self._leaves:
            self._client.ask(requests[0].ask, CALLER, then=answered)
        else:
            self._advance(lease, steps, partial(steps.send, results))

    def _answered(self, lease: SimulatedLease, steps: Steps[Claim], request: Request, answer: Any) -> None:
        if isinstance(answer, Exception):
            self._advance(lease, steps, partial(steps.throw, answer))
        else:
            self._advance(lease, steps, partial(steps.send, request.value_of(answer)))

    # -- waiting ------------------------------------------------------------------------------------------------------

    def _await(self, lease: SimulatedLease, steps: Steps[Claim], awaited: Change) -> None:
        """Watch for the change that the steps wait for. The loss of the lease ends the wait too."""
        watch = SimulatedWatch(
            self._client, awaited.prefix, awaited.since, partial(self._take_changes, lease, steps, awaited)
        )
        self._watch = watch
        lease.on_lost(partial(self._lost, lease, steps, watch))
        watch.ask()

    def _lost(self, lease: SimulatedLease, steps: Steps[Claim], watch: SimulatedWatch) -> None:
        if watch is self._watch:
            self._end_watch()
            self._advance(lease, steps, partial(steps.throw, LeaseExpired("while its holder waited")))

    def _end_watch(self) -> None:
        watch, self._watch = self._watch, None
        if watch is not None:
            watch.close()

    def _take_changes(
        self, lease: SimulatedLease, steps: Steps[Claim], awaited: Change, watch: SimulatedWatch, answer: Any
    ) -> None:
        if watch is not self._watch:
            return
        try:
            changes = watch.changes(answer)
        except Compacted:  # it may have happened unseen
            changed = True
        except NotSupported as error:  # another cluster took the place of this one, and has not learned it yet
            self._end_watch()
            self._advance(lease, steps, partial(steps.throw, error))
            return
        else:
            changed = any(one.value is None or not awaited.removal for one in changes)
        if not changed:
            watch.ask()
        else:
            self._end_watch()
            self._advance(lease, steps, partial(steps.send, None))

    # -- a turn -------------------------------------------------------------------------------------------------------

    def _enter(self, claim: Claim) -> None:
        """Check that no other caller holds the lock, and schedule the writes under it and the end of the lease."""
        self.claim = claim
        if self.holds:
            self.turns += 1
            for other in self._others:
                if other is not self and other.holds and other._era == self._era:
                    assert other.claim is not None
                    raise Violation("lock", f"{claim.token} and {other.claim.token} both believe that they hold it")
        for _ in range(self._random.randint(1, 3)):
            self._world.after(self._random.choice((0, 50, 500, 5_000)) * MS, self._write, claim)
        self._world.after(self._random.choice((100, 1_000, 4_000)) * MS, self._leave_lease)

    def _write(self, claim: Claim) -> None:
        """Write under the lock, perhaps long after losing it: a slow holder does not notice."""
        if not self._leaves:
            put = (wire.OP_PUT, GUARDED, b"%d %s" % (claim.token, self._value()))
            self._ask((wire.OP_TRANSACT, wire.encode(([(claim.key, claim.token)], [put], []))), self._written)

    def _written(self, answer: Any) -> None:
        """Count a write whose fencing comparison failed."""
        self.refused += answer == [False, []]


def check_tokens(model: KeyValueModel) -> None:
    """Check that the fencing tokens of the writes under the lock never decrease.

    Raises:
        Violation: An earlier holder has written after a later one.
    """
    last = 0
    for key, value in model.changes:
        if key == GUARDED and value is not None:
            token = int(value.split()[0])
            if token < last:
                raise Violation("lock", f"the holder with token {token} has written after that with {last}")
            last = token
