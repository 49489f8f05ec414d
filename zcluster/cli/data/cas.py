"""The `cas` command, which compares and swaps a value."""

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import NOT_SWAPPED, App, pass_app
from zcluster.cli.shared.values import key_argument, timeout_option, value_bytes


@verb("cas", context_settings=LITERAL)
@key_argument
@click.argument("values", nargs=-1, metavar="[EXPECTED] [NEW]")
@click.option("--absent", is_flag=True, help="Instead of EXPECTED: require that the key does not exist.")
@click.option("--delete", "remove", is_flag=True, help="Instead of NEW: delete the key.")
@timeout_option
@pass_app
@click.pass_context
def cas(
    ctx: click.Context, app: App, key: str, values: tuple[str, ...], absent: bool, remove: bool, timeout: float
) -> None:
    """Set KEY to NEW if its current value is EXPECTED; otherwise change nothing and exit 6.

    \b
    zcluster cas lock --absent me        take it if it is free
    zcluster cas lock me you             hand it over
    zcluster cas lock you --delete       release it
    """
    wanted = 2 - absent - remove
    if len(values) != wanted:
        names = ["EXPECTED"] * (not absent) + ["NEW"] * (not remove)
        raise click.UsageError(
            f"cas takes KEY {' '.join(names)} here; {len(values)} given after KEY".replace("  ", " ")
        )
    if values.count("-") > 1:
        raise click.UsageError("only one value can come from standard input")
    data = [value_bytes(value) for value in values]
    expected = None if absent else data[0]
    new = None if remove else data[-1]
    with app.connect() as client:
        swapped = client.kv.cas(key, expected, new, timeout=timeout)
    app.emit({"key": key, "swapped": swapped})
    if not swapped:
        if not app.json:
            app.error(f"not swapped: {key!r} {'exists' if absent else 'has a different value or does not exist'}")
        ctx.exit(NOT_SWAPPED)
    app.say("deleted" if remove else "swapped")
