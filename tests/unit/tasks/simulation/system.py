"""Puts the simulated kernel under the modules of tasks. That cannot be undone, so it needs a process of its own.

A stand-in for a module has only its constants and the functions that are listed here. So a new system call in the
product fails with an AttributeError, and never reaches the real kernel.
"""

from __future__ import annotations

import errno
import functools
import importlib
import mmap
import os
import pkgutil
import random
import select
import signal
import socket
import sys
import time
from contextlib import contextmanager
from pathlib import PurePosixPath
from types import SimpleNamespace

import zmq

import zcluster.tasks
from tests.unit.held_disk import HeldDisk
from tests.unit.tasks.simulation import memory, sockets, stubs
from tests.unit.tasks.simulation.kernel import US, Pollable, kernel
from tests.unit.tasks.simulation.sockets import Poller, Socket, ZmqSocket, look_up
from zcluster.base.exit_codes import EXIT_SHORTAGE
from zcluster.base.types import MS, NEVER, SECOND
from zcluster.config import ClusterSpec
from zcluster.host import platform
from zcluster.host.platform import clock, peers
from zcluster.tasks.worker import runner
from zcluster.tasks.worker import runner_protocol as rp
from zcluster.transport import sockets as transport

ZYGOTE_PID = 2
OTHER_MODULES = (
    "multiprocessing._pool.sending",
    "tasks.shipping.calls",
    "transport.datagrams",
    "transport.liveness",
    "transport.marks",
    "transport.reactor",
)


def nothing(*arguments, **options):
    return None


class Absent:
    """A part that has no share in running tasks, such as the actors. Its methods do nothing."""

    due = kill_at = NEVER
    __init__ = nothing

    def __getattr__(self, name):
        return nothing


def stand_in(module, **functions):
    constants = {name: value for name, value in vars(module).items() if name.isupper()}
    return SimpleNamespace(**constants | functions)


class DiskThread(HeldDisk):
    """Each job takes a while, and now and then very long. The loop then runs it."""

    def __init__(self, name, notify):
        super().__init__(name, notify)
        self._ready = 0

    def submit(self, job, done):
        self.jobs.append((job, done))
        kernel.after(kernel.draw_ns(30 * MS if kernel.random() < 0.05 else 200 * US), self._on_ready)

    def _on_ready(self):
        self._ready += 1
        self.notify()

    def deliver(self):
        while self._ready and self.jobs:
            self._ready -= 1
            self.step()


# -- files ------------------------------------------------------------------------------------------------------------
class Path(PurePosixPath):
    def glob(self, pattern):
        return [Path(path) for path in kernel.paths if Path(path).match(f"{self}/{pattern}")]

    def unlink(self, missing_ok=False):
        kernel.paths.pop(str(self), None)

    def stat(self):
        return SimpleNamespace(st_size=len(look_up(self).data))

    def absolute(self):
        return self


class Spec(ClusterSpec, frozen=True):
    @property
    def path(self):
        return Path(self.directory)


def target(descriptor):
    return kernel.system_call("use a file").descriptors[descriptor]


def open_path(path, flags=0, mode=0):
    if flags & os.O_CREAT:
        kernel.paths.setdefault(str(path), memory.File(path.name))
    return kernel.system_call("open").open(look_up(path))


@contextmanager
def open_file(path, mode):
    descriptor = open_path(path)
    try:
        yield SimpleNamespace(fileno=lambda: descriptor)
    finally:
        kernel.current.close(descriptor)


def unlink(path):
    kernel.system_call("unlink")
    look_up(path)
    del kernel.paths[str(path)]


def replace(old, new):
    kernel.paths[str(new)] = kernel.paths.pop(str(old))


def append(descriptor, data):
    file = target(descriptor)
    return file.write(data, len(file.data))


def pread(descriptor, size, offset):
    return bytes(target(descriptor).data[offset : offset + size])


def preadv(descriptor, buffers, offset):
    data = pread(descriptor, len(buffers[0]), offset)
    buffers[0][: len(data)] = data
    return len(data)


def pipe():
    made = sockets.Pipe()
    return kernel.current.open(made), kernel.current.open(made.writing_end)


# -- processes --------------------------------------------------------------------------------------------------------
def kill(pid, number):
    kernel.system_call("kill")
    kernel.observer.on_signal(kernel.processes[pid])
    kernel.send_signal(kernel.processes[pid], number)


def open_process(pid):
    if pid == ZYGOTE_PID:
        return kernel.current.open(Pollable())
    if kernel.processes[pid].exit_code is not None:
        raise ProcessLookupError(errno.ESRCH, "no such process")
    return kernel.current.open(kernel.processes[pid])


def stop_probe(pid):
    def is_stopped():
        kernel.system_call("probe")
        return kernel.processes[pid].is_stopped and kernel.processes[pid].exit_code is None

    return SimpleNamespace(is_stopped=is_stopped, close=nothing)


def request_runner(connection, request, descriptors):
    """Do the zygote's work: start a runner, report its exit, and kill it when its worker hangs up."""
    worker = kernel.system_call("fork")
    end = worker.descriptors[descriptors.connection]
    is_refused = kernel.observer.refuses_fork(worker)
    if is_refused and kernel.random() < 0.3:
        raise BlockingIOError(errno.EAGAIN, "the zygote cannot start")

    def main():
        if is_refused:
            code = EXIT_SHORTAGE + errno.EAGAIN
            end.peer.put(rp.NOTICE + rp.encode(rp.Exited(code)))
            return code
        files = descriptors.cache, descriptors.progress, descriptors.record
        try:
            runner.main(
                Socket(fileno=descriptors.connection), *files, b"", request.environment, request.socket_directory
            )
        except BrokenPipeError:
            return 1

    def report_exit():
        kernel.after(kernel.draw_ns(MS), end.peer.put, rp.NOTICE + rp.encode(rp.Exited(child.exit_code)))
        kernel.observer.on_runner_exit(child)

    child = kernel.spawn("runner", f"{worker.name}.{request.program.decode()}", main, kernel.draw_ns(3 * MS))
    child.worker = worker
    child.on_exit.append(report_exit)
    for own, inherited in [
        *zip(descriptors, descriptors, strict=True),
        (1, descriptors.stdout),
        (2, descriptors.stderr),
    ]:
        child.descriptors[own] = worker.descriptors[inherited]
        child.descriptors[own].references += 1
    end.references += 1
    end.on_hang_up = lambda: kernel.after(kernel.draw_ns(200 * US), kernel.send_signal, child, signal.SIGKILL)


# -- what replaces what -----------------------------------------------------------------------------------------------
PLATFORM = stand_in(
    platform,
    CAN_SHUT_DATAGRAMS=True,
    Life=platform.Life,
    StopProbe=stop_probe,
    accept_remote_fences=memory.accept_remote_fences,
    datagram_socket=sockets.datagram_socket,
    fence=memory.fence,
    fence_others=memory.fence_others,
    has_exited=lambda descriptor: bool(target(descriptor).events),
    life=lambda pid, ticks: platform.Life.ALIVE,
    memory_file=lambda name: kernel.current.open(memory.File(name)),
    open_poller=lambda: Poller(unit_ms=1000),
    open_process=open_process,
    pid_namespace=lambda: "",
    readable=lambda descriptor: bool(target(descriptor).events),
    resident_bytes=lambda: 0,
    unread_bytes=lambda descriptor: len(target(descriptor).pipe.data),
)
OS = stand_in(
    os,
    close=lambda descriptor: kernel.current.close(descriptor),  # noqa: PLW0108 the process changes
    environ={},
    ftruncate=lambda descriptor, size: target(descriptor).resize(size),
    getpid=lambda: kernel.current.pid,
    getppid=lambda: ZYGOTE_PID,
    kill=kill,
    killpg=kill,
    open=open_path,
    pipe=pipe,
    pread=pread,
    preadv=preadv,
    pwrite=lambda descriptor, data, offset: target(descriptor).write(data, offset),
    read=lambda descriptor, size: target(descriptor).read(),
    replace=replace,
    set_blocking=nothing,
    unlink=unlink,
    write=append,
)
SIGNAL = stand_in(
    signal,
    Signals=signal.Signals,
    default_int_handler=None,
    pthread_sigmask=nothing,
    signal=lambda number, handler: kernel.current.handlers.update({number: handler}),
)
BY_IDENTITY = [
    (clock.monotonic, lambda: kernel.now / SECOND),
    (clock.monotonic_ns, kernel.monotonic_ns),
    (mmap, stand_in(mmap, mmap=memory.map_file)),
    (peers, stand_in(peers, message_pair=sockets.message_pair)),
    (platform, PLATFORM),
    (platform.Wakeup, sockets.Wakeup),
    (random, SimpleNamespace(Random=lambda: kernel.rng, SystemRandom=lambda: kernel.observer)),
    (select, stand_in(select, poll=Poller)),
    (signal, SIGNAL),
    (socket, stand_in(socket, socket=Socket)),
    (time, stand_in(time, monotonic_ns=kernel.monotonic_ns, sleep=lambda time_s: kernel.compute(int(time_s * SECOND)))),
    (transport.is_readable, ZmqSocket.is_readable),
    (transport.make_socket, ZmqSocket),
    (transport.receive_multipart, ZmqSocket.receive),
    (transport.send_multipart, ZmqSocket.send),
    (zmq, stand_in(zmq, Again=zmq.Again, Context=Absent, ZMQError=zmq.ZMQError)),
]
BY_NAME = {
    **dict.fromkeys(["Security", "outsiders", "log_streams", "shared_files"], Absent()),
    **dict.fromkeys(["exit_with_owner", "find_successor", "notify", "prepare_client", "remove_abandoned"], nothing),
    "listening_clients": lambda sockets: set(),
    **dict.fromkeys(["serve_authentication", "share", "show_name", "why_silent"], nothing),
    "AdaptiveSpin": lambda: SimpleNamespace(poll=lambda poller, left_ns, now: poller.poll(left_ns / SECOND)),
    "Admission": Absent,
    "DiskThread": DiskThread,
    "Program": stubs.Program,
    "channels": stubs,
    "load_spec": lambda directory: kernel.machine.spec,
    "os": OS,
    "room_in": lambda stream, timeout_s: sys.maxsize,
    "start_ticks": lambda pid: 1,
}
BY_PLACE = {
    "tasks.shipping.description:prepare_runner": nothing,
    "tasks.shipping.description:read": lambda program: SimpleNamespace(
        startup=SimpleNamespace(fork_address="", keep=False)
    ),
    "tasks.shipping.description:read_process": nothing,
    "tasks.shipping.namespace:Namespace": stubs.Namespace,
    "tasks.client.futures:threading": SimpleNamespace(Thread=Absent),
    "tasks.shared_files:ClientFiles.open": nothing,
    "tasks.shared_memory:memoryview": lambda mapping: mapping,
    "tasks.worker.runner:_exit": lambda code: kernel.end(kernel.system_call("exit"), code or 0),
    "tasks.worker.runner:_open_streams": nothing,
    "tasks.worker.runner:flush_output": nothing,
    "tasks.worker.startup:run_as_worker_process": lambda loop, *settings: loop(),
    "tasks.worker.zygote:connect": lambda path: Socket(),
    "tasks.worker.zygote:request_runner": request_runner,
    "transport.marks:hold": nothing,
}


@functools.cache
def install():
    sys.tracebacklimit = 0  # formatting the frames of failed tasks would take a sixth of the time
    names = [found.name for found in pkgutil.walk_packages(zcluster.tasks.__path__, "zcluster.tasks.")]
    names = [name for name in names if not name.endswith(("__main__", "aio")) and ".shipping" not in name]
    names += [f"zcluster.{name}" for name in OTHER_MODULES]
    for name in [*names, *(f"zcluster.{place.partition(':')[0]}" for place in BY_PLACE)]:
        importlib.import_module(name)
    by_identity = {id(real): fake for real, fake in BY_IDENTITY}
    for name in names:
        variables = vars(sys.modules[name])
        for variable, value in variables.items():
            variables[variable] = by_identity.get(id(value), BY_NAME.get(variable, value))
        variables["open"] = open_file
    for place, fake in BY_PLACE.items():
        module, _, path = place.partition(":")
        *owners, attribute = path.split(".")
        setattr(functools.reduce(getattr, owners, sys.modules[f"zcluster.{module}"]), attribute, fake)
