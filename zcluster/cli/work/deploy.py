"""The commands that start an application: `deploy`, which is also `jobs deploy`, and `jobs run`."""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Mapping
from contextlib import ExitStack, redirect_stdout
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.base.text.escaping import escape, escape_lines
from zcluster.base.text.formatting import plural, shorten
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.environments import LASTING, is_temporary

if TYPE_CHECKING:
    from zcluster.admin.deploying.job_runner import Signals
    from zcluster.admin.deploying.reload import Reloader
    from zcluster.apps.application import Application
    from zcluster.system.deployments import Declared, Deployment


DEFAULT: Final = click.core.ParameterSource.DEFAULT
NOTE_CHARACTERS_MAX: Final = 100
RESERVED_MAX: Final = 256
GRACE_S_MAX: Final = 86_400
DEPLOY_FIELDS: Final = (
    "module",
    "functions",
    "services",
    "consumers",
    "retiring",
    "serving",
    "warnings",
    "workers",
    "max_jobs",
    "grace_s",
    "name",
    "pid",
    "state",
    "directory",
    "env_file",
    "deployed_ms",
)

env_file_option = click.option(
    "--env-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Add the NAME=value lines of FILE to the module's environment.",
)
expand_env_option = click.option(
    "--expand-env/--no-expand-env",
    default=None,
    help="Expand ${NAME} and ${NAME:-default} in the environment file, except in single quotes (the default).",
)


def _parse_workers(ctx: click.Context, parameter: click.Parameter, given: tuple[str, ...]) -> dict[str, int]:
    workers = {}
    for text in given:
        queue, _, count = text.rpartition("=")
        if not (queue and count.isascii() and count.isdigit() and len(count) < 4 and int(count) <= RESERVED_MAX):
            raise click.BadParameter(f"{text!r} is not QUEUE=N with N from 0 to {RESERVED_MAX}, such as mail=2")
        workers[queue] = int(count)
    return workers


workers_option = click.option(
    "--workers",
    multiple=True,
    callback=_parse_workers,
    metavar="QUEUE=N",
    help="Give QUEUE N processes of its own, instead of the cluster's workers. Repeatable; 0 ends that.",
)
max_jobs_option = click.option(
    "--max-jobs", type=click.IntRange(0, 2**31), metavar="N", help="Replace a process after N jobs (default 0: never)."
)


def _contents_text(declared: Declared) -> str:
    """Name the jobs, services and consumers, or count those of a kind whose names do not fit on a line."""
    kinds = {
        "job function": declared.functions,
        "service": [f"service {name}" for name in declared.services],
        "consumer": [f"consumer {one.name}" for one in declared.consumers],
    }
    parts = []
    for kind, names in kinds.items():
        listed = ", ".join(names)
        if len(listed) > NOTE_CHARACTERS_MAX:
            parts.append(plural(len(names), kind))
        elif names:
            parts.append(listed)
    return ", ".join(parts)


@verb("deploy")
@click.argument("module")
@click.option(
    "--directory",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
    metavar="DIR",
    help="Import MODULE from DIR and run it there (default: the current directory).",
)
@click.option(
    "--path",
    "paths",
    multiple=True,
    type=click.Path(path_type=Path),
    metavar="DIR",
    help="Add DIR to the module's import path, as PYTHONPATH does. Repeatable.",
)
@click.option(
    "--python",
    type=click.Path(exists=True, dir_okay=False, executable=True, path_type=Path),
    metavar="FILE",
    help="Run MODULE with this Python, in which zcluster must be installed (default: that of this command).",
)
@env_file_option
@expand_env_option
@click.option("--no-env-file", is_flag=True, help="Drop the environment file of the module's previous deploy.")
@click.option("--timeout", type=DURATION, default=60.0, metavar="TIME", help="Time limit of the start (default 60s).")
@workers_option
@max_jobs_option
@click.option("--grace", type=DURATION, metavar="TIME", help="Time for running work at down and restart (default 2s).")
@click.option("--foreground", is_flag=True, help="Run MODULE in this command until Ctrl-C, and record no deployment.")
@click.option("--reload", is_flag=True, help="Like --foreground, but start again whenever a source file changes.")
@pass_app
def deploy(
    app: App,
    module: str,
    directory: Path | None,
    paths: tuple[Path, ...],
    python: Path | None,
    env_file: Path | None,
    expand_env: bool | None,
    no_env_file: bool,
    timeout: float,
    workers: dict[str, int],
    max_jobs: int | None,
    grace: float | None,
    foreground: bool,
    reload: bool,
) -> None:
    """Keep the jobs, services and consumers of MODULE running, also after `down` and `up`. Deploy again for new code.

    MODULE is a name such as shop.app, or a .py file. It is imported from the current directory. If any part of it
    cannot start, the old code stays. Otherwise the work in hand finishes on the old code, and the rest runs on the new.

    The code gets the environment of `zcluster up`, not that of this command. --env-file adds to it; the file is read at
    each start. Later deploys of MODULE keep --env-file, --no-expand-env, --workers, --max-jobs and --grace.
    """
    from zcluster.admin.deploying.deploy import deploy as deploy_module
    from zcluster.admin.deploying.deploy import deployment_of, kept_env_file, unshared_variables
    from zcluster.system.deployments import Deployment

    if env_file is not None and no_env_file:
        raise click.UsageError("--env-file and --no-env-file contradict each other")
    if grace is not None and not 0 <= grace <= GRACE_S_MAX:
        raise click.UsageError("--grace must be a day at most")
    if foreground or reload:
        if grace is not None or click.get_current_context().get_parameter_source("timeout") is not DEFAULT:
            raise click.UsageError("--grace and --timeout have no effect in the foreground; leave them out")
        if directory or paths or python:
            raise click.UsageError("--directory, --path and --python do not work in the foreground; leave them out")
        _run_in_foreground(app, module, env_file, expand_env is not False, workers, max_jobs, reload)
        return
    cluster = app.running_cluster()
    cluster.control.refuse_old_release()
    previous = deployment_of(cluster, module)
    kept = previous or Deployment(module=module, directory="")
    if env_file is None and not no_env_file:
        env_file = kept_env_file(kept, directory or Path())
    if expand_env is None:
        expand_env = not kept.literal_env or env_file is None
    if env_file is None and (unshared := unshared_variables(cluster)):
        names = escape(shorten(", ".join(unshared), NOTE_CHARACTERS_MAX))
        app.say(f"The module does not get these variables of your shell; if it needs them, use --env-file: {names}")
    app.notice(f"   importing {module} …")
    runner = deploy_module(
        cluster,
        module,
        env_file=env_file,
        expand_env=expand_env,
        timeout=timeout,
        workers={queue: count for queue, count in (kept.workers | workers).items() if count},
        max_jobs=kept.max_jobs if max_jobs is None else max_jobs,
        grace=kept.grace_s if grace is None else grace,
        directory=directory,
        paths=paths,
        python=python,
        on_warning=lambda warning: app.say(escape(warning)),
    )
    app.emit({"cluster": cluster.name} | {field: runner[field] for field in DEPLOY_FIELDS})
    _announce(app, runner | {"expand_env": expand_env}, previous)


def _announce(app: App, runner: Mapping[str, Any], previous: Deployment | None) -> None:
    """Print what was deployed, and how it differs from the module's previous deployment."""
    import msgspec

    from zcluster.system.deployments import Declared

    declared = msgspec.convert(runner, Declared)
    app.say(escape(f"Deployed {runner['module']}: {_contents_text(declared)}"))
    if previous is not None:
        dropped = sorted(previous.declared.exclusive() - declared.exclusive())
        if dropped:
            app.say(escape(f"It no longer has: {', '.join(dropped)}"))
        if previous.directory != runner["directory"]:
            app.say(escape(f"It replaces the deploy from {previous.directory}"))
        python = runner["python"]
        if previous.python and previous.python != python:
            app.say(escape(f"It now runs on {python}, no longer on {previous.python}; --python chooses another"))
    if runner["env_file"] is not None:
        app.say(escape(f"Environment file: {runner['env_file']}"))
        file = Path(runner["env_file"])
        if previous and file.is_relative_to(previous.directory) and not file.is_relative_to(runner["directory"]):
            app.say("That file is in the previous deploy's directory; before you delete it, deploy with --env-file")
    settings = _settings_text(runner)
    if settings:
        app.say(escape(f"Settings: {settings}"))
    if is_temporary(runner["python"] or ""):
        app.say(f"warning: uv deletes the module's Python when `uv run` ends; deploy again from {LASTING}")
    if not runner["serving"]:
        app.say(f"Its job runner has not taken over yet; see: {app.command} status")


def _settings_text(runner: Mapping[str, Any]) -> str:
    """Return the options of a deployment that differ from their defaults."""
    from zcluster.system.deployments import GRACE_S

    options = [f"--workers {queue}={count}" for queue, count in runner["workers"].items()]
    if not runner["expand_env"]:
        options.append("--no-expand-env")
    if runner["max_jobs"]:
        options.append(f"--max-jobs {runner['max_jobs']}")
    if runner["grace_s"] != GRACE_S:
        options.append(f"--grace {runner['grace_s']:g}s")
    return " ".join(options)


@verb("run")
@click.argument("module")
@env_file_option
@expand_env_option
@workers_option
@max_jobs_option
@click.option("--reload", is_flag=True, help="Start again whenever a source file changes. For development.")
@pass_app
def run(
    app: App,
    module: str,
    env_file: Path | None,
    expand_env: bool | None,
    workers: dict[str, int],
    max_jobs: int | None,
    reload: bool,
) -> None:
    """Run MODULE with this command's environment, and show its output. The same as `deploy --foreground`.

    Ctrl-C or SIGTERM lets the work in hand finish. A second one interrupts it, and it runs again later. With --json,
    one object is printed whenever the module starts, and its output goes to standard error.
    """
    _run_in_foreground(app, module, env_file, expand_env is not False, workers, max_jobs, reload)


def _run_in_foreground(
    app: App,
    module: str,
    env_file: Path | None,
    expand_env: bool,
    workers: Mapping[str, int],
    max_jobs: int | None,
    reload: bool,
) -> None:
    """Run a module's job runner in this process until a signal. With `reload`, start again after each edit."""
    import msgspec

    from zcluster.admin.deploying import job_program, job_runner
    from zcluster.admin.deploying.job_environment import JobEnvironment
    from zcluster.admin.deploying.reload import Reloader
    from zcluster.apps.application import Application
    from zcluster.cli.shared.child_program import choose_cluster
    from zcluster.errors import Error, InvalidInput
    from zcluster.jobs.runner.job_runner import START_S

    environment = JobEnvironment(may_exec=app.owns_process)
    cluster = app.running_cluster()
    cluster.control.refuse_old_release()
    app.clear_transient()
    reloader = None
    if reload:
        reloader = Reloader([] if env_file is None else [os.path.abspath(env_file)])
    output = sys.stdout
    with redirect_stdout(sys.stderr if app.json else output), ExitStack() as opened:
        try:
            if env_file is not None:
                for warning in environment.use_file(env_file, expand=expand_env):
                    app.say(escape(warning))
            choose_cluster(os.environ, app, cluster)
            reserved = {queue: count for queue, count in workers.items() if count}
            contents, fork, warnings, _ = job_program.load(
                cluster.spec, module, reserved, max_jobs or 0, logs=not app.quiet
            )
            opened.callback(fork.close)
            runner = Application(opened.enter_context(cluster.connect()), contents, fork)
            runner.prepare()
            warnings += runner.backend_warnings()
        except Error as error:
            opened.close()
            text = f"{error}\n{job_runner.import_traceback(error)}".rstrip()
            if reloader is None:
                if isinstance(error, InvalidInput):
                    raise InvalidInput(text) from error.__cause__
                raise error from error.__cause__
            app.say(f"{escape_lines(text)}\nWaiting for a source file to change", verbatim=True)
            reloader.add_error(error)
            reloader.restart(reloader.wait())
        for warning in warnings:
            app.say(escape(warning))
        stop_signals = [signal.SIGINT, signal.SIGTERM]
        if signal.getsignal(signal.SIGHUP) != signal.SIG_IGN:  # nohup ignores it
            stop_signals.append(signal.SIGHUP)
        signals = job_runner.Signals(stop_signals)
        with runner:
            runner.start()
            runner.wait_ready(START_S)
            declared = runner.declared()
            with redirect_stdout(output):
                app.emit({"cluster": cluster.name, "module": contents.module.__name__} | msgspec.to_builtins(declared))
            app.say(escape(f"Running {_contents_text(declared)}. Press Ctrl-C to stop"))
            changed = _follow(app, runner, signals, reloader)
    if reloader is not None and changed:
        reloader.restart(changed)


def _follow(app: App, runner: Application, signals: Signals, reloader: Reloader | None) -> list[str]:
    """Wait until a signal or a change has ended the job runner. Return the changed files, unless there was a signal."""
    changed: list[str] = []

    def stop_at_a_change(reloader: Reloader) -> None:
        changed.extend(reloader.wait())
        app.say(escape(f"{changed[0]} has changed; starting again"))
        runner.stop(wait=False)

    if reloader is not None:
        threading.Thread(target=stop_at_a_change, args=(reloader,), name="zcluster-reload", daemon=True).start()
    is_signalled = False
    for _ in signals.until_end(runner):
        if is_signalled:
            runner.stop(wait=False)
            continue
        is_signalled = True
        threading.Thread(target=runner.drain, name="zcluster-drain", daemon=True).start()
        if runner.jobs is not None and runner.jobs.running:
            app.say(f"Waiting for {plural(runner.jobs.running, 'running job')}; press Ctrl-C again to interrupt")
        elif runner.parts:
            app.say("Waiting for the calls and batches in hand; press Ctrl-C again to interrupt")
    if is_signalled:
        return []
    return changed
