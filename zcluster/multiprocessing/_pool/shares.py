"""A fast path that sends a pool's quick calls and small maps to lent runners (`tasks.client.loan`), several at a time.

    PoolSubmitter.send --> Dealer.waiting --> a share for each free worker, if all workers are lent
                                ^      `----> otherwise ordinary tasks, which earn the loans
                                `------------ the parts that a share has not begun

A *share* is a task that runs its *parts* one after the other. The parts are either calls of `apply_async` (`loops`), or
chunks of a small `map` that the program repeats and awaits. Each part has its own pickle and its own outcome. Parts are
dealt round-robin, as the router deals short tasks.

A share ends once its results are large, or after a chunk that fails. A share without a prompt answer is registered with
the router, and thereby *cut*: its worker sets the loan's revocation flag, and tells the client how many parts may have
begun. The worker does the same if the runner dies. A share that gets no loan runs only its first part. In each case the
other parts return to the queue.

Before each call of a share, the runner writes a mark to the memory that it shares with its worker, and after the call
it writes the outcome. The worker sends these records with the cut. So no outcome waits long for a slow call, and a dead
runner loses only one call.

Rules:
  * A part returns only with proof that it has not begun. If a share is lost, all its parts without an outcome fail.
  * While a part may still return, or a returned part is unfinished and so is a task that has overtaken it, tasks leave
    only for free workers, the earliest first. So the earliest unfinished call never waits behind later calls, which
    may be waiting for that call.
  * Until a share has been cut or has ended, only other shares and returned parts may overtake its parts.
"""

from __future__ import annotations

import pickle
from collections import deque
from collections.abc import Callable, Iterable
from concurrent.futures import CancelledError
from itertools import islice
from operator import attrgetter
from typing import TYPE_CHECKING, Any, Final, cast

import msgspec

from zcluster.base.types import MS, Nanoseconds
from zcluster.host.platform.clock import monotonic_ns
from zcluster.tasks import protocol as p
from zcluster.tasks.client.call import NOT_PREPARED
from zcluster.tasks.client.loan import is_loanable
from zcluster.tasks.client.sender import RELAY_NS, RELAY_WORKERS_MAX
from zcluster.tasks.shipping import payload

if TYPE_CHECKING:
    from zcluster.multiprocessing._pool.traffic import PoolSubmitter, PoolTask

QUICK_NS: Final = 1 * MS
"""A part is quick if it takes less than this. The router uses the same limit for the tasks that it assigns
round-robin."""
SHARE_NS: Final = 4 * MS
SHARE_NS_MIN: Final = MS // 4
"""A share of calls is planned to take at most SHARE_NS. Calls that take SHARE_NS_MIN together are not worth dividing
between a free worker and a busy one."""
SHARE_BYTES: Final = p.MEDIUM_BYTES_MAX // 2
CHUNK_BYTES_MAX: Final = p.INLINE_BYTES_MAX // p.SHARE_CHUNKS_MAX


class Dealer:
    """Passes the tasks of one pool to its connection, in order, alone or as shares. Needs the channel's lock.

    Attributes:
        waiting: the tasks that the connection does not have yet, ordered by their `turn`.
        shares: the unfinished shares.
        due_at: the waiting tasks are held until this time, so that more can join them; 0 if they are not held.
        quick_map: the key of the last small map's function, if its chunks were quick.
    """

    def __init__(self, traffic: PoolSubmitter) -> None:
        self.traffic = traffic
        self.waiting: deque[PoolTask] = deque()
        self.shares: list[Share] = []
        self.due_at: Nanoseconds = 0
        self.quick_map = b""
        self._link = traffic.link
        self._last_dealt = 0  # the latest turn that has been in a share
        self._may_be_overtaken = False  # false if no task has left ahead of a returned part that is still unfinished
        self._deal_until: Nanoseconds = 0
        self._call_ns = SHARE_NS_MIN  # the mean duration of the calls of the last share
        self._calls_max = p.SHARE_CALLS_MAX

    # -- the queue ----------------------------------------------------------------------------------------------------
    def add(self, task: PoolTask, gather: bool, hold_ns: Nanoseconds) -> None:
        """Send a task in its turn. With `hold_ns`, it may wait that long for further tasks."""
        if self.waiting:
            self.waiting.append(task)
            if self.due_at and (not hold_ns or monotonic_ns() >= self.due_at):
                self.advance()
        elif hold_ns or (task.may_share and (not self._link.calls or self._is_lent(task))) or self._is_unsettled():
            now = monotonic_ns()
            self.waiting.append(task)
            self._deal_until = now + RELAY_NS
            if hold_ns:
                self.due_at = now + hold_ns
                self._advance_at(self.due_at)
            else:
                self.advance()
        else:
            self._link.put(task, gather)

    def on_task_end(self) -> None:
        """Use the free worker at the end of the channel's loop iteration, when other workers may be free too."""
        if self.waiting and not self.due_at:
            self._advance_at(0)

    def take_back(self, parts: list[PoolTask]) -> None:
        """Put parts that have not begun back in their places."""
        waiting = self.waiting
        while waiting and waiting[0].turn <= self._last_dealt:
            parts.append(waiting.popleft())
        waiting.extendleft(sorted(parts, key=attrgetter("turn"), reverse=True))
        self.due_at, self._may_be_overtaken = 0, True

    def advance(self) -> None:
        """End the hold, and send the waiting tasks as far as the rules allow.

        Calls wait for lent runners at most RELAY_NS. A longer queue goes to the router, which keeps the workers busy
        even while the program is busy too.
        """
        link, waiting, now = self._link, self.waiting, monotonic_ns()
        self.due_at = 0
        while waiting and not self.traffic.is_stopped:
            free = link.sender.workers - len(link.calls)
            if waiting[0].may_share and now < self._deal_until and self._is_lent(waiting[0]):
                if free <= 0:
                    break
                self._deal_calls(free)
            elif self._may_leave(waiting[0], free):
                self._put(waiting.popleft(), gather=True)
            else:
                break
        link.flush()
        if self.traffic.is_stopped:
            waiting.clear()
        link.alarms.pop(self.advance, None)
        if waiting:  # no task may end meanwhile, but the workers or the router may change
            self._advance_at(self._deal_until if now < self._deal_until else now + RELAY_NS)

    def _advance_at(self, time: Nanoseconds) -> None:
        self._link.alarms[self.advance] = time
        self._link.channel.kick()

    def _is_lent(self, task: PoolTask) -> bool:
        """Return whether each worker is lent for this task's function, and the router has no task of the pool."""
        sender = self._link.sender
        is_unrouted = len(self._link.calls) == len(sender.loans.in_flight)
        return is_unrouted and sender.loans.count_for(task) >= sender.workers <= RELAY_WORKERS_MAX

    def _is_unsettled(self) -> bool:
        """Return whether a part may still return, or a returned part may have to wait behind a later task."""
        if self._may_be_overtaken:
            self._may_be_overtaken = self._is_overtaken()
        return self._may_be_overtaken or (bool(self.shares) and any(share.may_return_parts for share in self.shares))

    def _is_overtaken(self) -> bool:
        """Return whether a task that depends on the router comes after a later task, in the order of leaving."""
        latest = 0
        for task in (*cast("Iterable[PoolTask | Share]", self._link.calls.values()), *islice(self.waiting, 1)):
            if task.turn < latest and not self._link.sender.loans.has_carried(task.number):
                return True
            latest = max(latest, task.turn)
        return False

    def _may_leave(self, task: PoolTask, free: int) -> bool:
        if not self._is_unsettled():
            return True
        return free > 0 and (task.turn <= self._last_dealt or not any(share.awaits_cut() for share in self.shares))

    def _put(self, task: PoolTask | Share, gather: bool) -> None:
        try:
            self._link.put(task, gather)
        except Exception as error:
            task.settle_error(error)
            self.traffic.wake()

    # -- shares -------------------------------------------------------------------------------------------------------
    def deal_map(self, chunks: list[PoolTask]) -> None:
        """Send the chunks of a small map, while the pool has no other task.

        Usually each chunk is a share, and waits in the connection for a free runner. If the previous map's chunks were
        quick, a round trip for each would cost more than its calls, so each worker gets one share.
        """
        function, count = chunks[0].prepared.function.key, len(chunks)
        if self.quick_map == function:
            count = min(count, max(self._link.sender.workers, -(-count // p.SHARE_CHUNKS_MAX)))
        self.quick_map = function  # until a share turns out to be slow
        self._deal(chunks, count, gather=True)
        if self.waiting:
            self.advance()

    def _deal_calls(self, free: int) -> None:
        """Give each free worker its part of the first waiting calls, as far as they have one function and context."""
        waiting, first = self.waiting, self.waiting[0].prepared
        size = max(-(-len(waiting) // self._link.sender.workers), SHARE_NS_MIN // self._call_ns)
        count = free * max(1, min(size, SHARE_NS // self._call_ns, self._calls_max))
        calls: list[PoolTask] = []
        for call in waiting:
            count = min(count, free * (SHARE_BYTES // len(call.payload)) if call.may_share else 0)
            if len(calls) >= count or not (call.prepared is first or _have_same_keys(call, waiting[0])):
                break
            calls.append(call)
        for _ in calls:
            waiting.popleft()
        self._deal(calls, min(free, len(calls)), gather=False)

    def _deal(self, parts: list[PoolTask], count: int, gather: bool) -> None:
        link = self._link
        self._last_dealt = max(self._last_dealt, parts[-1].turn)
        shares = [Share(self, parts[first::count]) for first in range(count)]
        self.shares += shares
        for share in shares:
            self._put(share, gather)
        if gather:
            link.flush()
        for share in shares:
            if share.may_return_parts and not link.sender.loans.has_carried(share.number):
                share.cut(1, is_final=True)
                self._deal_until = 0

    def measure(self, share: Share, duration_ns: Nanoseconds, count: int, is_complete: bool) -> None:
        """Plan the next shares by one that has run `count` parts."""
        if duration_ns >= QUICK_NS * count:
            self.quick_map, self._deal_until = b"", 0
        if not share.flags & p.CHUNK:
            self._call_ns = duration_ns // count + 1
            self._calls_max = min(max(self._calls_max, 2 * count), p.SHARE_CALLS_MAX) if is_complete else count


class SmallMap:
    """Buffers the chunks of one map for `Dealer.deal_map`, as long as all of them qualify for shares."""

    def __init__(self, traffic: PoolSubmitter) -> None:
        self._traffic = traffic
        self._held: list[PoolTask] = []
        self._is_holding = True

    def put(self, chunk: PoolTask, args: Any, gather: bool) -> None:
        """Like `PoolSubmitter.put`, but buffer the chunk if possible."""
        if self._traffic.maybe_pickle(chunk, args):
            self._held.append(chunk)
            self._is_holding = self._is_holding and self._fits(chunk)
        if not self._is_holding:
            self._send_held()

    def _fits(self, chunk: PoolTask) -> bool:
        if len(chunk.payload) > CHUNK_BYTES_MAX or not is_loanable(chunk):
            return False
        if chunk is not self._held[0]:
            return _have_same_keys(chunk, self._held[0])
        link = self._traffic.link
        with link.channel.lock:
            return link.sender.loans.count_for(chunk) >= link.sender.workers

    def _send_held(self) -> None:
        for chunk in self._held:
            self._traffic.send(chunk, gather=True)
        self._held.clear()

    def deal(self) -> None:
        """Send the buffered chunks: as shares, unless another thread has submitted a task meanwhile."""
        traffic = self._traffic
        with traffic.link.channel.lock:
            if self._held and not (traffic.link.calls or traffic.dealer.waiting or traffic.is_stopped):
                for chunk in self._held:
                    traffic.admit(chunk)
                traffic.dealer.deal_map(self._held)
                self._held = []
            self._send_held()


class Share:
    """A task that runs several pickled tasks of one function and context, its parts. It implements `Call`.

    Attributes:
        may_return_parts: some part may still turn out not to have begun.
    """

    buffers: p.Buffers = None
    trace = b""
    number = 0
    sent = False
    is_unwanted = True
    on_reclaimed: Callable[[Any], None] | None = None

    def __init__(self, dealer: Dealer, parts: list[PoolTask]) -> None:
        self.prepared = parts[0].prepared
        self.flags = parts[0].flags & ~p.KEYWORDS | p.SHARE | p.WANTS_LOAN
        self.may_return_parts = len(parts) > 1
        self._dealer = dealer
        self._parts = parts
        self._items = [(part.flags & (p.CHUNK | p.KEYWORDS), part.payload) for part in parts]
        self.payload = pickle.dumps((self._items,), 5)
        self._ended = 0  # so many of the parts have their outcomes
        self._uncut_under: int | None = dealer.traffic.link.session.incarnation

    @property
    def turn(self) -> int:
        return self._parts[-1].turn

    def awaits_cut(self) -> bool:
        """Return whether the share will soon end or be cut. The notice of a cut may get lost with a router."""
        return self.may_return_parts and self._uncut_under == self._dealer.traffic.link.session.incarnation

    def cut(self, count: int, is_final: bool) -> None:
        """Keep only the first `count` parts, also for a resend. `is_final` means that none of those can return."""
        self._return_from(count)
        self.payload = pickle.dumps((self._items[: len(self._parts)],), 5)
        self.may_return_parts &= not is_final
        self._uncut_under = None

    def _return_from(self, position: int) -> None:
        if returned := self._parts[position:]:
            del self._parts[position:]
            self._dealer.take_back(returned)

    def settle(self, status: int, data: bytes, buffers: p.Buffers) -> None:
        if status == p.PARTIAL:
            self._on_cut(data[0], msgspec.msgpack.decode(data[1:]) if data[1:] else [])
            return
        if status != p.RETURNED:
            self._fail((status, data, buffers))
            return
        result, error = payload.outcome(status, data, buffers)
        if error is not None:
            self._fail(error)
            return
        duration_ns, outcomes = result
        self._dealer.measure(self, duration_ns, len(outcomes), len(outcomes) == len(self._items))
        self._return_from(len(outcomes))
        self._finish(outcomes)

    def _on_cut(self, count: int, records: list[Any]) -> None:
        """Apply a cut. Without its mark, the last of the `count` parts may yet find the revocation flag set."""
        marks, outcomes = records[::2], records[1::2]
        self.cut(count, is_final=count <= max(1, len(marks)))
        self._dealer.quick_map = b""
        self._end_parts(outcomes)
        self._dealer.on_task_end()

    def settle_error(self, error: BaseException) -> None:
        self._fail(error)

    def settle_cancelled(self) -> None:
        self._fail(CancelledError())

    def _fail(self, ending: object) -> None:
        self._finish([ending] * len(self._parts))

    def _finish(self, endings: list[Any]) -> None:
        self.prepared = NOT_PREPARED
        self.may_return_parts = False
        self._dealer.shares.remove(self)
        self._end_parts(endings)
        self._dealer.on_task_end()

    def _end_parts(self, endings: list[Any]) -> None:
        """Give the first parts these endings, unless they have ended already."""
        for part, ending in zip(self._parts[self._ended :], endings[self._ended :], strict=False):
            self._ended += 1
            part.finish(ending)

    def started(self) -> None:
        pass

    def done(self) -> bool:
        return self.prepared is NOT_PREPARED


def _have_same_keys(task: PoolTask, other: PoolTask) -> bool:
    one, two = task.prepared, other.prepared
    return one.function.key == two.function.key and one.context.wire.key == two.context.wire.key
