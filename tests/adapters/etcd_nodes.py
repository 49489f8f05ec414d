"""Real etcd nodes on loopback, with ports and data of their own."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import time
from contextlib import closing, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import zcluster
from tests.ports import free_ports

ETCD = shutil.which("etcd")
READY_TRIES = 1200


def administer(nodes: EtcdNodes, verb: str, token: str = "", **arguments: Any) -> Any:
    with closing(HTTPConnection("127.0.0.1", nodes.ports[0], timeout=60)) as connection:
        connection.request("POST", f"/v3/auth/{verb}", json.dumps(arguments), {"Authorization": token} if token else {})
        answer = connection.getresponse()
        assert answer.status == 200, answer.read()
        return json.load(answer)


class EtcdNodes:
    """Use it with `with`. Nodes are known by number, from 0."""

    def __init__(self, directory: Path, count: int = 3, *options: str, tls: str = "") -> None:
        """`tls`: the files of clients, as an address names them; those of the nodes are `options`."""
        scheme, files = ("https", f"?{tls}") if tls else ("http", "")
        ports = free_ports(2 * count)
        self.ports, peers = ports[:count], ports[count:]
        self.address = "etcd://" + ",".join(f"127.0.0.1:{port}" for port in self.ports) + files
        initial = ",".join(f"e{number}=http://127.0.0.1:{port}" for number, port in enumerate(peers))
        self._addresses = [f"etcd://127.0.0.1:{port}{files}" for port in self.ports]
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._commands = [
            [
                str(ETCD), "--name", f"e{number}", "--data-dir", str(directory / f"e{number}"),
                "--listen-client-urls", f"{scheme}://127.0.0.1:{self.ports[number]}",
                "--advertise-client-urls", f"{scheme}://127.0.0.1:{self.ports[number]}",
                "--listen-peer-urls", f"http://127.0.0.1:{peers[number]}",
                "--initial-advertise-peer-urls", f"http://127.0.0.1:{peers[number]}",
                "--initial-cluster", initial, "--logger", "zap", *options,
            ]
            for number in range(count)
        ]  # fmt: skip

    def start(self, number: int) -> None:
        with open(self._directory / f"e{number}.log", "ab") as log:
            self._processes[number] = subprocess.Popen(
                self._commands[number], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )

    def restart(self, number: int) -> None:
        """Returns when it takes part again."""
        self.start(number)
        self.wait_caught_up(number)

    def wait_caught_up(self, number: int) -> None:
        """Wait until this node serves clients, and has applied every acknowledged write."""
        with self._connected(self._addresses[number]) as client:
            client.kv.get("ready", timeout=60)

    def kill(self, number: int) -> None:
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def compact(self, revision: int) -> None:
        with closing(HTTPConnection("127.0.0.1", self.ports[0], timeout=60)) as connection:
            connection.request("POST", "/v3/kv/compaction", json.dumps({"revision": revision}))
            answer = connection.getresponse()
            assert answer.status == 200, answer.read()

    def pause(self, number: int) -> None:
        process = self._processes[number]
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)  # until then its other threads still serve

    def resume(self, number: int) -> None:
        self._processes[number].send_signal(signal.SIGCONT)

    def __enter__(self) -> EtcdNodes:
        for number in range(len(self._commands)):
            self.start(number)
        try:
            self.wait_ready()
            for number in range(len(self._commands)):  # a majority acknowledges writes before the last node has joined
                self.wait_caught_up(number)
        except BaseException:
            self.close()
            raise
        return self

    def wait_ready(self) -> None:
        """Until a write is acknowledged."""
        with self._connected(self.address) as client:
            while True:
                with suppress(zcluster.Unknown, zcluster.NoQuorum):
                    client.kv.put("ready", b"")
                    return

    def _connected(self, address: str) -> zcluster.Client:
        for _ in range(READY_TRIES):
            with suppress(zcluster.NotRunning):
                return zcluster.connect(address)
            time.sleep(0.05)  # a closed port is told at once
        raise RuntimeError(f"etcd did not start; see {self._directory}")

    def close(self) -> None:
        for number in list(self._processes):
            self.kill(number)

    def __exit__(self, *_: object) -> None:
        self.close()
