"""Linux mode and portable mode keep the same contracts, and processes in different modes work together."""

import errno
import inspect
import os
import select
import socket
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import psutil
import pytest

from tests.skips import linux_only
from zcluster.errors import NotSupported
from zcluster.host import platform
from zcluster.host.platform import Life, peers, portable, trials
from zcluster.transport.liveness import ProcessWatch
from zcluster.transport.reactor import _ForkSafePoller

WAIT_S = 60


@pytest.mark.parametrize("name", trials.TRIALS)
def test_facility_works(name):
    assert trials.TRIALS[name]()


def test_start_time_survives_a_change_of_psutils_private_interface(monkeypatch):
    changed = Mock(pid=os.getpid(), _proc=None)
    if sys.platform == "linux":
        ticks = round(portable.processes._start_seconds(changed) * platform.TICKS_PER_SECOND)
        assert ticks == platform.read_stat(os.getpid()).start_ticks
    with monkeypatch.context() as patch, pytest.raises(NotSupported, match="install psutil"):
        patch.setattr(sys, "platform", "darwin")
        portable.processes._start_seconds(changed)


def test_a_wait_for_a_hang_up_is_repeated_where_the_system_may_miss_it(monkeypatch):
    monkeypatch.setattr(platform, "HANG_UP_WAIT_S_MAX", 0.5)
    poller, hung_up = _ForkSafePoller(), [(7, select.POLLHUP)]
    poller._poll = Mock(**{"poll.side_effect": [[], [], [], [], hung_up]})
    assert (poller.poll(1.25), poller.poll(None)) == ([], hung_up)
    assert [call.args[0] for call in poller._poll.poll.call_args_list] == [500, 500, 250, 500, 500]


@linux_only("Linux mode beside it")
def test_modes_have_the_same_interface():
    from zcluster.host.platform import linux

    def parameters(value):
        if inspect.isclass(value):
            return {name: parameters(member) for name, member in vars(value).items() if name[0] != "_"}
        return [(one.name, one.kind, one.default) for one in inspect.signature(value).parameters.values()]

    def interface(module):
        public = {name: value for name, value in vars(module).items() if name[0] != "_" and callable(value)}
        homes = (module.__name__, "zcluster.host.platform.procfs")
        return {name: parameters(one) for name, one in public.items() if one.__module__.startswith(homes)}

    of_linux, of_portable = interface(linux), interface(portable)
    del of_linux["missing_facility"], of_portable["has_mark_file"], of_portable["boot_id"]
    assert of_linux == of_portable


@linux_only("pidfds")
@pytest.mark.parametrize(("code", "is_portable"), [(errno.ENOSYS, True), (errno.EPERM, True), (errno.EMFILE, False)])
def test_a_denied_call_means_portable_mode_and_a_shortage_does_not(monkeypatch, code, is_portable):
    from zcluster.host.platform import linux

    monkeypatch.setattr(os, "pidfd_open", Mock(side_effect=OSError(code, os.strerror(code))), raising=False)
    assert ("pidfd_open" in linux.missing_facility()) == is_portable


def test_identity_is_the_same_in_both_modes_whatever_the_clock(monkeypatch):
    monkeypatch.setattr(psutil._psplatform, "boot_time", lambda: 1234.5)
    assert portable.read_stat(os.getpid()) == platform.read_stat(os.getpid())
    assert portable.boot_id() == platform.boot_id()


@pytest.mark.parametrize("mode", [platform, portable], ids=["chosen", "portable"])
def test_only_a_proof_makes_a_process_dead(mode):
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as child:
        ticks, process = mode.read_stat(child.pid).start_ticks, mode.open_process(child.pid)
        assert mode.life(child.pid, ticks, platform.pid_namespace()) is Life.ALIVE
        assert mode.life(child.pid, ticks + 1) is Life.DEAD
        assert not mode.has_exited(process)
        child.kill()
        assert platform.readable(process, WAIT_S) and mode.life(child.pid, ticks) is Life.DEAD  # a zombie
    os.close(process)
    assert mode.life(child.pid, ticks) is Life.DEAD
    assert mode.life(child.pid, ticks, "another namespace") is Life.UNKNOWN
    assert not ProcessWatch(child.pid, ticks, "another namespace").check()


def test_a_hidden_process_is_not_dead(monkeypatch):
    monkeypatch.setattr(os, "kill", Mock(side_effect=PermissionError))
    assert platform.judge_life(lambda pid: None, 1, 1, None) is Life.UNKNOWN
    assert platform.judge_life(Mock(side_effect=PermissionError), 1, 1, None) is Life.UNKNOWN


def test_a_waiting_poller_sees_what_is_added_to_a_nested_one():
    with closing(portable.open_poller()) as outer, closing(portable.open_poller()) as inner:
        outer.register(inner.fileno(), select.POLLIN)
        with closing(portable.Wakeup()) as wakeup, ThreadPoolExecutor(1) as pool:
            wakeup.set()
            waiting = pool.submit(outer.poll, 2 * WAIT_S)
            while not outer._is_waiting:
                threading.Event().wait(0.001)
            inner.register(wakeup.fd, select.POLLIN)
            assert waiting.result(WAIT_S) == [(inner.fileno(), select.POLLIN)]


def test_each_message_reaches_exactly_one_of_several_readers(monkeypatch):
    monkeypatch.setattr(peers, "PORTABLE", True)
    messages = [b"%d " % number * (1 + number % 7 * 200) for number in range(600)]
    sender, receiver = peers.message_pair()
    with sender, receiver, ThreadPoolExecutor(5) as pool:
        readers = [pool.submit(lambda: list(iter(lambda: receiver.recv(1 << 16), b""))) for _ in range(2)]
        list(pool.map(sender.send, messages))
        sender.shutdown(socket.SHUT_WR)
        assert sorted(message for reader in readers for message in reader.result(WAIT_S)) == sorted(messages)


@linux_only("Linux mode beside it")
@pytest.mark.parametrize("listener_is_portable", [False, True])
def test_a_peer_of_the_other_mode_is_reached(monkeypatch, listener_is_portable):
    address = peers.new_address("test")
    monkeypatch.setattr(peers, "PORTABLE", listener_is_portable)
    with peers.listen(address) as listener:
        monkeypatch.setattr(peers, "PORTABLE", not listener_is_portable)
        with peers.connect(address) as sender, peers.accept(listener) as receiver:
            sender.send(b"one"), sender.send(b"two")
            assert receiver.recv(99) == b"one"
    with pytest.raises(ConnectionRefusedError):
        peers.connect(address)


@pytest.mark.parametrize("holders_mode", ["", "portable"])
def test_a_mark_is_seen_in_both_modes_until_its_process_dies(tmp_path: Path, holders_mode):
    program = (
        "from zcluster.host import platform; marks = platform.Marks('.'); marks.set(7); print(flush=True); input()"
    )
    environment = os.environ | {"ZCLUSTER_PLATFORM": holders_mode}
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with closing(platform.Marks(str(tmp_path))) as chosen, closing(portable.Marks(str(tmp_path))) as other:
        with subprocess.Popen([sys.executable, "-c", program], cwd=tmp_path, env=environment, **pipes) as holder:
            holder.stdout.readline()
            seen = [marks.is_set(mark) for marks in (chosen, other) for mark in (7, 8)]
            holder.kill()
        assert seen == [True, False, True, False]
        assert not chosen.is_set(7) and not other.is_set(7)
