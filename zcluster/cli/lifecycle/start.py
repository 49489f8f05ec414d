"""The `start` command, which starts nodes that are down, with their data or without it."""

from __future__ import annotations

import time
from functools import partial
from typing import TYPE_CHECKING

import click

from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import nodes_argument
from zcluster.cli.shared.settings import warn_of_unused
from zcluster.errors import Conflict, Degraded, Error

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.config import ClusterSpec


@verb("start")
@nodes_argument
@click.option(
    "--wipe", is_flag=True, help="Erase the node's data first; it then copies the state from the other nodes."
)
@pass_app
def start(app: App, nodes: tuple[str, ...], wipe: bool) -> None:
    """Start nodes that are down, all by default. Running nodes are not affected.

    Use --wipe to replace a lost disk. The node's old replica is removed from the membership, its data is erased, and it
    rejoins under a new replica id. It votes again once it has caught up. The files of a node that has stopped because
    its history differs are set aside instead. A symbolic link to another disk is replaced by a plain directory.
    """
    selector = ",".join(nodes) or "all"
    cluster = app.running_cluster(f"{selector} to start")
    warn_of_unused(app)
    if wipe:
        _wipe(app, cluster, nodes)
    names = cluster.start(selector, wait=True)
    app.say(f"running: {' '.join(names)}")
    if wipe:
        app.say(f"{names[0]} is catching up and will then vote; wait for it: {app.command} wait --for healthy")
    app.emit({"cluster": cluster.name, "running": names, "wiped": names if wipe else []})


def _wipe(app: App, cluster: Cluster, nodes: tuple[str, ...]) -> None:
    """Erase the data of the one named node, after asking on a terminal. The caller starts the node."""
    names = {*cluster.nodes, *(f"n{i + 1}" for i in range(cluster.spec.settings.nodes))}  # one may just be being wiped
    if len(nodes) != 1 or nodes[0] not in names:
        raise click.UsageError(f"--wipe takes the name of one node: {', '.join(cluster.nodes)}")
    is_kept = nodes[0] in cluster.nodes and warn_of_kept_files(app, cluster.spec, nodes[0])
    app.confirm(f"{'Replace' if is_kept else 'Erase'} the data of {nodes[0]}?")
    began = time.monotonic()
    erase = partial(cluster.wipe, nodes[0], progress=lambda text: app.transient(f"   wiping {nodes[0]}: {text} …"))
    try:
        erase()
    except Conflict:  # `up --foreground` may be trying to start the node at this moment
        if not _fails_to_start(cluster, nodes[0]):
            raise
        erase()
    app.step(f"{nodes[0]} was wiped", "", time.monotonic() - began)


def warn_of_kept_files(app: App, spec: ClusterSpec, node: str) -> bool:
    """Say where a node's files remain after its wipe or removal, if they do. Return whether they do."""
    from zcluster.system.node_data import place_of_kept_files

    directory, place = spec.data_directory(node), place_of_kept_files(spec, node)
    if directory.is_symlink():
        app.warn(
            f"{directory} is a symbolic link, and only the link is removed: the old files remain in {place}, and a "
            f"new {node} gets a plain directory on the cluster's own disk"
        )
    elif place is not None:
        app.warn(f"the cluster gives up the writes that only {node} has; the files of {node} are kept in {place}")
    return place is not None


def _fails_to_start(cluster: Cluster, node: str) -> bool:
    """Wait for the outcome of a node's start, and return whether it has failed."""
    from zcluster.admin.readiness import wait_ready

    try:
        wait_ready(cluster, node)
    except Error as error:
        return isinstance(error, Degraded)
    return False
