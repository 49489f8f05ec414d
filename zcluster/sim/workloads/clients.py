"""The simulated clients: production sessions, each shared by a few callers, and the operations that they send.

A caller has one call in flight (an operation, a pipeline or a listing), pauses, and then sends the next. So `client` in
the history is a caller. Written values are unique in a run, so that each can be found in the log. A session's messages
go through the simulated network. Now and then one is reported as unsent, as by a disconnected socket. `promises` checks
the answers.
"""

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final, NamedTuple, Protocol

import msgspec

from zcluster.base import wire
from zcluster.base.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId
from zcluster.client.kv.listing import Listing
from zcluster.client.kv.operations import take_page
from zcluster.client.requests import AtReplica
from zcluster.client.session import LOST_SESSION, ClientSession
from zcluster.errors import Unknown
from zcluster.sim.checkers.promises import COUNTER, PASSING, Call, Op, Promises
from zcluster.sim.workloads.lanes import SimulatedLanes
from zcluster.sim.world import World
from zcluster.sim.world.cluster import Cluster, client_endpoint
from zcluster.sim.world.network import Network

CALLERS_MAX: Final = 100
FIND_NODE: Final[Nanoseconds] = 50 * MS  # the delay until a client learns the address of a new node
OP_BYTES: Final = 32  # about what one takes on the wire


class Work(Protocol):
    """Draws the operations of one client."""

    def choose(self) -> Ask:
        """Draw a caller's next call."""

    def following(self, call: Call, result: Any) -> Ask | None:
        """Return the call that must follow `call` without a pause, or None."""

    def last(self) -> Sequence[Ask]:
        """Draw the calls that must succeed after the faults have healed."""


class Judge(Protocol):
    """Checks the answers against the guarantees."""

    def called(self, caller: int, op: Op, consistency: int, bound_ms: int) -> Call: ...

    def called_all(self, caller: int, ops: tuple[Op, ...], consistency: int) -> Call: ...

    def returned(self, call: Call, value: Any) -> None: ...


class _PendingCall(NamedTuple):
    """The token that the session returns with a call's result. See `SimulatedClient.ask` for the fields."""

    call: Call
    caller: int
    then: Callable[[Any], None] | None
    once: bool


class SimulatedClient:
    """A production `ClientSession` on the simulated network, shared by several callers.

    Attributes:
        busy: The number of calls in flight.
        stopped: Whether the callers have stopped drawing new calls.
        on_answer: Called with each call that has ended, after the judge has checked it.
    """

    def __init__(
        self, world: World, network: Network, cluster: Cluster, judge: Judge, work: Work, number: int, load: Load
    ) -> None:
        self.identity = b"c%d" % number
        self.busy = 0
        self.stopped = False
        self.on_answer: Callable[[Call], None] | None = None
        self.work = work
        self._world = world
        self._network = network
        self._cluster = cluster
        self._judge = judge
        self._load = load
        self._number = number
        self._random: Random = world.random(f"client {number}")
        self.endpoint = client_endpoint(self.identity)
        self._wake_at: Nanoseconds = NEVER
        draw = world.random(f"nonce {number}")
        self.session = ClientSession(
            cluster.nodes,
            cluster.spec.cluster_id,
            lambda: draw.getrandbits(62) + 1,
            frames_in_flight=draw.randint(1, 4),
        )
        self._lanes = SimulatedLanes(world, self.session, f"lanes {number}", self._send_on_lane, self.pump)

    def begin(self) -> None:
        """Connect to all nodes, and schedule the first call of each caller."""
        for replica in self._cluster.nodes:
            self.session.connected(replica, self._world.now)
        for caller in range(self._load.callers):
            self._world.after(self._random.randrange(self._load.think + 1), self._issue, caller)
        self.pump()

    # -- operations ---------------------------------------------------------------------------------------------------

    def _issue(self, caller: int) -> None:
        if not self.stopped:
            self.ask(self.work.choose(), caller)

    def ask(
        self,
        ask: Ask,
        caller: int = 0,
        *,
        once: bool = False,
        patient: bool = False,
        like: Call | None = None,
        then: Callable[[Any], None] | None = None,
    ) -> Call:
        """Begin one call. When it is answered, its caller draws the next call, unless `once` or `then` is given.

        Args:
            ask: The operations to send.
            caller: The caller's number within this client.
            once: Make no further call after this one.
            patient: Use the longest timeout, and read linearizably.
            like: An earlier call whose consistency level this one uses.
            then: A function that receives the result or the error.

        Returns:
            The judge's record of the call.
        """
        deadline = self._world.now + self._draw_timeout(patient)
        level, bound_ms = self._draw_consistency(ask, patient, like)
        caller_id = self.caller_id(caller)
        if ask.program:
            call = self._judge.called_all(caller_id, ask.ops, level)
        else:
            call = self._judge.called(caller_id, ask.ops[0], level, bound_ms)
        self.busy += 1
        pending = _PendingCall(call, caller, then, once)
        group = (level, 0 if ask.program else bound_ms) if ask.only_reads else None
        if self._lanes.maybe_send(list(ask.ops), group, pending, deadline, is_pipeline=bool(ask.program)):
            return call
        if ask.program and ask.only_reads:
            self.session.read_all(list(ask.ops), pending, deadline, level)
        elif ask.program:
            self.session.write_all(list(ask.ops), pending, deadline, OP_BYTES * len(ask.ops))
        elif ask.only_reads:
            self.session.read(ask.ops[0], pending, deadline, level, bound_ms)
        else:
            self.session.write(ask.ops[0], pending, deadline, OP_BYTES)
        self.pump()
        return call

    def probe(self, ask: Ask, caller: int, probes: list[Call]) -> None:
        """Begin a call that must succeed, and add it to `probes`.

        A write is repeated once if it finds its session forgotten while an earlier attempt is unanswered. The outcome
        is then rightly unknown, and a change of the leader or a slow sync can cause that without a fault.
        """

        def maybe_repeat(value: Any) -> None:
            if isinstance(value, Unknown) and str(value) == LOST_SESSION:
                probes[position] = self.ask(ask, caller, patient=True)

        position = len(probes)
        probes.append(self.ask(ask, caller, patient=True, then=maybe_repeat))

    def caller_id(self, caller: int) -> int:
        """Return the number that one of this client's callers has in the history."""
        return self._number * CALLERS_MAX + caller

    def _draw_timeout(self, patient: bool) -> Nanoseconds:
        shortest, longest = self._load.timeout
        if patient:
            return longest
        return shortest + self._random.randrange(longest - shortest + 1)

    def _draw_consistency(self, ask: Ask, patient: bool, like: Call | None) -> tuple[int, int]:
        """Return a call's consistency level, and its staleness bound in milliseconds."""
        if ask.replica != NO_REPLICA:
            return wire.EVENTUAL, ask.replica  # an eventual read names its replica in place of a bound
        if like is not None:
            return like.consistency, like.bound_ms
        if patient:
            return wire.LINEARIZABLE, 0
        if ask.level >= 0:
            return ask.level, 0
        if ask.program or not ask.only_reads:
            return wire.LINEARIZABLE, 0
        levels = self._load.levels
        level = levels[self._random.randrange(len(levels))]
        if level == wire.BOUNDED:
            return level, self._random.choice((20, 200, 1000))
        return level, 0

    def _take_result(self, pending: _PendingCall, value: Any) -> None:
        """Have the judge check a call's result or error, and schedule the caller's next call."""
        self.busy -= 1
        self._judge.returned(pending.call, value)
        if self.on_answer is not None:
            self.on_answer(pending.call)
        if pending.then is not None:
            pending.then(value)
            return
        if self.stopped or pending.once:
            return
        following = self.work.following(pending.call, value)
        if following is not None:
            self._world.after(0, self._ask_following, following, pending.caller, pending.call)
        else:
            pause = int(self._random.expovariate(1.0) * self._load.think)
            self._world.after(pause, self._issue, pending.caller)

    def _ask_following(self, ask: Ask, caller: int, like: Call) -> None:
        if not self.stopped:
            self.ask(ask, caller, like=like)

    def tell_session(self, request: Callable[[ClientSession, Nanoseconds], None]) -> None:
        """Pass a request of a lease or a watch to the session."""
        request(self.session, self._world.now)
        self.pump()

    # -- what arrives -------------------------------------------------------------------------------------------------

    def replied(self, replica: ReplicaId, head: bytes, body: bytes) -> None:
        """Pass a reply that the network has delivered to the session."""
        kind, request = wire.HEAD.unpack(head)
        if self._lanes.maybe_take_reply(replica, kind, request, body):
            return
        self.session.received(replica, kind, request, body, self._world.now)
        self.pump()

    def node_up(self, replica: ReplicaId) -> None:
        """Make a node reachable. A client finds a new node in the cluster's description."""
        self.session.add_replica(replica, self._world.now)
        self.pump()

    def node_down(self, replica: ReplicaId) -> None:
        self.session.unreachable(replica, self._world.now)
        self.pump()

    def outlive(self, network: Network, cluster: Cluster) -> None:
        """Connect the client to the cluster that replaced its own, without its knowledge.

        Its calls in flight reach the new cluster once it hears of a leader there.
        """
        self.stopped = True
        nodes = self.session.nodes
        nodes.leader = NO_REPLICA
        nodes.term = 0
        self._network = network
        self._cluster = cluster
        nodes.keep(cluster.nodes)

    # -- the driver of the session ------------------------------------------------------------------------------------

    def pump(self) -> None:
        """Send the session's messages, deliver its results and set its timer. Call this after every input to it."""
        session = self.session
        now = self._world.now
        session.flush(now)
        while session.sends:
            sends, session.sends = session.sends, []
            for replica, head, body in sends:
                self._send(replica, head, body)
        if session.results:
            results, session.results = session.results, []
            for pending, value in results:
                self._take_result(pending, value)
        if session.standing.notices:
            notices, session.standing.notices = session.standing.notices, []
            for receiver, notice in notices:
                receiver.receive(notice)
        for stranger in sorted(session.nodes.strangers):
            self._world.after(FIND_NODE, self.node_up, stranger)
        session.nodes.strangers.clear()
        due = session.next_deadline()
        if due < self._wake_at:
            self._wake_at = max(due, now + 1)
            self._world.at(self._wake_at, self._wake, self._wake_at)

    def _send(self, replica: ReplicaId, head: bytes, body: bytes) -> None:
        """Put a message on the network. Half of the messages for a node that is down are reported as unsent."""
        node = self._cluster.nodes.get(replica)
        if node is None or (node.life is None and self._random.random() < 0.5):
            self.session.unsent(replica, head, self._world.now)
            return
        kind, request = wire.HEAD.unpack(head)
        message = (self.identity, kind, request, body)
        self._network.send(self.endpoint, replica, self._cluster.loop.client_arrived, replica, message)

    def _send_on_lane(self, replica: ReplicaId, kind: int, request: int, body: bytes) -> bool:
        """Put a message on the network, unless its node is down."""
        node = self._cluster.nodes.get(replica)
        if node is None or node.life is None:
            return False
        self._send(replica, wire.pack_head(kind, request), body)
        return True

    def _wake(self, due: Nanoseconds) -> None:
        """Handle the session's timer, unless an earlier timer has replaced this one."""
        if due != self._wake_at:
            return
        self._wake_at = NEVER
        if self._world.now >= self.session.next_deadline():
            self.session.deadline(self._world.now)
        self.pump()


# -- what they ask for ------------------------------------------------------------------------------------------------


PROGRAM_OPS_MAX: Final = 6
TTLS_MS: Final = (100, 300, 1000, 4000)


class Load(msgspec.Struct, kw_only=True):
    """The load that a world's clients produce.

    The shares are of all calls, of the calls that are not pipelines, and of reads.

    Attributes:
        think: the mean pause between two operations of a caller.
        timeout: the shortest and the longest timeout of an operation.
        levels: the consistency levels of reads.
        later_share: the share of operations that were added after cluster version 1.
    """

    sessions: int = 2
    callers: int = 3
    keys: int = 4
    think: Nanoseconds = 20 * MS
    read_share: float = 0.4
    pipeline_share: float = 0.1
    list_share: float = 0.1
    later_share: float = 0.0
    timeout: tuple[Nanoseconds, Nanoseconds] = (500 * MS, 8000 * MS)
    levels: tuple[int, ...] = (wire.LINEARIZABLE, wire.LEASE, wire.BOUNDED, wire.EVENTUAL)


CALM: Final = Load(sessions=1, callers=1, think=500 * MS)


def draw_load(draw: Random, *, drifts: bool) -> Load:
    """Draw a load. `drifts`: the clocks drift, so lease reads and bounded reads are left out."""
    levels: tuple[int, ...] = (wire.LINEARIZABLE, wire.LEASE, wire.BOUNDED, wire.EVENTUAL)
    if drifts:
        levels = (wire.LINEARIZABLE, wire.EVENTUAL)
    return Load(
        sessions=draw.choice((1, 2, 3)),
        callers=draw.choice((1, 2, 4)),
        keys=draw.choice((1, 3, 8)),
        think=draw.choice((5, 20, 100, 1500)) * MS,
        read_share=draw.choice((0.1, 0.4, 0.7, 0.95)),
        pipeline_share=draw.choice((0.0, 0.1, 0.5)),
        list_share=draw.choice((0.0, 0.1, 0.3)),
        levels=levels,
    )


class Ask(NamedTuple):
    """One call of a caller.

    Attributes:
        program: the operations are sent together, in a frame of their own.
        only_reads: the call does not go through the log.
        level: the consistency of reads; -1 means any for a single read, and linearizable for a pipeline.
        replica: the replica that has pinned the revision of a listing.
    """

    ops: tuple[Op, ...]
    program: bool = False
    only_reads: bool = False
    level: int = -1
    replica: ReplicaId = NO_REPLICA


class KeyValueWork:
    """Draws the operations of one client. `number` makes its values unique."""

    def __init__(self, load: Load, promises: Promises, number: int, draw: Random) -> None:
        self._load = load
        self._promises = promises
        self._number = number
        self._random = draw
        self._serial = 0
        self._listings: dict[int, Listing] = {}  # by scan id

    def choose(self) -> Ask:
        draw = self._random
        load = self._load
        if load.later_share and draw.random() < load.later_share:
            return self._newer_operation()
        if draw.random() < load.pipeline_share:
            return self._pipeline()
        if draw.random() >= load.read_share:
            return Ask((self._write(),))
        if draw.random() >= load.list_share:
            return Ask((self._get(),), only_reads=True)
        prefix = draw.choice(("", "k", "k", f"k{draw.randrange(load.keys)}"))
        return Ask(((wire.OP_LIST, prefix, None, draw.choice((1, 2, 3, 10_000))),), only_reads=True)

    def _pipeline(self) -> Ask:
        draw = self._random
        count = draw.randint(1, PROGRAM_OPS_MAX)
        if draw.random() < self._load.read_share / 2:
            return Ask(tuple(self._get() for _ in range(count)), program=True, only_reads=True)
        ops = []
        for _ in range(count):
            if draw.random() < 0.3:
                ops.append(self._get())
            else:
                ops.append(self._write())
        ops.insert(draw.randint(0, count), (wire.OP_PUT, self._key(), self._value()))
        if draw.random() < 0.5:
            counter = f"{COUNTER}{draw.randrange(2)}"
            ops.insert(draw.randint(0, count), (wire.OP_INCREMENT, counter, draw.randint(-3, 9)))
        return Ask(tuple(ops), program=True)

    def _newer_operation(self) -> Ask:
        """Draw an operation that was added after cluster version 1."""
        draw = self._random
        if draw.random() < 0.15:
            if draw.random() < 0.7:
                return self._listing()
            return Ask(((wire.OP_TTL, self._expiring_key()),), only_reads=True)
        dice = draw.random()
        if dice < 0.3:
            key = self._key() if draw.random() < 0.3 else self._expiring_key()
            return Ask(((wire.OP_GET_META, key),), only_reads=True)
        if dice < 0.45:
            return Ask((self._increment(),))
        if dice < 0.7:
            return Ask((self._transaction(),))
        return Ask((self._expiring_write(),))

    def _listing(self) -> Ask:
        """Draw the request for the first page of a listing or a count."""
        draw = self._random
        self._serial += 1
        prefix = draw.choice(("", "", "k", PASSING))
        after = draw.choice((None, None, self._key()))
        listing = Listing(prefix, after, None, "linearizable", self._serial, with_values=draw.random() < 0.8)
        self._listings[self._serial] = listing
        return Ask((tuple(listing.op),), only_reads=True)

    def _next_page(self, scan_id: int, page: Any) -> Ask | None:
        """Return the request for the page after `page`, or None if the listing has ended or failed."""
        listing = self._listings.pop(scan_id)
        if isinstance(page, Exception):
            return None
        listing.take(page)
        if listing.done:
            return None
        assert isinstance(listing.consistency, AtReplica)
        self._listings[scan_id] = listing
        return Ask((tuple(listing.op),), only_reads=True, replica=listing.consistency.replica)

    def _increment(self) -> Op:
        draw = self._random
        key = f"{COUNTER}{draw.randrange(2)}"
        by = draw.randint(-3, 9)
        if draw.random() < 0.2:
            return (wire.OP_INCREMENT_TTL, key, by, draw.choice(TTLS_MS))
        return (wire.OP_INCREMENT, key, by)

    def _expiring_key(self) -> str:
        return f"{PASSING}{self._random.randrange(self._load.keys)}"

    def _expiring_write(self) -> Op:
        """Draw a write of a key that may expire."""
        draw = self._random
        key = self._expiring_key()
        value = self._value()
        dice = draw.random()
        if dice < 0.35:
            return (wire.OP_PUT_TTL, key, value, draw.choice(TTLS_MS))
        if dice < 0.45:
            return (wire.OP_RENEW, key, draw.choice((None, *TTLS_MS)))
        if dice < 0.7:
            leases = self._promises.leases()
            if leases and draw.random() < 0.9:
                return (wire.OP_PUT_LEASE, key, value, draw.choice(leases))
            return (wire.OP_PUT_LEASE, key, value, 1)  # a lease that is unlikely to exist
        if dice < 0.76:
            return (wire.OP_DELETE, key)
        if dice < 0.8:
            return (wire.OP_DELETE_PREFIX, draw.choice((PASSING, key)))
        return (draw.choice((wire.OP_PUT, wire.OP_APPEND)), key, value)

    def _transaction(self) -> Op:
        """Draw a transaction: comparisons that mostly hold, and the steps of both branches."""
        draw = self._random
        comparisons: list[tuple[str, bytes | int | None]] = []
        for _ in range(draw.choice((0, 1, 1, 2))):
            key = self._expiring_key()
            if draw.random() < 0.5:
                comparisons.append((key, self._promises.revision(key)))
            else:
                comparisons.append((key, self._promises.value(key)))
        if draw.random() < 0.2:
            comparisons.append((self._expiring_key(), b"never"))
        branches = [[self._step() for _ in range(draw.randrange(4))] for _ in range(2)]
        # The checkers find the transaction in the log by the unique value of this put.
        draw.choice(branches).insert(0, (wire.OP_PUT, self._expiring_key(), self._value()))
        return (wire.OP_TRANSACT, wire.encode((comparisons, *branches)))

    def _step(self) -> Op:
        """Draw a step of a transaction. Some steps fail, which undoes the others."""
        dice = self._random.random()
        if dice < 0.5:
            return self._expiring_write()
        if dice < 0.7:
            return (self._random.choice((wire.OP_GET, wire.OP_GET_META)), self._expiring_key())
        if dice < 0.75:
            return (wire.OP_COUNT, self._random.choice(("", PASSING)))
        if dice < 0.9:
            return self._increment()
        return (wire.OP_INCREMENT, self._expiring_key(), 1)  # fails if the key holds no number

    def _key(self) -> str:
        return f"k{self._random.randrange(self._load.keys)}"

    def _value(self) -> bytes:
        """Return a value that no other write of the run has."""
        self._serial += 1
        return b"%d.%d;" % (self._number, self._serial)

    def _get(self) -> Op:
        return (wire.OP_GET, self._key())

    def _write(self) -> Op:
        draw = self._random
        key = self._key()
        value = self._value()
        dice = draw.random()
        if dice < 0.4:
            return (wire.OP_PUT, key, value)
        if dice < 0.65:
            return (wire.OP_APPEND, key, value)
        if dice < 0.75:
            return (wire.OP_DELETE, key)
        expected = self._promises.value(key) if draw.random() < 0.8 else None
        if draw.random() < 0.8:
            return (wire.OP_CAS, key, expected, value)
        return (wire.OP_CAS, key, expected, None)  # a conditional delete

    def following(self, call: Call, result: Any) -> Ask | None:
        """Return the call that follows without a pause: the next page of a listing."""
        op = call.ops[0]
        if op[0] == wire.OP_SCAN:
            return self._next_page(op[4], result)
        if op[0] != wire.OP_LIST or isinstance(result, Exception):
            return None
        after = take_page({}, result)
        if after is None:
            return None
        code, prefix, _, limit = op
        return Ask(((code, prefix, after, limit),), only_reads=True)

    def last(self) -> tuple[Ask, Ask]:
        """Draw a final write and a final read, which must be answered once the faults have healed."""
        write = (wire.OP_PUT, "last", b"c%d.last;" % self._number)
        return Ask((write,)), Ask(((wire.OP_GET, "last"),), only_reads=True)
