"""Print the steps and the summary of a cluster's start, for `up`, `restore` and `recover`."""

from __future__ import annotations

import os
import sys
from typing import TYPE_CHECKING, Any, Final

from zcluster.base.problems import Fix, Problem, text
from zcluster.base.text import engine_words as words
from zcluster.base.text.formatting import plural
from zcluster.cli.shared.app import App
from zcluster.cli.shared.archiving import warn_of_failing_archive
from zcluster.cli.shared.environments import warn_of_temporary_environment

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

SERVICE_VARIABLES: Final = ("INVOCATION_ID", "NOTIFY_SOCKET", "SUPERVISOR_ENABLED")
"""systemd and supervisord set these for a service."""


class StepReporter:
    """The progress callback of `lifecycle.up`. It prints a line for each step: nodes, leader, workers, store."""

    def __init__(self, app: App) -> None:
        self._app = app
        self._found = False

    def __call__(self, event: str, facts: dict[str, Any]) -> None:
        app = self._app
        seconds = facts.get("seconds")
        if event == "found":
            self._found = True
            app.transient(f'   cluster "{app.name}" is running; waiting until it is ready …')
        elif event == "warning":
            app.warn(facts["text"])
        elif event == "nodes":
            nodes = facts["nodes"]
            done = "up" if self._found else "started"
            app.step(f"{plural(len(nodes), 'node')} {done}", " ".join(nodes), seconds)
        elif event == "leader":
            done = "found" if self._found else "elected"
            engine = facts.get("engine", words.RAFT)
            which = f"{facts['leader']}, {words.term_phrase(engine, facts['term'])}"
            app.step(f"{words.leader_word(engine)} {done}", which, seconds)
        elif event == "workers":
            count = facts["workers"]
            app.step(f"router + {plural(count, 'worker')} ready" if count else "router ready", "", seconds)
        elif event == "loading":
            app.transient(f"   loading the store on {' '.join(facts['nodes'])} … {seconds:.0f}s")
        elif event == "loaded":
            app.step("store loaded", "", seconds)


def show_ending(app: App, cluster: Cluster, report: dict[str, Any], seconds: float, foreground: bool = False) -> None:
    """Print the summary of `up`, with next steps that can be pasted."""
    if report.get("archive"):
        warn_of_failing_archive(app, cluster)
    app.clear_transient()
    if rolled_back := [node["name"] for node in report["nodes"] if node.get("rolled_back")]:
        app.warn(text(Problem("data_rolled_back", tuple(rolled_back))))
    if mixed := [node["name"] for node in report["nodes"] if node.get("unpacked_over")]:
        fix = Fix("up", (), "replace_directory", {"directory": report["directory"]})
        app.warn(f"{text(Problem('copy_not_restored', tuple(mixed)))}; {text(fix, app.command)}")
    if app.quiet:
        return
    if not foreground:
        warn_of_temporary_environment(app, cluster.directory)
    engine = report["engine"]
    if report["accept_quorum"]:
        engine += f" · accept quorum {report['accept_quorum']}"
    engine += f" · durability {report['durability']}"
    if report["already_running"]:
        done = (("started", "started again"), ("resumed", "resumed"))
        changes = [f"{' '.join(report[key])} {what}" for key, what in done if report[key]]
        if report["healed"]:
            changes.append("its network was healed")
        if report["gateway_changed"]:
            changes.append("its gateway was changed")
        if report["archive_changed"]:
            changes.append("its archive was changed")
        what = f"was running; {', '.join(changes)}" if changes else "is already running; nothing changed"
        app.explain(f'Cluster "{cluster.name}" {what}   {engine}')
    elif not report["ready"]:
        app.explain(f'Cluster "{cluster.name}" has started, and is loading its store   {engine}')
    else:
        app.explain(f'Cluster "{cluster.name}" is ready in {seconds:.1f}s   {engine}')
    argument = "" if app.name == "default" else f'"{app.name}"'
    app.show(f"\n  Python     from zcluster import connect; client = connect({argument})")
    if report.get("gateway") is not None:
        app.explain(f"  HTTP       {report['gateway']['error'] or report['gateway']['url']}")
    if cluster.spec.shares_data:
        from zcluster.system.shared_data import read_addresses

        addresses = read_addresses(cluster.spec)
        app.show(f"  Data       {addresses}   ({'shared' if addresses.has_streams else 'shared; no streams'})")
    else:
        app.show(f"  Data       {_short(report['directory'])}   (kept on down)")
    if report.get("archive"):
        app.show(f"  Archive    {_short(report['archive'])}")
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
