"""`up --foreground`: stay with a cluster, show its logs, and end as a service manager expects.

Exit code 0 means that the cluster was asked to stop. After a crash the code is 3, so `Restart=on-failure` applies.
"""

from __future__ import annotations

import signal
import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Final, NamedTuple

from zcluster.cli.shared.app import App, pause
from zcluster.cli.shared.archiving import plan_stop, warn_of_incomplete_archive
from zcluster.cli.shared.signals import on_termination
from zcluster.host.release.keeping import keep

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

CLEAN_STOP_S: Final = 10.0
CHECK_S: Final = 1.0
"""Seconds between two checks of the cluster's processes."""


class Started(NamedTuple):
    """`failed` has the name and the replica id of each node that did not answer when the others were ready."""

    cluster: Cluster
    failed: dict[str, int]


class Terminated(KeyboardInterrupt):
    """SIGTERM or SIGHUP: a clean stop, and no error."""


def _terminate(number: int, frame: object) -> None:
    raise Terminated


def run_in_foreground(app: App, start: Callable[[], Started]) -> None:
    """Start a cluster and follow its logs until it ends. Ctrl-C, SIGTERM or SIGHUP stops it, even during the start.

    Raises:
        NotRunning: Raised after a crash.
    """
    keep()
    with on_termination(_terminate):
        try:
            _stay(app, *start())
        except KeyboardInterrupt as interrupt:
            app.clear_transient()
            _stop(app)
            if not isinstance(interrupt, Terminated):
                raise
        except BrokenPipeError:  # the reader of the logs has gone
            _stop(app)
            raise


def _stay(app: App, cluster: Cluster, failed: dict[str, int]) -> None:
    """Print the logs and check the processes every second, until the cluster ends. A crash raises `NotRunning`."""
    from zcluster.cli.lifecycle.up_retries import StartRetries
    from zcluster.cli.observe.logs import Follower, log_files, print_lines
    from zcluster.errors import NotRunning

    follower = Follower(log_files(cluster, ()))
    retries = StartRetries(cluster, failed)
    if failed:
        app.say(f"this command keeps trying to start {', '.join(failed)}, with growing pauses")
    app.say("\nRunning in the foreground. Ctrl-C stops the cluster; a second Ctrl-C kills it.")
    check_at = time.monotonic() + CHECK_S
    wait = time.sleep if app.json else pause  # --json prints nothing more, so its reader may leave
    for lines in follower.lines(wait):
        if not app.json:
            print_lines(app, lines)
        if time.monotonic() < check_at:
            continue
        if not cluster.running:
            if _was_asked_to_stop(cluster):
                app.say(f'cluster "{cluster.name}" was stopped')
                warn_of_incomplete_archive(app, cluster.spec)
                return
            reason = "all its processes ended without `down`"
        elif reason := _supervise(cluster):
            _stop(app)
        if reason:
            crash = f'cluster "{cluster.name}" has crashed: {reason}; see: {app.command} logs'
            if app.json:  # the one object is written already
                app.error(crash)
            raise NotRunning(crash)
        retries.check()
        check_at = time.monotonic() + CHECK_S


def _supervise(cluster: Cluster) -> str:
    """Replace a supervisor that has died.

    Returns:
        Why no node can run any more; empty while one can.
    """
    from zcluster.errors import Error

    with suppress(Error):  # it is stopping at this moment: the next check knows more
        cluster.control.ensure().close()
        if all(condition == "down" for condition in cluster.conditions().values()):
            failures = [node.failure for node in cluster.describe().nodes]
            if all(failures):  # nodes that `kill` or `stop` has ended have none: they wait for `start`
                return f"every node has failed ({failures[0]})"
    return ""


def _was_asked_to_stop(cluster: Cluster) -> bool:
    """Whether `down` or a signal to the supervisor came after the last start of a process, or the data were purged."""
    from zcluster import events

    names = [event["event"] for event in events.recent(cluster.directory) if event["event"] in ("down", "started")]
    return names[-1:] == ["down"] or not (cluster.directory / events.FILE).exists()


def _stop(app: App) -> None:
    """Stop the cluster cleanly. If that is interrupted, ignore further signals and kill the cluster."""
    from zcluster.admin import lifecycle

    try:
        app.say("\nstopping (press Ctrl-C again to kill it)")
        app.transient(plan_stop(app, app.name, CLEAN_STOP_S))
        lifecycle.down(app.name, CLEAN_STOP_S)
    except KeyboardInterrupt:
        for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
            with suppress(ValueError):
                signal.signal(number, signal.SIG_IGN)
        app.transient(plan_stop(app, app.name, 0))
        lifecycle.down(app.name, 0)
    app.say("stopped; the data is kept")
