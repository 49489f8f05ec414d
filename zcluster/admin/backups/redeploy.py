"""Carry the record of what was deployed through a backup, and tell the operator how to deploy it again.

    deployments.json -> the backup's manifest -> the new cluster's inactive deployments -> `deploy` commands

The record has names, paths and options. It has no code and no environment variables, and none of the consumers' error
texts, which may quote secrets.
"""

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import msgspec
from msgspec.structs import replace

from zcluster.admin.status.job_problems import redeploy_fix
from zcluster.base.problems import text
from zcluster.storage.backup_file import MANIFEST_BYTES_MAX, Manifest
from zcluster.system import deployments
from zcluster.system.deployments import Declared, Deployment

RECORD_BYTES_MAX: Final = MANIFEST_BYTES_MAX // 4
"""Beyond this, the names of jobs, services and consumers are left out. The manifest's indentation needs room too."""


def for_manifest(directory: Path) -> list[dict[str, Any]]:
    """Return a cluster's deployments as plain data. Inactive ones count too, so that a second restore keeps them."""
    recorded = [_without_error_texts(deployment) for deployment in deployments.read_all(directory)]
    if len(msgspec.json.encode(recorded)) > RECORD_BYTES_MAX:
        recorded = [replace(deployment, declared=Declared()) for deployment in recorded]
    return msgspec.json.decode(msgspec.json.encode(recorded), type=list[dict[str, Any]])


def _without_error_texts(deployment: Deployment) -> Deployment:
    consumers = tuple(replace(consumer, last_error="", problem="") for consumer in deployment.declared.consumers)
    return replace(deployment, declared=replace(deployment.declared, consumers=consumers))


def from_manifest(manifest: Manifest) -> list[Deployment]:
    """Return the deployments that a backup records.

    Raises:
        ValueError: If they are malformed.
    """
    try:
        return msgspec.convert(manifest.deployments or [], list[Deployment])
    except msgspec.ValidationError as error:
        raise ValueError(f"its record of the deployed modules cannot be read ({error})") from None


def commands(directory: Path, command: str) -> list[str]:
    """Return a shell command for each inactive deployment of a cluster. `command`: see `problems.text`."""
    return [text(redeploy_fix(deployment), command) for deployment in deployments.read_inactive(directory)]


def advice(directory: Path, command: str) -> Iterator[str]:
    """Yield the lines that tell how to start a cluster's inactive deployments. `command`: see `problems.text`."""
    inactive = deployments.read_inactive(directory)
    if not inactive:
        return
    yield ""
    yield "No job, schedule, service or consumer runs yet. Once the original cluster has stopped, deploy its modules:"
    for line in commands(directory, command):
        yield f"  {line}"
    needed = {path for deployment in inactive for path in _needed_paths(deployment)}
    for path in sorted(needed):
        if not os.path.exists(path):
            yield f"Missing on this machine: {path}"
    yield "The modules' code and environment variables are not part of a cluster's data."


def _needed_paths(deployment: Deployment) -> list[str]:
    return [path for path in (deployment.directory, *deployment.paths, deployment.python, deployment.env_file) if path]
