"""The `dashboard` command, which serves the web dashboard and opens it in a browser."""

import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.host import platform


@verb("dashboard")
@click.option(
    "--port", type=click.IntRange(0, 65535), default=0, metavar="N", help="Port to listen on (default: any free port)."
)
@click.option("--no-open", is_flag=True, help="Print the address without opening a browser.")
@click.option("--read-only", is_flag=True, help="Refuse every change: no faults, and no retrying or cancelling jobs.")
@click.option("--no-faults", is_flag=True, help="Allow the controls of jobs and queues, but none of nodes.")
@pass_app
def dashboard(app: App, port: int, no_open: bool, read_only: bool, no_faults: bool) -> None:
    """Show jobs, streams and actors in a browser, and in a second tab the nodes, tasks and buttons that inject faults.

    Runs until Ctrl-C, even while the cluster is stopped. The page is served only to this machine, and only at the full
    printed address, which contains a token. From another machine, run ssh -L PORT:127.0.0.1:PORT and open the same
    address.

    The server listens on 127.0.0.1, and rejects a foreign Host or Origin. Its /metrics requires a separate secret,
    which opens nothing else.
    """
    from zcluster.cli.dashboard.server import Dashboard
    from zcluster.cli.dashboard.view import Language
    from zcluster.cli.observe.events import sentence

    cluster = app.cluster()
    language = Language(app.command, sentence)
    with Dashboard(cluster, language, port, read_only, faults=not no_faults) as server:
        server.pulse.start()
        app.show(server.url)
        app.emit({"cluster": cluster.name, "url": server.url, "port": server.server_port})
        sys.stdout.flush()
        app.say("Press Ctrl-C to stop")
        with ExitStack() as pages:
            if not no_open and not app.json and platform.has_desktop():
                pages.enter_context(open_browser(server.url))
            server.serve_forever()


@contextmanager
def open_browser(url: str) -> Iterator[None]:
    """Open the URL through a file that only this user can read, since process arguments are visible to all users."""
    import webbrowser
    from tempfile import NamedTemporaryFile

    with NamedTemporaryFile("w", prefix="zcluster-", suffix=".html") as page:
        page.write(f'<!doctype html><meta http-equiv="refresh" content="0; url={url}">\n')
        page.flush()
        webbrowser.open(f"file://{page.name}")
        yield
