"""The `put` command, which stores a value."""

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

    Without VALUE, empty input is refused, as from `put KEY $UNSET` in a script. `-` and "" store an empty value.
    """
    what = "stored"
    data = b""
    if value is not None:
        data = value_bytes(value)
    elif sys.stdin is not None and not sys.stdin.isatty():
        app.notice("   reading the value from standard input …")
        data = value_bytes("-")
        what = f"stored {len(data):,} bytes of standard input"
    if value is None and not data:
        raise click.UsageError(
            f"VALUE is missing, so nothing was stored; pass it as an argument, or from a file: {app.command} put KEY "
            '< FILE. To store an empty value, pass "" or -'
        )
    with app.connect() as client:
        revision = client.kv.put(key, data, ttl=ttl, timeout=timeout)
    app.say(f"{what}, revision {revision}")
    app.emit({"key": key, "revision": revision})
