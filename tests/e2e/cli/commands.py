"""Call the command line from a test.

Starting an interpreter is most of a short command's cost. Commands that only send requests to a running cluster
therefore run in the test's process. The others, and any call with `subprocess` options, get a process of their own.
"""

from __future__ import annotations

import json
import subprocess
import sys
from typing import Any

from click.testing import CliRunner

from zcluster.cli.main import VERBS, root

COMMAND = [sys.executable, "-P", "-m", "zcluster"]
WATCHDOG_S = 180.0
IN_PROCESS = {
    *("put", "get", "cas", "checkpoint", "backup", "verify", "status", "logs", "ls", "wait"),
    *("kill", "pause", "resume", "stop", "start", "restart", "transfer", "stage"),
    *("deploy", "undeploy", "apps", "jobs", "streams", "mapreduce"),
}


def in_process(*arguments: str) -> subprocess.CompletedProcess[str]:
    result = CliRunner().invoke(root, arguments, catch_exceptions=False)
    return subprocess.CompletedProcess(arguments, result.exit_code, result.stdout, result.stderr)


def z(*arguments: str, code: int = 0, **options: Any) -> subprocess.CompletedProcess[str]:
    """Run one command, which must exit with `code`."""
    verb = next((argument for argument in arguments if argument in VERBS), None)
    if verb in IN_PROCESS and not options:
        done = in_process(*arguments)
    else:
        done = subprocess.run(
            [*COMMAND, *arguments], capture_output=True, text=True, check=False, timeout=WATCHDOG_S, **options
        )
    assert done.returncode == code, f"{arguments}: {done.returncode}\n{done.stdout}\n{done.stderr}"
    assert "Traceback" not in done.stderr
    return done


def z_json(*arguments: str, code: int = 0) -> dict[str, Any]:
    """Run one command with --json, which must print exactly one object."""
    printed = json.loads(z(*arguments, "--json", code=code).stdout)
    assert printed["version"] == 1
    return dict(printed)
