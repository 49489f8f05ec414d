"""The `put` command, which stores a value."""

from __future__ import annotations

import sys

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.values import key_argument, timeout_option, value_bytes


@verb("put", context_settings=LITERAL)
@key_argument
@click.argument("value", required=False)
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="Delete the key after this time (10m, 1d), unless it is put again."
)
@timeout_option
@pass_app
def put(app: App, key: str, value: str | None, ttl: float | None, timeout: float) -> None:
    """Store VALUE under KEY, and wait until a majority (or accept quorum) has it on disk.

    \b
    zcluster put greeting hello
    zcluster put picture < cat.png       without VALUE, or with `-`: standard input
    """
    what = "stored"
    if value is None:
        if sys.stdin is None or sys.stdin.isatty():
            raise click.UsageError(
                f"VALUE is missing; pass it as an argument or from a file: {app.command} put KEY < FILE"
            )
        app.notice("   reading the value from standard input …")
        value = "-"
        what = "stored {:,} bytes of standard input"
    data = value_bytes(value)
    with app.connect() as client:
        revision = client.kv.put(key, data, ttl=ttl, timeout=timeout)
    app.say(f"{what.format(len(data))}, revision {revision}")
    app.emit({"key": key, "revision": revision})
