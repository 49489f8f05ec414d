"""Switch a cluster's archive on, and give the archiver its credentials.

The supervisor keeps the archiver alive while the setting `archive` is set. A cluster without one imports nothing of
the package `archive`.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from zcluster import config
from zcluster.admin.access import Access
from zcluster.errors import Conflict, Error, InvalidInput
from zcluster.system import archive_control
from zcluster.system.deployments import ARCHIVER


def prepare_archive(given: Mapping[str, Any], directory: Path | None, current: str = "") -> dict[str, Any]:
    """Check the archive among the given settings, create its directory, and return them with its absolute address.

    Args:
        directory: the cluster's directory, if it is known yet.
        current: an address to accept unchecked. Its disk may be unmounted, so its directory is not made again.

    Raises:
        InvalidInput: The address is invalid, its directory is unusable, or S3's package or credentials are missing.
    """
    if "archive" not in given:
        return dict(given)
    address = config.archive_address(given["archive"])
    if address not in ("", current):
        from zcluster.archive.target import open_target

        open_target(address)
        if os.path.isabs(address):
            _make_directory(address, directory)
    return {**given, "archive": address}


def _make_directory(address: str, cluster_directory: Path | None) -> None:
    from zcluster.archive.directory import MARKER

    if cluster_directory is not None and Path(os.path.realpath(address)).is_relative_to(cluster_directory.resolve()):
        raise InvalidInput(
            f"the archive {address} would be lost with the cluster, because it is inside {cluster_directory}; "
            "choose a directory on another disk"
        )
    try:
        os.makedirs(address, mode=0o700, exist_ok=True)
        if not os.access(address, os.R_OK | os.W_OK | os.X_OK):
            raise InvalidInput(f"cannot write to the archive's directory {address}; fix its permissions")
        if not Path(address, MARKER).exists():
            Path(address, MARKER).touch(mode=0o600)
            config.sync_directory(Path(address))
    except OSError as error:
        raise InvalidInput(f"cannot create the archive's directory {address}: {error.strerror}") from None


def refuse_with_shared_data(directory: Path) -> Conflict:
    return Conflict(
        "a cluster with --kv cannot have an archive, because its data is in etcd and NATS; back those up with their "
        f"own tools. To switch an archive off: {config.command(directory)} config set archive ''"
    )


def hand_over_credentials(access: Access, address: str) -> bool:
    """Give the supervisor this process's variables of S3, if they are usable. Return whether they are new to it."""
    if not address.startswith("s3://"):
        return False
    from zcluster.archive.target import open_target

    try:
        open_target(address)
    except Error:  # the supervisor keeps those that it has
        return False
    reply = access.control.call("archive_variables", variables=archive_control.s3_variables(os.environ))
    return bool(reply["changed"])


def renew_archiver(access: Access) -> bool:
    """Have a running cluster's archiver run with this process's credentials, under a supervisor that knows it.

    Return whether it was restarted for them.
    """
    if access.control.status().archiver is None:
        access.control.take_over_from_older_release(ARCHIVER)
    has_new_credentials = hand_over_credentials(access, access.spec.settings.archive)
    if has_new_credentials:
        access.control.call("restart", targets=[ARCHIVER], timeout=20)
    return has_new_credentials
