"""`zcluster lock`: run a command while holding a lock. Its processes are described in `lock_processes`."""

from __future__ import annotations

import os
import shutil
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Final

import click

from zcluster.cli.main import Verb, report_error
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.child_program import choose_cluster
from zcluster.cli.shared.values import line_text

if TYPE_CHECKING:
    from zcluster.api import Client
    from zcluster.cli.shared.lock_processes import Keeper

LOOK_S = 2.0
"""The longest wait for the name of the lock's holder."""


class _RunsCommand(Verb):
    """Takes its own options before and after NAME, but none from the command on, with or without `--`."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        options = [one for one in self.get_params(ctx) if isinstance(one, click.Option)]
        with_value = {name for option in options if not (option.is_flag or option.count) for name in option.opts}
        words, has_name = iter(enumerate(args)), False
        for index, word in words:
            if word == "--":
                break
            if word == "-" or not word.startswith("-"):
                if has_name:
                    return super().parse_args(ctx, [*args[:index], "--", *args[index:]])
                has_name = True
            elif _needs_next_word(word, with_value):
                next(words, None)
        return super().parse_args(ctx, args)


def _needs_next_word(word: str, with_value: set[str]) -> bool:
    """Whether the word ends with an option whose value follows, as `--ttl` and `-qc` do."""
    if word.startswith("--"):
        return word in with_value
    takes_value = [f"-{letter}" in with_value for letter in word[1:]]
    return takes_value[-1] and not any(takes_value[:-1])


_RULES: Final = """\
COMMAND inherits the environment, file descriptors, terminal and ignored signals (SIGPIPE and SIGXFSZ only through a
clone's launcher script). With -c, its environment names the cluster. A second zcluster process holds the lock. If
COMMAND leaves background processes, `zcluster lock` exits, but the lock stays held.

SIGHUP, SIGINT, SIGQUIT, SIGTERM, SIGUSR1 and SIGUSR2 are forwarded to COMMAND, and Ctrl-Z keeps the lock. In these
cases, COMMAND and its descendants get signals:

\b
* COMMAND dies of a signal or exits after SIGTERM or SIGHUP, or this command
  is killed: those that remain get SIGTERM, and SIGKILL after 5 s.
* The cluster is unreachable: they get SIGTERM when a tenth of the ttl is
  left (5 s at most), and SIGKILL when it runs out.
* The lock's key is deleted: they get SIGTERM, and SIGKILL after 0.1 s.
* The second process is killed: they get SIGKILL.

If both processes are killed at once, COMMAND's descendants survive. If the second one is stopped for longer than
the ttl, COMMAND runs without the lock until that process continues.
"""
"""The part of the help that follows the options."""


@click.command("lock", cls=_RunsCommand, epilog=_RULES)
@click.argument("name")
@click.argument("command", nargs=-1, required=True, type=click.UNPROCESSED, metavar="[--] COMMAND [ARGUMENT]...")
@click.option(
    "--ttl",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Release the lock this long after the holder dies (default 10s).",
)
@click.option(
    "--timeout",
    type=DURATION,
    default=None,
    metavar="TIME",
    help="Stop waiting for the lock after this time (default: never).",
)
@pass_app
@click.pass_context
def lock(ctx: click.Context, app: App, name: str, command: tuple[str, ...], ttl: float, timeout: float | None) -> None:
    """Run COMMAND while holding the lock NAME, and exit with its exit code.

    The lock is held until COMMAND and all processes that it started have exited. If the lock is lost, they are
    terminated and the exit code is 6. COMMAND finds the lock's fencing token in ZCLUSTER_LOCK_TOKEN. With --json, its
    output goes to standard error.

    \b
    zcluster lock backups -- rsync -a data/ elsewhere/
    """
    from zcluster.cli.shared import lock_processes
    from zcluster.errors import InvalidInput

    if shutil.which(command[0]) is None:
        if os.sep in command[0] and os.path.isfile(command[0]):
            raise InvalidInput(f"{command[0]!r} is not executable; fix that with chmod +x")
        raise InvalidInput(f"command not found: {command[0]!r}")
    cluster = None if app.has_address else app.running_cluster()
    place = cluster.name if cluster else app.shown_name
    # A supervisor that `connect` starts must not descend from the keeper, whereas gRPC must start after the fork.
    early_client = cluster.connect() if cluster else None
    app.clear_transient()  # its timer is a thread, and a fork follows
    environment = lock_processes.caller_environment()
    if app.cluster_given or app.streams_given:
        choose_cluster(environment, app, cluster)

    def keep(keeper: lock_processes.Keeper) -> int:
        try:
            with early_client or app.connect() as client:
                app.notice(f"   waiting for lock {line_text(name)} …")
                return _Job(app, keeper, client, name, command, ttl).run(place, environment, timeout)
        except (Exception, KeyboardInterrupt) as error:
            return report_error(app, error)
        finally:
            app.clear_transient()

    ctx.exit(lock_processes.run_tied(command, keep, output=2 if app.json else None))


class _Job:
    """One run of a command under a lock, in the keeper process."""

    def __init__(
        self, app: App, keeper: Keeper, client: Client, name: str, command: tuple[str, ...], ttl: float
    ) -> None:
        from zcluster.cli.shared.lock_processes import END_S
        from zcluster.coordination import Lock

        self._app = app
        self._keeper = keeper
        self._name = name
        self._program = command[0]
        who = f"{Path(self._program).name} (pid {keeper.front})".encode(errors="replace").decode()
        self._lock = Lock(client, name, ttl, who=who)
        self._margin_s = min(END_S, ttl / 10)

    def run(self, cluster_name: str, environment: dict[str, str], timeout: float | None) -> int:
        """Run the command under the lock, and return its exit code.

        Raises:
            LeaseExpired: The lock was lost.
        """
        from zcluster.cli.shared.lock_processes import kill_descendants
        from zcluster.errors import LeaseExpired

        app, keeper, held = self._app, self._keeper, self._lock
        token = self._acquire(timeout)
        try:
            held.on_lost(keeper.wake)
            self._start(environment | {"ZCLUSTER_LOCK_TOKEN": str(token)})
            code, others_run = keeper.wait(held._seconds_left, self._margin_s)
            result = {"cluster": cluster_name, "lock": self._name, "token": token, "exit_code": code}
            if others_run:
                app.say(f"lock {line_text(self._name)} stays held until the command's background processes have ended")
                with suppress(BrokenPipeError):
                    app.emit(result)
                keeper.linger(code, held._seconds_left, self._margin_s)
        finally:
            kill_descendants()
        if keeper.lost:
            raise LeaseExpired(f"lock {self._name!r} was lost: the command was terminated")
        try:
            held.release()
        except LeaseExpired:
            raise LeaseExpired(f"lock {self._name!r} was lost before the command ended with code {code}") from None
        with suppress(BrokenPipeError):
            app.emit(result)
        return code

    def _acquire(self, timeout: float | None) -> int:
        """Say who holds the lock, if it is held, then wait for it. Return its fencing token."""
        from zcluster.errors import NoQuorum, Timeout

        waiting = f"waiting for lock {line_text(self._name)}"
        try:
            for holder in self._lock._holders(timeout=LOOK_S):
                self._app.say(f"{waiting}, held by {line_text(holder.value)}")
        except Timeout, NoQuorum:
            self._app.say(f"{waiting}: the cluster has not responded yet")
        return self._lock.acquire(timeout)

    def _start(self, environment: dict[str, str]) -> None:
        """Let the keeper execute the command. Raise `InvalidInput` if it cannot be executed."""
        from zcluster.errors import InvalidInput

        self._app.clear_transient()  # the terminal is the command's now
        try:
            self._keeper.start(environment)
        except FileNotFoundError:
            raise InvalidInput(
                f"cannot run {self._program!r}: its interpreter does not exist; check its #! line, also for Windows "
                "line ends"
            ) from None
        except OSError as error:
            raise InvalidInput(f"cannot run {self._program!r}: {error.strerror}") from None
