"""Commands that start, stop and change clusters: up, down, stop, start, restart, scale, transfer, ls, wait."""

from __future__ import annotations

import os
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

import click

from zcluster.cli.app import App, pass_app
from zcluster.cli.arguments import DURATION, complete_selector, nodes_argument, quota_option
from zcluster.cli.foreground import run_in_foreground
from zcluster.cli.main import verb
from zcluster.cli.settings import gather, warn_of_misspelt_variables, warn_of_unused
from zcluster.text import engine_words as words
from zcluster.text.formatting import plain_table, plural, size_text

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster
    from zcluster.base.problems import ChangeStep

SETTING_FLAGS: Final = (
    "nodes",
    "workers",
    "engine",
    "accept_quorum",
    "durability",
    "balance",
    "transport",
    "group",
    "preferred_leader",
    "quota_bytes",
    "gateway",
    "gateway_host",
)
SERVICE_VARIABLES: Final = ("INVOCATION_ID", "NOTIFY_SOCKET", "SUPERVISOR_ENABLED")
"""systemd and supervisord set these for a service."""


@verb("up")
@click.option("-n", "--nodes", type=int, metavar="N", help="Number of nodes (default 3).")
@click.option("-w", "--workers", type=int, metavar="N", help="Workers per node (default 1).")
@click.option("--engine", metavar="NAME", help="Consensus protocol: raft (default) or paxos.")
@click.option(
    "--accept-quorum",
    type=int,
    metavar="N",
    help="Paxos only: number of nodes that must accept a write (default: a majority).",
)
@click.option(
    "--durability", metavar="MODE", help="When writes are synced to disk: fsync (default), interval:10ms, none."
)
@click.option(
    "--balance",
    metavar="POLICY",
    help="How tasks are spread over workers: round_robin (default), random, least_loaded, power_of_two, or your own "
    "module:function.",
)
@click.option("--transport", metavar="KIND", help="Socket type: ipc (default), tcp.")
@click.option(
    "--group",
    metavar="GROUP",
    help="Unix group, by name or number, whose members may connect. They can run code as you (default: none).",
)
@click.option(
    "--preferred-leader", metavar="NODE", help="Node that takes the leadership whenever it can (default: none)."
)
@quota_option
@click.option("--gateway", type=int, metavar="PORT", help="Keep an HTTP gateway alive on this port; 0 switches it off.")
@click.option("--gateway-host", metavar="ADDRESS", help="Address on which the gateway listens (default 127.0.0.1).")
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready (default 30s).",
)
@click.option(
    "-f",
    "--foreground",
    is_flag=True,
    help="Stay in the foreground and show the logs. Ctrl-C stops the cluster; a second Ctrl-C kills it.",
)
@click.option(
    "--config",
    "config_file",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Read settings from FILE instead of ./zcluster.toml.",
)
@pass_app
def up(app: App, /, wait_s: float, foreground: bool, config_file: Path | None, **flags: Any) -> None:
    """Start a cluster, unless it is already running, and wait until it is ready.

    On a running cluster, `up` starts the nodes that were killed or stopped and resumes paused ones. If the flags
    differ from the cluster's settings, it shows the difference and exits 6. A new cluster also gets settings from
    ZCLUSTER_<SETTING>, ./zcluster.toml and $XDG_CONFIG_HOME/zcluster/config.toml (see: zcluster config show --origin).
    An existing cluster keeps its own, with a warning where they differ; to change one: zcluster config set.

    With --foreground the exit code is 0 after `down` or SIGTERM, and 3 if the cluster crashed.
    """

    def start() -> Cluster:
        given, unused = _settings(app, flags, config_file)
        return _start(app, given, unused, wait_s, foreground)

    if foreground:
        from zcluster.api import find_directory
        from zcluster.system.guests import require_owner

        require_owner(find_directory(app.name).absolute(), "run it in the foreground")
        run_in_foreground(app, start)
        return
    try:
        start()
    except KeyboardInterrupt:
        app.clear_transient()
        app.say(f"interrupted; processes that were started keep running: {app.command} status, {app.command} down")
        raise


def _start(app: App, given: dict[str, Any], unused: list[str], wait_s: float, foreground: bool) -> Cluster:
    """Start the cluster unless it is running, and print the steps and the summary."""
    began = time.monotonic()
    app.transient(f'   starting cluster "{app.name}" …')
    from zcluster.admin import lifecycle

    cluster, report = lifecycle.up(app.name, given, wait_s, StepReporter(app))
    if "balance" not in given and not report["already_running"]:
        _warn_of_lost_policy(app, cluster)
    if not report["already_running"]:
        _tell_of_group(app, cluster)
    app.emit({**report, "unused_settings": unused})
    show_ending(app, cluster, report, time.monotonic() - began, foreground)
    return cluster


def _tell_of_group(app: App, cluster: Cluster) -> None:
    """Say who is admitted, and warn if a directory above the cluster keeps them out."""
    from zcluster.base.permissions import closed_parent

    spec = cluster.spec
    group = spec.settings.group
    if not group:
        return
    app.say(f"the members of group {group} may connect, and can run code as this user")
    closed = closed_parent(spec.path, group) or closed_parent(Path(spec.socket_directory), group)
    if closed:
        app.say(f"warning: they may not enter {closed}; change its mode, or move ZCLUSTER_HOME out of it")


def _warn_of_lost_policy(app: App, cluster: Cluster) -> None:
    """Warn if a user's balancing policy from an earlier start can no longer be imported."""
    from zcluster.config import BALANCERS, FALLBACK_BALANCE
    from zcluster.errors import InvalidInput

    spec = cluster.spec
    if spec.settings.balance in BALANCERS:
        return
    from zcluster.tasks.balancing import check_policy

    try:
        check_policy(spec.settings.balance, spec.balance_paths)
    except InvalidInput as error:
        app.say(f"warning: {error}. {FALLBACK_BALANCE} places the tasks instead; see: {app.command} status")


def _settings(app: App, flags: dict[str, Any], config_file: Path | None) -> tuple[dict[str, Any], list[str]]:
    """Return the settings for `lifecycle.up`, and the names of those that it does not get although they differ.

    A new cluster gets all settings, and an existing one only the explicit ones.
    """
    from zcluster.api import find_directory

    found = gather({name: flags[name] for name in SETTING_FLAGS}, config_file=config_file)
    warn_of_misspelt_variables(app)
    exists = os.path.exists(find_directory(app.name) / "cluster.json")
    given = {key: sourced.value for key, sourced in found.items() if sourced.explicit or not exists}
    return given, warn_of_unused(app, found, overridden=given)


class StepReporter:
    """The progress callback of `lifecycle.up`. It prints a line for each step: nodes, leader, workers."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._found = False

    def __call__(self, event: str, facts: dict[str, Any]) -> None:
        app = self._app
        seconds = facts.get("seconds")
        if event == "found":
            self._found = True
            app.transient(f'   cluster "{app.name}" is running; waiting until it is ready …')
        elif event == "nodes":
            nodes = facts["nodes"]
            done = "up" if self._found else "started"
            app.step(f"{plural(len(nodes), 'node')} {done}", " ".join(nodes), seconds)
        elif event == "leader":
            done = "there" if self._found else "elected"
            engine = facts.get("engine", words.RAFT)
            which = f"{facts['leader']}, {words.term_phrase(engine, facts['term'])}"
            app.step(f"{words.leader_word(engine)} {done}", which, seconds)
        elif event == "workers":
            count = facts["workers"]
            app.step(f"router + {plural(count, 'worker')} ready" if count else "router ready", "", seconds)


def show_ending(app: App, cluster: Cluster, report: dict[str, Any], seconds: float, foreground: bool = False) -> None:
    """Print the summary of `up`, with next steps that can be pasted."""
    app.clear_transient()
    if app.quiet:
        return
    engine = report["engine"]
    if report["accept_quorum"]:
        engine += f" · accept quorum {report['accept_quorum']}"
    engine += f" · durability {report['durability']}"
    if report["already_running"]:
        done = (("started", "started again"), ("resumed", "resumed"))
        changes = [f"{' '.join(report[key])} {what}" for key, what in done if report[key]]
        if report["gateway_changed"]:
            changes.append("its gateway was changed")
        what = f"was running; {', '.join(changes)}" if changes else "is already running; nothing changed"
        app.show(f'Cluster "{cluster.name}" {what}   {engine}')
    else:
        app.show(f'Cluster "{cluster.name}" is ready in {seconds:.1f}s   {engine}')
    argument = "" if app.name == "default" else f'"{app.name}"'
    app.show(f"\n  Python     from zcluster import connect; client = connect({argument})")
    if report.get("gateway") is not None:
        app.show(f"  HTTP       {report['gateway']['error'] or report['gateway']['url']}")
    app.show(f"  Data       {_short(report['directory'])}   (kept on down)")
    if foreground or _is_in_service(cluster):
        app.show(f"\nSee:  {app.command} status")
        return
    whom = words.leader_word(report["engine"])
    app.show(f"\nTry:  {app.command} kill {whom} && {app.command} status\nStop: {app.command} down")


def _is_in_service(cluster: Cluster) -> bool:
    """Return whether a service manager runs this command, or the cluster has a deployed application."""
    from zcluster.system import deployments

    is_managed = not sys.stdout.isatty() and any(name in os.environ for name in SERVICE_VARIABLES)
    return is_managed or bool(deployments.read_valid(cluster.directory))


def _short(path: str) -> str:
    """Abbreviate the user's home directory as `~`."""
    home = os.path.expanduser("~")
    if home != "/" and path.startswith(home + "/"):
        return "~" + path.removeprefix(home)
    return path


@verb("down")
@click.option("--purge", is_flag=True, help="Also remove the cluster's data.")
@click.option("--all", "every", is_flag=True, help="Stop all clusters; with --purge, also remove the stopped ones.")
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Time for a clean stop before SIGKILL (default 10s).",
)
@pass_app
@click.pass_context
def down(ctx: click.Context, app: App, purge: bool, every: bool, timeout: float) -> None:
    """Stop a cluster and keep its data. It is not an error if the cluster is not running."""
    from zcluster.admin import lifecycle
    from zcluster.api import find_directory
    from zcluster.errors import Error, InvalidInput

    if every and app.cluster_given is not None:
        raise InvalidInput("--all and -c contradict each other")
    names = [app.name]
    if every:
        names = [c["cluster"] for c in lifecycle.clusters() if purge or c["running"]]
    doomed = [name for name in names if purge and find_directory(name).exists()]
    if doomed:
        app.confirm(f"Remove {', '.join(doomed)} and all data?")
    done: list[dict[str, Any]] = []
    failed: Error | None = None
    for name in names:
        app.transient(f"   stopping {name} …")
        existed = find_directory(name).exists()
        try:
            ran = lifecycle.down(name, timeout, purge=purge)
        except Error as error:
            if not every:
                raise
            app.clear_transient()
            app.error(f"{name}: {error}")  # and on to the others
            failed = failed or error
            done.append({"cluster": name, "error": {"type": type(error).__name__, "message": str(error)}})
            continue
        app.clear_transient()
        done.append({"cluster": name, "was_running": ran, "purged": purge and existed})
        app.say(f'Cluster "{name}" {_result_text(ran=ran, existed=existed, purge=purge)}')
    if every and not names:
        app.say("There is no cluster" if purge else "No cluster is running")
    app.emit({"clusters": done} if every else done[0])
    if failed is not None:
        ctx.exit(failed.exit_code)


def _result_text(*, ran: bool, existed: bool, purge: bool) -> str:
    """Say what `down` has done to a cluster and its data."""
    if ran:
        text = "stopped"
    elif existed:
        text = "was not running"
    else:
        text = "does not exist"
    if purge and existed:
        return f"{text}; its data was removed"
    if ran:
        return f"{text}; its data is kept"
    return text


@verb("stop")
@nodes_argument
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Time for a clean stop before SIGKILL (default 10s).",
)
@pass_app
def stop(app: App, nodes: tuple[str, ...], timeout: float) -> None:
    """Stop nodes cleanly, all by default; they stay down until `start`."""
    selector = ",".join(nodes) or "all"
    cluster = app.running_cluster(f"{selector} to stop")
    names = cluster.stop(selector, timeout=timeout)
    down = [name for name in names if name in cluster.nodes]  # the others are restarted at once
    message = f"stopped {' '.join(names)}"
    if down:
        message += f"; start again: {app.command} start"
        if len(down) != len(cluster.nodes):
            message += f" {' '.join(down)}"
    app.say(message)
    if any(name.startswith("jobs.") for name in names):
        app.say(f"the supervisor starts job runners again at once; to keep them stopped: {app.command} jobs undeploy")
    app.emit({"cluster": cluster.name, "stopped": names})


@verb("start")
@nodes_argument
@click.option(
    "--wipe", is_flag=True, help="Erase the node's data first; it then copies the state from the other nodes."
)
@pass_app
def start(app: App, nodes: tuple[str, ...], wipe: bool) -> None:
    """Start nodes that are down, all by default. Running nodes are not affected.

    Use --wipe to replace a lost disk. The node's old replica is removed from the membership, its data is erased, and it
    rejoins under a new replica id. It votes again once it has caught up.
    """
    selector = ",".join(nodes) or "all"
    cluster = app.running_cluster(f"{selector} to start")
    warn_of_unused(app)
    if wipe:
        _wipe(app, cluster, nodes)
    names = cluster.start(selector)
    app.say(f"running: {' '.join(names)}")
    if wipe:
        app.say(f"{names[0]} is catching up and will then vote; wait for it: {app.command} wait --for healthy")
    app.emit({"cluster": cluster.name, "running": names, "wiped": names if wipe else []})


def _wipe(app: App, cluster: Cluster, nodes: tuple[str, ...]) -> None:
    names = {*cluster.nodes, *(f"n{i + 1}" for i in range(cluster.spec.settings.nodes))}  # one may just be being wiped
    if len(nodes) != 1 or nodes[0] not in names:
        raise click.UsageError(f"--wipe takes the name of one node: {', '.join(cluster.nodes)}")
    app.confirm(f"Erase the data of {nodes[0]}?")
    began = time.monotonic()
    cluster.wipe(nodes[0], progress=lambda text: app.transient(f"   wiping {nodes[0]}: {text} …"))
    app.step(f"{nodes[0]} was wiped", "", time.monotonic() - began)


@verb("scale")
@click.argument("nodes", type=int, metavar="[N]", required=False)
@click.option("-w", "--workers", type=int, metavar="N", help="Workers per node, 0 to 64 (default: unchanged).")
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    metavar="TIME",
    help="Exit 7 after this time (default 60s, plus the time that running tasks need).",
)
@pass_app
def scale(app: App, nodes: int | None, workers: int | None, timeout: float | None) -> None:
    """Change the number of nodes to N (1 to 9), the workers per node, or both. The cluster stays available.

    New nodes vote once they have caught up. The nodes and workers with the highest numbers are removed: the workers
    finish their running tasks, and then a node's data is deleted. A task that takes longer than 30 s is rerun on
    another worker, unless it must not run twice; such a task may take as long as it needs. If you interrupt the
    command, the change continues; to undo it, scale back. The new counts also hold after `down` and `up`.
    """
    if nodes is None and workers is None:
        raise click.UsageError("give a number of nodes, --workers N, or both")
    cluster = app.running_cluster()
    from zcluster.admin.directory import scale_arguments
    from zcluster.base.problems import text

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
        app.transient(f"   {change}: {'; '.join(map(text, steps))} …")
        tasks = {text(step) for step in steps if step.code in ("finishing_task", "finishing_once")} - told
        if tasks and not app.animates():  # that may take long
            told.update(tasks)
            app.say(f"waiting: {'; '.join(sorted(tasks))}")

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


def confirm_evictions(app: App, cluster: Cluster, nodes: int | None, workers: int | None) -> None:
    """Name the actors whose workers are about to be removed, and ask on a terminal.

    Raises:
        click.Abort: The user has declined.
    """
    from zcluster.config import make_settings
    from zcluster.status import overview
    from zcluster.text.escaping import escape

    settings = cluster.spec.settings
    kept = make_settings(
        nodes=settings.nodes if nodes is None else nodes, workers=settings.workers if workers is None else workers
    )
    staying = {None, *(f"n{node + 1}.w{index + 1}" for node in range(kept.nodes) for index in range(kept.workers))}
    evicted = [actor for actor in overview.actors(cluster.directory) if actor.worker not in staying]
    for actor in evicted:
        fate = "is constructed again on another worker" if actor.restarts_max else "ends, since it has no restarts"
        app.say(escape(f"the actor {actor.name or actor.id} on {actor.worker} {fate}"))
    if evicted:
        app.confirm(f"Lose the state of {plural(len(evicted), 'actor')}?")


@verb("restart")
@nodes_argument
@click.option(
    "-t",
    "--timeout",
    type=DURATION,
    default=10.0,
    metavar="TIME",
    help="Time for each node's clean stop before SIGKILL (default 10s).",
)
@pass_app
def restart(app: App, nodes: tuple[str, ...], timeout: float) -> None:
    """Restart nodes one at a time, all by default (a rolling restart). The cluster stays available."""
    cluster = app.running_cluster()
    warn_of_unused(app)

    def show(name: str, seconds: float | None) -> None:
        if seconds is None:
            app.transient(f"   restarting {name} …")
        else:
            app.step(f"{name} restarted", "", seconds)

    names = cluster.restart(",".join(nodes) or "all", timeout=timeout, progress=show)
    app.emit({"cluster": cluster.name, "restarted": names})


# -- leadership -------------------------------------------------------------------------------------------------------
@verb("transfer")
@click.argument("node", metavar="NODE", shell_complete=complete_selector)
@click.option(
    "-t", "--timeout", type=DURATION, default=10.0, metavar="TIME", help="Exit 7 after this time (default 10s)."
)
@pass_app
def transfer(app: App, node: str, timeout: float) -> None:
    """Transfer the leadership to NODE (n2, followers, random), and wait until it is the leader.

    No write is lost, and the cluster does not wait for an election timeout. To prefer a node permanently, run:
    zcluster config set preferred_leader NODE
    """
    cluster = app.running_cluster(f"{node} to become the leader")
    began = time.monotonic()
    leader = cluster.transfer(node, timeout)
    seconds = time.monotonic() - began
    app.emit({"cluster": cluster.name, "leader": leader.name, "seconds": round(seconds, 3)})
    app.step(f"{leader.name} is the {cluster.spec.leader_word}", "", seconds)
    preferred = cluster.spec.settings.preferred_leader
    if preferred not in ("", leader.name):
        app.say(f"{preferred} takes over again when it can: it is the preferred leader")


# -- all clusters -----------------------------------------------------------------------------------------------------
@verb("ls")
@pass_app
def list_clusters(app: App) -> None:
    """List all clusters, running and stopped."""
    from zcluster.admin import lifecycle
    from zcluster.config import home

    found = lifecycle.clusters()
    app.emit({"clusters": found})
    if not found:
        app.say(f"There is no cluster in {home()}; start one: {app.program} up")
        return
    rows = [
        [
            each["cluster"],
            each["state"],
            f"{each['nodes_up']}/{each['nodes'] or '?'}",
            str(each["workers"]),
            each["engine"] or "?",
            each["durability"] or "?",
            size_text(each["disk_bytes"]),
            each["directory"],
        ]
        for each in found
    ]
    header = ("CLUSTER", "STATE", "NODES", "WORKERS", "ENGINE", "DURABILITY", "DISK", "DIRECTORY")
    app.show("\n".join(plain_table(header, rows)))
    for each in found:
        if each["problem"]:
            app.say(f"{each['cluster']}: {each['problem']}")


@verb("wait")
@click.option(
    "--for",
    "condition",
    default="healthy",
    metavar="WHAT",
    help="leader (or proposer), healthy (default), or the name of a node that must respond.",
    shell_complete=lambda c, p, i: [n for n in ("healthy", *complete_selector(c, p, i)) if n.startswith(i)],
)
@click.option(
    "-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Exit 7 after this time (default 30s)."
)
@pass_app
def wait(app: App, condition: str, timeout: float) -> None:
    """Wait until there is a leader, the cluster is healthy, or a node responds."""
    cluster = app.running_cluster("everything" if condition == "healthy" else condition)
    began = time.monotonic()
    cluster.wait(condition, timeout)
    seconds = time.monotonic() - began
    app.step(f"{condition}", "", seconds)
    app.emit({"cluster": cluster.name, "for": condition, "seconds": round(seconds, 3)})
