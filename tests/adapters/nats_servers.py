"""Real NATS servers with JetStream on loopback, with ports and data of their own."""

from __future__ import annotations

import json
import os
import re
import shutil
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.adapters.etcd_nodes import READY_TRIES
from tests.ports import free_ports

# Debian installs it in /usr/sbin, which is only on root's PATH.
NATS = shutil.which("nats-server", path=":".join(f"{place}:{place}/../sbin" for place in os.get_exec_path()))


class NatsServers:
    """Use it with `with`. Servers are known by number, from 0. `settings` are further lines of their configuration,
    and `jetstream` of its block of that name.
    """

    def __init__(self, directory: Path, count: int = 1, settings: str = "", jetstream: str = "") -> None:
        ports = free_ports(2 * count)
        self.ports, route_ports = ports[:count], ports[count:]
        self.address = "nats://" + ",".join(f"127.0.0.1:{port}" for port in self.ports)
        self._directory = directory
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        routes = ", ".join(f'"nats://127.0.0.1:{port}"' for port in route_ports)
        for number, port in enumerate(self.ports):
            cluster = f'cluster {{ name: test, listen: "127.0.0.1:{route_ports[number]}", routes: [{routes}] }}'
            (directory / f"{number}.conf").write_text(
                f'server_name: "{number}"\nlisten: "127.0.0.1:{port}"\nlog_file: "{number}.log"\n'
                f'jetstream {{ store_dir: "data-{number}", max_file_store: 64MB\n{jetstream}\n}}\n'
                f"{cluster if count > 1 else ''}\n{settings}\n"
            )

    def start(self, number: int = 0) -> None:
        """Return when the server accepts connections."""
        command = [str(NATS), "--config", f"{number}.conf"]
        self._processes[number] = subprocess.Popen(command, cwd=self._directory, stdin=subprocess.DEVNULL)
        for _ in range(READY_TRIES):
            with suppress(OSError), socket.create_connection(("127.0.0.1", self.ports[number])):
                return
            time.sleep(0.05)
        raise RuntimeError(f"NATS did not start; see {self._directory}")

    def kill(self, number: int = 0) -> None:
        process = self._processes.pop(number)
        process.kill()
        process.wait()

    def stop(self, number: int) -> None:
        """End a server in order, so that its peers know at once."""
        process = self._processes.pop(number)
        process.terminate()
        process.wait()

    def start_cut_off(self, number: int) -> None:
        """Start a server of a cluster so that it takes clients, and has a route only to itself."""
        path, (port,) = self._directory / f"{number}.conf", free_ports(1)
        alone = f'cluster {{ name: test, listen: "127.0.0.1:{port}", routes: ["nats://127.0.0.1:{port}"] }}'
        path.write_text(re.sub(r"(?m)^cluster .*", alone, path.read_text()))
        self.start(number)

    def request(self, subject: str, request: dict[str, Any] | None = None) -> dict[str, Any]:
        """Send a request as another program would."""
        import asyncio

        import nats

        async def send() -> bytes:
            async with await nats.connect(f"nats://127.0.0.1:{self.ports[min(self._processes)]}") as client:
                return (await client.request(subject, json.dumps(request).encode() if request else b"", 60)).data

        return json.loads(asyncio.run(send()))

    @contextmanager
    def refusing(self, subject: str, code: int | None, times: int) -> Iterator[None]:
        """Answer the next requests on a subject with an error code, as an overloaded server would. None drops them."""
        body = json.dumps({"error": {"err_code": code, "description": "refused"}}).encode()

        def answer() -> None:
            with suppress(OSError):
                for line in lines:
                    if line.startswith(b"HMSG") and code is not None:
                        peer.sendall(b"PUB %b %d\r\n%b\r\n" % (line.split()[3], len(body), body))

        with socket.create_connection(("127.0.0.1", self.ports[0])) as peer, peer.makefile("rb") as lines:
            peer.sendall(f'CONNECT {{"headers":true}}\r\nSUB {subject} 1\r\nUNSUB 1 {times}\r\nPING\r\n'.encode())
            while not lines.readline().startswith(b"PONG"):
                pass
            thread = threading.Thread(target=answer)
            thread.start()
            try:
                yield
            finally:
                peer.shutdown(socket.SHUT_RDWR)
                thread.join()

    def __enter__(self) -> NatsServers:
        try:
            for number in range(len(self.ports)):
                self.start(number)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for number in list(self._processes):
            self.kill(number)
