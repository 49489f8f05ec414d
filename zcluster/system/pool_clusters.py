"""Mark the private cluster of a pool, and wait for its store.

A pool waits for the router and the workers, but usually not for the store, which starts at the same time. So the first
client of that store waits instead. A file in `run` marks such a cluster, and says whether its runners need a zygote.
"""

import threading
from contextlib import suppress
from typing import Final

from zcluster.base.default_cluster import POOL_MARK
from zcluster.config import ClusterSpec, load_spec
from zcluster.errors import Degraded, Error
from zcluster.host.guest.unfaked import os, read_bytes
from zcluster.host.platform.clock import monotonic
from zcluster.system import run_files
from zcluster.system.node_failures import is_alive, read_failure

_WITHOUT_ZYGOTE: Final = b"without a zygote"
STORE_S: Final = 10.0
FIRST_ENTRY_S: Final = 1.0
POLL_S: Final = 0.005


def mark(spec: ClusterSpec, *, needs_zygote: bool) -> None:
    run_files.write_file(spec.path / POOL_MARK, b"" if needs_zygote else _WITHOUT_ZYGOTE)


def _read_mark(spec: ClusterSpec) -> bytes | None:
    with suppress(OSError):
        return read_bytes(spec.path / POOL_MARK)
    return None


def is_marked(spec: ClusterSpec) -> bool:
    return _read_mark(spec) is not None


def may_need_zygote(spec: ClusterSpec) -> bool:
    return _read_mark(spec) != _WITHOUT_ZYGOTE


def wait_for_store(spec: ClusterSpec) -> list[str]:
    """Wait while a pool's store is starting, so that no call's timeout includes that. Return the nodes that died."""
    if spec.created or not is_marked(spec):
        return []
    give_up = monotonic() + STORE_S
    with suppress(Error, OSError):  # the cluster has been removed
        while not load_spec(spec.path).created and monotonic() < give_up:
            if dead := [node.name for node in spec.nodes if not is_alive(spec, node.name)]:
                return dead
            threading.Event().wait(POLL_S)  # a test may have mocked `time.sleep`
    return []


def wait_for_last_file(spec: ClusterSpec) -> None:
    """Do `wait_for_store`, and then wait for the change table, which the store creates for its first entry."""
    if wait_for_store(spec):
        return
    give_up = monotonic() + FIRST_ENTRY_S
    with suppress(OSError):  # the cluster has been removed
        while not any(name.endswith(".changes") for name in os.listdir(spec.path / "run")) and monotonic() < give_up:
            threading.Event().wait(POLL_S)


def require_store(spec: ClusterSpec) -> None:
    """Do `wait_for_store`, for a client that connects.

    Raises:
        Degraded: A node has said why it cannot start. After any other death, the supervisor starts it again.
    """
    for node in wait_for_store(spec):
        if (failure := read_failure(spec, node)) is not None:
            raise Degraded(
                f"the store of the pool's private cluster cannot start: {node}: {failure.reason or 'the disk is full'}"
                f". Its files are in {spec.directory}; set ZCLUSTER_HOME to put them elsewhere"
            )
