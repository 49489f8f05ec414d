"""Create a cluster's directory atomically, change the settings that are safe to change, and list and remove clusters.

This module starts no process; see `access`.
"""

import os
import shlex
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, Final

import msgspec

from zcluster import config
from zcluster.base import permissions
from zcluster.config import ClusterSpec, NodeSpec, Settings, load_spec, make_settings, save_spec
from zcluster.errors import Conflict, Error, InvalidInput, NoPermission, NotRunning, StorageError
from zcluster.host import platform
from zcluster.system import deployments, outsiders, run_files
from zcluster.system import process as system
from zcluster.system.ports import allocate
from zcluster.system.setting_changes import NEVER, WHILE_STOPPED, check_preferred, with_changes
from zcluster.system.shared_data import Addresses, write_addresses
from zcluster.transport.faults import STORED_ORDER

CHANGEABLE: Final = frozenset(Settings.__struct_fields__) - {"nodes", *NEVER}
"""Settings that can change while a cluster is stopped. The others define the meaning of its data, or its voters."""
_PARTS: Final = ("run", "logs", "data", "keys", "witness")
LEFTOVER_AGE_S: Final = 5
_PRIVATE: Final = "zcluster-private-"
"""`<this><owner's pid>-<random>`: the directory of an ephemeral cluster."""
STAGING: Final = ".planting-"
"""`<this><pid>-<random>`: a staging directory, in which that process builds a cluster under the name MADE."""
MADE: Final = "cluster"
_IN_USE: Final = "in-use"
ASIDE: Final = "aside"
"""The file in a staging directory that records the new name of the cluster that is being replaced."""


class Aside(msgspec.Struct, frozen=True):
    """The content of ASIDE: the cluster with this id is to get this name."""

    name: str
    cluster_id: str


def create(name: str, settings: Settings, *, directory: Path | None = None, ephemeral: bool = False) -> ClusterSpec:
    """Make the directory of a new cluster; nothing is started.

    Args:
        directory: default: `<home>/<name>`. May exist if it is empty.
        ephemeral: it is removed when its cluster ends.

    Raises:
        Conflict: There is a cluster already, or foreign files.
        InvalidInput: The name, the group, the accept quorum or the preferred leader is invalid, or the path is not a
            writable directory.
        PathTooLong: A socket path is too long for the operating system.
    """
    system.require_platform()
    config.check_name(name)
    config.check_accept_quorum(settings)
    path = (directory if directory is not None else config.cluster_directory(name)).absolute()
    if settings.group:
        permissions.group_id(settings.group)
    if directory is None:
        outsiders.refuse_sudo(path)
    existed = path.exists()
    try:
        held = _lock_creation(path)
    except FileExistsError, NotADirectoryError:
        raise InvalidInput(f"{path} is not a directory") from None
    except OSError as error:
        raise run_files.unwritable(path, error) from None
    try:
        spec = _fill(path, name, settings, ephemeral=ephemeral)
        _remove_empty_sockets(path)  # it is made when the cluster is started
        return spec
    except OSError as error:
        _undo(path, existed=existed)
        raise run_files.unwritable(path, error) from None
    except Error:
        _undo(path, existed=existed)
        raise
    finally:
        run_files.unlock(held)


def _lock_creation(path: Path) -> int:
    """Make the directory and hold its creation lock. Another process whose creation fails may remove both meanwhile."""
    while True:
        path.mkdir(mode=0o700, parents=True, exist_ok=True)
        held = run_files.lock(path / run_files.CREATION_LOCK, wait=True)
        if run_files.is_same(path / run_files.CREATION_LOCK, held):
            return held
        run_files.unlock(held)


def _undo(path: Path, *, existed: bool) -> None:
    """Remove the traces of a refused creation. Files of other origin, and directories that are not empty, stay."""
    if (path / "cluster.json").exists():
        return
    _remove_empty_sockets(path)
    for part in _PARTS:
        with suppress(OSError):
            (path / part).rmdir()
    with suppress(OSError):
        if run_files.contents(path) <= {run_files.CREATION_LOCK, "cluster.tmp"}:
            (path / "cluster.tmp").unlink(missing_ok=True)
            (path / run_files.CREATION_LOCK).unlink()
            if not existed:
                path.rmdir()


def _remove_empty_sockets(directory: Path) -> None:
    """Remove the socket directory of a cluster that was never started."""
    with suppress(OSError, Error):
        config.socket_directory(directory).rmdir()


def remove_unfinished(directory: Path) -> None:
    """Remove the files of an interrupted creation.

    Raises:
        Conflict: There are other files.
        StorageError: A file cannot be removed.
    """
    foreign = [name for name in _other_files(directory) if name != "lock"]
    if foreign and not (directory / run_files.REMNANT).exists():
        raise Conflict(f"{directory} contains no cluster, but other files ({foreign[0]}, ...); they were not removed")
    _remove_empty_sockets(directory)
    run_files.remove_cluster(directory, durably=True)


def _other_files(directory: Path) -> list[str]:
    """Return the names in a directory that no interrupted creation has left. "data" comes last."""
    remove_stale_staging(directory)
    names = run_files.occupied(directory)
    others = sorted(names - {run_files.CREATION_LOCK, "cluster.tmp", *_PARTS})
    return [*others, "data"] if "data" in names and run_files.occupied(directory, Path("data")) else others


def _fill(path: Path, name: str, settings: Settings, *, ephemeral: bool) -> ClusterSpec:
    """Create the files of a new cluster. The description comes last, and marks the directory as complete."""
    if (path / "cluster.json").exists():
        raise Conflict(f"there is already a cluster in {path}")
    if (path / run_files.REMNANT).exists():
        run_files.remove_remnant(path)
    if foreign := _other_files(path):
        raise Conflict(f"{path} contains other files ({foreign[0]}, ...); choose an empty directory")
    path.chmod(0o700)
    sockets = config.socket_directory(path)
    for part in _PARTS:
        (path / part).mkdir(mode=0o700, exist_ok=True)
    nodes = tuple(NodeSpec(f"n{i + 1}", i + 1) for i in range(settings.nodes))
    check_preferred(settings, nodes)
    spec = ClusterSpec(
        format=config.FORMAT,
        name=name,
        cluster_id=os.urandom(16).hex(),
        settings=settings,
        nodes=nodes,
        replica_ids_used=len(nodes),
        socket_directory=str(sockets),
        place=config.place_of(path),
        ephemeral=ephemeral,
        directory=str(path),
    )
    if settings.transport == "tcp":
        _make_keys(path / "keys" / "cluster.key")
        spec = msgspec.structs.replace(spec, ports=allocate(spec))
    if not ephemeral:
        config.sync_parents(path)
    save_spec(spec)
    return spec


def _make_keys(path: Path) -> None:
    """Create or replace the key pair, as two Z85 lines: public, secret. Its directory must be private."""
    import zmq

    public, secret = zmq.curve_keypair()
    config.write_durably(path, public + b"\n" + secret + b"\n")  # a new file: a former member may have the old one open
    path.chmod(0o600)


def differences(settings: Settings, given: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
    """Return the given settings that differ from the cluster's: name -> (current, given).

    Raises:
        InvalidInput: A given setting is unknown, or its value is invalid.
    """
    asked = make_settings(**{**msgspec.structs.asdict(settings), **given})
    if given.get("accept_quorum"):
        config.check_accept_quorum(msgspec.structs.replace(settings, **given))
    pairs = {name: (getattr(settings, name), getattr(asked, name)) for name in given}
    return {name: (current, wanted) for name, (current, wanted) in pairs.items() if current != wanted}


def refuse_differences(
    spec: ClusterSpec, different: Mapping[str, tuple[Any, Any]], *, running: bool, offers_new: bool = True
) -> None:
    """Raise a Conflict that lists the differences and says what to do. `offers_new`: a new cluster, if needed."""
    listed = ", ".join(
        f"{name} is {_said(name, now)}, not {_said(name, asked)}" for name, (now, asked) in sorted(different.items())
    )
    command = config.command(spec.path)
    fixed = {name: asked for name, (_, asked) in sorted(different.items()) if name in NEVER}
    if set(different) <= {"nodes", "workers"}:
        up = "" if running else f"{config.command(spec.path)} up, then "
        counts = {name: asked for name, (_, asked) in different.items()}
        advice = f"to change that: {up}{config.command(spec.path)} scale {scale_arguments(**counts)}"
    elif fixed:
        if "nodes" in different:
            fixed["nodes"] = different["nodes"][1]
        reasons = " and ".join(f"{name} cannot change, because {NEVER[name]}" for name in fixed if name in NEVER)
        flags = " ".join(f"--{name.replace('_', '-')} {asked}" for name, asked in fixed.items())
        up = "" if running else f"{command} up, then "
        advice = (
            f"to change that, move its data to a new cluster: {up}{command} backup FILE, then "
            f"{config.program()} -c NEW_NAME restore FILE {flags} ({reasons})"
        )
    else:
        with_changes(spec, {name: asked for name, (_, asked) in different.items()})
        steps = [set_command(command, name, asked) for name, (_, asked) in sorted(different.items())]
        advice = f"to change that: {'; '.join(steps)}"
        reasons = " and ".join(WHILE_STOPPED[name] for name in sorted(different) if name in WHILE_STOPPED)
        if reasons:
            advice = f"{reasons}, so stop it first: {command} down; {'; '.join(steps)}; {command} up"
    if fixed and offers_new:
        advice += ". To start a second cluster, use `-c NEW_NAME` to give it another name"
    if fixed and offers_new and spec.path.parent == config.home():  # `up` creates no cluster elsewhere
        advice += f". To start over, first delete this one with its data: {command} down --purge"
    raise Conflict(
        f"cluster {spec.name!r} {'is running' if running else 'exists'} with different settings: {listed}; {advice}"
    )


def set_command(command: str, setting: str, value: Any) -> str:
    """Return the command that gives a setting this value, ready to paste.

    >>> set_command("zcluster", "preferred_leader", "")
    "zcluster config set preferred_leader ''"
    """
    return f"{command} config set {setting} {shlex.quote(str(value))}"


def scale_arguments(nodes: int | None = None, workers: int | None = None) -> str:
    """Return the arguments of `zcluster scale` that ask for these counts.

    >>> scale_arguments(5), scale_arguments(5, 2), scale_arguments(workers=0)
    ('5', '5 --workers 2', '--workers 0')
    """
    return " ".join([*([] if nodes is None else [str(nodes)]), *([] if workers is None else [f"--workers {workers}"])])


def _said(name: str, value: Any) -> str:
    """Format a setting's value for a message. An accept quorum of 0 is shown as "a majority"."""
    return "a majority" if name == "accept_quorum" and not value else repr(value)


def balance_paths(spec: ClusterSpec | None, given: str | None) -> tuple[str, ...]:
    """Return the directories from which to import a user's balancing policy; none for a built-in policy.

    `given` is the newly requested policy, if any. The cluster's stored directories are kept unless the policy changes,
    and this process's own are added when a policy is given or none are stored.
    """
    stored = spec.settings.balance if spec is not None else Settings().balance
    if config.balance_name(given or stored) in config.BALANCERS:
        return ()
    earlier = spec.balance_paths if spec is not None and given in (None, stored) else ()
    if earlier and given is None:
        return earlier
    from zcluster.tasks.balancing import search_paths

    return search_paths(earlier)


def check_balance(given: Mapping[str, Any], spec: ClusterSpec | None = None) -> None:
    """Check that a user's policy among the given settings can be imported.

    Args:
        spec: the cluster that is to use it, if it exists already.

    Raises:
        InvalidInput: The policy's name is malformed, or the policy cannot be imported.
    """
    if "balance" in given and make_settings(balance=given["balance"]).balance not in config.BALANCERS:
        from zcluster.tasks.balancing import check_policy

        check_policy(given["balance"], balance_paths(spec, given["balance"]))


def prepare_start(spec: ClusterSpec, given: Mapping[str, Any]) -> ClusterSpec:
    """Make a stopped cluster ready to start, with new values of the changeable settings if any were given.

    Nodes that were killed or stopped in the previous run will start again, however that run ended.
    Needs the locks that `Control.start_stopped` takes.

    Raises:
        Conflict: A setting that cannot change.
        InvalidInput: A setting is invalid, or the cluster's directory cannot be written.
    """
    different = differences(spec.settings, given)
    if not set(different) <= CHANGEABLE:
        refuse_differences(spec, {k: v for k, v in different.items() if k not in CHANGEABLE}, running=False)
    changed = with_changes(spec, given)
    settings = changed.settings
    if settings.group:
        permissions.group_id(settings.group)
    prepared = msgspec.structs.replace(
        changed,
        due_restarts=(),
        ports=spec.ports if settings.transport == "tcp" else {},
        socket_directory=str(config.socket_directory(spec.path, settings.group)),
        place=config.place_of(spec.path),
        balance_paths=balance_paths(spec, given.get("balance")),
        worker_numbers={},
    )
    try:
        for part in _PARTS:
            (spec.path / part).mkdir(mode=0o700, exist_ok=True)
        for outdated in (spec.path / "run" / "wishes", *spec.path.glob(STORED_ORDER.format(node="*", kind="*"))):
            outdated.unlink(missing_ok=True)
        owner = spec.path / "run" / "owner"
        if not (spec.ephemeral and _names_living_process(owner)):  # a supervisor erases the cluster of a dead owner
            owner.unlink(missing_ok=True)
        if prepared.settings.transport == "tcp":
            prepared = msgspec.structs.replace(prepared, ports=allocate(prepared))
        if spec.settings.group:  # closed first: an interruption must not leave the previous group admitted
            _set_group(spec.path, "")
        # Programs keep the keys in memory. New keys come before the new group is saved, so no interruption skips them.
        keys = spec.path / "keys" / "cluster.key"
        has_keys = spec.settings.transport == "tcp" and settings.group == spec.settings.group and os.path.lexists(keys)
        if settings.transport == "tcp" and not has_keys:
            _make_keys(keys)
        if not config.is_saved(prepared):
            save_spec(prepared)
        if settings.group:
            _set_group(spec.path, settings.group)
    except OSError as error:
        raise run_files.unwritable(spec.path, error) from None
    return prepared


def place_data(spec: ClusterSpec, addresses: Addresses) -> None:
    """Record where a stopped cluster's data is. Needs the locks that `Control.start_stopped` takes.

    Raises:
        InvalidInput: The cluster's directory cannot be written.
    """
    try:
        if spec.settings.transport == "tcp":  # a program that is still connected must not reach the hidden data
            _make_keys(spec.path / "keys" / "cluster.key")
            _set_group(spec.path, spec.settings.group)
        write_addresses(spec, addresses)
    except OSError as error:
        raise run_files.unwritable(spec.path, error) from None


def _set_group(directory: Path, group: str) -> None:
    """Admit a group to a stopped cluster, or with "" only its owner.

    Raises:
        OSError: The group or mode of a file cannot be changed.
    """
    permissions.set_access(directory, group, permissions.GROUP_READS)
    permissions.set_access(directory / "keys", group, permissions.GROUP_READS)
    permissions.set_access(directory / "run", group, permissions.GROUP_WRITES)
    for path in (directory / "cluster.json", *directory.glob(deployments.FILE), *directory.glob("keys/*")):
        if group:
            os.chown(path, -1, permissions.group_id(group))
        path.chmod(0o640 if group else 0o600)


@contextmanager
def staging_directory(parent: Path) -> Iterator[Path]:
    """Provide a private directory on the same file system. If this process is killed, a later command removes it.

    Raises:
        InvalidInput: It cannot be made.
    """
    if parent == config.home():
        outsiders.refuse_sudo(parent)
    try:
        parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        remove_stale_staging(parent)
        place = Path(tempfile.mkdtemp(prefix=f"{STAGING}{os.getpid()}-", dir=parent))
        held = run_files.lock(place / _IN_USE)
    except OSError as error:
        raise run_files.unwritable(parent, error) from None
    try:
        yield place
    finally:
        try:
            run_files.remove_tree(place)
        finally:
            run_files.unlock(held)


def remove_stale_staging(parent: Path) -> None:
    """Remove the staging directories of processes that died while they built a cluster (`restore.seed_cluster`)."""
    for left in parent.glob(f"{STAGING}*"):
        pid = left.name.removeprefix(STAGING).partition("-")[0]
        if pid.isdigit() and system.read_stat(int(pid)) is None and _is_abandoned(left) and _bring_out(left):
            _remove_empty_sockets(left / MADE)
            run_files.remove_tree(left)


def _is_abandoned(staging: Path) -> bool:
    """Return whether a staging directory is this user's and unlocked. Its process may be in another container."""
    try:
        if staging.stat().st_uid != os.geteuid():
            return False
        if (staging / _IN_USE).exists():
            run_files.unlock(run_files.lock(staging / _IN_USE))
    except OSError, Conflict:
        return False
    return True


def _bring_out(staging: Path) -> bool:
    """Move a replaced cluster out of a staging directory, to its recorded name.

    Returns:
        Whether it is safe there.
    """
    try:
        note = msgspec.json.decode((staging / ASIDE).read_bytes(), type=Aside)
        if load_spec(staging / MADE).cluster_id == note.cluster_id:
            os.rename(staging / MADE, staging.with_name(note.name))
    except FileNotFoundError, NotRunning:
        return True
    except OSError, Error, msgspec.MsgspecError:
        return False  # keep the directory rather than risk its data
    return True


def ephemeral_directory() -> Path:
    """Return a new private path for an ephemeral cluster: in $ZCLUSTER_HOME, else in the temporary directory.

    It is never in /dev/shm, where the data would be in memory only. This also removes the directories of owners that
    died together with their supervisors, as in a power failure.
    """
    if os.environ.get("ZCLUSTER_HOME"):
        base = config.home()
        try:
            base.mkdir(mode=0o700, parents=True, exist_ok=True)
        except OSError as error:
            raise run_files.unwritable(base, error) from None
    else:
        base = Path(tempfile.gettempdir())
        if base.resolve().is_relative_to(platform.SHARED_MEMORY):
            base = Path("/var/tmp")
    for left in base.glob(f"{_PRIVATE}*"):
        _remove_leftover(left)
    path = base.absolute() / f"{_PRIVATE}{os.getpid()}-{os.urandom(4).hex()}"
    try:
        path.mkdir(mode=0o700)
    except OSError as error:
        raise run_files.unwritable(base, error) from None
    except BaseException:  # Ctrl-C; `mkdtemp` would leave a directory whose name it has not returned
        with suppress(OSError):
            path.rmdir()
        raise
    return path


def _remove_leftover(path: Path) -> None:
    """Remove an ephemeral cluster's directory whose owner and processes are all gone, even an incomplete one."""
    owner = path / "run" / "owner"
    try:
        if path.stat().st_uid != os.getuid():
            return
        if (path / run_files.REMNANT).exists():
            run_files.remove_cluster(path)
            return
        known = owner.exists()  # missing if owner and supervisor died early; the name has the pid too
        if time.time() - (owner if known else path).stat().st_mtime < LEFTOVER_AGE_S:
            return
        if _lives(owner.read_text("utf-8") if known else path.name.removeprefix(_PRIVATE).partition("-")[0]):
            return
        try:
            spec = load_spec(path)
            ephemeral, sockets = spec.ephemeral, Path(spec.socket_directory)
        except NotRunning:
            ephemeral, sockets = True, config.socket_directory(path)
    except OSError, Error, ValueError:
        return
    if ephemeral and not any(system.living(i) for i in run_files.read_run_files(path).values()):
        with suppress(StorageError):  # a leftover must not keep a new cluster from starting
            run_files.remove_traces(path, sockets, everything=True)


def _names_living_process(owner_file: Path) -> bool:
    try:
        return _lives(owner_file.read_text("utf-8"))
    except FileNotFoundError, ValueError:
        return False


def _lives(owner: str) -> bool:
    """Return whether the owner's process is alive. `owner` is "PID:STARTTICKS", or a pid alone."""
    if ":" not in owner:
        stat = system.read_stat(int(owner))
        return stat is not None and not stat.dead
    descriptor = system.open_owner(owner)
    if descriptor is not None:
        os.close(descriptor)
    return descriptor is not None


def find() -> list[tuple[str, ClusterSpec | Error]]:
    """List the clusters in the home directory, without private ones: each name with its description, or its error."""
    found: list[tuple[str, ClusterSpec | Error]] = []
    try:
        names = sorted(run_files.contents(config.home()))
    except FileNotFoundError, NotADirectoryError:
        return []
    except PermissionError:
        raise NoPermission(f"no permission to list {config.home()}; set ZCLUSTER_HOME to another directory") from None
    for name in names:
        try:
            spec = load_spec(config.home() / name)
        except NotRunning:
            if (config.home() / name / run_files.REMNANT).exists():
                problem = f"its removal was interrupted; finish it: {config.command(config.home() / name)} down --purge"
                found.append((name, Error(problem)))
        except Error as error:
            found.append((name, error))
        except OSError as error:
            found.append((name, Error(f"cannot read {config.home() / name}: {error.strerror or error}")))
        else:
            if not spec.ephemeral:
                found.append((name, spec))
    return found
