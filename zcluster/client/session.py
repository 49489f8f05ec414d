"""The client's retry logic. PURE: no clock, no sockets; a driver hands in what happened and carries out what is left
in `sends` and `results`. The same code serves threads, event loops and the simulator.

    driver                                  ClientSession
    write / read / write_all / read_all  ->   queue
    flush(now)                           ->   queue -> frames (all that waits, never waiting for more) -> sends
    received(replica, kind, ...)         ->   results; news of the leader; redirects
    deadline(now)                        ->   resends, probes, time-outs
    unsent / connected / unreachable     ->   what the sockets know

After every input (or batch of inputs) the driver calls `flush`, then takes `sends` and `results`.

A write's frame is (session, id, floor, ops): immutable, every attempt the same bytes, so that the exactly-once table
of the cluster recognizes it. Its operations are never put into another frame while an attempt of it may still be
applied. It is given up when nobody waits for it any more: the floor of the next frame passes its id, and whatever is
left of it is refused from then on.

    attempt answered      meaning                                         what follows
    RESULT                applied, once                                   results
    NOT_LEADER, BUSY      this attempt was certainly not applied          redirect at once, or pause and try again
    nothing               may have been applied, may still be             same bytes again, to whoever leads then
    unknown session       this attempt was not applied                    if no other attempt may have been: again
                                                                          under a new session; else Unknown

A leader in a new term gets everything unanswered at once. While answers are missing, small HELLOs ask all nodes who
leads; frames go only to the believed leader, with growing pauses.

In this file: `SessionIds` numbers write frames, `Nodes` is what is believed about who leads, `ClientSession` decides.
What waits and what is in flight: `requests`; keep-alives of leases and long polls of watches: `standing`.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from logging import DEBUG, INFO
from typing import Any, Final, NamedTuple

import msgspec

from zcluster import wire
from zcluster.client.requests import (
    GONE,
    PAUSE_NS,
    Attempts,
    Batch,
    FrameLimits,
    InFlightRequest,
    Op,
    Ops,
    RequestQueue,
    RequestQueues,
    ScanLost,
    first_version,
)
from zcluster.client.standing import StandingRequest, StandingRequests
from zcluster.errors import (
    Busy,
    Closed,
    Error,
    InvalidInput,
    LeaseExpired,
    LimitReached,
    NoQuorum,
    NotSupported,
    Timeout,
    TooLarge,
    Unknown,
)
from zcluster.types import MS, NEVER, NO_REPLICA, Nanoseconds, ReplicaId, Term
from zcluster.wire import WINDOW

FRAMES_IN_FLIGHT: Final = 4
NO_SESSION: Final = 0
NO_REQUEST: Final = (1 << 64) - 2
"""The number of a message that wants no answer; the refusal of an older node then matches no request."""
ASK_NS: Final = 25 * MS
ASK_NS_MAX: Final = 400 * MS
NEWS_MAX: Final = 100

CLOSED: Final = "this client is closed; make a new one with zcluster.connect()"
TIMEOUT: Final = "no answer in time; nothing was changed"
NO_QUORUM: Final = "nobody took the write in time; it was certainly not applied"
UNKNOWN: Final = (
    "the write was sent but not answered in time: it may have been applied, or may still be. Read the key to find out"
)
LOST_SESSION: Final = (
    "the cluster no longer knows this client's session, and an earlier attempt of the write was not answered: it may "
    "have been applied. Read the key to find out"
)
REPLACED: Final = (
    "the cluster was removed before the write was answered, and another one made in its place: the write may have been "
    "applied to the old one"
)
LARGE_ANSWER: Final = (
    "the transaction reads more than 8 MiB, or counts and deletes more than 100,000 keys; nothing was changed. Split "
    "it, or read the values before it and compare their revisions"
)

_SIZED: Final = (str, bytes)
_encode = wire.encode
_pack_head = wire.pack_head


def _hello(cluster_id: str) -> bytes:
    return _encode((wire.PROTOCOL, cluster_id))


class News(NamedTuple):
    """For `logging`: `text` is about `replica`, whose name comes first, if there is one, then `arguments`."""

    level: int
    text: str
    replica: ReplicaId = NO_REPLICA
    arguments: tuple[object, ...] = ()


class SessionIds:
    """The client's half of exactly-once: each write frame is numbered so that the cluster applies it once.

        no session --registration--> registered(session) --frame--> (session, id, floor, operations), never changed
            ^                                                  |
            +------ forgotten by the cluster: begun anew <-----+

    Ids of a session rise by one and are never used again. `floor` is the lowest id that still wants an answer: what is
    below it the cluster forgets, and refuses from then on. So a frame is given up by passing its id. The other half is
    `machines.sessions`.

    Attributes:
        session: what the cluster knows this client by; NO_SESSION before it is registered.
        nonce: asks for it.
    """

    __slots__ = ("_new_nonce", "_next_id", "nonce", "session")

    def __init__(self, new_nonce: Callable[[], int]) -> None:
        """`new_nonce`: gives a fresh random number from 1 to 2**63 - 1."""
        self._new_nonce = new_nonce
        self.nonce = new_nonce()
        self._next_id = 1
        self.session = NO_SESSION

    def registration(self) -> bytes:
        """A frame that asks for a session; asking twice gives the same one."""
        return _encode((self.nonce, 0, 0, ((wire.OP_REGISTER,),)))

    def registered(self, session: int) -> None:
        self.session, self._next_id = session, 1

    def forgotten(self, session: int) -> None:
        """The cluster does not know that session any more. Harmless if there is a newer one by now."""
        if session == self.session:
            self.session = NO_SESSION
            self.nonce = self._new_nonce()

    def floor(self, unanswered: Iterable[int]) -> int | None:
        """The floor of the next frame, or None: it does not fit into the window. `unanswered`: ids of this session."""
        floor = min(unanswered, default=self._next_id)
        return floor if self._next_id - floor < WINDOW else None

    def frame(self, floor: int, ops: Ops) -> tuple[int, bytes]:
        """Its id, and its bytes."""
        frame_id = self._next_id
        self._next_id += 1
        return frame_id, _encode((self.session, frame_id, floor, ops))


class Nodes:
    """The nodes that a client knows, and who of them leads, as far as it has heard.

        an announcement, a redirect --learn--> leader, term, with which everything unanswered is sent again
        silence --whom_to_ask--> all nodes, with growing pauses, so that one that is merely slow is not drowned

    The newest term with a leader wins. A term in which somebody leads is on the disks of a majority and never comes
    back; that of a mere candidate may be forgotten with a power cut, so it ends the belief in the old leader and is not
    remembered: the old leader is believed again only if it says so itself.

    Args:
        replicas: ids of the nodes that can be sent to.
        read_target: a number that differs between clients, so that they read from different nodes.

    Attributes:
        leader, term: what is believed; NO_REPLICA: nobody knows.
        strangers: replicas named as leader that are not known.
        searching: nobody answers who would know who leads.
        ask_at: when `whom_to_ask` names somebody again; 0: at once.
    """

    __slots__ = ("_pause", "_read_target", "_replicas", "ask_at", "leader", "searching", "strangers", "term")

    def __init__(self, replicas: Iterable[ReplicaId], read_target: int) -> None:
        self.leader: ReplicaId = NO_REPLICA
        self.term: Term = 0
        self.strangers: set[ReplicaId] = set()
        self.searching = False
        self.ask_at: Nanoseconds = 0
        self._pause: Nanoseconds = ASK_NS
        self._replicas = list(dict.fromkeys(replicas))
        self._read_target = read_target % max(1, len(self._replicas))

    @property
    def known(self) -> frozenset[ReplicaId]:
        """Those that can be sent to, as far as the driver has said."""
        return frozenset(self._replicas)

    @property
    def missing(self) -> bool:
        """Whether the driver should look which nodes there are by now."""
        return bool(self.strangers) or self.searching

    def add(self, replica: ReplicaId) -> None:
        """There is one more node to send to."""
        self.strangers.discard(replica)
        if replica not in self._replicas:
            self._replicas.append(replica)

    def keep(self, replicas: Collection[ReplicaId]) -> list[ReplicaId]:
        """Forget those that are not among `replicas`: they are no nodes any more. Returns who was forgotten."""
        gone = [replica for replica in self._replicas if replica not in replicas]
        self._replicas = [replica for replica in self._replicas if replica in replicas]
        return gone

    # -- where reads go that any node may answer ----------------------------------------------------------------------
    @property
    def read_target(self) -> ReplicaId:
        """NO_REPLICA where no node is known."""
        return self._replicas[self._read_target % len(self._replicas)] if self._replicas else NO_REPLICA

    def change_read_target(self) -> None:
        """It does not answer: the next one is to."""
        self._read_target += 1

    def read_from(self, replica: ReplicaId) -> bool:
        """Make it the read target. False: it is not known."""
        if replica not in self._replicas:
            return False
        self._read_target = self._replicas.index(replica)
        return True

    # -- who leads ----------------------------------------------------------------------------------------------------
    def learn(self, sender: ReplicaId, leader: ReplicaId, term: Term) -> bool:
        """`sender` says who leads (or NO_REPLICA) in which term. Returns: whether something else is believed now."""
        if leader == NO_REPLICA:
            if term <= self.term or self.leader == NO_REPLICA:
                return False
            self.leader = NO_REPLICA
        else:
            if leader == self.leader and term == self.term:
                self.searching = False
            if term < self.term or (term == self.term and (self.leader != NO_REPLICA or sender != leader)):
                return False
            self.leader, self.term = leader, term
            self.searching = False
            if leader not in self._replicas:
                self.strangers.add(leader)
        self._pause = ASK_NS
        return True

    def whom_to_ask(self, now: Nanoseconds) -> Sequence[ReplicaId]:
        """Who leads is not known, or it does not answer. Returns: all nodes, or nobody: it was asked a moment ago."""
        if now < self.ask_at:
            return ()
        self.searching = True
        self.ask_at = now + self._pause
        self._pause = min(2 * self._pause, ASK_NS_MAX)
        return self._replicas


class ClientSession:
    """One client of one cluster.

    Args:
        replicas: ids of the nodes that can be sent to.
        cluster_id: sent with HELLO.
        new_nonce: gives a fresh random number from 1 to 2**63 - 1; a session is registered by it.
        frames_in_flight: writes, and reads of one consistency, under way at a time. Fewer make bigger frames.
        advice: the command that says what is wrong with the cluster, for errors.
        reason: gives a sentence on why nobody answers, if that is known, else ""; likewise.
        frame_ops, frame_bytes: bounds of a frame; a single larger operation or pipeline still goes, alone.

    Attributes:
        sends: (replica, head, body) to be sent, in order; the driver takes them and reports failures by `unsent`.
        results: (token, value or exception) to be handed out; the driver takes them. Each token appears once.
        news: what people may want to know; the driver may take them.
        standing: what leases and watches ask; the driver hands out `standing.told`.
        nodes: whom it knows, and who of them is believed to lead. The driver finds those who are `missing`.
    """

    def __init__(
        self,
        replicas: Iterable[ReplicaId],
        cluster_id: str,
        new_nonce: Callable[[], int],
        *,
        advice: str = "zcluster status",
        reason: Callable[[], str] = str,
        frames_in_flight: int = FRAMES_IN_FLIGHT,
        frame_ops: int = 1_000,
        frame_bytes: int = 1 << 20,
    ) -> None:
        self.sends: list[tuple[ReplicaId, bytes, bytes]] = []
        self.results: list[tuple[Any, Any]] = []
        self.news: deque[News] = deque(maxlen=NEWS_MAX)
        self._ids = SessionIds(new_nonce)
        self.nodes = Nodes(replicas, read_target=self._ids.nonce)
        self._hello = _hello(cluster_id)
        self._attempts = Attempts()
        self._queues = RequestQueues(FrameLimits(frames_in_flight, frame_ops, frame_bytes))
        self._writes, self._reads = self._queues.writes, self._queues.reads
        self.standing = StandingRequests(self._attempts)
        self._hold_until: Nanoseconds = 0  # no new write frames before
        self._next_deadline: Nanoseconds = 0
        self._advice = advice
        self._reason = reason
        self._complaint = ""  # why a node did not do what it was asked; "" once somebody new leads
        self._closed = False

    # -- operations ---------------------------------------------------------------------------------------------------
    def write(self, op: Op, token: Any, deadline: Nanoseconds, size_bytes: int) -> None:
        """Queue one operation for the log. Its result comes with `token`. Raises: Busy, Closed."""
        if self._closed:
            raise Closed(CLOSED)
        self._writes.add(op, token, deadline, size_bytes)
        if deadline < self._next_deadline:
            self._next_deadline = deadline

    def write_all(self, ops: Ops, token: Any, deadline: Nanoseconds, size_bytes: int) -> None:
        """Queue operations that go as one frame, alone; their result is the list of results, errors in their places."""
        self.check_open()
        self._writes.add_pipeline(ops, token, deadline, size_bytes)
        self._next_deadline = min(self._next_deadline, deadline)

    def read(
        self, op: Op, token: Any, deadline: Nanoseconds, consistency: int = wire.LINEARIZABLE, bound_ms: int = 0
    ) -> None:
        """Queue one operation that only reads. Raises: Busy, Closed."""
        if self._closed:
            raise Closed(CLOSED)
        queue = self._reads.get((consistency, bound_ms)) or self._queues.for_reads((consistency, bound_ms))
        queue.add(op, token, deadline, 16 + len(op[1]) if len(op) > 1 and type(op[1]) in _SIZED else 16)
        if deadline < self._next_deadline:
            self._next_deadline = deadline

    def read_all(self, ops: Ops, token: Any, deadline: Nanoseconds, consistency: int = wire.LINEARIZABLE) -> None:
        """Queue operations that only read and go as one request, alone."""
        self.check_open()
        self._queues.for_reads((consistency, 0)).add_pipeline(ops, token, deadline, 16 * len(ops))
        self._next_deadline = min(self._next_deadline, deadline)

    def start(self, request: StandingRequest, now: Nanoseconds) -> None:
        """Send a standing request, and keep it in flight until it is answered or removed. Raises: Closed."""
        self.check_open()
        self.standing.add(request, now)
        self._dispatch(request, now)
        self.standing.wake_by(request.retry_at)

    def keep_alive(self, lease: Any) -> None:
        __import__("zcluster.client.kv.standing", fromlist=["keep_alive"]).keep_alive(self, lease)

    def clean_up_standing(self) -> None:
        """Let the sources of standing requests forget what has ended, and send their messages to the leader."""
        while self.standing.dirty:
            for kind, body in self.standing.dirty.popleft().clean_up():
                if self.nodes.leader != NO_REPLICA:
                    self.sends.append((self.nodes.leader, _pack_head(kind, NO_REQUEST), body))

    def check_open(self) -> None:
        if self._closed:
            raise Closed(CLOSED)

    # -- time ---------------------------------------------------------------------------------------------------------
    def next_deadline(self) -> Nanoseconds:
        """When `deadline` is to be called, at the latest."""
        return self._next_deadline

    def deadline(self, now: Nanoseconds) -> None:
        """Give up what is late, send again what was not answered, ask who leads."""
        self._expire(now)
        silent = False
        for request in self._queues.in_flight():
            if request.retry_at <= now:
                if request.attempts:
                    silent = True
                    self.news.append(News(DEBUG, "%s has not answered: asking again", [*request.attempts.values()][-1]))
                if not request.to_leader and request.attempts:
                    self.nodes.change_read_target()
                self._dispatch(request, now)
        if self.standing.next_at <= now:
            silent |= self._send_standing(now)
        if silent or (self.nodes.leader == NO_REPLICA and self._need_leader()):
            if silent and not self.nodes.searching:
                self.news.append(News(INFO, "no answer: asking all nodes who leads"))
            self._ask_who_leads(now)
        self.flush(now)

    def _send_standing(self, now: Nanoseconds) -> bool:
        """Send the standing requests that are due. Return whether an answer is overdue."""
        standing = self.standing
        silent = False
        self.clean_up_standing()
        for request in standing.due(now):
            silent |= not request.parked and bool(request.attempts)
            self._dispatch(request, now)
        if standing.maybe_check_leader(now):
            silent |= not standing.leader_announced
            for replica in self.nodes.known if standing.leader_announced else ():
                self._send_hello(replica)
            standing.leader_announced = False
        standing.schedule(now)
        return silent

    def _need_leader(self) -> bool:
        """Return whether a request in flight expects a prompt answer from the leader."""
        return self._queues.need_leader() or self.standing.need_leader()

    def flush(self, now: Nanoseconds) -> None:
        """Put all that waits into frames, as far as frames may be under way."""
        if self._closed:
            return
        if self.standing.dirty:
            self.clean_up_standing()
        if not self.nodes.ask_at:
            self._ask_who_leads(now)
        if self._writes.count:
            if not self._ids.session:
                self._register(now)
            elif now >= self._hold_until:
                self._send_writes(now)
        for group, queue in self._reads.items():
            if queue.count:
                self._send_reads(group, queue, now)
        first = self._queues.next_deadline()
        if self._writes.may_start and self._ids.session:
            first = min(first, self._hold_until or NEVER)
        if self.nodes.leader == NO_REPLICA and self._need_leader():
            first = min(first, self.nodes.ask_at)
        standing = self.standing.next_at
        self._next_deadline = first if first < standing else standing

    def _expire(self, now: Nanoseconds) -> None:
        for token in self._writes.expire(now):
            self._finish(token, self._timeout_error(wire.WRITE, maybe_applied=False))
        for queue in list(self._reads.values()):
            for token in queue.expire(now):
                self._finish(token, self._timeout_error(wire.READ, maybe_applied=False))
            self._queues.tidy(queue)
        for request in self._queues.in_flight():
            batch = request.batch
            if batch is None:
                if not self._writes.count:  # nobody needs the session now; the same one is asked for again later
                    self._drop(request)
                continue
            if batch.first_deadline > now:
                continue
            for token in batch.expire(now):
                self._finish(token, self._timeout_error(request.kind, maybe_applied=request.maybe_applied))
            if not batch.waiting():
                self._drop(request)
            elif request.kind == wire.WRITE and not request.maybe_applied:
                # Some were just told "not applied", so these bytes must never be sent again.
                self._put_back(request, batch)

    def _timeout_error(self, kind: int, *, maybe_applied: bool) -> Error:
        return timeout_error(
            kind, maybe_applied=maybe_applied, advice=self._advice, reason=self._reason(), complaint=self._complaint
        )

    def _finish(self, token: Any, value: Any) -> None:
        self.results.append((token, value))

    # -- frames -------------------------------------------------------------------------------------------------------
    def _register(self, now: Nanoseconds) -> None:
        if self._queues.registration is None:
            request = InFlightRequest(wire.WRITE, self._ids.registration(), None, None, to_leader=True)
            self._queues.registration = request
            self._dispatch(request, now)

    def _send_writes(self, now: Nanoseconds) -> None:
        queue, session = self._writes, self._ids.session
        while queue.may_start:
            floor = self._ids.floor([request.frame_id for request in queue.in_flight if request.session == session])
            if floor is None:
                return
            batch = queue.take()
            frame_id, body = self._ids.frame(floor, batch.ops)
            request = queue.start(body, batch)
            request.session, request.frame_id = session, frame_id
            self._dispatch(request, now)

    def _send_reads(self, group: tuple[int, int], queue: RequestQueue, now: Nanoseconds) -> None:
        while queue.may_start:
            batch = queue.take()
            self._dispatch(queue.start(_encode((*group, batch.ops)), batch), now)

    def _dispatch(self, request: InFlightRequest, now: Nanoseconds) -> None:
        """Make the next attempt, if there is anybody to send to."""
        nodes = self.nodes
        replica = nodes.leader if request.to_leader else nodes.read_target
        if request.pinned and request.pinned in nodes.known:
            replica = request.pinned
        if replica == NO_REPLICA:
            request.wait_for_target(now)
            return
        number = self._attempts.begin(request, replica)
        request.tried = (nodes.leader, nodes.term)
        request.sent(now)
        self.sends.append((replica, _pack_head(request.kind, number), request.body))

    def _pause(self, request: InFlightRequest, now: Nanoseconds) -> None:
        """Try again later, and later each time."""
        request.refused(now)
        self._next_deadline = min(self._next_deadline, request.retry_at)
        if request.queue is None:
            self.standing.wake_by(request.retry_at)

    def _drop(self, request: InFlightRequest) -> None:
        """Forget a request. An answer that still comes finds nothing."""
        self._attempts.drop(request)
        self._queues.remove(request)

    # -- what the sockets know ----------------------------------------------------------------------------------------
    def unsent(self, replica: ReplicaId, head: bytes, now: Nanoseconds) -> None:
        """One of `sends` was not handed to the socket: not connected, or full. Certainly not applied."""
        _, number = wire.HEAD.unpack(head)
        request = self._attempts.find(number, replica)
        if request is not None:
            self._attempts.end(number)
            self._pause(request, now)
            if not request.to_leader:
                self.nodes.change_read_target()
            self._ask_who_leads(now)

    def connected(self, replica: ReplicaId, now: Nanoseconds) -> None:
        """A node can be sent to, for the first time or again."""
        self._send_hello(replica)
        for request in (*self._queues.in_flight(), *self.standing.in_flight()):
            if request.attempts:
                continue
            if replica == self.nodes.leader if request.to_leader else self.nodes.read_from(replica):
                self._dispatch(request, now)

    def unreachable(self, replica: ReplicaId, now: Nanoseconds) -> None:
        """A node is gone. What it was sent may have been applied; reads that others can answer go to them."""
        for request in self._queues.in_flight():
            if not request.to_leader and replica in request.attempts.values():
                self.nodes.change_read_target()
                self._dispatch(request, now)

    def add_replica(self, replica: ReplicaId, now: Nanoseconds) -> None:
        """There is one more node to send to."""
        self.nodes.add(replica)
        self.connected(replica, now)

    def begin_anew(self, cluster_id: str) -> None:
        """Our cluster was removed and another one made in its place: it knows neither our session nor what was sent.

        Writes that may have been applied fail with Unknown; the rest is asked of the new one. No node of it is known
        yet: see `add_replica`.
        """
        for request in self._queues.in_flight():
            if request.kind == wire.WRITE and request.maybe_applied and request.batch is not None:
                self._fail(request, Unknown(REPLACED))
                continue
            if request.batch is not None and request.queue is not None:
                request.queue.put_back(request.batch)
            self._drop(request)
        self.standing.handle_cluster_replaced()
        self._ids.forgotten(self._ids.session)
        self.nodes = Nodes((), read_target=self._ids.nonce)
        self._hello = _hello(cluster_id)
        self._hold_until = self._next_deadline = 0
        self._complaint = ""
        self.sends = []

    # -- who leads ----------------------------------------------------------------------------------------------------
    def _send_hello(self, replica: ReplicaId) -> None:
        self.sends.append((replica, _pack_head(wire.HELLO, 0), self._hello))

    def _ask_who_leads(self, now: Nanoseconds) -> None:
        for replica in self.nodes.whom_to_ask(now):
            self._send_hello(replica)

    def _learn(self, sender: ReplicaId, leader: ReplicaId, term: Term, now: Nanoseconds) -> bool:
        """A new leader gets all that is unanswered, at once. Returns: whether there is one."""
        if not self.nodes.learn(sender, leader, term):
            return False
        self._complaint = ""
        if leader == NO_REPLICA:
            return False
        self.news.append(News(INFO, "%s leads, in term %d", leader, (term,)))
        for request in (*self._queues.in_flight(), *self.standing.in_flight()):
            if request.to_leader:
                request.reset_backoff()
                self._dispatch(request, now)
        return True

    # -- answers ------------------------------------------------------------------------------------------------------
    def received(self, replica: ReplicaId, kind: int, number: int, body: bytes, now: Nanoseconds) -> None:
        """One message of a node. What makes no sense is ignored: the request is then simply asked again."""
        if self._closed:
            return
        try:
            content = wire.decode(body)
        except (ValueError, RecursionError):
            return
        if kind == wire.LEADER:
            if is_leadership(content):
                self.standing.leader_announced = True
                self._learn(replica, content[0], content[1], now)
            return
        if number == 0:
            if kind == wire.FAILED:
                self._complaint = str(content)
            elif kind == wire.PROGRESS:
                self._take_progress(replica, content)
            return
        request = self._attempts.find(number, replica)
        if request is None or not is_valid_reply(kind, content, request):
            return
        self._attempts.end(number)
        if kind == wire.NOT_LEADER:
            self._take_redirect(request, replica, content[0], content[1], now)
        elif kind == wire.BUSY:
            self._complaint = str(content[0]) if type(content) is list and content else "busy"
            self.news.append(News(DEBUG, "%s is to be asked again later: %s", replica, (self._complaint,)))
            self._pause(request, now)
        elif request.batch is None and isinstance(request, StandingRequest):
            self._take_standing_reply(request, kind, number, content, now)
        elif kind == wire.RESULT:
            self._take_result(request, replica, content, now)
        elif request.kind == wire.READ or not request.maybe_applied:
            self._fail(request, make_error(content[0], content[1]))
        else:
            self._fail(request, Unknown(UNKNOWN))

    def _take_redirect(
        self, request: InFlightRequest, sender: ReplicaId, leader: ReplicaId, term: Term, now: Nanoseconds
    ) -> None:
        request.to_leader = True
        if self._learn(sender, leader, term, now):
            return  # it is under way again
        believed = self.nodes.leader
        if believed != NO_REPLICA and request.tried != (believed, self.nodes.term):
            self._dispatch(request, now)
        elif believed not in request.attempts.values():
            self._pause(request, now)
            self._ask_who_leads(now)

    def _take_standing_reply(
        self, request: StandingRequest, kind: int, number: int, content: Any, now: Nanoseconds
    ) -> None:
        """Pass a RESULT or a FAILED to the request, and carry out its decision."""
        if kind == wire.RESULT:
            self.standing.remove(request)
            if (following := request.handle_answer(content, number, now)) is not None:
                self.start(following, now)
        elif request.handle_refusal(content[0], content[1], now):
            self._pause(request, now)
        else:
            self.standing.remove(request)

    def _take_progress(self, replica: ReplicaId, content: Any) -> None:
        try:
            position, numbers = msgspec.convert(content, tuple[int, list[int]])
        except msgspec.ValidationError:
            return
        for number in numbers:
            if isinstance(request := self._attempts.find(number, replica), StandingRequest):
                request.handle_progress(position)

    def _take_result(self, request: InFlightRequest, replica: ReplicaId, content: Any, now: Nanoseconds) -> None:
        batch = request.batch
        if type(content) is dict:
            self._take_refusal(request, content["code"], str(content.get("text", "")), now)
        elif batch is None:
            self._ids.registered(content[0])
            self._drop(request)
        else:
            results, again = outcome(batch, content, replica)
            self.results += results
            if again is not None and request.queue is not None:
                request.queue.put_back(again)
            self._drop(request)

    def _take_refusal(self, request: InFlightRequest, code: int, text: str, now: Nanoseconds) -> None:
        """The whole frame was refused, and this attempt certainly not applied."""
        if request.kind == wire.READ or request.batch is None:
            self._fail(request, make_error(code, text))
        elif code == wire.E_UNKNOWN_SESSION:
            self._ids.forgotten(request.session)
            self.news.append(News(INFO, "the cluster has forgotten this client, which registers anew"))
            if request.maybe_applied:
                self._fail(request, Unknown(LOST_SESSION))
            else:
                self._put_back(request, request.batch)
        elif code in (wire.E_WINDOW, wire.E_FULL):
            self._complaint = text
            if request.maybe_applied:
                self._pause(request, now)
            else:
                self._put_back(request, request.batch)
                self._hold_until = now + 2 * PAUSE_NS
        else:
            self._fail(request, make_error(code, text))

    def _put_back(self, request: InFlightRequest, batch: Batch) -> None:
        """A write that was certainly not applied: its operations wait again, for another frame."""
        self._drop(request)
        self._writes.put_back(batch)

    def _fail(self, request: InFlightRequest, error: Error) -> None:
        """Everybody who waits for this request (for a session, if it registers one) gets an error."""
        self._drop(request)
        tokens = self._writes.clear() if request.batch is None else request.batch.waiting()
        for token in tokens:
            self._finish(token, type(error)(*error.args))  # one for each: tracebacks grow where errors are raised

    def close(self) -> None:
        """End: those who wait are told. Nothing is sent or received any more."""
        if self._closed:
            return
        self._closed = True
        text = "the client was closed before the operation was done"
        for request in self._queues.in_flight():
            for token in request.batch.waiting() if request.batch is not None else ():
                harmless = request.kind == wire.READ or not request.maybe_applied
                self._finish(token, Closed(text) if harmless else Unknown(UNKNOWN))
        for token in self._queues.clear():
            self._finish(token, Closed(text))
        self.standing.close(Closed("the client was closed"))
        self._attempts.clear()
        self.sends = []
        self._next_deadline = NEVER


# -- what answers mean ------------------------------------------------------------------------------------------------
def timeout_error(kind: int, *, maybe_applied: bool, advice: str, reason: str = "", complaint: str = "") -> Error:
    """What a caller is told whose time is over.

    Args:
        kind: WRITE or READ.
        maybe_applied: some node may have applied it, or still can.
        advice: the command that says what is wrong with the cluster.
        reason: a sentence on why nobody answers, and what to do, if that is known.
        complaint: why a node did not do what it was asked, as it said itself.
    """
    if kind == wire.WRITE and maybe_applied:
        return Unknown(f"{UNKNOWN}. {reason}" if reason else UNKNOWN)
    said = f" (a node said: {complaint})" if complaint else ""
    help_text = f". {reason}" if reason else f"{said}. What is wrong, and what helps: {advice}"
    return Timeout(TIMEOUT + help_text) if kind == wire.READ else NoQuorum(NO_QUORUM + help_text)


def is_error(value: Any) -> bool:
    """Whether an operation's result is an error: [code, text]. A listing is [[key, value, ...], more]."""
    return type(value) is list and len(value) == 2 and type(value[0]) is int and type(value[1]) is str


def make_error(code: int, text: str) -> Error:
    """The typed error of an error code (see zcluster.wire)."""
    if code == wire.E_TOO_LARGE:
        return TooLarge(text)
    if code == wire.E_FULL:
        return Busy(text)
    if code == wire.E_LIMIT:
        return LimitReached(text)
    if code == wire.E_NO_SCAN:
        return ScanLost(text)
    if code == wire.E_NO_LEASE:
        return LeaseExpired(text)
    if code in (wire.E_BAD_REQUEST, wire.E_NOT_A_NUMBER, wire.E_BAD_ARGUMENTS):
        return InvalidInput(text)
    return Error(f"the cluster answered with error {code}: {text}")


def operation_error(op: Op, code: int, text: str) -> Error:
    """The typed error of one operation's result."""
    if code == wire.E_BAD_REQUEST and first_version(op[0]) > 1:
        return NotSupported("the cluster does not know this operation yet")
    return make_error(code, text)


def is_leadership(content: Any) -> bool:
    """Whether it is [leader replica id or 0, term]."""
    if type(content) is not list or len(content) != 2:
        return False
    leader, term = content
    return type(leader) is int and type(term) is int and leader >= 0 and term >= 0


def is_valid_reply(kind: int, content: Any, request: InFlightRequest) -> bool:
    """Whether an answer has the form that its kind, and the request, ask for."""
    if kind == wire.RESULT:
        if request.batch is None and isinstance(request, StandingRequest):
            return request.is_valid_answer(content)
        if type(content) is dict:
            return type(content.get("code")) is int
        if request.batch is None:
            return type(content) is list and len(content) == 1 and type(content[0]) is int
        return type(content) is list and len(content) == len(request.batch.ops)
    if kind == wire.NOT_LEADER:
        return is_leadership(content)
    if kind == wire.FAILED:
        return is_error(content)
    return kind == wire.BUSY


def outcome(
    batch: Batch, values: list[Any], replica: ReplicaId = NO_REPLICA
) -> tuple[list[tuple[Any, Any]], Batch | None]:
    """What the `values` of a batch's operations mean to those who wait. A scan's page gains the `replica` that sent it.

    Returns: (token, value or exception) of each that is done with; and what is to be asked once more: operations that
    were certainly not applied, because there was no room for their answers beside the others'. Later there is.
    """
    tokens = batch.tokens
    if batch.pipeline:
        done = [
            operation_error(op, *value) if is_error(value) else value
            for op, value in zip(batch.ops, values, strict=True)
        ]
        return [(tokens[0], done)] if tokens[0] is not GONE else [], None
    if list not in map(type, values) and GONE not in tokens:  # no errors: nearly always
        return list(zip(tokens, values, strict=True)), None
    results: list[tuple[Any, Any]] = []
    again: list[int] = []
    for i, (token, value) in enumerate(zip(tokens, values, strict=True)):
        if token is GONE:
            continue
        if not is_error(value):
            results.append((token, [*value, replica] if batch.ops[i][0] == wire.OP_SCAN else value))
        elif value[0] == wire.E_FULL and i == 0 and batch.ops[i][0] == wire.OP_TRANSACT:  # it had all the room
            results.append((token, TooLarge(LARGE_ANSWER)))
        elif value[0] == wire.E_FULL:
            again.append(i)
        else:
            results.append((token, operation_error(batch.ops[i], *value)))
    return results, batch.only(again) if again else None
