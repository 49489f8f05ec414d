"""Redis on this machine: one server, not replicated, that syncs every write before it answers; its own load generator.

Needs Debian's package `redis-server`. Data go to the temporary directory.
"""

from __future__ import annotations

import csv
import io
import shutil
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any

PROGRAMS = ("redis-server", "redis-benchmark")
READY_SECONDS_MAX = 10.0


def version() -> str:
    words = subprocess.run(["redis-server", "--version"], capture_output=True, text=True, check=True).stdout.split()
    return f"Redis {next(word[2:] for word in words if word.startswith('v='))}"


def connect(socket: Path) -> Any:
    """Return a blocking client that keeps its connection, which is redis-py's fastest way for one caller.

    Raises:
        RuntimeError: redis-py would parse replies in Python, which is slower than its users have to accept.
    """
    import redis

    if not redis.utils.HIREDIS_AVAILABLE:
        raise RuntimeError("redis-py cannot use hiredis; install it, as bin/benchmarks does")
    return redis.Redis(unix_socket_path=str(socket), single_connection_client=True, protocol=2)


class RedisServer:
    """Listens on a Unix socket, its fastest way."""

    def __enter__(self) -> RedisServer:
        self.directory = Path(tempfile.mkdtemp(prefix="redis-bench-"))
        self.socket = self.directory / "redis.sock"
        self.start()
        return self

    def start(self) -> None:
        """Start the server on the directory's data. It may still be loading them when this returns."""
        self.socket.unlink(missing_ok=True)
        options = {
            "port": "0",
            "unixsocket": str(self.socket),
            "dir": str(self.directory),
            "appendonly": "yes",
            "appendfsync": "always",
            "save": "",
            "logfile": str(self.directory / "log"),
        }
        command = ["redis-server", *(word for name, value in options.items() for word in (f"--{name}", value))]
        self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL)
        give_up = time.monotonic() + READY_SECONDS_MAX
        while not self.socket.exists():
            if self.process.poll() is not None or time.monotonic() > give_up:
                self.__exit__()
                raise RuntimeError("Redis did not start")
            time.sleep(0.001)

    def kill(self) -> None:
        self.process.kill()
        self.process.wait()

    def __exit__(self, *_: object) -> None:
        self.kill()
        shutil.rmtree(self.directory, ignore_errors=True)

    def client(self) -> Any:
        return connect(self.socket)

    def run_puts(self, callers: int, operations: int, value_size: int, key_space: int) -> tuple[float, float, float]:
        """Return the puts per second, and their median and p99 in microseconds. Each caller has one outstanding."""
        command = ["redis-benchmark", "-s", str(self.socket), "-t", "set", "--csv", "-c", str(callers)]
        command += ["-n", str(operations), "-d", str(value_size), "-r", str(key_space)]
        output = subprocess.run(command, capture_output=True, text=True, check=True).stdout
        found = next(csv.DictReader(io.StringIO(output)))
        return float(found["rps"]), float(found["p50_latency_ms"]) * 1000, float(found["p99_latency_ms"]) * 1000
