"""The router's event loop. One thread, which leaves all use of the disk to others (`sockets.Disks`).

    clients <--> Frontend --+
                            +--> Dispatcher --> at most one batch of actions for each worker and client
    workers <--> Backend ---+

Each loop iteration (`Router.turn`) polls once, receives the waiting messages, lets the dispatcher decide, and sends.
The router writes no task to disk. After a restart, it asks every peer to introduce itself (WHO), and rebuilds its state
from the answers.
"""

from __future__ import annotations

import gc
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import TYPE_CHECKING, Final

import zmq

from zcluster.base.types import MS, Nanoseconds
from zcluster.config import AUTO_BALANCE, BALANCERS, FALLBACK_BALANCE, ClusterSpec, command, load_spec
from zcluster.host import platform
from zcluster.host.platform import Wakeup
from zcluster.tasks import shared_files
from zcluster.tasks.hosting import RouterActors
from zcluster.tasks.router.backend import Backend
from zcluster.tasks.router.dispatcher import Dispatcher
from zcluster.tasks.router.farewell import LastRecall
from zcluster.tasks.router.frontend import Frontend
from zcluster.tasks.router.policy import make_policy
from zcluster.tasks.router.sockets import Common, Disks
from zcluster.tasks.router.tap import Tap
from zcluster.transport import marks
from zcluster.transport.limits import Admission, raise_open_files
from zcluster.transport.liveness import exit_with_owner
from zcluster.transport.reactor import Reactor
from zcluster.transport.sockets import Security, prepare_sharing, serve_authentication

if TYPE_CHECKING:
    from zcluster.tasks.router.user_policy import UserPolicy

TICK_NS: Final = 1_000 * MS
RECALL_NS: Final = 2_000 * MS
CONFIRMATION_NS: Final = 3_000 * MS
"""A stopping router waits this long for the workers to hand tasks back, and this much longer for the clients."""
SWITCH_INTERVAL_S: Final = 0.0005


class SpareMemory:
    """Returns to the system the freed memory that the C library keeps after a burst of tasks with large arguments."""

    WORTH_BYTES: Final = 32 << 20

    def __init__(self) -> None:
        self._low_bytes = platform.resident_bytes()

    def give_back(self) -> None:
        """Trim the heap if the process has grown by more than WORTH_BYTES."""
        now_bytes = platform.resident_bytes()
        if now_bytes - self._low_bytes > self.WORTH_BYTES:
            platform.trim_heap()
            self._low_bytes = platform.resident_bytes()
        else:
            self._low_bytes = min(self._low_bytes, now_bytes)


class Router:
    """The router process. `run` returns after `stop` has been called."""

    def __init__(self, spec: ClusterSpec, make_actors: Callable[[Backend], RouterActors]) -> None:
        settings = spec.settings
        rng = random.Random()
        built_in = settings.balance if settings.balance in BALANCERS else FALLBACK_BALANCE
        self.dispatcher = Dispatcher(
            make_policy(built_in, rng),
            make_policy(built_in, rng),
            queue_max=settings.queue_max,
            attempts_max=settings.attempts_max,
            is_auto=built_in == AUTO_BALANCE,
            takes_turns=settings.queue_order == "turns",
            spares_runners=settings.abandoned_tasks == "spare",
            command=command(spec.path),
        )
        self._spec = spec
        self._stopping = False
        self._next_tick = time.monotonic_ns() + TICK_NS
        self._due: Nanoseconds = 0  # the dispatcher's next deadline, as of the last iteration
        self._spare_memory = SpareMemory()
        self._context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
        security = Security.load(spec)
        self._authentication = serve_authentication(self._context, security)
        self._reactor = Reactor()
        self._wakeup = Wakeup()
        self._disks = Disks(self._wakeup.set)
        incarnation = random.SystemRandom().getrandbits(63)
        common = Common(spec, self._context, security, self.dispatcher, self._reactor, incarnation, self._disks)
        self._workers = Backend(common)
        self._actors = make_actors(self._workers)
        self._clients = Frontend(common, self._workers, self._actors)
        self._tap = Tap(spec.path, self._workers, self._clients)
        self._clients.record_tasks = self._tap.look
        self._user_policy: UserPolicy | None = None
        if built_in != settings.balance:
            from zcluster.tasks.router import user_policy

            self._user_policy = user_policy.UserPolicy(spec, self.dispatcher, self._reactor, self._disks.upkeep)
            self._clients.reporter.describe_policy = self._user_policy.describe
        self._admission = Admission(spec.path, "router")
        self._reactor.watch(self._wakeup.fd, self._wakeup.clear)

    def stop(self) -> None:
        """End the loop. Safe to call from a signal handler."""
        self._stopping = True
        self._wakeup.set()

    def run(self) -> None:
        clients, workers = self._clients, self._workers
        while not self._stopping:
            if not (clients.unread or workers.unread):
                self._wait()
            self.turn()
        self._take_leave()
        self.close()

    def _take_leave(self) -> None:
        """Take back the tasks that have not begun, and send the clients the `farewell`."""
        recall, give_up_at = LastRecall(self.dispatcher), time.monotonic_ns() + RECALL_NS
        while (recall.advance() or self._workers.has_waiting_messages()) and time.monotonic_ns() < give_up_at:
            self._send(time.monotonic_ns())
            if not (self._clients.unread or self._workers.unread):
                self._wait()
            self.turn()
        self.dispatcher.say_farewell()
        self._send(time.monotonic_ns())
        while self._clients.awaits_confirmation() and time.monotonic_ns() < give_up_at + CONFIRMATION_NS:
            time.sleep(0.001)  # the workers' socket stays unread, so a wait for events would return at once
            self._reactor.wait_until(0)  # a client may have died

    def _wait(self) -> None:
        """Wait for an event or the next deadline. With at most one busy worker, spin briefly to reduce latency."""
        now, dispatcher = time.monotonic_ns(), self.dispatcher
        until = min(self._next_tick, self._due, dispatcher.next_poll(), self._workers.next_verdict(), self._actors.due)
        if until > now:
            self._reactor.wait_until(until, spin=len(dispatcher.placement.occupied) <= 1)

    def turn(self) -> None:
        """Run one loop iteration: receive, decide, send."""
        clients, workers, dispatcher = self._clients, self._workers, self.dispatcher
        self._disks.deliver()
        if workers.unread:
            workers.receive()
        if clients.unread:
            clients.receive()
            self._admission.note_shortage(len(dispatcher.clients))
        now = time.monotonic_ns()
        workers.judge_dead(now)
        if self._user_policy is not None:
            self._user_policy.turn(is_tick=now >= self._next_tick)
        if now >= self._next_tick:
            self._next_tick = now + TICK_NS
            if not dispatcher.queued:
                self._spare_memory.give_back()
            workers.tick(now)
            clients.tick(now)
            dispatcher.report_overtaken(now)
        if dispatcher.queued:
            workers.check_next(now)
        if dispatcher.next_poll() <= now:
            workers.poll_running(now)
        if self._due <= now:
            dispatcher.deadline(now)
        self._send(now)

    def _send(self, now: Nanoseconds) -> None:
        """End a loop iteration: assign tasks, and send what the dispatcher has decided."""
        clients, workers, dispatcher = self._clients, self._workers, self.dispatcher
        actions = dispatcher.take_actions(now)
        if self._tap.is_on:
            self._tap.actions(actions)
        for to_worker in actions.workers:
            workers.deliver(to_worker)
        for to_client in actions.clients:
            clients.deliver(to_client)
        clients.report_workers()
        if now >= self._actors.due:  # last, so that an actor's output is sent before its record shows its exit
            self._actors.turn(now)
        self._due = dispatcher.next_deadline()
        workers.check_unread()
        clients.check_unread()

    def close(self) -> None:
        self._actors.close()
        if self._user_policy is not None:
            self._user_policy.close()
        self._clients.close()
        self._workers.close()
        self._disks.close()
        shared_files.remove_directory(self._spec.directory, self._spec.socket_directory)
        if self._authentication is not None:
            self._authentication.stop()
        self._context.term()
        self._reactor.close()
        self._wakeup.close()


def main(arguments: list[str], make_actors: Callable[[Backend], RouterActors]) -> int:
    spec = load_spec(Path(arguments[0]))
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    raise_open_files()
    exit_with_owner()
    marks.hold(spec.path)
    prepare_sharing()
    router = Router(spec, make_actors)

    def terminate(number: int, frame: FrameType | None) -> None:
        router.stop()

    signal.signal(signal.SIGTERM, terminate)
    signal.signal(signal.SIGINT, terminate)
    gc.collect()
    gc.freeze()
    gc.set_threshold(50_000, 20, 50)
    router.run()
    return 0
