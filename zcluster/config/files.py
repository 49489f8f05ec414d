"""Saves and loads `cluster.json`, and writes a cluster's other small files durably."""

from contextlib import suppress
from pathlib import Path, PosixPath

import msgspec

from zcluster.base.permissions import owner_of, share, user_name
from zcluster.config.names import CLUSTER_NAME, INNER_SOCKETS, command, home, place_of, program, socket_directories
from zcluster.config.settings import Settings, from_stored, to_stored
from zcluster.config.spec import SHARED_DATA_FORMAT, ClusterSpec
from zcluster.errors import FormatTooNew, InvalidInput, NoPermission, NotRunning
from zcluster.host import platform
from zcluster.host.guest.unfaked import open, os, read_bytes


def is_saved(spec: ClusterSpec) -> bool:
    """Whether `cluster.json` says exactly this."""
    return (spec.path / "cluster.json").read_bytes() == _encode(spec)


def _encode(spec: ClusterSpec) -> bytes:
    stored = msgspec.to_builtins(spec)
    initial_limits = stored.pop("initial_limits")
    stored["changed_limits"] = {name: getattr(spec.settings, name) for name in initial_limits}
    stored["settings"] = to_stored(spec.initial_settings)
    return msgspec.json.format(msgspec.json.encode(stored), indent=2)


def _decode(text: str) -> ClusterSpec:
    """Reverse `_encode`.

    Raises:
        msgspec.MsgspecError: The data is malformed.
        TypeError: `changed_limits` names an unknown setting.
    """
    spec = msgspec.json.decode(text, type=ClusterSpec)
    stored = msgspec.json.decode(text)
    initial = msgspec.convert(from_stored(stored["settings"]), Settings)
    changed_limits = msgspec.convert(stored.get("changed_limits", {}), dict[str, int])
    return msgspec.structs.replace(spec, settings=initial).with_settings(
        msgspec.structs.replace(initial, **changed_limits)
    )


def save_spec(spec: ClusterSpec) -> None:
    """Replace `cluster.json` atomically and durably."""
    write_durably(spec.path / "cluster.json", _encode(spec))


def write_durably(path: Path, content: bytes) -> None:
    """Replace a file atomically, and sync it and its directory.

    Raises:
        OSError: The file cannot be written, renamed or synced.
    """
    temporary = path.with_suffix(".tmp")
    with open(temporary, "wb") as file:
        file.write(content)
        file.flush()
        platform.sync(file.fileno())
    share(temporary, keep_owner=True)
    os.replace(temporary, path)
    sync_directory(path.parent)


def sync_directory(directory: Path) -> None:
    """Make the names in a directory durable.

    Raises:
        OSError: The directory cannot be opened or synced.
    """
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        platform.sync(descriptor)
    finally:
        os.close(descriptor)


def sync_parents(path: Path) -> None:
    """Make a new directory's name durable, and those of its parents, which may be as new.

    Raises:
        OSError: A directory cannot be examined or synced.
    """
    path = path.resolve()
    device = path.stat().st_dev
    for parent in path.parents:
        if parent.stat().st_dev != device:
            return
        if os.access(parent, os.R_OK | os.W_OK):  # this user has created nothing in the others, or cannot sync them
            with suppress(PermissionError):  # a sandbox may forbid what the permissions allow
                sync_directory(parent)


def sync_file(path: Path) -> None:
    """Make the content and the name of an existing file durable.

    Raises:
        OSError: The file or its directory cannot be opened or synced.
    """
    with open(path, "rb") as file:
        platform.sync(file.fileno())
    sync_directory(path.parent)


def load_spec(directory: Path | str) -> ClusterSpec:
    """Read `cluster.json`.

    Raises:
        NotRunning: No such cluster.
        FormatTooNew: A newer zcluster wrote the file.
        InvalidInput: Damaged, or not ours.
    """
    path = PosixPath(directory) / "cluster.json"
    try:
        raw = read_bytes(path)
    except FileNotFoundError, NotADirectoryError:
        place = Path(directory).absolute()
        if os.path.exists(f"{place}/run/supervisor.json"):
            remedy = f"if its supervisor still runs, `{command(place)} down` writes the file again; else restore a copy"
            raise NotRunning(f"cluster {place.name!r} has lost {path}; {remedy}. Then: {command(place)} up") from None
        advice = (
            f"start it: {command(place)} up" if place.parent == home() else (f"list the named clusters: {program()} ls")
        )
        raise NotRunning(f"there is no cluster {place.name!r} in {place.parent}; {advice}") from None
    except PermissionError as error:
        owner = owner_of(Path(directory))
        whose = "another user" if owner in (None, os.geteuid()) else f"user {user_name(owner)}"
        raise NoPermission(
            f"cannot read {path}: {error.strerror}; it belongs to {whose} or is protected. Its owner can admit a Unix "
            "group with `up --group GROUP`. To create your own clusters, set ZCLUSTER_HOME to another directory"
        ) from None
    try:
        text = raw.decode("utf-8-sig")
        if int(msgspec.json.decode(text).get("format", 0)) > SHARED_DATA_FORMAT:
            raise FormatTooNew(f"{path} was written by a newer zcluster; upgrade zcluster to use this cluster")
        spec = _decode(text)
    except (msgspec.MsgspecError, AttributeError, TypeError, ValueError, OverflowError, RecursionError) as error:
        raise InvalidInput(
            f"{path} is damaged ({error}); restore it from a copy, or discard the cluster with its data: "
            f"{command(Path(directory))} down --purge"
        ) from None
    return _as_it_lies(spec, PosixPath(directory).absolute())


def _as_it_lies(spec: ClusterSpec, directory: Path) -> ClusterSpec:
    """A description as it counts for the directory that it was found in, which may have been renamed, or be a copy."""
    written_for = spec.place or place_of(spec.directory)  # an older zcluster has noted only the path
    has_its_name = directory.parent == home() or Path(spec.directory).name == spec.name
    renamed = has_its_name and not spec.ephemeral and CLUSTER_NAME.match(directory.name)
    spec = msgspec.structs.replace(spec, name=directory.name if renamed else spec.name, directory=str(directory))
    if written_for in ("", place_of(directory)):
        if spec.socket_directory.endswith(f"/{INNER_SOCKETS}") and not os.path.exists(spec.socket_directory):
            return msgspec.structs.replace(spec, socket_directory=str(directory / INNER_SOCKETS))  # mounted elsewhere
        return spec
    sockets = str(socket_directories(directory)[0])
    return msgspec.structs.replace(spec, socket_directory=sockets, ports={}, place="", ephemeral=False)
