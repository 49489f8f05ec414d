"""The `slow` command, which delays a node's messages."""

import click

from zcluster.cli.faults.partition import for_option, persist_option, say_end
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector


@verb("slow")
@click.argument("selector", shell_complete=complete_selector)
@click.argument("delay", type=DURATION, metavar="DELAY")
@for_option
@persist_option
@pass_app
def slow(app: App, selector: str, delay: float, seconds: float | None, persist: bool) -> None:
    """Delay the messages between these nodes and their peers by DELAY (such as 50ms) each way; 0 ends the fault.

    Only traffic between replicas is delayed. Clients notice it through slower responses.

    A message between two slow nodes is delayed twice: after `slow all 50ms`, each takes 100 ms.
    """
    cluster = app.running_cluster()
    done = cluster.slow(selector, delay * 1000, seconds=seconds, persist=persist)
    names = " ".join(done["nodes"])
    app.say(f"slow by {delay * 1000:g} ms each way: {names}" if delay else f"no longer slow: {names}")
    if delay and len(done["nodes"]) > 1:
        app.say(f"a message between two of them is delayed twice, by {delay * 2000:g} ms in all")
    if delay:
        say_end(app, seconds)
    app.emit({"cluster": cluster.name, **done})
