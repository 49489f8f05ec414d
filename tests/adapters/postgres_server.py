"""A private PostgreSQL, standby and PgBouncer from the system's programs, on loopback or in the network of `hosts`.

They refuse to run as root, so root runs them as the user `nobody`. This module can be imported without psycopg.
"""

from __future__ import annotations

import os
import pwd
import secrets
import shutil
import signal
import subprocess
import tempfile
from abc import ABC, abstractmethod
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Self

import psutil

from tests.polling import Polling, until
from tests.ports import free_ports

HOST = "127.0.0.1"
USER = DATABASE = "shop"
SUPERUSER = "postgres"


def find_programs() -> Path | None:
    """Return the directory of the server's programs: from PATH, or else that of Debian's newest version."""
    if on_path := shutil.which("initdb"):
        return Path(on_path).resolve().parent
    installed = [initdb.parent for initdb in Path("/usr/lib/postgresql").glob("*/bin/initdb")]
    return max(installed, key=lambda directory: float(directory.parent.name), default=None)


PROGRAMS = find_programs()
PGBOUNCER = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")


def new_schema() -> str:
    """Return a name that no other test uses."""
    return f"test_{secrets.token_hex(6)}"


def is_only_user() -> bool:
    """Return whether this is root of a user namespace that has no other user, as after `unshare --map-root-user`."""
    mapping = Path("/proc/self/uid_map")
    return os.geteuid() == 0 and mapping.exists() and mapping.read_text().split()[2:] == ["1"]


WITHOUT_ROOT = ["unshare", "--user"] if is_only_user() else []
"""In a user namespace without a mapping, a process counts as `nobody` and keeps its files."""


def server_account() -> dict[str, Any]:
    """Return the arguments of `subprocess.Popen` that choose a server's user."""
    if os.geteuid() != 0 or WITHOUT_ROOT:
        return {}
    user = pwd.getpwnam("nobody")
    return {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}


def has_ended(process: psutil.Process) -> bool:
    try:
        return process.status() == psutil.STATUS_ZOMBIE
    except psutil.NoSuchProcess:
        return True


def run_statement(url: str, statement: str, parameters: tuple[object, ...] = ()) -> list[tuple]:
    import psycopg

    with psycopg.connect(url, autocommit=True) as connection:
        cursor = connection.execute(statement, parameters or None)
        if cursor.description is None:
            return []
        return cursor.fetchall()


class Server(ABC):
    """A program that speaks PostgreSQL's protocol. Use it with `with`, which gives it a temporary `directory`."""

    directory: Path

    def __init__(self, password: str, host: str, port: int | None) -> None:
        self.password = password
        self.host = host
        self.port = port or free_ports(1)[0]
        self._process: subprocess.Popen[bytes] | None = None
        self._paused: list[psutil.Process] = []

    @property
    def url(self) -> str:
        """The address for psycopg, as an ordinary user who owns the database."""
        return f"postgresql://{USER}:{self.password}@{self.host}:{self.port}/{DATABASE}"

    def address(self, schema: str | None = None) -> str:
        """Return an address for zcluster. Without `schema`, each call names a new one."""
        return f"{self.url}?schema={schema or new_schema()}"

    def execute(self, statement: str, *parameters: object) -> list[tuple]:
        """Run and commit one statement on a new connection, and return its rows."""
        return run_statement(self.url, statement, parameters)

    def start(self) -> None:
        """Start the server, and wait until it answers."""
        import psycopg

        log = self.directory / "log"
        with log.open("a") as output:
            self._process = subprocess.Popen(
                [*WITHOUT_ROOT, *self._command()],
                cwd=self.directory,
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                **server_account(),
            )
        polling = Polling()
        while True:
            assert self._process.poll() is None, log.read_text()
            try:
                self.execute("select 1")
                return
            except psycopg.OperationalError as error:
                polling.pause(error)

    def pause(self) -> None:
        """Freeze all processes of the server. Connections stay open, and get no answer."""
        parent = psutil.Process(self._process.pid)
        parent.suspend()
        until(lambda: parent.status() == psutil.STATUS_STOPPED)  # until then it can fork
        self._paused = [parent, *parent.children()]
        self._signal_paused(signal.SIGSTOP)

    def resume(self) -> None:
        self._signal_paused(signal.SIGCONT)
        self._paused = []

    def crash(self) -> None:
        """Kill all processes of the server. `start` recovers from that."""
        self.pause()
        self._signal_paused(signal.SIGKILL)
        self._process.wait(60)
        until(lambda: all(map(has_ended, self._paused)))
        self._process, self._paused = None, []

    def abort(self) -> None:
        """End the server without a checkpoint or any wait. Unlike `crash`, this frees its shared memory."""
        self._end(signal.SIGQUIT)

    def stop(self) -> None:
        """End all connections and the server, as `pg_ctl stop` does."""
        self._end(signal.SIGINT)

    def _end(self, number: int) -> None:
        if self._process is not None:
            self.resume()
            self._process.send_signal(number)
            self._process.wait(60)
            self._process = None

    def restart(self) -> None:
        """Stop the server and start it again at the same address."""
        self.stop()
        self.start()

    def _signal_paused(self, number: int) -> None:
        for process in self._paused:
            with suppress(psutil.NoSuchProcess):
                process.send_signal(number)

    @abstractmethod
    def _prepare(self) -> None:
        """Create the files that the first start needs."""

    @abstractmethod
    def _command(self) -> list[str]:
        """Return the command that runs the server in the foreground."""

    def _write(self, name: str, text: str) -> None:
        (self.directory / name).write_text(text)
        (self.directory / name).chmod(0o644)  # the directory keeps other users out

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            # The user `nobody` cannot enter pytest's temporary directories.
            self.directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="zcp-")))
            if account := server_account():
                os.chown(self.directory, account["user"], account["group"])
            stack.callback(self.stop)
            self._prepare()
            self.start()
            self._cleanup = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._cleanup.close()


class PostgreSQL(Server):
    """A new, empty server. `settings` are those of postgresql.conf, and apply from each `start`."""

    def __init__(self, *, fsync: bool = False, host: str = HOST, port: int | None = None, **settings: object) -> None:
        super().__init__(secrets.token_hex(16), host, port)
        self.settings = {"fsync": fsync, **settings}

    @property
    def data_directory(self) -> Path:
        """The server's files. Copy them with `cp -a`, which keeps their owner."""
        return self.directory / "data"

    @property
    def django_settings(self) -> dict[str, object]:
        """An entry of Django's DATABASES."""
        return {
            "ENGINE": "django.db.backends.postgresql",
            "NAME": DATABASE,
            "USER": USER,
            "PASSWORD": self.password,
            "HOST": self.host,
            "PORT": self.port,
        }

    @property
    def superuser_url(self) -> str:
        return self.url.replace(f"//{USER}:", f"//{SUPERUSER}:")

    def configure(self, name: str, value: str) -> None:
        """Change a setting that is not among `settings`, while the server runs."""
        self.administer(f"alter system set {name} = '{value}'")
        self.administer("select pg_reload_conf()")

    def administer(self, statement: str, *parameters: object) -> list[tuple]:
        """Like `execute`, as the superuser."""
        return run_statement(self.superuser_url, statement, parameters)

    def _prepare(self) -> None:
        self._write("password", self.password)
        access = [f"--username={SUPERUSER}", "--pwfile=password", "--auth=scram-sha-256"]
        self._run("initdb", *access, "--no-locale", "--encoding=UTF8", "--no-sync", "data")
        with open(self.data_directory / "pg_hba.conf", "a") as rules:
            rules.write("host all all samenet scram-sha-256\n")
        statements = f"create user {USER} password '{self.password}'\ncreate database {DATABASE} owner {USER}\n"
        self._run("postgres", "--single", "-D", "data", "-F", "--exit_on_error=on", "postgres", stdin=statements)

    def _run(self, program: str, *arguments: str, stdin: str = "") -> None:
        done = subprocess.run(
            [*WITHOUT_ROOT, PROGRAMS / program, *arguments],
            cwd=self.directory,
            input=stdin,
            capture_output=True,
            text=True,
            check=False,
            **server_account(),
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def _command(self) -> list[str]:
        settings = {"listen_addresses": self.host, "port": self.port, "unix_socket_directories": "", **self.settings}
        return [str(PROGRAMS / "postgres"), "-D", "data", *(f"--{name}={value}" for name, value in settings.items())]


class Standby(PostgreSQL):
    """A synchronous standby of a running server. Without it, that server's commits wait for ever."""

    def __init__(self, primary: PostgreSQL) -> None:
        super().__init__(host=primary.host, **primary.settings | {"fsync": False}, wal_retrieve_retry_interval="20ms")
        self.primary = primary
        self.password = primary.password

    def join(self) -> None:
        self.configure("primary_conninfo", self.primary.superuser_url)
        until(lambda: self.primary.administer("select from pg_stat_replication where sync_state = 'sync'"))

    def cut_off(self) -> None:
        """Receive nothing more until `join`."""
        self.configure("primary_conninfo", "")
        until(lambda: not self.primary.administer("select from pg_stat_replication"))

    def promote(self) -> None:
        assert self.administer("select pg_promote()") == [(True,)]

    def _prepare(self) -> None:
        self._run("pg_basebackup", "-d", self.primary.superuser_url, "-D", "data", "-R", "--no-sync", "-c", "fast")
        self.primary.configure("synchronous_standby_names", "*")

    def start(self) -> None:
        super().start()
        self.join()


class PgBouncer(Server):
    """A pooler in transaction mode in front of `server`. `settings` are those of pgbouncer.ini."""

    def __init__(self, server: PostgreSQL, *, port: int | None = None, **settings: object) -> None:
        super().__init__(server.password, server.host, port)
        self._server_port = server.port
        self._settings = {
            "listen_addr": self.host,
            "listen_port": self.port,
            "unix_socket_dir": "",
            "auth_type": "scram-sha-256",
            "auth_file": "users",
            "pool_mode": "transaction",
            "server_round_robin": 1,  # a client's next transaction gets another session, as it would under load
            "server_login_retry": 1,  # by default, a failed login keeps all clients out for 15 s
            **settings,
        }

    def stop(self) -> None:
        """End the pooler at once. After SIGINT it would wait for its clients."""
        if self._process is not None:
            self.crash()

    def _prepare(self) -> None:
        lines = ["[databases]", f"* = host={self.host} port={self._server_port}", "[pgbouncer]"]
        lines += [f"{name} = {value}" for name, value in self._settings.items()]
        self._write("pgbouncer.ini", "\n".join(lines) + "\n")
        self._write("users", f'"{USER}" "{self.password}"\n')

    def _command(self) -> list[str]:
        return [PGBOUNCER, "pgbouncer.ini"]
