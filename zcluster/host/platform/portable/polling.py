"""Waiting for descriptors, with poll(2) and pipes. Datagrams and pipes."""

import select
import sys
import weakref
from _socket import AF_UNIX, SO_RCVBUF, SO_SNDBUF, SOCK_DGRAM, SOL_SOCKET, socket  # `socket` is slow to import
from contextlib import suppress
from typing import Final

from zcluster.host.guest.unfaked import os
from zcluster.host.platform import common
from zcluster.host.platform.clock import monotonic
from zcluster.host.platform.common import Poller

RECEIVE_FLAGS: Final = 0
"""For `recvmsg` on a socket from `peers`, so that programs do not inherit the descriptors that arrive."""
SEND_FLAGS: Final = 0x4000 if sys.platform == "linux" else 0
"""For `send` on a socket from `peers`, so that it never raises SIGPIPE. On macOS the socket has an option for that."""
CAN_SHUT_DATAGRAMS: Final = False
"""Whether `shutdown` of an unconnected datagram socket wakes its reader and turns its senders away."""
_GREEN_PAUSE_S_MIN, _GREEN_PAUSE_S_MAX = 0.0005, 0.02
_DATAGRAM_BUFFER_BYTES: Final = 1 << 20
_PIPE_BYTES_MAX: Final = 1 << 20


def _system_poll() -> select.poll:
    """Return the system's own poll object, even if gevent has replaced `select.poll`."""
    monkey = sys.modules.get("gevent.monkey")
    poller: select.poll = select.poll() if monkey is None else monkey.get_original("select", "poll")()
    return poller


class Wakeup:
    """`set` from any thread or signal handler, as often as you like; `fd` is readable until the loop calls `clear`."""

    def __init__(self) -> None:
        self.fd, self._write_end = os.pipe()
        os.set_blocking(self.fd, False)
        os.set_blocking(self._write_end, False)

    def set(self) -> None:
        with suppress(OSError):  # the pipe is full, or the loop has closed it
            os.write(self._write_end, b"\0")

    def clear(self) -> None:
        with suppress(BlockingIOError):
            os.read(self.fd, _PIPE_BYTES_MAX >> 4)

    def wait(self) -> None:
        """Block the calling thread until `set`; for start-up, before there is a loop."""
        common.readable(self.fd, None)
        self.clear()

    def close(self) -> None:
        if self.fd >= 0:
            ends, self._write_end, self.fd = (self._write_end, self.fd), -1, -1
            for end in ends:
                os.close(end)


class _Poller:
    """Hands the whole set to poll(2) at each wait. A change wakes the waiting thread, which then starts again.

    A nested poller contributes its descriptors. Unlike with epoll, a descriptor must be unregistered before its number
    is used again.
    """

    def __init__(self) -> None:
        self._masks: dict[int, int] = {}
        self._inner: dict[int, _Poller] = {}
        self._outer: weakref.WeakSet[_Poller] = weakref.WeakSet()
        self._is_waiting = False
        self._pid = os.getpid()
        self._changed = Wakeup()
        self._close = weakref.finalize(self, self._changed.close)
        self._close.atexit = False
        _pollers[self._changed.fd] = self

    @property
    def closed(self) -> bool:
        return self._changed.fd < 0

    def fileno(self) -> int:
        return self._changed.fd

    def register(self, fd: int, eventmask: int, /) -> None:
        if (inner := _pollers.get(fd)) is not None:
            self._inner[fd] = inner
            inner._outer.add(self)
        self.modify(fd, eventmask)

    def modify(self, fd: int, eventmask: int, /) -> None:
        self._masks[fd] = eventmask
        if eventmask:
            self._announce()

    def unregister(self, fd: int, /) -> None:
        self._masks.pop(fd, None)
        self._inner.pop(fd, None)
        self._announce()  # poll(2) keeps a file open while it waits for it

    def _announce(self) -> None:
        """Wake the thread that waits in this poller, or in one that contains it, to take up the changed set."""
        if self._is_waiting:
            self._changed.set()
        for outer in self._outer:
            outer._announce()

    def poll(self, timeout_s: float | None, events_max: int = -1, /) -> list[tuple[int, int]]:
        if timeout_s is not None and timeout_s <= 0:
            return self._wait(0)
        give_up = None if timeout_s is None else monotonic() + timeout_s
        monkey = sys.modules.get("gevent.monkey")
        if monkey is not None and monkey.is_module_patched("threading"):
            return self._poll_as_greenlet(float("inf") if give_up is None else give_up)
        self._is_waiting = True
        try:
            while True:
                ready = self._wait(None if give_up is None else common.poll_ms(give_up - monotonic()))
                if ready or (give_up is not None and monotonic() >= give_up):
                    return ready
        finally:
            self._is_waiting = False

    def _poll_as_greenlet(self, give_up: float) -> list[tuple[int, int]]:
        """Look and sleep in turn. gevent aborts the program if a descriptor is closed while it waits for it."""
        pause_s = _GREEN_PAUSE_S_MIN
        while True:
            sys.modules["gevent"].sleep(max(0.0, min(pause_s, give_up - monotonic())))
            if self._pid != os.getpid():  # unlike threads, greenlets survive a fork; the sockets are the parent's
                sys.modules["threading"].Event().wait()
            if (ready := self._wait(0)) or monotonic() >= give_up:
                return ready
            pause_s = min(1.2 * pause_s, _GREEN_PAUSE_S_MAX)

    def _wait(self, timeout_ms: int | None) -> list[tuple[int, int]]:
        """Call poll(2) once, and return the ready descriptors. A nested poller is reported under its `fileno`."""
        poller = _system_poll()
        owners: dict[int, _Poller] = {}
        for fd, mask in self._masks.copy().items():
            if mask:
                owner = self._inner.get(fd, self)
                for member, events in [(fd, mask)] if owner is self else owner._masks.copy().items():
                    owners[member] = owner
                    poller.register(member, events)
        changed = self._changed.fd
        if timeout_ms != 0:
            poller.register(changed, select.POLLIN)
        found = poller.poll(timeout_ms)
        ready: dict[int, int] = {}
        for fd, events in found:
            if fd == changed:
                self._changed.clear()
            elif events & select.POLLNVAL:
                owners[fd]._forget_if_closed(fd)
            elif owners[fd] is self:
                ready[fd] = events
            else:
                ready[owners[fd].fileno()] = select.POLLIN
        return [(fd, events) for fd, events in ready.items() if self._masks.get(fd)]

    def _forget_if_closed(self, fd: int) -> None:
        try:
            os.fstat(fd)
        except OSError:
            self._masks.pop(fd, None)

    def close(self) -> None:
        _pollers.pop(self._changed.fd, None)
        self._close()


_pollers: Final[weakref.WeakValueDictionary[int, _Poller]] = weakref.WeakValueDictionary()


def open_poller() -> Poller:
    """Return a poller whose `poll` lets the program's other threads and greenlets run.

    Raises:
        NotSupported: The program has removed `select.poll`, as eventlet does.
    """
    if not hasattr(select, "poll"):
        from zcluster.host.platform.green import removed

        raise removed("poll")
    return _Poller()


def datagram_socket() -> socket:
    """Return a Unix datagram socket that does not block.

    Raises:
        OSError: The socket cannot be created.
    """
    created = socket(AF_UNIX, SOCK_DGRAM)
    created.setblocking(False)
    for option in (SO_SNDBUF, SO_RCVBUF):  # by default macOS sends none above 2 KiB, and queues only 4 KiB of them
        with suppress(OSError):
            created.setsockopt(SOL_SOCKET, option, _DATAGRAM_BUFFER_BYTES)
    return created


def packet_socket() -> socket:
    """Return a Unix socket for a connection that keeps the boundaries of messages.

    The socket does not block, and garbage collection closes it without a warning.

    Raises:
        OSError: The socket cannot be created. In portable mode it never can.
    """
    raise OSError("portable mode has no connections that keep the boundaries of messages")


def grow_pipe(pipe: int, size_bytes: int) -> None:
    """Let a pipe hold this much, if the system allows it. In portable mode this does nothing."""


def pipe_bytes_max(pipe: int) -> int:
    """At least as many bytes as a pipe holds."""
    return _PIPE_BYTES_MAX
