"""`up --foreground` starts the nodes that failed at its own start again, for example until a late volume has arrived.

The supervisor does not restart a replica that refuses its data. A service manager does not either, because the command
stays while the other nodes serve.
"""

from __future__ import annotations

import time
from collections.abc import Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from zcluster.admin.status.replies import SupervisorReply
from zcluster.base.backoff import backoff
from zcluster.config import LEAVING
from zcluster.errors import Error
from zcluster.system.ask import ask_status

if TYPE_CHECKING:
    from zcluster.admin.cluster import Cluster

FIRST_PAUSE_S: Final = 5.0
PAUSE_MAX_S: Final = 300.0
"""Every attempt adds to the node's log and to the events, so a node that never starts is tried rarely."""
SUPERVISOR_ANSWER_S: Final = 1.0
NODE_ANSWER_S: Final = 0.2
"""The command prints no logs while it waits for an answer."""


class StartRetries:
    """Starts nodes again with a back-off, until each has answered once, or a user has taken it down or removed it.

    Args:
        failed: the name and the replica id of each node that did not answer at the start.
    """

    def __init__(self, cluster: Cluster, failed: Mapping[str, int]) -> None:
        self._cluster = cluster
        self._failed = dict(failed)
        self._attempts = 0
        self._due_at = time.monotonic() + FIRST_PAUSE_S

    def check(self) -> None:
        """Start the nodes if the pause is over, and forget those that need no further attempt."""
        if self._failed:
            with suppress(Error):  # the supervisor is busy or is stopping: a later check tries again
                self._check()

    def _check(self) -> None:
        spec, control = self._cluster.spec, self._cluster.control
        members = {node.name: node.replica_id for node in spec.nodes if node.phase != LEAVING}
        status = SupervisorReply.read(control.call("status", timeout=SUPERVISOR_ANSWER_S))
        processes = [
            process
            for process in status.processes
            if process.name in self._failed
            and members.get(process.name) == self._failed[process.name]
            and not process.down_reason
        ]
        self._failed = {process.name: self._failed[process.name] for process in processes}
        given_up = [process.name for process in processes if process.state == "failed" and not process.disk_full]
        if given_up and time.monotonic() >= self._due_at:
            self._attempts += 1
            self._due_at = time.monotonic() + backoff(FIRST_PAUSE_S, self._attempts, PAUSE_MAX_S)
            control.call("start", targets=given_up, unless_down=True, timeout=SUPERVISOR_ANSWER_S)
        running = [process.name for process in processes if process.state == "up" and not process.paused]
        if running:
            for name in ask_status(spec, running, timeout_s=NODE_ANSWER_S):
                del self._failed[name]
