"""Access to the connection behind a pool, for tests that inspect or disturb it."""

from __future__ import annotations

from zcluster.tasks.client.aio import AsyncTasks
from zcluster.tasks.client.cluster import ClusterTaskBackend
from zcluster.tasks.client.connection import RouterConnection
from zcluster.tasks.client.pool import TaskPool


def link_of(pool: TaskPool | AsyncTasks) -> RouterConnection:
    """Return the pool's connection to the router, and open it if necessary."""
    assert isinstance(pool.backend, ClusterTaskBackend)
    return pool.backend.link or pool.backend.open()
