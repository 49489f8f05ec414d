"""`python -m zcluster.tasks.router CLUSTER_DIRECTORY`: stands between clients and workers. One thread, one loop.

    clients <--> Frontend --+
                            +--> dispatcher --> one message a worker and a client
    workers <--> Backend ---+

    poll once -> receive everything that is there -> decide -> send

Frontend and Backend move bytes and collect proof of who has died; decisions are the dispatcher's. Nothing is stored: a
router that dies is replaced by one that asks everybody (WHO); workers say what they run and hold, clients submit again
what they wait for.

Everything malformed is dropped and counted. Sending never blocks.
"""

from __future__ import annotations

import gc
import mmap
import os
import random
import select
import signal
import sys
import time
from abc import ABC, abstractmethod
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import repeat
from pathlib import Path
from types import FrameType
from typing import Any, Final, cast

import zmq

from zcluster import wire
from zcluster.config import CLIENT, WORKER, ClusterSpec, command, load_spec
from zcluster.tasks import protocol as p
from zcluster.tasks import shared_files
from zcluster.tasks.direct import remove_endpoint
from zcluster.tasks.failures import RecentFailures
from zcluster.tasks.router.dispatcher import Dispatcher, Task, ToClient, ToWorker
from zcluster.tasks.router.policy import make_policy
from zcluster.tasks.router.timeline import Timeline
from zcluster.tasks.running import SUFFIX, RunningTaskReader, read_record
from zcluster.transport.limits import Admission, raise_open_files
from zcluster.transport.liveness import ProcessWatch, exit_with_owner
from zcluster.transport.sockets import (
    SHARED_BYTES,
    Security,
    is_readable,
    make_socket,
    receive_multipart,
    send_multipart,
    serve_authentication,
)
from zcluster.transport.waiting import AdaptiveSpin, Wakeup
from zcluster.types import MS, NEVER, Nanoseconds

TICK_NS: Final = 1_000 * MS
SWITCH_INTERVAL_S: Final = 0.0005
MESSAGES_PER_TURN: Final = 256
REFUSED_MAX: Final = 1024
NO_BUFFERS: Final = repeat(None)

Message = list[bytes]


class SpareMemory:
    """After many tasks with large arguments the C library keeps their memory for later ones, which may never come."""

    WORTH_BYTES: Final = 32 << 20

    def __init__(self) -> None:
        self._low_bytes = _resident_bytes()

    def give_back(self) -> None:
        """Return it to the system, if it may be much."""
        now_bytes = _resident_bytes()
        if now_bytes - self._low_bytes > self.WORTH_BYTES:
            import ctypes

            with suppress(AttributeError):  # not every C library can
                ctypes.CDLL(None).malloc_trim(0)
            self._low_bytes = _resident_bytes()
        else:
            self._low_bytes = min(self._low_bytes, now_bytes)


def _resident_bytes() -> int:
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * mmap.PAGESIZE


class Deaths:
    """Pidfds in an epoll set, and what to do when one becomes readable."""

    def __init__(self, epoll: select.epoll) -> None:
        self._epoll = epoll
        self._react: dict[int, Callable[[], None]] = {}

    def watch(self, process: ProcessWatch, react: Callable[[], None]) -> None:
        if process.fd >= 0:
            self._react[process.fd] = react
            self._epoll.register(process.fd, select.EPOLLIN)

    def unwatch(self, process: ProcessWatch) -> None:
        if process.fd >= 0 and self._react.pop(process.fd, None) is not None:
            self._epoll.unregister(process.fd)

    def handle(self, descriptor: int) -> None:
        """`descriptor` is readable; others than pidfds are ignored."""
        react = self._react.get(descriptor)
        if react is not None:
            react()


@dataclass(frozen=True, slots=True)
class Common:
    """What Frontend and Backend share. `incarnation` tells one run of the router from another."""

    spec: ClusterSpec
    context: zmq.Context[zmq.Socket[bytes]]
    security: Security | None
    dispatcher: Dispatcher
    deaths: Deaths
    incarnation: int


class PeerSocket(ABC):
    """A ROUTER socket, and who may join on it. `handle` and what is sent are the subclass's.

    Attributes:
        unread: look at the socket before sleeping, whatever its (edge-triggered) descriptor says.
        sent: something was sent since `look`; that may have consumed the descriptor's edge.
    """

    def __init__(self, role: str, common: Common) -> None:
        self.spec = common.spec
        self.dispatcher = common.dispatcher
        self.deaths = common.deaths
        self.unread = True
        self.sent = False
        self.dropped_garbage = 0
        self._who = [p.pack(p.WHO, p.Who(common.incarnation))]
        self._refused: dict[bytes, None] = {}  # identities, the oldest first
        self._socket = make_socket(
            common.context,
            zmq.ROUTER,
            bind=common.spec.endpoint("router", role),
            security=common.security,
            message_bytes_max=p.MESSAGE_BYTES_MAX,
        )
        self.fd = cast(int, self._socket.get(zmq.FD))

    @abstractmethod
    def handle(self, identity: bytes, message: Message) -> None:
        """One message. Raises: ValueError, TypeError, KeyError, OverflowError, OSError for garbage."""

    def receive(self) -> None:
        """Handle what is there, at most MESSAGES_PER_TURN messages."""
        for _ in range(MESSAGES_PER_TURN):
            message = receive_multipart(self._socket)
            if message is None:
                self.unread = False
                return
            identity = message.pop(0)  # which never comes alone
            try:
                self.handle(identity, message)
            except (ValueError, TypeError, KeyError, OverflowError, OSError):
                self.dropped_garbage += 1

    def send(self, identity: bytes, message: Message) -> bool:
        """False: not sent, since the peer is gone or does not read."""
        self.sent = True
        try:
            send_multipart(self._socket, [identity, *message], SHARED_BYTES)
        except zmq.ZMQError as error:
            if error.errno not in (zmq.EHOSTUNREACH, zmq.EAGAIN):
                raise
            return False
        return True

    def reachable(self, identity: bytes, message: Message) -> bool:
        """Is there a connection? If so, and the peer reads, it gets `message` (one frame)."""
        try:
            send_multipart(self._socket, [identity, *message])
        except zmq.ZMQError as error:
            return error.errno != zmq.EHOSTUNREACH
        self.sent = True
        return True

    def look(self) -> None:
        """Before anybody sleeps: is there something to receive that the descriptor will not tell?"""
        if self.sent and not self.unread:
            self.unread = is_readable(self._socket)
        self.sent = False

    def ask_who(self, identity: bytes) -> None:
        if identity not in self._refused:  # it would introduce itself and be refused again, without end
            self.send(identity, self._who)

    def refusal(self, protocol: int, cluster_id: str, python: str) -> str | None:
        """Why somebody may not join; None: welcome."""
        if cluster_id != self.spec.cluster_id:
            return f"this is cluster {self.spec.name!r} with another id; it was created anew: connect again"
        if protocol < p.PROTOCOL:
            return "this process runs an older version of zcluster than the cluster: upgrade it and start it again"
        if protocol > p.PROTOCOL:
            zcluster = command(self.spec.path)
            return f"the cluster runs an older version of zcluster; upgrade it node by node: {zcluster} restart"
        if python != p.PYTHON:
            return (
                f"this is Python {python}, the cluster runs Python {p.PYTHON}, and functions do not travel between "
                f"them: use Python {p.PYTHON} here, or start a cluster with Python {python}"
            )
        return None

    def refuse(self, identity: bytes, protocol: int, text: str) -> None:
        self._refused[identity] = None
        if len(self._refused) > REFUSED_MAX:
            del self._refused[next(iter(self._refused))]
        # Who speaks protocol 3 understands the text alone.
        self.send(identity, [p.pack(p.REFUSED, [text, p.PROTOCOL] if protocol > 3 else [text])])

    def close(self) -> None:
        self._socket.close()


# -- clients ----------------------------------------------------------------------------------------------------------
class ClientPeer:
    """A client's process and connection. One client is one pool; a process may have several.

    What it cannot take now is kept until it reads, or is gone. Output of tasks is kept apart from all else: of that the
    oldest is dropped when there is too much, and what is left is sent before the results that came after it. Who is
    sent much of it says that it has been read, see `protocol.OUTPUT_READ_BYTES`.
    """

    OUTPUT_BYTES_MAX: Final = 1 << 20
    """As much may be kept here; and half of it unread when more is sent."""

    __slots__ = (
        "identity",
        "lost_bytes",
        "number",
        "output",
        "output_bytes",
        "unreachable",
        "unread_bytes",
        "unsent",
        "watch",
    )

    def __init__(self, number: int, watch: ProcessWatch) -> None:
        self.number = number
        self.watch = watch
        self.identity = b""
        self.unsent: deque[Message] = deque()
        self.output: deque[p.Output] = deque()
        self.output_bytes = 0
        self.lost_bytes = 0  # dropped from the front of `output`
        self.unread_bytes = 0  # of output, sent since we have heard of it
        self.unreachable: Nanoseconds = NEVER  # since when

    def keep(self, output: Iterable[p.Output]) -> None:
        """Output that is to be sent later, if it does not become too much."""
        for lines in output:
            self.output.append(lines)
            self.output_bytes += len(lines.lines)
        while self.output_bytes > self.OUTPUT_BYTES_MAX:
            lost = len(self.output.popleft().lines)
            self.output_bytes -= lost
            self.lost_bytes += lost

    def kept(self) -> list[p.Output]:
        """What there is to send, beginning with what is missing."""
        if not self.lost_bytes:
            return list(self.output)
        text = f"[{self.lost_bytes:,} bytes that tasks wrote were dropped: this program did not take them in time]\n"
        return [p.Output("zcluster", 2, text.encode()), *self.output]

    def output_sent(self) -> None:
        self.unread_bytes += self.output_bytes
        self.output.clear()
        self.output_bytes = self.lost_bytes = 0

    def reads(self) -> bool:
        """Has it read most of the output that it was sent?"""
        return self.unread_bytes <= self.OUTPUT_BYTES_MAX // 2


class Frontend(PeerSocket):
    """The router's side towards clients: who they are, what they submit, what they are told.

    `workers`: the other side, for what clients and STATUS are told about it.
    """

    GONE_NS: Final = 10_000 * MS
    """A client without a connection for so long, while there is something to tell it, has closed its pool."""
    RATE_NS: Final = 500 * MS

    def __init__(self, common: Common, workers: Backend) -> None:
        super().__init__(CLIENT, common)
        self._workers = workers
        self._of: dict[bytes, ClientPeer] = {}  # by identity
        self._clients: dict[int, ClientPeer] = {}
        self._rate = 0.0
        self._rate_done = 0
        self._rate_at = time.monotonic_ns()

    def handle(self, identity: bytes, message: Message) -> None:
        frame = message[0]
        if not frame:
            self.send(identity, self._who)
            return
        if len(frame) == wire.HEAD_BYTES and frame[0] == wire.STATUS:
            self._answer_status(identity, wire.HEAD.unpack(frame)[1], message[1] if len(message) > 1 else b"")
            return
        kind, body = p.unpack(frame)
        peer = self._of.get(identity)
        if peer is None:
            if kind == p.HELLO:
                self._hello(identity, body)
            elif kind in (p.SUBMIT, p.CANCEL, p.RETIRE, p.BYE, p.PING, p.OUTPUT_READ):
                self.ask_who(identity)
            else:
                raise ValueError("not a client's message")
        elif kind == p.SUBMIT:
            self._submit(peer, body, message)
        elif kind == p.CANCEL:
            self.dispatcher.cancel(peer.number, body.numbers, body.running)
        elif kind == p.OUTPUT_READ:
            peer.unread_bytes = 0
            self._send_waiting(peer)
        elif kind == p.PING:
            self.send(identity, [p.pack(p.PONG)])
        elif kind == p.HELLO:
            self._hello(identity, body)
        elif kind == p.RETIRE:
            asked = " ".join(self._workers.retire(peer.number, body.program, body.join_threads))
            peer.keep([p.Output("", p.RETIRING, asked.encode())])
            self._send_waiting(peer)
        elif kind == p.BYE:
            self._gone(peer)
            self.ask_who(identity)  # "I do not know you any more"
        else:
            raise ValueError("not a client's message")

    def _submit(self, peer: ClientPeer, body: p.Submit, message: Message) -> None:
        buffers: Iterable[p.Buffers] = NO_BUFFERS
        if len(message) > 1:
            buffers = p.split_buffers([task.buffer_count for task in body.tasks], message[1:])
        if body.definitions or body.contexts:
            self.dispatcher.learn(peer.number, body.definitions, body.contexts)
        self.dispatcher.submit(peer.number, body.tasks, buffers, body.lender)
        if body.lender:  # a worker that is stopped is to be found out now
            self._workers.check_doubtful(time.monotonic_ns())
        if body.forgotten:
            self.dispatcher.forget(peer.number, body.forgotten)

    def _hello(self, identity: bytes, hello: p.Hello) -> None:
        refusal = self.refusal(hello.protocol, hello.cluster_id, hello.python)
        if refusal is not None:
            self.refuse(identity, hello.protocol, refusal)
            return
        if self._workers.timeline is not None:
            self._workers.timeline.programs[hello.client] = hello.pid
        peer = self._clients.get(hello.client)
        if peer is None:
            watch = ProcessWatch(hello.pid, hello.ticks)
            if watch.dead:
                watch.close()
                return
            peer = self._clients[hello.client] = ClientPeer(hello.client, watch)
            self.deaths.watch(watch, lambda: self._gone(peer))
        self._of.pop(peer.identity, None)
        peer.identity = identity
        self._of[identity] = peer
        self.dispatcher.client_joined(peer.number)
        peer.unread_bytes = 0
        self._send_waiting(peer)

    def _gone(self, peer: ClientPeer) -> None:
        self.deaths.unwatch(peer.watch)
        peer.watch.close()
        self._of.pop(peer.identity, None)
        self._clients.pop(peer.number, None)
        self.dispatcher.client_gone(peer.number)
        remove_endpoint(self.spec, peer.number)

    def deliver(self, share: ToClient) -> None:
        """What the dispatcher has to say to one client."""
        peer = self._clients[share.client]
        if share.output:
            peer.keep(share.output)
            self._send_waiting(peer)
        if not peer.unsent and not peer.output and self.send(peer.identity, self._update(share, [])):
            return
        peer.unsent.append(self._update(share, []))
        self._send_waiting(peer)

    def _update(self, share: ToClient, output: list[p.Output]) -> Message:
        workers = len(self._workers.peers)
        update = p.Update(share.granted, workers, share.results, share.cancelled, share.started, output)
        return [p.pack(p.UPDATE, update), *share.buffers]

    def _send_waiting(self, peer: ClientPeer) -> None:
        if peer.output:
            if not peer.reads() or not self.send(peer.identity, self._update(ToClient(peer.number, 0), peer.kept())):
                return
            peer.output_sent()
        while peer.unsent and self.send(peer.identity, peer.unsent[0]):
            peer.unsent.popleft()

    def _answer_status(self, identity: bytes, request: int, question: bytes) -> None:
        """`question`: see `protocol`."""
        now = time.monotonic_ns()
        self._workers.count_loaned()
        self._measure_rate(now)
        workers = [
            {
                "name": worker.name,
                "pid": self._workers.peers[key].pid,
                "running": min(1, len(worker.assigned)),
                "queued": max(0, len(worker.assigned) - 1),
                "done": worker.done,
            }
            for key, worker in sorted(self.dispatcher.workers.items(), key=lambda item: item[1].name)
            if key in self._workers.peers  # else it is dead, and only the verdict on its task is still open
        ]
        body = {
            "name": "router",
            "pid": os.getpid(),
            "workers": workers,
            **self.dispatcher.describe(),
            "tasks_per_s": round(self._rate, 1),
            "dropped_garbage": self.dropped_garbage + self._workers.dropped_garbage,
        }
        if question:
            pids = {number: client.watch.pid for number, client in self._clients.items()}
            body |= answer_question(self.dispatcher, self._workers.peers, pids, question, now)
            if len(question) >= p.TIMELINE_QUESTION.size:
                body["timeline"] = self._workers.tell_timeline(p.TIMELINE_QUESTION.unpack_from(question)[2], pids, now)
        self.send(identity, [wire.pack_head(wire.RESULT, request), wire.encode(body)])

    def _measure_rate(self, now: Nanoseconds) -> None:
        """Finished tasks a second, over the last second or so."""
        span_ns = now - self._rate_at
        if span_ns >= self.RATE_NS:
            self._rate = (self.dispatcher.done_total - self._rate_done) * 1e9 / span_ns
            self._rate_done, self._rate_at = self.dispatcher.done_total, now

    def tick(self, now: Nanoseconds) -> None:
        """Once a second: messages that could not be sent; clients that have closed their pool unheard."""
        self._measure_rate(now)
        shared_files.sweep(self.spec.directory, self.spec.socket_directory, self._clients)
        for client in list(self._clients.values()):
            self._send_waiting(client)
            if not client.unsent:
                client.unreachable = NEVER
            elif client.unreachable == NEVER:
                client.unreachable = now
            elif now - client.unreachable > self.GONE_NS and not self._reachable(client):
                self._gone(client)

    def _reachable(self, client: ClientPeer) -> bool:
        """A client that is connected may be slow; one that is not has closed its pool unheard."""
        return self.reachable(client.identity, self._update(ToClient(client.number, 0), []))

    def close(self) -> None:
        super().close()
        for client in self._clients.values():
            client.watch.close()


# -- single tasks, for people who ask ----------------------------------------------------------------------------------
def answer_question(
    dispatcher: Dispatcher,
    peers: Mapping[int, WorkerPeer],
    pids: Mapping[int, int],
    question: bytes,
    now: Nanoseconds,
) -> dict[str, Any]:
    """What is added to a status when its request has a body. `pids`: of clients, by their numbers."""
    found: dict[str, Any] = {}
    if len(question) >= p.STATUS_QUESTION.size:
        task = dispatcher.labelled(p.STATUS_QUESTION.unpack_from(question)[1])
        found["cancelled"] = None if task is None else _describe_task(dispatcher, task, pids)
        if task is not None:
            dispatcher.cancel_task(task)
    if question[p.STATUS_QUESTION.size :] == p.ACCOUNTS_QUESTION:
        counts = dispatcher.describe()
        found["functions"] = dispatcher.accounts.functions(_running_functions(dispatcher, peers, now))
        found["metrics"] = dispatcher.accounts.describe(counts["done_total"], counts["failed_total"])
    if count := int.from_bytes(question[:2], "little"):
        found |= describe_tasks(dispatcher, peers, pids, count, now)
    return found


def _running_functions(dispatcher: Dispatcher, peers: Mapping[int, WorkerPeer], now: Nanoseconds) -> Counter[str]:
    """For how long the tasks that run have run, by their functions."""
    found: Counter[str] = Counter()
    for key, peer in peers.items():
        task_id, worker = peer.running(), dispatcher.workers.get(key)
        task = worker.assigned.get(task_id) if worker is not None and task_id is not None else None
        if task is not None and peer.record is not None:
            found[dispatcher.function_name(task.function)] += max(0, now - peer.record.began())
    return found


def describe_tasks(
    dispatcher: Dispatcher, peers: Mapping[int, WorkerPeer], pids: Mapping[int, int], count: int, now: Nanoseconds
) -> dict[str, Any]:
    """Args:
    peers: living workers by the dispatcher's key. pids: of clients, by their numbers.
    count: of queued tasks, at most.
    """
    running = {}
    for key, peer in peers.items():
        task_id = peer.record.running() if peer.record is not None else None
        worker = dispatcher.workers.get(key)
        task = worker.assigned.get(task_id) if worker is not None and task_id is not None else None
        if task is not None and peer.record is not None:
            seconds = round(max(0, now - peer.record.began()) / 1e9, 3)
            running[peer.name] = _describe_task(dispatcher, task, pids) | {"seconds": seconds}
    queue = [_describe_task(dispatcher, task, pids) for task in dispatcher.next_tasks(min(count, p.LISTED_MAX))]
    return {"tasks": running, "queue": queue}


def _describe_task(dispatcher: Dispatcher, task: Task, pids: Mapping[int, int]) -> dict[str, Any]:
    client = task.client
    return {
        "id": dispatcher.label(task),
        "function": dispatcher.library.name(task),
        "client_pid": pids.get(client.id) if client is not None else None,
        "attempt": task.attempt,
    }


# -- workers ----------------------------------------------------------------------------------------------------------
class WorkerPeer:
    """One run of a worker process, and its connection."""

    __slots__ = (
        "acknowledged",
        "identity",
        "key",
        "lent_for",
        "loaned",
        "name",
        "pid",
        "record",
        "sequence",
        "stat",
        "unacknowledged",
        "watch",
    )

    def __init__(self, key: int, name: str, pid: int, watch: ProcessWatch, record: RunningTaskReader | None) -> None:
        self.key = key
        self.name = name
        self.pid = pid
        self.watch = watch
        self.record = record
        self.identity = b""
        self.sequence = 0
        self.acknowledged = 0
        self.unacknowledged = 0  # bytes that it keeps until we have acknowledged them
        self.loaned = (0, 0, 0) if record is None else record.loaned()  # as far as they were counted
        self.lent_for = ""  # the function that loaned tasks run
        self.stat = -1
        with suppress(OSError):  # it has just died: `watch` will tell
            self.stat = os.open(f"/proc/{pid}/stat", os.O_RDONLY)

    def running(self) -> p.TaskId | None:
        """By its own record in shared memory."""
        return None if self.record is None else self.record.running()

    def stopped(self) -> bool:
        """Is the process stopped by a signal (SIGSTOP), or traced?"""
        try:
            return os.pread(self.stat, 512, 0).rsplit(b")", 1)[1].split()[0] in (b"T", b"t")
        except (OSError, IndexError):
            return False

    def close(self) -> None:
        self.watch.close()
        if self.stat >= 0:
            os.close(self.stat)
        if self.record is not None:
            self.record.close()


class Backend(PeerSocket):
    """The router's side towards workers: who they are, what they run, whether they are alive, dead, or stopped.

    Proof of death is a pidfd. A worker that dies while it runs a task is judged a moment later, so that whoever killed
    it on purpose can say so: then nobody is charged. A stopped or mute worker is only given nothing new.

    `peers`: the workers that are alive, by the dispatcher's key. `timeline`: None while nobody looks at it.
    """

    DOUBT_NS: Final = 100 * MS
    """A worker that was silent for longer is checked for being stopped before it gets work."""
    SILENT_NS: Final = 2_500 * MS
    """An idle worker answers pings; one that has not for so long gets nothing new."""
    PING_NS: Final = 500 * MS
    VERDICT_NS: Final = 20 * MS
    """Time for the last results of a dead worker, and for whoever killed it on purpose to say so."""
    UNACKNOWLEDGED_BYTES_MAX: Final = 1 << 20
    """Results are acknowledged with the next tasks, or once a second; before that if a worker keeps so much of them."""

    def __init__(self, common: Common) -> None:
        super().__init__(WORKER, common)
        self.peers: dict[int, WorkerPeer] = {}
        self.timeline: Timeline | None = None
        self._failures = RecentFailures()
        self._run_directory = self.spec.path / "run"
        self._of: dict[bytes, WorkerPeer] = {}  # by identity
        self._last_key = 0
        self._verdicts: deque[tuple[Nanoseconds, WorkerPeer]] = deque()
        self._expected: dict[str, ProcessWatch] = {}  # name -> workers that should report
        self._expect_all()
        shared_files.make_directory(self.spec.directory, self.spec.socket_directory)

    def _expect_all(self) -> None:
        """Workers that run already (ours is not the first router) are to report before anything is started twice."""
        now = time.monotonic_ns()
        for path in self._run_directory.glob(f"*{SUFFIX}"):
            try:
                record = RunningTaskReader(path)
            except (OSError, ValueError):
                continue
            watch = ProcessWatch(record.pid, record.ticks)
            name = path.name.removesuffix(SUFFIX)
            if watch.dead:
                watch.close()
            else:
                self.dispatcher.expect(name, record.running(), now)
                self._expected[name] = watch
                self.deaths.watch(watch, lambda name=name: self._expected_dead(name))  # type: ignore[misc]
            record.close()

    def _expected_dead(self, name: str) -> None:
        watch = self._expected.pop(name, None)
        if watch is not None:
            self.deaths.unwatch(watch)
            watch.close()
            self.dispatcher.expected_gone(name)

    def handle(self, identity: bytes, message: Message) -> None:
        if not message[0]:
            self.send(identity, self._who)
            return
        kind, body = p.unpack(message[0])
        peer = self._of.get(identity)
        if kind == p.REPORT:
            self._report(identity, body)
        elif kind not in (p.DONE, p.PONG, p.LEAVE):
            raise ValueError("not a worker's message")
        elif peer is None:
            self.ask_who(identity)
        elif kind == p.DONE:
            self._done(peer, body, message)
        elif kind == p.LEAVE:
            self._acknowledge(peer)
            self.dispatcher.worker_leaving(peer.key, body.running, time.monotonic_ns())
        else:
            self.dispatcher.worker_heard(peer.key, time.monotonic_ns())

    def _done(self, peer: WorkerPeer, body: p.Done, message: Message) -> None:
        buffers: Iterable[p.Buffers] = NO_BUFFERS
        if len(message) > 1:
            buffers = p.split_buffers([result.buffer_count for result in body.results], message[1:])
        if body.sequence <= peer.sequence:
            return  # it was repeated, and had arrived
        peer.sequence = body.sequence
        now = time.monotonic_ns()
        failures = self._failures.add(peer.name, body.failures, now) if body.failures else ()
        if self.timeline is not None:
            self.timeline.failed(self.dispatcher, peer.key, failures, now)
            self.timeline.done(self.dispatcher, peer.key, body.results, now)
        self.dispatcher.done(peer.key, body.results, buffers, body.recalled, now, body.output)
        peer.unacknowledged += sum(map(len, message))
        if peer.unacknowledged > self.UNACKNOWLEDGED_BYTES_MAX:
            self._acknowledge(peer)

    def _report(self, identity: bytes, report: p.Report) -> None:
        refusal = self.refusal(report.protocol, report.cluster_id, report.python)
        if refusal is not None:
            self.refuse(identity, report.protocol, refusal)
            return
        peer = next((w for w in self.peers.values() if w.pid == report.pid and w.name == report.name), None)
        if peer is None:
            watch = ProcessWatch(report.pid, report.ticks)
            if watch.dead:
                watch.close()
                return
            record = read_record(self._run_directory, report.name, report.pid)
            self._last_key += 1
            peer = WorkerPeer(self._last_key, report.name, report.pid, watch, record)
            self.peers[peer.key] = peer
            self.deaths.watch(watch, lambda: self._dead(peer))
        if peer.identity == identity:
            return  # we have asked twice; what it did not know of when it answered is on its way
        self._of.pop(peer.identity, None)
        peer.identity = identity
        peer.sequence = peer.acknowledged = 0  # what it repeats counts again: its report says that it holds those tasks
        self._of[identity] = peer
        self.dispatcher.worker_joined(peer.key, peer.name, report.held, time.monotonic_ns(), report.known)
        expected = self._expected.pop(report.name, None)
        if expected is not None:
            self.deaths.unwatch(expected)
            expected.close()

    def _dead(self, peer: WorkerPeer) -> None:
        """Its process is gone. What it sent before may still arrive, and whoever killed it may want to say so."""
        now = time.monotonic_ns()
        self.deaths.unwatch(peer.watch)
        self.peers.pop(peer.key, None)
        self.dispatcher.worker_leaving(peer.key, peer.running(), now)
        self._verdicts.append((now + self.VERDICT_NS, peer))

    def next_verdict(self) -> Nanoseconds:
        return self._verdicts[0][0] if self._verdicts else NEVER

    def judge_all(self, now: Nanoseconds) -> None:
        """What is to become of the tasks of the dead."""
        while self._verdicts and self._verdicts[0][0] <= now:
            peer = self._verdicts.popleft()[1]
            self._of.pop(peer.identity, None)
            self._count_loaned(peer)
            charged = peer.record is not None and not peer.record.killed_on_purpose()
            if self.timeline is not None and peer.record is not None:
                began, ended = peer.record.began(), now - self.VERDICT_NS
                self.timeline.worker_died(self.dispatcher, peer.key, peer.running(), began, ended)
            self.dispatcher.worker_lost(peer.key, peer.running(), charged, now)
            peer.close()

    def count_loaned(self) -> None:
        """Tasks of which nobody has told us, as the records of the living have them."""
        for peer in self.peers.values():
            self._count_loaned(peer)

    def _count_loaned(self, peer: WorkerPeer) -> None:
        if peer.record is not None and peer.key in self.dispatcher.workers:
            loaned = peer.record.loaned()
            ended, failed, took = (now - before for now, before in zip(loaned, peer.loaned, strict=True))
            self.dispatcher.loaned_ended(peer.key, ended, failed)
            if ended > 0 and peer.lent_for:
                self.dispatcher.accounts.add_all(peer.lent_for, ended, max(0, took))
            peer.loaned = loaned

    def tell_timeline(self, after: int, programs: Mapping[int, int], now: Nanoseconds) -> dict[str, Any]:
        """For whoever draws it; from now on it is recorded. `programs`: pids of clients, by their numbers."""
        if self.timeline is None:
            self.timeline = Timeline(now)
        records = [peer.record for peer in self.peers.values() if peer.record is not None]
        running = [(task_id, record.began()) for record in records if (task_id := record.running()) is not None]
        loaned = {peer.name: (peer.lent_for, *peer.loaned[:2]) for peer in self.peers.values()}
        answer = self.timeline.answer(after, self.dispatcher, programs, running, now)
        return answer | {"loaned": loaned, "failures": self._failures.describe()}

    def tell_running(self, now: Nanoseconds) -> None:
        """Tell the dispatcher what those workers run about which it wants to know."""
        for key in self.dispatcher.unannounced():
            peer = self.peers.get(key)
            if peer is not None and peer.record is not None:
                running = peer.record.running()
                if running is not None:
                    self.dispatcher.runs(key, running, peer.record.began(), now)

    def deliver(self, share: ToWorker) -> None:
        """What the dispatcher has for one worker."""
        peer = self.peers.get(share.worker)
        if peer is None:
            return
        if share.loan is not None:
            self._count_loaned(peer)  # for the function before
            peer.lent_for = self.dispatcher.function_name(share.loan.function)
        if share.tasks or share.forgotten or share.definitions or share.loan is not None:
            work = p.Work(peer.sequence, share.definitions, share.contexts, share.forgotten, share.tasks, share.loan)
            peer.acknowledged, peer.unacknowledged = peer.sequence, 0
            self.send(peer.identity, [p.pack(p.WORK, work), *share.buffers])
        if share.recall:
            self.send(peer.identity, [p.pack(p.RECALL, share.recall)])
        if share.end:
            self.send(peer.identity, [p.pack(p.END, share.end)])
        # What cannot be sent needs no memory: a worker that lives connects again and reports what it has.

    def retire(self, client: int, program: bytes, join_threads: bool) -> list[str]:
        """Ask workers to end the homes of a client's program. Returns: the names of those that were asked."""
        message = [p.pack(p.RETIRE_FOR, p.RetireFor(client, program, join_threads))]
        peers = (self.peers.get(worker.key) for worker in self.dispatcher.workers_to_retire(client, program))
        return [peer.name for peer in peers if peer is not None and self.send(peer.identity, message)]

    def _acknowledge(self, peer: WorkerPeer) -> None:
        peer.acknowledged, peer.unacknowledged = peer.sequence, 0
        self.send(peer.identity, [p.pack(p.WORK, p.Work(peer.sequence))])

    def check_doubtful(self, now: Nanoseconds) -> None:
        """There is work to hand out: those that have not been heard for a while may be stopped."""
        for key, worker in self.dispatcher.workers.items():
            if now - worker.heard > self.DOUBT_NS and not worker.silent:
                peer = self.peers.get(key)
                if peer is not None and peer.stopped():
                    self.dispatcher.worker_silent(key, peer.running(), now)

    def tick(self, now: Nanoseconds) -> None:
        """Once a second: acknowledgements, pings to idle workers, and a look at those that do not answer."""
        if self.timeline is not None and not self.timeline.is_wanted(now):
            self.timeline = None
        for key, peer in self.peers.items():
            worker = self.dispatcher.workers.get(key)
            if worker is None:
                continue
            running = peer.running()
            if not worker.silent and now - worker.heard > self.DOUBT_NS and peer.stopped():
                self.dispatcher.worker_silent(key, running, now)
            elif not worker.silent and running is None and not worker.assigned and now - worker.heard > self.SILENT_NS:
                self.dispatcher.worker_silent(key, None, now)
            if peer.acknowledged != peer.sequence:
                self._acknowledge(peer)
            if not peer.stopped() and now - worker.heard > self.PING_NS:
                self.send(peer.identity, [p.pack(p.PING)])

    def close(self) -> None:
        super().close()
        for worker in self.peers.values():
            worker.close()


# -- the loop ---------------------------------------------------------------------------------------------------------
class Router:
    """The loop. `run` returns after `stop`."""

    def __init__(self, spec: ClusterSpec) -> None:
        settings = spec.settings
        rng = random.Random()
        self.dispatcher = Dispatcher(
            make_policy(settings.balance, rng),
            make_policy(settings.balance, rng),
            queue_max=settings.queue_max,
            attempts_max=settings.attempts_max,
        )
        self._spec = spec
        self._stopping = False
        self._spin = AdaptiveSpin()
        self._next_tick = time.monotonic_ns() + TICK_NS
        self._spare_memory = SpareMemory()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        security = Security.load(spec)
        self._authentication = serve_authentication(self._context, security)
        self._epoll = select.epoll()
        self._wakeup = Wakeup()
        self._deaths = Deaths(self._epoll)
        incarnation = random.SystemRandom().getrandbits(63)
        common = Common(spec, self._context, security, self.dispatcher, self._deaths, incarnation)
        self._workers = Backend(common)
        self._clients = Frontend(common, self._workers)
        self._admission = Admission(spec.path, "router")
        for descriptor in (self._wakeup.fd, self._workers.fd, self._clients.fd):
            self._epoll.register(descriptor, select.EPOLLIN)

    def stop(self) -> None:
        """From a signal handler."""
        self._stopping = True
        self._wakeup.set()

    def run(self) -> None:
        clients, workers = self._clients, self._workers
        while not self._stopping:
            if not (clients.unread or workers.unread):
                for fd, _ in self._wait():
                    if fd == clients.fd:
                        clients.unread = True
                    elif fd == workers.fd:
                        workers.unread = True
                    elif fd == self._wakeup.fd:
                        self._wakeup.clear()
                    else:
                        self._deaths.handle(fd)
            self.turn()
        self.close()

    def _wait(self) -> list[tuple[int, int]]:
        """Sleep until something comes or is due; while there is one short task after the other, rather look."""
        now, dispatcher = time.monotonic_ns(), self.dispatcher
        until = min(self._next_tick, dispatcher.next_deadline(), dispatcher.next_look(), self._workers.next_verdict())
        if until <= now:
            return []
        if dispatcher.occupied <= 1:
            return self._spin.poll(self._epoll, until - now, now)
        return self._epoll.poll((until - now) / 1e9)

    def turn(self) -> None:
        """Receive, decide, send."""
        clients, workers, dispatcher = self._clients, self._workers, self.dispatcher
        if workers.unread:
            workers.receive()
        if clients.unread:
            clients.receive()
            self._admission.look(len(dispatcher.clients))
        now = time.monotonic_ns()
        workers.judge_all(now)
        if now >= self._next_tick:
            self._next_tick = now + TICK_NS
            if not dispatcher.queued:
                self._spare_memory.give_back()
            workers.tick(now)
            clients.tick(now)
        if dispatcher.queued:
            workers.check_doubtful(now)
        if dispatcher.next_look() <= now:
            workers.tell_running(now)
        if dispatcher.next_deadline() <= now:
            dispatcher.deadline(now)
        actions = dispatcher.take(now)
        for to_worker in actions.workers:
            workers.deliver(to_worker)
        for to_client in actions.clients:
            clients.deliver(to_client)
        workers.look()
        clients.look()

    def close(self) -> None:
        self._clients.close()
        self._workers.close()
        shared_files.remove_directory(self._spec.directory, self._spec.socket_directory)
        if self._authentication is not None:
            self._authentication.stop()
        self._context.term()
        self._epoll.close()
        self._wakeup.close()


def main(arguments: list[str]) -> int:
    spec = load_spec(Path(arguments[0]))
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    raise_open_files()
    exit_with_owner()
    router = Router(spec)

    def terminate(number: int, frame: FrameType | None) -> None:
        router.stop()

    signal.signal(signal.SIGTERM, terminate)
    signal.signal(signal.SIGINT, terminate)
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)
    router.run()
    return 0
