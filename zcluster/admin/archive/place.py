"""Decide on which server an archive in S3 lies, and with whose variables it is opened.

The variables come from the file in the setting `archive_env_file`, or else from this process. A cluster remembers the
server of each address in `archive-servers.json`, which holds no secret. From then on, variables give only credentials.
The archiver records a server at its first start, and only `config set archive` replaces one.

A server is the endpoint, the region, AWS_VIRTUAL_HOSTED_STYLE_REQUEST and AWS_S3_EXPRESS. `up` warns if the variables
name another. An endpoint that is not named stays as it was.

The file has the form of `--env-file`, without expansion. With it, the shell gives no credentials, and only the parts of
a new server that the file leaves out. Before new credentials replace those of a running archiver, they must list, write
and read the object CLUSTER_ID/probe.
"""

import os
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

import msgspec

from zcluster import config
from zcluster.admin.archive.s3 import (
    PATIENCE_S,
    WRITER_PATIENCE_S,
    S3Target,
    Server,
    check_server_variables,
    split_address,
)
from zcluster.admin.archive.target import Target, open_target
from zcluster.errors import Error, InvalidInput, StorageError
from zcluster.system import archive_progress
from zcluster.system.archive_control import s3_variables
from zcluster.system.env_file import read_env_file

SERVERS_FILE: Final = "archive-servers.json"


def is_in_s3(address: str) -> bool:
    return address.startswith("s3://")


def given_variables(env_file: str) -> dict[str, str]:
    """Return the variables of a file, or without one, this process's variables of S3."""
    if not env_file:
        return s3_variables(os.environ)
    variables = read_env_file(Path(env_file), expand=True, prefix="AWS_").variables
    if variables.get("AWS_CA_BUNDLE"):
        variables["AWS_CA_BUNDLE"] = os.path.join(os.path.dirname(env_file), variables["AWS_CA_BUNDLE"])
    return variables


# -- servers ----------------------------------------------------------------------------------------------------------
def remembered_servers(directory: Path | None) -> dict[str, Server]:
    """Return the server of each address that the cluster in a directory has used, the latest last."""
    if directory is None:
        return {}
    path = directory / SERVERS_FILE
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, Server])
    except FileNotFoundError, NotADirectoryError:
        return {}
    except (OSError, ValueError) as error:
        raise InvalidInput(
            f"cannot read {path} ({error}); remove it, and run `up` with the variables of the archive's server"
        ) from None


def remember(directory: Path, address: str, server: Server) -> None:
    others = {name: known for name, known in remembered_servers(directory).items() if name != address}
    try:
        config.write_durably(directory / SERVERS_FILE, msgspec.json.encode({**others, address: server}))
    except OSError as error:
        raise StorageError(f"cannot write {directory / SERVERS_FILE}: {error.strerror}") from None


def named_server(address: str, variables: Mapping[str, str], directory: Path | None) -> Server:
    """Return the server that the variables name.

    What they leave out is as remembered for the address or its bucket, or else as in this process. So a missing
    endpoint never turns another server into Amazon's.
    """
    check_server_variables(variables)
    bucket, _ = split_address(address)
    servers = remembered_servers(directory)
    of_bucket = [server for name, server in servers.items() if split_address(name)[0] == bucket]
    known = servers.get(address) or (of_bucket[-1] if of_bucket else Server.of(os.environ))
    server = known.updated(Server.of(variables))
    check_server_variables(server.applied_to({}))
    return server


def server_in_force(address: str, variables: Mapping[str, str], directory: Path | None) -> Server:
    return remembered_servers(directory).get(address) or named_server(address, variables, directory)


# -- targets ----------------------------------------------------------------------------------------------------------
def open_for_archiver(spec: config.ClusterSpec) -> Target:
    """Return the target of a cluster's archive, and remember its server.

    Raises:
        InvalidInput: The credentials are missing, or their file is unreadable.
        StorageError: See `check_history`.
    """
    address = spec.settings.archive
    if not is_in_s3(address):
        return open_target(address, needs_marker=True)
    variables = given_variables(spec.settings.archive_env_file)
    server = server_in_force(address, variables, spec.path)
    target = S3Target(address, server.applied_to(variables), WRITER_PATIENCE_S)
    if address not in remembered_servers(spec.path):
        check_history(spec, target)
        remember(spec.path, address, server)
    return target


def open_own(spec: config.ClusterSpec, env_file: str | None = None, patience_s: float = PATIENCE_S) -> Target:
    """Return a cluster's archive for reading, at its remembered server. `env_file` replaces the cluster's own."""
    address = spec.settings.archive
    if not is_in_s3(address):
        return open_target(address)
    variables = given_variables(config.archive_env_path(env_file or spec.settings.archive_env_file))
    return S3Target(address, server_in_force(address, variables, spec.path).applied_to(variables), patience_s)


def open_named(
    address: str, env_file: str | None = None, cluster: str | None = None, patience_s: float = PATIENCE_S
) -> Target:
    """Return the archive that a user has named, for reading, with the variables of a file or of this process.

    If `cluster` exists and has this address, this is `open_own`, unless the variables name another server.
    """
    if not is_in_s3(address):
        return open_target(address)
    variables = given_variables(config.archive_env_path(env_file or ""))
    spec = None
    if cluster is not None:
        with suppress(Error):
            spec = config.load_spec(config.find_directory(cluster))
    if spec is not None and spec.settings.archive == address.rstrip("/"):
        server = remembered_servers(spec.path).get(spec.settings.archive)
        if server is None or server.is_meant_by(variables):
            return open_own(spec, env_file, patience_s)
    return S3Target(address, named_server(address, variables, None).applied_to(variables), patience_s)


def has_history(spec: config.ClusterSpec, target: Target) -> bool:
    """Return whether a target has the history that the cluster has archived, if there is one."""
    progress = archive_progress.read(spec.path, spec.settings.archive)
    return progress is None or not progress.index or bool(target.children(progress.history))


def check_history(spec: config.ClusterSpec, target: S3Target) -> None:
    """Raise StorageError if the archive lies on another server. A cluster of 0.6.0 has not remembered which."""
    if not has_history(spec, target):
        command = config.command(spec.path)
        raise StorageError(
            f"{target.address} at {target.server} lacks what this cluster has archived; set AWS_ENDPOINT_URL to the "
            f"archive's server, and run `up`. To start afresh there: {command} config set archive {target.address}"
        )


def try_rights(spec: config.ClusterSpec, target: Target) -> None:
    """Raise StorageError unless the target can be listed, written and read. Only retention needs to delete."""
    probe = f"{spec.cluster_id}/probe"
    target.children(spec.cluster_id)
    target.replace(probe, b"zcluster")
    try:
        with suppress(FileNotFoundError):  # another command has deleted it
            list(target.read(probe))
    finally:
        with suppress(StorageError):
            target.delete(probe)
