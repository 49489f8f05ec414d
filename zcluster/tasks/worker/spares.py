"""Spares: children of a fork server that do a slow preparation, such as an import, before a runner is requested.

    ordered --> preparing --> waiting --the server passes a request on--> an ordinary runner

A request that comes during the preparation waits for it. If no spare is left, the server forks a runner as usual.
"""

from __future__ import annotations

import os
import socket
from typing import Literal, NamedTuple

from zcluster.tasks.running import worker_of

Purpose = Literal["tasks", "actor", "own"]
"""A runner serves a worker's tasks, is an actor on a worker, or is one of its program's own processes."""


class SpareRequest(NamedTuple):
    """Asks for one spare for each entry of `purposes`. `preparation` is a pickled function; only spares load it."""

    preparation: bytes
    purposes: tuple[Purpose, ...]


class Spare(NamedTuple):
    """The server's handle of a spare."""

    purpose: Purpose
    pid: int
    pidfd: int
    requests: socket.socket


def purpose_of(record: int) -> Purpose:
    """Return what a runner is requested for, given the descriptor of its `RunningTask`."""
    if os.fstat(record).st_nlink:  # only the record of a worker's tasks is a file that the router reads
        return "tasks"
    return "actor" if ".w" in worker_of(record) else "own"


# Former name, kept for released programs.
Order = SpareRequest
