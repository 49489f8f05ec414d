"""Behaviour of macOS that differs from Linux's, imitated as Apple's and CPython's sources describe it."""

from __future__ import annotations

import array
import errno
import os
import select
import socket
import sys
from unittest.mock import Mock

import psutil
import pytest

from zcluster.host import platform
from zcluster.host.platform import common, portable
from zcluster.host.platform.portable.sockets import MessageSocket

WAIT_S = 60
SYSTEM_POLL = select.poll
LAUNCHER = "/shop/.venv/bin/python"
FRAMEWORK = "/Library/Frameworks/Python.framework/Versions/3.13/Resources/Python.app/Contents/MacOS/Python"


class PollOfMacos:
    """Watches a descriptor only if its mask is not empty, and takes a device for a closed descriptor."""

    def __init__(self) -> None:
        self._poll = SYSTEM_POLL()
        self._refused: list[tuple[int, int]] = []

    def register(self, descriptor: int, mask: int) -> None:
        if mask and os.path.samestat(os.fstat(descriptor), os.stat(os.devnull)):
            self._refused.append((descriptor, select.POLLNVAL))
        elif mask:
            self._poll.register(descriptor, mask)

    def poll(self, timeout_ms: int) -> list[tuple[int, int]]:
        return self._refused or self._poll.poll(timeout_ms)


def test_a_pipe_without_a_reader_is_noticed_and_a_device_is_not_taken_for_one(monkeypatch) -> None:
    monkeypatch.setattr(select, "poll", PollOfMacos)
    monkeypatch.setattr(common, "HANG_UP_WAIT_S_MAX", 0.001)
    reading, writing = os.pipe()
    with open(writing, "wb"), open(os.devnull, "wb") as device:
        assert not platform.wait_for_hang_up(writing, 0.003)
        os.close(reading)
        assert platform.wait_for_hang_up(writing, WAIT_S)
        assert not platform.wait_for_hang_up(device.fileno(), 0)


def test_unread_output_is_counted_at_the_end_that_writes(monkeypatch) -> None:
    reading, writing = os.pipe()
    with open(reading, "rb"), open(writing, "wb", buffering=0) as pipe:
        pipe.write(b"abc")
        assert platform.unread_bytes(writing) == 3
        with monkeypatch.context() as patch:
            patch.setattr(sys, "platform", "darwin")
            patch.setattr(common.fcntl, "ioctl", Mock(return_value=0))
            patch.setattr(os, "fstat", Mock(return_value=Mock(st_size=3)))
            counted = platform.unread_bytes(writing)
    assert counted == 3


@pytest.mark.parametrize("blocks", [True, False])
def test_a_full_socket_delays_a_message_with_descriptors(monkeypatch, blocks: bool) -> None:
    sender, receiver = map(MessageSocket.adopt, socket.socketpair())
    refusals = [OSError(errno.EMSGSIZE, "Message too long")]
    system_sendmsg = socket.socket.sendmsg

    def refuse_once(self, *arguments):
        if refusals:
            raise refusals.pop()
        return system_sendmsg(self, *arguments)

    monkeypatch.setattr(socket.socket, "sendmsg", refuse_once)
    with sender, receiver:
        sender.setblocking(blocks)
        rights = [(socket.SOL_SOCKET, socket.SCM_RIGHTS, array.array("i", [sender.fileno()]))]
        if not blocks:
            with pytest.raises(BlockingIOError):
                sender.sendmsg([b"lost"], rights)
        sender.sendmsg([b"task"], rights)
        message, ((_, _, attached),), _, _ = receiver.recvmsg(100)
        os.close(array.array("i", attached)[0])
    assert message == b"task"


@pytest.mark.parametrize(("program", "expected"), [(FRAMEWORK, LAUNCHER), ("/usr/bin/python3", "/usr/bin/python3")])
def test_a_framework_build_is_known_by_its_launcher(monkeypatch, program: str, expected: str) -> None:
    monkeypatch.setattr(psutil.Process, "cmdline", lambda self: [program, "-P"])
    monkeypatch.setattr(psutil.Process, "environ", lambda self: {"__PYVENV_LAUNCHER__": LAUNCHER})
    assert portable.command_line(os.getpid()) == [expected, "-P"]


def test_the_dashboard_needs_no_display_on_macos(monkeypatch) -> None:
    monkeypatch.delenv("DISPLAY", raising=False)
    monkeypatch.delenv("WAYLAND_DISPLAY", raising=False)
    for system, expected in (("darwin", True), ("linux", False)):
        monkeypatch.setattr(sys, "platform", system)
        assert platform.has_desktop() == expected
