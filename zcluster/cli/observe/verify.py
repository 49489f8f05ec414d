"""The `verify` command, which compares the states of all replicas and has them check their files."""

import time
from functools import partial

import click

from zcluster.admin.status.plain import plain
from zcluster.admin.status.replies import FileCheck
from zcluster.base.text.formatting import plain_table, plural, size_text
from zcluster.cli.main import verb
from zcluster.cli.observe.inspect import show_reading
from zcluster.cli.shared.app import CHECK_FAILED, DEGRADED, App, pass_app
from zcluster.cli.shared.arguments import DURATION


@verb("verify")
@click.option("-t", "--timeout", type=DURATION, default=30.0, metavar="TIME", help="Time limit (default 30s).")
@pass_app
@click.pass_context
def verify(ctx: click.Context, app: App, timeout: float) -> None:
    """Compare the states of all replicas at the same log entry, without downtime.

    Exits 8 if a state differs, and 4 if none differs but some replicas could not be compared. The cluster also runs
    this check every verify_seconds (600) if there were writes, and `status` shows the result. A difference means a bug
    in zcluster, or faulty memory or disk: keep a copy of the differing node's data, and replace the node.

    Each node also reads all its stream segments, and fetches those that are damaged or missing from another node. This
    goes on for as long as it makes progress. Exits 8 if a segment could not be repaired.

    Without this command, a node checks each segment that it reads, and one more every ten seconds. It checks its newest
    checkpoint when sending it has failed, and before it reuses it for `checkpoint`, a backup or the archive. If that is
    damaged, it writes a new one from memory. `inspect` checks the segments of a node that is down.
    """
    from zcluster.admin.inspect import verify as verify_cluster

    cluster = app.running_cluster()
    began = time.monotonic()
    app.transient("   comparing …")
    verification = verify_cluster(cluster, timeout, partial(show_reading, app))
    seconds = time.monotonic() - began
    app.clear_transient()
    missing = verification.missing
    if verification.odd or not verification.intact:
        app.outcome = CHECK_FAILED
    elif missing:
        app.outcome = DEGRADED
    else:
        app.outcome = 0
    app.emit({"cluster": cluster.name, **plain(verification), "seconds": round(seconds, 3)})
    rows = [
        [name, digest, "DIFFERS" if name in verification.odd else ""] for name, digest in verification.digests.items()
    ]
    rows += [[name, "-", "not compared"] for name in missing if name not in verification.digests]
    app.show("\n".join(plain_table(("NODE", f"STATE AT ENTRY {verification.index:,}", ""), rows)))
    for name, check in verification.files.items():
        app.explain(f"{name}: {_check_text(check)}")
    if verification.odd:
        app.error(f"the states differ: {' '.join(verification.odd)}; see: {app.command} verify --help")
        ctx.exit(app.outcome)
    if not verification.intact:
        app.error(
            "some stream segments could not be repaired; start the nodes that are down, put the files back from a "
            "copy, restore a backup, or trim the streams past them"
        )
        ctx.exit(app.outcome)
    has_compared = len(verification.digests) > 1
    if missing:
        verdict = "equal, but" if has_compared else "no result:"
        advice = f"allow a longer --timeout, or see: {app.command} status"
        app.say(f"{verdict} {' '.join(missing)} could not be compared; {advice}")
        ctx.exit(app.outcome)
    app.step(plural(len(rows), "equal state") if has_compared else "1 node: no other state to compare", "", seconds)


def _check_text(check: FileCheck) -> str:
    text = f"read {check.checked:,} of {plural(check.files, 'stream segment')}, {size_text(check.checked_bytes)}"
    bad = check.unrepaired + check.lost
    if bad:
        names = " ".join(check.names)
        if bad > len(check.names):
            names += " …"
        return f"{text}; {bad:,} DAMAGED: {names}"
    if check.damaged:
        return f"{text}; {check.damaged:,} damaged and repaired"
    return f"{text}; intact"
