"""`--workers auto`: fit the number of workers to the cores that this process may use."""

import math
from typing import Final, Literal

import click

from zcluster.cli.shared.app import App

AUTO: Final = "auto"
WorkerCount = int | Literal["auto"]


def parse_workers(text: str) -> WorkerCount:
    if text == AUTO:
        return AUTO
    try:
        return int(text)
    except ValueError:
        raise click.BadParameter(f"{text!r} is neither a whole number nor {AUTO}") from None


def workers_per_node(nodes: int) -> int:
    """Return the fewest workers per node that leave no core unused, as far as a node can have them."""
    from zcluster.config import WORKERS_MAX
    from zcluster.system.processors import usable_processors

    share = usable_processors() / max(1, nodes)
    return min(math.ceil(share), WORKERS_MAX)


def tell_of_unused_cores(app: App, workers: int) -> None:
    """Name `--workers auto` if that many workers leave most cores unused."""
    from zcluster.system.processors import usable_processors

    cores = usable_processors()
    if cores > 2 * workers:
        app.say(f"tasks can use {workers} of {cores} cores; for more workers: {app.command} scale --workers {AUTO}")
