"""`App`: the state that every command receives: the global options, the chosen cluster, and the output methods.

Invariant: with --json exactly one object reaches standard output, through `emit`; `main` uses it for errors too. All
human-readable text is escaped on output (`zcluster.base.text.escaping`); only `styled` can add colours. On a terminal,
prose is wrapped: that of `say`, `warn`, `error`, `confirm` and `explain`. `show` and `tell` keep their lines.
"""

from __future__ import annotations

import os
import shlex
import sys
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final, TextIO

import click

from zcluster.base.default_cluster import default_cluster
from zcluster.base.text.addresses import POSTGRES_PREFIXES, STORE_PREFIXES, hide_secrets, hide_secrets_in
from zcluster.base.text.escaping import escape, escape_json, escape_lines
from zcluster.host import platform

if TYPE_CHECKING:
    from pathlib import Path
    from threading import Event, Timer

    from zcluster.admin.cluster import Cluster
    from zcluster.api import Client

VERSION: Final = 1
"""The version of every --json object. It grows when a field is removed or changes its meaning, not when one is
added.
"""

# Exit codes beside those of the errors (`Error.exit_code`).
DEGRADED: Final = 4
NOT_SWAPPED: Final = 6
UNDECIDED: Final = 7
CHECK_FAILED: Final = 8
"""The exit code of a failed check: a missed objective, differing states, a history that is not linearizable."""
NOT_FOUND: Final = 9
TASK_RAISED: Final = 10
INTERRUPTED: Final = 130

NOTICE_S: Final = 0.2
"""A wait that takes longer than this is announced on a terminal."""
HOUR_S: Final = 3600.0


class Styled(str):
    """Text with our own colour codes, safe to print. Plain text that is added to it with `+` is escaped."""

    def __add__(self, other: str) -> Styled:
        return Styled(f"{self}{_printable(other)}")

    def __radd__(self, other: str) -> Styled:
        return Styled(f"{_printable(other)}{self}")


_ERASE_LINE: Final = Styled("\r\033[K")


def styled(text: str, color: str | None = None, *, bold: bool | None = None) -> Styled:
    return Styled(click.style(escape(text), fg=color, bold=bold))


def _printable(text: str) -> str:
    return text if isinstance(text, Styled) else escape_lines(text)


def json_line(fields: Mapping[str, Any]) -> str:
    """One object on one line, with no control character left raw."""
    import json

    return escape_json(json.dumps(fields, ensure_ascii=False, default=str))


class App:
    """One call of the command line."""

    def __init__(self) -> None:
        self.cluster_given: str | None = None
        self.streams_given: str | None = None
        self.arguments: list[str] = []
        self.verbs: Collection[str] = ()
        self.json = False
        self.quiet = False
        self.verbose = 0
        self.no_color = False
        self.yes = False
        self.owns_process = False
        """Whether the command is this process's program, and was not called by another one."""
        self.hint = ""
        """A likely mistake in the arguments, which precedes the message of an error."""
        self.emitted = False
        self.output_taken = False
        """Whether standard output carries data: then what is said of them goes to standard error, --json included."""
        self.outcome = 0
        """The exit code of a command that has its answer: it counts also if the reader leaves before all is written."""
        self.connected_to: Path | None = None
        """The directory of the cluster of the latest `connect`, if its own nodes hold the data."""
        self._drawn = False
        self._notice: Timer | None = None

    # -- the chosen cluster -------------------------------------------------------------------------------------------
    @property
    def name(self) -> str:
        """The name or path given by -c, or else the default of `zcluster.connect`."""
        if self.cluster_given is not None:  # empty: refused later; never taken for "default"
            return self.cluster_given
        return default_cluster().name

    @property
    def has_address(self) -> bool:
        """Whether `name` is the address of a store, which the commands for data take in place of a cluster."""
        return self.name.startswith(STORE_PREFIXES)

    @property
    def shown_name(self) -> str:
        """`name` without a password."""
        return hide_secrets(self.name) if self.has_address else self.name

    @property
    def streams(self) -> str | None:
        """The address of NATS: that of --streams, or beside an address of etcd, that of ZCLUSTER_STREAMS."""
        if self.streams_given is None and self.has_address and not self.name.startswith(POSTGRES_PREFIXES):
            return os.environ.get("ZCLUSTER_STREAMS") or None
        return self.streams_given

    def without_secrets(self, message: str) -> str:
        """Hide the passwords in a message that may quote any argument, such as an address in the wrong place."""
        return hide_secrets_in(message, [*self.arguments, self.name])

    @property
    def program(self) -> str:
        """Return the command that starts zcluster, for advice that can be pasted."""
        from zcluster.config import program

        return program()

    @property
    def command(self) -> str:
        """Return `program`, followed by -c NAME if that is needed to select this cluster."""
        needed = self.name != "default" and os.environ.get("ZCLUSTER_NAME") != self.name
        return f"{self.program} -c {shlex.quote(self.shown_name)}" if needed else self.program

    def cluster(self) -> Cluster:
        """A handle on the chosen cluster, which may be stopped.

        Raises:
            NotRunning: There is none.
            InvalidInput: The name is invalid, or the cluster's cluster.json is damaged.
        """
        from zcluster.admin.cluster import Cluster
        from zcluster.config import find_directory

        return Cluster(find_directory(self.cluster_given))

    def cluster_with_files(self, action: str) -> Cluster:
        """Like `cluster`, for an `action` that reads logs or data.

        Raises:
            NoPermission: Raised for a member of its group.
        """
        from zcluster.system.outsiders import require_files

        cluster = self.cluster()
        require_files(cluster.directory, action)
        return cluster

    def running_cluster(self, waits_for: str = "") -> Cluster:
        """Return the chosen cluster, which must be running, and schedule a `notice` that the command is waiting.

        Args:
            waits_for: what, for people who have to wait for it (see `notice`); default: an answer.

        Raises:
            NotRunning: There is none, or it is stopped.
        """
        from zcluster.errors import NotRunning

        cluster = self.cluster()
        if not cluster.running:
            raise NotRunning(f"cluster {cluster.name!r} is stopped; start it: {self.command} up")
        self._notice_wait(cluster.name, waits_for)
        return cluster

    def _notice_wait(self, name: str, waits_for: str) -> None:
        answer = f'an answer from cluster "{name}"'
        self.notice(f"   waiting for {waits_for or answer} …")

    def connect(self, waits_for: str = "", *, workers: bool = False) -> Client:
        """A client of the chosen cluster or address.

        Raises:
            NotRunning: The cluster does not exist or is not running.
            Conflict: If `workers` are needed and it has none.
        """
        if self.has_address and not workers:
            from zcluster.api import connect

            self.notice(f"   waiting for {waits_for or self.shown_name} …")
            return connect(self.name, streams=self.streams)
        self.check_streams()
        if not workers and (client := self._connect_if_supervised(waits_for)) is not None:
            return client
        cluster = self.running_cluster(waits_for)
        if workers:
            self.require_workers(cluster, "tasks")
        if not cluster.spec.shares_data:
            self.connected_to = cluster.directory
        return cluster.connect()

    def _connect_if_supervised(self, waits_for: str) -> Client | None:
        """Connect without importing `admin`, which only a cluster without a working supervisor needs."""
        from zcluster.api import new_client
        from zcluster.config import find_directory, load_spec
        from zcluster.system import fence, outsiders, run_files

        directory = find_directory(self.cluster_given).absolute()
        fence.check(directory)
        if not run_files.is_supervised(directory):
            return None
        spec = load_spec(directory)
        self._notice_wait(spec.name, waits_for)
        if not spec.shares_data:
            self.connected_to = directory
        outsiders.require_reachable(spec)
        return new_client(spec)

    def check_streams(self) -> None:
        """Raise a usage error if --streams was given without an address of etcd."""
        if self.streams_given is not None and self.name.startswith(POSTGRES_PREFIXES):
            raise click.UsageError("PostgreSQL holds the streams too: leave out --streams")
        if self.streams_given is not None and not self.has_address:
            raise click.UsageError("--streams goes with -c etcd://…, or with `up --kv`")

    def require_workers(self, cluster: Cluster, work: str) -> None:
        """Raise `Conflict` if the cluster has no workers to run `work`."""
        from zcluster.errors import Conflict

        if cluster.spec.settings.workers == 0:
            add = f"add some: {self.command} scale --workers 1"
            raise Conflict(f"cluster {cluster.name!r} has no workers (--workers 0), so it cannot run {work}; {add}")

    # -- speaking -----------------------------------------------------------------------------------------------------
    @property
    def plain(self) -> bool:
        """Whether colours are unwanted wherever the output goes (NO_COLOR, FORCE_COLOR: any value but "")."""
        unable = os.environ.get("TERM") == "dumb" and not os.environ.get("FORCE_COLOR")
        return self.no_color or bool(os.environ.get("NO_COLOR")) or unable

    @property
    def color(self) -> bool | None:
        """Return the `color` argument for `click.echo`. With None, click uses colour only on a terminal."""
        return False if self.plain else True if os.environ.get("FORCE_COLOR") else None

    def animates(self) -> bool:
        """Whether a line on standard error may be drawn over."""
        return sys.stderr.isatty() and not self.quiet and os.environ.get("TERM") != "dumb"

    def fit(self, text: str, stream: TextIO, *, margin: int = 0) -> Styled:
        """Escape prose, and wrap it if `stream` is a terminal. `margin` columns stay free at the right."""
        text = _printable(text)
        if columns := _columns(stream):
            from zcluster.base.text.wrapping import wrap

            text = wrap(text, columns - margin, self.verbs)
        return Styled(text)

    def say(self, text: str = "", *, verbatim: bool = False) -> None:
        """Print a message on standard error, unless -q was given. `verbatim` text, such as users', is not wrapped."""
        if not self.quiet:
            self.clear_transient()
            shown = text if verbatim else self.fit(text, sys.stderr)
            self.tell(shown + "\n", color=self.color)

    def warn(self, text: str) -> None:
        """Print `warning: text` on standard error, even with -q."""
        self.clear_transient()
        self.tell(self.fit(f"warning: {text}\n", sys.stderr))

    def error(self, text: str) -> None:
        """Print `error: text` on standard error, even with -q. This neither raises nor exits.

        Only the first line is wrapped: the others hold commands, tracebacks or a program's output.
        """
        self.clear_transient()
        first, newline, rest = text.partition("\n")
        headline = self.fit(styled("error:", "red", bold=True) + f" {first}", sys.stderr)
        self.tell(headline + f"{newline}{rest}\n", color=self.color)

    def tell(self, text: str, *, color: bool | None = None) -> None:
        """Write to standard error, ignoring failures: a closed stream must not interrupt the command's work."""
        with suppress(OSError):
            click.echo(_printable(text), err=True, nl=False, color=color)

    def show(self, text: str = "") -> None:
        """Print a result on standard output, or with `say` if that carries data. With --json, print nothing."""
        if self.output_taken:
            if not self.json:
                self.say(text, verbatim=True)
        elif not self.json:
            self.clear_transient()
            click.echo(_printable(text), color=self.color)

    def columns(self, *, of_messages: bool = False) -> int:
        """Return the width of the terminal that gets the results, or else the messages; 0 if it is none."""
        return _columns(sys.stderr if of_messages or self.output_taken else sys.stdout)

    def explain(self, text: str) -> None:
        """Like `show`, for a result in prose, which is wrapped on a terminal. It may include tables, but no data."""
        self.show(self.fit(text, sys.stderr if self.output_taken else sys.stdout))

    def show_bytes(self, data: bytes) -> None:
        """Exactly these bytes on standard output."""
        self.clear_transient()
        stream = sys.stdout.buffer
        stream.write(data)
        stream.flush()

    def show_value(self, data: bytes) -> None:
        """A user's data: exact in a pipe or file, but with control characters escaped on a terminal."""
        if sys.stdout.isatty():
            data = escape_lines(data.decode(errors="backslashreplace")).encode()
        self.show_bytes(data)

    def emit(self, fields: Mapping[str, Any]) -> None:
        """With --json, print the command's one JSON object; later calls are ignored. Without --json, do nothing."""
        if not self.json or self.emitted:
            return
        self.emitted = True
        self.clear_transient()
        merged = {"version": VERSION, **{k: v for k, v in fields.items() if k not in ("version", "format")}}
        click.echo(json_line(merged), err=self.output_taken)

    def transient(self, text: str) -> None:
        """Show a progress line on standard error, which the next output erases. Only on a terminal, and not with -q."""
        if self.animates():
            self._call_off_notice()
            self._draw(text)

    def notice(self, text: str) -> None:
        """Show a `transient` line if nothing else is printed within NOTICE_S. Use it for usually quick work."""
        if self.animates():
            from threading import Timer

            self.clear_transient()
            self._notice = Timer(NOTICE_S, self._draw, (text,))
            self._notice.daemon = True
            self._notice.start()

    def clear_transient(self) -> None:
        """Erase the progress line, and cancel a `notice` that has not appeared yet."""
        self._call_off_notice()
        if self._drawn:
            self._drawn = False
            self.tell(_ERASE_LINE)

    def _call_off_notice(self) -> None:
        """Cancel the pending notice. On return it has either been drawn or never will be."""
        if self._notice is not None:
            self._notice.cancel()
            self._notice.join()
            self._notice = None

    def _draw(self, text: str) -> None:
        self._drawn = True
        columns = _columns(sys.stderr) or 80
        self.tell(_ERASE_LINE + escape(text)[: columns - 1])

    def step(self, text: str, detail: str = "", seconds: float | None = None) -> None:
        """A step done: ` ✓ 3 nodes started          n1 n2 n3               0.4s`."""
        took = f"{seconds:.1f}s" if seconds is not None else ""
        self.say(" " + styled("✓", "green") + escape(f" {text:<24} {detail:<22} {took}".rstrip()))

    @property
    def can_ask(self) -> bool:
        """Whether `confirm` asks a person."""
        return not self.yes and not self.json and sys.stdin is not None and sys.stdin.isatty()

    def confirm(self, question: str) -> None:
        """Ask for confirmation on a terminal. With --yes, or without a terminal, the answer is yes.

        Raises:
            click.Abort: The user has declined.
        """
        if self.can_ask:
            self.clear_transient()
            prompt = self.fit(escape(question), sys.stderr, margin=len(" [y/N]: "))
            click.confirm(prompt, abort=True, err=True)


def _columns(stream: TextIO) -> int:
    """Return the width of the stream's terminal; 0 if it is none, or does not tell."""
    try:
        return os.get_terminal_size(stream.fileno()).columns
    except OSError, ValueError, AttributeError:
        return 0


pass_app = click.make_pass_decorator(App)


# -- detecting a closed output ----------------------------------------------------------------------------------------
def pause(seconds: float) -> None:
    """Sleep for this many seconds.

    In `logs -f | grep -q WORD`, grep exits at the first match, but a writer learns that only at its next write, which
    may never come. Commands that follow or refresh therefore sleep here.

    Raises:
        BrokenPipeError: Raised as soon as the pipe, socket or terminal of stdout closes.
    """
    try:
        output = sys.stdout.fileno()
    except OSError, ValueError, AttributeError:  # nothing that could be closed elsewhere
        time.sleep(seconds)
        return
    if platform.wait_for_hang_up(output, seconds):
        raise BrokenPipeError("the output has no reader")


def check_reader() -> None:
    """Raise `BrokenPipeError` if standard output has no reader. Unlike `pause`, this does not wait."""
    pause(0)


def close_when_unread(close: Callable[[], None]) -> Event:
    """Call `close` from a thread when standard output loses its reader.

    Returns:
        An event that is set then.
    """
    from threading import Event, Thread

    unread = Event()

    def wait_for_hang_up() -> None:
        try:
            while True:
                pause(HOUR_S)
        except BrokenPipeError:
            unread.set()
            close()

    Thread(target=wait_for_hang_up, name="zcluster-reader", daemon=True).start()
    return unread
