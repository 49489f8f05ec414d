"""Read what a staged scenario (`admin.stage`) has left in a cluster's directory. No process needs to answer."""

from pathlib import Path
from typing import Final

from zcluster.config import ClusterSpec, command
from zcluster.errors import Conflict
from zcluster.host.guest.unfaked import os, read_bytes

HOLD: Final = "run/fault.{node}.hold"
"""See `transport.faults.STORED_ORDER`, which a client does not import."""
TRIMMED: Final = "run/fault.trimmed.{node}"
"""Holds the index up to which a node was told to forget its log. Like a fault, it ends when the cluster stops."""


def is_held(spec: ClusterSpec) -> bool:
    return any(os.path.exists(spec.path / HOLD.format(node=node.name)) for node in spec.nodes)


def refuse_held(spec: ClusterSpec, what: str) -> None:
    """Raise `Conflict` if elections are held. `what` names a change that needs them, or that adds entries."""
    if is_held(spec):
        raise Conflict(f"cannot {what} while elections are held; first run: {command(spec.path)} heal")


def why_held(spec: ClusterSpec) -> str:
    """Return a sentence on the hold with its remedies, or "" if elections are not held."""
    if not is_held(spec):
        return ""
    run = command(spec.path)
    return (
        f"Elections are held, so no node becomes the {spec.leader_word} by itself. Run: {run} stage campaign NODE; "
        f"or end the hold: {run} heal"
    )


def read_trimmed(directory: Path, node: str) -> int:
    """Return the index up to which a node was told to forget its log, or 0."""
    try:
        return int(read_bytes(directory / TRIMMED.format(node=node)))
    except OSError, ValueError:
        return 0
