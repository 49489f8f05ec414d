"""Take the snapshot of this process. `import zcluster` may load this module, so it imports only cheap ones."""

import sys

import zcluster
from zcluster.host.guest.unfaked import os
from zcluster.host.release.importer import Snapshot, pack

_DIRECTORY = os.path.abspath(zcluster.__path__[0])


def keep() -> Snapshot | None:
    """Make this process import zcluster as it is installed now, unless it has a snapshot already.

    Returns:
        The snapshot. None if zcluster is no directory of readable sources, as in a zip file or a frozen program.
    """
    for finder in sys.meta_path:
        if hasattr(finder, "is_zcluster_snapshot"):
            kept: Snapshot = finder  # type: ignore[assignment]
            return kept
    if getattr(sys, "frozen", False):
        return None
    data = _read_installed(_DIRECTORY)
    if data is None:
        return None
    snapshot = Snapshot(data)
    snapshot.install()
    return snapshot


def is_replaced() -> bool:
    """Return whether the installed files differ from those that this process keeps."""
    snapshot = keep()
    if snapshot is None:
        return False
    installed = _read_installed(snapshot.directory) or b""
    return len(installed) != len(snapshot.data) or not installed.startswith(snapshot.data)  # `!=` would need a copy


def _read_installed(directory: str) -> bytes | None:
    try:
        paths = _list_sources(directory, "")
        return pack(directory, paths, _read_file) if "__init__.py" in paths else None
    except OSError:
        return None


def _list_sources(directory: str, prefix: str) -> list[str]:
    """Return the paths of the modules in a directory and below it, each with `prefix`."""
    with os.scandir(directory) as found:
        entries = list(found)
    paths = []
    for entry in entries:
        if entry.name.endswith(".py") and entry.name.removesuffix(".py").isidentifier():
            paths.append(prefix + entry.name)
        elif entry.name.isidentifier() and entry.name != "__pycache__" and entry.is_dir():
            paths += _list_sources(entry.path, f"{prefix}{entry.name}/")
    return paths


def _read_file(path: str) -> bytes:
    """Read a file with half of the system calls that `open` makes. There are hundreds of files."""
    descriptor = os.open(path, os.O_RDONLY)
    try:
        content = b""
        while part := os.read(descriptor, 64 << 10):
            content += part
        return content
    finally:
        os.close(descriptor)
