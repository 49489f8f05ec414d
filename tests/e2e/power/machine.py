"""A machine whose power can be cut: real processes on real files, of which only the synced part is kept.

    test --call--> program --starts--> clusters
      ^               |                   |
      +--- each sync (hook/sitecustomize.py), noted in a `SyncedTree`

The test's own process never uses the clusters, because it could not change its boot id.
"""

from __future__ import annotations

import json
import os
import shutil
import socket
import subprocess
import sys
import tempfile
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import psutil

from tests.e2e.power.synced_tree import SyncedTree
from tests.polling import Polling
from zcluster.system.run_files import remove_sockets

HERE = Path(__file__).parent
VARIABLE = "ZCLUSTER_TEST_MACHINE"
ATOMIC = ("*.json", "*.key", "*.zb", "*.ckpt", "metrics-secret", "part-*")
"""These files must be synced before they get their names, or a power cut could leave a part of one."""


class Machine:
    """`root` is its disk and its working directory. Its ZCLUSTER_HOME lies two levels below, and does not exist yet."""

    def __init__(self, root: Path) -> None:
        root.mkdir()
        self.root = root.resolve()
        self.home = self.root / "state" / "home"
        self.named_too_early: list[Path] = []
        self._tree = SyncedTree(self.root)
        self._lock = threading.Lock()
        self._boot()

    def call(self, function: Callable[..., Any], *arguments: object) -> Any:
        """Run a function of `program` on this machine."""
        print(json.dumps([function.__name__, *arguments]), file=self._program.stdin, flush=True)
        answer = self._program.stdout.readline()
        assert answer, f"{function.__name__}{arguments} has failed; see the standard error"
        return json.loads(answer)

    def unsynced(self, exempt: tuple[str, ...]) -> list[str]:
        """Describe what a power cut would undo now, except at and below the paths that match a pattern."""
        with self._lock:
            return self._tree.unsynced(lambda path: any(map(path.match, exempt)))

    def write_back(self) -> None:
        """Make everything durable, as a kernel does after a while."""
        with self._lock:
            self._tree.write_back(contents=True)

    def stall(self) -> None:
        """Let no further sync end in this boot."""
        with self._lock:
            self._is_stalled = True

    def cut_power(self, *, keep_names: bool = False) -> None:
        """Kill everything, drop what was not synced, and boot. With `keep_names`, unsynced files stay, but empty."""
        self._halt()
        if keep_names:
            self._tree.write_back(contents=False)
        self._tree.drop_unsynced()
        self._boot()

    def close(self) -> None:
        self._halt()
        self._tree.close()

    def _boot(self) -> None:
        self._place = Path(tempfile.mkdtemp(prefix="zcp-"))
        (self._place / "boot_id").write_text(f"{uuid.uuid4()}\n")
        self._is_stalled = False
        self._listener = socket.create_server(str(self._place / "syncs"), family=socket.AF_UNIX)
        self._recorder = threading.Thread(target=self._record_syncs, daemon=True)
        self._recorder.start()
        paths = [str(HERE / "hook"), str(HERE.parents[2]), os.environ.get("PYTHONPATH")]
        environment = os.environ | {
            VARIABLE: str(self._place),
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            "ZCLUSTER_HOME": str(self.home),
        }
        command = [sys.executable, "-c", "from tests.e2e.power.program import serve; serve()"]
        self._program = subprocess.Popen(
            command, cwd=self.root, env=environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def _halt(self) -> None:
        self.stall()
        killed: set[psutil.Process] = set()
        polling = Polling()
        while living := {*self._processes(), *filter(_is_alive, killed)}:
            for process in living:
                with suppress(psutil.NoSuchProcess):
                    process.kill()
            killed |= living
            polling.pause(living)
        self._program.kill()
        self._program.communicate()
        self._listener.shutdown(socket.SHUT_RDWR)
        self._recorder.join()
        self._listener.close()
        shutil.rmtree(self._place)
        for description in self.home.glob("*/cluster.json"):
            with suppress(ValueError):
                remove_sockets(description.parent, json.loads(description.read_bytes())["socket_directory"])

    def _processes(self) -> list[psutil.Process]:
        found = []
        for process in psutil.process_iter():
            with suppress(psutil.Error):
                if process.environ().get(VARIABLE) == str(self._place):
                    found.append(process)
        return found

    def _record_syncs(self) -> None:
        stalled = []
        while True:
            try:
                connection, _ = self._listener.accept()
            except OSError:
                break
            with self._lock:
                if self._is_stalled:
                    stalled.append(connection)
                else:
                    self._record(connection)
        for connection in stalled:
            connection.close()

    def _record(self, connection: socket.socket) -> None:
        with connection, suppress(ConnectionError):
            for descriptor in socket.recv_fds(connection, 1, 1)[1]:
                link = Path(f"/proc/self/fd/{descriptor}")
                path = link.readlink()
                has_changed = path.is_relative_to(self.root) and self._tree.note_sync(link)
                if has_changed and any(map(path.match, ATOMIC)):
                    self.named_too_early.append(path)
                os.close(descriptor)
            connection.send(b"!")


def _is_alive(process: psutil.Process) -> bool:
    """A dying process shows no environment, but its threads may still write."""
    with suppress(psutil.NoSuchProcess):
        return process.is_running() and (process.status() != psutil.STATUS_ZOMBIE or process.num_threads() > 1)
    return False
