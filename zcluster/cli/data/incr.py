"""The `incr` command, which increments a stored number."""

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.values import key_argument, timeout_option


@verb("incr", context_settings=LITERAL)
@key_argument
@click.option("--by", type=int, default=1, metavar="N", help="Amount to add; may be negative (default 1).")
@click.option("--ttl", type=DURATION, metavar="TIME", help="Delete the key after this time; an existing ttl is kept.")
@timeout_option
@pass_app
def incr(app: App, key: str, by: int, ttl: float | None, timeout: float) -> None:
    """Increment the number under KEY, and print the result. A missing key counts as 0.

    \b
    zcluster incr requests/ada --ttl 1m      count requests for one minute from the first
    """
    with app.connect() as client:
        number = client.kv.increment(key, by, ttl=ttl, timeout=timeout)
    app.show(f"{number}")
    app.emit({"key": key, "number": number})
