"""Outsiders of a cluster: processes of another user than its owner, root included, or of another PID namespace.

An outsider may connect and observe. It must not start, signal or adopt the cluster's processes, because it cannot see
them, nor write the cluster's files, because the owner could not open them afterwards.
"""

import shlex
from pathlib import Path

from zcluster import config
from zcluster.base.permissions import owner_of, user_name
from zcluster.errors import NoPermission
from zcluster.host.guest.unfaked import os
from zcluster.system import run_files
from zcluster.system.process import living
from zcluster.transport.marks import is_foreign


def is_outsider(directory: Path) -> bool:
    return _other_owner(directory) is not None or runs_in_other_container(directory)


def runs_in_other_container(directory: Path) -> bool:
    """Return whether a process of the cluster is alive in another PID namespace."""
    supervisor = run_files.read_run_file(directory, "supervisor")
    if supervisor is not None and living(supervisor) is not None:
        return is_foreign(supervisor.namespace)
    identities = run_files.read_run_files(directory).values()
    return any(is_foreign(identity.namespace) and living(identity) is not None for identity in identities)


def is_unseen_by(directory: Path, process: str) -> bool:
    """Return whether this process is in another PID namespace than a process of the cluster."""
    identity = run_files.read_run_file(directory, process)
    return identity is not None and is_foreign(identity.namespace)


def _other_owner(directory: Path) -> int | None:
    """Return the user id of the cluster's owner if that is another user, and otherwise None."""
    owner = owner_of(directory)
    is_cluster = os.path.exists(directory / "cluster.json") or not os.access(directory, os.X_OK)
    return owner if is_cluster and owner != os.geteuid() else None


def require_owner(directory: Path, action: str) -> None:
    """Refuse an outsider. `action` completes "only the owner can …".

    Raises:
        NoPermission: The cluster runs in another container, or belongs to another user.
    """
    if runs_in_other_container(directory):
        raise NoPermission(
            f"cluster {directory.name!r} runs in another container (PID namespace), and only its owner there can "
            f"{action}; run the command in that container"
        )
    if (owner := _other_owner(directory)) is not None:
        raise NoPermission(
            f"cluster {directory.name!r} belongs to user {user_name(owner)}, and only the owner can {action}; "
            f"run the command as that user: {_as_user(owner, directory)} ..."
        )


def require_files(directory: Path, action: str) -> None:
    """Refuse a user who may not read the cluster's logs and data.

    Raises:
        NoPermission: The cluster belongs to another user, and its data directory is not readable.
    """
    if not os.access(directory / "data", os.R_OK) and _other_owner(directory) is not None:
        require_owner(directory, action)


def refuse_sudo(directory: Path) -> None:
    """Keep root from creating a cluster among the files of the user who has called sudo.

    Raises:
        NoPermission: This process runs as root under sudo, and the calling user owns the nearest existing directory.
    """
    caller = os.environ.get("SUDO_UID", "0")
    if os.geteuid() != 0 or caller == "0":
        return
    nearest = next(path for path in (directory, *directory.parents) if path.exists())
    if str(owner := nearest.stat().st_uid) == caller:
        raise NoPermission(
            f"{nearest} belongs to user {user_name(owner)}, who could not use a cluster that root creates there; "
            "run the command without sudo, or set ZCLUSTER_HOME to a directory of root"
        )


def require_reachable(spec: config.ClusterSpec) -> None:
    """Check that an outsider can use the sockets of a running cluster.

    Raises:
        NoPermission: This process is an outsider, and cannot enter the directory of the sockets.
    """
    sockets = spec.socket_directory
    if spec.settings.transport == "ipc" and not os.access(sockets, os.X_OK) and is_outsider(spec.path):
        raise NoPermission(
            f"cluster {spec.name!r} is running, but its sockets in {sockets} cannot be reached by this user or from "
            f"this container. Start it with `up --group GROUP`, or with {config.SOCKETS_VARIABLE} on a shared volume"
        )


def _as_user(user: int, directory: Path) -> str:
    return f"sudo -u {shlex.quote(user_name(user))} {config.program()} -c {shlex.quote(str(directory))}"
