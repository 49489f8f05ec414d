"""NATS JetStream on this machine: three servers on loopback, with their data in the temporary directory.

Needs Debian's package `nats-server`. From version 2.10 on the servers sync every write. Older ones cannot, so they
do less work than the systems that they are compared with.
"""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from benchmarks.peers.ports import free_ports

PROGRAM = "nats-server"
SERVERS = 3
READY_SECONDS_MAX = 20.0


def _version_number() -> str:
    return subprocess.run([PROGRAM, "--version"], capture_output=True, text=True, check=True).stdout.split()[-1][1:]


def can_sync() -> bool:
    return tuple(map(int, _version_number().split(".")[:2])) >= (2, 10)


def version() -> str:
    return f"NATS {_version_number()}{'' if can_sync() else ' (does not sync)'}"


class NatsCluster:
    def __enter__(self) -> NatsCluster:
        self._processes: list[subprocess.Popen[bytes]] = []
        self.directory = Path(tempfile.mkdtemp(prefix="nats-bench-"))
        ports = free_ports(2 * SERVERS)
        self.urls = {f"n{number}": f"nats://127.0.0.1:{port}" for number, port in enumerate(ports[:SERVERS])}
        try:
            for number in range(SERVERS):
                self._start(f"n{number}", ports[number], ports[SERVERS + number], ports[SERVERS:])
            self._wait_for_leader()
        except BaseException:
            self.__exit__()
            raise
        return self

    def _start(self, name: str, port: int, route_port: int, route_ports: list[int]) -> None:
        routes = ", ".join(f'"nats://127.0.0.1:{each}"' for each in route_ports)
        settings = self.directory / f"{name}.conf"
        settings.write_text(
            f'server_name: {name}\nlisten: "127.0.0.1:{port}"\nlog_file: "{name}.log"\n'
            f'jetstream {{ store_dir: "{name}"{", sync_interval: always" if can_sync() else ""} }}\n'
            f'cluster {{ name: bench, listen: "127.0.0.1:{route_port}", routes: [{routes}] }}\n'
        )
        self._processes.append(subprocess.Popen([PROGRAM, "-c", settings], cwd=self.directory))

    def _wait_for_leader(self) -> None:
        give_up = time.monotonic() + READY_SECONDS_MAX
        while sum("metadata leader" in log.read_text() for log in self.directory.glob("*.log")) < SERVERS:
            if time.monotonic() > give_up or any(process.poll() is not None for process in self._processes):
                raise RuntimeError("NATS did not start")
            time.sleep(0.05)

    def __exit__(self, *_: object) -> None:
        for process in self._processes:
            process.kill()
            process.wait()
        shutil.rmtree(self.directory, ignore_errors=True)
