"""A private PostgreSQL server on loopback, from the programs that are installed beside this Python."""

from __future__ import annotations

import os
import pwd
import re
import secrets
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import psycopg

from tests.polling import Polling

HOST = "127.0.0.1"
PROGRAMS = ("bin/initdb", "bin/postgres")
MODULES = ("lib/plpgsql.so", "lib/dict_snowball.so")
"""initdb makes the server load these."""


class PostgreSQL:
    """A server whose data lie in `directory`. PostgreSQL refuses to run as root, so root runs it as `nobody`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._installation = Path(sys.base_prefix)
        self._account = {}
        self._process = None
        self.password = secrets.token_hex(16)
        with socket.create_server((HOST, 0)) as probe:
            self.port = probe.getsockname()[1]
        if os.geteuid() == 0:
            user = pwd.getpwnam("nobody")
            self._account = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
            self._installation = _copy_installation(directory / "installation")
            (directory / "password").touch()
            for path in [directory, *directory.rglob("*")]:
                os.chown(path, user.pw_uid, user.pw_gid)

    @property
    def url(self) -> str:
        """The address for psycopg. SQLAlchemy needs the scheme `postgresql+psycopg`."""
        return f"postgresql://postgres:{self.password}@{HOST}:{self.port}/postgres"

    @property
    def django_settings(self) -> dict[str, object]:
        """An entry of Django's DATABASES."""
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": "postgres",
            "USER": "postgres",
            "PASSWORD": self.password,
            "HOST": HOST,
            "PORT": self.port,
        }

    def execute(self, statement: str, *parameters: object) -> list[tuple]:
        """Run and commit one statement on a new connection, and return its rows."""
        with psycopg.connect(self.url, autocommit=True) as connection:
            cursor = connection.execute(statement, parameters or None)
            if cursor.description is None:
                return []
            return cursor.fetchall()

    def initialize(self) -> None:
        """Create the data directory."""
        (self._directory / "password").write_text(self.password)
        options = ["--username=postgres", "--pwfile=password", "--auth=password", "--no-locale", "--encoding=UTF8"]
        command = [self._installation / "bin" / "initdb", *options, "--no-sync", "data"]
        done = subprocess.run(
            command, cwd=self._directory, capture_output=True, text=True, check=False, **self._account
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self) -> None:
        """Start the server, and wait until it answers."""
        log = self._directory / "log"
        settings = [f"--listen_addresses={HOST}", f"--port={self.port}", "--unix_socket_directories=", "--fsync=off"]
        command = [self._installation / "bin" / "postgres", "-D", "data", *settings]
        with log.open("a") as output:
            self._process = subprocess.Popen(
                command, cwd=self._directory, stdout=output, stderr=output, **self._account
            )
        polling = Polling()
        while True:
            assert self._process.poll() is None, log.read_text()
            try:
                self.execute("select 1")
                return
            except psycopg.OperationalError as error:
                polling.pause(error)

    def stop(self) -> None:
        """End all connections and the server, as `pg_ctl stop` does."""
        if self._process is not None:
            self._process.send_signal(signal.SIGINT)
            self._process.wait(60)
            self._process = None

    def restart(self) -> None:
        """Stop the server and start it again at the same address."""
        self.stop()
        self.start()


def _copy_installation(target: Path) -> Path:
    """Copy what the server needs to `target`, and return that. Another user may be unable to enter the checkout."""
    prefix = Path(sys.base_prefix).resolve()
    files = [prefix / name for name in (*PROGRAMS, *MODULES)]
    linked = subprocess.check_output(["ldd", *files], text=True)
    files += [Path(os.path.normpath(path)) for path in re.findall(r"=> (/.*) \(0x", linked)]
    for path in set(files):
        if path.is_relative_to(prefix):
            copy = target / path.relative_to(prefix)
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)
    unneeded = shutil.ignore_patterns("doc", "info", "locale", "man", "terminfo")
    shutil.copytree(prefix / "share", target / "share", ignore=unneeded)
    return target


@contextmanager
def running_server() -> Iterator[PostgreSQL]:
    """Run a new, empty server during the block."""
    with tempfile.TemporaryDirectory(prefix="zcp-") as directory:
        server = PostgreSQL(Path(directory))
        try:
            server.initialize()
            server.start()
            yield server
        finally:
            server.stop()
