"""Ray on loopback, with two workers."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from benchmarks.loads import WORKERS


@contextmanager
def running() -> Iterator[Any]:
    """Provide the module `ray`, connected to a new instance."""
    import ray

    ray.init("local", num_cpus=WORKERS, include_dashboard=False, _node_ip_address="127.0.0.1", logging_level="error")
    try:
        yield ray
    finally:
        ray.shutdown()
