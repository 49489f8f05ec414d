"""Processes on a virtual clock. Each is a greenlet, and only the seed decides which one runs.

A process gives way when it sleeps or blocks. At each *point* (a system call, a look at the clock, an access to shared
memory) it may also stall, and a stalled process may be killed or stopped. Each seed makes a few kinds of point stall
often, because a race needs a delay at one particular place.
"""

from __future__ import annotations

import random
import signal
import traceback
from collections import Counter
from contextlib import suppress
from heapq import heappop, heappush
from itertools import count
from select import POLLIN

from greenlet import getcurrent, greenlet

from zcluster.base.types import MS, NEVER, SECOND
from zcluster.tasks import interrupt
from zcluster.tasks.shipping import calls
from zcluster.tasks.worker import runner, startup

US = MS // 1000
BOOT = 100_000 * SECOND
"""The first time. It exceeds every timeout, so that a start time of 0 is noticed."""
POINTS_MAX = 300_000


class Violation(AssertionError):
    """A broken promise. The arguments are its kind and the details."""


class Halted(interrupt.Interrupted):
    """Unwinds a process after the run. A chunk would take any other exception for the failure of one call."""


class Pollable:
    """Anything that a descriptor names, or that a process waits for. `events` are those of poll(2)."""

    def __init__(self):
        self.events = 0
        self.references = 0
        self.watchers = {}

    def announce(self, events=POLLIN):
        self.events = events
        for process in self.watchers:
            kernel.wake(process)

    def release(self):
        self.references -= 1
        if not self.references:
            self.on_last_close()

    def on_last_close(self):
        pass


class Process(Pollable):
    """A process, which is readable once it has exited."""

    def __init__(self, role, name, main):
        super().__init__()
        self.role = role
        self.name = name
        self.pid = len(kernel.processes) + 100
        self.main = main
        self.greenlet = greenlet(self._run, kernel.scheduler)
        self.descriptors = {}
        self.handlers = {}
        self.signals = []
        self.channels = []
        self.stores = []  # those that other processes cannot see yet
        self.stall_rates = kernel.stall_rates.setdefault(role, {})
        self.on_exit = []
        self.on_continue = []
        self.alarm = 0  # an alarm with another number is outdated
        self.exit_code = None
        self.worker = None  # of a runner
        self.record = None
        self.is_blocked = False
        self.is_stopped = False
        self.is_interrupted = False
        self.is_lent = False
        self.remaining_items = []
        self.accepts_fences = False

    def __repr__(self):
        return f"{self.name}[{self.pid}]"

    def _run(self):
        try:
            code = self.main()
        except (Exception, SystemExit) as error:
            kernel.fail(f"a {self.role} crashes with {type(error).__name__}", traceback.format_exc(-12))
        kernel.end(self, code or 0)

    def open(self, target):
        descriptor = next(number for number in count(3) if number not in self.descriptors)
        self.descriptors[descriptor] = target
        target.references += 1
        return descriptor

    def close(self, descriptor):
        if self.exit_code is None:
            self.descriptors.pop(descriptor).release()

    def drain(self, until=NEVER):
        """Make the stores visible that are due."""
        later = []
        for store in self.stores:
            due, file, start, data = store
            if due <= until:
                file.data[start : start + len(data)] = data
            else:
                later.append(store)
        self.stores = later


class Kernel:
    """The scheduler. There is one, and `boot` begins a new run."""

    def boot(self, seed, machine, is_traced):
        self.rng = random.Random(f"kernel {seed}")
        self.random = self.rng.random
        self.machine = machine
        self.is_traced = is_traced
        self.now = BOOT
        self.scheduler = getcurrent()
        self.current = None
        self.processes = {}
        self.paths = {}
        self.stall_rates = {}
        self.stalled_ns = Counter()  # by role
        self.on_stall = lambda process: None
        self.observer = None
        self.violation = None
        self.points_left = POINTS_MAX
        self.is_over = False
        self._events = []
        self._serials = count(1)

    def log(self, *words):
        if self.is_traced and not self.is_over:
            print(f"{(self.now - BOOT) / MS:11.4f} {self.current or ''!s}".ljust(32), *words)

    def fail(self, kind, details=""):
        """End the run. An exception would not do, because the code under test catches those of tasks."""
        if self.is_over:
            raise Halted
        self.violation = Violation(kind, f"at {(self.now - BOOT) / MS:.4f} ms: {details}")
        if self.current is None:
            raise self.violation
        self.scheduler.switch()

    # -- scheduling ---------------------------------------------------------------------------------------------------
    def after(self, delay_ns, action, *arguments):
        heappush(self._events, (self.now + delay_ns, next(self._serials), action, arguments))

    def run(self, duration_ns, is_done=lambda: False):
        """Let time pass, and return whether `is_done()` came true."""
        end = self.now + duration_ns
        self.after(duration_ns, lambda: None)
        while not is_done():
            if self.now >= end:
                return False
            due, _, action, arguments = heappop(self._events)
            self.now = max(self.now, due)
            action(*arguments)
            if self.violation:
                raise self.violation
        return True

    def _schedule(self, process, delay_ns):
        process.alarm = serial = next(self._serials)
        heappush(self._events, (self.now + delay_ns, serial, self._resume, (process, serial)))

    def _resume(self, process, alarm):
        if process.alarm != alarm or process.exit_code is not None:
            return
        if process.is_stopped:
            process.on_continue.append(lambda: self._resume(process, alarm))
            return
        self.current = process
        process.is_blocked = False
        interrupt.requested = process.is_interrupted  # each real process has its own copy of these globals
        runner.inside = process.role == "runner"
        runner.record = process.record
        startup.is_lent = process.is_lent
        calls.remaining_items = interrupt.remaining_items = process.remaining_items
        process.greenlet.switch()
        process.is_lent = startup.is_lent
        process.record = runner.record
        process.is_interrupted = interrupt.requested
        self.current = None

    def wake(self, process):
        if process.is_blocked:
            process.is_blocked = False
            self._schedule(process, int(self.random() * 30 * US))

    def draw_ns(self, longest_ns):
        """Return a time from 1 µs up, with each order of magnitude as likely."""
        return int(US * (longest_ns / US) ** self.random())

    # -- for the running process --------------------------------------------------------------------------------------
    def point(self, kind):
        """Perhaps stall, then handle signals. Return the running process."""
        self.points_left -= 1
        process = self.current
        if self.points_left < 0:
            self.fail("a process spins", "" if self.is_over else "".join(traceback.format_stack(limit=12)))
        rate = process.stall_rates.get(kind)
        if rate is None:
            is_hot = self.random() < 0.12 and kind != "clock"
            rate = process.stall_rates[kind] = self.machine.stall_rate * (60 if is_hot else 1)
        if self.random() < rate:
            self._stall(process, kind, self.machine.stall_ns_max)
        if process.signals:
            self._handle_signals(process)
        return process

    def system_call(self, kind):
        process = self.point(kind)
        if process.stores:
            process.drain()
        return process

    def give_way(self, stalled, kind):
        self._schedule(stalled, 0)
        self._stall(self.current, kind, 20 * US)

    def _stall(self, process, kind, longest_ns):
        delay_ns = self.draw_ns(longest_ns) if self.random() < 0.7 else int(self.random() * longest_ns)
        self.log(f"stalls for {delay_ns / MS} ms before", kind)
        self.stalled_ns[process.role] += delay_ns
        self.after(0, self.on_stall, process)
        self._schedule(process, delay_ns)
        self.scheduler.switch()

    def _handle_signals(self, process):
        process.drain()
        while process.signals:
            number = process.signals.pop(0)
            process.handlers[number](number, None)

    def block(self, deadline=NEVER):
        """Sleep until the deadline, a signal, or news from something that this process watches."""
        if self.is_over:
            raise Halted
        process = self.current
        process.is_blocked = True
        process.alarm = 0
        if deadline < NEVER:
            self._schedule(process, deadline - self.now)
        self.scheduler.switch()
        if process.signals:
            self._handle_signals(process)

    def wait(self, pollable, is_ready):
        process = self.current
        process.drain()
        pollable.watchers[process] = None
        while not is_ready():
            self.block()

    def compute(self, duration_ns):
        end = self.now + duration_ns
        if self._events and end < self._events[0][0]:
            self.now = end
        while self.now < end:
            self.block(end)

    def monotonic_ns(self):
        self.point("clock")
        self.now += 100
        return self.now

    # -- the lives of processes ---------------------------------------------------------------------------------------
    def spawn(self, role, name, main, delay_ns=0):
        process = Process(role, name, main)
        self.processes[process.pid] = process
        self._schedule(process, delay_ns)
        return process

    def living(self, role):
        return [process for process in self.processes.values() if process.role == role and process.exit_code is None]

    def send_signal(self, process, number):
        if process.exit_code is not None:
            return
        self.log(f"signal {signal.strsignal(number)!r} to {process}")
        if number == signal.SIGSTOP:
            process.drain()
            process.is_stopped = True
        elif number == signal.SIGCONT:
            process.is_stopped = False
            while process.on_continue:
                self.after(self.draw_ns(100 * US), process.on_continue.pop(0))
        elif number in process.handlers:
            process.signals.append(number)
            self.wake(process)
        else:
            self.end(process, -number)

    def end(self, process, code):
        """End a process where it is. No `finally` block of it runs."""
        if self.is_over:
            raise Halted
        self.log(f"{process} exits with {code}")
        process.drain()
        process.exit_code = code
        for target in process.descriptors.values():
            target.release()
        process.announce()
        for action in process.on_exit:
            action()
        if process is self.current:
            self.scheduler.switch()

    def halt(self):
        """Unwind all greenlets. Each further point raises again."""
        self.is_over = True
        self.points_left = 0
        for process in self.processes.values():
            self.current = process
            process.exit_code = 0
            with suppress(Halted):
                process.greenlet.throw(Halted)


kernel = Kernel()
