"""The previous import path of these names (TRANSITION-SHIM)."""

from zcluster.tasks.shipping import definitions
from zcluster.tasks.shipping.definitions import GlobalName, Kind

GLOBAL, INITIALIZER, SCATTERED = Kind.GLOBAL, Kind.INITIALIZER, Kind.SCATTERED


def pack(kind: Kind, name: tuple[str, str], data: bytes) -> bytes:
    return definitions.pack(kind, GlobalName(*name), data)
