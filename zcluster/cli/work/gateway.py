"""The commands `gateway` and `tokens`."""

import logging

import click

from zcluster.base.text.escaping import escape
from zcluster.base.text.formatting import plain_table
from zcluster.base.text.log_records import stderr_handler
from zcluster.cli.main import VerbGroup, verb
from zcluster.cli.shared.app import NOT_FOUND, App, pass_app

PORT = 8750


@verb("gateway")
@click.option(
    "--port",
    type=click.IntRange(0, 65535),
    default=PORT,
    metavar="N",
    help=f"Port (default {PORT}); 0 picks a free one.",
)
@click.option("--host", default="127.0.0.1", metavar="ADDRESS", help="Address to listen on (default 127.0.0.1).")
@click.option("--kv", metavar="ADDRESS", help="With -c ray://…: the store, as its address or a cluster's name.")
@click.option("--streams", metavar="ADDRESS", help="Keep the streams in NATS JetStream, at nats://….")
@click.option("--receipts-bytes-max", metavar="SIZE", help="Budget of the receipts, in place of the cluster's setting.")
@click.option("--receipt-seconds", metavar="N", help="Retention of a receipt, in place of the cluster's setting.")
@click.option("--upload-bytes-max", metavar="SIZE", help="Largest upload, in place of the cluster's setting.")
@pass_app
def gateway(app: App, /, port: int, host: str, kv: str | None, streams: str | None, **settings: str | None) -> None:
    """Serve the store, streams, jobs and services over HTTP, until Ctrl-C.

    -c also takes an address such as postgresql://host/database. To have a cluster keep its gateway alive instead, run:
    zcluster up --gateway PORT
    """
    from zcluster.adapters import is_address
    from zcluster.api import connect
    from zcluster.cli.shared.settings import parse_value
    from zcluster.config import gateway_url
    from zcluster.gateway import SERVER_PACKAGES, require_packages

    require_packages(*SERVER_PACKAGES)
    from zcluster.gateway import server

    if not is_address(app.name):
        app.cluster().control.refuse_old_release()
    overrides = {name: parse_value(name, text) for name, text in settings.items() if text is not None}
    logging.basicConfig(handlers=[stderr_handler("%(asctime)s %(levelname)s %(message)s")])
    with connect(app.name, kv=kv, streams=streams) as client, server.listen(host, port) as listener:
        url = gateway_url(host, listener.getsockname()[1])

        def announce() -> None:
            app.show(url)
            app.emit({"url": url})
            app.say("The gateway runs until Ctrl-C. Requests need a token; see: zcluster tokens add --help")

        server.serve(client, listener, announce, **overrides)


@click.group("tokens", cls=VerbGroup, invoke_without_command=True)
@click.pass_context
def tokens(ctx: click.Context) -> None:
    """Manage the tokens of the HTTP gateway. Without a command, list them. -c also takes a store's address."""
    if ctx.invoked_subcommand is None:
        ctx.invoke(list_tokens)


@tokens.command("add")
@click.argument("name", metavar="NAME")
@click.option("--read", multiple=True, metavar="RIGHT", help="Allow reading this. May be repeated.")
@click.option("--write", multiple=True, metavar="RIGHT", help="Allow reading and writing this. May be repeated.")
@pass_app
def add_token(app: App, name: str, read: tuple[str, ...], write: tuple[str, ...]) -> None:
    """Create a token and print it. Only its hash is stored, so it cannot be shown again.

    A RIGHT is kv/PREFIX, streams/NAME, jobs/MODULE:FUNCTION or services/NAME. The last three may end in *.
    """
    from zcluster.api import connect
    from zcluster.gateway.tokens import add

    with connect(app.name) as client:
        token = add(client.kv, name, read=read, write=write)
    app.emit({"name": name, "token": token})
    app.show(token)


@tokens.command("list")
@pass_app
def list_tokens(app: App) -> None:
    """List the tokens and their rights."""
    from zcluster.api import connect
    from zcluster.gateway.tokens import Token, describe

    with connect(app.name) as client:
        stored = describe(client.kv)
    described = []
    rows = []
    for name, token in stored.items():
        if token is None:
            app.say(f"warning: the token {name!r} is damaged, and admits no request")
            token = Token(digest="", read=(), write=(), created_at=0)
        described.append({"name": name, "read": token.read, "write": token.write, "created_at": token.created_at})
        rows.append([escape(text) for text in (name, " ".join(token.read) or "-", " ".join(token.write) or "-")])
    app.emit({"tokens": described})
    if rows:
        app.show("\n".join(plain_table(("NAME", "READ", "WRITE"), rows)))
    else:
        app.explain(f"No tokens. To create one: {app.program} tokens add NAME --write kv/PREFIX")


@tokens.command("remove")
@click.argument("name", metavar="NAME")
@pass_app
@click.pass_context
def remove_token(ctx: click.Context, app: App, name: str) -> None:
    """Remove a token. This also ends its open event streams. Exit 9 if there is no such token."""
    from zcluster.api import connect
    from zcluster.gateway.tokens import remove

    with connect(app.name) as client:
        removed = remove(client.kv, name)
    app.emit({"name": name, "removed": removed})
    if not removed:
        app.error(f"there is no token {name!r}; see: {app.program} tokens list")
        ctx.exit(NOT_FOUND)
    app.say(f"removed the token {name}")
