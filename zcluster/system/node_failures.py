"""Tell a client why nodes have given up, from the files that they have left. The nodes themselves cannot be asked."""

from zcluster.base.problems import DISK_FULL, Failure
from zcluster.config import ClusterSpec, command
from zcluster.system import run_files
from zcluster.system.process import living


def why_nodes_failed(spec: ClusterSpec) -> str:
    """Return a sentence with the cause and the remedy, or "" if no node of a running cluster has failed."""
    if not is_alive(spec, "supervisor"):  # the files of a stopped cluster may be old
        return ""
    down = [node.name for node in spec.nodes if not is_alive(spec, node.name)]
    failures = {}
    for name in down:
        failure = read_failure(spec, name)
        if failure is not None:
            failures[name] = failure
    # A full disk may have had no room for the failure's text, or even for its file.
    is_reported_full = any(failure.code == DISK_FULL or not failure.reason for failure in failures.values())
    if is_reported_full or (down and not failures and not run_files.has_room(spec.path)):
        return f"The disk of {spec.directory} is full. Free some space; the nodes then start again by themselves"
    if not failures:
        return ""
    return f"{', '.join(failures)} cannot start. For the cause and the remedy, see: {command(spec.path)} status"


def is_alive(spec: ClusterSpec, process: str) -> bool:
    identity = run_files.read_run_file(spec.path, process)
    try:
        return identity is not None and living(identity) is not None
    except OSError:  # it is hidden from this user, which is no proof of a failure
        return True


def read_failure(spec: ClusterSpec, node: str) -> Failure | None:
    try:
        return Failure.parse((spec.path / "run" / f"{node}.error").read_text("utf-8", errors="replace").strip())
    except OSError:
        return None
