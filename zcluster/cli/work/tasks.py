"""The `tasks` command, which shows the running and queued tasks, and `tasks cancel`.

12,301 queued · 2 running · 812 done (3 failed) · 96 tasks/s · 1 client
WORKER  PID    TASK  RUNS            FOR    TRY  CLIENT  HOLDS  DONE
n1.w1   41210  812   math:factorial  12.1s  1    41300   0      405
n2.w1   41211  -     -               -      -    -       0      407
Next: math:factorial × 10 (from 813) and 12,291 more
"""

from __future__ import annotations

from itertools import groupby
from typing import TYPE_CHECKING, Final

import click

from zcluster.admin.status.plain import plain
from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import age_text, natural_key, plain_table, plural
from zcluster.cli.main import VerbGroup
from zcluster.cli.shared.app import App, pass_app
from zcluster.tasks.queries import LISTED_MAX

if TYPE_CHECKING:
    from zcluster.admin.status.replies import RegisteredWorker, RouterReply, RunningTask, Task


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
    from zcluster.admin.status import overview
    from zcluster.cli.observe.top import job_table

    cluster = app.running_cluster("the router")
    router = replicas.tasks(cluster, count)
    job_functions = overview.job_functions(cluster.describe().job_queues or ())
    fields = {name: value for name, value in router.sent.items() if name not in ("tasks", "name")}
    workers = [plain(worker) | {"task": router.tasks.get(worker.name)} for worker in router.workers]
    app.emit(plain({"cluster": cluster.name, **fields, "workers": workers, "job_functions": job_functions}))
    app.explain("\n".join(_describe_tasks(router)))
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
        app.explain(f"Cancelled {task.id}: {escape(task.function or UNKNOWN)}")
    missing = [str(task_id) for task_id, task in found.items() if task is None]
    if missing:
        raise InvalidInput(f"no task {' or '.join(missing)} is queued or running; see: {app.command} tasks")


def _describe_tasks(router: RouterReply) -> list[str]:
    """Return the lines that this module's docstring shows."""
    workers = sorted(router.workers, key=lambda worker: natural_key(worker.name))
    lines = [
        f"{router.queued:,} queued · {router.running:,} running · {router.done_total:,} done "
        f"({router.failed_total:,} failed) · {router.tasks_per_s:,.0f} tasks/s · " + plural(router.clients, "client")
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
