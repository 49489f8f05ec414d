"""The `recover` command, which rebuilds a cluster from one node's data after the majority is lost."""

from __future__ import annotations

import sys
import time
from functools import partial
from typing import TYPE_CHECKING

import click

from zcluster.base.text.formatting import plain_table
from zcluster.cli.data.backup import show_copying
from zcluster.cli.data.restore import show_inactive_deployments
from zcluster.cli.main import verb
from zcluster.cli.shared.app import App, pass_app
from zcluster.cli.shared.arguments import DURATION, complete_selector

if TYPE_CHECKING:
    from collections.abc import Mapping

    from zcluster.admin.restoring.recover import Finding


@verb("recover")
@click.option(
    "--force-new",
    "node",
    metavar="NODE",
    help="Create the new cluster from this node's data.",
    shell_complete=complete_selector,
)
@click.option(
    "--wait",
    "wait_s",
    type=DURATION,
    default=30.0,
    metavar="TIME",
    help="How long to wait for the cluster to be ready (default 30s).",
)
@pass_app
def recover(app: App, node: str | None, wait_s: float) -> None:
    """Create a one-node cluster from one node's data, after a majority of the nodes is permanently lost.

    Without --force-new, the command only shows what each node's data contains. With it, the command explains which
    writes may be lost and asks for confirmation. The cluster must be stopped; it is kept under another name.
    If its directory is a symbolic link, both clusters stay where that leads.

    Stream segments are taken from any node that has an intact copy. The command names those that no node has.

    Use it also when a Paxos cluster with a custom accept quorum has lost too many nodes to elect a proposer, or when a
    cluster with weak durability (any but fsync) has lost a node whose vote it needs after a power failure. If the
    histories of the nodes differ, it keeps that of the chosen node.
    """
    from zcluster.admin.backups import redeploy
    from zcluster.admin.restoring import recover
    from zcluster.cli.shared.startup import StepReporter, show_ending
    from zcluster.errors import InvalidInput

    cluster = app.cluster_with_files("recover it")
    if node is not None:
        cluster.spec.replica_id(node)
    app.transient("   reading the data of all nodes …")
    findings = recover.survey(cluster)
    app.clear_transient()
    if node is None:
        app.emit({"cluster": cluster.name, "nodes": [_finding_fields(finding) for finding in findings.values()]})
        app.show("\n".join(_finding_table(findings)))
        app.say(recover.advise(findings, cluster.spec))
        return
    lines = recover.explain(findings, node, cluster.spec.settings)
    for line in [*_finding_table(findings), "", *lines]:
        app.say(line)
    if not app.yes:
        if app.json or not sys.stdin.isatty():
            details = f": {' '.join(lines[1:])}" if app.json else "; nothing was changed."
            effect = "replaces the cluster" if recover.is_lossless(findings, node) else "may lose acknowledged writes"
            raise InvalidInput(f"this {effect}{details} To confirm, add --yes")
        app.confirm(f"Create a new cluster from {node} alone?")
    began = time.monotonic()
    recovered, report, kept = recover.force_new(cluster, node, wait_s, StepReporter(app), partial(show_copying, app))
    commands = redeploy.commands(recovered.directory, app.command)
    origin = {"recovered_from": _finding_fields(findings[node]), "kept": str(kept)}
    app.emit({**report, **origin, "deploy_commands": commands})
    show_ending(app, recovered, report, time.monotonic() - began)
    show_inactive_deployments(app, recovered.directory)
    for name in report["lost_files"]:
        app.say(f"LOST: no node has an intact copy of {name}; reading its records fails until they are trimmed")
    app.say(f"\nThe old cluster is kept, stopped: {kept}")


def _finding_table(findings: Mapping[str, Finding]) -> list[str]:
    rows = []
    for finding in findings.values():
        written = finding.log_time_ms / 1000
        rows.append(
            [
                finding.node,
                finding.state,
                f"{finding.index:,}" if finding.usable else "-",
                time.strftime("%Y-%m-%d %H:%M:%S", time.localtime(written)) if written else "-",
                finding.problem or "",
            ]
        )
    return plain_table(("NODE", "DATA", "UP TO", "LAST WRITE", ""), rows)


def _finding_fields(finding: Finding) -> dict[str, object]:
    import msgspec

    return msgspec.structs.asdict(finding)
