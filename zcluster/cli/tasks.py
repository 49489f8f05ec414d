"""Verbs that run Python: submit, run, shell; and tasks, which shows what runs and what waits.

12,301 queued · 2 running · 812 done (3 failed) · 96 tasks/s · 1 client
WORKER  PID    TASK  RUNS            FOR    TRY  CLIENT  HOLDS  DONE
n1.w1   41210  812   math:factorial  12.1s  1    41300   0      405
n2.w1   41211  -     -               -      -    -       0      407
Next: math:factorial × 10 (from 813) and 12,291 more
"""

from __future__ import annotations

import importlib
import json
import os
import sys
from collections.abc import Callable, MutableMapping
from itertools import groupby
from pathlib import Path
from types import ModuleType
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.app import TASK_RAISED, App, pass_app
from zcluster.cli.arguments import DURATION
from zcluster.cli.main import LITERAL, VerbGroup, verb
from zcluster.cli.outcomes import exit_code_of, report_raised, show_result
from zcluster.cli.programs import Program
from zcluster.status.plain import plain
from zcluster.tasks.queries import LISTED_MAX
from zcluster.text.escaping import escape
from zcluster.text.formatting import age_text, plain_table, plural

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.status.replies import RegisteredWorker, RouterReply, RunningTask, Task


def load_function(place: str) -> Callable[..., Any]:
    """The function that `module:name` names; modules of the current directory come first.

    Raises:
        InvalidInput: The input is invalid.
    """
    from zcluster.errors import InvalidInput

    module_name, colon, path = place.partition(":")
    if not colon or not module_name or not path:
        raise InvalidInput(f"{place!r}: write MODULE:FUNCTION, for example math:factorial")
    if os.getcwd() not in sys.path:
        sys.path.insert(0, os.getcwd())
    try:
        found: Any = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if error.name is not None and (module_name == error.name or module_name.startswith(error.name + ".")):
            raise InvalidInput(
                f"there is no module {error.name!r} in {os.getcwd()} or in the installed packages"
            ) from None
        raise InvalidInput(f"module {module_name!r} cannot be imported: {error}") from error
    except Exception as error:
        raise InvalidInput(f"module {module_name!r} cannot be imported: {type(error).__name__}: {error}") from error
    for name in path.split("."):
        try:
            found = getattr(found, name)
        except AttributeError:
            raise InvalidInput(f"module {module_name!r} has no {path!r}") from None
    if not callable(found):
        raise InvalidInput(f"{place} is not a function; its type is {type(found).__name__}")
    return found  # type: ignore[no-any-return]


def parse_argument(text: str) -> Any:
    """As JSON where it is JSON, else the text itself.

    >>> parse_argument("3"), parse_argument('{"a": [1]}'), parse_argument("plain"), parse_argument("NaN")
    (3, {'a': [1]}, 'plain', 'NaN')
    """
    from zcluster.errors import InvalidInput
    from zcluster.system.inputs import check_nesting

    if text.lstrip().startswith(("[", "{")):
        check_nesting(text, "an argument")
    try:
        return json.loads(text, parse_constant=_refuse)
    except json.JSONDecodeError:
        return text
    except ValueError:
        digits = sys.get_int_max_str_digits()
        raise InvalidInput(f"an argument has a number of more than {digits:,} digits; pass it in quotes") from None


def _refuse(name: str) -> Any:
    raise json.JSONDecodeError("a constant that JSON does not have", name, 0)


@verb("submit", context_settings=LITERAL)
@click.argument("function", metavar="MODULE:FUNCTION")
@click.argument("arguments", nargs=-1, metavar="[ARGUMENT]...")
@click.option(
    "--timeout",
    type=DURATION,
    default=None,
    metavar="TIME",
    help="Stop waiting for the result after this time (default: never).",
)
@pass_app
@click.pass_context
def submit(ctx: click.Context, app: App, function: str, arguments: tuple[str, ...], timeout: float | None) -> None:
    """Run a function on a worker and print its result; exit 10 if it raises an exception.

    Each ARGUMENT is parsed as JSON if possible, and passed as a string otherwise. The function's printed output goes to
    standard error. Use -v to see the remote traceback.
    """
    called = load_function(function)
    values = [parse_argument(text) for text in arguments]
    from concurrent.futures import CancelledError

    from zcluster.tasks.client import pool

    with (
        app.connect(f"the result of {function}", workers=True) as client,
        pool.shared_pool(client.spec) as workers,
    ):
        future = workers.submit_call(called, tuple(values), {})
        try:
            result = future.result(timeout)
        except KeyboardInterrupt:
            future.cancel(running=True)
            raise
        except CancelledError:  # by `zcluster tasks cancel`
            report_raised(app, function, CancelledError(f"{function} was cancelled"))
            ctx.exit(TASK_RAISED)
        except BaseException as error:
            if future.done() and future.exception() is error:
                report_raised(app, function, error)
                ctx.exit(exit_code_of(error))
            if isinstance(error, TimeoutError):
                from zcluster.errors import Timeout

                raise Timeout(f"{function} did not finish within {timeout:g} s; it may still be running") from None
            raise
    show_result(app, function, result)


def choose_cluster(environment: MutableMapping[str, str], app: App, cluster: Cluster) -> None:
    """Let `zcluster.connect()` mean this cluster for a program with that environment."""
    at_path = os.sep in app.name  # which may come from this very environment
    environment["ZCLUSTER_NAME"] = cluster.name
    environment.pop("ZCLUSTER_DIRECTORY", None)  # inside a task it names the task's own cluster, and would win
    if at_path:
        environment["ZCLUSTER_DIRECTORY"] = str(cluster.directory)


@verb("run", context_settings={"allow_interspersed_args": False})
@click.argument("script", metavar="SCRIPT.py")
@click.argument("arguments", nargs=-1, type=click.UNPROCESSED, metavar="[ARGUMENT]...")
@pass_app
@click.pass_context
def run(ctx: click.Context, app: App, script: str, arguments: tuple[str, ...]) -> None:
    """Run a Python script in which `zcluster.connect()` connects to this cluster, and exit with its exit code.

    All arguments after SCRIPT.py are passed to the script. With --json, the script's output goes to standard error.
    """
    from zcluster.errors import InvalidInput

    cluster = app.running_cluster()
    if not Path(script).is_file():
        raise InvalidInput(f"there is no script {script}")
    environment = dict(os.environ)
    choose_cluster(environment, app, cluster)
    app.clear_transient()  # the terminal is the script's now
    code = Program([sys.executable, script, *arguments], environment, output=2 if app.json else None).wait()
    app.emit({"cluster": cluster.name, "script": script, "exit_code": code})
    ctx.exit(code)


# -- tasks ------------------------------------------------------------------------------------------------------------
TASK_HEADER: Final = ("WORKER", "PID", "TASK", "RUNS", "FOR", "TRY", "CLIENT", "HOLDS", "DONE")
UNKNOWN: Final = "(unknown)"


@click.group("tasks", cls=VerbGroup, invoke_without_command=True)
@click.option(
    "-n",
    "--lines",
    "count",
    type=click.IntRange(1, LISTED_MAX),
    default=20,
    metavar="N",
    help="Number of queued tasks to list (default 20).",
)
@pass_app
@click.pass_context
def tasks(ctx: click.Context, app: App, count: int) -> None:
    """Show the running and queued tasks, and how many have finished.

    The counts start when the router starts. In a `map` of short calls, one task contains many calls.
    A job takes a task for each attempt, unless its job runner has processes of its own for it. A last table counts the
    stored jobs.
    """
    if ctx.invoked_subcommand is not None:
        return
    from zcluster.admin import inspect as replicas
    from zcluster.cli.top import job_table
    from zcluster.status import overview

    cluster = app.running_cluster("the router")
    router = replicas.tasks(cluster, count)
    job_functions = overview.job_functions(cluster.describe().job_queues or ())
    fields = {name: value for name, value in router.sent.items() if name not in ("tasks", "name")}
    workers = [plain(worker) | {"task": router.tasks.get(worker.name)} for worker in router.workers]
    app.emit(plain({"cluster": cluster.name, **fields, "workers": workers, "job_functions": job_functions}))
    app.show("\n".join(_describe_tasks(router)))
    if job_functions:
        app.show("\n".join(["", *job_table(job_functions)]))


@tasks.command("cancel")
@click.argument("ids", metavar="TASK...", nargs=-1, required=True, type=click.IntRange(1, 2**63))
@pass_app
def cancel(app: App, ids: tuple[int, ...]) -> None:
    """Cancel tasks by the numbers that `zcluster tasks` shows.

    A running task is terminated without affecting other tasks. The program that submitted it gets a CancelledError.
    """
    from zcluster.admin import inspect as replicas
    from zcluster.errors import InvalidInput

    cluster = app.running_cluster("the router")
    found = {task_id: replicas.cancel_task(cluster, task_id) for task_id in ids}
    cancelled = [task for task in found.values() if task is not None]
    app.emit({"cluster": cluster.name, "cancelled": plain(cancelled)})
    for task in cancelled:
        app.show(f"Cancelled {task.id}: {escape(task.function or UNKNOWN)}")
    missing = [str(task_id) for task_id, task in found.items() if task is None]
    if missing:
        raise InvalidInput(f"no task {' or '.join(missing)} is queued or running; see: {app.command} tasks")


def _describe_tasks(router: RouterReply) -> list[str]:
    """Return the lines that this module's docstring shows."""
    workers, clients = router.workers, router.clients
    lines = [
        f"{router.queued:,} queued · {router.running:,} running · {router.done_total:,} done "
        f"({router.failed_total:,} failed) · {router.tasks_per_s:,.0f} tasks/s · " + plural(clients, "client")
    ]
    if workers:
        lines += plain_table(TASK_HEADER, [_task_row(worker, router.tasks.get(worker.name)) for worker in workers])
    else:
        lines.append("No workers")
    if router.queue:
        lines.append(f"Next: {escape(_next(router))}")
    return lines


def _task_row(worker: RegisteredWorker, task: RunningTask | None) -> list[str]:
    runs = ["-"] * 5
    if task is not None:
        seconds = task.seconds
        took = f"{seconds:.1f}s" if seconds < 60 else age_text(seconds)
        runs = [
            _number(task),
            task.function or UNKNOWN,
            took,
            str(task.attempt),
            str(task.client_pid or "gone"),
        ]
    return [worker.name, str(worker.pid), *runs, f"{worker.queued:,}", f"{worker.done:,}"]


def _number(task: Task) -> str:
    return str(task.id or "-")


def _next(router: RouterReply) -> str:
    """List the next tasks. Consecutive tasks of one function share an item."""
    groups = [(name, list(group)) for name, group in groupby(router.queue, lambda task: task.function or UNKNOWN)]
    more = router.queued - len(router.queue)
    listed = ", ".join(
        f"{name} ({_number(tasks[0])})" if len(tasks) == 1 else f"{name} × {len(tasks):,} (from {_number(tasks[0])})"
        for name, tasks in groups
    )
    return f"{listed} and {more:,} more" if more > 0 else listed


# -- shell ------------------------------------------------------------------------------------------------------------
SCRIPT_BYTES_MAX: Final = 16 << 20


@verb("shell")
@pass_app
@click.pass_context
def shell(ctx: click.Context, app: App) -> None:
    """Open a Python prompt with `client`, `kv`, `submit` and `cluster` bound to this cluster.

    The prompt has tab completion and shares Python's history. Piped input is run as a script; exits 1 if it raises an
    exception.
    """
    if app.json:
        raise click.UsageError("--json prints one object, so it cannot be used with a Python prompt")
    cluster = app.running_cluster()
    choose_cluster(os.environ, app, cluster)  # for zcluster.connect()
    app.clear_transient()
    if "" not in sys.path:
        sys.path.insert(0, "")
    # A module of its own in the place of ours: functions that are typed here travel by value, as from any script, and
    # completion looks there.
    main, before = ModuleType("__main__"), sys.modules["__main__"]
    with cluster.connect() as client:
        names = {"client": client, "kv": client.kv, "submit": client.submit, "cluster": cluster}
        vars(main).update(names)
        sys.modules["__main__"] = main
        try:
            if sys.stdin.isatty():
                _converse(
                    vars(main),
                    "" if app.quiet else f'{", ".join(names)}: cluster "{cluster.name}". Press Ctrl-D to exit.',
                )
            elif not _run(vars(main), _piped_script()):
                ctx.exit(1)
        finally:
            sys.modules["__main__"] = before


def _converse(namespace: dict[str, Any], greeting: str) -> None:
    import code

    prepare = getattr(sys, "__interactivehook__", None)  # what `python` itself does before its prompt; see `site`
    if prepare is not None:
        prepare()
    code.InteractiveConsole(namespace).interact(greeting, exitmsg="")


def _piped_script() -> bytes:
    from zcluster.system.inputs import read_limited

    return read_limited(sys.stdin.buffer, SCRIPT_BYTES_MAX, "standard input", "a script")


def _run(namespace: dict[str, Any], source: bytes) -> bool:
    """Execute Python source, and return whether it succeeded. An exception is printed on standard error."""
    try:
        exec(compile(source, "<stdin>", "exec", dont_inherit=True), namespace)
    except Exception as error:
        import traceback

        below = error.__traceback__.tb_next if error.__traceback__ is not None else None  # without this function
        click.echo("".join(traceback.format_exception(type(error), error, below)), err=True, nl=False)
        return False
    return True
