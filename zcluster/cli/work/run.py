"""The `run` command, which runs a script against a cluster."""

import os
import sys
from pathlib import Path

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.child_program import Program, choose_cluster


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

    cluster = None if app.has_address else app.running_cluster()
    if not Path(script).is_file():
        raise InvalidInput(f"there is no script {script}")
    environment = dict(os.environ)
    choose_cluster(environment, app, cluster)
    app.clear_transient()  # the terminal is the script's now
    code = Program([sys.executable, script, *arguments], environment, output=2 if app.json else None).wait()
    app.emit({"cluster": cluster.name if cluster else app.shown_name, "script": script, "exit_code": code})
    ctx.exit(code)
