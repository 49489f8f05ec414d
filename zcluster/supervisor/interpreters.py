"""The Python that a job runner's processes use, and whether the job runner's next start will use a different Python.

A job runner keeps its Python for as long as it lives. Meanwhile the cluster may move to another virtual environment, or
the executable may be upgraded in place.
"""

import os
import sys

from zcluster import config
from zcluster.host import platform
from zcluster.system.deployments import Deployment, Report
from zcluster.system.process import Process


def describe_python(
    deployment: Deployment | None, process: Process | None, report: Report | None
) -> dict[str, str | bool | None]:
    """Return the fields `python`, `python_gone` and `restart_pending` of a job runner's status.

    Args:
        deployment: None for a job runner that was already retiring when the supervisor adopted it.
        process: None if the job runner is not running.
        report: the report of the running process, which exists once the process has imported its module.
    """
    report = report or Report()
    running = report.python
    if not running and process is not None:  # the job runner is still importing
        running = next(iter(platform.command_line(process.pid)), "")
    fields: dict[str, str | bool | None] = {"python": running or None, "python_gone": False, "restart_pending": None}
    if deployment is None:
        return fields
    configured = deployment.python or sys.executable
    if process is None or not os.path.isabs(running):
        fields["python"] = configured
    elif not os.path.exists(configured):
        fields["python_gone"] = True
    elif not _is_same_environment(running, configured):
        fields["restart_pending"] = f"the cluster has moved to {configured}"
    elif report.python_file and report.python_file != config.place_of(running):
        fields["restart_pending"] = "that Python has been replaced since the job runner started"
    return fields


def _is_same_environment(first: str, second: str) -> bool:
    """Compare two executables by directory, because the executables of different environments may link to one file."""
    return os.path.realpath(os.path.dirname(first)) == os.path.realpath(os.path.dirname(second))
