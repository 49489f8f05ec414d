"""The `scale` command, which changes the number of nodes or workers of a running cluster."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from zcluster.base.text.formatting import plural
from zcluster.cli.lifecycle.start import warn_of_kept_files
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION
from zcluster.cli.shared.cores import WorkerCount, parse_workers, workers_per_node

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.admin.status.records import ActorStatus
    from zcluster.base.problems import ChangeStep


@verb("scale")
@click.argument("nodes", type=int, metavar="[N]", required=False)
@click.option(
    "-w",
    "--workers",
    type=parse_workers,
    metavar="N",
    help="Workers per node, 0 to 64 (default: unchanged); auto: one for each usable core, spread over the nodes.",
)
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    metavar="TIME",
    help="Exit 7 after this time (default 60s, plus the time that running tasks and copying data need).",
)
@pass_app
def scale(app: App, nodes: int | None, workers: WorkerCount | None, timeout: float | None) -> None:
    """Change the number of nodes to N (1 to 9), the workers per node, or both. The cluster stays available.

    New nodes vote once they have caught up. The nodes and workers with the highest numbers are removed: the workers
    finish their running tasks, and then a node's data is deleted. A task that takes longer than 30 s is rerun on
    another worker, unless it must not run twice; such a task may take as long as it needs. If you interrupt the
    command, the change continues; to undo it, scale back. The new counts also hold after `down` and `up`. To replace a
    dead node, use `start NODE --wipe` instead.

    A task that is rerun because its worker was removed uses up no attempt or retry. An actor on a removed worker ends,
    unless it has `restarts`. The command first names the actors that it will affect.

    Changing only the workers needs no quorum. `--workers auto` counts only the cores that this command's affinity mask
    and cgroup quota allow.
    """
    if nodes is None and workers is None:
        raise click.UsageError("give a number of nodes, --workers N, or both")
    cluster = app.running_cluster()
    from zcluster.admin.directory import scale_arguments
    from zcluster.base.problems import FINISHING_STEPS, steps_text, text

    if isinstance(workers, str):
        workers = workers_per_node(cluster.spec.settings.nodes if nodes is None else nodes)
    if nodes is not None and 0 < nodes < len(cluster.staying):
        _warn_of_shrinking(app, cluster, nodes)
    confirm_evictions(app, cluster, nodes, workers)
    nodes_before = len(cluster.nodes)
    workers_before = cluster.spec.settings.workers
    began = time.monotonic()
    changes = []
    if nodes is not None:
        changes.append(f"{nodes_before} → {plural(nodes, 'node')}")
    if workers is not None:
        changes.append(f"{workers_before} → {plural(workers, 'worker')} per node")
    change = ", ".join(changes)
    told: set[str] = set()

    def tell(steps: tuple[ChangeStep, ...]) -> None:
        app.transient(f"   {change}: {steps_text(steps)} …")
        tasks = [step for step in steps if step.code in FINISHING_STEPS and text(step) not in told]
        if tasks and not app.animates():  # that may take long
            told.update(map(text, tasks))
            app.say(f"waiting: {steps_text(tasks)}")

    app.transient(f"   {change} …")
    try:
        done = cluster.scale(nodes, workers=workers, timeout=timeout, on_steps=tell)
    except KeyboardInterrupt:
        app.clear_transient()
        undo = scale_arguments(None if nodes is None else nodes_before, None if workers is None else workers_before)
        app.say(f"interrupted; the change continues: {app.command} status. To undo it: {app.command} scale {undo}")
        raise
    seconds = time.monotonic() - began
    names = " ".join(done["nodes"])
    if done["changed"]:
        app.step(change, names if workers is None else f"{workers * len(done['nodes'])} in total on {names}", seconds)
        for name in done["absent"]:
            app.say(f"{name} is down; it joins when it is started: {app.command} start {name}")
    else:
        app.clear_transient()
        each = "" if workers is None else f" with {plural(workers, 'worker')} per node"
        app.say(f"Already at {plural(len(done['nodes']), 'node')}{each}: {names}")
    app.emit({"cluster": cluster.name, **done, "seconds": round(seconds, 3)})


def _warn_of_shrinking(app: App, cluster: Cluster, count: int) -> None:
    """Warn if nodes that are down will remain, or if a removed node leaves its files behind."""
    from zcluster.consensus.quorum import service_quorum_size

    names = cluster.staying
    removed = names[count:]
    for name in removed:
        warn_of_kept_files(app, cluster.spec, name)
    down = [node.name for node in cluster.describe().nodes if node.down is not None and node.name in names[:count]]
    if not down:
        return
    spare = count - len(down) - service_quorum_size(count, cluster.spec.settings.accept_quorum)
    outlook = f"the cluster will survive {plural(spare, 'more failure')}" if spare >= 0 else "too few for a quorum"
    app.warn(
        f"{', '.join(down)} {'is' if len(down) == 1 else 'are'} down and will remain, because scale removes the "
        f"highest numbers: {', '.join(removed)}. Then {count - len(down)} of {plural(count, 'node')} will run: "
        f"{outlook}. To replace a node: {app.command} start {down[0]} --wipe"
    )


def confirm_evictions(app: App, cluster: Cluster, nodes: int | None, workers: int | None) -> None:
    """Name the actors and replicas whose workers are about to be removed, and ask on a terminal.

    Raises:
        click.Abort: The user has declined.
    """
    from zcluster.admin.status import overview
    from zcluster.base.text.escaping import escape
    from zcluster.config import make_settings

    settings = cluster.spec.settings
    kept = make_settings(
        nodes=settings.nodes if nodes is None else nodes, workers=settings.workers if workers is None else workers
    )
    staying = {None, *(f"n{node + 1}.w{index + 1}" for node in range(kept.nodes) for index in range(kept.workers))}
    evicted = [actor for actor in overview.actors(cluster.directory) if actor.worker not in staying]
    for actor in evicted:
        app.say(escape(_describe_eviction(actor, has_workers=kept.workers > 0)))
    if evicted:
        app.confirm(f"Lose the state of {plural(len(evicted), 'actor')}?")


def _describe_eviction(actor: ActorStatus, *, has_workers: bool) -> str:
    """Say what becomes of an actor or a service's replica. `has_workers`: some workers remain after the change."""
    place = "on another worker"
    if not has_workers:
        place = "once the cluster has workers"
    if actor.service:
        return f"the replica of the service {actor.service} on {actor.worker} is replaced {place}"
    subject = f"the actor {actor.name or actor.id} on {actor.worker}"
    if actor.restarts_max:
        return f"{subject} is constructed again {place}"
    return f"{subject} ends, since it has no restarts"
