"""Tasks, actors and services on Ray.

    tasks      the task adapter, which also starts and ends the program's use of Ray
    actors/    the actors' backend
    services   the services' backend
    replica    one replica of a service, in its process on Ray
    results    the large results that Ray keeps, and Ray's errors

What a program can notice:

* It can connect to only one Ray, and a second address raises Conflict. If it has called `ray.init`, that Ray is used
  and left running.
* After a lost connection, later calls connect again, and fail with Closed while Ray is unreachable. Scattered values,
  large results and handles of actors are lost. A program that has called `ray.init` must reconnect by itself, unless
  RAY_ADDRESS is set.
* If Ray's memory monitor kills a task, Ray reruns the task any number of times, unless the task has `rerun=False` or
  Ray was started with RAY_task_oom_retries.
* A Ray started by `ray://` sends no usage statistics, and contacts no cloud's metadata address. The exception is a
  machine with a TPU, where Ray asks Google's metadata server for the TPU's type.

`run_task` is defined here because Ray's workers import it by this name, also those that have 0.12.0.
"""

from __future__ import annotations

from typing import Any

from zcluster.adapters.calls import run_call


def run_task(call: bytes, *values: Any) -> tuple[bytes, bytes | None]:
    """Run on a worker: return (outcome, None), or (b"", outcome) for an outcome that Ray is to keep."""
    outcome = run_call(call, *values)
    return (b"", outcome[0]) if isinstance(outcome, list) else (outcome, None)
