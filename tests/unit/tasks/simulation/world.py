"""A cluster of the real router, workers, runners and clients, with a supervisor, faults, and checks of the whole.

The simulation replaces the kernel and ZeroMQ, and runs each process as a greenlet on a virtual clock. A process may
stall, stop or die at each message and at each access to shared memory. Its stores wait in a buffer, as on x86 or Arm.

The task functions count the starts of each call, also inside maps. A second start needs a reason that concerns this
very call: its runner or worker died before the result was out, the result was lost with the router, or it has
`retries`. A cancelled call never starts, no timeout comes early, each call gets its own result, no call waits long
while a worker idles, and nothing is left in any table.

It does not cover a client's threads, the shipping of code, shared files, processes of older releases, or loads that a
processor reorders. A change to the code changes what each seed does.
"""

from __future__ import annotations

import gc
import signal
import traceback
from collections import deque
from contextlib import closing
from dataclasses import dataclass
from functools import cached_property

import msgspec

from tests.unit.tasks.simulation import stubs, system
from tests.unit.tasks.simulation.kernel import US, kernel
from tests.unit.tasks.simulation.oracle import Oracle
from zcluster.base.types import MS, NEVER, SECOND
from zcluster.config import NodeSpec, make_settings
from zcluster.tasks import protocol as p
from zcluster.tasks.client import cancellation
from zcluster.tasks.client.backend import MapRequest
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.futures import cancel_calls
from zcluster.tasks.client.retirement import retire
from zcluster.tasks.client.sent_definitions import SentDefinitions
from zcluster.tasks.router.invariants import check_invariants
from zcluster.tasks.router.loans import RouterLoans
from zcluster.tasks.router.loop import Router
from zcluster.tasks.running import FINISH, Run
from zcluster.tasks.shipping.calls import CHUNK_RESULT_BYTES
from zcluster.tasks.worker import custody, loop

SETTINGS = make_settings(nodes=1, workers=1, transport="ipc")


@dataclass
class Machine:
    """The settings of the cluster, and the habits of the kernel under it."""

    workers: int = 2
    balance: str = "auto"
    queue_order: str = "turns"
    abandoned_tasks: str = "spare"  # some runs are then spared, and the others stopped
    queue_max: int = 100_000
    attempts_max: int = 3
    tasks_per_runner: int = 0
    loan_after: int = RouterLoans.IN_A_ROW
    loan_again_after: int = 0  # so many tasks later, a worker that is lent is offered again
    keys_max: int = SentDefinitions.KEYS_MAX
    chunk_result_bytes: int = CHUNK_RESULT_BYTES
    kept_results_max: int = custody.UNREGISTERED_MAX
    import_ns: int = 0
    latency_ns: int = 50 * US
    stall_rate: float = 0
    stall_ns_max: int = US
    store_delay_ns: int = 0
    is_arm: bool = False
    has_remote_fences: bool = True
    idle_ns_max: int = 50 * MS
    """A worker may idle for this long while a call waits, apart from stalls and faults."""

    @cached_property
    def spec(self):
        names = ("workers", "balance", "queue_order", "abandoned_tasks", "queue_max", "attempts_max")
        settings = msgspec.structs.replace(SETTINGS, **{name: getattr(self, name) for name in names})
        places = {"socket_directory": "/simulated", "directory": "/simulated"}
        return system.Spec(format=1, name="s", cluster_id="s", settings=settings, nodes=(NodeSpec("n1", 1),), **places)


class Client:
    """A real connection of the running process, which tells the oracle what it submits and gets."""

    def __init__(self, program):
        self.program = program
        self.process = kernel.current
        self.futures = {}
        self._oracle = kernel.observer
        self._backend = ClusterTaskBackend(kernel.machine.spec, stubs.Program(program))
        self.link = self._backend.link = RouterConnection(kernel.machine.spec)

    @property
    def is_gone(self):
        return self.link.closed or self.process.exit_code is not None

    def add(self, call):
        call.client = self
        call.context = stubs.context_key(self.program.encode(), call.options)
        self._oracle.add(call)

    def submit(self, call):
        self.add(call)
        arguments = (call.number, bytes(call.argument_bytes))
        future = self.futures[call] = self._backend.submit(call.function, arguments, {}, call.options, call.flags)
        future.add_dependant(lambda _: self._on_done(call, future))
        call.submitted_at = kernel.now
        kernel.log(f"submitted {call} of {call.duration_ns / MS} ms as task [{self.link.id} {future.number}]")
        return call

    def _on_done(self, call, future):
        del self.futures[call]
        if self.link.closed:
            self._oracle.note_over(call)
        elif future.cancelled():
            self._oracle.on_cancelled(call)
        else:
            error = future.exception()
            self._oracle.on_outcome(call, None if error else future.result(), error)

    def wait(self, calls):
        for call in list(calls):
            if call in self.futures:
                self.futures[call]._wait(None)

    def sleep(self, duration_ns):
        self.link.channel.wait(lambda: False, duration_ns / SECOND)

    def cancel(self, calls, running=False):
        calls = [call for call in calls if call in self.futures]
        for call in calls:
            call.is_unwanted = True
            call.may_be_ended |= running
        cancel_calls(self.link, [self.futures[call] for call in calls], running)

    def map(self, calls, chunksize=None, wanted=None, is_lazy=False):
        """Map over calls of one kind, and close the map after `wanted` results or the first failure."""
        for call in calls:
            self.add(call)
            call.is_mapped = True
            if not is_lazy and chunksize in (None, 1):  # otherwise it may wait for the consumer, or for its chunk
                call.submitted_at = kernel.now
        kernel.log(f"maps {calls[0]} to {calls[-1]}, {chunksize=}, {wanted=}, {is_lazy=}")
        numbers = [call.number for call in calls]
        inputs = iter(numbers) if is_lazy else numbers
        request = MapRequest(calls[0].function, (inputs,), calls[0].options, None, chunksize, flags=calls[0].flags)
        with closing(self._backend.map(request).results()) as results:
            for call in calls[:wanted]:
                try:
                    self._oracle.on_outcome(call, next(results), None)
                except Exception as error:
                    self._oracle.on_outcome(call, None, error)
                    break
            if wanted is None and list(results):
                kernel.fail("a map has too many results")
        for call in calls:
            self._oracle.note_over(call)

    def finish(self, retires=False):
        """Wait for all calls, and close."""
        link = self.link
        self.wait(self.futures)
        if self.process.role == "client":
            link.channel.wait(link.is_idle)
            if link.sender.loans.in_flight:
                kernel.fail("something is left in a client", self.process)
        if retires:
            retire(link, unlimited=True)
        link.close()


class World:
    """One run. Use it in a `with` block, add programs and faults, and call `finish`."""

    def __init__(self, seed, machine, is_traced=False):
        system.install()
        gc.disable()  # a finalizer must not run at a moment that earlier seeds decide
        kernel.boot(seed, machine, is_traced)
        kernel.log(machine)
        system.PLATFORM.REORDERS_STORES = machine.is_arm
        RouterLoans.IN_A_ROW = machine.loan_after
        RouterLoans.IN_A_ROW_AGAIN = machine.loan_after + machine.loan_again_after
        SentDefinitions.KEYS_MAX = machine.keys_max
        cancellation.SERIES_MIN = 1  # the series of a scenario are short
        stubs.calls.CHUNK_RESULT_BYTES = machine.chunk_result_bytes
        custody.UNREGISTERED_MAX = machine.kept_results_max
        self.oracle = kernel.observer = Oracle()
        self.seed = seed
        self.router = None
        self._programs = set()
        self._workers = {}
        self._calm_at = 0
        self._needed = {}  # idle worker -> the call that waits, since when, and the stalls until then
        self._is_ending = False
        self._supervise("router", "router", self._run_router, 0)
        for number in range(machine.workers):
            self._supervise("worker", f"n1.w{number + 1}", self._run_worker, 100 * US)
        kernel.run(MS + 4 * machine.latency_ns)

    def __enter__(self):
        return self

    def __exit__(self, kind, error, frames):
        if error:
            error.add_note(f"seed {self.seed}")
        kernel.halt()
        gc.enable()

    def _supervise(self, role, name, main, delay_ns):
        def restart():
            if not self._is_ending:
                self._calm_at = max(self._calm_at, kernel.now + 100 * MS)
                self._supervise(role, name, main, kernel.rng.randrange(25 * MS, 60 * MS))

        kernel.spawn(role, name, main, delay_ns).on_exit.append(restart)

    def _run_router(self):
        router = self.router = Router(kernel.machine.spec, system.Absent)
        turn = router.turn

        def checked_turn():
            turn()
            assert not router._workers.dropped_garbage + router._clients.dropped_garbage, "a handler has raised"
            if kernel.random() < 0.1:
                check_invariants(router.dispatcher)

        router.turn = checked_turn
        router.run()

    def _run_worker(self):
        def make_actors(*parts):
            self._workers[kernel.current] = parts[-1].__self__
            return system.Absent()

        return loop.main([kernel.machine.spec.directory, kernel.current.name], make_actors)

    def start_program(self, name, main, delay_ns=0):
        process = kernel.spawn("client", name, main, delay_ns)
        self._programs.add(process)
        process.on_exit.append(lambda: self._on_program_exit(process))
        return process

    def _on_program_exit(self, process):
        self._programs.remove(process)
        for call in self.oracle.calls:
            if call.client.process is process:
                self.oracle.note_over(call)

    # -- faults -------------------------------------------------------------------------------------------------------
    def refuse_forks(self, number, until):
        """Let the forks of one worker, and of its successors, fail until that time."""
        self.oracle.no_forks_until[f"n1.w{number + 1}"] = until
        self._calm_at = max(self._calm_at, until + 3 * SECOND)

    def strike(self, verb, process):
        """Kill a process, pause it, or stop a worker gracefully."""
        if not self._programs or process.exit_code is not None or process.is_stopped or not process.greenlet:
            return
        self.oracle.reached[f"{verb} a {process.role}"] += 1
        if verb == "kill":
            self.oracle.kill(process)
        elif verb == "stop":
            self._calm_at = NEVER
            kernel.send_signal(process, FINISH)
        else:
            duration_ns = kernel.rng.choice([20, 150, 300, 1200]) * MS
            self._calm_at = max(self._calm_at, kernel.now + duration_ns + 2 * SECOND)
            runners = [runner for runner in kernel.living("runner") if runner.worker is process]
            for paused in [process, *kernel.rng.choice([runners, []])]:
                kernel.stalled_ns[paused.role] += duration_ns
                kernel.send_signal(paused, signal.SIGSTOP)
                kernel.after(duration_ns, kernel.send_signal, paused, signal.SIGCONT)

    # -- checks -------------------------------------------------------------------------------------------------------
    def run(self, duration_ns):
        """Let this much time pass, or less if the programs end."""
        end = kernel.now + duration_ns
        while self._programs and kernel.now < end:
            kernel.run(min(end - kernel.now, kernel.machine.idle_ns_max // 4))
            self._check_idle_workers()

    def finish(self):
        """Run until the programs have ended. Then nothing may be left, and the workers must stop when asked."""
        give_up_at = kernel.now + 30 * SECOND
        while self._programs:
            self.run(SECOND)
            if self._programs and kernel.now > give_up_at + kernel.stalled_ns.total():
                unfinished = [call for call in self.oracle.calls if not call.is_over and not call.client.is_gone]
                frame = min(self._programs, key=repr).greenlet.gr_frame
                stack = [entry.name for entry in traceback.extract_stack(frame, 12)]
                kernel.fail("a program never ends", f"{unfinished[:8]}; running: {self.oracle.in_task}; {stack}")
        for seconds in (1.1, 4, 10, 70):
            kernel.run(int(seconds * SECOND))
            if not (left := self._left_over()):
                break
        else:
            kernel.fail(f"something is left in {left[0]}", left)
        self._is_ending = True
        workers = kernel.living("worker")
        for worker in workers:
            kernel.send_signal(worker, signal.SIGTERM)
        if not kernel.run(SECOND, lambda: all(worker.exit_code == 0 for worker in workers)):
            kernel.fail("a worker does not stop")

    def _check_idle_workers(self):
        oracle = self.oracle
        busy = {runner.worker for runner in oracle.in_task}
        waiting = (call for call in oracle.calls if not call.runs and not call.is_over and call.submitted_at)
        begun = (call for call in waiting if call.client.process.role == "client" and not call.is_unwanted)
        call = next(begun, None)
        needed, self._needed = self._needed, {}
        if call is None or kernel.now < self._calm_at:
            return
        machine = kernel.machine
        for worker in kernel.living("worker"):
            if worker in busy:
                continue
            earlier, since, stalled_ns = needed.get(worker, (None, 0, 0))
            if earlier is not call or oracle.busy_at.get(worker, 0) > since:
                since, stalled_ns = kernel.now, kernel.stalled_ns.total()
            self._needed[worker] = call, since, stalled_ns
            delay_ns = kernel.stalled_ns.total() - stalled_ns + machine.stall_ns_max + machine.import_ns
            if kernel.now - since > machine.idle_ns_max + delay_ns:
                kernel.fail("a call waits while a worker idles", f"{call}, {worker}")

    def _left_over(self):
        dispatcher = self.router.dispatcher
        placement = dispatcher.placement
        tables = {
            "the runners": kernel.living("runner"),
            "the clients": dispatcher.clients,
            "the queue": dispatcher.queued or dispatcher.queue.in_backoff or dispatcher.queue._lines._lines,
            "the pauses": dispatcher.queue.paused or dispatcher.queue._lines.passed_over,
            "the keys": dispatcher.cache._users or any(worker.known for worker in dispatcher.workers.values()),
            "the placement": placement.occupied or placement.unannounced or placement.prefetching or placement._runners,
            "the orphans": dispatcher.recovery._orphan_bytes,
            "the deadlines": dispatcher.next_deadline() != NEVER,
        }
        left = [name for name, table in tables.items() if table]
        roots = [dispatcher, *(self._workers.get(worker) for worker in kernel.living("worker"))]
        return left or _places_of_tasks(roots)


def _places_of_tasks(roots):
    """Return the attributes through which these objects still reach a task, a definition or a context."""
    found = []
    seen = set()
    stack = [(root, "") for root in roots]
    while stack:
        value, place = stack.pop()
        kind = type(value)
        if kind in (int, Run) or id(value) in seen:  # a record remembers the one run that it has read last
            continue
        seen.add(id(value))
        if kind in (p.TaskId, p.Definition, p.Context):
            found.append(place)
        elif isinstance(value, dict):
            stack += [(item, place) for item in (*value, *value.values())]
        elif isinstance(value, (list, tuple, set, deque)):
            stack += [(item, place) for item in value]
        elif kind.__module__.startswith("zcluster.tasks"):
            names = getattr(value, "__dict__", None) or getattr(value, "__slots__", ())
            stack += [(getattr(value, name, None), f"{place or kind.__name__}.{name}") for name in names]
    return found
