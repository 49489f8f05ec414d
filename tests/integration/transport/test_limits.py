"""At the limits of open files and threads, servers refuse new work early and programs get an error without crashing."""

from __future__ import annotations

import subprocess
import sys
import tempfile
import textwrap
import threading
from pathlib import Path

import pytest

from tests.polling import until
from zcluster.base.types import NEVER
from zcluster.client.channel import Channel
from zcluster.errors import LimitReached
from zcluster.transport import limits
from zcluster.transport.limits import Admission, check_admission, check_closable


def run_limited(soft: int, hard: int, code: str, *arguments: str) -> str:
    """What a program prints that may have so many open files. It must end in order."""
    limit = f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))\n"
    program = [sys.executable, "-c", limit + textwrap.dedent(code), *arguments]
    done = subprocess.run(program, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_soft_limit_is_raised_and_restored() -> None:
    code = """
        from resource import RLIMIT_NOFILE, getrlimit
        from zcluster.transport.limits import raise_open_files, restore_open_files
        raise_open_files()
        print(*getrlimit(RLIMIT_NOFILE))
        restore_open_files()
        print(*getrlimit(RLIMIT_NOFILE))
    """
    assert run_limited(100, 300, code).split() == ["300", "300", "100", "300"]


def test_full_server_refuses_clients_until_room(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    spare = 8
    monkeypatch.setattr(limits, "_spare", lambda: spare)
    monkeypatch.setattr(limits, "LOOK_AGAIN_S", 0.001)
    (tmp_path / "run").mkdir()
    server = Admission(tmp_path, "n1")
    server.note_shortage(1)
    check_admission(tmp_path, ["n1", "n2"])
    spare = 0
    server.note_shortage(3)
    note = tmp_path / "run" / "n1.full"
    until(lambda: note.exists() and note.read_text())
    with pytest.raises(LimitReached, match="n1"):
        check_admission(tmp_path, ["n2", "n1"])
    check_admission(tmp_path, ["n2"])
    spare = 1
    assert server._waiting is not None
    server._waiting.join()
    check_admission(tmp_path, ["n1"])


def test_lanes_keep_no_client_away(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "_spare", lambda: -1)
    (tmp_path / "run").mkdir()
    Admission(tmp_path, "n1").note_shortage(1, ["lane", "another"])
    assert list((tmp_path / "run").iterdir()) == []


def test_killed_full_server_refuses_nobody(tmp_path: Path) -> None:
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "n1.full").write_text(f"{2**22 + 1} 17 1024")
    check_admission(tmp_path, ["n1"])


PROGRAM_AT_ITS_LIMIT = """
    import os, sys
    from zcluster.host import platform
    from zcluster.client.socket_set import SocketSet
    from zcluster.client.kv.blocking import KV
    from zcluster.config import ClusterSpec, NodeSpec, make_settings
    from zcluster.errors import LimitReached, NoQuorum
    from zcluster.transport.datagrams import DatagramSender

    directory = sys.argv[1]
    nodes = (NodeSpec("n1", 1), NodeSpec("n2", 2))
    spec = ClusterSpec(format=1, name="t", cluster_id="c", settings=make_settings(nodes=2), nodes=nodes,
                       socket_directory=directory, directory=directory)
    sockets = SocketSet(platform.open_poller(), None, probe=False, message_bytes_max=1 << 20)
    stranger = DatagramSender()
    sockets.listen(1, f"ipc://{directory}/answers")
    taken, refused, kv = [], [], KV(spec)

    def take_all():
        try:
            while True:
                taken.append(os.dup(0))
        except OSError:
            pass

    take_all()
    while True:
        try:
            kv.put("k", b"v", timeout=0.01)
        except LimitReached as error:
            refused.append(error)
            os.close(taken.pop())
        except NoQuorum:  # there was room for its connections; nobody answers
            break
    assert refused
    take_all()
    assert stranger.send(f"ipc://{directory}/answers", b"hello")
    print(sockets.receive(1))
"""


def test_program_without_descriptors_gets_error() -> None:
    with tempfile.TemporaryDirectory(prefix="zcl-") as directory:
        assert run_limited(64, 64, PROGRAM_AT_ITS_LIMIT, directory) == "[[b'hello']]\n"


def test_context_allows_more_sockets_than_default() -> None:
    code = """
        from zcluster.client.context import connect_dealer
        sockets = [connect_dealer("ipc:///nowhere/n1", None, probe=False) for _ in range(1100)]
        print(len(sockets))
        for socket in sockets:
            socket.close()
    """
    assert run_limited(4096, 4096, code) == "1100\n"


def test_client_without_thread_is_closed_with_error(monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(thread: threading.Thread) -> None:
        raise RuntimeError("can't start new thread")

    channel = Channel({}, None, lambda *_: None, lambda _: None, lambda: NEVER)
    monkeypatch.setattr(threading.Thread, "start", refuse)
    with pytest.raises(LimitReached, match="threads"):
        channel.wait(lambda: False, 1)
    assert channel.closed
    assert channel._inner.closed


def test_unclosable_descriptor_is_named() -> None:
    check_closable([3, 4])
    with pytest.raises(LimitReached, match="1,073,741,824"):
        check_closable([3, 1 << 30])
