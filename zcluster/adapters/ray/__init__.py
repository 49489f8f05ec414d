"""Tasks, actors and services on Ray.

    tasks      the task adapter, which also starts and ends the program's use of Ray
    actors/    the actors' backend
    services   the services' backend
    replica    one replica of a service, in its process on Ray
    results    the large results that Ray keeps, and Ray's errors

`run_task` is defined here because Ray's workers import it by this name, and they may have an earlier release.
"""

from __future__ import annotations

from typing import Any

from zcluster.adapters.calls import run_call


def run_task(call: bytes, *values: Any) -> tuple[bytes, bytes | None]:
    """Run on a worker: return (outcome, None), or (b"", outcome) for an outcome that Ray is to keep."""
    outcome = run_call(call, *values)
    return (b"", outcome[0]) if isinstance(outcome, list) else (outcome, None)
