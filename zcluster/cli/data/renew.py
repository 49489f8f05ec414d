"""The `renew` command, which restarts a key's time to live."""

import click

from zcluster.cli.main import LITERAL, verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.values import key_argument, not_found, timeout_option


@verb("renew", context_settings=LITERAL)
@key_argument
@click.option(
    "--ttl", type=DURATION, metavar="TIME", help="New ttl, counted from now (default: the key's current ttl)."
)
@timeout_option
@pass_app
def renew(app: App, key: str, ttl: float | None, timeout: float) -> None:
    """Restart the ttl of KEY, or set a new one, without changing its value; exit 9 if the key does not exist."""
    with app.connect() as client:
        renewed = client.kv.renew(key, ttl, timeout=timeout)
    app.emit({"key": key, "renewed": renewed})
    if not renewed:
        not_found(app, f"no key {key!r}")
    app.say("renewed")
