"""Ports on 127.0.0.1 for the sockets of a cluster with `--transport tcp`."""

import os
import socket
from collections.abc import Iterator
from typing import Final

from zcluster import config
from zcluster.config import ClusterSpec
from zcluster.errors import Error
from zcluster.host import platform

_FIRST: Final = 20_000


def socket_names(spec: ClusterSpec) -> list[str]:
    """All bound sockets of a cluster as "process.role"."""
    roles = (config.PEER, config.CLIENT, config.SNAPSHOT)
    names = [f"{node.name}.{role}" for node in spec.nodes for role in roles]
    return [*names, f"router.{config.CLIENT}", f"router.{config.WORKER}", f"supervisor.{config.CONTROL}"]


def allocate(spec: ClusterSpec) -> dict[str, int]:
    """A port on 127.0.0.1 for each socket of a stopped cluster. Those in `spec.ports` that are still free are kept.

    Raises:
        Error: No ports left.
    """
    supply = _candidates()
    ports: dict[str, int] = {}
    for name in socket_names(spec):
        port = spec.ports.get(name)
        while port is None or port in ports.values() or not _is_free(port):
            port = next(supply)
        ports[name] = port
    return ports


def add(spec: ClusterSpec, node: str) -> dict[str, int]:
    """The ports of a running cluster, and those of a node that joins it.

    Raises:
        Error: No ports left.
    """
    supply = _candidates()
    ports = dict(spec.ports)
    for name in socket_names(spec):
        if name.partition(".")[0] == node:
            ports[name] = next(port for port in supply if port not in ports.values() and _is_free(port))
    return ports


def free_port() -> int:
    return next(filter(_is_free, _candidates()))


def _candidates() -> Iterator[int]:
    """Yield candidate ports.

    They lie outside the range for outgoing connections, so that no other socket gets a replica's port while it is down.

    Raises:
        Error: Raised when none is left.
    """
    low, high = platform.outgoing_ports()
    candidates = [p for p in range(_FIRST, 65_536) if not low <= p <= high]
    if not candidates:
        candidates = list(range(1024, low))
    start = int.from_bytes(os.urandom(4)) % max(1, len(candidates))  # two clusters made at once look elsewhere
    yield from [*candidates[start:], *candidates[:start]]
    raise Error("no free tcp ports on 127.0.0.1 outside the ephemeral range; use --transport ipc")


def _is_free(port: int) -> bool:
    with socket.socket() as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind(("127.0.0.1", port))
        except OSError:
            return False
    return True
