"""The function of all tasks, and the judge of their starts and outcomes. It reads no state of the product.

Each run puts a token into its result. The oracle looks for tokens in messages and in shared memory, so it knows how far
a result had come when a process died.
"""

from __future__ import annotations

import re
import signal
from collections import Counter
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial

import msgspec

from tests.unit.tasks.simulation.kernel import BOOT, US, Pollable, Process, kernel
from zcluster import errors
from zcluster.base.types import MS, SECOND
from zcluster.tasks import interrupt
from zcluster.tasks import protocol as p
from zcluster.tasks.cuts import calls_of
from zcluster.tasks.worker import runner_protocol, startup

TINY = 10 * US
HOUR = 3600 * SECOND
LATE_NS = 25 * MS
"""The time within which an overdue run is interrupted, apart from stalls."""
TOKEN = re.compile(rb"<run (\d+)>")


class Raised(Exception):
    """Its token is an attribute, so that the text of the failure does not count as the result."""


@dataclass(eq=False, repr=False)
class Call:
    """One call: what it is to do, and then what has happened to it."""

    duration_ns: int = TINY
    function: str = "f"
    options: p.Options = p.DEFAULT
    flags: int = 0
    argument_bytes: int = 0
    result_bytes: int = 0
    failures: int = 0  # so many of its first runs raise
    prints: bool = False
    is_poison: bool = False
    ignores_interrupt: bool = False
    awaited: Call | None = None  # it returns only when that one is over
    group: list[Call] | tuple[()] = ()  # it returns only when all of these have started
    nested: object = None  # a function that it calls

    number: int = 0
    client: object = None
    context: bytes = b""
    runs: list[Run] = field(default_factory=list)
    submitted_at: int | None = None
    runner_stalls_ns: int = 0  # before its submission
    is_mapped: bool = False
    is_unwanted: bool = False  # its client has tried to cancel it
    may_be_ended: bool = False
    is_cancelled: bool = False
    is_over: bool = False

    def __repr__(self):
        return f"call {self.number}"


@dataclass(eq=False, repr=False)
class Run:
    call: Call
    token: str
    runner: Process
    began: int
    delays_ns: int  # before it began
    ended: int | None = None
    has_failed: bool = False
    is_interrupted: bool = False
    is_stored: bool = False
    is_with_worker: bool = False
    router: Process | None = None  # the latest that has received the result
    is_with_client: bool = False

    def __repr__(self):
        return f"{self.token} of {self.call} on {self.runner}"


class Oracle:
    def __init__(self):
        self.calls = []
        self.runs = []
        self.reached = Counter()
        self.killed = {}  # the processes that a fault or a poison task has killed -> when
        self.in_task = {}  # runner -> the runs of its present task
        self.busy_at = {}  # worker -> when a task last ended there
        self.at_start = {}  # a number of starts -> what to call then
        self.on_moment = lambda moment, runner: None  # of a loan; see `looping.MOMENTS`
        self.no_forks_until = {}  # by the name of a worker
        self._last_task = {}
        self._calls_in = {}  # by the id of a task
        self._news = Pollable()
        self._identities = 0

    def getrandbits(self, bits):
        """Number the clients and routers, which is easier to read in a trace."""
        self._identities += 1_000_000  # a client needs a range of tickets
        return self._identities

    def add(self, call):
        call.number = len(self.calls)
        call.runner_stalls_ns = kernel.stalled_ns["runner"]
        self.calls.append(call)

    def kill(self, process):
        self.killed[process] = kernel.now
        kernel.send_signal(process, signal.SIGKILL)

    def refuses_fork(self, worker):
        is_refused = kernel.now < self.no_forks_until.get(worker.name, 0)
        self.reached["a fork is refused"] += is_refused
        return is_refused

    def note_over(self, call):
        call.is_over = True
        self._news.announce()

    # -- the tasks ----------------------------------------------------------------------------------------------------
    def function(self, name, context):
        return partial(self._call, name, context)

    def _call(self, name, context, number, padding=b""):
        runner = kernel.point("start a call")
        call = self.calls[number]
        run = Run(call, f"<run {len(self.runs)}>", runner, kernel.now, kernel.stalled_ns.total())
        kernel.log("STARTS", run)
        if (name, context, len(padding)) != (call.function, call.context, call.argument_bytes):
            kernel.fail("a call gets another's function, context or argument", f"{run}: {name}, {context}")
        self._check_start(run)
        call.runs.append(run)
        self.runs.append(run)
        self.in_task[runner].append(run)
        if len(self.runs) in self.at_start:
            self.at_start[len(self.runs)]()
        if startup.is_lent:
            self.on_moment("during a loaned task", runner)
        try:
            self._work(call)
        except Exception as error:
            kernel.fail("a nested client crashes", repr(error))
        finally:
            run.ended = kernel.now
        if len(call.runs) <= call.failures:
            run.has_failed = True
            error = Raised()
            error.token = run.token
            raise error
        self.note_over(call)
        return run.token + " " * call.result_bytes

    def _work(self, call):
        if call.group:
            self._news.announce()
            kernel.wait(self._news, lambda: all(member.runs for member in call.group))
            self.reached["calls meet"] += 1
        if call.prints:
            kernel.system_call("print").descriptors[1].pipe.write(b"output\n")
        if call.ignores_interrupt:
            with suppress(interrupt.Interrupted):
                kernel.compute(call.duration_ns)
        kernel.compute(call.duration_ns)
        if call.is_poison:
            self.kill(kernel.current)
        if call.nested:
            call.nested()
        if call.awaited and not call.awaited.is_over:
            self.reached["a call waits for an earlier one"] += 1
            kernel.wait(self._news, lambda: call.awaited.is_over)
        self._news.watchers.pop(kernel.current, None)

    # -- starts -------------------------------------------------------------------------------------------------------
    def _check_start(self, run):
        call = run.call
        if call.is_cancelled:
            kernel.fail("a cancelled call starts", run)
        if not call.runs:
            return
        if call.flags & p.NO_RERUN:
            kernel.fail("a call with rerun=False starts twice", [*call.runs, run])
        runs = [*call.runs, run]
        reasons = [self._reason_to_repeat(one) for one in runs]  # the runner of a dead worker may be the later one
        if reasons.count(None) > 1:
            kernel.fail("a call starts again without a reason", runs)
        self.reached[f"second start: {reasons[-2] or reasons[-1]}"] += 1

    def _reason_to_repeat(self, run):
        """Return why this run does not count, or None."""
        if run.is_with_client:
            return None
        if run.runner in self.killed and not run.is_with_worker:
            return "its runner died"
        if run.runner.worker in self.killed and run.router is None:
            return "its worker died"
        if run.router in self.killed or (run.is_interrupted and self._deaths("router", run.began)):
            return "its result was lost with the router"
        call = run.call
        failed = [one for one in call.runs if one.has_failed or (one.is_interrupted and call.options.timeout_ns)]
        if run in failed:
            counted = [one for one in failed[: failed.index(run)] if not self._may_be_uncounted(one)]
            if len(counted) < call.options.retries:
                return "retries"
        return None

    def _may_be_uncounted(self, run):
        return run.runner in self.killed or run.runner.worker in self.killed or self._deaths("router", run.began)

    def _deaths(self, role, since):
        return sum(process.role == role and at >= since for process, at in self.killed.items())

    # -- outcomes -----------------------------------------------------------------------------------------------------
    def on_cancelled(self, call):
        kernel.log(call, "is cancelled")
        if not call.is_unwanted:
            kernel.fail("a call is ended that nobody has cancelled", call)
        if not call.may_be_ended and not all(map(self._reason_to_repeat, call.runs)):
            kernel.fail("cancel() returns true for a call that has started", call.runs)
        self.reached["a running call is ended" if call.runs else "a call is cancelled"] += 1
        call.is_cancelled = True
        self.note_over(call)

    def on_outcome(self, call, value, error):
        self.note_over(call)
        if error is None or isinstance(error, Raised):
            self._check_result(call, value, error)
        elif isinstance(error, CancelledError):
            self.on_cancelled(call)
        elif isinstance(error, errors.TaskTimeout):
            self._check_timeout(call)
        elif isinstance(error, errors.WorkerDied):
            self._check_loss(call, error)
        else:
            kernel.fail(f"a call fails with {type(error).__name__}", f"{call}: {error}")

    def _check_result(self, call, value, error):
        padding = "" if error else " " * call.result_bytes
        if (error.token if error else value) not in [run.token + padding for run in call.runs]:
            kernel.fail("a call gets another's result", f"{call}: {value!r:.20}")
        may_retry = not call.flags & p.NO_RERUN and not call.may_be_ended and not self._has_lasting_shortage()
        if error and may_retry and len(call.runs) + self._unseen_attempts(call) <= call.options.retries:
            kernel.fail("a call is not retried", call)

    def _unseen_attempts(self, call):
        """Return how many attempts may have ended just before the function began."""
        deaths = self.reached["kill a runner"] + self.reached["kill a worker"]
        timeout_ns = call.options.timeout_ns
        return deaths + (self._runner_delay_ns(call) // timeout_ns if timeout_ns else 0)

    def _runner_delay_ns(self, call):
        return kernel.stalled_ns["runner"] - call.runner_stalls_ns + kernel.machine.store_delay_ns + MS // 10

    def _check_timeout(self, call):
        self.reached["a call times out"] += 1
        longest_ns = max(((run.ended or kernel.now) - run.began for run in call.runs), default=0)
        if not 0 < call.options.timeout_ns <= longest_ns + self._runner_delay_ns(call):
            kernel.fail("a timeout comes early", f"{call} ran for {longest_ns} ns of {call.options.timeout_ns}")

    def _has_lasting_shortage(self):
        """Return whether no worker can fork for so long that a call uses up its retries without a run."""
        lasting = [until for until in self.no_forks_until.values() if until >= BOOT + sum(p.SHORTAGE_PAUSES_NS)]
        return len(lasting) >= kernel.machine.workers

    def _check_loss(self, call, error):
        if str(error).startswith(p.NO_PROCESS):
            if not self._has_lasting_shortage():
                kernel.fail("a call is given up although a worker can fork", call)
            self.reached["no worker can start a call"] += 1
            return
        attempts = max(kernel.machine.attempts_max, 1 + call.options.retries)
        faults = self._unseen_attempts(call)
        routers = self._deaths("router", 0)
        if call.flags & p.NO_RERUN:
            attempts = 1
            faults += routers
        if call.flags & p.POOLED and not call.runs:  # it may have been on its way to a worker that was exiting
            faults += self.reached["stop a worker"]
        if call.flags & p.BATCHED and call.is_mapped:  # it is lost with its chunk
            faults += sum(run.call.is_poison and run.call.is_mapped for run in self.runs)
        own = sum(call.is_poison or run.has_failed or run.is_interrupted for run in call.runs)
        if own + faults < attempts:
            kernel.fail("an innocent call is given up", f"{call}: {error}")
        if call.is_poison and not call.is_mapped and len(call.runs) > attempts * (1 + routers) + faults:
            kernel.fail("a poison call runs too often", call.runs)
        self.reached["a poison call is given up" if call.is_poison else "a call is lost"] += 1

    # -- what the kernel and the stubs report -------------------------------------------------------------------------
    def on_task_begin(self):
        runner = kernel.current
        if any(other.worker is runner.worker for other in self.in_task):
            kernel.fail("a worker runs two tasks at once", runner)
        for run in self._last_task.get(runner, ()):
            run.is_with_worker |= run.is_stored
        self.in_task[runner] = self._last_task[runner] = []

    def on_task_end(self, runner):
        if len(self.in_task.pop(runner, ())) > 1:
            self.reached["a task has several calls"] += 1
        self.busy_at[runner.worker] = kernel.now

    def on_runner_exit(self, runner):
        for run in self.in_task.get(runner, ()):
            run.ended = run.ended or kernel.now
        self.on_task_end(runner)

    def on_signal(self, runner):
        for run in self._last_task.get(runner, ()):
            timeout_ns = run.call.options.timeout_ns
            delay_ns = kernel.stalled_ns.total() - run.delays_ns + kernel.machine.stall_ns_max
            is_late = kernel.now > run.began + timeout_ns + delay_ns + LATE_NS and not self.reached["pause a worker"]
            if timeout_ns and is_late and not run.ended and not run.is_interrupted:
                kernel.fail("a timeout comes late", run)
            run.is_interrupted = True

    def _runs_in(self, *parts):
        return [self.runs[int(number)] for part in parts for number in TOKEN.findall(part)]

    def on_store(self, data):
        for run in self._runs_in(data):
            run.is_stored = True
            self.reached["a batch"] += 1

    def on_send(self, receiver, data, attached):
        if receiver.path.endswith(".loan"):
            flags = runner_protocol.decode_loaned_task(data).flags
            self.reached["a loaned task"] += 1
            self.reached["a loaned call of a map"] += bool(flags & p.WANTS_LOAN and not flags & p.POOLED)
            self.on_moment("before a loaned task", None)
            kernel.log("->", receiver.path, _shown(data))
        elif receiver.is_datagram:
            self.on_message(receiver.path, data)
        else:
            kernel.log("sends", data[:1], _shown(data[1:]))
            for run in self._runs_in(data, *(getattr(file, "data", b"") for file in attached)):
                run.is_with_worker = True
                self.reached["a large result"] += bool(attached)

    def on_message(self, receiver, frame):
        kind, body = p.unpack(frame)
        self.reached[KINDS[kind]] += 1
        if kind == p.ANSWER and startup.is_lent:
            self.on_moment("just after an answer", kernel.current)
        elif kind == p.DONE:
            for result in body.results:
                if 0 < result.calls < self._calls_in.get(result.id, 0) and (runs := self._runs_in(result.payload)):
                    self.reached["an error ends a chunk"] += max(runs, key=self.runs.index).has_failed
            for reply in body.recalled:
                self.reached["a recall succeeds" if reply.returned else "a recall is too late"] += 1
                self.reached["a running chunk is cut"] += bool(reply.calls)
        elif kind == p.WORK:
            self._calls_in.update((task.id, calls_of(task.flags)) for task in body.tasks)
            self.reached["a task is revoked"] += bool(body.revoked)
        elif kind == p.UPDATE:
            self.reached["a chunk is divided"] += bool(body.cuts)
            for cut in body.cuts:  # idle workers alone would explain at most two parts each, and one more
                self.reached["a chunk is divided at its pace"] += len(cut.lengths) > 2 * kernel.machine.workers + 1
        elif kind == p.CANCEL:
            self.reached["a call is cancelled during a pause"] += body.resume and bool(body.numbers)
        elif kind == p.SUBMIT:
            self.reached["a loaned task is registered"] += bool(body.lender)
            if body.lender:
                self.on_moment("after a registration", None)
            self.reached["a definition is forgotten"] += bool(body.forgotten)
        if kernel.is_traced:
            kernel.log("->", receiver, KINDS[kind], _shown(frame[1:]))

    def on_delivery(self, sender, receiver, frames):
        for run in self._runs_in(*frames):
            if receiver.role == "router":
                run.router = receiver
            else:
                run.is_with_client = True


KINDS = {}
for _name, _value in vars(p).items():
    if type(_value) is int and _value in p.DECODERS:
        KINDS.setdefault(_value, _name)


def _shown(body):
    """Return a message for the trace, with tokens in the place of pickles."""

    def show(value):
        if isinstance(value, list):
            return f"[{' '.join(map(show, value))}]"
        if not isinstance(value, bytes):
            return f"{value!r:.60}"
        if value.isascii() and value.decode().isprintable():
            return f"{value.decode()!r:.60}"
        return "".join(found[0].decode() for found in TOKEN.finditer(value)) or "_"

    return show(msgspec.msgpack.decode(body)) if kernel.is_traced and body else ""
