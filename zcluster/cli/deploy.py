"""The commands that start and stop job runners: `jobs deploy`, `jobs undeploy` and `jobs run`."""

from __future__ import annotations

import os
import signal
import sys
from collections.abc import Sequence
from contextlib import redirect_stdout
from pathlib import Path
from typing import Final

import click

from zcluster.cli.app import App, pass_app
from zcluster.cli.arguments import DURATION
from zcluster.cli.main import verb
from zcluster.escaping import escape
from zcluster.formatting import plural, shorten

NOTE_CHARACTERS_MAX: Final = 100
DEPLOY_FIELDS: Final = (
    *("module", "functions", "retiring", "serving"),
    *("name", "pid", "state", "directory", "env_file", "deployed_ms"),
)

env_file_option = click.option(
    "--env-file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Add the NAME=value lines of FILE to the jobs' environment.",
)


def _functions_text(functions: Sequence[str]) -> str:
    """Name the functions, or count them if the names do not fit on a line."""
    names = ", ".join(functions)
    return names if len(names) <= NOTE_CHARACTERS_MAX else plural(len(functions), "job function")


@verb("deploy")
@click.argument("module")
@env_file_option
@click.option("--no-env-file", is_flag=True, help="Drop the environment file of the module's previous deploy.")
@click.option("--timeout", type=DURATION, default=60.0, metavar="TIME", help="Time limit of the import (default 60s).")
@pass_app
def deploy(app: App, module: str, env_file: Path | None, no_env_file: bool, timeout: float) -> None:
    """Keep a job runner for MODULE alive, also after `down` and `up`. Deploy again to switch to new code.

    MODULE is a name such as shop.jobs, or a .py file. It is imported from the current directory. If the import fails,
    the old job runner stays. Otherwise running jobs finish on the old code, and all others run on the new code.

    Jobs get the environment of `zcluster up`, not that of this command. --env-file adds to it; the file is read at each
    start of the job runner, and later deploys of MODULE keep it.
    """
    from zcluster.admin.deploy import deploy as deploy_module
    from zcluster.admin.deploy import deployment_of, unshared_variables

    if env_file is not None and no_env_file:
        raise click.UsageError("--env-file and --no-env-file contradict each other")
    cluster = app.running_cluster()
    app.require_workers(cluster, "jobs")
    previous = deployment_of(cluster, module)
    if env_file is None and not no_env_file and previous is not None and previous.env_file is not None:
        env_file = Path(previous.env_file)
    if env_file is None and (unshared := unshared_variables(cluster)):
        names = escape(shorten(", ".join(unshared), NOTE_CHARACTERS_MAX))
        app.say(f"Jobs do not get these variables of your shell; if they need them, use --env-file: {names}")
    app.notice(f"   importing {module} …")
    runner = deploy_module(cluster, module, env_file=env_file, timeout=timeout)
    app.emit({"cluster": cluster.name} | {field: runner[field] for field in DEPLOY_FIELDS})
    app.say(escape(f"Deployed {runner['module']}: {_functions_text(runner['functions'])}"))
    if previous is not None and previous.directory != runner["directory"]:
        app.say(escape(f"It replaces the deploy from {previous.directory}"))
    if env_file is not None:
        app.say(escape(f"Environment file: {runner['env_file']}"))
    if not runner["serving"]:
        app.say(f"Its job runner has not taken over yet; see: {app.command} status")


@verb("undeploy")
@click.argument("modules", nargs=-1, metavar="[MODULE]...")
@pass_app
def undeploy(app: App, modules: tuple[str, ...]) -> None:
    """Stop the job runners of these modules (default: all), even in a stopped cluster.

    Running jobs finish. Waiting jobs stay in the store until their module is deployed again.
    """
    from zcluster.admin.deploy import undeploy as undeploy_modules

    cluster = app.cluster()
    app.notice("   waiting for the job runners to hand over …")
    undeployed = undeploy_modules(cluster, modules)
    app.emit({"cluster": cluster.name, "undeployed": undeployed})
    app.say(escape(f"Undeployed {', '.join(undeployed)}") if undeployed else "Nothing was deployed")


@verb("run")
@click.argument("module")
@env_file_option
@pass_app
def run(app: App, module: str, env_file: Path | None) -> None:
    """Run the jobs of MODULE in the foreground, with this command's environment, and show their output.

    Ctrl-C or SIGTERM lets the running jobs finish. A second one interrupts them, and they run again later. With --json,
    one object is printed once the job runner has started, and the jobs' output goes to standard error.
    """
    from zcluster.admin import job_runner
    from zcluster.cli.tasks import choose_cluster
    from zcluster.errors import InvalidInput

    cluster = app.running_cluster()
    app.require_workers(cluster, "jobs")
    app.clear_transient()
    if env_file is not None:
        job_runner.use_env_file(env_file)
    choose_cluster(os.environ, app, cluster)
    output = sys.stdout
    with redirect_stdout(sys.stderr if app.json else output):
        try:
            imported, functions = job_runner.import_jobs(module)
        except InvalidInput as error:
            raise InvalidInput(f"{error}\n{job_runner.import_traceback(error)}".rstrip()) from error
        if not app.quiet:
            job_runner.log_to_stderr()
        ignored = signal.getsignal(signal.SIGHUP) == signal.SIG_IGN  # by nohup
        signals = job_runner.Signals([signal.SIGINT, signal.SIGTERM, *([] if ignored else [signal.SIGHUP])])
        with cluster.connect() as client, client.jobs.run(imported) as runner:
            with redirect_stdout(output):
                app.emit({"cluster": cluster.name, "module": imported.__name__, "functions": functions})
            app.say(escape(f"Running {_functions_text(functions)}. Press Ctrl-C to stop"))
            for earlier, _ in enumerate(signals.until_end(runner)):
                if earlier:
                    runner.stop(wait=False)
                    continue
                runner.drain()
                if runner.running:
                    app.say(f"Waiting for {plural(runner.running, 'running job')}; press Ctrl-C again to interrupt")
