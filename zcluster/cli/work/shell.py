"""The `shell` command, which opens a Python prompt that is connected to a cluster."""

import os
import sys
from types import ModuleType
from typing import Any, Final

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.child_program import choose_cluster

SCRIPT_BYTES_MAX: Final = 16 << 20


@verb("shell")
@pass_app
@click.pass_context
def shell(ctx: click.Context, app: App) -> None:
    """Open a Python prompt with `client`, `kv`, `submit` and `cluster` bound to this cluster.

    The prompt has tab completion and shares Python's history. Piped input is run as a script; exits 1 if it raises an
    exception.
    """
    from zcluster.system.user_modules import add_directory

    if app.json:
        raise click.UsageError("--json prints one object, so it cannot be used with a Python prompt")
    cluster = None if app.has_address else app.running_cluster()
    name = cluster.name if cluster else app.shown_name
    choose_cluster(os.environ, app, cluster)  # for zcluster.connect()
    add_directory("")
    # A module of its own in the place of ours: functions that are typed here travel by value, as from any script, and
    # completion looks there.
    main, before = ModuleType("__main__"), sys.modules["__main__"]
    with app.connect() as client:
        app.clear_transient()
        names = {"client": client, "kv": client.kv, "submit": client.submit, "cluster": cluster}
        vars(main).update(names)
        sys.modules["__main__"] = main
        try:
            if sys.stdin.isatty():
                _converse(
                    vars(main),
                    "" if app.quiet else f'{", ".join(names)}: cluster "{name}". Press Ctrl-D to exit.',
                )
            elif not _run(vars(main), _piped_script()):
                ctx.exit(1)
        finally:
            sys.modules["__main__"] = before


def _converse(namespace: dict[str, Any], greeting: str) -> None:
    """Run an interactive Python prompt in `namespace`, with Python's usual history and completion."""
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
